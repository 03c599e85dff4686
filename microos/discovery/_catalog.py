"""Service discovery from the local member table, so lookups need no I/O and can't fail.

A node's services are part of its member record, so they disappear with the node and don't have to
be deregistered. This rules out the orphaned registrations that Consul users have reported
(consul#1188, #9577). Readers on any thread share one immutable snapshot, which is replaced whenever
membership changes.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import filterfalse
from math import inf
from types import MappingProxyType

import msgspec

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.codec import encode
from microos._base.types import Address
from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import HealthAdvert, health_of
from microos._cluster.membership.ring_membership import advert_of
from microos._cluster.statistics import QueueStatistics
from microos._execution.watch import WatchRegistry
from microos._security.access import AccessDenied
from microos.discovery._instance import Instance, InstanceChange, changes_between
from microos.discovery._record import ServiceRecord, decode_record, is_internal
from microos.discovery._self_preservation import SelfPreservation
from microos.errors import LimitError, RemoteProtocolError
from microos.gossip.members import GossipMember, MemberState

RECENT_DEATH_WINDOW = 60.0
"""Seconds after a node's death during which `count_recent` still counts its instances."""

STATES = ("alive", "suspect", "unreachable")
"""The possible instance states, in the order in which instances are sorted."""

_Snapshot = MappingProxyType[str, tuple[Instance, ...]]


class ServiceCatalog:
    """The services that this node announces, and the instances that it knows of."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self.own: dict[str, ServiceRecord] = {}
        """The services that this node announces, by name."""
        self._services_by_member: dict[
            str, tuple[GossipMember, tuple[tuple[Instance, ServiceRecord], ...]]
        ] = {}
        """The last seen membership record and the decoded services of each member, by node ID."""
        self._records: dict[bytes, tuple[ServiceRecord, ...]] = {}
        self.snapshot: _Snapshot = MappingProxyType({})
        """The instances of each service. It is replaced as a whole, so any thread may read it."""
        self.listed: Mapping[str, tuple[ServiceRecord, ...]] = {}
        """The record behind each instance in `snapshot`, in the same order."""
        self._recent: dict[str, tuple[int, float]] = {}
        """Caches each service's `count_recent` result, with its expiry time."""
        self.watches = WatchRegistry()
        self.history: deque[InstanceChange] = deque(maxlen=limits.INSTANCE_CHANGES_MAX)
        """Recent instance changes, oldest first."""
        self.self_preservation = SelfPreservation(kernel.settings.gossip)
        self._stop_timer: Callable[[], None] = do_nothing
        """Cancels the timer that calls `_rebuild` when the next unreachable member expires."""
        self._followers: list[Callable[[str, tuple[Instance, ...]], None]] = []
        kernel.members.on_change(self._rebuild)
        kernel.telemetry.add_queues(self._queues)

    def on_change(self, callback: Callable[[str, tuple[Instance, ...]], None]) -> None:
        """Call `callback` with the name and the previous instances of each service that changes."""
        self._followers.append(callback)

    def instances(self, service: str) -> tuple[Instance, ...]:
        return self.snapshot.get(service, ())

    def publish(self, own: dict[str, ServiceRecord]) -> None:
        """Replace the services that this node announces."""
        data = encode(tuple(own[name] for name in sorted(own)))
        if len(data) > limits.RECORD_MAX:
            raise LimitError(
                f"this node's service announcements ({len(data)} bytes) exceed the limit of "
                f"{limits.RECORD_MAX} bytes; announce fewer services or simplify their schemas"
            )
        self.own = own
        is_serving = any(own[name].endpoints or name.startswith("db.") for name in own)
        self._kernel.members.announce(data, is_serving=is_serving)

    def servers(self) -> Iterator[Instance]:
        """Yield the instances that were announced with a port or a URL of their own."""
        for name in filterfalse(is_internal, self.snapshot):
            for instance, record in zip(self.snapshot[name], self.listed[name], strict=True):
                if record.port or "url" in record.labels:
                    yield instance

    def count_recent(self, service: str) -> int:
        """Count a service's instances, including those whose nodes died in the last minute."""
        now = self._clock.now()
        count, expiry = self._recent.get(service, (0, -inf))
        if now < expiry:
            return count
        members = self._kernel.members.all()
        # A node declared dead may merely be partitioned, so keep counting it unless a live node has
        # taken over its name or address.
        live = [member for member in members if member.state <= MemberState.SUSPECT]
        taken = {m.name for m in live} | {m.address for m in live if not m.is_leaf}
        expiries = [
            inf if member.state <= MemberState.SUSPECT else member.since + RECENT_DEATH_WINDOW
            for member in members
            if member.state <= MemberState.SUSPECT
            or (
                member.state is MemberState.DEAD and taken.isdisjoint((member.name, member.address))
            )
            if any(record.name == service for record in self._decode_services(member, {}))
        ]
        expiries = [expiry for expiry in expiries if now < expiry]
        self._recent[service] = len(expiries), min(expiries, default=inf)
        return len(expiries)

    def _rebuild(self) -> None:
        """Rebuild the service catalog, and notify the watchers of any services that changed."""
        listed: dict[str, list[tuple[Instance, ServiceRecord]]] = {}
        records: dict[bytes, tuple[ServiceRecord, ...]] = {}
        members = self._kernel.members.all()
        self._recent.clear()
        retained = self.self_preservation.update(members, self._clock.now())
        self._stop_timer()
        if retained:
            self._stop_timer = self._clock.call_at(min(retained.values()), self._rebuild)
        known, self._services_by_member = self._services_by_member, {}
        for member in members:
            if (
                member.state in (MemberState.ALIVE, MemberState.SUSPECT)
                or member.node_id in retained
            ):
                services = self._decode_services(member, records)
                # A `GossipMember` is only replaced when it changes, so an identity check is
                # sufficient.
                last_seen, entries = known.get(member.node_id, (None, ()))
                if last_seen is not member:
                    health = health_of(member)
                    entries = tuple((_instance(member, each, health), each) for each in services)
                self._services_by_member[member.node_id] = member, entries
                for pair in entries:
                    if self._may_announce(member, pair[1].name):
                        listed.setdefault(pair[1].name, []).append(pair)
        self._records = records
        before = self.snapshot
        for pairs in listed.values():
            pairs.sort(key=lambda pair: (STATES.index(pair[0].state), pair[0].node))
        snapshot: dict[str, tuple[Instance, ...]] = {}
        for name in sorted(listed):
            instances = tuple(instance for instance, _ in listed[name])
            # Reuse the old object if nothing changed, because readers compare by identity.
            snapshot[name] = before[name] if before.get(name) == instances else instances
        self.snapshot = MappingProxyType(snapshot)
        self.listed = {name: tuple(record for _, record in listed[name]) for name in listed}
        time = self._clock.wall()
        for name in {**before, **snapshot}:
            old, new = before.get(name, ()), snapshot.get(name, ())
            if old is not new:
                for change in changes_between(old, new, time):
                    crashed = change.after is None and _has_crashed(change, known, members)
                    self.history.append(msgspec.structs.replace(change, crashed=crashed))
                self.watches.notify(name)
                for callback in self._followers:
                    callback(name, old)

    def _may_announce(self, member: GossipMember, service: str) -> bool:
        if is_internal(service) or self._kernel.members.may_announce(member.node_id, service):
            return True
        if self._kernel.local.is_untrusted:
            return False  # It may not know the machine yet, and members report real violations.
        self._kernel.runtime.counters["admission.service"] += 1
        resource, reason = (
            f"cluster.announce/{service}",
            "the join token does not authorize this service",
        )
        self._kernel.denials.report(AccessDenied(resource, "", member.name, reason, True))
        return False

    def _decode_services(
        self, member: GossipMember, records: dict[bytes, tuple[ServiceRecord, ...]]
    ) -> tuple[ServiceRecord, ...]:
        """Return a member's services. Each distinct record is decoded only once."""
        data = member.record
        if not data:
            return ()
        if data not in records:
            known = self._records.get(data)
            if known is None:
                try:
                    known = decode_record(data)
                except RemoteProtocolError:
                    self._kernel.runtime.counters["discovery.malformed_record"] += 1
                    known = ()
            records[data] = known
        return records[data]

    def _queues(self) -> tuple[QueueStatistics, ...]:
        waiting, bound = self.watches.waiting, len(self.watches) * limits.WATCH_QUEUE
        return (QueueStatistics("discovery.watches", waiting, bound, "latest", 0),)


def _instance(member: GossipMember, service: ServiceRecord, health: HealthAdvert) -> Instance:
    is_dead = member.state is MemberState.DEAD
    port = service.port or member.address.port
    return Instance(
        service=service.name,
        version=service.version,
        node=member.node_id,
        name=member.name,
        address=str(Address(service.host or member.address.host, port)),
        labels=MappingProxyType(service.labels),
        endpoints=service.endpoints,
        subscriptions=service.subscriptions,
        state="unreachable" if is_dead else member.state.name.lower(),
        health="critical" if is_dead else health.for_service(service.name),
        zone=advert_of(member).zone,
    )


def _has_crashed(
    removal: InstanceChange,
    earlier: Mapping[str, tuple[GossipMember, object]],
    members: Sequence[GossipMember],
) -> bool:
    """Return whether an instance's process died, was replaced, or exited with an exception."""
    assert removal.before is not None
    was, _ = earlier[removal.before.node]
    now = next((member for member in members if member.node_id == was.node_id), None)
    if any(health_of(each).has_failed for each in (was, now or was)):
        return True
    if now is None or now.state is MemberState.LEFT or health_of(was).phase == "draining":
        return False
    return now.state is MemberState.DEAD or now.boot != was.boot
