"""Carries many requests and responses over one WebSocket. Both of its ends use this.

A message is a list of frames, and a body travels as one or more `BodyPart` frames:

    importer ── part 7, part 8, part 7, cancel 5, ping ──▶ provider
             ◀───────── part 8, ack, go away ───────────

If a body of 16 MiB were one message, everything else would wait for it on a thin link: other calls,
the polls, and the web server's own pings, whose timeout closes the connection. Splitting it isn't
enough, because TCP and proxies buffer many megabytes. So small bodies go first, and large ones only
while less than `WINDOW` is unacknowledged.

Source: the streams, flow control and GOAWAY of HTTP/2 (RFC 9113).
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import islice

import trio

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.ordered_set import OrderedSet
from microos._peering.messages import (
    MESSAGE_MAX,
    PART_MAX,
    BodyPart,
    BytesReceived,
    SocketFrame,
    SocketPing,
)
from microos.errors import RemoteProtocolError

WINDOW = limits.MIB
"""This is both what a small call may have to wait for, and what large ones send per round trip."""

LARGE_BODIES_MAX = 4
"""How many bodies may be partly sent. The others wait, which bounds the receiver's memory."""

_PART_OVERHEAD = 64
"""An upper bound on the bytes that a part takes beside its data."""

_decode_frames: Decoder[list[SocketFrame]] = Decoder(list[SocketFrame])


@dataclass(slots=True)
class _Outgoing:
    subject: str | int
    body: bytes
    offset: int = 0


class Multiplexer:
    """Turns bodies into messages, and back. Its owner limits how many bodies there are."""

    def __init__(self) -> None:
        self._signals: OrderedSet[SocketFrame] = OrderedSet()
        self._small: dict[int, _Outgoing] = {}
        self._large: dict[int, _Outgoing] = {}
        self._writer = trio.lowlevel.ParkingLot()
        self.unsent_bytes = 0
        """The size of the bodies that haven't been sent completely."""
        self._sent = 0
        self._acknowledged = 0

        self._incomplete: dict[int, bytearray] = {}
        self._received = 0
        self._reported = 0
        self._owes_report = False

    # Sending.

    def put(self, id: int, subject: str | int, body: bytes) -> None:
        queue = self._small if len(body) <= PART_MAX else self._large
        queue[id] = _Outgoing(subject, body)
        self.unsent_bytes += len(body)
        self._writer.unpark()

    def signal(self, frame: SocketFrame) -> None:
        """Send a frame ahead of all bodies, unless an equal one is still waiting."""
        self._signals.add(frame)
        self._writer.unpark()

    @property
    def unsent_count(self) -> int:
        return len(self._small) + len(self._large)

    def is_unsent(self, id: int) -> bool:
        """Return whether some of a body is still here, so that the peer can't have acted on it."""
        return id in self._small or id in self._large

    def forget(self, id: int) -> bool:
        """Stop sending and receiving a body. Return False if it was waiting for its first turn."""
        self._incomplete.pop(id, None)
        outgoing = self._small.pop(id, None) or self._large.pop(id, None)
        if outgoing is None:
            return True
        self.unsent_bytes -= len(outgoing.body)
        return outgoing.offset > 0

    async def write(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Send messages forever. What is put while `send` blocks shares the next message."""
        while True:
            if frames := self._take_frames():
                message = encode(frames)
                self._sent += len(message)
                await send(message)
            else:
                await self._writer.park()

    def _take_frames(self) -> list[SocketFrame]:
        frames = list(self._signals)
        self._signals.clear()
        if self._owes_report:
            self._owes_report = False
            self._reported = self._received
            frames.append(BytesReceived(self._received))

        size = 0
        while size < PART_MAX:
            if self._small:
                queue = self._small
                id = next(iter(queue))
            elif self._large and self._sent - self._acknowledged < WINDOW:
                queue = self._large
                # Of the oldest few, the one that is nearest to its end goes first.
                id = min(islice(queue, LARGE_BODIES_MAX), key=self._bytes_left)
            else:
                break
            outgoing = queue[id]
            data = outgoing.body[outgoing.offset : outgoing.offset + PART_MAX]
            frames.append(BodyPart(id, outgoing.subject, len(outgoing.body), outgoing.offset, data))
            size += len(data) + _PART_OVERHEAD
            outgoing.offset += len(data)
            if outgoing.offset == len(outgoing.body):
                del queue[id]
                self.unsent_bytes -= len(outgoing.body)
        return frames

    def _bytes_left(self, id: int) -> int:
        return len(self._large[id].body) - self._large[id].offset

    # Receiving.

    def read(self, message: bytes) -> list[SocketFrame]:
        """Return the frames of a message, having handled its pings and acknowledgments.

        Raises:
            RemoteProtocolError: If the message is invalid.
        """
        if len(message) > MESSAGE_MAX:
            raise RemoteProtocolError(f"a message exceeds {MESSAGE_MAX} bytes")
        frames = _decode_frames(message)
        self._received += len(message)
        self._owes_report |= self._received - self._reported >= PART_MAX
        for frame in frames:
            if isinstance(frame, SocketPing):
                self._owes_report = True
            elif isinstance(frame, BytesReceived):
                self._acknowledged = frame.total
        if self._owes_report or self._large:
            self._writer.unpark()
        return frames

    def assemble(self, part: BodyPart) -> bytes | None:
        """Return the body that this part completes, if it does.

        Raises:
            RemoteProtocolError: If the part doesn't continue its body, or starts one too many.
        """
        if part.offset == 0 and len(part.data) == part.size:
            return part.data
        body = self._incomplete.setdefault(part.id, bytearray())
        if len(self._incomplete) > LARGE_BODIES_MAX:
            raise RemoteProtocolError("too many bodies are incomplete")
        if part.offset != len(body) or part.offset + len(part.data) > part.size:
            raise RemoteProtocolError("the parts of a body don't fit together")
        body += part.data
        return bytes(self._incomplete.pop(part.id)) if len(body) == part.size else None
