"""Routing policies: how to pick an instance, when to retry, when to open a circuit breaker.

    node.router.apply("payments.*", Policy(retry=Retry(attempts=2)))

The constructors check all values, so an invalid policy cannot exist.
"""

from collections.abc import Callable

import msgspec

COOLDOWN_MAX = 30.0
"""Longest time that a breaker stays open, before its jitter [s]."""

ATTEMPTS_MAX = 100
WINDOW_MAX = 3600.0


def _check(field: str, expected: str, value: float, is_valid: Callable[[float], bool]) -> None:
    """Raise ValueError unless `value` is a number for which `is_valid` is true. NaN never fits."""
    number = isinstance(value, int | float) and not isinstance(value, bool)
    if not number or not is_valid(value):
        raise ValueError(f"{field} must be {expected}, found {value!r}")


def _check_count(field: str, minimum: int, maximum: int, value: int) -> None:
    expected = f"a whole number of {minimum}..{maximum}"
    _check(field, expected, value, lambda n: isinstance(n, int) and minimum <= n <= maximum)


class LeastLoad(msgspec.Struct, frozen=True):
    """Pick the instance with the least load, as scored by `router/_pick.py`."""


class RoundRobin(msgspec.Struct, frozen=True):
    """Pick the instances in turn, by node id."""


class Random(msgspec.Struct, frozen=True):
    """Pick a random instance, all with equal probability."""


class Retry(msgspec.Struct, frozen=True):
    """When a failed call is retried on another instance."""

    attempts: int = 3
    """Attempts per call, including the first. Range 1..100."""

    budget: float = 0.1
    """Retries allowed, as a share of the calls of the last 10 s, in addition to a reserve of 10.
    Range 0..1. Google's SRE book recommends 0.1, Finagle 0.2."""

    def __post_init__(self) -> None:
        _check_count("Retry.attempts", 1, ATTEMPTS_MAX, self.attempts)
        _check("Retry.budget", "0..1", self.budget, lambda n: 0.0 <= n <= 1.0)


class Breaker(msgspec.Struct, frozen=True):
    """When calls to a failing instance stop, and how they resume."""

    failure_ratio: float = 0.5
    """Failures / calls within `window` that open the breaker. Above 0, at most 1."""

    window: float = 10.0
    """Period in which calls and failures are counted [s]. Above 0, at most 3600."""

    cooldown: float = 1.0
    """How long the breaker stays open [s]. Doubles each time, up to 30; jitter ± 50 %."""

    minimum: int = 20
    """Calls within `window` that `failure_ratio` needs to take effect. At least 1."""

    consecutive: int = 5
    """Failures in a row that open the breaker. At least 1; Envoy's default is 5 too."""

    probes: int = 1
    """Calls in parallel that test whether the instance has recovered. At least 1."""

    eject_max: float = 0.5
    """Share of the instances that may be excluded while others are healthy. Range 0..1."""

    def __post_init__(self) -> None:
        maximum = 1_000_000
        ratio, window, cooldown = self.failure_ratio, self.window, self.cooldown
        _check("Breaker.failure_ratio", "above 0, at most 1", ratio, lambda n: 0.0 < n <= 1.0)
        expected = f"above 0, at most {WINDOW_MAX:g} seconds"
        _check("Breaker.window", expected, window, lambda n: 0.0 < n <= WINDOW_MAX)
        expected = f"above 0, at most {COOLDOWN_MAX:g} seconds"
        _check("Breaker.cooldown", expected, cooldown, lambda n: 0.0 < n <= COOLDOWN_MAX)
        _check_count("Breaker.minimum", 1, maximum, self.minimum)
        _check_count("Breaker.consecutive", 1, maximum, self.consecutive)
        _check_count("Breaker.probes", 1, maximum, self.probes)
        _check("Breaker.eject_max", "0..1", self.eject_max, lambda n: 0.0 <= n <= 1.0)


class Policy(msgspec.Struct, frozen=True):
    """How the calls of a set of endpoints are routed."""

    pick: LeastLoad | RoundRobin | Random = LeastLoad()
    retry: Retry | None = Retry()
    """None: one attempt. A call that a draining instance refuses still moves to another one."""
    breaker: Breaker | None = Breaker()
    """None: a failing instance is only avoided for about a second."""

    def __post_init__(self) -> None:
        _check_kind("Policy.pick", (LeastLoad, RoundRobin, Random), self.pick)
        _check_kind("Policy.retry", (Retry, type(None)), self.retry)
        _check_kind("Policy.breaker", (Breaker, type(None)), self.breaker)


def _check_kind(field: str, kinds: tuple[type, ...], value: object) -> None:
    if not isinstance(value, kinds):
        names = " or ".join("None" if kind is type(None) else kind.__name__ for kind in kinds)
        raise ValueError(f"{field} must be {names}, found {value!r}")
