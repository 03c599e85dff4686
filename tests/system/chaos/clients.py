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
| `task/…` | one task each, `async def` or `def`, sometimes failing at first or enqueued twice |

Some KV keys stay in use for the entire run, to detect data loss across many faults. The hot keys
are few, so that clients conflict often, and change every `PERIOD` to keep their histories short.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from time import monotonic

import anyio

import microos
from microos._base.limits import SEGMENT_BYTES
from microos.errors import (
    LeaseLostError,
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.kv._bucket import Bucket
from microos.sync._lease import Lease
from microos.task._handle import RESPONSE_GRACE
from tests.system.chaos.checkers import is_final_failure
from tests.system.chaos.history import STALL, Operation, Recorder
from tests.system.chaos.service import GROUP, TOPIC, in_child, in_loop

BULK = 200_000
"""Size in bytes of the documents used to fill the Raft log."""

PERIOD = 20.0
"""Seconds for which a set of hot keys stays in use."""

HOT_KEYS = 8
LONG_LIVED_KEYS = 30
DOCUMENTS = ("one", "other", "shared.left", "shared.right")
"""Two separate documents, and two paths within a third."""

LOCKS = 3

THINK = 0.1
"""Mean think time of a client on an idle machine, in seconds."""

THINK_MAX = 10.0

CPU_WAIT_MAX = 0.2
"""The fraction of the time that a worker may wait for a CPU before its clients slow down."""

STEP = 0.02
"""Poll interval for a held lock, in seconds."""

CANCELLATION_TURNS = 10
"""The turns of the node's event loop within which a lost lease must cancel its block."""

KEY_TTL = 3600.0
"""The TTL of some hot keys: far longer than they are in use, but shorter than a clock step."""

LOCK_WAIT = 30.0
"""How long a recovery waits for a lock at a time. A retry loses its place in the queue."""

CHECK_CONCURRENCY = 6
"""How many operations a recovery or the audit adds to each node's workload at a time."""

LONG_TIMEOUT = 5.0
TIMEOUTS = (0.5, 2.0, LONG_TIMEOUT)
TTLS = (2.0, 3.0, 5.0)
DEFAULT_TTL = microos.Settings().sync.ttl

Known = tuple[str | None, int]
"""The value and version of a key, as last read or written by a client."""

TaskFunction = Callable[[float, int], object]

ONCE = microos.remote("work.once", returns=str)
REPEATABLE = microos.remote("work.repeatable", returns=str, idempotent=True)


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
        self._think = THINK_MAX / 4  # Start slowly, while other nodes are starting too.
        self._is_stopping = False
        self._has_stopped = anyio.Event()

    async def run(self) -> None:
        """Run the workload until `stop` is called."""
        async with anyio.create_task_group() as nursery:
            for do in (self._use_plain, self._use_plain, self._use_atomic, self._use_config):
                nursery.start_soon(self._repeat, do)
            for do in (self._use_lock, self._use_lock, self._use_call, self._use_events):
                nursery.start_soon(self._repeat, do)
            nursery.start_soon(self._repeat, self._use_tasks)
        self._has_stopped.set()

    async def watch_clock(self) -> None:
        """Keep reading the clock, so that the recorder can tell when the process was suspended."""
        while True:
            self._recorder.running_time()
            await anyio.sleep(STALL / 2)

    async def adapt_load(self) -> None:
        """Adapt the think time to the CPU that is available.

        A fixed load overwhelms a busy machine, and a run that only times out tests little.
        Failed operations aren't the signal, because the load must continue during faults.
        """
        while True:
            before = _cpu_wait()
            await anyio.sleep(1.0)
            if _cpu_wait() - before > CPU_WAIT_MAX:
                self._think = min(THINK_MAX, self._think * 2.0)
            else:
                # Speed up slowly, or all workers would overload the machine again together.
                self._think = max(THINK, self._think / 1.1)

    async def _repeat(self, do: Callable[[], Awaitable[object]]) -> None:
        while not self._is_stopping:
            await anyio.sleep(self._random.uniform(0.0, 2 * self._think))
            if not self._is_stopping:
                await do()

    async def stop(self) -> None:
        """Stop issuing operations and wait for those in flight."""
        self._is_stopping = True
        await self._has_stopped.wait()

    # Random choice of the next operation.

    async def _use_plain(self) -> None:
        key = self._key("plain")
        timeout = self._random.choice(TIMEOUTS)
        is_hot = key not in self.long_lived_keys("plain")
        expiring_put = partial(self.put, ttl=KEY_TTL if is_hot else None)
        choices: list[Callable[[str, float], Awaitable[Operation]]]
        choices = [self.get, self.put, expiring_put, self.delete]
        [do] = self._random.choices(choices, (5, 2, 2, 1))
        await do(key, timeout)

    async def _use_atomic(self) -> None:
        key = self._key(self._random.choice([*self._buckets]))
        timeout = self._random.choice(TIMEOUTS)
        known = self._known.pop(key, None)
        if known is None or self._random.random() < 0.3:
            await self.read(key, timeout)
        elif self._random.random() < 0.3:
            await self.update(key, timeout)
        else:
            await self.replace(key, known, timeout)

    async def _use_config(self) -> None:
        key = f"config/{self._random.choice(DOCUMENTS)}"
        timeout = self._random.choice(TIMEOUTS)
        known = self._known.pop(key, None)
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
        # Renewing short leases costs the leader the same however rarely the clients act.
        is_short_of_cpu = self._think > 10 * THINK
        ttl = DEFAULT_TTL if is_short_of_cpu else self._random.choice(TTLS)
        await self.lock(key, held, ttl=ttl, wait=self._random.choice(TIMEOUTS))

    async def _use_call(self) -> None:
        # Some handlers outlast the caller's timeout.
        seconds = self._random.choice((0.0, 0.0, 0.0, 0.6))
        timeout = self._random.choice(TIMEOUTS)
        await self.call(seconds, idempotent=self._random.random() < 0.5, timeout=timeout)

    async def _use_events(self) -> None:
        await self.publish(self._random.choice(TIMEOUTS))

    async def _use_tasks(self) -> None:
        enqueue = partial(
            self.enqueue,
            self._random.choice((in_loop, in_child)),
            seconds=self._random.choice((0.0, 0.0, 0.3, 2.0)),
            failures=self._random.choice((0, 0, 0, 1)),
        )
        first = await enqueue(timeout=self._random.choice(TIMEOUTS))
        if first.outcome == "ok":
            await self.result(first.key, self._random.choice(TIMEOUTS))
        if first.outcome == "unknown" or self._random.random() < 0.2:
            await enqueue(key=first.key, timeout=self._random.choice(TIMEOUTS))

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

    async def check(self, share: int, shares: int, deadline: float) -> None:
        """Retry every kind of operation until it succeeds.

        Args:
            share: This node checks the long-lived keys `share`, `share + shares` and so on.

        Raises:
            UnavailableError: If an operation still fails at the deadline.
        """
        todo: list[Callable[[], Awaitable[Operation]]] = []
        todo += [partial(self._run_task, function, deadline) for function in (in_loop, in_child)]
        lock_key = f"lock/{share % LOCKS}"
        todo += [partial(self.lock, lock_key, 0.0, ttl=DEFAULT_TTL, wait=LOCK_WAIT)]
        for key in self.long_lived_keys("plain")[share::shares]:
            todo += [partial(self._get_and_put, key)]
        for bucket in self._buckets:
            keys = self.long_lived_keys(bucket)[share::shares]
            todo += [partial(self.update, key, LONG_TIMEOUT) for key in keys]
        todo += [partial(self.set_config, f"config/{n}", None, LONG_TIMEOUT) for n in DOCUMENTS]
        todo += [partial(self.call, 0.0, idempotent=False, timeout=LONG_TIMEOUT)] * shares
        todo += [partial(self.publish, LONG_TIMEOUT)]
        await self._all_succeed(todo, deadline)

    async def _get_and_put(self, key: str) -> Operation:
        """Read a key before writing it, because the write would hide that it was lost."""
        get = await self.get(key, LONG_TIMEOUT)
        if get.outcome != "ok":
            return get
        return await self.put(key, LONG_TIMEOUT)

    async def _run_task(self, function: TaskFunction, deadline: float) -> Operation:
        enqueue = await self.enqueue(function, seconds=0.0, failures=0, timeout=LONG_TIMEOUT)
        if enqueue.outcome != "ok":
            return enqueue
        return await self._retry(partial(self.result, enqueue.key, LONG_TIMEOUT), deadline)

    async def audit_events(self, deadline: float) -> None:
        """Record every event that the cluster still retains."""
        # A search may lag behind the log, but once it has returned a new event, it has passed all
        # those that were acknowledged earlier.
        marker = await self._retry(partial(self.publish, LONG_TIMEOUT), deadline)
        if marker.outcome != "ok":
            raise UnavailableError(f"can't publish: {marker.error}")
        position = 0
        while monotonic() < deadline:
            with suppress(UnavailableError):
                for event in await self._node.events.search(TOPIC, after=position, limit=1000):
                    self._recorder.record("retained", event.value)
                    position = event.position
                    if event.value == marker.key:
                        return
            await anyio.sleep(THINK)
        raise UnavailableError(f"the search hasn't reached the last event, {marker.key}")

    async def wait_for_consumers(self, deadline: float) -> None:
        """Wait until the consumer group has committed the offsets of all events."""
        lags = []
        while monotonic() < deadline:
            with suppress(UnavailableError):
                groups = await self._node.events.groups()
                lags = [group.lag for group in groups if group.name == GROUP]
                if lags == [0]:
                    return
            await anyio.sleep(THINK)
        raise UnavailableError(f"the consumer group's lag is still {lags or 'unknown'}")

    async def audit_tasks(self, keys: Sequence[str], deadline: float) -> None:
        """Wait until the tasks have finished, and record their results."""
        todo = [partial(self.result, key, LONG_TIMEOUT) for key in keys]
        await self._all_succeed(todo, deadline)

    async def _retry(self, do: Callable[[], Awaitable[Operation]], deadline: float) -> Operation:
        """Repeat an operation until it succeeds or never will, and return the last attempt."""
        while True:
            operation = await do()
            if operation.outcome == "ok" or is_final_failure(operation) or monotonic() > deadline:
                return operation
            await anyio.sleep(self._think)

    async def _all_succeed(
        self, todo: Sequence[Callable[[], Awaitable[Operation]]], deadline: float
    ) -> None:
        """Retry operations concurrently, and raise `UnavailableError` if some still fail."""
        remaining = iter(todo)
        failed: list[Operation] = []

        async def work() -> None:
            for do in remaining:
                operation = await self._retry(do, deadline)
                if operation.outcome != "ok":
                    failed.append(operation)

        async with anyio.create_task_group() as nursery:
            for _ in range(CHECK_CONCURRENCY):
                nursery.start_soon(work)
        if failed:
            examples = "; ".join(f"{each.kind} {each.key}: {each.error}" for each in failed[:3])
            raise UnavailableError(
                f"{len(failed)} of {len(todo)} operations fail, such as {examples}"
            )

    # Unconditional store operations.

    async def get(self, key: str, timeout: float) -> Operation:
        with self._recorder.attempt("get", key, timeout=timeout) as operation:
            operation.value = await self._plain.get(key, timeout=timeout)
        return operation

    async def put(self, key: str, timeout: float, ttl: float | None = None) -> Operation:
        """Write a value. If the outcome is unknown, sometimes retry with the same version."""
        with self._recorder.attempt("put", key, timeout=2 * timeout) as operation:
            try:
                operation.version = await self._plain.put(
                    key, operation.id, ttl=ttl, timeout=timeout
                )
            except UncertainError as error:
                if self._random.random() < 0.5:
                    raise
                version = error.facts["version"]
                assert isinstance(version, int)
                # However the retry fails, the first attempt may still take effect.
                with suppress(UnavailableError, RejectedError):
                    operation.version = await self._plain.put(
                        key, operation.id, ttl=ttl, version=version, timeout=timeout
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
                operation.value = item.value
                operation.version = item.version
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
            operation.value = state.value
            operation.version = state.version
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
        """Record the last time at which this process held the lock.

        That is while the lease is valid, and also if microos fails to cancel the block afterward.
        A process that is suspended or short of CPU can't be cancelled on time, so the allowance for
        the cancellation is counted in turns of the node's event loop, rather than in seconds.
        """
        now = monotonic()
        until = now + seconds
        turns = 0
        try:
            while now < until:
                await anyio.sleep(STEP)
                # The clock comes first: a lease that is still valid was also valid at that time.
                now = monotonic()
                if not lease.lost or turns >= CANCELLATION_TURNS:
                    operation.held_until = now
                else:
                    with suppress(NoQuorumError):
                        await self._node.wait_ready(0.0)  # A round trip to the node's thread.
                    turns += 1
        finally:
            self._recorder.write(operation)

    # Calls.

    async def call(self, seconds: float, *, idempotent: bool, timeout: float) -> Operation:
        endpoint = REPEATABLE if idempotent else ONCE
        with self._recorder.attempt("call", idempotent=idempotent, timeout=timeout) as operation:
            # Without a routing key, most calls would stay in this process.
            key = str(operation.key) if self._random.random() < 0.75 else None
            caller = self._node.with_options(timeout=timeout, key=key)
            operation.value = await caller.call(endpoint, operation.key, seconds)
        return operation

    # Events and tasks.

    async def publish(self, timeout: float) -> Operation:
        with self._recorder.attempt("publish", timeout=timeout) as operation:
            partition_key = str(self._random.randrange(HOT_KEYS))
            await self._topic.publish(operation.key, key=partition_key, timeout=timeout)
        return operation

    async def enqueue(
        self,
        function: TaskFunction,
        *,
        key: str = "",
        seconds: float,
        failures: int,
        timeout: float,
    ) -> Operation:
        """Enqueue a task whose ID is `key`, or a new key by default."""
        key = key or f"task/{self._recorder.next_id()}"
        with self._recorder.attempt("enqueue", key, timeout=timeout) as operation:
            enqueuer = self._node.tasks.with_options(id=key, timeout=timeout)
            handle = await enqueuer.enqueue(function, seconds, failures)
            operation.created = handle.created
        return operation

    async def result(self, key: str, timeout: float) -> Operation:
        with self._recorder.attempt("result", key, timeout=timeout + RESPONSE_GRACE) as operation:
            operation.value = await self._node.tasks.get(key).result(timeout=timeout)
        return operation


def _cpu_wait() -> float:
    """Return the seconds that this process's threads have spent waiting for a CPU."""
    nanoseconds = 0
    for path in Path("/proc/self/task").glob("*/schedstat"):
        with suppress(OSError):  # The thread may have exited.
            nanoseconds += int(path.read_text().split()[1])
    return nanoseconds / 1e9


def _path(key: str) -> str:
    return key.removeprefix("config/")
