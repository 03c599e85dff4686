"""The audit log's record type, and the bounded trail that state machines store records in.

The records form a hash chain, so any record that was altered or removed from the middle of a trail
is detected when a snapshot is restored.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from hashlib import sha256
from heapq import merge
from itertools import islice
from typing import Annotated

import msgspec
from msgspec.structs import astuple

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.errors import RemoteProtocolError


class AuditRecord(msgspec.Struct, frozen=True, gc=False):
    """An audit log entry for a login, a rejection, or a change to an account, rule or document.

    Example:
        >>> record = microos.auth.AuditRecord(
        ...     time=1767225600.0, actor="ann", node="web-1", action="set config",
        ...     target="orders", details="raise the limit", revision=42,
        ... )
        >>> print(f"{record.actor}: {record.action} {record.target} ({record.details})")
        ann: set config orders (raise the limit)
    """

    time: float
    """The Unix time of the change, according to the node that submitted it."""
    actor: str
    """The account or service that made the change; empty if only the node is known."""
    node: str
    """The name of the node that submitted the change."""
    action: str
    """What happened, such as `create account`, `set config` or `delete config`."""
    target: str
    """The name of the affected account, rule, key or document."""
    details: str
    """A description of the change. For a config document, this is the author's stated reason."""
    revision: int
    """The change's position in the Raft log, which defines a total order of all records."""
    namespace: str = ""
    """The namespace of a config document; empty for other targets."""
    version: int = 0
    """The resulting version of a config document; 0 for other targets."""


Text = Annotated[str, msgspec.Meta(max_length=limits.ACCOUNT_STRING_LENGTH)]
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 62) - 1)]


class AuditContext(msgspec.Struct, frozen=True, array_like=True):
    """The time, author and originating node of a change, for the audit log."""

    time: Number
    """Unix time in milliseconds, according to the submitting node."""
    by: Text
    """The account that made the change, or the service if application code made it."""
    node: Text
    """The name of the submitting node."""
    revision: Number | None = None
    """Replaces the record's revision. Only format 1 needs it, whose snapshots don't have any."""

    def record(self, revision: int, action: str, target: str, details: str) -> AuditRecord:
        """Build the audit record for a change made in this context."""
        revision = revision if self.revision is None else self.revision
        return AuditRecord(self.time / 1000, self.by, self.node, action, target, details, revision)


class _HashedRecord(AuditRecord, frozen=True, gc=False, array_like=True):
    """A record with its hash. Omitting the field names keeps snapshots small."""

    digest: bytes = b""

    def record(self) -> AuditRecord:
        return AuditRecord(*astuple(self)[:-1])


class AuditSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """The state of an `AuditTrail`, as part of its state machine's snapshot."""

    start: bytes = b""
    """The hash of the last evicted record."""
    entries: tuple[_HashedRecord, ...] = ()
    """The retained records, oldest first."""


class AuditTrail:
    """The latest `limit` records of a state machine. Iteration yields the oldest first.

    Raises:
        RemoteProtocolError: If the snapshot's hash chain is broken.
    """

    def __init__(self, limit: int, snapshot: AuditSnapshot | None = None) -> None:
        snapshot = snapshot or AuditSnapshot()
        self._limit = limit
        self._start = snapshot.start
        self._entries: deque[_HashedRecord] = deque()
        for entry in snapshot.entries:
            self.append(entry.record())
            if self._entries[-1].digest != entry.digest:
                raise RemoteProtocolError(
                    f"hash mismatch in the audit record for revision {entry.revision:#x}"
                )

    def append(self, record: AuditRecord) -> None:
        """Add a record, evicting the oldest one if the trail is full."""
        previous = self._entries[-1].digest if self._entries else self._start
        fields = astuple(record)
        fields += (sha256(previous + encode(fields)).digest(),)
        self._entries.append(_HashedRecord(*fields))
        if len(self._entries) > self._limit:
            self._start = self._entries.popleft().digest

    def __iter__(self) -> Iterator[AuditRecord]:
        # Iterate over a copy, because the node may append entries while an application thread is
        # reading.
        return map(_HashedRecord.record, tuple(self._entries))

    def __reversed__(self) -> Iterator[AuditRecord]:
        return map(_HashedRecord.record, reversed(tuple(self._entries)))

    def snapshot(self) -> AuditSnapshot:
        """Return a snapshot from which this trail can be restored."""
        return AuditSnapshot(self._start, tuple(self._entries))

    def check(self) -> None:
        """Assert that the trail is within its size limit, and verify the hash chain."""
        assert len(self._entries) <= self._limit
        AuditTrail(self._limit, self.snapshot())


def newest_first(trails: Iterable[AuditTrail], limit: int) -> tuple[AuditRecord, ...]:
    """Merge several trails and return the latest `limit` records, newest first."""
    records = merge(*map(reversed, trails), key=lambda record: -record.revision)
    return tuple(islice(records, limit))
