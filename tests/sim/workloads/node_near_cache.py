"""The near cache workload of the `node` layer: it reads the keys that `node_store.py` writes."""

from __future__ import annotations

from microos._node.node import Node
from microos.errors import MicroosError
from microos.testing._sim.process import SimulatedProcess
from tests.sim.checkers.near_cache import NearCacheChecker
from tests.sim.layer import Layer
from tests.sim.workloads.store_history import BUCKET, SUFFICIENT_TIMEOUT, KvOperation, keys_of

THINK = 0.1
"""Mean seconds between the reads of one process."""

READERS = 0.6
"""The fraction of processes that use a near cache."""


async def read_through_near_cache(
    layer: Layer, node: Node, process: SimulatedProcess, checker: NearCacheChecker
) -> None:
    """Read random keys until the workloads stop."""
    sim, clock, chance = layer.sim, process.clock, process.random("near cache")
    if chance.random() >= READERS:
        return
    assert layer.config.store is not None
    bucket, keys = node.kv.bucket(BUCKET, int, near_cache=True), keys_of(layer.config.store)
    while True:
        await clock.sleep_until(clock.now() + 2 * THINK * chance.random())
        if sim.now >= layer.stop_ns:
            return
        key = chance.choice(keys)
        read = KvOperation(-1, "get", key, process.name, sim.now, SUFFICIENT_TIMEOUT)
        try:
            if chance.random() < 0.25:
                read.found = (await bucket.get_many([key], timeout=read.timeout)).get(key)
            else:
                read.found = await bucket.get(key, timeout=read.timeout)
        except MicroosError:
            continue
        sim.sometimes("near_cache.hit" if sim.now == read.begun_ns else "near_cache.miss")
        checker.ended(read)
