"""Runs every example on loopback and checks its output and exit status."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread

import pytest

from microos.testing._daemons import FAST_BOOTSTRAP
from tests.support.environments import ROOT, Environment, clean_environment
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

CHAT = "examples/chat.py"


def variables_of(environment: Environment) -> dict[str, str]:
    """Return the variables that activate an environment, without this process's settings."""
    plain = {key: value for key, value in os.environ.items() if not key.startswith("MICROOS_")}
    return plain | environment.variables


@contextmanager
def running_example(script: str, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Run an example while the block runs, and kill it at the end of the block."""
    environment = clean_environment(script)
    with subprocess.Popen(
        [environment.python, ROOT / script, *options],
        env=variables_of(environment),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


PRINTED = {
    "examples/auth.py": ["without a token: ", "with a token: ann took a book"],
    "examples/config.py": [
        "initially: Limits(per_minute=600",
        "per_minute=900",
        "version 3",
        "900 was right",
    ],
    "examples/db.py": ["o-1 Order(customer='ann', total_cents=500)", "conflicting update: "],
    "examples/discovery.py": ["created 1.2 at 127.0.0.1:", "('left',)", "members: 2", "removed"],
    "examples/event.py": [
        "o-1: attempt 1",
        "o-1: attempt 2",
        "sent: 995",
        "in the log: mail.sent 995",
    ],
    "examples/kv.py": [
        "['book', 'cup', 'lamp', 'pen']",
        "a write based on a stale version fails",
        "('bob', ['pen'])",
    ],
    "examples/metrics.py": ["failed: ", "orders: 3.0", "calls: 3 succeeded, 1 failed"],
    "examples/monitor.py": ["stock is critical", "the database is unreachable", "stock is passing"],
    "examples/peering.py": ["USD, from us", "no quote while", "us has received eu/o-1: 995"],
    "examples/ring_shards.py": ["14% of the replicas moved: 10000 keys", "down: 10000 keys"],
    "examples/router.py": ["25% for 2.0: {", "100% for 2.0: {'2.0': 200}"],
    "examples/rpc_calls.py": ["postponed o-1", "charging o-2", "rejected o-3", "o-2: 19.95"],
    "examples/streams.py": ["fourth sale", "loaded 750 cents", "20/20", "report is ready"],
    "examples/sync.py": [
        "a writes with token",
        "b writes with token",
        "b does not wait: ",
        "a leads: True",
    ],
    "examples/trace.py": [
        "span checkout",
        "handler orders.place",
        "handler stock.take",
        "store incr stock",
    ],
    "examples/log.py": [
        "info checkout started {'order': 'o-1'}",
        "info item taken",
        "warning card has expired",
    ],
}
"""Excerpts of each example's output. The last example changes the process's logging setup."""

PROCESSES = 3
"""How many processes share the examples of one environment. They mostly wait."""

RUN_ALL = """
import runpy, sys
root, *scripts = sys.argv[1:]
sys.path.insert(0, f"{root}/examples")
for script in scripts:
    print(f"## {script}", flush=True)
    runpy.run_path(f"{root}/{script}", run_name="__main__")
"""


def test_each_example_prints_the_expected_lines_and_exits() -> None:
    """Run several examples per process, because most take less time than importing microos."""
    groups: dict[Environment, list[str]] = {}
    for script in PRINTED:
        groups.setdefault(clean_environment(script), []).append(script)
    running = [
        subprocess.Popen(
            [environment.python, "-c", RUN_ALL, ROOT, *scripts[number::PROCESSES]],
            env={**variables_of(environment), **FAST_BOOTSTRAP},
            stdout=subprocess.PIPE,
            # Log lines come from another thread, and could land in the middle of a printed line.
            stderr=subprocess.PIPE,
            text=True,
        )
        for environment, scripts in groups.items()
        for number in range(min(PROCESSES, len(scripts)))
    ]
    try:
        outputs = [process.communicate(timeout=3 * TIMEOUT) for process in running]
    finally:
        for process in running:
            process.kill()

    assert [process.returncode for process in running] == [0] * len(running), outputs
    parts = [part.partition("\n") for stdout, _ in outputs for part in stdout.split("## ")[1:]]
    assert {name for name, _, _ in parts} == {*PRINTED}
    for name, _, printed in parts:
        assert [text for text in PRINTED[name] if text not in printed] == [], (name, printed)


def test_three_processes_chat() -> None:
    with running_example(CHAT, "ann") as ann:
        address = address_of(ann)
        with (
            running_example(CHAT, "bob", "--join", address) as bob,
            running_example(CHAT, "eve", "--join", address) as eve,
        ):
            address_of(bob), address_of(eve)
            received: list[str] = []

            def all_received() -> bool:
                """Send a line, and return whether both other processes have received one."""
                assert ann.stdin is not None
                ann.stdin.write("good morning\n")
                ann.stdin.flush()
                return len(received) == 2

            def listen(process: subprocess.Popen[str]) -> None:
                assert process.stdout is not None
                received.append(process.stdout.readline())

            for process in (bob, eve):
                Thread(target=listen, args=(process,), daemon=True).start()
            eventually(all_received, "both others hear ann")

    assert received == ["ann: good morning\n"] * 2


def address_of(process: subprocess.Popen[str]) -> str:
    """Return the address that an example prints on startup."""
    assert process.stdout is not None
    return process.stdout.readline().split()[-1]
