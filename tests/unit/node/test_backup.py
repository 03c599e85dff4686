"""Backing up a cluster's data and restoring it into another cluster."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from microos import Node
from microos._base.security.keyring import format_key
from microos.auth._rejections import INTERVAL
from microos.config._config import ConfigVersion
from microos.errors import ConflictError, RejectedError, UnavailableError, UncertainError
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.kernel.load import disturb

pytestmark = [pytest.mark.sim, pytest.mark.slow]

SECRET = format_key(bytes(range(32)))


async def token_of(cluster: Cluster, number: int) -> int:
    async with cluster[number].sync.lock("ledger", wait=60.0) as lease:
        return int(lease.token)


@pytest.mark.guarantee("what-survives-what", "Lost disks")
@pytest.mark.operations
@pytest.mark.seeds(1)
def test_a_new_cluster_continues_from_a_backup(seed: int) -> None:
    settings = Settings.local(secret=SECRET)
    saved: list[bytes] = []
    tokens: list[int] = []
    history: list[ConfigVersion] = []

    async def lost(cluster: Cluster) -> None:
        await cluster.ready()
        disturb(cluster)
        config = cluster[0].config
        for count in range(30):
            await config.set("orders", count)
        await cluster[1].auth.accounts.create(
            "ann", secret="correct horse", scopes=("microos:config:read",)
        )
        topic = cluster[0].events.topic("order.placed", str)
        for number in range(30):
            await topic.publish("x" * 50_000 + str(number))
        history.extend(config.history("orders"))
        saved.append(await cluster[2].backup(events=True))
        tokens.append(await token_of(cluster, 1))

    async def restored(cluster: Cluster) -> None:
        await cluster.ready()
        disturb(cluster)
        await cluster[1].config.set("stock", 1)
        await cluster[1].restore(saved[0])

        await cluster.ready()
        await cluster.wait_until(
            lambda: all(node.config.get("orders") == 29 for node in cluster.nodes),
            30.0,
            "all had the backup",
        )
        for node in cluster.nodes:
            assert node.config.paths() == ("orders",)
            assert list(node.config.history("orders")) == history
            assert [account.name for account in node.auth.accounts.list()] == ["ann"]
        assert len(await cluster[0].events.search("order.placed", limit=100)) == 30
        assert await cluster[2].config.set("orders", 30) == 31
        assert await token_of(cluster, 0) > tokens[0]

    run_cluster(lost, 3, seed=seed, settings=settings)
    run_cluster(restored, 3, seed=seed + 100, settings=settings)


def test_a_restore_that_times_out_is_not_reported_as_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[cluster.leader()]
        await node.config.set("orders", "saved")
        saved = await node.backup()
        await node.config.set("orders", "newer")
        with pytest.raises(
            UncertainError, match="the cluster state was replaced, but this node is not"
        ):
            await node.restore(saved, timeout=0.02)
        await cluster.ready()
        assert node.config.get("orders") == "saved"

    run_cluster(scenario, 3)


def test_a_corrupt_backup_changes_nothing() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("orders", 1)
        saved = await cluster[0].backup()
        await cluster[0].config.set("orders", 2)
        for wrong in (b"", b"x" * 100, saved[:-1], saved[:200] + b"?" + saved[201:]):
            with pytest.raises(RejectedError, match="nothing was changed"):
                await cluster[0].restore(wrong)
        assert (await cluster[0].config.read_latest("orders")).value == 2

    run_cluster(scenario, 1)


def test_a_cluster_with_a_secret_only_restores_a_backup_that_it_can_authenticate() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number, secret in enumerate((SECRET, None, format_key(b"b" * 32))):
            cluster.start(number, seeds=(), bootstrap="solo", secret=secret)
            await cluster.machines[number].opened.wait()
            await cluster[number].config.set("owner", number)
        node = cluster[0]
        own, plain, foreign = [await each.backup() for each in cluster.nodes]
        tampered = own[:200] + bytes([own[200] ^ 1]) + own[201:]

        for data, is_allowed, problem in (
            (plain, False, "is not encrypted"),
            (foreign, True, "a different secret"),
            (tampered, True, "has been tampered with"),
        ):
            with pytest.raises(RejectedError, match=f"nothing was changed.*{problem}") as caught:
                await node.restore(data, allow_unauthenticated=is_allowed)
            assert caught.value.reason == "unauthenticated"
            await cluster.sleep(INTERVAL + 1.0)
            (record,) = node.auth.audit(limit=1)
            assert (record.action, problem in record.details) == ("reject backup", True)
        assert (await node.config.read_latest("owner")).value == 0

        await node.restore(plain, allow_unauthenticated=True)
        assert node.config.get("owner") == 1

    run_cluster(scenario, 3, first=0, settings=Settings.local(secret=SECRET))


@pytest.mark.parametrize("size", [3, 5])
def test_no_write_is_lost_once_a_restore_has_returned(size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == size, 60.0)
        restorer = (cluster.leader() + 1) % size  # The others still have a leader without it.
        await cluster[restorer].restore(await cluster[restorer].backup())

        acknowledged: list[str] = []

        async def write(node: Node) -> None:
            with suppress(UnavailableError, UncertainError):
                await node.config.set(node.name, True)
                acknowledged.append(node.name)

        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                nursery.start_soon(write, node)

        assert acknowledged
        for name in acknowledged:
            assert (await cluster[restorer].config.read_latest(name)).value, name

    run_cluster(scenario, size, settings=Settings.local(raft={"voters": size}))


def test_a_restore_that_the_other_voters_have_missed_is_uncertain() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 60.0)
        backup = await cluster[0].backup()

        async def cut_off_when_replaced() -> None:
            await cluster.wait_until(lambda: len(cluster[0].statistics().voters) < 3, 5.0)
            cluster.partition([0], [1, 2])

        cluster.start_soon(cut_off_when_replaced)
        with pytest.raises(UncertainError, match="not yet on n1, n2"):
            await cluster[0].restore(backup, timeout=10.0)

    run_cluster(scenario, 3)


@pytest.mark.parametrize("timeout", [5.0, 60.0])
def test_a_restore_that_waits_for_disk_space_yields_to_a_later_one(timeout: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 60.0)
        backups = []
        for release in ("first", "second"):
            await cluster[0].config.set("release", release)
            backups.append(await cluster[0].backup())
        stuck = (cluster.leader() + 1) % 3
        other = (stuck + 1) % 3
        await cluster.sleep(1.0)
        cluster.disk(stuck, full=True)

        async def restore_in_vain() -> None:
            with pytest.raises(UncertainError if timeout < 10.0 else ConflictError):
                await cluster[stuck].restore(backups[0], timeout=timeout)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(restore_in_vain)
            await cluster.sleep(10.0)
            await cluster[other].restore(backups[1])
            await cluster.sleep(5.0)
            cluster.disk(stuck, full=False)
        await cluster.ready()

        await cluster[other].config.set("limit", 5)
        for node in cluster.nodes:
            assert (await node.config.read_latest("release")).value == "second"
            assert (await node.config.read_latest("limit")).value == 5

    run_cluster(scenario, 3)
