"""Rate limiting. For load shedding, which needs no configuration, see `_base/overload/shedding.py`.

`RateLimiter` admits `rate` calls per second, in bursts of up to `burst`. It is a leaky bucket that
stores a single number, the theoretical arrival time of the next call. A shared rate limit is
divided evenly among the instances, so enforcing it requires no coordination and doesn't depend on
how callers are distributed. However, the full rate is reached only if every instance receives
enough calls to use its share. When a node is declared dead, its share stays reserved for a minute,
because the node may merely be partitioned and still be serving callers on its side of the
partition.

A keyed limit stores that number for each key. Once the time has passed, the key has its full burst
again and can be forgotten, so memory is only spent on recently active keys. If there are too many
of those, the least recently used one is evicted: that grants it one extra burst, whereas rejecting
new keys would let a single caller lock everyone else out.

Source: ITU-T I.371, annex A, the generic cell rate algorithm (GCRA).
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from inspect import Parameter
from math import inf
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.hashing import secure_u64
from microos._base.failures.exceptions import mark_as_request_error
from microos._base.python.signatures import signature_of
from microos._base.telemetry.log_record import log_event
from microos._base.timing.clock import Clock
from microos._endpoints.types import HandlerParameter, is_async
from microos._kernel.calls.incoming import Handler, IncomingCall
from microos.errors import OverloadedError
from microos.rpc.messages import FOR_PEERING, HandlerResponse

BY_ACCOUNT = "@account"
BY_SERVICE = "@service"
"""The rate limit keys that identify the caller. No parameter can have such a name."""

OTHER_CLUSTERS = "@peering"
"""Paired with a key, this is the key under which the calls of other clusters are counted."""

EVICTION_LOG_INTERVAL = 60.0

WAIT_MIN = 1e-9
"""Shorter waits, in seconds, are just floating-point error in the accumulated intervals."""


class RateLimit(msgspec.Struct, frozen=True):
    """The rate-limiting options of `Service.rpc`.

    Raises:
        ValueError: If `rate` or `burst` is too small.
    """

    rate: float
    """The maximum sustained rate, in calls per second."""
    burst: int
    """The largest burst of calls that is admitted without delay."""
    shared: bool = False
    """Whether the rate limit applies to all instances combined rather than to each one."""
    wait: bool = False
    """Whether excess calls are delayed rather than rejected."""
    key: str | Callable[..., object] | None = None
    """What the limit applies to separately (`rate_key`)."""

    def __post_init__(self) -> None:
        if not 0.0 < self.rate < inf or self.burst < 1:
            raise ValueError(
                f"rate must be positive and burst at least 1, got {self.rate} and {self.burst}"
            )


def key_function(
    endpoint: str, rate_key: object, parameters: Sequence[HandlerParameter]
) -> Callable[[tuple[Any, ...]], int] | None:
    """Return a function that derives a fixed-size key from a call's decoded arguments.

    Returns None if the key doesn't depend on the arguments.

    Args:
        rate_key: The option of `Service.rpc`, such as a parameter's name or a function.

    Raises:
        TypeError: If `rate_key` is invalid or refers to an unknown parameter.
    """
    if rate_key in (None, BY_ACCOUNT, BY_SERVICE):
        return None

    # The key is computed from some of the handler's parameters, which must all exist.
    compute_value, input_names = _key_source(endpoint, rate_key, parameters)
    indexes = {each.name: index for index, each in enumerate(parameters)}
    for name in input_names:
        if name not in indexes:
            raise TypeError(
                f"{endpoint}: rate_key refers to {name!r}, which is not a parameter; use one of "
                f"{', '.join(map(repr, [*indexes, BY_ACCOUNT, BY_SERVICE]))}"
            )

    def key_of(arguments: tuple[Any, ...]) -> int:
        # A caller must not get a new allowance by spelling out a default or by reordering a dict.
        # So fill in the trailing arguments that were omitted, and encode in a fixed order.
        omitted = parameters[len(arguments) :]
        all_arguments = [*arguments, *(parameter.new_default() for parameter in omitted)]
        inputs = {name: all_arguments[indexes[name]] for name in input_names}
        value = compute_value(**inputs)
        return secure_u64(msgspec.json.encode(value, enc_hook=_plain_key, order="deterministic"))

    return key_of


def _key_source(
    endpoint: str, key: object, parameters: Sequence[HandlerParameter]
) -> tuple[Callable[..., object], list[str]]:
    """Return a function that computes the key, and the names of the arguments that it takes."""
    if isinstance(key, str):
        return (lambda **values: values[key]), [key]
    if not callable(key) or is_async(key):
        raise TypeError(f"{endpoint}: rate_key must be a string or a `def` function, got {key!r}")
    declared = signature_of(key).parameters
    kinds = {parameter.kind for parameter in declared.values()}
    if Parameter.POSITIONAL_ONLY in kinds or Parameter.VAR_POSITIONAL in kinds:
        raise TypeError(f"{endpoint}: the rate_key function must accept arguments by keyword")
    if Parameter.VAR_KEYWORD in kinds:
        return key, [parameter.name for parameter in parameters]
    return key, list(declared)


def _plain_key(value: Any) -> object:
    """Convert a value that msgspec can't encode into one that is equal only for equal keys."""
    if hasattr(value, "get_secret_value"):  # All of pydantic's secrets print as asterisks.
        return value.get_secret_value()
    if hasattr(type(value), "model_fields_set"):  # A pydantic model.
        return dict(value)
    # The default string may contain the object's address, which would make every key unique.
    if type(value).__str__ is object.__str__:  # type: ignore[comparison-overlap]
        raise TypeError(f"a {type(value).__name__} can't be a rate limit key; return a string")
    return str(value)


class RateLimiter:
    """Enforces the rate limit of one endpoint.

    Args:
        instances: Returns the number of instances that share the rate limit. This function is
            invoked for every incoming call.
        observe: Receives the log event `service.rate_limit_keys_evicted`.
    """

    def __init__(
        self,
        endpoint: str,
        limit: RateLimit,
        instances: Callable[[], int],
        clock: Clock,
        observe: Callable[[str, object], None],
    ) -> None:
        self._endpoint = endpoint
        self._limit = limit
        self._instances = instances
        self._clock = clock
        self._observe = observe
        self._due: OrderedDict[object, float] = OrderedDict()
        """The theoretical arrival time of each key's next call, if its calls were evenly spaced.
        The least recently used key comes first.
        """
        self._logged_at = -inf

    async def admit(self, key: object, call: IncomingCall) -> None:
        """Return when a call with this key may start. See `reserve` for the error."""
        if call.flags & FOR_PEERING:
            key = (OTHER_CLUSTERS, key)
        start_at = self.reserve(self._clock.now(), call.deadline, key)
        if start_at is not None:
            if call.admission is not None:
                # This wait isn't load. If it counted, one key's calls would get the others shed.
                call.admission.discard()
            await self._clock.sleep_until(start_at)

    def protect(self, handler: Handler) -> Handler:
        """Wrap a handler so that calls above an unkeyed limit are rejected or delayed."""

        async def limited(call: IncomingCall) -> bytes | HandlerResponse:
            await self.admit(None, call)
            return await handler(call)

        return limited

    def reserve(self, now: float, deadline: float, key: object = None) -> float | None:
        """Count a call against the limit, and return when it may start, or None if right now.

        Raises:
            OverloadedError: With reason `rate_limit`, if the call exceeds the rate limit and
                waiting is disabled or would overrun the deadline.
        """
        # `interval` is the time between evenly spaced calls, at this instance's share of the rate.
        limit = self._limit
        instances = max(1, self._instances()) if limit.shared else 1
        interval = instances / limit.rate

        # `due` is when this call would start if the key's calls were evenly spaced.
        due = now
        if key in self._due:
            # Rejected calls count as use too, so that the busiest keys are evicted last.
            self._due.move_to_end(key)
            due = max(self._due[key], now)
        else:
            self._make_room(now)

        # A burst of n calls is allowed by letting each call be n - 1 intervals ahead of its time.
        burst = max(1.0, limit.burst / instances)
        delay = due - now - (burst - 1.0) * interval
        if delay <= WAIT_MIN:
            start_at = None
        elif limit.wait and now + delay < deadline:
            start_at = now + delay
        else:
            raise self._rejection(delay)

        # Only an admitted call uses up the allowance, so that retries can't starve a key.
        self._due[key] = due + interval
        # Other clusters only get what our own callers leave of the rate. So our calls count against
        # their allowance too, whereas theirs never keep one of ours out.
        if (theirs := (OTHER_CLUSTERS, key)) in self._due:
            self._due[theirs] = max(self._due[theirs], now) + interval
        return start_at

    def _rejection(self, wait: float) -> OverloadedError:
        limit = self._limit
        key_name = limit.key.removeprefix("@") if isinstance(limit.key, str) else "key"
        scope = "" if limit.key is None else f" for each {key_name}"
        error = OverloadedError(
            f"rate limit exceeded: {self._endpoint} allows {limit.rate:g} calls per "
            f"second{scope}; retry in {wait:.3f} s",
            reason="rate_limit",
            retry_after=wait,
        )
        if limit.key is not None:
            error.facts["rate_key"] = key_name
        mark_as_request_error(error)
        return error

    def _make_room(self, now: float) -> None:
        """Forget up to two idle keys, so that the table shrinks, and evict one if it stays full."""
        for _ in range(2):
            if self._due and next(iter(self._due.values())) <= now:
                self._due.popitem(last=False)
        if len(self._due) >= limits.RATE_LIMIT_KEYS:
            self._due.popitem(last=False)
            if now >= self._logged_at + EVICTION_LOG_INTERVAL:
                self._logged_at = now
                log_event(
                    self._observe,
                    "warning",
                    "service.rate_limit_keys_evicted",
                    endpoint=self._endpoint,
                    keys=limits.RATE_LIMIT_KEYS,
                )
