"""Clients that joined with a token: what they hold, how they take part, and what they can't do."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from msgspec import Struct
from msgspec.structs import replace

import microos
from microos._admin.operations import operations
from microos._base.codec import encode
from microos._base.duration import DerivedTimeouts
from microos._base.types import BootId, NodeId, registered_id, untrusted_node_id
from microos._cluster.admission.registry import CreateJoinToken, MemberRegistry
from microos._cluster.calls.streams import ENDPOINT, INTERNAL_ENDPOINT
from microos._cluster.consensus.feed.protocol import COMMIT, CommitRequest
from microos._cluster.consensus.sessions.driver import SUBMIT
from microos._cluster.membership.health import HealthAdvert
from microos._cluster.membership.roster import AnnounceClient, ClientRoster
from microos._net.wire import Channel
from microos._security.access import ADMIN, AuditContext
from microos.errors import UnauthorizedError
from microos.http._endpoint import HttpCaller
from microos.raft.entry import LogCommand
from microos.raft.sessions import CloseSessions, ExpireSessions, OpenSession
from microos.service import Service
from tests.acceptance.test_admission import SETTINGS, form_cluster, is_ready, request_admission
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

PRESENCE_TTL = DerivedTimeouts().presence_ttl
WHERE = microos.remote("thumbnails.where", returns=str)


async def join_client(cluster: Cluster, number: int, *services: str, **settings: Any) -> str:
    """Start a machine as an untrusted client that may run `services`, and return its token."""
    token = await cluster[0].auth.cluster.create_join_token(services=services, client=True)
    ring = replace(cluster.settings.ring, participate=False)
    cluster.start(number, seeds=(), join_token=token, client=True, ring=ring, **settings)
    await cluster.wait_until(lambda: is_ready(cluster, number), 10.0, f"n{number} was ready")
    return token


def thumbnails(number: int) -> list[Service]:
    service = Service("thumbnails")

    @service.rpc
    async def where() -> str:
        return f"n{number}"

    return [service] * (number == 3)


def instances(cluster: Cluster, seen_by: int) -> list[str]:
    return [each.node for each in cluster[seen_by].discovery.instances("thumbnails")]


def run(scenario: Any, nodes: int = 5) -> None:
    run_cluster(scenario, nodes, settings=SETTINGS, services=thumbnails, first=0)


def test_a_client_serves_and_calls_without_keys_or_datagrams() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        traffic: set[str] = set()
        cluster._rules.taps["kinds"] = lambda kind, sender, receiver, data: (
            traffic.add(kind) if {sender, receiver} & {"n3", "n4"} else None
        )
        await join_client(cluster, 3, "thumbnails")
        await join_client(cluster, 4)
        await cluster.wait_until(lambda: all(instances(cluster, n) for n in (0, 4)), 1.0)
        assert [await cluster[n].call(WHERE) for n in (0, 4)] == ["n3", "n3"]
        await cluster[0].auth.cluster.rotate_keys()
        await cluster.sleep(3 * PRESENCE_TTL)

        assert [await cluster[n].call(WHERE) for n in (0, 4)] == ["n3", "n3"]
        assert {m.state.name for n in range(5) for m in cluster[n].members()} == {"ALIVE"}
        assert traffic == {"segment"}
        member, client = cluster[0]._kernel, cluster[3]._kernel
        assert member.registered
        assert client.registered
        assert client.log.group
        keys = member.registered.credentials.cluster
        held = encode(client.registered.credentials) + b"".join(
            client.log.group.state_machines.snapshot()
        )
        assert client.keyring is None
        assert not [key for key in (keys.traffic, *keys.secrets) if key in held]
        assert not client.registered.registry.tokens
        # No machine can derive another's HTTP token, as it could from the public cluster ID.
        assert len({cluster[n].http_token for n in (0, 3, 4)}) == 3

    run(scenario)


def test_a_client_leaves_dies_and_returns_with_its_machines_credential() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join_client(cluster, 3, "thumbnails")
        await join_client(cluster, 4, data_dir=None)
        ids = [cluster[3].id]
        for end, within in ((cluster.stop, 0.5), (cluster.crash, PRESENCE_TTL + 1.0)):
            await cluster.wait_until(lambda: instances(cluster, 4) == ids[-1:], 1.0)
            if (ending := end(3)) is not None:
                await ending
            await cluster.wait_until(lambda: not instances(cluster, 4), within)
            cluster.start(3)
            await cluster.wait_until(lambda: is_ready(cluster, 3), 10.0)
            ids.append(cluster[3].id)

        assert len(set(ids)) == 3
        assert len({registered_id(each) for each in ids}) == 1
        await cluster.stop(4)  # Without a data directory, its registration ends with it.
        await cluster.wait_until(lambda: len(cluster[0].auth.cluster.machines()) == 4, 10.0)

    run(scenario)


@pytest.mark.slow
def test_a_client_outlives_a_lost_quorum_and_the_member_that_admitted_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 3, "thumbnails")
        for number in (1, 2):
            token = await cluster[0].auth.cluster.create_join_token()
            cluster.start(number, seeds=(), bootstrap="seeds", join_token=token)
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
        await cluster.sleep(1.0)
        cluster.crash(0)
        cluster.crash(1)
        await cluster.sleep(3 * PRESENCE_TTL)
        assert await cluster[2].call(WHERE) == "n3"

        cluster.start(1)
        await cluster.sleep(3 * PRESENCE_TTL)
        assert await cluster[1].call(WHERE) == "n3"
        await cluster.stop(3)
        cluster.start(3)
        await cluster.wait_until(lambda: is_ready(cluster, 3), 10.0)
        await cluster.wait_until(lambda: instances(cluster, 1) == [cluster[3].id], 1.0)

    run(scenario, 4)


def test_a_client_cannot_act_as_a_member_or_as_another_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join_client(cluster, 3, "thumbnails")
        token = await cluster[0].auth.cluster.create_join_token(client=True)
        assert await request_admission(cluster, token) == "client_only"
        member, client = cluster[0]._kernel, cluster[3]._kernel
        assert member.registered
        assert client.registered
        assert member.log.group
        theirs = (await member.log.session(30.0, timeout=5.0)).id
        own = (await client.log.session(30.0, timeout=5.0)).id

        async def request(endpoint: str, body: bytes) -> None:
            deadline = client.runtime.clock.now() + 5.0
            await client.calls.attempt(member.node_id, endpoint, body, deadline)

        about, address, boot = AuditContext(1, "root", "n3"), client.local.address, BootId(1)
        impostor = AnnounceClient(
            member.node_id, boot, "n0", address, "", b"", HealthAdvert(), False
        )
        for state_machine, session, body in [
            (0, 0, OpenSession(5.0, member.node_id, boot)),
            (0, own, CloseSessions((theirs,))),
            (0, theirs, CloseSessions((theirs,))),
            (0, 0, ExpireSessions((theirs,))),
            (MemberRegistry.number, own, CreateJoinToken(about, bytes(32), (), 1 << 40, 1)),
            (ClientRoster.number, own, impostor),
        ]:
            command = encode(LogCommand(state_machine, session, 1, 0, encode(body)))
            with pytest.raises(UnauthorizedError):
                await request(COMMIT, encode(CommitRequest([command])))
        assert theirs in member.log.group.state_machines.sessions()

        internal = {*member.calls._handlers, *member.calls._inline}
        closed = internal - {*member.calls.untrusted_handlers, ENDPOINT, INTERNAL_ENDPOINT}
        assert SUBMIT in closed
        for endpoint in sorted(closed):
            with pytest.raises(UnauthorizedError, match="can only be called by members"):
                await request(endpoint, b"")

        for channel in (Channel.GOSSIP, Channel.RAFT, Channel.SNAPSHOT, Channel.BOOTSTRAP):
            before = member.runtime.counters["admission.members_only"]
            send = partial(client.transport.links.send, member.node_id, channel, b"\x90")
            await cluster.wait_until(send, 10.0)
            await cluster.sleep(0.5)
            assert member.runtime.counters["admission.members_only"] == before + 1

        # Its key is valid only for IDs that mark it as untrusted, and for its token's services.
        hello, key = client.transport._hello(), client.registered.credentials.own_entry().key[:32]
        machine_id = registered_id(client.node_id)
        assert [
            member.registered.rejection_reason(replace(hello, **changes), key)
            for changes in (
                {"node_id": untrusted_node_id("0" * 15, machine_id)},
                {"node_id": machine_id},
                {"node_id": cluster[1].id},
                {"service": ""},
                {"service": "payments"},
            )
        ] == ["", "unregistered", "identity", "service", "service"]

    run(scenario, 4)


def test_revoking_a_client_disconnects_it_from_members_and_other_clients() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join_client(cluster, 3, "thumbnails")
        await join_client(cluster, 4)
        await cluster.wait_until(lambda: bool(instances(cluster, 4)), 1.0)
        await cluster[4].call(WHERE)

        await cluster[1].auth.cluster.revoke_member(cluster[3].name)
        await cluster.sleep(1.0)

        revoked = NodeId(cluster[3].id)
        for number in (0, 1, 2, 4):
            assert not cluster[number]._kernel.transport.links.is_linked(revoked)
            assert not instances(cluster, number)
        await cluster.wait_until(lambda: "revoked" in cluster[3].statistics().reason, 10.0)

    run(scenario)


class Order(Struct):
    total: int


def test_an_admin_operation_on_a_client_does_not_inherit_its_services_access() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        member = cluster[0]
        await member.db.serve("shop", "sqlite://")
        await member.db.table("orders", Order, database="shop").put("o", Order(1))
        secret = await member.auth.accounts.create("root", scopes=[ADMIN])
        token = (await member.auth.issue("root", secret)).access_token
        await join_client(cluster, 1, "web")
        client, policy = cluster[1], member.auth.policy
        caller = HttpCaller(client, client._kernel.runtime.clock, client._kernel.access, 5, token)
        requests: dict[str, dict[str, Any]] = {
            "call.collect": {"endpoint": "thumbnails.where"},
            "db.read": {"database": "shop", "table": "orders", "id": "o"},
        }

        async def change(add: Any, **options: Any) -> None:
            for resource in ("thumbnails.*", "db.read/shop.*"):
                with member._kernel.access.exempt():
                    await add(resource, **options)
            await cluster.sleep(2.0)

        async def assert_denied() -> None:
            for name, arguments in requests.items():
                with pytest.raises(UnauthorizedError):
                    await operations()[name].invoke(caller, arguments)
            assert await operations()["db.tables"].invoke(caller, {"database": "shop"}) == []

        await policy.set_mode("enforce")
        await change(policy.allow, source="web", scope="")
        assert await client.db.table("orders", Order, database="shop").read("o")
        await assert_denied()
        await change(policy.allow, scope=ADMIN)
        for name, arguments in requests.items():
            assert await operations()[name].invoke(caller, arguments)
        # A client can't evade a rule by claiming that its request is an admin operation.
        await change(policy.deny, source="web")
        await assert_denied()

    def services(number: int) -> list[Service]:
        return [Service("web")] if number else thumbnails(3)

    run_cluster(scenario, 2, settings=SETTINGS, services=services, first=0)
