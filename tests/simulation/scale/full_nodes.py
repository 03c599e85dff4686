"""Runs hundreds of full nodes in one simulation, under load and faults.

The nodes use RPC, the KV store, config and events while others crash and restart, messages are
dropped, and a tenth of the cluster is partitioned off. In the end all nodes must agree, and no
acknowledged write may be lost.
"""

from collections import Counter
from functools import partial
from itertools import count
from random import Random

import msgspec
import trio

import microos
from microos.errors import MicroosError
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

PRICE = microos.remote("shop.price", returns=int, idempotent=True)

ROUND = 2.0
"""Seconds between successive faults."""


class Outcome(msgspec.Struct):
    """The results of one simulation run."""

    nodes: int
    ready: float = 0.0
    """Seconds until all nodes were ready after starting simultaneously."""
    seconds: float = 0.0
    """Duration of the run in seconds."""
    roles: dict[str, int] = {}
    done: Counter[str] = msgspec.field(default_factory=Counter)
    """Operation counts by kind."""
    failed: Counter[str] = msgspec.field(default_factory=Counter)
    """How many of those raised an error."""

    def summary(self) -> str:
        """Summarize the run in a few lines."""
        roles = ", ".join(f"{count} {role}" for role, count in sorted(self.roles.items()))
        done = ", ".join(
            f"{count} {kind} ({self.failed[kind]} failed)" for kind, count in self.done.items()
        )
        return (
            f"{self.nodes} full nodes: all ready after {self.ready:.1f} s, under faults until "
            f"{self.seconds:.1f} s\n{roles}\n{done}\nnothing acknowledged was lost"
        )


def shop() -> microos.Service:
    service = microos.Service("shop")

    @service.rpc(idempotent=True)
    async def price(item: int) -> int:
        return 2 * item

    return service


class Users:
    """Issues operations on randomly chosen nodes."""

    def __init__(self, cluster: Cluster, outcome: Outcome, chance: Random) -> None:
        self._cluster = cluster
        self._outcome = outcome
        self._chance = chance
        self.scope = trio.CancelScope()
        self.written: dict[str, int] = {}
        """Acknowledged KV writes, by key. Each key is written only once."""
        self.published: list[int] = []
        """Acknowledged events."""

    async def run(self) -> None:
        """Start an operation on a random node every 50 ms until `scope` is cancelled."""
        with self.scope:
            for number in count(1):
                node = self._chance.choice(self._usable())
                self._cluster.start_soon(partial(self._use, number, node))
                await self._cluster.sleep(0.05)

    def _usable(self) -> list[microos.Node]:
        return [node for node in self._cluster.nodes if node._kernel.readiness.is_ready]

    async def _use(self, number: int, node: microos.Node) -> None:
        kind = ("call", "store", "config", "event")[number % 4]
        self._outcome.done[kind] += 1
        try:
            match kind:
                case "call":
                    assert await node.call(PRICE, number) == 2 * number
                case "store":
                    await node.kv.bucket("carts", int).put(f"cart-{number}", number)
                    self.written[f"cart-{number}"] = number
                case "config":
                    await node.config.set("shop.limit", number)
                case "event":
                    await node.events.topic("order.placed", int).publish(number)
                    self.published.append(number)
        except MicroosError:
            self._outcome.failed[kind] += 1


async def disturb(cluster: Cluster, chance: Random) -> None:
    """Crash nodes, drop messages and partition off a tenth of the cluster, then heal it."""
    nodes = range(len(cluster.machines))
    cluster.set_fault_profile(loss=0.01)
    # In a small cluster, two simultaneous crashes could take both up-to-date replicas of a key.
    crashed = [cluster.leader(), *chance.sample(nodes, len(nodes) // 50)]
    for number in dict.fromkeys(crashed):
        cluster.crash(number)
    await cluster.sleep(ROUND)
    for number in dict.fromkeys(crashed):
        cluster.restart(number)
    away = chance.sample(nodes, len(nodes) // 10)
    cluster.partition(away, [number for number in nodes if number not in away])
    await cluster.sleep(ROUND)
    cluster.heal()
    cluster.set_fault_profile()


def measure(nodes: int, *, seed: int, settings: Settings | None = None) -> Outcome:
    """Simulate a cluster of full nodes, and fail unless it recovers without data loss."""
    outcome, chance = Outcome(nodes), Random(seed)

    async def scenario(cluster: Cluster) -> None:
        for machine in cluster.machines:
            await machine.opened.wait()
        outcome.ready = await cluster.wait_until(
            lambda: all(node._kernel.readiness.is_ready for node in cluster.nodes),
            60.0,
            "all were ready",
        )
        users = Users(cluster, outcome, chance)
        cluster.start_soon(users.run)
        await disturb(cluster, chance)
        users.scope.cancel()
        # A straggler may learn of a change only through a full sync. Poll slowly, because at this
        # size each convergence check takes a second of CPU time.
        while not cluster.has_converged():
            await cluster.sleep(1.0)
        outcome.roles = dict(Counter(node.statistics().role for node in cluster.nodes))
        await check(cluster, users)
        outcome.seconds = cluster.now

    run_cluster(
        scenario,
        nodes,
        seed=seed,
        settings=settings or Settings.lan(),
        services=lambda number: (shop(),) if number % 4 == 0 else (),
    )
    return outcome


async def check(cluster: Cluster, users: Users) -> None:
    """Check that all nodes agree, and that nothing acknowledged is lost."""
    first, last = cluster[0], cluster[len(cluster.machines) - 1]
    await first.config.set("shop.closed", True)
    await cluster.wait_until(
        lambda: all(node.config.get("shop.closed") for node in cluster.nodes), 10.0
    )
    carts = last.kv.bucket("carts", int)
    for key, value in users.written.items():
        assert await carts.get(key) == value, f"{key} is lost"
    found = await last.events.search("order.placed", limit=len(users.published) + 100)
    assert {event.value for event in found} >= set(users.published), "events are lost"
