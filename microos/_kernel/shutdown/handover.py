"""Tracks the data that a stopping node still has to hand over to the remaining nodes.

Each feature transfers its own data. It registers a function that returns its `HandoverBacklog`
(`kernel.shutdown.add_handover`), and `HandoverTracker` polls these functions to decide when the
node may exit:

    no backlog                            complete
    other stopping nodes still use it     keep waiting, until their grace period has ended too
    no node can take it                   save it if possible, or else warn; exit normally
    advancing                             keep waiting, and log the progress
    stalled, over the limit, or aborted   log what is at risk; exit with a `ShutdownError`

Supervisors usually kill a process 30 s into its stop, and would take with it whatever has yet to be
saved. So a feature saves its data as soon as its own handover has ended, and data that can be saved
doesn't sit out a stall (`is_time_to_save`).
"""

from collections.abc import Callable, Mapping

import msgspec

from microos._base.telemetry.log_record import log_event
from microos.errors import ShutdownError
from microos.settings import ShutdownSettings
from microos.settings._shutdown import grace_period_of

FIRST_REPORT_DELAY = 0.5
"""Seconds before progress is first logged, so that a quick shutdown logs nothing."""

REPORT_INTERVAL = 5.0
"""Seconds between subsequent progress reports."""

SAVE_AFTER = 20.0
"""Seconds into a stop from which data is saved if its handover isn't advancing."""

SAVE_MARGIN = 10.0
"""Seconds that this leaves of the default `stall_timeout`, and also of a longer one."""

LULL = 5.0
"""Seconds without progress after which a handover isn't advancing."""

REMEDIES = {
    "stalled": "check the remaining nodes with `microos doctor`",
    "timeout": "increase or unset shutdown.drain_timeout",
    "aborted": "let the handover finish instead of forcing the shutdown",
}
"""The advice to include in a `ShutdownError`, keyed by its reason."""


class HandoverBacklog(msgspec.Struct, frozen=True, kw_only=True):
    """The data that one feature has yet to hand over."""

    remaining: int
    """The amount of work left, in any unit. Each new minimum counts as progress."""
    description: str
    """A description of the data for logs and errors, such as `3000 keys in 412 slots`."""
    has_recipient: bool
    """Whether a remaining node could accept the data. If not, shutdown only logs a warning."""
    marker: object = None
    """An opaque progress marker, for work that `remaining` is too coarse to reflect.

    Any change in its value counts as progress.
    """
    obstacle: str = ""
    """A description of what is blocking the handover, if known."""
    is_at_risk: bool = True
    """Whether abandoning the handover could lose data. If not, no warning or error is reported."""
    is_in_use: bool = False
    """Whether there is no recipient, but other stopping nodes run code that may need the data."""
    can_be_saved: bool = False
    """Whether the node can keep the data for its next process instead."""

    @property
    def is_pending(self) -> bool:
        return self.has_recipient or self.is_in_use


class HandoverTracker:
    """Tracks the progress of all handovers during one shutdown.

    Args:
        backlogs: Maps each feature's name to a function that returns its backlog, or None.
        emit: Reports a diagnostic event.
        now: When the shutdown started.
    """

    def __init__(
        self,
        backlogs: Mapping[str, Callable[[], HandoverBacklog | None]],
        settings: ShutdownSettings,
        emit: Callable[[str, object], None],
        now: float,
    ) -> None:
        self._backlogs = dict(backlogs)
        """The handovers that haven't been ended."""
        self._settings = settings
        self._emit = emit
        self._started_at = now
        self._advanced_at: dict[str, float] = {}
        """When each handover last made progress."""
        self._report_at = now + FIRST_REPORT_DELAY
        self._current: dict[str, HandoverBacklog] = {}
        self._lowest: dict[str, int] = {}
        """The smallest `remaining` that each backlog has had."""
        self._unfinished: dict[str, tuple[HandoverBacklog, float]] = {}
        """What ended handovers have left behind, and for how long each had made no progress."""

    @property
    def is_pending(self) -> bool:
        """Whether the last poll found data that another node could take, or still uses."""
        return any(backlog.is_pending for backlog in self._current.values())

    def poll(self, now: float) -> None:
        """Read every backlog, and log the progress if a report is due."""
        previous = self._current
        self._current = {}
        for name, read_backlog in self._backlogs.items():
            backlog = read_backlog()
            if backlog is None:
                continue
            self._current[name] = backlog
            # Only a new minimum counts, or a backlog that goes up and down would never stall.
            if name not in previous or backlog.remaining < self._lowest[name]:
                self._lowest[name] = backlog.remaining
                self._advanced_at[name] = now
            elif backlog.marker != previous[name].marker:
                self._advanced_at[name] = now

        if self.is_pending and now >= self._report_at:
            self._report_at = now + REPORT_INTERVAL
            self._log_progress(now)

    def _log_progress(self, now: float) -> None:
        for name, backlog in self._current.items():
            if backlog.is_pending:
                log_event(
                    self._emit,
                    "info",
                    "node.draining",
                    feature=name,
                    remaining=backlog.description,
                    seconds=round(now - self._started_at, 1),
                    obstacle=backlog.obstacle,
                )

    def is_time_to_save(self, name: str, now: float) -> bool:
        """Return whether a feature should save what it has, rather than wait for other nodes."""
        backlog = self._current.get(name)
        if backlog is None or not backlog.is_pending:
            return True
        patience = max(SAVE_AFTER, self._settings.stall_timeout - SAVE_MARGIN)
        if backlog.is_in_use:
            patience = max(patience, grace_period_of(self._settings))
        save_at = max(self._started_at + patience, self._advanced_at[name] + LULL)
        return backlog.can_be_saved and now >= save_at

    def end(self, name: str, now: float, *, is_saved: bool) -> None:
        """Stop tracking a handover. Saved data is only reported if the nodes that stay miss it."""
        self._backlogs.pop(name, None)
        backlog = self._current.pop(name, None)
        if backlog is not None and (backlog.has_recipient or not is_saved):
            self._unfinished[name] = (backlog, now - self._advanced_at[name])

    def reason_to_give_up(self, now: float) -> str:
        """Return `timeout` or `stalled` if the node should stop waiting, or an empty string."""
        limit = self._settings.drain_timeout
        if limit is not None and now >= self._started_at + limit:
            return "timeout"
        if any(backlog.is_in_use for backlog in self._current.values()):
            now -= grace_period_of(self._settings)  # Waiting for application code isn't a stall.
        advanced_at = max(self._advanced_at.values(), default=self._started_at)
        return "stalled" if now >= advanced_at + self._settings.stall_timeout else ""

    def conclude(self, node_name: str, reason: str) -> ShutdownError | None:
        """Log any data that wasn't handed over, and return an error if a recipient existed.

        Args:
            reason: Why the node stopped waiting early, as a key of `REMEDIES`. Empty if it didn't.
        """
        reason = reason or "stalled"  # Nothing else ends one handover ahead of the others.
        stall_timeout = self._settings.stall_timeout
        left = {name: (backlog, stall_timeout) for name, backlog in self._current.items()}
        incomplete = []
        for name, (backlog, stalled_for) in (self._unfinished | left).items():
            if not backlog.is_at_risk:
                continue
            if backlog.has_recipient:
                cause = self._explain(reason, min(round(stalled_for, 1), stall_timeout))
                if backlog.obstacle:
                    cause += f": {backlog.obstacle}"
                self._log_incomplete(name, backlog, cause)
                incomplete.append(f"{backlog.description} ({name}), because {cause}")
            else:
                # Waiting couldn't have helped, as when the whole cluster stops, so it's no error.
                self._log_dropped(name, backlog)

        if not incomplete:
            return None
        return ShutdownError(
            f"node {node_name!r} stopped without handing over {' and '.join(incomplete)}; this "
            f"data has lost a replica and may be lost entirely; {REMEDIES[reason]}",
            reason=reason,
        )

    def _log_incomplete(self, name: str, backlog: HandoverBacklog, cause: str) -> None:
        log_event(
            self._emit,
            "error",
            "node.handover_incomplete",
            feature=name,
            at_risk=backlog.description,
            reason=cause,
        )

    def _log_dropped(self, name: str, backlog: HandoverBacklog) -> None:
        log_event(
            self._emit,
            "warning",
            "node.in_memory_data_dropped",
            feature=name,
            data=backlog.description,
            reason="no running node is available to receive the data",
        )

    def _explain(self, reason: str, stalled_for: float) -> str:
        if reason == "stalled":
            return f"the handover made no progress for {stalled_for:g} s"
        if reason == "timeout":
            return f"shutdown.drain_timeout ({self._settings.drain_timeout:g} s) expired"
        return "the shutdown was aborted"
