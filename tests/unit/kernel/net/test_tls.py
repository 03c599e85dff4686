"""Secured links: authentication, errors and unencrypted control connections."""

from collections.abc import Sequence

import msgspec
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from microos._base.encoding.hashing import label_hash
from microos._base.security.keyring import Keyring
from microos._base.timing.clock import SystemClock
from microos._base.types import Address, BootId, NodeId
from microos._kernel.net import certificates, wire
from microos._kernel.net.diagnostics import FOREIGN_INTERVAL
from microos._kernel.net.handshake import (
    Bye,
    HandshakeConnection,
    Hello,
    UseLink,
    exchange_hellos,
    link_frame,
)
from microos._kernel.net.links import HANDSHAKE_TIMEOUT
from microos._kernel.net.network import LOCAL, ByteStream
from microos._kernel.net.tls import TlsContext
from microos._kernel.net.wire import Channel
from tests.unit.kernel.net.nodes import Node, Simulation, until

A, B = b"a" * 32, b"b" * 32
LABEL = label_hash("test")
HELLO = Hello(NodeId("s"), BootId(7), "s", Address("127.0.0.1", 7), "test")
OPENING = wire.pack_preface(LABEL) + link_frame(HELLO) + link_frame(UseLink())
CONTROL = wire.pack_preface(LABEL, wire.FLAG_CONTROL)


@pytest.fixture
def keys() -> Sequence[bytes]:
    return (A,)


def tls(node: str, *, key: bytes = A, name: str = "") -> TlsContext:
    return TlsContext(
        Keyring((key,), "test"), label="test", name=name, node=node, entropy=lambda n: b"e" * n
    )


async def outsider(sim: Simulation, node: Node, *, ip: str = "127.0.0.1") -> HandshakeConnection:
    return HandshakeConnection(await sim.network.host("outsider", ip=ip).dial(node.address))


async def read_all(stream: ByteStream) -> bytes:
    """Read until the connection ends or breaks."""
    data = b""
    try:
        while part := await stream.receive_some(4096):
            data += part
    except trio.BrokenResourceError:
        pass
    return data


async def assert_alive(sim: Simulation, node: Node) -> None:
    other = await sim.node("other", 99)
    other.send(node, b"alive")
    await until(lambda: node.bodies[-1:] == [b"alive"])


async def test_plain_connection_is_rejected_with_a_reason(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    connection = await outsider(sim, node)
    await connection.stream.send_all(OPENING + wire.pack_frame(Channel.RAFT, b"vote"))
    response = await read_all(connection.stream)

    assert response == wire.pack_preface(LABEL) + link_frame(Bye("plain"))
    assert node.frames == []
    assert node.foreign == ["plain"]
    assert node.count("plain") == 1
    await assert_alive(sim, node)


async def test_node_with_a_secret_and_node_without_do_not_connect(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    encrypted, plain = await sim.node("a", 1), await sim.node("b", 2, keys=())

    from_plain = await plain.links.dial(encrypted.address, None, 1.0)
    from_encrypted = await encrypted.links.dial(plain.address, None, 1.0)
    await trio.sleep(2.0)

    assert from_plain.outcome == "rejected:plain"
    assert from_encrypted.outcome == "reset"
    assert encrypted.ups == plain.ups == []
    assert (encrypted.foreign, plain.foreign) == (["plain"], ["encrypted"])
    assert plain.count("encrypted") == 1


async def test_nodes_with_different_keys_do_not_connect(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2, keys=(B,))

    for dialer, other in ((a, b), (b, a)):
        result = await dialer.links.dial(other.address, None, 1.0)
        assert result.outcome == "rejected:unauthenticated"
    await trio.sleep(2.0)

    assert a.ups == b.ups == []
    assert a.count("unauthenticated") == b.count("unauthenticated") == 2
    assert a.foreign == b.foreign == ["unauthenticated"]
    await trio.sleep(FOREIGN_INTERVAL)
    await a.links.dial(b.address, None, 1.0)
    assert a.foreign == ["unauthenticated"] * 2


async def test_node_trusted_by_only_one_side_is_rejected(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    first, other = await sim.node("a", 1, keys=(A, B)), await sim.node("b", 2, keys=(B,))

    result = await first.links.dial(other.address, None, 1.0)
    await trio.sleep(2.0)

    assert result.outcome == "rejected:unauthenticated"
    assert first.ups == other.ups == []
    assert first.foreign == other.foreign == ["unauthenticated"]


@pytest.mark.guarantee("calls", "Peer authentication")
async def test_dialer_must_match_its_certificate(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    connection = await outsider(sim, node)
    await connection.start_tls(tls("t").dial(), SystemClock())
    response = await exchange_hellos(connection, LABEL, HELLO)

    assert response == Bye("identity")
    assert node.ups == []
    assert node.foreign == ["unauthenticated"]


async def test_dialer_cannot_claim_to_be_another_service(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    for service, accepted in (("web", True), ("bank", False)):
        connection = await outsider(sim, node)
        await connection.start_tls(tls("s", name="web").dial(), SystemClock())
        response = await exchange_hellos(
            connection, LABEL, msgspec.structs.replace(HELLO, service=service)
        )
        assert isinstance(response, Hello) == accepted, response


async def test_dialed_node_must_match_its_certificate(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    listener = await sim.network.host("liar").listen(Address("127.0.0.1", 0))
    received = []

    async def impersonate() -> None:
        connection = HandshakeConnection(await listener.accept())
        await connection.start_tls(tls("t").accept(), SystemClock())
        await connection.first_bytes()
        await connection.message()
        await connection.stream.send_all(wire.pack_preface(LABEL) + link_frame(HELLO))
        received.append(await connection.message())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(impersonate)
        result = await node.links.dial(listener.address, None, 1.0)

    assert result.outcome == "rejected:identity"
    assert received == [Bye("identity")]
    assert node.ups == []


async def test_command_line_certificate_cannot_open_a_link(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    connection = await outsider(sim, node)
    await connection.start_tls(tls(certificates.CONTROL).dial(), SystemClock())
    response = await exchange_hellos(connection, LABEL, HELLO)

    assert response == Bye("identity")
    assert node.ups == []
    assert node.foreign == ["unauthenticated"]


@pytest.mark.parametrize(("peer", "served"), [(LOCAL, True), (Address("127.0.0.1", 7), False)])
async def test_plain_control_connections_must_use_the_unix_socket(
    sim: Simulation, autojump_clock: MockClock, peer: Address, served: bool
) -> None:
    node = await sim.node("a", 1)
    accept = node.links._handle_accepted

    async def accept_from_peer(connection: HandshakeConnection) -> None:
        connection.stream.peer = peer
        await accept(connection)

    node.links._handle_accepted = accept_from_peer  # type: ignore[method-assign]
    connection = await outsider(sim, node)

    async def serve(stream: ByteStream) -> None:
        await stream.send_all(b"answer")

    node.on_control = serve
    await connection.stream.send_all(CONTROL)

    rejection = wire.pack_preface(LABEL) + link_frame(Bye("plain"))
    assert await read_all(connection.stream) == (b"answer" if served else rejection)
    assert node.controls == served


async def test_remote_control_connection_requires_the_secret(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    async def serve(stream: ByteStream) -> None:
        await stream.send_all(b"answer")

    node.on_control = serve
    connection = await outsider(sim, node, ip="10.0.0.2")
    await connection.start_tls(tls(certificates.CONTROL).dial(), SystemClock())
    await connection.stream.send_all(CONTROL)

    assert await read_all(connection.stream) == b"answer"


@pytest.mark.parametrize("data", [b"\x16\x03", b"\x16\x03\x01\x00\x10", b"\x16\x03\x01\x40\x00abc"])
async def test_stalled_handshake_times_out(
    sim: Simulation, autojump_clock: MockClock, data: bytes
) -> None:
    node = await sim.node("a", 1)

    connection = await outsider(sim, node)
    await connection.stream.send_all(data)
    started = trio.current_time()
    await read_all(connection.stream)

    assert trio.current_time() - started <= HANDSHAKE_TIMEOUT + 0.1
    assert node.connections == 0
    await assert_alive(sim, node)


@pytest.mark.slow
@settings(max_examples=40)
@given(st.lists(st.binary(max_size=60), max_size=4), st.integers(0, 3))
def test_node_survives_any_input(chunks: list[bytes], valid_steps: int) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            sim = Simulation(nursery, (A,))
            node = await sim.node("a", 1)
            connection = await outsider(sim, node)
            raw = connection.stream
            try:
                if valid_steps == 1:
                    await raw.send_all(_hello())
                if valid_steps >= 2:
                    await connection.start_tls(tls("s").dial(), SystemClock())
                target = raw if valid_steps < 3 else connection.stream
                for chunk in chunks:
                    await target.send_all(chunk)
            except trio.BrokenResourceError:
                pass
            await trio.sleep(1.0)
            sim.check()
            await assert_alive(sim, node)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


def _hello() -> bytes:
    """Return a valid ClientHello."""
    session = tls("s").dial()
    assert not session.do_handshake()
    return session.data_to_send()
