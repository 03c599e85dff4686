"""The errors with which an `RpcConnection` itself fails a call, as opposed to its handler.

Threads: any.
"""

from microos._base import limits
from microos.errors import (
    LimitError,
    MicroosError,
    OverloadedError,
    RemoteError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.lanes import OutgoingMessage
from microos.rpc.messages import CallFrame
from microos.rpc.reassembly import ReassemblyStatus

UNKNOWN_TOKEN = "unknown_token"
"""The failure reason for an unresolvable token reference. The caller then resends full tokens."""


def overloaded(call: OutgoingMessage) -> OverloadedError:
    assert isinstance(call.header, CallFrame)
    return OverloadedError(
        f"{call.header.endpoint} was not started: the call timed out while queued behind earlier "
        f"calls to the same node (at most {call.lane.permits} can be in flight); reduce "
        "concurrency or increase the timeout",
        reason="pending",
    )


def connection_lost(*, was_sent: bool) -> MicroosError:
    if was_sent:
        return UncertainError(
            "the connection was lost before the response arrived; the call may have been "
            "executed, so retry it only if it is idempotent",
            reason="connection_lost",
        )
    return UnavailableError(
        "the connection was lost before the call was sent; it is safe to retry",
        reason="connection_lost",
    )


def request_lost(call: CallFrame, progress: ReassemblyStatus) -> UnavailableError:
    message = (
        f"cannot start {call.endpoint}: its {call.size}-byte request was not fully "
        f"received because {describe_loss(progress)}; retry the call"
    )
    if progress is ReassemblyStatus.FULL:
        return OverloadedError(message, reason="queue_full")
    return UnavailableError(message, reason="connection_lost")


def unknown_token(endpoint: str) -> UnavailableError:
    return UnavailableError(
        f"cannot start {endpoint}: the call refers to a cached access token that this node never "
        "received; retry the call",
        reason=UNKNOWN_TOKEN,
    )


def expired(call: CallFrame) -> UnavailableError:
    return UnavailableError(
        f"cannot start {call.endpoint}: the deadline has expired; retry with a longer timeout",
        reason="deadline",
    )


def incomplete(call: CallFrame) -> UnavailableError:
    return UnavailableError(
        f"cannot start {call.endpoint}: the {call.size}-byte request was not fully received before "
        f"the deadline, or the transfer stalled for {limits.RPC_REASSEMBLY_TIMEOUT:g} s; retry "
        "with a longer timeout",
        reason="deadline",
    )


def too_large(part: str, size: int) -> LimitError:
    return LimitError(
        f"the {part} are too large ({size} bytes; the limit is {limits.RPC_BODY_MAX}); stream the "
        "data in smaller items instead"
    )


def result_too_large(size: int) -> RemoteError:
    return RemoteError(
        f"the handler was executed, but its result is too large ({size} bytes; the limit is "
        f"{limits.RPC_BODY_MAX}); yield the data in smaller items instead"
    )


def describe_loss(progress: ReassemblyStatus) -> str:
    if progress is ReassemblyStatus.FULL:
        return f"the reassembly buffer is full ({limits.RPC_REASSEMBLY_MAX} bytes)"
    return "a chunk was lost"
