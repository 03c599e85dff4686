"""Service discovery from the local member table: no network access, no errors.

Services are part of their node's member record. So a service disappears with its node and
needs no deregistration, and orphaned services as in Consul (consul#1188, #9577) cannot
occur. All readers, on any thread, use one immutable snapshot. It is replaced as a whole
when the members change.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain, islice
from math import inf
from types import MappingProxyType
from typing import Any, Literal

import msgspec

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.clock import Clock
from microos._base.codec import DECODE_ERRORS, ENCODE_ERRORS, encode
from microos._base.handle import Handle, any_thread
from microos._base.iterator import ClosableIterator, Release
from microos._base.types import Address
from microos._base.watch import Watch, WatchRegistry
from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import Health, HealthAdvert, health_of
from microos._cluster.membership.ring_membership import advert_of
from microos._cluster.statistics import QueueStatistics
from microos._security.access import AccessDenied
from microos.discovery._record import ServiceRecord, Subscription, decode_record, is_internal
from microos.discovery._self_preservation import SelfPreservation
from microos.errors import LimitError, RemoteProtocolError, UnauthorizedError
from microos.gossip.members import GossipMember, MemberState, listed_members

RECENT = 60.0
"""How long `_count_recent` includes the instances of a dead node [s]."""

HISTORY_MAX = 3600.0
"""How long changes are kept [s]."""

STATES = ("alive", "suspect", "unreachable")
"""Of instances, in the order in which they are listed."""


class Instance(msgspec.Struct, frozen=True):
    """One running instance of a service."""

    service: str
    version: str
    node: str
    """The id of its node."""
    name: str
    """The name of its node."""
    address: str
    """HOST:PORT."""
    labels: Mapping[str, str]
    """Read-only."""
    endpoints: tuple[str, ...]
    state: str
    """`alive`, `suspect` or `unreachable`. Calls go to other than alive instances only if none is
    left. Instances are unreachable while most members are missing (`Discovery.is_stale`)."""
    subscriptions: tuple[Subscription, ...] = ()
    """The messages that it receives."""
    health: Health = "passing"
    """The worst state of its checks; `critical` if it is unreachable."""
    zone: str = ""
    """That of its node (`ring.zone`)."""

    @property
    def url(self) -> str:
        """The base URL of an HTTP service: its label `url`, else `http://` and its address."""
        return self.labels.get("url") or f"http://{self.address}"

    @property
    def reachable(self) -> bool:
        """Whether its node is a living member."""
        return self.state != "unreachable"


class Change(msgspec.Struct, frozen=True):
    """An instance of a service was created, changed or removed."""

    kind: Literal["created", "changed", "removed"]
    service: str
    name: str
    """The name of its node."""
    time: float
    """When this node learned of it [s since 1970]."""
    before: Instance | None
    """None if it was created."""
    after: Instance | None
    """None if it was removed."""
    initial: bool = False
    """Whether the instance existed already when the subscription began."""


class Heartbeat(msgspec.Struct, frozen=True):
    """The newest sign of life of another node."""

    node: str
    """The id of the node."""
    name: str
    state: str
    """`alive`, `suspect`, `dead` or `left`."""
    time: float
    """When this node last received a gossip message from it, or first learned of it [s since
    1970]."""


class Changes(ClosableIterator[Change]):
    """Iterates over the changes to the instances of one service.

    It compares the newest instances with those that it has reported. So it needs no queue.
    """

    def __init__(self, watch: Watch[tuple[Instance, ...]], clock: Clock) -> None:
        self._watch = watch
        self._clock = clock
        self._known: tuple[Instance, ...] | None = None
        """The instances after all of `_pending`; None before the first ones."""
        self._pending: deque[Change] = deque()

    async def _acquire(self) -> Release:
        await self._watch._start()
        return self._watch._close

    async def _receive(self) -> Change:
        while not self._pending:
            instances, before = await self._watch._next(), self._known
            self._known = instances
            self._pending.extend(
                changes_between(before or (), instances, self._clock.wall(), initial=before is None)
            )
        return self._pending.popleft()


def changes_between(
    before: Sequence[Instance], after: Sequence[Instance], time: float, *, initial: bool = False
) -> Iterator[Change]:
    """Yield the changes that turn the instances `before` into those `after`."""
    old = {instance.node: instance for instance in before}
    new = {instance.node: instance for instance in after}
    for node, i in old.items():
        if node not in new:
            yield Change("removed", i.service, i.name, time, i, None)
    for node, i in new.items():
        if node not in old:
            yield Change("created", i.service, i.name, time, None, i, initial)
        elif old[node] != i:
            yield Change("changed", i.service, i.name, time, old[node], i)


_Snapshot = MappingProxyType[str, tuple[Instance, ...]]
_decode_schema = msgspec.json.Decoder(dict[str, Any])


class Discovery(Handle):
    """Finds and announces services: `node.discovery`."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._own: dict[str, ServiceRecord] = {}
        self._of_member: dict[
            str, tuple[GossipMember, tuple[tuple[Instance, ServiceRecord], ...]]
        ] = {}
        """By node id: a member as last seen, and its services."""
        self._records: dict[bytes, tuple[ServiceRecord, ...]] = {}
        self._snapshot: _Snapshot = MappingProxyType({})
        self._listed: Mapping[str, tuple[ServiceRecord, ...]] = {}
        self._recent: dict[str, tuple[int, float]] = {}
        """By service: the result of `_count_recent` for the current members, and its expiry."""
        self._watches = WatchRegistry()
        self._history: deque[Change] = deque(maxlen=limits.INSTANCE_CHANGES_MAX)
        """The changes of the last hour, oldest first."""
        self._self_preservation = SelfPreservation(kernel.settings.gossip)
        self._stop_timer: Callable[[], None] = do_nothing
        """Cancels the next `_rebuild` without a change of the members."""
        self._malformed = 0
        """Number of unreadable records and schemas received from other nodes."""
        kernel.members.on_change(self._rebuild)
        kernel.telemetry.add_queues(self._queues)

    # The services of this node.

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
        """Announce `service` to all members, or replace its earlier announcement.

        Args:
            service: The name of the service. 1..128 characters.
            version: Calls go to instances of every version, unless they select one or are split.
            host: The host on which it listens. Default: the node's own.
            port: The port on which it listens; 0: the node's own port. Range 0..65535.
            labels: Short texts by name, visible in `Instance.labels`.
            endpoints: The names of its endpoints.
            schemas: JSON schemas of arguments and result, by endpoint name.
            subscriptions: The messages that it receives.

        Raises:
            LimitError: Name, schema or record is too long, or there are too many endpoints or
                services.
            UnauthorizedError: The join token of this node does not allow it.
            TypeError: `version`, `port` or `labels` has a wrong type.
            ValueError: The port is out of range, or this node serves endpoints of that name.
        """
        if not 0 < len(service) <= limits.SERVICE_NAME_LENGTH:
            raise LimitError(
                f"expected a service name of 1..{limits.SERVICE_NAME_LENGTH} characters, "
                f"found {len(service)}"
            )
        if not (
            is_internal(service) or self._kernel.members.may_announce(self._kernel.node_id, service)
        ):
            raise UnauthorizedError(
                f"this node may not announce {service!r}; create a join token with "
                f"--service {service}, and start with it and an empty data directory"
            )
        if max(len(endpoints), len(schemas or ())) > limits.ENDPOINTS_PER_SERVICE:
            raise LimitError(
                f"expected at most {limits.ENDPOINTS_PER_SERVICE} endpoints of {service!r}, "
                f"found {max(len(endpoints), len(schemas or ()))}; split the service",
                reason="count",
            )
        for name, schema in (schemas or {}).items():
            if len(schema) > limits.SCHEMA_MAX:
                raise LimitError(
                    f"expected at most {limits.SCHEMA_MAX} bytes of schema of {service}.{name}, "
                    f"found {len(schema)}; use smaller types"
                )
        if isinstance(port, int) and not 0 <= port <= 65_535:
            raise ValueError(f"service {service!r}: port must be 0 to 65535, found {port}")
        if not endpoints and service in self._own and self._own[service].endpoints:
            raise ValueError(
                f"this node already serves {service!r}, and another announcement would hide its "
                "endpoints; announce the port under another name, such as "
                f"{service + '-http'!r}"
            )
        record = ServiceRecord(
            service, version, port, labels or {}, endpoints, schemas or {}, subscriptions, host
        )
        try:
            # An unreadable record would hide all services of this node from other nodes.
            decode_record(encode((record,)))
        except (*ENCODE_ERRORS, RemoteProtocolError) as error:
            raise TypeError(
                f"service {service!r}: expected str as version, int as port and str labels; "
                f"{error.__cause__ or error}"
            ) from error
        own = {**self._own, service: record}
        if len(own) > limits.SERVICES_PER_NODE:
            raise LimitError(
                f"cannot announce {service!r}: this node already has {limits.SERVICES_PER_NODE} "
                "services; withdraw one first",
                reason="count",
            )
        self._publish(own)

    def withdraw(self, service: str) -> None:
        """Withdraw the announcement of `service`, if there is one."""
        if service in self._own:
            self._publish({name: own for name, own in self._own.items() if name != service})

    def _publish(self, own: dict[str, ServiceRecord]) -> None:
        data = encode(tuple(own[name] for name in sorted(own)))
        if len(data) > limits.RECORD_MAX:
            raise LimitError(
                f"expected at most {limits.RECORD_MAX} bytes of services on a node, "
                f"found {len(data)}; announce fewer services or smaller schemas"
            )
        self._own = own
        self._kernel.members.announce(data)

    # The services of all nodes.

    @any_thread
    def instances(self, service: str) -> tuple[Instance, ...]:
        """Return the known instances of `service`, alive ones first. No I/O, no error."""
        return self._snapshot.get(service, ())

    @any_thread
    def services(self) -> tuple[str, ...]:
        """Return the names of all known services, sorted. No I/O, no error."""
        return tuple(name for name in self._snapshot if not is_internal(name))

    @any_thread
    def all_instances(self) -> Iterator[Instance]:
        """Yield the known instances of all services. No I/O, no error."""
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
        """Return the names of all known endpoints of `service`, sorted. No I/O, no error.

        Args:
            version: Only endpoints of instances of this version. Default: of all.
            limit: Maximum number of names. Default: no limit.
            offset: Number of names to skip.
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
        """Return the schema of an endpoint, or None if no instance has one. No I/O, no error.

        The first instance with a schema counts, in the order of `instances`. The keys are
        `arguments` and `returns`, two JSON schemas, and their common `$defs`.

        Cost: Each call decodes the schema, at most `limits.SCHEMA_MAX` bytes.
        """
        for record in self._listed.get(service, ()):
            if endpoint in record.schemas:
                try:
                    return _decode_schema.decode(record.schemas[endpoint])
                except DECODE_ERRORS:
                    self._malformed += 1
        return None

    @property
    def is_stale(self) -> bool:
        """Whether this node has lost contact with most members, so that its view may be outdated.

        The instances of the lost members then stay listed as `unreachable`, for up to an hour.
        """
        return self._self_preservation.is_stale

    @any_thread
    def watch(self, service: str) -> Watch[tuple[Instance, ...]]:
        """Watch the instances of `service`: the current ones, then the newest at each change."""
        return self._watches.watch(service, lambda: self.instances(service))

    def _count_recent(self, service: str) -> int:
        """Return the number of instances, with those whose nodes have died in the last minute."""
        now = self._clock.now()
        count, expiry = self._recent.get(service, (0, -inf))
        if now < expiry:
            return count
        members = self._kernel.members.all()
        # A dead node may only be cut off, unless a live one has taken over its name or address.
        live = [member for member in members if member.state <= MemberState.SUSPECT]
        taken = {member.name for member in live} | {member.address for member in live}
        expiries = [
            inf if member.state <= MemberState.SUSPECT else member.since + RECENT
            for member in members
            if member.state <= MemberState.SUSPECT
            or (
                member.state is MemberState.DEAD and taken.isdisjoint((member.name, member.address))
            )
            if any(record.name == service for record in self._read(member, {}))
        ]
        expiries = [expiry for expiry in expiries if now < expiry]
        self._recent[service] = len(expiries), min(expiries, default=inf)
        return len(expiries)

    @any_thread
    def subscribe(self, service: str) -> Changes:
        """Receive the changes of the instances of `service`, first the existing ones as created.

            async with node.discovery.subscribe("orders") as changes:
                async for change in changes: ...

        Applying all changes gives the result of `instances`. A slow reader gets several changes of
        an instance as one.
        """
        return Changes(self.watch(service), self._clock)

    def history(
        self, service: str = "", *, after: float = 0.0, limit: int = 100, offset: int = 0
    ) -> list[Change]:
        """Return what this node has noticed in the last hour, the newest change first. No I/O.

        Args:
            service: Only changes of this service. Default: of all.
            after: Only later changes [s since 1970].
            limit: Maximum number of changes.
            offset: Number of the newest changes to leave out.
        """
        after = max(after, self._clock.wall() - HISTORY_MAX)
        found = (
            change
            for change in reversed(self._history)
            if change.time > after
            and (change.service == service if service else not is_internal(change.service))
        )
        return list(islice(found, offset, offset + limit))

    def heartbeats(
        self, node: str = "", *, after: float = 0.0, limit: int = 100, offset: int = 0
    ) -> list[Heartbeat]:
        """Return when this node last heard from the others, the newest heartbeat first. No I/O.

        Each node regularly exchanges messages with every other one. In a large cluster, minutes may
        pass in between.

        Args:
            node: Only the node with this id or name. Default: all.
            after: Only later heartbeats [s since 1970].
            limit: Maximum number of heartbeats.
            offset: Number of the newest heartbeats to leave out.
        """
        heard = self._kernel.members.gossip.core.last_heard()
        behind = self._clock.wall() - self._clock.now()
        found = [
            Heartbeat(m.node_id, m.name, m.state.name.lower(), heard[m.node_id] + behind)
            for m in listed_members(self._kernel.members.all())
            if m.node_id in heard and node in ("", m.node_id, m.name)
        ]
        found.sort(key=lambda heartbeat: heartbeat.time, reverse=True)
        return [each for each in found if each.time > after][offset : offset + limit]

    def _rebuild(self) -> None:
        """Publish a new snapshot and notify the watchers of changed services."""
        listed: dict[str, list[tuple[Instance, ServiceRecord]]] = {}
        records: dict[bytes, tuple[ServiceRecord, ...]] = {}
        members = self._kernel.members.all()
        self._recent.clear()
        kept = self._self_preservation.update(members, self._clock.now())
        self._stop_timer()
        if kept:
            self._stop_timer = self._clock.call_at(min(kept.values()), self._rebuild)
        known, self._of_member = self._of_member, {}
        for member in members:
            if member.state in (MemberState.ALIVE, MemberState.SUSPECT) or member.node_id in kept:
                services = self._read(member, records)
                # A member is the same object until something about it changes.
                last_seen, own = known.get(member.node_id, (None, ()))
                if last_seen is not member:
                    health = health_of(member)
                    own = tuple((_instance(member, each, health), each) for each in services)
                self._of_member[member.node_id] = member, own
                for pair in own:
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
                self._history.extend(changes_between(old, new, time))
                self._watches.notify(name)

    def _may_announce(self, member: GossipMember, service: str) -> bool:
        if is_internal(service) or self._kernel.members.may_announce(member.node_id, service):
            return True
        self._kernel.runtime.counters["admission.service"] += 1
        resource, why = f"cluster.announce/{service}", "the join token does not allow the service"
        self._kernel.access_control.report_denial(
            AccessDenied(resource, "", member.name, why, True)
        )
        return False

    def _read(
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
                    self._malformed += 1
                    known = ()
            records[data] = known
        return records[data]

    def _queues(self) -> tuple[QueueStatistics, ...]:
        waiting, bound = self._watches.waiting, len(self._watches) * limits.WATCH_QUEUE
        return (QueueStatistics("discovery.watches", waiting, bound, "latest", 0),)


def _instance(member: GossipMember, service: ServiceRecord, health: HealthAdvert) -> Instance:
    is_gone = member.state is MemberState.DEAD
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
        state="unreachable" if is_gone else member.state.name.lower(),
        health="critical" if is_gone else health.of(service.name),
        zone=advert_of(member).zone,
    )


def nodes_serving(discovery: Discovery, service: str) -> Collection[str] | None:
    """Return the ids of the nodes with a service; None, which means all nodes, if it is empty.

    Raises:
        ValueError: No node has it.
    """
    if not service:
        return None
    nodes = {instance.node for instance in discovery.instances(service)}
    if not nodes:
        raise ValueError(f"no node has the service {service!r}; see `microos services`")
    return nodes
