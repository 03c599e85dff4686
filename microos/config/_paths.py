"""Config paths: `orders.limits.per_minute` names a field inside the document `orders`."""

from __future__ import annotations

from microos._base import limits
from microos._base.arguments import require_str
from microos.errors import LimitError

DEFAULT = "default"
"""The namespace of applications, and the only one that has layers outside the cluster."""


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
            f"a config path has 1 to {limits.CONFIG_PATH_LENGTH} characters and no empty part, "
            f"found {path!r}; write names joined by dots, such as orders.limits"
        )
    return parts
