"""Records the requests that a node has denied, for its log and for `microos policy denials`."""

from microos._base import limits
from microos._base.security.denials import AccessDenied
from microos._kernel.local.runtime import Runtime
from microos._kernel.observability.telemetry import NodeTelemetry


class DenialLog:
    """Counts each distinct denial."""

    def __init__(self, runtime: Runtime, telemetry: NodeTelemetry) -> None:
        self._runtime = runtime
        self._telemetry = telemetry
        self.counts: dict[AccessDenied, tuple[int, float]] = {}
        """The count and the latest Unix time of each distinct denial, whether enforced or not."""

    def report(self, denial: AccessDenied) -> None:
        """Count a denial, and log its first occurrence. Call this in the node's thread."""
        self._runtime.counters["access.denied"] += 1 if denial.enforced else 0
        count, _ = self.counts.get(denial, (0, 0.0))
        if not count:
            if len(self.counts) >= limits.DENIAL_KINDS_MAX:
                self.counts.clear()
            self._telemetry.emit("access", denial)
        self.counts[denial] = (count + 1, self._runtime.clock.wall())
