"""Applies a value that was edited as JSON without changing the types of its unedited parts."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from microos._admin.output import json_text, plain
from microos.errors import UnauthorizedError

if TYPE_CHECKING:
    from microos._node.node import Node


def as_stored(node: Node, path: str, edited: Any) -> Any:
    """Return the submitted value, with its unedited parts in the form in which they are stored.

    An editor submits the JSON that it was shown, in which bytes and decimals are strings and NaN is
    null. Storing that would corrupt fields that nobody has touched.
    """
    if not isinstance(edited, dict | list):
        return edited  # A single value that is submitted replaces the stored one.
    stored = []
    with suppress(UnauthorizedError):
        stored = [version.value for version in node.config.history(path)]
    for earlier in stored:  # The console rolls back by submitting an earlier version.
        if isinstance(earlier, dict) and _is_shown_as(earlier, edited):
            return earlier
    return _with_unedited(stored[0], edited) if stored else edited


def _with_unedited(stored: Any, edited: Any) -> Any:
    if _is_shown_as(stored, edited):
        return stored
    if isinstance(stored, dict) and isinstance(edited, dict):
        keys = {shown: key for key in stored for shown in plain({key: None})}
        return {
            keys.get(shown, shown): _with_unedited(stored[keys[shown]], item)
            if shown in keys
            else item
            for shown, item in edited.items()
        }
    if isinstance(stored, list | tuple) and isinstance(edited, list):
        if len(stored) == len(edited):
            return list(map(_with_unedited, stored, edited))
        return [next((old for old in stored if _is_shown_as(old, new)), new) for new in edited]
    return edited


def _is_shown_as(stored: Any, edited: Any) -> bool:
    # Compare the encodings, because `==` ignores the order of keys and equates 1 with true.
    return json_text(plain(stored)) == json_text(plain(edited))
