"""`node.router`: call endpoints, set routing policies, read statistics.

There is no proxy and no control plane. Each caller routes by its own measurements and by the
load that instances report with their answers. This state is local, so routing does not depend
on any other node.

A policy applies to a pattern of endpoints, and the most specific pattern wins:

    payments.charge  >  payments.*  >  *
"""

from __future__ import annotations

from collections.abc import Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

from microos._base import limits
from microos._base.handle import Executor, Handle, run_inline
from microos._base.types import is_in_region
from microos._cluster.calls.outgoing import CallerStreams
from microos._cluster.kernel import Kernel
from microos._cluster.membership.ring_membership import advert_of
from microos.discovery._discovery import Discovery
from microos.errors import LimitError, UnavailableError
from microos.gossip.members import MemberState
from microos.router._call import CallDispatcher
from microos.router._choice import Choice
from microos.router._explain import Ranked, rank
from microos.router._middleware import CallMiddleware, EndpointContract
from microos.router._policy import Policy
from microos.router._reports import FailureReports
from microos.router._selection import InstanceSelector
from microos.router._split import SplitOutcomes, TrafficSplit
from microos.router._statistics import EndpointStatistics, InstanceStatistics, RouterStatistics
from microos.router._view import EndpointView, ServiceView


class Router(Handle):
    """`node.router`."""

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        *,
        middleware: Sequence[CallMiddleware] = (),
        timeout: float,
        zone: str = "",
        executor: Executor = run_inline,
    ) -> None:
        self._kernel = kernel
        self._discovery = discovery
        self._clock = kernel.runtime.clock
        self._random = kernel.runtime.random("router")
        self._policies: dict[str, Policy] = {"*": Policy()}
        self._services: dict[str, ServiceView] = {}
        self._endpoints: dict[str, EndpointView] = {}
        self._known: dict[str, None] = {}
        self._splits: dict[str, TrafficSplit] = {}
        self._zone = zone
        self._reports = FailureReports(kernel)
        self._callers = 1
        self._callers_in_zone = 1.0
        self._caller = CallDispatcher(
            kernel, self._random, self._endpoint, middleware, timeout, executor
        )
        # Registered after discovery, which must process the new members first.
        kernel.members.on_change(self._update_members)

    def apply(self, pattern: str, policy: Policy) -> None:
        """Route all matching calls by `policy` from now on. Calls in flight keep their retries.

        Args:
            pattern: `service.function`, `service.*` or `*`. Replaces the policy of this pattern.

        Raises:
            ValueError: The pattern is invalid.
            LimitError: There are too many patterns.
        """
        service, _, function = pattern.rpartition(".")
        if not (pattern == "*" or (service and function)) or "*" in service:
            raise ValueError(
                f"{pattern!r} is no pattern of endpoints; use SERVICE.FUNCTION, SERVICE.* or *"
            )
        if "*" in function and function != "*":
            raise ValueError(
                f"{pattern!r} has * in a function name; use SERVICE.FUNCTION or SERVICE.*"
            )
        if not isinstance(policy, Policy):
            raise TypeError(f"the policy of {pattern!r} must be a Policy; found {policy!r}")
        if pattern not in self._policies and len(self._policies) >= limits.ROUTER_POLICIES:
            raise LimitError(
                f"cannot add a policy for {pattern!r}: there are already {limits.ROUTER_POLICIES}, "
                "which is the limit; use SERVICE.* for several endpoints",
                reason="count",
            )
        self._policies[pattern] = policy
        for endpoint in self._endpoints.values():
            endpoint.set_policy(self._policy(endpoint.name))

    def _call(
        self,
        contract: EndpointContract,
        arguments: tuple[Any, ...],
        *,
        timeout: float | None = None,
        key: str | None = None,
        only: InstanceSelector | None = None,
        streams: CallerStreams | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Call an endpoint on the most suitable instance; `await` it for the result.

        Args:
            contract: The endpoint: its name, encoding and defaults.
            arguments: Positional arguments of the handler.
            timeout: For all attempts together [s]; inf: none. Default: the contract's, else the
                node's. Within a handler, the handler's deadline limits it.
            key: Calls with the same key go to the same instance while it is usable.
            only: The instances that may be called. Default: all.
            streams: The streams of the call. It returns when they have ended.

        Raises:
            NoMemberError: `unknown_service`, `none_usable`.
            CircuitOpenError: All circuits are open. The fact `retry_after` is the seconds to wait.
            UnavailableError: The call was not executed; `deadline`, `draining` and others.
            UncertainError: The call may have been executed; `deadline`, `connection_lost`.
            RejectedError: The callee refused the arguments or the caller.
            RemoteError: The handler raised an exception.
            ValueError: The name has no service, or the timeout is not positive.
        """
        return self._caller.call(contract, arguments, timeout, key, only, streams)

    def select(
        self, service: str, *, key: str | None = None, after: Choice | None = None
    ) -> Choice:
        """Choose an instance for a request that the program itself sends, for example over HTTP.

            with node.router.select("billing") as instance:
                response = httpx.get(f"{instance.url}/invoices")

        The duration of the block and its exception count as those of a call. The policy is that of
        `SERVICE.*`. `Choice.instances` has all instances, the best one first.

        Args:
            service: Its name.
            key: Requests with the same key go to the same instance while it is usable.
            after: The failed choice of the same request. Another instance is chosen if there is
                one, and the retry counts against the budget of the service.

        Raises:
            NoMemberError: No instance is known.
            CircuitOpenError: The circuits of all instances are open.
            UnavailableError: `retries`: the policy allows no further retry.
        """
        endpoint, now = self._endpoint(f"{service}.*"), self._clock.now()
        earlier = () if after is None else (*after._earlier, after)
        if after is None:
            endpoint.view.budget.record_call(now)
        else:
            retry = endpoint.policy.retry
            if (
                retry is None
                or len(earlier) >= retry.attempts
                or not endpoint.view.budget.take(now, retry.budget)
            ):
                raise UnavailableError(
                    f"the request to {service!r} is not retried: its policy allows no further "
                    "retry; use Policy(retry=...) for more",
                    reason="retries",
                )
            endpoint.retries += 1
        tried = {choice.instance.node: False for choice in earlier}
        only = endpoint.view.select(None, key, {}, self._random)
        best = endpoint.choose(now, key=key, only=only, tried=tried, drained={})
        assert best is not None  # None only follows instances that have declined.
        return Choice(endpoint, best, self._clock, earlier)

    def explain(self, endpoint: str) -> tuple[Ranked, ...]:
        """Return the instances of an endpoint, the best one first, with reasons for their ranks.

        Args:
            endpoint: `SERVICE.FUNCTION`, or `SERVICE.*` for requests of programs.

        Raises:
            ValueError: The name has no service or no function.
        """
        return tuple(row.ranked for row in rank(self._endpoint(endpoint), self._clock.now()))

    def statistics(self) -> RouterStatistics:
        """Return the figures of all called endpoints, and of the instances of their services."""
        now = self._clock.now()
        return RouterStatistics(
            endpoints=tuple(
                EndpointStatistics(e.name, e.calls, e.successes, e.errors, e.retries)
                for _, e in sorted(self._endpoints.items())
            ),
            instances=tuple(
                statistics
                for _, view in sorted(self._services.items())
                for statistics in _instances(view, now)
            ),
        )

    def _split(self, splits: Mapping[str, Mapping[str, float]]) -> None:
        """Split the calls of some services between their instances, and of no others.

        Args:
            splits: The shares of each split by its name, as `TrafficSplit` takes them.
        """
        before, self._splits = self._splits, {}
        for name, shares in splits.items():
            found = before.get(name)
            if found is None or found.shares != shares:
                found = TrafficSplit(name, shares)
            self._splits[name] = found
        for view in self._services.values():
            view.splits = self._splits_for(view.service)

    def _splits_for(self, service: str) -> tuple[TrafficSplit, ...]:
        found = (split for split in self._splits.values() if split.service == service)
        return tuple(sorted(found, key=lambda split: split.priority))

    def _outcomes(self) -> dict[str, dict[str, SplitOutcomes]]:
        """Return the recent attempts of this node by the name of a split, and by its rules."""
        return {name: split.outcomes for name, split in self._splits.items()}

    # Services and endpoints.

    def _update_members(self) -> None:
        """Update the instances of all services, after a change of the members."""
        for name in self._discovery.services():
            self._known[name] = None
        while len(self._known) > limits.ROUTER_SERVICES:
            del self._known[next(iter(self._known))]
        # Every live node may be a caller. Simulations show no harm from ten times too many.
        alive = [
            member for member in self._kernel.members.all() if member.state is MemberState.ALIVE
        ]
        self._callers = max(1, len(alive))
        if self._zone:
            zones = [advert_of(member).zone for member in alive]
            in_region = sum(is_in_region(zone, self._zone) for zone in zones)
            self._callers_in_zone = max(1, zones.count(self._zone)) / max(1, in_region)
        others = [member for member in alive if member.node_id != self._kernel.node_id]
        self._reports.read(others)
        for view in self._services.values():
            self._update(view)

    def _update(self, view: ServiceView) -> None:
        instances = self._discovery.instances(view.service)
        view.sync(
            instances,
            self._callers,
            failing=self._reports.failing(view.service, [i.node for i in instances]),
            zone=self._zone,
            callers_in_zone=self._callers_in_zone,
        )

    def _endpoint(self, name: str) -> EndpointView:
        """Return the view of an endpoint; create it at the first call.

        Raises:
            ValueError: The name has no service or no function.
        """
        endpoint = self._endpoints.get(name)
        if endpoint is not None:
            return endpoint
        service, _, function = name.rpartition(".")
        if not service or not function:
            raise ValueError(f"{name!r} is no endpoint; use SERVICE.FUNCTION")
        self._evict_idle_endpoint()
        view = self._services.get(service)
        if view is None:
            view = self._services[service] = ServiceView(
                service, self._kernel.node_id, self._random
            )
            view.reason = self._kernel.readiness.reason
            view.was_known = service in self._known
            view.services = self._known
            view.pool.on_failing = partial(self._reports.add, service)
            view.splits = self._splits_for(service)
            self._update(view)
        observe = partial(self._kernel.telemetry.note, "router")
        endpoint = EndpointView(name, view, self._policy(name), self._random, observe)
        self._endpoints[name] = view.endpoints[name] = endpoint
        return endpoint

    def _evict_idle_endpoint(self) -> None:
        """Remove an idle endpoint if the limit is reached."""
        if len(self._endpoints) < limits.ROUTER_ENDPOINTS:
            return
        idle = next((e for e in self._endpoints.values() if not e.in_progress), None)
        if idle is None:
            raise LimitError(
                f"calls to {limits.ROUTER_ENDPOINTS} different endpoints are in flight, which is "
                "the limit; call fewer endpoints at once",
                reason="count",
            )
        del self._endpoints[idle.name], idle.view.endpoints[idle.name]
        if not idle.view.endpoints:
            del self._services[idle.view.service]

    def _policy(self, name: str) -> Policy:
        """Return the policy of the most specific pattern that matches."""
        patterns = (name, name.rpartition(".")[0] + ".*", "*")
        return next(self._policies[p] for p in patterns if p in self._policies)

    def _check(self) -> None:
        """Assert all invariants."""
        assert len(self._endpoints) <= limits.ROUTER_ENDPOINTS
        assert len(self._known) <= limits.ROUTER_SERVICES
        assert sum(len(view.endpoints) for view in self._services.values()) == len(self._endpoints)
        for view in self._services.values():
            view.check()


def _instances(view: ServiceView, now: float) -> list[InstanceStatistics]:
    return [
        InstanceStatistics(
            service=view.service,
            node=candidate.node_id,
            in_flight=candidate.in_flight,
            suspect=candidate.is_gossip_suspect or now < candidate.suspect_until,
            breakers={
                endpoint.name: endpoint.circuits.states()[candidate.node_id]
                for _, endpoint in sorted(view.endpoints.items())
                if endpoint.circuits is not None and candidate.node_id in endpoint.circuits.states()
            },
        )
        for candidate in sorted(view.pool.candidates, key=lambda candidate: candidate.node_id)
    ]
