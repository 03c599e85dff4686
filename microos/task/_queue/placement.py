"""Chooses the worker for a task, and tracks which workers keep failing.

Theory of operation
===================

The obvious rule, "take the least busy worker", sends tasks to the worst places. A worker that has
lost its database fails each task in a millisecond, so it is always the least busy, and uses up the
attempts of the whole queue. A canary that should get 5% gets half. And during a deployment, old
code gets arguments that only the new code can decode.

So, like Kubernetes's scheduler, `Placement.place` first **filters** the workers, then **scores**
those that are left (`_score`), and finally accounts for its choice. The filters are:

1. Compatibility. The worker is reachable, and isn't known to decline the task.
2. Rank. It has the best `Standing.rank` among those, which reflects its health checks and whether
   the traffic split gives it anything at all.
3. Capacity. It has a free permit under its `concurrency`, and a free child process if the function
   needs one. It also takes only one isolated task at a time (`WorkerTable.has_capacity`).
4. Outlier ejection, as in Envoy. It isn't ejected, or its next trial task is due.
5. Traffic split. Its group, such as a canary, is behind its share, or has the largest share.

The workers that pass the first two are the task's **candidates**. Filters 4 and 5 compare a worker
with all candidates, including the busy ones. So a task waits for a good worker rather than going to
a bad one that is free, which would be the best of the free ones whenever the others are busy.

Outliers
--------

For each function, a worker has a failure rate, which is a moving average of its outcomes
(`OutlierStats`). We only compare it with its peers' rates. If all workers fail alike, the tasks or
something that they share are at fault, and moving them elsewhere wouldn't help.

| The worker is | if                                         | and then gets                     |
|---------------|--------------------------------------------|-----------------------------------|
| *ejected*     | it has failed since it last succeeded, and | only trial tasks, with an         |
|               | its rate is far above the best one         | exponential backoff               |
| *penalized*   | at its latest failure, its rate was well   | a penalty for that failure, which |
|               | above the others' average                  | occupies a permit for a while     |

Ejection isn't stored, but derived for each task from the rates of that task's candidates. So it
ends with the worker's first success, or as soon as its better peers have gone or fail too. That
would be too lenient for a worker that fails every other task, which is what penalties are for.
A worker can be both ejected and penalized.

Invariants
----------

- **Every replica makes the same choice**, because this runs in the state machine. Otherwise, the
  members would disagree about who runs a task. So we use no clock but the replicated uptime, no
  random numbers, and `fsum` rather than `sum`, whose rounding depends on the version of Python.
- **Only compatibility can rule out every worker.** The other filters always pass some worker once
  it is free: one has the best rank, the one with the lowest failure rate is never ejected, and
  the largest share among those that aren't ejected is exempt from the split. Otherwise, a failing
  health check or a slow canary could stop the queue.
- **`wakeup_times` has every time at which a filter opens by itself.** When a task has to wait, the
  assigner skips its function until something changes or one of those times comes. If one were
  missing, the task would stay queued beside an idle worker.
- **A task that has to wait changes no state.** `Assigner.check` tries to place the tasks of the
  skipped functions, and would otherwise alter the replica that it checks.

Threads: node only.
"""

from bisect import bisect_right, insort
from collections.abc import Iterator
from math import fsum

from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos.task._queue.worker_table import AssignedAttempt, OutlierStats, WorkerTable
from microos.task._records.commands import FunctionSpec
from microos.task._records.record import Declines, TaskRecord

OUTCOME_WEIGHT = 0.1
"""The weight of the latest outcome in a worker's failure rate, and in a function's duration."""

EJECTION_MARGIN = 0.35
"""By how much an ejected worker's rate exceeds the best one. That takes five failures in a row."""

PENALIZED_FACTOR = 1.5
PENALIZED_MARGIN = 0.15
"""A penalized worker's rate exceeds this multiple of the others' average by this margin."""

PENALTY_FACTOR = 3.0
PENALTY_MAX = 300.0
"""A penalty lasts for this multiple of the function's mean duration, up to so many seconds."""

TRIAL_BACKOFF = Backoff(0.25, 30.0)
"""The seconds between an ejected worker's trials."""

OUTAGE_DOUBLINGS_MAX = 2
"""How many times that backoff doubles while no other worker succeeds either."""

DEPRIORITIZED_ASSIGNMENTS = 10
"""For how many of a function's assignments a failure, decline or trial affects a worker's score."""

LAST_RESORT_WINDOW = 60.0
"""Seconds for which `doctor` reports a task that only a worker of a bad rank would take."""

EJECTION_REPORT_WINDOW = 60.0
"""Seconds for which `doctor` reports an ejected worker whose trial is due, if no task comes."""

DEFICIT_MAX = 8.0
"""The number of tasks that a group can be ahead or behind, which limits its burst to catch up."""

Candidates = dict[int, FunctionSpec]
"""Some workers, by session, each with its declaration of the function."""


class Placement:
    """Places the tasks of one function at the uptime `now`.

    This is a short-lived view: all that it learns goes into the `WorkerTable`.
    """

    def __init__(self, workers: WorkerTable, name: str, now: float) -> None:
        self._workers = workers
        self._name = name
        self._now = now
        self._scheduling = workers.state.scheduling[name]
        self._schedulable = workers.schedulable.get(name, {})

    # Choosing a worker.

    def place(self, task: TaskRecord) -> int | None:
        """Return the session that the caller must assign a task to, or None if it has to wait."""
        scheduling = self._scheduling
        routing = task.routing

        # Filters 1 and 2.
        candidates = self._candidates(routing.declines)
        if not candidates:
            return None
        ejected = self._ejected(candidates)
        not_ejected = [session for session in candidates if session not in ejected]
        largest_share = max(candidates[session].standing.share for session in not_ejected)

        feasible: list[int] = []
        for session, function in candidates.items():
            # Filter 3. Penalties are meant to move tasks to other workers. If there is no other
            # worker, they would only slow the queue down.
            penalties = len(self._penalties(session)) if len(candidates) > 1 else 0
            if not self._workers.has_capacity(
                session, function, is_isolated=task.is_isolated, penalties=penalties
            ):
                continue

            # Filter 4. A trial probably costs the task one of its attempts. So we don't use a task
            # that has already failed here, as long as it has yet to try a better worker, and the
            # function has lately been succeeding somewhere.
            if session in ejected:
                trial_at = self._stats(session).next_trial
                failed_on = routing.failed_on
                if session in failed_on and any(other not in failed_on for other in not_ejected):
                    trial_at = max(trial_at, scheduling.succeeded_at + TRIAL_BACKOFF.maximum)
                if self._now < trial_at:
                    continue

            # Filter 5. If we held every group to its share, the whole queue would move at the pace
            # of a slow canary. So the largest group takes whatever the others can't keep up with.
            if function.standing.share >= largest_share or self._deficit(session) > 0:
                feasible.append(session)
        if not feasible:
            return None

        chosen = min(feasible, key=lambda session: self._score(session, task, session in ejected))
        standing = candidates[chosen].standing
        scheduling.assignments += 1

        # Account for the task in the traffic split, as nginx's smooth weighted round robin does.
        # Each group is owed its share of this task, and the chosen one has received all of it. What
        # a group is still owed is its *deficit*.
        shares = {each.standing.group: each.standing.share for each in candidates.values()}
        total = fsum(shares.values())
        if len(shares) > 1 and total:
            deficits: dict[str, float] = {}
            for group, share in shares.items():
                deficit = scheduling.deficits.get(group, 0.0) + share / total
                if group == standing.group:
                    deficit -= 1
                deficits[group] = max(-DEFICIT_MAX, min(deficit, DEFICIT_MAX))
            scheduling.deficits = deficits

        # A task that the good workers have declined may end up on one that shouldn't get any, such
        # as a version with a share of 0%. That would surprise an operator, so `doctor` reports it.
        if routing.declines.fingerprints and standing.rank:
            scheduling.last_resort_until = self._now + LAST_RESORT_WINDOW

        # If this is a trial, schedule the next one now. We can't leave that to the outcome, or the
        # worker would get more tasks while this one runs. If nobody has succeeded since the worker
        # began to fail, it may merely have been the first to notice an outage, so we keep the
        # backoff short.
        if chosen in ejected:
            stats = self._stats(chosen)
            stats.trials += 1
            do_others_succeed = scheduling.succeeded_at > stats.failing_since
            if not do_others_succeed:
                stats.trials = min(stats.trials, OUTAGE_DOUBLINGS_MAX)
            stats.next_trial = self._now + TRIAL_BACKOFF.delay(stats.trials)
            stats.deprioritized_until = scheduling.assignments + DEPRIORITIZED_ASSIGNMENTS
            stats.is_penalized = False  # If the trial fails, `note_failure` decides that anew.
        return chosen

    def _score(self, session: int, task: TaskRecord, is_ejected: bool) -> tuple[float, ...]:
        """Return the sort key of a worker that has passed the filters. The lowest gets the task."""
        worker = self._workers.state.workers[session]
        stats = worker.outlier_stats.get(self._name)
        failed_on = task.routing.failed_on

        # A worker is only deprioritized for a few assignments. In a cluster with spare capacity, it
        # would otherwise never get the task with which to show that it has recovered.
        is_outlier = has_declined = False
        if stats is not None and self._scheduling.assignments < stats.deprioritized_until:
            is_outlier = is_ejected or stats.is_penalized
            has_declined = stats.has_declined

        # In order of importance, we prefer a worker...
        return (
            # that doesn't fail more than its peers;
            is_outlier,
            # on which this task hasn't failed, or else has failed the longest ago;
            failed_on.index(session) if session in failed_on else -1,
            # whose group is the furthest behind its share;
            -self._deficit(session),
            # in the region that enqueued the task;
            task.routing.region not in ("", worker.spec.region),
            # that hasn't just declined a task, since it may decline this one too;
            has_declined,
            # that is the least busy;
            len(worker.attempts) + len(self._penalties(session)),
            # and that has gone without a task for the longest.
            worker.last_fence,
            session,
        )

    def place_prefetched(self, task: TaskRecord, session: int) -> bool:
        """Return whether the caller must assign a task to this busy worker, to wait there."""
        candidates = self._candidates(Declines())
        function = candidates.get(session)
        if function is None:
            return False
        if not self._workers.has_room_to_prefetch(session, function, task.priority, self._now):
            return False

        # Prefetching is only an optimization, and bypasses filters 4 and 5 and the score. So we
        # leave the task to `place` whenever the choice of its worker matters.
        group = function.standing.group
        is_split = any(each.standing.group != group for each in candidates.values())
        was_tried = task.attempts or task.routing.declines.fingerprints
        if is_split or was_tried:
            return False
        if self._penalties(session) or session in self._ejected(candidates):
            return False
        self._scheduling.assignments += 1
        return True

    def wakeup_times(self) -> Iterator[float]:
        """Yield the uptimes at which `place` may find a worker although nothing else changes.

        Some may be in the past. Others may lead to nothing, which only costs a futile try.
        """
        # Filter 1 stops waiting for a worker that was expected to restart.
        yield from self._scheduling.departed.values()
        for session, stats in self._stats_among(self._schedulable).items():
            # Filter 3 gets a permit back.
            yield from self._penalties(session)[:1]
            # Filter 4 allows a trial. Whether the worker is ejected, and which of the two times
            # applies, depends on the task, so we cover every case.
            if stats.failed_last and stats.failure_rate > EJECTION_MARGIN:
                yield stats.next_trial
                yield self._scheduling.succeeded_at + TRIAL_BACKOFF.maximum

    # Learning from outcomes. `outcomes.py` decides which ones say something about the worker.

    def note_success(self, session: int, attempt: AssignedAttempt) -> None:
        """Lower a worker's failure rate, which ends its ejection, and update the mean duration."""
        scheduling = self._scheduling
        scheduling.succeeded_at = self._now
        if attempt.assigned_at is not None:
            duration = self._now - attempt.assigned_at
            average = scheduling.duration or duration
            scheduling.duration = average + OUTCOME_WEIGHT * (duration - average)

        stats = self._workers.state.workers[session].outlier_stats.get(self._name)
        if stats is not None:
            stats.failure_rate *= 1 - OUTCOME_WEIGHT
            stats.failed_last = False
            stats.has_declined = False

    def note_failure(self, session: int) -> None:
        """Raise a worker's failure rate, which may eject it or earn it a penalty."""
        scheduling = self._scheduling
        stats = self._stats(session)
        stats.failure_rate += OUTCOME_WEIGHT * (1 - stats.failure_rate)
        stats.deprioritized_until = scheduling.assignments + DEPRIORITIZED_ASSIGNMENTS

        # Only `place` finds out whether the worker is ejected, so we always schedule a trial. The
        # first failure after a success starts the backoff over.
        if not stats.failed_last:
            stats.failed_last = True
            stats.failing_since = self._now
            stats.trials = 0
        stats.next_trial = self._now + TRIAL_BACKOFF.delay(stats.trials)

        # Compare the worker with those that could take its tasks. One without stats has a rate of
        # 0, which counts toward the average too.
        peers = self._candidates(Declines())
        peers.pop(session, None)
        stats.is_penalized = False
        if peers:
            rates = [each.failure_rate for each in self._stats_among(peers).values()]
            average = fsum(rates) / len(peers)
            threshold = PENALIZED_FACTOR * average + PENALIZED_MARGIN
            stats.is_penalized = stats.failure_rate > threshold

        # Failing is usually quicker than succeeding, so this worker would be free more often than
        # its peers, and get the most tasks. The penalty makes a failure the slower of the two.
        stats.penalties = self._penalties(session)  # Drop those that have ended.
        concurrency = self._workers.declarations[self._name][session].concurrency
        penalties_max = min(concurrency, limits.TASK_CONCURRENCY_MAX)
        if stats.is_penalized and len(stats.penalties) < penalties_max:
            penalty = min(PENALTY_FACTOR * scheduling.duration, PENALTY_MAX)
            insort(stats.penalties, self._now + penalty)

    def note_decline(self, session: int) -> None:
        """Deprioritize a worker that has declined a task. Its failure rate stays as it is."""
        stats = self._stats(session)
        stats.has_declined = True
        stats.deprioritized_until = self._scheduling.assignments + DEPRIORITIZED_ASSIGNMENTS

    def ejected_nodes(self) -> tuple[str, ...]:
        """Return the names of the nodes that `doctor` should report as ejected."""
        # An ejection doesn't expire. If the function's tasks stop coming after a brief overload,
        # `doctor` would name a healthy worker until the next one, perhaps for days. So we leave out
        # a worker whose trial is long overdue.
        ejected = self._ejected(self._candidates(Declines()))
        return tuple(
            self._workers.state.workers[session].spec.node_name
            for session in sorted(ejected)
            if self._now < self._stats(session).next_trial + EJECTION_REPORT_WINDOW
        )

    # What is known about the workers.

    def _candidates(self, declines: Declines) -> Candidates:
        """Return the workers that pass filters 1 and 2 for a task with these declines."""
        untried = {
            session: function
            for session, function in self._schedulable.items()
            if self._workers.is_reachable(session) and not declines.excludes(session)
        }

        # Workers with the same fingerprint declare the same signature. If one of them has declined
        # the task, the others probably would too, so we try other code first.
        compatible = {
            session: function
            for session, function in untried.items()
            if function.fingerprint not in declines.fingerprints
        }
        if not compatible:
            # Only code that has declined the task is left. Asked again, it would ignore unknown
            # fields, so we wait instead if other code is deployed, whose worker may be restarting.
            deployed = self._workers.deployed_code(self._name, self._now)
            if deployed.issubset(declines.fingerprints):
                compatible = untried

        best = min((each.standing.rank for each in compatible.values()), default=0)
        return {session: each for session, each in compatible.items() if each.standing.rank == best}

    def _ejected(self, candidates: Candidates) -> set[int]:
        """Return the candidates that are ejected, compared with the best of them."""
        all_stats = self._stats_among(candidates)
        best_rate = 0.0  # A worker without stats has never failed.
        if len(all_stats) == len(candidates):
            best_rate = min((stats.failure_rate for stats in all_stats.values()), default=0.0)
        return {
            session
            for session, stats in all_stats.items()
            if stats.failed_last and stats.failure_rate > best_rate + EJECTION_MARGIN
        }

    def _penalties(self, session: int) -> list[float]:
        """Return when each of a worker's current penalties ends, in ascending order."""
        stats = self._workers.state.workers[session].outlier_stats.get(self._name)
        if stats is None:
            return []
        return stats.penalties[bisect_right(stats.penalties, self._now) :]

    def _deficit(self, session: int) -> float:
        """Return the number of tasks by which a worker's group is behind its share."""
        group = self._schedulable[session].standing.group
        return self._scheduling.deficits.get(group, 0.0)

    def _stats(self, session: int) -> OutlierStats:
        """Return a worker's stats, which this creates at its first failure or decline."""
        by_function = self._workers.state.workers[session].outlier_stats
        return by_function.setdefault(self._name, OutlierStats())

    def _stats_among(self, candidates: Candidates) -> dict[int, OutlierStats]:
        """Return the stats of those candidates that have any, by session."""
        found = {}
        for session in candidates:
            stats = self._workers.state.workers[session].outlier_stats.get(self._name)
            if stats is not None:
                found[session] = stats
        return found
