"""Backing up a cluster's data and restoring it into another cluster."""

from typing import Any
from unittest.mock import Mock, patch

import pytest
import trio

from microos import Node
from microos._base.encoding.codec import encode
from microos._base.security.keyring import format_key
from microos._kernel.storage.snapshot import encode_snapshot
from microos._node import restore
from microos._node.backup_file import decode_backup, empty_state
from microos._node.internals import features_of
from microos.auth._rejections import INTERVAL
from microos.config._config import ConfigVersion
from microos.errors import RejectedError
from microos.event._groups.commands import JoinGroup
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.state_machine import EventStateMachine
from microos.raft.composite import CompositeStateMachine
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits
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


def test_restoring_a_backup_of_format_6_without_events_says_so() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        file = decode_backup(await cluster[0].backup(), None, allow_unauthenticated=True)
        state = CompositeStateMachine(1, empty_state())
        events = (EventStateMachine.number, GroupStateMachine.number)
        chunks = state.snapshot_only(n for n in state.replace(file.chunks) if n not in events)
        header = encode([1, len(chunks), 6, file.header.cluster_id])
        await cluster[0].events.topic("order.placed", int).publish(1)

        data = encode_snapshot(file.mark, [header, *chunks])
        await cluster[0].config.set("orders", 1)
        preview = await cluster.ask(0, "restore", data=data, is_last=True, is_preview=True)
        assert repr(cluster[0].name) in preview["notices"][0]
        assert "doesn't record its date" in preview["notices"][0]
        assert "lacks the events" in preview["notices"][1]
        assert (await cluster[0].config.read_latest("orders")).value == 1
        assert not cluster[0].auth.audit()

        result = await cluster.ask(0, "restore", data=data, is_last=True)

        assert [each.action for each in cluster[0].auth.audit()] == ["restore backup"]
        (notice,) = result["notices"]
        assert "not restored: the events, dead letters and consumer offsets" in notice
        assert len(await cluster[0].events.search("order.placed")) == 1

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
            (b"a shopping list", True, "not a backup"),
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
def test_no_write_is_refused_or_lost_once_a_restore_has_returned(size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == size, 60.0)
        restorer = (cluster.leader() + 1) % size
        await cluster[restorer].restore(await cluster[restorer].backup())

        async def write(node: Node) -> None:
            await node.config.set(node.name, True)

        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                nursery.start_soon(write, node)

        for node in cluster.nodes:
            assert (await cluster[restorer].config.read_latest(node.name)).value

    run_cluster(scenario, size, settings=Settings.local(raft={"voters": size}))


def test_a_restore_says_that_it_does_not_rewind_kafkas_offsets() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        backup = await cluster[0].backup()
        assert await cluster[0].restore(backup) == ()

        with patch.object(features_of(cluster[0]).event_parts, "broker", Mock()):
            (notice,) = await cluster[0].restore(backup)

        assert "Kafka" in notice

    run_cluster(scenario, 1)


async def create_group(node: Node, name: str) -> None:
    join = JoinGroup(name, 0, 0, patterns=("order.placed",), only_reserves=True, end=0)
    await features_of(node).kernel.log.execute(GroupStateMachine, join, timeout=5.0)


def test_a_group_that_appears_during_the_upload_outlasts_the_restore(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        prepare = restore._Restorer._prepare

        async def prepare_late(self: Any, upload_id: int) -> Any:
            if not await cluster[0].events.groups():
                await create_group(cluster[0], "mailer")
            return await prepare(self, upload_id)

        monkeypatch.setattr(restore._Restorer, "_prepare", prepare_late)
        await cluster[1].restore(await cluster[1].backup())

        assert [each.name for each in await cluster[0].events.groups()] == ["mailer"]

    run_cluster(scenario, 3)


def test_a_restore_names_the_newer_groups_for_which_it_has_no_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, EVENT_GROUPS_MAX=1)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await create_group(cluster[0], "old")
        backup = await cluster[0].backup()
        await cluster[0].events.delete_group("old")
        await create_group(cluster[0], "new")

        (notice,) = await cluster[0].restore(backup)

        assert "groups new" in notice
        assert [each.name for each in await cluster[0].events.groups()] == ["old"]

    run_cluster(scenario, 1)
