"""Decides whether an instance or a version fails clearly more often than its peers.

A comparison starts with a failure of its subject, and only counts the calls from then on. A window
of fixed length would do worse in three ways: at low traffic it never fills, earlier successes hide
a subject that has just broken, and when a common dependency fails, the peers' earlier successes
make the first subject to notice look like the culprit.

All calls with one affinity key go to the same place. If the key's data is bad, its failures mustn't
be held against whichever instance it happens to belong to. The subject's worst key, and
any key that also fails on its peers, therefore count as one failure each.

Source: Page, "Continuous inspection schemes" (Biometrika 1954), for restarting a test whenever the
evidence has faded; Fisher's exact test, which stays valid for a handful of calls.

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

from math import exp, lgamma
from typing import Annotated

import msgspec

FAILURES_MIN = 4
"""The fewest failures that can show a subject to be worse."""

EXCESS_MIN = 0.05
"""By how much a subject's failure rate must exceed its peers'. Half of that clears it."""

CALLS_MIN = 20
CALLS_MAX = 2000
"""The number of calls after which a subject can be cleared, and after which it always is."""

KEYS_MAX = 64
"""The number of failed keys that are remembered. That many can't be put down to bad data."""

_Count = Annotated[int, msgspec.Meta(ge=0, le=10**9)]


class Tally(msgspec.Struct, array_like=True):
    """The outcomes of some calls."""

    successes: _Count = 0
    """The calls that returned a result, or that the application rejected."""
    failures: _Count = 0
    mismatches: _Count = 0
    """How many of the failures were arguments or results that didn't fit."""
    key_failures: Annotated[dict[str, _Count], msgspec.Meta(max_length=KEYS_MAX)] = {}
    """How many of the failures each affinity key may be to blame for, by hash."""
    has_lost_calls: bool = False
    """Whether calls were also lost with their connection. They aren't among the `failures`."""

    @property
    def calls(self) -> int:
        return self.successes + self.failures

    @property
    def failure_rate(self) -> float:
        return self.failures / max(1, self.calls)

    @property
    def is_mostly_mismatches(self) -> bool:
        """Whether callers with other code might not have had most of the failures."""
        return 2 * self.mismatches >= self.failures

    def add_failure(self, key_hash: str | None, *, is_mismatch: bool = False) -> None:
        self.failures += 1
        self.mismatches += is_mismatch
        if key_hash is None:
            return
        if key_hash in self.key_failures or len(self.key_failures) < KEYS_MAX:
            self.key_failures[key_hash] = self.key_failures.get(key_hash, 0) + 1

    def add(self, other: Tally) -> None:
        """Add more of a version's outcomes, which never have `key_failures`."""
        self.successes += other.successes
        self.failures += other.failures
        self.mismatches += other.mismatches
        self.has_lost_calls |= other.has_lost_calls


class Comparison:
    """The outcomes of a subject and of its peers, since a failure of the subject."""

    def __init__(self) -> None:
        self.own = Tally()
        self.peers = Tally()

    def blamed(self) -> Tally:
        """Return the subject's outcomes without the failures that bad keys would explain."""
        by_key = self.own.key_failures
        if not by_key:
            return self.own
        bad_keys = by_key.keys() & self.peers.key_failures.keys()
        bad_keys.add(max(by_key, key=by_key.__getitem__))
        excused = sum(by_key[key_hash] - 1 for key_hash in bad_keys)
        # A faulty caller's counts may not add up.
        return Tally(self.own.successes, max(0, self.own.failures - excused))

    def is_worse(self, significance: float) -> bool:
        """Return whether the subject fails more often, with a p-value below `significance`."""
        own = self.blamed()
        if own.failures < FAILURES_MIN or own.failure_rate < self.peers.failure_rate + EXCESS_MIN:
            return False
        return p_value(own, self.peers) < significance

    def is_cleared(self) -> bool:
        """Return whether the subject has had enough calls to drop the comparison."""
        own = self.blamed()
        is_on_par = own.failure_rate < self.peers.failure_rate + EXCESS_MIN / 2
        return own.calls >= (CALLS_MIN if is_on_par else CALLS_MAX)


def p_value(own: Tally, peers: Tally) -> float:
    """Return an upper bound for the chance that luck alone gives `own` this many of the failures.

    `own` must have the higher failure rate.
    """
    exactly_this_many = exp(
        _log_binomial(own.calls, own.failures)
        + _log_binomial(peers.calls, peers.failures)
        - _log_binomial(own.calls + peers.calls, own.failures + peers.failures)
    )
    # Each further failure multiplies the probability by at most this ratio, so a geometric series
    # bounds the tail in constant time.
    ratio = own.successes * peers.failures / ((own.failures + 1) * (peers.successes + 1))
    return exactly_this_many / (1.0 - ratio)


def _log_binomial(n: int, k: int) -> float:
    return lgamma(n + 1) - lgamma(k + 1) - lgamma(n - k + 1)
