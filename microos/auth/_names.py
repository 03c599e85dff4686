"""Account names. Every name that comes from outside goes through `normalize_name`."""

from __future__ import annotations

import re

from microos._base import limits
from microos._base.arguments import require_str

_NAME = re.compile(rf"[A-Za-z0-9._@-]{{1,{limits.LABEL_LENGTH}}}")


def normalize_name(name: str) -> str:
    """Return the canonical form of an account name, or an empty string if it is invalid.

    The name is validated first, because `str.lower` maps some other characters to ASCII letters,
    such as the Kelvin sign to `k`.
    """
    require_str("name", name)
    return name.lower() if _NAME.fullmatch(name) else ""


def require_name(name: str) -> str:
    """Like `normalize_name`, but raise `ValueError` if the name is invalid."""
    if normalized := normalize_name(name):
        return normalized
    raise ValueError(
        f"an account name must consist of up to {limits.LABEL_LENGTH} letters, digits and "
        f". _ - @, got {name!r}"
    )
