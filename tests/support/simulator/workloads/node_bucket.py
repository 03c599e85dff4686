"""The `node` layer's workload that mixes all operations on a key, in memory or in a durable bucket.

All nodes use the same key, until its history is full or its data may have been lost. They act in
bursts that begin at the same time, because operations that don't overlap are easy to order.
"""

from collections.abc import Callable
from itertools import count
from math import inf

from microos._base.types import RandomSource
from microos._node.node import Node
from microos.errors import MicroosError
from microos.kv import Bucket
from microos.ring.ring import seed_of, slot_of
from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.simulator.workloads.key_history import KINDS, READS, KeyHistory

TTL = 0.5
"""TTL of the expiring values, in seconds."""

INTERVAL = 0.4
"""Seconds between two bursts."""

BURSTS = ((0.35, 1), (0.35, 1), (0.6, 1), (0.35, 1), (1.0, 3))
"""The share of the users that write in each burst, and the number of operations that they run."""

SPREADS = (0.0, 0.002, 0.005)
"""The most seconds by which a node may be late for a burst."""


class BucketHistory:
    """The operations of all nodes on one bucket.

    Args:
        slot: For an in-memory bucket, the slot that all keys belong to.
        is_intact: Returns whether a slot has lost no data since a time in nanoseconds.
    """

    def __init__(
        self,
        sim: Simulation,
        *,
        durable: bool,
        interval: float = INTERVAL,
        slot: int = 0,
        is_intact: Callable[[int, int], bool] = lambda slot, since_ns: True,
    ) -> None:
        self._sim = sim
        self._is_durable = durable
        self._name = "durable" if durable else "memory"
        self._interval_ns = round(interval * SECOND)
        self._slot = slot
        self._is_intact = is_intact
        seed = seed_of(self._name)
        self._keys = (key for key in map(str, count()) if slot_of(seed, key.encode()) == slot)
        self._histories: list[KeyHistory] = []
        self.succeeded_ns = 0
        """When the last successful operation started."""

    def bucket(self, node: Node) -> Bucket[int]:
        return node.kv.bucket(self._name, int, durable=self._is_durable)

    @property
    def current(self) -> KeyHistory:
        """The history of the key that is in use."""
        if not (self._histories and self._histories[-1].is_open):
            created_ns = self._sim.now
            history = KeyHistory(
                next(self._keys),
                lambda: self._sim.now,
                TTL,
                lambda: self._is_intact(self._slot, created_ns),
            )
            self._histories.append(history)
        return self._histories[-1]

    async def run(
        self,
        node: Node,
        chance: RandomSource,
        stop_ns: float = inf,
        shorten: Callable[[float], float] = lambda timeout: timeout,
    ) -> None:
        """Run operations sequentially until `stop_ns`, passing their timeouts through `shorten`."""
        bucket, clock = self.bucket(node), node._kernel.runtime.clock
        while True:
            burst, elapsed_ns = divmod(self._sim.now, self._interval_ns)
            until_burst = (self._interval_ns - elapsed_ns) / SECOND
            # A lost write only shows if the key is read before the next one. So most bursts have
            # few writers, and the other users read the key when those are likely to be done.
            writers, writes = BURSTS[burst % len(BURSTS)]
            if chance.random() < writers:
                delay = chance.choice(SPREADS) * chance.random()
                kinds = [chance.choice(KINDS) for _ in range(writes)]
            else:
                delay = chance.random() * 0.8 * self._interval_ns / SECOND
                kinds = [chance.choice(READS)]
            await clock.sleep(until_burst + delay)
            for kind in kinds:
                begun = self._sim.now
                if begun >= stop_ns:
                    return
                timeout = shorten(chance.choice((0.05, 2.0, 2.0)))
                try:
                    await self.current.act(bucket, kind, timeout)
                except MicroosError:
                    self._sim.sometimes(f"{self._name}.failed")
                    break
                self._sim.sometimes(f"{self._name}.ok")
                self.succeeded_ns = max(self.succeeded_ns, begun)

    def check(self) -> None:
        """Fail the run unless the history of every key is linearizable."""
        for history in self._histories:
            if violation := history.violation():
                self._sim.fail("linearizability", f"{self._name}.linearizable", violation)
