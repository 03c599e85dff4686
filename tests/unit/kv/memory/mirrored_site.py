"""A simulated site whose workers use their agent's table in place."""

from base64 import b64encode
from collections.abc import Awaitable, Callable
from itertools import count

from microos import Settings
from microos.testing._sim.tables import SimulatedTable
from tests.support.simulator.scenario import Cluster
from tests.support.workers import Site

SECRET = b64encode(bytes(range(32))).decode()

AGENT = 0
"""The host of the workers 0 and 1, whose agent starts alone."""


class MirroredSite(Site):
    """Worker 0 writes, and worker 1 reads."""

    def __init__(self, hosts: int = 1, **kv: object) -> None:
        super().__init__([0, *range(hosts)], Settings.local(kv=kv, secret=SECRET))
        self.starts_alone = True
        self.disk = self.directories[AGENT].disk
        self._values = map(str, count())

    def run(self, steps: Callable[[], Awaitable[None]]) -> None:
        async def scenario(cluster: Cluster) -> None:
            await self.start([0, 1])
            await self.wait_for_reads_in_place()
            await steps()

        self.cluster._run(scenario)  # type: ignore[arg-type]

    @property
    def table(self) -> SimulatedTable:
        [table] = self.disk.tables.values()
        assert isinstance(table, SimulatedTable)
        return table

    async def check_a_write(self, writer: int = 0) -> bool:
        """Write a value and read it back. Return whether that read was in place."""
        value = next(self._values)
        await self.sessions(writer).put("ann", value)
        started = self.cluster.now
        assert await self.sessions(1).get("ann") == value
        return self.cluster.now == started  # Only the network takes time.

    async def wait_for_reads_in_place(self) -> None:
        deadline = self.cluster.now + 20.0
        while not await self.check_a_write():
            assert self.cluster.now < deadline
            await self.cluster.sleep(0.1)

    def deafen_the_reader(self) -> None:
        """Keep the news of other rings from its reads, as if the node's thread were starved."""
        reader = self.cluster[1].kv._buckets.driver.mirror_reader
        assert reader is not None
        reader._kernel.ring._change_callbacks.remove(reader._ring_changed)
