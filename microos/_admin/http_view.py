"""The cluster, as the requests of the HTTP API see it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

from microos._admin.http_answers import Meta
from microos.discovery._discovery import Instance
from microos.discovery._record import is_internal
from microos.gossip.members import Member, State, listed_members
from microos.metrics._traffic import (
    PERIODS,
    Calls,
    Report,
    Reports,
    Series,
    Traffic,
    figures_of,
    service_of,
)

REUSE = 1.0
"""Requests within this time share the reports of the other nodes [s]."""

CALLS_MIN, ERRORS = 20, 0.01
"""A service is not well if at least the share `ERRORS` of its recent calls has failed. With fewer
calls than `CALLS_MIN`, that is only a warning."""


class Source:
    """Asks the node on behalf of all requests.

    Args:
        find: Returns a node of `microos.blocking`.
    """

    def __init__(self, find: Callable[[], Any]) -> None:
        self.find = find
        self.last: dict[str, Report] = {}
        """The last report of each member, by name."""
        self._lock = threading.Lock()
        self._recent: dict[int, tuple[float, Reports, Traffic]] = {}

    def traffic(self, period: int) -> tuple[Reports, Traffic]:
        """Return the reports of all nodes, and the calls in a period."""
        with self._lock:
            asked, reports, traffic = self._recent.get(period, (-REUSE, None, None))
            if reports is None or traffic is None or time.monotonic() - asked > REUSE:
                asked = time.monotonic()
                reports = self.find().history.read(period)
                traffic = Traffic(reports, period)
                self._recent[period] = asked, reports, traffic
                names = {member.name for member in self.find().members()}
                known = {**self.last, **reports.nodes}
                self.last = {name: report for name, report in known.items() if name in names}
            return reports, traffic


class View:
    """The cluster, as one request sees it."""

    def __init__(self, source: Source, query: Mapping[str, str]) -> None:
        self.source = source
        self.query = query
        self.node = source.find()
        self.missing: tuple[str, ...] | None = None
        """Nodes that did not answer. None: no other node was asked."""
        self._began = time.monotonic()
        period = query.get("span", "900")
        if period not in map(str, PERIODS):
            allowed = ", ".join(map(str, PERIODS))
            raise ValueError(f"span must be one of {allowed}, found {period!r}")
        self.period = int(period)

    @cached_property
    def _reported(self) -> tuple[Reports, Traffic]:
        found = self.source.traffic(self.period)
        self.missing = found[0].missing
        return found

    @property
    def reports(self) -> Reports:
        return self._reported[0]

    @property
    def traffic(self) -> Traffic:
        return self._reported[1]

    @cached_property
    def statistics(self) -> Any:
        return self.node.statistics()

    @cached_property
    def members(self) -> list[Member]:
        """All members that have not left, sorted by name."""
        found = (m for m in listed_members(self.node.members()) if m.state is not State.LEFT)
        return sorted(found, key=lambda member: member.name)

    @cached_property
    def services(self) -> dict[str, tuple[Instance, ...]]:
        """The instances of each service."""
        discovery = self.node.discovery
        return {name: discovery.instances(name) for name in discovery.services()}

    @cached_property
    def served(self) -> dict[str, list[Instance]]:
        """The instances on each node, by its name."""
        found: dict[str, list[Instance]] = {member.name: [] for member in self.members}
        for instances in self.services.values():
            for instance in instances:
                found.setdefault(instance.name, []).append(instance)
        return found

    def caller(self, node: str, default: str) -> str:
        """Return the service in whose name a node calls: the only one that it serves."""
        served = self.served.get(node, ())
        return served[0].service if len(served) == 1 else default

    @cached_property
    def calls(self) -> dict[str, Series]:
        """The calls of each service, as its callers see them."""
        return self.traffic.by(lambda node, kind, name: called_service(kind, name) or None)

    @cached_property
    def failing(self) -> dict[str, Calls]:
        """The recent calls of the services whose calls fail now, the highest error rate first."""
        found = {}
        for name, series in self.calls.items():
            newest = Calls()
            for point in series.points[-2:]:
                newest.add(point)
            if newest.errors and newest.errors >= ERRORS * newest.count:
                found[name] = newest
        return dict(
            sorted(found.items(), key=lambda item: item[1].errors / item[1].count, reverse=True)
        )

    def health(self, service: str) -> str:
        """Return the health of a service, which is not well if its calls fail."""
        own = service_health(self.services[service])
        return worst_of([own, level_of(self.failing[service])]) if service in self.failing else own

    def edges(self) -> list[dict[str, Any]]:
        """Return the calls between services. Other callers appear with the name of their node."""

        def pair(node: str, kind: str, name: str) -> tuple[str, str] | None:
            called = called_service(kind, name)
            return (self.caller(node, node), called) if called else None

        return [
            {"from": caller, "to": called, **figures_of(series)}
            for (caller, called), series in self.traffic.by(pair).items()
        ]

    def asked_owners(self) -> None:
        """Note that other nodes were asked for data. Those that are not alive have not answered."""
        self.missing = tuple(m.name for m in self.members if m.state is not State.ALIVE)

    def answer(self, data: Any) -> dict[str, Any]:
        """Return the body of the response."""
        states = {member.name: member.state for member in self.members}
        took = round(1000 * (time.monotonic() - self._began), 1)
        meta = Meta(self.node.name, now_ms(), took, nodes=len(states))
        if self.missing is None:
            index = self.statistics.raft_applied_index
            lag = self.statistics.raft_commit_index - index
            meta.responded, meta.missing = 1, []
            meta.replica = {"index": index, "lag": lag}
        else:
            reasons = {State.SUSPECT: "suspect", State.DEAD: "dead"}
            meta.missing = [
                {"node": name, "reason": reasons.get(states[name], "timeout")}
                for name in self.missing
                if name in states
            ]
            meta.responded = len(states) - len(meta.missing)
        return {"meta": meta, "data": data}


def service_health(instances: Sequence[Instance]) -> str:
    """Return the health of a service: `ok`, `warn` or `error`."""
    usable = [i for i in instances if i.state == "alive" and i.health != "critical"]
    if not usable:
        return "error"
    is_well = len(usable) == len(instances) and all(i.health == "passing" for i in usable)
    return "ok" if is_well else "warn"


def now_ms() -> int:
    return int(1000 * time.time())


def called_service(kind: str, name: str) -> str:
    """Return the service of a call; empty for all other work, and for calls of microos itself."""
    called = service_of(name) if kind == "rpc" else ""
    return "" if is_internal(called) else called


def worst_of(levels: Iterable[str]) -> str:
    """Return the worst of these levels, or `ok` if there is none."""
    return max(levels, key=("ok", "warn", "error").index, default="ok")


def level_of(failing: Calls) -> str:
    """Return how bad it is that some of these calls have failed."""
    return "error" if failing.count >= CALLS_MIN else "warn"
