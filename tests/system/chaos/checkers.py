"""Checks a history against `docs/guarantees.md`.

A safety rule says that something never happens. These rules use only the order of operations, and
draw no conclusion from the absence of something that could still happen. Slowness therefore can't
violate them.

| safety rule | meaning |
|---|---|
| register | the operations on each KV key and config document are linearizable |
| version | a version has one value, and versions never decrease |
| exclusion | a lock is granted again only once its owner has lost it |
| token | a later grant of any lock has a higher fencing token |
| call | a handler starts at most once per call, or three times if idempotent |
| | it never starts if the caller gets `UnavailableError` |
| event | an acknowledged event is retained, and its consumer group doesn't skip it |
| | an event whose publisher got `UnavailableError` is neither retained nor handled |
| task | an acknowledged task is never forgotten or given up, and a declined one never runs |
| | an ID creates one task, whose one result comes from a run that no other follows |

A liveness rule says that something happens in time, which a busy machine can also prevent.

| liveness rule | meaning |
|---|---|
| deadline | every operation ends by its deadline |
| recovery | operations work and replicas are restored soon after the faults |
| | in the end, all events are handled and all tasks have finished |
| exit | no process exits on its own, and a deployment stops each with exit status 0 |
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from math import inf

import msgspec
from msgspec import UNSET

from microos.router._policy import Retry
from tests.support.simulator.checkers.linearizability import ANY, Step, first_impossible
from tests.system.chaos.history import CANCELLED, Operation

IN_MEMORY = ("plain", "atomic")

REGISTERS = (*IN_MEMORY, "durable", "config")
"""The key types that behave like registers."""

GRACE = 1.0
"""Seconds by which an operation may overrun its deadline, to allow for a busy machine."""

HUNG_AFTER = 30.0
"""Seconds past its deadline after which an unfinished operation of a live process counts as
hung.
"""


class Violation(msgspec.Struct, frozen=True):
    """A violated rule, and the operations that prove it."""

    rule: str
    detail: str
    operations: Sequence[Operation]


def check_safety(history: Sequence[Operation]) -> list[Violation]:
    """Return the safety violations in a history, at most one per key and rule."""
    by_key: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    double_losses = _double_losses(history)
    retention_audit = _audit_start(history, "events")
    # The lag is known to be current only on a node that has caught up for the retention audit.
    consumer_audit = min(retention_audit, _audit_start(history, "consumers"))

    found: list[Violation] = []
    for key, operations in by_key.items():
        match key.partition("/")[0]:
            case "lock":
                found += _shared_locks(operations)
            case "call":
                found += _wrong_calls(operations)
            case "publish":
                found += _wrong_events(operations, retention_audit, consumer_audit)
            case "task":
                found += _wrong_tasks(operations)
            case name if name in REGISTERS:
                guaranteed = _until(double_losses.get(_store_of(key), inf), operations)
                found += _versions(guaranteed)
                found += _registers(guaranteed)
    found += _tokens([each for each in history if each.kind == "lock" and each.token])
    return found


def unchecked(history: Sequence[Operation]) -> list[str]:
    """Describe the parts of a history that `check_safety` can't judge."""
    gaps = []
    for store, time in _double_losses(history).items():
        # A planned outage is a double loss too, but its keys aren't used again.
        if any(each.begun > time + GRACE and _store_of(each.key) == store for each in history):
            seconds = time - history[0].begun
            gaps.append(f"in-memory keys after {seconds:.1f} s, when two of their owners were lost")
    if _audit_start(history, "events") == -inf:
        gaps.append("whether events were retained and handled, because the audit didn't finish")
    elif _audit_start(history, "consumers") == -inf:
        gaps.append("whether events were skipped, because their consumers never caught up")
    if _audit_start(history, "tasks") == -inf:
        gaps.append("the results of the tasks that hadn't finished")
    return gaps


def _audit_start(history: Sequence[Operation], subject: str) -> float:
    """Return when a successful audit began, or -inf if there is none."""
    for operation in history:
        is_audit = operation.kind == "audit" and operation.key.startswith(f"{subject}/")
        if is_audit and operation.outcome == "ok":
            return operation.begun
    return -inf


# KV store and config.


def _store_of(key: str) -> str:
    """Return `store/GENERATION` for an in-memory key, and an empty string for any other."""
    bucket, _, name = key.partition("/")
    return f"store/{name.partition('.')[0]}" if bucket in IN_MEMORY else ""


def _double_losses(history: Sequence[Operation]) -> dict[str, float]:
    """Return, for each generation of the store, when it was no longer guaranteed to keep its keys.

    That happens if two failure domains lose their replicas without a recovery in between. Apart
    from outages the plan avoids it, so it takes a crash or a failed handover, which is reported.
    """
    double_losses: dict[str, float] = {}
    first_losses: dict[str, Operation] = {}
    for operation in sorted(history, key=lambda operation: operation.begun):
        if operation.kind == "healthy":
            first_losses.clear()
        elif operation.kind == "loss":
            first = first_losses.setdefault(operation.key, operation)
            if first.value != operation.value:
                # The harness notices a crash late, so only the first loss is surely early enough.
                double_losses.setdefault(operation.key, first.begun)
    return double_losses


def _until(time: float, operations: list[Operation]) -> list[Operation]:
    """Return the operations as they were known at a time."""
    known = []
    for operation in operations:
        if (operation.ended or operation.begun) <= time:
            known.append(operation)
        elif operation.begun <= time:
            known.append(
                msgspec.structs.replace(operation, ended=None, outcome="unknown", error="")
            )
    return known


def _registers(operations: list[Operation]) -> Iterator[Violation]:
    impossible = _impossible(operations)
    if impossible is None:
        return
    ended = impossible.ended or inf
    shown = _shrink([operation for operation in operations if operation.begun <= ended])
    yield Violation(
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
    begun = operation.begun
    ended = operation.ended or inf
    label = operation.id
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
    """Shrink a non-linearizable history to the operations that demonstrate the violation.

    Two kinds of removal are safe because they cannot create a violation: a single read, and a write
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


def _versions(operations: list[Operation]) -> Iterator[Violation]:
    known = [
        operation for operation in operations if operation.outcome == "ok" and operation.version
    ]
    first: dict[int, Operation] = {}
    for operation in known:
        other = first.setdefault(operation.version, operation)
        if other.value != operation.value:
            yield Violation(
                "version", f"{operation.key}: one version has two values", [other, operation]
            )
            return
    if pair := _inversion(known, lambda operation: operation.version):
        yield Violation("version", f"{pair[0].key}: the later version is lower", pair)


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


def _shared_locks(operations: list[Operation]) -> Iterator[Violation]:
    """Look for an owner that still held the lock when a later grant had been made.

    The tokens give the order of the grants. Their end times don't, because a process may be
    suspended between receiving a grant and reading the clock.
    """
    granted = [each for each in operations if each.token and each.ended is not None]
    owner: Operation | None = None
    for operation in sorted(granted, key=lambda operation: operation.token):
        if owner is not None and (operation.ended or inf) < owner.held_until:
            yield Violation(
                "exclusion", f"{operation.key}: two owners at the same time", [owner, operation]
            )
            return
        if owner is None or operation.held_until > owner.held_until:
            owner = operation


def _tokens(grants: list[Operation]) -> Iterator[Violation]:
    first: dict[int, Operation] = {}
    for operation in grants:
        other = first.setdefault(operation.token, operation)
        if other is not operation:
            yield Violation("token", "two grants with one fencing token", [other, operation])
            return
    if pair := _inversion(grants, lambda operation: operation.token):
        yield Violation("token", "the later grant has the lower fencing token", pair)


# Calls.


def _wrong_calls(operations: list[Operation]) -> Iterator[Violation]:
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
            yield Violation("call", f"{call.key}: {detail}", operations)


# Events.


def _wrong_events(
    operations: list[Operation], retention_audit: float, consumer_audit: float
) -> Iterator[Violation]:
    """Check one event. An audit proves something only about the events acknowledged before it."""
    [publish] = [operation for operation in operations if operation.kind == "publish"]
    kinds = {operation.kind for operation in operations}
    acknowledged = (publish.ended or inf) if publish.outcome == "ok" else inf
    detail = ""
    if acknowledged < retention_audit and "retained" not in kinds:
        detail = "the event was acknowledged, but is no longer retained"
    elif acknowledged < consumer_audit and "handle" not in kinds:
        detail = "the consumer group has moved past the event without handling it"
    elif publish.outcome == "nothing" and len(kinds) > 1:
        detail = "the event was stored, but the publisher got UnavailableError"
    if detail:
        yield Violation("event", f"{publish.key}: {detail}", operations)


# Tasks.


def _wrong_tasks(operations: list[Operation]) -> Iterator[Violation]:
    if detail := _task_problem(operations):
        yield Violation("task", f"{operations[0].key}: {detail}", operations)


def _task_problem(operations: list[Operation]) -> str:
    enqueues = [each for each in operations if each.kind == "enqueue"]
    runs = {each.id: each for each in operations if each.kind == "handle"}
    results = [each for each in operations if each.kind == "result"]

    if runs and all(enqueue.outcome == "nothing" for enqueue in enqueues):
        return "the task ran, but its producer got UnavailableError"
    if sum(enqueue.created for enqueue in enqueues) > 1:
        return "one ID created two tasks"

    acknowledged = min(
        (each.ended or inf for each in enqueues if each.outcome == "ok"), default=inf
    )
    if any(is_final_failure(result) and result.begun > acknowledged for result in results):
        return "the task was acknowledged, but has been forgotten or given up"

    # A task returns the ID of its run.
    values = {result.value for result in results if result.outcome == "ok"}
    if not values:
        return ""
    if len(values) > 1:
        return "the task has two results"
    success = runs.get(values.pop() or "")
    if success is None:
        return "the result doesn't come from a run of this task"
    # An earlier attempt may well start later, if its worker was suspended or cut off.
    if any(run is not success and run.attempt >= success.attempt for run in runs.values()):
        return "the task ran again after its success was recorded"
    return ""


def is_final_failure(operation: Operation) -> bool:
    """Return whether an operation found that a task is unknown, or has ended without a result."""
    is_final = operation.error.startswith(("RejectedError", "RemoteError"))
    return operation.kind == "result" and is_final


# Liveness.


def check_liveness(history: Sequence[Operation]) -> list[Violation]:
    """Return the liveness violations in a history, with similar ones combined."""
    steps = [each for each in history if each.kind in ("recover", "audit") and each.ended]
    failed = [step for step in steps if step.outcome != "ok"]
    slow = [
        step
        for step in steps
        if step.outcome == "ok" and (step.ended or inf) - step.begun > step.timeout
    ]
    crashes = [each for each in history if each.kind == "crash"]

    timed = [each for each in history if each.timeout and each.kind not in ("recover", "audit")]
    late = [each for each in timed if each.ran > each.timeout + GRACE]

    candidates = [
        Violation("exit", "workers that exited on their own, or didn't stop cleanly", crashes),
        Violation("recovery", "steps that failed", failed),
        Violation("recovery", "steps that succeeded, but took too long", slow),
        Violation("deadline", "operations that ended well after their deadline", late),
        Violation("deadline", "operations that never ended", _hung(timed)),
    ]
    return [
        Violation(each.rule, f"{each.detail}: {len(each.operations)}", each.operations)
        for each in candidates
        if each.operations
    ]


def _hung(operations: Sequence[Operation]) -> list[Operation]:
    """Return the unfinished operations whose process went on to start others much later."""
    last_start: defaultdict[str, float] = defaultdict(float)
    for operation in operations:
        process = _process(operation)
        last_start[process] = max(last_start[process], operation.begun)
    return [
        operation
        for operation in operations
        if operation.ended is None and operation.error != CANCELLED
        if last_start[_process(operation)] > operation.begun + operation.timeout + HUNG_AFTER
    ]


def _process(operation: Operation) -> str:
    return operation.id.rpartition(".")[0]
