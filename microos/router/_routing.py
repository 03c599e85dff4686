"""A node's routing state, and the entry point for its outgoing calls.

Applications configure and inspect it through `node.router` (`router/_router.py`).

Threads: node only. Data paths look up endpoints without a lock, and change them under
`shared_state.lock`.
"""

from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.durations import CallDurations
from microos._base.telemetry.recorded_span import RecordedSpan
from microos._base.telemetry.trace_context import RemoteParent
from microos._base.types import NodeId, is_in_region
from microos._kernel.calls.data_path import DataPath
from microos._kernel.calls.outgoing import CallerStreams
from microos._kernel.execution.handle import run_inline
from microos._kernel.execution.portal.proxy import Adapter, SameLoopAdapter, adapt_middleware
from microos._kernel.kernel import Kernel
from microos._kernel.membership.ring_membership import advert_of
from microos._kernel.writes.backpressure import is_background_work
from microos.discovery._discovery import Discovery, endpoint_options
from microos.discovery._instance import Instance
from microos.errors import LimitError
from microos.gossip.members import MemberState
from microos.router._balancing.pick import Candidate, owner_of
from microos.router._calls.call import CallDispatcher, DispatchContext
from microos.router._calls.middleware import CallMiddleware, EncodedContract, EndpointContract
from microos.router._health.outliers import Ejection
from microos.router._health.reports import FailureReports
from microos.router._policy import Policy
from microos.router._selection import InstanceSelector
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.imports import NOT_IMPORTED, ImportRule
from microos.router._services.service import RoutedService
from microos.router._services.statistics import (
    EndpointStatistics,
    InstanceStatistics,
    RouterStatistics,
)
from microos.router._splits.rollback import SplitTallies
from microos.router._splits.split import TrafficSplit, oldest_version
from microos.router._splits.tags import SplitTags

LOCK_TIMEOUT = 0.1
"""Seconds that a membership change waits for another thread to release the routing state."""


class Routing:
    """The instances, policies and traffic splits of every endpoint that this node calls.

    Args:
        always_spread: The names of the endpoints whose calls don't prefer this node's instance.
        is_in_saga: Returns whether the running code belongs to a task with steps or compensations.
    """

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        *,
        middleware: Sequence[CallMiddleware] = (),
        timeout: float,
        zone: str = "",
        always_spread: Collection[str] = (),
        adapter: Adapter = SameLoopAdapter(),  # noqa: B008 - it has no state
        has_state: Callable[[], bool] = lambda: True,
        is_in_saga: Callable[[], bool] = lambda: False,
    ) -> None:
        self._kernel = kernel
        self._has_state = has_state
        self._discovery = discovery
        self.clock = kernel.runtime.clock
        self.random = kernel.runtime.random("router")

        self._policies: dict[str, Policy] = {"*": Policy()}
        """The policies by pattern. The default one ensures that every endpoint has a match."""
        self._services: dict[str, RoutedService] = {}
        self._endpoints: dict[str, RoutedEndpoint] = {}
        self._seen_services: OrderedSet[str] = OrderedSet()
        """The names of the services that have been in the catalog, oldest first."""
        self.splits: dict[str, TrafficSplit] = {}
        """The traffic splits of all services, by split name."""
        self.tags = SplitTags()
        self._import_rules: Mapping[str, ImportRule] = {}
        self._zone = zone
        self._always_spread = always_spread
        self._reports = FailureReports(kernel)
        """Exchanges reports about failing instances with the other nodes."""
        self._callers = 1
        """The estimated number of nodes that call each service."""
        self._callers_in_zone = 1.0
        """The fraction of this region's callers that are in our zone."""

        # The latency histograms. The arguments after the description name the labels.
        call_durations = CallDurations(
            kernel.telemetry.metrics,
            "microos_rpc_duration_seconds",
            "Client-side call latency, including all retries.",
            "endpoint",
        )
        self._attempt_durations = CallDurations(
            kernel.telemetry.metrics,
            "microos_attempt_duration_seconds",
            "Client-side latency of each attempt, by the instance that it was sent to.",
            "callee",
            "callee_instance",
        )

        # A call is dispatched either in the node's thread or in the application's own event loop.
        # Each has a dispatcher of its own (`call_on` creates the loop's), and they share this.
        self._shared = DispatchContext(
            endpoints=self._endpoints,
            look_up=self.endpoint,
            timeout=timeout,
            random=self.random,
            access=kernel.access,
            recorder=kernel.telemetry.recorder,
            durations=call_durations,
            tags=self.tags,
            is_in_saga=is_in_saga,
        )

        # Middleware is application code. The application's loop can run it directly, whereas the
        # node's thread has to hand it over through `adapter`.
        self.has_middleware = bool(middleware)
        self._loop_middleware = [adapt_middleware(each, SameLoopAdapter()) for each in middleware]
        node_middleware = [adapt_middleware(each, adapter) for each in middleware]
        self._node_dispatcher = CallDispatcher(
            self._shared, kernel.calls, node_middleware, adapter.run_function
        )

        # Register this after service discovery's callback, because it reads the catalog that the
        # discovery callback updates.
        kernel.members.on_change(self._update_members)

    def set_policy(self, pattern: str, policy: Policy) -> None:
        """Set the policy for a valid pattern, as described in `Router.apply`."""
        if pattern not in self._policies and len(self._policies) >= limits.ROUTER_POLICIES:
            raise LimitError(
                f"cannot add a policy for {pattern!r}: the limit of {limits.ROUTER_POLICIES} "
                "policies has been reached; use SERVICE.* to cover several endpoints",
                reason="count",
            )
        self._policies[pattern] = policy
        for endpoint in self._endpoints.values():
            with shared_state.lock:
                endpoint.set_policy(self._policy(endpoint.name))

    def call(
        self,
        contract: EndpointContract,
        arguments: tuple[Any, ...],
        *,
        timeout: float | None = None,
        key: str | None = None,
        only: InstanceSelector | None = None,
        streams: CallerStreams | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that calls an endpoint on the best available instance.

        Args:
            contract: The endpoint's name, encoding and defaults.
            arguments: The handler's positional arguments.
            timeout: Seconds allowed for all attempts combined, or `inf` for no limit. Defaults to
                the contract's, the instances' and then the node's. Inside a handler, the timeout
                is capped by the handler's deadline.
            key: An affinity key. Calls with equal keys are routed to the same instance for as long
                as that instance is usable.
            only: Restricts which instances may be called.
            streams: The call's streams. The call doesn't return until they have ended.

        Raises:
            NoMemberError: If no instance is available (`unknown_service` or `none_usable`).
            CircuitOpenError: If every circuit is open. `facts["retry_after"]` is the number of
                seconds to wait.
            UnavailableError: If the call wasn't executed (`deadline`, `draining` and others).
            UncertainError: If the call may have been executed (`deadline` or `connection_lost`).
            RejectedError: If the callee rejected the arguments or denied the caller.
            RemoteError: If the handler raised an exception.
            ValueError: If the endpoint name has no service prefix, or the timeout isn't positive.
        """
        return self._node_dispatcher.call(contract, arguments, timeout, key, only, streams)

    def call_from_caller(
        self,
        contract: EndpointContract,
        arguments: tuple[Any, ...],
        timeout: float | None,
        key: str | None = None,
        only: InstanceSelector | None = None,
    ) -> Awaitable[Any]:
        """Like `call`, but on the data path of an `in_caller` coroutine, and without streams.

        In a task or an event handler, the call waits and is repeated for as long as it is shed.

        Threads: any.
        """
        run = self._kernel.paths.run
        needs_loop = self.has_middleware  # Middleware may use tasks or timeouts.
        if not is_background_work():
            return run(
                self.call_on, contract, arguments, timeout, key, only, None, needs_loop=needs_loop
            )

        def try_once(time_left: float) -> Awaitable[Any]:
            # The dispatcher may know the default better, if this is the endpoint's first call.
            own = None if timeout is None else time_left
            return run(
                self.call_on, contract, arguments, own, key, only, None, needs_loop=needs_loop
            )

        default = self._shared.timeout
        owner = None
        if (endpoint := self._endpoints.get(contract.name)) is not None:
            default = endpoint.default_timeout(only, default)
            # One busy key mustn't hold up the calls to idle instances. A window for each key
            # wouldn't do, because nothing would then hold back a backlog with many keys.
            with shared_state.lock:
                if key is not None and (candidates := endpoint.selected(only)):
                    owner = owner_of(key, candidates).node_id
        target = f"calls to {contract.name}"
        return self._kernel.backpressure.run(
            target, try_once, timeout, contract.timeout or default, (repr(only), owner)
        )

    def call_on(self, path: DataPath | None, *call: Any) -> Coroutine[Any, Any, Any]:
        """Like `call`, but for `DataPaths.run`, and with all arguments passed by position.

        Threads: any.
        """
        if path is None:
            return self._node_dispatcher.call(*call)
        dispatcher: CallDispatcher | None = path.parts.get(self)
        if dispatcher is None:
            dispatcher = CallDispatcher(self._shared, path.calls, self._loop_middleware, run_inline)
            path.parts[self] = dispatcher
        return dispatcher.call(*call)

    def call_for_peering(
        self,
        contract: EncodedContract,
        body: bytes,
        timeout: float,
        metadata: dict[str, str],
        key: str | None,
        account: str,
    ) -> Coroutine[Any, Any, tuple[bytes, Mapping[str, str]]]:
        """Pass another cluster's call to one of our own instances, in the node's thread.

        The result is the response's body and metadata. This process's middleware doesn't apply,
        because it might lend the call the application's credentials.
        """
        dispatcher = self._peering_dispatcher
        return dispatcher.call_for_peering(contract, body, timeout, metadata, key, account)

    @cached_property
    def _peering_dispatcher(self) -> CallDispatcher:
        # A link ends in the callee's node thread, which would pass each call on to the handler's
        # event loop. That costs more than the call itself, and a data path goes straight there.
        kernel = self._kernel
        path = kernel.paths.open_path(kernel.calls.scheduler, kernel.paths.on_error)
        return CallDispatcher(self._shared, path.calls, (), run_inline)

    def begin_call(
        self, endpoint: RoutedEndpoint, parent: RemoteParent | None = None
    ) -> RecordedSpan:
        """Count a call that doesn't use RPC, and return its span. Threads: any."""
        endpoint.calls += 1
        shared = self._shared
        if parent is None:
            return shared.recorder.span("call", endpoint.name, durations=shared.durations)
        return shared.recorder.received("call", endpoint.name, parent, durations=shared.durations)

    def statistics(self) -> RouterStatistics:
        """Return statistics for the endpoints that this node has called, and their instances."""
        now = self.clock.now()
        endpoints = tuple(
            EndpointStatistics(name, each.calls, each.successes, each.errors, each.retries)
            for name, each in sorted(self._endpoints.items())
        )
        instances = []
        for _, service in sorted(self._services.items()):
            instances += _instances(service, now)
        return RouterStatistics(endpoints, tuple(instances))

    def open_circuits(self) -> list[tuple[str, str, float]]:
        """Return the endpoint, the node ID and the age in seconds of each open circuit."""
        now = self.clock.now()
        circuits = []
        with shared_state.lock:
            for name, endpoint in sorted(self._endpoints.items()):
                if endpoint.circuits is None:
                    continue
                for node_id, since in endpoint.circuits.open_since(now).items():
                    circuits.append((name, node_id, now - since))
        return circuits

    def ejections(self) -> list[Ejection]:
        """Return the instances that this node has ejected."""
        now = self.clock.now()
        ejections: list[Ejection] = []
        with shared_state.lock:
            for name, endpoint in sorted(self._endpoints.items()):
                ejections += endpoint.outliers.ejections(name, now)
        return ejections

    def missing_services(self, since: float) -> list[str]:
        """Return the services without instances that this node has tried to call since then."""
        services = sorted(self._services.items())
        return [
            name[: limits.SERVICE_NAME_LENGTH]  # Callers may use names that no service can have.
            for name, service in services
            if service.missed_at > since
            and not any(
                service.import_rule.allows(each.cluster) for each in service.instances.values()
            )
        ]

    def failovers(self, since: float) -> list[tuple[str, str]]:
        """Return each service whose calls have failed over since then, and where they went."""
        with shared_state.lock:
            return [
                (name, cluster)
                for name, service in sorted(self._services.items())
                for cluster, at in sorted(service.failed_over_at.items())
                if at > since
            ]

    def import_rule(self, service: str) -> ImportRule:
        """Return where a service's calls may go. Threads: any."""
        return self._import_rules.get(service, NOT_IMPORTED)

    def set_import_rules(self, rules: Mapping[str, ImportRule]) -> None:
        """Replace the rules of all imported services. A service without one doesn't cross."""
        if rules != self._import_rules:
            self._import_rules = rules
            for service in self._services.values():
                self._update(service)

    def set_splits(self, splits: Mapping[str, Mapping[str, float]], secret: str) -> None:
        """Replace all traffic splits.

        Args:
            splits: The shares of each split, keyed by name, in the form that `TrafficSplit` takes.
            secret: The cluster's routing secret.
        """
        before = self.splits
        self.splits = {}
        for name, shares in splits.items():
            split = before.get(name)
            # An unchanged split keeps its object, and with it the counts for canary analysis.
            if split is None or split.shares != shares:
                split = TrafficSplit(name, shares)
            split.secret = secret.encode()
            self.splits[name] = split
        self.tags.conditions = frozenset(tag for each in self.splits.values() for tag in each.tags)
        for service in self._services.values():
            service.splits = self._splits_for(service.name)

    def _splits_for(self, service: str) -> tuple[TrafficSplit, ...]:
        matching = (split for split in self.splits.values() if split.service == service)
        return tuple(sorted(matching, key=lambda split: split.priority))

    def take_tallies(self) -> dict[str, SplitTallies]:
        """Return the outcomes under each split since the previous call, keyed by split name."""
        with shared_state.lock:
            return {name: split.take_tallies() for name, split in self.splits.items()}

    def oldest_version(self, service: str) -> str | None:
        """Return a service's established version, even if this node never calls it."""
        instances = self._discovery.instances(service)
        return oldest_version({each.version for each in instances if not each.cluster})

    # Services and endpoints.

    def _remember_services(self) -> None:
        for name in self._discovery.services():
            self._seen_services.add(name)
        while len(self._seen_services) > limits.ROUTER_SERVICES:
            self._seen_services.remove(next(iter(self._seen_services)))

    def update_registered(self, name: str, before: tuple[Instance, ...]) -> None:
        """Refresh a service with registered instances, which change while the members don't."""
        if any(each.is_registered for each in (*before, *self._discovery.instances(name))):
            if name not in self._seen_services:
                self._remember_services()
            if name in self._services:
                self._update(self._services[name])

    def _update_members(self) -> None:
        """Refresh every service's instances after a membership change."""
        self._remember_services()
        # Assume that every live node is a caller. Simulations show that even a tenfold overestimate
        # doesn't degrade load balancing.
        alive = [
            member for member in self._kernel.members.all() if member.state is MemberState.ALIVE
        ]
        self._callers = max(1, len(alive))
        if self._zone:
            zones = [advert_of(member).zone for member in alive]
            in_region = sum(is_in_region(zone, self._zone) for zone in zones)
            self._callers_in_zone = max(1, zones.count(self._zone)) / max(1, in_region)
        others = [member for member in alive if member.node_id != self._kernel.node_id]
        self._reports.read(others)
        for service in self._services.values():
            self._update(service)

    def _update(self, service: RoutedService) -> None:
        # Don't stall gossip while a slow signal handler has interrupted the lock's holder.
        if not shared_state.lock.acquire(timeout=LOCK_TIMEOUT):
            self.clock.call_at(self.clock.now() + 10 * LOCK_TIMEOUT, partial(self._update, service))
            return
        try:
            self._sync(service)
        finally:
            shared_state.lock.release()

    def _sync(self, service: RoutedService) -> None:
        instances = self._discovery.instances(service.name)
        service.import_rule = self.import_rule(service.name)
        service.sync(
            instances,
            self._callers,
            options=endpoint_options(self._discovery, service.name),
            failing=self._reports.failing(service.name, [each.node for each in instances]),
            zone=self._zone,
            callers_in_zone=self._callers_in_zone,
        )
        for name in service.endpoints:
            self._read_reports(self._endpoints[name])

    def _read_reports(self, endpoint: RoutedEndpoint) -> None:
        nodes = list(endpoint.service.instances)
        endpoint.outliers.reported = self._reports.failing(endpoint.name, nodes)

    def _report_ejection(self, name: str, node_id: str) -> None:
        endpoint = self._endpoints.get(name)
        if endpoint is not None:
            self._reports.add_while(name, node_id, partial(endpoint.outliers.is_ejected, node_id))

    def endpoint(self, name: str) -> RoutedEndpoint:
        """Return an endpoint's routing state, creating it on first use.

        Raises:
            ValueError: If the name lacks a service or function part.
        """
        endpoint = self._endpoints.get(name) or self._create_endpoint(name)
        if not endpoint.service.was_known:
            endpoint.service.not_ready_reason = self._kernel.readiness.reason()
        return endpoint

    def _create_endpoint(self, name: str) -> RoutedEndpoint:
        service_name, _, function = name.rpartition(".")
        if not service_name or not function:
            raise ValueError(f"{name!r} is not a valid endpoint name; use SERVICE.FUNCTION")
        self._evict_idle_endpoint()
        service = self._services.get(service_name) or self._create_service(service_name)
        # Circuits change state in the caller's thread, but telemetry belongs to the node's.
        emit = self._kernel.tasks.portal.marshal(self._kernel.telemetry.emit)
        observe = partial(emit, "router")
        endpoint = RoutedEndpoint(
            name,
            service,
            self._policy(name),
            self.random,
            observe,
            is_always_spread=name in self._always_spread,
            report=partial(self._kernel.tasks.portal.marshal(self._report_ejection), name),
        )
        self._read_reports(endpoint)
        self._endpoints[name] = service.endpoints[name] = endpoint
        return endpoint

    def _create_service(self, name: str) -> RoutedService:
        service = RoutedService(name, self._kernel.node_id, self.random, self._attempt_durations)
        service.has_state = self._has_state
        service.round_trip = self._round_trip
        self._services[name] = service
        service.was_known = name in self._seen_services
        service.known_services = self._seen_services
        report_failure = self._kernel.tasks.portal.marshal(self._reports.add)
        service.balancer.on_failing = partial(report_failure, name)
        service.splits = self._splits_for(name)
        self._update(service)
        return service

    def _round_trip(self, node_id: NodeId) -> float | None:
        """Threads: any."""
        return self._kernel.members.gossip.core.round_trip(node_id)

    def _evict_idle_endpoint(self) -> None:
        """Evict an endpoint with no calls in flight if the endpoint cache is full."""
        if len(self._endpoints) < limits.ROUTER_ENDPOINTS:
            return
        idle = next((each for each in self._endpoints.values() if not each.in_progress), None)
        if idle is None:
            raise LimitError(
                f"cannot call more than {limits.ROUTER_ENDPOINTS} distinct endpoints "
                "concurrently; wait for in-flight calls to complete",
                reason="count",
            )
        del self._endpoints[idle.name], idle.service.endpoints[idle.name]
        if not idle.service.endpoints:
            del self._services[idle.service.name]

    def _policy(self, name: str) -> Policy:
        """Return the policy for the most specific matching pattern."""
        patterns = (name, name.rpartition(".")[0] + ".*", "*")
        return next(self._policies[each] for each in patterns if each in self._policies)

    def check(self) -> None:
        """Assert all invariants."""
        assert len(self._endpoints) <= limits.ROUTER_ENDPOINTS
        assert len(self._seen_services) <= limits.ROUTER_SERVICES
        endpoint_count = sum(len(service.endpoints) for service in self._services.values())
        assert endpoint_count == len(self._endpoints)
        for service in self._services.values():
            with shared_state.lock:
                service.check()


def _instances(service: RoutedService, now: float) -> list[InstanceStatistics]:
    with shared_state.lock:
        candidates = sorted(service.balancer.candidates, key=lambda each: each.node_id)
        return [
            InstanceStatistics(
                service=service.name,
                node=candidate.node_id,
                in_flight=candidate.in_flight,
                suspect=_is_avoided(service, candidate, now),
                breakers=_circuit_states(service, candidate.node_id),
            )
            for candidate in candidates
        ]


def _is_avoided(service: RoutedService, candidate: Candidate, now: float) -> bool:
    if candidate.is_gossip_suspect or now < candidate.suspect_until:
        return True
    endpoints = service.endpoints.values()
    return any(each.outliers.is_known_to_fail(candidate.node_id) for each in endpoints)


def _circuit_states(service: RoutedService, node_id: str) -> dict[str, str]:
    """Return the state of each of an instance's circuits, keyed by endpoint name."""
    states = {}
    for name, endpoint in sorted(service.endpoints.items()):
        circuit = None if endpoint.circuits is None else endpoint.circuits.circuit_for(node_id)
        if circuit is not None:
            states[name] = circuit.state
    return states
