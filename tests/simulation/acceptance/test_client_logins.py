"""`node.auth` on a client that logs users in."""

from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos.auth import acting_as
from microos.errors import UnauthorizedError
from microos.service import Service
from microos.settings import AuthSettings
from tests.support.scenarios.auth import (
    CHALLENGE,
    REDIRECT,
    VERIFIER,
    becomes_invalid,
    is_valid,
    reasons,
)
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]
WHO = microos.remote("web.who", returns=str)
TICKS = microos.remote("web.ticks", yields=int)
PASSWORD = "correct horse"
LINK: dict[str, Any] = {
    "scopes": ["read"],
    "redirect": REDIRECT,
    "challenge": CHALLENGE,
}


def web(number: int) -> list[Service]:
    service = Service("web")

    @service.rpc(scope="read")
    async def who() -> str:
        identity = microos.current_call().identity
        assert identity is not None
        return identity.name

    @service.rpc(scope="read")
    async def ticks() -> AsyncIterator[int]:
        while True:
            yield 1
            await trio.sleep(0.1)

    return [service] * (number == 3)


async def start(cluster: Cluster) -> None:
    """Start three members, and n3 as a client whose account has no scopes."""
    await form_cluster(cluster, 1, 2)
    create = cluster[0].auth.accounts.create
    await create("ann", secret=PASSWORD, scopes=["read"], user=True)
    auth = AuthSettings(client_id="Site", client_secret=await create("site"))
    await join_client(cluster, 3, auth=auth)
    await cluster[3].wait_ready()


@pytest.mark.slow
def test_a_client_logs_users_in_and_learns_of_revocations() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        member, client = cluster[0], cluster[3]
        auth, logins = client.auth, client.auth.logins
        secret = await member.auth.accounts.create(
            "shop", redirects=[REDIRECT], login_scopes=["read"]
        )

        await member.auth.accounts.create("admin", scopes=["microos:admin"])
        await member.auth.policy.allow("web.*")
        await member.auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)

        # It may impersonate nobody, so it must pass on the password and the client's secret.
        assert await reasons(partial(logins.authorize, "shop", "ann", **LINK)) == ["forbidden"]
        code = await logins.authorize("shop", "Ann", password=PASSWORD, **LINK)
        exchange = partial(logins.exchange, "Shop", code, redirect=REDIRECT, verifier=VERIFIER)
        assert await reasons(exchange, partial(exchange, secret="")) == [
            "forbidden",
            "invalid_client",
        ]
        first = await exchange(secret=secret)
        assert await reasons(partial(logins.refresh, "shop", first.refresh_token)) == ["forbidden"]
        login = await logins.refresh("shop", first.refresh_token, secret=secret)
        assert (await auth.verify(login.access_token)).held == {"read"}

        assert auth.keys() == member.auth.keys()
        for hidden in (auth.accounts.list, auth.audit, partial(auth.accounts.get, "ann")):
            with pytest.raises(UnauthorizedError):
                hidden()

        # A revocation reaches its cache, its open streams and its own token.
        own, soon = await auth.token(), 1.0
        with acting_as(await member.auth.verify(login.access_token)):
            assert await member.call(WHO) == "ann"
            async with member.call(TICKS) as ticks:
                await anext(ticks)
                await member.auth.revoke(login.refresh_token)
                revoked = cluster.now
                with pytest.raises(UnauthorizedError):
                    async for _ in ticks:
                        assert cluster.now - revoked < soon
        assert not await is_valid(client, first.access_token)
        await auth.revoke(own)
        await becomes_invalid(cluster, cluster.nodes, own, soon)
        await cluster.sleep(soon)
        assert await is_valid(member, await auth.token())

        # Its rejections are audited, and tokens don't depend on a quorum.
        assert not await is_valid(client, f"{own[:-8]}AAAAAAAA")
        await cluster.sleep(soon)
        assert member.auth.audit(limit=1)[0].target == "forged"
        cluster.crash(0)
        cluster.crash(1)
        await cluster.sleep(2.0)
        assert await is_valid(client, (await auth.issue("ann", PASSWORD)).access_token)

    run_cluster(scenario, 4, settings=SETTINGS, services=web, first=0)
