"""Finds the service, instance or version behind failing calls, and names it, not its callers.

Ejections and rollbacks are the router's own verdicts, so a finding always agrees with the routing.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from microos.discovery._instance import Instance
from microos.metrics._traffic import service_of, service_total
from microos.monitor._evidence.recent_calls import WINDOW_MAX, within
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import (
    LEVELS,
    Finding,
    FindingLink,
    format_names,
    instance_link,
    subject_link,
)
from microos.router._health.outliers import Ejection
from microos.router._splits.rollback import ALL_ENDPOINTS, Rollback

EXPLAINED_MIN = 0.9
"""The fraction of a service's errors that a cause must account for."""

UNRESPONSIVE_CHECKS = ("open_circuit", "health_check")


class _Culprit(NamedTuple):
    finding: Finding
    instances: Sequence[Instance]


def blame_culprits(findings: list[Finding], snapshot: ClusterSnapshot) -> list[Finding]:
    """Add findings for the instances at fault, in place of the error rates of their callers."""
    findings = _blame_outages(findings, snapshot)
    error_rates = {each.subject: each for each in findings if each.check == "error_rate"}
    rolled_back = list(_rolled_back(snapshot))
    culprits = [*rolled_back, *_ejected(snapshot, rolled_back)]
    at_fault = {culprit.finding.subject for culprit in culprits}

    blamed = []
    replaced = []
    for finding, instances in culprits:
        victims = _victims(instances, set(error_rates) - at_fault, snapshot)
        replaced += [error_rates[victim] for victim in victims]
        blamed.append(_with_victims(finding, [error_rates[victim] for victim in victims]))

    remaining = [each for each in findings if each not in replaced]
    return [*blamed, *(_with_location(each, snapshot) for each in remaining)]


def _blame_outages(findings: list[Finding], snapshot: ClusterSnapshot) -> list[Finding]:
    """Fold the error rates of a service's callers into the finding that shows it to be down."""
    error_rates = {each.subject: each for each in findings if each.check == "error_rate"}
    # `causes` has that finding for each service, and later lines override earlier ones. While a
    # service's dead instances are still listed, its own error rate has to serve as the finding.
    unresponsive = {each.subject for each in findings if each.check in UNRESPONSIVE_CHECKS}
    unresponsive |= {each.name for each in snapshot.outages if each.kind == "service"}
    causes = {name: each for name, each in error_rates.items() if name in unresponsive}
    peerings = {each.subject: each for each in findings if each.check == "peering"}
    causes |= {service: peerings[name] for service, name in snapshot.unserved_imports.items()}
    causes |= {each.subject: each for each in findings if each.check == "service_down"}
    # The callers' errors stay in the window for a while after the service is back.
    recovered = {
        name
        for (check, name), seen_at in snapshot.seen.items()
        if check == "service_down" and snapshot.time < seen_at + WINDOW_MAX
    }

    # Remove the error rates that all outages together explain. Then let each cause name those
    # victims that it explains by itself.
    down = causes.keys() | recovered
    victims = _victims((), error_rates.keys() - down, snapshot, down=down)
    folded = [error_rates[victim] for victim in victims]
    remaining = [each for each in findings if each not in folded]
    for cause in dict.fromkeys(causes.values()):
        services = [service for service, each in causes.items() if each == cause]
        rates = [error_rates[each] for each in _victims((), set(victims), snapshot, down=services)]
        remaining[remaining.index(cause)] = _with_victims(cause, rates)
    return remaining


def _rolled_back(snapshot: ClusterSnapshot) -> Iterator[_Culprit]:
    for rollback, instances in snapshot.rollbacks:
        if instances:  # Stopping the version ends the problem.
            yield _Culprit(_rollback_finding(rollback, instances), instances)


def _rollback_finding(rollback: Rollback, instances: Sequence[Instance]) -> Finding:
    service = instances[0].service
    own = rollback.own
    peers = rollback.peers
    kind = "label" if "=" in rollback.rule else "version"
    is_whole_service = rollback.function == ALL_ENDPOINTS
    calls = "calls" if is_whole_service else _calls_to(f"{service}.{rollback.function}")
    fault = "had arguments or results that didn't fit" if own.is_mostly_mismatches else "failed"
    return Finding(
        "rolled_back",
        "warning",
        kind="service",
        subject=service,
        links=_links(instances),
        problem=(
            f"{kind} {rollback.rule} of {rollback.split} was rolled back: {own.failures} of its "
            f"{own.calls} {calls} {fault}, against {peers.failures} of {peers.calls} elsewhere"
        ),
        advice=(
            f"fix or stop {format_names(each.name for each in instances)}; to try again, run "
            f"`microos route {rollback.split} {rollback.rule}=10%`"
        ),
    )


def _ejected(snapshot: ClusterSnapshot, rolled_back: Sequence[_Culprit]) -> Iterator[_Culprit]:
    """Yield each service's ejected instances, except those that a rollback already reports."""
    ejections: dict[tuple[str, str], list[Ejection]] = {}
    for caller in snapshot.nodes:
        for each in caller.symptoms.ejections:
            ejections.setdefault((service_of(each.endpoint), each.node_id), []).append(each)
    for culprit in rolled_back:
        for instance in culprit.instances:
            ejections.pop((instance.service, instance.node), None)

    for service, instances in snapshot.instances.items():
        ejected = [each for each in instances if (service, each.node) in ejections]
        if ejected:
            reports = [report for each in ejected for report in ejections[service, each.node]]
            yield _Culprit(_ejection_finding(ejected, reports, snapshot.time), ejected)


def _ejection_finding(
    instances: Sequence[Instance], ejections: Sequence[Ejection], now: float
) -> Finding:
    service = instances[0].service
    calls = format_names(sorted({_calls_to(each.endpoint) for each in ejections}))
    if all(each.is_mismatch for each in ejections):
        fault = f"the arguments or results of {calls} fit its peers, but not it"
        advice = "compare its signatures with those of the other instances"
    else:
        fault = f"it fails {calls} that its peers complete"
        advice = f"check its log, its settings and `microos traces --failed --service {service}`"
    return Finding(
        "failing_instance",
        "warning",
        kind="service",
        subject=service,
        links=_links(instances),
        problem=f"callers of {service} have ejected {_describe(instances)}: {fault}",
        advice=f"{advice}; it gets its traffic back once trial calls succeed",
        since=now - max(each.age for each in ejections),
    )


def _links(instances: Sequence[Instance]) -> tuple[FindingLink, ...]:
    # The console marks the instances that a finding links to.
    links = [subject_link("service", instances[0].service)]
    for each in instances:
        link = instance_link(each.service, each.name, is_registered=each.is_registered)
        links.append(replace(link, label=each.name))
    return tuple(links)


def _calls_to(endpoint: str) -> str:
    return "HTTP requests" if endpoint.endswith(".*") else f"calls to {endpoint}"


def _describe(instances: Sequence[Instance]) -> str:
    return format_names(
        f"{each.name} (version {each.version})" if each.version else each.name for each in instances
    )


def _victims(
    culprits: Sequence[Instance],
    failing: set[str],
    snapshot: ClusterSnapshot,
    *,
    down: Collection[str] = (),
) -> list[str]:
    """Return the `failing` services whose errors come from the culprits, however indirectly.

    Args:
        down: The services that are at fault as a whole.
    """
    victims: list[str] = []
    # A service is a victim if the errors that it has received explain enough of its own. Its
    # callers may be victims in turn, so repeat until no more are found.
    while newly_explained := [
        service
        for service in sorted(failing.difference(victims))
        if _received_errors(service, culprits, victims, snapshot)
        + _failed_calls(service, down, snapshot)
        >= EXPLAINED_MIN * max(1, _own_errors(service, snapshot))
    ]:
        victims += newly_explained
    return victims


def _received_errors(
    caller: str, culprits: Sequence[Instance], victims: Sequence[str], snapshot: ClusterSnapshot
) -> int:
    """Count a caller's failed calls to the broken instances, and to the services they affect."""
    names = set(map(_key, culprits))
    errors = 0
    for instance, series in snapshot.calls.by_caller.get(caller, {}).items():
        calls = within(series, snapshot.time, WINDOW_MAX)
        if instance in names:
            errors += calls.errors + calls.rejections  # Arguments that don't fit are rejected.
        elif instance.partition("@")[0] in victims:  # That part is its service.
            errors += calls.errors
    return errors


def _failed_calls(caller: str, services: Collection[str], snapshot: ClusterSnapshot) -> int:
    return sum(
        within(series, snapshot.time, WINDOW_MAX).errors
        for endpoint, series in snapshot.calls.endpoints_by_caller.get(caller, {}).items()
        if service_of(endpoint) in services
    )


def _own_errors(service: str, snapshot: ClusterSnapshot) -> int:
    calls = snapshot.calls
    own = {name: each for name, each in calls.endpoints.items() if service_of(name) == service}
    own |= {name: each for name, each in calls.routes.items() if name.startswith(f"{service} ")}
    recent = {name: within(series, snapshot.time, WINDOW_MAX) for name, series in own.items()}
    return service_total(recent).errors


def _with_victims(finding: Finding, victims: Sequence[Finding]) -> Finding:
    """Let a finding stand in for the error rates of its victims, and be as urgent as they are."""
    if not victims:
        return finding
    level = min((each.level for each in (finding, *victims)), key=LEVELS.index)
    names = format_names(each.subject for each in victims)
    return replace(
        finding, level=level, problem=f"{finding.problem}; this caused errors in {names}"
    )


def _with_location(finding: Finding, snapshot: ClusterSnapshot) -> Finding:
    """Name the instances behind an error rate, if the others have had calls but no errors.

    This needs no ejection, which callers that are quiet or short-lived may never get to.
    """
    if finding.check != "error_rate":
        return finding
    failing = []
    has_working = False
    for instance in snapshot.instances.get(finding.subject, ()):
        calls = within(snapshot.calls.instances.get(_key(instance), {}), snapshot.time, WINDOW_MAX)
        if calls.errors:
            failing.append(instance)
        elif calls.count:
            has_working = True
    if not (failing and has_working):
        return finding
    return replace(finding, problem=f"{finding.problem}, on {_describe(failing)}")


def _key(instance: Instance) -> str:
    return f"{instance.service}@{instance.name}"
