"""Validation errors that are safe to log, because they never quote the offending value."""

from __future__ import annotations

import re

import msgspec

SUPPORTED = "use built-in types, dataclasses, TypedDicts, msgspec Structs or pydantic models"
"""The remedy for a value or a type that cannot be encoded."""

_QUOTES_INPUT = re.compile(r"(Invalid (?:enum )?value) .*", re.DOTALL)


class InvalidValueError(ValueError):
    """A value does not match its declared type.

    Args:
        problem: What is wrong.
        path: Where it is wrong, such as `$.items[0].price`. Dict keys appear as `[...]`.
    """

    def __init__(self, problem: str, path: str = "$") -> None:
        super().__init__(problem if path == "$" else f"{problem} - at `{path}`")
        self.problem = problem
        self.path = path


def redacted(error: Exception) -> InvalidValueError:
    """Return a msgspec error, or an exception raised by a validator, without the value."""
    if not isinstance(error, msgspec.DecodeError):
        return InvalidValueError(f"validation raised {type(error).__name__}")
    if isinstance(error.__cause__, InvalidValueError):  # From a model inside a msgspec type.
        problem, inner_path = error.__cause__.problem, error.__cause__.path[1:]
        text = problem + str(error).removeprefix(str(error.__cause__))
    else:
        text, inner_path = str(error), ""
    # Split from the right, because the separator may also occur in a quoted value.
    found = re.fullmatch(r"(.*) - at (`key` in )?`(\$[^`]*)`", text, re.DOTALL)
    problem, is_key, path = found.groups() if found else (text, None, "$")
    problem = _QUOTES_INPUT.sub(r"\1", problem)
    return InvalidValueError(f"{problem} as a key" if is_key else problem, path + inner_path)
