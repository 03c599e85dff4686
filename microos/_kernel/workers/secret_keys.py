"""Notices that a process has another `SECRET_KEY` than its web server.

That key signs cached values and sessions, so each would ignore what the other has stored. The usual
cause is a key that the settings generate while they are imported, which every process does anew.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import sha256

from microos._base.telemetry.log_record import log_event

_read_keys: Callable[[], Sequence[str | bytes | None]] = tuple


def declare_secret_keys(read: Callable[[], Sequence[str | bytes | None]]) -> None:
    """Say how to read the web application's key and its fallbacks, which may not be set yet."""
    global _read_keys
    _read_keys = read


def secret_key_digests() -> tuple[str, ...]:
    keys = []
    with suppress(Exception):  # Django raises if there is no key.
        keys = [key if isinstance(key, bytes) else key.encode() for key in _read_keys() if key]
    return tuple(sha256(b"microos secret key" + key).hexdigest()[:8] for key in keys)


def check_secret_keys(others: Sequence[str], observe: Callable[[str, object], None]) -> None:
    """Log an error if this process shares no key with others, given their `secret_key_digests`."""
    own = secret_key_digests()
    if own and others and not any(each in others for each in own):
        advice = (
            "this process has another SECRET_KEY than the server, so they can't read each other's "
            "cached values and sessions; configure one fixed key instead of generating it"
        )
        log_event(observe, "error", "node.secret_key_differs", advice=advice)
