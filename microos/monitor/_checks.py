"""Health checks: functions of a service that run at intervals while its node is open.

    function ─▶ state of the check ─▶ health of the service ─▶ gossip ─▶ routers of all nodes

| the function | the check is |
|---|---|
| returns None | `passing` |
| returns a text | `warning` |
| raises, or takes too long | `critical`; or `warning`, if it was declared with `critical=False` |

`Service.check` declares them. `_cluster/membership/health.py` announces the health of services.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from inspect import iscoroutinefunction
from typing import Any, Literal

import msgspec
import trio

from microos._base.backoff import jittered
from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import HEALTH, Health
from microos._telemetry.log_record import text_of

NOTE_MAX = 500
"""Characters of a note. The rest is cut off."""

JITTER = (0.9, 1.1)
"""Keeps the instances of a service from checking a shared dependency at the same moment."""


class HealthCheck(msgspec.Struct, frozen=True):
    """A declared check. `Service.check` describes the options."""

    service: str
    name: str
    function: Callable[[], Any]
    every: float
    timeout: float
    critical: bool
    fail_after: int


BoundCheck = tuple[HealthCheck, Callable[[], Awaitable[Any]]]
"""A check, and a function that runs it in the right thread."""


class CheckResult(msgspec.Struct, frozen=True):
    """The last result of a check."""

    service: str
    name: str
    node: str
    """The name of its node."""
    state: Literal["unknown", "passing", "warning", "critical"] = "unknown"
    """`unknown` until the first result."""
    note: str = ""
    """The returned text, or that of the error."""
    time: float = 0.0
    """When the last run began [s since 1970]."""
    duration: float = 0.0
    """Of the last run [s]."""


class CheckFailed(msgspec.Struct, frozen=True):
    """A check gave a warning, or has failed."""

    _logged_as = ("warning", "check_failed")

    check: str
    state: str
    why: str


class CheckPassed(msgspec.Struct, frozen=True):
    """A check passes again."""

    _logged_as = ("info", "check_passed")

    check: str


class CheckRunner:
    """Runs the checks of one node.

    Args:
        name: Of the node.
    """

    def __init__(self, kernel: Kernel, name: str, checks: Sequence[BoundCheck]) -> None:
        self._kernel = kernel
        self._name = name
        self._running: list[_RunningCheck] = []
        self.add(checks)

    def add(self, checks: Sequence[BoundCheck]) -> None:
        """Run further checks, from now on or from the start of the node."""
        tasks = self._kernel.tasks
        start = tasks.spawn if tasks.has_started else tasks.on_start
        for each in checks:
            running = _RunningCheck(self._kernel, self._name, *each, self._announce)
            self._running.append(running)
            start(running.repeat)

    def results(self) -> list[CheckResult]:
        """Return the last result of each check."""
        return [running.result for running in self._running]

    def _announce(self) -> None:
        health: dict[str, Health] = {}
        for result in self.results():
            if result.state != "unknown":
                found = health.get(result.service, "passing")
                health[result.service] = max(found, result.state, key=HEALTH.index)
        self._kernel.members.health.set_services(health)


class _RunningCheck:
    """Repeats one check, and keeps its last result.

    Args:
        changed: Called when the state of the check has changed.
    """

    def __init__(
        self,
        kernel: Kernel,
        node: str,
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
        """In a row."""
        self.result = CheckResult(check.service, check.name, node)

    async def repeat(self) -> None:
        """Run the check at its interval, from start to start, until cancelled."""
        while True:
            began = self._clock.now()
            await self._run_once()
            await self._clock.sleep_until(began + jittered(self._check.every, JITTER, self._random))

    async def _run_once(self) -> None:
        """Run the check, and record its result or its timeout.

        A thread cannot be cancelled, so this waits until it has ended. The function never runs
        twice at the same time.
        """
        began, time = self._clock.now(), self._clock.wall()
        scope, is_recorded = trio.CancelScope(), False

        def record(found: object) -> None:
            nonlocal is_recorded
            if not is_recorded:
                is_recorded = True
                self._record(found, time, self._clock.now() - began)

        def time_out() -> None:
            record(TimeoutError(f"no result within {self._check.timeout:g} s"))
            if iscoroutinefunction(self._check.function):
                scope.cancel()

        stop_timer = self._clock.call_at(began + self._check.timeout, time_out)
        try:
            with scope:
                record(await self._run())
        except Exception as error:
            record(error)
        finally:
            stop_timer()

    def _record(self, found: object, time: float, duration: float) -> None:
        """Keep a result.

        Args:
            found: What the function has returned, or its exception.
            time: When the run began [s since 1970].
            duration: Of the run [s].
        """
        check, before = self._check, self.result.state
        if found is None or isinstance(found, str):
            self._failures = 0
            state, note = "warning" if found else "passing", text_of(found or "")
        else:
            if not isinstance(found, Exception):
                kind = type(found).__name__
                found = TypeError(
                    f"the check returned a value of type {kind}; return None or a text"
                )
            self._failures += 1
            note = text_of(found) or type(found).__name__
            state = "critical" if check.critical else "warning"
            if self._failures < check.fail_after:
                state = before
        self.result = msgspec.structs.replace(
            self.result, state=state, note=note[:NOTE_MAX], time=time, duration=duration
        )
        if state == before:
            return
        self._changed()
        name = f"{check.service}.{check.name}"
        if state != "passing":
            self._observe("monitor", CheckFailed(name, state, self.result.note))
        elif before != "unknown":
            self._observe("monitor", CheckPassed(name))
