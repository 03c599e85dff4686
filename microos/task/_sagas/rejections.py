"""Stores the rejection of a step in place of its result, and tells which ones have ended a task.

A task that catches a rejection makes a decision, such as to book a standard room because the suite
is sold out. If a later attempt asked for the suite again, the guest could end up with both.

Encoding and decoding run the application's code, so they belong in the step's own thread.

Threads: any.
"""

import threading
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from typing import TypeGuard

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.failures.exceptions import ORIGIN, Origin, is_raised_as, leaves_of, origin_of
from microos._base.telemetry.log_record import describe_error
from microos._base.values import UNTYPED
from microos.errors import MicroosError, RejectedError
from microos.router._calls.error_classes import (
    capture,
    class_paths,
    classes_at,
    is_application_error,
    restore,
)
from microos.rpc.failure import error_to_frame, frame_to_error
from microos.rpc.messages import FailureFrame

_PREFIX = b"\xc1"
"""Tells a rejection from a result, because no MessagePack value starts with this byte.

A field in `StoredStep` would make every step larger, and so change how old log entries replay.
"""


class _StepError(msgspec.Struct, frozen=True, array_like=True):
    frame: FailureFrame
    origin: Origin
    class_paths: list[str]
    """Several classes may have the same name, and the same `except` clause must match again."""
    facts: dict[str, bytes]
    """The facts of a built-in error. The frame would turn a list, for example, into a string."""


class _StepRejection(msgspec.Struct, frozen=True, array_like=True):
    description: str
    errors: list[_StepError]
    is_group: bool
    steps: list[str]
    """The step, and the nested steps whose rejections it has passed on."""


_decode_rejection: Decoder[_StepRejection] = Decoder(_StepRejection)


def is_rejection(error: BaseException) -> bool:
    """Return whether an error, or every error in a group, is a decision of the application."""
    return all(map(_is_decision, leaves_of(error)))


def holds_rejection(data: bytes) -> bool:
    return data.startswith(_PREFIX)


def describe_rejection(data: bytes) -> str:
    return _decode_rejection(data.removeprefix(_PREFIX)).description


class AttemptRejections:
    """The rejections of one attempt's steps. Any of the application's threads may use it.

    Args:
        stored: What earlier attempts have stored, by step, oldest first.
    """

    def __init__(self, stored: dict[str, bytes]) -> None:
        self._mutex = threading.Lock()
        self._raised: list[tuple[MicroosError, list[str]]] = []
        """Each error that the task has received, with its `_StepRejection.steps`."""
        self._latest: set[str] = set()
        """The steps that were rejected since the last one started, so no fallback has begun."""
        trailing = takewhile(lambda name: holds_rejection(stored[name]), reversed(stored))
        self._passed = stored.keys() - trailing
        """The steps that an earlier attempt has got past, even if this one doesn't."""

    def note_step_start(self) -> None:
        with self._mutex:
            self._latest.clear()

    def encode(self, step: str, error: Exception) -> bytes:
        """Return what to store for a step whose function has raised a rejection."""
        errors = list(filter(_is_decision, leaves_of(error)))
        with self._mutex:
            steps = sorted({step} | self._steps_behind(error))
            # The rejection may get stored even if the step is cancelled before it can raise it.
            self._latest.add(step)
        rejection = _StepRejection(
            description=describe_error(errors[0], limits.HANDLER_ERROR_LENGTH),
            errors=[_pack(each) for each in errors],
            is_group=isinstance(error, ExceptionGroup),
            steps=steps,
        )
        return _PREFIX + encode(rejection)

    def decode(self, step: str, data: bytes) -> Exception:
        """Return the exception to raise for a stored rejection."""
        rejection = _decode_rejection(data.removeprefix(_PREFIX))
        errors = [_unpack(each) for each in rejection.errors]
        with self._mutex:
            self._raised += [(each, rejection.steps) for each in errors]
            self._latest |= set(rejection.steps) - self._passed
        if rejection.is_group:
            return ExceptionGroup(f"step {step!r} was rejected", errors)
        return errors[0]

    def ending_steps(self, error: BaseException) -> tuple[str, ...]:
        """Return the steps whose rejections have made the task raise `error`."""
        with self._mutex:
            steps = self._steps_behind(error)
            if is_rejection(error):
                # Add all that were rejected since the last step started. The task may have
                # collected their errors, as with `gather`, and then raised just one.
                steps |= self._latest
        return tuple(sorted(steps))

    def _steps_behind(self, error: BaseException) -> set[str]:
        causes = self._steps_among(_chain(error, with_context=False))
        # Whatever fails in an `except` block has the rejection as its context, even if a fallback
        # has taken effect there. The context therefore only counts until another step starts.
        contexts = self._steps_among(_chain(error, with_context=True))
        return causes | (contexts & self._latest)

    def _steps_among(self, errors: Iterator[BaseException]) -> set[str]:
        ids = set(map(id, errors))  # Errors that are dataclasses compare by value.
        return {step for error, steps in self._raised if id(error) in ids for step in steps}


def _is_decision(error: BaseException) -> TypeGuard[MicroosError]:
    """Return whether an error is a rejection from the task's code or from a handler that it called.

    Our own rejections, as for a full quota, say nothing about what the next attempt will get.
    """
    if not (isinstance(error, MicroosError) and is_raised_as(error, RejectedError)):
        return False
    return origin_of(error) in ("application", "callee") or is_application_error(error)


def _chain(error: BaseException, *, with_context: bool) -> Iterator[BaseException]:
    """Yield an error, and all those that it contains or was raised from."""
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        each = pending.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        pending.append(each.__cause__)
        if with_context:
            pending.append(each.__context__)
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions


def _pack(error: MicroosError) -> _StepError:
    capture(error)
    facts = {}
    if not is_application_error(error):
        for name, value in error.facts.items():
            with suppress(Exception):  # The frame has it as a string, as a caller would get it.
                data = UNTYPED.encode(value)
                if UNTYPED.decode(data) == value:
                    facts[name] = data
    return _StepError(error_to_frame(1, error, None), origin_of(error), class_paths(error), facts)


def _unpack(stored: _StepError) -> MicroosError:
    error = restore(frame_to_error(stored.frame), classes_at(stored.class_paths))
    vars(error)[ORIGIN] = stored.origin
    error.facts.update({name: UNTYPED.decode(data) for name, data in stored.facts.items()})
    return error
