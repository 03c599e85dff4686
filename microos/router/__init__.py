"""Client-side routing: each caller picks the instance of a call from its own observations."""

from microos.router._middleware import Call, compose, middleware
from microos.router._policy import Breaker, LeastLoad, Policy, Random, Retry, RoundRobin

__all__ = [
    "Breaker",
    "Call",
    "LeastLoad",
    "Policy",
    "Random",
    "Retry",
    "RoundRobin",
    "compose",
    "middleware",
]
