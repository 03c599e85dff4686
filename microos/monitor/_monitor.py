"""Implements `node.monitor`: the health of services and nodes, and their resource usage.

Service and node health is disseminated by gossip, so it can be read locally. Check results and
statistics aren't replicated, so reading them requires querying every node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Protocol

import msgspec
import trio

from microos._base import limits
from microos._base.arguments import require_seconds, require_str
from microos._base.codec import Decoder, encode
from microos._base.version import microos_version
from microos._cluster.calls.broadcast import ClusterQuery, ask_member
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import HEALTH, Health, health_of
from microos._execution.handle import Handle, any_thread
from microos._net.diagnostics import LinkUp
from microos._security.access import AccessDenied
from microos._telemetry import process_metrics as process
from microos._telemetry.metric_registry import MetricFamily, Sample
from microos.discovery._discovery import Discovery, nodes_serving
from microos.discovery._record import services_of
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.kv._kv import Kv
from microos.monitor._checks import BoundCheck, CheckResult, CheckRunner
from microos.monitor._findings import Finding
from microos.monitor._inventory import Inventory, Outage
from microos.monitor._usage import ClusterUsage, ResourceUsage, UsageAndSymptoms, usage_from_metrics
from microos.router._router import Router

if TYPE_CHECKING:
    from microos.monitor._reachability import ReachabilityProber, ReachabilityReport

CHECKS = "microos.checks"
"""The internal endpoint that returns a node's `CheckResult` list."""

USAGE = "microos.usage"
"""The internal endpoint that returns a node's `ResourceUsage`."""

DENIALS = "microos.denials"
"""The internal endpoint that returns the requests that a node has denied, with their counts."""

REACHABILITY = "microos.reachability"
"""The internal endpoint that probes the network, and returns `ReachabilityReport`s by node name.

The request lists the nodes that the caller can't reach, such as clients behind NAT. A member that
has a link to one of them adds that node's report to its own.
"""

SYMPTOMS = "microos.symptoms"
"""The internal endpoint that returns a node's `ResourceUsage` and its encoded `Symptoms`."""

FINDINGS = "microos.findings"
"""The gateway endpoint on which a member evaluates the health rules for an untrusted client."""

FORWARD_MARGIN = 0.25
"""Seconds before its own deadline at which a member stops waiting for those nodes."""

DISK_WAIT = 0.25
"""The write latency, in seconds, above which a node reports its symptoms without using its disk."""

DIAL_BACK_DELAY = 0.5
"""Seconds between a node's first link and its dial-back check, which mustn't slow its startup."""


GRACE_PERIODS = 10
"""Extra probe periods to wait before reporting a broken link, to tolerate packet loss."""


_decode_flag: Decoder[bool] = Decoder(bool)
_decode_names: Decoder[list[str]] = Decoder(list[str])


class ClusterChecks(msgspec.Struct, frozen=True):
    """The result of `node.monitor.checks`.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.check
        ... async def database() -> None: ...
        >>> found = await node.monitor.checks()
        >>> [check.name for check in found.checks], found.missing
        (['database'], ())
    """

    checks: list[CheckResult]
    """The check results, sorted by service, check name and node."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time."""


class ServiceHealth(msgspec.Struct, frozen=True):
    """The aggregate health of a service's instances, as returned by `node.monitor.services`.

    Example:
        >>> stock = microos.Service("stock")
        >>> await node.wait_ready()
        >>> (service,) = node.monitor.services()
        >>> service.service, service.health, service.passing, service.down_since
        ('stock', 'passing', 1, None)
    """

    service: str
    """The service name."""
    health: Health
    """The health of the service's least healthy instance, or `critical` if it has none."""
    passing: int
    """The number of instances whose health is `passing`."""
    warning: int
    """The number of instances whose health is `warning`."""
    critical: int
    """The number of instances whose health is `critical`."""
    down_since: float | None = None
    """When the service lost its last instance, as Unix time, or None if it has instances."""


class NodeHealth(msgspec.Struct, frozen=True):
    """The state of one member, as returned by `node.monitor.nodes`.

    Example:
        >>> stock = microos.Service("stock")
        >>> await node.wait_ready()
        >>> (member,) = node.monitor.nodes()
        >>> member.name == node.name, member.services
        (True, {'stock': 'passing'})
    """

    name: str
    """The node's name."""
    node: str
    """The node ID."""
    state: str
    """`starting`, `ready`, `draining`, `left`, `suspect` or `dead`."""
    since: float
    """When the member entered this state, as Unix time."""
    services: dict[str, str]
    """Maps the member's services to their health, as of its latest announcement."""


class Denial(AccessDenied, frozen=True):
    """A group of identical requests that were denied, or would be if the policy were enforced.

    Example:
        >>> for denial in (await node.monitor.denials()).denials:
        ...     print(denial.count, denial.account, denial.resource, denial.enforced)
    """

    count: int
    """The number of such requests since the reporting nodes started."""
    last: float
    """The Unix time of the most recent such request."""


_CountedDenials = list[tuple[AccessDenied, tuple[int, float]]]


class ClusterDenials(msgspec.Struct, frozen=True):
    """The result of `node.monitor.denials`.

    Example:
        >>> found = await node.monitor.denials()
        >>> found.denials, found.missing
        ([], ())
    """

    denials: list[Denial]
    """The denials, most frequent first."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time."""


class FindingSource(Protocol):
    """The health engine, as seen by `Monitor`, whose queries the engine builds on."""

    async def findings(self, timeout: float, *, probe: bool) -> list[Finding]: ...

    async def metrics(self) -> list[MetricFamily]: ...


class Readiness(msgspec.Struct, frozen=True):
    """The result of a readiness probe."""

    reason: str
    """Why the node shouldn't receive traffic, or an empty string if it is ready."""
    summary: str
    """The reason without addresses or exception text, for unauthenticated clients."""
    checks: list[CheckResult]


class Monitor(Handle):
    """Health and resource monitoring for the cluster, available as `node.monitor`.

    Don't instantiate this class; each node creates its own. Apart from `forget_service` and
    `forget_node`, the coroutine methods are read-only, so they are safe to cancel.

    Example:
        >>> stock = microos.Service("stock")
        >>> await node.wait_ready()
        >>> for service in node.monitor.services():
        ...     print(service.service, service.health)
        stock passing
    """

    def __init__(
        self,
        kernel: Kernel,
        name: str,
        discovery: Discovery,
        router: Router,
        checks: Sequence[BoundCheck],
        engine: Callable[[], FindingSource],
        kv: Kv,
    ) -> None:
        self._kernel = kernel
        self._engine = engine
        self._kv = kv
        self._name = name
        self._discovery = discovery
        self._router = router
        self._inventory = Inventory(kernel, discovery)
        kernel.telemetry.add_cluster_metrics("services", self._instance_counts)
        self._checks = CheckRunner(kernel, name, checks)
        self._checks_query = ClusterQuery[list[CheckResult]](
            kernel,
            CHECKS,
            self._handle_checks,
            list[CheckResult],
            "health",
            "microos:service:read",
            attribute=lambda checks, client: [
                each for each in checks if kernel.members.may_announce(client.node_id, each.service)
            ],
        )
        self._usage_query = ClusterQuery[ResourceUsage](
            kernel, USAGE, self._handle_usage, ResourceUsage, "status", "microos:node:read"
        )
        self._denials_query = ClusterQuery[_CountedDenials](
            kernel,
            DENIALS,
            self._handle_denials,
            _CountedDenials,
            "policy.denials",
            "microos:policy:read",
        )
        # The reports stay encoded, so that a node needn't load their types until it is probed.
        self._reachability_query = ClusterQuery[dict[str, bytes]](
            kernel,
            REACHABILITY,
            self._handle_reachability,
            dict[str, bytes],
            "doctor",
            "microos:node:read",
            attribute=lambda reports, client: {client.name: reports.get(client.name, b"")},
            redact=lambda body: encode(()),
        )
        self._serve_health_engine()
        kernel.transport.links.on_probe = lambda connection: self._prober.serve_probe(connection)
        kernel.members.gossip.on_echo = lambda *echo: self._prober.receive_echo(*echo)
        self._has_peer = False
        self._is_dial_back_started = False
        kernel.telemetry.subscribe(LinkUp, self._start_dial_back)
        kernel.members.on_change(self._start_dial_back)

    def _serve_health_engine(self) -> None:
        kernel = self._kernel
        self._symptoms_query = ClusterQuery[UsageAndSymptoms](
            kernel, SYMPTOMS, self._handle_symptoms, UsageAndSymptoms, "doctor", "microos:node:read"
        )
        if not kernel.settings.client:
            kernel.gateway.serve(FINDINGS, self._relay_findings)
            kernel.telemetry.add_cluster_metrics("health", lambda _: self._engine().metrics())

    @any_thread
    def services(self) -> tuple[ServiceHealth, ...]:
        """Return the health of every known service, sorted by name, without any I/O.

        A service that has lost its last instance stays listed, with `down_since` set, until it
        returns or you call `forget_service`.
        """
        found = {name: self._health(name) for name in self._discovery.services()}
        for outage in self._inventory.service_outages():
            found[outage.name] = ServiceHealth(outage.name, "critical", 0, 0, 0, outage.since)
        return tuple(found[name] for name in sorted(found))

    def _health(self, service: str) -> ServiceHealth:
        found = [instance.health for instance in self._discovery.instances(service)]
        worst: Health = max(found, key=HEALTH.index, default="passing")
        return ServiceHealth(service, worst, *(found.count(each) for each in HEALTH))

    def nodes(self) -> tuple[NodeHealth, ...]:
        """Return the state of every member, including this node, sorted by name, without any I/O.

        A dead node and its services remain listed for a day (`gossip.reconnect_timeout`), and a
        voter for as long as `outages` lists it.
        """
        clock = self._kernel.runtime.clock
        started = clock.wall() - clock.now()
        members = listed_members(self._kernel.members.all())
        found: dict[str, NodeHealth] = {m.node_id: _node_health(m, started) for m in members}
        for outage in self._inventory.voter_outages():
            unlisted = NodeHealth(outage.name, outage.node_id, "dead", 0.0, {})
            listed = found.get(outage.node_id, unlisted)
            found[outage.node_id] = msgspec.structs.replace(listed, since=outage.since)
        return tuple(sorted(found.values(), key=lambda node: (node.name, node.node)))

    def outages(self) -> tuple[Outage, ...]:
        """Return the services that have no instances and the voters that are down, without any I/O.

        The cluster remembers both in the Raft log, so an outage stays listed across restarts until
        it ends, or until you call `forget_service` or `forget_node`. A voter without a data
        directory is forgotten as soon as another node has taken over its vote.
        """
        return (*self._inventory.service_outages(), *self._inventory.voter_outages())

    async def forget_service(self, service: str, *, timeout: float = 5.0) -> None:
        """Stop listing a retired service as down. It is remembered again if it ever returns.

        If the call is cancelled, the service may or may not have been forgotten.

        Args:
            service: The service name.
            timeout: Seconds to wait for a quorum. Defaults to 5.

        Raises:
            RejectedError: If the service is unknown, or still has instances.
            UnauthorizedError: If the caller lacks the scope `microos:monitor:write`.
            NoQuorumError: If a quorum of voters didn't respond in time.
            UncertainError: If the change was sent but not confirmed in time.
        """
        require_str("service", service)
        require_seconds("timeout", timeout)
        await self._inventory.forget_service(service, timeout)

    async def forget_node(self, node: str, *, timeout: float = 5.0) -> None:
        """Stop listing a node that won't return as down. It can still rejoin later.

        If the call is cancelled, the node may or may not have been forgotten.

        Args:
            node: The node's name or ID.
            timeout: Seconds to wait for a quorum. Defaults to 5.

        Raises:
            RejectedError: If the node is unknown, is running, or still has a vote or replicas.
            UnauthorizedError: If the caller lacks the scope `microos:monitor:write`.
            NoQuorumError: If a quorum of voters didn't respond in time.
            UncertainError: If the change was sent but not confirmed in time.
        """
        require_str("node", node)
        require_seconds("timeout", timeout)
        await self._inventory.forget_node(node, timeout)

    async def findings(self, *, probe: bool = False, timeout: float = 1.0) -> list[Finding]:
        """Return the cluster's current problems, most urgent first.

        These are the findings that `microos doctor`, the web console and the metric
        `microos_health_findings` report. Calls that arrive within a second share one evaluation,
        so polling is cheap. The method works without a quorum, and reports whatever it couldn't
        determine as a finding.

        Args:
            probe: If true, evaluate the rules afresh and test the network paths first, as `doctor`
                does, which can take up to three times `timeout` longer. By default, the results of
                a recent test are used.
            timeout: Seconds after which a node is reported as unresponsive. Defaults to 1.

        Raises:
            UnauthorizedError: If the caller lacks the scope `microos:node:read`.
            UnavailableError: If this node is an untrusted client and can't reach any member.
        """
        self._reachability_query.authorize()
        if not self._kernel.local.is_untrusted:
            return await self._engine().findings(timeout, probe=probe)
        # An untrusted client holds only part of the cluster's state.
        response = await ask_member(self._kernel, FINDINGS, encode(probe), 4 * timeout)
        decode: Decoder[list[Finding]] = Decoder(list[Finding])
        return decode(response)

    async def _relay_findings(self, call: IncomingCall) -> bytes:
        # The result is shared with other callers, so the client doesn't get to choose the timeout.
        return encode(await self.findings(probe=_decode_flag(call.body)))

    async def checks(self, *, service: str = "", timeout: float = 1.0) -> ClusterChecks:
        """Return the latest health check results from all nodes.

        Args:
            service: Only return this service's checks. By default, all checks are returned.
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.

        Raises:
            ValueError: If `service` is neither running nor listed as down.
        """
        is_down = any(each.name == service for each in self._inventory.service_outages())
        nodes = () if is_down else nodes_serving(self._discovery, service)
        return await self._query_checks(service, nodes, timeout)

    async def _query_checks(
        self, service: str, nodes: Collection[str] | None, timeout: float
    ) -> ClusterChecks:
        responses, missing = await self._checks_query.ask(b"", timeout, nodes=nodes)
        checks = [
            msgspec.structs.replace(result, node=name)
            for name, results in responses.items()
            for result in results
            if service in ("", result.service)
        ]
        checks.sort(key=lambda result: (result.service, result.name, result.node))
        return ClusterChecks(checks, missing)

    async def _failing_checks(self, timeout: float, service: str = "") -> ClusterChecks:
        """Like `checks`, but only for failures, so it only queries nodes that gossip one."""
        nodes = {
            each.node
            for each in self._discovery.all_instances()
            if each.health != "passing" and each.reachable and service in ("", each.service)
        }
        if not nodes:
            return ClusterChecks([], ())
        found = await self._query_checks(service, nodes, timeout)
        failing = [each for each in found.checks if each.state in ("warning", "critical")]
        return ClusterChecks(failing, found.missing)

    async def _failing_engines(self, timeout: float) -> list[tuple[str, str, str]]:
        """Return the setting, the node's name and the problem for each failing engine probe."""
        from microos.monitor._symptoms import read_symptoms

        reports, _ = await self._symptoms_query.ask(b"", timeout)
        return sorted(
            (setting, name, problem)
            for name, (_, report) in reports.items()
            if (symptoms := read_symptoms(report, is_trusted=False))
            for setting, _, problem, _ in symptoms.engines
            if problem
        )

    async def _instance_counts(self, timeout: float) -> list[MetricFamily]:
        samples = [
            Sample((each.service, health), float(getattr(each, health)))
            for each in self.services()
            for health in HEALTH
        ]
        description = "Instances of each service, by health. All are 0 while a service is down."
        labels = "service", "health"
        return [MetricFamily("microos_service_instances", "gauge", description, labels, samples)]

    async def statistics(self, *, timeout: float = 1.0) -> ClusterUsage:
        """Return the resource usage and handler statistics of all nodes.

        Args:
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.
        """
        responses, missing = await self._usage_query.ask(b"", timeout)
        nodes = [msgspec.structs.replace(responses[name], node=name) for name in sorted(responses)]
        return ClusterUsage(nodes, missing)

    async def denials(self, *, timeout: float = 1.0) -> ClusterDenials:
        """Return the requests that nodes have denied, or would deny if the policy were enforced.

        Args:
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.
        """
        responses, missing = await self._denials_query.ask(b"", timeout)
        counts: Counter[AccessDenied] = Counter()
        times: dict[AccessDenied, float] = {}
        for found in responses.values():
            for denied, (count, last) in found:
                counts[denied] += count
                times[denied] = max(last, times.get(denied, 0.0))
        denials = [
            Denial(**msgspec.structs.asdict(denied), count=count, last=times[denied])
            for denied, count in counts.most_common(limits.DENIAL_KINDS_MAX)
        ]
        return ClusterDenials(denials, missing)

    def _readiness(self) -> Readiness:
        """Return whether this node should receive traffic, along with its check results.

        A node is ready once it has synced its data (see `Node.wait_ready`), unless a health check
        is critical or the node is shutting down. This method performs no I/O.
        """
        phase, checks = self._kernel.members.health.phase, self._checks.results()
        failed = {
            f"health check {result.service}.{result.name} is failing": result.note
            for result in checks
            # Ignore database checks, since queries can be routed through another node.
            if result.state == "critical" and not result.service.startswith("db.")
        }
        if phase == "starting":
            reason = self._kernel.readiness.reason() or "not ready yet"
            summary = "the node is starting; `microos status` says what it is waiting for"
        elif phase == "draining":
            reason = summary = "the node is stopping"
        elif reason := self._kernel.readiness.missing_data():
            summary = "the node lacks some of its data; `microos status` says which"
        else:
            reason = "; ".join(f"{problem}: {note}" for problem, note in failed.items())
            summary = "; ".join(failed)
        return Readiness(reason, summary, checks)

    @cached_property
    def _prober(self) -> ReachabilityProber:
        from microos.monitor._reachability import ReachabilityProber

        return ReachabilityProber(self._kernel, self._router)

    def _start_dial_back(self, link: LinkUp | None = None) -> None:
        """Start the dial-back check, once this node has found a peer and must be dialable."""
        kernel, clock = self._kernel, self._kernel.runtime.clock
        self._has_peer |= link is not None
        if self._is_dial_back_started or not self._has_peer:
            return

        async def check() -> None:
            await clock.sleep_until(clock.now() + DIAL_BACK_DELAY)
            await self._prober.dial_back.check()

        if any(m.node_id == kernel.node_id and not m.is_leaf for m in kernel.members.all()):
            self._is_dial_back_started = True
            kernel.tasks.spawn(check)

    async def _probe_network(
        self, unreached: Sequence[str], timeout: float
    ) -> dict[str, ReachabilityReport]:
        """Have every node probe its peers, and return the reports by node name.

        Args:
            unreached: The names of the nodes that other members should ask on our behalf.
        """
        from microos.monitor._reachability import read_reports

        responses, _ = await self._reachability_query.ask(encode(unreached), timeout)
        encoded = {name: each for found in responses.values() for name, each in found.items()}
        return read_reports(encoded, self._kernel.members.all())

    async def _handle_reachability(self, call: IncomingCall) -> bytes:
        kernel, unreached = self._kernel, frozenset(_decode_names(call.body))
        linked = {
            member.node_id
            for member in kernel.members.all()
            if member.name in unreached and kernel.transport.links.is_linked(member.node_id)
        }
        reports: dict[str, bytes] = {}

        async def forward() -> None:
            timeout = call.deadline - kernel.runtime.clock.now() - FORWARD_MARGIN
            responses, _ = await self._reachability_query.collect(encode(()), timeout, nodes=linked)
            for each in responses.values():
                reports.update(each)

        async with trio.open_nursery() as nursery:
            if linked and not kernel.settings.client:
                nursery.start_soon(forward)
            own = await self._prober.report(self._unheard())
        return encode({**reports, self._name: encode(own)})

    async def _handle_checks(self, call: IncomingCall) -> bytes:
        return encode(self._checks.results())

    async def _handle_denials(self, call: IncomingCall) -> bytes:
        return encode(list(self._kernel.access_control.denials.items()))

    async def _handle_usage(self, call: IncomingCall) -> bytes:
        return encode(await self._resource_usage())

    async def _handle_symptoms(self, call: IncomingCall) -> bytes:
        from microos.monitor._symptoms import collect_symptoms

        symptoms = collect_symptoms(self._kernel, self._router, self._kv)
        # Asking a slow disk for its free space would make the whole node look unresponsive.
        is_slow = max(symptoms.sync_latency, symptoms.sync_pending) > DISK_WAIT
        usage = await self._resource_usage(reads_disk=not is_slow, has_handlers=False)
        return encode((usage, encode(symptoms)))

    async def _resource_usage(
        self, *, reads_disk: bool = True, has_handlers: bool = True
    ) -> ResourceUsage:
        kernel, free, size = self._kernel, 0.0, 0.0
        if reads_disk and kernel.settings.data_dir is not None:
            with suppress(OSError):
                free, size = await kernel.runtime.disk.space()
        names = ["microos_loop_delay_seconds", *["microos_handler_duration_seconds"] * has_handlers]
        families = [
            *process.collect(),
            *(kernel.telemetry.metrics.by_name[n].collect() for n in names),
        ]
        return msgspec.structs.replace(
            usage_from_metrics(self._name, {family.name: family for family in families}),
            disk_free=free,
            disk_size=size,
            version=microos_version(),
            time=kernel.runtime.clock.wall(),
            reason=kernel.readiness.reason(),
            unheard=self._unheard(),
        )

    def _unheard(self) -> tuple[str, ...]:
        """Return the names of the members whose link to this node is broken in either direction.

        A probe succeeds only if the link works in both directions. In every third probe period,
        each member probes its next peer in round-robin order, so there is an upper bound on the
        time between successful probes on a healthy link.
        """
        kernel = self._kernel
        members, heard = kernel.members.all(), kernel.members.gossip.core.last_heard()
        probed = set(kernel.members.gossip.core.probed_regularly())
        living = [m for m in members if m.state is MemberState.ALIVE and m.node_id in probed]
        silence = (3 * len(living) + GRACE_PERIODS) * kernel.settings.gossip.probe_interval
        after = kernel.runtime.clock.now() - silence
        return tuple(m.name for m in living if heard[m.node_id] < after and m.since < after)


def _node_health(member: GossipMember, started: float) -> NodeHealth:
    """Return the state of a member.

    Args:
        started: The Unix time at which this node's monotonic clock read 0.
    """
    health = health_of(member)
    is_alive = member.state is MemberState.ALIVE
    return NodeHealth(
        member.name,
        member.node_id,
        health.phase if is_alive else member.state.name.lower(),
        health.since if is_alive and health.since else started + member.since,
        dict(services_of(member)),
    )
