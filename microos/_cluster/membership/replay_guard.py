"""Drops sealed datagrams that an attacker has recorded and sends again.

A window of counters detects a replay, once the receiver knows the sender's counter. A node
that has just started does not know it. So it accepts packets of a sender only after the
sender has answered a challenge of this start. The counter of the answer begins the window.
Packets that the sender sent shortly before wait for the answer.

    a                                b
      Ping ─────────────────────────▶   a is unknown: keep the Ping
           ◀───────────────────────── challenge 17
      answer 17, challenge 23 ──────▶   a is alive: accept the Ping
           ◀───────────────────────── Ack, answer 23

A contact is a sealed datagram with the flag `wire.FLAG_CONTACT`. Its payload is 24 bytes:
the receiver's boot id, answer, challenge; 0 stands for none. A recorded answer belongs to a
challenge of another start. Every challenge is answered, because an answer reveals nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence

import msgspec

from microos._base.types import Address, BootId
from microos._net.wire import Datagram
from microos._security.keyring import ReplayWindows

CHALLENGES_MAX = 64
"""Senders that have not answered yet; the one that has waited longest is dropped first."""

BUFFERED_MAX = 4
"""Packets of one sender that wait for its answer."""

RECENT = 32
"""Packets sent more than this many before the answer count as replays."""

_CONTACT = struct.Struct("!QQQ")
_NUMBER = struct.Struct("!Q")

Packet = tuple[Datagram, Address]


class PendingChallenge(msgspec.Struct):
    """A sender that has not answered its challenge yet."""

    challenge: int
    packets: dict[int, Packet]
    """By counter."""


class PacketVerdict(msgspec.Struct, frozen=True):
    """The decision about one packet."""

    accepted: Sequence[Packet] = ()
    """Packets to process now, in order of their counters."""
    contact: bytes = b""
    """Payload of a contact to send back; empty for none."""
    is_replay: bool = False


class ReplayGuard:
    """The senders that have answered a challenge of this start, and their counters.

    Args:
        me: Boot id of this node.
        entropy: Returns n random bytes.
    """

    def __init__(self, me: BootId, entropy: Callable[[int], bytes]) -> None:
        self._me = me
        self._entropy = entropy
        self._replays = ReplayWindows()
        self._waiting: dict[BootId, PendingChallenge] = {}

    def receive(self, packet: Datagram, source: Address) -> PacketVerdict:
        """Decide about one authentic packet."""
        known = self._replays.knows(packet.sender)
        if packet.sender == self._me or (
            known and not self._replays.is_new(packet.sender, packet.counter)
        ):
            return PacketVerdict(is_replay=True)
        if packet.is_contact:
            return self._contact(packet)
        if known:
            return PacketVerdict(((packet, source),))
        waiting = self._challenge(packet.sender)
        if len(waiting.packets) < BUFFERED_MAX:
            waiting.packets[packet.counter] = (packet, source)
        return PacketVerdict(contact=_CONTACT.pack(packet.sender, 0, waiting.challenge))

    def _contact(self, packet: Datagram) -> PacketVerdict:
        if len(packet.payload) != _CONTACT.size:
            return PacketVerdict()
        receiver, answer, challenge = _CONTACT.unpack(packet.payload)
        if receiver != self._me:
            return PacketVerdict()
        accepted = self._accept(packet, answer)
        if not challenge:
            return PacketVerdict(accepted)
        # Answer and challenge in one packet, so that both know each other after three packets.
        known = self._replays.knows(packet.sender)
        ours = 0 if known else self._challenge(packet.sender).challenge
        return PacketVerdict(accepted, _CONTACT.pack(packet.sender, challenge, ours))

    def _accept(self, packet: Datagram, answer: int) -> Sequence[Packet]:
        """Accept the sender if the answer is right; return its packets that waited for that."""
        waiting = self._waiting.get(packet.sender)
        if waiting is None or answer != waiting.challenge:
            return ()
        del self._waiting[packet.sender]
        self._replays.begin(packet.sender, packet.counter, RECENT)
        kept = sorted(waiting.packets.items())
        return tuple(
            kept_packet for n, kept_packet in kept if self._replays.is_new(packet.sender, n)
        )

    def _challenge(self, sender: BootId) -> PendingChallenge:
        waiting = self._waiting.get(sender)
        if waiting is None:
            if len(self._waiting) >= CHALLENGES_MAX:
                del self._waiting[next(iter(self._waiting))]
            (number,) = _NUMBER.unpack(self._entropy(_NUMBER.size))
            waiting = self._waiting[sender] = PendingChallenge(number | 1, {})
        return waiting

    def check(self) -> None:
        """Assert all invariants."""
        self._replays.check()
        assert len(self._waiting) <= CHALLENGES_MAX
        for sender, waiting in self._waiting.items():
            assert len(waiting.packets) <= BUFFERED_MAX
            assert not self._replays.knows(sender)
