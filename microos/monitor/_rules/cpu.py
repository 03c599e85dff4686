"""Blames CPU starvation for the timeouts that it causes, instead of the network or the disks.

Each node gossips its own CPU supply (`_kernel/membership/starvation.py`):

| Supply | Reported | Explains |
|---|---|---|
| `short` | only if it explains something | late responses from the node, and on its paths |
| `starved` | always | also lost datagrams, a stalled disk, and whatever the node itself times |

Evidence that doesn't depend on a starved process keeps counting. The kernel accepts or refuses a
connection by itself, for example, so a firewall in front of a starved node is still reported.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from microos._kernel.membership.health import CpuSupply, health_of
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import Finding, format_names
from microos.monitor._network.reachability import PathResult, ReachabilityReport
from microos.monitor._rules.cluster import DEATH_WINDOW

_LIKELY_CONSEQUENCES = (
    "no_leader",
    "quorum_at_risk",
    "under_replicated",
    "replacement_paused",
    "service_down",
    "crash_loop",
    "error_rate",
    "slow_instance",
    "open_circuit",
)
"""Problems that starvation can cause. They are real whatever their cause, so they stay visible."""


def cpu_shortages(members: Iterable[GossipMember], now: float) -> dict[str, CpuSupply]:
    """Return the supply of each node that lacks CPU time, by name."""
    shortages: dict[str, CpuSupply] = {}
    for member in listed_members(list(members)):
        supply = health_of(member).cpu
        # Starvation can get a node declared dead. But one that has really died never withdraws its
        # announcement, so we only believe that for a while.
        has_just_died = member.state is MemberState.DEAD and now - member.since < DEATH_WINDOW
        is_live = member.state <= MemberState.SUSPECT
        if (supply and is_live) or (supply == "starved" and has_just_died):
            shortages[member.name] = supply
    return shortages


def without_delayed_tests(
    reports: Mapping[str, ReachabilityReport], shortages: Mapping[str, CpuSupply]
) -> dict[str, ReachabilityReport]:
    """Omit the reachability tests that may have failed only because either end lacked CPU time."""
    conclusive = {}
    for tester, report in reports.items():
        paths = tuple(
            path
            for path in report.paths
            if not _is_delayed(path, shortages.get(tester, ""), shortages.get(path.name, ""))
        )
        conclusive[tester] = replace(report, paths=paths)
    return conclusive


def _is_delayed(path: PathResult, tester: CpuSupply, target: CpuSupply) -> bool:
    """Return whether a CPU shortage at either end could explain a failed reachability test."""
    match path.tcp.outcome:
        case "stalled" | "mtu" | "slow" | "reset":  # A handshake that takes too long is reset.
            return bool(tester or target)
        case "dropped":
            return tester == "starved"  # It may have overslept the target's response.
        case "ok":
            return path.udp in ("dropped", "mtu") and "starved" in (tester, target)
        case _:
            return False


def is_excused(name: str, asker: str, shortages: Mapping[str, CpuSupply]) -> bool:
    """Return whether a lack of CPU time explains why a node didn't respond to `asker` in time."""
    return name in shortages or shortages.get(asker) == "starved"


def blame_cpu(findings: list[Finding], snapshot: ClusterSnapshot) -> list[Finding]:
    """Put a finding about the CPU first, in place of those that mistake it for something else."""
    mistaken = [each for each in findings if _is_mistaken(each, snapshot)]
    starved = sorted(name for name, supply in snapshot.shortages.items() if supply == "starved")
    has_caused_timeouts = bool(mistaken) or snapshot.was_test_delayed
    # A starved node is always named, but one that is merely short only if something has timed out.
    names = sorted(snapshot.shortages) if has_caused_timeouts else starved
    if not names:
        return findings

    consequences = [each for each in findings if _is_likely_consequence(each, starved, snapshot)]
    is_critical = any(each.level == "critical" for each in mistaken + consequences)
    problem = (
        f"{format_names(names)} recently had to wait for a CPU, which makes requests and "
        "heartbeats time out"
    )
    if snapshot.own.name in starved:
        problem += f"; {snapshot.own.name} won't test the network until that ends"
    cause = Finding(
        "cpu_starved",
        "critical" if is_critical else "warning",
        kind="cluster",
        subject="",
        problem=problem,
        advice=(
            "raise the CPU limit of these processes, or stop whatever competes for their hosts; "
            "don't restart or remove nodes, because the cluster then recovers by itself"
        ),
    )

    blamed = [cause]
    for finding in findings:
        if finding in consequences:
            advice = f"CPU starvation is the likely cause; if this outlasts it, {finding.advice}"
            blamed.append(replace(finding, advice=advice))
        elif finding not in mistaken:
            blamed.append(finding)
    return blamed


def _is_mistaken(finding: Finding, snapshot: ClusterSnapshot) -> bool:
    """Return whether a finding is merely a delay, which its rule attributes to something else."""
    shortages = snapshot.shortages
    match finding.check:
        case "node_unresponsive":
            return is_excused(finding.subject, snapshot.own.name, shortages)
        case "slow_disk":
            return shortages.get(finding.subject) == "starved"
        case "node_not_ready":
            # A node can only keep up with the log if the voters do.
            involved = (finding.subject, *snapshot.own.voters)
            return any(shortages.get(name) == "starved" for name in involved)
        case _:
            return False


def _is_likely_consequence(finding: Finding, starved: list[str], snapshot: ClusterSnapshot) -> bool:
    if finding.check == "node_down":
        return finding.subject in starved or snapshot.own.name in starved
    return bool(starved) and finding.check in _LIKELY_CONSEQUENCES
