"""Config paths: `orders.limits.per_minute` names a field inside the document `orders`."""

import re
from functools import lru_cache

from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_str
from microos.errors import LimitError

DEFAULT = "default"
"""The namespace that `config.namespace` overlays, and the only one that has local layers."""

BUILT_IN = "microos"
"""The namespace of microos's own documents."""

SECRET_FIELDS = "secret-fields"
"""The built-in document that lists the secret fields of the application's types."""

Namespaces = tuple[str, ...]
"""The namespaces that a read merges, lowest first. Writes and versions belong to the last one."""


def over_default(namespace: str) -> Namespaces:
    """Return the namespaces that a process reads if its settings select `namespace`."""
    return (namespace,) if namespace in (DEFAULT, BUILT_IN) else (DEFAULT, namespace)


def reject_namespace_prefix(path: str) -> None:
    """Raise `LimitError` for `staging:orders.limit`, which only policy rules spell that way."""
    if ":" in document_name(path).partition("@")[0]:  # A node's name after `@` isn't checked.
        namespace, _, rest = path.partition(":")
        raise LimitError(
            f"invalid config path {quoted(path)}: a document's name can't contain a colon; use "
            f"`--namespace {namespace} {rest}` in a command, or the path {rest!r} with "
            f"namespace={namespace!r} in Python and over HTTP"
        )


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
            f"invalid config path {quoted(path)}: "
            f"must be 1 to {limits.CONFIG_PATH_LENGTH} characters "
            "long with no empty segments; use dot-separated names, such as orders.limits"
        )
    return parts


@lru_cache(4096)
def spellings(key: str) -> frozenset[str]:
    """Return the names for a key in a variable, whose own name is read in lower case.

    A shell allows only letters, digits and underscores there, so `max_size` stands for `max-size`
    and `maxSize` too.
    """
    with_underscores = re.sub(r"[^\w@]", "_", key)
    in_words = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", with_underscores)
    return frozenset((key, key.lower(), with_underscores.lower(), in_words.lower()))
