"""Reports each outage once, by folding the findings that it causes into the one for its cause.

| Cause | Consequences |
|---|---|
| `no_leader` | `node_down`, `under_replicated`, `replacement_paused` |
| `node_down` | `under_replicated`, `quorum_at_risk` |
| `service_down` | `error_rate`, `no_instance`, backlogs, a `node_down` that is a warning |
| `peering` | the `error_rate` of a service that no cluster can serve |
| a process that has stopped | `network_path` |

A finding is only omitted while its cause is reported, or is known to have just ended. CPU
starvation is a cause of a different kind, which makes other rules misfire (`cpu.py`).
"""

from collections.abc import Iterator

from msgspec.structs import replace

from microos.monitor._evidence.recent_calls import WINDOW_MIN
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import Finding, format_names
from microos.monitor._network.reachability import without_targets
from microos.task._records.record import service_of

ROOT_CHECKS = ("no_leader", "service_down")
"""The checks whose consequences outlast them, because failed calls are counted over a window."""

RECOVERY_TIME = 5.0
"""Seconds after an outage was last seen in which failed calls are still attributed to it."""

_NO_RESPONSE = ("dropped", "unroutable")
_NO_PROCESS = (*_NO_RESPONSE, "refused", "reset", "other_node")


def without_explained_symptoms(snapshot: ClusterSnapshot) -> ClusterSnapshot:
    """Omit the calls that failed while a service was down, and the tests of stopped processes."""
    last_down = _last_seen_down(snapshot)
    endpoints = dict(snapshot.calls.endpoints)
    for endpoint, series in snapshot.calls.endpoints.items():
        service = endpoint.rpartition(".")[0]
        if down_at := last_down.get(service):
            recovered_at = down_at + RECOVERY_TIME
            endpoints[endpoint] = {
                begin: calls for begin, calls in series.items() if begin > recovered_at
            }

    recently_down = {name for name, at in last_down.items() if snapshot.time < at + WINDOW_MIN}
    explained = recently_down | snapshot.ambiguous_services
    reports = {}
    for tester, report in without_targets(snapshot.reachability, _stopped(snapshot)).items():
        missing = tuple(service for service in report.missing if service not in explained)
        reports[tester] = replace(report, missing=missing)
    calls = replace(snapshot.calls, endpoints=endpoints)
    return replace(snapshot, calls=calls, reachability=reports)


def _last_seen_down(snapshot: ClusterSnapshot) -> dict[str, float]:
    """Return when each service with a current or recent outage was last seen down, as Unix time."""
    times = {name: at for (check, name), at in snapshot.seen.items() if check == "service_down"}
    for outage in snapshot.outages:
        if outage.kind == "service" and outage.is_overdue:
            times[outage.name] = snapshot.time
    return times | dict.fromkeys(snapshot.unserved_imports, snapshot.time)


def _stopped(snapshot: ClusterSnapshot) -> set[str]:
    """Return the tested nodes that show no sign of life, and so are no evidence of a firewall."""
    paths = [path for report in snapshot.reachability.values() for path in report.paths]
    running = {node.name for node in snapshot.nodes if node.state != "dead"}
    # A node that lacks CPU time has an excuse for not reporting.
    running &= snapshot.reachability.keys() | snapshot.shortages.keys()
    running |= {
        path.name for path in paths if path.seen_from or path.tcp.outcome not in _NO_PROCESS
    }
    return {path.name for path in paths} - running


def fold_consequences(findings: list[Finding], snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Omit the findings that another one explains, and add what they would say to its advice."""
    causes = _RootCauses(findings, snapshot)
    for finding in findings:
        if not causes.is_consequence(finding):
            yield causes.amend(finding)


class _RootCauses:
    """The outages among a set of findings."""

    def __init__(self, findings: list[Finding], snapshot: ClusterSnapshot) -> None:
        self._snapshot = snapshot
        self._failed_checks = {finding.check for finding in findings}
        """The checks that have found something."""
        self._dead_nodes = [each.subject for each in findings if each.check == "node_down"]
        self._down_services = {each.subject for each in findings if each.check == "service_down"}
        # The name of the node that ran the last instance of each service that is down.
        self._last_hosts = {
            outage.name: outage.last_node
            for outage in snapshot.outages
            if outage.name in self._down_services
        }
        self._explained_risks = self._risks_from_dead_nodes() & self._failed_checks
        """The failed checks about lost redundancy that follow from the nodes that are dead."""

    def _risks_from_dead_nodes(self) -> set[str]:
        """Return the checks for a loss of redundancy that the dead nodes account for."""
        risks = set()
        if any(node.owns_keys and node.name in self._dead_nodes for node in self._snapshot.nodes):
            risks.add("under_replicated")
        if any(name in self._snapshot.own.voters for name in self._dead_nodes):
            risks.add("quorum_at_risk")
        return risks

    def is_consequence(self, finding: Finding) -> bool:
        """Return whether the finding is a consequence of another, as in the module's table."""
        subject = finding.subject
        match finding.check:
            case "replacement_paused":
                return "no_leader" in self._failed_checks
            case "node_down":
                # The finding that a service is down covers the death of its last host. A critical
                # death is still reported, because the cluster itself depends on that node.
                ran_down_service = subject in self._last_hosts.values()
                is_minor = finding.level != "critical"
                return "no_leader" in self._failed_checks or (ran_down_service and is_minor)
            case "consumer_lag":
                # A backlog is only explained if nothing is working on it, and its service is down.
                return any(
                    group.service in self._down_services and not group.consumers
                    for group in self._snapshot.groups
                    if group.name == subject
                )
            case "task_backlog":
                counts = self._snapshot.tasks.counts
                is_unserved = any(each.name == subject and not each.has_workers for each in counts)
                return is_unserved and service_of(subject) in self._down_services
            case "under_replicated" | "quorum_at_risk":
                return finding.check in self._explained_risks
            case _:
                return False

    def amend(self, finding: Finding) -> Finding:
        """Return the finding with what its omitted consequences, or its likely cause, add to it."""
        if finding.check == "error_rate" and self._was_recently_leaderless():
            # The errors may have a cause of their own, so they stay visible, but don't page again.
            advice = f"{finding.advice}; the lost quorum may be the cause"
            return replace(finding, level="warning", advice=advice)
        return replace(finding, advice=finding.advice + self._extra_advice(finding))

    def _extra_advice(self, finding: Finding) -> str:
        """Return the clauses to append to the advice about an outage, or "" if there are none."""
        snapshot = self._snapshot
        match finding.check:
            case "no_leader":
                # The `node_down` findings were omitted. The advice already names the dead voters.
                non_voters = [name for name in self._dead_nodes if name not in snapshot.own.voters]
                restart = f"; also restart {format_names(non_voters)}" if non_voters else ""
                return restart + _cut_off_hint(self._dead_nodes, snapshot)
            case "service_down":
                return _cut_off_hint([self._last_hosts[finding.subject]], snapshot)
            case "node_down" if self._explained_risks and finding.level == "critical":
                # This stands in for the omitted `under_replicated` and `quorum_at_risk` findings.
                risk = "; one more failure could block writes or lose data, so stop no other node"
                return risk + _cut_off_hint([finding.subject], snapshot)
            case "node_down":
                return _cut_off_hint([finding.subject], snapshot)
            case _:
                return ""

    def _was_recently_leaderless(self) -> bool:
        """Return whether the window of an error rate may include a time without a leader."""
        if "no_leader" in self._failed_checks:
            return True
        leaderless_at = self._snapshot.seen.get(("no_leader", ""), 0)
        return self._snapshot.time < leaderless_at + WINDOW_MIN + RECOVERY_TIME


def _cut_off_hint(names: list[str], snapshot: ClusterSnapshot) -> str:
    """Return a hint if a host doesn't respond, because an isolated node also looks dead."""
    addresses = {
        f"{path.name} at {path.address}"
        for report in snapshot.reachability.values()
        for path in report.paths
        if path.name in names and path.tcp.outcome in _NO_RESPONSE
    }
    if not addresses:
        return ""
    return f"; the host of {format_names(sorted(addresses))} is down or cut off from the cluster"
