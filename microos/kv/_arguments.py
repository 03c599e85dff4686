"""Validates the names, keys, versions and TTLs that an application passes to a bucket.

Threads: any.
"""

from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_seconds, require_str
from microos._base.types import Version
from microos.errors import LimitError
from microos.ring.sole_owner import UNCHECKED

VERSION_LIMIT = 1 << 127
"""Bounds all versions, even if a faulty node advances the clock (`ring/version_clock.py`)."""


def require_bucket_name(name: str) -> None:
    require_str("bucket name", name)
    if not name or "\0" in name or len(name.encode()) > limits.KV_BUCKET_LENGTH:
        raise ValueError(
            f"invalid bucket name {quoted(name)}: "
            f"must be 1 to {limits.KV_BUCKET_LENGTH} bytes long "
            "and must not contain null bytes"
        )


def encode_key(key: str | bytes) -> bytes:
    if isinstance(key, str):
        try:
            data = key.encode()
        except UnicodeEncodeError as error:
            raise ValueError(
                f"key {key!r} cannot be encoded as UTF-8; pass bytes instead"
            ) from error
    elif isinstance(key, bytes):
        data = key
    else:
        raise TypeError(
            f"key must be str or bytes, "
            f"got {type(key).__name__} {quoted(key)}; convert it with str()"
        )
    if not 0 < len(data) <= limits.KV_KEY_MAX:
        raise LimitError(f"key must be 1 to {limits.KV_KEY_MAX} bytes long, got {len(data)}")
    return data


def condition_of(if_absent: bool, if_version: Version | int | None) -> Version | None:
    """Return the version that a write requires, 0 for an absent key, or None if any will do."""
    if if_absent and if_version:
        raise TypeError(f"if_absent and if_version={if_version!r} are mutually exclusive")
    if if_absent:
        return Version(0)
    return None if if_version is None else validate_version(if_version, is_retry=False)


def validate_version(version: int, *, is_retry: bool) -> Version:
    if not isinstance(version, int):
        raise TypeError(f"version must be an int, got {type(version).__name__} {quoted(version)}")
    if is_retry:
        without_mark = version & ~UNCHECKED
        is_valid = 0 < without_mark < VERSION_LIMIT
    else:
        is_valid = 0 <= version < VERSION_LIMIT
    if not is_valid:
        raise ValueError(
            f"{version!r} is not a valid version; use a version returned by put() or read(), or "
            "one from an exception's `facts` attribute"
        )
    return Version(version)


def validate_ttl(ttl: float | None) -> float | None:
    if ttl is None:
        return None
    require_seconds("ttl", ttl)
    if not ttl > 0.0:
        raise ValueError(f"ttl must be positive, got {ttl!r}; use delete() to remove a key")
    return ttl
