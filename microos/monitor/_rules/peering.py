"""The health rules for peerings. Each peering gets at most one finding."""

from collections.abc import Iterator

from microos._peering.status import PeeringStatus
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import Finding, format_names


def check_peerings(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report each peering that has a problem. It is critical if calls have nowhere else to go."""
    unserved = snapshot.unserved_imports
    for peering in snapshot.peerings:
        remedy_by_problem = dict(_problems(peering, snapshot))
        if remedy_by_problem:
            yield Finding(
                "peering",
                "critical" if unserved.keys() & peering.services else "warning",
                kind="peering",
                subject=peering.name,
                problem=f"peering {peering.name} {'; it '.join(remedy_by_problem)}",
                advice="; ".join(remedy_by_problem.values()),
            )


def check_ambiguous_services(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the services whose calls find no instance, because they don't say in which cluster."""
    for service in sorted(snapshot.ambiguous_services):
        yield Finding(
            "no_instance",
            "warning",
            kind="service",
            subject=service,
            problem=f"calls to {service} are refused without being sent, because several peerings "
            "import it and they name no cluster",
            advice="let the callers pass cluster= or, if the service is stateless, repeat "
            f"`microos peering add` with `--failover {service}`",
        )


def _problems(peering: PeeringStatus, snapshot: ClusterSnapshot) -> Iterator[tuple[str, str]]:
    """Yield each of a peering's problems, with its remedy."""
    name = peering.name
    if peering.is_paused:
        problem, _, advice = peering.problem.partition("; ")
        yield f"is down: {problem}", f"{advice}, and otherwise `microos peering remove {name}`"
    elif peering.state != "connected":
        yield (
            f"is {peering.state}: {peering.problem}",
            f"check cluster {name}, its export, and the way to {format_names(peering.urls)}",
        )

    unhealthy = [
        service
        for service in peering.services
        if not snapshot.instances.get(service) and name not in snapshot.clusters_serving(service)
    ]
    if unhealthy and peering.state != "down":
        yield (
            f"has no healthy instance of {format_names(unhealthy)}",
            f"run `microos doctor` in cluster {name}",
        )

    failovers = [each for node in snapshot.nodes for each in node.symptoms.failovers]
    if services := sorted({service for service, cluster in failovers if cluster == name}):
        yield (
            f"is taking calls to {format_names(services)}, which are failing over",
            f"find out why our own instances don't take them: `microos health {services[0]}`",
        )

    degraded = {
        each.service
        for each in snapshot.imported
        if (each.cluster, each.health) == (name, "warning")
    }
    if degraded:
        yield (
            f"has failing calls or health checks in {format_names(sorted(degraded))}",
            f"look up the callers' errors with `microos logs`, and ask cluster {name} for its own",
        )

    lag = peering.lag or 0.0
    if lag >= snapshot.thresholds.consumer_delay and peering.state != "down":
        yield (
            f"is lagging: events have waited for up to {lag:.0f} s",
            "if `microos peering list` doesn't show it catching up, check the bandwidth between "
            "the clusters, or import fewer topics",
        )

    if peering.lost_at and snapshot.time - peering.lost_at < snapshot.loss_window:
        yield (
            "may have lost events recently: some were gone before it could read them",
            f"publish any lost events again, and lengthen the retention in cluster {name}",
        )
