"""The exception hierarchy, organized by what the caller can do next.

    MicroosError
    ├── UnavailableError      nothing happened; it is safe to retry, later or elsewhere
    │   ├── NoMemberError         the service has no usable instance
    │   ├── NoQuorumError         too few voters or replicas responded
    │   ├── OverloadedError       too many requests are queued or running
    │   └── CircuitOpenError      the circuit breaker is open
    ├── UncertainError        the outcome is unknown; retry only idempotent operations
    ├── RejectedError         the request was rejected; retrying won't help
    │   ├── UnauthorizedError     authentication or authorization failed
    │   ├── ConflictError         the value or document has changed since it was read
    │   └── LimitError            a size, count or quota limit was exceeded
    │       └── IncompleteBackupError   the backup in `data` lacks something
    ├── RemoteError           the handler ran and failed; `__cause__` may say why
    ├── LeaseLostError        the lock was lost during its critical section
    ├── ProtocolError         a protocol violation
    │   ├── RemoteProtocolError   by another node
    │   └── LocalProtocolError    by this node, which is a bug in microos
    ├── StorageError          the node's files are unusable
    ├── ShutdownError         the node stopped before it had handed over its data
    └── SettingsError         invalid settings, all reported before any socket is opened

A retry policy only needs to distinguish between `UnavailableError`, `UncertainError` and
`RejectedError`. FoundationDB classifies its errors in the same way, by whether they are retryable
and whether the change may have been committed.

Every error has a machine-readable `reason`, drawn from a fixed set for each class, and further
details in `facts`. The error message is a single line that states what failed, why, and how to fix
it.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import Any, Self, cast

__all__ = [
    "CircuitOpenError",
    "ConflictError",
    "IncompleteBackupError",
    "LeaseLostError",
    "LimitError",
    "LocalProtocolError",
    "MicroosError",
    "NoMemberError",
    "NoQuorumError",
    "OverloadedError",
    "ProtocolError",
    "RejectedError",
    "RemoteError",
    "RemoteProtocolError",
    "SettingsError",
    "ShutdownError",
    "StorageError",
    "UnauthorizedError",
    "UnavailableError",
    "UncertainError",
    "root_cause",
]


class MicroosError(Exception):
    """The base class of all microos exceptions.

    Example:
        >>> charge = microos.remote("billing.charge", returns=str)
        >>> try:
        ...     await node.call(charge, timeout=0.1)
        ... except microos.MicroosError as error:
        ...     print(type(error).__name__, error.reason)
        NoMemberError unknown_service
    """

    reason: str = ""
    """A machine-readable error code. Each subclass documents the possible values."""

    facts: dict[str, object]
    """Structured details about the error, keyed by name."""

    def __init_subclass__(cls, *, name: str | None = None, **keywords: Any) -> None:
        """Record the `name` by which other services know the class, if it isn't its own."""
        super().__init_subclass__(**keywords)
        if name is None:
            return
        if not (isinstance(name, str) and name.isidentifier()):
            raise ValueError(
                f"{cls.__name__}: an error's name must be an identifier such as 'CardDeclined', "
                f"got {name!r}"
            )
        type.__setattr__(cls, "_declared_name", name)

    def __new__(cls, /, *args: Any, **kwargs: Any) -> Self:
        # This can't be done in `__init__`, because subclasses such as dataclasses override it
        # without calling the base class.
        error = super().__new__(cls, *args)
        creator = sys._getframe(1).f_globals.get("__name__", "")
        origin = "microos" if creator.startswith("microos.") else "application"
        # A subclass may be a frozen dataclass, which would reject an ordinary assignment. The
        # underscore keeps `_origin` (see `origin_of`) apart from the attributes of subclasses.
        vars(error).update(facts={}, _origin=origin)
        return error

    def __init__(self, message: str = "", *, reason: str | None = None, **facts: object) -> None:
        """Create an error.

        Args:
            message: A human-readable description. Empty by default.
            reason: A machine-readable code. Defaults to the class's `reason`.
            facts: Any further details, which are stored in `facts`. In your own subclass, they also
                become attributes.
        """
        super().__init__(message)
        if reason is not None:
            self.reason = reason
        self.facts = facts
        if not type(self).__module__.startswith("microos."):
            vars(self)["_explicit_message"] = message  # See `has_explicit_message`.
            _add_attributes(self, facts)

    @property
    def error_name(self) -> str:
        """The stable name of the error's class, even if this process doesn't declare that class."""
        return cast(str, vars(self).get("error_name", _stable_name(self)))

    @error_name.setter
    def error_name(self, value: str) -> None:
        vars(self)["error_name"] = value  # A subclass may have its own use for these two names.

    @property
    def error_fields(self) -> dict[str, Any]:
        """The error's public attributes by name, even if this process doesn't declare its class."""
        fields = {name: value for name, value in _state_of(self).items() if _is_public(name)}
        return cast(dict[str, Any], vars(self).get("error_fields", fields))

    @error_fields.setter
    def error_fields(self, value: dict[str, Any]) -> None:
        vars(self)["error_fields"] = value

    def __repr__(self) -> str:
        if _stable_name(self) == _name_of(type(self)):
            return super().__repr__()
        return f"<{super().__repr__()} for {self.error_name} {self.error_fields}>"


class UnavailableError(MicroosError):
    """The operation had no effect, so it is safe to retry.

    `reason` is `deadline`, `taken`, `draining`, `connection_lost`, `unknown_token`, `retries`,
    `bind`, `storage`, `events_unavailable`, `not_idempotent`, `provider`, `restoring`,
    `config_source` or `misplaced`, unless a subclass defines its own codes.

    Example:
        >>> list_offers = microos.remote("offers.list", returns=list[str])
        >>> try:
        ...     offers = await node.call(list_offers, timeout=0.1)
        ... except microos.UnavailableError:
        ...     offers = []
        >>> offers
        []
    """

    reason: str = "deadline"


class NoMemberError(UnavailableError):
    """The service has no usable instance.

    `reason` is `unknown_service` if the service has never been seen, and otherwise `none_usable`.

    Example:
        >>> charge = microos.remote("billing.charge", returns=str)
        >>> try:
        ...     await node.call(charge, timeout=0.1)
        ... except microos.NoMemberError as error:
        ...     print(error.reason)
        unknown_service
    """

    reason: str = "unknown_service"


class NoQuorumError(UnavailableError):
    """Too few nodes responded to form a quorum.

    `reason` is `voters` if too few Raft voters responded, `replicas` if too few key-value store
    replicas responded, `history_replaced` if the cluster's state was rolled back while the request
    was waiting to be sent, or `stopped` if this node has stopped.

    Example:
        >>> try:
        ...     limit = (await node.config.read_latest("orders.limit")).value
        ... except microos.NoQuorumError:
        ...     limit = node.config.get("orders.limit")  # Fall back to the local replica.
    """

    reason: str = "voters"


class OverloadedError(UnavailableError):
    """This node or the callee is overloaded. Back off before you retry.

    `reason` is `queue_full`, `pending`, `rate_limit`, `quota`, `contention` or `shed`. If a keyed
    rate limit was exceeded, `facts["rate_key"]` names what it is keyed by.

    Example:
        >>> recommend = microos.remote("offers.recommend", returns=list[str])
        >>> async def recommendations(user):
        ...     try:
        ...         return await node.call(recommend, user)
        ...     except microos.OverloadedError:
        ...         return []  # Degrade rather than add to the load.
    """

    reason: str = "queue_full"


class CircuitOpenError(UnavailableError):
    """The call failed fast because the circuit breakers for all instances are open.

    `reason` is always `open`.

    Example:
        >>> estimate = microos.remote("shipping.estimate", returns=str)
        >>> async def shipping_estimate(order):
        ...     try:
        ...         return await node.call(estimate, order)
        ...     except microos.CircuitOpenError:
        ...         return "3 to 5 days"
    """

    reason: str = "open"


class UncertainError(MicroosError):
    """The request was sent but no response arrived, so it may or may not have taken effect.

    Retry only if the operation is idempotent. `reason` is `deadline`, `connection_lost`,
    `interrupted`, `idle` for a stream that wasn't read in time, or `refused` if Kafka has rejected
    an event that may have been sent more than once. Retrying that one unchanged won't help.

    Example:
        >>> charge = microos.remote("billing.charge", returns=str)
        >>> status = microos.remote("billing.status", returns=str)
        >>> async def pay(order):
        ...     try:
        ...         return await node.call(charge, order)
        ...     except microos.UncertainError:
        ...         return await node.call(status, order)  # Don't charge twice.
    """

    reason: str = "deadline"


class RejectedError(MicroosError):
    """The request was rejected, and retrying it unchanged won't help.

    `reason` is `bad_request`, `unknown_endpoint`, `cluster`, `version`, `ended` (a stream has
    ended) or `needed` (a voter can't leave). A durable write uses `no_data_dir` if the voters have
    no data directories. Bucket operations also use `bucket_kind`, `not_durable` and `may_evict`. A
    restore uses `unauthenticated`, and issuing a token without a cluster secret uses `no_secret`.
    Background tasks use `unknown_task` and, for a task that never started, `cancelled`, `expired`
    and `dependency`. A reader that has missed events uses `expired` too, and a message that
    only durable handlers wait for uses `not_durable`.

    To reject a call, raise this class or your own subclass from a handler. A caller catches your
    subclass with any class of the same name, and otherwise finds it in `error_name` and
    `error_fields`. To rename the class, keep its name with `class New(RejectedError, name="Old")`.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def take(item: str) -> None:
        ...     raise microos.RejectedError(f"{item} is sold out", reason="sold_out")
        >>> try:
        ...     await node.call(take, "book")
        ... except microos.RejectedError as error:
        ...     print(error.reason)
        sold_out
    """

    reason: str = "bad_request"


class UnauthorizedError(RejectedError):
    """The caller could not be authenticated, or is not authorized to perform the operation.

    `reason` is `unauthenticated`, `forbidden` or `no_token`, or one of the OAuth 2 error codes
    `invalid_client`, `invalid_grant`, `invalid_scope` and `unauthorized_client`.

    Example:
        >>> payroll = microos.Service("payroll")
        >>> @payroll.rpc(scope="payroll:read")
        ... async def total() -> int:
        ...     return 0
        >>> try:
        ...     await node.call(total)
        ... except microos.UnauthorizedError as error:
        ...     print(error.reason)
        unauthenticated
    """

    reason: str = "forbidden"


class ConflictError(RejectedError):
    """A conditional write failed because the value or document is not at the expected version.

    `reason` is `version`, `exists` or `absent`, or `compensation` if a change to a task would
    break its saga.

    Example:
        >>> version = await node.config.set("orders.limit", 10)
        >>> _ = await node.config.set("orders.limit", 20)
        >>> try:
        ...     await node.config.set("orders.limit", 30, if_version=version)
        ... except microos.ConflictError as error:
        ...     print(error.reason)
        version
    """

    reason: str = "version"


class LimitError(RejectedError):
    """The request exceeds a limit.

    `reason` is `size`, `quota` or `count`.

    Example:
        >>> try:
        ...     await node.kv.bucket("files").put("video", bytes(2_000_000))
        ... except microos.LimitError as error:
        ...     print(error.reason)
        size
    """

    reason: str = "size"


class IncompleteBackupError(LimitError):
    """A backup lacks some durable data, such as events that didn't fit. The rest is in `data`.

    `reason` is `incomplete`. Save `data` all the same, because it can be restored.

    Example:
        >>> try:
        ...     data = await node.backup()
        ... except microos.errors.IncompleteBackupError as error:
        ...     data = error.data
    """

    reason: str = "incomplete"

    data: bytes = b""
    """The contents of the backup file, which is marked as incomplete."""

    lacks: tuple[str, ...] = ()
    """A description of each kind of data that is missing."""


class RemoteError(MicroosError):
    """The handler ran and failed, so it may have had side effects.

    If the handler failed with a microos error, for example from a nested call or a lock,
    `__cause__` is a copy of that error. `facts["type"]` is the name of the original exception
    class, and `facts["id"]` identifies the callee's log record. `reason` is normally `handler`; it
    is `caller` if the exception came from the caller's input stream. A background task that has no
    result also uses `timeout`, `crashed`, `interrupted`, `cancelled`, `expired` and `dropped`.

    The reason `overloaded` means that something the handler needed, at any depth, was overloaded.
    Back off as for `OverloadedError`. Such a failure isn't logged, so it has no `facts["id"]`.

    Example:
        >>> math = microos.Service("math")
        >>> @math.rpc
        ... async def divide(a: int, b: int) -> float:
        ...     return a / b
        >>> try:
        ...     await node.call(divide, 1, 0)
        ... except microos.RemoteError as error:
        ...     print(error.facts["type"])
        builtins.ZeroDivisionError
    """

    reason: str = "handler"


class LeaseLostError(MicroosError):
    """The lock was lost during its critical section, so another process may hold it by now.

    `reason` is `expired`, `revoked` or `stopping`. A task's attempt also gets this error, as
    `revoked`, if it may no longer store a step or a compensation.

    Example:
        >>> try:
        ...     async with node.sync.lock("nightly-report"):
        ...         print("building the report")
        ... except microos.LeaseLostError:
        ...     print("another node will finish it")
        building the report
    """

    reason: str = "expired"


class ProtocolError(MicroosError):
    """The base class for protocol violations.

    `reason` is `remote` or `local`, depending on which side is at fault, or `clock` if a peer's
    version clock is implausibly far ahead.

    Example:
        >>> try:
        ...     await node.config.set("orders.limit", 10)
        ... except microos.ProtocolError as error:
        ...     print(f"{error.reason} protocol violation: {error}")
        1
    """


class RemoteProtocolError(ProtocolError):
    """Another node violated the protocol, for example by sending a malformed response.

    Example:
        >>> quote = microos.remote("prices.quote", returns=int)
        >>> async def quote(item):
        ...     try:
        ...         return await node.call(quote, item)
        ...     except microos.RemoteProtocolError as error:
        ...         print(f"prices sent an invalid response: {error}")
    """

    reason: str = "remote"


class LocalProtocolError(ProtocolError):
    """This node violated the protocol, which indicates a bug in microos.

    Example:
        >>> try:
        ...     await node.config.set("orders.limit", 10)
        ... except microos.errors.LocalProtocolError as error:
        ...     print(f"please report this bug: {error}")
        1
    """

    reason: str = "local"


class StorageError(MicroosError):
    """The node's files can't be read or written.

    `reason` is `damaged`, `foreign`, `locked`, `full` or `failed`.

    Example:
        >>> async def main():
        ...     settings = microos.Settings.load(data_dir="/var/lib/orders")
        ...     try:
        ...         async with microos.aio.open(settings=settings) as node:
        ...             await node.wait_left()
        ...     except microos.StorageError as error:
        ...         raise SystemExit(f"cannot use the data directory: {error}")
    """

    reason: str = "failed"


class ShutdownError(MicroosError):
    """The node stopped before it had handed its data over to the remaining nodes.

    This error is raised when the `open()` block exits. The message describes which data is at risk
    and why. `reason` is `stalled` (`shutdown.stall_timeout`), `timeout` (`shutdown.drain_timeout`)
    or `aborted`.

    Example:
        >>> async def main():
        ...     try:
        ...         async with microos.aio.open() as node:
        ...             await node.wait_left()
        ...     except microos.errors.ShutdownError as error:
        ...         raise SystemExit(f"incomplete handover ({error.reason}): {error}")
    """

    reason: str = "stalled"


class SettingsError(MicroosError, ValueError):
    """One or more settings are invalid. The message lists one error per line.

    Args:
        errors: One validation error for each invalid setting.

    Example:
        >>> try:
        ...     microos.Settings(ring={"weight": 0})
        ... except microos.SettingsError as error:
        ...     print(error.errors)
        ('ring.weight: expected an integer >= 1 and <= 16, got (not shown)',)
    """

    reason: str = "settings"

    def __init__(self, errors: Sequence[str]) -> None:
        super().__init__("\n".join(errors), errors=tuple(errors))
        self.errors: tuple[str, ...] = tuple(errors)
        """One message for each invalid setting."""

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.errors,), vars(self)


def _name_of(kind: type[MicroosError]) -> str:
    name: str = vars(kind).get("_declared_name", kind.__name__)
    return name


def _stable_name(error: MicroosError) -> str:
    received = vars(error).get("_received")
    return str(received.names[0]) if received else _name_of(type(error))


def _state_of(error: MicroosError) -> dict[str, Any]:
    state: Any = object.__getstate__(error)
    if isinstance(state, tuple):  # The class defines `__slots__`.
        in_dict, in_slots = state
        return {**in_dict, **in_slots}
    return {**state}


def _is_public(name: str) -> bool:
    """Return whether an attribute is one of the application's fields."""
    is_ours = name in ("facts", "http_status") or hasattr(MicroosError, name)
    return not (is_ours or name.startswith("_"))


def _add_attributes(error: MicroosError, facts: dict[str, object]) -> None:
    for name, value in facts.items():
        is_method = callable(getattr(type(error), name, None))
        if _is_public(name) and not is_method:
            vars(error).setdefault(name, value)


def _causes(error: MicroosError) -> Iterator[MicroosError]:
    """Yield an error followed by the chain of nested handler failures that caused it."""
    seen: list[MicroosError] = []
    while not any(error is each for each in seen):  # Guard against cycles in the chain.
        seen.append(error)
        yield error
        if not (isinstance(error, RemoteError) and isinstance(error.__cause__, MicroosError)):
            return
        error = error.__cause__


def root_cause(error: MicroosError) -> MicroosError:
    """Return the original error behind a chain of nested `RemoteError`s.

    Args:
        error: Any microos error. It is returned unchanged unless it is a `RemoteError` that was
            caused by another microos error.
    """
    *_, original = _causes(error)
    return original


def __dir__() -> list[str]:
    return [*__all__, *(name for name in globals() if name.startswith("__"))]
