"""The durable event workload of the `node` layer: a publisher and a consumer per process.

It uses the public API, `node.events` and `Service.on(durable=True)`. Finally each node reads back
all events, which exercises writing and reading chunk files and fetching them from other nodes.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from random import Random

import trio

from microos._kernel.consensus.sessions.session import NodeSession
from microos._node.node import Node, current_node
from microos.errors import MicroosError
from microos.event._record import PARTITIONS, Event, key_hash
from microos.event._store import suppress_gap
from microos.service._service import Service
from microos.testing._sim.simulation import SECOND, exponential
from tests.support.simulator.application import ApplicationProcess
from tests.support.simulator.checkers.events import EventChecker
from tests.support.simulator.layer import Layer
from tests.support.simulator.swarm import EventWorkloadConfig
from tests.support.simulator.workloads.event import GROUP, PATTERN, TOPIC, Order, draw_order
from tests.support.simulator.workloads.impatience import Impatience

RETRY_DELAY = 0.1
"""Seconds before a failed operation is retried."""

SLOW_EVERY = 7
"""In runs with slow handlers, every nth event is slow."""

READ_ALL = 100_000
"""A search limit above the number of events in any run."""


class HandlerFailed(Exception):
    """Raised by the handler when the event asks it to fail."""


class Owner:
    """One handler invocation, and the session that owns its partition."""

    def __init__(self, process: ApplicationProcess, session: NodeSession | None) -> None:
        self.name = process.name
        self._process = process
        self._session = session

    def has_valid_lease(self) -> bool:
        """Return whether the process is running and its session can't have expired yet."""
        gate = self._process.gate
        is_valid = self._session is not None and self._process.clock.now() < self._session.deadline
        return is_valid and not gate.dead and not gate.paused


class EventUsers:
    """The publisher and the consumer of one process.

    Args:
        end: Kills the process.
    """

    def __init__(
        self,
        layer: Layer,
        events: EventWorkloadConfig,
        process: ApplicationProcess,
        checker: EventChecker,
        end: Callable[[], None],
    ) -> None:
        self._events = events
        self._process = process
        self._checker = checker
        self._end = end
        self._sim = process.sim
        self._stop = layer.stop_ns
        # A poisonous event kills one consumer after another, which may cost the store a write
        # quorum. That is allowed to lose keys, so it mustn't happen in runs that forbid any loss.
        is_healthy = layer.is_operated or layer.config.ballast or layer.config.has_one_broken_link
        self._tail = 0 if is_healthy else layer.config.tail_ns
        """The time after which no handler kills its process."""
        self._slow_ns = layer.config.slow_ns
        self._chance: Random = process.random("users of events")
        self._impatience = Impatience(layer, f"{process.name}.{process.boot}.events")

    def subscribe(self, service: Service) -> None:
        """Declare the handler."""

        @service.on(PATTERN, group=GROUP, durable=True, attempts=self._events.attempts)
        async def mail(order: Order, event: Event) -> None:  # type: ignore[type-arg]
            position, key = event.position, key_hash(event.key, event.position)
            owner, is_handled = Owner(self._process, _session_of(current_node(), key)), False
            self._checker.begins(owner, GROUP, position, key)
            try:
                is_slow = self._sim.now < self._stop and position % SLOW_EVERY == 0
                lasts_ns = order.lasts_ns + is_slow * self._slow_ns
                await self._process.application.sleep(lasts_ns / SECOND)
                if order.ends_process and self._sim.now < self._tail:
                    self._sim.sometimes("event.ended_process")
                    self._end()
                    await trio.sleep_forever()
                if event.attempt <= order.failures:
                    raise HandlerFailed(f"attempt {event.attempt}")
                is_handled = True
            finally:
                self._checker.ended(owner, GROUP, position, key, is_handled=is_handled)

    async def run(self, node: Node) -> None:
        """Publish until `stop_ns`, then read all events."""
        events, topic = self._events, node.events.topic(TOPIC, Order)
        await self._repeat(
            lambda: node.events.retention(seconds=events.keep_seconds, size=events.keep_bytes)
        )
        for number in count():
            think_ns = exponential(self._chance.getrandbits(64), events.think_ns)
            # A long pause would outlast the run, and the check below would never be made.
            left_ns = max(0, self._stop - self._sim.now)
            await self._sleep(min(think_ns, left_ns) / SECOND)
            if think_ns >= left_ns or self._sim.now >= self._stop:
                break
            order = draw_order(self._chance, is_quiet=self._sim.now >= self._tail)
            key = f"k{self._chance.randrange(events.keys)}"
            id = f"{self._process.name}.{self._process.boot}.{number}"
            publish = partial(topic.publish, order, key=key, id=id)
            if await self._impatience.fails_definitely(publish):
                self._checker.failed(TOPIC, id)
                continue
            await self._repeat(publish)
            self._checker.acknowledged(TOPIC, id)
        await self._sleep(1.0)
        expected = self._checker.kept(PATTERN)
        await self._sleep(1.0)
        found: set[int] = set()
        with suppress_gap():  # The checker then reports the events as missing.
            found = {event.position for event in await node.events.search(PATTERN, limit=READ_ALL)}
        self._checker.readable(node.name, (expected & self._checker.kept(PATTERN)) - found)

    async def _repeat(self, act: Callable[[], Awaitable[object]]) -> None:
        """Run `act` until it succeeds."""
        while True:
            try:
                await act()
                return
            except MicroosError:
                await self._sleep(RETRY_DELAY)

    async def _sleep(self, seconds: float) -> None:
        await self._process.clock.sleep_until(self._process.clock.now() + seconds)


def _session_of(node: Node, key: int) -> NodeSession | None:
    """Return the session of this node that owns the partition of a key."""
    partition = node.events._parts.consumer_groups.state_machine.groups[GROUP].partitions[
        key % PARTITIONS
    ]
    group = node._kernel.log.group
    if partition.owner is None or group is None:
        return None
    own = group.sessions._own.values()
    return next((session for session in own if session.id == partition.owner[0]), None)
