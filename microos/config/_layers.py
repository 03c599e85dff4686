"""Config layers: local sources that are merged with the cluster's documents.

    file  <  url  <  cluster  <  environment  <  override          later wins

If `config.namespace` selects a namespace, the cluster contributes two layers: the default namespace
and, above it, the selected one.

Maps are merged field by field, and any other value replaces the value from the lower layer. Null is
treated like any other value, whereas in JSON Merge Patch (RFC 7396) it would remove the field and
thereby restore the default. Like the state machine, each layer stores its documents in encoded
form, so that readers can't mutate them.
"""

from collections.abc import Mapping
from typing import Any, Literal, Protocol

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode_in_order
from microos._base.values.shapes import Shape
from microos._base.values.sizes import is_larger
from microos._base.values.tags import UNSET, mark_as_set
from microos.config._lookup import is_map
from microos.config._state_machine import count_values, is_plain

ConfigLayer = Literal["file", "url", "cluster", "environment", "override"]
"""The kinds of configuration source, from lowest to highest precedence."""


class ConfigSource(msgspec.Struct, frozen=True):
    """The status of one of a node's configuration sources, as returned by `Config.sources`.

    Example:
        >>> await node.config.set("orders.limit", 100)
        1
        >>> node.config.override("orders.limit", 5)
        >>> [(source.layer, source.value) for source in node.config.sources("orders.limit")]
        [('cluster', 100), ('override', 5)]
    """

    layer: ConfigLayer
    """The kind of source."""
    name: str
    """The file's path, the URL, or a namespace other than the default one. Otherwise empty."""
    state: Literal["ok", "loading", "failed", "stale"]
    """The source's health.

    A `failed` source continues to serve its last valid documents, and `stale` means that this node
    may have missed changes, because it can't reach a Raft leader or is still catching up.
    """
    documents: int
    """The number of documents in the source."""
    age: float | None
    """Seconds since the source was last read successfully, or None if it never has been."""
    error: str
    """Why the source is failing or stale, or an empty string."""
    value: Any = None
    """The source's value at the requested path."""


class SourceReader(Protocol):
    """Reads one source. `read` runs in a worker thread."""

    def read(self) -> dict[str, bytes]:
        """Return all documents, reusing the previous result object if nothing has changed.

        Implementations may raise any exception.
        """


class LocalSource:
    """The documents from one local source."""

    def __init__(self, layer: ConfigLayer, name: str = "") -> None:
        self.layer: ConfigLayer = layer
        self.name = name
        self.documents: Mapping[str, bytes] = {}
        """The encoded documents by name.

        The mapping is replaced rather than mutated, because other threads read it.
        """
        self.error = ""
        self._read_at: float | None = None

    def document(self, name: str, lower: list[bytes], path: str, shape: Shape) -> bytes | None:
        """Return a document to merge over `lower`, for a reader of the type `shape` at `path`."""
        return self.documents.get(name)

    def replace(self, documents: Mapping[str, bytes], now: float) -> list[str]:
        """Replace the documents, and return the names of those that changed."""
        before = self.documents
        self.documents = documents
        self.error = ""
        self._read_at = now
        if before is documents:
            return []
        names = sorted({*before, *documents})
        return [name for name in names if before.get(name) != documents.get(name)]

    def describe(self, now: float) -> ConfigSource:
        age = None if self._read_at is None else round(now - self._read_at, 3)
        state: Literal["ok", "loading", "failed"] = "ok"
        if self.error:
            state = "failed"
        elif age is None:
            state = "loading"
        return ConfigSource(self.layer, self.name, state, len(self.documents), age, self.error)


def apply_changes(stored: Any, before: Any, after: Any) -> Any:
    """Apply to `stored` only the fields in which `after` differs from `before`.

    `before` is the result of converting `stored` to a declared type and back. Unchanged fields
    therefore keep their stored form, even if the conversion drops them, fills in defaults or
    normalizes their values.
    """
    if stored is None:
        stored = {}
    if not (is_map(stored) and is_map(before) and is_map(after)):
        return after
    if _is_reordered(before, after):
        return after  # The new order can only be stored by replacing the whole map.
    removed = before.keys() - after.keys()
    result = {key: value for key, value in stored.items() if key not in removed}
    for key, value in after.items():
        if key != UNSET and _has_changed(key, before, after):
            result[key] = apply_changes(result.get(key), before.get(key), value)
            mark_as_set(result, key)
    return result


def removes_field_of(lower: Any, before: Any, after: Any) -> bool:
    """Return whether a change removes a field that merging over `lower` would bring back."""
    if not (is_map(lower) and is_map(before) and is_map(after)):
        return False
    # `UNSET` isn't a field, but the tag in which an encoded model lists its unset fields.
    shared = (key for key in lower if key in before and key != UNSET)
    return any(
        key not in after or removes_field_of(lower[key], before[key], after[key]) for key in shared
    )


def _is_reordered(before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Return whether the keys that two maps share are in a different order."""
    old_order = [key for key in before if key in after]
    new_order = [key for key in after if key in before]
    return old_order != new_order


def _has_changed(key: str, before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Return whether a field of `after` is new, has another value, or is no longer a default."""
    if key not in before:
        return True
    if key in before.get(UNSET, ()) and key not in after.get(UNSET, ()):
        return True
    # Unlike `==`, `repr` tells 1 from 1.0 and True, and finds NaN equal to itself.
    return repr(before[key]) != repr(after[key])


def encode_documents(source: Any) -> dict[str, bytes]:
    """Validate and encode a map of documents.

    Raises:
        ValueError: If `source` is not a map of valid documents.
    """
    if not is_map(source):
        raise ValueError("expected a mapping of config documents by name, such as `orders`")
    for name in source:
        _check_name(name)
    return {name: _encode_document(name, value) for name, value in source.items()}


def _check_name(name: str) -> None:
    """Refuse a name under which a document would silently apply to nothing."""
    base, at, scope = name.partition("@")
    if "." in name:
        problem = "dots are not allowed; use nested mappings instead"
    elif not base or (at and not scope):
        problem = "expected NAME, or NAME@SERVICE for a scoped document"
    elif ":" in base:
        problem = "only the cluster has namespaces; use `microos config set --namespace` instead"
    else:
        return
    raise ValueError(f"invalid document name {name[:80]!r}: {problem}")


def _encode_document(name: str, value: Any) -> bytes:
    try:
        if is_larger(value, 2 * limits.DOCUMENT_MAX):
            raise ValueError(f"document {name!r} exceeds the limit of {limits.DOCUMENT_MAX} bytes")
        # The source may contain other types, such as dates.
        plain = msgspec.to_builtins(value, builtin_types=(bytes,), str_keys=True)
        data = encode_in_order(plain)
    except UnicodeEncodeError:  # Its message quotes the character.
        raise ValueError(f"document {name!r} has text that isn't valid Unicode") from None
    except (TypeError, OverflowError, RecursionError) as error:
        raise ValueError(f"document {name!r} has an unsupported value: {error}") from error

    if len(data) > limits.DOCUMENT_MAX:
        raise ValueError(
            f"document {name!r} is {len(data)} bytes, which exceeds the limit of "
            f"{limits.DOCUMENT_MAX} bytes"
        )
    if len(data) > limits.DOCUMENT_VALUES_MAX and count_values(data) > limits.DOCUMENT_VALUES_MAX:
        raise ValueError(
            f"document {name!r} exceeds the limit of {limits.DOCUMENT_VALUES_MAX} values; split it "
            "into smaller documents"
        )
    if not is_plain(plain):
        raise ValueError(f"document {name!r} is nested too deeply")
    return data
