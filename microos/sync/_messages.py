"""Commands, results and events of the lock state machine.

Commands and results are MessagePack arrays that begin with their tag. A tag is never reused for
another message. An owner is (session, owner number): the session is that of the command, and the
client chooses a new number for each block that acquires a lock.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.types import FencingToken, SessionId

# Commands.


class AcquireLock(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Acquire a lock or join its queue. Repeating it with the same owner changes nothing."""

    namespace: str
    name: str
    owner: int
    wait: bool
    """False: do not join the queue if the lock is taken."""
    limit: Annotated[int, Meta(ge=1)] = 1
    """Most owners of the lock, this one included, while this one holds it."""
    node: Annotated[str, Meta(max_length=limits.LABEL_LENGTH)] = ""
    """The name of the owner's node."""
    time: Annotated[int, Meta(ge=0)] = 0
    """The wall clock of that node [µs since 1970]."""


class ReleaseLock(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Release a lock. It has no effect if the owner no longer holds the lock with this token."""

    namespace: str
    name: str
    owner: int
    token: FencingToken


class CancelAcquire(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Leave the queue, or release the lock if it was granted in the meantime."""

    namespace: str
    name: str
    owner: int


Command = AcquireLock | ReleaseLock | CancelAcquire

# Results.


class LockAcquired(msgspec.Struct, frozen=True, array_like=True, tag=1):
    token: FencingToken


class LockQueued(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The owner is in the queue. A `LockGranted` event follows."""

    position: int
    """1 for the next owner."""


class LockBusy(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Another owner holds the lock, and the command did not ask to wait."""

    session: SessionId
    owner: int


class LockReleased(msgspec.Struct, frozen=True, array_like=True, tag=4):
    freed: bool
    """False: the caller did not hold the lock with this token."""


class AcquireCancelled(msgspec.Struct, frozen=True, array_like=True, tag=5):
    freed: bool
    """True: the lock had been granted already and was released."""


Result = LockAcquired | LockQueued | LockBusy | LockReleased | AcquireCancelled

# Events.


class _LockEvent(msgspec.Struct, frozen=True):
    namespace: str
    name: str
    session: SessionId
    owner: int
    token: FencingToken


class LockGranted(_LockEvent, frozen=True):
    """The lock was granted to an owner."""

    limit: int = 1
    """That of its `AcquireLock`."""


class LockFreed(_LockEvent, frozen=True):
    """The owner released the lock."""


class LockLost(_LockEvent, frozen=True):
    """The session ended. Its owner lost the lock, or with token 0 its place in the queue."""

    node: str = ""
    """The name of the owner's node."""


# Reads.


class LockOwner(msgspec.Struct, frozen=True):
    """An owner of a lock, or the leader of an election."""

    namespace: str
    name: str
    node: str
    """The name of its node."""
    token: FencingToken
    since: float
    """When it acquired the lock, by the clock of its node [s since 1970]."""
    waiters: int
    """How many others wait for the lock."""
    session: SessionId
    owner: int
