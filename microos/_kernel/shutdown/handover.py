"""Tracks the data that a stopping node still has to hand over to the remaining nodes.

Each feature transfers its own data. It registers a function that returns its `HandoverBacklog`
(`kernel.shutdown.add_handover`), and `HandoverTracker` polls these functions to decide when the
node may exit:

    no backlog                            complete
    other stopping nodes still use it     keep waiting, until their grace period has ended too
    no node can take it                   save it if possible, or else warn; exit normally
    advancing                             keep waiting, and log the progress
    stalled, over the limit, or aborted   log what is at risk; exit with a `ShutdownError`

A feature saves its data as soon as its own handover has ended. Until then, it has to keep that data
safe from a supervisor's kill (`ShutdownSequence.expect_kill`).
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
        self._advanced_at = now
        """When any handover last made progress."""
        self._report_at = now + FIRST_REPORT_DELAY
        self._current: dict[str, HandoverBacklog] = {}
        self._lowest: dict[str, int] = {}
        """The smallest `remaining` that each backlog has had."""
        self._unfinished: dict[str, HandoverBacklog] = {}
        """What ended handovers have left behind."""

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
                self._advanced_at = now
            elif backlog.marker != previous[name].marker:
                self._advanced_at = now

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

    def is_waiting_for(self, name: str) -> bool:
        """Like `is_pending`, but for one feature's data."""
        return name in self._current and self._current[name].is_pending

    def end(self, name: str, *, is_saved: bool) -> None:
        """Stop tracking a handover. Saved data is only reported if the nodes that stay miss it."""
        self._backlogs.pop(name, None)
        backlog = self._current.pop(name, None)
        if backlog is not None and (backlog.has_recipient or not is_saved):
            self._unfinished[name] = backlog

    def reason_to_give_up(self, now: float) -> str:
        """Return `timeout` or `stalled` if the node should stop waiting, or an empty string."""
        limit = self._settings.drain_timeout
        if limit is not None and now >= self._started_at + limit:
            return "timeout"
        if any(backlog.is_in_use for backlog in self._current.values()):
            now -= grace_period_of(self._settings)  # Waiting for application code isn't a stall.
        return "stalled" if now >= self._advanced_at + self._settings.stall_timeout else ""

    def conclude(self, node_name: str, reason: str) -> ShutdownError | None:
        """Log any data that wasn't handed over, and return an error if a recipient existed.

        Args:
            reason: Why the node stopped waiting early, as a key of `REMEDIES`. Empty if it didn't.
        """
        incomplete = []
        for name, backlog in (self._unfinished | self._current).items():
            if not backlog.is_at_risk:
                continue
            if backlog.has_recipient:
                cause = self._explain(reason)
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

    def _explain(self, reason: str) -> str:
        if reason == "stalled":
            return f"the handover made no progress for {self._settings.stall_timeout:g} s"
        if reason == "timeout":
            return f"shutdown.drain_timeout ({self._settings.drain_timeout:g} s) expired"
        return "the shutdown was aborted"
