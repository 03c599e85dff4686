"""The same tests for standard error and for files."""

from __future__ import annotations

import json
import logging
import os
import resource
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from microos.log._formats import EcsFormatter
from microos.log._output import DAY, Console, File, Sink, Target


def console(path: Path) -> Target:
    """Return the output for standard error, which leads to a file."""
    before = os.dup(2)
    with path.open("ab") as file:
        os.dup2(file.fileno(), 2)
    try:
        return Console()
    finally:
        os.dup2(before, 2)
        os.close(before)


def file(path: Path) -> Target:
    return File(path, 1_000_000, DAY)


@contextmanager
def full_disk(path: Path) -> Iterator[None]:
    """Let no file of this process become longer than the one at `path` is."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.parametrize("open_output", [console, file])
def test_every_output_has_all_lines_or_says_how_many_it_lacks(
    open_output: Callable[[Path], Target], tmp_path: Path
) -> None:
    path = tmp_path / "log"
    sink = Sink(EcsFormatter({}), open_output(path))

    def write(*texts: str) -> None:
        for text in texts:
            sink.write(logging.LogRecord("shop", logging.INFO, "", 0, text, (), None))

    write("a", "two\nlines")
    sink.target.reopen()  # As in a process that was forked.
    write("b")
    with full_disk(path):
        write("lost", "lost")
    write("c", "d")
    sink.target.close()

    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert [line["message"] for line in lines] == [
        *("a", "two\nlines", "b"),
        "log lines were dropped",
        *("c", "d"),
    ]
    assert lines[3]["labels.count"] == 2
