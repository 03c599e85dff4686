"""What belongs to a service stays its own: its token, its accounts and its consumer groups."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.scenarios.admission import SETTINGS, form_cluster
from tests.support.scenarios.untrusted_clients import join_client

import microos
from microos import Node
from microos._base import limits
from microos._base.security.access import ADMIN, SIGN_UP, Identity, acting_as
from microos._base.types import registered_id
from microos._node.admin.operations import operations
from microos._node.admin.registry import AdminCaller
from microos._node.web.endpoint import HttpCaller
from microos.auth import _passwords as passwords
from microos.auth._messages import CreateAccount, StoredAccount
from microos.auth._state_machine import AuthStateMachine
from microos.errors import ConflictError, LimitError, RejectedError
from microos.event._groups.commands import JoinGroup
from microos.event._groups.state_machine import GroupStateMachine
from microos.service import Service
from microos.settings import AuthSettings
from microos.task._schedules import AdvanceSchedule, ScheduleSpec
from microos.task._state_machine import TaskStateMachine
from tests.support import attacker
from tests.support.hostile_client import denied
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

RESIZE = microos.remote("thumbnails.resize", returns=None)
HEDGED = microos.remote("thumbnails.measure", returns=None, idempotent=True)
STREAM = microos.remote("thumbnails.frames", yields=int)
FORWARD = microos.remote("thumbnails.forward", returns=str)
WHO = microos.remote("vault.who", returns=str)


async def join_with_account(cluster: Cluster, number: int, name: str, *scopes: str) -> Node:
    secret = await cluster[0].auth.accounts.create(name, scopes=scopes)
    auth = AuthSettings(client_id=name, client_secret=secret)
    await join_client(cluster, number, name, auth=auth)
    await cluster[number].auth.token()
    return cluster[number]


@pytest.mark.guarantee("untrusted-clients", "Ownership")
def test_a_callee_cannot_reuse_the_token_of_a_service_or_of_an_operator() -> None:
    received: list[Identity] = []
    thumbnails, vault = Service("thumbnails"), Service("vault")

    def keep_token() -> None:
        identity = microos.current_call().identity
        assert identity is not None
        received.append(identity)

    @thumbnails.rpc
    async def resize() -> None:
        keep_token()

    @thumbnails.rpc(idempotent=True)
    async def measure() -> None:
        keep_token()

    @thumbnails.rpc
    async def frames() -> AsyncIterator[int]:
        keep_token()
        yield 1

    @thumbnails.rpc
    async def forward() -> str:
        return await microos.current_node().call(WHO)

    @vault.rpc(public=True)
    async def who() -> str:
        identity = microos.current_call().identity
        return "" if identity is None else identity.name

    async def call_every_way(caller: Node) -> None:
        await caller.call(RESIZE)
        await caller.call(HEDGED)
        async with caller.call(STREAM) as items:
            assert [item async for item in items] == [1]

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        member = cluster[0]
        auth = member.auth
        web = await join_with_account(cluster, 1, "web", ADMIN, "carts")
        callee = await join_with_account(cluster, 2, "thumbnails")

        async def log_in(name: str, scopes: list[str], **options: Any) -> Identity:
            secret = await auth.accounts.create(name, scopes=scopes, user=True)
            return await auth.verify((await auth.issue(name, secret, **options)).access_token)

        root = await log_in("root", [ADMIN, "carts"])
        ann = await log_in("ann", ["shop"])
        restricted = await log_in("bob", ["carts"], audience=["thumbnails", "neighbor"])
        await auth.policy.allow("kv.*/carts", scope="carts")
        await auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)

        await call_every_way(web)
        for sender in (web, member):
            with acting_as(root):
                await call_every_way(sender)
        assert [each.name for each in received] == ["web"] * 3 + ["root"] * 6
        assert await web.call(WHO) == "web"  # Its token is now in the vault's cache.

        # A service's call doesn't lend its account, and a user's never borrows the callee's.
        assert await web.call(FORWARD) == "thumbnails"
        for user, seen in ((ann, "ann"), (root, "")):
            with acting_as(user):
                assert await web.call(FORWARD) == seen

        attacker.remove_checks(callee)
        list_accounts = operations()["account.list"]
        # The member runs `neighbor`, which mustn't make Bob's token valid for the rest of it.
        for token in dict.fromkeys(each.token for each in (*received, restricted)):
            with acting_as(Identity("stolen", frozenset(), token=token)):
                assert await callee.call(WHO) == ""
            callee._kernel.calls.request_token = partial(str, token)
            clock, policy = member._kernel.runtime.clock, member._kernel.access
            await denied(
                callee.kv.bucket("carts", int, durable=True).put("ann", 1),
                callee.auth.accounts.create("backdoor", scopes=[ADMIN]),
                callee._features.auth_driver.issuer.bind_own(token),
                list_accounts.invoke(AdminCaller(member, clock, policy, 5.0, token), {}),
                list_accounts.invoke(HttpCaller(member, clock, policy, 5.0, token), {}),
            )
        for each in received:
            await denied(auth.verify(each.token))
            await callee.auth.revoke(each.token)
        assert await auth.verify(root.token)

    services = {0: [vault, Service("neighbor")], 1: [Service("web")], 2: [thumbnails]}
    run_cluster(scenario, 3, settings=SETTINGS, services=services.__getitem__, first=0)


@pytest.mark.slow
def test_signing_users_up_grants_nothing_beyond_the_own_application_scopes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await cluster[0].auth.accounts.create("root", scopes=[ADMIN])
        web = await join_with_account(cluster, 1, "web", SIGN_UP, "shop", "microos:admin:read")
        accounts = web.auth.accounts
        attacker.remove_checks(web)
        create = partial(accounts.create, "eve", user=True)

        await accounts.create("ann", secret="plum-otter-vivid-7391", user=True, scopes=["shop"])
        assert (await web.auth.issue("ann", "plum-otter-vivid-7391")).scopes == ("shop",)

        await denied(
            create(scopes=[ADMIN]),
            create(scopes=[SIGN_UP]),
            create(scopes=["shop", "refunds"]),
            create(scopes=["orders:read"]),
            create(metadata={"role": "staff"}),
            create(login_scopes=["shop"]),
            create(redirects=["https://evil.example/"]),
            accounts.create("eve"),
            accounts.update("ann", secret="another-otter-vivid-7391"),
            accounts.delete("ann"),
        )
        with pytest.raises(ConflictError):
            await accounts.create("ROOT", user=True)
        expensive = passwords.DUMMY_HASH.replace(f"m={passwords.MEMORY}", "m=4000000")
        for forged in (StoredAccount("oidc:ann"), StoredAccount("eve", expensive)):
            command = CreateAccount(
                web._features.auth_driver.log.audit_context(), replace(forged, is_user=True)
            )
            with pytest.raises(RejectedError, match=r"invalid account name|unsupported hash"):
                await attacker.submit(web, AuthStateMachine, command)
        monkeypatch.setattr(limits, "SIGN_UP_ACCOUNTS_MAX", 3)
        with pytest.raises(LimitError):
            await create()

    run_cluster(scenario, 2, settings=SETTINGS, services=lambda n: [Service("web")] * n, first=0)


@pytest.mark.guarantee("untrusted-clients", "Ownership")
@pytest.mark.parametrize("needed", ["refunds", "returns"])
@pytest.mark.slow
def test_a_client_holds_groups_within_limits_and_only_until_it_is_revoked(
    needed: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    handled: list[tuple[str, int]] = []

    def consumer(name: str) -> list[Service]:
        service = Service(name)

        @service.on("**", group="billing", durable=True)
        async def handle(value: int) -> None:
            handled.append((name, value))

        return [service]

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        member = cluster[0]
        await join_client(cluster, 1, "squatter")
        squatter = cluster[1]

        async def groups() -> list[str]:
            return [each.name for each in await member.events.groups()]

        def join(group: str) -> JoinGroup:
            return JoinGroup(
                group,
                9,
                0,
                squatter.name,
                ("**",),
                0,
                "squatter",
                squatter.id,
                limits_wildcards=True,
            )

        await member.events.topic("order.placed").publish(1)
        await cluster.wait_until(lambda: handled == [("squatter", 1)], 5.0)

        # The service that a group is named after takes it back, and starts from the beginning.
        for number in (2, 3):
            await join_client(cluster, number, "billing")
        await member.events.topic("order.placed").publish(2)
        await cluster.sleep(5.0)
        assert sorted(handled) == [("billing", 1), ("billing", 2), ("squatter", 1)]
        assert [each.core for each in squatter.events._parts.consumer_groups.consumers] == [None]

        monkeypatch.setattr(limits, "CLIENT_GROUPS_MAX", 1)
        monkeypatch.setattr(limits, "SERVICE_SCHEDULES_MAX", 1)
        await attacker.submit(squatter, GroupStateMachine, join("refunds"))
        with pytest.raises(LimitError):
            await attacker.submit(squatter, GroupStateMachine, join("invoices"))
        spec = ScheduleSpec("0 3 * * *", "UTC", "skip", 10.0)
        for name, verdict in (("squatter.a", "done"), ("squatter.b", "machine_full")):
            result = await attacker.submit(
                squatter,
                TaskStateMachine,
                AdvanceSchedule(name, None, spec, 0.0, 1e11, machine=registered_id(squatter.id)),
            )
            assert result.verdicts == (verdict,)

        # The replacement of revoked machines resumes where they stopped.
        for number in (1, 2, 3):
            await member.auth.cluster.revoke_member(registered_id(cluster[number].id))
        await member.events.topic("order.placed").publish(3)
        handled.clear()
        await join_client(cluster, 4, "billing")
        await cluster.sleep(5.0)
        assert handled == [("billing", 3)]

        # Other services can take the name of a revoked machine's group, or its room.
        assert await groups() == ["billing", "refunds"]
        monkeypatch.setattr(limits, "EVENT_GROUPS_MAX", 2)
        wanted = JoinGroup(needed, 9, 0, member.name, ("**",), 0, "accounts")
        joined = await attacker.submit(member, GroupStateMachine, wanted)
        assert joined.has_created
        assert await groups() == ["billing", needed]

    def services(number: int) -> list[Service]:
        return consumer("squatter" if number == 1 else "billing") if number else []

    run_cluster(scenario, 5, settings=SETTINGS, services=services, first=0)
