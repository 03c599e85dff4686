"""Carries out the gossip core's effects: sends datagrams and frames, dials, and reports events.

Datagrams are encrypted if the node has a keyring, and otherwise carry a proof of its user. Forged
and replayed datagrams (`replay_guard.py`) are dropped and counted, and the drops are reported at
most once a minute per source.

Sending never blocks: a datagram that can't be sent immediately is dropped, as is a frame that can't
be queued. `turn` is therefore synchronous, and is called after every input. Only dials and writes
to the member file can block, and they run in their own tasks.

    socket ─▶ up to 64 datagrams ─▶ receive ┐
    links  ─▶ frame, LinkLost ─────▶ receive├─ turn ─▶ datagrams, frames, dials, events
    alarm  ─▶ wake ─────────────────────────┘

The simulator's `cores` layer runs this class on its event heap
(`tests/support/simulator/gossip_driver.py`).
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import inf

import trio
from msgspec.structs import replace

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode
from microos._base.security.keyring import DecryptionError, Keyring
from microos._base.security.user_credential import PROOF_SIZE, UserCredential
from microos._base.timing.alarm import Alarm
from microos._base.types import Address, BootId, NodeId
from microos._kernel.local.runtime import Runtime
from microos._kernel.membership.address_book import AddressBook
from microos._kernel.membership.replay_guard import ReplayGuard
from microos._kernel.net.links import LinkManager
from microos._kernel.net.network import UdpSocket
from microos._kernel.net.wire import (
    Channel,
    Datagram,
    WrongClusterError,
    has_other_version,
    pack_datagram,
    unpack_datagram,
)
from microos._kernel.observability.statistics import QueueStatistics
from microos._kernel.storage.files import write_small
from microos.errors import RemoteProtocolError, StorageError
from microos.gossip.core import Gossip
from microos.gossip.effects import DialRequest
from microos.gossip.members import GossipMember, MemberFile
from microos.gossip.messages import (
    STATE_KINDS,
    DialCompleted,
    GossipSender,
    LinkClosed,
    decode_datagram,
    decode_link,
)

MEMBER_FILE_INTERVAL = 10.0
"""The minimum number of seconds between writes of the member file."""

CREDENTIAL_INTERVAL = 1.0
"""The minimum number of seconds between reads of the user credential that datagrams can cause."""

ECHO_PREFIX = b"\xc1echo"
"""Starts the payload of a UDP echo. No MessagePack value starts with this byte."""

MANY_MEMBERS = 500
CHANGE_INTERVAL = 0.25
"""Seconds between change notifications when there are more than `MANY_MEMBERS` live members.

Each notification costs up to 20 ms, and a faulty member could announce thousands of fake members
that then fail one at a time.
"""


@dataclass(eq=False, repr=False, kw_only=True)
class GossipDriver:
    """Runs a node's gossip core. Read `core` freely, but mutate it only through `update`."""

    runtime: Runtime
    core: Gossip
    boot: BootId
    label: int
    udp: UdpSocket
    links: LinkManager
    address_book: AddressBook
    keyring: Keyring | None = None
    user_credential: UserCredential | None = None
    on_diagnostic: Callable[[object], None]
    on_error: Callable[[str, Exception], None]

    def __post_init__(self) -> None:
        self._clock = self.runtime.clock
        self._replay_guard = ReplayGuard(self.boot, self.runtime.entropy)
        self._on_change: list[Callable[[], None]] = []
        self._on_echo: list[Callable[[bytes, Address], None]] = []

        self._datagram_counter = 0
        """The number of the last datagram sent, by which receivers detect replays."""
        self._next_credential_read = -inf
        """The earliest time at which a datagram may cause the user credential to be reread."""

        self.members: tuple[GossipMember, ...] = self.core.members()
        """An immutable snapshot of every known member, as of the last turn."""
        self._throttled_until = -inf
        """In a large cluster, the earliest time at which the next change may be published."""
        self._is_publish_scheduled = False
        """Whether a change is waiting for `_throttled_until`."""

        self._unsaved_file: MemberFile | None = None
        """The latest member file that has yet to be written."""
        self._has_unsaved_file = ResettableEvent()

        self._nursery: trio.Nursery | None = None
        """None unless `run` is active."""
        self._alarm = Alarm(self.runtime.clock, lambda: self.core.deadline, self.turn)

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever anything but a health score has changed in `members`."""
        self._on_change.append(callback)

    def on_echo(self, callback: Callable[[bytes, Address], None]) -> None:
        """Call `callback` with the payload and the source of each UDP echo."""
        self._on_echo.append(callback)

    def queues(self) -> tuple[QueueStatistics, ...]:
        bound = len(self.members) * (1 + STATE_KINDS)
        return (QueueStatistics("gossip.updates", self.core.queued, bound, "latest", 0),)

    async def run(self) -> None:
        """Persist the incarnation number, then gossip until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                effects = self.core.take()
                if effects.persist is not None:
                    await self._write(effects.persist)
                nursery.start_soon(self._save_member_file)
                nursery.start_soon(self._alarm.run)
                nursery.start_soon(self._listen)
                self.turn()
                await trio.Event().wait()
            finally:
                # Timers in other components may still call `update`. Forget the nursery before it
                # closes, or a dial that is due just then would raise a `RuntimeError`.
                self._nursery = None

    async def _listen(self) -> None:
        while True:
            for data, source in await self.udp.receive():
                try:
                    self._receive_datagram(data, source)
                except Exception as error:
                    self.on_error("gossip", error)
            self.turn()

    def _receive_datagram(self, data: bytes, source: Address) -> None:
        """Authenticate a datagram, and handle it unless it may be a replay."""
        try:
            packet = unpack_datagram(data, self.label, self.keyring)
            if self.user_credential is not None:
                packet = self._verify_user(self.user_credential, packet, source)
        except WrongClusterError:
            self._drop(source, "wrong_cluster")
            return
        except DecryptionError as error:
            self._drop(source, error.reason)
            return
        except RemoteProtocolError:
            self._drop(source, "wrong_version" if has_other_version(data) else "foreign")
            return

        if self.keyring is None and self.user_credential is None:
            # Only simulated nodes have neither. Without authentication, replays can't be detected.
            self._handle_authenticated(packet, source)
            return

        # The guard holds a new sender's packets back until it has responded to a challenge, so one
        # datagram can release none or several.
        verdict = self._replay_guard.receive(packet, source)
        if verdict.is_replay:
            self._drop(source, "replayed")
        if verdict.contact:
            # The guard has a reply of its own to send, such as a challenge.
            self.send_datagram(verdict.contact, source, is_contact=True)
        for accepted, accepted_from in verdict.accepted:
            self._handle_authenticated(accepted, accepted_from)

    def _verify_user(
        self, credential: UserCredential, packet: Datagram, source: Address
    ) -> Datagram:
        """Return a packet without its proof, or raise `DecryptionError` if that is invalid."""
        proof = packet.payload[:PROOF_SIZE]
        packet = replace(packet, payload=packet.payload[PROOF_SIZE:])
        message = ("datagram", source, self.udp.address, packet)
        if credential.verify(proof, *message):
            return packet
        # The sender may have started after our keys were deleted, and have generated new ones.
        if self._clock.now() >= self._next_credential_read:
            self._next_credential_read = self._clock.now() + CREDENTIAL_INTERVAL
            credential.refresh()
            if credential.verify(proof, *message):
                return packet
        raise DecryptionError("the sender belongs to another user", reason="other_user")

    def _handle_authenticated(self, packet: Datagram, source: Address) -> None:
        """Handle a packet that has passed authentication."""
        if packet.payload.startswith(ECHO_PREFIX):
            for callback in self._on_echo:
                callback(packet.payload, source)
            return
        try:
            messages, skipped = decode_datagram(packet.payload)
        except RemoteProtocolError:
            self._drop(source, "foreign")
            return
        self.runtime.counters["datagrams.skipped_messages"] += skipped
        sender = GossipSender(packet.sender, source, None)
        self.core.receive_batch(messages, sender, self._clock.now())

    def send_datagram(self, payload: bytes, to: Address, *, is_contact: bool = False) -> None:
        self._datagram_counter += 1
        if self.user_credential is not None:
            plain = Datagram(self.boot, self._datagram_counter, payload, is_contact)
            payload = self.user_credential.prove("datagram", self.udp.address, to, plain) + payload
        packet = pack_datagram(
            self.label,
            self.boot,
            self._datagram_counter,
            payload,
            self.keyring,
            is_contact=is_contact,
        )
        self.udp.send(packet, to)

    def _drop(self, source: Address, what: str) -> None:
        self.runtime.counters[f"datagrams.{what}"] += 1
        self.links.reports.foreign(source, what)

    def receive(self, body: bytes, node_id: NodeId, boot: BootId, address: Address) -> None:
        """Handle a gossip frame from a link.

        Raises:
            RemoteProtocolError: If the frame violates the protocol.
        """
        message = decode_link(body)
        self.core.receive(message, GossipSender(boot, address, node_id), self._clock.now())
        self.turn()

    def link_lost(self, node_id: NodeId, boot: BootId, clean: bool) -> None:
        address = self.address_book.address_of(node_id) or Address("", 0)
        lost = LinkClosed(node_id, boot, clean)
        self.core.receive(lost, GossipSender(boot, address, node_id), self._clock.now())
        self.turn()

    def update(self, request: Callable[[Gossip, float], None]) -> None:
        """Apply an operation such as `join` to the core, and carry out its effects."""
        request(self.core, self._clock.now())
        self.turn()

    def turn(self) -> None:
        """Wake the core and carry out its effects."""
        if self._nursery is None:
            return  # Effects are buffered until the driver starts.

        self.core.wake(self._clock.now())
        effects = self.core.take()
        self._alarm.moved()  # The core's deadline may have changed.

        # Writing can block, so leave it to `_save_member_file`. Only the latest version matters.
        if effects.persist is not None:
            self._unsaved_file = effects.persist
            self._has_unsaved_file.set()

        # Publish before sending and reporting, which rely on the new members and their addresses.
        self._publish_if_changed()
        for address, payload in effects.datagrams:
            self.send_datagram(payload, address)
        for node_id, message in effects.streams:
            self.links.send(node_id, Channel.GOSSIP, encode(message))
        for dial in effects.dials:
            self._nursery.start_soon(self._dial, dial)
        for node_id in effects.overdue:
            self.links.check_alive(node_id)
        for diagnostic in effects.diagnostics:
            self.on_diagnostic(diagnostic)

    def flush(self) -> None:
        """Publish any membership change now, despite the throttle."""
        members = self.core.members()
        if self._is_publish_scheduled and members is not self.members:
            self._publish(members)

    def _publish_if_changed(self) -> None:
        """Publish any membership change, subject to throttling."""
        if self._is_publish_scheduled:
            return
        members = self.core.members()  # This is the same tuple until something changes.
        if members is self.members:
            return

        if self.core.live_count <= MANY_MEMBERS:
            self._publish(members)
            return

        # In a large cluster, each notification is expensive, so changes have to share one.
        now = self._clock.now()
        if now >= self._throttled_until:
            self._throttled_until = now + CHANGE_INTERVAL
            self._publish(members)
        else:
            self._is_publish_scheduled = True
            self._clock.call_at(self._throttled_until, self._publish_later)

    def _forget_senders_except(self, members: Iterable[GossipMember]) -> None:
        """Drop the ciphers and replay windows of the processes that have just left the table."""
        gone = {member.boot for member in self.members} - {member.boot for member in members}
        for boot in sorted(gone):
            self._replay_guard.forget(boot)
            if self.keyring is not None:
                self.keyring.forget(boot)

    def _publish(self, members: tuple[GossipMember, ...]) -> None:
        """Replace `members`, and notify the listeners."""
        # Health scores fluctuate when the CPU is scarce, and notifying would make it scarcer.
        is_news = not _equal_but_for_scores(self.members, members)
        self._forget_senders_except(members)
        self.members = members
        if is_news:
            self.address_book.replace(self.members)
            for callback in self._on_change:
                callback()

    def _publish_later(self) -> None:
        self._is_publish_scheduled = False
        self.turn()

    async def _dial(self, dial: DialRequest) -> None:
        result = await self.links.dial(dial.address, dial.node_id, dial.timeout)
        completed = DialCompleted(dial.address, result.node_id, result.boot, result.outcome)
        sender = GossipSender(result.boot or BootId(0), dial.address, result.node_id)
        self.core.receive(completed, sender, self._clock.now())
        self.turn()

    async def _save_member_file(self) -> None:
        while True:
            while self._unsaved_file is None:
                self._has_unsaved_file.clear()
                await self._has_unsaved_file.wait()
            member_file = self._unsaved_file
            self._unsaved_file = None
            await self._write(member_file)
            await self._clock.sleep(MEMBER_FILE_INTERVAL)

    async def _write(self, remembered: MemberFile) -> None:
        """Write the member file. This is best effort, because the node can run without it."""
        try:
            await write_small(self.runtime.disk, "members", encode(remembered))
        except StorageError, OSError:
            self.runtime.counters["members.not_written"] += 1


def _equal_but_for_scores(old: Sequence[GossipMember], new: Sequence[GossipMember]) -> bool:
    return len(old) == len(new) and all(
        before is after or replace(before, score=after.score) == after
        for before, after in zip(old, new, strict=True)
    )
