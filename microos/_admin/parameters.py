"""Parameter types that several admin operations share, and their syntax on the command line."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated, Any

from msgspec import Meta

from microos._admin.short_ids import NODE_ID
from microos._base import limits
from microos._base.duration import duration_seconds

PAGE_SIZE = 50
"""The number of keys or records in one page of the HTTP API."""

WAIT_MAX = 1e9
"""The longest timeout or TTL, in seconds."""


@dataclass(frozen=True)
class CliSyntax:
    """Annotates a parameter whose type alone doesn't determine its syntax on the command line."""

    flag: str = ""
    """The name of the option, if it differs from that of the parameter."""
    metavar: str = ""
    parse: Callable[[str], Any] | None = None
    """Converts one word, or raises ValueError. For a dict, it returns a key and a value."""
    complete: str = ""
    """The function of `_cli/completion.py` that suggests values."""
    prompt: str = ""
    """Read the value from the terminal or standard input, because other users can see arguments."""
    hidden: bool = False
    """Omit the parameter from the command."""


def parse_label(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise ValueError(f"expected NAME=VALUE, got {text!r}")
    return name, value


def parse_endpoint(text: str) -> str:
    service, _, function = text.rpartition(".")
    if not service or not function:
        raise ValueError(f"expected SERVICE.FUNCTION, got {text!r}")
    return text


def parse_duration(text: str) -> float:
    """Return the seconds in a duration such as `500ms` or `1h30m`. A plain number is in seconds."""
    try:
        seconds: float | None = float(text)
    except ValueError:
        seconds = duration_seconds(text)
    if seconds is None or math.isnan(seconds):
        raise ValueError(f"expected a duration such as 500ms, 5m or 1h, got {text!r}")
    return seconds


def parse_time(text: str) -> float:
    """Return the Unix time for an ISO 8601 time, a Unix time, or a duration before now."""
    with suppress(ValueError):
        return datetime.fromisoformat(text).timestamp()
    with suppress(ValueError):
        seconds = parse_duration(text)
        if 0.0 <= seconds < math.inf:
            is_unix_time = seconds > WAIT_MAX and text[-1].isdigit()
            return seconds if is_unix_time else time.time() - seconds
    raise ValueError(
        f"expected a duration such as 10m or a time such as 2026-12-31T18:00, got {text!r}"
    )


HIDDEN = CliSyntax(hidden=True)

Json = Any
"""An application value. The command line parses it as JSON, or with `--text` takes it literally."""
Ttl = Annotated[float, Meta(gt=0.0, le=WAIT_MAX)]
UnixTime = Annotated[float, CliSyntax(metavar="TIME", parse=parse_time)]
Version = Annotated[int, Meta(ge=0, le=(1 << 63) - 1), CliSyntax(metavar="VERSION")]
AuditLimit = Annotated[int, Meta(ge=1, le=1000)]
"""Bounded so that the audit records, including their reasons, fit into one response."""
ServiceName = Annotated[
    str,
    Meta(max_length=limits.SERVICE_NAME_LENGTH),
    CliSyntax(metavar="SERVICE", complete="services"),
]
EndpointName = Annotated[
    str,
    Meta(max_length=limits.ENDPOINT_LENGTH),
    CliSyntax(metavar="SERVICE.FUNCTION", parse=parse_endpoint, complete="endpoints"),
]
MemberName = Annotated[
    str, Meta(min_length=1, max_length=limits.NAME_LENGTH), CliSyntax(complete="members"), NODE_ID
]
"""A node's name, its ID, or a unique prefix of its ID."""
