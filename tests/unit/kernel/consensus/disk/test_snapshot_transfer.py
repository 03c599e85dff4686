"""A snapshot is either transferred completely and verified, or discarded."""

import random
from collections.abc import Callable

import pytest
import trio
import trio.testing

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.encoding.hashing import xxh3
from microos._base.timing.clock import SystemClock
from microos._base.types import Index, NodeId, Term
from microos._kernel.consensus.disk.snapshot_transfer import (
    WINDOW_MAX,
    ReceivedSnapshot,
    SnapshotAck,
    SnapshotOffer,
    SnapshotPiece,
    SnapshotTransfers,
)
from microos._kernel.net.wire import BODY_MAX, Channel
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.snapshot import drop_others, encode_snapshot, write_snapshot
from microos.errors import RemoteProtocolError
from microos.raft.entry import Configuration, SnapshotMark
from microos.raft.messages import InstallSnapshot
from microos.raft.restore import SNAPSHOT_WITH_UPLOAD_MAX

LEADER, FOLLOWER = NodeId("a" * 32), NodeId("b" * 32)
MARK = SnapshotMark(Index(9), Term(2), Configuration(voters=(LEADER,)), 5)
MESSAGE = InstallSnapshot(Term(3), MARK)
STATE = tuple(bytes([n]) * limits.SNAPSHOT_CHUNK for n in range(30))


class Wire:
    """Two nodes and the frames between them; `lose` decides which frames are dropped."""

    def __init__(self) -> None:
        self.disk = MemoryDisk()
        self.arrived: list[ReceivedSnapshot] = []
        self.bodies: list[bytes] = []
        self.lose: Callable[[int, bytes], bool] = lambda number, body: False
        self.waiting: list[tuple[NodeId, bytes]] = []
        self.awake = trio.Event()
        self.leader = self._end(LEADER, FOLLOWER)
        self.follower = self._end(FOLLOWER, LEADER)

    def _end(self, me: NodeId, other: NodeId) -> SnapshotTransfers:
        def send(node_id: NodeId, channel: Channel, body: bytes) -> bool:
            assert (node_id, channel) == (other, Channel.SNAPSHOT)
            assert len(body) <= BODY_MAX[Channel.SNAPSHOT]
            self.bodies.append(body)
            if not self.lose(len(self.bodies), body):
                self.waiting.append((other, body))
                self.awake.set()
            return True

        return SnapshotTransfers(
            clock=SystemClock(),
            random=random.Random(1),
            disk=self.disk.attach() if me == LEADER else MemoryDisk().attach(),
            send=send,
            on_arrived=self.arrived.append,
        )

    async def run(self) -> None:
        while True:
            while self.waiting:
                to, body = self.waiting.pop(0)
                end, sender = (self.follower, LEADER) if to == FOLLOWER else (self.leader, FOLLOWER)
                end.receive(body, sender)
            self.awake = trio.Event()
            await self.awake.wait()

    async def transfer(self) -> bool:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.run)
            ok = await self.leader.send(FOLLOWER, MESSAGE)
            nursery.cancel_scope.cancel()
        return ok


async def wire_with_snapshot() -> Wire:
    wire = Wire()
    await write_snapshot(wire.leader._disk, MARK, STATE)
    return wire


async def test_a_snapshot_arrives_intact_with_a_bounded_window() -> None:
    wire = await wire_with_snapshot()

    assert await wire.transfer()

    assert wire.arrived == [ReceivedSnapshot(MESSAGE, LEADER, STATE)]
    # The window starts with two pieces, and grows no further than its limit.
    kinds = [body[1] for body in wire.bodies]
    assert kinds[:4] == [1, 2, 2, 3]
    under_way = [kinds[:n].count(2) - kinds[:n].count(3) for n in range(len(kinds))]
    assert max(under_way) == WINDOW_MAX // limits.SNAPSHOT_CHUNK
    (queue,) = wire.follower.queues()
    assert (queue.size, queue.bound) == (0, SNAPSHOT_WITH_UPLOAD_MAX)


async def test_only_the_leader_can_send_a_snapshot(
    autojump_clock: trio.testing.MockClock,
) -> None:
    wire = await wire_with_snapshot()
    wire.follower._is_leader = lambda node: node != LEADER

    assert not await wire.transfer()
    assert wire.arrived == []


@pytest.mark.parametrize("lost", range(1, 12))
async def test_a_transfer_survives_any_lost_frame_after_its_first_piece(
    lost: int, autojump_clock: trio.testing.MockClock
) -> None:
    wire = await wire_with_snapshot()
    wire.lose = lambda number, body: number == lost
    ok = await wire.transfer()
    assert ok == bool(wire.arrived) == (lost > 2)
    wire.arrived.clear()
    wire.lose = lambda number, body: False

    assert await wire.transfer()
    assert wire.arrived == [ReceivedSnapshot(MESSAGE, LEADER, STATE)]


async def test_a_transfer_resumes_after_an_outage_and_outlives_its_file(
    autojump_clock: trio.testing.MockClock,
) -> None:
    wire = await wire_with_snapshot()
    wire.lose = lambda number, body: number > 40 and trio.current_time() < 30.0

    async def take_newer_snapshot() -> None:
        await trio.sleep(1.0)
        await drop_others(wire.leader._disk, None)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_newer_snapshot)
        assert await wire.transfer()

    assert wire.arrived == [ReceivedSnapshot(MESSAGE, LEADER, STATE)]
    assert sum(map(len, wire.bodies)) < sum(map(len, STATE)) + 2 * WINDOW_MAX


async def test_a_snapshot_that_does_not_match_its_digest_or_mark_is_rejected() -> None:
    wire = await wire_with_snapshot()
    data = encode_snapshot(MARK, (b"state",))
    other = InstallSnapshot(Term(3), SnapshotMark(Index(10), Term(2), MARK.configuration, 5))
    for offer in (
        SnapshotOffer(1, MESSAGE, len(data), xxh3(data) ^ 1),
        SnapshotOffer(2, other, len(data), xxh3(data)),
        SnapshotOffer(3, MESSAGE, 4, xxh3(b"junk")),
    ):
        wire.follower.receive(encode(offer), LEADER)
        body = data if offer.size == len(data) else b"junk"
        wire.follower.receive(encode(SnapshotPiece(offer.transfer, 0, body)), LEADER)
        assert wire.waiting.pop()[1] == encode(SnapshotAck(offer.transfer, -1))

    assert wire.arrived == []
    # The sender learns that its transfer is unknown, or where to resume it.
    wire.follower.receive(encode(SnapshotPiece(9, 1, b"x")), LEADER)
    wire.follower.receive(encode(SnapshotOffer(4, MESSAGE, len(data), xxh3(data))), LEADER)
    wire.follower.receive(encode(SnapshotPiece(4, 1, b"x")), LEADER)
    assert [body for _, body in wire.waiting] == [
        encode(SnapshotAck(9, -1)),
        encode(SnapshotAck(4, 0)),
    ]


async def test_more_bytes_than_offered_are_a_protocol_error() -> None:
    wire = await wire_with_snapshot()
    wire.follower.receive(encode(SnapshotOffer(1, MESSAGE, 4, 0)), LEADER)

    with pytest.raises(RemoteProtocolError, match="exceeds its announced size of 4 bytes"):
        wire.follower.receive(encode(SnapshotPiece(1, 0, b"12345")), LEADER)
    with pytest.raises(RemoteProtocolError):
        wire.follower.receive(
            encode(SnapshotOffer(1, MESSAGE, SNAPSHOT_WITH_UPLOAD_MAX + 1, 0)), LEADER
        )
    with pytest.raises(RemoteProtocolError):
        wire.follower.receive(b"\xff", LEADER)


async def test_a_missing_snapshot_is_not_sent() -> None:
    wire = Wire()

    assert not await wire.leader.send(FOLLOWER, MESSAGE)

    assert wire.bodies == []
