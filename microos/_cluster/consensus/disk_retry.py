"""Repeats a write until a full disk has room."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from microos._base.clock import Clock
from microos._cluster.diagnostics import DiskFull, DiskWritable
from microos.errors import StorageError

T = TypeVar("T")

RETRY_DELAY = 1.0
"""Between two tries on a full disk [s]."""


async def retry_while_full(
    clock: Clock,
    work: Callable[[], Awaitable[T]],
    on_note: Callable[[DiskFull | DiskWritable], None],
) -> T:
    """Return the result of `work`, repeating it while the disk is full.

    Raises:
        StorageError: Anything but `full`.
    """
    was_full = False
    while True:
        try:
            result = await work()
        except StorageError as error:
            if error.reason != "full":
                raise
            if not was_full:
                on_note(DiskFull(str(error)))
            was_full = True
        else:
            if was_full:
                on_note(DiskWritable())
            return result
        await clock.sleep_until(clock.now() + RETRY_DELAY)
