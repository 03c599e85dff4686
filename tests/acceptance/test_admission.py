"""Acceptance tests for join tokens: admission, revocation and protection against impersonation."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from microos._base.clock import SystemClock
from microos._base.codec import encode
from microos._base.hashing import label_hash
from microos._base.types import Address, BootId, Incarnation, NodeId, parse_address
from microos._cluster.admission import admission, credentials
from microos._cluster.admission.credentials import obtain_credentials
from microos._cluster.consensus.client import group as client
from microos._cluster.consensus.member.group import MemberGroup
from microos._cluster.consensus.sessions.driver import SUBMIT
from microos._cluster.local_node import open_local_node
from microos._cluster.membership.ring_membership import STATE_RING, RingAdvert
from microos._net.certificates import CONTROL
from microos._net.handshake import CHUNK, Bye, HandshakeConnection, link_frame
from microos._net.wire import FLAG_CONTROL, pack_preface
from microos._security.join_token import parse_token
from microos._security.keyring import format_key
from microos._storage.disk import Disk
from microos._storage.memory import MemoryDisk
from microos.config._secrets import FIELD
from microos.errors import (
    MicroosError,
    RejectedError,
    StorageError,
    UnauthorizedError,
    UnavailableError,
)
from microos.gossip.broadcast import pack
from microos.gossip.messages import UserState
from microos.gossip.state import signed_part
from microos.raft.entry import LogCommand
from microos.raft.sessions import CloseSessions
from microos.settings import Settings
from microos.settings._settings import with_join_token
from microos.testing._sim.machine import PORT
from tests.acceptance.work import Calls, Work
from tests.sim.disk_faults import corrupt
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]

FIRST_NODE = {"seeds": (), "bootstrap": "tokens"}
SETTINGS = Settings.local(cluster="shop", bootstrap="tokens", raft={"dead_after": 5.0})
"""Joining machines override `bootstrap`. Here, it makes the simulator mask random TLS bytes."""


async def bootstrap_cluster(cluster: Cluster) -> None:
    """Bootstrap the cluster on machine 0."""
    cluster.start(0, **FIRST_NODE)
    await cluster.wait_until(lambda: is_ready(cluster, 0), 10.0, "the first node was ready")


async def join(cluster: Cluster, number: int, service: str = "", **settings: Any) -> str:
    """Join a machine with a fresh token, and return that token."""
    token = await cluster[0].auth.cluster.create_join_token(services=[service] if service else ())
    changes = {"seeds": (), "bootstrap": "seeds", "cluster": "local", "join_token": token}
    cluster.start(number, **changes, **settings)
    await cluster.wait_until(lambda: is_ready(cluster, number), 10.0, f"n{number} was ready")
    return token


async def form_cluster(cluster: Cluster, *numbers: int) -> None:
    """Bootstrap a cluster on machine 0 and join the given machines to it."""
    await bootstrap_cluster(cluster)
    for number in numbers:
        await join(cluster, number)


def is_ready(cluster: Cluster, number: int) -> bool:
    node = cluster.machines[number].node
    return cluster.machines[number].running and node is not None and node.statistics().ready


def states(cluster: Cluster, seen_by: int) -> dict[str, str]:
    return {member.name: member.state.name for member in cluster[seen_by].members()}


async def request_admission(cluster: Cluster, token: str, disk: MemoryDisk | None = None) -> str:
    """Request admission as a new machine, and return the rejection reason ("" if admitted)."""
    runtime = replace(
        cluster[0]._kernel.runtime,
        network=cluster.outside_host(),
        disk=(disk or MemoryDisk()).attach(),
    )
    settings = with_join_token(Settings.local(join_token=token))
    try:
        await obtain_credentials(
            runtime, settings, NodeId("ff" * 16), "stranger", Address("10.0.9.9", 1)
        )
    except (UnauthorizedError, UnavailableError) as error:
        return error.reason
    return ""


def test_machines_join_with_one_token_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "REMOVE_AFTER", 3.0)

    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        used = [await join(cluster, number) for number in (1, 2)]
        await cluster.ready()
        await cluster[2].config.set("limits", 1)
        assert (await cluster[1].config.read_latest("limits")).value == 1

        # The audit log records who admitted each machine.
        changes = cluster[1].auth.audit()
        assert [(each.action, each.target) for each in reversed(changes)] == [
            ("create join token", ""),
            ("admit machine", "n1"),
            ("create join token", ""),
            ("admit machine", "n2"),
        ]

        # Any member can admit machines. A spent token is rejected with a specific reason.
        expired = await cluster[2].auth.cluster.create_join_token(ttl=1.0)
        double = await cluster[2].auth.cluster.create_join_token(uses=2)
        await cluster.sleep(2.0)
        assert [await request_admission(cluster, token) for token in used] == ["token_used"] * 2
        assert await request_admission(cluster, expired) == "token_expired"
        parts = parse_token(double)
        guessed = replace(parts, secret=b"g" * 16)
        assert await request_admission(cluster, str(guessed)) == "token_unknown"
        foreign = replace(parts, key=b"k" * 32)
        assert await request_admission(cluster, str(foreign)) == "unauthenticated"
        # A machine without a data directory loses its key when it stops.
        await join(cluster, 3, data_dir=None)
        await cluster.stop(3)
        await cluster.wait_until(
            lambda: "n3" not in {machine.name for machine in cluster[0].auth.cluster.machines()},
            15.0,
            "n3 was forgotten",
        )
        # A machine that gets no response retries its request, though here with a different key.
        assert await request_admission(cluster, double) == ""
        assert await request_admission(cluster, double) == "identity"

    run_cluster(scenario, 4, seed=1, first=0, settings=SETTINGS)


def test_a_join_token_that_could_admit_no_machine_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        create = cluster[0].auth.cluster.create_join_token
        for ttl in (0.0, inf):
            with pytest.raises(ValueError, match="ttl must be"):
                await create(ttl=ttl)
        with pytest.raises(ValueError, match="uses must be"):
            await create(uses=0)
        with pytest.raises(ValueError, match="names must not be empty"):
            await create(services=[""])

    run_cluster(scenario, 1, seed=17, first=0, settings=SETTINGS)


async def has_three_voters(cluster: Cluster) -> None:
    await cluster.wait_until(
        lambda: all(len(node.statistics().voters) == 3 for node in cluster.nodes),
        30.0,
        "all nodes saw three voters",
    )


def test_a_revoked_leader_is_permanently_locked_out_of_every_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await cluster.ready()
        await has_three_voters(cluster)
        number = cluster.leader()
        others = [n for n in range(4) if n != number]
        name, victim = f"n{number}", cluster[number].id

        def is_out() -> bool:
            return all(
                victim not in cluster[other]._kernel.transport.links.outboxes()
                and states(cluster, other)[name] == "LEFT"
                for other in others
            )

        started = cluster.now
        await cluster[others[0]].auth.cluster.revoke_member(name)
        await cluster.wait_until(is_out, 2.0, "all members had closed their links")
        await cluster.sleep(started + 2.0 - cluster.now)
        with pytest.raises(MicroosError):
            await cluster[number].config.set("limits", 1, timeout=2.0)
        assert is_out()
        # It comes back with its disk, which holds a key that the others have since rotated.
        cluster.crash(number, power=False)
        cluster.start(number, seeds=(cluster[others[0]].address,))
        await cluster.sleep(5.0)
        assert is_out()
        assert "revoked" in cluster[number].statistics().reason
        await cluster[others[0]].config.set("limits", 2)
        assert name not in cluster[others[0]].statistics().voters

    run_cluster(scenario, 4, seed=2, first=0, settings=SETTINGS)


def test_concurrent_requests_cannot_revoke_a_majority() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await has_three_voters(cluster)
        rejected: list[str] = []

        async def revoke(name: str) -> None:
            try:
                await cluster[1].auth.cluster.revoke_member(name)
            except UnavailableError as error:
                rejected.append(str(error))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(revoke, "n0")
            nursery.start_soon(revoke, "n2")

        assert len(rejected) == 1
        assert "without a quorum" in rejected[0]
        await cluster[1].config.set("limits", 1, timeout=10.0)

    run_cluster(scenario, 3, seed=1, first=0, settings=SETTINGS)


def test_a_machine_that_lost_its_admission_response_joins_after_its_token_expires(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        await join(cluster, 1)
        token, disk = await cluster[0].auth.cluster.create_join_token(), MemoryDisk()
        original = credentials.request_admission

        async def drop_response(*args: Any) -> None:
            await original(*args)
            raise UnavailableError("no response")

        monkeypatch.setattr(credentials, "request_admission", drop_response)
        assert await request_admission(cluster, token, disk) == "deadline"
        monkeypatch.undo()
        disk.kill()
        await cluster[0].auth.cluster.revoke_member("n1")

        assert await request_admission(cluster, token) == "token_unknown"
        assert await request_admission(cluster, token, disk) == ""

    run_cluster(scenario, 2, seed=12, first=0, settings=SETTINGS)


def test_new_keys_are_saved_once_the_disk_has_room(monkeypatch: pytest.MonkeyPatch) -> None:
    saved: list[bytes] = []
    is_full = False

    async def write(disk: Disk, name: str, content: bytes) -> None:
        if is_full:
            raise StorageError("the disk is full", reason="full")
        saved.append(content)

    async def scenario(cluster: Cluster) -> None:
        nonlocal is_full
        await bootstrap_cluster(cluster)
        monkeypatch.setattr(admission, "write_small", write)
        is_full = True
        await cluster[0].auth.cluster.rotate_keys()
        await cluster.sleep(2 * admission.POLL_INTERVAL)
        is_full = False
        await cluster.sleep(2 * admission.POLL_INTERVAL)

        assert cluster[0]._kernel.admission is not None
        assert saved == [encode(cluster[0]._kernel.admission.keys.credentials)]

    run_cluster(scenario, 1, seed=16, first=0, settings=SETTINGS)


def test_a_machine_gets_a_rotated_key_before_it_has_replicated_the_log() -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        token = await cluster[0].auth.cluster.create_join_token()
        cluster.start(1, seeds=(), bootstrap="seeds", join_token=token)
        await cluster.machines[1].opened.wait()
        cluster.partition([0], [1])
        for _ in range(2):
            await cluster[0].auth.cluster.rotate_keys()
            await cluster.sleep(2.0)
        assert not cluster[1].statistics().ready
        cluster.heal()
        await cluster.ready()

    run_cluster(scenario, 2, seed=7, first=0, settings=SETTINGS)


def test_a_learner_partitioned_from_the_leader_gets_the_new_key() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        cluster.partition([0], [2])
        await cluster[0].auth.cluster.rotate_keys()
        await cluster.sleep(20.0)  # Their link times out.
        cluster.heal()
        # It still has a link to n1 and remembers the leader, which rejects its certificate.
        await cluster[0].config.set("limits", 1)
        await cluster.wait_until(
            lambda: cluster[2].config.get("limits") == 1, 20.0, "n2 had the change"
        )

    settings = SETTINGS.replace(raft={"voters": 1})
    run_cluster(scenario, 3, seed=12, first=0, settings=settings)


def test_invalid_keys_from_a_faulty_member_do_not_stop_the_requesting_machine() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        faulty = cluster[1]._kernel.admission
        assert faulty is not None
        cluster.partition([0], [1, 2])
        keys = faulty.keys.credentials.cluster
        keys = replace(keys, secrets=keys.secrets * 2, changes=keys.changes + 1)
        faulty.keys.credentials = replace(faulty.keys.credentials, cluster=keys)
        cluster.crash(2, power=False)
        cluster.restart(2)
        await cluster.sleep(10.0)
        faulty.keys.credentials = replace(
            faulty.keys.credentials, cluster=replace(keys, secrets=keys.secrets[:1])
        )
        cluster.heal()
        await cluster.ready()

    run_cluster(scenario, 3, seed=14, first=0, settings=SETTINGS.replace(raft={"voters": 1}))


def test_a_rejection_by_a_partitioned_member_is_not_permanent() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await has_three_voters(cluster)
        cluster.partition([2], [0, 1, 3])
        await cluster.sleep(3.0)
        await join(cluster, 3)
        cluster.heal()
        cluster.partition([2, 3], [0, 1])
        members = cluster[3]._kernel.admission
        assert members is not None
        await cluster.wait_until(lambda: bool(members.keys.admission_error), 20.0, "n2 rejected n3")
        cluster.heal()
        await cluster.wait_until(
            lambda: not members.keys.admission_error, 20.0, "n3 was well again"
        )

    run_cluster(scenario, 4, seed=1, first=0, settings=SETTINGS)


def test_an_unknown_machine_with_an_expired_token_cannot_flood_the_log() -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        token = await cluster[0].auth.cluster.create_join_token(ttl=1.0)
        await cluster.sleep(2.0)
        group = cluster[0]._kernel.log.group
        assert isinstance(group, MemberGroup)
        before = group.state_machines.applied

        assert [await request_admission(cluster, token) for _ in range(5)] == ["token_expired"] * 5
        assert group.state_machines.applied <= before + 1

    run_cluster(scenario, 1, seed=1, first=0, settings=SETTINGS)


def test_a_machine_rejoins_after_the_members_and_the_key_have_changed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        await has_three_voters(cluster)
        cluster.crash(2)
        await join(cluster, 3)
        for _ in range(2):
            await cluster[0].auth.cluster.rotate_keys()
            await cluster.sleep(2.0)
        # Leadership moves to a machine that it has never seen.
        await cluster.wait_until(
            lambda: "n3" in cluster[0].statistics().voters, 60.0, "n3 was a voter"
        )
        leading = cluster[cluster.leader()]._kernel.log.group
        assert isinstance(leading, MemberGroup)
        leading.consensus.transfer(NodeId(cluster[3].id))
        await cluster.wait_until(
            lambda: cluster[3].statistics().role == "leader", 5.0, "n3 was the leader"
        )
        cluster.restart(2)
        await cluster.ready()

        # Nothing expires while the whole cluster is down.
        for number in range(4):
            cluster.crash(number)
        await cluster.sleep(3 * 24 * 3600.0)
        for number in range(4):
            cluster.restart(number)
        await cluster.ready()
        await cluster[2].config.set("limits", 1)

    run_cluster(scenario, 4, seed=3, first=0, settings=SETTINGS, within=10 * 24 * 3600.0)


def test_no_call_fails_during_key_rotation_joins_and_revocations() -> None:
    work, calls, stop = Work(0, 1, 2), Calls(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await work.wait_until_known(cluster)
        async with trio.open_nursery() as nursery:
            make = partial(calls.make, cluster, lambda: (0, 1, 2), rate=100, until=stop)
            nursery.start_soon(make)
            await cluster[1].auth.cluster.rotate_keys()
            await join(cluster, 3)
            await cluster[2].auth.cluster.rotate_keys()
            await cluster[0].auth.cluster.revoke_member("n3")
            await cluster.sleep(2.0)
            stop.set()

    run_cluster(scenario, 4, seed=5, first=0, settings=SETTINGS, services=work)

    assert calls.errors == []
    assert len(calls.took) > 200


def test_a_backup_moves_a_cluster_to_join_tokens_and_back() -> None:
    secret = format_key(b"a" * 32)

    async def assert_cannot_open(host: Any, old: Any, problem: str, **changes: Any) -> None:
        """Assert that a copy of `old`'s data directory fails to open in a running node's
        runtime.
        """
        disk = MemoryDisk()
        disk.restore(old.memory_disk.seen())
        network = old.cluster.outside_host()
        runtime = replace(host._kernel.runtime, network=network, disk=disk.attach())
        settings = Settings.local(cluster="shop", bind="10.0.9.9:0", **changes)
        with pytest.raises(StorageError, match=f"{problem}.*restore a backup"):
            await open_local_node(runtime, settings)

    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, seeds=(), secret=secret, bootstrap="solo")
        await cluster.wait_until(lambda: is_ready(cluster, 0), 10.0, "the old cluster was ready")
        await cluster[0].config.set("password", "hidden", secret=True)
        saved = await cluster[0].backup()
        old = cluster.machines[0]
        await assert_cannot_open(
            cluster[0], old, "does not use join tokens", secret=secret, **FIRST_NODE
        )
        await cluster.stop(0)

        cluster.start(1, secret=secret, **FIRST_NODE)
        await cluster.wait_until(lambda: is_ready(cluster, 1), 10.0, "the new cluster was ready")
        await cluster[1].restore(saved)
        await cluster[1].auth.cluster.rotate_keys()
        token = await cluster[1].auth.cluster.create_join_token()
        cluster.start(2, seeds=(), bootstrap="seeds", cluster="local", join_token=token)
        await cluster.wait_until(lambda: is_ready(cluster, 2), 10.0, "n2 was ready")
        assert cluster[2].config.get("password") == "hidden"

        # The old secret no longer admits anyone.
        cluster.start(3, seeds=(str(cluster[1].address),), bootstrap="join", secret=secret)
        await cluster.sleep(5.0)
        assert cluster[3].statistics().members_alive == 1
        assert "requires a join token" in cluster[3].statistics().reason
        assert cluster[1].statistics().members_alive == 2
        await cluster.stop(3)

        saved, exported = await cluster[1].backup(), cluster[1].auth.cluster.secret()
        for old in cluster.machines[1:3]:
            await assert_cannot_open(cluster[1], old, "that uses join tokens", secret=exported)
        cluster.start(4, seeds=(), secret=exported, bootstrap="solo")
        await cluster.wait_until(lambda: is_ready(cluster, 4), 10.0, "the third cluster was ready")
        await cluster[4].restore(saved)
        assert cluster[4].config.get("password") == "hidden"

    run_cluster(scenario, 5, seed=6, first=0, settings=SETTINGS)


def test_secrets_stay_readable_across_key_rotations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "KEYS_MAX", 2)
    monkeypatch.setattr("microos._cluster.admission.keys.KEYS_MAX", 2)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        config = cluster[1].config
        await config.set("db", {"password": "p", "port": 1})
        await config.set("db.password", "hidden", secret=True)
        saved, first = await cluster[0].backup(), cluster[2].auth.cluster.secret()

        def is_reencrypted() -> bool:
            ring = cluster[0]._kernel.keyring
            assert ring is not None
            sealed = cluster[0].config.read("db.password", secrets="encrypted").value
            return ring.is_current(sealed[FIELD])

        # The second rotation retires the original secret.
        for _ in range(2):
            before = cluster[2].auth.cluster.secret()
            await cluster[2].auth.cluster.rotate_keys()
            await cluster.wait_until(is_reencrypted, 10.0, "the value was re-encrypted")
            assert [node.config.get("db.password") for node in cluster.nodes] == ["hidden"] * 3
            assert cluster[2].auth.cluster.secret() != before
        with pytest.raises(RejectedError, match="the backup cannot be restored"):
            await cluster[cluster.leader()].restore(saved)

        # Restoring into another cluster only requires the secret that was current at backup time.
        saved, secret = await cluster[0].backup(), cluster[0].auth.cluster.secret()
        cluster.start(3, seeds=(), bootstrap="tokens", secret=secret)
        await cluster.wait_until(lambda: is_ready(cluster, 3), 10.0, "another cluster was ready")
        await cluster[3].restore(saved)
        assert cluster[3].config.get("db") == {"password": "hidden", "port": 1}
        assert first != secret

    run_cluster(scenario, 4, seed=8, first=0, settings=SETTINGS)


def test_no_secret_is_lost_in_many_concurrent_key_rotations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "KEYS_MAX", 2)
    monkeypatch.setattr("microos._cluster.admission.keys.KEYS_MAX", 2)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        paths = [f"db{number}.password" for number in range(10)]
        for path in paths:
            await cluster[0].config.set(path, "hidden", secret=True)

        for number in (0, 1, 2, 0):
            await cluster[number].auth.cluster.rotate_keys()

        await cluster.sleep(5.0)
        assert [cluster[1].config.get(path) for path in paths] == ["hidden"] * 10

    run_cluster(scenario, 3, seed=13, first=0, settings=SETTINGS)


def test_revoking_a_machine_releases_its_locks_immediately() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await cluster.ready()
        await has_three_voters(cluster)
        attacker = next(n for n in range(4) if n != cluster.leader())
        others = [n for n in range(4) if n != attacker]
        async with trio.open_nursery() as nursery:

            async def hold() -> None:
                with suppress(MicroosError):
                    async with cluster[attacker].sync.lock("ledger", ttl=60.0):
                        await trio.sleep_forever()

            nursery.start_soon(hold)
            await cluster.sleep(2.0)
            await cluster[others[0]].auth.cluster.revoke_member(f"n{attacker}")
            started = cluster.now
            async with cluster[others[1]].sync.lock("ledger", wait=2.0):
                assert cluster.now < started + 2.0
            await cluster.wait_until(
                lambda: all(
                    cluster[attacker].id
                    not in {m.node_id for m in cluster[n]._kernel.ring.current()[0].members}
                    for n in others
                ),
                20.0,
                "its slots had other owners",
            )
            nursery.cancel_scope.cancel()

    run_cluster(scenario, 4, seed=9, first=0, settings=SETTINGS)


def test_revoking_a_machine_revokes_its_join_tokens() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await has_three_voters(cluster)
        assert cluster.leader() == 0

        async def create_tokens() -> None:
            while True:
                with suppress(MicroosError):
                    await cluster[3].auth.cluster.create_join_token(timeout=1.0)

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(create_tokens)
            await cluster.sleep(0.5)
            await cluster[1].auth.cluster.revoke_member("n3")
            await cluster.sleep(2.0)
            nursery.cancel_scope.cancel()

        members = cluster[0]._kernel.admission
        assert members is not None
        assert members.registry.tokens == {}

    run_cluster(scenario, 4, seed=2, first=0, settings=SETTINGS)


def test_a_machine_with_a_second_id_is_revoked_by_name() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await has_three_voters(cluster)
        cluster.crash(2, power=False)
        memory_disk = cluster.machines[2].memory_disk
        log = next(name for name in memory_disk.seen() if name.startswith("wal-"))
        middle = len(memory_disk.seen()[log].rstrip(b"\0")) // 2
        corrupt(memory_disk, log, middle, memory_disk.seen()[log][middle] ^ 0x55)
        cluster.start(2)
        await cluster.wait_until(lambda: is_ready(cluster, 2), 30.0, "n2 was ready again")
        await has_three_voters(cluster)

        await cluster[0].auth.cluster.revoke_member("n2")

        machines = cluster[0].auth.cluster.machines()
        assert [m.is_revoked for m in machines if m.name == "n2"] == [True, True]

    run_cluster(scenario, 3, seed=1, first=0, settings=SETTINGS)


def test_a_replayed_join_admits_no_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    recorded: list[bytes] = []

    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        token = await cluster[0].auth.cluster.create_join_token(uses=2)
        deliver = cluster.rules.delivered

        def record(kind: str, sender: str, receiver: str, data: bytes) -> None:
            if sender == "client":
                recorded.append(data)
            deliver(kind, sender, receiver, data)

        monkeypatch.setattr(cluster.rules, "delivered", record)
        assert await request_admission(cluster, token) == ""
        monkeypatch.undo()

        stream = await cluster.outside_host().dial(parse_address(cluster[0].address))
        for data in recorded:
            await stream.send_all(data)
        with suppress(trio.BrokenResourceError):
            while await stream.receive_some(CHUNK):
                pass

        members = cluster[0]._kernel.admission
        assert members is not None
        (left,) = members.registry.tokens.values()
        assert (left.uses, len(members.keys.members)) == (1, 2)

    run_cluster(scenario, 1, seed=10, first=0, settings=SETTINGS)
    assert recorded


def test_an_unregistered_key_gets_no_hello_and_cannot_pose_as_a_duplicate() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        for victim in cluster.nodes:
            connection = await dial_as(cluster, victim.id, 0, private=b"s" * 32)
            hello = replace(victim._kernel.transport._hello(), boot=BootId(1), age=1e9)
            await connection.stream.send_all(link_frame(hello))
            await connection.first_bytes()
            assert await connection.message() == Bye("identity")
        await cluster.sleep(1.0)
        assert states(cluster, 0) == {"n0": "ALIVE", "n1": "ALIVE"}

    run_cluster(scenario, 2, seed=11, first=0, settings=SETTINGS)


async def dial_as(
    cluster: Cluster, node: str, attacker: int, flags: int = 0, *, private: bytes = b""
) -> HandshakeConnection:
    """Connect to n1 under the given node ID, using a member's private key unless one is given."""
    local = cluster[attacker]._kernel.local
    assert local.credentials is not None
    private = private or local.credentials.private
    tls = credentials.admission_tls(local.runtime, "shop", NodeId(node), private)
    stream = await cluster.outside_host().dial(parse_address(cluster[1].address))
    connection = HandshakeConnection(stream)
    await connection.start_tls(tls.dial(), SystemClock())
    await connection.stream.send_all(pack_preface(label_hash("shop"), flags))
    return connection


def test_members_may_forward_commands_for_an_observer_that_cannot_create_its_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(client, "LOG_RETRY_DELAY", 1.0)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await cluster.ready()
        roles = {node.statistics().role: node for node in cluster.nodes}
        observer = roles["observer"]
        number = cluster.nodes.index(observer)
        cluster.disk(number, full=True)
        cluster.crash(1 if number != 1 else 2)
        await cluster.wait_until(
            lambda: "full" in observer.statistics().reason,
            60.0,
            "the observer cannot create its log",
        )
        # The observer alternates between following the leader and the other member.
        for value in range(5):
            await observer.config.set("limits", value, timeout=1.0)
            await cluster.sleep(1.0)
        assert not (await observer.monitor.denials()).denials

    settings = SETTINGS.replace(raft={"voters": 1, "learners": 2})
    run_cluster(scenario, 4, seed=6, first=0, settings=settings)


def test_no_member_can_impersonate_another() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join(cluster, 3, "orders")
        await cluster.ready()
        honest, attacker = cluster[0]._kernel, cluster[2]._kernel
        counters = cluster[1]._kernel.runtime.counters

        # Links: present a certificate with another member's ID, and then a CLI certificate.
        connection = await dial_as(cluster, honest.node_id, 2)
        await connection.stream.send_all(link_frame(honest.transport._hello()))
        await connection.first_bytes()
        assert await connection.message() == Bye("identity")
        connection = await dial_as(cluster, CONTROL, 2, FLAG_CONTROL)
        await connection.first_bytes()
        assert await connection.message() == Bye("plain")

        # Gossip: announce another member's state, with the attacker's own proof or a stale one.
        me = honest.members.gossip.core._state
        alive = replace(me.alive_of(me.me), incarnation=Incarnation(me.me.incarnation + 5), port=1)
        assert attacker.admission is not None
        signed = replace(alive, signature=attacker.admission.keys.sign(signed_part(alive)))
        leave = encode(RingAdvert(participate=False, departure="leave"))
        state = UserState(honest.local.boot, STATE_RING, 99, leave, signed.signature)
        to = parse_address(cluster[1].address)
        attacker.members.gossip.send_datagram(
            pack([encode(alive), encode(signed), encode(state)]), to
        )
        await cluster.sleep(1.0)
        assert counters["admission.forged"] == 3
        assert {m.address.port for m in cluster[1].members()} == {PORT}

        # Locks: submit a command in another member's session.
        leader = cluster[cluster.leader()]
        assert leader.id != attacker.node_id
        await cluster[2].config.set("limits", 1)
        async with cluster[1].sync.lock("ledger", ttl=30.0) as lease:
            assert isinstance(attacker.log.group, MemberGroup)
            sessions = attacker.log.group.state_machines.sessions().items()
            own = next(id for id, info in sessions if info.node_id == attacker.node_id)
            others = [id for id, info in sessions if info.node_id == cluster[1].id]
            commands = [
                encode(LogCommand(0, id, 1000 + number, 0, encode(CloseSessions((other,)))))
                for other in others
                for number, id in enumerate((own, other))
            ]
            attacker.log.group.consensus.raft.propose(commands, attacker.runtime.clock.now())
            attacker.log.group.consensus._schedule_turn()
            await cluster.sleep(1.0)
            counted = leader.statistics().counters["raft.foreign_sessions"]
            assert counted == len(commands) > 0
            deadline = attacker.runtime.clock.now() + 1.0
            with pytest.raises(RejectedError, match="belongs to another node's session"):
                await attacker.calls.attempt(NodeId(leader.id), SUBMIT, commands[0], deadline)
            lease.check()

        # Services: n3's join token only permits `orders`.
        cluster[3].discovery.announce("orders")
        with pytest.raises(UnauthorizedError, match="not authorized to announce 'bank'"):
            cluster[3].discovery.announce("bank")
        cluster[3]._kernel.members.may_announce = lambda node_id, service: True  # type: ignore[method-assign]
        cluster[3].discovery.announce("bank")
        await cluster.sleep(1.0)
        assert cluster[3].discovery.services() == ("bank", "orders")
        assert cluster[1].discovery.services() == ("orders",)

        rejected = (await cluster[1].monitor.denials()).denials
        assert {(rejection.resource, rejection.source) for rejection in rejected} == {
            ("cluster.announce", "n0"),
            ("cluster.session", "n2"),
            ("cluster.announce/bank", "n3"),
        }

    run_cluster(scenario, 4, seed=4, first=0, settings=SETTINGS)
