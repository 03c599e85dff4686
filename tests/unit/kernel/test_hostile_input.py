"""A node survives well-formed but invalid messages on every channel and endpoint."""

import random
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.encoding.hashing import xxh3
from microos._base.telemetry.span import Span, TraceQuery
from microos._base.types import (
    Address,
    BootId,
    Incarnation,
    Index,
    NodeId,
    Revision,
    Term,
    pack_position,
)
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.calls.streams import PullRequest
from microos._kernel.consensus.disk.snapshot_transfer import (
    SnapshotAck,
    SnapshotOffer,
    SnapshotPiece,
)
from microos._kernel.consensus.member.group import MemberGroup
from microos._kernel.consensus.sessions.driver import SUBMIT, _KeepAlive
from microos._kernel.consensus.sessions.expiry import KeepAliveRequest, KeepAliveResponse
from microos._kernel.formation.epochs import CONFIRM
from microos._kernel.formation.join import STATE_CLUSTER
from microos._kernel.membership.driver import CHANGE_INTERVAL, MANY_MEMBERS
from microos._kernel.net.wire import Channel
from microos._kernel.storage.snapshot import encode_snapshot
from microos.config._state_machine import ConfigStateMachine
from microos.errors import MicroosError, RejectedError, RemoteProtocolError
from microos.event._messages.sender import ENDPOINT as MESSAGES
from microos.event._messages.sender import MessageEnvelope
from microos.event._store import ReadEventsRequest as EventRequest
from microos.gossip.messages import AliveUpdate, GossipSender, LinkMessage
from microos.metrics._history import HistoryQuery as LogQuery
from microos.raft.entry import Configuration, InitialCluster, LogCommand, SnapshotMark
from microos.raft.messages import InstallSnapshot, Message, ProposeRequest, pack_for_epoch
from microos.raft.sessions import ExpireSessions
from microos.ring.effects import RingChanged
from microos.ring.messages import StoreFrame
from microos.ring.reports import InSyncReport
from microos.rpc.messages import CallFrame
from microos.trace._traces import KEEP
from tests.support.log_events import is_logged, logged_fields
from tests.support.simulator.fuzzer import MessageFuzzer
from tests.support.simulator.scenario import Cluster, run_cluster

CHANNELS: dict[Channel, Any] = {
    Channel.GOSSIP: LinkMessage,
    Channel.RAFT: Message,
    Channel.SESSION: KeepAliveRequest | KeepAliveResponse,
    Channel.SNAPSHOT: SnapshotOffer | SnapshotPiece | SnapshotAck,
    Channel.STORE: StoreFrame,
}
BODIES: list[Any] = [
    InSyncReport,
    LogCommand,
    PullRequest,
    EventRequest,
    LogQuery,
    TraceQuery,
    list[MessageEnvelope],
    list[str],
    dict[str, list[int]],
    str,
    int,
]
"""The argument names of the built-in endpoints, to be combined at random."""


@pytest.mark.slow
def test_a_member_cannot_close_the_session_of_another_member() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        async with cluster[0].sync.lock("press"):
            owner, group = cluster[0]._kernel, cluster[0]._kernel.log.group
            assert isinstance(group, MemberGroup)
            leader = next(node._kernel for node in cluster.nodes if node.id == group.leader)
            others = [node._kernel for node in cluster.nodes if node is not cluster[0]]
            faulty = next(other for other in others if other is not leader)
            sessions = tuple(group.state_machines.sessions())
            assert sessions

            command = encode(LogCommand(0, 0, 1, 0, encode(ExpireSessions(sessions))))
            deadline = faulty.runtime.clock.now() + 1.0
            with pytest.raises(RejectedError):
                await faulty.calls.attempt(leader.node_id, SUBMIT, command, deadline)
            most = (1 << 64) - 1  # The owner's next commands would be rejected as duplicates.
            foreign = encode(LogCommand(1, sessions[0], most, most - 1, b""))
            with pytest.raises(RejectedError, match="session"):
                await faulty.calls.attempt(leader.node_id, SUBMIT, foreign, deadline)
            proposal = pack_for_epoch(1, encode(ProposeRequest(Term(1), (command,))))
            with pytest.raises(RemoteProtocolError):
                leader.transport._frame(Channel.RAFT, faulty.node_id, faulty.local.boot, proposal)

            # Nor can it keep the session alive or report it as closed.
            responses: list[KeepAliveResponse] = []
            assert isinstance(faulty.log.group, MemberGroup)
            faulty.log.group.sessions._handle_response = lambda reply, _: responses.append(reply)  # type: ignore[assignment, method-assign]
            keep_alive = encode(KeepAliveRequest(1, sessions))
            leader.transport._frame(Channel.SESSION, faulty.node_id, faulty.local.boot, keep_alive)
            group.sessions._sent[7] = _KeepAlive(0.0, 0.0, leader.node_id)
            response = encode(KeepAliveResponse(7, (), sessions))
            owner.transport._frame(Channel.SESSION, faulty.node_id, faulty.local.boot, response)

            await cluster.sleep(1.0)  # This would be cancelled if the session had been closed.
            assert {*sessions} <= {*group.state_machines.sessions()}
            assert responses[0] == KeepAliveResponse(1, (), ())

    run_cluster(scenario, nodes=3)


@pytest.mark.sim
@pytest.mark.slow
def test_only_a_voter_can_end_a_healthy_epoch() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        assert await cluster[0].config.set("orders", 1) == 1
        group = cluster[0]._kernel.log.group
        assert isinstance(group, MemberGroup)
        voters = group.state_machines.configuration.voters
        faulty = next(node for node in cluster.nodes if node.id not in voters)

        # It claims to have started the next epoch, with the others as voters.
        claim = encode(InitialCluster(cluster[0]._kernel.local.files.identity.cluster, 2, voters))

        async def confirm(call: IncomingCall) -> bytes:
            return claim

        faulty._kernel.calls._handlers[CONFIRM] = confirm
        faulty._kernel.members.gossip.update(
            lambda gossip, now: gossip.set_state(STATE_CLUSTER, claim, now)
        )
        await cluster.sleep(20.0)
        assert await cluster[0].config.set("orders", 2) == 2

    run_cluster(scenario, nodes=4)


@pytest.mark.slow
@pytest.mark.parametrize("announced", [(b"", 0), (b"x" * 16, 1 << 40), (b"x" * 16, 1)])
def test_a_false_announcement_does_not_keep_a_node_from_joining(announced: object) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster[0]._kernel.members.gossip.update(
            lambda gossip, now: gossip.set_state(STATE_CLUSTER, encode(announced), now)
        )
        await cluster.sleep(1.0)
        cluster.start(3)
        await cluster.ready()

    run_cluster(scenario, nodes=4, first=3)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["chunks", "position", "configuration", "state"])
def test_a_follower_rejects_a_snapshot_that_it_cannot_restore(fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        groups = [node._kernel.log.group for node in cluster.nodes]
        leader = next(n for n in cluster.nodes if groups[0] and n.id == groups[0].leader)
        follower = next(node for node in cluster.nodes if node is not leader)
        group = follower._kernel.log.group
        assert isinstance(group, MemberGroup)
        state_machines, term = group.state_machines, group.consensus.raft.term
        configuration = (
            Configuration() if fault == "configuration" else state_machines.configuration
        )
        mark = SnapshotMark(
            Index(state_machines.applied + 100), term, configuration, state_machines.time
        )
        chunks = [b"x"] if fault == "chunks" else state_machines.snapshot()
        if fault == "state":
            mark = replace(mark, index=state_machines.applied)
            invalid = encode((ConfigStateMachine.number, ConfigStateMachine.version, b"garbage"))
            chunks = [*state_machines.snapshot(without=[ConfigStateMachine.number]), invalid]
        data = encode_snapshot(mark, chunks)
        offer = SnapshotOffer(7, InstallSnapshot(term, mark), len(data), xxh3(data))
        with pytest.raises(RemoteProtocolError):
            for message in (offer, SnapshotPiece(7, 0, data)):
                follower._kernel.transport._frame(
                    Channel.SNAPSHOT, NodeId(leader.id), leader._kernel.local.boot, encode(message)
                )
        await cluster.sleep(1.0)
        await follower.config.set("shop", 1)
        rejected = [each["node"] for each in logged_fields(cluster, "node.snapshot_restore_failed")]
        assert rejected == ([] if fault == "configuration" else [leader.id])

    run_cluster(scenario, nodes=3)


@pytest.mark.slow
def test_changes_of_many_fabricated_members_are_delivered_in_batches() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kernel = cluster[0]._kernel
        changes: list[None] = []
        kernel.members.on_change(lambda: changes.append(None))
        sender = GossipSender(BootId(7), Address("10.0.0.99", 1))
        for n in range(2 * MANY_MEMBERS):
            node, name = NodeId(f"{n:032x}"), f"invented{n}"
            alive = AliveUpdate(
                node, BootId(n + 100), Incarnation(1), name, "10.1.1.1", n, {}, 0, 0, b""
            )
            kernel.members.gossip.update(lambda g, now, alive=alive: g.receive(alive, sender, now))  # type: ignore[misc]
        assert len(changes) <= MANY_MEMBERS
        await cluster.sleep(2 * CHANGE_INTERVAL)
        assert len(changes) <= MANY_MEMBERS + 3
        assert len(kernel.members.all()) == 2 * MANY_MEMBERS + 2

    run_cluster(scenario, nodes=2)


@pytest.mark.sim
@pytest.mark.slow
def test_only_the_log_decides_who_owns_keys_even_if_it_cannot_be_read() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].wait_ready()
        for number in (2, 3, 4):
            cluster.crash(number)
        ring, state = cluster[0]._kernel.ring.current()
        liar = cluster[1].kv._driver.core
        invented = replace(state, revision=Revision(state.revision + 1000))
        liar.receive(RingChanged(invented.ring()), liar.now)
        bucket = cluster[0].kv.bucket("carts")
        for name in ("ann", "bob", "cid"):
            with suppress(MicroosError):
                await bucket.get(name, timeout=1.0)
        await cluster.sleep(5.0)
        assert cluster[0].kv._driver.core.ring.revision == ring.revision

    run_cluster(scenario, nodes=5)


def test_the_spans_of_a_trace_that_a_member_sends_are_bounded() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        id = "a" * 32
        span = Span(id, "b" * 16, "call", "shop.buy", "n1", "shop", 0.0, 1.0)
        body = encode({id: [span] * (limits.TRACE_SPANS_MAX - 1)})
        for _ in range(3):
            deadline = cluster[1]._kernel.runtime.clock.now() + 1.0
            receiver = NodeId(cluster[0].id)
            await cluster[1]._kernel.calls.attempt(receiver, KEEP, body, deadline)
        assert len(cluster[0].traces._received[id]) == limits.TRACE_SPANS_MAX

    run_cluster(scenario, nodes=2)


def test_a_publisher_continues_after_a_malformed_confirmation() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        publisher, subscriber = cluster[0], cluster[1]
        async with subscriber.subscribe("news"):
            await cluster.sleep(1.0)
            subscriber._kernel.calls._inline[MESSAGES] = lambda body, sender, later: b"\xc1"
            for number in range(3):
                assert await publisher.publish("news", number) == 1
            await cluster.sleep(1.0)
            assert not publisher._features.messages._sender._send_queues
        assert not [
            diagnostic
            for diagnostic in cluster.notes
            if is_logged(diagnostic.what, "*.internal_error")
        ]

    run_cluster(scenario, nodes=2)


@pytest.mark.fuzz
@pytest.mark.seeds(1)
@pytest.mark.sim
@pytest.mark.slow
def test_a_node_survives_malformed_input_on_every_channel(seed: int) -> None:
    rng = random.Random(seed)
    stranger, boot = NodeId("f" * 32), BootId(77)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kernel = cluster[0]._kernel
        calls = kernel.calls
        endpoints = sorted({*calls._inline, *calls._handlers})
        fuzzer = MessageFuzzer(
            rng,
            lambda: [pack_position(1, 5)],
            {"node_id": lambda: stranger, "boot": lambda: kernel.local.boot},
        )
        for number in range(1, 1500):
            channel = rng.choice([*CHANNELS, Channel.RPC, Channel.RPC])
            try:
                if channel is Channel.RPC:
                    body = encode(fuzzer.of(rng.choice(BODIES)))
                    call = CallFrame(number, rng.choice(endpoints), 1000, 1, None, 0, body)
                    calls.receive(stranger, boot, [encode(call)])
                elif channel is Channel.STORE:
                    calls.receive_store_frames(stranger, boot, [encode(fuzzer.of(StoreFrame))])
                else:
                    body = encode(fuzzer.of(CHANNELS[channel]))
                    frame = pack_for_epoch(1, body) if channel is Channel.RAFT else body
                    kernel.transport._frame(channel, stranger, boot, frame)
            except RemoteProtocolError:
                pass
            if number % 50 == 0:
                await cluster.sleep(0.1)
        await cluster[1].config.set("shop", 1)
        errors = [
            diagnostic.what
            for diagnostic in cluster.notes
            if is_logged(diagnostic.what, "*.internal_error")
        ]
        assert not errors, errors[0].fields["traceback"]

    run_cluster(scenario, nodes=3, seed=seed)
