"""The KV and RPC workload of the `node` layer, and its history.

It uses the public interface, `node.kv.bucket(...)` and `node.call(...)`. Every fourth plain read or
write uses `get_many` or `put_many`, and some clients scan the bucket.

| endpoint | behavior |
|---|---|
| `shop.echo` | returns the number of the call and of the node |
| `shop.look` | like `echo`, but idempotent, so it may be retried and hedged |
| `shop.refuse` | raises an exception whose message identifies the call |
| `shop.slow` | like `echo`, after a delay that may exceed the caller's timeout |
"""

from itertools import count

import trio

from microos._endpoints.remote import remote
from microos._node.node import Node
from microos.errors import MicroosError, RemoteError
from microos.kv._bucket import Bucket, ConsistencyLevel
from microos.router._policy import Retry
from microos.service._service import Service
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import MILLISECOND, SECOND
from tests.support.simulator.checkers.calls import CallChecker
from tests.support.simulator.layer import Layer
from tests.support.simulator.swarm import StoreWorkloadConfig
from tests.support.simulator.workloads.store import StoreUsers
from tests.support.simulator.workloads.store_history import (
    BUCKET,
    SUFFICIENT_TIMEOUT,
    CallOperation,
    KvOperation,
    outcome_of,
)

THINK_MIN = 100 * MILLISECOND
"""Minimum mean think time, because full nodes need more CPU time than bare cores."""

ECHO = remote("shop.echo", returns=list[int], idempotent=False)
SLOW = remote("shop.slow", returns=list[int], idempotent=False)
LOOK = remote("shop.look", returns=list[int], idempotent=True)
REFUSE = remote("shop.refuse", returns=int, idempotent=False)


class DeliberateError(Exception):
    """Raised by `shop.refuse`."""


def service_of(process: SimulatedProcess, number: int, checker: CallChecker) -> Service:
    """Return the service of one process.

    Args:
        number: The node's number, which is included in every response.
    """
    shop = Service("shop")

    @shop.rpc
    async def echo(call: int) -> list[int]:
        checker.handled(call, "")
        return [call, number]

    @shop.rpc(idempotent=True)
    async def look(call: int) -> list[int]:
        checker.handled(call, "")
        return [call, number]

    @shop.rpc
    async def refuse(call: int) -> int:
        checker.handled(call, "")
        raise DeliberateError(f"call {call}")

    @shop.rpc
    async def slow(call: int, wait_ms: int) -> list[int]:
        checker.handled(call, "")
        await process.clock.sleep_until(process.clock.now() + wait_ms / 1000.0)
        return [call, number]

    return shop


class StoreWorkload(StoreUsers):
    """The simulated users of one node."""

    def __init__(
        self, layer: Layer, store: StoreWorkloadConfig, node: Node, process: SimulatedProcess
    ) -> None:
        super().__init__(layer, store, f"{process.name}.{process.boot}", process.random("visitors"))
        self._node = node
        self._clock = process.clock
        self._bucket: Bucket[int] = node.kv.bucket(BUCKET, int)

    async def run(self) -> None:
        """Run all clients until `stop_ns`."""
        async with trio.open_nursery() as nursery:
            for number in range(self._store.clients):
                nursery.start_soon(self._client, number)
            if self._store.call_ns:
                nursery.start_soon(self._caller)

    # The store.

    async def _client(self, number: int) -> None:
        for turn in count(1):
            await self._think(self._store.think_ns)
            if self._sim.now >= self._stop:
                return
            if turn % 20 == 0:
                await self._scan()
            operation = self._draw(number)
            self._kv.began(operation)
            try:
                if (
                    operation.number % 4 == 0
                    and operation.condition is None
                    and operation.kind != "delete"
                ):
                    await self._act_on_many(operation)
                else:
                    await self._act(operation)
                self._finish(operation, None)
            except MicroosError as error:
                self._finish(operation, error)

    async def _act(self, operation: KvOperation) -> None:
        bucket, key, timeout = self._bucket, operation.key, operation.timeout
        level = "one" if operation.one else None
        match operation.kind:
            case "get":
                item = await bucket.read(key, consistency=level, timeout=timeout)  # type: ignore[arg-type]
                operation.is_absent = item is None
                if item is not None:
                    operation.version, operation.found = item.version, item.value
            case "put":
                operation.version = await bucket.put(
                    key,
                    operation.number,
                    ttl=operation.ttl_ms / 1000.0 or None,
                    if_version=operation.condition,
                    consistency=level,  # type: ignore[arg-type]
                    timeout=timeout,
                )
            case _:
                operation.version = await bucket.delete(
                    key,
                    if_version=operation.condition,
                    consistency=level,  # type: ignore[arg-type]
                    timeout=timeout,
                )
        operation.visible_version = operation.version

    async def _act_on_many(self, operation: KvOperation) -> None:
        """Like `_act`, but using `get_many` and `put_many`."""
        bucket, key, timeout = self._bucket, operation.key, operation.timeout
        level: ConsistencyLevel = "one" if operation.one else "quorum"
        if operation.kind == "put":
            ttl = operation.ttl_ms / 1000.0 or None
            written = await bucket.put_many(
                {key: operation.number}, ttl=ttl, consistency=level, timeout=timeout
            )
            operation.version = operation.visible_version = written[key]
            return
        begun = self._clock.now()
        found = (await bucket.get_many([key], consistency=level, timeout=timeout)).get(key)
        writer = None if found is None else self._kv.history[found]
        if writer is not None and not writer.visible_version:
            # The write has not returned, so its version is unknown.
            operation.timeout = max(0.01, timeout - (self._clock.now() - begun))
            await self._act(operation)
            operation.timeout = timeout
            return
        operation.found, operation.is_absent = found, found is None
        operation.version = operation.visible_version = (
            0 if writer is None else writer.visible_version
        )

    async def _scan(self) -> None:
        """Check that a scan yields each key once, in order, with a value that was written to it."""
        keys: list[bytes] = []
        try:
            async for key, value in self._bucket.scan(b""):
                keys.append(key)
                if self._kv.history[value].key != key:
                    self._sim.fail("safety", "kv.provenance", f"a scan found {value} at {key!r}")
        except MicroosError:
            self._sim.sometimes("kv.scan failed")
        if keys != sorted({*keys}):
            self._sim.fail("safety", "kv.scan", f"a scan yielded {keys}")

    # Calls.

    async def _caller(self) -> None:
        while True:
            await self._think(self._store.call_ns)
            if self._sim.now >= self._stop:
                return
            await self._call()

    async def _call(self) -> None:
        timeout = self._impatience.timeout(self._chance.choice((0.1, SUFFICIENT_TIMEOUT, 2.0)))
        operation = CallOperation(0, self._process, "", self._sim.now, timeout)
        self._call_checker.began(operation)
        number = operation.number
        response = None
        # Without a key, a process that hosts the service would hardly ever call another one.
        key = str(number) if number % 4 else None
        call = self._node.with_options(timeout=timeout, key=key).call
        try:
            match self._chance.randrange(4):
                case 0:
                    wait = int(timeout * 1500.0 * self._chance.random())
                    response = await call(SLOW, number, wait)
                case 1:
                    await call(REFUSE, number)
                case 2:
                    operation.begun_max = Retry().attempts
                    response = await call(LOOK, number)
                case _:
                    response = await call(ECHO, number)
            operation.outcome = "ok"
        except RemoteError as error:
            operation.outcome = "rejected"
            if f"call {number}" not in str(error):
                self._sim.fail("safety", "rpc.response", f"{operation} failed with {error}")
        except MicroosError as error:
            operation.outcome = outcome_of(error)
            operation.error = f"{type(error).__name__}: {error}"
        self._call_checker.ended(operation, None if response is None else (response[0], ""))

    async def _think(self, mean_ns: int) -> None:
        delay = self._pause(max(mean_ns, THINK_MIN)) / SECOND
        await self._clock.sleep_until(self._clock.now() + delay)
