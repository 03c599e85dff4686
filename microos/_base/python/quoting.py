"""Keeps an invalid setting or option out of its error, because it may be a misplaced password.

The error names the setting or the option, so the user can still find the value.

Threads: any.
"""

import re

from microos._base.addresses.urls import redact_strictly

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


def without_passwords(message: str) -> str:
    """Return the message of an error, without the input in it. Even a number may be a password."""

    def hide(value: re.Match[str]) -> str:
        return value[0] if value[0] == "''" else NOT_SHOWN

    return redact_strictly(re.sub(_INPUT, lambda part: re.sub(_VALUE, hide, part[0]), message))
