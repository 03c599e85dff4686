"""Measures how long each lock has been held, for metrics, health rules and `microos locks`."""

from microos._base.telemetry.metric_registry import MetricFamily
from microos._kernel.kernel import Kernel
from microos.errors import (
    NoQuorumError,
)
from microos.raft.composite import StateMachineRestored
from microos.sync._messages import (
    LockGranted,
    LockUsage,
)
from microos.sync._metrics import lock_metrics
from microos.sync._state_machine import LockStateMachine


class LeaseAges:
    """Reads the ages of the leases in the lock table, in log time where possible."""

    def __init__(self, kernel: Kernel, state_machine: LockStateMachine) -> None:
        self._kernel = kernel
        self._state_machine = state_machine
        self._log_time_offset: float | None = None
        """Raft log time minus this node's clock in seconds, once it has witnessed a grant."""
        kernel.telemetry.add_cluster_metrics("locks", self._collect_metrics)

    def observe(self, event: object) -> None:
        """Keep track of log time, given each event of the lock state machine."""
        if isinstance(event, LockGranted) and self._kernel.log.caught_up.is_set():
            # With wall clocks, a skewed owner would make a busy lock look stuck.
            now = self._kernel.runtime.clock.now()
            self._log_time_offset = self._state_machine.granted_at / 1e6 - now
        elif isinstance(event, StateMachineRestored):
            self._log_time_offset = None  # Log time starts anew in another cluster.

    def usage(self) -> list[LockUsage]:
        """Return the age of every lease that this node knows, without authorizing the caller."""
        clock = self._kernel.runtime.clock
        offset = self._log_time_offset
        group = self._kernel.log.group
        log_time = None
        if offset is not None and group is not None:
            # The last grant may have been applied late, for example after a partition.
            self._log_time_offset = max(offset, group.state_machines.time / 1e6 - clock.now())
            log_time = (clock.now() + self._log_time_offset) * 1e6
        return self._state_machine.usage(log_time, clock.wall())

    async def _collect_metrics(self, timeout: float) -> list[MetricFamily]:
        if self._kernel.log.is_stale:
            raise NoQuorumError(
                "the lock table may be stale because this node has no leader or is catching up"
            )
        return lock_metrics(self.usage())
