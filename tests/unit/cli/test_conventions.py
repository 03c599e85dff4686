"""Conventions that every command follows. Most tests here are rules over all commands."""

import io
import re
import sys
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import click
import msgspec
import pytest

from microos._admin.operations import operations
from microos._admin.parameters import parse_time
from microos._cli import daemon, logs, recover
from microos._cli.commands import cli, run
from microos._cli.derived import LOCAL_COMMANDS
from microos._cli.groups import summary_of
from microos._cli.runners import RUNNERS
from microos._cli.target import CommandTarget, Duration
from microos._cli.top import format_tables
from microos.errors import RejectedError, UnavailableError
from microos.log._recent import LogLine
from tests.support import terminal


def walk(command: click.Command, words: str = "") -> Iterator[tuple[str, click.Command]]:
    yield words, command
    for name, each in getattr(command, "commands", {}).items():
        yield from walk(each, f"{words} {name}".strip())


EVERYTHING = dict(walk(cli))
GROUPS = {words: each for words, each in EVERYTHING.items() if isinstance(each, click.Group)}
COMMANDS = {words: each for words, each in EVERYTHING.items() if words not in GROUPS}

DESTRUCTIVE = {
    *("leave", "restore", "ring force-remove", "policy remove", "unlock"),
    *("account delete", "account recover", "token revoke", "config delete", "kv delete"),
    *("db delete", "db deregister", "event delete-group", "event retention", "event skip"),
    "event adopt-group",
    *("event discard", "task cancel", "task delete", "task bulk", "kv move", "forget events"),
    *("deregister", "peering remove", "db adopt"),
}


class ConnectionAttempt(BaseException):
    """Ends a command at the point where it would connect to its node."""


@pytest.fixture
def no_node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def client(target: CommandTarget) -> None:
        raise ConnectionAttempt(target)

    monkeypatch.setattr(CommandTarget, "client", client)
    monkeypatch.setenv("MICROOS_SECRET", "A" * 43 + "=")
    monkeypatch.setattr("microos._cli.target.read_standard_input", lambda _: b"secret\n")
    monkeypatch.chdir(tmp_path)
    Path("1").write_text("1")


def required_arguments(words: str) -> list[str]:
    """Return a valid value for each of a command's required arguments."""
    arguments = [
        each.type.choices[0]
        if isinstance(each.type, click.Choice)
        else {"endpoint": "a.b"}.get(each.name or "", "1")
        for each in COMMANDS[words].params
        if each.required
    ]
    options = {
        "account update": ["--scope", "a"],
        "event retention": ["--size", "1GB"],
        "event retry": ["mailer", "1"],
        "peering add": ["--credential-file", "1", "--service", "a"],
        "peering export": ["--service", "a"],
    }
    return arguments + options.get(words, [])


def respond(monkeypatch: pytest.MonkeyPatch, call: Any) -> None:
    client = SimpleNamespace(call=call)
    monkeypatch.setattr(CommandTarget, "client", lambda _: nullcontext(client))


# Help.


@pytest.mark.parametrize("words", EVERYTHING)
def test_help_fits_80_columns(words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")

    ended = terminal.microos(*words.split(), "--help")

    assert ended.returncode == 0
    assert [line for line in ended.stdout.splitlines() if len(line) > 80] == []


@pytest.mark.parametrize("words", GROUPS)
def test_every_command_is_listed_under_a_heading_with_its_whole_summary(
    words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")

    text = terminal.microos(*words.split(), "--help").stdout

    sections = re.findall(r"^(.+) commands:\n((?:  .*\n)+)", text, re.MULTILINE)
    listed = [tuple(line.split(None, 1)) for _, lines in sections for line in lines.splitlines()]
    commands = GROUPS[words].commands
    assert sorted(listed) == sorted((name, summary_of(commands[name])) for name in commands)
    assert all(summary.endswith(".") for _, summary in listed)
    assert "Other" not in dict(sections)


@pytest.mark.parametrize("command", [daemon, recover])
def test_the_help_of_the_daemon_fits_80_columns(
    command: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")

    assert max(map(len, command.parser().format_help().splitlines())) <= 80


# Durations.

DURATIONS = {"500ms": 0.5, "5m": 300.0, "1h": 3600.0, "1h30m": 5400.0, "2s": 2.0, "90": 90.0}


@pytest.mark.parametrize("words", COMMANDS)
def test_every_duration_and_time_accepts_units(words: str) -> None:
    for parameter in COMMANDS[words].params:
        kind = parameter.type
        if isinstance(kind, click.types.FloatParamType):
            assert isinstance(kind, Duration), parameter
            for text, seconds in DURATIONS.items():
                if seconds >= (kind.min or 0.0):
                    assert kind.convert(text, parameter, None) == seconds
        elif parameter.metavar == "TIME":
            for text, seconds in DURATIONS.items():
                ago = time.time() - kind.convert(text, parameter, None)
                assert ago == pytest.approx(seconds, abs=0.4)
        else:
            assert not re.search("ttl|wait|since|until|seconds", parameter.name or ""), parameter


def test_a_time_can_be_absolute() -> None:
    assert parse_time("2026-12-31T18:00Z") == parse_time("1798740000") == 1798740000


# Global options.


@pytest.mark.usefixtures("no_node")
@pytest.mark.parametrize("words", sorted(COMMANDS.keys() - LOCAL_COMMANDS.keys()))
def test_global_options_work_in_every_position(words: str) -> None:
    options = ["--node", "10.0.0.1:1", "--cluster=shop", "--timeout", "1m", "--json"]
    line = [*words.split(), *required_arguments(words), *["--yes"] * (words in DESTRUCTIVE)]

    for position in {*range(len(words.split()) + 1), len(line)}:
        with pytest.raises(ConnectionAttempt) as caught:
            run([*line[:position], *options, *line[position:]])

        assert caught.value.args == (CommandTarget("10.0.0.1:1", "shop", 60.0, as_json=True),)


@pytest.mark.parametrize("words", sorted(LOCAL_COMMANDS.keys() - RUNNERS.keys()))
def test_commands_without_a_node_tolerate_global_options(words: str) -> None:
    line = ["--node", "10.0.0.1:1", "--json", words, *required_arguments(words), "--timeout", "1s"]

    assert terminal.microos(*line).returncode == 0


@pytest.mark.usefixtures("no_node")
def test_the_last_global_option_wins_and_none_needs_a_command(tmp_path: Path) -> None:
    for line in ("--cluster a kv --cluster b list --cluster c", "--cluster c"):
        with pytest.raises(ConnectionAttempt) as caught:
            run(line.split())
        assert caught.value.args[0].cluster == "c"

    missing = terminal.microos("--secret-file", str(tmp_path / "none"), "kv", "list")
    assert (missing.returncode, "no such file" in missing.stderr) == (2, True)
    assert "requires an argument" in terminal.microos("--node").stderr


def test_the_daemon_accepts_options_before_its_subcommand(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        daemon.main(["--data-dir", str(tmp_path / "none"), "recover"])
    daemon.main(["--name", "recover", "--print-settings"])

    printed = capsys.readouterr()
    assert printed.err.startswith("microos-node recover: --data-dir")
    assert 'name = "recover"' in printed.out


@pytest.mark.usefixtures("no_node")
@pytest.mark.parametrize("arguments", ["", "mailer", "mailer --topic a", "mailer 1 --topic a"])
def test_event_retry_takes_either_one_event_or_a_topic(arguments: str) -> None:
    ended = terminal.microos("event", "retry", *arguments.split())

    assert ended.returncode == 2
    assert "either GROUP and ID" in ended.stderr


# Confirmation.


class TerminalInput(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_the_destructive_commands_are_known() -> None:
    with_yes = {w for w, c in COMMANDS.items() if any("--yes" in each.opts for each in c.params)}
    by_name = {w for w in COMMANDS if re.search("delete|remove|revoke|deregister|restore", w)}

    assert with_yes == DESTRUCTIVE | {"policy mode", "token rotate"}
    assert by_name <= DESTRUCTIVE


@pytest.mark.usefixtures("no_node")
# `restore` first asks a node what the file lacks, so `test_usage.py` covers it.
@pytest.mark.parametrize("words", sorted(DESTRUCTIVE - {"restore"}))
def test_a_destructive_command_asks_for_confirmation(
    words: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    line = [*words.split(), *required_arguments(words)]
    monkeypatch.setattr("click.termui.hidden_prompt_func", lambda _: "token")

    assert run(line) == 2
    assert "pass --yes to confirm" in capsys.readouterr().err
    with pytest.raises(ConnectionAttempt):
        run([*line, "--yes"])

    monkeypatch.setattr(sys, "stdin", TerminalInput("n\n\ny\n"))
    assert (run(line), run(line)) == (1, 1)
    assert "Continue? [y/N]" in capsys.readouterr().err
    with pytest.raises(ConnectionAttempt):
        run(line)


@pytest.mark.parametrize(
    ("option", "stdin", "code", "is_recovered"),
    [
        ("", io.StringIO("y\n"), 2, False),
        ("", TerminalInput("\n"), 1, False),
        ("", TerminalInput("y\n"), 0, True),
        ("--yes", io.StringIO(), 0, True),
        ("--dry-run --yes", io.StringIO(), 0, False),
    ],
)
def test_recovery_asks_for_confirmation(
    option: str,
    stdin: io.StringIO,
    code: int,
    is_recovered: bool,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    runs = []

    async def fake_recover(directory: Path, *, confirmed: bool, secret) -> Any:
        runs.append(confirmed)
        return MagicMock()

    monkeypatch.setattr(recover, "recover", fake_recover)
    monkeypatch.setattr(sys, "stdin", stdin)

    assert recover.main(["--data-dir", str(tmp_path), *option.split()]) == code
    assert runs.count(True) == is_recovered


@pytest.mark.usefixtures("no_node")
def test_showing_the_retention_policy_needs_no_confirmation() -> None:
    with pytest.raises(ConnectionAttempt):
        run(["event", "retention"])


# Pipes.


def test_tables_are_neither_truncated_nor_wrapped_in_a_pipe(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    error = "[red]no " + "x" * 500
    trace = {"time": 0, "id": "f" * 32, "duration": 1, "name": "n" * 300, "error": f"{error}\nmore"}
    respond(monkeypatch, lambda *_, **__: {"traces": [trace], "missing": []})
    monkeypatch.setenv("COLUMNS", "40")

    _, row = terminal.microos("traces").stdout.splitlines()

    assert row.split()[1:4] == ["f" * 32, "1000.0", "n" * 300]
    assert row.endswith(rf"{error}\nmore")


def test_top_is_not_truncated_in_a_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = [{"name": "n" * 500, "state": "alive"}]
    statistics = {"services": [], "endpoints": [], "nodes": nodes, "missing": []}
    monkeypatch.setattr("microos._cli.top.fetch_statistics", lambda _: statistics)

    assert "n" * 500 in terminal.microos("top").stdout
    assert "n" * 500 not in "".join(format_tables(statistics, None, 80))


# Short IDs. `tests/system/proc/test_conventions.py` expands them on a real node.


def test_every_node_or_trace_parameter_accepts_a_short_id() -> None:
    expected = {
        (name, parameter)
        for name, operation in operations().items()
        for parameter in operation.parameters
        if parameter in ("member", "on") or (name, parameter) == ("trace", "id")
    }

    assert {(name, p) for name, each in operations().items() for p in each.short_ids} == expected


# Logs.


def test_logs_tells_a_node_filter_from_an_address(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    requests = []

    def call(target: CommandTarget, name: str, **arguments: Any) -> Any:
        if name == "members":
            return [{"name": "a"}]
        requests.append((target.node, arguments["on"]))
        return {"lines": [], "missing": []}

    monkeypatch.setattr(CommandTarget, "call", call)
    monkeypatch.chdir(tmp_path)
    for directory in (Path("a"), Path("data")):
        directory.mkdir()
        (directory / "control.sock").touch()

    for line in ("logs --node b", "--node h:1 logs --node b", "logs --node data", "logs --node a"):
        assert terminal.microos(*line.split(), MICROOS_NODE="env:1").returncode == 0

    assert requests == [("env:1", "b"), ("h:1", "b"), ("./data", ""), ("./a", "a")]


def test_since_lifts_the_default_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = []

    def call(_: str, *, limit: int = 100, **__: Any) -> Any:
        limits.append(limit)
        return {"lines": [], "missing": []}

    respond(monkeypatch, call)
    for options in ("", "--since 1h", "--since 1h --limit 100"):
        terminal.microos("logs", *options.split())

    assert limits == [100, 1000, 100]


def test_following_logs_neither_skips_new_lines_nor_prints_older_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def line(time: int, node: str) -> dict[str, Any]:
        return msgspec.structs.asdict(LogLine(time, "info", "x", f"line-{time}", {}, node=node))

    stored = [line(1, "b"), line(2, "a"), line(3, "a")]

    def call(_: str, *, limit: int, since: float | None, after: Any, **__: Any) -> Any:
        new = [each for each in stored if each["time"] > after.get(each["node"], since or 0)]
        stored.extend(line(len(stored) + 1, "a") for _ in range(3))
        return {"lines": new[-limit:], "missing": []}

    respond(monkeypatch, call)
    monkeypatch.setattr(logs, "POLL_INTERVAL", 0.0)

    ended = terminal.microos("logs", "-f", "--limit", "2", lines=5)

    assert re.findall(r"line-(\d+)", ended.stdout) == list("23456")


@pytest.mark.parametrize("error", [RejectedError, UnavailableError])
def test_following_logs_survives_a_restart(error: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    line = msgspec.structs.asdict(LogLine(1, "info", "x", "running", {}, node="a"))
    page = {"lines": [line], "missing": []}
    respond(monkeypatch, MagicMock(side_effect=[page, error("gone"), error("gone"), page]))
    monkeypatch.setattr(logs, "POLL_INTERVAL", 0.0)

    ended = terminal.microos("logs", "-f", "--service", "orders", lines=2)

    assert (ended.stdout.count("running"), ended.stderr.strip()) == (2, "retrying: gone")


def test_logs_does_not_ignore_a_second_node_filter() -> None:
    ended = terminal.microos("logs", "--node", "a", "--node", "b")

    assert (ended.returncode, "only one node filter" in ended.stderr) == (2, True)


# Values.


@pytest.mark.parametrize("line", ["config set a -5", "kv incr a b -10", "call a.b -1.5"])
def test_a_negative_number_is_explained(line: str) -> None:
    assert "put -- before it" in terminal.microos(*line.split()).stderr
