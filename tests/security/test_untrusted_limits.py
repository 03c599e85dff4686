"""What a hostile untrusted client can't obtain, claim or exhaust."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from microos._kernel.admission.registry import CreateJoinToken, MemberRegistry
from microos._kernel.membership.roster import ClientRoster
from msgspec import Struct
from msgspec.structs import replace
from tests.support.scenarios.admission import SETTINGS, form_cluster
from tests.support.scenarios.untrusted_clients import join_client, run, thumbnails

from microos._base import limits
from microos._base.codec import encode
from microos._base.security.access import ADMIN, AuditContext, Identity
from microos._base.types import BootId, NodeId, registered_id, untrusted_node_id
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.calls.streams import ENDPOINT, INTERNAL_ENDPOINT
from microos._kernel.consensus.feed.protocol import COMMIT, CommitRequest, FeedRequest
from microos._kernel.consensus.sessions.driver import SUBMIT
from microos._kernel.membership.health import HealthAdvert, health_of
from microos._kernel.net.wire import Channel
from microos._node.admin.operations import operations
from microos._node.web.endpoint import HttpCaller
from microos.auth._messages import Rejection
from microos.errors import LimitError, MicroosError, UnauthorizedError
from microos.raft.entry import LogCommand
from microos.raft.sessions import CloseSessions, ExpireSessions, OpenSession
from microos.service import Service
from tests.support import attacker
from tests.support.attacker import request_admission
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


@pytest.mark.slow
def test_a_client_obtains_neither_a_full_snapshot_nor_another_clients_token() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        await join_client(cluster, 2)
        await join_client(cluster, 3)
        await cluster.sleep(1.0)
        member, client, other = (cluster[number] for number in (0, 2, 3))

        with pytest.raises(UnauthorizedError, match="full snapshot"):
            await attacker.open_feed(client, member.id, FeedRequest(needs_all=True))

        async def echo_token(call: IncomingCall) -> bytes:
            return call.token.encode()

        client._kernel.access.own = Identity("orders", frozenset(), token="secret")
        for node, expected in ((member, b"secret"), (other, b"")):
            node._kernel.calls.untrusted_handlers["microos.echo"] = echo_token
            reply = await attacker.request(client, node.id, "microos.echo", b"")
            assert reply.body == expected

    run(scenario, 4)


@pytest.mark.slow
def test_a_client_cannot_pose_as_a_member_or_a_database_or_discredit_others() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        await join_client(cluster, 2)
        member, client = cluster[0]._kernel, cluster[2]
        node_id = NodeId(client.id)

        lie = attacker.announcement(client, health=HealthAdvert("ready", failing=(1,)))
        with pytest.raises(UnauthorizedError, match="attributed to another node"):
            await attacker.submit(client, ClientRoster, replace(lie, name="n1"))
        await attacker.submit(client, ClientRoster, lie)
        await member.log.barrier(timeout=5.0)
        [listed] = [each for each in cluster[0].members() if each.node_id == node_id]
        assert health_of(listed) == HealthAdvert("ready")

        # A token without a list of services allows all of them, except for databases.
        may_announce = partial(member.members.may_announce, node_id)
        assert [may_announce("orders"), may_announce("db.shop")] == [True, False]
        report = cluster[2]._features.auth_driver.rejections._report
        with pytest.raises(UnauthorizedError, match="only members restore"):
            await report.run(Rejection("reject backup", "", ""), 5.0)

    run(scenario, 3)


@pytest.mark.slow
def test_a_machine_stays_within_its_quotas(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        await join_client(cluster, 2)
        client, bucket = cluster[2], cluster[2].kv.bucket("carts", int)
        await bucket.put("ann", 1)

        monkeypatch.setattr(limits, "CLIENT_PROCESSES_MAX", 0)
        with pytest.raises(LimitError):
            await attacker.submit(client, ClientRoster, attacker.announcement(client))
        monkeypatch.setattr(limits, "KV_CLIENT_OPERATIONS_MAX", 0)
        with pytest.raises(MicroosError):
            await bucket.get("ann")
        monkeypatch.setattr(limits, "CLIENT_SESSIONS_MAX", 0)
        with pytest.raises(MicroosError):
            await client._kernel.log.session(77.0, timeout=5.0)

    run(scenario, 3)


@pytest.mark.slow
def test_a_client_cannot_act_as_a_member_or_as_another_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join_client(cluster, 3, "thumbnails")
        token = await cluster[0].auth.cluster.create_join_token(client=True)
        assert await request_admission(cluster, token) == "client_only"
        member, client = cluster[0]._kernel, cluster[3]._kernel
        assert member.registered
        assert member.log.group
        theirs = (await member.log.session(30.0, timeout=5.0)).id
        own = (await client.log.session(30.0, timeout=5.0)).id

        request = partial(attacker.request, cluster[3], member.node_id)
        about, boot = AuditContext(1, "root", "n3"), BootId(1)
        impostor = attacker.announcement(cluster[3], node_id=member.node_id, boot=boot, name="n0")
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
            before = cluster[0].statistics().counters.get("admission.members_only", 0)
            send = partial(client.transport.links.send, member.node_id, channel, b"\x90")
            await cluster.wait_until(send, 10.0)
            await cluster.sleep(0.5)
            assert cluster[0].statistics().counters["admission.members_only"] == before + 1

        # Its key is valid only for IDs that mark it as untrusted, and for its token's services.
        key = attacker.public_key(cluster[3])
        machine_id = registered_id(client.node_id)
        assert [
            member.registered.rejection_reason(attacker.hello(cluster[3], **changes), key)
            for changes in (
                {"node_id": untrusted_node_id("0" * 15, machine_id)},
                {"node_id": machine_id},
                {"node_id": cluster[1].id},
                {"service": ""},
                {"service": "payments"},
            )
        ] == ["", "unregistered", "identity", "service", "service"]

    run(scenario, 4)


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
