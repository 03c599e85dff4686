"""Keeps an invalid setting or option out of its error, because it may be a misplaced password.

The error names the setting or the option, so the user can still find the value, and it names the
mistakes that a look at the value would have revealed.

Threads: any.
"""

import ast
import re
from contextlib import suppress

from microos._base.addresses.urls import redact_strictly
from microos._base.encoding.text import check_location

NOT_SHOWN = "(not shown)"

_STRING = r"""(?<!\w)b?(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
_NUMBER = r"(?<![\w.])-?\d[\d.e+]{0,4300}"
_VALUE = rf"{_STRING}|(?:^|(?<=got )|(?<=[\[(])|(?<=, )|(?<=: )){_NUMBER}"
"""A string, or a number that isn't part of a description such as `a string of 7 characters`."""
_INPUT = (
    rf"\bgot (?:{_STRING}|[^;])*"  # Our own wording. Any advice follows a semicolon.
    rf"|invalid (?:choice|\w+ value): {_STRING}"  # That of argparse.
    rf"|(?:{_STRING}|{_NUMBER}) is not "  # That of click.
)
_MISTAKES = {
    r"[\d.]+ ?[A-Za-z%]+": "is a number with a unit that isn't accepted here",
    r"\d+,\d+ ?[A-Za-z%]*": "has a comma between its digits",
}


def without_passwords(message: str) -> str:
    """Return the message of an error, without the input in it. Even a number may be a password."""
    mistakes: list[str] = []

    def hide(value: re.Match[str]) -> str:
        if value[0] == "''":
            return value[0]
        if mistake := _mistake_in(value[0]):
            mistakes.append(mistake)
        return NOT_SHOWN

    message = re.sub(_INPUT, lambda part: re.sub(_VALUE, hide, part[0]), message)
    if mistakes and mistakes[0] not in message:
        message = f"{message.removesuffix('.')}; {mistakes[0]}"
    return redact_strictly(message)


def _mistake_in(literal: str) -> str:
    """Describe what may be wrong with a value, given its `repr`, without showing any of it."""
    value = None
    with suppress(SyntaxError, ValueError):  # It may have been shortened.
        value = ast.literal_eval(literal)
    if not isinstance(value, str):
        return ""
    try:
        check_location(value, "the value")
    except ValueError as error:
        return str(error)
    for pattern, mistake in _MISTAKES.items():
        if re.fullmatch(pattern, value):
            return f"the value {mistake}"
    return ""
