"""Reports the periodic tasks that never run, because another application shares the scheduler.

Two applications with one name and a common queue look like two releases of one, which must not
schedule at once. The loser can't simply run the entries that the winner lacks: a slow deployment
that changes an entry looks just the same, and would send both versions of each tick.

So we compare their entries, and complain: at once if their tasks are too different for two
releases, and otherwise when the difference has outlasted a deployment.
"""

import json
import time
from collections.abc import Mapping, Sequence
from hashlib import sha256
from textwrap import wrap
from typing import Any

from microos import blocking
from microos._base import limits
from microos._hosting.deployment_checks import sample_task_names, share_most_tasks
from microos.errors import MicroosError
from microos.integrations.celery._beat_entries import expression_of, record_name, stored_function
from microos.integrations.celery._beat_identity import SERVICE, Identity, folder_of
from microos.integrations.celery._cluster import logger
from microos.integrations.celery._routing import DEFAULT_QUEUE, function_name
from microos.service._service import Service
from microos.task._queue.schedules import SCHEDULER_LABEL

CHECK_INTERVAL = 15.0

CHECK_TIMEOUT = 300.0
"""Seconds that are enough to look up every entry, so that a slow cluster is no finding."""

PATIENCE = 120.0
"""Seconds for which the previous release may keep the scheduler during a deployment."""

REMEDY = (
    "another application, or another release, has the same name and a common queue, and only one "
    'scheduler runs for both; give each application a name of its own, as in `Celery("shop")`'
)


class Rivals:
    """Compares a worker with the others that share its scheduler.

    Args:
        has_own_storage: Whether the scheduler may have more entries than `beat_schedule`.
    """

    def __init__(self, app: Any, identity: Identity, *, has_own_storage: bool) -> None:
        self._identity = identity
        self._has_own_storage = has_own_storage
        self._functions = {
            str(name): function_name(str(entry.get("task")), DEFAULT_QUEUE)
            for name, entry in app.conf.beat_schedule.items()
        }
        self.labels = {
            SCHEDULER_LABEL: identity.election,
            "claims": identity.claims_text.encode()[: limits.LABEL_LENGTH].decode(errors="ignore"),
            "entries": _digest(sorted(self._functions.items())),
            "count": str(len(self._functions)),
            "details": _digest(sorted(map(_details_of, app.conf.beat_schedule.items()))),
            "code": _digest((str(folder_of(app)), sorted(app.tasks))),
            "tasks": "".join(sample_task_names(app.tasks)),
            # A release may move all its tasks to another module, but they keep these names.
            "functions": "".join(sample_task_names(each.rpartition(".")[2] for each in app.tasks)),
        }
        self._since: float | None = None
        """When we first saw the current problem."""
        self._reported = ""

    def add_check(self, service: Service) -> None:
        # A warning reaches `doctor`, but changes neither readiness nor who is elected.
        declare = service.check(every=CHECK_INTERVAL, timeout=CHECK_TIMEOUT, critical=False)
        declare(self.periodic_tasks)

    def periodic_tasks(self) -> str | None:
        try:
            rivals = [
                each.labels
                for each in blocking.current_node().discovery.instances(SERVICE)
                if each.reachable and not each.cluster and self._is_rival(each.labels)
            ]
            problem = self._problem(rivals)
        except MicroosError:  # An outage has findings of its own.
            return self._reported or None
        if not problem:
            self._since, self._reported = None, ""
            return None
        if self._since is None:
            self._since = time.monotonic()
        patience = 0.0 if any(map(self._is_another_application, rivals)) else PATIENCE
        if time.monotonic() - self._since >= patience and problem != self._reported:
            self._reported = problem
            logger.error("%s", problem)
        return self._reported or None

    def _problem(self, rivals: Sequence[Mapping[str, str]]) -> str:
        # The names come last, because `doctor` shortens a long message.
        if any(each.get("entries") != self.labels["entries"] for each in rivals):
            elections = {each.get(SCHEDULER_LABEL, "") for each in [self.labels, *rivals]}
            missing = [
                name
                for name, function in sorted(self._functions.items())
                if all(stored_function(record_name(each, name)) != function for each in elections)
            ]
            if missing:
                return f"{REMEDY}; nobody runs these entries: {', '.join(missing)}"
        # Only a running scheduler knows the entries in its database, so here we go by the tasks.
        if self._has_own_storage and any(map(self._has_other_tasks, rivals)):
            return f"{REMEDY}; nobody runs the stored entries of one of them"
        # The records don't have an entry's arguments, so we can't tell whose version is running.
        if any(map(self._has_other_details, rivals)):
            return f"{REMEDY}; their `beat_schedule` differs, and only one version of it runs"
        return ""

    def _is_rival(self, labels: Mapping[str, str]) -> bool:
        has_our_election = labels.get(SCHEDULER_LABEL) == self._identity.election
        return has_our_election or self._identity.overlaps(labels.get("claims", ""))

    def _has_other_tasks(self, rival: Mapping[str, str]) -> bool:
        ours, theirs = (wrap(each.get("tasks", ""), 8) for each in (self.labels, rival))
        return bool(ours and theirs) and not share_most_tasks(ours, theirs)

    def _is_another_application(self, rival: Mapping[str, str]) -> bool:
        ours, theirs = (set(wrap(each.get("functions", ""), 8)) for each in (self.labels, rival))
        # A small application can double its tasks in one release, but then it keeps the old ones.
        return bool(ours - theirs and theirs - ours) and not share_most_tasks(ours, theirs)

    def _has_other_details(self, rival: Mapping[str, str]) -> bool:
        # All of our entries run. Unless the rival has more, it is the one that loses any, and can
        # name them. `doctor` shows only one complaint, which mustn't be our vaguer one.
        has_other_entries = rival.get("entries") != self.labels["entries"]
        if has_other_entries and int(rival.get("count", "0")) <= len(self._functions):
            return False
        # Workers with the same code differ if it picks a random minute, or passes the host's name.
        # On Celery too, only the values that beat has picked would count.
        return all(rival.get(label) != self.labels[label] for label in ("details", "code"))


def _details_of(item: tuple[object, Mapping[str, Any]]) -> str:
    """Describe an entry of `beat_schedule`, leaving out what differs between processes."""
    name, entry = item
    schedule = expression_of(entry.get("schedule"))
    arguments = entry.get("args") or (), entry.get("kwargs") or {}
    try:
        # The `repr` of other objects may have an address in it, or the time of the import.
        written = json.dumps(arguments, skipkeys=True, default=lambda each: type(each).__name__)
    except ValueError:  # They contain themselves, which the scheduler reports.
        written = ""
    return ascii((name, entry.get("task"), schedule, written))


def _digest(value: object) -> str:
    return sha256(ascii(value).encode()).hexdigest()[:16]
