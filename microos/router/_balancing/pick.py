"""Load balancing: pick an instance by least load, round-robin, at random or by key.

Every response carries a `LoadReport`. The caller computes a score for each instance from these
reports, the number of calls that it has in flight, and the number of callers. It then picks the
instance with the lowest score, without sending any messages.

    score = S · (1 + max(0, Q − cap + 1) / cap)² · penalty · (1 + 0.05·U(0, 1))

    Q   queue:     the reported length with weight exp(−age / 1 s), the mean of all instances
                   with the remaining weight, plus this caller's calls in flight × half the number
                   of callers, because the others are sending concurrently
    S   slowness:  service time / the endpoint's mean service time; decays to 1 within seconds

Slowness is a ratio so that calls of different cost are comparable. The ratio decays over time
because a slow instance would otherwise be starved of calls and its recovery would go unnoticed.
Pauses between calls don't count, or a quiet caller would have forgotten it by its next call.
Squaring the queue term keeps callers from herding onto the fastest instance.

An instance becomes *suspect* when a call fails or takes much longer than the instance's queue
length predicts. The suspicion period doubles with each consecutive failure. Suspect instances are
picked only when no other candidate is left, and instances whose nodes are suspected by gossip are
the last resort.

A call to the caller's own process needs no network, so that instance is picked without scoring
unless it is suspect, slow or busier: running at least one call more than 1.25 × the calls of some
other instance. The margin absorbs the noise in load reports. Reports fade, so a busy local instance
keeps sending a few calls elsewhere, and their responses reveal whether the others are busy too.

Between two instances of similar speed, or before any service time is known, we pick the one with
the fewest calls in flight. With more than 32 candidates, we score a shortlist: the 16 candidates
with the most recent load reports, plus 2 chosen at random. With more than 256 instances, each
caller uses its own subset of 64.

Source: Suresh et al., "C3" (NSDI 2015), for the queue exponent; Wydrowski et al., "Load is not what
you should balance: Introducing Prequal" (NSDI 2024), for load reports; Ousterhout et al., "Sparrow"
(SOSP 2013) and Mitzenmacher, "The power of two choices" (2001), for the drawbacks of ranking by
stale load information.

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import islice

from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.hashing import u64
from microos._base.timing.backoff import Backoff
from microos._base.types import NodeId, RandomSource
from microos.router._balancing.overload import InstanceQueue
from microos.rpc.messages import DRAINING, LoadReport

CANDIDATES_MAX = 32
SHORTLIST_RECENT = 16
SHORTLIST_RANDOM = 2
"""The shortlist that is scored when there are more than `CANDIDATES_MAX` candidates consists of
`SHORTLIST_RECENT` instances with recent load reports and `SHORTLIST_RANDOM` random instances.
"""

SUBSET_THRESHOLD = 256
SUBSET_SIZE = 64
"""If there are more than `SUBSET_THRESHOLD` instances, each caller uses a subset of this size."""

QUEUE_AGE = 1.0
"""The time constant, in seconds, for the exponential decay of a reported queue length."""

SLOWNESS_AGE = 2.0
"""The time constant, in seconds, with which an instance's relative service time decays to 1."""

PAUSE_MAX = 0.25
"""Slowness decays for at most this many seconds between one call and the next."""

SMOOTHING = 0.5
SMOOTHING_MEAN = 0.02
"""The weight of a new sample in the per-instance and the service-wide moving averages."""

NOISE = 0.05
"""Jitter added to scores, so that callers with the same data don't all pick the same instance."""

LATE_MIN = 0.1
LATE_FACTOR = 10.0
"""An instance becomes suspect if a call takes longer than 0.1 s + 10 × the expected latency."""

SUSPICION_BACKOFF = Backoff(1.0, 10.0, jitter=(0.5, 1.5))
"""The backoff that determines how long an instance remains suspect after a failure.

A suspect gets no calls that could clear it, so the maximum is also how long it idles once it has
recovered.
"""

SUSPECTED_BY_US = 1
SUSPECTED_BY_GOSSIP = 2
"""The suspicions that apply to an instance add up to its *tier*. The lowest tier is preferred."""

DRAIN_WAIT = 10.0
"""Seconds for which a draining instance is avoided. Most shutdowns complete within this time."""

IN_FLIGHT_RATIO = 1.25
IN_FLIGHT_MIN = 16
"""Keyed calls spill over to another instance once the number of in-flight calls to the preferred
instance exceeds both this minimum and 1.25 × the mean across all instances.
"""

SLOW_THRESHOLD = 1.5
"""An instance counts as slow if its service time is at least this multiple of the mean."""

NOTICEABLE_DELAY = 0.01
"""The local instance, or one of two, only counts as slow if it costs this many seconds per call.

For a handler that takes microseconds, a single thread switch is enough to look slow.
"""

CAP_MAX = 1 << 16
QUEUE_MAX = 1 << 20
SERVICE_MAX = 3600.0
"""Upper bounds for the fields of a load report, which comes from a peer and may be invalid."""


class EndpointLatency:
    """Moving averages of one endpoint's latency across all instances, and its queue on each."""

    __slots__ = ("backlogs", "latency", "sampled_at", "service_time")

    def __init__(self) -> None:
        self.service_time = 0.0
        """Handler time in seconds as reported by callees, or 0 before the first response."""
        self.latency = 0.0
        """Round-trip time in seconds as measured by this node, or 0 before the first response."""
        self.sampled_at = -math.inf
        """The time at which `latency` was last updated."""
        self.backlogs: defaultdict[str, InstanceQueue] = defaultdict(InstanceQueue)
        """Keyed by node ID."""

    def add_latency(self, latency: float, now: float) -> None:
        """Add the round-trip time of a successful call, in seconds."""
        mean = self.latency or latency
        self.latency = mean + SMOOTHING_MEAN * (latency - mean)
        self.sampled_at = now


class Candidate:
    """This caller's load-balancing state for one instance."""

    __slots__ = (
        "calls",
        "cap",
        "distance",
        "failing_since",
        "is_gossip_suspect",
        "last_queue",
        "node_id",
        "oldest_at",
        "place",
        "queue",
        "reported_at",
        "round_trip",
        "service_time",
        "slowness",
        "slowness_at",
        "suspect_until",
        "suspicions",
    )

    def __init__(self, node: str) -> None:
        self.node_id = NodeId(node)
        self.is_gossip_suspect = False
        """Whether the instance's node is suspected by gossip, or several other nodes report the
        instance as failing. Such instances are picked last.
        """

        # Where the instance is (`router/_services/places.py`).
        self.place = ""
        self.distance = 0.0
        """The round-trip time to its place when it was last called, or 0 if that is home."""
        self.round_trip = math.inf
        """The shortest time that a call to it has spent outside the handler. Unused at home."""

        # What the instance has reported about its load.
        self.queue = 0.0
        """A moving average of the number of running and queued calls the instance reports."""
        self.last_queue = 0
        """The same number as of the last report alone."""
        self.cap = 1
        """The number of calls the instance can run in parallel, as last reported."""
        self.reported_at = -math.inf
        """The time at which the instance's last load report arrived.

        Like `slowness_at`, it starts out infinitely long ago, so that the initial values carry no
        weight.
        """
        self.service_time = 0.0
        """Seconds that the instance's last successful call took."""
        self.slowness = 1.0
        """The instance's service time relative to the mean, as of `slowness_at`. Always > 0."""
        self.slowness_at = -math.inf
        """The balancer's `_active_time` at which `slowness` was last updated."""

        # What this caller has observed for itself.
        self.calls: dict[int, tuple[float, EndpointLatency]] = {}
        """The send time and the endpoint's latency averages for each call in flight, oldest
        first.
        """
        self.oldest_at = math.inf
        """No call in flight was sent before this time. It is infinite if we know there are none.

        This is only a lower bound, because it isn't updated when a call ends. `_suspect_if_late`
        corrects it before it judges the instance.
        """
        self.suspect_until = -math.inf
        """The time until which the instance is considered suspect."""
        self.suspicions = 0
        """The number of times the instance has become suspect since it last succeeded."""
        self.failing_since = math.inf
        """The time of the first of those suspicions."""

    @property
    def in_flight(self) -> int:
        """The number of this caller's calls that the instance hasn't responded to."""
        return len(self.calls)

    def known_load(self, now: float) -> float:
        """Return how many calls the instance is known to be running, for any caller.

        An old report fades to zero, so an instance that we haven't heard from counts as idle.
        """
        reported = self.last_queue * math.exp((self.reported_at - now) / QUEUE_AGE)
        return max(reported, len(self.calls))

    def check(self) -> None:
        """Assert all invariants."""
        assert all(self.oldest_at <= since for since, _ in self.calls.values())
        assert 0.0 <= self.queue <= QUEUE_MAX
        assert 1 <= self.cap <= CAP_MAX
        assert 0.0 < self.slowness < math.inf
        assert self.suspicions >= 0


def owner_of(key: str, candidates: Sequence[Candidate]) -> Candidate:
    """Return the candidate that a key hashes to, whatever its load."""
    return max(candidates, key=lambda each: u64(f"{key}{each.node_id}".encode()))


class LoadBalancer:
    """Tracks the load on one service's instances and picks among them.

    Args:
        caller: This node's ID, which determines its subset of the instances.
        random: The source of randomness for tie-breaking, jitter and exploration.
    """

    def __init__(self, caller: str, random: RandomSource) -> None:
        self._caller = caller
        self._random = random
        self._by_node: dict[str, Candidate] = {}
        """Candidates keyed by node ID. For the shortlist, the newest load report comes last."""
        self._uses_shortlist = False
        self.candidates: tuple[Candidate, ...] = ()
        """The candidates, in the order in which they were last passed to `sync`."""
        self.local: Candidate | None = None
        """The instance in the caller's own process, if there is one."""
        self.callers = 1
        """The estimated number of nodes that call this service, at least 1."""
        self.on_failing: Callable[[Candidate], None] = do_nothing
        """Called when an instance fails two or more times in a row, unless its peers do too."""
        self._responded_at = -math.inf
        self._pause_at = math.inf
        """The time at which `_active_time` stops, unless another call is sent."""
        self._paused_for = 0.0
        self._queue_mean = 0.0
        self._has_service_times = False
        self._number = 0
        self._last_node = ""

    # Instances.

    def sync(self, instances: Sequence[tuple[str, bool]]) -> list[str]:
        """Replace the set of instances, and return the IDs of the nodes that were removed.

        Args:
            instances: A `(node_id, is_gossip_suspect)` pair for each instance. IDs must be unique.
        """
        if len(instances) > SUBSET_THRESHOLD:
            instances = sorted(instances, key=self._subset_rank)[:SUBSET_SIZE]
        for node, is_gossip_suspect in instances:
            candidate = self._by_node.get(node)
            if candidate is None:
                candidate = self._by_node[node] = Candidate(node)
            candidate.is_gossip_suspect = is_gossip_suspect
        self.candidates = tuple([self._by_node[node] for node, _ in instances])
        current = {node: None for node, _ in instances}
        removed = [node for node in self._by_node if node not in current]
        # Clear the failure history of removed instances, so that they aren't reported as failing
        # when they rejoin.
        self.reset_failures(removed)
        for node in removed:
            del self._by_node[node]
        self.local = self._by_node.get(self._caller)
        self._uses_shortlist = len(self.candidates) > CANDIDATES_MAX
        return removed

    def reset_failures(self, nodes: Sequence[str]) -> None:
        """Clear the failure history of the given instances."""
        for node in nodes:
            candidate = self._by_node.get(node)
            if candidate is not None:
                candidate.suspicions = 0
                candidate.suspect_until = -math.inf

    def _subset_rank(self, instance: tuple[str, bool]) -> int:
        node, _ = instance
        if node == self._caller:
            return -1  # The subset always includes the local instance.
        return u64(f"{self._caller}{node}".encode())

    # Slowness.

    def _active_time(self, now: float) -> float:
        """Return the time on a clock that stands still while this caller sends no calls."""
        return min(now, self._pause_at) - self._paused_for

    def slowness(self, candidate: Candidate, now: float, baseline: float = 1.0) -> float:
        """Return an instance's slowness as a multiple of `baseline`, decayed toward 1."""
        age = self._active_time(now) - candidate.slowness_at
        return 1.0 + (candidate.slowness / baseline - 1.0) * math.exp(-age / SLOWNESS_AGE)

    def _is_noticeably_slow(self, candidate: Candidate, baseline: float, now: float) -> bool:
        """Return whether an instance is slower than `baseline`, both as a ratio and in seconds."""
        delay = candidate.service_time * (1.0 - baseline / candidate.slowness)
        if delay < NOTICEABLE_DELAY:
            return False
        return self.slowness(candidate, now, baseline) >= SLOW_THRESHOLD

    def _differ_in_speed(self, first: Candidate, second: Candidate, now: float) -> bool:
        # Compare them with each other rather than with the mean, which the slower one may dominate.
        if first.slowness > second.slowness:
            return self._is_noticeably_slow(first, second.slowness, now)
        return self._is_noticeably_slow(second, first.slowness, now)

    # Call events.

    def sent(self, candidate: Candidate, averages: EndpointLatency, now: float) -> int:
        """Record that a call was sent, and return a call number to pass to `ended`."""
        number = self._number = self._number + 1
        if now > self._pause_at:
            self._paused_for += now - self._pause_at
        self._pause_at = now + PAUSE_MAX
        if not candidate.calls:
            candidate.oldest_at = now
        candidate.calls[number] = (now, averages)
        return number

    def ended(self, candidate: Candidate, number: int) -> None:
        """Record that a call has ended, whatever its outcome."""
        candidate.calls.pop(number, None)

    def record_response(
        self, candidate: Candidate, averages: EndpointLatency, load: LoadReport | None, now: float
    ) -> None:
        """Record a successful response, clearing any suspicion and updating load estimates."""
        candidate.suspicions = 0
        candidate.suspect_until = -math.inf
        pause = now - self._responded_at
        self._responded_at = now
        if load is None:
            return
        self.record_load(candidate, load, now)
        service_time = load.service_us * 1e-6
        if service_time <= 0.0 or service_time > SERVICE_MAX:
            service_time = min(max(service_time, 1e-6), SERVICE_MAX)
        mean = averages.service_time or service_time  # The first sample starts the average.
        # The mean must forget as quickly as slowness does. Against a mean that is still too high,
        # whichever instance gets the calls looks fast, and so keeps them from a recovered one.
        weight = max(SMOOTHING_MEAN, min(pause, PAUSE_MAX) / SLOWNESS_AGE)
        mean += weight * (service_time - mean)
        averages.service_time = mean
        slowness = self.slowness(candidate, now)
        candidate.slowness = slowness + SMOOTHING * (service_time / mean - slowness)
        candidate.slowness_at = self._active_time(now)
        candidate.service_time = service_time
        self._has_service_times = True

    def record_load(self, candidate: Candidate, load: LoadReport, now: float) -> None:
        """Record the load report attached to a response, whether or not the call succeeded.

        Only `record_response` updates the service time, so that an instance whose handler fails
        immediately doesn't appear fast.
        """
        queue = load.in_flight
        if queue < 0 or queue > QUEUE_MAX:
            queue = min(max(queue, 0), QUEUE_MAX)
        candidate.last_queue = queue
        candidate.queue += SMOOTHING * (queue - candidate.queue)
        self._queue_mean += SMOOTHING_MEAN * (queue - self._queue_mean)
        if load.cap != candidate.cap:
            candidate.cap = min(max(load.cap, 1), CAP_MAX)
        candidate.reported_at = now
        if load.flags & DRAINING:
            self.mark_draining(candidate, now)
        if self._uses_shortlist and self._by_node.get(candidate.node_id) is candidate:
            # Move the candidate to the end, where `_shortlist` looks for the newest reports.
            del self._by_node[candidate.node_id]
            self._by_node[candidate.node_id] = candidate

    def mark_draining(self, candidate: Candidate, now: float) -> None:
        """Avoid an instance that is rejecting new calls because it is shutting down."""
        candidate.suspect_until = max(candidate.suspect_until, now + DRAIN_WAIT)

    def failed(self, candidate: Candidate, now: float) -> None:
        """Mark an instance as suspect for a period that grows with each consecutive failure.

        If the instance is already suspect, the period is not extended.
        """
        has_failed_before = candidate.suspicions > 0
        if not has_failed_before:
            candidate.failing_since = now
        if now >= candidate.suspect_until:
            wait = SUSPICION_BACKOFF.jittered_delay(candidate.suspicions, self._random)
            candidate.suspect_until = now + wait
            candidate.suspicions += 1

        # If no instance responds, our requests or a common dependency are the likelier cause.
        has_peer_responded = self._responded_at >= candidate.failing_since
        if has_failed_before and (has_peer_responded or len(self.candidates) == 1):
            self.on_failing(candidate)

    def is_suspect(self, candidate: Candidate, now: float) -> bool:
        """Return whether an instance is suspect, first checking if its oldest call is overdue."""
        if now - candidate.oldest_at > LATE_MIN:
            self._suspect_if_late(candidate, now)
        return now < candidate.suspect_until

    def _suspect_if_late(self, candidate: Candidate, now: float) -> None:
        """Mark an instance as suspect if its oldest call is far slower than its load predicts."""
        if not candidate.calls:
            candidate.oldest_at = math.inf
            return
        since, averages = next(iter(candidate.calls.values()))
        candidate.oldest_at = since
        expected = (
            self.slowness(candidate, now)
            * averages.service_time
            * (1.0 + candidate.queue / candidate.cap)
        )
        is_late = now - since > LATE_MIN + candidate.distance + LATE_FACTOR * expected
        if is_late and not averages.backlogs[candidate.node_id].explains_wait(since, now):
            self.failed(candidate, now)

    def prefers_local(self, candidates: Sequence[Candidate], now: float) -> bool:
        """Return whether the local instance is responsive, and no busier than any of `candidates`.

        This doesn't use scores, which multiply our own calls by the number of callers. Other
        callers don't herd onto the instance that we prefer, because each prefers its own.
        """
        local = self.local
        if local is None or local.is_gossip_suspect or self.is_suspect(local, now):
            return False

        if local.service_time >= NOTICEABLE_DELAY:
            # As in `_differ_in_speed`, one of two instances is compared with the other.
            baseline = min(each.slowness for each in candidates) if len(candidates) == 2 else 1.0
            if self._is_noticeably_slow(local, baseline, now):
                return False

        # Another instance is much less busy if `our load >= IN_FLIGHT_RATIO * its load + 1`.
        # Solving that for its load gives the most that it may have.
        much_lower_load = (local.known_load(now) - 1.0) / IN_FLIGHT_RATIO
        if much_lower_load < 0.0:
            return True  # Not even an idle instance is much less busy.
        for other in candidates:
            is_avoided = other.is_gossip_suspect or now < other.suspect_until
            if not is_avoided and other.known_load(now) <= much_lower_load:
                return False
        return True

    # Balancing strategies. Each takes a non-empty sequence of candidates in the order of
    # `self.candidates`, the current time, and score multipliers keyed by node ID.

    def least_load(
        self, candidates: Sequence[Candidate], now: float, penalties: Mapping[str, float]
    ) -> Candidate:
        """Return the candidate with the lowest score among the least suspected ones.

        Cost:
            0.3 µs per scored candidate, of which there are at most 32.
        """
        if len(candidates) == 1 or not self._has_service_times:
            return self._fewest_in_flight(candidates, now, penalties)
        # With scores, a little noise in the service times would leave half of the service idle.
        if len(candidates) == 2 and not self._differ_in_speed(candidates[0], candidates[1], now):
            return self._fewest_in_flight(candidates, now, penalties)
        if len(candidates) > CANDIDATES_MAX:
            candidates = self._shortlist(candidates)

        # Each of our calls in flight stands for those that other callers have sent meanwhile.
        calls_weight = max(1.0, self.callers / 2)
        mean_queue = self._queue_mean
        random = self._random.random
        exp = math.exp
        active_time = self._active_time(now)

        best = candidates[0]
        best_score = math.inf
        best_tier = math.inf
        for each in candidates:
            # This is the formula in the module docstring. It repeats `score` instead of calling
            # it, because it runs for every candidate of every call.
            freshness = exp((each.reported_at - now) / QUEUE_AGE)
            queue = mean_queue + freshness * (each.queue - mean_queue)
            queue += len(each.calls) * calls_weight
            decay = exp((each.slowness_at - active_time) / SLOWNESS_AGE)
            slowness = 1.0 + (each.slowness - 1.0) * decay
            excess = queue - each.cap + 1.0  # The calls that would have to wait, counting this one.

            score = slowness
            if excess > 0.0:
                score *= (1.0 + excess / each.cap) ** 2
            if penalties:
                score *= penalties.get(each.node_id, 1.0)
            score *= 1.0 + NOISE * random()

            # An instance that hangs sends no reports, so only our overdue calls can expose it.
            if now - each.oldest_at > LATE_MIN:
                self._suspect_if_late(each, now)

            # Suspected instances go into a worse tier instead of having their scores penalized,
            # because a long queue on a healthy instance could outweigh any fixed penalty.
            tier = SUSPECTED_BY_GOSSIP if each.is_gossip_suspect else 0
            if now < each.suspect_until:
                tier += SUSPECTED_BY_US
            if tier < best_tier or (tier == best_tier and score < best_score):
                best = each
                best_score = score
                best_tier = tier
        return best

    def score(self, candidate: Candidate, now: float) -> float:
        """Return a candidate's `least_load` score, without noise or penalties."""
        freshness = math.exp((candidate.reported_at - now) / QUEUE_AGE)
        queue = self._queue_mean + freshness * (candidate.queue - self._queue_mean)
        queue += candidate.in_flight * max(1.0, self.callers / 2)
        excess = max(0.0, queue - candidate.cap + 1.0)
        return self.slowness(candidate, now) * (1.0 + excess / candidate.cap) ** 2

    def _fewest_in_flight(
        self, candidates: Sequence[Candidate], now: float, penalties: Mapping[str, float]
    ) -> Candidate:
        """Pick the candidate with the fewest calls in flight, preferring non-suspect ones."""
        best = candidates[0]
        best_rank = (True, True, math.inf, 1.0)  # Worse than any candidate's.
        for each in candidates:
            # Count the new call too, or a penalty would have no effect on an idle instance.
            in_flight = (len(each.calls) + 1) * penalties.get(each.node_id, 1.0)
            is_suspect = self.is_suspect(each, now)
            rank = (each.is_gossip_suspect, is_suspect, in_flight, self._random.random())
            if rank < best_rank:
                best = each
                best_rank = rank
        return best

    def _shortlist(self, candidates: Sequence[Candidate]) -> Sequence[Candidate]:
        """Return the candidates with the newest load reports, plus a few chosen at random.

        The result may contain duplicates.
        """
        recent = reversed(self._by_node.values())
        if candidates is not self.candidates:
            among = {candidate.node_id: None for candidate in candidates}
            recent = (each for each in recent if each.node_id in among)
        explored = (self._random.choice(candidates) for _ in range(SHORTLIST_RANDOM))
        return [*islice(recent, SHORTLIST_RECENT), *explored]

    def round_robin(
        self, candidates: Sequence[Candidate], now: float, penalties: Mapping[str, float]
    ) -> Candidate:
        """Return the next candidate in node ID order.

        Tracking the last node ID instead of an index keeps the rotation stable when some candidates
        are filtered out.
        """
        among = self._preferred(candidates, now)
        later = [each for each in among if each.node_id > self._last_node]
        best = min(later or among, key=lambda each: each.node_id)
        self._last_node = best.node_id
        return best

    def at_random(
        self, candidates: Sequence[Candidate], now: float, penalties: Mapping[str, float]
    ) -> Candidate:
        """Return a random candidate."""
        return self._random.choice(self._preferred(candidates, now))

    def by_key(self, candidates: Sequence[Candidate], now: float, key: str) -> Candidate:
        """Return the candidate that a key hashes to, so that equal keys reach the same instance.

        This is rendezvous hashing (the largest xxh64 of key and node ID wins), so when an instance
        joins or leaves, only that instance's keys are remapped. If the winning instance has far
        more calls in flight from this node than the other instances do, the call spills over to the
        next-ranked instance.

        Source: Mirrokni et al., "Consistent hashing with bounded loads" (SODA 2018).

        Cost:
            0.5 µs per candidate.
        """
        among = self._preferred(candidates, now)
        bound = max(
            IN_FLIGHT_MIN, IN_FLIGHT_RATIO * sum(each.in_flight for each in among) / len(among)
        )
        # The bound is at least the mean, so this is never empty.
        free = [each for each in among if each.in_flight <= bound]
        return owner_of(key, free)

    def _preferred(self, candidates: Sequence[Candidate], now: float) -> Sequence[Candidate]:
        """Return the candidates that aren't suspect.

        If every candidate is suspect, fall back to the candidates that gossip considers alive or,
        failing that, to all candidates.
        """
        alive = [each for each in candidates if not each.is_gossip_suspect]
        unsuspected = [each for each in alive if not self.is_suspect(each, now)]
        return unsuspected or alive or candidates

    def check(self) -> None:
        """Assert all invariants."""
        assert {each.node_id for each in self.candidates} == self._by_node.keys()
        assert self.callers >= 1
        assert 0.0 <= self._queue_mean <= QUEUE_MAX
        for candidate in self.candidates:
            assert self._by_node[candidate.node_id] is candidate
            candidate.check()
