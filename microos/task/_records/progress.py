"""The structured value that may come with a task's progress.

It exists only to be shown, so it is stored as JSON whose secrets are already masked.
"""

from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.jsonable import to_jsonable
from microos._base.values import UNTYPED
from microos._base.values.secrets import add_marker, mask, split_marker

DEPTH_MAX = 16


def encode_progress(value: Any) -> bytes:
    """Return a value as masked JSON. Raise `TypeError` or `ValueError` if it can't be stored."""
    if value is None:
        return b""
    packed = UNTYPED.encode(value, "the progress data", limit=limits.TASK_PROGRESS_DATA_MAX)
    # `mask` needs the secrets' digests, which a marker lists. The marked value isn't used.
    digests, _ = split_marker(add_marker(packed, UNTYPED.secrets_in(value)))
    plain = to_jsonable(mask(UNTYPED.decode(packed), digests))
    data = msgspec.json.encode(plain)
    if len(data) > limits.TASK_PROGRESS_DATA_MAX:
        raise ValueError(
            f"the progress data takes {len(data)} bytes as JSON, but the limit is "
            f"{limits.TASK_PROGRESS_DATA_MAX}; report a summary, or store it and report its key"
        )
    if not _can_be_listed(plain):
        raise ValueError(
            f"the progress data may have {DEPTH_MAX} levels of nesting and integers of 64 bits; "
            "flatten it, or use strings"
        )
    return data


def decode_progress(data: bytes) -> Any:
    return msgspec.json.decode(data) if data else None


def _can_be_listed(plain: Any, depth: int = 0) -> bool:
    """Return whether MessagePack and the recursive encoders of web frameworks accept a value."""
    if isinstance(plain, dict):
        plain = list(plain.values())
    if isinstance(plain, list | tuple):
        return depth < DEPTH_MAX and all(_can_be_listed(each, depth + 1) for each in plain)
    return not isinstance(plain, int) or -(1 << 63) <= plain < 1 << 64
