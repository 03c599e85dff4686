"""Converts the errors of tasks that failed in format 3 or earlier."""

from typing import Any

from msgspec.msgpack import decode

from microos._base.encoding.codec import DECODE_ERRORS, encode_in_order

# Positions in `FailureFrame`, counting its tag, and in `ErrorCause`.
_SUBCLASS = 9
_CAUSES = 10
_SUBCLASS_OF_CAUSE = 6


def with_stable_names(failure: bytes) -> bytes:
    """Return an encoded `FailureFrame` that names its classes `Name`, not `module:Outer.Name`.

    Otherwise, `TaskHandle.result` would raise a base class in place of the application's own.
    """
    try:
        frame: list[Any] = decode(failure, type=list[Any])
        subclasses = [frame[_SUBCLASS], *(cause[_SUBCLASS_OF_CAUSE] for cause in frame[_CAUSES])]
        for subclass in filter(None, subclasses):
            subclass[0] = [name.rpartition(":")[2].rpartition(".")[2] for name in subclass[0]]
    except (*DECODE_ERRORS, LookupError, TypeError, AttributeError):
        return failure  # It is empty if no exception has failed the task, and was never validated.
    return encode_in_order(frame)
