"""Routing policies, which configure load balancing, retries and circuit breakers.

    node.router.apply("payments.*", Policy(retry=Retry(attempts=2)))

The constructors validate every value, so an invalid policy can't exist.

Threads: any.
"""

from collections.abc import Callable

import msgspec

COOLDOWN_MAX = 30.0
"""The maximum time that a circuit stays open, in seconds, before jitter is applied."""

ATTEMPTS_MAX = 100
WINDOW_MAX = 3600.0


def _check(field: str, expected: str, value: float, is_valid: Callable[[float], bool]) -> None:
    """Raise ValueError unless `value` is a number that satisfies `is_valid`. NaN is rejected."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if not is_number or not is_valid(value):
        raise ValueError(f"{field} must be {expected}, got {value!r}")


def _check_count(field: str, minimum: int, maximum: int, value: int) -> None:
    expected = f"an integer from {minimum} to {maximum}"
    _check(field, expected, value, lambda n: isinstance(n, int) and minimum <= n <= maximum)


def _check_positive(field: str, maximum: float, value: float, unit: str = "") -> None:
    expected = f"greater than 0 and at most {maximum:g}{unit}"
    _check(field, expected, value, lambda n: 0.0 < n <= maximum)


class LeastLoad(msgspec.Struct, frozen=True):
    """Load balancing that picks the least-loaded instance. This is the default.

    Instances are scored by the queue length and service time that they report with each response,
    and by the number of calls that this node has in flight to them. An instance in the caller's own
    process is preferred while it is healthy and no busier than the others.

    Source: Suresh et al., "C3" (NSDI 2015).

    Example:
        >>> from microos.router import LeastLoad, Policy
        >>> node.router.apply("search.*", Policy(pick=LeastLoad()))
    """


class RoundRobin(msgspec.Struct, frozen=True):
    """Load balancing that cycles through the healthy instances in order of node ID.

    Example:
        >>> from microos.router import Policy, RoundRobin
        >>> node.router.apply("mailer.*", Policy(pick=RoundRobin()))
    """


class Random(msgspec.Struct, frozen=True):
    """Load balancing that picks uniformly at random among the healthy instances.

    Example:
        >>> from microos.router import Policy, Random
        >>> node.router.apply("thumbnails.*", Policy(pick=Random()))
    """


class Retry(msgspec.Struct, frozen=True):
    """A retry policy, which limits how many times a failed call is retried.

    A call is retried only when it is safe to do so: either the handler never started, or the
    endpoint is idempotent. Retries use exponential backoff with jitter and stop at the call's
    deadline. Hedged requests count as retries.

    Raises:
        ValueError: If a value is out of range.

    Example:
        >>> from microos.router import Policy, Retry
        >>> node.router.apply("payments.*", Policy(retry=Retry(attempts=2, budget=0.2)))
    """

    attempts: int = 3
    """The maximum number of attempts, including the first. From 1 to 100; defaults to 3."""

    budget: float = 0.1
    """The retry budget, as a fraction of the calls made in the last 10 seconds, on top of a reserve
    of 10 retries. From 0 to 1; defaults to 0.1, as Google's SRE book recommends.
    """

    def __post_init__(self) -> None:
        _check_count("Retry.attempts", 1, ATTEMPTS_MAX, self.attempts)
        _check("Retry.budget", "between 0 and 1", self.budget, lambda n: 0.0 <= n <= 1.0)


class Breaker(msgspec.Struct, frozen=True):
    """A circuit breaker policy, which stops calls to an instance that keeps failing.

    Each endpoint on each instance has its own circuit. The circuit opens after `consecutive`
    failures in a row, or when the failure rate reaches `failure_ratio`. After `cooldown` seconds,
    the circuit becomes half-open and admits trial calls. Three successful trial calls close it
    again, and traffic then ramps up over 10 seconds. Timeouts, lost connections and unavailability
    count as failures. Handler exceptions don't, but an instance that raises them clearly more often
    than its peers is ejected, which needs no settings.

    Raises:
        ValueError: If a value is out of range.

    Example:
        >>> from microos.router import Breaker, Policy
        >>> node.router.apply("payments.*", Policy(breaker=Breaker(consecutive=3, cooldown=5.0)))
    """

    failure_ratio: float = 0.5
    """The failure rate within `window` that opens the circuit, in (0, 1]. Defaults to 0.5."""

    window: float = 10.0
    """The length of the sliding window in seconds, up to 3600. Defaults to 10."""

    cooldown: float = 1.0
    """Seconds that the circuit initially stays open. Defaults to 1, and may be at most 30. The
    cooldown doubles after each failed trial call until it reaches 10 seconds, and is subject to
    ±50% jitter.
    """

    minimum: int = 20
    """The number of calls required within `window` before `failure_ratio` applies. Defaults to
    20.
    """

    consecutive: int = 5
    """The number of consecutive failures that opens the circuit. Defaults to 5, as in Envoy."""

    trial_calls: int = 1
    """The number of concurrent trial calls that a half-open circuit allows. Defaults to 1."""

    eject_max: float = 0.5
    """The largest fraction of instances that circuits may block while others are healthy, from 0
    to 1. If a larger fraction of the circuits is open, those instances receive traffic again so
    that the healthy ones aren't overloaded (Envoy's panic mode). Defaults to 0.5.
    """

    def __post_init__(self) -> None:
        maximum = 1_000_000
        _check_positive("Breaker.failure_ratio", 1.0, self.failure_ratio)
        _check_positive("Breaker.window", WINDOW_MAX, self.window, unit=" seconds")
        _check_positive("Breaker.cooldown", COOLDOWN_MAX, self.cooldown, unit=" seconds")
        _check_count("Breaker.minimum", 1, maximum, self.minimum)
        _check_count("Breaker.consecutive", 1, maximum, self.consecutive)
        _check_count("Breaker.trial_calls", 1, maximum, self.trial_calls)
        _check("Breaker.eject_max", "between 0 and 1", self.eject_max, lambda n: 0.0 <= n <= 1.0)


class Policy(msgspec.Struct, frozen=True):
    """The load balancing, retry and circuit breaker settings for a set of endpoints.

    Pass it to `Router.apply`.

    Raises:
        ValueError: If a field has the wrong type.

    Example:
        >>> from microos.router import Policy, Retry, RoundRobin
        >>> policy = Policy(pick=RoundRobin(), retry=Retry(attempts=5), breaker=None)
        >>> node.router.apply("mailer.send", policy)
    """

    pick: LeastLoad | RoundRobin | Random = LeastLoad()
    """The load balancing strategy. Defaults to `LeastLoad()`."""
    retry: Retry | None = Retry()
    """The retry policy, or None to disable retries. Even with retries disabled, a call rejected by
    a draining instance is resent to another instance. Defaults to `Retry()`.
    """
    breaker: Breaker | None = Breaker()
    """The circuit breaker policy, or None to disable circuit breaking and ejection. An instance
    that doesn't respond is then avoided for only about a second. Defaults to `Breaker()`.
    """

    def __post_init__(self) -> None:
        _check_kind("Policy.pick", (LeastLoad, RoundRobin, Random), self.pick)
        _check_kind("Policy.retry", (Retry, type(None)), self.retry)
        _check_kind("Policy.breaker", (Breaker, type(None)), self.breaker)


def _check_kind(field: str, kinds: tuple[type, ...], value: object) -> None:
    if not isinstance(value, kinds):
        names = " or ".join("None" if kind is type(None) else kind.__name__ for kind in kinds)
        raise ValueError(f"{field} must be {names}, got {value!r}")
