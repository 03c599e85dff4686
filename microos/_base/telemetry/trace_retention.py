"""Limits the rate at which a node retains traces.

A kind of error that hasn't been retained recently may overdraw the limit, so that a noisy error
can't crowd out a rare one. Overload makes every request slow or late, and storing a trace costs
more than most requests, so only a few such traces are retained as examples.

Threads: any. There is no lock, because a lost update only makes the limit inexact.
"""

from collections import Counter
from math import inf

from microos._base import limits
from microos._base.telemetry.recorded_span import RecordedSpan
from microos._base.telemetry.span import SERVER
from microos._base.telemetry.tracebacks import stacks_of

BURST = 10
"""The burst size of the token bucket that limits retained traces to `trace.rate` per second."""

OVERDRAFT = 30
"""The number of tokens that traces of a new kind may borrow from that bucket."""

RECENT_FOR = 60.0
"""Seconds for which a kind of trace counts as recent after one has been retained."""

EXAMPLES_MAX = 3
"""The number of slow, shed or timed-out traces per span name to retain within `RECENT_FOR`."""


def kind_of_trace(span: RecordedSpan) -> tuple[str, ...]:
    """Return what similar traces have in common: the span's name, error class and stacks."""
    # The name of an HTTP request's span may contain IDs, and so may the message of an error.
    name = "" if span.kind == SERVER else span.name
    error_class, _, _ = span.error.partition(":")
    return (name, error_class, *stacks_of(span.traceback))


class RetentionBucket:
    """The token bucket that limits how many traces are retained per second."""

    def __init__(self, rate: float, now: float) -> None:
        self._rate = rate
        self._tokens = float(BURST if rate else 0)
        """The tokens in the bucket as of `_refilled_at`, which is negative during an overdraft."""
        self._refilled_at = now
        self._retained_at: dict[tuple[str, ...], float] = {}
        """When a trace of each kind was last retained. See `kind_of_trace`."""
        self._examples: Counter[str] = Counter()
        """How many traces count toward `EXAMPLES_MAX`, by span name, since `_examples_since`."""
        self._examples_since = now

    def refill(self, now: float) -> None:
        earned = (now - self._refilled_at) * self._rate
        self._tokens = min(BURST, self._tokens + earned)
        self._refilled_at = now
        if now > self._examples_since + RECENT_FOR:
            self._examples = Counter()
            self._examples_since = now

    def take(
        self, span: RecordedSpan, kind: tuple[str, ...], now: float, *, is_sample: bool
    ) -> bool:
        """Take a token for the trace of `span`, or return False if too few are left."""
        is_example = not (span.trace.is_sampled or span.trace.is_notable)
        if is_example and self._examples[span.name] >= EXAMPLES_MAX and self.is_recent(kind, now):
            return False

        if is_sample:
            needed = 1.0 + BURST / 2
        elif self.is_recent(kind, now) or not self._rate:
            needed = 1.0
        elif span.is_failure:
            needed = 1.0 - OVERDRAFT
        else:  # Only failures may use up the overdraft.
            needed = 1.0 - OVERDRAFT / 3

        if self._tokens < needed:
            return False
        self._tokens -= 1.0
        if is_example:
            self._examples[span.name] += 1
        return True

    def is_recent(self, kind: tuple[str, ...], now: float) -> bool:
        return now - self._retained_at.get(kind, -inf) <= RECENT_FOR

    def mark_recent(self, kind: tuple[str, ...], now: float) -> None:
        """Keep traces of this kind from overdrawing the bucket for `RECENT_FOR` seconds."""
        if len(self._retained_at) >= limits.TRACES_WAITING:
            self._retained_at = {}  # Bound the memory, at the price of some more overdrafts.
        self._retained_at[kind] = now
