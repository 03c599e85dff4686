"""Decides whether the history of one key is linearizable.

The key is modeled as a register, and each operation as a `Step` that requires one value and leaves
another. A history is linearizable if every step can take effect at some instant between its
invocation and its response, and find the value that it requires.

The search advances through time, tracking every *order* that is still possible. An order consists
of the current value and the pending steps that have already taken effect. Steps take effect as late
as possible: when they end, or when another step that needs their value ends. Three observations
keep the number of orders small:

- Values are unique, so a value can be overwritten only after every step that requires it has taken
  effect.
- Reads can take effect as early as possible without ruling out any valid order. So can writes whose
  value is never read, as long as an unconditional write follows immediately.
- A step with an unknown outcome needs to take effect only if another step requires its value.

Sources: Wing and Gong, "Testing and Verifying Concurrent Objects" (JPDC 1993). The just-in-time
search is from Lowe, "Testing for Linearizability" (Concurrency and Computation 2017).
"""

from bisect import bisect_left
from collections.abc import Hashable, Iterable, Sequence
from enum import Enum, auto
from math import inf
from typing import Any, NamedTuple

import msgspec


class Mark(Enum):
    """Special values of `Step.requires` and `Step.leaves`."""

    ANY = auto()
    """The step accepts any value."""
    SAME = auto()
    """The step does not change the value."""
    UNREAD = auto()
    """The step leaves a value that no other step requires."""


ANY, SAME = Mark.ANY, Mark.SAME


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """One operation on one key.

    A value may be any hashable object, and None stands for an absent key. Each written value must
    be unique within the history.

        read        Step(requires=found)
        write       Step(leaves=value)
        delete      Step(leaves=None)
        conditional Step(requires=expected, leaves=value)
        conflict    Step(requires=found)
        expiry      Step(requires=value, leaves=None, repeats=True), `begun` is the earliest expiry

    Omit failed reads, and operations that had no effect.
    """

    begun: float
    ended: float = inf
    """inf if the outcome is unknown, in which case the step may take effect at any time or
    never.
    """
    requires: Hashable = ANY
    leaves: Hashable = SAME
    repeats: bool = False
    """The step may take effect any number of times."""
    label: str = ""
    """The name of the step in reports."""


Order = tuple[frozenset[int], Hashable]
"""The numbers of the steps that have taken effect but not ended, and the current value."""


def first_impossible(history: Iterable[Step]) -> Step | None:
    """Return the first step whose result is impossible, or None if the history is linearizable.

    The key is initially absent. The cost is linear in the length of the history, and exponential in
    the number of concurrent writes whose values were read.
    """
    steps = list(history)
    if _Search(_bounded(steps)).succeeds():
        return None
    ended = sorted((step for step in steps if step.ended < inf), key=lambda step: step.ended)

    def fails(step: Step) -> bool:
        return not _Search(_bounded(_until(step.ended, steps))).succeeds()

    return ended[bisect_left(ended, True, key=fails)]


def _until(instant: float, steps: list[Step]) -> list[Step]:
    """Return the part of the history that was known at an instant."""
    known = []
    for step in steps:
        if step.ended <= instant:
            known.append(step)
        elif step.begun <= instant and step.leaves is not SAME:
            known.append(msgspec.structs.replace(step, ended=inf))
    return known


def _bounded(steps: list[Step]) -> list[Step]:
    """Bound the end time of writes with an unknown outcome, and drop those with no visible effect.

    A write must have taken effect before the end of any step that observed its value. A write that
    was never observed can be dropped, unless its value expired, in which case it acts as a delete.
    """
    found: dict[Hashable, float] = {}
    expired: dict[Hashable, float] = {}
    for step in steps:
        if step.repeats:
            expired[step.requires] = step.begun
        else:
            found[step.requires] = min(step.ended, found.get(step.requires, inf))
    bounded = []
    for step in steps:
        value, ended = step.leaves, step.ended
        if step.repeats:
            pass
        elif value in expired and value not in found:
            if ended == inf:
                step = msgspec.structs.replace(step, begun=expired[value])
                value = None
        elif value is not None and value is not SAME:
            if value not in found:
                if ended == inf:
                    continue
                value = Mark.UNREAD
            ended = max(step.begun, min(ended, found.get(value, inf)))
        bounded.append(msgspec.structs.replace(step, ended=ended, leaves=value))
    return bounded


class LoggedOperation(NamedTuple):
    """An operation and its position in a log."""

    operation: Any
    """Any object with `called_ns` and `returned_ns` attributes."""
    place: int
    name: str = ""
    """The object that the operation applies to, or empty if the log orders all operations."""


def real_time_violation(placed: Sequence[LoggedOperation]) -> str:
    """Describe the first violation of real-time order in the log, or return an empty string."""
    returned = [p for p in placed if p.operation.returned_ns is not None]
    returned.sort(key=lambda p: p.operation.returned_ns)
    highest: dict[str, int] = {}
    position = 0
    for operation, place, name in sorted(placed, key=lambda p: p.operation.called_ns):
        while (
            position < len(returned)
            and returned[position].operation.returned_ns < operation.called_ns
        ):
            earlier = returned[position]
            highest[earlier.name] = max(highest.get(earlier.name, 0), earlier.place)
            position += 1
        if place < highest.get(name, 0):
            return f"{operation} is at {place}, an earlier operation at {highest[name]}"
    return ""


class _Search:
    """The search state for one history."""

    def __init__(self, steps: list[Step]) -> None:
        self._steps = steps
        self._pending: dict[int, Step] = {}
        """Steps that have begun but not ended, by number."""
        self._requiring: dict[Hashable, set[int]] = {}
        """For each value, the unfinished steps that require it."""
        for number, step in enumerate(steps):
            if step.ended < inf:
                self._requiring.setdefault(step.requires, set()).add(number)

    def succeeds(self) -> bool:
        """Return whether some order explains every step."""
        steps = self._steps
        events = [(step.begun, False, number) for number, step in enumerate(steps)]
        events += [(step.ended, True, number) for number, step in enumerate(steps)]
        orders: set[Order] = {(frozenset(), None)}
        for instant, is_end, number in sorted(events):
            if instant == inf:
                break
            step = steps[number]
            if is_end:
                orders = self._after(number, orders)
                if not orders:
                    return False
                del self._pending[number]
                self._requiring[step.requires].discard(number)
            else:
                self._pending[number] = step
                orders = {self._with_reads(*order) for order in orders}
        return True

    def _after(self, number: int, orders: set[Order]) -> set[Order]:
        """Finish step `number`, and return all orders in which it has taken effect."""
        after: set[Order] = set()
        seen = set(orders)
        todo = list(orders)
        while todo:
            done, value = todo.pop()
            if number in done:
                after.add((done - {number}, value))
                continue
            for order in self._next(done, value):
                if order not in seen:
                    seen.add(order)
                    todo.append(order)
        return after

    def _next(self, done: frozenset[int], value: Hashable) -> Iterable[Order]:
        """Yield the orders that result if one more step takes effect."""
        missing: set[int] = set()
        if value is not None:
            missing = self._requiring.get(value, set()) - done
        wanted = {step.requires for number, step in self._pending.items() if number not in done}
        tried = set()
        for number, step in self._pending.items():
            if number in done or step.requires not in (ANY, value) or missing - {number}:
                continue
            if step.ended == inf:
                if step.leaves not in wanted:
                    continue
                # Steps with unknown outcome and the same effect are interchangeable.
                effect = (step.requires, step.leaves)
                if effect in tried:
                    continue
                tried.add(effect)
            after = done if step.repeats else done | {number}
            # A step that requires a value would have noticed a write just before it.
            if step.requires is ANY:
                after |= self._unread(after)
            yield self._with_reads(after, step.leaves)

    def _unread(self, done: frozenset[int]) -> frozenset[int]:
        """Return the writes whose values no step reads, which an unconditional write can hide."""
        return frozenset(
            number
            for number, step in self._pending.items()
            if step.leaves is Mark.UNREAD and step.requires is ANY and number not in done
        )

    def _with_reads(self, done: frozenset[int], value: Hashable) -> Order:
        """Apply all pending reads that accept the value."""
        reads = [
            number
            for number, step in self._pending.items()
            if step.leaves is SAME and number not in done and step.requires in (ANY, value)
        ]
        return (done.union(reads) if reads else done), value
