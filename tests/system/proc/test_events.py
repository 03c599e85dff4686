"""Runs `microos event` against a real node and a durable subscriber in another process."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import microos
from microos import blocking
from microos._cli.commands import run
from tests.support.processes import CLUSTER, TIMEOUT, Process, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

CLI = Path(sys.executable).with_name("microos")

Run = Callable[[str], tuple[int, list[str], str]]


@pytest.fixture
def event(
    single_node: Process, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Run:
    """Run a `microos event` command, and return its exit code, stdout lines and stderr."""
    monkeypatch.setenv("MICROOS_NODE", single_node.address)
    monkeypatch.setenv("MICROOS_CLUSTER", CLUSTER)

    def run_event(line: str) -> tuple[int, list[str], str]:
        code = run(["event", *line.split()])
        output = capsys.readouterr()
        return code, output.out.splitlines(), output.err

    eventually(lambda: single_node.status()["ready"], "the node is ready")
    return run_event


def test_events_are_published_once_and_found(event: Run, single_node: Process) -> None:
    order = 'publish order.placed {"total":995} --key o-1 --id'
    assert event(f"{order} a") == event(f"{order} a") == (0, ["a"], "")
    assert event("publish order.paid --text cash --key o-1 --json")[0] == 0
    assert event("publish order.placed 5 --key o-2 --id b")[0] == 0

    def values(line: str) -> list[Any]:
        code, found, errors = event(f"{line} --json")
        assert (code, errors) == (0, "")
        return [json.loads(each)["value"] for each in found]

    assert values("search --key o-1") == [{"total": 995}, "cash"]
    assert values("search") == [{"total": 995}, "cash", 5]
    assert values("search order.placed --reverse --limit 2") == [5, {"total": 995}]
    _, (newest,), errors = event("search order.placed --reverse --limit 1")
    assert " order.placed 5 " in newest
    assert "more events match" in errors
    assert values("search --since 10m --key o-2") == [5]
    assert values("search --until 10m") == values("search --origin nobody") == []
    (line,) = event("search order.paid")[1]
    assert line.endswith(' order.paid "cash" key=o-1 origin=a')

    with subprocess.Popen(
        [CLI, "event", "tail", "order.placed", "--since", "2026-01-01", "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as tail:
        try:
            assert tail.stdout is not None
            assert [json.loads(tail.stdout.readline())["id"] for _ in range(2)] == ["a", "b"]
            event("publish order.placed 6 --id c")
            assert json.loads(tail.stdout.readline())["value"] == 6
            tail.send_signal(signal.SIGINT)
            # The newline that follows the terminal's ^C.
            assert tail.communicate(timeout=TIMEOUT) == ("", "\n")
        finally:
            tail.kill()

    for wrong, code, word in (
        ("publish order.* 1", 5, "wildcards"),
        ("publish microos.node.died 1", 5, "is reserved for internal use"),
        ("search --since yesterday", 2, "10m"),
        ("retention --size many", 2, "2GiB"),
        ("retention --quota sensor.*=1MB", 5, "wildcards"),
        ("serach", 2, "search"),
    ):
        found = event(wrong)
        assert (found[0], word in found[2]) == (code, True), found


def test_retention_is_shown_and_partially_updated(event: Run) -> None:
    assert event("retention")[1] == ["events are retained for 24h, up to 1GiB"]
    kept = ["events are retained for 48h, up to 2GB", "sensor.read has a quota of 10B"]
    assert event("retention --yes --max-age 48h --quota sensor.read=10")[0] == 0
    assert event("retention --size 2GB --yes")[1] == event("retention")[1] == kept
    rejected = event("publish sensor.read 1")
    assert (rejected[0], "microos event retention" in rejected[2]) == (5, True)
    assert event("retention --quota sensor.read=0")[1] == kept[:1]
    assert event("publish sensor.read 1")[0] == 0


def test_dead_letters_are_handled_after_a_retry(event: Run, single_node: Process) -> None:
    mailer = microos.Service("mailer")
    handled: list[str] = []
    is_broken = True

    @mailer.on("mail.*", group="mailer", durable=True, attempts=1)
    def send(text: str) -> None:
        if is_broken:
            raise OSError("the mail server does not answer")
        handled.append(text)

    settings = microos.Settings.local(cluster=CLUSTER, name="mailer-1")
    with blocking.open(mailer, settings=settings, seeds=[single_node.address]) as node:
        eventually(lambda: len(event("groups")[1]) == 2, "the group exists")
        node.events.topic("number.sent").publish(str(1 << 70), content_type="application/json")
        assert str(1 << 70) in event("search number.sent")[1][0]
        event("publish mail.wanted --text hello")
        eventually(lambda: event("search mail.wanted.dlq")[1], "there is a dead letter")
        is_broken = False
        assert event("retry --topic mail.wanted")[1] == ["dead letters republished: 1"]
        eventually(lambda: handled, "it is handled")
        assert event("retry --topic mail.wanted")[1] == ["dead letters republished: 0"]

        def group() -> dict[str, Any]:
            (found,) = json.loads(event("groups --json")[1][0])
            return dict(found)

        eventually(lambda: group()["lag"] == 0, "everything is handled")
        expected = {"name": "mailer", "patterns": ["mail.*"], "consumers": ["mailer-1"]}
        counts = dict.fromkeys(("lag", "failing", "stuck", "dead_letters", "oldest"), 0)
        hold = {"added_patterns": [], "idle": 0, "is_holding": True, "lost": 0, "lost_at": 0}
        rest = {"service": "mailer", "ejected": [], "lost_topics": [], "rejection": ""}
        assert group() == {**expected, **counts, **hold, **rest}
        rejected = event("delete-group mailer --yes")
        assert (rejected[0], "consumers" in rejected[2]) == (5, True)
    assert handled == ["hello"]
    eventually(lambda: event("delete-group mailer --yes")[0] == 0, "the group has no members")
    assert json.loads(event("groups --json")[1][0]) == []
