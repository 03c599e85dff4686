"""Links on an in-memory network: connections, delivery and diagnostic events.

Every test runs with and without TLS, and must behave the same either way.
"""

from collections.abc import Sequence
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from microos._base import limits
from microos._base.types import Address, BootId, NodeId
from microos._kernel.net.diagnostics import DialFailed, LinkLost, LinkUp
from microos._kernel.net.link import PeerLink
from microos._kernel.net.links import DIAL_TIMEOUT
from microos._kernel.net.wire import Channel
from microos._kernel.observability.statistics import link_queues
from microos.errors import RemoteProtocolError
from tests.unit.kernel.net.nodes import LATENCY, Node, Simulation, until


@pytest.fixture(params=[(), (b"k" * 32,)], ids=["plain", "encrypted"])
def keys(request: pytest.FixtureRequest) -> Sequence[bytes]:
    keys: Sequence[bytes] = request.param
    return keys


async def _pair(sim: Simulation) -> tuple[Node, Node]:
    """Return two nodes with a link, dialed by the first."""
    a, b = await sim.node("a", 1), await sim.node("b", 2)
    assert a.send(b, b"first")
    await until(lambda: b.bodies == [b"first"])
    return a, b


# Sending.


async def test_send_dials_and_delivers(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)

    assert a.links.send(b.node, Channel.RAFT, b"vote")
    await until(lambda: bool(b.frames))

    assert b.frames == [(Channel.RAFT, a.node, a.boot, b"vote")]
    assert a.diagnostics == [LinkUp(b.node, b.boot, b.address, inbound=False)]
    assert b.diagnostics == [LinkUp(a.node, a.boot, a.address, inbound=True)]


async def test_link_carries_frames_in_both_directions(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await _pair(sim)

    b.send(a, b"answer")
    await until(lambda: a.bodies == [b"answer"])

    assert b.count("dialed") == 0


async def test_frames_arrive_in_order(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)
    bodies = [b"%d" % n * (1 + n % 700) for n in range(1000)]

    for body in bodies:
        assert a.send(b, body)
    await until(lambda: len(b.frames) == len(bodies))

    assert b.bodies == bodies


@pytest.mark.parametrize("early", [False, True], ids=["writer", "sender"])
async def test_exception_while_writing_closes_only_the_link(
    early: bool, sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await _pair(sim)
    (peer,) = a.links._peers.values()
    assert peer.link is not None
    await trio.sleep(LATENCY)  # The writer now waits for data.

    def fail(data: bytes) -> int:
        raise RuntimeError("a bug of the stream")

    stream = peer.link.stream
    monkeypatch.setattr(stream, "send_nowait" if early else "send_all", fail)
    monkeypatch.setattr(stream, "can_send_nowait", early, raising=False)
    assert a.send(b, b"lost")
    await until(lambda: len(a.losses) == 1)
    await until(lambda: a.send(b, b"by another link"))
    await until(lambda: b.bodies[-1] == b"by another link")

    assert a.errors == ["RuntimeError: a bug of the stream"]
    assert a.losses == [LinkLost(b.node, b.boot, clean=False)]
    a.errors.clear()  # The fixture's final check expects no errors.


async def test_frame_does_not_wake_the_writer_of_an_idle_link(
    sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await _pair(sim)
    (peer,) = a.links._peers.values()
    assert peer.link is not None
    await trio.sleep(LATENCY)  # The writer now waits for data.
    sent: list[int] = []

    def send(data: bytes) -> int:
        sent.append(len(data))
        return len(data)

    monkeypatch.setattr(peer.link.stream, "send_nowait", send, raising=False)
    # Force the fast path, even with TLS.
    monkeypatch.setattr(peer.link.stream, "can_send_nowait", True, raising=False)
    a.send(b, b"call")

    assert len(sent) == 1
    assert not peer.link._awake.is_set()


async def test_frame_arrives_despite_a_partial_socket_write(
    sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await _pair(sim)
    (peer,) = a.links._peers.values()
    assert peer.link is not None
    await trio.sleep(LATENCY)  # The writer now waits for data.
    # The transport stream beneath TLS.
    socket: Any = getattr(peer.link.stream, "_stream", peer.link.stream)
    accept = socket.send_nowait
    monkeypatch.setattr(socket, "send_nowait", lambda data: accept(data[:10]), raising=False)

    for body in (b"first" * 20, b"second" * 20):
        a.send(b, body)
        await until(lambda body=body: b.bodies[-1] == body)  # type: ignore[misc]


@pytest.mark.guarantee("backpressure", "Reserved capacity")
async def test_urgent_frames_are_sent_first(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)

    a.send(b, b"append")
    a.send(b, b"append")
    a.send(b, b"heartbeat", urgent=True)
    await until(lambda: len(b.frames) == 3)

    assert b.bodies == [b"heartbeat", b"append", b"append"]


async def test_queued_frames_are_coalesced_into_one_write(
    sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await _pair(sim)
    (peer,) = a.links._peers.values()
    assert peer.link is not None
    monkeypatch.setattr(peer.link.stream, "can_send_nowait", False, raising=False)
    before = sim.rules.segments["a", "b"]

    for _ in range(50):
        a.send(b)
    await until(lambda: len(b.frames) == 51)

    assert sim.rules.segments["a", "b"] == before + 1


@pytest.mark.slow
async def test_full_send_queue_rejects_frames(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await _pair(sim)
    sim.cut(a, b)

    taken = 0
    while taken < 100_000 and a.send(b):
        taken += 1

    send_queue = a.links.send_queues()[b.node]
    assert taken >= len(send_queue) == limits.LINK_QUEUE_FRAMES
    assert send_queue.drops == a.count("drops") == 1
    assert send_queue.size_bytes <= limits.LINK_QUEUE_BYTES


async def test_send_to_unknown_node_is_rejected(sim: Simulation, autojump_clock: MockClock) -> None:
    a = await sim.node("a", 1)

    assert not a.links.send(NodeId("nobody"), Channel.RAFT, b"x")

    assert a.count("drops") == 1


async def test_failed_dial_is_reported_and_backs_off(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a = await sim.node("a", 1)
    closed_port = sim.addresses[NodeId("b")] = Address("127.0.0.1", 9)

    sent = []
    for _ in range(600):
        sent.append(a.links.send(NodeId("b"), Channel.RAFT, b"x"))
        await trio.sleep(0.1)

    failures = [diagnostic for diagnostic in a.diagnostics if isinstance(diagnostic, DialFailed)]
    assert failures[0] == DialFailed(NodeId("b"), closed_port, "refused")
    assert 14 <= len(failures) == sum(sent) <= 24  # 0.05·2ⁿ up to 5 s, in 60 s.


async def test_new_address_is_dialed_without_backoff(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a = await sim.node("a", 1)
    sim.addresses[NodeId("b")] = Address("127.0.0.1", 9)
    a.links.send(NodeId("b"), Channel.RAFT, b"lost")
    await until(lambda: len(a.diagnostics) == 1)

    b = await sim.node("b", 2)

    assert a.send(b)
    await until(lambda: len(b.frames) == 1)


async def test_forgive_resets_the_backoff(sim: Simulation, autojump_clock: MockClock) -> None:
    a = await sim.node("a", 1)
    b = NodeId("b")
    sim.addresses[b] = Address("127.0.0.1", 9)
    a.links.send(b, Channel.RAFT, b"lost")
    await until(lambda: bool(a.diagnostics))
    assert not a.links.send(b, Channel.RAFT, b"too soon")

    a.links.reset_backoff(b)

    assert a.links.send(b, Channel.RAFT, b"again")


async def test_dial_into_a_partition_times_out(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)
    sim.cut(a, b)

    a.send(b)
    await trio.sleep(DIAL_TIMEOUT + LATENCY)

    assert a.diagnostics == [DialFailed(b.node, b.address, "timeout")]


# Dialing.


async def test_dial_returns_the_node_at_the_address(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)

    result = await a.links.dial(b.address, None, 1.0)

    assert (result.outcome, result.node_id, result.boot) == ("ok", b.node, b.boot)
    assert len(a.ups) == 1


async def test_dial_does_not_replace_an_existing_link(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await _pair(sim)

    for _ in range(3):
        assert (await a.links.dial(b.address, b.node, 1.0)).outcome == "ok"
        assert (await b.links.dial(a.address, a.node, 1.0)).outcome == "ok"
    await trio.sleep(5.0)

    assert len(a.ups) == len(b.ups) == 1
    assert a.losses == b.losses == []
    assert a.connections == 1


@pytest.mark.parametrize("expected", [None, NodeId("b")])
async def test_dial_to_a_closed_port_is_refused(
    sim: Simulation, autojump_clock: MockClock, expected: NodeId | None
) -> None:
    a = await sim.node("a", 1)

    assert (await a.links.dial(Address("127.0.0.1", 9), expected, 1.0)).outcome == "refused"


async def test_dial_reports_an_unexpected_node(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)

    result = await a.links.dial(b.address, NodeId("c"), 1.0)

    assert (result.outcome, result.node_id) == ("rejected:other", b.node)
    assert a.diagnostics == b.diagnostics == []


async def test_dial_to_itself_is_rejected(sim: Simulation, autojump_clock: MockClock) -> None:
    a = await sim.node("a", 1)

    result = await a.links.dial(a.address, None, 1.0)

    assert result.outcome == "rejected:self"
    assert a.diagnostics == []


async def test_rejected_dial_reports_the_reason(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)
    b.rejection_reason = "name"

    result = await a.links.dial(b.address, None, 1.0)

    assert result.outcome == "rejected:name"
    assert a.diagnostics == b.diagnostics == []
    assert b.count("rejected") == 1


async def test_nodes_with_different_labels_do_not_connect(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2, label="other")

    result = await a.links.dial(b.address, None, 1.0)
    await trio.sleep(2.0)

    reason, what = (
        ("unauthenticated", "unauthenticated") if sim.keys else ("cluster", "wrong_cluster")
    )
    assert result.outcome == f"rejected:{reason}"
    assert a.ups == b.ups == []
    assert a.foreign == b.foreign == [what]
    assert a.connections == b.connections == 0


async def test_full_labels_are_compared_not_only_their_hashes(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)
    b.label = "same hash, other label"

    result = await a.links.dial(b.address, None, 1.0)

    assert result.outcome == "rejected:cluster"
    assert b.foreign == ["wrong_cluster"]


# Two connections between one pair.


@pytest.mark.parametrize(("first", "second"), [(1, 2), (2, 1)])
async def test_link_of_the_smaller_boot_id_wins_if_both_dial(
    sim: Simulation, autojump_clock: MockClock, first: int, second: int
) -> None:
    a, b = await sim.node("a", first), await sim.node("b", second)

    a.send(b, b"from a")
    b.send(a, b"from b")
    await until(lambda: a.bodies == [b"from b"] and b.bodies == [b"from a"])
    await trio.sleep(3.0)

    [link_of_a] = a.open_links
    [link_of_b] = b.open_links
    assert link_of_a.inbound == (second < first)
    assert link_of_b.inbound == (first < second)
    assert a.connections == b.connections == 1
    assert len(a.ups) == len(b.ups) == 1
    assert a.losses == b.losses == []


async def test_no_frame_is_lost_if_both_dial(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)

    for n in range(200):
        a.send(b, b"%d" % n)
        b.send(a, b"%d" % n)
        await trio.sleep(LATENCY / 20)
    await trio.sleep(3.0)

    expected = sorted(b"%d" % n for n in range(200))
    assert sorted(a.bodies) == sorted(b.bodies) == expected


async def test_a_link_survives_a_duplicate_that_arrives_before_its_reader_starts(
    sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await sim.node("a", 1), await sim.node("b", 2)
    serve = a.links._serve

    async def serve_outbound_late(link: PeerLink) -> None:
        if not link.inbound:
            await until(lambda: a.links._peers[b.node].spare is not None)
        await serve(link)

    monkeypatch.setattr(a.links, "_serve", serve_outbound_late)

    a.send(b, b"from a")
    b.send(a, b"from b")
    await trio.sleep(3.0)

    assert a.losses == b.losses == []
    assert (a.bodies, b.bodies) == ([b"from b"], [b"from a"])
    assert [link.inbound for link in a.open_links] == [False]


async def test_restarted_node_replaces_its_old_link(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await _pair(sim)
    b.network.crash(silent=True)  # type: ignore[attr-defined]
    b.scope.cancel()

    restarted = await sim.node("b", 3)
    restarted.send(a, b"back")
    await until(lambda: a.bodies == [b"back"])

    assert a.losses == [LinkLost(b.node, b.boot, clean=False)]
    assert [up.boot for up in a.ups] == [b.boot, restarted.boot]
    assert a.diagnostics.index(a.losses[0]) < a.diagnostics.index(a.ups[1])
    a.send(restarted, b"welcome")
    await until(lambda: restarted.bodies == [b"welcome"])


# Closing.


@pytest.mark.guarantee("calls", "Busy processes")
async def test_half_open_link_closes_after_15_seconds(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await _pair(sim)
    sim.cut(a, b)

    await trio.sleep(14.9)
    before = list(a.losses)
    await trio.sleep(0.2)

    assert before == []
    assert a.losses == [LinkLost(b.node, b.boot, clean=False)]


async def test_link_survives_a_pause_of_the_local_process(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await _pair(sim)
    sim.cut(a, b)
    await trio.sleep(11.0)  # The keepalive has been sent.
    sim.heal()

    autojump_clock.jump(30.0)
    await trio.sleep(4.0)

    assert a.losses == b.losses == []


async def test_idle_link_stays_open(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await _pair(sim)
    before = sim.rules.sizes["b", "a"]

    await trio.sleep(300.0)

    assert a.losses == b.losses == []
    assert 0 < sim.rules.sizes["b", "a"] - before < 2500


async def test_dial_detects_a_half_open_link(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await _pair(sim)
    b.network.crash(silent=True)  # type: ignore[attr-defined]
    b.scope.cancel()
    restarted = await sim.node("b", b.boot)
    sim.addresses[b.node] = restarted.address

    result = await a.links.dial(restarted.address, b.node, 1.0)
    await until(lambda: bool(a.losses), timeout=2.0)

    assert result.outcome == "ok"
    a.send(restarted, b"again")
    await until(lambda: restarted.bodies == [b"again"])


async def test_crash_is_reported_as_not_clean(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await _pair(sim)

    b.network.crash()  # type: ignore[attr-defined]
    await until(lambda: bool(a.losses))

    assert a.losses == [LinkLost(b.node, b.boot, clean=False)]
    assert a.count("lost") == 1


async def test_bye_sends_queued_frames_and_is_clean(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await _pair(sim)
    for n in range(100):
        a.send(b, b"%d" % n * 1000)

    await a.links.bye(2.0)

    assert len(b.frames) == 101
    assert b.losses == [LinkLost(a.node, a.boot, clean=True)]
    assert a.losses == [LinkLost(b.node, b.boot, clean=True)]
    assert not a.send(b)
    assert a.connections == 0


async def test_stop_accepting_waits_for_the_frames_that_are_on_their_way(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await _pair(sim)
    b.send(a, b"a call")

    await a.links.stop_accepting(2.0)

    assert a.bodies[-1:] == [b"a call"]


async def test_bye_times_out_without_a_response(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await _pair(sim)
    sim.cut(a, b)
    started = trio.current_time()

    await a.links.bye(2.0)
    await trio.sleep(LATENCY)

    assert trio.current_time() - started == pytest.approx(2.0, abs=0.01)
    assert a.connections == 0


async def test_invalid_frame_closes_the_link(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await _pair(sim)

    def reject(body: bytes) -> None:
        raise RemoteProtocolError("expected a vote, found garbage")

    b.on_frame = reject
    a.send(b, b"garbage")
    await until(lambda: bool(a.losses))

    assert a.losses == [LinkLost(b.node, b.boot, clean=True)]
    assert b.foreign == ["malformed"]
    b.on_frame = lambda body: None
    assert a.send(b, b"sense")
    await until(lambda: b.bodies[-1] == b"sense")


async def test_internal_error_closes_only_one_link(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, b = await _pair(sim)
    c = await sim.node("c", 3)

    def fail(body: bytes) -> None:
        raise KeyError("a bug")

    b.on_frame = fail
    a.send(b)
    await until(lambda: bool(b.losses))
    b.on_frame = lambda body: None
    c.send(b, b"still here")
    await until(lambda: b.bodies[-1] == b"still here")

    assert b.errors == ["KeyError: 'a bug'"]
    sim.nodes.remove(b)  # This node's failure was intentional.


async def test_number_of_links_is_limited(
    sim: Simulation, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LINKS_MAX", 3)
    hub = await sim.node("hub", 9)
    others = [await sim.node(f"n{n}", n + 1) for n in range(5)]

    for other in others:
        other.send(hub)
    await trio.sleep(1.0)

    assert len(hub.frames) == hub.connections == 3
    assert hub.count("refused") == 2


async def test_statistics_list_every_queue_with_its_bound(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    a, _ = await _pair(sim)
    c = await sim.node("c", 3)
    a.send(c)
    await until(lambda: bool(c.frames))

    queues = list(link_queues(a.links.send_queues(), ()))

    assert [queue.name for queue in queues] == ["links.b", "links.c"]
    for queue in queues:
        assert queue.size <= queue.bound
        assert queue.policy == "reject"


async def test_stalled_peer_uses_limited_memory(sim: Simulation, autojump_clock: MockClock) -> None:
    a, b = await _pair(sim)
    sim.cut(a, b)

    for _ in range(200):
        a.send(b, b"x" * limits.MIB)
        a.links.check()

    assert a.links.send_queues()[b.node].size_bytes <= limits.LINK_QUEUE_BYTES
    assert BootId(2) == a.ups[0].boot
