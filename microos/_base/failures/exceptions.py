"""Helpers that classify, name and unwrap exceptions.

The exception classes themselves are defined in `microos.errors`.

Threads: any.
"""

import gc
import sys
from copy import copy
from pathlib import PurePath
from types import TracebackType
from typing import Literal, Self

from microos import errors
from microos.errors import (
    MicroosError,
    OverloadedError,
    RejectedError,
    RemoteError,
    SettingsError,
    ShutdownError,
    UnavailableError,
    UncertainError,
    root_cause,
)

Origin = Literal["application", "callee", "microos", "request"]
"""`callee` is the application at the other end of a call."""

ORIGIN = "_origin"
"""The name of the attribute that holds an error's `Origin`, which `MicroosError.__new__` sets."""

RAISED_AS = "_raised_as"
"""The name of the attribute that holds the built-in class as which an error was received."""

TASK_OUTCOME = "_task_outcome"
"""The name of the attribute that marks an error as one from the `raises` of its task."""

RESULT_MISMATCH = "result_mismatch"
"""The fact that a handler has returned, but its result doesn't fit a declared type."""

TIMED_OUT_IN_QUEUE = "timed_out_in_queue"
"""The fact that a call has missed its deadline because its instance is overloaded."""

RELEASED_MAX = 1000
"""The number of linked errors after which `release_frames` leaves the rest to the collector."""

EARLIER_FRAMES_MAX = 30
"""The number of frames from earlier failures that an error keeps if it is raised again."""

_BY_NAME = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, MicroosError)
}
del _BY_NAME[SettingsError.__name__]  # Its constructor takes a list of problems, not a message.


def error_from_name(name: str, message: str, reason: str) -> MicroosError:
    """Reconstruct an error that was sent over the wire by class name.

    Falls back to a plain `MicroosError` if the class name isn't recognized.
    """
    return _BY_NAME.get(name, MicroosError)(message, reason=reason)


def public_error_name(error: MicroosError) -> str:
    """Return the name of the error's closest public base class, which peers can reconstruct."""
    raised: type = vars(error).get(RAISED_AS, type(error))
    return next(kind.__name__ for kind in raised.__mro__ if kind.__module__ == errors.__name__)


def is_raised_as(error: BaseException, kinds: type | tuple[type, ...]) -> bool:
    """Like `isinstance`, but go by the provider's class, since a caller's may have other bases."""
    return issubclass(vars(error).get(RAISED_AS, type(error)), kinds)


def is_overload(error: BaseException | None) -> bool:
    """Return whether an operation, or one that its handler needed, was refused for lack of room.

    Rate limits, quotas and contention for a record don't count, because the callee may be idle.
    """
    if isinstance(error, OverloadedError):
        return error.reason not in ("rate_limit", "quota", "contention")
    return isinstance(error, RemoteError) and error.reason == "overloaded"


def is_load_symptom(error: BaseException) -> bool:
    """Return whether overload could have caused an error, such as a timeout or a lost quorum.

    Unlike `is_overload`, this proves nothing. But such errors tend to hit every request at once,
    so logs and traces keep only a few examples of them.
    """
    error = unwrap_group(error)
    if isinstance(error, RemoteError) and not is_overload(error):
        error = root_cause(error)
    return is_overload(error) or isinstance(error, UnavailableError | UncertainError)


def importable_name(module: str) -> str:
    """Return the name that other processes would import a module by, resolving `__main__`."""
    if module not in ("__main__", "__mp_main__"):  # `multiprocessing` uses `__mp_main__`.
        return module
    script = sys.modules.get(module)
    spec = getattr(script, "__spec__", None)
    if spec:  # The script was started with `python -m`.
        return str(spec.name)
    path = getattr(script, "__file__", None)
    return PurePath(path or "__main__").stem


def is_microos_module(module: str) -> bool:
    """Return whether a module belongs to microos, as opposed to the application."""
    return module.startswith("microos.")


def origin_of(error: MicroosError) -> Origin:
    """Return whether the application or microos created an error, or a request caused it.

    If the error propagates out of a handler, its origin determines which exception the caller
    receives (`service/_error_boundary.py`).
    """
    origin: Origin = vars(error)[ORIGIN]
    return origin


def mark_as_request_error[E: MicroosError](error: E) -> E:
    """Mark an error as caused by the incoming request, so that it reaches the caller unchanged.

    Any other error that microos raises while serving a call is reported as a handler failure.
    """
    vars(error)[ORIGIN] = "request"
    return error


def copy_error(error: Exception) -> Exception:
    """Return an error for one more caller, so that the callers don't share a traceback.

    An error whose constructor doesn't accept its own `args` can't be copied, and is shared anyway.
    """
    try:
        copied = copy(error)
    except Exception:
        return error
    copied.__cause__ = error.__cause__
    return copied


class MultiStepChange:
    """A context manager that keeps an operation from denying the effect of its earlier steps.

    `UnavailableError` and `RejectedError` promise that nothing happened, but a step can only
    promise that for itself. Once `progress` is set, the block raises `UncertainError` instead.
    """

    def __init__(self, progress: str = "") -> None:
        self.progress = progress
        """A clause that says what has, or may have, taken effect. Empty while nothing has."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self.progress and isinstance(error, UnavailableError | RejectedError):
            raise UncertainError(
                f"{self.progress}, but a later step failed ({error}); check the current state "
                "before you retry",
                reason="interrupted",
            ) from error


def report_incomplete_shutdown(failure: ShutdownError, error: BaseException) -> None:
    """Report an incomplete handover when the node's `async with` block has already raised `error`.

    If `error` is a genuine failure, it takes precedence, and `failure` is attached to it as a note.
    Cancellation, Ctrl-C and `sys.exit(0)` are only requests to stop and usually result in exit code
    0, so in those cases `failure` is raised instead.
    """
    if not _is_genuine_failure(error):
        raise failure from error
    if error is not failure:
        error.add_note(f"in addition, the node did not shut down cleanly: {failure}")


def _is_genuine_failure(error: BaseException) -> bool:
    if isinstance(error, Exception | GeneratorExit):
        return True
    if isinstance(error, SystemExit):
        return bool(error.code)
    return isinstance(error, BaseExceptionGroup) and error.subgroup(Exception) is not None


def redact_pydantic_input(text: str) -> str:
    """Remove the inputs that pydantic quotes in the message of a `ValidationError`."""
    if "input_value=" not in text:
        return text
    return "\n".join(map(_without_input_value, text.split("\n")))


def _without_input_value(line: str) -> str:
    # The input may contain either marker, so it extends from the first one to the last. A regular
    # expression would scan the rest of the line once for each `input_value=`.
    before, _, rest = line.partition("input_value=")
    _, marker, after = rest.rpartition(", input_type=")
    return f"{before}input_type={after}" if marker else line


def leaves_of(error: BaseException) -> list[BaseException]:
    """Return the errors in a group and in its nested groups, or else the error itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in leaves_of(each)]
    return [error]


def unwrap_group(error: BaseException) -> BaseException:
    """Unwrap the single-exception groups that nurseries raise. Other errors are returned as is."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def release_frames(error: BaseException | None) -> None:
    """Free the local variables of the functions that an error, its causes and its parts have ended.

    Call this once the application's failure has been reported, and no caller is going to get it. An
    error often leads back to itself, as when a retry loop keeps it in a variable, or when it comes
    out of `asyncio.TaskGroup`. Its frames would then wait for a full garbage collection, which a
    large application rarely runs. The traceback stays, for the log handlers that format it later.

    This runs the application's finalizers, so the node must go through `Adapter.discard`.
    """
    errors = [error]
    seen: list[BaseException] = []  # A chain may be circular, and an error may be unhashable.
    while errors and len(seen) < RELEASED_MAX:
        error = errors.pop()
        if error is None or any(each is error for each in seen):
            continue
        seen.append(error)
        errors += (error.__cause__, error.__context__)
        if isinstance(error, BaseExceptionGroup):
            errors += error.exceptions
        _clear_traceback(error)


def release_all(errors: list[BaseException]) -> None:
    """Release errors and empty their list, so that this thread also drops the last reference."""
    while errors:
        release_frames(errors.pop())


def _clear_traceback(error: BaseException) -> None:
    entries: list[TracebackType] = []
    traceback = error.__traceback__
    while traceback is not None:
        entries.append(traceback)
        traceback = traceback.tb_next

    # Python adds to an error's traceback each time it is raised, so that of a module-level error
    # grows forever, and so would the cost of each failure. So we drop its oldest entries, in a
    # copy, because a log record that has yet to be formatted may refer to any of them. We can't
    # drop all that have been cleared: if the cleanup of the previous call was late, it has cleared
    # the frames of this call's handler too.
    earlier = [index for index, each in enumerate(entries) if not each.tb_frame.f_trace_lines]
    if len(earlier) > EARLIER_FRAMES_MAX and earlier[0] > 0:
        for each in reversed(entries[: earlier[EARLIER_FRAMES_MAX]]):
            traceback = TracebackType(traceback, each.tb_frame, each.tb_lasti, each.tb_lineno or 0)
        BaseException.with_traceback(error, traceback)  # This even works for a frozen dataclass.

    for each in entries:
        frame = each.tb_frame
        # A coroutine that has caught the error and passed it on may be waiting for more work, and
        # `clear` would close it. Python only tracks a frame once its function has ended.
        if gc.is_tracked(frame):
            frame.clear()
            # A frame takes no attributes of ours, but this flag has no other use once it has ended.
            frame.f_trace_lines = False
