"""Client-side routing: each caller picks the instance of a call from its own observations."""

from microos.router._middleware import OutgoingCall, compose, middleware
from microos.router._policy import Breaker, LeastLoad, Policy, Random, Retry, RoundRobin

__all__ = [
    "Breaker",
    "LeastLoad",
    "OutgoingCall",
    "Policy",
    "Random",
    "Retry",
    "RoundRobin",
    "compose",
    "middleware",
]
