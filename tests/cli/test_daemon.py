"""`microos-node` without running a node: options, wrong settings, and the log."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from microos._base.types import Address, BootId, NodeId
from microos._cli.daemon import main
from microos._cli.printer import LINES_MAX, LineWriter, Printer
from microos.gossip.members import State
from microos.gossip.notes import Died, Joined, Refuted, Updated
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


def test_a_node_listens_by_default_where_microos_asks(capsys: pytest.CaptureFixture[str]) -> None:
    assert printed(capsys) == Settings.local(bind="127.0.0.1:7946")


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


def test_all_wrong_settings_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--bind", "10.0.0.5:1", "--join", "here"])

    lines = capsys.readouterr().err.splitlines()
    assert caught.value.code == 2
    assert len(lines) == 3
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


class Lines:
    """A printer that keeps its lines."""

    def __init__(self, *, as_json: bool = False) -> None:
        self.lines: list[str] = []
        self.printer = Printer(
            self.lines.append,
            as_json=as_json,
            wall=lambda: datetime(2026, 1, 2, 3, 4, 5, 678901, UTC),
        )


JOINED = Joined(NodeId("f1"), 'a b="c"\n', Address("::1", 7))


def test_names_of_other_nodes_cannot_forge_log_lines() -> None:
    out = Lines()

    out.printer.note("gossip", JOINED)
    out.printer.note("gossip", Died(NodeId("f1"), BootId(3), refused=True))

    assert out.lines == [
        '2026-01-02T03:04:05.678Z info gossip.joined node=f1 name="a b=\\"c\\"\\n" '
        "address=[::1]:7\n",
        '2026-01-02T03:04:05.678Z warning gossip.died node="a b=\\"c\\"\\n" boot=3 refused=yes\n',
    ]


def test_the_json_log_has_one_object_per_line() -> None:
    out = Lines(as_json=True)

    out.printer.note("gossip", JOINED)
    out.printer.note("gossip", Refuted(NodeId("f1"), State.DEAD))

    assert [json.loads(line) for line in out.lines] == [
        {
            "time": "2026-01-02T03:04:05.678Z",
            "level": "info",
            "event": "gossip.joined",
            "node": "f1",
            "name": 'a b="c"\n',
            "address": "[::1]:7",
        },
        {
            "time": "2026-01-02T03:04:05.678Z",
            "level": "info",
            "event": "gossip.refuted",
            "node": 'a b="c"\n',
            "was": "dead",
        },
    ]


def test_notes_that_do_not_matter_to_operators_are_not_logged() -> None:
    class Unknown(msgspec.Struct):
        pass

    out = Lines()

    out.printer.note("gossip", Updated(NodeId("f1")))
    out.printer.note("gossip", Unknown())

    assert out.lines == []


def test_lines_lost_to_a_full_disk_are_counted() -> None:
    with open("/dev/full", "w", encoding="utf-8") as full:
        writer = LineWriter(full)
        writer.write("one\n")
        writer.write("two\n")
        writer.close()

    assert writer.drops == 2


def test_lines_are_dropped_if_the_reader_of_a_pipe_is_slow_or_gone() -> None:
    reading, writing = os.pipe()
    with os.fdopen(writing, "w") as pipe:
        writer = LineWriter(pipe)
        for _ in range(3 * LINES_MAX):
            writer.write("x" * 1000 + "\n")  # Returns at once although nothing is read.
        assert writer.waiting <= LINES_MAX
        assert writer.drops >= LINES_MAX

        os.close(reading)
        writer.close()

    assert writer.waiting == 0
    assert writer.drops > 2 * LINES_MAX


def test_a_line_after_a_truncated_one_starts_on_a_new_line(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = bytearray()
    room = [3, 0, 100]
    """Free bytes at each write."""

    def write(_: int, data: bytes) -> int:
        free = room.pop(0)
        if not free:
            raise OSError(errno.ENOSPC, "No space left on device")
        disk.extend(data[:free])
        return len(data[:free])

    monkeypatch.setattr(os, "write", write)
    writer = LineWriter(sys.__stdout__)
    writer.write("first\n")
    writer.write("second\n")
    writer.close()

    assert disk == b"fir\nsecond\n"
    assert writer.drops == 1


def test_a_process_without_standard_output_drops_all_lines() -> None:
    writer = LineWriter(None)
    writer.write("one\n")
    writer.close()

    assert writer.drops == 1


def test_a_failure_to_print_the_settings_is_reported_on_one_line() -> None:
    command = [sys.executable, "-m", "microos._cli.daemon", "--print-settings"]
    with open("/dev/full", "w", encoding="utf-8") as full:
        ended = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True)

    error = "microos-node: cannot write to standard output: No space left on device\n"
    assert (ended.returncode, ended.stderr) == (1, error)


def test_the_exit_code_is_right_if_standard_error_cannot_be_written() -> None:
    command = [sys.executable, "-m", "microos._cli.daemon", "--bind", "x"]
    with open("/dev/full", "w", encoding="utf-8") as full:
        ended = subprocess.run(command, stderr=full)

    assert ended.returncode == 2
