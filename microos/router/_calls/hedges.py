"""Hedged requests: when a response is overdue, send the same call to another instance too.

    request ─▶ A ───────────── no response ──────────▶ cancelled
                overdue ─▶ B ─────── response: the result of the attempt

Only idempotent calls are hedged. Each hedge counts as an attempt and is charged to the retry
budget, so a service that has slowed down receives at most about 10% extra load. The first response
wins. If one request fails while another is in flight, the remaining request determines the outcome.

Overload causes no hedges: a request that waits in a moving queue isn't overdue, and an instance
that sheds gets none (`router/_balancing/overload.py`).

A request is also hedged as soon as gossip declares the target instance dead. The original request
isn't cancelled, because the instance may merely be busy and could still deliver the first, or only,
response.

Source: Dean and Barroso, "The Tail at Scale" (CACM 2013), hedged requests.

Threads: one at a time, whichever runs the call's data path.
"""

from collections.abc import Callable
from functools import partial
from math import inf

import msgspec

from microos._base.concurrency import shared_state
from microos._base.concurrency.callbacks import do_nothing
from microos._base.failures.exceptions import is_overload
from microos._base.telemetry.span import CANCELLED
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.outgoing import Outcome, OutcomeWaiter
from microos.errors import MicroosError
from microos.router._balancing.pick import Candidate
from microos.router._calls.attempt import RoutedAttempt, begin_attempt
from microos.router._calls.encoded_call import EncodedCall
from microos.router._retries.budget import FUTILE_HEDGES, FUTILE_LATE_HEDGES
from microos.router._retries.retry import never_started
from microos.rpc.messages import ResponseFrame


class HedgeableRequest(msgspec.Struct, frozen=True):
    """An in-flight request that will be hedged if it becomes overdue."""

    encoded: EncodedCall
    attempt: RoutedAttempt
    """The original attempt. The task awaiting the response is responsible for closing it."""
    cancel: Callable[[], None]


class _SentHedge(msgspec.Struct):
    """What it takes to end a hedge that is in flight."""

    number: int
    """Its attempt number within the call."""
    cancel: Callable[[], None]


class HedgedRequest:
    """An overdue request and the hedges that have been sent for it.

    Args:
        waiter: Wakes the task that is awaiting the outcome.
    """

    def __init__(self, request: HedgeableRequest, waiter: OutcomeWaiter, calls: CallDriver) -> None:
        self._request = request
        self._call = request.encoded.call
        self._retry_state = request.encoded.retry_state
        self._waiter = waiter
        self._calls = calls
        self._scheduler = calls.scheduler
        self._is_request_in_flight = True
        self._number = self._call.attempt
        self._in_flight: dict[RoutedAttempt, _SentHedge] = {}
        """The hedges in flight, not including the original request."""
        self.newest = request.attempt
        """The most recently sent request or hedge."""
        self._has_helped = False

    def send(self, now: float) -> None:
        """Send a hedge to another instance, if one is available and the retry budget permits."""
        if self._waiter.is_settled:
            return  # The outcome has arrived, but the waiting task hasn't run yet.
        if not self._retry_state.has_spare_attempt:
            return
        candidate = self._choose_instance(now)
        if candidate is None:
            return

        # This uses up an attempt and some of the budget, so it comes after every other check.
        encoded = self._request.encoded
        endpoint = encoded.endpoint
        budget = endpoint.service.budget
        if not self._retry_state.hedge(now, budget, futile_max=self._futile_max(now)):
            return

        endpoint.retries += 1
        self._call.attempt += 1
        self._call._was_hedged = True
        hedge = begin_attempt(
            endpoint, candidate, now, self._call.key, self._call._selector, is_retry=True
        )
        self.newest = hedge

        # Register the hedge before posting it, because `post` may call `_ended` right away.
        sent = _SentHedge(self._call.attempt, cancel=do_nothing)
        self._in_flight[hedge] = sent
        sent.cancel = encoded.post(self._calls, hedge, partial(self._ended, hedge))

    def _futile_max(self, now: float) -> float:
        """Return after how many futile hedged calls this hedge would only add to an overload."""
        if self.newest.is_orphaned:
            return inf
        is_early = now < (self.newest.since + self._call.deadline) / 2
        return FUTILE_HEDGES if is_early else FUTILE_LATE_HEDGES

    def _choose_instance(self, now: float) -> Candidate | None:
        """Return an untried instance that is worth a hedge, or None if there is none."""
        call = self._call
        retry_state = self._retry_state
        endpoint = self._request.encoded.endpoint

        # Choose as if for a retry after all requests in flight had timed out.
        unanswered = (self._request.attempt, *self._in_flight)
        tried = dict(retry_state.nodes)  # Maps each node that was tried to whether it responded.
        for attempt in unanswered:
            tried[attempt.node_id] = False
        declined = retry_state.declined | endpoint.not_idempotent
        call._stay_in_cluster(endpoint.service.has_imports)
        for node_id in endpoint.full_nodes(now):
            if node_id not in declined:
                tried.setdefault(node_id, True)
        try:
            candidate = endpoint.choose(
                now, call.key, call._selector, tried=tried, declined=declined
            )
        except MicroosError:
            return None  # No instance matches the call any more, or all circuits are open.

        # `choose` falls back to an instance that has been tried, which is of no use for a hedge.
        if candidate is None or candidate.node_id in tried:
            return None
        # An unhealthy instance is only worth a try if those that we are waiting for are all gone.
        is_last_resort = all(attempt.is_orphaned for attempt in unanswered)
        is_critical = endpoint.service.unhealthy.get(candidate.node_id) == "critical"
        is_failing = endpoint.outliers.is_known_to_fail(candidate.node_id)
        if (is_critical or is_failing) and not is_last_resort:
            return None
        return candidate

    def _ended(self, hedge: RoutedAttempt, outcome: Outcome) -> None:
        """Process the outcome of one hedge."""
        number = self._in_flight.pop(hedge).number
        now = self._scheduler.now()
        request = self._request
        with shared_state.lock:
            if isinstance(outcome, MicroosError):
                self._settle_if_hurried(hedge, outcome, now)
                self._settle_if_hurried(request.attempt, outcome, now)
            decides_call = not (self._waiter.is_settled or self._defers_to_others(hedge, outcome))
            if decides_call:
                self._has_helped = not isinstance(outcome, MicroosError)
                self._call.instance = hedge.instance
                request.encoded.winning_hedge = hedge
                self._waiter.settle(outcome)
                request.cancel()
                # The hedged request started later but finished first, so count the original
                # attempt as a timeout.
                request.attempt.timed_out(now, is_overtaken=True)
            if isinstance(outcome, MicroosError):
                hedge.failed(outcome, now)
            else:
                hedge.record_response(outcome.load, now)
        error = outcome if isinstance(outcome, MicroosError) else ""
        self._close(hedge, number, error)

    def _settle_if_hurried(self, attempt: RoutedAttempt, error: MicroosError, now: float) -> None:
        if self._call._was_hurried(attempt.since, error, now):
            attempt.missed_short_deadline(now)

    def _close(self, hedge: RoutedAttempt, number: int, error: MicroosError | str) -> None:
        hedge.close()
        span = self._call._span
        span.record_attempt(number, hedge.instance.name, self._scheduler.now() - hedge.since, error)

    def _defers_to_others(self, attempt: RoutedAttempt, outcome: Outcome) -> bool:
        """Return whether to ignore a failure because a concurrent request may still succeed.

        If so, the failure is added to the call's history, which its final error has to reflect.
        """
        retry_state = self._retry_state
        has_others = self._is_request_in_flight or bool(self._in_flight)
        if not has_others or not isinstance(outcome, MicroosError):
            return False
        if not (
            never_started(outcome) or is_overload(outcome) or retry_state.is_retryable(outcome)
        ):
            return False
        retry_state.failed(attempt.node_id, outcome)
        return True

    async def wait_for_response(self, error: MicroosError) -> ResponseFrame:
        """Wait for a hedge's response after the original request has failed with `error`.

        Raises:
            MicroosError: `error` itself if no hedge can succeed in its place, or the error of the
                last hedge if they all fail.
        """
        self._is_request_in_flight = False
        if not self._defers_to_others(self._request.attempt, error):
            raise error
        now = self._scheduler.now()
        attempt = self._request.attempt
        with shared_state.lock:
            self._settle_if_hurried(attempt, error, now)
            attempt.failed(error, now)
        span = self._call._span
        span.record_attempt(self._number, attempt.instance.name, now - attempt.since, error)
        # The request's error has used up the waiter, so the hedges need a new one to settle.
        self._waiter = self._scheduler.waiter()
        return await self._waiter.wait(do_nothing)

    def end(self) -> None:
        """Cancel all outstanding hedges once the call has finished."""
        if self.newest is not self._request.attempt:
            budget = self._request.encoded.endpoint.service.budget
            budget.record_hedged_call(self._scheduler.now(), has_helped=self._has_helped)
        for hedge, sent in self._in_flight.items():
            sent.cancel()
            self._close(hedge, sent.number, CANCELLED)
