"""What the operations on many keys have in common, whatever kind of bucket they run on.

Such an operation is not a transaction. It is split into batches, each key has an outcome of its
own, and the failures are reported together at the end.

Threads: any.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NoReturn

from microos._base import limits
from microos.errors import LimitError, MicroosError, UncertainError
from microos.ring.entry import is_tombstone, value_of

BulkWrite = tuple[bytes, bytes | None]
"""A key and its encoded value, or None to delete the key."""


def values_of[K: str | bytes](
    keys: Iterable[K], entries: Iterable[bytes | None]
) -> list[tuple[K, bytes]]:
    """Pair the keys that exist with their encoded values."""
    return [
        (key, value_of(entry))
        for key, entry in zip(keys, entries, strict=True)
        if entry is not None and not is_tombstone(entry)
    ]


def bulk_operation_of(values: Sequence[BulkWrite]) -> str:
    """Return the name of the method that these writes come from, for spans and errors."""
    if not values:
        return "put_many"
    _, first_value = values[0]  # Neither method mixes writes with deletes.
    return "delete_many" if first_value is None else "put_many"


def batches(
    values: Sequence[BulkWrite], size_max: int
) -> Iterator[tuple[Sequence[BulkWrite], int]]:
    """Split (key, value) pairs into write batches, and yield each with its size in bytes.

    A batch ends with the pair that makes it reach `size_max`, so it can be larger by one pair.
    """
    start = 0
    size = 0
    for end, (key, value) in enumerate(values, 1):
        size += len(key) + len(value or b"")
        is_full = end - start == limits.KV_BULK_KEYS or size >= size_max
        if is_full or end == len(values):
            yield values[start:end], size
            start = end
            size = 0


def raise_bulk_failure[K: str | bytes](
    bucket: str, writes: Sequence[BulkWrite], failed: Mapping[K, MicroosError]
) -> NoReturn:
    """Raise one error that accounts for all of the `writes` that have failed."""
    # Report an out-of-space error in preference to others, because retrying can't fix it.
    over_limit = [key for key, error in failed.items() if isinstance(error, LimitError)]
    first_key = over_limit[0] if over_limit else next(iter(failed))
    cause = failed[first_key]

    is_certain = not any(isinstance(error, UncertainError) for error in failed.values())
    verb = "deleted" if bulk_operation_of(writes) == "delete_many" else "written"
    # A `LimitError` lists the keys that failed, so it can also describe a partial success.
    if is_certain and over_limit:
        raise LimitError(
            f"bucket {bucket!r}: {len(failed)} of {len(writes)} values were not {verb}, "
            f"starting at key {first_key!r}: {cause}",
            reason=cause.reason,
            keys=tuple(failed),
        ) from cause

    # The other errors promise that nothing was written, which is true only if every key failed.
    if is_certain and len(failed) == len(writes):
        raise cause

    # Either some write's outcome is unknown, or the operation has partly succeeded.
    raise UncertainError(
        f"bucket {bucket!r}: {len(failed)} of {len(writes)} values may not have been "
        f"{verb}, starting at key {first_key!r} ({cause}); retry the affected writes",
        keys=tuple(failed),
    ) from cause
