"""Publishes cluster changes to the event log as durable, deduplicated events.

| topic | value | key |
|---|---|---|
| `microos.member.joined`, `.left`, `.died` | `node`, `address` | node |
| `microos.service.appeared`, `.disappeared` | `service`, `node` | service |
| `microos.service.health` | `service`, `node`, `health`, `before` | service |
| `microos.config.changed` | `name`, `namespace`, `version`, `author`, `is_deleted` | name |
| `microos.leader.changed` | `node`, `term` | |
| `microos.ring.changed` | `number`, `nodes` | |
| `microos.lock.lost` | `name`, `namespace`, `node`, `token` | name |
| `microos.breaker.opened` | `endpoint`, `node`, `by` | endpoint |

`node` and `by` are node names.

A node publishes its own event when it joins, when it becomes the leader, and when one of its
services or circuit breakers changes state. All other events are observed by every node but
published only by the leader:

    event ─▶ each node's queue ─▶ on the leader: published
                               ─▶ on the others: discarded after a minute

A new leader therefore republishes the events from the last minute. This is harmless, because every
node assigns the same ID to a given event and the event log deduplicates events by ID.
"""

from __future__ import annotations

from collections import deque
from itertools import count
from typing import Any

import msgspec
import trio

from microos._base.types import NodeId
from microos._cluster.diagnostics import NodeReady
from microos._cluster.kernel import Kernel
from microos._telemetry.span_recorder import INTERNAL
from microos.config._messages import DocumentChanged
from microos.discovery._record import services_of
from microos.errors import MicroosError
from microos.event._events import Events
from microos.gossip.members import GossipMember, MemberState
from microos.raft.diagnostics import BecameLeader
from microos.ring.diagnostics import RingEpochProposed
from microos.router._breaker import CircuitStateChanged
from microos.sync._messages import LockLost

START_DELAY = 1.0
"""Seconds to delay publishing after the node joins, so that it doesn't compete with startup."""

BATCH_WINDOW = 0.1
"""Seconds to collect events before publishing them as a batch.

Without batching, every config change would require an additional write to the Raft log.
"""

BATCH_SIZE = 50
"""The maximum number of events per batch.

An application may change the config thousands of times per second, and this limit prevents the
resulting events from slowing down the config writes.
"""

QUEUE_TTL = 60.0
"""Seconds that an event may stay queued before it is discarded."""

QUEUE_MAX = 1000
"""The maximum number of queued events. When the queue is full, the oldest event is dropped."""


class _PlatformEvent(msgspec.Struct, frozen=True):
    observed_at: float
    """When the event was observed, on the node's monotonic clock."""
    is_own: bool
    """True if this node publishes the event, and false if the leader does."""
    topic: str
    key: str
    id: str
    value: dict[str, Any]


class PlatformEvents:
    """Observes changes in the cluster and publishes them as events.

    Args:
        name: This node's name.
    """

    def __init__(self, kernel: Kernel, events: Events, name: str) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._events = events
        self._name = name
        self._queue: deque[_PlatformEvent] = deque()
        self._changed = trio.Event()
        self._ready = trio.Event()
        self._members: dict[NodeId, GossipMember] = {}
        self._services: dict[str, str] = {}
        """The local services that have been announced so far, and their health."""
        self._numbers = count(1)
        """Sequence numbers for the IDs of events that only this node publishes."""
        kernel.members.on_change(self._members_changed)
        kernel.telemetry.subscribe(NodeReady, self._joined)
        kernel.telemetry.subscribe(BecameLeader, self._became_leader)
        kernel.telemetry.subscribe(CircuitStateChanged, self._breaker_moved)
        kernel.telemetry.subscribe(DocumentChanged, self._config_changed)
        kernel.telemetry.subscribe(RingEpochProposed, self._ring_changed)
        kernel.telemetry.subscribe(LockLost, self._lock_lost)
        kernel.tasks.on_start(self._run)

    # Publishing.

    def _add(self, topic: str, key: str, value: dict[str, Any], id: str = "") -> None:
        """Queue an event for publishing.

        Args:
            id: A deterministic event ID that is identical on all nodes, or an empty string if no
                other node publishes the event.
        """
        if len(self._queue) >= QUEUE_MAX:
            self._queue.popleft()
            self._kernel.runtime.counters["events.platform_lost"] += 1
        own_id = f"{self._kernel.local.boot:x}.{next(self._numbers)}"
        now = self._clock.now()
        self._queue.append(
            _PlatformEvent(now, not id, f"microos.{topic}", key, id or own_id, value)
        )
        self._changed.set()

    async def _run(self) -> None:
        await self._ready.wait()
        await self._clock.sleep_until(self._clock.now() + START_DELAY)
        while True:
            self._changed = trio.Event()
            batch = self._take()
            if batch:
                await self._publish(batch)
            else:
                await self._changed.wait()
            await self._clock.sleep_until(self._clock.now() + BATCH_WINDOW)

    async def _publish(self, batch: list[_PlatformEvent]) -> None:
        records = [
            self._events._record(f.topic, f.value, f.key, f.id, {}, "", origin=self._name)
            for f in batch
        ]
        topic = batch[0].topic
        try:
            with self._kernel.telemetry.recorder.span(INTERNAL, topic):
                await self._events._append(topic, records, QUEUE_TTL)
        except MicroosError:
            self._kernel.runtime.counters["events.platform_lost"] += len(batch)

    def _take(self) -> list[_PlatformEvent]:
        """Dequeue the next batch of events that this node is responsible for."""
        leads, since = self._kernel.log.leads(), self._clock.now() - QUEUE_TTL
        while self._queue and self._queue[0].observed_at < since:
            dropped = self._queue.popleft()
            self._kernel.runtime.counters["events.platform_lost"] += dropped.is_own or leads
        taken: list[_PlatformEvent] = []
        others: deque[_PlatformEvent] = deque()
        for event in self._queue:
            is_taken = (event.is_own or leads) and len(taken) < BATCH_SIZE
            (taken if is_taken else others).append(event)
        self._queue = others
        return taken

    # Local node events.

    def _joined(self, _: NodeReady) -> None:
        self._ready.set()
        member = next(m for m in self._kernel.members.all() if m.node_id == self._kernel.node_id)
        self._add("member.joined", self._name, _member_fields(member))
        self._services_changed(member)

    def _became_leader(self, event: BecameLeader) -> None:
        self._add("leader.changed", "", {"node": self._name, "term": event.term})

    def _services_changed(self, member: GossipMember) -> None:
        """Queue events for any changes to this node's services or their health."""
        if not self._ready.is_set():
            return
        before, self._services = self._services, services_of(member)
        for service in {**before, **self._services}:
            old, new = before.get(service), self._services.get(service)
            value = {"service": service, "node": self._name}
            if new is None:
                self._add("service.disappeared", service, value)
                continue
            if old is None:
                self._add("service.appeared", service, value)
                old = "passing"
            if new != old:
                self._add("service.health", service, {**value, "health": new, "before": old})

    def _breaker_moved(self, event: CircuitStateChanged) -> None:
        if (event.before, event.after) == ("closed", "open"):
            value = {
                "endpoint": event.endpoint,
                "node": self._name_of(event.node),
                "by": self._name,
            }
            self._add("breaker.opened", event.endpoint, value)

    # Cluster-wide events, which every member observes.

    def _members_changed(self) -> None:
        before = self._members
        self._members = {m.node_id: m for m in self._kernel.members.all() if not m.is_client}
        for node_id, member in self._members.items():
            old = before.get(node_id)
            if old is member:
                continue
            if node_id == self._kernel.node_id:
                self._services_changed(member)
            # A restarted node publishes its own events, so only compare member states that have the
            # same boot ID.
            elif old is not None and old.boot == member.boot:
                was_here, is_here = (
                    old.state <= MemberState.SUSPECT,
                    member.state <= MemberState.SUSPECT,
                )
                if was_here and not is_here:
                    kind = "left" if member.state is MemberState.LEFT else "died"
                    self._add_member_events(
                        member, kind, "disappeared", f"{node_id}.{member.incarnation}"
                    )
                elif is_here and not was_here:
                    self._add_member_events(
                        member, "joined", "appeared", f"{node_id}.{old.incarnation}"
                    )

    def _add_member_events(
        self, member: GossipMember, kind: str, kind_of_services: str, id: str
    ) -> None:
        """Queue the member and service events for a node that has left, died or rejoined."""
        self._add(f"member.{kind}", member.name, _member_fields(member), id)
        for service in services_of(member):
            value = {"service": service, "node": member.name}
            self._add(f"service.{kind_of_services}", service, value, f"{id}.{service}")

    def _config_changed(self, event: DocumentChanged) -> None:
        value = {
            "name": event.name,
            "namespace": event.namespace,
            "version": event.version,
            "author": event.author,
            "is_deleted": event.document is None,
        }
        self._add_from_log("config.changed", event.name, value, event.revision)

    def _ring_changed(self, event: RingEpochProposed) -> None:
        nodes = sorted(
            self._name_of(member.node_id) for member in self._kernel.ring.current()[0].members
        )
        value = {"number": event.number, "nodes": nodes}
        self._add_from_log("ring.changed", "", value, event.revision)

    def _lock_lost(self, event: LockLost) -> None:
        if event.token:  # A lock without a fencing token was requested but never acquired.
            value = {
                "name": event.name,
                "namespace": event.namespace,
                "node": event.node,
                "token": event.token,
            }
            self._add_from_log("lock.lost", event.name, value, event.token)

    def _add_from_log(self, topic: str, key: str, value: dict[str, Any], id: int) -> None:
        # During startup the node replays old Raft log entries, whose events were already published
        # by an earlier leader.
        if self._ready.is_set():
            self._add(topic, key, value, f"{id:x}")

    def _name_of(self, node: str) -> str:
        member = self._members.get(NodeId(node))
        return node if member is None else member.name


def _member_fields(member: GossipMember) -> dict[str, Any]:
    return {"node": member.name, "address": str(member.address)}
