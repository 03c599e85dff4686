"""Finding a stuck lock and forcing its release, on simulated clusters."""

import math
from contextlib import suppress
from functools import partial

import pytest
import trio

from microos import Node
from microos.errors import ConflictError, LeaseLostError
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.stuck_locks import evict_a_hung_holder, held
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


@pytest.mark.slow
@pytest.mark.guarantee("config-and-locks", "Forced releases")
def test_a_forced_release_evicts_only_the_owner_with_that_token() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        await evict_a_hung_holder(cluster, client, cluster[1], cluster[0])

    run_cluster(scenario, 4, first=3)


@pytest.mark.slow
@pytest.mark.guarantee("config-and-locks", "Forced releases")
@pytest.mark.seeds(1)
def test_only_evicted_owners_overlap_and_fencing_rejects_their_writes(seed: int) -> None:
    inside: set[int] = set()
    evicted: set[int] = set()
    outcomes: dict[int, str] = {}
    tokens: list[int] = []

    async def work(cluster: Cluster, node: Node) -> None:
        for _ in range(12):
            with suppress(LeaseLostError):
                async with node.sync.lock("ledger", wait=math.inf) as lease:
                    # An owner can be evicted before its grant arrives, and so enter last.
                    assert len({*inside, lease.token} - evicted) <= 1, "two simultaneous owners"
                    assert lease.token > max(tokens, default=0) or lease.token in evicted
                    tokens.append(lease.token)
                    inside.add(lease.token)
                    try:
                        await cluster.sleep(0.03)
                    finally:
                        inside.remove(lease.token)
            outcomes[lease.token] = lease.lost

    async def evict(cluster: Cluster, released: list[int]) -> None:
        while True:
            await cluster.sleep(0.023)
            if (owner := cluster[0].sync.owner("ledger")) and owner.token % 3:
                evicted.add(owner.token)
                with suppress(ConflictError):
                    await cluster[0].sync.force_release("ledger", owner.token)
                    released.append(owner.token)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        cluster.set_fault_profile(latency=0.005)
        released: list[int] = []
        cluster.start_soon(partial(evict, cluster, released))
        async with trio.open_nursery() as nursery:
            for node in (cluster[1], cluster[2], client):
                nursery.start_soon(work, cluster, node)
        await cluster.sleep(1.0)

        revoked = {token for token, outcome in outcomes.items() if outcome == "revoked"}
        assert revoked and revoked == outcomes.keys() & released
        assert not cluster[0].sync.owners()

    run_cluster(scenario, 4, first=3, seed=seed)


@pytest.mark.slow
def test_a_node_that_applied_the_grant_late_knows_the_age_of_the_lock() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        late, other = (leader + 1) % 3, (leader + 2) % 3
        cluster.partition([late], [leader, other])
        await held(cluster, cluster[leader], "ledger")
        await cluster.sleep(40.0)
        await cluster[leader].config.set("anything", 1)
        cluster.heal()
        await cluster.wait_until(lambda: bool(cluster[late].sync.owners()), 30.0)
        await cluster.sleep(1.0)
        [holder] = await cluster.ask(late, "locks")
        assert holder["age"] > 39

    run_cluster(scenario, 3)
