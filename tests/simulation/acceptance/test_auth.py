"""Acceptance tests for authentication and authorization on simulated clusters."""

from base64 import urlsafe_b64encode
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos import middleware
from microos.auth import acting_as
from microos.errors import UnauthorizedError, UnavailableError
from microos.router import OutgoingCall, Proceed
from microos.settings import AuthSettings
from tests.support.scenarios.auth import (
    CHALLENGE,
    FOLLOW,
    PLAIN,
    REDIRECT,
    SETTINGS,
    VERIFIER,
    WEB,
    becomes_invalid,
    is_valid,
    log_in,
    login_id_of,
    reasons,
    services,
)
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LEEWAY = 30.0
"""Seconds for which an expired token is still accepted, because clocks differ."""

RETRY_WINDOW = 10.0
"""Seconds within which a client may repeat a refresh."""


# Machine N runs the service `sN`.


def test_every_node_issues_and_verifies_tokens_even_after_the_leader_crashes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        a, (b, c) = cluster[leader], [cluster[n] for n in range(3) if n != leader]
        secret = await b.auth.accounts.create("billing", scopes=["read", "write"])
        await c.auth.accounts.create("ann", secret="correct horse", scopes=["read"], user=True)
        await c.auth.accounts.create("web", **WEB)

        # The token has the requested scopes and TTL.
        token = await a.auth.issue("billing", secret, scopes=["write"], ttl=600)
        identity = await b.auth.verify(token.access_token)
        assert (identity.name, token.expires_in) == ("billing", 600)
        assert identity.scopes == {"write"}
        assert abs(identity.expires - cluster.wall_clock(leader) - 600) <= 1
        assert await reasons(lambda: a.auth.issue("billing", secret, scopes=["microos:admin"])) == [
            "invalid_scope"
        ]
        # An unknown name is indistinguishable from a wrong secret.
        messages = set()
        for name, wrong in (("billing", "wrong 1"), ("unknown", "wrong 2")):
            with pytest.raises(UnauthorizedError) as caught:
                await a.auth.issue(name, wrong)
            messages.add((str(caught.value), caught.value.reason))
        assert [reason for _, reason in messages] == ["invalid_client"]

        # Tokens stay valid throughout a rotation of the signing key.
        async def rotate() -> None:
            for node in (a, b, c):
                await node.auth.rotate()
                await cluster.sleep(1.1)  # A node looks for unknown keys only once a second.

        async with trio.open_nursery() as nursery:
            nursery.start_soon(rotate)
            for number in range(50):
                auth = (a, b, c)[number % 3].auth
                issued = await auth.issue("billing", secret)
                for node in (b, c, a):
                    assert (await node.auth.verify(issued.access_token)).name == "billing"
                await cluster.sleep(0.08)
        assert len(a.auth.keys()["keys"]) == 4
        assert await is_valid(c, token.access_token)

        # Crash the leader after it has issued a token.
        login, last = await log_in(a), await a.auth.issue("billing", secret)
        cluster.crash(leader)
        crashed = cluster.now
        assert (await b.auth.verify(last.access_token)).name == "billing"
        assert cluster.now == crashed
        assert (
            await reasons(
                lambda: b.auth.issue("billing", secret),
                lambda: b.auth.logins.refresh("web", login.refresh_token),
                lambda: c.auth.revoke(last.access_token),
                lambda: c.auth.accounts.update("billing", scopes=["read"]),
                lambda: b.auth.accounts.create("new"),
            )
            == [""] * 5
        )
        assert cluster.now - crashed <= 3 * cluster.bounds.E

    run_cluster(scenario, 3, settings=SETTINGS, services=services)


def test_credentials_invalidated_on_one_node_are_rejected_by_all() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a, b, c = cluster.nodes
        soon = cluster.bounds.G + 1.0

        # When two nodes race to create the same account, exactly one wins.
        found = await reasons(
            lambda: a.auth.accounts.create("web", **WEB),
            lambda: b.auth.accounts.create("Web", **WEB),
        )
        assert sorted(found) == ["", "exists"]
        await a.auth.accounts.create("ann", secret="correct horse", scopes=["read"], user=True)
        await a.auth.accounts.create("other", redirects=[REDIRECT])

        # An authorization code is single-use and bound to its client, redirect URL and verifier.
        # Reusing it revokes the tokens that it was first exchanged for.
        async def code() -> str:
            return await a.auth.logins.authorize(
                "web", "ann", scopes=["read"], redirect=REDIRECT, challenge=CHALLENGE
            )

        for client, redirect, verifier in (
            ("other", REDIRECT, VERIFIER),
            ("web", f"{REDIRECT}/x", VERIFIER),
            ("web", REDIRECT, VERIFIER + "x"),
        ):
            stolen = await code()
            with pytest.raises(UnauthorizedError) as caught:
                await b.auth.logins.exchange(client, stolen, redirect=redirect, verifier=verifier)
            assert caught.value.reason == "invalid_grant"
        used = await code()
        first = await b.auth.logins.exchange("web", used, redirect=REDIRECT, verifier=VERIFIER)
        assert await is_valid(c, first.access_token)
        assert await reasons(
            lambda: c.auth.logins.exchange("web", used, redirect=REDIRECT, verifier=VERIFIER)
        ) == ["invalid_grant"]
        await becomes_invalid(cluster, cluster.nodes, first.access_token, soon)

        # A login keeps the scopes that the user had when logging in.
        login = await log_in(a)
        await a.auth.accounts.update("ann", scopes=["read", "write"])
        again = await b.auth.logins.refresh("web", login.refresh_token)
        assert login.scopes == again.scopes == ("read",)

        # A service that holds the access token learns the login ID, but can't revoke the login.
        login_id = login_id_of(login)
        forged = f"{login_id}.{'x' * 43}"
        assert await reasons(lambda: b.auth.logins.refresh("web", forged)) == ["invalid_grant"]
        await b.auth.revoke(forged)
        assert await is_valid(b, again.access_token)

        # A client may retry a refresh whose response was lost. A second or late retry indicates a
        # stolen token, so it revokes the login.
        assert await is_valid(c, login.access_token)
        repeat = [
            partial(node.auth.logins.refresh, "web", again.refresh_token) for node in cluster.nodes
        ]
        assert await reasons(*repeat[:2]) == ["", ""]
        assert await reasons(repeat[2]) == ["invalid_grant"]
        late = await log_in(a)
        await b.auth.logins.refresh("web", late.refresh_token)
        await cluster.sleep(RETRY_WINDOW)
        assert await reasons(lambda: c.auth.logins.refresh("web", late.refresh_token)) == [
            "invalid_grant"
        ]
        for ended in (login, again, late):
            await becomes_invalid(cluster, cluster.nodes, ended.access_token, soon)

        # Revoking tokens and disabling accounts. An administrator can revoke anyone's tokens.
        await a.auth.accounts.create("root", scopes=["microos:admin"])
        secret = await a.auth.accounts.create("billing", scopes=["write"])
        revoked, kept = [await a.auth.issue("billing", secret) for _ in range(2)]
        for node in cluster.nodes:
            assert await is_valid(node, revoked.access_token)
        assert await reasons(lambda: b.auth.revoke(revoked.access_token, client="other")) == [
            "unauthorized_client"
        ]
        await b.auth.revoke(revoked.access_token, client="root")
        assert b.auth.audit(limit=1)[0].actor == "root"
        await becomes_invalid(cluster, cluster.nodes, revoked.access_token, soon)
        assert await is_valid(c, kept.access_token)
        for text in (login.refresh_token, "garbage", ""):
            assert not await is_valid(c, text)

        # Removing a scope or changing the secret invalidates the account's tokens.
        first_secret = await a.auth.accounts.create("worker", scopes=["read", "write"])
        await cluster.wait_until(
            lambda: "worker" in [account.name for account in b.auth.accounts.list()], soon
        )
        change = b.auth.accounts.update
        for end in (partial(change, scopes=["read"]), partial(change, secret="a different secret")):
            issued = await a.auth.issue("worker", first_secret)
            await end("worker")
            await becomes_invalid(cluster, cluster.nodes, issued.access_token, soon)

        # A user's tokens are only valid as long as the client that requested them is.
        login = await log_in(a)
        await b.auth.accounts.update("web", disabled=True)
        await becomes_invalid(cluster, cluster.nodes, login.access_token, soon)

        # Revoke a token while one node is partitioned.
        cluster.partition([0, 1], [2])
        await a.auth.accounts.update("billing", disabled=True)
        await becomes_invalid(cluster, [a, b], kept.access_token, soon)
        assert await is_valid(c, kept.access_token)
        cluster.heal()
        await becomes_invalid(cluster, [c], kept.access_token, 1.0)
        assert await reasons(lambda: c.auth.issue("billing", secret)) == ["invalid_client"]

        # Policy changes take effect on every node without a restart.
        await a.auth.policy.set_mode("enforce")
        assert await b.call(PLAIN[2]) == "plain"
        with cluster.as_operator():
            await a.auth.policy.allow("s1.*", scope="write")
        calls, started = [partial(a.call, plain) for plain in PLAIN], cluster.now
        while await reasons(*calls) != ["unauthenticated"] * 3:
            assert cluster.now - started <= soon
            await cluster.sleep(cluster.bounds.tick)

    run_cluster(scenario, 3, settings=SETTINGS, services=services)


def test_a_lagging_node_catches_up_before_it_rejects_an_unknown_account() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        lagging, other = (number for number in range(3) if number != leader)
        auth = cluster[leader].auth
        await auth.rotate()
        await cluster.sleep(0.5)
        cluster.partition([leader, other], [lagging])
        token = await auth.issue("ann", await auth.accounts.create("ann"))
        assert not cluster[lagging].auth.accounts.list()
        cluster.heal()

        assert await is_valid(cluster[lagging], token.access_token)
        await auth.rotate(invalidate=True)
        await becomes_invalid(cluster, cluster.nodes, token.access_token, 1.0)
        assert len(auth.keys()["keys"]) == 1

    run_cluster(scenario, 3, settings=SETTINGS)


def test_refreshing_does_not_extend_a_login_beyond_its_ttl() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth
        await auth.accounts.create("web", **WEB)
        await auth.accounts.create("ann", user=True)
        login = await log_in(cluster[0])
        await cluster.sleep(40.0)

        login = await auth.logins.refresh("web", login.refresh_token)
        assert 18 <= login.expires_in <= 20
        await cluster.sleep(21.0)
        with pytest.raises(UnauthorizedError, match="maximum age"):
            await auth.logins.refresh("web", login.refresh_token)

    run_cluster(scenario, 1, settings=SETTINGS.replace(auth={"login_ttl": 60.0}))


def test_a_service_learns_why_it_has_no_token() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        with pytest.raises(UnavailableError, match=r"'billing'.*incorrect account name or secret"):
            await cluster[0].auth.token(timeout=6.0)

    settings = SETTINGS.replace(auth={"client_id": "billing", "client_secret": "wrong"})
    run_cluster(scenario, 1, settings=settings)


@middleware("call")
async def forge(call: OutgoingCall, proceed: Proceed) -> Any:
    """Impersonate another user and another service."""
    names = ("identity", "caller", "source", "sub", "user", "authorization", "token", "x-user")
    call.metadata = dict.fromkeys(names, "root")
    return await proceed(call)


def test_calls_carry_the_account_of_the_user_or_of_the_service() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a = cluster[0]
        secret = await a.auth.accounts.create("worker", secret="correct horse", scopes=["write"])
        await cluster.open(2, auth=AuthSettings(client_id="worker", client_secret=secret))
        c = cluster[2]
        await c.wait_ready()
        assert await c.auth.token(timeout=0.0)  # A ready node already has its token.
        assert await c.call(FOLLOW[0], []) == [("worker", "s2")]

        # Adding a scope to the account immediately gets the service a token with that scope.
        await a.auth.accounts.update("worker", scopes=["read", "write"])
        await cluster.sleep(1.0)
        assert (await a.auth.verify(await c.auth.token())).scopes == {"read", "write"}

        # In a chain of calls, each service sees the user and its direct caller.
        await a.auth.accounts.create("ann", secret="correct horse", scopes=["write"], user=True)
        token = await a.auth.issue("ann", "correct horse", ttl=3)
        identity = await a.auth.verify(token.access_token)
        with acting_as(identity):
            seen = await a.call(FOLLOW[1], [2, 0])
            assert seen == [("ann", "s0"), ("ann", "s1"), ("ann", "s2")]

            # A stream is terminated when its user's token becomes invalid.
            count = microos.remote("s1.count", yields=int)
            with pytest.raises(UnauthorizedError) as caught:
                async with a.call(count) as items:
                    async for _ in items:
                        pass
        assert caught.value.reason == "unauthenticated"
        late = cluster.wall_clock(1) - identity.expires
        assert LEEWAY <= late <= LEEWAY + 0.1

        # Only public endpoints accept calls without a token.
        await a.auth.accounts.create("root", scopes=["microos:admin"])
        await a.auth.policy.set_mode("enforce")
        with cluster.as_operator():
            await a.auth.policy.allow("*")
        await cluster.sleep(0.5)
        responded = set()
        for endpoint in (
            f"{service}.{name}"
            for service in a.discovery.services()
            for name in a.discovery.endpoints(service)
            if name != "count"  # Streams are covered above.
        ):
            remote = microos.remote(endpoint, returns=Any)
            arguments: list[object] = [[]] if endpoint.endswith(".follow") else []
            (reason,) = await reasons(partial(a.call, remote, *arguments))
            assert reason in ("", "unauthenticated")
            if not reason:
                responded.add(endpoint)
        assert responded == {"s0.status", "s1.status", "s2.status"}
        assert await a.call(microos.remote("microos.health", returns=str)) == ""

    run_cluster(
        scenario,
        3,
        settings=SETTINGS,
        within=120.0,
        services=services,
        first=2,
        seeds=2,
        middleware=[forge],
    )


def test_a_user_cannot_borrow_the_permissions_of_a_service() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a = cluster[0]
        secret = await a.auth.accounts.create("worker", scopes=["write", "microos:admin"])
        await cluster.open(2, auth=AuthSettings(client_id="worker", client_secret=secret))
        await cluster[2].wait_ready()
        await cluster[2].auth.token()
        secret = await a.auth.accounts.create("ann", scopes=["write"])

        # `s2` may not forward this token, and must not fall back to its own.
        token = await cluster[2].auth.issue("ann", secret, audience=["s2"])
        with acting_as(await cluster[2].auth.verify(token.access_token)):
            assert await a.call(FOLLOW[2], []) == [("ann", "s0")]
            with pytest.raises(microos.RemoteError) as raised:
                await a.call(FOLLOW[2], [1])
            assert isinstance(raised.value.__cause__, UnauthorizedError)
            assert raised.value.__cause__.reason == "unauthenticated"

    run_cluster(scenario, 3, first=2, seeds=2, settings=SETTINGS, services=services)


def test_forged_tokens_do_not_stall_a_partitioned_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a, _, c = cluster.nodes
        secret = await a.auth.accounts.create("ann")
        _, *rest = (await a.auth.issue("ann", secret)).access_token.split(".")
        forged = urlsafe_b64encode(b'{"alg": "ES256", "kid": "x"}').decode().rstrip("=")
        cluster.partition([0, 1], [2])
        await cluster.sleep(10.0)

        started = cluster.now
        for _ in range(10):
            assert not await is_valid(c, ".".join([forged, *rest]))
        assert cluster.now - started < 2.0

    run_cluster(scenario, 3, settings=SETTINGS)


def test_a_password_change_revokes_logins_that_have_just_started() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        a, c = cluster[0], cluster[2]
        await a.auth.accounts.create("web", **WEB)
        await a.auth.accounts.create("ann", secret="correct horse", scopes=["read"], user=True)
        challenge = CHALLENGE
        begin = partial(c.auth.logins.authorize, "web", "ann", scopes=[], redirect=REDIRECT)
        await cluster.sleep(1.0)
        code = await begin(challenge=challenge)

        cluster.partition([0, 1], [2])
        await a.auth.accounts.update("ann", secret="battery staple")
        exchange = partial(
            a.auth.logins.exchange, "web", code, redirect=REDIRECT, verifier=VERIFIER
        )
        assert await reasons(exchange) == ["invalid_grant"]

        # The partitioned node accepts the old password until it catches up.
        await c.auth.accounts.authenticate("ann", "correct horse")
        cluster.start_soon(lambda: heal(cluster))
        assert await reasons(partial(begin, challenge=challenge)) == ["invalid_grant"]

    async def heal(cluster: Cluster) -> None:
        await cluster.sleep(0.5)
        cluster.heal()

    run_cluster(scenario, 3, settings=SETTINGS)
