"""Quotes input in error messages, without copying a megabyte of it into a log or a response.

Threads: any.
"""

import reprlib

from microos._base.addresses.urls import redact_urls

QUOTE_MAX = 300
"""The number of characters of a string that an error shows."""

MESSAGE_MAX = 4000
"""The length beyond which a message that we didn't compose ourselves loses its middle."""

_REDACTION_MARGIN = 4096
"""A password is recognized by the `@` after it, so redaction has to see beyond the excerpt."""


class _Excerpts(reprlib.Repr):
    def __init__(self) -> None:
        super().__init__()
        self.maxlevel = 2
        self.maxdict = self.maxlist = self.maxtuple = self.maxset = 8
        self.maxother = QUOTE_MAX

    def repr_str(self, x: str, level: int) -> str:
        if len(x) <= QUOTE_MAX:
            return repr(x)
        return f"{_start(x, QUOTE_MAX // 3)!r}... ({len(x)} characters)"


quoted = _Excerpts().repr
"""Return a value's `repr`, or an excerpt of that if it is long."""


def shortened(message: str) -> str:
    """Return a message that may quote any amount of input, with its start and its advice."""
    if len(message) <= MESSAGE_MAX:
        return message
    kept = MESSAGE_MAX // 8
    end = redact_urls(message[-kept - _REDACTION_MARGIN :])[-kept:]
    return f"{_start(message, kept)} ... {end}"


def _start(text: str, length: int) -> str:
    return redact_urls(text[: length + _REDACTION_MARGIN])[:length]
