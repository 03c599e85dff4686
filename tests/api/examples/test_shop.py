"""Runs `examples/shop`: its own tests, under `microos dev`, and as separate services."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

import pytest
import requests

from microos.errors import RemoteError
from tests.support.environments import clean_environment
from tests.support.example_shop import copy_shop
from tests.support.processes import TIMEOUT, Processes, eventually, free_port
from tests.support.servers.caches import connect

pytestmark = [pytest.mark.proc, pytest.mark.slow]

README = "examples/shop/README.md"


class Project:
    """A copy of the shop, in which commands run without any of this process's settings."""

    def __init__(self, path: Path) -> None:
        port = free_port()
        copy_shop(path, port)
        self.path, self.url = path, f"http://127.0.0.1:{port}"
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("MICROOS_")}
        self.environment |= clean_environment(README).variables

    @property
    def log(self) -> str:
        return (self.path / "log").read_text()

    @contextmanager
    def start(self, *command: str | Path, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run a command in its own process group while the block runs."""
        with (
            (self.path / "log").open("ab") as log,
            subprocess.Popen(
                command,
                cwd=self.path,
                env=self.environment | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            ) as process,
        ):
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, *command: str | Path, **variables: str) -> None:
        with self.start(*command, **variables) as process:
            assert process.wait(4 * TIMEOUT) == 0, self.log

    def wait_for(self, text: str, count: int = 1) -> None:
        try:
            eventually(lambda: self.log.count(text) >= count, f"the log has {text!r}")
        except AssertionError as error:
            error.add_note(self.log)
            raise


@pytest.fixture
def shop(tmp_path: Path) -> Project:
    return Project(tmp_path / "shop")


@pytest.fixture
def shop_on_engines(
    shop: Project, redis_url: str, kafka: str, postgresql: str
) -> Iterator[Project]:
    """The shop on Redis, Kafka and PostgreSQL. Afterward, each of them must hold its data."""
    import psycopg
    from confluent_kafka.admin import AdminClient

    name, kafka_url = f"shop_{uuid4().hex}", urlsplit(kafka)
    with psycopg.connect(postgresql, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    database = f"{postgresql.rpartition('/')[0]}/{name}"
    shop.environment |= {
        **clean_environment(README, "External engines").variables,
        "MICROOS_KV__BACKEND": redis_url,
        "MICROOS_EVENT__BACKEND": kafka,
        "SHOP_DATABASE": database,
    }
    with connect(redis_url) as redis:
        shelves = set(redis.keys("*shelves*book"))
        yield shop
        assert set(redis.keys("*shelves*book")) - shelves
    broker = AdminClient({"bootstrap.servers": kafka_url.netloc})
    topic = parse_qs(kafka_url.query)["prefix"][0] + "order.placed"
    assert topic in broker.list_topics(timeout=TIMEOUT).topics
    with psycopg.connect(database) as connection:
        assert connection.execute("SELECT * FROM orders").fetchall()
    assert not (shop.path / "shop.db").exists()


def test_the_shops_own_tests_pass(shop: Project) -> None:
    shop.run("pytest")


def test_the_shops_own_tests_pass_on_external_engines(shop_on_engines: Project) -> None:
    shop_on_engines.run("pytest")


def test_microos_dev_runs_the_shop_and_keeps_its_data_across_ctrl_c(shop: Project) -> None:
    order_and_restart(shop)


def test_microos_dev_runs_the_shop_on_external_engines(shop_on_engines: Project) -> None:
    order_and_restart(shop_on_engines)


def order_and_restart(shop: Project) -> None:
    user = {"email": "ann@example.com", "password": "correct horse battery"}

    def post(path: str, body: dict[str, Any], **headers: str) -> requests.Response:
        return requests.post(shop.url + path, json=body, headers=headers, timeout=TIMEOUT)

    with shop.start("microos", "dev") as dev:
        shop.wait_for("ready in")
        shop.run("microos", "call", "stock.fill", '"book"', "5", "1200", "--timeout", "30")
        assert post("/signup", user).status_code == 201, shop.log
        bearer = {"Authorization": f"Bearer {post('/login', user).json()['access_token']}"}

        order = post("/orders", {"id": "o-1", "item": "book", "count": 2}, **bearer).json()

        assert order["total_cents"] == 2400
        assert post("/orders", {"item": "book"}).status_code == 401
        shop.wait_for('mail sent to=ann@example.com subject="Thank you for order o-1"')
        os.killpg(dev.pid, signal.SIGINT)  # A terminal signals the whole group.
        assert dev.wait(TIMEOUT) == 0, shop.log

    # The token is only still valid if the generated secret is the same.
    with shop.start("microos", "dev") as dev:
        shop.wait_for("ready in", 2)
        assert requests.get(f"{shop.url}/orders", headers=bearer, timeout=TIMEOUT).json() == [order]
        assert "3 left" in post("/orders", {"item": "book", "count": 4}, **bearer).text
        shop.run("microos", "config", "set", "mail.review_delay", "0.1", "--timeout", "30")

        def is_reviewed() -> bool:
            """Order again each time, because the mail service may not have the new delay yet."""
            shop.run("microos", "call", "stock.fill", '"pen"', "1", "100", "--timeout", "30")
            post("/orders", {"item": "pen"}, **bearer).raise_for_status()
            return "How do you like your pen?" in shop.log

        eventually(is_reviewed, "the delayed mail is sent")
        os.killpg(dev.pid, signal.SIGINT)
        assert dev.wait(TIMEOUT) == 0, shop.log

    assert "Traceback" not in shop.log
    assert "How do you like your book?" not in shop.log
    assert (shop.path / ".microos" / "secret").stat().st_mode & 0o777 == 0o600


def test_an_uninvolved_node_shows_why_an_order_failed(shop: Project, tmp_path: Path) -> None:
    source = shop.path / "shop" / "stock.py"
    line = "    return cart.count * shelf.price_cents\n"
    fault = '    if cart.id == "o-8":\n        raise OSError("the scanner is broken")\n'
    source.write_text(source.read_text().replace(line, fault + line))
    with Processes(tmp_path) as nodes, ExitStack() as stack:
        nodes.form(1)
        node = nodes.all[0]
        options = ("--join", nodes.seeds[0], "--cluster", nodes.cluster)
        processes = {
            name: stack.enter_context(
                shop.start("microos", "run", f"shop.{name}:service", "--name", name, *options)
            )
            for name in ("orders", "stock")
        }
        eventually(lambda: {*processes} <= {*node.services()}, "both services are registered")

        def call(endpoint: str, *arguments: object) -> object:
            return node.ask("call", endpoint=endpoint, arguments=arguments, idempotent=True)

        def place(order_id: str) -> object:
            return call("orders.place", {"id": order_id, "item": "book"}, "ann")

        def failed() -> list[str]:
            found = node.ask("traces", failed=True, text="orders.place")["traces"]
            return [trace["id"] for trace in found]

        def logged(trace: str, count: int) -> list[tuple[str, str]]:
            """Return the log lines once there are `count` of them, since they arrive late."""

            def lines() -> list[tuple[str, str]]:
                found = node.ask("logs", trace=trace)["lines"]
                return [(line["node"], line["text"]) for line in found if len(found) >= count]

            return eventually(lines, f"{count} lines appear")

        eventually(lambda: call("stock.fill", "book", 5, 1200), "stock.fill succeeds")
        eventually(lambda: place("o-7"), "orders.place succeeds")

        # The trace of the first order may include attempts that failed before `orders` had
        # discovered the other service.
        place("o-9")

        def succeeded() -> list[str]:
            lines = node.ask("logs", text="order placed")["lines"]
            expected = {line["trace"] for line in lines if line["fields"]["order"] == "o-9"}
            found = node.ask("traces", service="orders")["traces"]
            return [
                each["id"] for each in found if each["id"] in expected and not each.get("error")
            ]

        (placed,) = eventually(succeeded, "the trace is found")
        assert logged(placed, 2) == [("stock", "items taken"), ("orders", "order placed")]

        known = len(failed())
        with pytest.raises(RemoteError, match="the scanner is broken"):
            place("o-8")
        assert len(failed()) == known + 1
        trace = node.ask("trace", id=failed()[0])
        spans = {(row["span"]["node"], row["span"]["name"]) for row in trace["spans"]}
        assert {("orders", "orders.place"), ("stock", "stock.take")} <= spans
        assert trace["missing"] == []
        assert logged(trace["id"], 3) == [
            ("stock", "items taken"),
            ("stock", "service.handler_failed"),
            ("orders", "service.handler_failed"),
        ]

        eventually(
            lambda: node.ask("traces", failed=True)["traces"][0].get("spans"), "it is stored"
        )
        processes["stock"].kill()
        eventually(
            lambda: node.ask("logs", trace=placed)["missing"] == ["stock"], "the dead node is named"
        )
        assert logged(placed, 1) == [("orders", "order placed")]
        assert node.ask("trace", id=trace["id"])["spans"] == trace["spans"]
