"""Foreign data is counted, gets a response where that helps, and does no harm."""

from collections.abc import Callable

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.encoding.hashing import label_hash
from microos._base.types import Address, BootId, NodeId
from microos._kernel.net import wire
from microos._kernel.net.diagnostics import DuplicateNodeId
from microos._kernel.net.handshake import Bye, Hello, LinkKeepalive, UseLink, link_frame
from microos._kernel.net.links import HANDSHAKE_TIMEOUT
from microos._kernel.net.network import ByteStream
from microos._kernel.net.system import SystemNetwork
from microos._kernel.net.wire import Channel
from microos.testing._sim.memory_network import WINDOW
from tests.unit.kernel.net.nodes import Node, Simulation, until

LABEL = label_hash("test")
PREFACE = wire.pack_preface(LABEL)


def hello(node: str = "s", boot: int = 7, *, label: str = "test", port: int = 7) -> Hello:
    return Hello(NodeId(node), BootId(boot), "s", Address("127.0.0.1", port), label)


async def read_all(stream: ByteStream) -> bytes:
    """Read until the connection ends or breaks."""
    data = b""
    try:
        while part := await stream.receive_some(4096):
            data += part
    except trio.BrokenResourceError:
        pass
    return data


async def outsider(sim: Simulation, node: Node, data: bytes) -> ByteStream:
    stream = await sim.network.host("outsider").dial(node.address)
    await stream.send_all(data)
    return stream


async def linked_outsider(sim: Simulation, node: Node, data: bytes = b"") -> ByteStream:
    """Return a connection that has become a link and has sent `data`."""
    stream = await outsider(sim, node, PREFACE + link_frame(hello()) + link_frame(UseLink()))
    await until(lambda: len(node.ups) == 1)
    await stream.send_all(data)
    return stream


async def assert_alive(sim: Simulation, node: Node) -> None:
    other = await sim.node("other", 99)
    other.send(node, b"alive")
    await until(lambda: node.bodies[-1:] == [b"alive"])


@pytest.mark.parametrize(
    ("data", "what"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "http"),
        (b"PRI * HTTP/2.0\r\n\r\n", "http"),
        (b"\x16\x03\x01\x02\x00\x01", "encrypted"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "foreign"),
        (b"\x00" * 100, "foreign"),
        (wire.pack_preface(LABEL + 1), "wrong_cluster"),
        (b"MO\x7f\x00" + PREFACE[4:], "wrong_version"),
        (PREFACE + b"\xff" * limits.FRAME_HEADER, "malformed"),
        (PREFACE + link_frame(UseLink()), "malformed"),
        (PREFACE + link_frame(LinkKeepalive(1)), "malformed"),
        (PREFACE + wire.pack_frame(Channel.RAFT, b"vote"), "malformed"),
        (PREFACE + wire.pack_frame(Channel.LINK, b"\xc1"), "malformed"),
        (PREFACE + link_frame(hello())[:-1] + b"?", "malformed"),
        (PREFACE + b"\x00\x10" + bytes(limits.FRAME_HEADER - 2), "malformed"),
        (PREFACE + link_frame(hello(label="other")), "wrong_cluster"),
    ],
)
async def test_foreign_data_is_counted_and_closes_the_connection(
    sim: Simulation, autojump_clock: MockClock, data: bytes, what: str
) -> None:
    node = await sim.node("a", 1)

    stream = await outsider(sim, node, data)
    with trio.fail_after(1.5):
        await read_all(stream)

    assert node.foreign == [what]
    assert node.count(what) == 1
    assert node.connections == 0
    await assert_alive(sim, node)


@pytest.mark.parametrize("data", [b"", b"M", PREFACE, PREFACE + link_frame(hello())])
async def test_silent_connection_times_out(
    sim: Simulation, autojump_clock: MockClock, data: bytes
) -> None:
    node = await sim.node("a", 1)

    stream = await outsider(sim, node, data)
    started = trio.current_time()
    await read_all(stream)

    assert trio.current_time() - started == pytest.approx(HANDSHAKE_TIMEOUT, abs=0.1)
    assert node.foreign == ["silent"]
    await assert_alive(sim, node)


async def test_port_scan_is_not_reported(sim: Simulation, autojump_clock: MockClock) -> None:
    node = await sim.node("a", 1)

    stream = await outsider(sim, node, b"")
    await stream.aclose()
    await until(lambda: node.count("silent") == 1)

    assert node.diagnostics == []


async def test_http_client_receives_an_explanation(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    stream = await outsider(sim, node, b"GET /metrics HTTP/1.1\r\n" + b"X: y\r\n" * 100 + b"\r\n")

    assert await read_all(stream) == wire.HTTP_RESPONSE


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        (hello(label="other"), "cluster"),
        (hello(port=0), "address"),
        (hello(port=-1), "address"),
        (hello(port=1 << 40), "address"),
    ],
)
async def test_rejected_hello_receives_the_reason(
    sim: Simulation, autojump_clock: MockClock, changed: Hello, reason: str
) -> None:
    node = await sim.node("a", 1)

    stream = await outsider(sim, node, PREFACE + link_frame(changed))

    assert await read_all(stream) == PREFACE + link_frame(Bye(reason))
    assert node.ups == []


async def test_a_process_with_the_same_id_gets_a_hello_and_no_link(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    same = hello(node="a")

    stream = await outsider(sim, node, PREFACE + link_frame(same) + link_frame(UseLink()))

    response = PREFACE + link_frame(node.hello()) + link_frame(Bye("self"))
    assert await read_all(stream) == response
    assert node.diagnostics == [DuplicateNodeId(same.address, is_older=False)]


@pytest.mark.parametrize(
    "frame",
    [
        b"\xff" * limits.FRAME_HEADER,
        link_frame(UseLink()),
        link_frame(hello()),
        wire.pack_frame(Channel.CONTROL, b"\x90"),
        wire.pack_frame(Channel.LINK, encode([77])),
        wire.pack_frame(Channel.RAFT, b"damaged")[:-1] + b"?",
        wire.pack_frame(200, b"unknown"),
    ],
)
async def test_protocol_violation_closes_the_link(
    sim: Simulation, autojump_clock: MockClock, frame: bytes
) -> None:
    node = await sim.node("a", 1)

    stream = await linked_outsider(sim, node, frame + wire.pack_frame(Channel.RAFT, b"late"))
    await until(lambda: bool(node.losses))
    await read_all(stream)

    assert node.frames == []
    assert node.foreign == ["malformed"]
    await assert_alive(sim, node)


async def test_oversized_frame_closes_the_link(sim: Simulation, autojump_clock: MockClock) -> None:
    node = await sim.node("a", 1)
    length = wire.BODY_MAX[Channel.SNAPSHOT] + 1
    head = length.to_bytes(4) + bytes([Channel.SNAPSHOT]) + bytes(limits.FRAME_HEADER - 5)

    await linked_outsider(sim, node, head)
    await until(lambda: bool(node.losses))

    assert node.count("malformed") == 1


async def test_skippable_frame_on_unknown_channel_is_skipped(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    unknown = wire.pack_frame(200, b"from a newer version", wire.FLAG_SKIPPABLE)
    await linked_outsider(sim, node, unknown + wire.pack_frame(Channel.RAFT, b"known"))
    await until(lambda: bool(node.frames))

    assert node.bodies == [b"known"]


async def test_foreign_source_is_reported_once_a_minute(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    for _ in range(30):
        await read_all(await outsider(sim, node, b"garbage!"))
        await trio.sleep(3.0)

    assert node.count("foreign") == 30
    assert len(node.foreign) == 2


async def test_responses_to_unread_keepalives_are_limited(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    stream = await linked_outsider(sim, node)
    for number in range(100):
        await stream.send_all(link_frame(LinkKeepalive(number)) * 200)
    await trio.sleep(1.0)

    [link] = node.open_links
    assert link.frames_in == 20_000
    assert link.replay.sent <= WINDOW + 100, "at most one ack waits for the socket"


async def test_control_connections_reach_their_handler(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    received = []

    async def serve(stream: ByteStream) -> None:
        received.append(await stream.receive_some(100))
        await stream.send_all(b"answer")

    node.on_control = serve
    request = wire.pack_frame(Channel.CONTROL, b"status")
    stream = await outsider(sim, node, wire.pack_preface(LABEL, wire.FLAG_CONTROL) + request)

    assert await read_all(stream) == b"answer"
    assert received == [request]
    assert node.controls == 1


def _frames() -> st.SearchStrategy[bytes]:
    messages = st.one_of(
        st.builds(hello, st.sampled_from(["s", "t", "a"]), st.integers(1, 3)),
        st.just(UseLink()),
        st.builds(LinkKeepalive, st.integers(-9, 9)),
        st.just(Bye("leave")),
    ).map(link_frame)
    frames = st.builds(wire.pack_frame, st.sampled_from(list(Channel)), st.binary(min_size=1))
    return st.one_of(messages, frames, st.binary())


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(chunks=st.lists(_frames(), max_size=6), opens_link=st.booleans(), size=st.integers(1, 40))
def test_node_survives_any_input(chunks: list[bytes], opens_link: bool, size: int) -> None:
    opening = PREFACE + link_frame(hello()) + link_frame(UseLink())
    data = (opening if opens_link else b"") + b"".join(chunks)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            sim = Simulation(nursery)
            node = await sim.node("a", 1)
            stream = await sim.network.host("outsider").dial(node.address)
            for start in range(0, len(data), size):
                try:
                    await stream.send_all(data[start : start + size])
                except trio.BrokenResourceError:
                    break
            await trio.sleep(1.0)
            sim.check()
            await assert_alive(sim, node)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("data", "condition"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", lambda response: response == wire.HTTP_RESPONSE),
        (b"\x16\x03\x01\x02\x00\x01", lambda response: response == b""),
    ],
)
async def test_foreign_data_over_real_sockets(
    nursery: trio.Nursery, data: bytes, condition: Callable[[bytes], bool]
) -> None:
    sim = Simulation(nursery)
    node = await sim.node("a", 1, network=SystemNetwork())

    stream = await SystemNetwork().dial(node.address)
    await stream.send_all(data)

    assert condition(await read_all(stream))
    stream.abort()
    other = await sim.node("b", 2, network=SystemNetwork())
    other.send(node, b"alive" * limits.KIB)
    await until(lambda: node.bodies == [b"alive" * limits.KIB])
    sim.check()
    nursery.cancel_scope.cancel()
