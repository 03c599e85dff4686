"""Forced releases that are denied or that a node misses, and the metrics of stuck locks."""

import math
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from microos import Node
from microos._base.security.actors import Actor, on_behalf_of
from microos._base.security.authentication import Identity
from microos._base.types import Index
from microos.errors import LeaseLostError, UnauthorizedError
from microos.raft.composite import StateMachineRestored
from microos.settings import Settings
from microos.sync._state_machine import LockStateMachine
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.stuck_locks import Holder, held
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


def test_an_account_needs_the_scope_to_force_a_release() -> None:
    def account(scope: str) -> Actor:
        return Actor(Identity("ann", frozenset({scope})), kind="http")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        holder = await held(cluster, node, "stock")

        with on_behalf_of(account("microos:lock:read")), pytest.raises(UnauthorizedError):
            await node.sync.force_release("stock", holder.token)
        assert node.sync.owner("stock") is not None

        with on_behalf_of(account("microos:lock:write")):
            await node.sync.force_release("stock", holder.token)
        assert node.sync.owner("stock") is None

    run_cluster(scenario, 1)


@pytest.mark.slow
def test_a_waiter_tries_again_if_a_snapshot_skips_its_grant_and_its_eviction() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        member = cluster[0]
        client = await start_client(cluster, 3)
        first = await held(cluster, member, "queue")
        waiter = Holder(cluster, client, "queue", wait=math.inf)
        await cluster.wait_until(lambda: bool(member.sync.waiters("queue")), 5.0)
        await cluster.sleep(0.5)
        handlers = client._kernel.state_machines.handlers
        on_event = handlers.pop(LockStateMachine.number)
        await member.sync.force_release("queue", first.token)
        [skipped] = member.sync.owners()
        await member.sync.force_release("queue", skipped.token)
        await cluster.sleep(2.0)
        handlers[LockStateMachine.number] = on_event

        client.sync._state_machine.restore(member.sync._state_machine.snapshot())
        on_event(StateMachineRestored(Index(0)))

        await cluster.wait_until(lambda: waiter.token > skipped.token, 5.0)

    run_cluster(scenario, 4, first=3)


def test_a_holder_that_misses_the_forced_release_fails_when_it_leaves_the_block() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[(cluster.leader() + 1) % 3]
        with pytest.raises(LeaseLostError, match="revoked"):
            async with node.sync.lock("ledger") as lease:
                node._kernel.state_machines.handlers.pop(LockStateMachine.number)
                await node.sync.force_release("ledger", lease.token)
                successor = await held(cluster, cluster[cluster.leader()], "ledger")
        await cluster.sleep(1.0)
        assert [each.token for each in node.sync.owners()] == [successor.token]

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_only_a_lock_that_makes_no_progress_is_reported() -> None:
    def busy(cluster: Cluster, name: str, **options: Any) -> Callable[[], Awaitable[None]]:
        async def use() -> None:
            while True:
                async with cluster[1].sync.lock(name, wait=math.inf, **options):
                    await cluster.sleep(2.0)

        return use

    async def reported(node: Node) -> dict[str, str]:
        findings = await node.monitor.findings()
        return {each.subject: each.problem for each in findings if each.check == "lock_held"}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.shift_wall_clock(1, -100.0)
        hung = await held(cluster, cluster[2], "hung")
        await held(cluster, cluster[2], "unwanted")
        await held(cluster, cluster[2], "pool", limit=2)
        Holder(
            cluster, cluster[1], "hung", wait=10.0
        )  # It gives up before the lock counts as stuck.
        for number in (1, 2):
            node = cluster[number]
            Holder(cluster, node, "lifetime", wait=math.inf, warn_after=math.inf)
            Holder(cluster, node, "election", wait=math.inf, namespace="microos.leader")
            cluster.start_soon(busy(cluster, "busy"))
            cluster.start_soon(busy(cluster, "pool", limit=2))
        await cluster.sleep(13.0)
        assert not await reported(cluster[0])

        await cluster.sleep(4.0)
        found = await reported(cluster[0])
        assert [*found] == ["hung"]
        assert "by n2" in found["hung"] and "1 waiter gave up" in found["hung"]
        ages, waiters = await cluster[0]._kernel.telemetry.cluster_collectors["locks"](1.0)
        assert {name: isinstance(age, float) and age > 15 for (name,), age in ages.samples} == {
            "hung": True,
            "unwanted": True,
            "pool": True,
            "busy": False,
        }
        assert dict(waiters.samples)["busy",] == 1

        await cluster[0].sync.force_release("hung", hung.token)
        await cluster.sleep(15.0)
        assert {*await reported(cluster[0])} == {"unwanted", "pool"}

    run_cluster(scenario, 3, settings=Settings.lan(sync={"stuck_after_uncontended": 30.0}))
