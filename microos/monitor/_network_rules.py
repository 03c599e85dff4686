"""The health rules for the network, which explain the nodes' test results (`_reachability.py`).

reports ─▶ the likely cause of each failed path ─▶ one finding per cause, which lists the pairs
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

from microos._base.types import Address
from microos.monitor._dial_back import is_translated
from microos.monitor._findings import LISTED_NAMES_MAX, Finding, Level, format_names
from microos.monitor._reachability import PathResult, ReachabilityReport, without_targets
from microos.monitor._snapshot import ClusterSnapshot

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
        "a hung process, or a path MTU too small for the handshake: connections open, then stall",
        f"restart the node if it is stuck; otherwise, {_CORRECT_MTU}",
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
    "other_user": "that it runs as another user, whom only a shared secret can admit",
    "plain": "a missing secret",
    "encrypted": "a secret that only one side has",
    "wrong_cluster": "a wrong cluster label",
}

_ADMISSION_FAILURES = {
    "token_unknown": "its join token is unknown",
    "token_expired": "its join token has expired",
    "token_used": "its join token has already been used",
    "client_only": "its join token only admits clients",
    "service": "its join token doesn't allow its service",
    "revoked": "its machine has been revoked",
    "unregistered": "its machine is not a member of the cluster",
    "identity": "its node ID belongs to another machine",
    "full": "the cluster has reached its member limit",
    "too_many_processes": "its machine runs too many processes",
}


def check_network(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    reports = snapshot.reachability
    yield from diagnose_paths(_without_exited(snapshot))
    yield from _diagnose_rejections(snapshot)
    yield from diagnose_missing_services(reports)
    # The nodes that didn't respond at all are reported as unresponsive.
    silent = snapshot.asked_to_test - reports.keys()
    if untested := [node.name for node in snapshot.nodes if node.usage and node.name in silent]:
        yield Finding(
            "network_untested",
            "warning",
            "cluster",
            "",
            f"the network paths from {format_names(untested)} were not tested, because no test "
            "results arrived in time",
            "run `microos doctor` again, with a `--timeout` of at least 5 s",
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
    sources: dict[str, dict[str, str]] = defaultdict(dict)  # Node, observer, observed host.
    by_target: dict[tuple[str, Address], dict[str, PathResult]] = defaultdict(dict)
    blocked: set[tuple[str, str]] = set()
    for tester, report in sorted(reports.items()):
        for path in report.paths:
            if path.tcp.outcome != "ok":
                blocked.add((tester, path.name))
            by_target[path.name, path.address][tester] = path
            if path.tcp.source not in ("", path.address.host):  # The same host sees no NAT.
                sources[tester][path.name] = path.tcp.source
            if path.seen_from:
                sources[path.name][tester] = path.seen_from

    pairs: dict[str, list[tuple[bool, str, str]]] = defaultdict(list)
    for (target, address), paths in sorted(by_target.items()):
        seen_as = _translated_sources(address, paths, sources[target])
        causes = {
            tester: _cause(path, bool(seen_as))
            for tester, path in paths.items()
            # Whatever blocks TCP in the opposite direction also explains a missing UDP echo.
            if path.tcp.outcome != "ok" or (target, tester) not in blocked
        }
        for cause in sorted(set(causes.values()) - {""}):
            testers = [tester for tester in causes if causes[tester] == cause]
            is_broken = len(testers) == len(paths) or any(paths[p].is_called for p in testers)
            testers.sort(key=lambda tester: not paths[tester].is_called)
            protocol = "UDP" if cause.startswith("udp") else "TCP"
            seen = f", seen as {format_names(seen_as)}" if cause == "nat" else ""
            pair = (
                f"{format_names(testers)} cannot reach {target} at {address} "
                f"({protocol} port {address.port}{seen})"
            )
            pairs[cause].append((is_broken and protocol == "TCP" and cause != "slow", target, pair))

    for cause, (description, remedy) in CAUSES.items():
        if found := sorted(pairs[cause], key=lambda pair: not pair[0]):
            listed = "; ".join(pair for *_, pair in found[:LISTED_NAMES_MAX])
            if len(found) > LISTED_NAMES_MAX:
                listed += f"; the same goes for {len(found) - LISTED_NAMES_MAX} more of the nodes"
            level: Level = "critical" if found[0][0] else "warning"
            problem = f"{listed}; the likely cause is {description}"
            yield Finding("network_path", level, "node", found[0][1], problem, remedy)


def _translated_sources(
    address: Address, paths: Mapping[str, PathResult], sources: Mapping[str, str]
) -> list[str]:
    """Return the source hosts which suggest that a node advertises the wrong address.

    A source doesn't count if a node that saw it could reach the address, as with a load balancer.
    """
    harmless = {sources.get(tester) for tester, path in paths.items() if path.tcp.outcome == "ok"}
    hosts = {host for host in sources.values() if host not in harmless}
    return [host for host in sorted(hosts) if is_translated(address.host, host)]


def _cause(path: PathResult, is_behind_nat: bool) -> str:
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
            "cluster",
            "",
            f"calls from {format_names(callers)} are failing, because they find no live instance "
            f"of {format_names(services)}",
            "start an instance; if one is running, it is cut off from the cluster, so check its "
            "log, `seeds`, credentials, firewall and MTU",
        )


def _diagnose_rejections(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Yield findings about processes that were turned away, and so aren't members."""
    for what, cause in (_HANDSHAKE_FAILURES | _ADMISSION_FAILURES).items():
        found = [
            (host, f"{node.name} at {node.address}", age)
            for node in snapshot.nodes
            for host, failure, age in node.symptoms.rejected
            if failure == what
        ]
        if found:
            hosts, nodes, ages = zip(*found, strict=True)
            who, where = format_names(sorted(set(hosts))), format_names(sorted(set(nodes)))
            if what in _HANDSHAKE_FAILURES:
                problem = f"keeps failing to authenticate with {where}; the likely cause is {cause}"
                advice = (
                    "give that process this cluster's MICROOS_CLUSTER and MICROOS_SECRET, or a "
                    "join token if the cluster uses them; if it is in another cluster, correct "
                    "its seeds"
                )
            else:
                problem = f"was rejected by {where}: {cause}"
                advice = (
                    "if that process should join, check its log, and give it a new token from "
                    "`microos cluster token`; otherwise, stop it"
                )
            problem, since = f"a process on {who} {problem}", snapshot.time - max(ages)
            yield Finding("rejected_join", "warning", "cluster", "", problem, advice, since)
