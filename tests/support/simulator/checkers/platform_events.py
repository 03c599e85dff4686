"""Checks the platform events against the promises of `docs/runbooks/service-health.md`.

| invariant | meaning |
|---|---|
| platform.fields | an event has a documented topic, and exactly the documented fields |
| platform.untrue | the config change, lost lock or election that an event reports has happened |
| platform.once | no such change, and no change of the ring, is published twice |
| platform.missing | a change is published if a node that has seen it leads at the end, and every
  running node has published that it joined, along with its services |
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from microos._node.node import Node
from microos.config._messages import DocumentChanged
from microos.event._record import EventRecord
from microos.event._topic import PLATFORM_PREFIX
from microos.raft.composite import ApplyResult
from microos.sync._messages import LockLost
from microos.testing._sim.simulation import Simulation

FIELDS = {
    "member.joined": {"node", "address"},
    "member.left": {"node", "address"},
    "member.died": {"node", "address"},
    "service.appeared": {"service", "node"},
    "service.disappeared": {"service", "node"},
    "service.health": {"service", "node", "health", "before"},
    "config.changed": {"name", "namespace", "version", "author", "is_deleted"},
    "leader.changed": {"node", "term"},
    "ring.changed": {"number", "nodes"},
    "lock.lost": {"name", "namespace", "node", "token"},
    "breaker.opened": {"endpoint", "node", "by"},
}

IDENTIFIED_BY = {
    "config.changed": ("namespace", "name", "version", "is_deleted"),
    "leader.changed": ("node", "term"),
    "lock.lost": ("namespace", "name", "node", "token"),
    "ring.changed": ("number",),
}
"""The fields that identify a change, for the topics whose changes can't repeat."""

Change = tuple[object, ...]
"""A topic without its prefix, followed by the values of its identifying fields."""


class PlatformEventChecker:
    """Checks the platform events of one run.

    Args:
        until_ns: Changes after this time may still be unpublished when the run ends.
    """

    def __init__(self, sim: Simulation, until_ns: int) -> None:
        self._sim = sim
        self._until_ns = until_ns
        self._happened: set[Change] = set()
        self._published: set[Change] = set()
        self._seen_by: dict[Node, list[Change]] = {}

    def _fail(self, kind: str, invariant: str, detail: str) -> None:
        self._sim.fail(kind, f"platform.{invariant}", detail)

    def committed(self, done: ApplyResult) -> None:
        """Track an entry that the oracle has just applied."""
        for _, event in done.events:
            if change := _change_of(event):
                self._happened.add(change)

    def elected(self, node: Node, term: int) -> None:
        change = ("leader.changed", node.name, term)
        self._happened.add(change)
        self._see(node, change)

    def watch(self, node: Node) -> None:
        """Record the changes that a node applies once it is ready. Idempotent."""
        if node in self._seen_by:
            return
        self._seen_by[node] = []

        def applied(event: object) -> None:
            change = _change_of(event)
            if change and node._kernel.readiness.is_ready:
                self._see(node, change)

        node._kernel.telemetry.subscribe(DocumentChanged, applied)
        node._kernel.telemetry.subscribe(LockLost, applied)

    def _see(self, node: Node, change: Change) -> None:
        if self._sim.now < self._until_ns:
            self._seen_by[node].append(change)

    def stored(self, record: EventRecord) -> None:
        """Check an event that has been appended to the event log."""
        if not record.topic.startswith(PLATFORM_PREFIX):
            return
        topic = record.topic.removeprefix(PLATFORM_PREFIX)
        value: dict[str, Any] = msgspec.msgpack.decode(record.data)
        self._sim.sometimes(f"platform.{topic}")
        if value.keys() != FIELDS.get(topic):
            self._fail("safety", "fields", f"{topic} has the value {value}")
        elif topic in IDENTIFIED_BY:
            change = (topic, *(value[field] for field in IDENTIFIED_BY[topic]))
            if topic != "ring.changed" and change not in self._happened:
                self._fail("safety", "untrue", f"{change} never happened")
            if change in self._published:
                self._fail("safety", "once", f"{change} is published again")
            self._published.add(change)
        elif topic == "member.joined":
            self._published.add((topic, value["node"]))
        elif topic == "service.appeared":
            self._published.add((topic, value["node"], value["service"]))

    def final(self, leader: Node, running: Iterable[Node], service: str) -> None:
        """Check for missing events, given the nodes that are running and announce `service`."""
        expected = list(self._seen_by.get(leader, ()))
        for node in running:
            expected += [("member.joined", node.name), ("service.appeared", node.name, service)]
        missing = [change for change in expected if change not in self._published]
        if missing:
            self._fail("liveness", "missing", f"never published: {missing}")


def _change_of(event: object) -> Change | None:
    if isinstance(event, DocumentChanged):
        is_deleted = event.document is None
        return ("config.changed", event.namespace, event.name, event.version, is_deleted)
    if isinstance(event, LockLost) and event.token:
        return ("lock.lost", event.namespace, event.name, event.node, event.token)
    return None
