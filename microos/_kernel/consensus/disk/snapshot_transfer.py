"""Transfers snapshots between nodes. A snapshot arrives complete and verified, or not at all.

    leader                                            follower
      SnapshotOffer(transfer, message, size, digest) ─▶
      SnapshotPiece(transfer, offset, data) ─▶ …      ◀─ SnapshotAck(transfer, bytes so far)
                                                      ◀─ SnapshotAck(transfer, size): verified

The pieces and the bytes in flight shrink on a slow link, so a snapshot never delays Raft's own
frames for long. A transfer that stalls or loses its connection resumes at the last acknowledged
byte, and the sender holds the data in memory, so newer snapshots don't affect it. A snapshot is
passed to the Raft core only after it has been fully received and its digest has been verified.
"""

from collections import deque
from collections.abc import Callable
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import xxh3
from microos._base.overload.window import TransferWindow
from microos._base.timing.clock import Clock
from microos._base.types import NodeId, RandomSource
from microos._kernel.net.wire import Channel
from microos._kernel.observability.statistics import QueueStatistics
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.snapshot import check_snapshot, decode_snapshot, read_snapshot_bytes
from microos.errors import RemoteProtocolError, StorageError
from microos.raft.entry import SnapshotMark
from microos.raft.messages import InstallSnapshot, check_mark
from microos.raft.restore import SNAPSHOT_WITH_UPLOAD_MAX

WINDOW_MAX = 512 * limits.KIB
"""The maximum number of bytes in flight."""

QUEUEING_DELAY = 0.4
"""Seconds of queueing delay at which the window shrinks, so that background transfers yield."""

RESEND_AFTER = 5.0
"""Seconds without progress before the unacknowledged pieces are sent again."""

PROGRESS_TIMEOUT = 60.0
"""Seconds without progress before a transfer is aborted. Raft then starts a new one."""

FAILED = -1
"""The size with which a follower reports that a transfer has failed."""

_Data = Annotated[bytes, msgspec.Meta(max_length=limits.SNAPSHOT_CHUNK)]


class SnapshotOffer(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Starts a snapshot transfer, aborting any transfer that is already in progress."""

    transfer: int
    message: InstallSnapshot
    size: Annotated[int, msgspec.Meta(ge=1, le=SNAPSHOT_WITH_UPLOAD_MAX)]
    digest: int


class SnapshotPiece(msgspec.Struct, frozen=True, array_like=True, tag=2):
    transfer: int
    offset: int
    data: _Data


class SnapshotAck(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Acknowledges the contiguous bytes received so far, or reports `FAILED`."""

    transfer: int
    size: int


_decode: Decoder[SnapshotOffer | SnapshotPiece | SnapshotAck] = Decoder(
    SnapshotOffer | SnapshotPiece | SnapshotAck
)


class ReceivedSnapshot(msgspec.Struct, frozen=True):
    """A snapshot that has been received in full and verified."""

    message: InstallSnapshot
    sender: NodeId
    chunks: tuple[bytes, ...]
    """The serialized state machines."""


class _IncomingTransfer(msgspec.Struct):
    offer: SnapshotOffer
    sender: NodeId
    data: bytearray = bytearray()


class _OutgoingTransfer:
    """The sender's position in one transfer."""

    def __init__(self, number: int, node_id: NodeId, data: bytes) -> None:
        self.number = number
        self.node_id = node_id
        self.data = data
        self.acknowledged = 0
        """The number of bytes that the follower has, or `FAILED`."""
        self.moved = ResettableEvent()
        self.rewind()

    def rewind(self) -> None:
        """Start over at the last acknowledged byte, with a new window."""
        self.sent = self.acknowledged
        self.window = TransferWindow(WINDOW_MAX, QUEUEING_DELAY)
        self.in_flight: deque[tuple[int, float]] = deque()
        """The end offset and the send time of each unacknowledged piece."""

    def adjust_window(self, previously_acknowledged: int, now: float) -> None:
        """Give the window the round trips of the pieces that have just been acknowledged."""
        while self.in_flight:
            end, sent_at = self.in_flight[0]
            if end > self.acknowledged:
                break
            self.in_flight.popleft()
            self.window.measure(sent_at, now)
        self.window.acknowledge(
            self.acknowledged - previously_acknowledged, self.sent - previously_acknowledged
        )


class SnapshotTransfers:
    """Sends and receives a node's snapshots.

    Args:
        is_leader: Returns whether a node is our current leader. Offers from other nodes are
            ignored.
        on_unreadable: Called if the snapshot that should be sent is damaged or can't be read.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        random: RandomSource,
        disk: Disk,
        send: Callable[[NodeId, Channel, bytes], bool],
        on_arrived: Callable[[ReceivedSnapshot], None],
        is_leader: Callable[[NodeId], bool] = lambda node: True,
        on_unreadable: Callable[[SnapshotMark, StorageError], None] = do_nothing,
    ) -> None:
        self._clock = clock
        self._random = random
        self._disk = disk
        self._send = send
        self._on_arrived = on_arrived
        self._is_leader = is_leader
        self._on_unreadable = on_unreadable
        self._incoming: _IncomingTransfer | None = None
        self._outgoing: dict[int, _OutgoingTransfer] = {}

    @property
    def received(self) -> int:
        """The number of bytes received in the transfer that is in progress."""
        return 0 if self._incoming is None else len(self._incoming.data)

    def queues(self) -> tuple[QueueStatistics, ...]:
        size = self.received
        return (
            QueueStatistics(
                "snapshots.incoming_bytes", size, SNAPSHOT_WITH_UPLOAD_MAX, "latest", 0
            ),
        )

    async def send(self, node_id: NodeId, message: InstallSnapshot) -> bool:
        """Send the snapshot that `message` refers to, and return whether it arrived intact."""
        try:
            data = await read_snapshot_bytes(self._disk, message.mark)
            check_snapshot(data, message.mark)
        except StorageError as error:
            self._on_unreadable(message.mark, error)
            return False
        transfer = self._random.randrange(1 << 62)
        outgoing = self._outgoing[transfer] = _OutgoingTransfer(transfer, node_id, data)
        try:
            offer = SnapshotOffer(transfer, message, len(data), xxh3(data))
            self._send(node_id, Channel.SNAPSHOT, encode(offer))
            return await self._stream(outgoing)
        finally:
            del self._outgoing[transfer]

    async def _stream(self, outgoing: _OutgoingTransfer) -> bool:
        """Send pieces until all are acknowledged, or return False if the transfer fails."""
        progressed_at = self._clock.now()
        while outgoing.acknowledged < len(outgoing.data):
            before = outgoing.acknowledged
            self._fill_window(outgoing)
            outgoing.moved.clear()
            with self._clock.timeout(RESEND_AFTER):
                await outgoing.moved.wait()
            now = self._clock.now()
            if outgoing.acknowledged > before:
                progressed_at = now
                outgoing.adjust_window(before, now)
            elif outgoing.acknowledged <= 0:
                return False  # The follower has reported a failure, or may have missed the offer.
            elif now >= progressed_at + PROGRESS_TIMEOUT:
                return False
            else:
                outgoing.rewind()
        return True

    def _fill_window(self, outgoing: _OutgoingTransfer) -> None:
        # After a rewind, the follower may turn out to have more than has been sent again.
        outgoing.sent = max(outgoing.sent, outgoing.acknowledged)
        limit = min(len(outgoing.data), outgoing.acknowledged + outgoing.window.size)
        piece_size = min(limits.SNAPSHOT_CHUNK, outgoing.window.size // 2)
        while outgoing.sent < limit:
            offset = outgoing.sent
            data = outgoing.data[offset : offset + piece_size]
            piece = SnapshotPiece(outgoing.number, offset, data)
            if not self._send(outgoing.node_id, Channel.SNAPSHOT, encode(piece)):
                return
            outgoing.sent += len(data)
            outgoing.in_flight.append((outgoing.sent, self._clock.now()))

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Handle a frame from the snapshot channel.

        Raises:
            RemoteProtocolError: If the frame violates the protocol.
        """
        message = _decode(body)
        match message:
            case SnapshotOffer() if self._is_leader(sender):
                check_mark(message.message)
                self._incoming = _IncomingTransfer(message, sender)
                self._drop_if_abandoned(self._incoming, size=None)
            case SnapshotAck(transfer, size):
                outgoing = self._outgoing.get(transfer)
                if outgoing is None:
                    return
                is_outdated = 0 <= size <= outgoing.acknowledged
                if not is_outdated:
                    outgoing.acknowledged = size
                    outgoing.moved.set()
            case SnapshotPiece():
                self._receive_piece(message, sender)

    def _drop_if_abandoned(self, incoming: _IncomingTransfer, size: int | None) -> None:
        """Discard a transfer that has stalled at `size` bytes, or else schedule another check."""
        if self._incoming is not incoming:
            return
        if len(incoming.data) == size:
            self._incoming = None
            return
        size = len(incoming.data)
        self._clock.call_at(
            self._clock.now() + PROGRESS_TIMEOUT,
            lambda: self._drop_if_abandoned(incoming, size),
        )

    def _receive_piece(self, piece: SnapshotPiece, sender: NodeId) -> None:
        """Pass a piece to its transfer, and tell the sender how much has arrived."""
        incoming = self._incoming
        if incoming and incoming.offer.transfer == piece.transfer and incoming.sender == sender:
            size = self._add_piece(incoming, piece)
        elif piece.offset == 0:
            return  # The offer was lost or ignored. The sender gives up after `RESEND_AFTER`.
        else:
            # The transfer is under way, but this node doesn't know it, for example because it has
            # restarted or changed leaders since the offer. The sender has to start over.
            size = FAILED
        self._send(sender, Channel.SNAPSHOT, encode(SnapshotAck(piece.transfer, size)))

    def _add_piece(self, incoming: _IncomingTransfer, piece: SnapshotPiece) -> int:
        """Append a piece if it is the next one, and deliver the snapshot if that completes it.

        Returns:
            The size for the `SnapshotAck`.
        """
        if piece.offset != len(incoming.data):
            # A piece or an acknowledgement was lost with its connection, so say where to resume.
            return len(incoming.data)

        if len(incoming.data) + len(piece.data) > incoming.offer.size:
            self._incoming = None
            raise RemoteProtocolError(
                f"the snapshot exceeds its announced size of {incoming.offer.size} bytes"
            )

        incoming.data += piece.data
        if len(incoming.data) < incoming.offer.size:
            return len(incoming.data)

        self._incoming = None
        is_valid = self._deliver_if_valid(incoming)
        return incoming.offer.size if is_valid else FAILED

    def _deliver_if_valid(self, incoming: _IncomingTransfer) -> bool:
        """Verify a complete snapshot and pass it on. Return False if it is corrupt."""
        data = bytes(incoming.data)
        incoming.data.clear()  # The timer of `_drop_if_abandoned` would keep this copy alive.
        if xxh3(data) != incoming.offer.digest:
            return False
        try:
            mark, chunks = decode_snapshot(data)
        except StorageError:
            return False
        if mark != incoming.offer.message.mark:
            return False
        self._on_arrived(ReceivedSnapshot(incoming.offer.message, incoming.sender, chunks))
        return True
