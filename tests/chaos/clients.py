"""The clients of one node. Each runs operations sequentially and records them.

| key | operations |
|---|---|
| `plain/…` | `get`, `put` and `delete` on the KV store at `quorum` |
| `atomic/…` | conditional `put` and `delete`, and `update` |
| `durable/…` | the same in a durable bucket, whose keys also survive an outage |
| `config/…` | `read_latest`, `set` and `delete`, with and without `if_version` |
| `lock/…` | locks with short leases, sometimes held longer than the lease |
| `call/…` | one call each, to any node |
| `publish/…` | one durable event each, handled by one consumer group on all nodes |

Some KV keys stay in use for the entire run, to detect data loss across many faults. The hot keys
are few, so that clients conflict often, and change every `PERIOD` to keep their histories short.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from random import Random
from time import monotonic

import anyio

import microos
from microos._base.limits import SEGMENT_BYTES
from microos.errors import LeaseLostError, MicroosError, UnavailableError, UncertainError
from microos.kv._bucket import Bucket
from microos.sync._lock import Lease
from tests.chaos.history import STALL, Operation, Recorder

BULK = 200_000
"""Size in bytes of the documents used to fill the Raft log."""

PERIOD = 20.0
"""Seconds for which a set of hot keys stays in use."""

HOT_KEYS = 8
LONG_LIVED_KEYS = 30
DOCUMENTS = ("one", "other", "shared.left", "shared.right")
"""Two separate documents, and two paths within a third."""

LOCKS = 3

TOPIC = "work.requested"

THINK = 0.1
"""Mean think time of a client, in seconds."""

STEP = 0.02
"""Poll interval for a held lock, in seconds.

This must be less than half of the fixed part of `DerivedTimeouts.lease`, the safety margin by
which an owner stops ahead of its lease expiry.
"""

LONG_TIMEOUT = 5.0
TIMEOUTS = (0.5, 2.0, LONG_TIMEOUT)
TTLS = (2.0, 3.0, 5.0)

Known = tuple[str | None, int]
"""The value and version of a key, as last read or written by a client."""

ONCE = microos.remote("work.once", returns=str)
REPEATABLE = microos.remote("work.repeatable", returns=str, idempotent=True)


def work(recorder: Recorder) -> microos.Service:
    """Return the service that every node hosts. Its handlers record each invocation."""
    service = microos.Service("work")

    @service.rpc
    async def once(key: str, seconds: float) -> str:
        recorder.record("handle", key)
        await anyio.sleep(seconds)
        return key

    @service.rpc(idempotent=True)
    async def repeatable(key: str, seconds: float) -> str:
        return await once(key, seconds)

    @service.on(TOPIC, group="work", durable=True)
    async def consume(key: str) -> None:
        await anyio.sleep(STEP)
        recorder.record("handle", key)

    return service


class Clients:
    """The clients of one node.

    Args:
        store: Generation of the KV store, included in its keys. A full outage empties the store and
            starts a new generation.
    """

    def __init__(self, node: microos.Node, recorder: Recorder, random: Random, store: int) -> None:
        self._node = node
        self._recorder = recorder
        self._random = random
        self._store = store
        self._plain = node.kv.bucket("plain", str)
        self._buckets = {
            "atomic": node.kv.bucket("atomic", str),
            "durable": node.kv.bucket("durable", str, durable=True),
        }
        self._topic = node.events.topic(TOPIC, str)
        self._known: dict[str, Known] = {}
        self._is_stopping = False
        self._has_stopped = anyio.Event()

    async def run(self) -> None:
        """Run the workload until `stop` is called."""
        async with anyio.create_task_group() as nursery:
            for do in (self._use_plain, self._use_plain, self._use_atomic, self._use_config):
                nursery.start_soon(self._repeat, do)
            for do in (self._use_lock, self._use_lock, self._use_call, self._use_events):
                nursery.start_soon(self._repeat, do)
        self._has_stopped.set()

    async def watch_clock(self) -> None:
        """Keep reading the clock, so that the recorder can tell when the process was suspended."""
        while True:
            self._recorder.running_time()
            await anyio.sleep(STALL / 2)

    async def _repeat(self, do: Callable[[], Awaitable[object]]) -> None:
        while not self._is_stopping:
            await anyio.sleep(self._random.expovariate(1.0 / THINK))
            await do()

    async def stop(self) -> None:
        """Stop issuing operations and wait for those in flight."""
        self._is_stopping = True
        await self._has_stopped.wait()

    # Random choice of the next operation.

    async def _use_plain(self) -> None:
        key, timeout = self._key("plain"), self._random.choice(TIMEOUTS)
        do = self._random.choices((self.get, self.put, self.delete), (5, 4, 1))[0]
        await do(key, timeout)

    async def _use_atomic(self) -> None:
        key, timeout = (
            self._key(self._random.choice([*self._buckets])),
            self._random.choice(TIMEOUTS),
        )
        known = self._known.pop(key, None)
        if known is None or self._random.random() < 0.3:
            await self.read(key, timeout)
        elif self._random.random() < 0.3:
            await self.update(key, timeout)
        else:
            await self.replace(key, known, timeout)

    async def _use_config(self) -> None:
        key = f"config/{self._random.choice(DOCUMENTS)}"
        timeout, known = self._random.choice(TIMEOUTS), self._known.pop(key, None)
        dice = self._random.random()
        if known is None or dice < 0.2:
            await self.read_config(key, timeout)
        elif dice < 0.3:
            await self.delete_config(key, timeout)
        else:
            await self.set_config(key, known if dice < 0.7 else None, timeout)

    async def _use_lock(self) -> None:
        held = self._random.choice((0.0, 0.1, 0.5, 4.0))
        key = f"lock/{self._random.randrange(LOCKS)}"
        await self.lock(
            key, held, ttl=self._random.choice(TTLS), wait=self._random.choice(TIMEOUTS)
        )

    async def _use_call(self) -> None:
        # Some handlers outlast the caller's timeout.
        seconds = self._random.choice((0.0, 0.0, 0.0, 0.6))
        timeout = self._random.choice(TIMEOUTS)
        await self.call(seconds, idempotent=self._random.random() < 0.5, timeout=timeout)

    async def _use_events(self) -> None:
        timeout = self._random.choice(TIMEOUTS)
        with self._recorder.attempt("publish", timeout=timeout) as operation:
            partition_key = str(self._random.randrange(HOT_KEYS))
            await self._topic.publish(operation.key, key=partition_key, timeout=timeout)

    def _key(self, bucket: str) -> str:
        if self._random.random() < 0.25:
            return self.long_lived_keys(bucket)[self._random.randrange(LONG_LIVED_KEYS)]
        period = int(monotonic() / PERIOD)
        return f"{self._prefix(bucket)}.{period}.{self._random.randrange(HOT_KEYS)}"

    def long_lived_keys(self, bucket: str) -> list[str]:
        """Return the keys that stay in use for the entire run."""
        return [f"{self._prefix(bucket)}.{number}" for number in range(LONG_LIVED_KEYS)]

    def _prefix(self, bucket: str) -> str:
        return f"{bucket}/{0 if bucket == 'durable' else self._store}"

    def _bucket(self, key: str) -> Bucket[str]:
        return self._buckets[key.partition("/")[0]]

    # After the faults.

    async def check(self, share: int, shares: int, deadline: float) -> list[Operation]:
        """Retry every kind of operation until it succeeds, and return those that miss the deadline.

        Args:
            share: This node reads all keys, but writes only keys `share`, `share + shares`, …
        """
        todo: list[Callable[[], Awaitable[Operation]]] = []
        plain = self.long_lived_keys("plain")
        atomic = [key for bucket in self._buckets for key in self.long_lived_keys(bucket)]
        todo += [partial(self.get, key, LONG_TIMEOUT) for key in plain]
        todo += [partial(self.put, key, LONG_TIMEOUT) for key in plain[share::shares]]
        todo += [partial(self.read, key, LONG_TIMEOUT) for key in atomic]
        todo += [partial(self.update, key, LONG_TIMEOUT) for key in atomic[share::shares]]
        todo += [partial(self.lock, f"lock/{n}", 0.0, ttl=3.0, wait=10.0) for n in range(LOCKS)]
        todo += [partial(self.set_config, f"config/{n}", None, LONG_TIMEOUT) for n in DOCUMENTS]
        todo += [
            partial(self.call, 0.0, idempotent=False, timeout=LONG_TIMEOUT) for _ in range(shares)
        ]
        failed: list[Operation] = []

        async def repeat_until_ok(do: Callable[[], Awaitable[Operation]]) -> None:
            while (operation := await do()).outcome != "ok":
                if monotonic() > deadline:
                    failed.append(operation)
                    return
                await anyio.sleep(THINK)

        async with anyio.create_task_group() as nursery:
            for do in todo:
                nursery.start_soon(repeat_until_ok, do)
        return failed

    async def audit(self) -> None:
        """Record every event that the cluster still retains."""
        position = 0
        while events := await self._node.events.search(TOPIC, after=position, limit=1000):
            for event in events:
                self._recorder.record("audit", event.value)
            position = events[-1].position

    async def lag(self) -> int:
        """Return the lag of the consumer group, in events."""
        return sum(group.lag for group in await self._node.events.groups())

    # Unconditional store operations.

    async def get(self, key: str, timeout: float) -> Operation:
        with self._recorder.attempt("get", key, timeout=timeout) as operation:
            operation.value = await self._plain.get(key, timeout=timeout)
        return operation

    async def put(self, key: str, timeout: float) -> Operation:
        """Write a value. If the outcome is unknown, sometimes retry with the same version."""
        with self._recorder.attempt("put", key, timeout=2 * timeout) as operation:
            try:
                operation.version = await self._plain.put(key, operation.id, timeout=timeout)
            except UncertainError as error:
                if self._random.random() < 0.5:
                    raise
                version = error.facts["version"]
                assert isinstance(version, int)
                with suppress(UnavailableError):  # The first attempt may still take effect.
                    operation.version = await self._plain.put(
                        key, operation.id, version=version, timeout=timeout
                    )
                if not operation.version:
                    raise
        return operation

    async def delete(self, key: str, timeout: float) -> Operation:
        with self._recorder.attempt("delete", key, timeout=timeout) as operation:
            operation.version = await self._plain.delete(key, timeout=timeout)
        return operation

    # Conditional store operations.

    async def read(self, key: str, timeout: float) -> Operation:
        with self._recorder.attempt("get", key, timeout=timeout) as operation:
            item = await self._bucket(key).read(key, timeout=timeout)
            if item is not None:
                operation.value, operation.version = item.value, item.version
            self._known[key] = (operation.value, operation.version)
        return operation

    async def replace(self, key: str, known: Known, timeout: float) -> Operation:
        """Put or delete a key, provided that the known version is still current."""
        value, version = known
        if version and self._random.random() < 0.2:
            with self._recorder.attempt(
                "delete", key, expected=value, timeout=timeout
            ) as operation:
                await self._bucket(key).delete(key, if_version=version, timeout=timeout)
                self._known[key] = (None, 0)
            return operation
        with self._recorder.attempt("put", key, expected=value, timeout=timeout) as operation:
            operation.version = await self._bucket(key).put(
                key, operation.id, if_version=version, timeout=timeout
            )
            self._known[key] = (operation.id, operation.version)
        return operation

    async def update(self, key: str, timeout: float) -> Operation:
        def change(found: str) -> str:
            operation.expected = found or None
            self._recorder.write(operation)
            return operation.id

        with self._recorder.attempt("put", key, timeout=timeout) as operation:
            await self._bucket(key).update(key, change, initial="", timeout=timeout)
        return operation

    # Config.

    async def read_config(self, key: str, timeout: float) -> Operation:
        with self._recorder.attempt("get", key, timeout=timeout) as operation:
            state = await self._node.config.read_latest(_path(key), timeout=timeout)
            operation.value, operation.version = state.value, state.version
            self._known[key] = (state.value, state.version)
        return operation

    async def set_config(self, key: str, known: Known | None, timeout: float) -> Operation:
        """Set a document, conditionally on its version if `known` is given."""
        facts = {} if known is None else {"expected": known[0]}
        with self._recorder.attempt("put", key, timeout=timeout, **facts) as operation:
            operation.version = await self._node.config.set(
                _path(key),
                operation.id,
                if_version=None if known is None else known[1],
                timeout=timeout,
            )
            self._known[key] = (operation.id, operation.version)
        return operation

    async def delete_config(self, key: str, timeout: float) -> Operation:
        with self._recorder.attempt("delete", key, timeout=timeout) as operation:
            operation.version = await self._node.config.delete(_path(key), timeout=timeout)
        return operation

    async def fill_log(self) -> None:
        """Write enough data to overflow a segment of the Raft log."""
        for _ in range(SEGMENT_BYTES // BULK + 2):
            with suppress(MicroosError):
                await self._node.config.set("bulk", bytes(BULK), timeout=1.0)

    # Locks.

    async def lock(self, key: str, seconds: float, *, ttl: float, wait: float) -> Operation:
        """Acquire a lock and hold it for `seconds`."""
        with suppress(LeaseLostError):
            async with AsyncExitStack() as stack:
                with self._recorder.attempt("lock", key, timeout=wait) as operation:
                    lock = self._node.sync.lock(key, ttl=ttl, wait=wait)
                    lease = await stack.enter_async_context(lock)
                    operation.token = lease.token
                if operation.outcome == "ok":
                    await self._hold(operation, lease, seconds)
        return operation

    async def _hold(self, operation: Operation, lease: Lease, seconds: float) -> None:
        """Record the last time at which this process was running and held the lock.

        microos must cancel the block before the lease expires, so a running process counts as
        holding the lock even if its lease is lost. A suspended process can't be cancelled in time,
        so in that case losing the lease ends its ownership.
        """
        now = monotonic()
        until = now + seconds
        try:
            while now < until:
                await anyio.sleep(STEP)
                before, now = now, monotonic()
                if now - before < 2 * STEP or not lease.lost:
                    operation.held_until = now
        finally:
            self._recorder.write(operation)

    # Calls.

    async def call(self, seconds: float, *, idempotent: bool, timeout: float) -> Operation:
        endpoint = REPEATABLE if idempotent else ONCE
        with self._recorder.attempt("call", idempotent=idempotent, timeout=timeout) as operation:
            operation.value = await self._node.call(
                endpoint, operation.key, seconds, timeout=timeout
            )
        return operation


def _path(key: str) -> str:
    return key.removeprefix("config/")
