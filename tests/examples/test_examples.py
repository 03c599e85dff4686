"""Runs every example on loopback and checks its output and exit status."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Thread

import pytest

from microos.testing._daemons import FAST_BOOTSTRAP
from tests.proc.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[2] / "examples"


@contextmanager
def running_example(
    name: str, *options: str, **environment: str
) -> Iterator[subprocess.Popen[str]]:
    """Run an example while the block runs, and kill it at the end of the block."""
    plain = {key: value for key, value in os.environ.items() if not key.startswith("MICROOS_")}
    with subprocess.Popen(
        [sys.executable, EXAMPLES / name, *options],
        env={**plain, **environment},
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
    "auth": ["without a token: ", "with a token: ann took a book"],
    "config": ["initially: Limits(per_minute=600", "per_minute=900", "version 3", "900 was right"],
    "db": ["o-1 Order(customer='ann', total_cents=500)", "conflicting update: "],
    "discovery": ["created 1.2 at 127.0.0.1:", "('left',)", "members: 2", "removed"],
    "event": ["o-1: attempt 1", "o-1: attempt 2", "sent: 995", "in the log: mail.sent 995"],
    "kv": [
        "['book', 'cup', 'lamp', 'pen']",
        "a write based on a stale version fails",
        "('bob', ['pen'])",
    ],
    "metrics": ["failed: ", "orders: 3.0", "calls: 3 succeeded, 1 failed"],
    "monitor": ["stock is critical", "the database is unreachable", "stock is passing"],
    "router": ["25% for 2.0: {", "100% for 2.0: {'2.0': 200}"],
    "rpc_calls": ["postponed o-1", "charging o-2", "rejected o-3", "o-2: 19.95"],
    "streams": ["fourth sale", "loaded 750 cents", "20/20", "report is ready"],
    "sync": ["a writes with token", "b writes with token", "b does not wait: ", "a leads: True"],
    "trace": ["span checkout", "handler orders.place", "handler stock.take", "store incr stock"],
    "log": [
        "info checkout started {'order': 'o-1'}",
        "info item taken",
        "warning card has expired",
    ],
}
"""Excerpts of each example's output. The last example changes the process's logging setup."""

PROCESSES = 3
"""How many example processes run concurrently. They spend most of their time waiting."""

RUN_ALL = """
import runpy, sys
folder, *names = sys.argv[1:]
sys.path.insert(0, folder)
for name in names:
    print(f"## {name}", flush=True)
    runpy.run_path(f"{folder}/{name}.py", run_name="__main__")
"""


def test_each_example_prints_the_expected_lines_and_exits() -> None:
    """Run several examples per process, because most take less time than importing microos."""
    plain = {key: value for key, value in os.environ.items() if not key.startswith("MICROOS_")}
    running = [
        subprocess.Popen(
            [sys.executable, "-c", RUN_ALL, str(EXAMPLES), *[*PRINTED][number::PROCESSES]],
            env={**plain, **FAST_BOOTSTRAP},
            stdout=subprocess.PIPE,
            # Log lines come from another thread, and could land in the middle of a printed line.
            stderr=subprocess.PIPE,
            text=True,
        )
        for number in range(PROCESSES)
    ]
    try:
        outputs = [process.communicate(timeout=3 * TIMEOUT) for process in running]
    finally:
        for process in running:
            process.kill()

    assert [process.returncode for process in running] == [0] * PROCESSES, outputs
    parts = [part.partition("\n") for stdout, _ in outputs for part in stdout.split("## ")[1:]]
    assert {name for name, _, _ in parts} == {*PRINTED}
    for name, _, printed in parts:
        assert [text for text in PRINTED[name] if text not in printed] == [], (name, printed)


def test_three_processes_chat() -> None:
    with running_example("chat.py", "ann") as ann:
        address = address_of(ann)
        with (
            running_example("chat.py", "bob", "--join", address) as bob,
            running_example("chat.py", "eve", "--join", address) as eve,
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
