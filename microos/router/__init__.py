"""Client-side load balancing, retries, circuit breakers and traffic splitting."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos.router._calls.middleware import OutgoingCall, Proceed, compose, middleware
    from microos.router._choice import SelectedInstance
    from microos.router._policy import Breaker, LeastLoad, Policy, Random, Retry, RoundRobin
    from microos.router._router import Router
    from microos.router._routes import Routes, TrafficSplits
    from microos.router._selection import Fallback
    from microos.router._services.explain import RankedInstance
    from microos.router._services.statistics import (
        EndpointStatistics,
        InstanceStatistics,
        RouterStatistics,
    )

__all__ = [
    "Breaker",
    "EndpointStatistics",
    "Fallback",
    "InstanceStatistics",
    "LeastLoad",
    "OutgoingCall",
    "Policy",
    "Proceed",
    "Random",
    "RankedInstance",
    "Retry",
    "RoundRobin",
    "Router",
    "RouterStatistics",
    "Routes",
    "SelectedInstance",
    "TrafficSplits",
    "compose",
    "middleware",
]

export_lazily(globals())
