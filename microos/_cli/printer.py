"""The log of `microos-node` on standard output, as text or as JSON, and in a file.

    2026-11-23T10:00:00.123Z info gossip.joined node=3f… name=b address=127.0.0.1:7947
    {"time":"2026-11-23T10:00:00.123Z","level":"info","event":"gossip.joined","node":"3f…",…}

    node ─▶ Printer ─▶ bounded queue ─▶ thread ─▶ standard output
               └─▶ `log/_output.py` ─▶ file

Logging never blocks the node. Lines are dropped if the disk is full, the pipe is closed or its
reader is too slow. `microos status` counts them as drops of the queue `log`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import UTC, datetime
from logging import Handler
from queue import Full, Queue
from threading import Thread
from typing import Any, TextIO

import msgspec

from microos._telemetry.log_record import LogRecord, NoteConverter, record
from microos.log._formats import record_of_node

LINES_MAX = 1000
"""Lines waiting to be written. Further lines are dropped."""

CLOSE_TIMEOUT = 1.0
"""Longest wait for the remaining lines when the process ends [s]."""


class Printer:
    """Formats notes as log lines.

    Args:
        write: Called with each line, including its newline. Must neither block nor raise.
        file: Gets each line, too.
    """

    def __init__(
        self,
        write: Callable[[str], None],
        *,
        as_json: bool = False,
        file: Handler | None = None,
        wall: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._notes = NoteConverter()
        self._write = write
        self._as_json = as_json
        self._file = file
        self._wall = wall

    def note(self, source: str, note: object) -> None:
        """Print one note, if notes of its class are logged."""
        found = self._notes.record_of(source, note)
        if found is not None:
            self._print(found)

    def line(self, level: str, event: str, fields: dict[str, Any]) -> None:
        """Print one line."""
        self._print(record(level, event, fields))

    def _print(self, found: LogRecord) -> None:
        time = self._wall().isoformat(timespec="milliseconds").replace("+00:00", "Z")
        if self._as_json:
            head = {"time": time, "level": found.level, "event": found.event}
            text = msgspec.json.encode({**found.fields, **head}).decode()
        else:
            text = f"{time} {found.level} {found}"
        self._write(f"{text}\n")
        if self._file is not None:
            self._file.handle(record_of_node(found))


class LineWriter:
    """Writes lines to a stream in a separate thread. Drops lines that it cannot write.

    Args:
        stream: None drops all lines. `sys.stdout` is None in a process started without one.
    """

    def __init__(self, stream: TextIO | None) -> None:
        # Bypass the stream's buffer: after an error Python would try to write it again at exit.
        self._descriptor = None if stream is None else stream.fileno()
        self._lines: Queue[str | None] = Queue(LINES_MAX)
        self._refused = 0
        self._failed = 0
        self._thread = Thread(target=self._run, name="microos-log", daemon=True)
        self._thread.start()

    def write(self, line: str) -> None:
        """Queue one line, or drop it if the queue is full."""
        try:
            self._lines.put_nowait(line)
        except Full:
            self._refused += 1

    @property
    def waiting(self) -> int:
        return self._lines.qsize()

    @property
    def drops(self) -> int:
        """Lines that were not written completely."""
        return self._refused + self._failed

    def close(self) -> None:
        """Wait until all lines are written, at most about `CLOSE_TIMEOUT`."""
        try:
            self._lines.put(None, timeout=CLOSE_TIMEOUT)
        except Full:
            return
        self._thread.join(CLOSE_TIMEOUT)

    def _run(self) -> None:
        is_torn = False
        while (line := self._lines.get()) is not None:
            data = (f"\n{line}" if is_torn else line).encode("utf-8", "backslashreplace")
            written = 0
            try:
                if self._descriptor is None:
                    raise OSError("there is no standard output")
                while written < len(data):
                    written += os.write(self._descriptor, data[written:])
                is_torn = False
            except OSError:
                self._failed += 1
                is_torn = is_torn or written > 0
