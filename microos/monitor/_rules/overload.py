"""Reports an overload once, by its bottleneck.

    web ──▶ orders ──▶ stock ──▶ one database connection

When `stock` can't keep up, the services above it slow down, fail and shed requests too. They may
even shed so many that `stock` needn't shed any. So we start at each service that sheds, and follow
its calls to the last service that holds them up. If that one lacks CPU time, its machine is the
bottleneck, and the finding about the CPU stands in for ours.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from microos.metrics._traffic import CallStatistics, application_of, service_of, service_total
from microos.monitor._evidence.recent_calls import WINDOW_MAX, WINDOW_MIN, Series, within
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import LEVELS, Finding, FindingLink, format_names
from microos.monitor._rules.culprit import EXPLAINED_MIN
from microos.monitor._rules.service import ERRORS_CRITICAL

CERTAIN_FAILURES = 20
"""Fewer calls than this may all have met an overloaded service by chance."""

_Calls = dict[str, CallStatistics]
"""The calls to one service, by endpoint or route."""


def with_hangs_as_failures(snapshot: ClusterSnapshot) -> ClusterSnapshot:
    """Count what an endpoint sheds as failed if nearly all of its other calls fail.

    A hung endpoint sheds nearly everything, but more instances wouldn't help it.
    """

    def recount(series: Series) -> Series:
        if not _is_broken(within(series, snapshot.time, WINDOW_MIN)):
            return series
        return {at: replace(each, errors=each.errors + each.shed) for at, each in series.items()}

    def recount_all(history: Mapping[str, Series]) -> dict[str, Series]:
        return {name: recount(series) for name, series in history.items()}

    by_caller = snapshot.calls.endpoints_by_caller
    calls = replace(
        snapshot.calls,
        endpoints=recount_all(snapshot.calls.endpoints),
        routes=recount_all(snapshot.calls.routes),
        endpoints_by_caller={caller: recount_all(sent) for caller, sent in by_caller.items()},
    )
    return replace(snapshot, calls=calls)


def _is_broken(calls: CallStatistics) -> bool:
    return calls.errors >= max(1, EXPLAINED_MIN * calls.durations.count)


def blame_bottlenecks(findings: list[Finding], snapshot: ClusterSnapshot) -> list[Finding]:
    """Add a finding for each bottleneck, in place of the errors and the slowness that it causes."""
    current = _CallGraph(snapshot, WINDOW_MIN)
    # The other rules look back further at low traffic. Without the longer window, they would start
    # to blame the victims just as the overload ends.
    explained = current.symptoms() | _CallGraph(snapshot, WINDOW_MAX).symptoms()
    blamed = [each for each in findings if (each.check, each.subject) not in explained]

    shed_by_bottleneck: dict[str, _Calls] = {}
    for service, calls in current.shedding.items():
        shed_by_bottleneck.setdefault(current.chain(service)[-1], {}).update(calls)

    for bottleneck, calls in shed_by_bottleneck.items():
        finding = _finding(bottleneck, calls, snapshot)
        cpu = next((each for each in blamed if each.check == "cpu_starved"), None)
        if cpu is not None and _hosts(bottleneck, snapshot) & snapshot.shortages.keys():
            level = min(cpu.level, finding.level, key=LEVELS.index)
            problem = f"{cpu.problem}; {_describe(calls)}"
            blamed[blamed.index(cpu)] = replace(cpu, level=level, problem=problem)
        else:
            blamed.append(finding)
    return blamed


class _CallGraph:
    """The calls that each service has received and made in the last `window` seconds."""

    def __init__(self, snapshot: ClusterSnapshot, window: float) -> None:
        self._snapshot = snapshot
        self._window = window
        self._received = self._by_service([snapshot.calls.endpoints, snapshot.calls.routes])
        self.shedding: dict[str, _Calls] = {}
        """The endpoints and routes that shed enough to be reported, by service."""
        for service, received in self._received.items():
            for name, calls in received.items():
                is_notable = calls.shed >= max(1, snapshot.thresholds.error_rate * calls.count)
                if is_notable and not _is_broken(calls):
                    self.shedding.setdefault(service, {})[name] = calls

    def _by_service(self, histories: Iterable[Mapping[str, Series]]) -> dict[str, _Calls]:
        """Add up the calls within the window, by service and then by endpoint or HTTP route."""
        services: dict[str, _Calls] = {}
        for history in histories:
            for name, series in sorted(history.items()):
                # A name is either `SERVICE METHOD ROUTE` or `SERVICE.FUNCTION`.
                service = name.partition(" ")[0] if " " in name else service_of(name)
                calls = services.setdefault(service, {}).setdefault(name, CallStatistics())
                calls.add(within(series, self._snapshot.time, self._window))
        return services

    def _sent(self, service: str) -> dict[str, _Calls]:
        by_caller = self._snapshot.calls.endpoints_by_caller
        # A process with several services makes its calls under its own name.
        callers = {service, *map(application_of, _hosts(service, self._snapshot))}
        return self._by_service(by_caller.get(caller, {}) for caller in sorted(callers))

    def chain(self, service: str) -> list[str]:
        """Return a service, the one that holds it up, and so on down to the bottleneck."""
        chain = [service]
        while waits := {
            callee: _seconds(calls)
            for callee, calls in self._sent(chain[-1]).items()
            if callee not in chain and self._is_held_up(chain[-1], callee, calls)
        }:
            chain.append(max(waits, key=waits.__getitem__))
        return chain

    def _is_held_up(self, service: str, callee: str, sent: _Calls) -> bool:
        """Return whether a service is slow because of the calls that it has `sent` to `callee`."""
        received = self._received.get(service, {})
        # Look at the endpoints that shed or, if none does, at all of them.
        delayed = self.shedding.get(service, received)
        callee_sheds = callee in self.shedding and service_total(sent).shed > 0
        if callee_sheds and service not in self._sent(callee):
            return True  # The callee sheds these calls, and doesn't call back.
        # Services that share a process seem to call each other, but the outer call takes longer.
        if service_total(sent).durations.mean > service_total(delayed).durations.mean:
            return False
        # The calls must explain over half of the delayed endpoints' time. We don't know which
        # endpoint made them, so assume that they fill all of the other endpoints' time first.
        return callee_sheds or _seconds(sent) > _seconds(received) - _seconds(delayed) / 2

    def symptoms(self) -> set[tuple[str, str]]:
        """Return the check and the subject of each finding that overload would explain."""
        overloaded = {each for service in self.shedding for each in self.chain(service)}
        victims: set[str] = set()
        # A victim passes errors on to its own callers, so repeat until no more are found.
        while overloaded and (
            found := {
                service
                for service in sorted(self._received.keys() - victims)
                if self._has_only_overload_errors(service, overloaded | victims)
            }
        ):
            victims |= found
        slow = {("slow_instance", service) for service in sorted(overloaded | victims)}
        return slow | {("error_rate", service) for service in sorted(victims)}

    def _has_only_overload_errors(self, service: str, causes: set[str]) -> bool:
        """Return whether the overload of the services in `causes` explains a service's errors."""
        received = self._received[service]
        if not service_total(received).errors:
            return False
        # Endpoints with a queue are expected to time out. The others may really be broken, so their
        # errors must be matched by errors that the service has received from `causes`.
        queued = set(self.shedding.get(service, ()))
        if service in causes and not queued:
            # Only its callers shed, so assume that the queue is at its busiest endpoint.
            busiest = max(received, key=lambda name: _seconds({name: received[name]}))
            if not _is_broken(received[busiest]):
                queued.add(busiest)
        others = {name: calls for name, calls in received.items() if name not in queued}
        if queued:
            others.pop(f"{service}.*", None)  # These are its routes, as their callers see them.
        # An overloaded service still serves some calls, so it doesn't explain why all would fail.
        if any(calls.errors >= max(CERTAIN_FAILURES, calls.count) for calls in others.values()):
            return False
        passed_on = 0
        for callee, calls in self._sent(service).items():
            if callee in causes:
                total = service_total(calls)
                # The errors of its calls to itself are its own, so they can't explain themselves.
                passed_on += total.shed if callee == service else total.shed + total.errors
        return passed_on >= EXPLAINED_MIN * service_total(others).errors


def _seconds(calls: _Calls) -> float:
    durations = service_total(calls).durations
    return durations.mean * durations.count


def _hosts(service: str, snapshot: ClusterSnapshot) -> set[str]:
    """Return the nodes of a service, or of a web application that hasn't announced one."""
    hosts = {each.name for each in snapshot.instances.get(service, ())}
    return hosts or {node.name for node in snapshot.nodes if application_of(node.name) == service}


def _describe(shedding: _Calls) -> str:
    shares = []
    for name, calls in sorted(shedding.items(), key=lambda item: -item[1].shed):
        share = f"{name} sheds {calls.shed / calls.count:.0%} of its requests"
        if calls.errors >= calls.count / 100:
            share += f" and fails {calls.errors / calls.count:.0%}"
        shares.append(share)
    return format_names(shares)


def _finding(service: str, shedding: _Calls, snapshot: ClusterSnapshot) -> Finding:
    has_page = any(each.service == service for each in snapshot.services)
    return Finding(
        "overloaded",
        "critical" if service_total(shedding).shed >= ERRORS_CRITICAL else "warning",
        kind="service",
        subject=service,
        problem=f"{service} is overloaded: {_describe(shedding)}",
        advice=(
            f"add instances of {service}, or speed up what it waits for, such as its database; "
            "it recovers by itself when the load drops"
        ),
        links=() if has_page else (FindingLink("Traces", "#/traces"),),
    )
