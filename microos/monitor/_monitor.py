"""Implements `node.monitor`: the health of services and nodes, and their resource usage.

Service and node health is disseminated by gossip, so it can be read locally. Check results and
statistics aren't replicated, so reading them requires querying every node.
"""

from collections import Counter
from functools import cached_property
from typing import TYPE_CHECKING

import msgspec

from microos._base import limits
from microos._base.python.arguments import require_seconds, require_str
from microos._base.security.denials import AccessDenied
from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.membership.health import HEALTH, health_of
from microos.discovery._discovery import nodes_serving
from microos.discovery._record import services_of
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.monitor._evidence.reports import ClusterChecks, ServiceHealth
from microos.monitor._evidence.snapshot import HealthSources
from microos.monitor._evidence.usage import ClusterUsage
from microos.monitor._findings import Finding
from microos.monitor._inventory.state_machine import Outage

if TYPE_CHECKING:
    from microos.monitor._evaluator import HealthEvaluator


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

    def __init__(self, sources: HealthSources) -> None:
        self._kernel = kernel = sources.kernel
        self._discovery = sources.discovery
        self._inventory = sources.inventory
        self._reports = sources.reports
        self._sources = sources
        kernel.telemetry.add_cluster_metrics("services", self._instance_counts)
        if not kernel.settings.client:
            kernel.telemetry.add_cluster_metrics("health", lambda _: self._evaluator.metrics())

    @cached_property
    def _evaluator(self) -> HealthEvaluator:
        from microos.monitor._evaluator import HealthEvaluator

        return HealthEvaluator(self._sources)

    @any_thread
    def services(self) -> tuple[ServiceHealth, ...]:
        """Return the health of every known service, sorted by name, without any I/O.

        A service that has lost its last instance stays listed, with `down_since` set, until it
        returns or you call `forget_service`.
        """
        return self._reports.services()

    def nodes(self) -> tuple[NodeHealth, ...]:
        """Return the state of every member, including this node, sorted by name, without any I/O.

        A dead node and its services remain listed for a day (`gossip.reconnect_timeout`), and a
        voter for as long as `outages` lists it.
        """
        clock = self._kernel.runtime.clock
        started = clock.wall() - clock.now()
        members = listed_members(self._kernel.members.all())
        nodes: dict[str, NodeHealth] = {m.node_id: _node_health(m, started) for m in members}
        # The inventory remembers voters that gossip has forgotten, and when each outage began.
        for outage in self._inventory.voter_outages():
            unlisted = NodeHealth(outage.name, outage.node_id, "dead", since=0.0, services={})
            node = nodes.get(outage.node_id, unlisted)
            nodes[outage.node_id] = msgspec.structs.replace(node, since=outage.since)
        return tuple(sorted(nodes.values(), key=lambda node: (node.name, node.node)))

    def outages(self) -> tuple[Outage, ...]:
        """Return the services that have no instances and the voters that are down, without any I/O.

        The cluster remembers both in the Raft log, so an outage stays listed across restarts until
        it ends, or until you call `forget_service` or `forget_node`. A voter without a data
        directory is forgotten as soon as another node has taken over its vote.
        """
        return self._inventory.outages()

    async def forget_service(self, service: str, *, timeout: float = 5.0) -> None:
        """Stop listing a retired service as down. It is remembered again if it ever returns.

        If a peering imports the service, its calls go to the other cluster from now on. If the call
        is cancelled, the service may or may not have been forgotten.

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

    async def findings(self, *, test_network: bool = False, timeout: float = 1.0) -> list[Finding]:
        """Return the cluster's current problems, most urgent first.

        These are the findings that `microos doctor`, the web console and the metric
        `microos_health_findings` report. Calls that arrive within a second share one evaluation,
        so polling is cheap. The method works without a quorum, and reports whatever it couldn't
        determine as a finding.

        Args:
            test_network: If true, evaluate the rules afresh and test the network paths first, as
                `doctor` does, which can take up to three times `timeout` longer. By default, the
                results of a recent test are used.
            timeout: Seconds after which a node is reported as unresponsive. Defaults to 1.

        Raises:
            UnauthorizedError: If the caller lacks the scope `microos:node:read`.
        """
        self._reports.reachability_query.authorize()
        return await self._evaluator.findings(timeout, test_network=test_network)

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
        instances = self._discovery.instances(service)
        is_imported = instances and all(each.cluster for each in instances)
        nodes = () if is_down or is_imported else nodes_serving(self._discovery, service)
        return await self._reports.query_checks(service, nodes, timeout)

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
        responses, missing = await self._reports.usage_query.ask(b"", timeout)
        nodes = [msgspec.structs.replace(responses[name], node=name) for name in sorted(responses)]
        return ClusterUsage(nodes, missing)

    async def denials(self, *, timeout: float = 1.0) -> ClusterDenials:
        """Return the requests that nodes have denied, or would deny if the policy were enforced.

        Args:
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.
        """
        responses, missing = await self._reports.denials_query.ask(b"", timeout)
        counts: Counter[AccessDenied] = Counter()
        times: dict[AccessDenied, float] = {}
        for response in responses.values():
            for denied, (count, last) in response:
                counts[denied] += count
                times[denied] = max(last, times.get(denied, 0.0))
        denials = [
            Denial(**msgspec.structs.asdict(denied), count=count, last=times[denied])
            for denied, count in counts.most_common(limits.DENIAL_KINDS_MAX)
        ]
        return ClusterDenials(denials, missing)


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
