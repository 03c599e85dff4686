"""The catalog's row by which the source of a `copy_database` tells the nodes that serve it.

A copy's last pass decides whether it succeeds, so no write may land behind that pass. A SQL source
locks its tables for that. The others have no locks, so the row says that they are closed, and
writers look at it. They trust one look for `INTERVAL` seconds, which the copy waits out. A write
may be delayed for any time on its way, so it is only acknowledged if such a look is still valid
once it has been applied.

The row also numbers the copies. A node may go on serving the source after a copy has succeeded, and
that copy must not take over the source's name without the node's writes. So each copy has its
number in its ID, and a write is only acknowledged once the cluster has recorded that the copies up
to the number that the writer has seen are outdated (`service.py`). While one of them isn't, a read
only counts once the cluster has confirmed that the copy hasn't taken over.

A source that is restored from an older dump no longer tells of its copies. So a copy's number is
also the time on the database's clock, and a node that may have missed a copy records the time of
its first write as the outdated number.

All functions block.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

import msgspec

from microos.db._backends.backend import StoredRow
from microos.db._serving.catalog import Catalog
from microos.errors import ConflictError

ROW = "copied"

INTERVAL = 1.0
"""Seconds for which a node relies on having found the source open."""

UNANNOUNCED = 0
"""The number of a copy whose source couldn't be told of it. It is outdated from the start."""


class _State(msgspec.Struct, frozen=True):
    """The row's data."""

    copies: int = 0
    """The number of the latest copy that has reached its last check."""
    closed_by: str | None = None
    """The token of the copy that keeps the writers out."""


class CopyFence:
    """Tells a database's node whether a copy has closed it, and which copy is the latest."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._open_until = -inf
        self._updating = threading.Lock()
        self.copies = 0
        """The highest number of a copy that `is_closed` has seen."""

    @property
    def is_known_open(self) -> bool:
        """Whether the last look is still valid. This doesn't block."""
        return time.monotonic() < self._open_until

    def is_closed(self) -> bool:
        # The interval starts before the read, because the response may be delayed.
        now = time.monotonic()
        if now < self._open_until:
            return False
        state = _state_of(self._catalog.read(ROW))
        if state.closed_by is not None:
            return True
        with self._updating:
            self.copies = max(self.copies, state.copies)
            self._open_until = now + INTERVAL
        return False


def has_been_copied(catalog: Catalog) -> bool:
    return catalog.read(ROW) is not None


def id_of_copy(source_id: str, number: int) -> str:
    return f"{source_id}.{os.urandom(4).hex()}-{number}"


def is_outdated(id: str, source_id: str, outdated_copies: int) -> bool:
    """Return whether a database is, or descends from, one of a source's first copies."""
    suffix = id.removeprefix(f"{source_id}.").partition(".")[0]
    number = suffix.partition("-")[2]
    return number.isdecimal() and int(number) <= outdated_copies


def number_at(unix_time: float) -> int:
    """Return the lowest number that a copy can have if it is announced at this time."""
    return int(unix_time * 1000)


def announce_copy(catalog: Catalog, now: float, closed_by: str | None = None) -> int:
    """Give a new copy its number, and return that once no node relies on an earlier look."""
    while True:
        row = catalog.read(ROW)
        number = max(_state_of(row).copies + 1, number_at(now))
        if _write(catalog, _State(number, closed_by), row):
            time.sleep(INTERVAL)
            return number


@contextmanager
def closed_to_writers(catalog: Catalog, now: float) -> Iterator[tuple[int, Callable[[], None]]]:
    """Announce a copy, and keep writers out.

    Yields:
        The copy's number, and a function that raises unless writers have been out all along.
    """
    token = os.urandom(8).hex()

    def require_closed() -> None:
        if _state_of(catalog.read(ROW)).closed_by != token:
            raise ConflictError(
                "another copy of the source database is under way, so this one is incomplete and "
                "can't be served; run one at a time",
                reason="version",
            )

    try:
        # This takes over from any other copy, because that one may have been killed.
        yield announce_copy(catalog, now, token), require_closed
    finally:
        row = catalog.read(ROW)
        state = _state_of(row)
        if state.closed_by == token:
            _write(catalog, _State(state.copies), row)


def _state_of(row: StoredRow | None) -> _State:
    return _State() if row is None else msgspec.json.decode(row.data, type=_State)


def _write(catalog: Catalog, state: _State, previous: StoredRow | None) -> bool:
    return catalog.write(ROW, msgspec.json.encode(state).decode(), previous)
