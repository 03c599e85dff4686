"""The health reports that nodes ask of each other: checks, usage, symptoms and reachability.

This module holds both ends of each query. `Monitor` presents the results to applications, and the
health evaluator applies its rules to them.
"""

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

import msgspec
import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.security.denials import AccessDenied
from microos._base.telemetry import process_metrics as process
from microos._base.version import microos_version
from microos._kernel.calls.broadcast import ClusterQuery
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.formation.readiness import AWAITING_STATE
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import HEALTH, Health
from microos._kernel.net.diagnostics import LinkUp
from microos.config._value import DeclaredValues
from microos.discovery._discovery import Discovery
from microos.discovery._registration import Registration
from microos.discovery._registry import Registry
from microos.gossip.members import MemberState
from microos.kv._kv import Kv
from microos.monitor._checks import CheckResult, CheckRunner
from microos.monitor._evidence.symptoms import collect_symptoms, read_symptoms
from microos.monitor._evidence.usage import ResourceUsage, UsageAndSymptoms, usage_from_metrics
from microos.monitor._inventory.state_machine import Inventory
from microos.monitor._network.reachability import (
    ReachabilityReport,
    ReachabilityTester,
    read_reports,
)
from microos.router._routing import Routing

if TYPE_CHECKING:
    from microos.event._log.local import EventLog

CHECKS = "microos.checks"
"""The internal endpoint that returns a node's `CheckResult` list."""

USAGE = "microos.usage"
"""The internal endpoint that returns a node's `ResourceUsage`."""

DENIALS = "microos.denials"
"""The internal endpoint that returns the requests that a node has denied, with their counts."""

REACHABILITY = "microos.reachability"
"""The internal endpoint that tests the network, and returns `ReachabilityReport`s by node name.

The request lists the nodes that the caller can't reach, such as clients behind NAT. A member that
has a link to one of them adds that node's report to its own.
"""

SYMPTOMS = "microos.symptoms"
"""The internal endpoint that returns a node's `ResourceUsage` and its encoded `Symptoms`."""

FORWARD_MARGIN = 0.25
"""Seconds before its own deadline at which a member stops waiting for those nodes."""

DISK_WAIT = 0.25
"""The write latency, in seconds, above which a node reports its symptoms without using its disk."""

DIAL_BACK_DELAY = 0.5
"""Seconds between a node's first link and its dial-back check, which mustn't slow its startup."""


GRACE_PERIODS = 10
"""Extra probe periods to wait before reporting a broken link, to tolerate packet loss."""


_decode_names: Decoder[list[str]] = Decoder(list[str])

_UNKNOWN_SPACE = (0.0, 0.0)
"""The free space and the size reported for a disk that is absent, unreadable or wasn't asked."""

_NO_UNREACHED_NODES = encode(())
"""A `REACHABILITY` request that lists no nodes, and so isn't forwarded."""

_CountedDenials = list[tuple[AccessDenied, tuple[int, float]]]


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

    Imported instances only count for a service that this cluster doesn't run itself. That service
    is as healthy as the best of them, except that one instance's warning counts for all.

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


class Readiness(msgspec.Struct, frozen=True):
    """What the readiness endpoint reports."""

    reason: str
    """Why the node shouldn't receive traffic, or an empty string if it is ready."""
    summary: str
    """The reason without addresses or exception text, for unauthenticated clients."""
    checks: list[CheckResult]
    failing: str
    """The part of the summary that is about failing checks."""


def _check_result_of(registration: Registration, *, is_stale: bool) -> CheckResult:
    """Present a registered server's health as the result of its TTL check or HTTP check."""
    name = "ttl" if registration.ttl else "http"
    stale_note = f"it was {registration.state} when this node lost contact with the leader"
    return CheckResult(
        registration.service,
        name,
        node=registration.id,
        state="unknown" if is_stale else registration.state,
        note=stale_note if is_stale else registration.note,
        time=registration.since,
        is_registered=True,
    )


def _problems_for_readiness(checks: list[CheckResult]) -> dict[str, str]:
    """Return a message for each check that makes the node unready, mapped to the check's note."""
    return {
        f"health check {result.service}.{result.name} is failing": result.note
        for result in checks
        # Ignore database checks, since queries can be routed through another node.
        if result.state == "critical" and not result.service.startswith("db.")
    }


class HealthReports:
    """Reports this node's health to other nodes, and asks for theirs."""

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        registry: Registry,
        inventory: Inventory,
        checks: CheckRunner,
        routing: Routing,
        kv: Kv,
        events: EventLog | None,
        config_values: DeclaredValues,
        config_sources: Callable[[], Sequence[tuple[str, str]]],
        unrelayed_outboxes: Callable[[], Sequence[tuple[str, str, str]]],
        lost_tables: Callable[[], Sequence[tuple[str, str]]],
    ) -> None:
        self._kernel = kernel
        self._discovery = discovery
        self._registry = registry
        self._inventory = inventory
        self._checks = checks
        self._routing = routing
        self._kv = kv
        self._events = events
        self._config_values = config_values
        self._config_sources = config_sources
        self._unrelayed_outboxes = unrelayed_outboxes
        self._lost_tables = lost_tables
        self._reachability = ReachabilityTester(kernel, routing)

        # Each query both serves its endpoint and asks it of the other nodes.
        self._checks_query = ClusterQuery[list[CheckResult]](
            kernel.broadcaster,
            CHECKS,
            self._handle_checks,
            response_type=list[CheckResult],
            operation="health",
            scope="microos:service:read",
        )
        self.usage_query = ClusterQuery[ResourceUsage](
            kernel.broadcaster,
            USAGE,
            self._handle_usage,
            response_type=ResourceUsage,
            operation="status",
            scope="microos:node:read",
        )
        self.denials_query = ClusterQuery[_CountedDenials](
            kernel.broadcaster,
            DENIALS,
            self._handle_denials,
            response_type=_CountedDenials,
            operation="policy.denials",
            scope="microos:policy:read",
        )
        # The reports stay encoded, so that each can be validated on its own.
        self.reachability_query = ClusterQuery[dict[str, bytes]](
            kernel.broadcaster,
            REACHABILITY,
            self._handle_reachability,
            response_type=dict[str, bytes],
            operation="doctor",
            scope="microos:node:read",
        )
        self.symptoms_query = ClusterQuery[UsageAndSymptoms](
            kernel.broadcaster,
            SYMPTOMS,
            self._handle_symptoms,
            response_type=UsageAndSymptoms,
            operation="doctor",
            scope="microos:node:read",
        )

        kernel.transport.links.serve_reachability_tests(self._reachability.serve_test)
        kernel.members.gossip.on_echo(self._reachability.receive_echo)

        # The dial-back check starts once this node has a peer and is listed as one that others
        # dial. Either can happen first.
        self._has_peer = False
        self._is_dial_back_started = False
        kernel.telemetry.subscribe(LinkUp, self._start_dial_back)
        kernel.members.on_change(self._start_dial_back)

    def services(self) -> tuple[ServiceHealth, ...]:
        """Return the health of every known service. See `Monitor.services`."""
        health = {name: self._health(name) for name in self._discovery.services()}
        for outage in self._inventory.service_outages():
            health[outage.name] = ServiceHealth(
                outage.name, "critical", passing=0, warning=0, critical=0, down_since=outage.since
            )
        return tuple(health[name] for name in sorted(health))

    def _health(self, service: str) -> ServiceHealth:
        instances = self._discovery.instances(service)
        health: Health
        if found := [each.health for each in instances if not each.cluster]:
            health = max(found, key=HEALTH.index)
        else:  # Imported instances are alternative ways to the service, so one good one is enough.
            found = [each.health for each in instances]
            health = min(found, key=HEALTH.index, default="passing")
            # But a member that has forwarded no calls lately can't know that they fail.
            if "warning" in found:
                health = "warning"
        return ServiceHealth(service, health, *(found.count(each) for each in HEALTH))

    def readiness(self) -> Readiness:
        """Return whether this node should receive traffic, along with its check results.

        A node is ready once it has synced its data (see `Node.wait_ready`), unless a health check
        is critical or the node is shutting down. This method performs no I/O.
        """
        phase = self._kernel.members.health.phase
        checks = self._checks.results()
        notes_by_problem = _problems_for_readiness(checks)
        failing = "; ".join(notes_by_problem.keys())

        # The reason may quote addresses and exceptions. The summary must not, because anyone may
        # ask for it. Both end up empty if nothing is wrong.
        if phase == "starting":
            reason = self._kernel.readiness.reason() or "not ready yet"
            summary = "the node is starting; `microos status` says what it is waiting for"
            if not self._kernel.readiness.has_state.is_set():
                summary = f"the node is starting, and {AWAITING_STATE}; `microos status` says why"
            elif self._kernel.log.is_stale:
                summary = "the node is starting, and uses a stale copy until there is a quorum"
        elif phase == "draining":
            reason = "the node is stopping"
            summary = reason
        elif missing_config := self._kernel.readiness.missing_config():
            reason = missing_config
            summary = "the node is waiting for a config source; `microos doctor` says which"
        elif missing_data := self._kernel.readiness.missing_data():
            reason = missing_data
            summary = "the node lacks some of its data; `microos status` says which"
        else:
            reason = "; ".join(f"{problem}: {note}" for problem, note in notes_by_problem.items())
            summary = failing
        return Readiness(reason=reason, summary=summary, checks=checks, failing=failing)

    async def query_checks(
        self, service: str, nodes: Collection[str] | None, timeout: float
    ) -> ClusterChecks:
        responses, missing = await self._checks_query.ask(b"", timeout, nodes=nodes)
        checks = [
            msgspec.structs.replace(result, node=name)
            for name, results in responses.items()
            for result in results
            if service in ("", result.service)
        ]
        checks += [
            _check_result_of(each, is_stale=self._kernel.log.is_stale)
            for each in self._registry.registrations.values()
            if service in ("", each.service) and (each.health or each.ttl)
        ]
        checks.sort(key=lambda result: (result.service, result.name, result.node))
        return ClusterChecks(checks, missing)

    async def failing_checks(self, timeout: float, service: str = "") -> ClusterChecks:
        """Like `query_checks`, but only for failures, so it only queries nodes that gossip one."""
        nodes = {
            each.node
            for each in self._discovery.all_instances()
            if each.health != "passing" and each.reachable and service in ("", each.service)
        }
        if not nodes:
            return ClusterChecks([], ())
        results = await self.query_checks(service, nodes, timeout)
        failing = [each for each in results.checks if each.state in ("warning", "critical")]
        return ClusterChecks(failing, results.missing)

    async def failing_engines(self, timeout: float) -> list[tuple[str, str, str]]:
        """Return the setting, the node's name and the problem for each failing engine ping."""
        reports, _ = await self.symptoms_query.ask(b"", timeout)
        failing = []
        for name, (_, report) in reports.items():
            symptoms = read_symptoms(report)
            if symptoms is None:
                continue
            for setting, _url, problem, _age in symptoms.engines:
                if problem:
                    failing.append((setting, name, problem))
        return sorted(failing)

    async def run_network_tests(
        self, unreached: Sequence[str], timeout: float
    ) -> dict[str, ReachabilityReport]:
        """Have every node test the paths to its peers, and return the reports by node name.

        Args:
            unreached: The names of the nodes that other members should ask on our behalf.
        """
        responses, _ = await self.reachability_query.ask(encode(unreached), timeout)
        encoded: dict[str, bytes] = {}
        for reports in responses.values():
            encoded.update(reports)
        return read_reports(encoded, self._kernel.members.all())

    def _start_dial_back(self, link: LinkUp | None = None) -> None:
        """Start the dial-back check, once this node has found a peer and must be dialable."""
        kernel = self._kernel
        clock = self._kernel.runtime.clock
        if link is not None:
            self._has_peer = True
        if self._is_dial_back_started or not self._has_peer:
            return

        async def check() -> None:
            await clock.sleep(DIAL_BACK_DELAY)
            await self._reachability.dial_back.check()

        if any(m.node_id == kernel.node_id and not m.is_leaf for m in kernel.members.all()):
            self._is_dial_back_started = True
            kernel.tasks.spawn(check)

    async def _handle_reachability(self, call: IncomingCall) -> bytes:
        """Test our own paths, and fetch the reports of linked nodes that the caller can't reach."""
        kernel = self._kernel
        unreached = frozenset(_decode_names(call.body))
        linked = {
            member.node_id
            for member in kernel.members.all()
            if member.name in unreached and kernel.transport.links.is_linked(member.node_id)
        }
        forwarded_reports: dict[str, bytes] = {}

        async def forward() -> None:
            timeout = call.deadline - kernel.runtime.clock.now() - FORWARD_MARGIN
            query = self.reachability_query
            responses, _ = await query.collect(_NO_UNREACHED_NODES, timeout, nodes=linked)
            for reports_by_name in responses.values():
                forwarded_reports.update(reports_by_name)

        # Only members forward the request, and they run their own tests in the meantime.
        async with trio.open_nursery() as nursery:
            if linked and not kernel.settings.client:
                nursery.start_soon(forward)
            own_report = await self._reachability.report(self._unheard())
        return encode({**forwarded_reports, self._kernel.name: encode(own_report)})

    async def _handle_checks(self, call: IncomingCall) -> bytes:
        return encode(self._checks.results())

    async def _handle_denials(self, call: IncomingCall) -> bytes:
        return encode(list(self._kernel.denials.counts.items()))

    async def _handle_usage(self, call: IncomingCall) -> bytes:
        return encode(await self._resource_usage())

    async def _handle_symptoms(self, call: IncomingCall) -> bytes:
        symptoms = collect_symptoms(
            self._kernel,
            self._routing,
            self._kv,
            self._events,
            self._config_values,
            self._config_sources(),
            self._unrelayed_outboxes(),
            self._lost_tables(),
        )
        # Asking a slow disk for its free space would make the whole node look unresponsive.
        is_slow = max(symptoms.sync_latency, symptoms.sync_pending) > DISK_WAIT
        usage = await self._resource_usage(reads_disk=not is_slow, includes_handlers=False)
        return encode((usage, encode(symptoms)))

    async def _resource_usage(
        self, *, reads_disk: bool = True, includes_handlers: bool = True
    ) -> ResourceUsage:
        """Return what this process is using, and why the node isn't ready, if it isn't.

        Args:
            reads_disk: Whether to ask the disk for its size and free space, which may be slow.
            includes_handlers: Whether to include the statistics of the request handlers.
        """
        kernel = self._kernel
        if reads_disk:
            free, size = await self._disk_space()
        else:
            free, size = _UNKNOWN_SPACE

        metrics = kernel.telemetry.metrics.by_name
        families = [*process.collect(), metrics["microos_loop_delay_seconds"].collect()]
        if includes_handlers:
            families.append(metrics["microos_handler_duration_seconds"].collect())
        usage = usage_from_metrics(kernel.name, {family.name: family for family in families})

        # Add the fields that don't come from metrics.
        return msgspec.structs.replace(
            usage,
            disk_free=free,
            disk_size=size,
            version=microos_version(),
            time=kernel.runtime.clock.wall(),
            reason=kernel.readiness.reason(),
            unheard=self._unheard(),
        )

    async def _disk_space(self) -> tuple[float, float]:
        """Return the free space and the size of the data directory's disk, in bytes."""
        if self._kernel.settings.data_dir is None:
            return _UNKNOWN_SPACE
        try:
            return await self._kernel.runtime.disk.space()
        except OSError:
            return _UNKNOWN_SPACE

    def _unheard(self) -> tuple[str, ...]:
        """Return the names of the members whose link to this node is broken in either direction.

        A probe succeeds only if the link works in both directions. In every third probe period,
        each member probes its next peer in round-robin order, so there is an upper bound on the
        time between successful probes on a healthy link.
        """
        kernel = self._kernel
        members = kernel.members.all()
        heard = kernel.members.gossip.core.last_heard()
        probed = set(kernel.members.gossip.core.probed_regularly())
        living = [m for m in members if m.state is MemberState.ALIVE and m.node_id in probed]
        silence = (3 * len(living) + GRACE_PERIODS) * kernel.settings.gossip.probe_interval
        after = kernel.runtime.clock.now() - silence
        return tuple(m.name for m in living if heard[m.node_id] < after and m.since < after)
