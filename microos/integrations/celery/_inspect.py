"""Collects the replies to `inspect`'s commands, from the workers and the stored messages.

As in Celery, a worker is named after its machine. Ours have no `--hostname`, so the workers of one
machine reply as one.
"""

from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from celery import current_app
from kombu.message import Message
from kombu.serialization import prepare_accept_content
from kombu.utils import json

from microos.integrations.celery._cluster import bridged_apps
from microos.integrations.celery._stored import stored_messages
from microos.task._celery.survey import Survey, surveyor_of

COMMANDS = ("ping", "active", "scheduled", "reserved", "registered", "active_queues", "stats")

ETA_PRIORITY = 6
"""What `scheduled` reports for every task: its priority in the timer of Celery's worker."""

_UNSTARTED = {"redelivered": False, "time_start": None, "acknowledged": False, "worker_pid": None}


def inspect(
    node: Any,
    method: str,
    arguments: dict[str, Any],
    is_wanted: Callable[[str], bool],
    timeout: float,
) -> dict[str, Any]:
    """Return the reply of each worker that is wanted, and that responds within `timeout`."""
    surveyor = surveyor_of(node)
    # A liveness probe pings. If that needed a quorum, its loss would restart every worker, and
    # interrupt their tasks. So we ping every node, and only the workers reply.
    found = Survey([], surveyor.node_names(timeout)) if method == "ping" else surveyor.survey()
    question = json.dumps([method, arguments]).encode()
    machines: dict[str, dict[str, Any]] = {}
    for worker, answer in surveyor.ask(found.workers, question, timeout).items():
        hostname, part = json.loads(answer)
        if is_wanted(hostname):
            machines.setdefault(hostname, {})[worker] = part

    def with_eta(workers: Collection[str], state: str) -> list[dict[str, Any]]:
        """Return the tasks that Celery's worker would hold, each under one that could run it."""
        kinds = [
            each.kind for each in found.backlogs if each.kind.has_eta and each.worker in workers
        ]
        selected = surveyor.select(kinds, state)
        return [{"id": id, "function": name} | _UNSTARTED for id, name in selected]

    def reply(hostname: str, parts: dict[str, Any]) -> Any:
        if method == "ping":
            return {"ok": "pong"}
        if method == "stats":
            return _combined_stats(list(parts.values()))
        if method == "scheduled":
            requests = _requests(node, hostname, with_eta(parts, "scheduled"), safe=False)
            return [{"eta": eta, "priority": ETA_PRIORITY, "request": r} for eta, r in requests]

        items = [item for part in parts.values() for item in part]
        if method == "registered":
            return sorted(set(items))
        if method == "active_queues":
            return list({queue["name"]: queue for queue in items}.values())
        if method == "reserved":
            items += with_eta(parts, "queued")
        safe = method == "active" and bool(arguments.get("safe"))  # `reserved` ignores it.
        return [request for _, request in _requests(node, hostname, items, safe=safe)]

    return {hostname: reply(hostname, parts) for hostname, parts in machines.items()}


def _combined_stats(parts: list[dict[str, Any]]) -> dict[str, Any]:
    """Add up the workers of a machine. What can't be added is the newest one's."""
    pool = {
        "max-concurrency": sum(each["pool"]["max-concurrency"] for each in parts),
        "processes": [pid for each in parts for pid in each["pool"]["processes"]],
    }
    return parts[-1] | {
        "total": dict(sum((Counter(each["total"]) for each in parts), Counter())),
        "prefetch_count": sum(each["prefetch_count"] for each in parts),
        "pool": parts[-1]["pool"] | pool,
    }


def _requests(
    node: Any, hostname: str, tasks: list[dict[str, Any]], *, safe: bool
) -> list[tuple[str | None, dict[str, Any]]]:
    """Return each task's ETA, and what Celery's `Request.info` would say about it."""
    surveyor_of(node).require_readable(sorted({task["function"] for task in tasks}))
    messages = stored_messages(node, [(task["id"], task["function"]) for task in tasks])

    app = next(iter(bridged_apps()), current_app)
    accept = prepare_accept_content(app.conf.accept_content)
    requests = []
    for task, message in zip(tasks, messages, strict=True):
        if message is None:  # It has been deleted in the meantime.
            continue
        envelope, body = message
        headers, properties = envelope["headers"], envelope["properties"]
        args, kwargs = headers.get("argsrepr", ""), headers.get("kwargsrepr", "")
        # The descriptions also stand in for arguments that we may not load, or can't reply with.
        with suppress(Exception):
            if not safe:
                payload = Message(
                    body,
                    content_type=envelope["content-type"],
                    content_encoding=envelope["content-encoding"],
                    headers=headers,
                    accept=accept,
                ).decode()
                args, kwargs = json.loads(json.dumps(payload[:2]))
        request = {
            "id": headers["id"],
            "name": headers.get("shadow") or headers["task"],
            "args": args,
            "kwargs": kwargs,
            "type": headers["task"],
            "hostname": hostname,
            "time_start": task["time_start"],
            "acknowledged": task["acknowledged"],
            "delivery_info": {
                "exchange": properties["delivery_info"].get("exchange"),
                "routing_key": properties["delivery_info"].get("routing_key"),
                "priority": properties.get("priority"),
                "redelivered": properties["delivery_info"].get("redelivered", task["redelivered"]),
            },
            "worker_pid": task["worker_pid"],
        }
        requests.append((headers.get("eta"), request))
    return requests
