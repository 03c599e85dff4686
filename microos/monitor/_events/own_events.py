"""The platform events about a node, which only that node can order (see `platform_events.py`).

    joined, services, health, breakers ─▶ on a member: its queue of platform events
                                       ─▶ on a client: sent to a member, which publishes them

A client numbers its events, so a batch that is sent twice is stored once. It sends only the facts,
and the member fills in who sent them.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count, islice
from typing import Annotated, Literal

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import Health
from microos._kernel.observability.diagnostics import NodeReady
from microos.discovery._record import services_of
from microos.errors import MicroosError
from microos.gossip.members import GossipMember
from microos.router._health.breaker import CircuitStateChanged

REPORT = "microos.events.report"
"""The endpoint on which a member publishes a client's `OwnEvent`s."""

START_DELAY = 1.0
"""Seconds to delay publishing after the node joins, so that it doesn't compete with startup."""

SCRIPT_DURATION_MAX = 3.0
"""A client that serves nothing and exits within this many seconds is a script, and is ignored."""

BATCH_SIZE = 50
"""The maximum number of events per batch.

An application may change the config thousands of times per second, and this limit prevents the
resulting events from slowing down the config writes.
"""

QUEUE_TTL = 60.0
"""Seconds that an event may stay queued before it is discarded."""

QUEUE_MAX = 1000
"""The maximum number of queued events. When the queue is full, the oldest event is dropped."""

SEND_TIMEOUT = 6.0
RETRY_DELAY = 1.0
STOP_TIMEOUT = 0.5


class OwnEvent(msgspec.Struct, frozen=True, array_like=True):
    topic: Literal[
        "member.joined",
        "service.appeared",
        "service.disappeared",
        "service.health",
        "breaker.opened",
    ]
    number: Annotated[int, msgspec.Meta(ge=0)]
    subject: Annotated[str, msgspec.Meta(max_length=limits.ENDPOINT_LENGTH)] = ""
    """The service, or the endpoint of the circuit."""
    health: Health = "passing"
    before: Health = "passing"
    callee: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)] = ""
    """The ID of the node that the circuit leads to."""


class OwnEventObserver:
    """Passes each change of this node to `add`, starting when the node is ready."""

    def __init__(self, kernel: Kernel, add: Callable[[OwnEvent], None]) -> None:
        self._kernel = kernel
        self._add = add
        self._numbers = count(1)
        self._me: GossipMember | None = None
        self._services: dict[str, Health] = {}
        """The local services that have been reported so far, and their health."""
        self.ready = trio.Event()
        kernel.members.on_change(self._services_changed)
        kernel.telemetry.subscribe(NodeReady, self._joined)
        kernel.telemetry.subscribe(CircuitStateChanged, self._circuit_changed)

    def _joined(self, _: NodeReady) -> None:
        self.ready.set()
        self._add(OwnEvent("member.joined", next(self._numbers)))
        self._services_changed()

    def _services_changed(self) -> None:
        if not self.ready.is_set():
            return
        me = next(m for m in self._kernel.members.all() if m.node_id == self._kernel.node_id)
        if me is self._me:
            return
        self._me = me
        before = self._services
        self._services = services_of(me)
        for service in {**before, **self._services}:
            old = before.get(service, "passing")
            new = self._services.get(service)
            if new is None:
                self._add(OwnEvent("service.disappeared", next(self._numbers), service))
                continue
            if service not in before:
                self._add(OwnEvent("service.appeared", next(self._numbers), service))
            if new != old:
                self._add(OwnEvent("service.health", next(self._numbers), service, new, old))

    def _circuit_changed(self, event: CircuitStateChanged) -> None:
        if (event.before, event.after) == ("closed", "open"):
            number = next(self._numbers)
            callee, _, _ = event.node.partition("/")  # An imported instance is `MEMBER/PEERING`.
            self._add(OwnEvent("breaker.opened", number, event.endpoint, callee=callee))


class ClientEventSender:
    """Sends a client's events to a member."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._queue: deque[tuple[float, OwnEvent]] = deque(maxlen=QUEUE_MAX)
        self._changed = ResettableEvent()
        self._is_enabled = trio.Event()
        """Set once the client has turned out not to be a short-lived script."""
        self._observer = OwnEventObserver(kernel, self._add)

    def register(self) -> None:
        """Send events from when the node starts until it stops."""
        kernel = self._kernel
        kernel.tasks.on_start(self._run)
        kernel.shutdown.on_stop(self._flush)

    def _add(self, event: OwnEvent) -> None:
        if len(self._queue) == QUEUE_MAX:
            self._kernel.runtime.counters["events.platform_lost"] += 1
        self._queue.append((self._clock.now(), event))
        self._changed.set()
        if event.topic != "member.joined":
            self._enable()

    def _enable(self) -> None:
        if not self._is_enabled.is_set() and self._kernel.members.health.phase != "draining":
            self._is_enabled.set()

    async def _run(self) -> None:
        await self._observer.ready.wait()
        ready_at = self._clock.now()
        # A client counts once it does more than join, or has run for too long to be a script. If it
        # is already stopping by then, `_enable` does nothing and its events are never sent.
        with self._clock.timeout_at(ready_at + SCRIPT_DURATION_MAX):
            await self._is_enabled.wait()
        self._enable()
        await self._is_enabled.wait()
        self._kernel.members.health.set_has_events()
        await self._clock.sleep_until(ready_at + START_DELAY)
        while True:
            self._changed.clear()
            try:
                await self._send()
            except MicroosError:
                await self._clock.sleep(RETRY_DELAY)
            else:
                await self._changed.wait()

    async def _flush(self, deadline: float) -> None:
        if self._is_enabled.is_set() and self._kernel.log.has_leader:
            with self._clock.timeout(STOP_TIMEOUT), suppress(MicroosError):
                await self._send()

    async def _send(self) -> None:
        queue = self._queue
        while queue:
            queued_at, _ = queue[0]
            if queued_at < self._clock.now() - QUEUE_TTL:
                queue.popleft()
                self._kernel.runtime.counters["events.platform_lost"] += 1
                continue
            batch = [event for _, event in islice(queue, BATCH_SIZE)]
            await self._kernel.any_member.ask(REPORT, encode(batch), SEND_TIMEOUT)
            # The queue may have overflowed in the meantime, so go by number rather than position.
            while queue and queue[0][1].number <= batch[-1].number:
                queue.popleft()
