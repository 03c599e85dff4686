"""The KV and RPC workload of the `cores` layer."""

from collections.abc import Callable

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import NodeId, Version
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.outgoing import Outcome
from microos._kernel.calls.peer import DeferredResponder
from microos.errors import MicroosError
from microos.ring.core import StoreCore
from microos.ring.entry import (
    is_tombstone,
    value_of,
    version_of,
    version_to_int,
    visible_version_of,
)
from microos.ring.increment import CounterValue
from microos.ring.messages import Increment
from microos.testing._sim.simulation import SECOND, exponential
from tests.support.simulator.checkers.counters import IncrementOperation
from tests.support.simulator.host import Host, node_id, node_name
from tests.support.simulator.layer import Layer
from tests.support.simulator.store_driver import HeapStoreDriver
from tests.support.simulator.swarm import StoreWorkloadConfig
from tests.support.simulator.workloads.store import StoreUsers
from tests.support.simulator.workloads.store_history import (
    SUFFICIENT_TIMEOUT,
    CallOperation,
    KvOperation,
    outcome_of,
    place_of,
)

ECHO = "sim.echo"
LONG = 100_000
"""Size in bytes of a request body that spans several frames."""


class _EchoRequest(msgspec.Struct, array_like=True, frozen=True):
    number: int
    wait_ns: int
    padding: bytes


_decode_request: Decoder[_EchoRequest] = Decoder(_EchoRequest)


class StoreWorkload(StoreUsers):
    """The simulated users of one process."""

    def __init__(
        self,
        layer: Layer,
        store: StoreWorkloadConfig,
        host: Host,
        driver: HeapStoreDriver,
        calls: CallDriver,
    ) -> None:
        super().__init__(layer, store, f"{host.name}.{host.boot}", host.random("customers"))
        self._host = host
        self._gate = host.gate
        self._driver = driver
        self._calls = calls
        self._others = [node_id(n) for n in range(layer.config.nodes) if n != host.number]
        calls.serve_inline(ECHO, self._echo)
        for number in range(store.clients):
            self._later(self._pause(store.think_ns), lambda n=number: self._next(n))  # type: ignore[misc]
        self._counter_chance = host.random("counters")
        self._increment_soon()
        if store.call_ns:
            self._later(self._pause(store.call_ns), self._call)

    # The store.

    def _next(self, client: int) -> None:
        if self._sim.now >= self._stop:
            return
        operation = self._draw(client)

        def again() -> None:
            if operation.for_update and operation.outcome == "ok":
                write = self._write_after(operation)
                self.do(write, lambda: self._next_soon(client))
            else:
                # Without a quorum, operations fail immediately and would flood the history.
                self._next_soon(client, 4 if operation.outcome == "unavailable" else 1)

        self.do(operation, again)

    def _next_soon(self, client: int, pauses: int = 1) -> None:
        self._later(self._pause(self._store.think_ns) * pauses, lambda: self._next(client))

    def _write_after(self, read: KvOperation) -> KvOperation:
        """Return the write that completes an update."""
        # The two are one operation, which may be ordered before a put that came between them.
        timeout = read.timeout + (self._sim.now - read.begun_ns) / SECOND
        write = KvOperation(0, "put", read.key, read.client, read.begun_ns, timeout)
        write.condition, write.completes_update = self._known[read.key], True
        return write

    def do(self, operation: KvOperation, then: Callable[[], None]) -> None:
        """Start an operation and call `then` when it ends."""
        self._kv.began(operation)
        slot, name = place_of(operation.key)
        value = None if operation.kind == "delete" else encode(operation.number)

        def begin(core: StoreCore, now: float) -> int:
            deadline = now + operation.timeout
            if operation.for_update:
                return core.begin_update(slot, name, deadline=deadline, now=now)
            if operation.kind == "get":
                return core.get(
                    slot, name, consistency_one=operation.one, deadline=deadline, now=now
                )
            if operation.condition is None:
                return core.put(
                    slot,
                    name,
                    value,
                    ttl_ms=operation.ttl_ms,
                    consistency_one=operation.one,
                    version=None,
                    deadline=deadline,
                    now=now,
                )
            condition = Version(operation.condition)
            return core.write_if(
                slot,
                name,
                value,
                ttl_ms=0,
                condition=condition,
                deadline=deadline,
                now=now,
                is_update=operation.completes_update,
            )

        def done(result: object) -> None:
            error = result if isinstance(result, MicroosError) else None
            if error is None:
                self._record_result(operation, result)
            self._finish(operation, error)
            then()

        self._driver.post(begin, done)

    def _record_result(self, operation: KvOperation, result: object) -> None:
        if isinstance(result, int):
            operation.version = operation.visible_version = result
            return
        assert result is None or isinstance(result, bytes)
        operation.version = version_to_int(version_of(result))
        operation.visible_version = version_to_int(visible_version_of(result))
        operation.is_absent = result is None or is_tombstone(result)
        if result is not None and not operation.is_absent:
            operation.found = int(msgspec.msgpack.decode(value_of(result)))

    # Counters.

    def _increment_soon(self) -> None:
        pause = exponential(self._counter_chance.getrandbits(64), 4 * self._store.think_ns)
        self._later(1 + pause, self._increment_burst)

    def _increment_burst(self) -> None:
        """Start increments without waiting for earlier ones, so that some of them are combined."""
        if self._sim.now >= self._stop:
            return
        slot = place_of(b"a0")[0]
        for _ in range(self._counter_chance.choice((1, 1, 4))):
            self._increment(self._kv.counters.begin(slot, self._host.name))
        self._increment_soon()

    def _increment(self, operation: IncrementOperation) -> None:
        counter, increment = operation.counter, Increment(operation.amount)
        timeout = self._impatience.timeout(
            self._counter_chance.choice((SUFFICIENT_TIMEOUT, 2.0, 2.0))
        )

        def begin(core: StoreCore, now: float) -> int:
            deadline = now + timeout
            return core.increment(counter.slot, counter.name, increment, deadline=deadline, now=now)

        def done(result: object) -> None:
            assert isinstance(result, CounterValue | MicroosError)
            value = result.value if isinstance(result, CounterValue) else result
            self._kv.counters.ended(operation, value)

        self._driver.post(begin, done)

    # Calls.

    def _call(self) -> None:
        """Call another node with a body that identifies the call."""
        if self._sim.now >= self._stop:
            return
        callee = self._chance.choice(self._others)
        timeout = self._impatience.timeout(
            self._chance.choice((0.02, 0.1, SUFFICIENT_TIMEOUT, 2.0))
        )
        wait = (
            0
            if self._chance.random() < 0.5
            else int(timeout * 1.5 * SECOND * self._chance.random())
        )
        operation = CallOperation(0, self._process, node_name(callee), self._sim.now, timeout)
        self._call_checker.began(operation)
        padding = bytes(LONG if self._chance.randrange(50) == 0 else 0)
        body = encode(_EchoRequest(operation.number, wait, padding))
        deadline = self._host.machine_clock.now() + timeout
        cancel = self._calls.post(
            callee, ECHO, body, deadline, lambda o: self._call_ended(operation, o)
        )
        if self._chance.random() < 0.1:
            operation.cancelled = True
            self._later(int(timeout * SECOND * self._chance.random()), cancel)
        self._later(self._pause(self._store.call_ns), self._call)

    def _call_ended(self, operation: CallOperation, outcome: Outcome) -> None:
        assert operation.ended_ns is None
        response: tuple[int, str] | None = None
        if isinstance(outcome, MicroosError):
            operation.outcome = outcome_of(outcome)
        else:
            operation.outcome = "ok"
            number, callee, _ = msgspec.msgpack.decode(outcome.body)
            response = number, callee
        self._call_checker.ended(operation, response)

    def _echo(self, body: bytes, sender: NodeId, response: DeferredResponder) -> bytes | None:
        """Respond with the call number and this node's name after the requested delay."""
        request = _decode_request(body)
        self._call_checker.handled(request.number, self._host.name)
        reply = encode((request.number, self._host.name, request.padding))
        if not request.wait_ns:
            return reply
        self._later(request.wait_ns, lambda: response(reply))
        return None

    def _later(self, delay: int, fn: Callable[[], None]) -> None:
        self._sim.after(delay, lambda: self._gate(fn))
