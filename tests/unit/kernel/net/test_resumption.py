"""Links that a middlebox silently drops, and links that only look dropped."""

import random

import pytest
import trio
from trio.testing import MockClock

from microos._base import limits
from microos._kernel.net.handshake import HandshakeConnection, ResumeRequest
from microos._kernel.net.resumption import (
    KEEPALIVE_WAIT,
    OFFSET_SIZE,
    ConnectionWatchdog,
    ReplayBuffer,
)
from microos._kernel.net.wire import Channel
from tests.support.log_events import is_logged
from tests.unit.kernel.net.nodes import Node, Simulation, until


async def linked(sim: Simulation) -> tuple[Node, Node]:
    a, b = await sim.node("a", 1), await sim.node("b", 2)
    await a.links.dial(b.address, b.node, 1.0)
    await until(lambda: bool(b.ups))
    return a, b


@pytest.mark.guarantee("calls", "Dropped connections")
@pytest.mark.parametrize("unable_to_dial", [("a", "b"), ("b", "a"), ("", "")])
@pytest.mark.seeds(2)
async def test_every_frame_arrives_once_and_in_order_however_often_the_link_is_dropped(
    sim: Simulation, autojump_clock: MockClock, unable_to_dial: tuple[str, str], seed: int
) -> None:
    chance = random.Random(seed)
    a, b = await linked(sim)
    sim.network.rejected.add(unable_to_dial)
    sent = []

    for _ in range(6):
        for sender, receiver in chance.sample([("a", "b"), ("b", "a")], chance.choice((1, 1, 2))):
            sim.network.drop_connections(sender, receiver, acknowledged=chance.random() < 0.5)
        for _ in range(8):
            sent.append(chance.randbytes(chance.choice((1, 100, 70_000))))
            assert a.links.send(b.node, Channel.SESSION, sent[-1])
            assert b.links.send(a.node, Channel.SESSION, sent[-1])
            await trio.sleep(chance.random() / 10)
    await trio.sleep(3.0)

    assert a.bodies == b.bodies == sent
    assert a.losses == b.losses == []
    assert a.count("replaced") == b.count("replaced") >= 3
    assert [len(node.network.streams) for node in (a, b)] == [1, 1]  # type: ignore[attr-defined]


@pytest.mark.parametrize("direction", ["ab", "ba"])
async def test_an_idle_link_is_replaced_even_if_only_one_direction_is_dropped(
    sim: Simulation, autojump_clock: MockClock, direction: str
) -> None:
    a, b = await linked(sim)
    sim.network.rejected.add(("b", "a"))

    sim.network.drop_connections(direction[0], direction[1], acknowledged=True)
    await trio.sleep(30.0)

    assert a.count("replaced") == 1
    assert a.losses == b.losses == []


@pytest.mark.parametrize("lost_commits", [1, 2])
async def test_a_replacement_that_is_dropped_before_its_commit_arrives_is_replaced_in_turn(
    sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, lost_commits: int
) -> None:
    a, b = await linked(sim)
    sim.network.rejected.add(("b", "a"))
    accept = ConnectionWatchdog.accept

    async def drop_and_accept(
        watchdog: ConnectionWatchdog, new: HandshakeConnection, request: ResumeRequest
    ) -> bytes | None:
        if request.generation < lost_commits:
            sim.network.drop_connections("a", "b", acknowledged=True)
        return await accept(watchdog, new, request)

    monkeypatch.setattr(ConnectionWatchdog, "accept", drop_and_accept)

    sim.network.drop_connections("a", "b", acknowledged=True)
    a.send(b, b"first")
    b.send(a, b"second")
    await trio.sleep(KEEPALIVE_WAIT)

    assert (b.bodies, a.bodies) == ([b"first"], [b"second"])
    assert (a.count("replaced"), b.count("replaced")) == (lost_commits + 1, 1)
    assert a.losses == b.losses == []


async def test_a_link_survives_an_acknowledgment_that_overtakes_the_request_to_replace_it(
    sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens when a pause ends, because both connections then carry on together."""
    a, b = await linked(sim)
    sim.network.rejected.add(("b", "a"))
    [link] = a.open_links
    receive_some = link.stream.receive_some
    accept = ConnectionWatchdog.accept
    request_arrived = trio.Event()

    async def receive_late(size: int) -> bytes:
        await request_arrived.wait()
        return await receive_some(size)

    async def accept_late(
        watchdog: ConnectionWatchdog, new: HandshakeConnection, request: ResumeRequest
    ) -> bytes | None:
        request_arrived.set()
        await until(lambda: watchdog.connection.replay.acknowledged > request.received)
        return await accept(watchdog, new, request)

    monkeypatch.setattr(link.stream, "receive_some", receive_late)
    monkeypatch.setattr(ConnectionWatchdog, "accept", accept_late)
    b.send(a, b"ends the read that is under way")
    await until(lambda: bool(a.bodies))

    assert a.links.send(b.node, Channel.SESSION, b"ping")
    assert b.links.send(a.node, Channel.SESSION, b"pong")
    await trio.sleep(KEEPALIVE_WAIT)

    assert request_arrived.is_set()
    assert (b.bodies[-1], a.bodies[-1]) == (b"ping", b"pong")
    assert a.losses == b.losses == []


@pytest.mark.slow
async def test_a_silent_link_stays_open_while_the_host_acknowledges_its_data(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await linked(sim)
    for pair in (("a", "b"), ("b", "a")):
        sim.network.rejected.add(pair)
        sim.network.drop_connections(*pair, acknowledged=True)

    a.send(b, b"late")
    await trio.sleep(60.0)

    assert b.bodies == []
    assert a.losses == b.losses == []
    sim.network.rejected.clear()
    await until(lambda: b.bodies == [b"late"], timeout=3 * KEEPALIVE_WAIT)


@pytest.mark.slow
async def test_a_slow_link_with_a_full_send_queue_is_not_replaced(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await linked(sim)
    [link] = b.open_links
    receive_some = link.stream.receive_some

    async def receive_slowly(size: int) -> bytes:
        await trio.sleep(0.05)
        return await receive_some(4096)

    link.stream.receive_some = receive_slowly  # type: ignore[method-assign, assignment]
    a.links.send(b.node, Channel.SESSION, bytes(500_000))
    await trio.sleep(0.01)
    a.links.send(b.node, Channel.SESSION, b"last")
    await until(lambda: len(b.bodies) == 2, timeout=20.0)

    assert a.count("replacements_dialed") > 0
    assert a.count("replaced") == 0


@pytest.mark.parametrize("direction", ["ab", "ba"])
async def test_an_mtu_black_hole_is_reported_and_does_not_block_later_frames(
    sim: Simulation, autojump_clock: MockClock, direction: str
) -> None:
    a, b = await linked(sim)
    sender, receiver = (a, b) if direction == "ab" else (b, a)
    sim.network.rejected.add(("b", "a"))
    sim.network.mtus[direction[0], direction[1]] = 4000

    sender.send(receiver, bytes(10_000))
    a.send(b)
    with trio.fail_after(14.0):
        while not (a.losses and b.losses):  # noqa: ASYNC110 - virtual time
            await trio.sleep(0.5)

    for node in (a, b):
        assert any(is_logged(each, "links.connection_stalled") for each in node.diagnostics)
    a.send(b, b"small")
    await until(lambda: b"small" in b.bodies)


@pytest.mark.guarantee("calls", "Dropped connections")
async def test_a_link_that_has_discarded_unacknowledged_output_is_closed_instead_of_resumed(
    sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REPLAY_BYTES", 10_000)
    a, b = await linked(sim)
    sim.network.drop_connections("a", "b", acknowledged=True)

    for _ in range(30):
        a.send(b, bytes(1000))
        await trio.sleep(0.001)
    [link] = a.open_links
    assert link.replay.sent - link.replay.start <= 10_000
    await until(lambda: bool(a.losses))

    assert b.bodies == []


@pytest.mark.guarantee("calls", "Dropped connections")
def test_a_peer_that_never_acknowledges_pins_a_bounded_amount_of_memory() -> None:
    replay, data = ReplayBuffer(1, 0, 0.0), bytes(limits.MIB)

    for _ in range(40):
        replay.record(data)
        assert replay.sent - replay.start <= limits.REPLAY_BYTES


@pytest.mark.parametrize("read_size", [1, 3, 100])
def test_bytes_that_arrived_late_on_the_old_stream_are_not_delivered_again(read_size: int) -> None:
    replay = ReplayBuffer(id=1, received=7, now=0.0)
    stream = (2).to_bytes(OFFSET_SIZE) + b"23456789"
    replay.is_switching, delivered = True, b""
    for start in range(0, len(stream), read_size):
        data = stream[start : start + read_size]
        data = replay.skip_replayed(data) if replay.is_switching else data
        replay.received += len(data)
        delivered += data
    assert delivered == b"789"
