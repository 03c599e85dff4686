"""Reports each outage once, by folding the findings that it causes into the one for its cause.

| Cause | Consequences |
|---|---|
| `no_leader` | `node_down`, `under_replicated`, `replacement_paused` |
| `node_down` | `under_replicated`, `quorum_at_risk` |
| `service_down` | `error_rate`, `no_instance`, backlogs, a `node_down` that is a warning |
| a process that has stopped | `network_path` |

A finding is only omitted while its cause is reported, or is known to have just ended.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from microos.monitor._findings import Finding, format_names
from microos.monitor._reachability import without_targets
from microos.monitor._recent_calls import WINDOW_MIN
from microos.monitor._snapshot import ClusterSnapshot
from microos.task._record import service_of

ROOT_CHECKS = ("no_leader", "service_down")
"""The checks whose consequences outlast them, because failed calls are counted over a window."""

RECOVERY_TIME = 5.0
"""Seconds after an outage was last seen in which failed calls are still attributed to it."""

_NO_RESPONSE = ("dropped", "unroutable")
_NO_PROCESS = (*_NO_RESPONSE, "refused", "reset", "other_node")


def without_explained_symptoms(snapshot: ClusterSnapshot) -> ClusterSnapshot:
    """Omit the calls that failed while a service was down, and the tests of stopped processes."""
    down = {name: at for (check, name), at in snapshot.seen.items() if check == "service_down"}
    down |= {
        o.name: snapshot.time for o in snapshot.outages if o.kind == "service" and o.is_overdue
    }
    endpoints = dict(snapshot.calls.endpoints)
    for name, series in endpoints.items():
        if seen_at := down.get(name.rpartition(".")[0]):
            endpoints[name] = {
                t: calls for t, calls in series.items() if t > seen_at + RECOVERY_TIME
            }
    absent = {name for name, seen_at in down.items() if snapshot.time < seen_at + WINDOW_MIN}
    reports = {
        name: replace(report, missing=tuple(s for s in report.missing if s not in absent))
        for name, report in without_targets(snapshot.reachability, _stopped(snapshot)).items()
    }
    calls = replace(snapshot.calls, endpoints=endpoints)
    return replace(snapshot, calls=calls, reachability=reports)


def _stopped(snapshot: ClusterSnapshot) -> set[str]:
    """Return the tested nodes that show no sign of life, and so are no evidence of a firewall."""
    paths = [path for report in snapshot.reachability.values() for path in report.paths]
    running = {node.name for node in snapshot.nodes if node.state != "dead"}
    running &= snapshot.reachability.keys()
    running |= {
        path.name for path in paths if path.seen_from or path.tcp.outcome not in _NO_PROCESS
    }
    return {path.name for path in paths} - running


def fold_consequences(findings: list[Finding], snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Omit the findings that another one explains, and add what they would say to its advice."""
    checks = [each.check for each in findings]
    services = {each.subject for each in findings if each.check == "service_down"}
    hosts = {each.name: each.last_node for each in snapshot.outages if each.name in services}
    dead = [each.subject for each in findings if each.check == "node_down"]
    idle = [g.name for g in snapshot.groups if g.service in services and not g.consumers]
    explained = {("consumer_lag", name) for name in idle}
    unserved = [each.name for each in snapshot.tasks.counts if not each.has_workers]
    explained |= {("task_backlog", name) for name in unserved if service_of(name) in services}
    if any(node.owns_keys and node.name in dead for node in snapshot.nodes):
        explained.add(("under_replicated", ""))
    if not set(dead).isdisjoint(snapshot.own.voters):
        explained.add(("quorum_at_risk", ""))
    is_fragile = any((check, "") in explained for check in checks)
    if "no_leader" in checks:
        explained |= {("replacement_paused", ""), *(("node_down", name) for name in dead)}
    leaderless_at = (
        snapshot.time if "no_leader" in checks else snapshot.seen.get(("no_leader", ""), 0)
    )
    for each in findings:
        if (each.check, each.subject) in explained:
            continue
        if each.check == "no_leader":
            others = [name for name in dead if name not in snapshot.own.voters]
            note = f"; also restart {format_names(others)}" if others else ""
            yield _with_advice(each, note + _cut_off_hint(dead, snapshot))
        elif each.check == "service_down":
            yield _with_advice(each, _cut_off_hint([hosts[each.subject]], snapshot))
        elif each.check == "node_down":
            if each.level == "critical" or each.subject not in hosts.values():
                risk = "; one more failure could block writes or lose data, so stop no other node"
                note = risk if is_fragile and each.level == "critical" else ""
                yield _with_advice(each, note + _cut_off_hint([each.subject], snapshot))
        # The errors may have a cause of their own, so they stay visible, but don't page again.
        elif (
            each.check == "error_rate"
            and snapshot.time < leaderless_at + WINDOW_MIN + RECOVERY_TIME
        ):
            note = "; the lost quorum may be the cause"
            yield _with_advice(replace(each, level="warning"), note)
        else:
            yield each


def _with_advice(finding: Finding, note: str) -> Finding:
    return replace(finding, advice=finding.advice + note)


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
