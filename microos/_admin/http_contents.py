"""The answers of the HTTP API about data: config, locks, events, the store, databases and access.

As in `http_api.py`, each path has a function that takes a `View`. The rules of access apply to the
account of the request. Its answers lack what it may not read. Secrets of the config are hidden.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any

from microos._admin.http_view import View, service_health
from microos._admin.output import plain
from microos._base.limits import EVENTS_TOGETHER, RING_SLOTS
from microos.errors import RejectedError
from microos.event._chunk import Selection
from microos.event._record import Event
from microos.gossip.members import State
from microos.metrics._traffic import figures_of
from microos.ring.ring import seed_of, slot_of
from microos.sync._lock import LEADERS

CHANGES = 1000
"""The newest changes of the config, in which the list of documents looks for their authors."""

ROWS = 50
"""Keys, records or events in one answer."""

WAIT = 2.0
"""Longest wait for the store or a database [s]."""


def documents(view: View) -> Any:
    last = {change.target: change for change in reversed(view.node.config.audit(limit=CHANGES))}
    return [
        {
            "name": name,
            "version": view.node.config.read(name, secrets="masked").version,
            # Null: the last change is old, or the document is not in the cluster.
            "time": _milliseconds(last[name].time) if name in last else None,
            "author": f"{last[name].actor}@{last[name].node}".lstrip("@") if name in last else None,
        }
        for name in view.node.config.paths()
    ]


def document(view: View, name: str) -> Any:
    config = view.node.config
    if name not in config.paths():
        raise _unknown("config document", name, "`microos config list`")
    found, history = config.read(name, secrets="masked"), config.history(name)
    value = history[0].value if history else None
    return {
        "name": name,
        "version": found.version,
        "value": value,
        # This node merges it with those of files, the environment and overrides.
        **({"effective": found.value} if found.value != value else {}),
        "history": [
            {
                "version": each.version,
                "time": _milliseconds(each.time),
                "author": each.author,
                "reason": each.reason,
                "value": each.value,
            }
            for each in history
        ],
    }


def locks(view: View) -> Any:
    states = {member.name: member.state.name.lower() for member in view.members}
    found: dict[bool, list[dict[str, Any]]] = {False: [], True: []}
    for owner in view.node.sync.owners():
        is_leader = owner.namespace == LEADERS
        row = {
            "name": owner.name,
            "node": owner.node,
            "state": states.get(owner.node, "left"),
            "token": str(owner.token),  # JavaScript would round it.
            "since": _milliseconds(owner.since),
            "waiters": owner.waiters,
        }
        found[is_leader].append(row)
    return {"locks": found[False], "leaders": found[True]}


def streams(view: View) -> Any:
    """Return the topics of the newest events, and the groups that subscribe to them."""
    newest = view.node.event.search(limit=EVENTS_TOGETHER, reverse=True)
    topics: dict[str, list[Event[Any]]] = {}
    for event in newest:
        topics.setdefault(event.topic, []).append(event)
    groups = [
        (
            Selection(group.patterns),
            {
                "name": group.name,
                "topics": list(group.patterns),
                "members": list(group.members),
                "lag": group.behind,
                "failing": group.failing,
            },
        )
        for group in view.node.event.groups()
    ]
    return {
        "searched": len(newest),
        "streams": [
            {
                "name": topic,
                "event_count": len(events),
                "time": _milliseconds(events[0].time),
                "groups": [group for selection, group in groups if selection.selects_topic(topic)],
            }
            for topic, events in sorted(topics.items())
        ],
        # Their topics have no events.
        "idle_groups": [
            group
            for selection, group in groups
            if not any(selection.selects_topic(topic) for topic in topics)
        ],
    }


def stream(view: View, name: str) -> Any:
    return {
        "name": name,
        "latest": [
            {
                "id": event.id,
                "time": _milliseconds(event.time),
                "producer": event.origin,
                "key": event.key,
                "value": plain(event.value),
                "trace_id": event.trace,
            }
            for event in view.node.event.search(name, limit=ROWS, reverse=True)
        ],
    }


def store(view: View) -> Any:
    node, found = view.node, view.node.kv.statistics()
    calls, ring = view.traffic.of("kv"), node.kv._ring()
    alive = {member.node for member in view.members if member.state is State.ALIVE}
    names = {member.node: member.name for member in node.members()}
    return {
        "slots": RING_SLOTS,
        "fully_replicated": RING_SLOTS - found.under_replicated,
        "unavailable": sorted(
            {names.get(o.node, o.node) for o in ring.holdings if o.node not in alive}
        ),
        # Of this node.
        "entries": found.entries,
        "memory_bytes": found.bytes_kept,
        "memory_limit_bytes": found.bytes_max,
        **figures_of(calls),
        "buckets": [
            {"name": name, "durable": node.kv.is_durable(name)}
            for name in node.kv.buckets(timeout=WAIT)
        ],
    }


def bucket(view: View, bucket: str) -> Any:
    view.asked_owners()
    prefix, after = view.query.get("prefix", ""), view.query.get("after")
    found = view.node.kv.existing_bucket(bucket).scan(prefix, after=after)
    keys = [key for key, _ in islice(found, ROWS + 1)]
    return {
        "name": bucket,
        "entries": [{"key": key, **_place(view, bucket, key)} for key in keys[:ROWS]],
        **({"next": keys[ROWS - 1]} if len(keys) > ROWS else {}),
    }


def entry(view: View, bucket: str, key: str) -> Any:
    view.asked_owners()
    item = view.node.kv.existing_bucket(bucket).read(key, timeout=WAIT)
    if item is None:
        raise _unknown(f"bucket {bucket!r}: the key", key, "a search for its beginning")
    return {
        "key": key,
        "value": plain(item.value),
        "version": str(item.version),
        "expires_s": item.expires,
        **_place(view, bucket, key),
    }


def databases(view: View) -> Any:
    served: dict[str, list[Any]] = {}
    for each in view.node.db.all():
        served.setdefault(each.database, []).append(each)
    calls = view.calls
    return [
        {
            "name": name,
            "kind": nodes[0].kind,
            "health": service_health(view.services.get(f"db.{name}", ())),
            "nodes": [{"node": each.node, "health": each.health} for each in nodes],
            **figures_of(calls.get(f"db.{name}", view.traffic.nothing())),
        }
        for name, nodes in sorted(served.items())
    ]


def database(view: View, name: str) -> Any:
    view.asked_owners()
    found = view.node.db.tables(name, timeout=WAIT)
    return {
        "name": name,
        "tables": [{"name": table, "fields": found[table]} for table in sorted(found)],
    }


def table(view: View, name: str, table: str) -> Any:
    view.asked_owners()
    text, after = view.query.get("id", ""), view.query.get("after", "")
    handle = view.node.db.table(table, database=name)
    if text:
        record = handle.read(text, timeout=WAIT)
        found, following = [record] if record else [], ""
    else:
        page = handle.search(limit=ROWS, after=after, timeout=WAIT)
        found, following = page, page.next
    return {
        "name": table,
        "records": [
            {
                "id": each.id,
                "value": plain(each.value),
                "version": each.version,
                "updated_at": _milliseconds(each.updated),
                "expires_at": each.expires and _milliseconds(each.expires),
            }
            for each in found
        ],
        **({"next": following} if following else {}),
    }


def access(view: View) -> Any:
    auth = view.node.auth
    return {
        "mode": auth.policy.mode,
        "accounts": [
            {
                "name": account.name,
                "type": "person" if account.is_user else "program",
                "scopes": list(account.scopes),
                "disabled": account.is_disabled,
            }
            for account in auth.accounts.list()
        ],
        "rules": [
            {
                "id": rule.number,
                "effect": "allow" if rule.allow else "deny",
                "resource": rule.resource,
                "scope": rule.scope,
                "source": rule.source,
                "priority": rule.priority,
            }
            for rule in auth.policy.rules()
        ],
    }


PATHS: dict[str, Callable[..., Any]] = {
    "/config": documents,
    "/config/{name}": document,
    "/locks": locks,
    "/streams": streams,
    "/streams/{name}": stream,
    "/store": store,
    "/store/{bucket}": bucket,
    "/store/{bucket}/{key:path}": entry,
    "/databases": databases,
    "/databases/{name}": database,
    "/databases/{name}/{table}": table,
    "/access": access,
}
"""As in `http_api.py`."""


def _milliseconds(seconds: float) -> int:
    return int(1000 * seconds)


def _unknown(kind: str, name: str, way: str) -> RejectedError:
    return RejectedError(
        f"{kind} {name!r} does not exist; {way} lists those that do", reason="unknown_endpoint"
    )


def _place(view: View, bucket: str, key: str) -> Mapping[str, Any]:
    """Return the slot of a key and its owners, the primary one first.

    A durable key has no slot, and its replicas are the voters.
    """
    if view.node.kv.is_durable(bucket):
        found, states = view.statistics, {m.name: m.state.name.lower() for m in view.members}
        voters = sorted(found.voters, key=lambda name: name != found.leader)
        return {
            "slot": None,
            "replicas": [{"node": name, "state": states.get(name, "dead")} for name in voters],
        }
    slot = slot_of(seed_of(bucket), key.encode())
    members = {member.node: member for member in view.node.members()}
    owners = (members.get(owner.node) for owner in view.node.kv._ring().current(slot))
    return {
        "slot": slot,
        "replicas": [
            {"node": owner.name, "state": owner.state.name.lower()} for owner in owners if owner
        ],
    }
