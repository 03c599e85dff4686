"""Attacks on a cluster that uses join tokens: forged tokens, replays and impersonation."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
from microos._base.security.join_token import parse_token
from msgspec.structs import replace
from tests.support.scenarios.admission import (
    SETTINGS,
    bootstrap_cluster,
    form_cluster,
    has_three_voters,
    join,
    states,
)

from microos._base.codec import encode
from microos._base.types import BootId, Incarnation, parse_address
from microos._kernel.consensus.member.group import MemberGroup
from microos._kernel.consensus.sessions.driver import SUBMIT
from microos._kernel.membership.ring_membership import STATE_RING, RingAdvert
from microos._kernel.net.certificates import CONTROL
from microos._kernel.net.handshake import CHUNK, Bye, link_frame
from microos._kernel.net.wire import FLAG_CONTROL
from microos.errors import MicroosError, RejectedError, UnauthorizedError
from microos.gossip.broadcast import pack
from microos.gossip.messages import UserState
from microos.gossip.state import signed_part
from microos.raft.entry import LogCommand
from microos.raft.sessions import CloseSessions
from microos.testing._sim.machine import PORT
from tests.support import attacker
from tests.support.attacker import request_admission
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


def test_a_join_token_cannot_be_guessed_redirected_or_retried_with_another_key() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        double = await cluster[1].auth.cluster.create_join_token(uses=2)

        parts = parse_token(double)
        guessed = replace(parts, secret=b"g" * 16)
        assert await request_admission(cluster, str(guessed)) == "token_unknown"
        foreign = replace(parts, key=b"k" * 32)
        assert await request_admission(cluster, str(foreign)) == "unauthenticated"
        # A machine that gets no response retries its request, though here with a different key.
        assert await request_admission(cluster, double) == ""
        assert await request_admission(cluster, double) == "identity"

    run_cluster(scenario, 2, first=0, settings=SETTINGS)


def test_invalid_keys_from_a_faulty_member_do_not_stop_the_requesting_machine() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        faulty = cluster[1]._kernel.admission
        assert faulty is not None
        cluster.partition([0], [1, 2])
        keys = faulty.keys.credentials.cluster
        keys = replace(keys, secrets=keys.secrets * 2, changes=keys.changes + 1)
        faulty.keys.credentials = replace(faulty.keys.credentials, cluster=keys)
        cluster.crash(2, power=False)
        cluster.restart(2)
        await cluster.sleep(10.0)
        faulty.keys.credentials = replace(
            faulty.keys.credentials, cluster=replace(keys, secrets=keys.secrets[:1])
        )
        cluster.heal()
        await cluster.ready()

    run_cluster(scenario, 3, first=0, settings=SETTINGS.replace(raft={"voters": 1}))


def test_revoking_a_machine_revokes_its_join_tokens() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await has_three_voters(cluster)
        assert cluster.leader() == 0

        async def create_tokens() -> None:
            while True:
                with suppress(MicroosError):
                    await cluster[3].auth.cluster.create_join_token(timeout=1.0)

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(create_tokens)
            await cluster.sleep(0.5)
            await cluster[1].auth.cluster.revoke_member("n3")
            await cluster.sleep(2.0)
            nursery.cancel_scope.cancel()

        members = cluster[0]._kernel.admission
        assert members is not None
        assert members.registry.tokens == {}

    run_cluster(scenario, 4, first=0, settings=SETTINGS)


def test_a_replayed_join_admits_no_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    recorded: list[bytes] = []

    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        token = await cluster[0].auth.cluster.create_join_token(uses=2)
        deliver = cluster.rules.delivered

        def record(kind: str, sender: str, receiver: str, data: bytes) -> None:
            if sender == "client":
                recorded.append(data)
            deliver(kind, sender, receiver, data)

        monkeypatch.setattr(cluster.rules, "delivered", record)
        assert await request_admission(cluster, token) == ""
        monkeypatch.undo()

        stream = await cluster.outside_host().dial(parse_address(cluster[0].address))
        for data in recorded:
            await stream.send_all(data)
        with suppress(trio.BrokenResourceError):
            while await stream.receive_some(CHUNK):
                pass

        members = cluster[0]._kernel.admission
        assert members is not None
        (left,) = members.registry.tokens.values()
        assert (left.uses, len(members.keys.members)) == (1, 2)

    run_cluster(scenario, 1, first=0, settings=SETTINGS)
    assert recorded


def test_an_unregistered_key_gets_no_hello_and_cannot_pose_as_a_duplicate() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        for victim in cluster.nodes:
            connection = await attacker.dial_as(
                cluster[0], cluster, cluster[1], victim.id, key=b"s" * 32
            )
            hello = attacker.hello(victim, boot=BootId(1), age=1e9)
            await connection.stream.send_all(link_frame(hello))
            await connection.first_bytes()
            assert await connection.message() == Bye("identity")
        await cluster.sleep(1.0)
        assert states(cluster, 0) == {"n0": "ALIVE", "n1": "ALIVE"}

    run_cluster(scenario, 2, first=0, settings=SETTINGS)


@pytest.mark.guarantee("calls", "Peer authentication")
def test_no_member_can_impersonate_another() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join(cluster, 3, "orders")
        await cluster.ready()
        honest, hostile = cluster[0]._kernel, cluster[2]._kernel

        # Links: present a certificate with another member's ID, and then a CLI certificate.
        connection = await attacker.dial_as(cluster[2], cluster, cluster[1], cluster[0].id)
        await connection.stream.send_all(link_frame(attacker.hello(cluster[0])))
        await connection.first_bytes()
        assert await connection.message() == Bye("identity")
        connection = await attacker.dial_as(cluster[2], cluster, cluster[1], CONTROL, FLAG_CONTROL)
        await connection.first_bytes()
        assert await connection.message() == Bye("plain")

        # Gossip: announce another member's state, with the attacker's own proof or a stale one.
        me = honest.members.gossip.core._state
        alive = replace(me.alive_of(me.me), incarnation=Incarnation(me.me.incarnation + 5), port=1)
        assert hostile.admission is not None
        signed = replace(alive, signature=hostile.admission.keys.sign(signed_part(alive)))
        leave = encode(RingAdvert(participate=False, departure="leave"))
        state = UserState(honest.local.boot, STATE_RING, 99, leave, signed.signature)
        to = parse_address(cluster[1].address)
        hostile.members.gossip.send_datagram(
            pack([encode(alive), encode(signed), encode(state)]), to
        )
        await cluster.sleep(1.0)
        assert cluster[1].statistics().counters["admission.forged"] == 3
        assert {m.address.port for m in cluster[1].members()} == {PORT}

        # Locks: submit a command in another member's session.
        leader = cluster[cluster.leader()]
        assert leader.id != hostile.node_id
        await cluster[2].config.set("limits", 1)
        async with cluster[1].sync.lock("ledger", ttl=30.0) as lease:
            assert isinstance(hostile.log.group, MemberGroup)
            sessions = hostile.log.group.state_machines.sessions().items()
            own = next(id for id, info in sessions if info.node_id == hostile.node_id)
            others = [id for id, info in sessions if info.node_id == cluster[1].id]
            commands = [
                encode(LogCommand(0, id, 1000 + number, 0, encode(CloseSessions((other,)))))
                for other in others
                for number, id in enumerate((own, other))
            ]
            hostile.log.group.consensus.raft.propose(commands, hostile.runtime.clock.now())
            hostile.log.group.consensus._schedule_turn()
            await cluster.sleep(1.0)
            counted = leader.statistics().counters["raft.foreign_sessions"]
            assert counted == len(commands) > 0
            with pytest.raises(RejectedError, match="belongs to another node's session"):
                await attacker.request(cluster[2], leader.id, SUBMIT, commands[0], timeout=1.0)
            lease.check()

        # Services: n3's join token only permits `orders`.
        cluster[3].discovery.announce("orders")
        with pytest.raises(UnauthorizedError, match="not authorized to announce 'bank'"):
            cluster[3].discovery.announce("bank")
        cluster[3]._kernel.members.may_announce = lambda node_id, service: True  # type: ignore[method-assign]
        cluster[3].discovery.announce("bank")
        await cluster.sleep(1.0)
        assert cluster[3].discovery.services() == ("bank", "orders")
        assert cluster[1].discovery.services() == ("orders",)

        rejected = (await cluster[1].monitor.denials()).denials
        assert {(rejection.resource, rejection.source) for rejection in rejected} == {
            ("cluster.announce", "n0"),
            ("cluster.session", "n2"),
            ("cluster.announce/bank", "n3"),
        }

    run_cluster(scenario, 4, first=0, settings=SETTINGS)
