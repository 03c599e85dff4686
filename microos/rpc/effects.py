"""Effects of a connection: frames to send, and events for the driver.

Each outgoing call ends in exactly one `Answer` or `Failed`, unless this side cancels it. The
`Answer` is the frame (`messages.py`), with the whole body.
Each `CallArrived` ends when this side answers or fails it, or in exactly one `Cancelled`.
"""

from collections.abc import Mapping, Sequence
from typing import TypeAlias

import msgspec

from microos.errors import MicroosError
from microos.rpc.messages import Answer, CancelReason, Load


class Failed(msgspec.Struct, frozen=True):
    """An outgoing call failed, or its outcome is unknown; the class of `error` says which."""

    id: int
    error: MicroosError
    load: Load | None = None
    was_queued: bool = False
    """Whether it reached its deadline in this side's queue."""


class CallArrived(msgspec.Struct, frozen=True, gc=False):
    """A call has arrived. Run its handler, then call `answer` or `fail`."""

    id: int
    endpoint: str
    body: bytes
    deadline: float
    """On this node's clock [s]."""
    attempt: int
    metadata: Mapping[str, str] | None
    flags: int = 0
    span: bytes = b""
    """Of the caller (`messages.py`)."""
    token: str = ""


class CallSent(msgspec.Struct, frozen=True, gc=False):
    """A streaming call has left the queue, so the callee can now be asked for its items."""

    id: int


class Cancelled(msgspec.Struct, frozen=True, gc=False):
    """Stop the handler of this incoming call: its answer would not be sent."""

    id: int
    reason: CancelReason


Event: TypeAlias = Answer | Failed | CallSent | CallArrived | Cancelled


class Effects(msgspec.Struct, frozen=True):
    """Everything to do since the previous `take`."""

    frames: Sequence[bytes]
    """Send these in order."""

    events: Sequence[Event]


NOTHING = Effects((), ())
