"""The config, lock and discovery workload of the `node` layer, and its history.

Written values are unique, so the Raft log shows where each write took effect. The exception class
determines the outcome: `UnavailableError` means that the operation had no effect, while an
uncertain error leaves the outcome unknown.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

import msgspec
import trio

from microos._base import limits
from microos._node.node import Node
from microos.errors import (
    LeaseLostError,
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
)
from microos.sync._lease import Lease
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import exponential
from tests.support.simulator.layer import Layer
from tests.support.simulator.workloads.impatience import Impatience

LIMITS = (1, 1, 2, limits.LOCK_OWNERS_MAX)
"""Owner limits for runs with shared locks. The last one makes the lock fully shared."""

TIMEOUT_RATIO = 8
"""Operation timeout, as a multiple of the election timeout."""


class Operation(msgspec.Struct):
    """An operation in the history."""

    kind: str
    """`set`, `read`, `lock`."""
    client: str
    name: str
    called_ns: int
    value: str = ""
    returned_ns: int | None = None
    outcome: str = "unknown"
    """`ok`, `rejected`, `unavailable`, `lost` or `unknown`."""
    version: int = 0
    revision: int = 0
    token: int = 0


class HeldLock(msgspec.Struct):
    """A running `async with node.sync.lock(...)` block."""

    client: str
    name: str
    lease: Lease
    process: SimulatedProcess
    limit: int = 1


class Users:
    """The simulated users of one node.

    Args:
        holdings: All running lock blocks of the run.
    """

    def __init__(
        self, layer: Layer, node: Node, process: SimulatedProcess, holdings: dict[int, HeldLock]
    ) -> None:
        self._node = node
        self._process = process
        self._drawn = drawn = layer.config
        self._history = layer.history
        self._holdings = holdings
        self._stop = layer.stop_ns
        self._sim = process.sim
        self._chance: Random = process.random("users")
        self._kinds: Random = process.random("kinds of locks")
        self._timeout = TIMEOUT_RATIO * drawn.raft.election_timeout_max
        self._impatience = Impatience(layer, f"{process.name}.{process.boot}.config")
        self._written = 0

    async def run(self) -> None:
        """Announce a service, then run all clients until `stop_ns`."""
        self._node.discovery.announce("sim", version=str(self._process.boot))
        async with trio.open_nursery() as nursery:
            for number in range(self._drawn.clients):
                nursery.start_soon(self._client, number)

    async def _client(self, number: int) -> None:
        client = f"{self._process.name}.{self._process.boot}.{number}"
        while True:
            await self._think()
            if self._sim.now >= self._stop:
                return
            dice = self._chance.randrange(10)
            name = f"k{self._chance.randrange(self._drawn.keys)}"
            if dice < 4:
                await self._set(client, name)
            elif dice < 7:
                await self._read(client, name)
            else:
                await self._lock(client, f"l{self._chance.randrange(self._drawn.locks)}")

    async def _set(self, client: str, name: str) -> None:
        self._written += 1
        value = f"{client}.{self._written}"
        known = None
        if self._chance.random() < 0.5:
            with suppress(NoQuorumError):  # The node may not have the config yet.
                known = self._node.config.read(name).version
        operation = self._begin(Operation("set", client, name, self._sim.now, value))

        async def act() -> None:
            operation.version = await self._node.config.set(
                name, value, if_version=known, timeout=self._impatience.timeout(self._timeout)
            )

        await self._record(operation, act)

    async def _read(self, client: str, name: str) -> None:
        operation = self._begin(Operation("read", client, name, self._sim.now))

        async def act() -> None:
            state = await self._node.config.read_latest(name, timeout=self._timeout)
            operation.value = state.value or ""
            operation.version, operation.revision = state.version, state.revision

        await self._record(operation, act)

    async def _lock(self, client: str, name: str) -> None:
        operation = self._begin(Operation("lock", client, name, self._sim.now))
        wait = self._impatience.timeout(self._chance.choice((0.0, self._timeout)))

        sync, ttl, limit = self._node.sync, self._drawn.ttl, 1
        lock = sync.lock(name, wait=wait, ttl=ttl)
        if self._drawn.shares_locks:
            limit = self._kinds.choice(LIMITS)
            lock = sync.lock(name, wait=wait, ttl=ttl, limit=limit)
            if self._kinds.random() < 0.2:
                operation.name = name = f"leader {name}"
                lock, limit = sync.leader(name, wait=wait, ttl=ttl), 1

        async def act() -> None:
            async with lock as lease:
                operation.token = lease.token
                number = len(self._history)
                while number in self._holdings:
                    number += 1
                self._holdings[number] = HeldLock(client, name, lease, self._process, limit)
                try:
                    await self._think()
                finally:
                    del self._holdings[number]

        await self._record(operation, act)

    def _begin(self, operation: Operation) -> Operation:
        self._history.append(operation)
        return operation

    async def _record(self, operation: Operation, act: Callable[[], Awaitable[None]]) -> None:
        """Run `act` and record its outcome."""
        try:
            await act()
            operation.outcome = "ok"
        except UnavailableError:
            operation.outcome = "unavailable"
        except RejectedError:
            operation.outcome = "rejected"
        except LeaseLostError:
            operation.outcome = "lost"
            self._sim.sometimes("user.lease_lost")
        except MicroosError:
            return
        operation.returned_ns = self._sim.now
        self._sim.trace("answer", operation.client, f"{operation.kind} {operation.outcome}")
        self._sim.sometimes(f"user.{operation.kind}.{operation.outcome}")

    async def _think(self) -> None:
        delay = exponential(self._chance.getrandbits(64), self._drawn.think_ns) / 1e9
        clock = self._process.clock
        await clock.sleep_until(clock.now() + delay)
