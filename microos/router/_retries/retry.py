"""Retry logic: whether to retry a failed call, how long to back off, and which error to raise.

| was the call executed? | error | retried |
|---|---|---|
| no | `UnavailableError` | yes |
| unknown | `UncertainError` | only if the endpoint is idempotent |
| partly | `RemoteError` with a transient root cause | only if the endpoint is idempotent |
| yes, or rejected | all others | never |

An instance *declines* a call if the instance is draining or doesn't serve the endpoint. As with
gRPC's transparent retries, a declined call is immediately resent to another instance. This happens
at most once per instance and doesn't count as a retry. All other retries are limited by the attempt
count, the service's retry budget and the deadline. To avoid retry amplification, we don't retry a
call if its failure was caused by a nested call that has already been retried.

Instances may disagree on whether an endpoint is idempotent, and gossip may be out of date. A call
is therefore only repeated if all of its requests are marked `REPEATABLE`, and an instance whose
endpoint isn't idempotent declines such a request. If no handler can have started by then, the call
is sent again without the mark.

The first retry is immediate if there is an untried instance. Later retries wait for a random time
between 0 and min(1 s, 25 ms·2ⁿ), but never less than the `retry_after` delay that the callee
requested.

A call that was shed gets one immediate retry if another instance has room, and otherwise fails at
once. That retry isn't charged to the budget, which would fail calls while a whole region is idle.
A dependency's overload isn't retried, because the handler's own call has already looked for room.

`UnavailableError` guarantees that no handler started, so a call raises this error only if none of
its attempts can have started a handler. Otherwise the call raises an earlier attempt's
`RemoteError`, or an `UncertainError`.

Source: Brooker, "Exponential Backoff And Jitter" (AWS, 2015), full jitter; Beyer et al., "Site
Reliability Engineering" (2016), ch. 22, retries.

Threads: one at a time, whichever runs the call's data path.
"""

from microos._base.failures.exceptions import is_overload, is_raised_as
from microos._base.ordered_set import OrderedSet
from microos._base.timing.backoff import Backoff
from microos._base.types import RandomSource
from microos.errors import (
    LeaseLostError,
    MicroosError,
    RejectedError,
    RemoteError,
    UnavailableError,
    UncertainError,
    _causes,
    root_cause,
)
from microos.router._policy import Retry
from microos.router._retries.budget import RetryBudget
from microos.rpc.failure import load_of

RETRY_BACKOFF = Backoff(0.025, 1.0)

NO_RETRIES = Retry(attempts=1)

TRANSIENT = (UnavailableError, UncertainError, LeaseLostError)
"""Transient errors. A handler that raised one of these may succeed if the call is retried."""


class RetryState:
    """The attempt history of one logical call."""

    last: MicroosError | None = None
    retries = 0
    has_spilled = False
    """Whether the call has had its one retry after being shed."""
    _uncertain: UncertainError | None = None
    _handler_failure: RemoteError | None = None

    def __init__(self, retry: Retry | None, *, idempotent: bool, deadline: float) -> None:
        self._retry = retry or NO_RETRIES
        self.idempotent = idempotent
        self._deadline = deadline
        self.nodes: dict[str, bool] = {}
        """Maps each node tried so far to whether it responded. An error counts as a response.
        Untried nodes are preferred, followed by those that responded.
        """
        self.declined: OrderedSet[str] = OrderedSet()
        """Nodes that are draining or lack the endpoint, and so won't be tried again."""

    def failed(self, node: str, error: MicroosError) -> None:
        """Record the error of an attempt on `node`."""
        self.last = error
        self.nodes[node] = load_of(error) is not None
        if isinstance(error, UncertainError):
            self._uncertain = error
        elif isinstance(error, RemoteError):
            self._handler_failure = error
        if has_declined(error):
            self.declined.add(node)

    @property
    def has_spare_attempt(self) -> bool:
        """Whether the call may be attempted again even if a handler has already started."""
        return self.idempotent and not self.has_spilled and 1 + self.retries < self._retry.attempts

    def hedge(self, now: float, budget: RetryBudget, *, futile_max: float) -> bool:
        """Reserve a retry for hedging an overdue request. Return False if none is available."""
        if not self.has_spare_attempt:
            return False
        if not budget.take(now, self._retry.budget, futile_max=futile_max):
            return False
        self.retries += 1
        return True

    def next_delay(
        self, now: float, budget: RetryBudget, random: RandomSource, *, has_untried: bool
    ) -> float | None:
        """Reserve a retry and return the seconds to wait before it, or return None to give up.

        Args:
            budget: The retry budget to charge.
            has_untried: Whether any instance hasn't been tried yet.
        """
        error = self.last
        assert error is not None
        if now >= self._deadline or not self.is_retryable(error):
            return None
        if has_declined(error):
            return 0.0  # This costs neither an attempt nor any of the budget.
        attempts_made = 1 + self.retries
        if attempts_made >= self._retry.attempts or self.has_spilled:
            return None

        # The callee may ask for a minimum delay, or forbid retries with a negative one.
        min_delay = _retry_after(root_cause(error))
        if not min_delay >= 0.0:  # Unlike `<`, this also rejects NaN.
            return None
        if is_overload(error):
            # The retry is only counted once an instance with room has been found.
            return 0.0 if never_started(error) else None
        backoff = RETRY_BACKOFF.jittered_delay(self.retries, random)
        # One instance's failure says little about another, so the first failover is immediate.
        skips_backoff = self.retries == 0 and has_untried
        wait = min_delay if skips_backoff else max(min_delay, backoff)

        if now + wait >= self._deadline:
            return None
        # Charge the budget last, so that it only pays for a retry that will happen.
        if not budget.take(now, self._retry.budget):
            return None
        self.retries += 1
        return wait

    def is_retryable(self, error: MicroosError) -> bool:
        """Return whether retrying after this error is both safe and useful."""
        if any(cause.facts.get("retried") for cause in _causes(error)):
            return False  # Retrying at every level of nested calls would multiply the load.
        if never_started(error):
            return True
        cause = root_cause(error)
        # Don't retry if the callee itself timed out, because even less time would remain before the
        # deadline.
        timed_out = isinstance(cause, UncertainError) and cause.reason == "deadline"
        had_no_time = timed_out and load_of(error) is not None
        return self.idempotent and is_raised_as(cause, TRANSIENT) and not had_no_time

    def final_error(self, error: MicroosError) -> MicroosError:
        """Return the error that the call as a whole should raise.

        Args:
            error: The error from the last attempt, or from picking another instance.
        """
        # The call mustn't claim that no handler started if an earlier attempt may have run one.
        uncertain = self._uncertain
        if uncertain is not None and never_started(error):
            last = error
            error = UncertainError(
                f"an earlier attempt may have been executed ({uncertain}); the final attempt "
                f"failed: {last}",
                reason="deadline" if last.reason == "deadline" else uncertain.reason,
            )
            error.__cause__ = last
        elif self._handler_failure is not None and never_started(error):
            error = self._handler_failure
        if self.retries:
            error.facts["retried"] = True  # This stops upstream callers (see `is_retryable`).
        return error

    def forget_errors(self) -> None:
        """Drop the attempts' errors, once the call has ended."""
        self.last = self._uncertain = self._handler_failure = None

    def check(self) -> None:
        """Assert all invariants."""
        assert self.retries < self._retry.attempts
        assert all(node in self.nodes for node in self.declined)
        assert self._uncertain is None or self.last is not None


def never_started(error: BaseException) -> bool:
    """Return whether an error guarantees that no handler started."""
    return is_raised_as(error, UnavailableError) or (
        isinstance(error, RejectedError) and lacks_endpoint(error)
    )


def has_declined(error: MicroosError) -> bool:
    """Return whether the instance declined a call that another one may accept."""
    is_draining = is_raised_as(error, UnavailableError) and error.reason == "draining"
    return is_draining or lacks_endpoint(error) or refuses_repeats(error)


def refuses_repeats(error: MicroosError) -> bool:
    """Return whether the instance declined a request for being marked `REPEATABLE`."""
    return type(error) is UnavailableError and error.reason == "not_idempotent"


def lacks_endpoint(error: MicroosError) -> bool:
    """Return whether the instance rejected the call because it doesn't serve the endpoint.

    A handler can also raise an `unknown_endpoint` error. The two cases can be told apart because an
    error raised by a handler carries a load report.
    """
    return (
        isinstance(error, RejectedError)
        and error.reason == "unknown_endpoint"
        and load_of(error) is None
    )


def _retry_after(error: MicroosError) -> float:
    """Return the retry delay requested by the callee, in seconds. Negative means "don't retry"."""
    value = error.facts.get("retry_after", 0.0)
    return float(value) if isinstance(value, int | float) else 0.0
