"""Makes trio's scheduling order a function of the seed.

By default, trio takes runnable tasks from a set and randomly reverses each batch. When the private
flag `_ALLOW_DETERMINISTIC_SCHEDULING` is set, trio instead sorts each batch by task age and then
shuffles the batch using the random number generator `_r`. Seeding `_r` makes the order
reproducible, and the shuffle exercises more interleavings than occur in production. No other module
uses these private names, and `tests/testing/test_trio_contract.py` fails if a new version of trio
changes them.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import trio._core._run as internals


@contextmanager
def repeatable(seed: str) -> Iterator[None]:
    """Make trio's task order a function of `seed` while the block runs."""
    before = (internals._ALLOW_DETERMINISTIC_SCHEDULING, internals._r)
    internals._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]
    internals._r = random.Random(f"{seed}/schedule")
    try:
        yield
    finally:
        internals._ALLOW_DETERMINISTIC_SCHEDULING = before[0]  # type: ignore[misc]
        internals._r = before[1]
