"""The near cache workload of the `node` layer.

It reads the keys that `node_store.py` writes, and two keys that have a single writer. Those stay
cached on the other nodes during a fault, whereas any local write, even a failed one, drops a key.
"""

from microos._node.node import Node
from microos.errors import MicroosError
from microos.testing._sim.process import SimulatedProcess
from tests.support.simulator.checkers.near_cache import NearCacheChecker
from tests.support.simulator.layer import Layer
from tests.support.simulator.swarm import StoreWorkloadConfig
from tests.support.simulator.workloads.store import StoreUsers
from tests.support.simulator.workloads.store_history import (
    BUCKET,
    SUFFICIENT_TIMEOUT,
    KvOperation,
    keys_of,
)

SINGLE_WRITER_KEYS = {"n0": b"n0", "n2": b"n2"}
"""The key that only one node writes, by the name of that node."""

THINK = 0.1
"""Mean seconds between the operations of one process."""

READERS = 0.7
"""The fraction of processes that use a near cache."""


class NearCacheUsers(StoreUsers):
    """The simulated users of one process's near cache."""

    def __init__(
        self, layer: Layer, store: StoreWorkloadConfig, node: Node, process: SimulatedProcess
    ) -> None:
        super().__init__(layer, store, f"{process.name}.{process.boot}", process.random("near"))
        self._clock = process.clock
        self._own_key = SINGLE_WRITER_KEYS.get(process.name)
        self._is_reader = self._chance.random() < READERS
        self._bucket = node.kv.bucket(BUCKET, int, near_cache=self._is_reader)
        self._checker = NearCacheChecker(self._sim, self._kv, self._process)

    async def run(self) -> None:
        """Run operations sequentially until `stop_ns`."""
        chance, choices = self._chance, (keys_of(self._store), [*SINGLE_WRITER_KEYS.values()])
        while True:
            await self._clock.sleep_until(self._clock.now() + 2 * THINK * chance.random())
            if self._sim.now >= self._stop:
                return
            if self._own_key is not None and chance.random() < 0.15:
                await self._write(self._own_key)
                if self._is_reader:
                    await self._read(self._own_key)
            elif self._is_reader:
                await self._read(chance.choice(chance.choice(choices)))

    def _operation(self, kind: str, key: bytes) -> KvOperation:
        return KvOperation(0, kind, key, f"{self._process}.near", self._sim.now, SUFFICIENT_TIMEOUT)

    async def _write(self, key: bytes) -> None:
        write = self._operation("put", key)
        self._kv.began(write)
        try:
            version = await self._bucket.put(key, write.number, timeout=write.timeout)
        except MicroosError as error:
            self._finish(write, error)
        else:
            write.version = write.visible_version = version
            self._finish(write, None)

    async def _read(self, key: bytes) -> None:
        read = self._operation("get", key)
        read.timeout = THINK  # A long wait for one key would leave the others unread in a fault.
        try:
            if self._chance.random() < 0.25:
                read.found = (await self._bucket.get_many([key], timeout=read.timeout)).get(key)
            else:
                read.found = await self._bucket.get(key, timeout=read.timeout)
        except MicroosError:
            return
        self._sim.sometimes(f"near_cache.{'hit' if self._sim.now == read.begun_ns else 'miss'}")
        self._checker.ended(read)
