"""Keeps the credentials in URLs out of logs, traces and error messages.

Source: OpenTelemetry's semantic conventions for `url.full`, which use the same placeholder.

Threads: any.
"""

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from urllib.parse import SplitResult

REDACTED = "REDACTED"

HIDDEN_SEGMENT = "*"
"""What replaces a segment of a path."""

PATH_MAX = 200
"""`redact_path` truncates a path to this many characters."""

# Matches end at quotes and backslashes, so that redacting a line of JSON leaves it valid. The
# patterns are compiled on first use, to keep startup fast.
_USERINFO = (
    r"://(?!USER:PASSWORD@)"  # Our own messages explain the syntax like this.
    r'(?:[^\s/"\\]+'
    r'|[^\s/"\\:[]{0,256}:(?!\d+/)[^\s"\\]{1,256})@'  # A password with an unescaped slash.
)
_PATH = r"""(/[^\s?#"'\\]*)"""
_BEFORE_URL_PATH = r"""(?i:https?|wss?)://[^\s/"'\\]*|with url: """  # The latter is urllib3's.
_URL_OR_REQUEST = (
    rf"({_BEFORE_URL_PATH}"
    r"|(?:GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS|WebSocket) "  # Access logs.
    rf"|(?:Not Found|Forbidden|Bad Request|Server Error): ){_PATH}"  # Django.
)
_TOKEN = r"/(?=[^/]*[A-Z\d])[\w.~:=%+-]{16,}"
_SECRET_PARAMETER = (
    r"(?i)([?&#;](?=[\w.-]{0,40}(?:pass|pwd|secret|token|key|sig|auth|credential|code|jwt|session))"
    r"""[\w.-]{1,60}=)(?:[^\s&#"'\\]|'(?=\w))+"""
)


def redact_urls(text: str) -> str:
    """Redact what looks secret in all URLs and request paths in `text`, and keep the rest."""
    has_url = "://" in text
    if has_url:
        text = re.sub(_USERINFO, f"://{REDACTED}@", text)
    if has_url or " /" in text:
        text = _without_tokens(text)
    if "?" in text or "#" in text:
        text = re.sub(_SECRET_PARAMETER, rf"\1{REDACTED}", text)
    return text


def _without_tokens(text: str) -> str:
    def redact(match: re.Match[str]) -> str:
        return match[1] + re.sub(_TOKEN, f"/{HIDDEN_SEGMENT}", match[2])

    return re.sub(_URL_OR_REQUEST, redact, text)


def redact_strictly(text: str) -> str:
    """Like `redact_urls`, but keep no part of a path that could be a token, however short.

    This is for our own messages, and for the errors that we record. What an application logs is its
    own text, which `redact_urls` changes as little as it can.
    """

    def redact(match: re.Match[str]) -> str:
        path = match[2].rstrip(".,:;)>")  # The sentence goes on.
        return match[1] + redact_path(path) + match[2][len(path) :]

    text = redact_urls(text)
    return re.sub(_URL_OR_REQUEST, redact, text) if "/" in text else text


def redact_path(path: str, route: str | None = None) -> str:
    """Return the path of a request, with only the segments that can't be a token.

    A reset link or a webhook has its secret in the path, and even a short one, so we keep only the
    fixed parts of the route. Without a route, we keep only a prefix such as `/api/v1`.

    Args:
        route: The template that matched the path, such as `/orders/{id}`.
    """
    segments = path[:PATH_MAX].split("/")
    if route is not None:
        fixed = route.replace("^", "").replace("$", "").split("/")  # Django's may be a regex.
    else:
        start = re.match(r"(?:/(?:api|v\d{1,2})(?![^/]))+", path)
        fixed = start[0].split("/") if start else []
    shown = []
    for segment in segments:
        name = segment.partition(";")[0]  # A session ID may follow.
        shown.append(name if not name or name in fixed else HIDDEN_SEGMENT)
    return "/".join(shown)


def redact_request_url(url: str, route: str | None = None) -> str:
    """Apply `redact_path` to the URL or the target of a request, and drop its query."""
    match = re.match(r"(\w+://[^/?#]*|)([^?#]*)", url)
    assert match is not None
    return redact_urls(match[1]) + redact_path(match[2], route)


def redact_url(url: str) -> str:
    """Redact the userinfo, the path and the entire query of one URL, which may be malformed."""
    head, at, tail = url.rpartition("@")
    if at:
        match = re.match(r"[\w+.-]+://", head)
        scheme = match[0] if match else ""
        url = f"{scheme}{REDACTED}"
        # After a question mark, the at sign may be part of either the password or the query. In the
        # latter case, what follows it is secret too.
        if "?" not in head:
            url += f"@{tail}"
    base, mark, _ = url.partition("?")
    if re.match(_BEFORE_URL_PATH, base):  # The path of other URLs names a database or a file.
        base = redact_request_url(base)
    return f"{base}?{REDACTED}" if mark else base


def split_url(url: str) -> SplitResult:
    """Like `urlsplit`, whose errors quote a password with brackets or certain Unicode in it."""
    from urllib.parse import urlsplit  # Keeps `import microos` fast.

    try:
        return urlsplit(url)
    except ValueError:
        raise ValueError(
            f"invalid URL {redact_url(url)!r}; percent-encode its special characters"
        ) from None


def engine_kind(url: str) -> str:
    """Return the protocol that an engine's URL names, regardless of TLS, aliases and drivers."""
    scheme = url.partition(":")[0]
    if scheme.startswith(("redis", "valkey")):
        return "redis"
    return "postgresql" if scheme.startswith("postgres") else scheme.removesuffix("s")
