"""Conformance tests for the standard error and file outputs."""

import json
import logging
import os
import resource
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from microos._base.telemetry.background_sender import flush
from microos.log._file import BACKUP_COUNT, EXITED_FILES_MAX, RotatingLogFile
from microos.log._formats import EcsFormatter
from microos.log._output import DAY, BackgroundHandler, LogOutput, StandardStream


def console(path: Path) -> StandardStream:
    """Return a standard stream that is redirected to a file."""
    with path.open("ab") as file:
        return StandardStream(file.fileno(), "standard error")


def file(path: Path) -> RotatingLogFile:
    return RotatingLogFile(path, 1_000_000, DAY)


@contextmanager
def full_disk(path: Path) -> Iterator[None]:
    """Limit every file of this process to the current size of `path`."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.parametrize("open_output", [console, file])
def test_every_output_has_all_lines_or_reports_how_many_were_dropped(
    open_output: Callable[[Path], StandardStream | RotatingLogFile], tmp_path: Path
) -> None:
    path = tmp_path / "log"
    output = LogOutput(EcsFormatter({}), open_output(path))

    def write(*strings: str) -> None:
        for text in strings:
            output.sender.send_now(logging.LogRecord("shop", logging.INFO, "", 0, text, (), None))

    write("a", "two\nlines")
    output._detach_from_parent()
    write("b")
    with full_disk(path):
        write("lost", "lost")
    write("c", "d")
    flush([output.sender])
    output.destination.close()

    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert [line["message"] for line in lines] == [
        *("a", "two\nlines", "b"),
        "log lines were dropped",
        *("c", "d"),
    ]
    assert lines[3]["labels.count"] == "2"


def test_a_traceback_is_formatted_once_for_all_outputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    format_exception = Mock(return_value="the traceback")
    monkeypatch.setattr(logging.Formatter, "formatException", format_exception)
    paths = [tmp_path / "first", tmp_path / "second"]
    handler = BackgroundHandler([LogOutput(EcsFormatter({}), file(path)) for path in paths])
    failure = (ValueError, ValueError(), None)
    record = logging.LogRecord("shop", logging.ERROR, "", 0, "failed", (), failure)

    handler.emit(record)
    handler.stop()

    assert all("the traceback" in path.read_text() for path in paths)
    assert format_exception.call_args_list.count(call(failure)) == 1
    assert record.exc_text is None  # The application's handlers may format it differently.


def test_log_files_are_private(tmp_path: Path) -> None:
    first = RotatingLogFile(tmp_path / "shop.log", 10, DAY)
    second = RotatingLogFile(tmp_path / "shop.log", 10, DAY)  # Another worker gets its own file.

    umask = os.umask(0)
    try:
        for each in (first, second, first):
            each.write(b"a line that fills the file\n")
    finally:
        os.umask(umask)
        first.close()
        second.close()

    assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600] * 3


def test_a_second_writer_gets_a_file_of_its_own(tmp_path: Path) -> None:
    path = tmp_path / "shop.log"

    with closing(file(path)) as first, closing(file(path)) as second:
        first.write(b"first\n")
        second.write(b"second\n")

    assert path.read_text() == "first\n"
    assert (tmp_path / f"shop.pid{os.getpid()}.log").read_text() == "second\n"


def test_only_the_old_logs_of_other_workers_are_cleaned_up(tmp_path: Path) -> None:
    workers_logs = {"shop.pid4711.log", "shop.pid4711.log.2"}
    others = {"shop.2026.sql", "shop.2026.log", "shop.pid4711.log.gz", "shop.pid4711.log.2026"}
    for name in workers_logs | others:
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (0, 0))
    recent = "shop.pid4712.log"
    (tmp_path / recent).touch()
    first = file(tmp_path / "shop.log")
    second = file(tmp_path / "shop.log")

    first.open()
    second.open()
    first.close()
    second.close()

    remaining = {path.name for path in tmp_path.iterdir()}
    assert remaining == others | {recent, "shop.log", f"shop.pid{os.getpid()}.log"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "size", "kept"),
    [
        pytest.param(24 * 60, 200, 24 * 60, id="a day of a job that runs every minute"),
        pytest.param(EXITED_FILES_MAX + 5, 0, EXITED_FILES_MAX, id="too many"),
        pytest.param(20, 1_000_000, BACKUP_COUNT, id="too large"),
    ],
)
def test_the_logs_of_exited_processes_make_way_but_never_those_of_running_ones(
    count: int, size: int, kept: int, tmp_path: Path
) -> None:
    path = tmp_path / "shop.log"
    with closing(file(path)) as first, closing(file(path)) as quiet:
        first.write(b"first\n")
        quiet.write(b"long ago\n")
        os.utime(str(quiet), (0, 0))
        backup = Path(f"{quiet}.1")  # It takes none of the room of the exited processes.
        backup.write_bytes(bytes(1_000_000))
        first.close()
        names = [f"shop.pid{10**8 + number}.log" for number in range(count)]
        for minutes, name in enumerate(names, start=1):
            (tmp_path / name).touch()
            os.truncate(tmp_path / name, size)
            os.utime(tmp_path / name, (time.time() - 60 * minutes,) * 2)

        with closing(file(path)) as successor:
            successor.open()

        remaining = {each.name for each in tmp_path.iterdir()}
        assert remaining == {*names[:kept], "shop.log", f"shop.pid{os.getpid()}.log", backup.name}
