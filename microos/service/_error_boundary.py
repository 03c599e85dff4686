"""Decides which error a caller receives when its handler raises an exception.

An error must accurately describe the caller's own request, so only the following errors are sent
to the caller unchanged:

- a microos error about the request itself, such as invalid arguments (`mark_as_request_error`);
- a `RejectedError` that was created by the application or belongs to an application-defined
  subclass;
- an `UnavailableError` that middleware created before the handler started.

Any other exception is wrapped in a `RemoteError` that carries an error ID, and the same ID is
logged with the traceback. Errors from nested calls, locks and the KV store are also wrapped, and
become the `RemoteError`'s cause. If such errors were sent unchanged, the caller would wrongly
conclude that its call had no effect, or that its request was invalid. If a dependency is
overloaded, the reason is `overloaded` and nothing is logged, since that would only add to the load.

`MicroosError.__new__` records where an error was created by inspecting the calling frame
(`sys._getframe(1)`): an error created in a `microos.*` module is attributed to microos, and any
other error to the application. For example, a `ConflictError` that a handler raises directly
reaches the caller unchanged, whereas one raised by a bucket operation inside the handler becomes a
`RemoteError`.

Threads: any.
"""

from collections.abc import Callable
from typing import NamedTuple

from microos._base import limits
from microos._base.failures.exceptions import (
    RESULT_MISMATCH,
    TASK_OUTCOME,
    TIMED_OUT_IN_QUEUE,
    is_overload,
    is_raised_as,
    leaves_of,
    origin_of,
    unwrap_group,
)
from microos._base.telemetry.log_record import describe_error, log_event
from microos._endpoints.endpoint import Endpoint
from microos.errors import MicroosError, RejectedError, RemoteError
from microos.router._calls.error_classes import is_application_error
from microos.router._retries.retry import TRANSIENT

ID_BYTES = 6
"""The length in bytes of the random ID that correlates a `RemoteError` with its log record."""


class ErrorBoundary(NamedTuple):
    """Converts exceptions from application code into errors that can be sent to the caller."""

    observe: Callable[[str, object], None]
    entropy: Callable[[int], bytes]
    remote_traceback: bool
    passes_errors_through: bool

    def error_for_caller(
        self, endpoint: Endpoint, error: Exception | SystemExit, *, is_own: bool
    ) -> MicroosError:
        """Convert a handler's exception into the error that its caller should receive."""
        if endpoint.is_task and (declared := self._declared_error(endpoint, error)) is not None:
            vars(declared)[TASK_OUTCOME] = True
            return declared
        unwrapped = unwrap_group(error)  # Nurseries wrap exceptions in groups.
        if isinstance(unwrapped, MicroosError) and self._may_send_unchanged(endpoint, unwrapped):
            return unwrapped
        # An event or a task has no caller to tell, so its failure must always be logged.
        if not is_own and all(map(_is_due_to_overload, leaves_of(error))):
            failure = _wrap_overload(endpoint, leaves_of(error)[0])
        else:
            failure = self._log_and_wrap(endpoint, error)
        failure.__cause__ = _microos_error_in(error) or error
        failure.__context__ = error  # A task's worker takes the original exception from here.
        return failure

    def _declared_error(self, endpoint: Endpoint, error: BaseException) -> MicroosError | None:
        """Return an error that `raises` lists, or the first of a group that has no other kind."""
        leaves = leaves_of(error)
        declared = [
            each
            for each in leaves
            if isinstance(each, endpoint.raises) and self._may_send_unchanged(endpoint, each)
        ]
        return declared[0] if len(declared) == len(leaves) else None

    def _may_send_unchanged(self, endpoint: Endpoint, error: MicroosError) -> bool:
        """Return whether an error describes the caller's own request, rather than a nested one."""
        if self.passes_errors_through or origin_of(error) == "request":
            return True
        if not is_raised_as(error, RejectedError):
            # A transient error would make a promise about the call, such as that it never started.
            return isinstance(error, endpoint.raises) and not is_raised_as(error, TRANSIENT)
        return origin_of(error) == "application" or is_application_error(error)

    def _log_and_wrap(self, endpoint: Endpoint, error: Exception | SystemExit) -> RemoteError:
        """Log a handler's exception, and return a `RemoteError` with the same ID."""
        error_id = self.entropy(ID_BYTES).hex()
        cause = unwrap_group(error)
        text = describe_error(cause, limits.HANDLER_ERROR_LENGTH)
        traceback = endpoint.format_traceback(error)

        # A task's failure is logged by its worker instead, which may be another process.
        if not endpoint.is_task:
            log_event(
                self.observe,
                "error",
                "service.handler_failed",
                endpoint=endpoint.name,
                id=error_id,
                error=text,
                traceback=traceback,
                exc_info=cause,
            )

        # The caller always gets the ID with which to find that record, but the traceback only if
        # the settings allow it.
        facts: dict[str, object] = {
            "type": f"{type(cause).__module__}.{type(cause).__qualname__}",
            "id": error_id,
        }
        if RESULT_MISMATCH in vars(cause):
            facts[RESULT_MISMATCH] = True
        if self.remote_traceback:
            facts["traceback"] = traceback
        return RemoteError(f"{endpoint.name}: the handler raised {text}", reason="handler", **facts)


def _is_due_to_overload(error: BaseException) -> bool:
    has_queued = isinstance(error, MicroosError) and TIMED_OUT_IN_QUEUE in error.facts
    return has_queued or is_overload(error)


def _wrap_overload(endpoint: Endpoint, cause: BaseException) -> RemoteError:
    text = describe_error(cause, limits.HANDLER_ERROR_LENGTH)
    return RemoteError(
        f"{endpoint.name}: the handler raised {text}",
        reason="overloaded",
        type=f"{type(cause).__module__}.{type(cause).__qualname__}",
    )


def _microos_error_in(error: BaseException) -> MicroosError | None:
    """Return the error if it is a `MicroosError`, or the first one in an exception group."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(_microos_error_in, error.exceptions)), None)
    return error if isinstance(error, MicroosError) else None
