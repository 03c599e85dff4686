"""Health checks: functions that a service runs periodically while its node is open.

    function ─▶ check state ─▶ service health ─▶ gossip ─▶ every node's router

| the function | the check is |
|---|---|
| returns None | `passing` |
| returns a string | `warning` |
| raises or times out | `critical`, or `warning` if it was declared with `critical=False` |

Checks are declared with `Service.check`. `_kernel/membership/health.py` gossips the resulting
service health to the other nodes.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, Literal

import msgspec
import trio

from microos._base.failures.exceptions import release_frames
from microos._base.telemetry.log_record import log_event, safe_str
from microos._base.timing.backoff import jittered
from microos._base.timing.clock import Clock
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import HEALTH, Health
from microos.discovery._eligibility import Eligibility

MESSAGE_MAX = 500
"""A check's message is truncated to this many characters."""

JITTER = (0.9, 1.1)
"""Jitter for the check interval, so that instances don't check a shared dependency in lockstep."""


class HealthCheck(msgspec.Struct, frozen=True):
    """A declared health check. See `Service.check` for the options."""

    service: str
    name: str
    function: Callable[[], Any]
    every: float
    timeout: float
    critical: bool
    fail_after: int
    discard: Callable[[BaseException], None] = release_frames
    """Frees the function's error (see `Adapter.discard`)."""


BoundCheck = tuple[HealthCheck, Callable[[], Awaitable[Any]]]
"""A check, paired with a function that runs it in the appropriate thread."""


class CheckResult(msgspec.Struct, frozen=True):
    """The latest result of one health check on one node.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.check
        ... async def database() -> None: ...
        >>> (result,) = (await node.monitor.checks(service="stock")).checks
        >>> result.service, result.name, result.node == node.name
        ('stock', 'database', True)
    """

    service: str
    """The service that declared the check."""
    name: str
    """The name of the check."""
    node: str
    """The name of the node that ran the check, or the ID of a registered instance."""
    state: Literal["unknown", "passing", "warning", "critical"] = "unknown"
    """The state of the check, which is `unknown` until its first result is available."""
    note: str = ""
    """The string that the check returned, or its error message, up to 500 characters."""
    time: float = 0.0
    """When the latest run started, or a registered instance's state changed, as Unix time."""
    duration: float = 0.0
    """How long the latest run took, in seconds."""
    is_registered: bool = False
    """Whether this is the check of a registered instance, rather than a node's."""


class CheckRunner:
    """Runs a node's health checks."""

    def __init__(self, kernel: Kernel, eligibility: Eligibility) -> None:
        self._kernel = kernel
        self._eligibility = eligibility
        self._running: list[_RunningCheck] = []
        self._reported: dict[tuple[str, str], CheckResult] = {}
        """The problems that `report` has been given, by service and name."""

    def add(self, checks: Sequence[BoundCheck]) -> None:
        """Schedule checks, deferring their first run until the node has started."""
        for each in checks:
            running = _RunningCheck(self._kernel, *each, self._announce)
            self._running.append(running)
            self._kernel.tasks.on_serving(partial(self._repeat_until_stopping, running))
        self._update_eligibility()

    async def _repeat_until_stopping(self, running: _RunningCheck) -> None:
        # A check must not outlive the resources that it uses, which are released after the drain.
        with self._kernel.shutdown.leases.stopping.cancels():
            await running.repeat()

    def report(self, service: str, name: str, problem: str) -> None:
        """Count a problem that microos has noticed as a critical check, or end it by passing ""."""
        if problem:
            kernel = self._kernel
            time = kernel.runtime.clock.wall()
            result = CheckResult(
                service, name, kernel.name, "critical", problem[:MESSAGE_MAX], time
            )
            self._reported[service, name] = result
        else:
            del self._reported[service, name]
        self._announce()

    def results(self) -> list[CheckResult]:
        """Return the latest result of each check."""
        return [*(running.result for running in self._running), *self._reported.values()]

    def _announce(self) -> None:
        health: dict[str, Health] = {}
        for result in self.results():
            if result.state != "unknown":
                worst = health.get(result.service, "passing")
                health[result.service] = max(worst, result.state, key=HEALTH.index)
        self._kernel.members.health.set_services(health)
        self._update_eligibility()

    def _update_eligibility(self) -> None:
        results = [running.result for running in self._running if running.can_be_critical]
        results += self._reported.values()
        self._eligibility.set_checks(
            critical=[each.service for each in results if each.state == "critical"],
            unknown=[each.service for each in results if each.state == "unknown"],
        )


class _RunningCheck:
    """Runs one check periodically and holds its latest result.

    Args:
        changed: Called whenever the check's state changes.
    """

    def __init__(
        self,
        kernel: Kernel,
        check: HealthCheck,
        run: Callable[[], Awaitable[Any]],
        changed: Callable[[], None],
    ) -> None:
        self._check = check
        self._run = run
        self._changed = changed
        self._clock = kernel.runtime.clock
        self._observe = kernel.runtime.observe
        self._random = kernel.runtime.random(f"check {check.service}.{check.name}")
        self._failures = 0
        """The number of consecutive failures."""
        self.can_be_critical = check.critical
        self.result = CheckResult(check.service, check.name, kernel.name)

    async def repeat(self) -> None:
        """Run the check periodically until cancelled.

        The interval is measured from the start of one run to the start of the next.
        """
        while True:
            started = self._clock.now()
            await _TimedRun(self._check, self._clock, self._record).perform(self._run)
            await self._clock.sleep_until(
                started + jittered(self._check.every, JITTER, self._random)
            )

    def _record(self, outcome: object, time: float, duration: float) -> None:
        """Update the check's state from the outcome of a run.

        Args:
            outcome: The function's return value, or the exception that it raised.
            time: When the run started, as Unix time.
            duration: How long the run took, in seconds.
        """
        before = self.result.state
        if outcome is None or isinstance(outcome, str):
            self._failures = 0
            state = "warning" if outcome else "passing"
            note = safe_str(outcome or "")
        else:
            self._failures += 1
            note = _describe_failure(outcome)
            if self._failures < self._check.fail_after:
                state = before
            else:
                state = "critical" if self._check.critical else "warning"
        self.result = msgspec.structs.replace(
            self.result, state=state, note=note[:MESSAGE_MAX], time=time, duration=duration
        )
        if state != before:
            self._changed()
            self._log_change(before)

    def _log_change(self, before: str) -> None:
        name = f"{self._check.service}.{self._check.name}"
        state = self.result.state
        if state != "passing":
            log_event(
                self._observe,
                "warning",
                "monitor.check_failed",
                check=name,
                state=state,
                reason=self.result.note,
            )
        elif before != "unknown":
            log_event(self._observe, "info", "monitor.check_passed", check=name)


class _TimedRun:
    """One run of a check, which records either its outcome or its timeout, whichever is first.

    Args:
        record: Called once, with the arguments of `_RunningCheck._record`.
    """

    def __init__(
        self, check: HealthCheck, clock: Clock, record: Callable[[object, float, float], None]
    ) -> None:
        self._check = check
        self._clock = clock
        self._record = record
        self._started = clock.now()
        self._started_unix = clock.wall()
        self._scope = trio.CancelScope()
        self._is_recorded = False

    async def perform(self, function: Callable[[], Awaitable[Any]]) -> None:
        """Run the check, and return once it has ended, even if that is after its timeout."""
        # Unlike a deadline on the scope, a timer records the timeout while the check still runs.
        stop_timer = self._clock.call_at(self._started + self._check.timeout, self._time_out)
        try:
            with self._scope:
                self._record_if_first(await function())
        except Exception as error:
            self._record_if_first(error)
            self._check.discard(error)
        finally:
            stop_timer()

    def _time_out(self) -> None:
        self._record_if_first(TimeoutError(f"timed out after {self._check.timeout:g} s"))
        # A synchronous check runs in a thread and can't be cancelled. Keep waiting for it, so that
        # the next run can't overlap it.
        if iscoroutinefunction(self._check.function):
            self._scope.cancel()

    def _record_if_first(self, outcome: object) -> None:
        if not self._is_recorded:
            self._is_recorded = True
            self._record(outcome, self._started_unix, self._clock.now() - self._started)


def _describe_failure(outcome: object) -> str:
    if isinstance(outcome, Exception):
        return safe_str(outcome) or type(outcome).__name__
    return safe_str(f"a health check must return None or a string, not {type(outcome).__name__}")
