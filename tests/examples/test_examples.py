"""Runs every example on loopback and checks its output and exit status."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Thread

import pytest
import requests

from microos._admin.client import ControlClient
from microos.errors import RemoteError
from microos.testing._daemons import FAST_BOOTSTRAP
from tests.proc.processes import TIMEOUT, Processes, eventually, free_port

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


@pytest.mark.parametrize("name", ["trio_service.py", "shop.py"])
def test_service_exits_with_status_0_on_sigterm(name: str) -> None:
    with running_example(name) as process:
        assert process.stdout is not None
        assert "orders" in process.stdout.readline()
        process.send_signal(signal.SIGTERM)
        _, errors = process.communicate(timeout=TIMEOUT)

    assert (process.returncode, errors) == (0, "")


def test_repeated_order_in_a_shop_of_two_processes_is_sold_once() -> None:
    with running_example("shop.py", "--service", "stock") as first:
        address = address_of(first)
        with running_example(
            "shop.py", "--service", "orders", "--service", "payments", "--join", address
        ) as second:
            address_of(second)
            with ControlClient(address, cluster="local", timeout=TIMEOUT) as client:
                eventually(
                    lambda: len(client.call("services")) == 3, "all three services are registered"
                )

                def call(endpoint: str, *arguments: object) -> object:
                    return client.call(
                        "call", endpoint=endpoint, arguments=arguments, idempotent=True
                    )

                eventually(lambda: call("stock.fill", "book", 5, 1200) == 5, "stock.fill succeeds")
                order = {"id": "o-1", "item": "book", "count": 2, "card": "4711"}
                # A service is registered shortly before its node takes ownership of any slots.
                placed = [
                    eventually(lambda: call("orders.place", order), "orders.place succeeds")
                    for _ in range(2)
                ]
                left, found = call("stock.left", "book"), call("orders.find", "o-1")
            second.send_signal(signal.SIGTERM)
            assert second.wait(TIMEOUT) == 0
        first.send_signal(signal.SIGTERM)
        assert first.wait(TIMEOUT) == 0

    assert placed == [{"order_id": "o-1", "charged_cents": 2400}] * 2
    assert (left, found) == (3, order)


def test_a_user_logs_in_to_a_web_application() -> None:
    port = free_port()
    with running_example("login.py", "--port", str(port)), requests.Session() as browser:

        def page() -> requests.Response | None:
            with suppress(requests.ConnectionError):
                return browser.get(f"http://localhost:{port}", timeout=TIMEOUT)
            return None

        form = eventually(page, "the application responds")
        assert form is not None
        value = re.search(r'name="form" value="([^"]+)"', form.text)
        assert value is not None, form.text
        fields = {"form": value[1], "username": "ann", "password": "correct horse"}
        response = browser.post(form.url, fields, timeout=TIMEOUT)

    assert response.json() == "ann took a book"


def test_an_uninvolved_node_shows_why_an_order_failed(tmp_path: Path) -> None:
    with Processes(tmp_path) as nodes, ExitStack() as shops:
        nodes.form(1)
        node = nodes.all[0]
        processes = {}
        for service in ("orders", "payments", "stock"):
            options = ("--service", service, "--join", nodes.seeds[0])
            named = {"MICROOS_CLUSTER": nodes.cluster, "MICROOS_NAME": service}
            processes[service] = shops.enter_context(running_example("shop.py", *options, **named))
        eventually(lambda: len(node.services()) == 3, "all three services are registered")

        def call(endpoint: str, *arguments: object) -> object:
            return node.ask("call", endpoint=endpoint, arguments=arguments, idempotent=True)

        def failed() -> list[str]:
            found = node.ask("traces", failed=True, text="orders.place")["traces"]
            return [trace["id"] for trace in found]

        def logged(trace: str, count: int) -> list[tuple[str, str]]:
            """Return the log lines once there are `count` of them, since they arrive with a
            delay.
            """

            def lines() -> list[tuple[str, str]]:
                found = node.ask("logs", trace=trace)["lines"]
                return [(line["node"], line["text"]) for line in found if len(found) >= count]

            return eventually(lines, f"{count} lines appear")

        eventually(lambda: call("stock.fill", "book", 5, 1200) == 5, "stock.fill succeeds")
        order = {"id": "o-7", "item": "book", "count": 2, "card": "4711"}
        eventually(lambda: call("orders.place", order), "orders.place succeeds")

        # The trace of the first order may include attempts that failed before `orders` had
        # discovered the other services.
        call("orders.place", {**order, "id": "o-9", "count": 1})

        def succeeded() -> list[str]:
            lines = node.ask("logs", text="order placed")["lines"]
            expected = {line["trace"] for line in lines if line["fields"]["order"] == "o-9"}
            found = node.ask("traces", service="orders")["traces"]
            return [
                each["id"] for each in found if each["id"] in expected and not each.get("error")
            ]

        (placed,) = eventually(succeeded, "the trace is found")
        assert logged(placed, 3) == [
            ("stock", "items taken"),
            ("payments", "charging a card"),
            ("orders", "order placed"),
        ]

        known = len(failed())
        with pytest.raises(RemoteError, match="the bank is not responding"):
            call("orders.place", {**order, "id": "o-8", "card": "broken"})
        assert len(failed()) == known + 1
        trace = node.ask("trace", id=failed()[0])
        spans = {(row["span"]["node"], row["span"]["name"]) for row in trace["spans"]}
        assert {("orders", "orders.place"), ("payments", "payments.charge")} <= spans
        assert trace["missing"] == []
        assert logged(trace["id"], 4)[1:] == [
            ("payments", "charging a card"),
            ("payments", "service.handler_failed"),
            ("orders", "service.handler_failed"),
        ]

        eventually(
            lambda: node.ask("traces", failed=True)["traces"][0].get("spans"), "it is stored"
        )
        processes["payments"].kill()
        eventually(
            lambda: node.ask("logs", trace=placed)["missing"] == ["payments"],
            "the dead node is named",
        )
        assert [node for node, _ in logged(placed, 2)] == ["stock", "orders"]
        assert node.ask("trace", id=trace["id"])["spans"] == trace["spans"]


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
    """Return the address that a shop prints on startup."""
    assert process.stdout is not None
    return process.stdout.readline().split()[-1]
