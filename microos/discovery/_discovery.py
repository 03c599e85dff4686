"""Service discovery from the local member table, so lookups need no I/O and can't fail.

A node's services are part of its member record, so they disappear with the node and don't have to
be deregistered. This rules out the orphaned registrations that Consul users have reported
(consul#1188, #9577). Readers on any thread share one immutable snapshot, which is replaced whenever
membership changes.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice
from math import inf
from types import MappingProxyType
from typing import Any, Literal

import msgspec

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.clock import Clock
from microos._base.codec import DECODE_ERRORS, ENCODE_ERRORS, encode
from microos._base.types import Address
from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import Health, HealthAdvert, health_of
from microos._cluster.membership.ring_membership import advert_of
from microos._cluster.statistics import QueueStatistics
from microos._execution.handle import Handle, any_thread
from microos._execution.iterator import ClosableIterator, Release
from microos._execution.watch import Watch, WatchRegistry
from microos._security.access import AccessDenied
from microos.discovery._record import ServiceRecord, Subscription, decode_record, is_internal
from microos.discovery._self_preservation import SelfPreservation
from microos.errors import LimitError, RemoteProtocolError
from microos.gossip.members import GossipMember, MemberState, listed_members

RECENT_DEATH_WINDOW = 60.0
"""Seconds after a node's death during which `_count_recent` still counts its instances."""

HISTORY_RETENTION = 3600.0
"""Seconds for which `Discovery.history` retains a change."""

STATES = ("alive", "suspect", "unreachable")
"""The possible instance states, in the order in which instances are sorted."""


class Instance(msgspec.Struct, frozen=True):
    """One running instance of a service, as returned by `Discovery.instances`.

    Example:
        >>> stock = microos.Service("stock", version="1.2", labels={"tier": "gold"})
        >>> (instance,) = node.discovery.instances("stock")
        >>> instance.version, instance.labels["tier"], instance.state
        ('1.2', 'gold', 'alive')
    """

    service: str
    """The service name."""
    version: str
    """The version that the instance announces."""
    node: str
    """The ID of the node that runs the instance."""
    name: str
    """The name of the node that runs the instance."""
    address: str
    """The address that the instance listens on, as `HOST:PORT`."""
    labels: Mapping[str, str]
    """The instance's labels, as a read-only mapping."""
    endpoints: tuple[str, ...]
    """The function names of the instance's RPC endpoints, excluding internal endpoints."""
    state: str
    """The instance's state: `alive`, `suspect` or `unreachable`. Suspect and unreachable instances
    are called only as a last resort. `unreachable` means that this node has lost contact with both
    the instance and most other members (see `Discovery.is_stale`).
    """
    subscriptions: tuple[Subscription, ...] = ()
    """The instance's subscriptions to transient (non-durable) messages."""
    health: Health = "passing"
    """The worst status among the instance's health checks, or `critical` if it is unreachable."""
    zone: str = ""
    """The zone of the instance's node, from its `ring.zone` setting."""

    @property
    def url(self) -> str:
        """The base URL of an HTTP service: its `url` label if set, or else `http://HOST:PORT`."""
        return self.labels.get("url") or f"http://{self.address}"

    @property
    def reachable(self) -> bool:
        """Whether the instance's state is `alive` or `suspect`, as opposed to `unreachable`."""
        return self.state != "unreachable"


class InstanceChange(msgspec.Struct, frozen=True):
    """A record that a service instance was created, changed or removed.

    Example:
        >>> node.discovery.announce("billing", version="1.0", port=8080)
        >>> node.discovery.announce("billing", version="1.1", port=8080)
        >>> change = node.discovery.history("billing")[0]
        >>> change.kind, change.before.version, change.after.version
        ('changed', '1.0', '1.1')
    """

    kind: Literal["created", "changed", "removed"]
    """Whether the instance was created, changed or removed."""
    service: str
    """The service name."""
    name: str
    """The name of the instance's node."""
    time: float
    """The Unix time at which this node learned of the change."""
    before: Instance | None
    """The instance before the change, or None if it was created."""
    after: Instance | None
    """The instance after the change, or None if it was removed."""
    initial: bool = False
    """Whether the instance already existed when the subscription started."""
    crashed: bool = False
    """Whether the instance was removed because its process died, or because an exception escaped
    from its `open` block. Only `history` reports this.
    """


class Heartbeat(msgspec.Struct, frozen=True):
    """The last time that this node heard from another, as returned by `Discovery.heartbeats`.

    Example:
        >>> async with microos.aio.open(seeds=[node.address]) as worker:
        ...     await worker.wait_ready()
        ...     (heartbeat,) = worker.discovery.heartbeats(node.name)
        >>> heartbeat.state
        'alive'
    """

    node: str
    """The other node's ID."""
    name: str
    """The other node's name."""
    state: str
    """The other node's membership state: `alive`, `suspect`, `dead` or `left`."""
    time: float
    """The Unix time of the last gossip message from the other node. If no message has been received
    yet, this is the time at which the other node was discovered.
    """


class InstanceChanges(ClosableIterator[InstanceChange]):
    """An async iterator over the changes to one service's instances.

    Don't instantiate this class; use `Discovery.subscribe`. Instead of queueing changes, the
    iterator compares the current instances with those it last reported, so a slow reader receives
    coalesced changes. Cancelling a read doesn't lose a change.

    Example:
        >>> async with node.discovery.subscribe("billing") as changes:
        ...     node.discovery.announce("billing", port=8080)
        ...     change = await anext(changes)
        >>> change.kind, change.service
        ('created', 'billing')
    """

    def __init__(self, watch: Watch[tuple[Instance, ...]], clock: Clock) -> None:
        self._watch = watch
        self._clock = clock
        self._known: tuple[Instance, ...] = ()
        """The instances as of the last change in `_pending`."""
        self._pending: deque[InstanceChange] = deque()

    async def _acquire(self) -> Release:
        await self._watch._start()
        # Don't leave this to the first read, which would report later instances as initial ones.
        self._known = self._watch._current()
        self._pending.extend(changes_between((), self._known, self._clock.wall(), initial=True))
        return self._watch._close

    async def _receive(self) -> InstanceChange:
        while not self._pending:
            instances = await self._watch._next()
            self._pending.extend(changes_between(self._known, instances, self._clock.wall()))
            self._known = instances
        return self._pending.popleft()


def changes_between(
    before: Sequence[Instance], after: Sequence[Instance], time: float, *, initial: bool = False
) -> Iterator[InstanceChange]:
    """Yield the changes that turn `before` into `after`."""
    old = {instance.node: instance for instance in before}
    new = {instance.node: instance for instance in after}
    for node, i in old.items():
        if node not in new:
            yield InstanceChange("removed", i.service, i.name, time, i, None)
    for node, i in new.items():
        if node not in old:
            yield InstanceChange("created", i.service, i.name, time, None, i, initial)
        elif old[node] != i:
            yield InstanceChange("changed", i.service, i.name, time, old[node], i)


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


_Snapshot = MappingProxyType[str, tuple[Instance, ...]]
_decode_schema = msgspec.json.Decoder(dict[str, Any])


class Discovery(Handle):
    """Service discovery and registration, available as `node.discovery`.

    Don't instantiate this class. Lookups read a local catalog that gossip keeps up to date, so they
    require neither I/O nor a quorum. However, the catalog may briefly lag behind changes made on
    other nodes.

    Example:
        >>> stock = microos.Service("stock", version="1.2")
        >>> node.discovery.services()
        ('stock',)
        >>> [instance.version for instance in node.discovery.instances("stock")]
        ['1.2']
    """

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._own: dict[str, ServiceRecord] = {}
        self._services_by_member: dict[
            str, tuple[GossipMember, tuple[tuple[Instance, ServiceRecord], ...]]
        ] = {}
        """The last seen membership record and the decoded services of each member, by node ID."""
        self._records: dict[bytes, tuple[ServiceRecord, ...]] = {}
        self._snapshot: _Snapshot = MappingProxyType({})
        self._listed: Mapping[str, tuple[ServiceRecord, ...]] = {}
        self._recent: dict[str, tuple[int, float]] = {}
        """Caches each service's `_count_recent` result, with its expiry time."""
        self._watches = WatchRegistry()
        self._history: deque[InstanceChange] = deque(maxlen=limits.INSTANCE_CHANGES_MAX)
        """Recent instance changes, oldest first."""
        self._self_preservation = SelfPreservation(kernel.settings.gossip)
        self._stop_timer: Callable[[], None] = do_nothing
        """Cancels the timer that calls `_rebuild` when the next unreachable member expires."""
        self._on_change: Callable[[str, tuple[Instance, ...]], None] = do_nothing
        """Called with the name and the previous instances of each service that has changed."""
        kernel.members.on_change(self._rebuild)
        kernel.telemetry.add_queues(self._queues)

    # Local services.

    def announce(
        self,
        service: str,
        *,
        version: str = "",
        host: str = "",
        port: int = 0,
        labels: dict[str, str] | None = None,
        endpoints: tuple[str, ...] = (),
        schemas: dict[str, bytes] | None = None,
        subscriptions: tuple[Subscription, ...] = (),
    ) -> None:
        """Register a service on this node, replacing any earlier announcement of the same name.

        The services that you pass to `open` are announced automatically. Use this method to
        register other servers, such as your application's HTTP port. The announcement lasts until
        you withdraw it or the node stops.

        Args:
            service: The service name, 1 to 128 characters long.
            version: The version to announce. Defaults to an empty string. Calls are balanced across
                all versions, unless the caller requests a specific version or a traffic split
                applies.
            host: The host that the service listens on. Defaults to the node's host.
            port: The port that the service listens on. Defaults to 0, which means the node's port.
            labels: Optional string key-value pairs, which appear in `Instance.labels`.
            endpoints: The names of the service's RPC endpoints, if any.
            schemas: Optional encoded JSON Schemas, keyed by endpoint name.
            subscriptions: The service's message subscriptions, if any.

        Raises:
            LimitError: If the name, a schema or the node's whole record is too large, or there are
                too many endpoints or services.
            UnauthorizedError: If this node's join token doesn't allow the service.
            TypeError: If `version`, `port` or `labels` has the wrong type.
            ValueError: If the port is out of range, or this node already serves RPC endpoints under
                that name.

        Example:
            >>> node.discovery.announce("billing", port=8080)
            >>> node.discovery.instances("billing")[0].url
            'http://127.0.0.1:8080'
        """
        if not 0 < len(service) <= limits.SERVICE_NAME_LENGTH:
            raise LimitError(
                f"service name must be 1 to {limits.SERVICE_NAME_LENGTH} characters long, got "
                f"{len(service)}"
            )
        if not is_internal(service):
            self._kernel.members.require_allowed(service)
        if max(len(endpoints), len(schemas or ())) > limits.ENDPOINTS_PER_SERVICE:
            raise LimitError(
                f"service {service!r} defines too many endpoints "
                f"({max(len(endpoints), len(schemas or ()))}, maximum "
                f"{limits.ENDPOINTS_PER_SERVICE}); split it into smaller services",
                reason="count",
            )
        for name, schema in (schemas or {}).items():
            if len(schema) > limits.SCHEMA_MAX:
                raise LimitError(
                    f"the schema for {service}.{name} ({len(schema)} bytes) exceeds the limit of "
                    f"{limits.SCHEMA_MAX} bytes; simplify the endpoint's types"
                )
        if isinstance(port, int) and not 0 <= port <= 65_535:
            raise ValueError(f"service {service!r}: port must be between 0 and 65535, got {port}")
        if not endpoints and service in self._own and self._own[service].endpoints:
            raise ValueError(
                f"this node already serves {service!r}, and a second announcement would shadow "
                "the existing endpoints; announce the port under a different name, such as "
                f"{service + '-http'!r}"
            )
        record = ServiceRecord(
            service, version, port, labels or {}, endpoints, schemas or {}, subscriptions, host
        )
        try:
            # Verify that the service record can be decoded, because a malformed record would hide
            # all of this node's services from its peers.
            decode_record(encode((record,)))
        except (*ENCODE_ERRORS, RemoteProtocolError) as error:
            raise TypeError(
                f"service {service!r}: version must be a string, port an integer and labels a "
                f"mapping of strings: {error.__cause__ or error}"
            ) from error
        own = {**self._own, service: record}
        if len(own) > limits.SERVICES_PER_NODE:
            raise LimitError(
                f"cannot announce {service!r}: this node has reached the limit of "
                f"{limits.SERVICES_PER_NODE} services; withdraw an unused service first",
                reason="count",
            )
        self._publish(own)
        recorder = self._kernel.telemetry.recorder
        if port and not host and not recorder.service:  # The application's own HTTP server.
            recorder.service = service

    def withdraw(self, service: str) -> None:
        """Deregister one of this node's services. Unknown service names are ignored.

        Args:
            service: The service name.
        """
        if service in self._own:
            self._publish({name: own for name, own in self._own.items() if name != service})

    def _publish(self, own: dict[str, ServiceRecord]) -> None:
        data = encode(tuple(own[name] for name in sorted(own)))
        if len(data) > limits.RECORD_MAX:
            raise LimitError(
                f"this node's service announcements ({len(data)} bytes) exceed the limit of "
                f"{limits.RECORD_MAX} bytes; announce fewer services or simplify their schemas"
            )
        self._own = own
        is_serving = any(own[name].endpoints or name.startswith("db.") for name in own)
        self._kernel.members.announce(data, is_serving=is_serving)

    # Cluster-wide service catalog.

    @any_thread
    def instances(self, service: str) -> tuple[Instance, ...]:
        """Return the known instances of a service, with the live ones first. Thread-safe.

        Args:
            service: The service name. If the service is unknown, the result is an empty tuple.
        """
        return self._snapshot.get(service, ())

    @any_thread
    def services(self) -> tuple[str, ...]:
        """Return the sorted names of all known services, except internal ones. Thread-safe."""
        return tuple(name for name in self._snapshot if not is_internal(name))

    @any_thread
    def all_instances(self) -> Iterator[Instance]:
        """Return an iterator over the known instances of all services. Thread-safe."""
        return chain.from_iterable(self._snapshot.values())

    @any_thread
    def endpoints(
        self,
        service: str,
        version: str | None = None,
        *,
        limit: int | None = None,
        offset: int = 0,
    ) -> tuple[str, ...]:
        """Return the sorted names of a service's announced endpoints. Thread-safe.

        Args:
            service: The service name.
            version: If given, only consider the instances with this version.
            limit: The maximum number of names to return. By default there is no limit.
            offset: The number of names to skip. Defaults to 0.
        """
        names = {
            name
            for instance in self.instances(service)
            if version in (None, instance.version)
            for name in instance.endpoints
        }
        return tuple(sorted(names)[offset:][:limit])

    @any_thread
    def schema(self, service: str, endpoint: str) -> dict[str, Any] | None:
        """Return an endpoint's schema, or None if no instance announces one. Thread-safe.

        Args:
            service: The service name.
            endpoint: The function name, without the service prefix.

        Returns:
            A dict with the JSON Schemas `arguments` and `returns` and their shared `$defs`. If
            instances announce different schemas, the instance listed first by `instances` takes
            precedence.

        Cost:
            Every call decodes the schema, which is at most `limits.SCHEMA_MAX` bytes.
        """
        for record in self._listed.get(service, ()):
            if endpoint in record.schemas:
                with suppress(*DECODE_ERRORS):
                    return _decode_schema.decode(record.schemas[endpoint])
        return None

    @property
    def is_stale(self) -> bool:
        """Whether this node has lost contact with most members, so its catalog may be out of date.

        While the catalog is stale, instances hosted by the missing members remain listed as
        `unreachable` for up to an hour.
        """
        return self._self_preservation.is_stale

    @any_thread
    def watch(self, service: str) -> Watch[tuple[Instance, ...]]:
        """Watch a service's instances. Thread-safe.

        Args:
            service: The service name.

        Returns:
            A `Watch` that yields the current tuple of instances, and then an updated tuple whenever
            the instances change.
        """
        return self._watches.watch(service, lambda: self.instances(service))

    def _servers(self) -> Iterator[Instance]:
        """Yield the instances that were announced with a port or a URL of their own."""
        for name in self.services():
            for instance, record in zip(self._snapshot[name], self._listed[name], strict=True):
                if record.port or "url" in record.labels:
                    yield instance

    def _count_recent(self, service: str) -> int:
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

    @any_thread
    def subscribe(self, service: str) -> InstanceChanges:
        """Subscribe to changes in a service's instances. Thread-safe.

        Existing instances are reported first, as `created` changes, so you can reconstruct the
        result of `instances` by applying the changes in order. If you read slowly, several changes
        to one instance are coalesced.

        Args:
            service: The service name.

        Returns:
            An async iterator of `InstanceChange` records, which is also an async context manager.
        """
        return InstanceChanges(self.watch(service), self._clock)

    def history(
        self, service: str = "", *, after: float = 0.0, limit: int = 100, offset: int = 0
    ) -> list[InstanceChange]:
        """Return the instance changes that this node observed in the last hour, newest first.

        Args:
            service: If given, only return changes to this service.
            after: If given, only return changes after this Unix time.
            limit: The maximum number of changes to return. Defaults to 100.
            offset: The number of changes to skip. Defaults to 0.
        """
        after = max(after, self._clock.wall() - HISTORY_RETENTION)
        changes = (
            change
            for change in reversed(self._history)
            if change.time > after
            and (change.service == service if service else not is_internal(change.service))
        )
        return list(islice(changes, offset, offset + limit))

    def heartbeats(
        self, node: str = "", *, after: float = 0.0, limit: int = 100, offset: int = 0
    ) -> list[Heartbeat]:
        """Return the latest heartbeat received from each other node, most recent first.

        Each node gossips with its peers in round-robin order, so in a large cluster even a healthy
        node's heartbeat can be minutes old.

        Args:
            node: If given, only return the heartbeat of the node with this ID or name.
            after: If given, only return heartbeats after this Unix time.
            limit: The maximum number of heartbeats to return. Defaults to 100.
            offset: The number of heartbeats to skip. Defaults to 0.
        """
        heard = self._kernel.members.gossip.core.last_heard()
        wall_offset = self._clock.wall() - self._clock.now()
        heartbeats = [
            Heartbeat(m.node_id, m.name, m.state.name.lower(), heard[m.node_id] + wall_offset)
            for m in listed_members(self._kernel.members.all())
            if m.node_id in heard and node in ("", m.node_id, m.name)
        ]
        heartbeats.sort(key=lambda heartbeat: heartbeat.time, reverse=True)
        return [each for each in heartbeats if each.time > after][offset : offset + limit]

    def _rebuild(self) -> None:
        """Rebuild the service catalog, and notify the watchers of any services that changed."""
        listed: dict[str, list[tuple[Instance, ServiceRecord]]] = {}
        records: dict[bytes, tuple[ServiceRecord, ...]] = {}
        members = self._kernel.members.all()
        self._recent.clear()
        retained = self._self_preservation.update(members, self._clock.now())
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
        before = self._snapshot
        for pairs in listed.values():
            pairs.sort(key=lambda pair: (STATES.index(pair[0].state), pair[0].node))
        snapshot: dict[str, tuple[Instance, ...]] = {}
        for name in sorted(listed):
            instances = tuple(instance for instance, _ in listed[name])
            # Reuse the old object if nothing changed, because readers compare by identity.
            snapshot[name] = before[name] if before.get(name) == instances else instances
        self._snapshot = MappingProxyType(snapshot)
        self._listed = {name: tuple(record for _, record in listed[name]) for name in listed}
        time = self._clock.wall()
        for name in {**before, **snapshot}:
            old, new = before.get(name, ()), snapshot.get(name, ())
            if old is not new:
                for change in changes_between(old, new, time):
                    crashed = change.after is None and _has_crashed(change, known, members)
                    self._history.append(msgspec.structs.replace(change, crashed=crashed))
                self._watches.notify(name)
                self._on_change(name, old)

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
        waiting, bound = self._watches.waiting, len(self._watches) * limits.WATCH_QUEUE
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


def nodes_serving(discovery: Discovery, service: str) -> Collection[str] | None:
    """Return the IDs of the nodes that run a service, or None (all nodes) if `service` is empty.

    Raises:
        ValueError: If no node runs the service.
    """
    if not service:
        return None
    nodes = {instance.node for instance in discovery.instances(service)}
    if not nodes:
        raise ValueError(
            f"no instances of service {service!r} are running; run `microos services` to list the "
            "available services"
        )
    return nodes
