"""Duplicate connections between two nodes. The test scripts one side, frame by frame."""

import pytest
import trio
from trio.testing import MockClock

from microos._base.encoding.hashing import label_hash
from microos._base.types import Address, BootId, NodeId
from microos._kernel.net import wire
from microos._kernel.net.diagnostics import LinkLost, LinkUp
from microos._kernel.net.handshake import (
    Bye,
    HandshakeConnection,
    Hello,
    LinkKeepalive,
    LinkMessage,
    ResumeRequest,
    ResumeResponse,
    UseLink,
    decode_link_message,
    link_frame,
)
from microos._kernel.net.link import SUSPECT_KEEPALIVE_WAIT
from microos._kernel.net.wire import Channel
from tests.unit.kernel.net.nodes import Node, Simulation, until

PREFACE = wire.pack_preface(label_hash("test"))


class ScriptedPeer:
    """A node whose messages the test sends explicitly."""

    def __init__(self, sim: Simulation, boot: int) -> None:
        self.host = sim.network.host("puppet")
        self.sim = sim
        self.hello = Hello(NodeId("p"), BootId(boot), "p", Address("127.0.0.1", 1), "test")

    async def accept(self, node: Node) -> HandshakeConnection:
        """Let `node` dial this peer; return the connection after its `UseLink`."""
        self._listener = await self.host.listen(Address("127.0.0.1", 0))
        self.sim.addresses[self.hello.node_id] = self._listener.address
        assert node.links.send(self.hello.node_id, Channel.RAFT, b"a reason to dial")
        connection = await self.shake_hands()
        assert isinstance(await connection.message(), UseLink)
        return connection

    async def shake_hands(self) -> HandshakeConnection:
        """Accept the next connection and respond to its Hello."""
        connection = HandshakeConnection(await self._listener.accept())
        await connection.first_bytes()
        assert isinstance(await connection.message(), Hello)
        await connection.stream.send_all(PREFACE + link_frame(self.hello))
        return connection

    async def dial(self, node: Node) -> HandshakeConnection:
        """Dial `node` and send `UseLink`."""
        connection = HandshakeConnection(await self.host.dial(node.address))
        await connection.stream.send_all(PREFACE + link_frame(self.hello))
        await connection.first_bytes()
        assert isinstance(await connection.message(), Hello)
        await connection.stream.send_all(link_frame(UseLink()))
        return connection


async def received(connection: HandshakeConnection) -> list[LinkMessage | bytes]:
    """Return what arrives on a connection until it ends or is idle for 100 ms."""
    found: list[LinkMessage | bytes] = [body for _, body in connection.take_frames()]
    try:
        while True:
            with trio.move_on_after(0.1) as scope:
                data = await connection.stream.receive_some(65_536)
            if scope.cancelled_caught or not data:
                break
            for channel, body in connection.reader.feed(data):
                found.append(body if channel is not Channel.LINK else _message(body))
    except trio.BrokenResourceError:
        pass
    return found


def _message(body: bytes) -> LinkMessage:
    return decode_link_message(body)


async def test_larger_boot_id_closes_its_own_connection(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 9)
    peer = ScriptedPeer(sim, 7)
    accepted = await peer.accept(node)
    assert await received(accepted) == [b"a reason to dial"]

    dialled = await peer.dial(node)
    await until(lambda: node.open_links[0].inbound)
    node.links.send(peer.hello.node_id, Channel.RAFT, b"over the other")

    assert await received(accepted) == [Bye("duplicate")]
    assert await received(dialled) == [b"over the other"]
    assert [type(diagnostic) for diagnostic in node.diagnostics] == [LinkUp]


async def test_frames_in_flight_on_the_replaced_link_arrive(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 9)
    peer = ScriptedPeer(sim, 7)
    accepted = await peer.accept(node)
    await peer.dial(node)
    await until(lambda: node.open_links[0].inbound)

    await accepted.stream.send_all(wire.pack_frame(Channel.RAFT, b"late"))
    await trio.sleep(0.1)

    assert node.bodies == [b"late"]


async def test_smaller_boot_id_keeps_its_own_connection(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    peer = ScriptedPeer(sim, 7)
    accepted = await peer.accept(node)
    dialled = await peer.dial(node)
    await trio.sleep(0.1)

    node.links.send(peer.hello.node_id, Channel.RAFT, b"over ours")

    assert await received(accepted) == [b"a reason to dial", LinkKeepalive(0), b"over ours"]
    assert await received(dialled) == []


async def test_spare_connection_is_reset_with_a_broken_link(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    peer = ScriptedPeer(sim, 7)
    accepted = await peer.accept(node)
    dialled = await peer.dial(node)
    await trio.sleep(0.1)

    accepted.stream.abort()
    await trio.sleep(0.1)

    with pytest.raises(trio.BrokenResourceError):
        await dialled.stream.receive_some(1)
    assert [type(diagnostic) for diagnostic in node.diagnostics] == [LinkUp, LinkLost]


async def test_link_lost_by_the_other_side_before_its_first_frame_is_reported(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    peer = ScriptedPeer(sim, 7)
    await peer.accept(node)
    await peer.dial(node)
    await trio.sleep(SUSPECT_KEEPALIVE_WAIT + 0.1)

    assert [type(diagnostic) for diagnostic in node.diagnostics] == [LinkUp, LinkLost]
    assert node.connections == 0


async def test_silent_link_is_reset_once_its_peer_denies_having_it(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    peer = ScriptedPeer(sim, 7)
    accepted = await peer.accept(node)
    await accepted.stream.send_all(wire.pack_frame(Channel.RAFT, b"a sign of life"))

    for verdict in ("wait", "wait", "unknown"):
        assert node.links.is_linked(peer.hello.node_id)
        with trio.fail_after(5.0):
            connection = await peer.shake_hands()
            assert isinstance(await connection.message(), ResumeRequest)
        await connection.stream.send_all(link_frame(ResumeResponse(verdict)))
        await trio.sleep(0.01)

    assert not node.links.is_linked(peer.hello.node_id)


async def test_second_connection_of_one_side_replaces_the_first(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    peer = ScriptedPeer(sim, 7)
    first = await peer.dial(node)
    second = await peer.dial(node)
    await trio.sleep(0.1)

    node.links.send(peer.hello.node_id, Channel.RAFT, b"over the second")

    assert await received(second) == [b"over the second"]
    assert await received(first) == []
    assert [type(diagnostic) for diagnostic in node.diagnostics] == [LinkUp, LinkLost, LinkUp]


@pytest.mark.parametrize("boots", [(1, 2), (2, 1)])
@pytest.mark.parametrize("first_dialer", [0, 1])
async def test_a_link_that_one_side_has_lost_is_reported_by_both(
    sim: Simulation, autojump_clock: MockClock, boots: tuple[int, int], first_dialer: int
) -> None:
    a, b = nodes = await sim.node("a", boots[0]), await sim.node("b", boots[1])
    nodes[first_dialer].send(nodes[1 - first_dialer])
    await trio.sleep(2.0)
    [link] = b.open_links
    link.stream.host.silent = True  # type: ignore[attr-defined]
    link.abort()
    await until(lambda: bool(b.losses))
    link.stream.host.silent = False  # type: ignore[attr-defined]

    b.send(a, b"request")
    await until(lambda: b"request" in a.bodies)
    a.send(b, b"response")
    await trio.sleep(0.1)

    assert b.bodies[-1:] == [b"response"]
    for node in nodes:
        assert [type(each) for each in node.diagnostics] == [LinkUp, LinkLost, LinkUp]
