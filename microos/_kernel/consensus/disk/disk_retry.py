"""Retries a write until a full disk has free space again."""

from collections.abc import Awaitable, Callable

from microos._base.timing.clock import Clock
from microos._kernel.observability.diagnostics import DiskFull, DiskWritable
from microos.errors import StorageError

RETRY_DELAY = 1.0
"""Seconds between write attempts on a full disk."""


async def retry_while_full[T](
    clock: Clock,
    work: Callable[[], Awaitable[T]],
    on_diagnostic: Callable[[DiskFull | DiskWritable], None],
) -> T:
    """Return the result of `work`, retrying for as long as the disk is full.

    Args:
        on_diagnostic: Called at the first failure, and again when a retry has succeeded.

    Raises:
        StorageError: If `work` fails for any reason other than a full disk.
    """
    was_full = False
    while True:
        try:
            result = await work()
        except StorageError as error:
            if error.reason != "full":
                raise
            if not was_full:
                on_diagnostic(DiskFull(str(error)))
            was_full = True
        else:
            if was_full:
                on_diagnostic(DiskWritable())
            return result
        await clock.sleep(RETRY_DELAY)
