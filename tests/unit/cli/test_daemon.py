"""`microos-node` without a running node: options, invalid settings and logging."""

import errno
import json
import logging
import os
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from microos._base.limits import LOG_LINES_MAX
from microos._base.telemetry.identity import identity
from microos._base.telemetry.log_record import DiagnosticConverter
from microos._base.types import Address, BootId, NodeId
from microos._cli.daemon import main
from microos.gossip.diagnostics import MemberDied, MemberJoined, MemberRefuted, MemberUpdated
from microos.gossip.members import MemberState
from microos.log._formats import ConsoleFormatter, EcsFormatter, to_logging_record
from microos.log._output import LogOutput, StandardStream
from microos.settings import Settings


@pytest.fixture(autouse=True)
def no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the settings file and the environment of this machine."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MICROOS_BIND", raising=False)


def printed(capsys: pytest.CaptureFixture[str], *arguments: str) -> Settings:
    """Return the settings that `--print-settings` prints."""
    main([*arguments, "--print-settings"])
    Path("printed.toml").write_text(capsys.readouterr().out, encoding="utf-8")
    return Settings.load("printed.toml", {})


def test_a_node_listens_by_default_where_the_cli_connects(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert printed(capsys) == Settings.local(bind=":7946")


def test_options_override_the_settings_file(capsys: pytest.CaptureFixture[str]) -> None:
    Path("some.toml").write_text('name = "file"\nbind = "127.0.0.1:0"\n')

    chosen = printed(
        capsys,
        *("--settings", "some.toml", "--name", "a", "--preset", "wan", "--bootstrap", "join"),
        *("--join", "127.0.0.1:1, 127.0.0.1:2", "--join", "127.0.0.1:3", "--data-dir", "/data"),
    )

    assert chosen == Settings.wan(
        name="a",
        bind="127.0.0.1:0",
        bootstrap="join",
        seeds=("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"),
        data_dir=Path("/data"),
    )


def test_all_invalid_settings_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--bind", "10.0.0.5:1", "--join", "here"])

    lines = capsys.readouterr().err.splitlines()
    assert caught.value.code == 2
    assert len(lines) == 2
    assert all(line.startswith("microos-node: ") for line in lines)


def test_an_unknown_option_exits_with_2(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--fly"])

    assert caught.value.code == 2
    assert "unrecognized arguments: --fly" in capsys.readouterr().err


def test_checking_settings_does_not_import_trio() -> None:
    code = (
        "import sys; from microos._cli.daemon import main\n"
        "try: main(['--bind', 'x'])\n"
        "finally: print(sorted({'trio', 'asyncio', 'click', 'rich'} & set(sys.modules)))"
    )

    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)

    assert (ended.returncode, ended.stdout) == (2, "[]\n"), ended.stderr


NOW = datetime(2026, 1, 2, 3, 4, 5, 678901, UTC)


def formatted(formatter: logging.Formatter, *diagnostics: object) -> list[str]:
    """Return the log lines for gossip diagnostic events."""
    identity.clear()
    converter = DiagnosticConverter()
    events = [converter.record_of("gossip", diagnostic) for diagnostic in diagnostics]
    records = [to_logging_record(event) for event in events if event is not None]
    for record in records:
        record.created, record.msecs, record.process = NOW.timestamp(), 678.0, 7
    return [formatter.format(record) for record in records]


def write_lines(descriptor: int | None, *lines: str) -> LogOutput:
    """Queue lines for a standard output with this descriptor."""
    output = LogOutput(logging.Formatter(), StandardStream(descriptor, "standard output"))
    for line in lines:
        output.sender.put(logging.makeLogRecord({"msg": line}))
    return output


def close(output: LogOutput) -> None:
    output.sender.stop()
    output.sender._thread.join()
    output.destination.close()


JOINED = MemberJoined(NodeId("f1"), 'a b="c"\n', Address("::1", 7))


def test_names_of_other_nodes_cannot_forge_log_lines() -> None:
    died = MemberDied(NodeId("f1"), BootId(3), refused=True)

    lines = formatted(ConsoleFormatter(has_colors=False, has_date=True), JOINED, died)

    clock = "2026-01-02T03:04:05.678Z"
    assert lines == [
        f'{clock} info    microos: gossip.joined node=f1 name="a b=\\"c\\"\\n" address=[::1]:7',
        f'{clock} warning microos: gossip.died node="a b=\\"c\\"\\n" boot=3 refused=yes',
    ]


def test_text_lines_start_with_the_utc_date_and_time() -> None:
    code = (
        "import logging; from microos._cli import daemon\n"
        "daemon._run = lambda *_, **__: logging.getLogger('microos').handle("
        "logging.makeLogRecord(\n"
        f"    dict(levelname='INFO', levelno=20, created={NOW.timestamp()}, msecs=678)))\n"
        "daemon.main([])"
    )
    environment = {**os.environ, "TZ": "JST-9"}

    output = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)

    assert output.startswith("2026-01-02T03:04:05.678Z info ")


def test_the_json_log_has_one_object_per_line() -> None:
    lines = formatted(EcsFormatter({}), JOINED, MemberRefuted(NodeId("f1"), MemberState.DEAD))

    common = {
        "@timestamp": "2026-01-02T03:04:05.678Z",
        "log.level": "info",
        "ecs.version": "1.6.0",
        "process.pid": 7,
        "log.logger": "microos",
    }
    assert [json.loads(line) for line in lines] == [
        {
            **common,
            "message": "gossip.joined",
            "labels.node": "f1",
            "labels.name": 'a b="c"\n',
            "labels.address": "[::1]:7",
        },
        {**common, "message": "gossip.refuted", "labels.node": 'a b="c"\n', "labels.was": "dead"},
    ]


def test_diagnostics_that_do_not_matter_to_operators_are_not_logged() -> None:
    class Unknown(msgspec.Struct):
        pass

    assert formatted(EcsFormatter({}), MemberUpdated(NodeId("f1")), Unknown()) == []


@pytest.mark.linux("/dev/full")
def test_lines_lost_to_a_full_disk_are_counted() -> None:
    with open("/dev/full", "w", encoding="utf-8") as full:
        output = write_lines(full.fileno(), "one", "two")
    close(output)

    assert output.sender.dropped == 2


@pytest.mark.slow
def test_lines_are_dropped_if_the_reader_of_a_pipe_is_slow_or_gone() -> None:
    reading, writing = os.pipe()
    output = write_lines(writing, *["x" * 1000] * 3 * LOG_LINES_MAX)  # Nothing is being read.
    assert output.sender.queued <= LOG_LINES_MAX
    assert output.sender.dropped >= LOG_LINES_MAX

    os.close(reading)
    os.close(writing)
    close(output)

    assert output.sender.queued == 0
    assert output.sender.dropped > 2 * LOG_LINES_MAX


def test_a_line_after_a_truncated_one_starts_on_a_new_line(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = bytearray()
    room = [3, 0, 100]
    """The free space in bytes at each write."""

    def write(descriptor: int, data: bytes) -> int:
        if descriptor == sys.stderr.fileno():
            return len(data)
        free = room.pop(0)
        if not free:
            raise OSError(errno.ENOSPC, "No space left on device")
        disk.extend(data[:free])
        return len(data[:free])

    monkeypatch.setattr(os, "write", write)
    output = write_lines(1, "first", "second")
    close(output)

    assert disk == b"fir\nlog lines were dropped count=1\nsecond\n"
    assert output.sender.dropped == 1


def test_a_process_without_standard_output_drops_all_lines() -> None:
    output = write_lines(None, "one")
    close(output)

    assert output.sender.dropped == 1


@pytest.mark.linux("/dev/full")
def test_a_failure_to_print_the_settings_is_reported_on_one_line() -> None:
    command = [sys.executable, "-m", "microos._cli.daemon", "--print-settings"]
    with open("/dev/full", "w", encoding="utf-8") as full:
        ended = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True)

    error = "microos-node: cannot write to standard output: No space left on device\n"
    assert (ended.returncode, ended.stderr) == (1, error)


@pytest.mark.linux("/dev/full")
def test_the_exit_code_is_right_if_standard_error_cannot_be_written() -> None:
    command = [sys.executable, "-m", "microos._cli.daemon", "--bind", "x"]
    with open("/dev/full", "w", encoding="utf-8") as full:
        ended = subprocess.run(command, stderr=full)

    assert ended.returncode == 2
