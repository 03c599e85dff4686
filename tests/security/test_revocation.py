"""What the thief of a member can still do with its keys once it has been revoked."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf

import pytest
import trio
from microos._kernel.admission.registry import MemberRegistry, RegistryChanged, RemoveMembers
from msgspec.structs import replace
from tests.support.scenarios.admission import (
    SETTINGS,
    form_cluster,
    has_three_voters,
    is_linked,
    is_ready,
    join,
)
from tests.support.scenarios.untrusted_clients import join_client

from microos import Node
from microos._base import limits
from microos._base.security.access import ADMIN
from microos._base.security.keyring import Keyring
from microos._kernel.reencryption import Reencryption
from microos.auth._messages import AddSigningKey
from microos.auth._passwords import create_recovery_proof
from microos.auth._tokens import new_key
from microos.errors import RejectedError, UnauthorizedError, UncertainError
from microos.gossip.diagnostics import MemberSuspected
from microos.settings import AuthSettings
from tests.support.scenarios.auth import WEB, is_valid, log_in
from tests.support.scenarios.keys import key_ids
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def keyring_of(node: Node) -> Keyring:
    assert node._kernel.keyring is not None
    return node._kernel.keyring


def traffic_key_ids(node: Node) -> set[int]:
    assert node._kernel.admission is not None
    return set(node._kernel.admission.keys.traffic._keys)


def followed_by(cluster: Cluster, client: int) -> Node:
    number = cluster.followed(client)
    assert number is not None
    return cluster[number]


def is_revoked(node: Node, name: str) -> bool:
    return any(each.is_revoked for each in node.auth.cluster.machines() if each.name == name)


@pytest.mark.system
@pytest.mark.seeds(1)
def test_every_key_of_a_member_ends_at_the_moment_that_a_node_revokes_it(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await has_three_voters(cluster)
        a = cluster[0]
        secret = await a.auth.accounts.create("billing", scopes=[ADMIN])
        await a.auth.accounts.create("web", **WEB)
        await a.auth.accounts.create("ann", user=True, scopes=["read"])
        await a.config.set("db.password", "hidden", secret=True)
        await join(cluster, 3)
        await join(cluster, 4, auth=AuthSettings(client_id="billing", client_secret=secret))
        thief, service, others = cluster[3], cluster[4], [cluster[n] for n in (0, 1, 2, 4)]
        await service.auth.token()
        await a.auth.policy.allow("config.read/db", scope=ADMIN)
        login = await log_in(a)
        # A full key table must not prevent the replacement.
        while len(key_ids(a)) < limits.SIGNING_KEYS_MAX:
            await a.auth.rotate()
        await cluster.sleep(1.0)
        stolen = (await thief.auth.issue("billing", secret)).access_token
        known, traffic = key_ids(thief), traffic_key_ids(thief)
        assert [await is_valid(node, stolen) for node in others] == [True] * 4
        await a.auth.policy.set_mode("enforce")
        with pytest.raises(RejectedError, match="cannot revoke itself"):
            await thief.auth.cluster.revoke_member("n3")
        checked = []

        def check(node: Node, event: RegistryChanged) -> None:
            if is_revoked(node, "n3") and node not in checked:
                checked.append(node)
                with pytest.raises(UnauthorizedError, match="revoked"):
                    node._features.auth_driver.issuer.tokens.verify(stolen)
                assert not key_ids(node) & known
                assert not traffic_key_ids(node) & traffic
                assert node.http_token != thief.http_token
                assert service.config.get("db.password") == "hidden"

        for node in others:
            node._kernel.telemetry.subscribe(RegistryChanged, partial(check, node))
        await a.auth.cluster.revoke_member("n3")
        await cluster.sleep(3.0)
        assert len(checked) == len(others)

        # Legitimate callers carry on, and the abrupt change of keys goes unnoticed by gossip.
        assert await is_valid(a, await service.auth.token(timeout=0.0))
        renewed = await cluster[1].auth.logins.refresh("web", login.refresh_token)
        assert await is_valid(a, renewed.access_token)
        assert not [
            note
            for note in cluster.notes
            if isinstance(note.what, MemberSuspected)
            and note.node != 3
            and note.what.node_id != thief.id
        ]

        # The old secret authenticates nothing, even after further rotations and a restart.
        await a.auth.cluster.rotate_keys()
        await cluster.stop(1)
        cluster.start(1)
        await cluster.machines[1].opened.wait()
        await join(cluster, 5)
        old = keyring_of(thief)
        for node in (a, cluster[1], cluster[5]):
            with pytest.raises(UnauthorizedError, match="incorrect cluster secret"):
                await node.auth.accounts.recover(
                    "eve", create_recovery_proof(old, "eve", bytes(12))
                )
        late = new_key(a._kernel.runtime.entropy, old, 0)
        newest = next(reversed(a.auth._state_machine.keys))
        await a.auth._log.submit(AddSigningKey(a.auth._log.audit_context(), late, newest), 5.0)
        assert late.id not in key_ids(a)
        assert await is_valid(a, (await a.auth.issue("billing", secret)).access_token)

        # Even a backup that the operator vouches for doesn't bring the signing keys back.
        leader, backup = cluster[cluster.leader()], await thief.backup(stale=True)
        with pytest.raises(RejectedError, match="a secret that a revoked machine knows"):
            await leader.restore(backup)
        await leader.restore(backup, allow_unauthenticated=True)
        assert not await is_valid(leader, stolen)
        assert await is_valid(leader, (await leader.auth.issue("billing", secret)).access_token)

    run_cluster(scenario, 6, seed=seed, first=0, settings=SETTINGS)


@pytest.mark.system
@pytest.mark.seeds(1)
def test_an_untrusted_client_keeps_working_while_it_renews_its_token(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await has_three_voters(cluster)
        auth = cluster[0].auth
        secret = await auth.accounts.create("billing", scopes=["billing", ADMIN])
        await cluster[0].config.set("db.password", "hidden", secret=True)
        for resource in ("config.read/db", "kv.write/carts"):
            await auth.policy.allow(resource, scope="billing")
        await auth.policy.set_mode("enforce")
        await join_client(cluster, 4, auth=AuthSettings(client_id="billing", client_secret=secret))
        client, seen = cluster[4], set()
        stolen = await client.auth.token()

        async def watch() -> None:
            async for item in client.config.watch("db.password"):
                seen.add(item.value)

        async def read() -> None:
            while True:
                seen.add((await client.config.read_latest("db.password")).value)

        async def write() -> None:
            while True:
                with suppress(UncertainError):  # The revoked member may have been coordinating it.
                    await client.kv.bucket("carts").put("ann", 1)

        followed = followed_by(cluster, 4)
        revoked = next(
            n for n in cluster.nodes[:4] if n not in (followed, cluster[cluster.leader()])
        )
        async with trio.open_nursery() as nursery:
            for task in (watch, read, write):
                nursery.start_soon(task)
            await cluster.sleep(0.1)
            await followed.auth.cluster.revoke_member(revoked.name)
            await cluster.sleep(1.0)
            nursery.cancel_scope.cancel()

        assert seen == {"hidden"}
        assert not await is_valid(client, stolen)
        assert await is_valid(followed, await client.auth.token(timeout=0.0))
        # The client only offers a replacement for its own token.
        assert await client._kernel.access.authority.renewed("a user's token", inf) == ""

    run_cluster(scenario, 5, seed=seed, first=0, settings=SETTINGS)


@pytest.mark.system
@pytest.mark.seeds(1)
def test_an_untrusted_client_drops_the_signing_keys_even_if_none_replaces_them(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Reencryption, "start", lambda *_: None)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await has_three_voters(cluster)
        secret = await cluster[0].auth.accounts.create("billing")
        await join_client(cluster, 4)
        client, members = cluster[4], cluster.nodes[:4]

        # If the client follows the revoked member, it has to find another one first.
        for is_followed, within in ((False, 1.0), (True, 20.0)):
            followed = followed_by(cluster, 4)
            others = [n for n in members if n is not followed and n.statistics().role != "leader"]
            revoked, revoker = (followed, others[0]) if is_followed else (others[0], followed)
            stolen = (await revoked.auth.issue("billing", secret)).access_token
            assert await is_valid(client, stolen)

            await revoker.auth.cluster.revoke_member(revoked.name)

            await cluster.wait_until(lambda: not key_ids(client), within, "the keys were gone")
            assert not await is_valid(client, stolen)
            members.remove(revoked)
            await cluster.sleep(20.0 * (not is_followed))  # Another member becomes a voter.

    run_cluster(scenario, 5, seed=seed, first=0, settings=SETTINGS)


@pytest.mark.parametrize("end", ["revoked", "removed"])
def test_child_processes_have_no_more_rights_than_their_member_and_end_with_it(end: str) -> None:
    async def start_child(cluster: Cluster, number: int, parent: Node) -> None:
        assert parent._kernel.admission is not None
        token = await parent._kernel.admission.create_token(
            ["thumbnails", "billing"], 300.0, uses=2, timeout=5.0, client_only=True, for_child=True
        )
        ring = replace(cluster.settings.ring, participate=False)
        cluster.start(number, name=parent.name, seeds=(), join_token=token, client=True, ring=ring)
        await cluster.wait_until(lambda: is_ready(cluster, number), 10.0)

    def clients(node: Node) -> dict[str, tuple[str, ...]]:
        admitted = [each for each in node.auth.cluster.machines() if not each.is_revoked]
        return {each.name: each.services for each in admitted if each.is_client}

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        first = cluster[0]
        token = await first.auth.cluster.create_join_token(services=["thumbnails"])
        cluster.start(1, seeds=(), join_token=token)
        await cluster.wait_until(lambda: is_ready(cluster, 1), 10.0)
        await start_child(cluster, 2, first)
        await start_child(cluster, 3, cluster[1])
        assert clients(first) == {"n0": ("billing", "thumbnails"), "n1": ("thumbnails",)}
        parent_id = cluster[1]._kernel.node_id

        if end == "revoked":
            await first.auth.cluster.revoke_member("n1")
        else:
            command = RemoveMembers((parent_id,))
            await first._kernel.log.execute(MemberRegistry, command, timeout=5.0)

        assert clients(first).keys() == {"n0"}
        assert first._kernel.admission is not None
        tokens = first._kernel.admission.registry.tokens.values()
        assert parent_id not in {token.parent_id for token in tokens}
        await cluster.wait_until(lambda: not is_linked(first, cluster[3]), 1.0)
        assert is_linked(first, cluster[2])

    run_cluster(scenario, 4, settings=SETTINGS, first=0)
