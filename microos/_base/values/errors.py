"""Validation errors that are safe to log, because they never quote the offending value."""

import re
from collections.abc import Iterator
from typing import Any

import msgspec

from microos._base import limits

SUPPORTED = "use built-in types, dataclasses, TypedDicts, msgspec Structs or pydantic models"
"""The hint appended to error messages about a value or a type that cannot be encoded."""

_QUOTES_INPUT = re.compile(r"(Invalid (?:enum )?value) .*", re.DOTALL)

_WORD = re.compile(r"(?<![\w@./+-])[\w@./+-]*\w")
"""Without the lookbehind, a run of punctuation would be scanned once from each of its positions."""


class InvalidValueError(ValueError):
    """A value doesn't match its declared type.

    Args:
        problem: A description of the validation error.
        path: Its location, such as `$.items[0].price`. Dict keys appear as `[...]`.
    """

    def __init__(self, problem: str, path: str = "$") -> None:
        super().__init__(problem if path == "$" else f"{problem} - at `{path}`")
        self.problem = problem
        self.path = path


class SubstituteError(InvalidValueError):
    """A dict or an ORM object was passed in place of a record, and may have undeclared fields."""


def redact_input(message: str, plain: Any) -> str:
    """Truncate a custom validator's message, and redact the words that also occur in its input."""
    # Each word is looked up in the whole input, so the number of words must be bounded. A word
    # that is cut in two still occurs in the input.
    message = message[: limits.HANDLER_ERROR_LENGTH]
    leaves = " ".join(map(_normalize, _leaves(plain)))

    def redact(word: re.Match[str]) -> str:
        letters = _normalize(word[0])
        # Short words such as "is" would match almost any input by chance.
        is_from_input = len(letters) > 3 and letters in leaves
        return "..." if is_from_input else word[0]

    return _WORD.sub(redact, message)


def _leaves(plain: Any) -> Iterator[str]:
    if isinstance(plain, dict):
        for item in plain.values():
            yield from _leaves(item)
    elif isinstance(plain, list | tuple | set):
        for item in plain:
            yield from _leaves(item)
    else:
        yield str(plain)


def _normalize(text: str) -> str:
    return re.sub(r"[\W_]+", "", text).casefold()


def redact_error(error: Exception, plain: Any = None) -> InvalidValueError:
    """Convert a msgspec error or a validator's exception to an error with the value redacted.

    Args:
        plain: The data that failed validation, whose words are removed from custom messages.
    """
    # Validators often use `assert`, whose message is worth keeping.
    if isinstance(error, AssertionError) and str(error):
        return InvalidValueError(redact_input(str(error), plain))
    if isinstance(error, msgspec.DecodeError):
        return _redact_msgspec_error(error, plain)
    # The message of an arbitrary exception could contain anything, so keep only its type.
    return InvalidValueError(f"validation raised {type(error).__name__}")


def _redact_msgspec_error(error: msgspec.DecodeError, plain: Any) -> InvalidValueError:
    cause = error.__cause__
    if isinstance(cause, InvalidValueError):
        # A nested pydantic model raised this, and msgspec appended the model's own location. Take
        # the location within the model out of the message, so that the two can be joined.
        message = cause.problem + str(error).removeprefix(str(cause))
        inner_path = cause.path.removeprefix("$")
    else:
        message = str(error)
        inner_path = ""

    description, outer_path, is_key = _split_location(message)
    unquoted = _QUOTES_INPUT.sub(r"\1", description)  # Cut "Invalid value 'x'" off before 'x'.

    # msgspec passes on the text of its cause, such as an error in `__post_init__`, which may quote
    # the input. If there is an inner path, the nested model's codec has redacted it already.
    may_quote_input = cause is not None and not inner_path
    redacted = redact_input(unquoted, plain) if may_quote_input else unquoted

    problem = f"{redacted} as a key" if is_key else redacted
    return InvalidValueError(problem, outer_path + inner_path)


def _split_location(message: str) -> tuple[str, str, bool]:
    """Split a msgspec message into the problem, its path, and whether it concerns a dict key."""
    # The first group is greedy, because the separator may also occur in a quoted value.
    match = re.fullmatch(r"(.*) - at (`key` in )?`(\$[^`]*)`", message, re.DOTALL)
    if match is None:
        return message, "$", False
    problem, key_marker, path = match.groups()
    return problem, path, key_marker is not None
