"""Keeps an invalid setting or option out of its error, if it may be a misplaced password.

The error names the setting or the option, so the user can still find the value.

Threads: any.
"""

import re

from microos._base.addresses.urls import redact_urls

NOT_SHOWN = "(not shown)"

_STRING = r"""(?<!\w)b?('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
_INPUT = (
    r"\bgot .*"  # Our own wording.
    rf"|invalid (?:choice|\w+ value): {_STRING}"  # That of argparse.
    rf"|{_STRING} is not "  # That of click.
)
_HARMLESS = r".{0,5}|[\d .,:/\[\]+-]+[a-z]{0,2}|localhost(:\d+)?|[\w-]+\.[\w.-]+:\d+"
"""Text that is too short for a password, or is a number, a duration or an address."""


def without_passwords(message: str) -> str:
    """Return the message of an error, without the input in it that may be a password."""

    def hide(string: re.Match[str]) -> str:
        return string[0] if re.fullmatch(_HARMLESS, string[1][1:-1]) else NOT_SHOWN

    return redact_urls(re.sub(_INPUT, lambda part: re.sub(_STRING, hide, part[0]), message))
