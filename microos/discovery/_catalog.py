"""Service discovery from the local member table, so lookups need no I/O and can't fail.

A node's services are part of its member record, so they disappear with the node and don't have to
be deregistered. This rules out the orphaned registrations that Consul users have reported
(consul#1188, #9577). Servers without a node come from the Raft log (`_registry.py`). Readers on any
thread share one immutable snapshot, which is replaced whenever either source changes.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain, filterfalse
from math import inf
from types import MappingProxyType
from typing import NamedTuple

import msgspec

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.codec import encode
from microos._base.types import Address
from microos._kernel.execution.watch import WatchRegistry
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import HealthAdvert, health_of
from microos._kernel.membership.ring_membership import advert_of
from microos._kernel.observability.statistics import QueueStatistics
from microos.discovery._instance import Instance, InstanceChange, changes_between
from microos.discovery._record import EndpointOptions, ServiceRecord, decode_record, is_internal
from microos.discovery._registration import Registration, RegistrationKey
from microos.discovery._self_preservation import SelfPreservation
from microos.errors import LimitError, RemoteProtocolError
from microos.gossip.members import GossipMember, MemberState

RECENT_DEATH_WINDOW = 60.0
"""Seconds after a node's death during which `count_recent` still counts its instances."""

STATES = ("alive", "suspect", "unreachable")
"""The possible instance states, in the order in which instances are sorted."""

_Snapshot = MappingProxyType[str, tuple[Instance, ...]]


class _Listing(NamedTuple):
    """An instance, and the announcement that it was built from."""

    instance: Instance
    record: ServiceRecord


class _MemberServices(NamedTuple):
    """A member's listings, and the membership record that they were built from."""

    member: GossipMember
    listings: tuple[_Listing, ...]


class _RecentCount(NamedTuple):
    """A result of `count_recent`, which holds until the first dead node that it counts expires."""

    instances: int
    valid_until: float


class ServiceCatalog:
    """The services that this node announces, and the instances that it knows of."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self.node_id = kernel.node_id
        self._clock = kernel.runtime.clock

        self.own: dict[str, ServiceRecord] = {}
        """The services that this node announces, by name."""
        self._imported: dict[str, tuple[ServiceRecord, ...]] = {}
        """The other clusters' services that this node announces, by peering."""
        self.declared: dict[str, list[Callable[[], None]]] = {}
        """The functions that withdraw this node's external services, by name."""
        self._services_by_member: dict[str, _MemberServices] = {}
        """The services of each listed member as of the last rebuild, by node ID."""
        self._decoded_records: dict[bytes, tuple[ServiceRecord, ...]] = {}
        """The services in each member record that was in use at the last rebuild, by its bytes."""
        self._announced: dict[str, list[_Listing]] = {}
        """The listings of all members, by service name."""
        self._registered: dict[str, dict[str, _Listing]] = {}
        """The listings of the registered instances, by service name and instance ID."""
        self.snapshot: _Snapshot = MappingProxyType({})
        """The instances of each service. It is replaced as a whole, so any thread may read it."""
        self.records: Mapping[str, tuple[ServiceRecord, ...]] = {}
        """The record behind each instance in `snapshot`, in the same order."""
        self._recent_counts: dict[str, _RecentCount] = {}
        """Caches each service's `count_recent` result until the next rebuild."""

        self.watches = WatchRegistry()
        """The application's watches, by service name."""
        self.history: deque[InstanceChange] = deque(maxlen=limits.INSTANCE_CHANGES_MAX)
        """Recent instance changes, oldest first."""
        self._presumed_crashes: dict[tuple[str, int], float] = {}
        """The time in `history` of each dead process's first crash, by node ID and boot ID."""
        self.self_preservation = SelfPreservation(kernel.settings.gossip)
        self._cancel_timer: Callable[[], None] = do_nothing
        """Cancels the timer that calls `_rebuild` when the next unreachable member expires."""
        self._callbacks: list[Callable[[str, tuple[Instance, ...]], None]] = []
        """The callbacks that were passed to `on_change`."""

        self._is_withheld = False
        """Whether `own` is kept from the cluster, because this node has no state to serve with."""

        kernel.members.on_change(self._rebuild)
        kernel.telemetry.add_queues(self._queues)

    def on_change(self, callback: Callable[[str, tuple[Instance, ...]], None]) -> None:
        """Call `callback` with the name and the previous instances of each service that changes."""
        self._callbacks.append(callback)

    def instances(self, service: str) -> tuple[Instance, ...]:
        return self.snapshot.get(service, ())

    def own_instances(self, service: str) -> tuple[Instance, ...]:
        """Return a service's instances in this cluster, without the imported ones."""
        return tuple([each for each in self.instances(service) if not each.cluster])

    def options(self, service: str) -> dict[str, Mapping[str, EndpointOptions]]:
        """Return the endpoint options of the instances that announce them, by node ID."""
        listings = zip(self.instances(service), self.records.get(service, ()), strict=True)
        return {
            each.node: record.options for each, record in listings if record.options is not None
        }

    def publish(self, own: dict[str, ServiceRecord]) -> None:
        """Replace the services that this node announces."""
        self._publish(own, self._imported)

    def has_imported(self, peering: str) -> bool:
        """Return whether this node announces any service for a peering."""
        return peering in self._imported

    def publish_imported(self, peering: str, records: tuple[ServiceRecord, ...]) -> None:
        """Replace the services that this node announces for a peering."""
        if records != self._imported.get(peering, ()):
            imported = {**self._imported, peering: records}
            self._publish(self.own, {name: each for name, each in imported.items() if each})

    def _publish(
        self, own: dict[str, ServiceRecord], imported: dict[str, tuple[ServiceRecord, ...]]
    ) -> None:
        records = [*[own[name] for name in sorted(own)], *chain(*imported.values())]
        data = encode(records)
        if len(data) > limits.RECORD_MAX or len(records) > limits.SERVICES_PER_NODE:
            raise LimitError(
                f"this node's {len(records)} service announcements ({len(data)} bytes) exceed the "
                f"limit of {limits.SERVICES_PER_NODE} or {limits.RECORD_MAX} bytes; announce fewer "
                "services or simplify their schemas"
            )
        self.own = own
        self._imported = imported
        if self._is_withheld:
            return
        is_serving = any(each.endpoints or each.name.startswith("db.") for each in records)
        self._kernel.members.announce(data, is_serving=is_serving)

    async def withhold_without_state(self) -> None:
        """Withdraw this node's services if the replicated state or a config source is late.

        A joining node announces them before it has that state, so that its peers know them when
        `open` returns. `ServiceHost` makes their calls wait meanwhile, which must not last long.
        """
        readiness = self._kernel.readiness
        await readiness.state_due.wait()
        if readiness.has_config.is_set():
            return
        own = self.own
        self.publish({name: record for name, record in own.items() if is_internal(name)})
        self.own = own  # `publish` has replaced it, but we must announce all of it later.
        self._is_withheld = True
        readiness.on_config(self._stop_withholding)

    def _stop_withholding(self) -> None:
        self._is_withheld = False
        if self._kernel.members.health.phase != "draining":
            self.publish(self.own)

    def update_registered(self, changes: Mapping[RegistrationKey, Registration | None]) -> None:
        """List these registrations, and remove the instances whose value is None."""
        for (service, instance_id), registration in changes.items():
            listings = self._registered.setdefault(service, {})
            if registration is not None:
                listings[instance_id] = _registered_listing(registration)
            else:
                del listings[instance_id]
            if not listings:
                del self._registered[service]
        old_snapshot = self.snapshot
        self._replace_snapshot({service for service, _ in changes})
        self._report_changes(old_snapshot, self._services_by_member, self._kernel.members.all())

    def servers(self) -> Iterator[Instance]:
        """Yield the instances that were announced with a port or a URL of their own."""
        for name in filterfalse(is_internal, self.snapshot):
            for instance, record in zip(self.snapshot[name], self.records[name], strict=True):
                if record.port or "url" in record.labels:
                    yield instance

    def count_recent(self, service: str) -> int:
        """Count a service's instances, including those whose nodes died in the last minute."""
        now = self._clock.now()
        cached = self._recent_counts.get(service)
        if cached is not None and now < cached.valid_until:
            return cached.instances
        fresh = self._count_instances(service, now)
        self._recent_counts[service] = fresh
        return fresh.instances

    def _count_instances(self, service: str, now: float) -> _RecentCount:
        members = self._kernel.members.all()
        in_use = _names_and_addresses_in_use(members)
        live_count = 0
        expiries = []  # For each dead instance that counts, the time at which it no longer will.
        for member in members:
            is_replaced = member.name in in_use or member.address in in_use
            if _is_live(member):
                if self._announces(member, service):
                    live_count += 1
            elif member.state is MemberState.DEAD and not is_replaced:
                # A node declared dead may merely be partitioned, so keep counting it unless a live
                # node has taken over its name or address.
                expires_at = member.since + RECENT_DEATH_WINDOW
                if self._announces(member, service) and now < expires_at:
                    expiries.append(expires_at)
        return _RecentCount(live_count + len(expiries), valid_until=min(expiries, default=inf))

    def _announces(self, member: GossipMember, service: str) -> bool:
        records = self._decode_services(member, records_in_use={})
        return any(record.name == service and not record.imported for record in records)

    def _rebuild(self) -> None:
        """Rebuild the service catalog, and notify the watchers of any services that changed."""
        members = self._kernel.members.all()
        self._recent_counts.clear()

        # If this node may be the partitioned one, some dead members stay listed for a while.
        retained_until = self.self_preservation.update(members, self._clock.now())
        self._schedule_rebuild(retained_until.values())

        old_services = self._services_by_member
        old_snapshot = self.snapshot
        listed_members = [
            member for member in members if _is_live(member) or member.node_id in retained_until
        ]
        self._update_services(listed_members)
        old_announced = self._announced
        self._announced = self._listings_by_service()
        names = [*old_announced, *self._announced]
        changed = {name for name in names if old_announced.get(name) != self._announced.get(name)}
        self._replace_snapshot(changed)
        self._report_changes(old_snapshot, old_services, members)
        self._retract_crashes(members)

    def _schedule_rebuild(self, expiries: Collection[float]) -> None:
        """Rebuild when the first retention ends, because the member table won't change then."""
        self._cancel_timer()
        if expiries:
            self._cancel_timer = self._clock.call_at(min(expiries), self._rebuild)

    def _update_services(self, members: Sequence[GossipMember]) -> None:
        """Replace `_services_by_member` with the services of these members."""
        services_by_member: dict[str, _MemberServices] = {}
        records_in_use: dict[bytes, tuple[ServiceRecord, ...]] = {}
        for member in members:
            # Do this for unchanged members too, so that their records stay in the cache.
            records = self._decode_services(member, records_in_use)
            services = self._services_by_member.get(member.node_id)
            # A `GossipMember` is only replaced when it changes, so an identity check is sufficient.
            if services is None or services.member is not member:
                health = health_of(member)
                listings = (_Listing(_instance(member, each, health), each) for each in records)
                services = _MemberServices(member, tuple(listings))
            services_by_member[member.node_id] = services
        self._services_by_member = services_by_member
        self._decoded_records = records_in_use

    def _listings_by_service(self) -> dict[str, list[_Listing]]:
        """Return the listings of all members, by service name."""
        by_service: dict[str, list[_Listing]] = {}
        for services in self._services_by_member.values():
            for listing in services.listings:
                by_service.setdefault(listing.record.name, []).append(listing)
        return by_service

    def _replace_snapshot(self, changed: Collection[str]) -> None:
        """Replace `snapshot` and `records`, rebuilding only the services that may have changed."""
        snapshot: dict[str, tuple[Instance, ...]] = {}
        records: dict[str, tuple[ServiceRecord, ...]] = {}
        for name in sorted({*self._announced, *self._registered}):
            if name not in changed:
                snapshot[name] = self.snapshot[name]
                records[name] = self.records[name]
                continue
            listings = [*self._announced.get(name, ()), *self._registered.get(name, {}).values()]
            listings.sort(key=_listing_order)
            instances = tuple([listing.instance for listing in listings])
            # Reuse the old object if nothing changed, because readers compare by identity.
            is_unchanged = self.snapshot.get(name) == instances
            snapshot[name] = self.snapshot[name] if is_unchanged else instances
            records[name] = tuple([listing.record for listing in listings])

        # Other threads read these without a lock, so they are assigned only when complete, and are
        # never modified afterwards.
        self.snapshot = MappingProxyType(snapshot)
        self.records = records

    def _report_changes(
        self,
        old_snapshot: _Snapshot,
        old_services: Mapping[str, _MemberServices],
        members: Sequence[GossipMember],
    ) -> None:
        """Add each change since `old_snapshot` to the history, and notify those who follow it."""
        new_snapshot = self.snapshot
        time = self._clock.wall()
        for name in {**old_snapshot, **new_snapshot}:
            old = old_snapshot.get(name, ())
            new = new_snapshot.get(name, ())
            if old is new:
                continue
            for change in changes_between(old, new, time):
                crashed = change.after is None and _has_crashed(change, old_services, members)
                self.history.append(msgspec.structs.replace(change, crashed=crashed))
                if crashed and change.before is not None:
                    process = old_services[change.before.node].member
                    # Self-preservation can list a dead instance again, and remove it again.
                    self._presumed_crashes.setdefault((process.node_id, process.boot), time)
            self.watches.notify(name)
            for callback in self._callbacks:
                callback(name, old)

    def _retract_crashes(self, members: Sequence[GossipMember]) -> None:
        """Correct the history of the processes that were declared dead, but have returned.

        Otherwise, a starved or partitioned service would seem to be in a crash loop.
        """
        crashed_at = self._presumed_crashes
        if not crashed_at:
            return
        # Keep only those that are still dead. One that announced its own failure really did crash.
        self._presumed_crashes = {}
        for member in members:
            process = (member.node_id, member.boot)
            if process not in crashed_at or health_of(member).has_failed:
                continue
            if member.state is MemberState.DEAD:
                self._presumed_crashes[process] = crashed_at[process]
                continue
            for index, change in enumerate(list(self.history)):
                if change.name == member.name and change.time >= crashed_at[process]:
                    self.history[index] = msgspec.structs.replace(change, crashed=False)

    def _decode_services(
        self, member: GossipMember, records_in_use: dict[bytes, tuple[ServiceRecord, ...]]
    ) -> tuple[ServiceRecord, ...]:
        """Return a member's services, and add them to `records_in_use`.

        The instances of a service usually announce identical records, so each distinct record is
        decoded only once.
        """
        data = member.record
        if not data:
            return ()
        if data in records_in_use:
            return records_in_use[data]
        services = self._decoded_records.get(data)
        if services is None:
            try:
                services = decode_record(data)
            except RemoteProtocolError:
                self._kernel.runtime.counters["discovery.malformed_record"] += 1
                services = ()
        records_in_use[data] = services
        return services

    def _queues(self) -> tuple[QueueStatistics, ...]:
        waiting = self.watches.waiting
        bound = len(self.watches) * limits.WATCH_QUEUE
        return (QueueStatistics("discovery.watches", waiting, bound, "latest", 0),)


def _is_live(member: GossipMember) -> bool:
    """Return whether a member is alive or suspect."""
    return member.state <= MemberState.SUSPECT


def _names_and_addresses_in_use(members: Sequence[GossipMember]) -> set[str | Address]:
    live = [member for member in members if _is_live(member)]
    names = {member.name for member in live}
    addresses = {member.address for member in live if not member.is_leaf}
    return names | addresses


def _listing_order(listing: _Listing) -> tuple[int, str]:
    return STATES.index(listing.instance.state), listing.instance.node


def _instance(member: GossipMember, service: ServiceRecord, health: HealthAdvert) -> Instance:
    is_dead = member.state is MemberState.DEAD
    port = service.port or member.address.port
    instance = Instance(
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
    imported = service.imported
    if imported is None:
        return instance
    return msgspec.structs.replace(
        instance,
        # The member may run the same service itself, or import it from several clusters.
        node=f"{member.node_id}/{imported.cluster}",
        name=f"{imported.cluster}@{member.name}",
        health="critical" if is_dead else imported.health,
        cluster=imported.cluster,
        latency=imported.latency,
    )


def _registered_listing(registration: Registration) -> _Listing:
    service = registration.service
    url = registration.listed_url
    address = registration.address
    labels = {**registration.labels, "url": url}
    instance = Instance(
        service=service,
        version=registration.version,
        node=registration.node,
        name=registration.id,
        address=str(Address(registration.verified_ip or address.host, address.port)),
        labels=MappingProxyType(labels),
        endpoints=(),
        state="alive",
        health="passing" if registration.state == "passing" else "critical",
        zone=labels.get("zone", ""),
    )
    return _Listing(instance, ServiceRecord(service, registration.version, labels=labels))


def _has_crashed(
    removal: InstanceChange,
    old_services: Mapping[str, _MemberServices],
    members: Sequence[GossipMember],
) -> bool:
    """Return whether an instance's process died, was replaced, or exited with an exception."""
    assert removal.before is not None
    if removal.before.is_registered or removal.before.cluster:
        return False
    old = old_services[removal.before.node].member
    new = next((member for member in members if member.node_id == old.node_id), None)
    if health_of(old).has_failed:
        return True
    if new is None:
        return False
    if health_of(new).has_failed:
        return True
    was_stopping = new.state is MemberState.LEFT or health_of(old).phase == "draining"
    if was_stopping:
        return False
    return new.state is MemberState.DEAD or new.boot != old.boot
