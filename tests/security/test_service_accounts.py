"""A service's account can't be borrowed by its callees, or grant more than it has."""

from collections.abc import AsyncIterator
from functools import partial
from math import inf

import pytest

import microos
from microos import Node
from microos._admin.operations import operations
from microos._admin.registry import AdminCaller
from microos._admin.web.endpoint import HttpCaller
from microos._base import limits
from microos._base.security.actors import Actor, acting_as, actor
from microos._base.security.authentication import Identity
from microos._base.security.scopes import ADMIN, SIGN_UP
from microos.auth._messages import AuthStateChanged
from microos.errors import ConflictError, LimitError
from microos.service import Service
from microos.settings import AuthSettings
from tests.support.access import denied, new_identity
from tests.support.scenarios.joining import form_cluster, join_client
from tests.support.scenarios.policies import SETTINGS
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
    await join_client(cluster, number, auth=auth)
    await cluster[number].auth.token()
    return cluster[number]


@pytest.mark.guarantee("calls", "Peer authentication")
def test_a_callee_cannot_reuse_the_token_of_a_service() -> None:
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
        web = await join_with_account(cluster, 1, "web", ADMIN)
        callee = await join_with_account(cluster, 2, "thumbnails")

        ann = await new_identity(member, "ann", "shop")
        restricted = await new_identity(member, "bob", ADMIN, audience=["thumbnails", "neighbor"])
        await auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)

        await call_every_way(web)
        assert [each.name for each in received] == ["web"] * 3
        assert await web.call(WHO) == "web"  # Its token is now in the vault's cache.

        # A service's call doesn't lend its account, and a user's never borrows the callee's.
        assert await web.call(FORWARD) == "thumbnails"
        for user, seen in ((ann, "ann"), (restricted, "")):
            with acting_as(user):
                assert await web.call(FORWARD) == seen

        list_accounts = operations()["account.list"]
        # The member runs `neighbor`, which mustn't make Bob's token valid for the rest of it.
        for token in dict.fromkeys(each.token for each in (*received, restricted)):
            with acting_as(Identity("stolen", frozenset(), token=token)):
                assert await callee.call(WHO) == ""
            clock, policy = member._kernel.runtime.clock, member._kernel.access
            await denied(
                list_accounts.invoke(AdminCaller(member, clock, policy, 5.0, token), {}),
                list_accounts.invoke(HttpCaller(member, clock, policy, 5.0, token), {}),
            )
        for each in received:
            await denied(auth.verify(each.token))
            await callee.auth.revoke(each.token)
        assert await web.call(WHO) == "web"

    services = {0: [vault, Service("neighbor")], 1: [Service("web")], 2: [thumbnails]}
    run_cluster(scenario, 3, settings=SETTINGS, services=services.__getitem__, first=0)


@pytest.mark.slow
@pytest.mark.parametrize("is_http", [False, True], ids=["library", "http"])
def test_signing_users_up_grants_nothing_beyond_the_own_application_scopes(
    is_http: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await cluster[0].auth.accounts.create("root", scopes=[ADMIN])
        web = await join_with_account(cluster, 1, "web", SIGN_UP, "shop", "microos:admin:read")
        accounts = web.auth.accounts
        if is_http:  # Scopes are then required in every policy mode.
            actor.set(Actor(await web.auth.verify(await web.auth.token()), kind="http"))
        else:
            await cluster[0].auth.policy.set_mode("enforce")
            await cluster.sleep(1.0)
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
        with pytest.raises(ValueError, match="account name"):
            await accounts.create("oidc:ann", user=True)
        monkeypatch.setattr(limits, "SIGN_UP_ACCOUNTS_MAX", 3)
        with pytest.raises(LimitError):
            await create()

    run_cluster(scenario, 2, settings=SETTINGS, services=lambda n: [Service("web")] * n, first=0)


@pytest.mark.slow
def test_a_service_keeps_its_access_while_it_replaces_a_token_whose_key_was_invalidated() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        member = cluster[0]
        billing = await join_with_account(cluster, 1, "billing", "billing", ADMIN)
        await member.config.set("db.password", "hidden", secret=True)
        await member.auth.policy.allow("config.read/db", scope="billing")
        await member.auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)
        stolen = await billing.auth.token()
        seen = []

        def read(event: AuthStateChanged) -> None:
            seen.append(billing.config.get("db.password"))

        billing._kernel.telemetry.subscribe(AuthStateChanged, read)
        await member.auth.rotate(invalidate=True)
        await cluster.sleep(1.0)

        assert seen == ["hidden"]
        await denied(billing.auth.verify(stolen), member.auth.verify(stolen))
        assert await member.auth.verify(await billing.auth.token(timeout=0.0))
        # Only the service's own token is replaced when a callee rejects it.
        assert await billing._kernel.access.authority.renewed("a user's token", inf) == ""

    run_cluster(scenario, 2, settings=SETTINGS, first=0)
