"""Client-side load balancing, retries, circuit breakers and traffic splitting.

Source layout
=============

Each floor imports only from those below it, even for type checking. `make lint` enforces that.

    _http/          the rules of the HTTP client adapters
    ──────────────────────────────────────────────────────────────────────────────────────────
    _router.py      `node.router`: policies, statistics and `select`
    _routes.py      `node.routes`: the cluster's traffic splits
    ──────────────────────────────────────────────────────────────────────────────────────────
    _choice.py      an instance for a request that the application sends itself
    ──────────────────────────────────────────────────────────────────────────────────────────
    _routing.py     a node's routing state, and the entry point for its calls
    ──────────────────────────────────────────────────────────────────────────────────────────
    _calls/         one call: its middleware, attempts, hedges and errors
    ──────────────────────────────────────────────────────────────────────────────────────────
    _services/      what we know about each service and endpoint; chooses an instance
    ──────────────────────────────────────────────────────────────────────────────────────────
    _retries/       whether to try again, and the budget for that
    _splits/        traffic splits, and rolling back a bad version
    ──────────────────────────────────────────────────────────────────────────────────────────
    _health/        circuit breakers and outlier detection
    ──────────────────────────────────────────────────────────────────────────────────────────
    _balancing/     the load of each instance, and picking one by it
    ──────────────────────────────────────────────────────────────────────────────────────────
    _policy.py      the options for balancing, retries and circuit breakers
    _selection.py   selectors, which restrict a call to some instances

A call enters at `_routing.py`, runs in `_calls/call.py`, and gets the instance for each attempt
from `_services/endpoint.py`.
"""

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
