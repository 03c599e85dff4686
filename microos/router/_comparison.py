"""Decides whether an instance or a version fails clearly more often than its peers.

A comparison starts with a failure of its subject, and only counts the calls from then on. A window
of fixed length would do worse in three ways: at low traffic it never fills, earlier successes hide
a subject that has just broken, and when a common dependency fails, the peers' earlier successes
make the first subject to notice look like the culprit.

Source: Page, "Continuous inspection schemes" (Biometrika 1954), for restarting a test whenever the
evidence has faded; Fisher's exact test, which stays valid for a handful of calls.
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
    """The outcomes of some calls, in which each affinity key fails at most once.

    All calls with one key go to the same place. If its data is bad, their failures would otherwise
    be held against whichever instance or version the key happens to belong to.
    """

    successes: _Count = 0
    """The calls that returned a result, or that the application rejected."""
    plain_failures: _Count = 0
    """The failures that no key can explain."""
    failed_keys: Annotated[list[int], msgspec.Meta(max_length=KEYS_MAX)] = []
    """The hashes of the keys that have failed."""
    mismatches: _Count = 0
    """How many calls failed because their arguments or results didn't fit."""

    @property
    def failures(self) -> int:
        return self.plain_failures + len(self.failed_keys)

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

    def add_failure(self, key_hash: int | None, *, is_mismatch: bool = False) -> None:
        self.mismatches += is_mismatch
        if key_hash in self.failed_keys:
            return
        if key_hash is None or len(self.failed_keys) >= KEYS_MAX:
            self.plain_failures += 1
        else:
            self.failed_keys.append(key_hash)

    def add(self, other: "Tally") -> None:
        self.successes += other.successes
        self.plain_failures += other.plain_failures
        self.mismatches += other.mismatches
        for key_hash in other.failed_keys:
            self.add_failure(key_hash)


class Comparison:
    """The outcomes of a subject and of its peers, since a failure of the subject."""

    def __init__(self) -> None:
        self.own = Tally()
        self.peers = Tally()

    @property
    def _excess(self) -> float:
        return self.own.failure_rate - self.peers.failure_rate

    def is_worse(self, significance: float) -> bool:
        """Return whether the subject fails more often, with a p-value below `significance`."""
        if self.own.failures < FAILURES_MIN or self._excess < EXCESS_MIN:
            return False
        return p_value(self.own, self.peers) < significance

    @property
    def is_cleared(self) -> bool:
        """Whether the subject has had enough calls to drop the comparison."""
        calls = self.own.calls
        return calls >= CALLS_MAX or (calls >= CALLS_MIN and self._excess < EXCESS_MIN / 2)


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
