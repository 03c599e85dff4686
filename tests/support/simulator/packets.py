"""What an eavesdropper sees on the simulated network."""

from collections.abc import Iterator

import msgspec

from microos._base import limits
from microos._kernel.net import wire
from microos.errors import RemoteProtocolError
from microos.gossip.messages import decode_datagram
from microos.raft.messages import decode_message, unpack_epoch


class Captured(msgspec.Struct, frozen=True):
    """A packet as an eavesdropper on the network sees it."""

    kind: str
    """`datagram` or `segment`."""
    sender: str
    receiver: str
    data: bytes


def kinds_in(kind: str, data: bytes) -> Iterator[str]:
    """Yield the kinds of message in a datagram or segment: `gossip.Ping`, `raft.AppendRequest`, …

    The kind is `part` for a segment that begins in the middle of a frame, and for encrypted data.
    """
    try:
        if kind == "datagram":
            messages, _ = decode_datagram(data[limits.DATAGRAM_HEADER : -limits.DATAGRAM_TRAILER])
            yield from (f"gossip.{type(message).__name__}" for message in messages)
            return
        if data.startswith(wire.MAGIC):
            yield "preface"
            data = data[wire.PREFACE_SIZE :]
        for channel, body in wire.FrameReader().feed(data):
            if channel is wire.Channel.RAFT:
                _, message = unpack_epoch(body)
                yield f"raft.{type(decode_message(message)).__name__}"
            else:
                yield channel.name.lower()
    except RemoteProtocolError:
        yield "part"
