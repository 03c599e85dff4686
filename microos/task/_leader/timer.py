"""The leader's timer, which tells the task state machine what it can't know by itself.

The state machine has neither a clock nor a failure detector. The leader sends it `AdvanceTasks`
when a task becomes due, expires or is up for review, when a rate limit or a backoff allows the next
start, when a schedule is a day overdue, and when gossip changes its mind about a worker. An idle
queue causes no commands. Old results are removed by the `RetentionTimer` in
`task/_client/store.py`.
"""

from collections.abc import Callable
from math import inf

from microos._base import limits
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span import INTERNAL
from microos._base.timing.backoff import Backoff
from microos._base.types import BootId, NodeId, SessionId
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.raft.diagnostics import BecameLeader
from microos.task._client.store import TaskStore, no_worker_message
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._queue.table import first_time
from microos.task._records.commands import AdvanceTasks, TaskLimits

TIMEOUT = 5.0
"""Seconds to wait for a command to be committed."""

RETRY_BACKOFF = Backoff(0.1, 5.0)

SLEEP_MIN = 0.001
"""The shortest sleep in seconds. One below the clock's resolution would never advance it."""

SLEEP_MAX = 60.0
"""The longest sleep in seconds, because the timer misses clock steps and a laptop's sleep."""

WARNING_INTERVAL = 600.0
"""The minimum number of seconds between two warnings about the same problem."""


class RepeatedWarnings:
    """Limits how often a lasting problem is logged."""

    def __init__(self, store: TaskStore) -> None:
        self._runtime = store.kernel.runtime
        self._warned_at: dict[str, float] = {}

    def is_due(self, subject: str) -> bool:
        """Return whether to warn about `subject` now, and assume that the caller will."""
        now = self._runtime.clock.now()
        if now < self._warned_at.get(subject, -inf) + WARNING_INTERVAL:
            return False
        self._warned_at.pop(subject, None)  # This keeps the oldest warning first.
        if len(self._warned_at) >= limits.ENDPOINTS_PER_SERVICE:
            oldest = next(iter(self._warned_at))
            if now < self._warned_at[oldest] + WARNING_INTERVAL:
                return False  # Forgetting it early would repeat every warning after each command.
            del self._warned_at[oldest]
        self._warned_at[subject] = now
        return True


async def sleep_until_due(store: TaskStore, delay: Callable[[], float]) -> None:
    """Sleep for `delay()` seconds or `SLEEP_MAX`, or until a change brings that time forward."""
    clock = store.kernel.runtime.clock
    seconds = delay()
    if seconds < inf:  # If nothing is due at all, only a change wakes us.
        seconds = min(max(seconds, SLEEP_MIN), SLEEP_MAX)
    wake_at = clock.now() + seconds
    with clock.timeout_at(wake_at):
        await store.wait_until(lambda: clock.now() + delay() + SLEEP_MIN < wake_at)


class TaskTimer:
    """Runs on every member, and acts while that member is the Raft leader."""

    def __init__(self, store: TaskStore) -> None:
        self._kernel = kernel = store.kernel
        self._clock = kernel.runtime.clock
        self._observe = kernel.runtime.observe
        self._store = store
        self._state_machine = store.state_machine
        settings = kernel.settings.task
        self._limits = TaskLimits(settings.quota, settings.result_ttl, settings.remembered_ids)
        self._warnings = RepeatedWarnings(store)
        self._unserved_warnings = RepeatedWarnings(store)
        """Kept apart, so that invented names can't crowd out the other warnings."""
        self._is_new_leader = False
        self._alive: frozenset[tuple[NodeId, BootId]] = frozenset()
        """The processes that gossip considers alive."""
        self._unserved_since: dict[str, float] = {}
        """The functions with queued tasks but no workers, whose service may merely be starting."""
        self._evicted_seen = 0
        self._forgotten_seen = 0

    def register(self) -> None:
        """Register with the kernel, which runs the timer once it has started."""
        self._kernel.telemetry.subscribe(BecameLeader, self._on_elected)
        self._kernel.members.on_change(self._on_members_changed)
        self._kernel.tasks.on_start(self._run)

    def _on_elected(self, event: BecameLeader) -> None:
        self._is_new_leader = True
        self._store.wake()

    def _on_members_changed(self) -> None:
        members = self._kernel.members.all()
        alive = frozenset(
            (each.node_id, each.boot) for each in members if each.state is MemberState.ALIVE
        )
        if alive != self._alive:
            self._alive = alive
            self._store.wake()

    async def _run(self) -> None:
        """Send each command when it is needed, and log warnings in between."""
        self._on_members_changed()  # Find out who is alive to begin with.
        failures = 0
        while True:
            self._warn_if_leader()
            if self._delay() > 0:
                await sleep_until_due(self._store, self._warn_and_plan)
                continue

            try:
                await self._advance()
            except MicroosError as error:
                # A single failure, or one that comes with losing the leadership, is no stall.
                is_stalled = failures > 0 and self._kernel.log.leads()
                if is_stalled and self._warnings.is_due("stalled"):
                    log_event(self._observe, "warning", "task.tasks_stalled", reason=str(error))
                await self._clock.sleep(RETRY_BACKOFF.delay(failures))
                failures += 1
            else:
                failures = 0

    def _warn_and_plan(self) -> float:
        """Log the warnings that are due, and return the seconds until there is more to do."""
        return min(self._warn_if_leader(), self._delay())

    def _warn_if_leader(self) -> float:
        """Log the warnings that are due, and return the seconds until the next one may be."""
        # A new leader may still be replaying the log, whose problems its predecessor has reported.
        if self._kernel.log.leads() and not self._is_new_leader:
            self._warn_about_losses()
            until_warning = self._warn_about_unserved()
        else:
            self._unserved_since.clear()
            until_warning = inf
        # Followers do this too, so that they don't report old losses if they are elected.
        self._mark_losses_as_seen()
        return until_warning

    def _delay(self) -> float:
        """Return the number of seconds until the state machine needs a command."""
        state_machine = self._state_machine
        if not self._kernel.log.leads():
            return inf
        # A new leader's first command lets the state machine notice a restore.
        is_in_use = len(state_machine.tasks) > 0 or bool(state_machine.workers.state.workers)
        if self._is_new_leader and is_in_use:
            return 0.0
        self._is_new_leader = False
        if state_machine.tasks.state.limits != self._limits or state_machine.has_leftover_work:
            return 0.0
        if state_machine.workers.suspected != self._suspected():
            return 0.0
        # Due times are on the wall clock, whereas rate limits are on the uptime.
        next_review = first_time(state_machine.tasks.under_review)
        next_uptime = min(state_machine.next_allowed, next_review)
        next_due = min(state_machine.next_due, state_machine.schedules.next_review)
        until_due = next_due - self._clock.wall()
        return min(until_due, next_uptime - self._store.uptime())

    def _suspected(self) -> tuple[int, ...]:
        workers = self._state_machine.workers.state.workers
        return tuple(session for session in sorted(workers) if self._is_suspected(session))

    def _is_suspected(self, session: int) -> bool:
        group = self._kernel.log.group
        owner = None if group is None else group.state_machines.sessions().get(SessionId(session))
        if owner is None:
            return False
        # Sessions outlast a restart of the whole cluster. Gossip then reports no failure, because
        # it has never heard of the old workers, or knows only their successors.
        return (owner.node_id, owner.boot) not in self._alive

    async def _advance(self) -> None:
        command = AdvanceTasks(
            self._clock.wall(),
            self._limits,
            self._suspected(),
            reviews_schedules=True,
            keeps_failures=True,
        )
        with self._kernel.telemetry.recorder.span(INTERNAL, "task.schedule"):
            await self._kernel.log.execute(TaskStateMachine, command, timeout=TIMEOUT)
        self._is_new_leader = False

    def _mark_losses_as_seen(self) -> None:
        state = self._state_machine.tasks.state
        self._evicted_seen = state.evicted
        self._forgotten_seen = state.forgotten

    def _warn_about_losses(self) -> None:
        """Warn if results or IDs have been dropped early since we last looked."""
        state = self._state_machine.tasks.state
        if state.evicted > self._evicted_seen and self._warnings.is_due("evicted"):
            log_event(
                self._observe,
                "warning",
                "task.task_results_evicted",
                advice="raise `task.quota` or lower `task.result_ttl` on the voters",
            )
        if state.forgotten > self._forgotten_seen and self._warnings.is_due("forgotten"):
            log_event(
                self._observe,
                "warning",
                "task.task_ids_forgotten",
                window=round(state.forgotten_age),
                advice="raise `task.remembered_ids` on the voters",
            )

    def _warn_about_unserved(self) -> float:
        """Warn about queued tasks without a worker; return the seconds until the next warning."""
        now = self._clock.now()
        self._unserved_since = {
            name: self._unserved_since.get(name, now)
            for name in self._state_machine.tasks.queues
            if name not in self._state_machine.workers.schedulable
        }
        next_check = inf
        for name, since in self._unserved_since.items():
            remaining = since + self._kernel.settings.monitor.consumer_delay - now
            if remaining > 0:
                next_check = min(next_check, remaining)
            elif self._unserved_warnings.is_due(name):
                reason = no_worker_message(name)
                log_event(self._observe, "warning", "task.task_unknown", task=name, reason=reason)
        return next_check
