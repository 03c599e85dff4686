"""Applies the edits that were made to a config value in its JSON form, and nothing else.

Conversion to JSON is lossy: bytes, dates and decimals become strings, so do the keys of maps, NaN
becomes null, and secrets are masked. Storing the submitted JSON verbatim would corrupt fields that
the user didn't touch. The edits are therefore merged into the stored representation, with its type
tags (`_base/values/tags.py`) and ciphertexts, so a secret is preserved without ever being
decrypted.
"""

from base64 import b64decode
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from microos._admin.output import json_text
from microos._base.encoding.codec import encode_in_order
from microos._base.encoding.jsonable import to_jsonable
from microos._base.values import UNTYPED, EncodedValue
from microos._base.values.tags import PREFIX, UNSET, is_tag, resolve_tags, tag
from microos._node.internals import features_of
from microos.config._edits import StoredValue
from microos.config._secrets import MASK, is_encrypted, map_secrets, may_contain_secrets
from microos.errors import RejectedError, UnauthorizedError

if TYPE_CHECKING:
    from microos._node.node import Node

_SEQUENCE_TAGS = {PREFIX + name for name in ("tuple", "set", "frozenset")}

_NO_DOCUMENT = 0
"""The version of a document that doesn't exist yet, which no history contains."""


class EditedValue(NamedTuple):
    """The value to store as the result of an edit."""

    value: Any
    required_version: int | None = None
    """The version that the write must replace, if the value may carry over stored secrets."""


async def apply_edits(
    node: Node, path: str, submitted: Any, base_version: int | None, namespace: str
) -> EditedValue:
    """Merge the JSON that a user submitted into the stored value that it was derived from.

    Args:
        base_version: The version that was edited. Defaults to the latest one or, if the value is an
            unedited copy of an earlier version without secrets, to that version.
    """
    edited = submitted.value if isinstance(submitted, EncodedValue) else submitted
    if base_version is None and not isinstance(edited, dict | list):
        return EditedValue(submitted)  # A scalar simply replaces the stored value.
    try:
        versions = features_of(node).config_edits.stored_history(path, namespace)
    except UnauthorizedError:
        return EditedValue(submitted)  # A caller who can't read the value can only replace it.

    if base_version not in (None, _NO_DOCUMENT, *versions):
        raise RejectedError(
            f"version {base_version} of config {path!r} is not in this node's history; reload the "
            "document and repeat the edit"
        )
    if not versions:
        return EditedValue(submitted)  # Nothing is stored yet, so there is nothing to preserve.

    # Comparing large documents would block the node's event loop.
    runtime = features_of(node).kernel.runtime
    data = await runtime.work(lambda: _merge_into_base(versions, base_version, edited))
    if may_contain_secrets(data):
        # If someone changes one of the copied secrets before our write, an unconditional write
        # would bring the old secret back.
        return EditedValue(StoredValue(data), required_version=max(versions))
    return EditedValue(StoredValue(data))


def _merge_into_base(versions: Mapping[int, Any], base_version: int | None, edited: Any) -> bytes:
    """Choose the version that was edited, and return the encoded result of the merge."""
    latest = versions[max(versions)]
    if base_version is None:
        # An unedited copy of an earlier version restores that version, with its types.
        copied = _copied_version(versions, edited)
        if copied is not None:
            return copied
        base = latest
    elif base_version == _NO_DOCUMENT:
        base = latest  # The document has been created since the edit began.
    else:
        base = versions[base_version]
    return encode_in_order(_merge(base, edited))


def _copied_version(versions: Mapping[int, Any], edited: Any) -> bytes | None:
    """Return the stored form of the newest version that looks exactly like `edited`, if any."""
    submitted = json_text(edited)
    for stored in reversed(list(versions.values())):
        if isinstance(stored, dict) and _displayed_json(stored) == submitted:
            data = encode_in_order(stored)
            # All secrets look alike when masked, so a match must not bring back an old one.
            return None if may_contain_secrets(data) else data
    return None


def _merge(stored: Any, edited: Any) -> Any:
    """Return the stored representation of `edited`, reusing what it shares with `stored`."""
    if _displayed_json(stored) == json_text(edited):
        return stored
    if edited == MASK and stored is not None:
        return stored  # It was masked because a service declares it secret.
    if is_encrypted(stored):
        return _stored_form(edited)  # The write is rejected unless this removes the secret.
    if is_tag(stored):
        return _merge_tagged(stored, edited)
    match stored, edited:
        # A key that looks like a tag has to be escaped, which only `_stored_form` does.
        case dict(), dict() if not any(key.startswith(PREFIX) for key in edited):
            return _merge_fields(stored, edited)
        case list(), list():
            return _merge_items(stored, edited)
        case bytes(), str():
            with suppress(ValueError):
                return b64decode(edited, validate=True)
    return _stored_form(edited)


def _merge_tagged(stored: dict[str, Any], edited: Any) -> Any:
    """Merge an edit into a tagged value, and keep the tag if the edited value still fits it."""
    ((name, content),) = stored.items()
    if name == PREFIX + "dict" and isinstance(edited, dict):
        return tag("dict", _merge_pairs(content, edited))
    if name in _SEQUENCE_TAGS and isinstance(edited, list):
        return _if_valid({name: _merge_items(content, edited)}, edited)
    if isinstance(content, str) and isinstance(edited, str):
        return _if_valid({name: edited}, edited)
    return _stored_form(edited)


def _merge_fields(stored: dict[str, Any], edited: dict[str, Any]) -> dict[str, Any]:
    fields = {key: item for key, item in stored.items() if key != UNSET}
    origins = stored | _renamed(fields, edited)
    merged = {key: _merge(origins.get(key), item) for key, item in edited.items()}
    unset = stored.get(UNSET)
    if isinstance(unset, dict):
        # Editing a model's field sets it. `_merge` returns the same object for an unedited one.
        untouched = (key for key in unset if key in merged and merged[key] is stored.get(key))
        merged[UNSET] = {key: unset[key] for key in untouched}
    return merged


def _renamed(stored: dict[str, Any], edited: dict[str, Any]) -> dict[str, Any]:
    """Return the stored value of each key that was renamed in place, under its new name.

    Secrets aren't carried over, because a ciphertext is bound to its path.
    """
    removed_keys = _unshared_keys(stored, edited)
    added_keys = _unshared_keys(edited, stored)
    renamed = {}
    for position, new_key in added_keys.items():
        if position not in removed_keys:
            continue
        old_value = stored[removed_keys[position]]
        new_value = edited[new_key]
        # A map may have been edited as well as renamed. Any other value must look the same.
        is_map = isinstance(new_value, dict)
        is_related = is_map or _displayed_json(old_value) == json_text(new_value)
        if is_related and not may_contain_secrets(encode_in_order(old_value)):
            renamed[new_key] = old_value
    return renamed


def _unshared_keys(mapping: dict[str, Any], other: dict[str, Any]) -> dict[tuple[int, int], str]:
    """Return the keys that `other` lacks, by their position among the keys that both maps have.

    A position is the number of shared keys before the key, and the number of unshared keys since
    the last shared one. A key that was renamed in place has the same position in both maps.
    """
    unshared = {}
    shared_count = 0
    offset = 0
    for key in mapping:
        if key in other:
            shared_count += 1
            offset = 0
        else:
            unshared[shared_count, offset] = key
            offset += 1
    return unshared


def _merge_pairs(stored: list[Any], edited: dict[str, Any]) -> list[Any]:
    """Merge a map whose keys aren't all strings. A new key gets the type of the first one."""
    # JSON shows every key as a string, so index the stored keys and values by that string.
    stored_keys = {}
    stored_values = {}
    for key, value in stored:
        shown_key = _key_in_json(key)
        stored_keys[shown_key] = key
        stored_values[shown_key] = value
    if len(stored_keys) < len(stored):
        raise RejectedError(
            'a map with keys that look alike in JSON, such as 1 and "1", can\'t be edited as JSON; '
            "change it with `node.config.set`"
        )

    example_key = next(iter(stored_keys.values()), "")  # An empty map gets string keys.
    # The stored value that each edited one descends from, even if its key has been renamed.
    origins = stored_values | _renamed(stored_values, edited)
    merged = []
    for shown_key, item in edited.items():
        if shown_key in stored_keys:
            key = stored_keys[shown_key]
        else:
            key = _key_like(example_key, shown_key)
        merged.append([key, _merge(origins.get(shown_key), item)])
    return merged


def _key_in_json(stored_key: Any) -> str:
    """Return the string that stands for a stored key in JSON."""
    # JSON converts keys differently from values, so convert a map that has just this key.
    converted: dict[str, None] = to_jsonable({resolve_tags(stored_key): None})
    return next(iter(converted))


def _key_like(example: Any, shown_key: str) -> Any:
    """Convert a key from JSON to the type of a stored key, or else leave it a string."""
    if type(example) in (int, float):
        with suppress(ValueError):
            return _stored_form(type(example)(shown_key))
    return _merge(example, shown_key)


def _merge_items(stored: list[Any], edited: list[Any]) -> list[Any]:
    """Merge a list whose items may have been moved, added, removed and edited. Cost: O(n)."""
    old_json = [_displayed_json(item) for item in stored]
    new_json = [json_text(item) for item in edited]
    origins = _find_origins(old_json, new_json, edited)

    merged = []
    for index, item in enumerate(edited):
        origin = origins.get(index)
        if origin is None:
            merged.append(_stored_form(item))  # The item is new.
        elif old_json[origin] == new_json[index]:
            merged.append(stored[origin])  # It is unedited, so it keeps its types and secrets.
        else:
            merged.append(_merge(stored[origin], item))
    return merged


def _find_origins(old_json: list[str], new_json: list[str], edited: list[Any]) -> dict[int, int]:
    """Map the index of each item that isn't new to that of the stored item it descends from."""
    identical = _match_identical_items(old_json, new_json)
    claimed = set(identical.values())
    old_leftovers = {index: text for index, text in enumerate(old_json) if index not in claimed}
    new_leftovers = {index: item for index, item in enumerate(edited) if index not in identical}
    return identical | _match_edited_items(old_leftovers, new_leftovers)


def _match_identical_items(old_json: list[str], new_json: list[str]) -> dict[int, int]:
    """Map the new index of each unedited item to its old index."""
    # Items that stayed in place come first, because different values can look alike in JSON.
    origins = {}
    displaced: dict[str, deque[int]] = {}
    for index, text in enumerate(old_json):
        if index < len(new_json) and new_json[index] == text:
            origins[index] = index
        else:
            displaced.setdefault(text, deque()).append(index)
    for index, text in enumerate(new_json):
        if index not in origins and displaced.get(text):
            origins[index] = displaced[text].popleft()
    return origins


def _match_edited_items(old_json: dict[int, str], new_items: dict[int, Any]) -> dict[int, int]:
    """Map the new index of each edited item to the old index of its most likely origin.

    An item descends from the old item with which it shares a distinctive field, such as an ID. The
    items that remain after that are paired in order.
    """
    holders_by_field: dict[str, list[int]] = {}
    for old_index, text in old_json.items():
        for field in _fields(msgspec.json.decode(text)):
            holders_by_field.setdefault(field, []).append(old_index)

    origins = {}
    unclaimed = set(old_json)
    for new_index, item in new_items.items():
        for field in _fields(item):
            holders = holders_by_field.get(field, [])
            if len(holders) == 1 and holders[0] in unclaimed:
                origins[new_index] = holders[0]
                unclaimed.remove(holders[0])
                break

    unmatched = [new_index for new_index in new_items if new_index not in origins]
    origins.update(zip(unmatched, sorted(unclaimed), strict=False))
    return origins


def _fields(item: Any) -> list[str]:
    """Return the JSON of each entry of a map, or of each element of a list."""
    if isinstance(item, dict):
        return [json_text(entry) for entry in item.items()]
    if isinstance(item, list):
        return [json_text(element) for element in item]
    return []


def _if_valid(tagged: Any, edited: Any) -> Any:
    """Keep the type of an edited value, such as a date, as long as the new value fits it."""
    try:
        resolve_tags(tagged)
    except ValueError, TypeError, ArithmeticError:
        return _stored_form(edited)
    return tagged


def _stored_form(edited: Any) -> Any:
    return msgspec.msgpack.decode(UNTYPED.encode(edited, "the config value", "document"))


def _displayed_json(stored: Any) -> str:
    # Compare the JSON encodings, because `==` ignores key order and treats 1 and True as equal.
    return json_text(to_jsonable(resolve_tags(map_secrets(stored, (), lambda *_: MASK))))
