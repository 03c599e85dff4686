"""Protects authenticated datagrams against replay attacks.

A sliding window detects replays once the receiver knows the sender's current packet counter, but a
freshly started node has no such state. The receiver therefore accepts a sender's packets only after
the sender has responded to a fresh challenge, and initializes the window from the packet counter of
that response. Packets that arrive during the handshake are buffered until it completes.

    a                                   b
      Ping ───────────────────────────▶   a is unknown: buffer the Ping
           ◀─────────────────────────── challenge 17
      response 17, challenge 23 ──────▶   a is alive: accept the Ping
           ◀─────────────────────────── Ack, response 23

The exchange uses *contacts*, which are datagrams flagged with `wire.FLAG_CONTACT`. Their
24-byte payload holds the receiver's boot ID, a response and a challenge, with 0 meaning none.
Replaying a recorded response has no effect, because it matches only a challenge issued by an
earlier process. A node responds to every challenge, since the response reveals no secrets.
"""

import struct
from collections.abc import Callable, Sequence

import msgspec

from microos._base.security.keyring import ReplayWindows
from microos._base.types import Address, BootId
from microos._kernel.net.wire import Datagram

CHALLENGES_MAX = 64
"""The maximum number of outstanding challenges. The oldest is evicted first."""

BUFFERED_MAX = 4
"""The maximum number of packets buffered per sender while its challenge is outstanding."""

REORDER_WINDOW = 32
"""Packets whose counter trails the challenge response's by more than this count as replays."""

_CONTACT = struct.Struct("!QQQ")
_NUMBER = struct.Struct("!Q")

Packet = tuple[Datagram, Address]


class PendingChallenge(msgspec.Struct):
    """A challenge that the sender hasn't responded to yet."""

    challenge: int
    packets: dict[int, Packet]
    """The buffered packets, keyed by counter."""


class PacketVerdict(msgspec.Struct, frozen=True):
    """What to do after receiving a packet."""

    accepted: Sequence[Packet] = ()
    """The packets to process now, in counter order."""
    contact: bytes = b""
    """The payload of a contact datagram to reply with, or empty if no reply is needed."""
    is_replay: bool = False


class ReplayGuard:
    """Tracks the challenge and the replay window of each sender.

    Args:
        me: This node's boot ID.
        entropy: Returns `n` random bytes.
    """

    def __init__(self, me: BootId, entropy: Callable[[int], bytes]) -> None:
        self._me = me
        self._entropy = entropy
        self._replays = ReplayWindows()
        self._waiting: dict[BootId, PendingChallenge] = {}

    def receive(self, packet: Datagram, source: Address) -> PacketVerdict:
        """Decide what to do with an authenticated packet."""
        if packet.sender == self._me:  # Someone has reflected one of our own packets.
            return PacketVerdict(is_replay=True)
        is_verified = self._replays.knows(packet.sender)
        if is_verified and not self._replays.is_new(packet.sender, packet.counter):
            return PacketVerdict(is_replay=True)
        if packet.is_contact:
            return self._contact(packet)
        if is_verified:
            return PacketVerdict(accepted=((packet, source),))
        waiting = self._challenge(packet.sender)
        if len(waiting.packets) < BUFFERED_MAX:
            waiting.packets[packet.counter] = (packet, source)
        return PacketVerdict(contact=_CONTACT.pack(packet.sender, 0, waiting.challenge))

    def forget(self, sender: BootId) -> None:
        """Drop the state of a process that is gone.

        This doesn't let its packets be replayed. They are challenged again, and only the process
        itself can respond.
        """
        self._replays.forget(sender)
        self._waiting.pop(sender, None)

    def _contact(self, packet: Datagram) -> PacketVerdict:
        if len(packet.payload) != _CONTACT.size:
            return PacketVerdict()
        receiver, response, challenge = _CONTACT.unpack(packet.payload)
        if receiver != self._me:
            return PacketVerdict()
        accepted = self._accept(packet, response)
        if not challenge:
            return PacketVerdict(accepted)
        # Piggyback our own challenge on the response, so that the handshake completes in three
        # packets.
        is_verified = self._replays.knows(packet.sender)
        ours = 0 if is_verified else self._challenge(packet.sender).challenge
        return PacketVerdict(accepted, _CONTACT.pack(packet.sender, challenge, ours))

    def _accept(self, packet: Datagram, response: int) -> Sequence[Packet]:
        """Accept the sender if its response is correct, and return its buffered packets."""
        waiting = self._waiting.get(packet.sender)
        if waiting is None or response != waiting.challenge:
            return ()
        del self._waiting[packet.sender]
        self._replays.begin(packet.sender, packet.counter, REORDER_WINDOW)
        accepted = []
        for counter, buffered in sorted(waiting.packets.items()):
            if self._replays.is_new(packet.sender, counter):
                accepted.append(buffered)
        return tuple(accepted)

    def _challenge(self, sender: BootId) -> PendingChallenge:
        waiting = self._waiting.get(sender)
        if waiting is None:
            if len(self._waiting) >= CHALLENGES_MAX:
                del self._waiting[next(iter(self._waiting))]
            (number,) = _NUMBER.unpack(self._entropy(_NUMBER.size))
            waiting = PendingChallenge(number | 1, {})  # 0 would mean no challenge.
            self._waiting[sender] = waiting
        return waiting

    def check(self) -> None:
        """Assert all invariants."""
        self._replays.check()
        assert len(self._waiting) <= CHALLENGES_MAX
        for sender, waiting in self._waiting.items():
            assert len(waiting.packets) <= BUFFERED_MAX
            assert not self._replays.knows(sender)
