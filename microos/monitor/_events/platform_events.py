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
services or circuit breakers changes state. A client has a member do that (`own_events.py`). All
other events are observed by every member but published only by the leader:

    event ─▶ each node's queue ─▶ on the leader: published
                               ─▶ on the others: discarded after a minute

A new leader therefore republishes the events from the last minute. This is harmless, because every
node assigns the same ID to a given event and the event log deduplicates events by ID.
"""

from collections import deque
from typing import Annotated, Any

import msgspec

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder
from microos._base.telemetry.span import INTERNAL
from microos._base.types import NodeId
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import health_of
from microos.config._messages import DocumentChanged
from microos.discovery._record import services_of
from microos.errors import LimitError, MicroosError, UnavailableError
from microos.event._log.state_machine import EventStateMachine
from microos.event._writer import EventWriter
from microos.gossip.members import GossipMember, MemberState
from microos.monitor._events.own_events import (
    BATCH_SIZE,
    QUEUE_MAX,
    QUEUE_TTL,
    REPORT,
    START_DELAY,
    OwnEvent,
    OwnEventObserver,
)
from microos.raft.diagnostics import BecameLeader
from microos.ring.diagnostics import RingEpochProposed
from microos.sync._messages import LockLost

BATCH_WINDOW = 0.1
"""Seconds to collect events before publishing them as a batch.

Without batching, every config change would require an additional write to the Raft log.
"""

RETRY_DELAY = 1.0
"""Seconds between attempts to publish an event, until it has been queued for too long."""

_decode_batch: Decoder[list[OwnEvent]] = Decoder(
    Annotated[list[OwnEvent], msgspec.Meta(max_length=BATCH_SIZE)]
)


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
    """Observes changes in the cluster and publishes them as events."""

    def __init__(self, kernel: Kernel, writer: EventWriter, log: EventStateMachine) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._writer = writer
        self._log = log
        self._queue: deque[_PlatformEvent] = deque()
        self._changed = ResettableEvent()
        self._members: dict[NodeId, GossipMember] = {}
        self._ready = OwnEventObserver(kernel, self._add_own).ready

    def register(self) -> None:
        """Follow the cluster's changes once the node runs, and accept the clients' events."""
        kernel = self._kernel
        kernel.members.on_change(self._members_changed)
        kernel.calls.serve(REPORT, self._publish_for_client)
        kernel.telemetry.subscribe(BecameLeader, self._became_leader)
        kernel.telemetry.subscribe(DocumentChanged, self._config_changed)
        kernel.telemetry.subscribe(RingEpochProposed, self._ring_changed)
        kernel.telemetry.subscribe(LockLost, self._lock_lost)
        kernel.tasks.on_start(self._run)

    # Publishing.

    def _add(self, topic: str, key: str, value: dict[str, Any], id: str) -> None:
        """Queue an event for the leader, with an ID that is identical on all nodes."""
        self._enqueue(_PlatformEvent(self._clock.now(), False, f"microos.{topic}", key, id, value))

    def _enqueue(self, event: _PlatformEvent) -> None:
        if len(self._queue) >= QUEUE_MAX:
            self._queue.popleft()
            self._kernel.runtime.counters["events.platform_lost"] += 1
        self._queue.append(event)
        self._changed.set()

    async def _run(self) -> None:
        await self._ready.wait()
        await self._clock.sleep(START_DELAY)
        while True:
            self._changed.clear()
            batch = self._take()
            if batch:
                try:
                    await self._publish(batch, self._kernel.name, QUEUE_TTL)
                except MicroosError as error:
                    self._requeue(batch, error)
                    await self._clock.sleep(RETRY_DELAY)
            else:
                await self._changed.wait()
            await self._clock.sleep(BATCH_WINDOW)

    def _requeue(self, batch: list[_PlatformEvent], error: MicroosError) -> None:
        """Put a batch that has failed back at the front of the queue."""
        # Even a rejection usually passes, as when the disks are nearly full for a moment, and the
        # IDs make a retry safe. A topic that has reached its quota may stay there for days, though,
        # and its events would keep failing the batches of all others.
        is_quota = isinstance(error, LimitError) and not self._log.is_paused
        full_topics = self._log.retention.quotas if is_quota else {}
        kept = [event for event in batch if event.topic not in full_topics]
        self._kernel.runtime.counters["events.platform_lost"] += len(batch) - len(kept)
        self._queue.extendleft(reversed(kept))

    async def _publish(self, batch: list[_PlatformEvent], origin: str, timeout: float) -> None:
        records = [
            self._writer.record(
                event.topic, event.value, event.key, event.id, {}, "", origin=origin
            )
            for event in batch
        ]
        topic = batch[0].topic
        with self._kernel.telemetry.recorder.span(INTERNAL, topic):
            await self._writer.append(topic, records, timeout)

    def _take(self) -> list[_PlatformEvent]:
        """Dequeue the next batch of events that this node is responsible for."""
        leads = self._kernel.log.leads()
        since = self._clock.now() - QUEUE_TTL
        while self._queue and self._queue[0].observed_at < since:
            dropped = self._queue.popleft()
            # A follower's copy of a cluster-wide event is only a spare, so it isn't a loss.
            lost = 1 if dropped.is_own or leads else 0
            self._kernel.runtime.counters["events.platform_lost"] += lost
        taken: list[_PlatformEvent] = []
        others: deque[_PlatformEvent] = deque()
        for event in self._queue:
            if (event.is_own or leads) and len(taken) < BATCH_SIZE:
                taken.append(event)
            else:
                others.append(event)
        # A follower keeps the leader's events, in case the leader fails before publishing them.
        self._queue = others
        return taken

    # Events that a node reports about itself.

    def _add_own(self, event: OwnEvent) -> None:
        me = next(m for m in self._kernel.members.all() if m.node_id == self._kernel.node_id)
        self._enqueue(self._describe(me, event))

    def _became_leader(self, event: BecameLeader) -> None:
        own_event = _PlatformEvent(
            observed_at=self._clock.now(),
            is_own=True,
            topic="microos.leader.changed",
            key="",
            id=f"{self._kernel.local.boot:x}.{event.term}",
            value={"node": self._kernel.name, "term": event.term},
        )
        self._enqueue(own_event)

    async def _publish_for_client(self, call: IncomingCall) -> bytes:
        client = self._members.get(call.caller)
        if client is None or not client.boot:
            raise UnavailableError("this member doesn't know the client yet; try again")
        batch = [self._describe(client, event) for event in _decode_batch(call.body)]
        if batch:
            await self._publish(batch, client.name, call.deadline - self._clock.now())
        return b""

    def _describe(self, member: GossipMember, event: OwnEvent) -> _PlatformEvent:
        key = event.subject
        value = {"service": event.subject, "node": member.name}
        if event.topic == "member.joined":
            key = member.name
            value = _member_fields(member)
        elif event.topic == "service.health":
            value |= {"health": event.health, "before": event.before}
        elif event.topic == "breaker.opened":
            value = {"endpoint": key, "node": self._name_of(event.callee), "by": member.name}
        id = f"{member.node_id}.{member.boot:x}.{event.number}"
        return _PlatformEvent(self._clock.now(), True, f"microos.{event.topic}", key, id, value)

    # Cluster-wide events, which every member observes.

    def _members_changed(self) -> None:
        before = self._members
        self._members = {m.node_id: m for m in self._kernel.members.all()}
        for node_id, member in self._members.items():
            old = before.get(node_id)
            # A restarted node publishes its own events, so only compare states of the same boot.
            if old is None or old.boot != member.boot or node_id == self._kernel.node_id:
                continue
            was_live = old.state <= MemberState.SUSPECT
            is_live = member.state <= MemberState.SUSPECT
            if was_live != is_live:
                self._liveness_changed(old, member)

    def _liveness_changed(self, old: GossipMember, member: GossipMember) -> None:
        if member.is_client and not health_of(member).has_events:
            return
        if member.state <= MemberState.SUSPECT:
            id = f"{member.node_id}.{old.incarnation}"
            self._add_member_events(member, "joined", "appeared", id)
        else:
            kind = "left" if member.state is MemberState.LEFT else "died"
            id = f"{member.node_id}.{member.incarnation}"
            self._add_member_events(member, kind, "disappeared", id)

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
