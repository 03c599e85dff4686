"""Type checks for the arguments of public functions.

Threads: any.
"""

from numbers import Real

from microos._base.failures.excerpts import quoted


def require_str(argument: str, value: object) -> None:
    """Raise a `TypeError` that names the argument if `value` is not a string."""
    if not isinstance(value, str):
        shown = f" {value!r}" if isinstance(value, Real) else ""  # Bytes may be a password.
        raise TypeError(
            f"{argument} must be a str, got {type(value).__name__}{shown}; convert it to a string"
        )


def require_seconds(argument: str, value: object) -> None:
    """Raise a `TypeError` that names the argument if `value` is not a number."""
    # Testing for an abstract base class is slow, so the usual types come first.
    if not isinstance(value, (float, int, Real)):
        raise TypeError(
            f"{argument} must be a number of seconds, got {type(value).__name__} {quoted(value)}"
        )


def require_unix_time(argument: str, value: object) -> None:
    """Raise a `TypeError` that names the argument if `value` is not a number."""
    if not isinstance(value, Real):
        raise TypeError(
            f"{argument} must be a Unix time, such as `time.time() - 3600` or a datetime's "
            f"`timestamp()`, got {type(value).__name__} {quoted(value)}"
        )


def require_count(argument: str, value: object) -> None:
    """Raise an error that names the argument if `value` is not a non-negative integer."""
    if not isinstance(value, int):
        raise TypeError(
            f"{argument} must be an integer, got {type(value).__name__} {quoted(value)}"
        )
    if value < 0:
        raise ValueError(f"{argument} must be non-negative, got {value}")


def require_bool(argument: str, value: object) -> None:
    """Raise a `TypeError` that names the argument if `value` is neither True nor False."""
    if not isinstance(value, bool):
        raise TypeError(f"{argument} must be True or False, got {quoted(value)}")
