"""The effects of an RPC connection: frames to send and events for the driver.

Every outgoing call that isn't cancelled locally produces exactly one `ResponseFrame` (with the
reassembled body) or `CallFailed` event. Every `CallArrived` event is followed either by a call to
`respond` or `fail` from the driver, or by exactly one `CallCancelled` event.

Threads: any.
"""

from collections.abc import Mapping, Sequence

import msgspec

from microos.errors import MicroosError
from microos.rpc.messages import CancelReason, LoadReport, ResponseFrame


class CallFailed(msgspec.Struct, frozen=True):
    """An outgoing call failed or has an unknown outcome, as indicated by the type of `error`."""

    id: int
    error: MicroosError
    load: LoadReport | None = None
    was_queued: bool = False
    """Whether the deadline passed while the call was still in the local queue."""


class CallArrived(msgspec.Struct, frozen=True, gc=False):
    """A call has arrived. The driver should run its handler, then call `respond` or `fail`."""

    id: int
    endpoint: str
    body: bytes
    deadline: float
    """The deadline, converted to this node's clock."""
    attempt: int
    metadata: Mapping[str, str] | None
    flags: int = 0
    span: bytes = b""
    """The caller's packed span context (see `CallFrame.span`)."""
    token: str = ""
    waited: float = 0.0
    """The seconds by which the call is known to have been delayed, for example in our socket."""


class CallSent(msgspec.Struct, frozen=True, gc=False):
    """A streaming call has been sent, so the driver may now request items from the callee."""

    id: int


class CallCancelled(msgspec.Struct, frozen=True, gc=False):
    """The driver should cancel this call's handler, because its response would be discarded."""

    id: int
    reason: CancelReason


Event = ResponseFrame | CallFailed | CallSent | CallArrived | CallCancelled


class RpcEffects(msgspec.Struct, frozen=True):
    """The effects that have accumulated since the previous `take`."""

    frames: Sequence[bytes]
    """Encoded frames, to be sent in order."""

    events: Sequence[Event]


NO_EFFECTS = RpcEffects((), ())
