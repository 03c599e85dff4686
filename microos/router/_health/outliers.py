"""Outlier detection, which takes calls away from an instance that responds, but with errors.

Such an instance has the shortest queue, so the load balancer alone would favor it. A circuit
breaker can't help, because the requests or a common dependency may be at fault. Each caller
therefore compares the instance with its peers on the same endpoint (`comparison.py`):

                 one failure                   clearly worse
    in service ──────────────▶ on probation ──────────────────▶ ejected
        ▲  ▲                        │                              │
        │  └──────── no worse ──────┘                              │
        └────────────────────────── trial calls succeed ───────────┘

An instance on probation is considered for as large a share of the calls as it has completed. That
limits the damage before there is a verdict. It also gives the peers calls to be compared by, which
they might not get if the instance is in the caller's own process or zone.

An ejected instance gets one trial call at a time. Unlike an open circuit, ejection never fails a
call: if there is no other instance, the ejected one is used.

Source: Envoy, outlier detection; Beyer et al., "Site Reliability Engineering" (2016), ch. 20, for
how least-loaded balancing "sinkholes" traffic.

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Annotated

import msgspec

from microos._base.encoding.hashing import u64
from microos._base.timing.backoff import Backoff
from microos._base.types import RandomSource
from microos.router._health.comparison import KEYS_MAX, Comparison

SIGNIFICANCE = 1e-4
"""The p-value that ejects an instance. A mistake is cheap, because trial calls soon undo it."""

SHARE_MIN = 0.2
"""The smallest share of the calls for which an instance on probation is considered."""

TRIAL_BACKOFF = Backoff(1.0, 10.0, jitter=(0.5, 1.5))
"""The delay between the failed trial calls of an ejected instance."""

AVOIDED_FAILURES = 3
"""An instance is restored once it has completed so many trial calls in a row that this many would
have failed at its earlier rate.
"""

KEY_STREAK = 3
"""After this many failures in a row, a key tries other instances. As many successes there show that
its data isn't to blame.
"""

FORGET_AFTER = 300.0
"""Seconds after its last failure at which an instance is back in service, even without calls."""

LISTED_FOR = 60.0
"""Seconds after its last failure for which an ejected instance is shown to operators."""


class Ejection(msgspec.Struct, frozen=True, array_like=True):
    """An instance that a caller has ejected, as reported to the health evaluator."""

    endpoint: str
    node_id: str
    age: Annotated[float, msgspec.Meta(ge=0.0, le=1e9)]
    """Seconds since the ejection."""
    is_mismatch: bool
    """Whether the cause is arguments or results that don't fit."""


class InstanceEjected(msgspec.Struct, frozen=True):
    """A caller has stopped calling an instance that fails more often than its peers."""

    _logged_as = ("warning", "instance_ejected")

    endpoint: str
    instance: str
    version: str
    error: str


class _FailingKey(msgspec.Struct):
    """An affinity key's outcomes since it last succeeded on the instance."""

    failures: int = 0
    successes_elsewhere: int = 0

    @property
    def is_sound(self) -> bool:
        return self.successes_elsewhere >= KEY_STREAK


class Probation:
    """What a caller knows about an instance that has recently failed on one endpoint."""

    def __init__(self, now: float) -> None:
        self.since = now
        self.failed_at = now
        self.comparison = Comparison()
        self.keys: dict[str | None, _FailingKey] = {}
        """The keys whose last call failed, by hash."""
        self.has_diverted_peers = False
        """Whether the peers' successes include calls that home couldn't take."""

        self.ejected_at: float | None = None
        self.trial_at = 0.0
        """The earliest time for the next trial call."""
        self.failed_trials = 0
        self.passed_trials = 0
        """The trial calls that have succeeded since the last one that failed."""

    def is_key_stuck(self, key_hash: str | None) -> bool:
        return key_hash in self.keys and self.keys[key_hash].failures >= KEY_STREAK

    def count_key_failure(self, key_hash: str) -> None:
        if key_hash in self.keys or len(self.keys) < KEYS_MAX:
            self.keys.setdefault(key_hash, _FailingKey()).failures += 1

    def count_peer_success(self, key_hash: str | None) -> None:
        self.comparison.peers.successes += 1
        if key := self.keys.get(key_hash):
            key.successes_elsewhere += 1

    def count_peer_failure(self, key_hash: str | None) -> None:
        self.comparison.peers.add_failure(key_hash)
        key = self.keys.get(key_hash)
        if key is not None and not key.is_sound:
            key.successes_elsewhere = 0

    def share(self, key_hash: str | None, now: float) -> float:
        """Return the probability with which the instance is considered for a call."""
        if self.ejected_at is not None:
            if now < self.trial_at:
                return 0.0
            # At low traffic a trial is always due, which mustn't give back the full share.
            return 1.0 if self.passed_trials else SHARE_MIN
        if key_hash is not None:
            return SHARE_MIN if self.is_key_stuck(key_hash) else 1.0
        return max(SHARE_MIN, 1.0 - self.comparison.blamed().failure_rate)


class Outliers:
    """One caller's view of the instances that fail on one endpoint.

    Args:
        report: Tells other callers about an ejected instance, given its node ID. It is called
            again after each failed trial call.
    """

    def __init__(self, random: RandomSource, report: Callable[[str], None]) -> None:
        self._random = random
        self._report = report
        self.probations: dict[str, Probation] = {}
        """The instances on probation or ejected, by node ID. Usually empty. Read-only."""
        self.reported: Mapping[str, None] = {}
        """The nodes whose instances several other callers have ejected, and send trial calls to."""

    # Choosing an instance.

    def draw_avoided(self, key: str | None, now: float) -> set[str]:
        """Return the nodes that one call should avoid, which is partly a matter of chance."""
        key_hash = _hash(key)
        avoided = set(self.reported)
        for node_id, probation in list(self.probations.items()):
            if now >= probation.failed_at + FORGET_AFTER:
                self.forget(node_id)
            elif self._random.random() >= probation.share(key_hash, now):
                avoided.add(node_id)
        return avoided

    def is_ejected(self, node_id: str) -> bool:
        """Return whether this caller has ejected an instance."""
        probation = self.probations.get(node_id)
        return probation is not None and probation.ejected_at is not None

    def is_known_to_fail(self, node_id: str) -> bool:
        """Return whether this caller or several others have ejected an instance."""
        return node_id in self.reported or self.is_ejected(node_id)

    def is_key_stuck(self, node_id: str, key: str) -> bool:
        """Return whether a key keeps failing on an instance."""
        probation = self.probations.get(node_id)
        return probation is not None and probation.is_key_stuck(_hash(key))

    def _blamable_key(self, node_id: str, key: str | None) -> str | None:
        """Return the hash of a call's key, if its data may explain a failure on this instance."""
        key_hash = _hash(key)
        probation = self.probations.get(node_id)
        record = None if probation is None else probation.keys.get(key_hash)
        return None if record is not None and record.is_sound else key_hash

    # Call events.

    def sent(self, node_id: str, now: float) -> None:
        """Record that a call is being sent. If it is a trial call, the next one has to wait."""
        if self.is_ejected(node_id):
            self._postpone_trial(self.probations[node_id], now)

    def succeeded(
        self,
        node_id: str,
        key: str | None,
        sent_at: float,
        now: float,
        *,
        is_diverted: bool = False,
    ) -> None:
        """Record a result, or a rejection by the application.

        Args:
            is_diverted: Whether the call only went there because home couldn't take it.
        """
        key_hash = _hash(key)
        for other in self._others(node_id):
            # An earlier call may have got through just before a common dependency failed.
            if sent_at >= other.since:
                other.count_peer_success(key_hash)
                other.has_diverted_peers |= is_diverted

        probation = self.probations.get(node_id)
        if probation is None:
            return
        probation.keys.pop(key_hash, None)

        own = probation.comparison.own
        if probation.ejected_at is None:
            own.successes += 1
            # Once the calls are back home, the peers in other places get no more of them. Their
            # tally would stay spotless, so any later bad input would get this instance ejected.
            is_outdated = probation.has_diverted_peers and not is_diverted
            if is_outdated or probation.comparison.is_cleared():
                self.forget(node_id)
        elif sent_at >= probation.ejected_at:
            probation.passed_trials += 1
            probation.trial_at = now
            if probation.passed_trials * own.failure_rate >= AVOIDED_FAILURES:
                self.forget(node_id)

    def unavailable(self, node_id: str) -> None:
        """Record a call that got no response, which is for the instance's circuit to judge."""
        for other in self._others(node_id):
            other.count_peer_failure(None)

    def failed(
        self, node_id: str, key: str | None, sent_at: float, now: float, *, is_mismatch: bool
    ) -> None:
        """Record an exception in the handler, or arguments or a result that didn't fit."""
        blamable_key = self._blamable_key(node_id, key)
        for other in self._others(node_id):
            other.count_peer_failure(blamable_key)

        probation = self.probations.get(node_id)
        if probation is None:
            probation = self.probations[node_id] = Probation(now)
        probation.failed_at = now
        if blamable_key is not None:
            probation.count_key_failure(blamable_key)

        if probation.ejected_at is None:
            probation.comparison.own.add_failure(blamable_key, is_mismatch=is_mismatch)
            # Only a failure leads to a verdict. Otherwise, the peers' successes after a brief
            # outage would condemn an instance that has recovered along with them.
            if probation.comparison.is_worse(SIGNIFICANCE):
                probation.ejected_at = now
                self._keep_ejected(node_id, probation, now)
            elif probation.comparison.is_cleared():
                self.forget(node_id)
        elif sent_at >= probation.ejected_at:
            probation.failed_trials += 1
            probation.passed_trials = 0
            self._keep_ejected(node_id, probation, now)

    def _others(self, node_id: str) -> list[Probation]:
        return [each for other_id, each in self.probations.items() if other_id != node_id]

    def _keep_ejected(self, node_id: str, probation: Probation, now: float) -> None:
        self._postpone_trial(probation, now)
        if not probation.comparison.own.is_mostly_mismatches:
            self._report(node_id)

    def _postpone_trial(self, probation: Probation, now: float) -> None:
        delay = TRIAL_BACKOFF.jittered_delay(probation.failed_trials, self._random)
        probation.trial_at = now + delay

    def forget(self, node_id: str) -> None:
        """Put an instance back in service."""
        self.probations.pop(node_id, None)

    def ejections(self, endpoint: str, now: float) -> Iterator[Ejection]:
        """Yield the ejected instances that have recently been seen to fail."""
        for node_id, probation in self.probations.items():
            if probation.ejected_at is not None and now < probation.failed_at + LISTED_FOR:
                age = max(0.0, now - probation.ejected_at)
                yield Ejection(
                    endpoint, node_id, age, probation.comparison.own.is_mostly_mismatches
                )


def _hash(key: str | None) -> str | None:
    return None if key is None else hex(u64(key.encode(errors="surrogatepass")))
