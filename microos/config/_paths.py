"""Config paths: `orders.limits.per_minute` names a field inside the document `orders`."""

from __future__ import annotations

from microos._base import limits
from microos._base.arguments import require_str
from microos.errors import LimitError

DEFAULT = "default"
"""The namespace for application config, and the only one that has local layers."""


def document_name(path: str) -> str:
    """Return the name of the document that a path refers to, without validating the path."""
    return path.partition(".")[0]


def parse_path(path: str) -> list[str]:
    """Return the name of the document, followed by the names of the fields below it.

    Raises:
        LimitError: If the path is too long or has an empty component.
        TypeError: If the path is not a string.
    """
    require_str("path", path)
    parts = path.split(".")
    if not all(parts) or len(path) > limits.CONFIG_PATH_LENGTH:
        raise LimitError(
            f"invalid config path {path!r}: must be 1 to {limits.CONFIG_PATH_LENGTH} characters "
            "long with no empty segments; use dot-separated names, such as orders.limits"
        )
    return parts
