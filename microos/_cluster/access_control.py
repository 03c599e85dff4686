"""Connects a node's authorization policy to its diagnostics and to waiting tasks."""

from __future__ import annotations

from contextlib import AbstractContextManager

from microos._base import limits
from microos._base.scopes import CancelScopes
from microos._cluster.local_node import LocalNode
from microos._cluster.tasks import NodeTasks
from microos._cluster.telemetry import NodeTelemetry
from microos._security.access import AccessDenied, Authorizer


class AccessControl:
    """Records denied requests, and interrupts waits when the policy changes."""

    def __init__(self, local: LocalNode, tasks: NodeTasks, telemetry: NodeTelemetry) -> None:
        self._runtime = local.runtime
        self._telemetry = telemetry
        self._waits = CancelScopes()
        self.denials: dict[AccessDenied, tuple[int, float]] = {}
        """The count and the latest Unix time of each distinct denial, whether enforced or not."""
        self.policy = Authorizer(local.service, tasks.portal.marshal(self.report_denial))
        self.policy.on_change.append(self._waits.cancel)

    def report_denial(self, denial: AccessDenied) -> None:
        """Count a denial, and log its first occurrence.

        This method can be called from any thread, because config reads are authorized in the
        caller's thread.
        """
        self._runtime.counters["access.denied"] += denial.enforced
        count, _ = self.denials.get(denial, (0, 0.0))
        if not count:
            if len(self.denials) >= limits.DENIAL_KINDS_MAX:
                self.denials.clear()
            self._telemetry.emit("access", denial)
        self.denials[denial] = (count + 1, self._runtime.clock.wall())

    def until_rules_change(self) -> AbstractContextManager[object]:
        """Cancel the `with` block on a policy change, so that the caller can reauthorize."""
        return self._waits.open()
