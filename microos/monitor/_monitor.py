"""`node.monitor`: the health of services and nodes, and the figures of their processes.

    for found in node.monitor.services():
        print(found.service, found.health)

Services and nodes are read from the announcements of all members, without any request. Checks
and statistics are kept by their own node, so these methods ask all nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec

from microos._base import limits
from microos._base.codec import encode
from microos._base.handle import Handle, any_thread
from microos._cluster.calls.broadcast import call_all
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import HEALTH, Health, health_of
from microos._security.access import AccessDenied
from microos._telemetry import process_metrics as process
from microos._telemetry.distribution import Distribution
from microos._telemetry.metric_registry import Family
from microos._telemetry.span_recorder import CANCELLED
from microos.discovery._discovery import Discovery, nodes_serving
from microos.discovery._record import decode_record, is_internal
from microos.errors import RemoteProtocolError
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.monitor._checks import BoundCheck, CheckResult, CheckRunner

CHECKS = "microos.checks"
"""Endpoint of every node: returns a list of `CheckResult`."""

USAGE = "microos.usage"
"""Endpoint of every node: returns its `Usage`."""

REFUSALS = "microos.refusals"
"""Endpoint of every node: returns what it has refused, and how often."""

DROPPED = (CANCELLED, "UncertainError")
"""Outcomes of a handler whose caller did not learn the result."""


UNHEARD_PERIODS = 10
"""Further periods without a probe, because members also probe others and lose messages."""


class FoundChecks(msgspec.Struct, frozen=True):
    """The answer to `node.monitor.checks`."""

    checks: list[CheckResult]
    """Sorted by service, name and node."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer."""


class ServiceHealth(msgspec.Struct, frozen=True):
    """The health of all instances of a service."""

    service: str
    health: Health
    """The worst of its instances."""
    passing: int
    """Number of instances with this health, like the next two."""
    warning: int
    critical: int


class NodeHealth(msgspec.Struct, frozen=True):
    """The state of a member."""

    name: str
    node: str
    """Its id."""
    state: str
    """`starting`, `ready`, `draining`, `left`, `suspect` or `dead`."""
    since: float
    """When this state began [s since 1970]."""
    services: dict[str, str]
    """Its services and their health, as it has last announced them."""


class HandlerUsage(msgspec.Struct, frozen=True):
    """The calls of an endpoint that a node has answered since its start."""

    endpoint: str
    count: int
    errors: int
    """Calls whose handler has raised an error."""
    dropped: int
    """Calls whose caller did not learn the result, for example because its time was over."""
    mean: float
    """Duration [s], like the next two."""
    deviation: float
    p95: float


class Usage(msgspec.Struct, frozen=True):
    """The use of resources by the process of a node. Values that the system lacks are 0."""

    node: str
    """The name of the node."""
    cpu: float
    """Processor time since the start of the process [s]."""
    memory: int
    """[bytes]"""
    threads: int
    open_files: int
    loop_delay: float
    """99 % of the measured delays of the event loop are shorter [s]."""
    gc_pause: float
    """Total duration of all garbage collections [s]."""
    handlers: list[HandlerUsage]
    """By endpoint."""
    files_max: int = 0
    """Most files that the process may open."""
    disk_free: float = 0.0
    """Free space in the data directory [bytes]."""
    disk_size: float = 0.0
    """Size of its file system [bytes]. 0: the node has no data directory."""
    version: str = ""
    """Of microos."""
    time: float = 0.0
    """The wall clock of the node [s since 1970]."""
    reason: str = ""
    """Why the node cannot serve; empty if it can."""
    unheard: tuple[str, ...] = ()
    """Names of living members from which this node hears nothing. Other members reach them."""


class FoundUsage(msgspec.Struct, frozen=True):
    """The answer to `node.monitor.statistics`."""

    nodes: list[Usage]
    """Sorted by name."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer."""


class Refusal(AccessDenied, frozen=True):
    """Something that nodes have refused, or would have if the rules were enforced."""

    count: int
    """How often, since these nodes have started."""
    last: float
    """When it happened last [s since 1970]."""


class FoundRefusals(msgspec.Struct, frozen=True):
    """The answer to `node.monitor.refusals`."""

    refusals: list[Refusal]
    """The most frequent one first."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer."""


class Readiness(msgspec.Struct, frozen=True):
    """Whether a node should get requests."""

    reason: str
    """Why not; empty if it should."""
    checks: list[CheckResult]


class Monitor(Handle):
    """`node.monitor`."""

    def __init__(
        self, kernel: Kernel, name: str, discovery: Discovery, checks: Sequence[BoundCheck]
    ) -> None:
        self._kernel = kernel
        self._name = name
        self._discovery = discovery
        self._checks = CheckRunner(kernel, name, checks)
        kernel.calls.serve(CHECKS, self._answer_checks)
        kernel.calls.serve(USAGE, self._answer_usage)
        kernel.calls.serve(REFUSALS, self._answer_refusals)

    @any_thread
    def services(self) -> tuple[ServiceHealth, ...]:
        """Return the health of all known services, sorted by name. No I/O.

        A service whose nodes have all died is critical.
        """
        found = {name: self._health(name) for name in self._discovery.services()}
        for node in self.nodes():
            if node.state == "dead":
                for name in node.services:
                    found.setdefault(name, ServiceHealth(name, "critical", 0, 0, 0))
        return tuple(found[name] for name in sorted(found))

    def _health(self, service: str) -> ServiceHealth:
        found = [instance.health for instance in self._discovery.instances(service)]
        worst: Health = max(found, key=HEALTH.index, default="passing")
        return ServiceHealth(service, worst, *(found.count(each) for each in HEALTH))

    def nodes(self) -> tuple[NodeHealth, ...]:
        """Return the state of all members including this node, sorted by name. No I/O.

        Members remember a dead node and its services for a day (`gossip.reconnect_timeout`).
        """
        clock = self._kernel.runtime.clock
        started = clock.wall() - clock.now()
        found = [_node_health(m, started) for m in listed_members(self._kernel.members.all())]
        return tuple(sorted(found, key=lambda node: (node.name, node.node)))

    async def checks(self, *, service: str = "", timeout: float = 1.0) -> FoundChecks:
        """Ask all nodes for the last results of their checks.

        Args:
            service: Only its checks.
            timeout: Nodes that answer later are named in `missing` [s].

        Raises:
            ValueError: No node has the service.
        """
        nodes = nodes_serving(self._discovery, service)
        answers, missing = await call_all(
            self._kernel, CHECKS, b"", list[CheckResult], timeout, nodes=nodes
        )
        checks = [
            msgspec.structs.replace(result, node=name)
            for name, results in answers.items()
            for result in results
            if service in ("", result.service)
        ]
        checks.sort(key=lambda result: (result.service, result.name, result.node))
        return FoundChecks(checks, missing)

    async def statistics(self, *, timeout: float = 1.0) -> FoundUsage:
        """Ask all nodes for the use of their processes, and for the calls that they have answered.

        Args:
            timeout: Nodes that answer later are named in `missing` [s].
        """
        answers, missing = await call_all(self._kernel, USAGE, b"", Usage, timeout)
        nodes = [msgspec.structs.replace(answers[name], node=name) for name in sorted(answers)]
        return FoundUsage(nodes, missing)

    async def refusals(self, *, timeout: float = 1.0) -> FoundRefusals:
        """Ask all nodes what they have refused, or would have if the rules were enforced.

        Args:
            timeout: Nodes that answer later are named in `missing` [s].
        """
        answers, missing = await call_all(
            self._kernel, REFUSALS, b"", list[tuple[AccessDenied, tuple[int, float]]], timeout
        )
        counts: Counter[AccessDenied] = Counter()
        times: dict[AccessDenied, float] = {}
        for found in answers.values():
            for refused, (count, last) in found:
                counts[refused] += count
                times[refused] = max(last, times.get(refused, 0.0))
        refusals = [
            Refusal(**msgspec.structs.asdict(refused), count=count, last=times[refused])
            for refused, count in counts.most_common(limits.DENIAL_KINDS_MAX)
        ]
        return FoundRefusals(refusals, missing)

    def _readiness(self) -> Readiness:
        """Return whether this node should get requests, with the results of its checks. No I/O.

        A node is ready once it holds its data (`Node.wait_ready`), unless a check fails or it is
        stopping.
        """
        phase, checks = self._kernel.members.health.phase, self._checks.results()
        failed = (
            f"the check {result.service}.{result.name} fails: {result.note}"
            for result in checks
            # The calls of this node use a database through another node while this one cannot.
            if result.state == "critical" and not result.service.startswith("db.")
        )
        if phase == "starting":
            reason = self._kernel.readiness.reason() or "not ready yet"
        elif phase == "draining":
            reason = "the node is stopping"
        else:
            reason = self._kernel.readiness.missing_data() or "; ".join(failed)
        return Readiness(reason, checks)

    async def _answer_checks(self, call: IncomingCall) -> bytes:
        return encode(self._checks.results())

    async def _answer_refusals(self, call: IncomingCall) -> bytes:
        return encode(list(self._kernel.access_control.refusals.items()))

    async def _answer_usage(self, call: IncomingCall) -> bytes:
        kernel, free, size = self._kernel, 0.0, 0.0
        if kernel.settings.data_dir is not None:
            with suppress(OSError):
                free, size = await kernel.runtime.disk.space()
        families = [*process.collect(), *kernel.telemetry.metrics.collect(has_sources=False)]
        usage = msgspec.structs.replace(
            _usage(self._name, {family.name: family for family in families}),
            disk_free=free,
            disk_size=size,
            version=process.own_version(),
            time=kernel.runtime.clock.wall(),
            reason=kernel.readiness.reason(),
            unheard=self._unheard(),
        )
        return encode(usage)

    def _unheard(self) -> tuple[str, ...]:
        """Return the members to which the connection fails, in one direction at least.

        Two members hear from each other at each probe. A member probes all others in turn, in every
        third of its periods.
        """
        kernel = self._kernel
        members, heard = kernel.members.all(), kernel.members.gossip.core.last_heard()
        living = [m for m in members if m.state is MemberState.ALIVE and m.node_id in heard]
        silence = (3 * len(living) + UNHEARD_PERIODS) * kernel.settings.gossip.probe_interval
        after = kernel.runtime.clock.now() - silence
        return tuple(m.name for m in living if heard[m.node_id] < after and m.since < after)


def _node_health(member: GossipMember, started: float) -> NodeHealth:
    """Return the state of a member.

    Args:
        started: When the clock of this node was 0 [s since 1970].
    """
    health = health_of(member)
    is_alive = member.state is MemberState.ALIVE
    return NodeHealth(
        member.name,
        member.node_id,
        health.phase if is_alive else member.state.name.lower(),
        health.since if is_alive and health.since else started + member.since,
        services_of(member),
    )


def services_of(member: GossipMember) -> dict[str, str]:
    """Return the services of a member and their health, as it has last announced them."""
    try:
        records = decode_record(member.record) if member.record else ()
    except RemoteProtocolError:
        return {}
    health = health_of(member)
    return {each.name: health.of(each.name) for each in records if not is_internal(each.name)}


def _usage(node: str, families: dict[str, Family]) -> Usage:
    def value(name: str) -> float:
        found = families[name].samples[0].value if name in families else 0.0
        assert isinstance(found, float)
        return found

    delay = families["microos_loop_delay_seconds"].samples[0].value
    assert isinstance(delay, Distribution)
    return Usage(
        node=node,
        cpu=value("process_cpu_seconds"),
        memory=int(value("process_resident_memory_bytes")),
        threads=int(value("process_threads")),
        open_files=int(value("process_open_fds")),
        files_max=int(value("process_max_fds")),
        loop_delay=delay.quantile(0.99),
        gc_pause=value("python_gc_pause_seconds"),
        handlers=list(_handlers(families["microos_handler_duration_seconds"])),
    )


def _handlers(durations: Family) -> Iterator[HandlerUsage]:
    """Yield the figures of each endpoint.

    Args:
        durations: Has the labels `endpoint` and `outcome`.
    """
    totals: dict[str, Distribution] = {}
    counts: Counter[tuple[str, str]] = Counter()
    for (endpoint, outcome), duration in durations.samples:
        if not is_internal(endpoint):
            assert isinstance(duration, Distribution)
            totals.setdefault(endpoint, Distribution()).merge(duration)
            counts[endpoint, "dropped" if outcome in DROPPED else outcome] += duration.count
    for endpoint, total in sorted(totals.items()):
        dropped = counts[endpoint, "dropped"]
        yield HandlerUsage(
            endpoint,
            count=total.count,
            errors=total.count - counts[endpoint, "ok"] - dropped,
            dropped=dropped,
            mean=total.mean,
            deviation=total.deviation,
            p95=total.quantile(0.95),
        )
