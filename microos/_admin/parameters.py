"""Parameter types shared by several admin operations, and their command-line syntax."""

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
from microos._base.encoding.text import bare_secret, read_text
from microos._base.failures.excerpts import quoted
from microos._base.timing.duration import duration_seconds

PAGE_SIZE = 50
"""The number of keys or records in one page of the HTTP API."""

WAIT_MAX = 1e9
"""The longest timeout or TTL, in seconds."""


@dataclass(frozen=True)
class CliSyntax:
    """An annotation that customizes a parameter's command-line syntax."""

    flag: str = ""
    """The option's flag, if it differs from the parameter name."""
    metavar: str = ""
    parse: Callable[[str], Any] | None = None
    """A function that parses one argument and raises ValueError if the argument is invalid.

    For a mapping parameter, the function returns a (key, value) pair.
    """
    complete: str = ""
    """The name of the function in `_cli/completion.py` that provides shell completions."""
    prompt: str = ""
    """If set, prompt for the value with this text, to keep it out of process listings."""
    hidden: bool = False
    """Whether to omit the parameter from the CLI command."""


def parse_label(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise ValueError("expected NAME=VALUE")
    return name, value


def parse_endpoint(text: str) -> str:
    service, _, function = text.rpartition(".")
    if not service or not function:
        raise ValueError(f"expected SERVICE.FUNCTION, got {quoted(text)}")
    return text


def parse_duration(text: str) -> float:
    """Parse a duration such as `500ms` or `1h30m` into seconds. A plain number means seconds."""
    try:
        seconds: float | None = float(text)
    except ValueError:
        seconds = duration_seconds(text)
    if seconds is None or math.isnan(seconds):
        raise ValueError(f"expected a duration such as 500ms, 5m or 1h, got {quoted(text)}")
    return seconds


def parse_time(text: str) -> float:
    """Parse an ISO 8601 timestamp, a Unix time or a relative duration into a Unix time."""
    with suppress(ValueError):
        return datetime.fromisoformat(text).timestamp()
    with suppress(ValueError):
        seconds = parse_duration(text)
        if 0.0 <= seconds < math.inf:
            is_unix_time = seconds > WAIT_MAX and text[-1].isdigit()
            return seconds if is_unix_time else time.time() - seconds
    raise ValueError(
        f"expected a duration such as 10m or a time such as 2026-12-31T18:00, got {quoted(text)}"
    )


def file_contents(path: str) -> str:
    """Return a file's contents. This runs in the CLI, so the node needn't have the file."""
    try:
        return read_text(path, limits.TEXT_FILE_MAX, "the file").strip()
    except OSError as error:
        raise ValueError(f"cannot read the file: {error.strerror}") from error


def key_in_file(path: str) -> str:
    """Return a generated secret from a file. The blanks around one are never part of it."""
    return bare_secret(file_contents(path), "the file")


HIDDEN = CliSyntax(hidden=True)

Json = Any
"""An application value. The CLI parses it as JSON, or as a plain string with `--text`."""
Ttl = Annotated[float, Meta(gt=0.0, le=WAIT_MAX)]
UnixTime = Annotated[float, CliSyntax(metavar="TIME", parse=parse_time)]
Version = Annotated[int, Meta(ge=0, le=(1 << 63) - 1), CliSyntax(metavar="VERSION")]
AuditLimit = Annotated[int, Meta(ge=1, le=1000)]
"""The number of audit records to return, capped so that they fit into one response."""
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
