"""All errors of microos, grouped by what the caller can do next.

    MicroosError
    ├── UnavailableError      nothing happened; it is safe to try again, later or elsewhere
    │   ├── NoMemberError         no instance of the service is usable
    │   ├── NoQuorumError         too few voters or replicas answered
    │   ├── OverloadedError       too many requests are waiting or running
    │   └── CircuitOpenError      the circuit breaker is open
    ├── UncertainError        it may have happened; retry only idempotent operations
    ├── RejectedError         the request was refused; trying again will not help
    │   ├── UnauthorizedError     the caller is unknown or not allowed
    │   ├── ConflictError         the value or document has changed since it was read
    │   └── LimitError            too large, too many or too long
    ├── RemoteError           the handler started and failed; `__cause__` may say why
    ├── LeaseLostError        the lock was lost before its block ended
    ├── ProtocolError         the protocol was broken
    │   ├── RemoteProtocolError   by another node
    │   └── LocalProtocolError    by this node: a bug in microos
    ├── StorageError          the node's files cannot be used
    ├── ShutdownError         the node stopped before it had handed over its data
    └── SettingsError         wrong settings; reports all of them before any socket opens

The first three are the whole retry policy. FoundationDB groups its errors the same way: by
whether to retry and whether the change may have been committed.

Every error has a `reason`, one of a fixed set of words per class, and further facts as fields.
A message names the subject, says what is wrong and what to do about it, on one line.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import Any, Literal, Self

__all__ = [
    "CircuitOpenError",
    "ConflictError",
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
    """Base class of all errors that microos raises on purpose."""

    reason: str = ""
    """One of a fixed set of words. The docstring of each class lists them."""

    facts: dict[str, object]
    """Further details, by name."""

    _load: object = None
    """The load that the callee reported with the error (`rpc.messages.Load`), if any."""

    _origin: Literal["application", "microos", "request"]
    """Who created the error, which decides what a handler's caller sees (`service/_serving.py`)."""

    def __new__(cls, /, *args: Any, **kwargs: Any) -> Self:
        # Not in `__init__`, which subclasses such as dataclasses replace without calling it.
        error = super().__new__(cls, *args)
        creator = sys._getframe(1).f_globals.get("__name__", "")
        vars(error).update(
            facts={}, _origin="microos" if creator.startswith("microos.") else "application"
        )
        return error

    def __init__(self, message: str = "", *, reason: str | None = None, **facts: object) -> None:
        super().__init__(message)
        if reason is not None:
            self.reason = reason
        self.facts = facts


class UnavailableError(MicroosError):
    """Nothing happened; try again.

    `deadline`, `taken`, `draining`, `connection_lost`, `unknown_token`, `bind`, `storage`.
    """

    reason = "deadline"


class NoMemberError(UnavailableError):
    """No usable instance of a service. `unknown_service`, `none_usable`."""

    reason = "unknown_service"


class NoQuorumError(UnavailableError):
    """Too few nodes answered to form a quorum. `voters`, `replicas`."""

    reason = "voters"


class OverloadedError(UnavailableError):
    """The node or the callee has too much to do; slow down.

    `queue_full`, `pending`, `rate_limit`, `shed`.
    """

    reason = "queue_full"


class CircuitOpenError(UnavailableError):
    """The circuit breakers of all instances are open. `open`."""

    reason = "open"


class UncertainError(MicroosError):
    """The request was sent but not answered, so it may have happened.

    `deadline`, `connection_lost`, `interrupted`.
    """

    reason = "deadline"


class RejectedError(MicroosError):
    """The request was rejected. `bad_request`, `unknown_endpoint`, `cluster`, `version`.

    Durable buckets add `no_data_dir` and `bucket_kind`.

    Raise it, or a subclass of your own, from a handler to reject a call. A subclass arrives with
    its attributes if the caller has imported it, and otherwise as its nearest imported base class.
    """

    reason = "bad_request"


class UnauthorizedError(RejectedError):
    """The caller is unknown or not allowed.

    `unauthenticated`, `forbidden`, `no_token`, and those of OAuth 2: `invalid_client`,
    `invalid_grant`, `invalid_scope`, `unauthorized_client`.
    """

    reason = "forbidden"


class ConflictError(RejectedError):
    """The value or document is not in the required version. `version`, `exists`, `absent`."""

    reason = "version"


class LimitError(RejectedError):
    """Too large, too many or too long. `size`, `quota`, `count`."""

    reason = "size"


class RemoteError(MicroosError):
    """The handler started and then failed, so it may have had side effects. `handler`.

    If it failed with a microos error, such as that of a nested call or a lock, `__cause__` is a
    copy of that error. The facts `type` and `id` name the exception and the callee's log record.
    """

    reason = "handler"


class LeaseLostError(MicroosError):
    """The lock was lost before its block ended. `expired`, `revoked`, `stopping`."""

    reason = "expired"


class ProtocolError(MicroosError):
    """Bytes or calls that break the protocol. `remote`, `local`."""


class RemoteProtocolError(ProtocolError):
    """Another node broke the protocol."""

    reason = "remote"


class LocalProtocolError(ProtocolError):
    """This node broke the protocol: a bug in microos."""

    reason = "local"


class StorageError(MicroosError):
    """The node's files cannot be used. `damaged`, `foreign`, `locked`, `full`, `failed`."""

    reason = "failed"


class ShutdownError(MicroosError):
    """The node stopped before it had handed its data to the nodes that remain.

    `open()` raises it on exit. The message names the data at risk and the cause, and `reason` is
    `stalled` (`shutdown.stall_timeout`), `timeout` (`shutdown.drain_timeout`) or `aborted`.
    """

    reason = "stalled"


class SettingsError(MicroosError, ValueError):
    """Wrong settings. The message has one line for each."""

    reason = "settings"

    def __init__(self, errors: Sequence[str]) -> None:
        super().__init__("\n".join(errors), errors=tuple(errors))
        self.errors = tuple(errors)
        """One message for each invalid setting."""


def _causes(error: MicroosError) -> Iterator[MicroosError]:
    """Yield an error and, if it is the failure of a handler, the errors that led to it."""
    seen: list[MicroosError] = []
    while not any(error is each for each in seen):  # Causes can form a cycle.
        seen.append(error)
        yield error
        if not (isinstance(error, RemoteError) and isinstance(error.__cause__, MicroosError)):
            return
        error = error.__cause__


def root_cause(error: MicroosError) -> MicroosError:
    """Return the error at the end of a chain of failed handlers; any other error is its own."""
    return [*_causes(error)][-1]


def __dir__() -> list[str]:
    return [*__all__, *(name for name in globals() if name.startswith("__"))]
