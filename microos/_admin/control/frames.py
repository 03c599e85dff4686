"""Framing for the control socket, which reuses the RPC frames (`rpc/messages.py`).

    client                                       node
      preface (flag CONTROL) ───────────────────▶
      Call(1, "members") ───────────────────────▶
                        ◀────────────────────────  Response(1, result), or Failure(1)
      Call(2, "config.watch") ──────────────────▶
                        ◀────────────────────────  Response(2, item, MORE), Response(2, MORE), ...
      Cancel(2) ────────────────────────────────▶
                        ◀────────────────────────  Response(2)

Frames are sent on the CONTROL channel, which is rejected on node-to-node links, and operation names
are resolved in the admin registry rather than among the node's RPC handlers. Ordinary RPC calls
therefore can't reach admin operations. The body of a call is a map of its arguments.

Unlike RPC streams, control streams are push-based, because a blocking client can't request more
items while it is doing other work. Each item is a `ResponseFrame` with the metadata `MORE`, and a
`MORE` frame without a body is a heartbeat. Every call ends with exactly one final frame: either a
`FailureFrame`, or a `ResponseFrame` without `MORE`. The final frame is sent even after a
`CancelFrame`, so that the client can tell when any lock held by the call has been released.
"""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import ENCODE_ERRORS, Decoder, encode_in_order
from microos._kernel.net.wire import Channel, pack_frame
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
"""Seconds without any frame after which the client abandons a stream."""

CONNECTION_ID = (1 << 63) - 1
"""The call ID of a `FailureFrame` that applies to the whole connection, which is then closed."""

MORE = {"more": ""}

ControlMessage = CallFrame | ResponseFrame | FailureFrame | CancelFrame

decode_arguments: Decoder[dict[str, Any]] = Decoder(dict[str, Any])
decode_value: Decoder[Any] = Decoder(Any)


def encode_body(value: Any, what: str) -> bytes:
    """Encode a request or response body. `what` describes the body in error messages.

    Raises:
        RejectedError: If MessagePack can't represent the value.
        LimitError: If the encoded body is too large.
    """
    try:
        body = encode_in_order(value)
    except ENCODE_ERRORS as error:
        raise RejectedError(
            f"the {what} cannot be encoded as MessagePack ({error}); integers must fit in 64 bits "
            "and strings must be valid UTF-8"
        ) from error
    if len(body) > limits.CONTROL_BODY_MAX:
        raise LimitError(
            f"the {what} is {len(body)} bytes long, which exceeds the limit of "
            f"{limits.CONTROL_BODY_MAX}; transfer the data in smaller chunks, or use the Python "
            "API"
        )
    return body


def pack_message(message: ControlMessage) -> bytes:
    """Serialize a message, splitting a large body into consecutive chunk frames."""
    return b"".join(
        pack_frame(Channel.CONTROL, encode_in_order(frame)) for frame in _split(message)
    )


def _split(message: ControlMessage) -> Iterator[ControlMessage | ChunkFrame]:
    chunk_size = limits.RPC_CHUNK
    if not isinstance(message, CallFrame | ResponseFrame) or len(message.body) <= chunk_size:
        yield message
        return
    body = message.body
    is_call = isinstance(message, CallFrame)
    # A nonzero `size` announces the length of the whole body, and thus that chunks will follow.
    yield replace(message, size=len(body), body=body[:chunk_size])
    for offset in range(chunk_size, len(body), chunk_size):
        yield ChunkFrame(message.id, is_call, offset, body[offset : offset + chunk_size])


class MessageAssembler:
    """Decodes the frames of one connection and reassembles chunked message bodies."""

    def __init__(self) -> None:
        self._head: CallFrame | ResponseFrame | None = None
        """The first frame of the message whose chunks are arriving, if there is one."""
        self._body = bytearray()

    def feed(self, data: bytes) -> Iterator[ControlMessage]:
        """Process one frame, and yield a message if the frame completes one.

        Raises `RemoteProtocolError` if the frame is unexpected.
        """
        frame = decode_frame(data)
        if self._head is None:
            yield from self._start_message(frame)
        else:
            yield from self._continue_message(self._head, frame)

    def _start_message(self, frame: object) -> Iterator[ControlMessage]:
        match frame:
            case CallFrame(size=0) | ResponseFrame(size=0) | FailureFrame() | CancelFrame():
                yield frame
            case CallFrame() | ResponseFrame() if frame.size <= limits.CONTROL_BODY_MAX:
                self._head = frame
                self._body = bytearray(frame.body)
            case _:
                raise _unexpected_frame_error(frame)

    def _continue_message(
        self, head: CallFrame | ResponseFrame, frame: object
    ) -> Iterator[ControlMessage]:
        match frame:
            # A message's chunks are sent consecutively and in order, so nothing else may arrive.
            case ChunkFrame(id, _, offset, chunk) if id == head.id and offset == len(self._body):
                self._body += chunk
            case _:
                raise _unexpected_frame_error(frame)
        if len(self._body) >= head.size:
            self._head = None
            yield replace(head, size=0, body=bytes(self._body))


def _unexpected_frame_error(frame: object) -> RemoteProtocolError:
    return RemoteProtocolError(
        "expected a continuation frame for a message of at most "
        f"{limits.CONTROL_BODY_MAX} bytes, got a frame of type {type(frame).__name__}"
    )
