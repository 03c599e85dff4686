"""What a hostile untrusted client can't obtain, claim or exhaust, whatever the policy says."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from microos._base import limits
from microos._base.codec import encode
from microos._base.types import registered_id
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.calls.outgoing import CallerStreams
from microos._cluster.calls.streams import ItemReceiver
from microos._cluster.consensus.feed.protocol import FEED, FeedRequest, FeedResponse
from microos._cluster.membership.health import HealthAdvert, health_of
from microos._cluster.membership.roster import AnnounceClient, ClientRoster
from microos._security.access import Identity
from microos.auth._messages import Rejection
from microos.errors import LimitError, MicroosError, UnauthorizedError
from tests.acceptance.test_admission import form_cluster, is_ready, request_admission
from tests.acceptance.test_untrusted_clients import join_client, run
from tests.sim.scenario import Cluster

pytestmark = [pytest.mark.sim]


def test_a_client_obtains_neither_a_full_snapshot_nor_another_clients_token() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        await join_client(cluster, 2)
        await join_client(cluster, 3)
        await cluster.sleep(1.0)
        member, client, other = (cluster[n]._kernel for n in (0, 2, 3))
        calls, deadline = client.calls, client.runtime.clock.now() + 5.0

        feed = ItemReceiver[FeedResponse](
            FEED, FeedResponse, scheduler=calls.scheduler, idle=5.0, at_caller=True
        )
        request, streams = encode(FeedRequest(needs_all=True)), CallerStreams(None, feed)
        with pytest.raises(UnauthorizedError, match="full snapshot"):
            await calls.attempt(member.node_id, FEED, request, deadline, streams=streams)

        async def echo_token(call: IncomingCall) -> bytes:
            return call.token.encode()

        client.access.own = Identity("orders", frozenset(), token="secret")
        for node, expected in ((member, b"secret"), (other, b"")):
            node.calls.untrusted_handlers["microos.echo"] = echo_token
            reply = await calls.attempt(node.node_id, "microos.echo", b"", deadline)
            assert reply.body == expected

    run(scenario, 4)


def test_a_client_cannot_pose_as_a_member_or_a_database_or_discredit_others() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        await join_client(cluster, 2)
        member, client = cluster[0]._kernel, cluster[2]._kernel
        node_id, local = client.node_id, client.local

        health = HealthAdvert("ready", failing=(1,))
        lie = AnnounceClient(node_id, local.boot, "n1", local.address, "", b"", health, False)
        with pytest.raises(UnauthorizedError, match="attributed to another node"):
            await client.log.execute(ClientRoster, lie, timeout=5.0)
        await client.log.execute(ClientRoster, replace(lie, name=local.name), timeout=5.0)
        await member.log.barrier(timeout=5.0)
        [listed] = [each for each in member.members.all() if each.node_id == node_id]
        assert health_of(listed) == HealthAdvert("ready")

        # A token without a list of services allows all of them, except for databases.
        may_announce = partial(member.members.may_announce, node_id)
        assert [may_announce("orders"), may_announce("db.shop")] == [True, False]
        report = cluster[2]._features.auth_driver.rejections._report
        with pytest.raises(UnauthorizedError, match="only members restore"):
            await report.run(Rejection("reject backup", "", ""), 5.0)

    run(scenario, 3)


def test_a_machine_stays_within_its_quotas(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        await join_client(cluster, 2)
        client, bucket = cluster[2]._kernel, cluster[2].kv.bucket("carts", int)
        await bucket.put("ann", 1)
        local, health = client.local, HealthAdvert()
        entry = AnnounceClient(
            local.node_id, local.boot, local.name, local.address, "", b"", health, False
        )

        monkeypatch.setattr(limits, "CLIENT_PROCESSES_MAX", 0)
        with pytest.raises(LimitError):
            await client.log.execute(ClientRoster, entry, timeout=5.0)
        monkeypatch.setattr(limits, "KV_CLIENT_OPERATIONS_MAX", 0)
        with pytest.raises(MicroosError):
            await bucket.get("ann")
        monkeypatch.setattr(limits, "CLIENT_SESSIONS_MAX", 0)
        with pytest.raises(MicroosError):
            await client.log.session(77.0, timeout=5.0)

    run(scenario, 3)


def test_revoking_a_client_invalidates_the_token_that_it_joined_with() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        token = await cluster[0].auth.cluster.create_join_token(uses=2)
        ring = replace(cluster.settings.ring, participate=False)
        cluster.start(2, seeds=(), join_token=token, client=True, ring=ring)
        await cluster.wait_until(lambda: is_ready(cluster, 2), 10.0)

        await cluster[0].auth.cluster.revoke_member(registered_id(cluster[2].id))

        assert await request_admission(cluster, token) == "token_unknown"

    run(scenario, 3)
