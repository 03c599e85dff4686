"""The interface of a replicated state machine. Every member applies the same log in the same order.

`apply` is deterministic and never raises. It depends only on its arguments and on the
commands applied before: not on a clock, the order of a set or the environment. An
invalid command returns `Refused`. An exception stops the node, because a stopped
replica is better than a divergent one.
"""

from typing import Protocol

import msgspec

from microos._base.codec import encode
from microos._base.types import NodeId, SessionId
from microos.raft.entry import Stamp


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The result of a command that a state machine rejects."""

    error: str
    """The error class: `ConflictError`, `LimitError`, `RejectedError`, `UnavailableError`."""
    reason: str
    message: str


def refused(error: str, reason: str, message: str) -> bytes:
    """Return an encoded `Refused`."""
    return encode(Refused(error, reason, message))


class RefusedError(Exception):
    """Aborts a command that is refused. A machine catches it in `apply`."""

    def __init__(self, error: str, reason: str, message: str) -> None:
        self.refused = Refused(error, reason, message)


class Outcome(msgspec.Struct, frozen=True):
    """The result and the events of one command."""

    result: bytes
    """MessagePack of the state machine's own result Struct, or of `Refused`. Kept for retries."""
    events: tuple[object, ...] = ()
    """Delivered to the listeners on this node, in log order. Never stored."""
    excluded: tuple[NodeId, ...] = ()
    """The sessions of these nodes end with this command."""


class Machine(Protocol):
    """One state machine of the replicated state.

    Its class creates an empty one without arguments.
    """

    number: int
    name: str
    """For people: what it stores."""
    version: int

    def apply(self, session: SessionId, command: bytes, stamp: Stamp) -> Outcome:
        """Apply one command of `session`; 0 if it belongs to no session."""

    def ended(self, sessions: tuple[SessionId, ...], stamp: Stamp) -> tuple[object, ...]:
        """Release what the ended sessions own, and return the resulting events."""

    def freeze(self) -> bytes:
        """Return the current state. Equal states give equal bytes."""

    def restore(self, data: bytes) -> None:
        """Replace the state by a frozen one of the same version. No bytes are the empty state.

        Raises:
            RemoteProtocolError: The bytes are not a frozen state of this machine.
        """

    def check(self) -> None:
        """Assert all invariants."""
