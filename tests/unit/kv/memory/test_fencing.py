"""Slots whose owners have mostly restarted go on without the one that is absent."""

import pytest

from microos.errors import NoQuorumError
from microos.ring.diagnostics import ReplicasLost
from microos.ring.ring import SLOTS, seed_of, slot_of
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

KEYS = [f"key {number}" for number in range(40)]

RECOVERY = 8.0
"""Seconds for an election, `ring.replace_after` and a ring epoch, with the local preset."""


async def log_in(cluster: Cluster) -> None:
    await cluster.ready()
    for node in cluster.nodes:
        await node.kv._wait_ready()
    await cluster[0].kv.bucket("sessions", str).put_many(dict.fromkeys(KEYS, "old"))
    await cluster.sleep(2.0)  # Owners report their data once per second.


async def power_cycle(cluster: Cluster, *numbers: int) -> None:
    for number in numbers:
        cluster.crash(number)
    for number in numbers:
        cluster.restart(number)
    for number in numbers:
        await cluster.machines[number].opened.wait()


@pytest.mark.slow
@pytest.mark.guarantee("failures", "Fencing")
@pytest.mark.parametrize("absence", ["off", "partitioned", "suspended", "replaced earlier"])
def test_two_of_three_machines_go_on_and_the_third_brings_nothing_back(absence: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        if absence == "off":
            cluster.crash(2, silent=True)
        elif absence == "suspended":
            cluster.pause(2, RECOVERY + 2.0)
        else:
            cluster.partition([0, 1], [2])
        if absence == "replaced earlier":
            ring = cluster[0]._kernel.ring
            await cluster.wait_until(lambda: len(ring.current()[0].holdings) < 3, 30.0)
            await cluster.sleep(2.0)

        await power_cycle(cluster, 0, 1)
        await cluster.sleep(RECOVERY)

        sessions = cluster[0].kv.bucket("sessions", str)
        assert await sessions.get_many(KEYS) == {}
        new = dict.fromkeys(KEYS[::2], "new")
        await sessions.put_many(new)
        loss = cluster[1].kv.last_loss()
        assert loss is not None
        assert loss.slots == SLOTS

        if absence == "off":
            cluster.restart(2)
        cluster.heal()
        # Long enough for the third machine to hand over what it has, and to become an owner again.
        for _ in range(30):
            await cluster.sleep(0.5)
            assert await sessions.get_many(KEYS) == new
        for node in cluster.nodes:
            assert node.kv.statistics().under_replicated == 0
            assert await node.kv.bucket("sessions", str, consistency="one").get_many(KEYS) == new

    run_cluster(scenario, 3)


@pytest.mark.guarantee("failures", "Fencing")
@pytest.mark.slow
def test_owners_that_are_merely_unreachable_are_never_fenced() -> None:
    """Machines 3 and 4 are cut off while 0 and 1 restart, and machine 2 keeps running."""

    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        ring = cluster[0]._kernel.ring.current()[0]
        restarted = {cluster[0].id, cluster[1].id}
        # At most one of these keys' owners restarts.
        kept = [
            key
            for key in KEYS
            if not restarted
            <= {owner.node_id for owner in ring.current(slot_of(seed_of("sessions"), key.encode()))}
        ]
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 5, 60.0)

        cluster.partition([0, 1, 2], [3, 4])
        await power_cycle(cluster, 0, 1)
        await cluster.sleep(3 * RECOVERY)

        sessions = cluster[2].kv.bucket("sessions", str)
        waiting = 0
        for key in KEYS:
            try:
                value = await sessions.get(key, timeout=0.5)
                assert value == "old" or key not in kept
            except NoQuorumError:
                assert key in kept
                waiting += 1
        assert waiting
        assert any(isinstance(note.what, ReplicasLost) for note in cluster.notes)

        cluster.heal()
        await cluster.ready()
        await cluster[2].kv._wait_ready()
        assert await sessions.get_many(kept) == dict.fromkeys(kept, "old")

    run_cluster(scenario, 5, settings=Settings.local(raft={"voters": 5}))
