"""Applies the edits that were made to a config value in its JSON form, and nothing else.

Conversion to JSON is lossy: bytes, dates and decimals become strings, so do the keys of maps, NaN
becomes null, and secrets are masked. Storing the submitted JSON verbatim would corrupt fields that
the user didn't touch. The edits are therefore merged into the stored representation, with its type
tags (`_values/tags.py`) and ciphertexts, so a secret is preserved without ever being decrypted.
"""

from __future__ import annotations

from base64 import b64decode
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from microos._admin.output import json_text, to_jsonable
from microos._base.codec import encode_in_order
from microos._node.internals import features_of
from microos._values import UNTYPED
from microos._values.tags import PREFIX, UNSET, is_tag, resolve_tags, tag
from microos.config._edits import StoredValue
from microos.config._secrets import MASK, is_encrypted, map_secrets, may_contain_secrets
from microos.errors import RejectedError, UnauthorizedError

if TYPE_CHECKING:
    from microos._node.node import Node

_SEQUENCE_TAGS = {PREFIX + name for name in ("tuple", "set", "frozenset")}


async def apply_edits(
    node: Node, path: str, edited: Any, base_version: int | None
) -> tuple[Any, int | None]:
    """Return the value to store, and the version that it must replace if it carries over secrets.

    Args:
        base_version: The version that was edited. Defaults to the latest one or, if the value is an
            unedited copy of an earlier version without secrets, to that version.
    """
    if base_version is None and not isinstance(edited, dict | list):
        return edited, None  # A scalar simply replaces the stored value.
    try:
        versions = features_of(node).config_edits.stored_history(path)
    except UnauthorizedError:
        return edited, None
    latest = max(versions, default=None)
    if base_version and base_version not in versions:
        raise RejectedError(
            f"version {base_version} of config {path!r} is not in this node's history; reload the "
            "document and repeat the edit"
        )
    if latest is None:
        return edited, None

    def merge() -> bytes:
        if base_version is None:
            submitted = json_text(edited)
            for earlier in reversed(versions.values()):
                if isinstance(earlier, dict) and _displayed_json(earlier) == submitted:
                    if not may_contain_secrets(data := encode_in_order(earlier)):
                        return data
                    break
        return encode_in_order(_merge(versions[base_version or latest], edited))

    # Comparing large documents would block the node's event loop.
    data = await features_of(node).kernel.runtime.work(merge)
    # An unconditional write would undo a concurrent change of a secret.
    return StoredValue(data), latest if may_contain_secrets(data) else None


def _merge(stored: Any, edited: Any) -> Any:
    """Return the stored representation of `edited`, reusing what it shares with `stored`."""
    if _displayed_json(stored) == json_text(edited):
        return stored
    if is_encrypted(stored):
        return _stored_form(edited)  # The write is rejected unless this removes the secret.
    if is_tag(stored):
        ((name, content),) = stored.items()
        if name == PREFIX + "dict" and isinstance(edited, dict):
            return tag("dict", _merge_pairs(content, edited))
        if name in _SEQUENCE_TAGS and isinstance(edited, list):
            return _if_valid({name: _merge_items(content, edited)}, edited)
        if isinstance(content, str) and isinstance(edited, str):
            return _if_valid({name: edited}, edited)
    elif isinstance(stored, dict) and isinstance(edited, dict):
        if not any(key.startswith(PREFIX) for key in edited):
            return _merge_fields(stored, edited)
    elif isinstance(stored, list) and isinstance(edited, list):
        return _merge_items(stored, edited)
    elif isinstance(stored, bytes) and isinstance(edited, str):
        with suppress(ValueError):
            return b64decode(edited, validate=True)
    return _stored_form(edited)


def _merge_fields(stored: dict[str, Any], edited: dict[str, Any]) -> dict[str, Any]:
    origins = stored | _renamed({key: stored[key] for key in stored if key != UNSET}, edited)
    merged = {key: _merge(origins.get(key), item) for key, item in edited.items()}
    unset = stored.get(UNSET)
    if isinstance(unset, dict):
        untouched = (key for key in unset if key in merged and merged[key] is stored.get(key))
        merged[UNSET] = {key: unset[key] for key in untouched}
    return merged


def _renamed(stored: dict[str, Any], edited: dict[str, Any]) -> dict[str, Any]:
    """Return the stored value of each key that was renamed in place, under its new name.

    Secrets aren't carried over, because a ciphertext is bound to its path.
    """

    def unmatched(keys: dict[str, Any], others: dict[str, Any]) -> dict[tuple[int, int], str]:
        found, common, run = {}, 0, 0
        for key in keys:
            if key in others:
                common, run = common + 1, 0
            else:
                found[common, run] = key
                run += 1
        return found

    removed, renamed = unmatched(stored, edited), {}
    for position, key in unmatched(edited, stored).items():
        if position in removed:
            value = stored[removed[position]]
            is_related = isinstance(edited[key], dict) or _displayed_json(value) == json_text(
                edited[key]
            )
            if is_related and not may_contain_secrets(encode_in_order(value)):
                renamed[key] = value
    return renamed


def _merge_pairs(stored: list[Any], edited: dict[str, Any]) -> list[Any]:
    """Merge a map whose keys aren't all strings. A new key gets the type of the first one."""
    pairs = {shown: pair for pair in stored for shown in to_jsonable({resolve_tags(pair[0]): 0})}
    if len(pairs) < len(stored):
        raise RejectedError(
            'a map with keys that look alike in JSON, such as 1 and "1", can\'t be edited as JSON; '
            "change it with `node.config.set`"
        )
    example = stored[0][0] if stored else ""

    def new_key(shown: str) -> Any:
        if type(example) in (int, float):
            with suppress(ValueError):
                return _stored_form(type(example)(shown))
        return _merge(example, shown)

    renamed = _renamed({key: value for key, (_, value) in pairs.items()}, edited)
    return [
        [pairs[key][0], _merge(pairs[key][1], item)]
        if key in pairs
        else [new_key(key), _merge(renamed.get(key), item)]
        for key, item in edited.items()
    ]


def _merge_items(stored: list[Any], edited: list[Any]) -> list[Any]:
    """Merge a list whose items may have been moved, added, removed and edited. Cost: O(n)."""
    old, new = list(map(_displayed_json, stored)), list(map(json_text, edited))
    origins = {i: i for i, (was, now) in enumerate(zip(old, new, strict=False)) if was == now}
    moved: dict[str, deque[int]] = {}
    for i, shown in enumerate(old):
        if i not in origins:
            moved.setdefault(shown, deque()).append(i)
    for i, shown in enumerate(new):
        if i not in origins and moved.get(shown):
            origins[i] = moved[shown].popleft()
    # An edited item descends from the leftover item with which it shares a distinctive field.
    leftover = dict.fromkeys(sorted(i for indexes in moved.values() for i in indexes))
    sharing: dict[str, list[int]] = {}
    for i in leftover:
        for field in _fields(msgspec.json.decode(old[i])):
            sharing.setdefault(field, []).append(i)
    for i, item in enumerate(edited):
        for field in [] if i in origins else _fields(item):
            if len(found := sharing.get(field, [])) == 1 and found[0] in leftover:
                origins[i] = found[0]
                del leftover[found[0]]
                break
    unmatched = [i for i in range(len(edited)) if i not in origins]
    origins.update(zip(unmatched, leftover, strict=False))
    return [
        _stored_form(item)
        if i not in origins
        else stored[origins[i]]
        if old[origins[i]] == new[i]
        else _merge(stored[origins[i]], item)
        for i, item in enumerate(edited)
    ]


def _fields(item: Any) -> list[str]:
    parts = item.items() if isinstance(item, dict) else item if isinstance(item, list) else ()
    return list(map(json_text, parts))


def _if_valid(tagged: Any, edited: Any) -> Any:
    """Keep the type of an edited value, such as a date, as long as the new value fits it."""
    try:
        resolve_tags(tagged)
    except (ValueError, TypeError, ArithmeticError):
        return _stored_form(edited)
    return tagged


def _stored_form(edited: Any) -> Any:
    return msgspec.msgpack.decode(UNTYPED.encode(edited, "the config value", "document"))


def _displayed_json(stored: Any) -> str:
    # Compare the JSON encodings, because `==` ignores key order and treats 1 and True as equal.
    return json_text(to_jsonable(resolve_tags(map_secrets(stored, (), lambda *_: MASK))))
