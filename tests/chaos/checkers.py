"""Checks a history against `docs/guarantees.md`.

| rule | meaning |
|---|---|
| register | the operations on each KV key and config document are linearizable |
| version | a version has one value, and versions never decrease |
| exclusion | a lock never has two running owners |
| token | a later grant of any lock has a higher fencing token |
| call | a handler starts at most once per call, or three times if idempotent |
| | it never starts if the caller gets `UnavailableError` |
| event | every acknowledged event is handled, and is still retained at the end of the run |
| | an event whose publisher got `UnavailableError` is neither |
| deadline | every operation ends by its deadline |
| recovery | all operations work soon after the faults, and no process exits on its own |
| | a deployment stops every process with exit status 0 |
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from math import inf

import msgspec
from msgspec import UNSET

from microos.router._policy import Retry
from tests.chaos.history import Operation
from tests.sim.checkers.linearizability import ANY, Step, first_impossible

REGISTERS = ("plain", "atomic", "durable", "config")
"""The key types that behave like registers."""

GRACE = 1.0
"""Seconds by which an operation may overrun its deadline, to allow for a busy machine."""

HUNG_AFTER = 30.0
"""Seconds past its deadline after which an unfinished operation of a live process counts as
hung.
"""


class Anomaly(msgspec.Struct, frozen=True):
    """A violated rule, and the operations that prove it."""

    rule: str
    detail: str
    operations: Sequence[Operation]


def find_anomalies(history: Sequence[Operation]) -> list[Anomaly]:
    """Return the anomalies in a history, at most one per key and rule."""
    by_key: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    found: list[Anomaly] = []
    for key, operations in by_key.items():
        match key.partition("/")[0]:
            case "lock":
                found += _shared_locks(operations)
            case "call":
                found += _wrong_calls(operations)
            case "publish":
                found += _wrong_events(operations)
            case name if name in REGISTERS:
                found += _versions(operations)
                found += _registers(operations)
    found += _tokens(
        [operation for operation in history if operation.kind == "lock" and operation.token]
    )
    found += _deadlines(history)
    found += _failures(history)
    return found


# KV store and config.


def _registers(operations: list[Operation]) -> Iterator[Anomaly]:
    impossible = _impossible(operations)
    if impossible is None:
        return
    ended = impossible.ended or inf
    shown = _shrink([operation for operation in operations if operation.begun <= ended])
    yield Anomaly(
        "register", f"{impossible.key}: no order of operations explains {impossible.id}", shown
    )


def _impossible(operations: Sequence[Operation]) -> Operation | None:
    """Return the first operation whose result is impossible, or None."""
    known = [
        operation for operation in operations if operation.outcome == "ok" and operation.version
    ]
    values = {operation.version: operation.value for operation in known}
    steps = [step for operation in operations if (step := _step(operation, values)) is not None]
    found = first_impossible(steps)
    if found is None:
        return None
    return next(operation for operation in operations if operation.id == found.label)


def _step(operation: Operation, values: dict[int, str | None]) -> Step | None:
    """Convert an operation into a step for the linearizability checker.

    Returns None if the outcome reveals nothing about the value.

    Args:
        values: Maps each known version to its value.
    """
    begun, ended, label = operation.begun, operation.ended or inf, operation.id
    if operation.error.startswith("ConflictError"):
        if operation.version not in values:
            return None
        return Step(begun=begun, ended=ended, requires=values[operation.version], label=label)
    if operation.outcome == "nothing" or (operation.kind, operation.outcome) == ("get", "unknown"):
        return None
    if operation.kind == "get":
        return Step(begun=begun, ended=ended, requires=operation.value, label=label)
    return Step(
        begun=begun,
        ended=ended if operation.outcome == "ok" else inf,
        requires=ANY if operation.expected is UNSET else operation.expected,
        leaves=operation.value,
        label=label,
    )


def _shrink(operations: list[Operation]) -> list[Operation]:
    """Shrink a non-linearizable history to the operations that demonstrate the anomaly.

    Two kinds of removal are safe because they cannot create an anomaly: a single read, and a write
    together with all reads of its value. Conditional writes depend on earlier values, so only reads
    are removed from a history that contains any.
    """
    groups = [
        [operation]
        for operation in operations
        if operation.kind == "get" or operation.outcome == "nothing"
    ]
    if all(operation.expected is UNSET for operation in operations):
        values = dict.fromkeys(
            operation.value for operation in operations if operation.value is not None
        )
        groups += [
            [operation for operation in operations if operation.value == value] for value in values
        ]
    for group in groups:
        left_out = {operation.id for operation in group}
        fewer = [operation for operation in operations if operation.id not in left_out]
        if _impossible(fewer) is not None:
            operations = fewer
    return operations


def _versions(operations: list[Operation]) -> Iterator[Anomaly]:
    known = [
        operation for operation in operations if operation.outcome == "ok" and operation.version
    ]
    first: dict[int, Operation] = {}
    for operation in known:
        other = first.setdefault(operation.version, operation)
        if other.value != operation.value:
            yield Anomaly(
                "version", f"{operation.key}: one version has two values", [other, operation]
            )
            return
    if pair := _inversion(known, lambda operation: operation.version):
        yield Anomaly("version", f"{pair[0].key}: the later version is lower", pair)


def _inversion(
    operations: list[Operation], number: Callable[[Operation], int]
) -> tuple[Operation, Operation] | None:
    """Find two non-overlapping operations where the later one has the lower number, if any."""
    ended = sorted(operations, key=lambda operation: operation.ended or inf)
    highest: Operation | None = None
    index = 0
    for operation in sorted(operations, key=lambda operation: operation.begun):
        while (ended[index].ended or inf) < operation.begun:
            if highest is None or number(ended[index]) > number(highest):
                highest = ended[index]
            index += 1
        if highest is not None and number(operation) < number(highest):
            return highest, operation
    return None


# Locks.


def _shared_locks(operations: list[Operation]) -> Iterator[Anomaly]:
    """Look for overlaps between the intervals in which owners were running and held the lock."""
    granted = [
        operation for operation in operations if operation.token and operation.ended is not None
    ]
    owner: Operation | None = None
    for operation in sorted(granted, key=lambda operation: operation.ended or inf):
        if owner is not None and (operation.ended or inf) < owner.held_until:
            yield Anomaly(
                "exclusion", f"{operation.key}: two owners at the same time", [owner, operation]
            )
            return
        if owner is None or operation.held_until > owner.held_until:
            owner = operation


def _tokens(grants: list[Operation]) -> Iterator[Anomaly]:
    first: dict[int, Operation] = {}
    for operation in grants:
        other = first.setdefault(operation.token, operation)
        if other is not operation:
            yield Anomaly("token", "two grants with one fencing token", [other, operation])
            return
    if pair := _inversion(grants, lambda operation: operation.token):
        yield Anomaly("token", "the later grant has the lower fencing token", pair)


# Calls.


def _wrong_calls(operations: list[Operation]) -> Iterator[Anomaly]:
    """Compare the outcome that the caller saw with the number of handler invocations."""
    begun = sum(operation.kind == "handle" for operation in operations)
    for call in operations:
        if call.kind != "call":
            continue
        detail = ""
        if begun > (Retry().attempts if call.idempotent else 1):
            detail = f"the handler started {begun} times"
        elif begun and call.outcome == "nothing":
            detail = "the handler started, but the caller got UnavailableError"
        elif call.outcome == "ok" and not (begun and call.value == call.key):
            detail = "the caller got the result of another call"
        if detail:
            yield Anomaly("call", f"{call.key}: {detail}", operations)


# Events.


def _wrong_events(operations: list[Operation]) -> Iterator[Anomaly]:
    [publish] = [operation for operation in operations if operation.kind == "publish"]
    kinds = {operation.kind for operation in operations}
    detail = ""
    if publish.outcome == "ok" and "audit" not in kinds:
        detail = "the event was acknowledged, but is no longer retained"
    elif publish.outcome == "ok" and "handle" not in kinds:
        detail = "the event was acknowledged, but never handled"
    elif publish.outcome == "nothing" and len(kinds) > 1:
        detail = "the event was stored, but the publisher got UnavailableError"
    if detail:
        yield Anomaly("event", f"{publish.key}: {detail}", operations)


# All operations.


def _deadlines(history: Sequence[Operation]) -> Iterator[Anomaly]:
    last: dict[str, float] = {}
    """When each process was last seen running."""
    for operation in history:
        last[_process(operation)] = max(
            last.get(_process(operation), 0.0), operation.ended or operation.begun
        )
    for operation in history:
        if (
            operation.timeout
            and operation.ended is not None
            and operation.ran > operation.timeout + GRACE
        ):
            late = operation.ran - operation.timeout
            yield Anomaly(
                "deadline", f"{operation.key}: ended {late:.1f} s after its deadline", [operation]
            )
        elif (
            operation.timeout
            and operation.ended is None
            and last[_process(operation)] > operation.begun + operation.timeout + HUNG_AFTER
        ):
            yield Anomaly("deadline", f"{operation.key}: never ended", [operation])


def _process(operation: Operation) -> str:
    return operation.id.rpartition(".")[0]


def _failures(history: Sequence[Operation]) -> Iterator[Anomaly]:
    for operation in history:
        if operation.kind == "crash" or (operation.kind == "recover" and operation.outcome != "ok"):
            yield Anomaly("recovery", f"{operation.key}: {operation.error}", [operation])
