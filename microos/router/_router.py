"""`node.router`, which routes calls and exposes routing policies and statistics.

There is no proxy or control plane. Each caller balances load using its own measurements and the
load reports that instances attach to their responses. All routing state is held locally, so routing
decisions don't depend on any other node.

Policies apply to endpoint patterns, and the most specific pattern wins:

    payments.charge  >  payments.*  >  *

Threads: node only.
"""

from collections.abc import Container

from microos._base.concurrency import shared_state
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.recorded_span import current_span
from microos._kernel.execution.handle import Handle
from microos.errors import MicroosError, RemoteError, UnavailableError
from microos.router._choice import SelectedInstance
from microos.router._policy import Policy
from microos.router._routing import Routing
from microos.router._selection import InstanceSelector
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.explain import RankedInstance, rank
from microos.router._services.statistics import RouterStatistics


class Router(Handle):
    """The node's client-side load balancer, available as `node.router`.

    Don't instantiate this class. The router picks an instance for every call, retries failed calls
    when it is safe to do so, and maintains the circuit breakers. Its policies and statistics are
    local to this node.

    Example:
        >>> from microos.router import Policy, Retry
        >>> stock = microos.Service("stock")
        >>> @stock.rpc(idempotent=True)
        ... async def count(item: str) -> int:
        ...     return 5
        >>> node.router.apply("stock.*", Policy(retry=Retry(attempts=2)))
        >>> await node.call(count, "book")
        5
    """

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._clock = routing.clock

    def apply(self, pattern: str, policy: Policy) -> None:
        """Set the routing policy for this node's calls to the matching endpoints.

        The most specific matching pattern wins. Calls already in flight keep their retry policy.

        Args:
            pattern: `"service.function"`, `"service.*"` or `"*"`. Any existing policy for the same
                pattern is replaced.
            policy: The `Policy` to apply.

        Raises:
            ValueError: If the pattern is invalid.
            TypeError: If `policy` is not a `Policy`.
            LimitError: If the maximum number of policies has been reached.
        """
        service, _, function = pattern.rpartition(".")
        is_complete = pattern == "*" or bool(service and function)
        if not is_complete or "*" in service:
            raise ValueError(
                f"{pattern!r} is not a valid endpoint pattern; use SERVICE.FUNCTION, SERVICE.* or *"
            )
        if "*" in function and function != "*":
            raise ValueError(
                f"invalid pattern {pattern!r}: partial wildcards are not supported; use "
                "SERVICE.FUNCTION or SERVICE.*"
            )
        if not isinstance(policy, Policy):
            raise TypeError(f"the policy for {pattern!r} must be a Policy, got {policy!r}")
        self._routing.set_policy(pattern, policy)

    def select(
        self, service: str, *, key: str | None = None, after: SelectedInstance | None = None
    ) -> SelectedInstance:
        """Choose an instance for a request that you send yourself, for example over HTTP.

        Use the result as a context manager around the request. The block counts as a call to
        `SERVICE.*` in traces, statistics, load balancing and circuit breaking. That pattern's
        policy applies, and so do traffic splits, including those that match the metadata of an
        earlier call in the chain. Send `microos.trace.headers()` inside the block to continue it.

        Args:
            service: The service name.
            key: An optional affinity key. Requests with the same key are routed to the same
                instance for as long as that instance is usable.
            after: To retry a request, pass the `SelectedInstance` that failed. A different instance
                is chosen if one is available, and the retry is charged to the service's retry
                budget. If the failed block is still open, both are attempts of one call.

        Returns:
            A `SelectedInstance`, whose `instances` attribute also lists the alternatives, best
            first.

        Raises:
            NoMemberError: If the service has no known instance.
            CircuitOpenError: If every instance's circuit is open.
            UnavailableError: With reason `retries`, if the policy allows no further retry.

        Example:
            >>> node.discovery.announce("billing", port=8080)
            >>> with node.router.select("billing") as instance:
            ...     print(f"{instance.url}/invoices")
            http://127.0.0.1:8080/invoices
        """
        return self._select(service, key, after)

    def _select(
        self,
        service: str,
        key: str | None = None,
        after: SelectedInstance | None = None,
        selector: InstanceSelector | None = None,
        among: Container[str] | None = None,
    ) -> SelectedInstance:
        endpoint = self._routing.endpoint(f"{service}.*")
        span = current_span()
        tags = {} if span is None else self._routing.tags.of(span.trace, metadata={})
        now = self._clock.now()
        with shared_state.lock:
            # A first attempt adds to the retry budget, and a retry draws on it.
            earlier: tuple[SelectedInstance, ...]
            if after is None:
                earlier = ()
                endpoint.service.budget.record_call(now)
            else:
                earlier = (*after._earlier, after)
                if not after._was_shed:  # That retry only counts if we find room for it below.
                    _charge_retry(endpoint, earlier, now)

            # A traffic split may restrict the request to some of the instances.
            selector = endpoint.select(selector, key, tags)
            # Steer a retry away from the earlier instances, as if none of them had responded.
            tried = {choice.instance.node: False for choice in earlier}
            declined: OrderedSet[str] = OrderedSet()
            if among is not None:
                declined = OrderedSet(
                    each for each in endpoint.service.instances if each not in among
                )
                tried |= dict.fromkeys(declined, False)  # This makes a split fall back.
            if after is not None and after._was_shed:
                best = endpoint.choose_with_room(now, key, selector, tried, declined)
                if best is None or isinstance(after._error, RemoteError):
                    raise UnavailableError(
                        f"the request to {service!r} was not retried: the service or one of its "
                        "dependencies is overloaded; retry later",
                        reason="retries",
                    )
                _charge_retry(endpoint, earlier, now)
                return SelectedInstance(endpoint, best, self._routing, earlier, key, selector)
            try:
                best = endpoint.choose(now, key, selector, tried, declined)
            except MicroosError as error:
                # As with RPC, a call that finds no instance has failed.
                if after is None and among is None:
                    endpoint.end_call(self._routing.begin_call(endpoint), error)
                raise
            if best is None:
                raise UnavailableError(f"no usable instance of {service!r} accepts the request")
            return SelectedInstance(endpoint, best, self._routing, earlier, key, selector)

    def explain(self, endpoint: str) -> tuple[RankedInstance, ...]:
        """Return an endpoint's instances, best first, with the reasons for their ranking.

        The ranking is this process's own. While it prefers its own instance, the others say so.

        Args:
            endpoint: `"service.function"`, or `"service.*"` for requests made through `select`.

        Raises:
            ValueError: If the name lacks a service or function part.
        """
        routed = self._routing.endpoint(endpoint)
        with shared_state.lock:
            return tuple(row.ranked for row in rank(routed, self._clock.now()))

    def statistics(self) -> RouterStatistics:
        """Return statistics for the endpoints that this node has called, and their instances."""
        return self._routing.statistics()


def select_among(router: Router, service: str, node_ids: Container[str]) -> SelectedInstance:
    """Choose one of these instances, or raise `UnavailableError` without counting a failed call."""
    return router._select(service, among=node_ids)


def _charge_retry(
    endpoint: RoutedEndpoint, earlier: tuple[SelectedInstance, ...], now: float
) -> None:
    """Count a retry after these attempts, or raise `UnavailableError` if none is allowed."""
    retry = endpoint.policy.retry
    service = endpoint.service
    # As with RPC, a request that was shed gets one retry, which the budget doesn't pay for.
    has_spilled = any(each._was_shed for each in earlier[:-1])
    is_free = earlier[-1]._was_shed
    if (
        retry is None
        or len(earlier) >= retry.attempts
        or has_spilled
        or not (is_free or service.budget.take(now, retry.budget))
    ):
        raise UnavailableError(
            f"the request to {service.name!r} was not retried: the retry limit or retry "
            "budget is exhausted; increase the limits with Policy(retry=...)",
            reason="retries",
        )
    endpoint.retries += 1
