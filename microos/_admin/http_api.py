"""The answers of the HTTP API below `/api/v1`. They describe the whole cluster, from any node.

    {"meta": {"coordinator": "a", "nodes": 3, "responded": 2, "missing": [{"node": "c", ...}], ...},
     "data": ...}

Each path has a function, which takes a `View` and returns `data`. The functions run in threads.
Some only read the state of this node. Others use the reports of all nodes, which answer within
0.8 s or are named in `missing`.

Times are in milliseconds since 1970. Units of other values are in their names. Rates are per
second, and shares between 0 and 1. `*_history` has 30 points over the requested period (`span`),
and charts have 60.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from importlib.metadata import version
from statistics import median
from typing import Any
from urllib.parse import quote

from microos._admin.http_view import (
    CALLS_MIN,
    ERRORS,
    Source,
    View,
    called_service,
    level_of,
    now_ms,
    service_health,
    worst_of,
)
from microos._base.limits import LOG_RECENT_MAX, RING_SLOTS, TRACES_FOUND_MAX
from microos._security.access import user
from microos._telemetry.span import Span
from microos.auth._cluster import AdmittedMachine
from microos.discovery._discovery import Instance
from microos.errors import RejectedError
from microos.gossip.members import Member, State
from microos.log._recent import Line
from microos.metrics._traffic import Series, figures_of
from microos.trace._traces import TraceSummary
from microos.trace._tree import span_tree

TIMEOUT = 0.8
"""Longest wait for the other nodes [s]."""

FIGURES = 2.0
"""Time after which the figures of calls are worth another look [s]."""

RECORDS = 120
"""Log lines in one answer."""

EVENTS = 8
"""Events in the overview."""

ANNOTATIONS = 5
"""Marks in a chart."""

MESSAGES = {
    "breaker.opened": ("{by} no longer calls {endpoint} on {node}", "#/nodes/{node}"),
    "config.changed": ("{author} has changed the config {name}", "#/config/{name}"),
    "leader.changed": ("{node} leads the cluster", "#/nodes/{node}"),
    "lock.lost": ("{node} has lost the lock {name}", "#/locks"),
    "member.died": ("{node} has died", "#/nodes"),
    "member.joined": ("{node} has joined", "#/nodes/{node}"),
    "member.left": ("{node} has left", "#/nodes"),
    "service.appeared": ("{node} provides {service}", "#/services/{service}"),
    "service.disappeared": ("{node} no longer provides {service}", "#/services"),
    "service.health": ("The health of {service} on {node} is {health}", "#/services/{service}"),
}
"""Text and link of the events that microos publishes (`monitor/_platform_events.py`)."""

PROBLEMS = ("breaker.opened", "lock.lost", "member.died", "service.disappeared")
"""Events that are shown as warnings."""

LEVELS = {"warning": "warn", "critical": "error"}
"""The levels of log lines that the API names differently."""


# The functions of the paths.


def cluster(view: View) -> Any:
    account = user.get()
    health = [service_health(instances) for instances in view.services.values()]
    return {
        "name": view.node.cluster,
        "address": view.node.address,  # Others can join it there.
        "version": version("microos"),
        "secured": view.node._has_secret,
        # Null: the token of the node, which only permits reading.
        "user": {
            "account": account and account.name,
            "scopes": sorted(account.scopes) if account else [],
        },
        "nodes": [{"name": m.name, "state": m.state.name.lower()} for m in view.members],
        "alerts": {
            "services": health.count("error"),
            "nodes": sum(member.state is not State.ALIVE for member in view.members),
        },
    }


def overview(view: View) -> Any:
    found, calls = view.statistics, view.traffic.of("rpc")
    alerts = _alerts(view)
    alive = {member.name for member in view.members if member.state is State.ALIVE}
    return {
        "health": worst_of(alert["level"] for alert in alerts)
        if view.services or alerts
        else "empty",
        "alerts": alerts,
        "service_count": len(view.services),
        "metrics": {
            "rate": calls.rate,
            "rate_history": calls.rates(),
            "error_rate": calls.error_rate,
            "error_rate_history": calls.error_rates(),
            "p99_ms": calls.quantile(0.99),
            "p99_history": calls.quantiles(0.99),
        },
        "store": {
            "slots": RING_SLOTS,
            "fully_replicated": RING_SLOTS - view.node.kv.statistics().under_replicated,
        },
        "raft": {
            "leader": found.leader,
            "term": found.raft_term,
            "voters": len(found.voters),
            "voters_up": sum(name in alive for name in found.voters),
        },
        "events": _events(view),
    }


def service_map(view: View) -> Any:
    edges, calls = view.edges(), view.calls
    states = {member.name: member.state for member in view.members}
    # Callers that serve nothing, and services that are called but have no instance.
    others = {edge[end]: None for edge in edges for end in ("from", "to")}

    def health(name: str) -> str:
        if name in view.services:
            return view.health(name)
        return "ok" if states.get(name) is State.ALIVE else "error"

    return {
        "services": [
            {
                "name": name,
                "health": health(name),
                "instances": len(view.services.get(name, ())),
                **figures_of(calls.get(name, view.traffic.nothing())),
            }
            for name in {**dict.fromkeys(view.services), **others}
        ],
        "edges": edges,
    }


def services(view: View) -> Any:
    calls = view.calls
    return [
        _service(view, name, instances, calls.get(name, view.traffic.nothing()))
        for name, instances in view.services.items()
    ]


def service(view: View, name: str) -> Any:
    if name not in view.services:
        raise RejectedError(
            f"service {name!r} has no instance; `microos services` lists those that have",
            reason="unknown_endpoint",
        )
    instances, nothing = view.services[name], view.traffic.nothing()
    calls = view.calls.get(name, nothing)
    handled = view.traffic.by(
        lambda node, kind, other: node if (kind, other) == ("handler", name) else None
    )
    endpoints = view.traffic.by(
        lambda node, kind, other: other if called_service(kind, other) == name else None
    )
    edges = view.edges()
    return {
        **_service(view, name, instances, calls),
        "instances": [
            {
                "node": instance.name,
                "address": instance.address,
                "state": instance.state,
                "version": instance.version,
                **figures_of(handled.get(instance.name, nothing)),
                "in_flight": report.running.get(name, 0)
                if (report := view.reports.nodes.get(instance.name))
                else 0,
            }
            for instance in instances
        ],
        "endpoints": [
            {
                "name": endpoint,
                # Nodes do not announce it. A repeated call may have an effect.
                "idempotent": None,
                **schemas_of(view.node.discovery.schema(name, endpoint) or {}),
                **_figures(endpoints.get(f"{name}.{endpoint}", nothing)),
            }
            for endpoint in view.node.discovery.endpoints(name)
        ],
        "callers": [edge for edge in edges if edge["to"] == name],
        "dependencies": [edge for edge in edges if edge["from"] == name],
        "latency": {"p50": _chart(calls.quantiles(0.5)), "p99": _chart(calls.quantiles(0.99))},
        "annotations": _annotations(view),
        "alerts": [
            alert
            for alert in _alerts(view)
            if alert["id"] in {f"calls {name}", f"service {name}", *(i.name for i in instances)}
        ],
    }


def nodes(view: View) -> Any:
    ring, found = view.node.kv._ring(), view.statistics
    zones = {member.node: member.zone for member in ring.members}
    slots: Counter[str] = Counter()
    for owner, own in ring.holdings.items():
        slots[owner.node] += len(own)
    machines = {machine.node: machine for machine in view.node.auth.cluster.machines()}
    excluded = [machine for machine in machines.values() if machine.is_excluded]
    gone = {machine.node for machine in excluded}
    rows: list[dict[str, Any]] = []
    for member in view.members:
        if member.node in gone:
            continue
        last = view.source.last.get(member.name)
        answered = member.name in view.reports.nodes
        role = "follower" if member.name in found.voters else "learner"
        role = role if member.name in (*found.voters, *found.learners) else "observer"
        row = {
            "name": member.name,
            "id": member.node,
            "address": str(member.address),
            "zone": zones.get(member.node, ""),
            "state": member.state.name.lower(),
            "incarnation": member.incarnation,
            "services": [f"{i.service} {i.version}".strip() for i in view.served[member.name]],
            "raft_role": "leader" if member.name == found.leader else role,
            "slots": slots[member.node],
            # The last report of a node that does not answer. Null: it has never reported.
            "version": last and last.version,
            "memory_bytes": last and last.memory,
            "uptime_s": last and last.uptime,
            "rights": _rights(machines.get(member.node)),
        }
        if answered:
            row["cpu"] = view.traffic.cpu(member.name)[-1]
        if member.state is not State.ALIVE:
            row["since"] = _since(view, member)
        rows.append(row)
    return rows + [
        {
            "name": machine.name,
            "id": machine.node,
            "address": machine.address,
            "state": "excluded",
            "since": int(1000 * machine.until),
            "services": [],
            "slots": 0,
        }
        for machine in excluded
    ]


def _rights(machine: AdmittedMachine | None) -> str:
    """Describe what a machine may do, and until when. Empty: the cluster has no join tokens."""
    if machine is None:
        return ""
    until = datetime.fromtimestamp(machine.until, UTC).strftime("%Y-%m-%d %H:%M UTC")
    return (
        f"may announce {', '.join(machine.services) or 'all services'}, certificate until {until}"
    )


def ring(view: View) -> Any:
    found = view.node.kv._ring()
    names = {member.node: member.name for member in view.node.members()}
    indexes: dict[str, int] = {}
    owners = [
        [indexes.setdefault(owner.node, len(indexes)) for owner in found.current(slot)]
        for slot in range(RING_SLOTS)
    ]
    alive = {member.node for member in view.members if member.state is State.ALIVE}
    lacking = view.node.kv.statistics().under_replicated
    return {
        "epoch": found.number,
        "slots": RING_SLOTS,
        "replication_factor": max(map(len, owners)),
        "nodes": [names.get(node, node) for node in indexes],
        "owners": owners,
        "unavailable": [names.get(node, node) for node in indexes if node not in alive],
        "migrating": [slot for slot in range(RING_SLOTS) if found.next(slot)],
        "fully_replicated": RING_SLOTS - lacking,
        "under_replicated": lacking,
    }


def raft(view: View) -> Any:
    found, reports = view.statistics, view.reports.nodes
    # Reports are reused for a moment, so they are only compared with each other.
    newest = max((report.applied for report in reports.values()), default=0)
    return {
        "term": found.raft_term,
        "index": found.raft_commit_index,
        "members": [
            {
                "node": name,
                "role": "leader" if name == found.leader else role,
                # Null: the node does not answer.
                "lag": newest - reports[name].applied if name in reports else None,
            }
            for role, names in (("follower", found.voters), ("learner", found.learners))
            for name in sorted(names)
        ],
    }


def logs(view: View) -> Any:
    end = time.time()
    records = [
        record for record in _records(view, {}) if record["time"] >= 1000 * (end - view.period)
    ]
    histogram = [{"total": 0, "errors": 0} for _ in range(60)]
    for record in records:
        age = (end - record["time"] / 1000) / view.period
        slot = histogram[min(59, max(0, int(60 * (1 - age))))]
        slot["total"] += 1
        slot["errors"] += record["level"] == "error"
    return {"records": records[-RECORDS:], "histogram": histogram}


def traces(view: View) -> Any:
    query = view.query
    found = view.node.trace.search(
        service=query.get("service", ""),
        text=query.get("text", ""),
        failed=query.get("errors") in ("1", "true"),
        slower=float(query.get("min_ms") or 0.0) / 1000,
        since=time.time() - view.period,
        limit=TRACES_FOUND_MAX,
        timeout=TIMEOUT,
    )
    view.missing = found.missing
    return [
        {
            "id": trace.id,
            "time": int(1000 * trace.time),
            "duration_ms": 1000 * trace.duration,
            **_called_by(trace),
            "span_count": trace.spans,
            "services": list(trace.services),
        }
        for trace in found.traces
    ]


def trace(view: View, id: str) -> Any:
    found = view.node.trace.read(id, timeout=TIMEOUT)
    rows = span_tree(found.spans)
    if not rows:
        why = f"no node knows the trace {id}; it may be too old"
        raise RejectedError(why, reason="unknown_endpoint")
    logs = _records(view, {}, trace=id)
    view.missing = found.missing
    first = rows[0].span
    return {
        "id": id,
        "time": int(1000 * first.time),
        "duration_ms": 1000 * first.duration,
        **_called_by(first),
        "spans": [
            {
                "id": row.span.id,
                "parent_id": row.span.parent or 0,
                "depth": row.depth,
                **_called_by(row.span),
                "node": row.span.node,
                "kind": row.span.kind,
                "start_ms": 1000 * row.start,
                "duration_ms": 1000 * row.span.duration,
                "attributes": row.span.fields,
            }
            for row in rows
        ],
        "logs": logs,
    }


def metrics(view: View) -> Any:
    traffic, now = view.traffic, now_ms()
    calls, store, commits = (traffic.of(kind) for kind in ("rpc", "kv", "commit"))
    cpu = {name: traffic.cpu(name) for name in view.reports.nodes}
    highest = max(cpu, key=lambda name: cpu[name][-1], default="")
    shares = [
        {
            "name": "median",
            "points": _chart([median(each) for each in zip(*cpu.values(), strict=True)]),
        },
        {"name": f"highest: {highest}", "points": _chart(cpu.get(highest, []))},
    ]
    errors = [{"name": "errors", "points": _chart(calls.error_rates()), "is_error": True}]
    rates = [{"name": "calls", "points": _chart(calls.rates())}]
    charts = (
        ("calls.duration", "ms", "Call latency, all services", _percentiles(calls)),
        ("calls.errors", "ratio", "Error rate, all services", errors),
        ("calls.rate", "/s", "Call rate, all services", rates),
        ("store.duration", "ms", "Read and write latency of the store", _percentiles(store)),
        ("node.cpu", "ratio", "CPU usage by node", shares),
        ("raft.commit", "ms", "Raft commit latency", _percentiles(commits)),
    )
    return {
        "from": now - 1000 * view.period,
        "to": now,
        "charts": [
            {"name": name, "unit": unit, "description": text, "series": series}
            for name, unit, text, series in charts
        ],
        "annotations": _annotations(view),
    }


PATHS: dict[str, Callable[..., Any]] = {
    "/cluster": cluster,
    "/overview": overview,
    "/service-map": service_map,
    "/services": services,
    "/services/{name}": service,
    "/nodes": nodes,
    "/ring": ring,
    "/raft": raft,
    "/logs": logs,
    "/metrics": metrics,
    "/traces": traces,
    "/traces/{id}": trace,
}
"""A name in braces is an argument of the function. `/logs/tail` is in `http/_application.py`."""


class Changes:
    """The parts of the API whose answers change. `read` returns them, if any has changed.

    A part is the first word of a path, such as `nodes`. The figures of calls change all the time,
    so their parts are returned every two seconds.
    """

    INTERVAL = 0.25
    """Time between two calls of `read` [s]."""

    def __init__(self, source: Source, query: Mapping[str, str]) -> None:
        self._source = source
        self._states = self._look()
        self._is_new = True

    def read(self) -> list[list[str]]:
        before, self._states = self._states, self._look()
        found = [part for part, state in self._states.items() if state != before[part]]
        is_new, self._is_new = self._is_new, False
        return [found] if found or is_new else []  # The first message shows that the stream works.

    def _look(self) -> dict[str, Any]:
        """Return by part what its answers depend on."""
        node = self._source.find()
        found, ring, tick = node.statistics(), node.kv._ring(), time.monotonic() // FIGURES
        cluster = (
            found.leader,
            [(member.name, member.state) for member in node.members()],
            [(i.name, i.health, i.version) for i in node.discovery.all_instances()],
        )
        parts: dict[str, Any] = {"cluster": cluster, "ring": (cluster, ring.revision)}
        for part in ("config", "locks", "streams", "access"):
            parts[part] = cluster, found.raft_applied_index
        for part in ("overview", "service-map", "services", "nodes", "raft", "metrics"):
            parts[part] = cluster, tick
        return parts | {"store": parts["nodes"], "databases": parts["nodes"]}


class Tail:
    """The log lines of all nodes from now on. `read` returns those since its last call.

    Args:
        query: As for `logs`, and `after`: begin with the lines after this time.
    """

    INTERVAL = 1.0

    def __init__(self, source: Source, query: Mapping[str, str]) -> None:
        self._source = source
        self._query = query
        after = int(query["after"]) / 1000 if "after" in query else time.time()
        self._after = {member.name: after for member in source.find().members()}

    def read(self) -> list[dict[str, Any]]:
        return _records(View(self._source, self._query), self._after)


# Parts of the answers.


def _since(view: View, member: Member) -> int:
    """Return when a member has entered its state."""
    return int(1000 * (view.reports.time - (view.reports.clock - member.since)))


def _figures(series: Series) -> dict[str, Any]:
    return {
        **figures_of(series),
        "rate_history": series.rates(),
        "error_rate_history": series.error_rates(),
    }


def _service(view: View, name: str, instances: Sequence[Instance], calls: Series) -> dict[str, Any]:
    return {
        "name": name,
        "health": view.health(name),
        "versions": _shares(instances, view.node.routes.all().get(name, {})),
        "instances": len(instances),
        "instances_up": sum(instance.state == "alive" for instance in instances),
        **_figures(calls),
    }


def _shares(instances: Sequence[Instance], split: Mapping[str, float]) -> dict[str, float]:
    """Return the share of the calls by version. Those without a share in the split get the rest."""
    counts = Counter(instance.version for instance in instances)
    others = sum(count for version, count in counts.items() if version not in split)
    rest = 1.0 - sum(share for version, share in split.items() if version in counts)
    return {
        version: split[version] if version in split else rest * count / others
        for version, count in counts.items()
    }


def schemas_of(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON schemas of an endpoint's parameters, as an object by name, and its result."""
    arguments = schema.get("arguments", {})
    items = {item["title"]: item for item in arguments.get("prefixItems", ())}
    definitions = {"$defs": schema["$defs"]} if schema.get("$defs") else {}
    return {
        "parameters": {
            "type": "object",
            "properties": items,
            "required": list(items)[: arguments.get("minItems", 0)],
            **definitions,
        },
        "result": {**schema.get("returns", schema.get("yields", {})), **definitions},
    }


def _chart(points: Sequence[float]) -> list[float]:
    """Return 60 points. A node keeps 30 for each period, so each appears twice."""
    return [point for point in points for _ in range(2)]


def _percentiles(series: Series) -> list[dict[str, Any]]:
    return [
        {"name": f"p{percent}", "points": _chart(series.quantiles(percent / 100))}
        for percent in (50, 90, 99)
    ]


def _alerts(view: View) -> list[dict[str, Any]]:
    """Return the alerts: no leader, services that are not well, and nodes that do not answer.

    Errors come first.
    """
    found = []
    if not view.statistics.leader:
        found.append(
            {
                "id": "leader",
                "level": "error",
                "title": "The cluster has no leader",
                "text": f"Config and locks cannot be changed. {view.statistics.reason}".strip(),
                "since": now_ms(),
                "history": [],  # Nothing is measured.
                "links": [{"label": "Nodes", "href": "#/nodes"}],
            }
        )
    for name, calls in view.failing.items():
        history = view.calls[name].error_rates()
        good = (place for place, rate in enumerate(reversed(history)) if rate < ERRORS)
        points = next(good, len(history))
        share = (
            f"{100 * calls.errors / calls.count:.0f}% of its"
            if calls.count >= CALLS_MIN
            else f"{calls.errors} of its last {calls.count}"
        )
        found.append(
            {
                "id": f"calls {name}",
                "level": level_of(calls),
                "title": f"{name} fails {share} calls",
                "text": "The failed traces show the cause.",
                "since": now_ms() - 1000 * points * view.period // len(history),
                "history": history,
                "links": [
                    {"label": "Failed traces", "href": f"#/traces?errors=1&service={name}"},
                    {"label": "Service", "href": f"#/services/{name}"},
                ],
            }
        )
    for name, instances in view.services.items():
        health = service_health(instances)
        if health != "ok":
            faults = [f"{i.name} is {_fault_of(i)}" for i in instances if _fault_of(i)]
            found.append(
                {
                    "id": f"service {name}",
                    "level": health,
                    "title": f"{name} has no usable instance"
                    if health == "error"
                    else f"{name} has instances with problems",
                    "text": f"{', '.join(faults)}.",
                    "since": now_ms(),
                    "history": [],  # Nothing is measured.
                    "links": [{"label": "Service", "href": f"#/services/{name}"}],
                }
            )
    for member in view.members:
        if member.state is State.ALIVE:
            continue
        state, name = member.state.name.lower(), member.name
        alone = [
            service
            for service, instances in view.services.items()
            if {instance.name for instance in instances} == {name}
        ]
        text = (
            f"It runs the only instance of {', '.join(alone)}." if alone else "It does not answer."
        )
        found.append(
            {
                "id": name,
                "level": "warn",
                "title": f"{name} is {state}",
                "text": text,
                "since": _since(view, member),
                "history": [],  # Nothing is measured.
                "links": [{"label": "Node", "href": f"#/nodes/{name}"}],
            }
        )
    return sorted(found, key=lambda alert: alert["level"] != "error")


def _fault_of(instance: Instance) -> str:
    if instance.state != "alive":
        return instance.state
    return "" if instance.health == "passing" else instance.health


def _events(view: View) -> list[dict[str, Any]]:
    """Return the newest events of the cluster, newest first."""
    found = []
    for event in view.node.event.search("microos.**", limit=EVENTS, reverse=True):
        kind, value = event.topic.removeprefix("microos."), event.value
        if kind in MESSAGES:
            message, href = MESSAGES[kind]
            quoted = {name: quote(str(each), safe="") for name, each in value.items()}
            is_problem = kind in PROBLEMS or value.get("health", "passing") != "passing"
            found.append(
                {
                    "id": event.id,
                    "time": int(1000 * event.time),
                    "kind": kind,
                    "level": "warn" if is_problem else "info",
                    "message": message.format_map(value),
                    "href": href.format_map(quoted),
                }
            )
    return found


def _annotations(view: View) -> list[dict[str, Any]]:
    """Return the changes of the config in the period, to find out what has changed the figures."""
    changes = view.node.config.audit(since=time.time() - view.period, limit=ANNOTATIONS)
    return [{"time": int(1000 * each.time), "label": f"config {each.target}"} for each in changes]


def _called_by(span: Span | TraceSummary) -> dict[str, str]:
    """Return what a span was for."""
    service, _, endpoint = span.name.rpartition(".")
    error = {"error": span.error} if span.error else {}
    return {"service": service or span.service or span.node, "endpoint": endpoint, **error}


def _records(view: View, after: dict[str, float], trace: str = "") -> list[dict[str, Any]]:
    """Return the log lines that a request selects, and note the last time of each node."""
    query = view.query
    level = query.get("level") or "debug"
    found = view.node.logs.read(
        service=query.get("service", ""),
        node=query.get("node", ""),
        level="warning" if level == "warn" else level,
        text=query.get("text", ""),
        trace=trace or query.get("trace", ""),
        after=after,
        limit=LOG_RECENT_MAX,
        timeout=TIMEOUT,
    )
    view.missing = found.missing
    after.update((line.node, line.time) for line in found.lines)
    return [_record(view, line) for line in found.lines]


def _record(view: View, line: Line) -> dict[str, Any]:
    fields = {**line.fields, **({"traceback": line.traceback} if line.traceback else {})}
    return {
        "time": int(1000 * line.time),
        "level": LEVELS.get(line.level, line.level),
        "service": view.caller(line.node, ""),
        "node": line.node,
        "message": line.text,
        **({"trace_id": line.trace} if line.trace else {}),
        "fields": fields,
    }
