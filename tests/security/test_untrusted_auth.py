"""What a hostile client can't learn about the cluster's secrets, administer or guess."""

from __future__ import annotations

from functools import partial

import pytest
from tests.support.scenarios.untrusted_auth import LINK, PASSWORD, run, start

from microos._base.codec import encode
from microos._base.security.access import AuditContext
from microos.auth import _passwords as passwords
from microos.auth._guesses import FAILURE_BURST, MACHINE_FACTOR
from microos.auth._messages import (
    AccountCredentials,
    AddSigningKey,
    AuthCommand,
    AuthorizationCode,
    AuthorizeRequest,
    ClientRequest,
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
from tests.support import attacker
from tests.support.scenarios.auth import (
    REDIRECT,
    VERIFIER,
    becomes_invalid,
    is_valid,
    login_id_of,
    reasons,
)
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim]


@pytest.mark.guarantee("untrusted-clients", "Tokens, messages and telemetry")
def test_a_client_holds_no_key_hash_code_or_join_token() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        member, client = cluster[0], cluster[3]
        logins = client.auth.logins
        # The projection already reflects its token.
        assert [*client.auth._state_machine.accounts] == ["site"]
        secret = await member.auth.accounts.create(
            "shop", redirects=[REDIRECT], login_scopes=["read"]
        )
        code = await logins.authorize("shop", "ann", password=PASSWORD, **LINK)
        login = await logins.exchange(
            "shop", code, redirect=REDIRECT, verifier=VERIFIER, secret=secret
        )
        login = await logins.refresh("shop", login.refresh_token, secret=secret)
        await client.auth.verify(login.access_token)

        state_machine = member.auth._state_machine
        secrets = [
            *(key.encrypted_key for key in state_machine.keys.values()),
            *(account.secret.encode() for account in state_machine.accounts.values()),
            *state_machine.codes,
            login_id_of(login).encode(),
            b"shop",
        ]
        held = client.auth._state_machine.snapshot()
        assert [secret for secret in secrets if secret in held] == []

        # Neither a rotation nor a new join token tells it anything.
        await member.auth.cluster.rotate_keys()
        await member.auth.cluster.create_join_token()
        await cluster.sleep(5.0)
        assert member._kernel.registered
        assert client._kernel.registered
        keys = member._kernel.registered.credentials.cluster
        held = encode(client._kernel.registered.credentials) + attacker.replicated_state(client)
        assert client._kernel.keyring is None
        assert not [key for key in (keys.traffic, *keys.secrets) if key in held]
        assert not client._kernel.registered.registry.tokens

    run(scenario)


@pytest.mark.slow
def test_a_client_administers_only_with_the_scope() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, "admin")
        member, client = cluster[0], cluster[3]

        async def attempts(*commands: AuthCommand) -> set[str]:
            execute = partial(attacker.submit, client, AuthStateMachine)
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


@pytest.mark.slow
def test_a_client_cannot_log_in_as_a_public_client_by_calling_it_a_user() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        await cluster[0].auth.accounts.create(
            "app", secret="", scopes=["read"], redirects=[REDIRECT], login_scopes=["read"]
        )
        user = AccountCredentials("app", secret=None, is_user=False)
        request = AuthorizeRequest(ClientRequest("app", REDIRECT), user, ("read",), "c" * 43)

        authorize = partial(cluster[3].auth.logins._authorize_operation.run, request, 5.0)

        assert await reasons(authorize) == ["forbidden"]

    run(scenario)


@pytest.mark.slow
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
