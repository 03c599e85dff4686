"""Effects of a connection: frames to send, and events for the driver.

Each outgoing call ends in exactly one `ResponseFrame` or `CallFailed`, unless this side cancels it. The
`ResponseFrame` is the frame (`messages.py`), with the whole body.
Each `CallArrived` ends when this side answers or fails it, or in exactly one `CallCancelled`.
"""

from collections.abc import Mapping, Sequence
from typing import TypeAlias

import msgspec

from microos.errors import MicroosError
from microos.rpc.messages import CancelReason, LoadReport, ResponseFrame


class CallFailed(msgspec.Struct, frozen=True):
    """An outgoing call failed, or its outcome is unknown; the class of `error` says which."""

    id: int
    error: MicroosError
    load: LoadReport | None = None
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


class CallCancelled(msgspec.Struct, frozen=True, gc=False):
    """Stop the handler of this incoming call: its answer would not be sent."""

    id: int
    reason: CancelReason


Event: TypeAlias = ResponseFrame | CallFailed | CallSent | CallArrived | CallCancelled


class RpcEffects(msgspec.Struct, frozen=True):
    """Everything to do since the previous `take`."""

    frames: Sequence[bytes]
    """Send these in order."""

    events: Sequence[Event]


NOTHING = RpcEffects((), ())
