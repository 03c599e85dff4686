"""Makes trio's scheduling order a function of the seed.

By default, trio takes runnable tasks from a set and randomly reverses each batch. When the private
flag `_ALLOW_DETERMINISTIC_SCHEDULING` is set, trio instead sorts each batch by task age and then
shuffles the batch using the random number generator `_r`. Seeding `_r` makes the order
reproducible, and the shuffle exercises more interleavings than occur in production.

The flag doesn't cover cancellation. trio aborts the waits of a scope's tasks, and expires scopes
with equal deadlines, in the order of their memory addresses. An aborted call immediately queues a
frame for its callee, so that order would show on the network. We use the order of arrival instead.

No other module uses these private names, and `tests/unit/testing/sim/test_trio_contract.py` fails
if a new version of trio changes them.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from heapq import heappush
from itertools import count
from typing import Any

import trio
import trio._core._run as internals

_deadline_numbers = count()


class _OrderedSet(dict[Any, None]):
    """As much of a set as `CancelStatus` needs, iterated in insertion order."""

    add = dict.setdefault
    remove = dict.pop


class _OrderedCancelStatus(internals.CancelStatus):
    """Cancels its tasks and nested scopes in a reproducible order."""

    __slots__ = ()

    def __attrs_post_init__(self) -> None:
        self._children = _OrderedSet()  # type: ignore[assignment]
        self._tasks = _OrderedSet()  # type: ignore[assignment]
        super().__attrs_post_init__()


def _add_deadline(deadlines: internals.Deadlines, deadline: float, scope: trio.CancelScope) -> None:
    """Replace `Deadlines.add`, breaking ties by order of arrival."""
    heappush(deadlines._heap, (deadline, next(_deadline_numbers), scope))
    deadlines._active += 1


@contextmanager
def repeatable(seed: str) -> Iterator[None]:
    """Make trio's task order a function of `seed` while the block runs."""
    replacements = [
        (internals, "_ALLOW_DETERMINISTIC_SCHEDULING", True),
        (internals, "_r", random.Random(f"{seed}/schedule")),
        (internals, "CancelStatus", _OrderedCancelStatus),
        (internals.Deadlines, "add", _add_deadline),
    ]
    originals = [(owner, name, getattr(owner, name)) for owner, name, _ in replacements]
    for owner, name, replacement in replacements:
        setattr(owner, name, replacement)
    try:
        yield
    finally:
        for owner, name, original in originals:
            setattr(owner, name, original)
