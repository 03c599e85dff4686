"""How formats 3 and 4 chose the worker for a task.

The registrations of format 3 have no fingerprint, and nothing is learned about their workers.
"""

from bisect import bisect_right, insort
from collections.abc import Iterator
from math import fsum

from microos._kernel.formats.tasks4 import limits
from microos._kernel.formats.tasks4.commands import FunctionSpec
from microos._kernel.formats.tasks4.record import Declines, TaskRecord
from microos._kernel.formats.tasks4.worker_table import AssignedAttempt, TrackRecord, WorkerTable

OUTCOME_WEIGHT = 0.1
"""The weight of the latest outcome in a worker's failure rate, and in a function's duration."""

FAILURE_MARGIN = 0.35
"""By how much a failing worker's rate exceeds the best one. That takes five failures in a row."""

WORSE_FACTOR = 1.5
WORSE_MARGIN = 0.15
"""A worker is worse if its rate exceeds this multiple of the others' average by this margin."""

REST_FACTOR = 3.0
REST_MAX = 300.0
"""A worse worker's failure occupies its slot for so many tasks' durations, up to so many seconds.

Failing is usually quick, so the worker would otherwise be free more often than the others.
"""

TRIAL_DELAY_MIN = 0.25
TRIAL_DELAY_MAX = 30.0
"""The seconds between a failing worker's trials."""

TRIALS_IN_DOUBT = 2
"""How often the backoff grows while no other worker completes tasks, so that they may be bad."""

TURNS_SKIPPED = 10
"""For how many assignments a worker that has failed or declined a task lets free ones go first."""

LAST_RESORT_WINDOW = 60.0
"""Seconds for which `doctor` reports a task that only a worker of a bad rank would take."""

CREDIT_MAX = 8.0
"""The number of tasks that a group can be ahead or behind, which limits its burst to catch up."""

Offers = dict[int, FunctionSpec]
"""Some workers' declarations of one function, by session."""


class Placement:
    """Places the tasks of one registered function at the uptime `now`. It keeps no state itself."""

    def __init__(self, workers: WorkerTable, name: str, now: float) -> None:
        self._workers = workers
        self._name = name
        self._now = now
        self._turn = workers.state.turns[name]
        self._offers = workers.offers.get(name, {})

    def place(self, task: TaskRecord) -> int | None:
        """Return the session that the caller must assign a task to, or None if it has to wait."""
        candidates = _best_ranked(self._understanding(task.routing.declines))
        if not candidates:
            return None
        failing = self._failing(candidates)
        sound = {session: each for session, each in candidates.items() if session not in failing}
        largest_share = max(each.standing.share for each in sound.values())

        free: list[int] = []
        for session, function in candidates.items():
            resting = len(self._rests(session)) if len(candidates) > 1 else 0
            if not self._workers.has_capacity(
                session, function, is_isolated=task.is_isolated, resting=resting
            ):
                continue
            if session in failing and self._now < self._trial_time(session, task, sound):
                continue
            if function.standing.share >= largest_share or self._credit(session) > 0:
                free.append(session)
        if not free:
            return None

        chosen = min(free, key=lambda session: self._preference(session, task, session in failing))
        self._turn.assignments += 1
        self._charge(chosen, candidates)
        if task.routing.declines.fingerprints and candidates[chosen].standing.rank:
            self._turn.last_resort_until = self._now + LAST_RESORT_WINDOW
        if chosen in failing:
            self._back_off(self._record_of(chosen))
        return chosen

    def _preference(self, session: int, task: TaskRecord, is_failing: bool) -> tuple[float, ...]:
        """Return a free worker's sort key. The lowest gets the task."""
        worker = self._workers.state.workers[session]
        routing = task.routing
        record = worker.track_records.get(self._name)
        skips_turn = record is not None and self._turn.assignments < record.skips_until
        is_worse = record is not None and record.is_worse
        # A task that has failed everywhere returns to where it failed longest ago.
        recency = routing.failed_on.index(session) if session in routing.failed_on else -1
        is_remote = routing.region not in ("", worker.registration.region)
        return (
            (is_failing or is_worse) and skips_turn,  # One that fails more goes last.
            recency,
            -self._credit(session),  # The version that is furthest behind its share.
            is_remote,
            skips_turn and record is not None and record.has_declined,
            len(worker.attempts) + len(self._rests(session)),  # The least busy.
            worker.last_fence,  # The one that has waited longest.
            session,
        )

    # Understanding.

    def _understanding(self, declines: Declines) -> Offers:
        """Return the reachable workers that are the most likely to understand a task."""
        untried = {
            session: function
            for session, function in self._offers.items()
            if self._workers.is_reachable(session) and not declines.excludes(session)
        }
        with_other_code = {
            session: function
            for session, function in untried.items()
            if function.fingerprint not in declines.fingerprints
        }
        if with_other_code:
            return with_other_code
        # Asked a second time, a worker ignores unknown fields, so all other code must come first.
        deployed = self._workers.deployed_code(self._name, self._now)
        return untried if deployed.issubset(declines.fingerprints) else {}

    def note_decline(self, session: int) -> None:
        record = self._record_of(session)
        record.has_declined = True
        record.skips_until = self._turn.assignments + TURNS_SKIPPED

    # Shares.

    def _credit(self, session: int) -> float:
        return self._turn.credits.get(self._offers[session].standing.group, 0.0)

    def _charge(self, chosen: int, candidates: Offers) -> None:
        """Credit each group with its share of a task, at the cost of the one that gets it."""
        shares = {each.standing.group: each.standing.share for each in candidates.values()}
        total = fsum(shares.values())  # How `sum` rounds depends on the version of Python.
        if len(shares) == 1 or not total:
            return
        credits: dict[str, float] = {}
        for group, share in shares.items():
            credit = self._turn.credits.get(group, 0.0) + share / total
            if group == candidates[chosen].standing.group:
                credit -= 1
            credits[group] = max(-CREDIT_MAX, min(credit, CREDIT_MAX))
        self._turn.credits = credits

    # Failures.

    def _record_of(self, session: int) -> TrackRecord:
        records = self._workers.state.workers[session].track_records
        return records.setdefault(self._name, TrackRecord())

    def _records(self, offers: Offers) -> Iterator[tuple[int, TrackRecord]]:
        """Yield the track records that exist. A worker gets one with its first setback."""
        for session in offers:
            record = self._workers.state.workers[session].track_records.get(self._name)
            if record is not None:
                yield session, record

    def _failing(self, candidates: Offers) -> set[int]:
        """Return the workers that fail clearly more than the best one, until they next succeed."""
        records = dict(self._records(candidates))
        best_rate = 0.0  # A worker without a record has never failed.
        if len(records) == len(candidates):
            best_rate = min((record.failure_rate for record in records.values()), default=0.0)
        return {
            session
            for session, record in records.items()
            if record.failed_last and record.failure_rate > best_rate + FAILURE_MARGIN
        }

    def _eligible(self) -> Offers:
        return _best_ranked(self._understanding(Declines()))

    def _is_worse(self, session: int) -> bool:
        others = self._eligible()
        others.pop(session, None)
        if not others:
            return False
        average = fsum(record.failure_rate for _, record in self._records(others)) / len(others)
        return self._record_of(session).failure_rate > WORSE_FACTOR * average + WORSE_MARGIN

    def _rests(self, session: int) -> list[float]:
        """Return the ends of the rests that a worker's slots are in."""
        record = self._workers.state.workers[session].track_records.get(self._name)
        return [] if record is None else record.rests[bisect_right(record.rests, self._now) :]

    def _trial_time(self, session: int, task: TaskRecord, sound: Offers) -> float:
        """Return when a failing worker may be tried with a task."""
        next_trial = self._record_of(session).next_trial
        failed_on = task.routing.failed_on
        if session in failed_on and any(other not in failed_on for other in sound):
            # Don't spend another of its attempts here, as long as others are getting tasks done.
            return max(next_trial, self._turn.succeeded_at + TRIAL_DELAY_MAX)
        return next_trial

    def trial_times(self) -> Iterator[float]:
        """Yield the uptimes at which `place` may find a worker although nothing else changes."""
        yield from self._turn.departed.values()
        for session, record in self._records(self._offers):
            yield from self._rests(session)[:1]
            if record.failed_last and record.failure_rate > FAILURE_MARGIN:
                yield record.next_trial
                yield self._turn.succeeded_at + TRIAL_DELAY_MAX

    def _back_off(self, record: TrackRecord) -> None:
        do_others_succeed = self._turn.succeeded_at > record.failing_since
        record.trials += 1
        if not do_others_succeed:
            record.trials = min(record.trials, TRIALS_IN_DOUBT)
        record.is_worse = False  # The trial decides that anew.
        record.next_trial = self._now + _trial_delay(record.trials)
        record.skips_until = self._turn.assignments + TURNS_SKIPPED

    def note_failure(self, session: int) -> None:
        record = self._record_of(session)
        record.failure_rate += OUTCOME_WEIGHT * (1 - record.failure_rate)
        if not record.failed_last:
            record.failed_last = True
            record.trials = 0
            record.failing_since = self._now
        record.next_trial = self._now + _trial_delay(record.trials)
        record.skips_until = self._turn.assignments + TURNS_SKIPPED

        record.is_worse = self._is_worse(session)
        record.rests = self._rests(session)
        slots = self._workers.declarations[self._name][session].concurrency
        if record.is_worse and len(record.rests) < min(slots, limits.TASK_CONCURRENCY_MAX):
            insort(record.rests, self._now + min(REST_FACTOR * self._turn.duration, REST_MAX))

    def note_success(self, session: int, attempt: AssignedAttempt) -> None:
        if attempt.assigned_at is not None:
            duration = self._now - attempt.assigned_at
            average = self._turn.duration or duration
            self._turn.duration = average + OUTCOME_WEIGHT * (duration - average)
        self._turn.succeeded_at = self._now
        record = self._workers.state.workers[session].track_records.get(self._name)
        if record is not None:
            record.failure_rate *= 1 - OUTCOME_WEIGHT
            record.failed_last = False
            record.has_declined = False


def _best_ranked(offers: Offers) -> Offers:
    best = min((each.standing.rank for each in offers.values()), default=0)
    return {session: each for session, each in offers.items() if each.standing.rank == best}


def _trial_delay(trials: int) -> float:
    return min(TRIAL_DELAY_MAX, TRIAL_DELAY_MIN * 2.0 ** min(trials, 64))
