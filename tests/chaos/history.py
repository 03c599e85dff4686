"""The history of a run: all operations with their times and outcomes.

All processes append to the same file. An operation is written when it begins, and again when more
is known. The last line of an operation is valid. So the history also has the unfinished operations
of a killed process. Times are CLOCK_MONOTONIC, which all processes of a machine share.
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
"""If the clock is not read for longer than this, the process was suspended [s]."""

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
"""`nothing`: the operation had no effect. `unknown`: it may have, or may still take, effect."""


class Operation(msgspec.Struct, kw_only=True, omit_defaults=True):
    """An operation of a client, a started handler, a fault, a recovery or a crash."""

    id: str
    """NODE.START.NUMBER, unique in the history."""
    kind: Kind
    key: str
    """KIND/NAME of the object. Operations on different keys are independent."""
    begun: float
    ended: float | None = None
    """None if the process was killed or the operation cancelled. For a lock, the time at which it
    was acquired."""
    outcome: Outcome = "unknown"
    error: str = ""

    value: str | None = None
    """The written or found value; None if there is none. A put writes its own id, so every written
    value is unique."""
    expected: str | UnsetType | None = UNSET
    """The value that a conditional write replaces."""
    version: int = 0
    """The written or found version. After a conflict, the version that was found instead."""

    token: int = 0
    """Fencing token of a lock."""
    held_until: float = 0.0
    """The last instant at which the owner of a lock was running and held it."""

    idempotent: bool = False
    timeout: float = 0.0
    """Time limit of the operation [s]; 0: none."""
    ran: float = 0.0
    """Duration without the time in which the process was suspended [s]."""


class Recorder:
    """Writes the operations of one process to the history.

    Args:
        file: Opened for appending without a buffer. Each line is one write, so lines never mix.
        prefix: Prefix of all ids, unique to this process.
    """

    def __init__(self, file: RawIOBase, prefix: str) -> None:
        self._file = file
        self._ids = (f"{prefix}.{number}" for number in count(1))
        self._encoder = msgspec.json.Encoder()
        self._last_read = monotonic()
        self._ran = 0.0

    def running_time(self) -> float:
        """Return how long this process has been running [s]. Call it at least every `STALL`."""
        now = monotonic()
        self._ran += min(now - self._last_read, STALL)
        self._last_read = now
        return self._ran

    def write(self, operation: Operation) -> None:
        """Write the current state of an operation."""
        self._file.write(self._encoder.encode(operation) + b"\n")

    def note(self, kind: Kind, key: str = "", **facts: Any) -> Operation:
        """Record the start of an operation. Without `key` it gets a unique one."""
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

        A `MicroosError` ends the operation and is suppressed. A cancelled operation has no end.
        """
        operation = self.note(kind, key, **facts)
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
    """Return all operations of a file, in order of their start."""
    decode = msgspec.json.Decoder(Operation).decode
    operations: dict[str, Operation] = {}
    with path.open("rb") as lines:
        for line in lines:
            operation = decode(line)
            operations[operation.id] = operation
    return sorted(operations.values(), key=lambda operation: operation.begun)


def table(operations: Iterable[Operation], start: float) -> Iterator[str]:
    """Yield a readable line per operation, with times relative to `start` [s]."""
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
