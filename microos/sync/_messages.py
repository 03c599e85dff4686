"""The commands, results and events of the lock state machine.

Commands and results are encoded as MessagePack arrays whose first element is a type tag. Tags are
never reused. A lock owner is identified by the command's session and an owner number, which the
client allocates for each acquisition.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.security.audit import AuditContext
from microos._base.types import FencingToken, SessionId
from microos.raft.state_machine import SessionEvent

LEADERS = "microos.leader"
"""The lock namespace that is used for leader elections."""


def lock_resource(namespace: str, name: str) -> str:
    """Return the name of a lock or an election in the policy."""
    return name if namespace in ("default", LEADERS) else f"{namespace}:{name}"


# Commands.


class AcquireLock(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Acquire a lock or join its queue. This is idempotent for a given owner."""

    namespace: str
    name: str
    owner: int
    wait: bool
    """Whether to join the queue if the lock is held."""
    limit: Annotated[int, Meta(ge=1)] = 1
    """The maximum total number of owners allowed while this owner holds the lock."""
    node: Annotated[str, Meta(max_length=limits.LABEL_LENGTH)] = ""
    """The name of the owner's node."""
    time: Annotated[int, Meta(ge=0)] = 0
    """The current time on the owner's node, in microseconds of Unix time."""
    reserved: str = ""
    """Unused. It keeps the later fields at their positions in stored data."""
    host: Annotated[str, Meta(max_length=limits.LABEL_LENGTH)] = ""
    """The name of the owner's machine."""
    pid: Annotated[int, Meta(ge=0)] = 0
    """The owner's process ID."""
    warn_after: Annotated[float, Meta(ge=0.0)] = 0.0
    """Seconds for which the owner may hold the lock without being reported as stuck."""
    rank: Annotated[int, Meta(ge=0)] = 0
    """The standing of a leader task's candidate (`_candidate.py`). It doesn't affect the queue."""


class ReleaseLock(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Release a lock. This is a no-op unless the owner still holds it with this token."""

    namespace: str
    name: str
    owner: int
    token: FencingToken


class CancelAcquire(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Leave the queue, or release the lock if it was granted in the meantime."""

    namespace: str
    name: str
    owner: int


class ForceRelease(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Take a lock away from the owner that holds it with this token, whatever its session."""

    namespace: str
    name: str
    token: FencingToken
    audit_context: AuditContext
    reason: Annotated[str, Meta(max_length=limits.LOCK_REASON_LENGTH)] = ""


Command = AcquireLock | ReleaseLock | CancelAcquire | ForceRelease

# Results.


class LockAcquired(msgspec.Struct, frozen=True, array_like=True, tag=1):
    token: FencingToken


class LockQueued(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The owner was queued, and a `LockGranted` event will follow."""

    position: int
    """The position in the wait queue, starting at 1."""


class LockBusy(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The lock is held by another owner, and the request was non-blocking."""


class LockReleased(msgspec.Struct, frozen=True, array_like=True, tag=4):
    freed: bool
    """Whether the caller held the lock with this token."""


class AcquireCancelled(msgspec.Struct, frozen=True, array_like=True, tag=5):
    freed: bool
    """Whether the lock had already been granted, and so was released."""


Result = LockAcquired | LockQueued | LockBusy | LockReleased | AcquireCancelled

# Events.


class _LockEvent(msgspec.Struct, SessionEvent, frozen=True):
    namespace: str
    name: str
    session: SessionId
    owner: int
    token: FencingToken

    def concerns_only(self, session: int) -> bool:
        return session == self.session and self.namespace != LEADERS  # Any node may be watching.


class LockGranted(_LockEvent, frozen=True):
    """The lock was granted to an owner."""

    limit: int = 1
    """The `limit` that the owner passed in `AcquireLock`."""


class LockFreed(_LockEvent, frozen=True):
    """The owner released the lock."""


class LockLost(_LockEvent, frozen=True):
    """The owner's session ended, or the lock was force-released. The token is 0 for a waiter."""

    node: str = ""
    """The name of the owner's node."""


# Reads.


class LockOwner(msgspec.Struct, frozen=True):
    """The holder of a lock or the leader of an election.

    Example:
        >>> async with node.sync.lock("ledger"):
        ...     owner = node.sync.owner("ledger")
        >>> owner.name, owner.node == node.name, owner.waiters
        ('ledger', True, 0)
    """

    namespace: str
    """The namespace of the lock. Elections use `microos.leader`."""
    name: str
    """The name of the lock or election."""
    node: str
    """The name of the owner's node."""
    token: FencingToken
    """The fencing token of the owner's lease."""
    since: float
    """When the lock was acquired, in Unix time according to the owner's clock."""
    waiters: int
    """The number of waiters that are queued for the lock."""
    session: SessionId
    """The ID of the session that keeps the lease alive."""
    owner: int
    """A number that distinguishes the owners within that session."""
    host: str = ""
    """The name of the owner's machine."""
    pid: int = 0
    """The owner's process ID on that machine."""


class LockWaiter(msgspec.Struct, frozen=True):
    """A task that is queued for a lock, or a candidate in an election. See `Sync.waiters`.

    Example:
        >>> waiter = microos.sync.LockWaiter("web-1", "host-a", 4711, 1767225600.0)
        >>> print(f"{waiter.node} (process {waiter.pid} on {waiter.host})")
        web-1 (process 4711 on host-a)
    """

    node: str
    """The name of the waiter's node."""
    host: str
    """The name of the waiter's machine."""
    pid: int
    """The waiter's process ID on that machine."""
    since: float
    """When the waiter joined the queue, in Unix time according to its own clock."""


class LockUsage(msgspec.Struct, frozen=True):
    """How long an owner has held its lock, as input for health rules, metrics and the console."""

    owner: LockOwner
    age: float
    """Seconds since the lock was granted to this owner."""
    warn_after: float
    """See `AcquireLock`. It is infinite for the leader of an election."""
    gave_up: int
    """The number of waiters that have left the queue since the lock last changed hands."""
