"""Preserves the types of unedited fields when a config value is round-tripped through JSON."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from microos._admin.output import json_text, to_jsonable
from microos.errors import UnauthorizedError

if TYPE_CHECKING:
    from microos._node.node import Node


async def restore_stored_types(node: Node, path: str, edited: Any) -> Any:
    """Return the submitted value, with its unedited fields restored to their stored types.

    Conversion to JSON is lossy: bytes and decimals become strings, and NaN becomes null. Storing
    the submitted JSON verbatim would therefore corrupt fields that the user didn't edit.
    """
    if not isinstance(edited, dict | list):
        return edited  # A scalar simply replaces the stored value.
    stored = []
    with suppress(UnauthorizedError):
        stored = [version.value for version in node.config.history(path)]
    # Comparing large documents would block the node's event loop.
    return await node._kernel.runtime.work(lambda: _merge(stored, edited))


def _merge(stored: list[Any], edited: Any) -> Any:
    submitted = _as_json(edited)
    for earlier in stored:  # The console rolls back by submitting an earlier version.
        if isinstance(earlier, dict) and _as_json(earlier) == submitted:
            return earlier
    return _with_unedited(stored[0], edited) if stored else edited


def _with_unedited(stored: Any, edited: Any) -> Any:
    if _as_json(stored) == _as_json(edited):
        return stored
    if isinstance(stored, dict) and isinstance(edited, dict):
        keys = {shown: key for key in stored for shown in to_jsonable({key: None})}
        return {
            keys.get(shown, shown): _with_unedited(stored[keys[shown]], item)
            if shown in keys
            else item
            for shown, item in edited.items()
        }
    if isinstance(stored, list | tuple) and isinstance(edited, list):
        if len(stored) == len(edited):
            return list(map(_with_unedited, stored, edited))
        items = {_as_json(old): old for old in reversed(stored)}
        return [items.get(_as_json(new), new) for new in edited]
    return edited


def _as_json(value: Any) -> str:
    # Compare the JSON encodings, because `==` ignores key order and treats 1 and True as equal.
    return json_text(to_jsonable(value))
