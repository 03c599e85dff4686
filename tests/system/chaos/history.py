"""The history of a run: every operation with its timing and outcome.

All processes append to the same file. An operation is written when it starts and again whenever
more is known about it, and the last line wins. That way the history includes the unfinished
operations of killed processes. Times come from CLOCK_MONOTONIC, which all processes on a machine
share, and which the `clock` fault leaves alone.

An operation's start is read before it is invoked, and its end after it has returned. A slow machine
can therefore only widen the recorded interval, which makes the safety checks more lenient.
"""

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
    # What the clients did.
    "get",
    "put",
    "delete",
    "lock",
    "call",
    "publish",
    "enqueue",
    "result",
    # What the cluster did with them.
    "handle",  # A handler or a task function was invoked.
    "retained",  # The audit found an event.
    # What the harness did and saw.
    "fault",
    "recover",  # One worker's part in a step of a recovery.
    "audit",  # The same for the final audit.
    "healthy",  # A recovery is complete.
    "loss",  # A member exited without handing over its replicas; `value` is its failure domain.
    "crash",
]

CANCELLED = "cancelled"
"""The error of an operation that its process abandoned in order to shut down."""

Outcome = Literal["ok", "nothing", "unknown"]
"""`nothing` means that the operation had no effect; `unknown` that it may have had one, or still
may.
"""


class Operation(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A client operation, handler invocation, fault, recovery or crash."""

    id: str
    """WORKER.PID.NUMBER, unique in the history."""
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
    """The last time at which the lock owner is known to have held the lock."""

    attempt: int = 0
    """The attempt number of a task's run."""
    created: bool = False
    """Whether an `enqueue` stored a task, rather than finding one with the same ID."""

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
        self._prefix = prefix
        self._numbers = count(1)  # Unlike a generator, this is safe to share between threads.
        self._last_read = monotonic()
        self._ran = 0.0

    def running_time(self) -> float:
        """Return the seconds spent running. This must be called at least every `STALL` seconds."""
        now = monotonic()
        self._ran += min(now - self._last_read, STALL)
        self._last_read = now
        return self._ran

    def close(self) -> None:
        self._file.close()

    def next_id(self) -> str:
        return f"{self._prefix}.{next(self._numbers)}"

    def write(self, operation: Operation) -> None:
        """Write the current state of an operation."""
        # SIGKILL can cut a write short. A leading newline separates the next record from it.
        self._file.write(b"\n" + msgspec.json.encode(operation))

    def record(self, kind: Kind, key: str = "", **facts: Any) -> Operation:
        """Record the start of an operation, generating a unique key if none is given."""
        id = self.next_id()
        facts.setdefault("begun", monotonic())
        operation = Operation(id=id, kind=kind, key=key or f"{kind}/{id}", **facts)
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
        except BaseException:
            operation.error = CANCELLED
            self.write(operation)
            raise
        operation.ended = monotonic()
        operation.ran = self.running_time() - began
        self.write(operation)


def read_history(path: Path) -> list[Operation]:
    """Return the operations in a history file, ordered by start time."""
    decode = msgspec.json.Decoder(Operation).decode
    operations: dict[str, Operation] = {}
    with path.open("rb") as lines:
        for line in lines:
            try:
                operation = decode(line)
            except msgspec.ValidationError:
                raise
            except msgspec.DecodeError:
                continue  # The line is incomplete, so its process didn't live to act on it.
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
            f"attempt {operation.attempt}" if operation.attempt else "",
            "created" if operation.created else "",
            operation.outcome,
            operation.error,
        ]
        text = ", ".join(fact for fact in facts if fact)
        times = f"{operation.begun - start:9.3f} {ended:>9}"
        yield f"{times}  {operation.id:<13} {operation.key:<14} {text}"
