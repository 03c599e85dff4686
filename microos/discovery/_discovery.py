"""`node.discovery`, through which applications announce services and look them up."""

from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS, ENCODE_ERRORS, encode
from microos._base.timing.clock import Clock
from microos._base.values.schemas import is_too_deep
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.execution.iterator import ClosableIterator, Release
from microos._kernel.execution.watch import Watch
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._instance import Instance, InstanceChange, changes_between
from microos.discovery._record import (
    EndpointOptions,
    ServiceRecord,
    Subscription,
    decode_record,
    is_internal,
)
from microos.errors import LimitError, RemoteProtocolError
from microos.gossip.members import listed_members

HISTORY_RETENTION = 3600.0
"""Seconds for which `Discovery.history` retains a change."""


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

    def __init__(self, kernel: Kernel, catalog: ServiceCatalog) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._catalog = catalog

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
            TypeError: If `version`, `port` or `labels` has the wrong type.
            ValueError: If the port is out of range, or this node already serves RPC endpoints under
                that name.

        Example:
            >>> node.discovery.announce("billing", port=8080)
            >>> node.discovery.instances("billing")[0].url
            'http://127.0.0.1:8080'
        """
        record = ServiceRecord(
            name=service,
            version=version,
            port=port,
            labels=labels or {},
            endpoints=endpoints,
            schemas=schemas or {},
            subscriptions=subscriptions,
            host=host,
        )
        self._announce(record)

    def _announce(self, record: ServiceRecord) -> None:
        service = record.name
        _check_name(service)
        _check_endpoint_limits(service, record.endpoints, record.schemas)
        _check_port(service, record.port)
        self._check_not_shadowing(service, record.endpoints)
        _check_decodable(record)

        announced = {**self._catalog.own, service: record}
        if len(announced) > limits.SERVICES_PER_NODE:
            raise LimitError(
                f"cannot announce {service!r}: this node has reached the limit of "
                f"{limits.SERVICES_PER_NODE} services; withdraw an unused service first",
                reason="count",
            )
        self._catalog.publish(announced)

        is_own_server = record.port and not record.host
        if is_own_server:
            self._suggest_telemetry_name(service)

    def _check_not_shadowing(self, service: str, endpoints: tuple[str, ...]) -> None:
        """Reject an announcement without endpoints that would replace one that has some."""
        previous = self._catalog.own.get(service)
        if previous is not None and previous.endpoints and not endpoints:
            raise ValueError(
                f"this node already serves {service!r}, and a second announcement would shadow "
                "the existing endpoints; announce the port under a different name, such as "
                f"{service + '-http'!r}"
            )

    def _suggest_telemetry_name(self, service: str) -> None:
        """Name this process's telemetry after its own HTTP server, unless it has a name."""
        recorder = self._kernel.telemetry.recorder
        if not recorder.service:
            recorder.service = service

    def withdraw(self, service: str) -> None:
        """Deregister one of this node's services. Unknown service names are ignored.

        Args:
            service: The service name.
        """
        for withdraw in self._catalog.declared.pop(service, ()):
            withdraw()
        if service in self._catalog.own:
            remaining = dict(self._catalog.own)
            del remaining[service]
            self._catalog.publish(remaining)

    # Cluster-wide service catalog.

    @any_thread
    def instances(self, service: str) -> tuple[Instance, ...]:
        """Return the known instances of a service, with the live ones first. Thread-safe.

        Args:
            service: The service name. If the service is unknown, the result is an empty tuple.
        """
        return self._catalog.snapshot.get(service, ())

    @any_thread
    def services(self) -> tuple[str, ...]:
        """Return the sorted names of all known services, except internal ones. Thread-safe."""
        return tuple(name for name in self._catalog.snapshot if not is_internal(name))

    @any_thread
    def all_instances(self) -> Iterator[Instance]:
        """Return an iterator over the known instances of all services. Thread-safe."""
        return chain.from_iterable(self._catalog.snapshot.values())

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
        names: set[str] = set()
        for instance in self.instances(service):
            if version in (None, instance.version):
                names.update(instance.endpoints)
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
            precedence. A schema that isn't a JSON object, or is nested too deeply, is skipped.

        Cost:
            Every call decodes the schema, which is at most `limits.SCHEMA_MAX` bytes.
        """
        for record in self._catalog.records.get(service, ()):
            if endpoint in record.schemas:
                with suppress(*DECODE_ERRORS):
                    schema = _decode_schema.decode(record.schemas[endpoint])
                    if not is_too_deep(schema):
                        return schema
        return None

    @property
    def is_stale(self) -> bool:
        """Whether this node has lost contact with most members, so its catalog may be out of date.

        While the catalog is stale, instances hosted by the missing members remain listed as
        `unreachable` for up to an hour.
        """
        return self._catalog.self_preservation.is_stale

    @any_thread
    def watch(self, service: str) -> Watch[tuple[Instance, ...]]:
        """Watch a service's instances. Thread-safe.

        Args:
            service: The service name.

        Returns:
            A `Watch` that yields the current tuple of instances, and then an updated tuple whenever
            the instances change.
        """
        return self._catalog.watches.watch(service, lambda: self.instances(service))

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
        changes = (change for change in reversed(self._catalog.history) if change.time > after)
        if service:
            changes = (change for change in changes if change.service == service)
        else:
            changes = (change for change in changes if not is_internal(change.service))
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
        last_heard = self._kernel.members.gossip.core.last_heard()
        # Gossip uses the monotonic clock, but we report Unix times.
        wall_offset = self._clock.wall() - self._clock.now()
        heartbeats = []
        for member in listed_members(self._kernel.members.all()):
            is_selected = node in ("", member.node_id, member.name)
            if not is_selected or member.node_id not in last_heard:
                continue
            time = last_heard[member.node_id] + wall_offset
            if time > after:
                state = member.state.name.lower()
                heartbeats.append(Heartbeat(member.node_id, member.name, state, time))
        heartbeats.sort(key=lambda heartbeat: heartbeat.time, reverse=True)
        return heartbeats[offset : offset + limit]


def _check_name(service: str) -> None:
    if not 0 < len(service) <= limits.SERVICE_NAME_LENGTH:
        raise LimitError(
            f"service name must be 1 to {limits.SERVICE_NAME_LENGTH} characters long, got "
            f"{len(service)}"
        )


def _check_port(service: str, port: int) -> None:
    # A port of the wrong type is left to `_check_decodable`, which raises `TypeError`.
    if isinstance(port, int) and not 0 <= port <= 65_535:
        raise ValueError(f"service {service!r}: port must be between 0 and 65535, got {port}")


def _check_endpoint_limits(
    service: str, endpoints: tuple[str, ...], schemas: dict[str, bytes]
) -> None:
    count = max(len(endpoints), len(schemas))
    if count > limits.ENDPOINTS_PER_SERVICE:
        raise LimitError(
            f"service {service!r} defines too many endpoints ({count}, maximum "
            f"{limits.ENDPOINTS_PER_SERVICE}); split it into smaller services",
            reason="count",
        )
    for name, schema in schemas.items():
        if len(schema) > limits.SCHEMA_MAX:
            raise LimitError(
                f"the schema for {service}.{name} ({len(schema)} bytes) exceeds the limit of "
                f"{limits.SCHEMA_MAX} bytes; simplify the endpoint's types"
            )


def _check_decodable(record: ServiceRecord) -> None:
    """Reject a malformed record, which would hide all of this node's services from its peers."""
    try:
        decode_record(encode((record,)))
    except (*ENCODE_ERRORS, RemoteProtocolError) as error:
        raise TypeError(
            f"service {record.name!r}: version must be a string, port an integer and labels a "
            f"mapping of strings: {error.__cause__ or error}"
        ) from error


def announce_record(discovery: Discovery, record: ServiceRecord) -> None:
    """Like `Discovery.announce`, but for a `Service`, whose record also has options."""
    discovery._announce(record)


def endpoint_options(
    discovery: Discovery, service: str
) -> dict[str, Mapping[str, EndpointOptions]]:
    """Return what each instance of a service declares about its endpoints, by node ID."""
    return discovery._catalog.options(service)


def nodes_serving(discovery: Discovery, service: str) -> Collection[str] | None:
    """Return the IDs of the nodes that run a service, or None (all nodes) if `service` is empty.

    Raises:
        ValueError: If no node runs the service.
    """
    if not service:
        return None
    nodes = {instance.node for instance in discovery._catalog.own_instances(service)}
    if not nodes and (imported := discovery.instances(service)):
        raise ValueError(
            f"service {service!r} only runs in {imported[0].cluster!r}; ask that cluster"
        )
    if not nodes:
        raise ValueError(
            f"no instances of service {service!r} are running; run `microos services` to list the "
            "available services"
        )
    return nodes
