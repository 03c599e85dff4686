"""Reports the periodic tasks that never run, because another application shares the scheduler.

Two applications with one name and a common queue look like two releases of one, which must not
schedule at once. So we compare their entries and tasks, and complain once a difference has
outlasted a deployment.
"""

import time
from collections.abc import Mapping
from hashlib import sha256
from textwrap import wrap
from typing import Any

from microos import blocking
from microos._base import limits
from microos._hosting.deployment_checks import sample_task_names, share_most_tasks
from microos.errors import MicroosError
from microos.integrations.celery._beat_entries import record_name, stored_function
from microos.integrations.celery._beat_identity import SERVICE, Identity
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
            "entries": sha256(ascii(sorted(self._functions.items())).encode()).hexdigest()[:16],
            "tasks": "".join(sample_task_names(app.tasks)),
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
            problem = self._problem()
        except MicroosError:  # An outage has findings of its own.
            return self._reported or None
        if not problem:
            self._since, self._reported = None, ""
        elif self._since is None:
            self._since = time.monotonic()
        elif time.monotonic() - self._since >= PATIENCE and problem != self._reported:
            self._reported = problem
            logger.error("%s", problem)
        return self._reported or None

    def _problem(self) -> str:
        rivals = [
            each.labels
            for each in blocking.current_node().discovery.instances(SERVICE)
            if each.reachable and not each.cluster and self._is_rival(each.labels)
        ]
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
        return ""

    def _is_rival(self, labels: Mapping[str, str]) -> bool:
        has_our_election = labels.get(SCHEDULER_LABEL) == self._identity.election
        return has_our_election or self._identity.overlaps(labels.get("claims", ""))

    def _has_other_tasks(self, rival: Mapping[str, str]) -> bool:
        ours, theirs = (wrap(each.get("tasks", ""), 8) for each in (self.labels, rival))
        return bool(ours and theirs) and not share_most_tasks(ours, theirs)
