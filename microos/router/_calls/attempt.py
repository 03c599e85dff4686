"""Records what one request shows about the instance that it was sent to.

An attempt reports its outcome directly to the load balancer and the circuit breaker. If the breaker
were implemented as ordinary middleware, it wouldn't see timeouts imposed by outer middleware
(moleculer#1202).

Whether an instance responds is a matter for the balancer and the circuit breaker. Whether it
works is only known once the result has been decoded. `RoutedAttempt.record_outcome` then gives
that one outcome to the metrics, to outlier detection and to canary analysis.

Threads: any. An attempt belongs to one call, whose result may be decoded in another thread. What it
reports to is guarded by `shared_state.lock`.
"""

from typing import Literal

import msgspec

from microos._base.concurrency import shared_state
from microos._base.failures.exceptions import TIMED_OUT_IN_QUEUE, is_overload, origin_of
from microos._base.telemetry.durations import FAILED, is_mismatch, outcome_of
from microos._base.types import NodeId
from microos.discovery._instance import Instance
from microos.errors import (
    CircuitOpenError,
    MicroosError,
    NoMemberError,
    NoQuorumError,
    OverloadedError,
    RemoteError,
    UnavailableError,
    UncertainError,
    root_cause,
)
from microos.router._balancing.overload import InstanceQueue
from microos.router._balancing.pick import Candidate, LoadBalancer
from microos.router._health.breaker import CircuitPermit
from microos.router._health.outliers import InstanceEjected
from microos.router._retries.retry import has_declined, lacks_endpoint, refuses_repeats
from microos.router._selection import InstanceSelector
from microos.router._services.endpoint import RoutedEndpoint, affinity_of
from microos.router._services.places import HOME
from microos.router._splits.split import TrafficSplit
from microos.rpc.failure import load_of
from microos.rpc.messages import LoadReport

SAMPLE_INTERVAL = 0.001
"""Seconds between updates of the load estimates, while responses keep arriving faster than that."""

Evidence = Literal["works", "fails", "mismatch", "unavailable", "lost"]

UPSTREAM_ERRORS = (NoQuorumError, NoMemberError, CircuitOpenError)
"""Handler errors caused by other nodes, such as a key's replicas or a downstream service."""


def begin_attempt(
    endpoint: RoutedEndpoint,
    candidate: Candidate,
    now: float,
    key: str | None = None,
    selector: InstanceSelector | None = None,
    *,
    is_retry: bool = False,
) -> RoutedAttempt:
    """Record that a request is being sent to the instance that the endpoint has chosen for it."""
    service = endpoint.service
    node_id = candidate.node_id
    instance = service.instances[node_id]
    permit = None if endpoint.circuits is None else endpoint.circuits.begin(node_id, now)
    # `place` is empty in our own region, and otherwise names another region or cluster.
    if candidate.place:
        candidate.distance = service.distance(candidate.place)
        is_named = selector is not None and selector.cluster == instance.cluster
        if instance.cluster and not service.import_rule.is_only_imported and not is_named:
            service.failed_over_at[instance.cluster] = now
    number = service.balancer.sent(candidate, endpoint.averages, now)
    backlog = endpoint.averages.backlogs[node_id]
    if endpoint.outliers.probations:
        endpoint.outliers.sent(node_id, now)  # This may be an ejected instance's trial call.
    return RoutedAttempt(
        node_id,
        instance,
        now,
        backlog,
        endpoint,
        candidate,
        permit,
        number,
        key,
        selector,
        is_retry,
    )


class RoutedAttempt(msgspec.Struct, eq=False):
    """A single request to one instance, as returned by `begin_attempt`.

    Only the first outcome is recorded; later ones are ignored.
    """

    node_id: NodeId
    instance: Instance
    since: float
    """The time at which the request was sent."""
    _backlog: InstanceQueue
    _endpoint: RoutedEndpoint
    _candidate: Candidate
    _permit: CircuitPermit | None
    _number: int
    """The balancer's number for the request."""
    _key: str | None
    _selector: InstanceSelector | None
    _is_retry: bool
    """Whether the call has had an earlier attempt, as a hedge has too."""
    _is_settled: bool = False
    """Whether an outcome has been recorded."""
    _is_closed: bool = False
    """Whether the request has stopped counting as in flight."""

    @property
    def _balancer(self) -> LoadBalancer:
        return self._endpoint.service.balancer

    @property
    def is_orphaned(self) -> bool:
        """Whether the instance has left the service catalog since the request was sent."""
        return self.node_id not in self._endpoint.service.instances

    @property
    def distance(self) -> float:
        """The round-trip time to the instance's place."""
        return self._candidate.distance

    def is_queued(self, now: float) -> bool:
        """Return whether the instance's overload explains why there has been no response."""
        return self._backlog.explains_wait(self.since, now)

    def record_response(self, load: LoadReport | None, now: float) -> None:
        """Record a response and close the attempt. Once it is decoded, call `record_outcome`."""
        if self._is_settled:
            # The attempt already has an outcome, for example because a hedge has overtaken it.
            self.close()
            return
        self._is_settled = True
        service = self._endpoint.service
        averages = self._endpoint.averages
        candidate = self._candidate

        # Responses that arrive together say much the same about the instance's load, so we only
        # update estimates that are older than `SAMPLE_INTERVAL`. The last call in flight always
        # counts, because no other would correct them.
        is_load_stale = now - candidate.reported_at >= SAMPLE_INTERVAL
        is_latency_stale = now - averages.sampled_at >= SAMPLE_INTERVAL
        if is_load_stale or is_latency_stale or len(candidate.calls) <= 1:
            averages.add_latency(now - self.since, now)
            service.balancer.record_response(candidate, averages, load, now)
            self._record_completion(load, now)
            if candidate.place and load is not None:
                # The "service time" of an HTTP request already includes the network.
                handler_time = 0.0 if self._endpoint.function == "*" else load.service_us * 1e-6
                round_trip = max(0.0, now - self.since - handler_time)
                candidate.round_trip = min(candidate.round_trip, round_trip)

        if self._permit is not None:
            self._permit.succeeded(now)
        # This is `close`, except that the caller already holds the lock and the permit is spent.
        service.balancer.ended(candidate, self._number)
        self._is_closed = True

    def _record_completion(self, load: LoadReport | None, now: float) -> None:
        reported = 0 if load is None else load.in_flight
        self._backlog.completed(self.since, now, max(reported, len(self._candidate.calls) - 1))

    def record_overload(self, error: BaseException, now: float, *, was_shed: bool) -> None:
        """Record a call that was shed or timed out in a queue, which isn't the instance's fault."""
        self._is_settled = True
        self._backlog.overflowed(now, was_shed=was_shed)
        self._endpoint.overloaded[self.node_id] = self._backlog
        if self.instance.cluster:
            # Avoid every way into that cluster. They all lead to the same queue, and would waste
            # the call's only retry.
            for each in self._endpoint.service.places.get(self._candidate.place, ()):
                self._endpoint.overloaded[each.node_id] = self._backlog
        self.record_duration(error, now)

    def excuse(self, now: float, error: BaseException | None = None) -> None:
        """Record that the caller is at fault, so that no later outcome counts for anything."""
        if not self._is_settled:
            self._is_settled = True
            self.record_duration(error or BaseException(), now)  # By default, as cancelled.

    def missed_short_deadline(self, now: float) -> None:
        """Record a timeout that was too short to count against the circuit.

        It still counts for outlier detection if calls usually finish in that time, and this one
        wasn't waiting in a queue.
        """
        endpoint = self._endpoint
        is_usually_enough = now - self.since >= endpoint.fair_timeout(is_imposed=False)
        if not (endpoint.averages.latency and is_usually_enough) or self.is_queued(now):
            self.excuse(now)
        elif not self._is_settled:
            # Compare the instance with its peers, as if its handler had raised. If all deadlines
            # are this short, an instance that hangs would otherwise keep its calls forever.
            self._is_settled = True
            self.record_outcome(RemoteError("it did not respond in time"), now)

    def record_untimed_response(self, error: MicroosError | None, now: float) -> None:
        """Record a response whose latency was up to the caller."""
        self._record_circuit_success(now)
        self.record_evidence(error, now)

    def failed(self, error: MicroosError, now: float) -> None:
        """Record a failed attempt. Only errors returned by the callee include a load report."""
        if self._is_settled:
            return
        self._is_settled = True
        load = load_of(error)
        if load is not None:
            self._balancer.record_load(self._candidate, load, now)
        if is_overload(error):
            self.record_overload(error, now, was_shed=True)
            return
        # A handler that starts late fails as soon as one of its own operations runs out of time.
        if _is_timeout(error) and self.is_queued(now):
            error.facts[TIMED_OUT_IN_QUEUE] = True
            self.record_overload(error, now, was_shed=False)
            return
        # Only the instance itself can have attached a load report.
        self._judge_instance(error, now, has_responded=load is not None)
        if not has_declined(error):  # Instances decline calls during every rolling deployment.
            self.record_outcome(error, now)

    def _judge_instance(self, error: MicroosError, now: float, *, has_responded: bool) -> None:
        """Tell the balancer and the circuit breaker what an error says about the instance.

        The order of the cases matters, because most are special cases of `UnavailableError`.

        Args:
            has_responded: Whether the error came from the instance itself.
        """
        if lacks_endpoint(error):
            self._endpoint.mark_unimplemented(self.instance)
        elif refuses_repeats(error):
            self._record_circuit_success(now)  # Only our catalog is out of date.
        elif isinstance(error, UnavailableError) and error.reason == "draining":
            self._balancer.mark_draining(self._candidate, now)
        elif isinstance(error, OverloadedError):
            pass  # A rate limit or a quota applies whether or not the handlers work.
        elif self.instance.cluster and _was_lost_in_flight(error):
            # Calls to another cluster share a socket, so one reset loses enough of them to open
            # the circuit. If the cluster is really gone, the next calls are unavailable, and count.
            pass
        elif _is_unavailable(error):
            self._record_failure(now, str(error))
        elif has_responded:
            # The request, the handler or one of its dependencies is at fault. Only a comparison
            # with the other instances can tell which, so the circuit stays closed.
            self._record_circuit_success(now)
            if outcome_of(error) != FAILED:
                self._record_completion(load_of(error), now)
        else:
            pass  # The error has no load report, and says nothing about the instance's health.

    def _record_circuit_success(self, now: float) -> None:
        if self._permit is not None:
            self._permit.succeeded(now)

    def record_outcome(self, error: MicroosError | None, now: float) -> None:
        """Record the attempt's outcome, where `error` is None for a result that was decoded."""
        self.record_duration(error, now)
        self.record_evidence(error, now)

    def record_evidence(self, error: MicroosError | None, now: float) -> None:
        """Count an outcome for or against the instance, its version, and its region or cluster.

        These go to outlier detection, canary analysis and `broken`, which holds the failure streak
        of each region or cluster (its `place`). Each needs an alternative to compare with.
        """
        endpoint = self._endpoint
        place = self._candidate.place
        is_compared = endpoint.outliers.probations or endpoint.service.splits
        broken = endpoint.broken if self._selector is None else endpoint.broken_for(self._selector)
        if error is None and not is_compared and place not in broken.streaks:
            return  # A success only matters during a probation, a split or a failure streak.
        evidence = _evidence_of(error, endpoint.name)
        if evidence is None:
            return
        with shared_state.lock:
            for split in endpoint.service.splits:
                self._count_for_version(split, evidence)
            if self._has_peers():
                self._count_for_instance(evidence, error, now)
            if evidence == "works":
                broken.succeeded(place)
            elif evidence in ("fails", "mismatch") and len(endpoint.service.places) > 1:
                broken.failed(place, now)

    def _count_for_instance(
        self, evidence: Evidence, error: MicroosError | None, now: float
    ) -> None:
        """Pass an outcome on to outlier detection, and report if that ejects the instance."""
        endpoint = self._endpoint
        outliers = endpoint.outliers
        node_id = self.node_id
        affinity = affinity_of(self._key, self._selector)
        if evidence == "works":
            # A call that left our region was diverted, unless its key belongs there anyway.
            is_placed_by_key = self._key is not None and not self.instance.cluster
            is_diverted = self._candidate.place != HOME and not is_placed_by_key
            outliers.succeeded(node_id, affinity, self.since, now, is_diverted=is_diverted)
        elif evidence in ("unavailable", "lost"):
            outliers.unavailable(node_id)  # This doesn't eject it, which is left to its circuit.
        else:
            was_ejected = outliers.is_ejected(node_id)
            outliers.failed(node_id, affinity, self.since, now, is_mismatch=evidence == "mismatch")
            if outliers.is_ejected(node_id) and not was_ejected:
                instance = self.instance
                event = InstanceEjected(endpoint.name, instance.name, instance.version, str(error))
                endpoint.observe(event)

    def _has_peers(self) -> bool:
        """Return whether outlier detection applies, because the call could have gone elsewhere."""
        endpoint = self._endpoint
        if endpoint.circuits is None or self.is_orphaned:
            return False
        selector = self._selector
        if selector is not None and selector.cluster:
            return False  # Such calls may have better input, which would make home look worse.
        is_pinned = selector is not None and selector.fallback is None
        return not is_pinned or len(endpoint.selected(selector)) > 1

    def _count_for_version(self, split: TrafficSplit, evidence: Evidence) -> None:
        """Count an outcome for canary analysis, if the split chose the version at random."""
        endpoint = self._endpoint
        selector = self._selector
        if selector is None or selector.split != split.name:
            return  # Calls that chose a version, or that belong to a tenant, may simply be worse.
        if selector.is_by_key or self._is_retry or not selector.includes(self.instance):
            # Chance didn't send this attempt here. If it counted, input that fails everywhere could
            # be aimed at the canary, by choosing its key or by failing on the other version first.
            return
        rule = split.rule(self.instance)
        instances = endpoint.service.instances
        in_own_cluster = endpoint.service.by_cluster(endpoint.candidates).get("", ())
        if all(split.rule(instances[each.node_id]) == rule for each in in_own_cluster):
            return  # No other version serves this endpoint, so there is nothing to compare.

        tally = split.tally(endpoint.function, rule)
        if evidence == "lost":
            tally.has_lost_calls = True
        elif evidence != "works":
            tally.add_failure(None, is_mismatch=evidence == "mismatch")  # No key is to blame.
        else:
            tally.successes += 1

    def record_duration(self, error: BaseException | None, now: float) -> None:
        """Add the attempt to the instance's metrics, without affecting routing."""
        service = self._endpoint.service
        if service.attempt_durations is not None:
            service.attempt_durations.add(
                (service.name, self.instance.name), error, now - self.since
            )

    def timed_out(self, now: float, *, is_overtaken: bool = False) -> None:
        """Record that no response arrived in time.

        Args:
            is_overtaken: Whether a hedge has responded instead. The metrics then show the attempt
                as cancelled rather than failed.
        """
        if not self._is_settled:
            self._is_settled = True
            # The metrics count anything that isn't an `Exception` as a cancellation.
            outcome = BaseException() if is_overtaken else UncertainError()
            if self.is_queued(now):
                self.record_overload(outcome, now, was_shed=False)
                return
            self.record_duration(outcome, now)
            self.record_evidence(UncertainError(), now)
            self._record_failure(now, f"node {self.instance.name!r} did not respond in time")

    def close(self) -> None:
        """Release the attempt's in-flight count and circuit permit. This method is idempotent."""
        if self._is_closed:
            return
        with shared_state.lock:
            self._balancer.ended(self._candidate, self._number)
            self._is_closed = True
            if self._permit is not None:
                self._permit.dropped()

    def _record_failure(self, now: float, failure: str) -> None:
        self._endpoint.last_failure = failure
        self._balancer.failed(self._candidate, now)
        if self._permit is not None:
            self._permit.failed(now)


def _evidence_of(error: MicroosError | None, endpoint: str) -> Evidence | None:
    """Return what an attempt's outcome shows about its instance, if anything."""
    if error is None:
        return "works"
    if isinstance(error, OverloadedError):
        return None  # No handler ran.
    if is_mismatch(error, endpoint):
        return "mismatch"
    if outcome_of(error) != FAILED:
        return "works"  # For example, the handler has rejected the request.
    if not _is_unavailable(error):
        return "fails"
    # Canary analysis counts lost calls as one failure, because a killed worker loses many at once.
    return "lost" if error.reason == "connection_lost" else "unavailable"


def _was_lost_in_flight(error: MicroosError) -> bool:
    return isinstance(error, UncertainError) and error.reason == "connection_lost"


def _is_timeout(error: MicroosError) -> bool:
    cause = root_cause(error)
    # `deadline` is also the default reason of the errors that an application raises.
    return cause.reason == "deadline" and origin_of(cause) == "microos"


def _is_unavailable(error: MicroosError) -> bool:
    """Return whether an error shows that the instance didn't take the call or didn't respond."""
    # A built-in service passes on the errors of its dependencies, along with its load.
    if isinstance(error, UPSTREAM_ERRORS) and load_of(error) is not None:
        return False
    if error.reason == "misplaced":
        return False  # One table or bucket is lost, and the same endpoint still serves the others.
    return isinstance(error, UnavailableError | UncertainError)
