"""Keeps the credentials in URLs out of logs, traces and error messages.

Source: OpenTelemetry's semantic conventions for `url.full`, which use the same placeholder.

Threads: any.
"""

from __future__ import annotations

import re

REDACTED = "REDACTED"

# Matches end at quotes and backslashes, so that redacting a line of JSON leaves it valid. The
# patterns are compiled on first use, to keep startup fast.
_USERINFO = r'://[^\s/"\\]+@'
_SECRET_PARAMETER = (
    r"(?i)([?&#;](?=[\w.-]{0,40}(?:pass|pwd|secret|token|key|sig|auth|credential|code|jwt|session))"
    r"""[\w.-]{1,60}=)(?:[^\s&#"'\\]|'(?=\w))+"""
)


def redact_urls(text: str) -> str:
    """Redact the userinfo and secret query parameters of all URLs and request paths in `text`."""
    if "://" in text:
        text = re.sub(_USERINFO, f"://{REDACTED}@", text)
    if "?" in text or "#" in text:
        text = re.sub(_SECRET_PARAMETER, rf"\1{REDACTED}", text)
    return text


def redact_url(url: str) -> str:
    """Redact the userinfo and the entire query of one URL, which may be malformed."""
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
    return f"{base}?{REDACTED}" if mark else base


def engine_kind(url: str) -> str:
    """Return the protocol that an engine's URL names, regardless of TLS, aliases and drivers."""
    scheme = url.partition(":")[0]
    if scheme.startswith(("redis", "valkey")):
        return "redis"
    return "postgresql" if scheme.startswith("postgres") else scheme.removesuffix("s")
