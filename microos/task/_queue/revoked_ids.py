"""The IDs that Celery has revoked, which may belong to tasks that haven't been enqueued yet.

    revoke   RevokeIds ─▶ the table
    start    RecordCheckpoint ─▶ is its ID in the table? ─▶ `revoked`, or else the task starts

A task commits a checkpoint before it starts, so asking here costs it nothing, and the Raft log puts
the two in order: a task either has started before its revocation, or never does.
"""

from collections import OrderedDict
from collections.abc import Sequence
from hashlib import sha256

import msgspec

from microos._base import limits
from microos.task._queue.entry import CurrentEntry
from microos.task._records.record import Number, TaskRecord, UnixTime

RETENTION = 30 * 86400.0
"""Seconds of uptime for which a revocation holds."""

EXPIRED_MAX = 1024
"""The number of old revocations that one command removes."""


def digest_of(id: str) -> bytes:
    """Return what stands for an ID, which Celery allows to be of any length."""
    return sha256(id.encode(errors="surrogatepass")).digest()[:16]


class RevokedId(msgspec.Struct, frozen=True, array_like=True, gc=False):
    serial: Number
    uptime: UnixTime


class RevokedIds:
    def __init__(self, entry: CurrentEntry, state: dict[bytes, RevokedId]) -> None:
        self._entry = entry
        self.by_digest = OrderedDict(state)
        """The oldest comes first."""

    def add(self, digests: Sequence[bytes]) -> None:
        """Revoke IDs. If there are too many, the oldest give way, as Celery's do."""
        self._entry.work += len(digests)
        revoked = RevokedId(self._entry.next_serial(), self._entry.uptime)
        for digest in digests:
            self.by_digest.pop(digest, None)
            self.by_digest[digest] = revoked
        while len(self.by_digest) > limits.TASK_REVOKED_MAX:
            self.by_digest.popitem(last=False)

    def admit(self, digest: bytes, task: TaskRecord) -> bool:
        """Return whether a task may start. If it was retried since its revocation, that ends."""
        revoked = self.by_digest.get(digest)
        if revoked is None:
            return True
        if task.retried_origin is None or task.serial < revoked.serial:
            return False
        del self.by_digest[digest]  # It would also discard the retries that Celery sends for it.
        return True

    def remove_outdated(self) -> None:
        for _ in range(min(len(self.by_digest), EXPIRED_MAX)):
            if next(iter(self.by_digest.values())).uptime + RETENTION > self._entry.uptime:
                break
            self.by_digest.popitem(last=False)
