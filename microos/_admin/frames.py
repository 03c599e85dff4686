"""The frames of the control socket, which are those of RPC (`rpc/messages.py`).

    client                                       node
      preface (flag CONTROL) ───────────────────▶
      Call(1, "members") ───────────────────────▶
                        ◀────────────────────────  Answer(1, result), or Failure(1)
      Call(2, "config.watch") ──────────────────▶
                        ◀────────────────────────  Answer(2, item, MORE), Answer(2, MORE), ...
      Cancel(2) ────────────────────────────────▶
                        ◀────────────────────────  Answer(2)

They travel on the channel CONTROL, which links between nodes reject, and endpoints are looked up in
the registry rather than among a node's handlers. Admin operations therefore can't be reached by
ordinary calls. The body of a call is a map of its arguments.

Streams differ from those of RPC, because the client is a blocking socket that can't request items
while it does something else. Each item is an `ResponseFrame` with the metadata `MORE`, and such an
`ResponseFrame` without a body is a heartbeat. Every call ends with exactly one `FailureFrame` or one `ResponseFrame`
without that metadata, even after a `CancelFrame`, so that the client knows when its lock is released.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from microos._base import limits
from microos._base.codec import ENCODE_ERRORS, Decoder, encode_in_order
from microos._net.wire import Channel, pack_frame
from microos.errors import LimitError, RejectedError, RemoteProtocolError
from microos.rpc.messages import (
    CallFrame,
    CancelFrame,
    ChunkFrame,
    FailureFrame,
    ResponseFrame,
    decode_frame,
)

HEARTBEAT_INTERVAL = 1.0
"""Seconds between the heartbeats of a stream."""

HEARTBEAT_TIMEOUT = 5.0
"""Seconds without any frame after which the client gives up a stream."""

CONNECTION_ID = (1 << 63) - 1
"""The id of a `FailureFrame` that concerns the whole connection, which the node then closes."""

MORE = {"more": ""}

ControlMessage = CallFrame | ResponseFrame | FailureFrame | CancelFrame

decode_arguments: Decoder[dict[str, Any]] = Decoder(dict[str, Any])
decode_value: Decoder[Any] = Decoder(Any)


def encode_body(value: Any, what: str) -> bytes:
    """Encode a request or a response; `what` names it in errors.

    Raises:
        RejectedError: If MessagePack can't represent the value.
        LimitError: If it is too large.
    """
    try:
        body = encode_in_order(value)
    except ENCODE_ERRORS as error:
        raise RejectedError(
            f"the {what} cannot be encoded as MessagePack ({error}); "
            "use numbers of at most 64 bits and text in UTF-8"
        ) from error
    if len(body) > limits.CONTROL_BODY_MAX:
        raise LimitError(
            f"the {what} has {len(body)} bytes, and at most {limits.CONTROL_BODY_MAX} are allowed; "
            "transfer less at a time, or use the Python API"
        )
    return body


def pack_message(message: ControlMessage) -> bytes:
    """Return the frames of a message. A long body continues in chunks, which follow immediately."""
    frames: list[object] = [message]
    size = limits.RPC_CHUNK
    if isinstance(message, CallFrame | ResponseFrame) and len(body := message.body) > size:
        frames = [replace(message, size=len(body), body=body[:size])]
        frames += (
            ChunkFrame(
                message.id, isinstance(message, CallFrame), offset, body[offset : offset + size]
            )
            for offset in range(size, len(body), size)
        )
    return b"".join(pack_frame(Channel.CONTROL, encode_in_order(frame)) for frame in frames)


class MessageAssembler:
    """Decodes the frames of one connection and joins chunked bodies."""

    def __init__(self) -> None:
        self._head: CallFrame | ResponseFrame | None = None
        self._body = bytearray()

    def feed(self, data: bytes) -> Iterator[ControlMessage]:
        """Yield the message that a frame completes, if any, or raise RemoteProtocolError."""
        head = self._head
        match decode_frame(data):
            case (
                CallFrame(size=0) | ResponseFrame(size=0) | FailureFrame() | CancelFrame() as frame
            ) if head is None:
                yield frame
            case CallFrame() | ResponseFrame() as frame if (
                head is None and frame.size <= limits.CONTROL_BODY_MAX
            ):
                self._head, self._body = frame, bytearray(frame.body)
            case ChunkFrame(id, _, offset, part) if head and (id, offset) == (
                head.id,
                len(self._body),
            ):
                self._body += part
                if len(self._body) >= head.size:
                    self._head = None
                    yield replace(head, size=0, body=bytes(self._body))
            case frame:
                raise RemoteProtocolError(
                    f"expected the next part of a message of at most {limits.CONTROL_BODY_MAX} "
                    f"bytes, found a frame of type {type(frame).__name__}"
                )
