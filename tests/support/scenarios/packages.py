"""Exercises every package on one node of a simulated cluster.

await prepare(cluster)
check = PackageCheck(cluster, 0, here=range(5), databases=["shop"])
await check.all()
assert not any(check.errors.values())
"""

from base64 import b64encode
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass

import trio

from microos import Node
from microos.errors import MicroosError
from microos.kv import Bucket
from microos.settings import Settings
from tests.support.scenarios.work import AGAIN, spread_calls
from tests.support.simulator.scenario import Cluster

SETTINGS = Settings.local(secret=b64encode(b"a" * 32).decode())
"""Issuing tokens requires a cluster secret."""

PACKAGES = (
    *("auth", "config", "db", "discovery", "event", "kv"),
    *("log", "metrics", "monitor", "router", "sync", "trace"),
)

TIMEOUT = 1.0
"""The timeout, in seconds, of operations that need a quorum."""


async def in_time[T](operation: Awaitable[T]) -> T:
    """Await an operation that was given `TIMEOUT`, and assert that it honors the timeout."""
    started = trio.current_time()
    try:
        return await operation
    finally:
        assert trio.current_time() - started <= TIMEOUT + 0.1, operation


@dataclass
class Order:
    total: int


class PackageCheck:
    """Runs a few representative operations of each package on one node.

    Args:
        here: The machines that the node can reach, including its own.
        databases: The databases that should be reachable from the node.
        key: The key to write to the KV store.
    """

    def __init__(
        self,
        cluster: Cluster,
        machine: int,
        here: Sequence[int],
        databases: Sequence[str],
        key: str = "key",
    ) -> None:
        self.node: Node = cluster[machine]
        self.here = {f"n{number}" for number in here}
        self.others = {f"n{number}" for number in range(5)} - self.here
        self.databases = databases
        self.key = key
        self.name = f"by-{machine}"
        self.errors: dict[str, str] = {}
        """Maps each package to the class name of the error it raised, or to "" on success."""

    async def all(self) -> None:
        """Exercise all packages concurrently and record the outcomes in `errors`."""
        async with trio.open_nursery() as nursery:
            for package in PACKAGES:
                nursery.start_soon(self._use, package)

    async def _use(self, package: str) -> None:
        try:
            await getattr(self, package)()
            self.errors[package] = ""
        except MicroosError as error:
            self.errors[package] = type(error).__name__

    async def auth(self) -> None:
        auth = self.node.auth
        token = await auth.issue("ann", "correct horse")
        assert (await auth.verify(token.access_token)).name == "ann"
        await in_time(auth.policy.allow(f"{self.name}.*", timeout=TIMEOUT))

    async def config(self) -> None:
        assert self.node.config.get("orders.limit") == 5
        await in_time(self.node.config.set(self.name, 1, timeout=TIMEOUT))

    async def db(self) -> None:
        for database in self.databases:
            orders = self.node.db.table("orders", Order, database=database)
            assert await in_time(orders.count(timeout=TIMEOUT)) == 1

    async def discovery(self) -> None:
        known = self.node.discovery.instances("work")
        assert self.here & {instance.name for instance in known if instance.state == "alive"}
        self.node.discovery.announce(self.name)

    async def event(self) -> None:
        assert [event.value for event in await self.node.events.search("order.placed")] == [1]
        await self.node.publish("order.seen", 1)
        await in_time(self.node.events.topic(self.name).publish(1, timeout=TIMEOUT))

    async def kv(self) -> None:
        things: Bucket[str] = self.node.kv.bucket("things", str)
        await things.put(self.key, self.name, consistency="one", timeout=TIMEOUT)
        assert await things.get(self.key, consistency="one", timeout=TIMEOUT) is not None
        await in_time(things.put(self.key, self.name, timeout=TIMEOUT))

    async def log(self) -> None:
        found = await self.node.logs.read()
        assert {*found.missing} <= self.others

    async def metrics(self) -> None:
        found = await self.node.metrics.cluster("microos_ready")
        assert found.value == len(self.here)

    async def monitor(self) -> None:
        found = await self.node.monitor.checks()
        assert {*found.missing} <= self.others

    async def router(self) -> None:
        spread_calls(self.node)
        machine, _ = await self.node.call(AGAIN, 1)
        assert f"n{machine}" in self.here
        await in_time(self.node.routes.split("work", {"2": 0.5}, timeout=TIMEOUT))

    async def sync(self) -> None:
        lock = self.node.sync.lock(self.name, wait=TIMEOUT)
        await in_time(lock.__aenter__())
        await lock.__aexit__(None, None, None)

    async def trace(self) -> None:
        found = await self.node.traces.search()
        assert {*found.missing} <= self.others


async def prepare(cluster: Cluster) -> None:
    """Write the data that `PackageCheck` expects. At least one machine must serve `Work`."""
    node = cluster.nodes[0]
    await node.auth.accounts.create("ann", secret="correct horse")
    await node.auth.issue("ann", "correct horse")  # The first token creates the signing key.
    await node.config.set("orders.limit", 5)
    await node.events.topic("order.placed").publish(1)


async def serve(cluster: Cluster, machine: int, database: str) -> None:
    """Serve a database with one record from `machine`, once every node has discovered it."""
    await cluster[machine].db.serve(database, "sqlite://")

    def is_known() -> bool:
        return all(
            any((s.database, s.health) == (database, "passing") for s in node.db.all())
            for node in cluster.nodes
        )

    await cluster.wait_until(is_known, 10.0, f"all nodes have discovered the database {database}")
    await cluster[machine].db.table("orders", Order, database=database).put("o-1", Order(1))
