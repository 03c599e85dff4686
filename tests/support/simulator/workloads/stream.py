"""The workload of the `streams` layer: streaming calls in every direction, and pub/sub messages.

| endpoint | behavior |
|---|---|
| `flow.count` | yields numbers, each with some padding |
| `flow.collect` | reads numbers, and returns how many there were |
| `flow.echo` | yields the numbers that it reads |

| invariant | meaning |
|---|---|
| stream.order | items arrive in order, and none is lost or repeated |
| stream.complete | a stream that ends without an error has delivered all its items |
| stream.service | streams succeed in the quiet tail |
| stream.left | at the end, no handler and no stream is left, except those of clients |
| message.once | a subscriber gets a message at most once, and only one per group does |
| message.lost | in the quiet tail, every message arrives |
"""

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import aclosing
from functools import partial
from random import Random

import trio

from microos import router
from microos._endpoints.remote import remote
from microos._kernel.consensus.feed.protocol import FEED
from microos._node.node import Node
from microos.errors import MicroosError
from microos.service._service import Service
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import MILLISECOND, SECOND, Simulation, exponential

THINK = 100 * MILLISECOND
"""Mean think time in nanoseconds."""

CLIENTS = 2
"""Number of clients per node."""

COUNT = remote("flow.count", yields=tuple[int, bytes])
COLLECT = remote("flow.collect", returns=int)
ECHO = remote("flow.echo", yields=int)


class StreamChecker:
    """Checks the streams and messages of one run."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self.published: list[int] = []
        """When each message was published, in nanoseconds."""
        self._received: Counter[tuple[int, str]] = Counter()
        """Deliveries by message and subscriber. The `pool` group counts as one subscriber."""
        self.since_ns = 0
        """From this time on, everything must succeed."""

    def fail(self, invariant: str, detail: str, kind: str = "safety") -> None:
        self._sim.fail(kind, invariant, detail)

    def publish(self) -> int:
        """Return the number of a new message."""
        self.published.append(self._sim.now)
        return len(self.published) - 1

    def received(self, number: int, subscriber: str) -> None:
        """Record that a subscriber has received a message."""
        self._received[number, subscriber] += 1
        self._sim.sometimes("message.received")
        if self._received[number, subscriber] > 1:
            self.fail("message.once", f"{subscriber} got message {number} twice")

    def stream_failed(self, what: str, begun_ns: int, error: MicroosError) -> None:
        """Check a stream that has ended with an error."""
        self._sim.sometimes("stream.failed")
        if self.since_ns and begun_ns >= self.since_ns:
            self.fail("stream.service", f"{what}: {type(error).__name__}: {error}", "liveness")

    def final(
        self, until_ns: int, subscribers: Iterable[str], nodes: Iterable[Node], clients: int
    ) -> None:
        """Check the end of the quiet tail.

        Args:
            until_ns: When the clients stopped.
            subscribers: The subscribers that must have received every message in the tail.
            clients: Number of nodes without a log.
        """
        expected = [*subscribers, "pool"]
        for number, at in enumerate(self.published):
            if self.since_ns <= at < until_ns:
                missing = [name for name in expected if not self._received[number, name]]
                if missing:
                    self.fail("message.lost", f"message {number} never reached {missing}")
        left: Counter[str] = Counter()
        for node in nodes:
            calls = node._kernel.calls
            left.update(calls.handlers.running_by_service())
            left.update(s._endpoint for peer in calls._all_peers() for s in peer.streams.values())
        # Nodes archive their call statistics and checkpoint their metrics periodically, so a run
        # may end during such a call. Neither uses a stream.
        del left["microos.history"], left["microos.metrics"]
        # Each client follows one member for as long as it runs.
        if left != Counter({"microos": clients, FEED: clients}):
            self.fail(
                "stream.left", f"leftover streams and handlers with {clients} clients: {left}"
            )


class InOrder:
    """Forwards numbers, checking that they are 0, 1, 2 and so on.

    This isn't a generator, because trio finalizes abandoned generators at a nondeterministic time.
    """

    def __init__(self, numbers: AsyncIterator[int], expect: Callable[[int, int], None]) -> None:
        self._numbers = numbers
        self._expect = expect
        self._count = 0

    def __aiter__(self) -> InOrder:
        return self

    async def __anext__(self) -> int:
        number = await anext(self._numbers)
        self._expect(self._count, number)
        self._count += 1
        return number


class StreamWorkload:
    """The service and the simulated users of one node."""

    def __init__(self, checker: StreamChecker, process: SimulatedProcess, stop_ns: int) -> None:
        self._checker = checker
        self._process = process
        self._clock = process.clock
        self._sim = process.sim
        self._stop = stop_ns
        self._chance: Random = process.random("streams")
        self.service = self._new_service()

    def _new_service(self) -> Service:
        flow, checker, name = Service("flow"), self._checker, self._process.name

        @flow.rpc
        async def count(last: int, size: int, wait: float) -> AsyncIterator[tuple[int, bytes]]:
            for number in range(last):
                if wait and number % 16 == 0:
                    await self._sleep(wait)
                yield number, bytes(size)

        @flow.rpc
        async def collect(numbers: AsyncIterator[int]) -> int:
            return len([number async for number in self._in_order("collect", numbers)])

        @flow.rpc
        async def echo(numbers: AsyncIterator[int]) -> AsyncIterator[int]:
            async for number in self._in_order("echo", numbers):
                yield number

        @flow.on("news.*")
        async def read(message: int) -> None:
            checker.received(message, f"{name}.{self._process.boot}")

        @flow.on("news.**", group="pool", durable=False)
        async def share(message: int) -> None:
            checker.received(message, "pool")

        return flow

    async def run(self, node: Node) -> None:
        """Run all clients until `stop_ns`."""
        # By default, most streams would stay in this process, out of the faults' reach.
        node.router.apply("flow.*", router.Policy(pick=router.Random()))
        async with trio.open_nursery() as nursery:
            for _ in range(CLIENTS):
                nursery.start_soon(self._client, node)

    async def _client(self, node: Node) -> None:
        while True:
            await self._sleep(exponential(self._chance.getrandbits(64), THINK) / SECOND)
            if self._sim.now >= self._stop:
                return
            if self._chance.random() < 0.4:
                await node.publish("news.world", self._checker.publish())
                continue
            begun, act = self._sim.now, self._chance.choice((self._count, self._send, self._echo))
            try:
                await act(node)
                self._sim.sometimes("stream.ok")
            except MicroosError as error:
                self._checker.stream_failed(act.__name__, begun, error)

    async def _count(self, node: Node) -> None:
        """Read a stream, or only the beginning of it."""
        last, size = self._draw_length(), self._chance.choice((0, 0, 100, 50_000))
        last = min(last, 2_000_000 // (size + 1))
        wait = self._chance.choice((0.0, 0.0, 0.01)) if last <= 1000 else 0.0
        read_max = self._chance.choice((last + 1, last // 2))
        timeout = None if self._checker.since_ns else self._chance.choice((None, 0.2, 2.0))
        found = 0
        async with node.call(COUNT, last, size, wait, timeout=timeout) as items:
            async for number, padding in items:
                self._expect("count", found, number)
                assert len(padding) == size
                found += 1
                if found == read_max:
                    self._sim.sometimes("stream.left_early")
                    return
                if found % 500 == 0:
                    await self._sleep(wait)
        if found != last:
            self._checker.fail("stream.complete", f"count ended after {found} of {last} items")

    async def _send(self, node: Node) -> None:
        """Send a stream."""
        last = self._draw_length()
        async with aclosing(self._numbers(last)) as numbers:
            found = await node.call(COLLECT, numbers)
        if found != last:
            self._checker.fail("stream.complete", f"collect got {found} of {last} items")

    async def _echo(self, node: Node) -> None:
        """Send a stream, and read it back."""
        last, found = self._draw_length(), 0
        async with node.call(ECHO, self._numbers(last)) as numbers:
            async for _ in self._in_order("echoed", numbers):
                found += 1
        if found != last:
            self._checker.fail("stream.complete", f"echo returned {found} of {last} items")

    async def _numbers(self, last: int) -> AsyncGenerator[int]:
        for number in range(last):
            if number % 1000 == 999:
                await self._sleep(0.001)
            yield number

    def _in_order(self, what: str, numbers: AsyncIterator[int]) -> InOrder:
        return InOrder(numbers, partial(self._expect, what))

    def _expect(self, what: str, expected: int, found: int) -> None:
        if found != expected:
            self._checker.fail("stream.order", f"{what}: expected item {expected}, got {found}")

    def _draw_length(self) -> int:
        return self._chance.choice((0, 1, *[10] * 3, *[100] * 6, *[1000] * 2, 6000))

    async def _sleep(self, seconds: float) -> None:
        await self._clock.sleep_until(self._clock.now() + seconds)
