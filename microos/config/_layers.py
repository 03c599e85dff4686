"""Layers: values from outside the cluster, merged with its documents.

    file  <  url  <  cluster  <  environment  <  override          later wins

Maps are merged field by field. Every other value replaces the lower one. That includes null, unlike
in JSON Merge Patch (RFC 7396), where removing a field would bring back its default. Layers contain
encoded documents, as the cluster does, so no reader can modify them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal, Protocol

import msgspec

from microos._base import limits
from microos._base.codec import encode_in_order
from microos._values.tags import UNSET, is_tag, mark_as_set
from microos.config._machine import is_plain
from microos.config._secrets import is_sealed

Layer = Literal["file", "url", "cluster", "environment", "override"]
"""The kind of a configuration source."""


class ConfigSource(msgspec.Struct, frozen=True):
    """One source of configuration values on this node."""

    layer: Layer
    name: str
    """The file or the URL."""
    state: Literal["ok", "loading", "failed", "stale"]
    """`failed`: the last good documents are used. `stale`: this node knows no leader, so it may
    lack changes."""
    documents: int
    """Number of its documents."""
    age: float | None
    """Time since the source was last read successfully [s]; None if it never was."""
    error: str
    value: Any = None
    """Its value at the path that was asked for."""


class Reader(Protocol):
    """Reads one source. `read` is called in a thread."""

    def read(self) -> dict[str, bytes]:
        """Return all documents; the same object if nothing has changed. Raise any exception."""


class Source:
    """The documents of one source outside the cluster."""

    def __init__(self, layer: Layer, name: str = "") -> None:
        self.layer: Layer = layer
        self.name = name
        self.documents: Mapping[str, bytes] = {}
        """Never modified, only replaced: other threads read it."""
        self.error = ""
        self._read_at: float | None = None

    def replace(self, documents: Mapping[str, bytes], now: float) -> list[str]:
        """Use these documents; return the names of those that have changed."""
        before, self.documents = self.documents, documents
        self.error, self._read_at = "", now
        if before is documents:
            return []
        return [n for n in sorted({*before, *documents}) if before.get(n) != documents.get(n)]

    def describe(self, now: float) -> ConfigSource:
        age = None if self._read_at is None else round(now - self._read_at, 3)
        state: Literal["ok", "loading", "failed"] = "loading" if age is None else "ok"
        return ConfigSource(
            self.layer,
            self.name,
            "failed" if self.error else state,
            len(self.documents),
            age,
            self.error,
        )


def merge(lower: Any, upper: Any) -> Any:
    """Return `lower` changed by `upper`. Neither is modified."""
    if not (is_map(lower) and is_map(upper)):
        return upper
    merged = dict(lower)
    for key, value in upper.items():
        if key != UNSET:
            merged[key] = merge(merged.get(key), value)
            mark_as_set(merged, key)
    if UNSET in upper:
        merged[UNSET] = merged.get(UNSET, {}) | upper[UNSET]
    return merged


def is_map(plain: Any) -> bool:
    """Return whether plain data has fields, unlike a sealed or tagged value."""
    return isinstance(plain, dict) and not is_sealed(plain) and not is_tag(plain)


def with_changes(stored: Any, before: Any, after: Any) -> Any:
    """Return `stored` with only those fields replaced in which `after` differs from `before`.

    `before` is `stored` as a declared type sees it. The fields that this type lacks, fills in or
    spells differently therefore stay as they are stored.
    """
    if not (is_map(before) and is_map(after) and (is_map(stored) or stored is None)):
        return after
    if [key for key in before if key in after] != [key for key in after if key in before]:
        return after  # A dict has been reordered.
    changed = {k: v for k, v in (stored or {}).items() if k in after or k not in before}
    for key, value in after.items():
        is_assigned = key in before.get(UNSET, ()) and key not in after.get(UNSET, ())
        if key != UNSET and (is_assigned or key not in before or repr(before[key]) != repr(value)):
            changed[key] = with_changes(changed.get(key), before.get(key), value)
            mark_as_set(changed, key)
    return changed


def documents_of(found: Any) -> dict[str, bytes]:
    """Return the documents in a map, encoded.

    Raises:
        ValueError: It is not a map of documents.
    """
    try:
        plain = msgspec.to_builtins(found, builtin_types=(bytes,), str_keys=True)
        if not isinstance(plain, dict):
            raise ValueError(f"expected a map of documents, found {type(found).__name__}")
        for name, value in plain.items():
            if not name or "." in name:
                raise ValueError(f"document {name!r}: expected a name without dots; nest maps")
            if not is_plain(value):
                raise ValueError(f"document {name!r} is nested too deep")
        documents = {name: encode_in_order(value) for name, value in plain.items()}
    except (TypeError, OverflowError, RecursionError) as error:
        raise ValueError(f"expected plain data, found {error}") from error
    for name, data in documents.items():
        if len(data) > limits.DOCUMENT_MAX:
            raise ValueError(
                f"document {name!r} has {len(data)} bytes, and at most {limits.DOCUMENT_MAX} are "
                "allowed"
            )
    return documents


def nested(values: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return documents that contain the given values by path. Later ones win."""
    root: dict[str, Any] = {}
    for path, value in values:
        *fields, last = path.split(".")
        parent = root
        for field in fields:
            if not isinstance(parent.get(field), dict):
                parent[field] = {}
            parent = parent[field]
        parent[last] = value
    return root
