"""The health rules for the network, which explain the nodes' test results (`monitor/_network/`).

reports ─▶ the likely cause of each failed path ─▶ one finding per cause, which lists the pairs
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from microos._base.types import Address
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import LISTED_NAMES_MAX, Finding, Level, format_names
from microos.monitor._network.dial_back import is_translated
from microos.monitor._network.reachability import PathResult, ReachabilityReport, without_targets

_OPEN_PORT = (
    "allow TCP and UDP to that port between these hosts; if the node is in a container or behind "
    "a port mapping, publish the port, and fix it with `bind`"
)
_CORRECT_ADVERTISE = (
    "set `advertise` on the unreachable node to an address that the others can reach, and forward "
    "that port, for TCP and UDP, to the one in `bind`"
)
_CORRECT_MTU = (
    "lower the MTU of the hosts' interfaces to that of the path (tunnels and overlay networks need "
    'less than 1500), clamp the TCP MSS, or allow ICMP "packet too big" messages'
)

CAUSES = {
    "nat": (
        "NAT or a wrong `advertise`: the advertised address isn't the one that peers see",
        f"{_CORRECT_ADVERTISE}; if both addresses belong to its host, open the port in the "
        "firewall instead",
    ),
    "other_node": ("NAT: the advertised address leads to a different process", _CORRECT_ADVERTISE),
    "dropped": ("a firewall that drops packets, or a host that is down", _OPEN_PORT),
    "refused": ("a firewall that rejects connections, or a process that has exited", _OPEN_PORT),
    "unroutable": ("a firewall that rejects packets, or a missing route", _OPEN_PORT),
    "reset": ("a firewall or proxy that closes connections during the handshake", _OPEN_PORT),
    "secret": (
        "a wrong secret",
        "give these nodes the same MICROOS_SECRET; during a rotation, each needs the other's key",
    ),
    "mtu": ("the path MTU: small frames pass, but large ones stall", _CORRECT_MTU),
    "stalled": (
        "a process that is hung or gets no CPU time at all, or a path MTU too small for the "
        "handshake: connections open, then stall",
        "check the load and the CPU limit on its host, and restart the node if it is stuck; "
        f"otherwise, {_CORRECT_MTU}",
    ),
    "slow": (
        "high latency or an overloaded host: connections work, but the test ran out of time",
        "check the round-trip time and the load of both hosts, and run `microos doctor` again",
    ),
    "udp_mtu": (
        "the path MTU: small datagrams pass, but large ones are lost",
        "raise the MTU of the path to at least 1280, or lower `gossip.datagram_size`",
    ),
    "udp_dropped": (
        "blocked UDP: TCP works, but datagrams are lost",
        "allow or forward UDP to that port as well; until then, gossip falls back to TCP",
    ),
}
"""The description and the remedy of each cause, in the order of the findings."""

_HANDSHAKE_FAILURES = {
    "unauthenticated": "a wrong secret or cluster label",
    "other_user": "that it runs as another user, whom only a cluster secret can admit",
    "plain": "a missing secret",
    "encrypted": "a secret that only one side has",
    "wrong_cluster": "a wrong cluster label",
}


def check_network(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    reports = snapshot.reachability
    yield from diagnose_paths(_without_exited(snapshot))
    yield from _diagnose_rejections(snapshot)
    yield from diagnose_missing_services(reports)
    # The nodes that didn't respond at all are reported as unresponsive.
    silent = snapshot.expected_testers - reports.keys()
    if untested := [node.name for node in snapshot.nodes if node.usage and node.name in silent]:
        yield Finding(
            "network_untested",
            "warning",
            kind="cluster",
            subject="",
            problem=(
                f"the network paths from {format_names(untested)} were not tested, because no test "
                "results arrived in time"
            ),
            advice="run `microos doctor` again, with a `--timeout` of at least 5 s",
        )


def _without_exited(snapshot: ClusterSnapshot) -> dict[str, ReachabilityReport]:
    """Omit the paths to processes that have crashed, which must not be blamed on a firewall.

    Their ports are closed too, but a process behind a firewall still sends its own test results.
    """
    reports = snapshot.reachability
    closed = {
        path.name
        for report in reports.values()
        for path in report.paths
        if path.tcp.outcome in ("refused", "reset")
    }
    running = {*reports, *(node.name for node in snapshot.nodes if node.usage)}
    return without_targets(reports, closed - running)


def diagnose_paths(reports: Mapping[str, ReachabilityReport]) -> Iterator[Finding]:
    """Yield one finding for each cause of failed tests.

    Args:
        reports: The reports, keyed by the name of the node that ran the tests.
    """
    failures: dict[str, list[_PathFailure]] = defaultdict(list)
    for failure in _path_failures(reports):
        failures[failure.cause].append(failure)
    for cause, (description, remedy) in CAUSES.items():
        worst_first = sorted(failures[cause], key=lambda failure: not failure.is_critical)
        if not worst_first:
            continue
        listed = "; ".join(failure.description for failure in worst_first[:LISTED_NAMES_MAX])
        unlisted = len(worst_first) - LISTED_NAMES_MAX
        if unlisted > 0:
            listed += f"; the same goes for {unlisted} more of the nodes"
        worst = worst_first[0]
        level: Level = "critical" if worst.is_critical else "warning"
        problem = f"{listed}; the likely cause is {description}"
        yield Finding(
            "network_path", level, kind="node", subject=worst.target, problem=problem, advice=remedy
        )


class _PathFailure(NamedTuple):
    """The tests of one target that failed for the same cause."""

    cause: str
    target: str
    is_critical: bool
    description: str


def _path_failures(reports: Mapping[str, ReachabilityReport]) -> Iterator[_PathFailure]:
    """Group the failed tests by target and cause."""
    tcp_failures = {
        (tester, path.name)
        for tester, report in reports.items()
        for path in report.paths
        if path.tcp.outcome != "ok"
    }
    sources = _observed_sources(reports)
    for (target, address), paths in sorted(_paths_by_target(reports).items()):
        # A target whose connections come from other hosts than it advertises is probably behind
        # NAT.
        seen_as = _translated_sources(address, paths, sources[target])
        testers_by_cause: dict[str, list[str]] = defaultdict(list)
        for tester, path in paths.items():
            # A UDP echo has to travel back to the tester. If the target can't reach the tester, the
            # finding about that covers the missing echo too.
            is_way_back_blocked = (target, tester) in tcp_failures
            if path.tcp.outcome == "ok" and is_way_back_blocked:
                continue
            if cause := _cause(path, is_behind_nat=bool(seen_as)):
                testers_by_cause[cause].append(tester)
        for cause, testers in testers_by_cause.items():
            yield _describe_failure(cause, testers, paths, seen_as)


def _paths_by_target(
    reports: Mapping[str, ReachabilityReport],
) -> dict[tuple[str, Address], dict[str, PathResult]]:
    """Regroup the results by the target's name and address, and then by tester."""
    by_target: dict[tuple[str, Address], dict[str, PathResult]] = defaultdict(dict)
    for tester, report in sorted(reports.items()):
        for path in report.paths:
            by_target[path.name, path.address][tester] = path
    return by_target


def _describe_failure(
    cause: str, testers: list[str], paths: Mapping[str, PathResult], seen_as: list[str]
) -> _PathFailure:
    """Describe why `testers` can't reach a target.

    Args:
        cause: A key of `CAUSES`.
        paths: All tests of the target, including those that succeeded, keyed by tester.
        seen_as: The hosts that the target's connections come from, if they suggest NAT.
    """
    # All of the tests have the same target, so any of them gives its name and address.
    path = paths[testers[0]]

    protocol = "UDP" if cause.startswith("udp") else "TCP"
    # Gossip falls back to TCP, and a slow connection still works.
    blocks_traffic = protocol == "TCP" and cause != "slow"
    affects_everyone = len(testers) == len(paths)
    callers = [tester for tester in testers if paths[tester].is_called]
    affects_calls = bool(callers)

    # A long list is abbreviated, so it starts with the nodes whose calls are affected.
    others = [tester for tester in testers if tester not in callers]
    names = format_names(callers + others)
    details = f"{protocol} port {path.address.port}"
    if cause == "nat":
        details += f", seen as {format_names(seen_as)}"
    return _PathFailure(
        cause,
        target=path.name,
        is_critical=blocks_traffic and (affects_everyone or affects_calls),
        description=f"{names} cannot reach {path.name} at {path.address} ({details})",
    )


def _observed_sources(reports: Mapping[str, ReachabilityReport]) -> dict[str, dict[str, str]]:
    """Return the host that each node's connections appear to come from, by node and observer."""
    sources: dict[str, dict[str, str]] = defaultdict(dict)
    for tester, report in sorted(reports.items()):
        for path in report.paths:
            if path.tcp.source not in ("", path.address.host):  # The same host sees no NAT.
                sources[tester][path.name] = path.tcp.source
            if path.seen_from:
                sources[path.name][tester] = path.seen_from
    return sources


def _translated_sources(
    address: Address, paths: Mapping[str, PathResult], sources: Mapping[str, str]
) -> list[str]:
    """Return the source hosts which suggest that a node advertises the wrong address.

    A source doesn't count if a node that saw it could reach the address, as with a load balancer.
    """
    harmless = {sources.get(tester) for tester, path in paths.items() if path.tcp.outcome == "ok"}
    hosts = {host for host in sources.values() if host not in harmless}
    return [host for host in sorted(hosts) if is_translated(address.host, host)]


def _cause(path: PathResult, *, is_behind_nat: bool) -> str:
    """Return the key in `CAUSES` that best explains a result, or "" if the path works."""
    match path.tcp.outcome:
        case "ok":
            return f"udp_{path.udp}" if path.udp in ("dropped", "mtu") else ""
        case "stalled" if path.udp in ("ok", "mtu"):
            return "mtu"  # The process is running, and the TLS handshake has large messages too.
        case "dropped" | "refused" | "unroutable" | "reset" if is_behind_nat:
            return "nat"
        case outcome:
            return outcome


def diagnose_missing_services(reports: Mapping[str, ReachabilityReport]) -> Iterator[Finding]:
    """Yield a finding if calls fail for lack of instances, which may never have been able to join.

    It is only a warning, because an application may treat a service as optional.
    """
    if callers := sorted(name for name, report in reports.items() if report.missing):
        services = sorted({repr(service) for name in callers for service in reports[name].missing})
        yield Finding(
            "no_instance",
            "warning",
            kind="cluster",
            subject="",
            problem=(
                f"calls from {format_names(callers)} are failing, because they find no live "
                f"instance of {format_names(services)}"
            ),
            advice=(
                "start an instance; if one is running, it is cut off from the cluster, so check "
                "its log, `seeds`, credentials, firewall and MTU"
            ),
        )


class _Rejection(NamedTuple):
    """One node's report that it has turned a process away."""

    host: str
    """The host that the process connected from."""
    rejecter: str
    """The node's name and address."""
    age: float
    """Seconds since the first known attempt."""


def _rejections_by_reason(snapshot: ClusterSnapshot) -> dict[str, list[_Rejection]]:
    by_reason: dict[str, list[_Rejection]] = defaultdict(list)
    for node in snapshot.nodes:
        for host, reason, age in node.symptoms.rejected:
            by_reason[reason].append(_Rejection(host, f"{node.name} at {node.address}", age))
    return by_reason


def _diagnose_rejections(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Yield findings about processes that were turned away, and so aren't members."""
    by_reason = _rejections_by_reason(snapshot)
    for reason in (*_HANDSHAKE_FAILURES, "wrong_version"):
        # There is one finding per reason, which combines the rejections on all nodes.
        rejections = by_reason.get(reason)
        if not rejections:
            continue

        hosts = format_names(sorted({each.host for each in rejections}))
        process = f"a process on {hosts}"
        nodes = format_names(sorted({each.rejecter for each in rejections}))
        if reason in _HANDSHAKE_FAILURES:
            cause = _HANDSHAKE_FAILURES[reason]
            problem = (
                f"{process} keeps failing to authenticate with {nodes}; the likely cause is {cause}"
            )
            advice = (
                "give that process this cluster's MICROOS_CLUSTER and MICROOS_SECRET; if it is in "
                "another cluster, correct its seeds"
            )
        else:
            problem = (
                f"{process} was rejected by {nodes}: it runs an incompatible release of microos"
            )
            advice = (
                "run the same release everywhere; to change it, stop all members and clients "
                "first, as the upgrade runbook describes"
            )
        since = snapshot.time - max(each.age for each in rejections)
        yield Finding(
            "rejected_join",
            "warning",
            kind="cluster",
            subject="",
            problem=problem,
            advice=advice,
            since=since,
        )
