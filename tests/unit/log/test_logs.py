"""`node.logs` and `microos logs`, with real processes."""

import json
import logging
import time
from functools import partial
from pathlib import Path
from unittest.mock import ANY

import pytest

import microos
from microos import blocking, log
from microos._cli import commands
from microos.log import _output as output
from microos.log import _recent as recent
from microos.log._formats import EcsFormatter
from tests.support.processes import TIMEOUT, Processes, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

shop = microos.Service("shop")


def test_all_nodes_are_queried_and_lines_are_sorted(tmp_path: Path) -> None:
    with Processes(tmp_path) as nodes:
        nodes.form(3)
        settings = microos.Settings.local(cluster=nodes.cluster, name="shop-1")
        with blocking.open(shop, settings=settings, seeds=nodes.seeds, client=True) as node:
            read = partial(node.logs.read, timeout=TIMEOUT)
            log.setup(console=False)
            began = time.time()
            items = ["book"]
            log.get("orders").warning("order placed", order="o-4711", items=items)
            items.append("pen")
            try:
                log.get("orders").info("order of %s", "ann")
                # A background thread stores the lines in order.
                eventually(lambda: read(text="order of ann").lines, "both lines are stored")
                found = read(level="info", limit=1000)
                assert found.missing == ()
                assert {line.node for line in found.lines} == {"a", "b", "c", node.name}
                assert [line.time for line in found.lines] == sorted(
                    line.time for line in found.lines
                )

                (ours,) = read(level="warning", text="o-4711", after={"a": began}).lines
                assert (ours.node, ours.logger, ours.text) == (node.name, "orders", "order placed")
                assert ours.fields == {"order": "o-4711", "items": "['book']"}
                assert len(read(limit=2).lines) == 2
                assert {line.node for line in read(service="shop").lines} == {node.name}

                def has_read_all() -> bool:
                    last = {line.node: line.time for line in read().lines}
                    return read(after=last).lines == []

                eventually(has_read_all, "no line is new")  # The nodes log lines of their own.
                with pytest.raises(ValueError, match="no instances of service 'shpo' are running"):
                    read(service="shpo")
                with pytest.raises(ValueError, match="unknown level 'verbose'"):
                    read(level="verbose")
                # A node that wasn't involved returns the same result.
                response = nodes.all[0].ask("logs", text="order of ann")
                assert [line["node"] for line in response["lines"]] == [node.name]
            finally:
                output.uninstall()

            dead = nodes.all[2]
            dead.kill()
            eventually(lambda: read().missing == ("c",), "the dead node is named")


def test_lines_name_the_first_service_of_the_first_node() -> None:
    def names() -> list[object]:
        line = json.loads(EcsFormatter({"service.version": "own"}).format(record))
        return [line.get(f"service.{name}") for name in ("name", "version", "node.name")]

    record = logging.LogRecord("a", 20, "", 0, "text", (), None)
    first, second = (microos.Settings.local(name=name) for name in ("first", "second"))
    with blocking.open(shop, microos.Service("other"), settings=first):
        with blocking.open(microos.Service("other"), settings=second):
            assert names() == ["shop", "own", "first"]
    with blocking.open(settings=second):
        assert names() == [None, "own", "second"]


def test_a_node_writes_its_log_to_its_data_directory(tmp_path: Path) -> None:
    other = tmp_path / "other.json"
    with Processes(tmp_path) as nodes:
        a, b, c = nodes.make(3)
        a.start()
        b.start("--log-file", str(other))
        c.start("--log-file", "none")
        nodes.wait_until_formed()
        files = {name: tmp_path / name / "log.json" for name in "abc"}
        assert [name for name, file in files.items() if file.exists()] == ["a"]
        assert other.exists()
        c.kill()
        eventually(lambda: '"gossip.died"' in files["a"].read_text(), "it is written")
        a.terminate()
        lines = [json.loads(line) for line in files["a"].read_text().splitlines()]

    assert lines[-1]["message"] == "node.left"
    (died,) = [line for line in lines if line["message"] == "gossip.died"]
    assert (died["log.level"], died["labels.node"]) == ("warning", "c")
    assert (died["service.name"], died["service.node.name"]) == ("microos-node", "a")


def test_the_daemon_writes_the_same_json_to_standard_output_and_to_its_file(tmp_path: Path) -> None:
    with Processes(tmp_path) as nodes:
        (node,) = nodes.form(1, "--json-log")
        assert node.terminate() == 0

    lines = node.log_text().splitlines()
    assert lines == (node.data / "log.json").read_text().splitlines()
    messages = [json.loads(line)["message"] for line in lines]
    assert {"node.opened", "node.ready", "node.leaving", "node.left"} <= set(messages)


def test_the_logs_command_prints_the_formats_of_the_daemon(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with Processes(tmp_path) as nodes:
        (node,) = nodes.form(1)
        command = ["logs", "--node", node.address, "--cluster", nodes.cluster, "--timeout", "30"]
        for options in ((), ("--json",)):
            assert commands.run([*command, "--text", "node.opened", *options]) == 0
        assert node.terminate() == 0

    text, printed = capfd.readouterr().out.splitlines()
    (own,) = [line for line in node.log_text().splitlines() if "node.opened" in line]
    assert sorted(text.split()[1:]) == sorted(["a", *own.split()[1:]])
    stored = map(json.loads, (node.data / "log.json").read_text().splitlines())
    (opened,) = [line for line in stored if line["message"] == "node.opened"]
    for key in ("service.name", "service.version", "process.pid"):
        del opened[key]
    assert json.loads(printed) == {**opened, "service.node.name": "a", "@timestamp": ANY}


def test_a_log_level_applies_to_all_processes_and_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = logging.getLogger("shop.orders")
    orders.setLevel("ERROR")
    with Processes(tmp_path) as nodes:
        nodes.form(1)
        settings = microos.Settings.local(cluster=nodes.cluster)
        with blocking.open(settings=settings, seeds=nodes.seeds, client=True) as node:
            node.wait_ready()
            nodes.all[0].ask("log.level", logger="shop", level="debug")
            nodes.all[0].ask("log.level", logger="shop.orders", level="debug", seconds=600)
            eventually(lambda: orders.level == logging.DEBUG, "the level is set")
            # On a busy machine, this one may end before we have seen it.
            nodes.all[0].ask("log.level", logger="shop.orders", level="debug", seconds=0.5)
            eventually(lambda: orders.level == logging.ERROR, "it has ended")
            assert logging.getLogger("shop").level == logging.DEBUG
            node.logs.set_level("shop", "")
            eventually(lambda: logging.getLogger("shop").level == logging.NOTSET, "it is removed")
            with pytest.raises(ValueError, match="unknown level 'loud'"):
                node.logs.set_level("shop", "loud")
            # Another application may have written an invalid value.
            node.config.set("log-levels", {"shop": 7}, namespace="microos")
            node.logs.read()
            node.config.set("log-levels", {"shop": {"level": "info"}}, namespace="microos")
            eventually(lambda: logging.getLogger("shop").level == logging.INFO, "it is set")
    assert logging.getLogger("shop").level == logging.NOTSET


def test_lines_are_bounded_and_plain() -> None:
    lines = recent.RecentLines()
    for number in range(2000):
        event = log._logger.StructuredMessage(
            "x" * 10_000, {"number": number, "big": 2**80, "none": None}
        )
        lines.add(logging.LogRecord("a", 20, "", 0, event, (), None))

    found = lines.read(recent.LogQuery(limit=1000), "a")

    numbers = [line.fields["number"] for line in found]
    assert numbers == [*range(numbers[0], 2000)]
    assert 200 < len(numbers) < 300  # As many as fit in one response.
    assert len(found[0].text) == 2000
    assert json.dumps(found[0].fields) == json.dumps(
        {"number": numbers[0], "big": str(2**80), "none": None}
    )
