"""Recovery of clusters that have permanently lost a majority of their voters."""

import errno
from contextlib import suppress
from functools import partial

import pytest
import trio

from microos._base.limits import KIB
from microos._base.types import SessionId
from microos._kernel.membership.driver import MEMBER_FILE_INTERVAL
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.wal import WriteAheadLog
from microos.config._state_machine import ConfigStateMachine
from microos.errors import MicroosError, StorageError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandOutcome
from tests.support.quorum_recovery import recover, recover_files
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.kernel.load import disturb

pytestmark = [pytest.mark.sim, pytest.mark.slow]


async def token_of(cluster: Cluster, number: int) -> int:
    async with cluster[number].sync.lock("ledger", wait=60.0) as lease:
        return int(lease.token)


@pytest.mark.operations
@pytest.mark.seeds(1)
def test_survivors_of_a_lost_majority_continue_in_a_new_epoch(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].wait_ready()
        disturb(cluster)
        await cluster.sleep(MEMBER_FILE_INTERVAL)
        await cluster[4].config.set("orders", 1)
        before = await token_of(cluster, 3)
        # Changes that only the lost majority has are lost with it.
        await cluster.wait_until(
            lambda: all(cluster[n].config.get("orders") == 1 for n in (0, 1)), 5.0
        )
        survivor = cluster[1].id
        for number in (2, 3, 4):
            cluster.crash(number)
            cluster.machines[number].memory_disk = MemoryDisk()
        with pytest.raises(MicroosError):
            # This write may or may not survive.
            await cluster[1].config.set("doubt", 1, timeout=5.0)
        cluster.crash(0)

        found = await recover(cluster, 0)
        cluster.start(0)
        await cluster.machines[0].opened.wait()

        assert (found.epoch, found.skipped, len(found.voters)) == (1, (), 5)
        assert sorted(name for _, name in found.others) == ["n1", "n2", "n3", "n4"]
        await cluster.wait_until(
            lambda: cluster[1].statistics().leader == "n0", 30.0, "the other survivor joined"
        )
        assert cluster[1].id == survivor
        assert (await cluster[1].config.read_latest("orders")).value == 1
        assert await cluster[1].config.set("orders", 2) == 2
        assert await token_of(cluster, 1) > before
        for number in (2, 3, 4):
            await cluster[0].kv.force_remove(f"n{number}")
        await cluster.wait_until(
            lambda: not cluster[1].kv.statistics().under_replicated, 30.0, "all keys had two owners"
        )
        await cluster[1].kv.bucket("carts").put("ann", 1)

    run_cluster(scenario, 5, seed=seed)


def test_a_task_waiting_for_a_node_without_quorum_wakes_when_it_is_ready_in_a_new_epoch() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(MEMBER_FILE_INTERVAL)
        for number in range(3):
            cluster.crash(number)
        cluster.start(0)
        await cluster.machines[0].opened.wait()
        with trio.fail_after(60.0):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster[0]._kernel.readiness.wait_ready)
                await recover(cluster, 1)
                cluster.start(1)

    run_cluster(scenario, 3)


def test_recovery_skips_an_entry_that_cannot_be_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    apply = ConfigStateMachine.apply

    def fail(
        self: ConfigStateMachine, session: SessionId, command: bytes, stamp: CommandStamp
    ) -> CommandOutcome:
        outcome = apply(self, session, command, stamp)
        if b"poison" in command:
            raise KeyError("poison")
        return outcome

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for name in ("before", "poison", "after"):
            await cluster[0].config.set(name, 1)
        cluster.crash(0)
        monkeypatch.setattr(ConfigStateMachine, "apply", fail)

        (skipped,) = (await recover(cluster, 0)).skipped
        cluster.start(0)
        await cluster.machines[0].opened.wait()

        assert (skipped.state_machine, skipped.reason) == ("config", "KeyError: 'poison'")
        await cluster[0].wait_ready()
        assert cluster[0].config.paths() == ("after", "before")

    run_cluster(scenario, 1)


def test_a_crash_during_recovery_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    # The simulated disk copies whole segments.
    defaults = WriteAheadLog.open.__kwdefaults__ or {}
    monkeypatch.setitem(defaults, "segment_bytes", 64 * KIB)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("orders", 1)
        cluster.crash(0)
        machine = cluster.machines[0]
        files = machine.memory_disk.durable()
        before = await recover_files(cluster, confirmed=False)
        changes = 0

        async def fail_after(count: int, operation: str, name: str) -> None:
            nonlocal changes
            changes += operation in ("rename", "remove", "syncdir")
            if changes > count:
                raise OSError(errno.EIO, "input/output error")

        for count in range(100):
            for draw in range(5):
                machine.memory_disk = MemoryDisk()
                machine.memory_disk.restore(files)
                changes = 0
                machine._before = partial(fail_after, count)  # type: ignore[method-assign]
                with suppress(StorageError, OSError):
                    await recover_files(cluster, confirmed=True)
                del machine._before
                machine.memory_disk.crash(cluster.sim.random(f"crash {count} {draw}"))

                found = await recover_files(cluster, confirmed=False)
                assert (found.epoch in (1, 2), found.index) == (True, before.index)
            if changes <= count:
                break
        assert found.epoch == 2
        cluster.start(0)
        await cluster.machines[0].opened.wait()
        await cluster[0].wait_ready()
        assert cluster[0].config.get("orders") == 1

    run_cluster(scenario, 1)
