"""Machines that abuse connections and registration to evade rules or revocation."""

from __future__ import annotations

from contextlib import suppress
from itertools import count
from math import inf
from typing import Any

import pytest
import trio
from microos._kernel.membership.roster import ClientRoster
from tests.support.scenarios.admission import form_cluster
from tests.support.scenarios.untrusted_clients import join_client, run

from microos._base import limits
from microos._base.types import registered_id, untrusted_node_id
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.feed.protocol import FeedRequest
from microos._kernel.net.handshake import UseLink, link_frame
from microos._kernel.net.wire import Channel, pack_frames
from microos.errors import MicroosError
from microos.rpc.core import RpcConnection
from microos.rpc.reassembly import ReassemblyTotal
from tests.support import attacker
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim]


async def hang(*_: object) -> None:
    await trio.sleep_forever()


async def form_voters(cluster: Cluster) -> None:
    await form_cluster(cluster, 1, 2)
    await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)


@pytest.mark.slow
@pytest.mark.parametrize("number", [2, 3], ids=["member", "client"])
def test_a_handshake_cannot_outlast_a_revocation(number: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_voters(cluster)
        await join_client(cluster, 3, "thumbnails")
        await cluster.sleep(1.0)
        connection = await attacker.begin_handshake(cluster[number], cluster[0])
        await cluster[0].auth.cluster.revoke_member(cluster[number].name)
        await connection.stream.send_all(link_frame(UseLink()))
        await cluster.sleep(0.5)
        assert cluster[number].id not in cluster[0]._kernel.transport._connected()

    run(scenario, 4)


@pytest.mark.slow
def test_a_client_cannot_shed_its_service_by_calling_on_a_replaced_connection() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 3, "thumbnails")
        sources, connections = [], []

        async def handler(call: IncomingCall) -> bytes:
            sources.append(call.source)
            return b""

        cluster[0]._kernel.calls.serve("payments.charge", handler, is_application=True)
        links: Any = cluster[3]._kernel.transport.links
        links.dial = hang
        for boot in (5, 5, 6):
            connections.append(await attacker.begin_handshake(cluster[3], cluster[0], boot=boot))
            await connections[-1].stream.send_all(link_frame(UseLink()))
            await cluster.sleep(0.05)

        for connection in connections[::2]:
            rpc = RpcConnection(count(1), ReassemblyTotal())
            rpc.call("payments.charge", b"", deadline=inf, now=links.clock.now())
            await connection.stream.send_all(b"".join(pack_frames(Channel.RPC, rpc.take().frames)))
            await cluster.sleep(0.1)
        assert sources == ["thumbnails"]

    run(scenario, 4)


@pytest.mark.slow
def test_a_client_that_pretends_to_leave_stays_revocable_until_it_is_disconnected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 3, "thumbnails", data_dir=None)
        await cluster.sleep(1.0)
        member = cluster[0]._kernel
        client: Any = cluster[3]._kernel
        transport: Any = client.transport
        transport.disconnect_unregistered = lambda: None
        farewell = attacker.announcement(cluster[3], is_leaving=True)
        await attacker.submit(cluster[3], ClientRoster, farewell)
        await cluster.sleep(10.0)
        assert len(cluster[0].auth.cluster.machines()) == 2

        sessions: Any = client.log.group.sessions
        sessions.get = hang
        sessions._renew = lambda ids: None
        await cluster.wait_until(lambda: len(cluster[0].auth.cluster.machines()) == 1, 120.0)
        assert not member.transport._connected()

    run(scenario, 4)


def test_a_machine_can_be_revoked_by_an_id_that_another_has_chosen_as_its_name() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        machine_id = registered_id(cluster[1].id)
        await join_client(cluster, 2, name=machine_id)
        await cluster[0].auth.cluster.revoke_member(machine_id)
        assert [each.is_revoked for each in cluster[0].auth.cluster.machines()].count(True) == 1
        assert cluster[0]._kernel.transport._connected() == [cluster[2].id]

    run(scenario, 3)


@pytest.mark.slow
def test_one_machine_cannot_take_all_links_or_state_streams(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "STATE_STREAMS_MAX", 4)
    monkeypatch.setattr(limits, "CLIENT_PROCESSES_MAX", 1)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        member, client = cluster[0], cluster[1]
        invented = untrusted_node_id("0" * 15, registered_id(client.id))
        hello = attacker.hello(client, node_id=invented)
        key = attacker.public_key(client)
        assert member._kernel.transport._admit(hello, key) == "too_many_processes"

        async def follow() -> None:
            with suppress(MicroosError):
                await attacker.open_feed(client, member.id, FeedRequest(), timeout=inf)

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(follow)
            await cluster.sleep(1.0)
            await join_client(cluster, 2)
            nursery.cancel_scope.cancel()

    run(scenario, 3)


@pytest.mark.slow
def test_a_revoked_member_makes_its_clients_fail_over() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_voters(cluster)
        await join_client(cluster, 3)
        log: Any = cluster[3]._kernel.log
        log.group._next_member = cluster[1].id
        log.group._stream_scope.cancel()
        await cluster.sleep(3.0)
        assert log.followed == cluster[1].id

        await cluster[0].auth.cluster.revoke_member(cluster[1].name)
        await cluster.wait_until(lambda: log.followed not in (None, cluster[1].id), 1.0)

    run(scenario, 4)
