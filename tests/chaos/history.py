"""The history of a run: every operation with its timing and outcome.

All processes append to the same file. An operation is written when it starts and again whenever
more is known about it, and the last line wins. That way the history includes the unfinished
operations of killed processes. Times come from CLOCK_MONOTONIC, which all processes on a machine
share.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from io import RawIOBase
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from microos.errors import ConflictError, MicroosError, RejectedError, UnavailableError

STALL = 0.1
"""A gap of more than this many seconds between clock reads means the process was suspended."""

Kind = Literal[
    "get",
    "put",
    "delete",
    "lock",
    "call",
    "publish",
    "handle",
    "audit",
    "fault",
    "recover",
    "crash",
]

Outcome = Literal["ok", "nothing", "unknown"]
"""`nothing` means that the operation had no effect; `unknown` that it may have had one, or still
may.
"""


class Operation(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A client operation, handler invocation, fault, recovery or crash."""

    id: str
    """NODE.START.NUMBER, unique in the history."""
    kind: Kind
    key: str
    """KIND/NAME of the object. Operations on different keys are independent."""
    begun: float
    ended: float | None = None
    """None if the process was killed or the operation was cancelled. For a lock, this is when it
    was acquired.
    """
    outcome: Outcome = "unknown"
    error: str = ""

    value: str | None = None
    """The value written or read, if any. A put writes its own ID, which makes values unique."""
    expected: str | UnsetType | None = UNSET
    """The value that a conditional write replaces."""
    version: int = 0
    """The version written or read. After a conflict, this is the conflicting version."""

    token: int = 0
    """Fencing token of a lock."""
    held_until: float = 0.0
    """The last time at which the lock owner was running and held the lock."""

    idempotent: bool = False
    timeout: float = 0.0
    """Timeout in seconds, or 0 for none."""
    ran: float = 0.0
    """Duration in seconds, excluding any time that the process spent suspended."""


class Recorder:
    """Appends the operations of one process to the history.

    Args:
        file: An unbuffered file in append mode. Each line is a single write, so lines from
            different processes never interleave.
        prefix: An ID prefix that is unique to this process.
    """

    def __init__(self, file: RawIOBase, prefix: str) -> None:
        self._file = file
        self._ids = (f"{prefix}.{number}" for number in count(1))
        self._encoder = msgspec.json.Encoder()
        self._last_read = monotonic()
        self._ran = 0.0

    def running_time(self) -> float:
        """Return the seconds spent running. This must be called at least every `STALL` seconds."""
        now = monotonic()
        self._ran += min(now - self._last_read, STALL)
        self._last_read = now
        return self._ran

    def write(self, operation: Operation) -> None:
        """Write the current state of an operation."""
        self._file.write(self._encoder.encode(operation) + b"\n")

    def record(self, kind: Kind, key: str = "", **facts: Any) -> Operation:
        """Record the start of an operation, generating a unique key if none is given."""
        id = next(self._ids)
        operation = Operation(
            id=id, kind=kind, key=key or f"{kind}/{id}", begun=monotonic(), **facts
        )
        if kind == "put":
            operation.value = id
        self.write(operation)
        return operation

    @contextmanager
    def attempt(self, kind: Kind, key: str = "", **facts: Any) -> Iterator[Operation]:
        """Run the block as one operation, and record its start and end.

        A `MicroosError` is recorded as the outcome and suppressed. A cancelled operation has no end
        time.
        """
        operation = self.record(kind, key, **facts)
        began = self.running_time()
        try:
            yield operation
            operation.outcome = "ok"
        except MicroosError as error:
            operation.error = f"{type(error).__name__}: {error}"
            if isinstance(error, UnavailableError | RejectedError):
                operation.outcome = "nothing"
            if isinstance(error, ConflictError):
                found = error.facts.get("version", 0)
                assert isinstance(found, int)
                operation.version = found
        operation.ended, operation.ran = monotonic(), self.running_time() - began
        self.write(operation)


def read_history(path: Path) -> list[Operation]:
    """Return the operations in a history file, ordered by start time."""
    decode = msgspec.json.Decoder(Operation).decode
    operations: dict[str, Operation] = {}
    with path.open("rb") as lines:
        for line in lines:
            operation = decode(line)
            operations[operation.id] = operation
    return sorted(operations.values(), key=lambda operation: operation.begun)


def table(operations: Iterable[Operation], start: float) -> Iterator[str]:
    """Yield one human-readable line per operation, with times in seconds since `start`."""
    for operation in operations:
        ended = "" if operation.ended is None else f"{operation.ended - start:.3f}"
        facts = [
            operation.kind if operation.value is None else f"{operation.kind} {operation.value}",
            "" if operation.expected is UNSET else f"over {operation.expected}",
            f"version {operation.version:x}" if operation.version else "",
            f"token {operation.token}" if operation.token else "",
            f"held until {operation.held_until - start:.3f}" if operation.held_until else "",
            operation.outcome,
            operation.error,
        ]
        text = ", ".join(fact for fact in facts if fact)
        times = f"{operation.begun - start:9.3f} {ended:>9}"
        yield f"{times}  {operation.id:<10} {operation.key:<14} {text}"
