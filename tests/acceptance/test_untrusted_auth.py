"""`node.auth` on clients that joined with a token, which hold none of its secrets."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest

import microos
from microos._security.access import AuditContext, acting_as
from microos.auth import _passwords as passwords
from microos.auth._guesses import FAILURE_BURST, MACHINE_FACTOR
from microos.auth._messages import (
    AddSigningKey,
    AuthCommand,
    AuthorizationCode,
    CreateAccount,
    IssueCode,
    RecordRejection,
    Rejection,
    RevokeAccess,
    SetPolicyMode,
    SigningKey,
    StoredAccount,
)
from microos.auth._state_machine import AuthStateMachine
from microos.auth._tokens import challenge_of, claims_of
from microos.errors import UnauthorizedError
from microos.service import Service
from microos.settings import AuthSettings
from tests.acceptance.test_admission import SETTINGS, form_cluster
from tests.acceptance.test_auth import REDIRECT, VERIFIER, becomes_invalid, is_valid, reasons
from tests.acceptance.test_untrusted_clients import join_client
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

PASSWORD = "correct horse"
WHO = microos.remote("web.who", returns=str)
TICKS = microos.remote("web.ticks", yields=int)
LINK: dict[str, Any] = {
    "scopes": ["read"],
    "redirect": REDIRECT,
    "challenge": challenge_of(VERIFIER),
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
        clock = microos.current_node()._kernel.runtime.clock
        while True:
            yield 1
            await clock.sleep_until(clock.now() + 0.1)

    return [service] * (number == 3)


async def start(cluster: Cluster, *scopes: str) -> None:
    """Start three members, and n3 as an untrusted client whose account has `scopes`."""
    await form_cluster(cluster, 1, 2)
    create = cluster[0].auth.accounts.create
    await create("ann", secret=PASSWORD, scopes=["read"], user=True)
    auth = AuthSettings(client_id="Site", client_secret=await create("site", scopes=scopes))
    await join_client(cluster, 3, "web", auth=auth)
    await cluster[3].wait_ready()


def run(scenario: Any) -> None:
    run_cluster(scenario, 4, settings=SETTINGS, services=web, first=0)


def test_a_client_logs_users_in_and_verifies_tokens_without_holding_a_secret() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        member, client = cluster[0], cluster[3]
        auth, logins = client.auth, client.auth.logins
        # The projection already reflects its token.
        assert [*auth._state_machine.accounts] == ["site"]
        secret = await member.auth.accounts.create(
            "shop", redirects=[REDIRECT], login_scopes=["read"]
        )

        # It can vouch for nobody, and must pass on the password and the client's secret.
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

        held, state_machine = auth._state_machine.snapshot(), member.auth._state_machine
        secrets = [
            *(key.encrypted_key for key in state_machine.keys.values()),
            *(account.secret.encode() for account in state_machine.accounts.values()),
            *state_machine.codes,
            claims_of(login.access_token)["sid"].encode(),
            b"shop",
        ]
        assert [secret for secret in secrets if secret in held] == []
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

    run(scenario)


def test_a_client_administers_only_with_the_scope() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, "admin")
        member, client = cluster[0], cluster[3]

        async def attempts(*commands: AuthCommand) -> set[str]:
            execute = partial(client._kernel.log.execute, AuthStateMachine, timeout=5.0)
            return set(await reasons(*(partial(execute, command) for command in commands)))

        own, other = AuditContext(0, "web", "n3"), AuditContext(0, "ann", "n3")
        code = AuthorizationCode(bytes(32), "web", "ann", (), REDIRECT, "")
        internal: list[AuthCommand] = [
            AddSigningKey(own, SigningKey("mine", bytes(64), b""), "", invalidates=True),
            IssueCode(own, code),
            RevokeAccess(own, "token"),
            RecordRejection(own, Rejection("reject backup", "", "")),
            SetPolicyMode(other, "off"),
        ]
        create = CreateAccount(own, StoredAccount("mine"))
        assert await attempts(create, SetPolicyMode(own, "off"), *internal) == {"forbidden"}
        assert await reasons(client.auth.rotate) == ["forbidden"]

        await member.auth.accounts.update("site", scopes=["microos:admin"])
        await cluster.sleep(1.0)
        assert await attempts(*internal) == {"forbidden"}
        assert [account.name for account in client.auth.accounts.list()] == ["ann", "site"]
        await client.auth.accounts.update("ann", metadata={"team": "shop"})
        await client.auth.policy.set_mode("enforce")
        assert client.auth.audit(limit=2) == member.auth.audit(limit=2)
        token = await client.auth.issue("ann", PASSWORD)  # The update has kept her password.
        await client.auth.rotate(invalidate=True)
        await becomes_invalid(cluster, cluster.nodes, token.access_token, 1.0)
        await cluster.sleep(1.0)
        renewed = await client.auth.token()
        assert await is_valid(member, renewed)

        # Revoking a member ends the signing key on the client too.
        await member.auth.cluster.revoke_member(cluster[2].id)
        await becomes_invalid(cluster, [member, client], renewed, 1.0)
        await cluster.sleep(1.0)
        assert await is_valid(member, await client.auth.token())

    run(scenario)


def test_a_client_cannot_evade_the_guess_limit_by_making_up_addresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(passwords, "verify_secret", lambda secret, _: secret == PASSWORD)

    async def scenario(cluster: Cluster) -> None:
        await start(cluster)

        async def attempt(secret: str, address: str, node: int = 3) -> str:
            issue = partial(cluster[node].auth.issue, "ann", secret, address=address)
            return (await reasons(issue))[0]

        # One stranger on its login page doesn't lock the user out.
        outcomes = [await attempt("wrong", "10.0.0.1") for _ in range(2 * FAILURE_BURST)]
        assert await attempt(PASSWORD, "10.0.0.2") == ""
        outcomes += [await attempt("wrong", f"10.{number}.1.1") for number in range(100)]

        assert outcomes.count("invalid_client") <= FAILURE_BURST * MACHINE_FACTOR + 2
        assert outcomes[-1] == "rate_limit"
        assert [await attempt(PASSWORD, "10.0.0.1", node) for node in range(3)] == [""] * 3

    run(scenario)
