"""The statsd dialects, and delivery to a daemon."""

import json
import os
import random
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from microos.metrics import Counter, Gauge, Histogram, Registry
from microos.metrics._statsd import (
    PACKET_MAX,
    StatsdDialect,
    StatsdEncoder,
    StatsdExporter,
    packets,
)
from microos.testing import eventually
from tests.support.processes import free_port
from tests.support.servers.collectors import Telegraf
from tests.support.servers.programs import program
from tests.unit.metrics.collectors import Daemon


@pytest.fixture
def registry() -> Registry:
    return Registry()


@pytest.mark.parametrize(
    ("dialect", "lines"),
    [
        (
            "statsd",
            [
                "shop.checkout_seconds.a_b:0|ms",
                "shop.checkout_seconds.a_b:522.1|ms|@0.0625",
                "shop.orders.book.berlin:7|c",
                "shop.temperature:0|g\nshop.temperature:-1.5|g",
            ],
        ),
        (
            "dogstatsd",
            [
                "shop.checkout_seconds:0|ms|#shop:a:b",
                "shop.checkout_seconds:522.1|ms|@0.0625|#shop:a:b",
                "shop.orders:7|c|#kind:book,shop:berlin",
                "shop.temperature:-1.5|g",
            ],
        ),
        (
            "telegraf",
            [
                "shop.checkout_seconds,shop=a_b:0|ms",
                "shop.checkout_seconds,shop=a_b:522.1|ms|@0.0625",
                "shop.orders,kind=book,shop=berlin:7|c",
                "shop.temperature:0|g\nshop.temperature:-1.5|g",
            ],
        ),
    ],
)
def test_each_dialect_writes_its_own_lines(
    dialect: StatsdDialect, lines: list[str], registry: Registry
) -> None:
    orders = Counter("orders", "Orders placed.", ["shop", "kind"], registry=registry)
    orders.labels("berlin", "book").inc(7)
    Gauge("temperature", "Of the room.", registry=registry).set(-1.5)
    took = Histogram("checkout_seconds", "Duration.", ["shop"], registry=registry).labels("a:b")
    took.observe(0.0)
    for _ in range(16):
        took.observe(0.51)

    assert sorted(StatsdEncoder(dialect, "shop").lines(registry.collect())) == sorted(lines)


def test_only_deltas_are_sent_and_a_reset_starts_over(registry: Registry) -> None:
    orders = Counter("orders", "Orders placed.", registry=registry)
    took = Histogram("took", "Duration.", registry=registry)
    encoder = StatsdEncoder("statsd", "")

    def lines() -> list[str]:
        return list(encoder.lines(registry.collect()))

    orders.inc(5)
    took.observe(1.0)
    assert lines() == ["orders:5|c", "took:0.9576|ms"]
    orders.inc(2)  # The first lines were lost, so their deltas are included in the next ones.
    assert lines() == ["orders:7|c", "took:0.9576|ms"]
    encoder.mark_sent()
    assert lines() == []
    orders.reset()
    took.reset()
    assert lines() == []
    encoder.mark_sent()
    orders.inc(3)
    took.observe(1.0)
    assert lines() == ["orders:3|c", "took:0.9576|ms"]


def test_packets_are_full_and_split_no_line() -> None:
    lines = [f"name_{n}:{n}|c" for n in range(1000)] + ["x" * 2000, "last:1|c"]
    found = list(packets(lines))

    assert b"\n".join(found).decode().split("\n") == lines
    assert max(len(packet) for packet in found if b"x" * 2000 not in packet) <= PACKET_MAX
    assert len(found) < 20


@pytest.fixture
def daemons() -> Iterator[list[Daemon]]:
    found = [Daemon(), Daemon()]
    yield found
    for daemon in found:
        daemon.close()


def test_every_daemon_ends_with_all_totals(registry: Registry, daemons: list[Daemon]) -> None:
    orders = Counter("orders", "Orders placed.", ["shop"], registry=registry)
    took = Histogram("took", "Duration.", registry=registry)
    chance = random.Random(3)
    first, second = daemons

    with (
        StatsdExporter(f"127.0.0.1:{first.port}", interval=0.01, registry=registry),
        StatsdExporter(f"127.0.0.1:{second.port}", interval=60.0, registry=registry),
    ):
        for number in range(3000):
            orders.labels(f"shop-{number % 100}").inc()
            took.observe(chance.expovariate(1.0))
        eventually(lambda: first.read()["orders.shop-1"], "it is sent at intervals")

    expected = {f"orders.shop-{number}": 30 for number in range(100)} | {"took": 3000}
    assert first.read() == second.read() == expected


def test_an_unavailable_daemon_gets_everything_later(
    registry: Registry, caplog: pytest.LogCaptureFixture
) -> None:
    daemon = Daemon()
    port = daemon.port
    daemon.close()
    orders = Counter("orders", "Orders placed.", registry=registry)

    with StatsdExporter(f"127.0.0.1:{port}", interval=0.01, registry=registry):
        orders.inc(3)
        eventually(lambda: "cannot send metrics" in caplog.text, "the failure is reported")
        orders.inc(4)
        daemon = Daemon(port)
        eventually(lambda: daemon.read()["orders"] == 7, "it has got everything")
    daemon.close()
    assert len(caplog.records) == 1


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_nothing_is_sent_twice_by_later_blocks_or_child_processes(
    registry: Registry, daemons: list[Daemon]
) -> None:
    orders = Counter("orders", "Orders placed.", ["path"], registry=registry)
    orders.labels("/a b").inc(5)
    for _ in range(3):
        with StatsdExporter(f"127.0.0.1:{daemons[0].port}", registry=registry) as running:
            orders.labels("/a_b").inc(10)  # This series maps to the same name as the other one.
            if os.fork() == 0:
                orders.labels("/a b").inc(100)
                running.__exit__(None, None, None)
                os._exit(0)
            os.wait()

    assert daemons[0].read() == {"orders._a_b": 5 + 3 * 110}


def test_unresolvable_names_are_not_fatal(
    registry: Registry, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> Any:
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    with StatsdExporter("statsd.invalid:8125", registry=registry):
        pass
    assert "cannot send metrics to statsd.invalid:8125: Name or service not known" in caplog.text


def test_an_unknown_dialect_is_reported() -> None:
    with pytest.raises(ValueError, match="unknown dialect 'graphite'; use one of statsd, dog"):
        StatsdExporter("127.0.0.1:8125", dialect="graphite")  # type: ignore[arg-type]


@pytest.mark.srv
def test_a_real_statsd_ends_with_the_same_totals(registry: Registry, tmp_path: Path) -> None:
    program("statsd")
    port, own = free_port(), free_port()
    settings = {"port": port, "mgmt_port": own, "address": "127.0.0.1", "mgmt_address": "127.0.0.1"}
    # The daemon clears its counters on every flush, so avoid flushing during the test.
    settings |= {"backends": [], "flushInterval": 600_000}
    (tmp_path / "settings.js").write_text(json.dumps(settings))
    # statsd 0.9 calls `util.log`, which Node.js 23 has removed.
    (tmp_path / "log.js").write_text("require('util').log ??= console.log")
    with subprocess.Popen(
        ["statsd", tmp_path / "settings.js"],
        env={**os.environ, "NODE_OPTIONS": f"--require={tmp_path}/log.js"},
        stdout=subprocess.DEVNULL,
    ) as daemon:

        def ask(question: str) -> Any:
            try:
                with socket.create_connection(("127.0.0.1", own), 5.0) as connection:
                    connection.sendall(question.encode())
                    text = ""
                    while not text.endswith(("END\n\n", "up\n")):
                        text += connection.recv(65536).decode()
            except ConnectionRefusedError:
                return None
            return text

        try:
            eventually(lambda: ask("health"), "statsd has started")
            orders = Counter("orders", "Orders placed.", ["shop"], registry=registry)
            took = Histogram("took", "Duration.", registry=registry)
            room = Gauge("temperature", "Of the room.", registry=registry)
            with StatsdExporter(f"127.0.0.1:{port}", interval=0.05, registry=registry):
                for number in range(1000):
                    orders.labels(f"shop {number % 10}").inc(0.5)
                    took.observe(number / 1000)
                room.set(-2.5)
            counters = eventually(lambda: ask("counters"), "it has counted")
            totals = re.findall(r"'orders.shop_\d': (\d+)", counters)
            assert totals == ["50"] * 10
            assert "'statsd.bad_lines_seen': 0" in counters
            assert "temperature: -2.5" in ask("gauges")
            assert len(re.findall(r"\d+\.?\d*", ask("timers"))) > 10
        finally:
            daemon.terminate()


@pytest.fixture
def telegraf(tmp_path: Path) -> Iterator[Telegraf]:
    server = Telegraf(tmp_path)
    try:
        server.start()
        yield server
    finally:
        server.kill()


def assert_converges(telegraf: Telegraf, name: str, field: str, expected: dict[str, float]) -> None:
    """Wait until a field has the expected value for each value of the `shop` label."""

    def received() -> dict[str, float]:
        return {shop: fields[field] for ((_, shop),), fields in telegraf.series(name).items()}

    with suppress(AssertionError):  # The comparison below gives a better message.
        eventually(lambda: received() == expected, "Telegraf has caught up", timeout=30.0)
    assert received() == expected


@pytest.mark.srv
def test_a_real_telegraf_ends_with_the_same_totals_and_labels(
    registry: Registry, telegraf: Telegraf
) -> None:
    orders = Counter("orders", "Orders placed.", ["shop"], registry=registry)
    level = Gauge("level", "Of the tank.", ["shop"], registry=registry)
    took = Histogram("took_seconds", "Duration.", ["shop"], registry=registry)
    exporter = StatsdExporter(
        telegraf.url, dialect="telegraf", prefix="app", interval=600.0, registry=registry
    )
    shops = ["", "New York", "/?a=b&c=d", "Köln 🛒", 'a"b\\', "#1;@0.5"]
    counts = [*range(1, 30), 3125, 15625]  # Most reciprocals are inexact in binary.

    level.labels("empty").set(5)
    for _ in range(10):
        with exporter:  # Only the export on exit sends anything.
            orders.labels("fractions").inc(0.25)
    assert_converges(telegraf, "app_level", "value", {"empty": 5})
    with exporter:
        orders.labels("fractions").inc(0.5)
        for shop in (*shops, "a,b:c|d\ne"):
            orders.labels(shop).inc(2**40)
        level.labels("empty").set(-0.0)
        for number in range(1, 100):
            level.labels(f"{number}").set(-number / 8)
        for count in counts:
            for _ in range(count):
                took.labels(f"{count}").observe(0.25)

    totals = dict.fromkeys((*shops, "a_b_c_d_e"), 2.0**40) | {"fractions": 3}
    assert_converges(telegraf, "app_orders", "value", totals)
    levels = {f"{number}": -number / 8 for number in range(1, 100)} | {"empty": 0}
    assert_converges(telegraf, "app_level", "value", levels)
    assert_converges(telegraf, "app_took_seconds", "count", {f"{n}": n for n in counts})
    for fields in telegraf.series("app_took_seconds").values():
        assert fields["mean"] == pytest.approx(250.0, rel=0.044)


@pytest.mark.srv
def test_a_restarted_telegraf_gets_what_was_counted_while_it_was_down(
    registry: Registry, telegraf: Telegraf, caplog: pytest.LogCaptureFixture
) -> None:
    orders = Counter("orders", "Orders placed.", ["shop"], registry=registry)
    exporter = StatsdExporter(telegraf.url, dialect="telegraf", interval=0.01, registry=registry)

    with exporter:
        orders.labels("berlin").inc(5)
        assert_converges(telegraf, "orders", "value", {"berlin": 5})
        telegraf.kill()
        orders.labels("berlin").inc(3)
        eventually(lambda: f"cannot send metrics to {telegraf.url}" in caplog.text, "it is logged")
        telegraf.start()
        orders.labels("berlin").inc(4)

    assert_converges(telegraf, "orders", "value", {"berlin": 7})
