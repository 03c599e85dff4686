"""Finds the value that a path names, in documents whose keys may contain dots themselves.

    shop.hosts.api.example.com     {"hosts": {"api.example.com": 5}}

A path has no quoting. We split it so that as much of it as possible runs along keys that exist, and
each remaining segment is a key of its own. If two splits go equally far, the one in the higher
layer wins, and within a layer the one with the shorter first key.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Any, NamedTuple

import msgspec

from microos._base import limits
from microos._base.values.tags import UNSET, is_tag
from microos.config._secrets import MASK, SecretReader, is_encrypted, map_secrets
from microos.config._unsettled import BLANK, is_unsettled, unsettled_of


class Trail(NamedTuple):
    """The part of a path that runs along existing keys."""

    length: int = 0
    """The number of segments that it covers."""
    steps: tuple[tuple[str, str], ...] = ()
    """Each piece of the path, with the key that it matches."""


def is_map(plain: Any) -> bool:
    """Return whether plain data is a real map, rather than a single value stored as one."""
    if not isinstance(plain, dict):
        return False
    if len(plain) != 1:
        return True
    (key,) = plain  # The key of each such value has a dot, which is quicker to look for.
    return "." not in str(key) or not (is_encrypted(plain) or is_tag(plain) or is_unsettled(plain))


def _equal_keys(fields: dict[str, Any], name: str) -> Sequence[str]:
    return (name,) if name in fields and name != UNSET else ()


def follow(
    value: Any,
    segments: Sequence[str],
    matching_keys: Callable[[dict[str, Any], str], Sequence[str]] = _equal_keys,
) -> Trail:
    """Return the longest trail into `value`. No map is visited twice."""
    best = Trail()
    if not value or not is_map(value):
        return best
    name = ""
    for length, segment in enumerate(segments, 1):
        name = f"{name}.{segment}" if name else segment
        for key in matching_keys(value, name):
            rest = follow(value[key], segments[length:], matching_keys)
            if length + rest.length > best.length:
                best = Trail(length + rest.length, ((name, key), *rest.steps))
        if best.length == len(segments):
            break
    return best


def may_have_dotted_key(path: str, documents: Sequence[bytes]) -> bool:
    """Return False if each segment is certainly a key of its own, which spares `find_keys`."""
    for pair in _pairs_of_segments(path):
        for document in documents:
            if pair in document:
                return True
    return False


@lru_cache(limits.CONFIG_VALUES)
def _pairs_of_segments(path: str) -> tuple[bytes, ...]:
    segments = path.encode("utf-8", "surrogatepass").split(b".")
    return tuple(map(b".".join, pairwise(segments[1:])))


def find_keys(path: str, layers: Sequence[Any]) -> list[str]:
    """Split a path into the document's name and the keys below it.

    Args:
        layers: The plain document from each layer, lowest first.
    """
    segments = path.split(".")
    trails = (follow(layer, segments[1:]) for layer in reversed(layers))
    trail = max(trails, key=lambda each: each.length, default=Trail())
    return [segments[0], *(key for _, key in trail.steps), *segments[1 + trail.length :]]


def dotted_keys(path: str, document: bytes | None) -> tuple[str, ...]:
    """Return the keys of a path in an encoded document, or none if each is a single segment.

    The state machine uses this, so a change in the result needs a new storage format.
    """
    if document is None or not may_have_dotted_key(path, [document]):
        return ()
    keys = find_keys(path, [msgspec.msgpack.decode(document)])[1:]
    return tuple(keys) if any("." in key for key in keys) else ()


def keys_running_past(value: Any, path: str) -> dict[str, Any]:
    """Return the values whose keys run past the end of `path`, each by the rest of its key.

    For `limits` and `{"limits.per_minute": 5}`, that is `{"per_minute": 5}`.
    """
    found: dict[str, Any] = {}
    for key, item in value.items() if is_map(value) else ():
        if key.startswith(path + "."):
            found[key[len(path) + 1 :]] = item
        elif path.startswith(key + "."):
            found |= keys_running_past(item, path[len(key) + 1 :])
    return found


def resolve(document: Any, keys: Sequence[str], read_secret: SecretReader) -> Any:
    """Return the value under the result of `find_keys`, with a function applied to each secret."""
    location = list(keys)
    value = document
    depth = 1
    while depth < len(location):
        if is_encrypted(value):
            # The path leads into a secret, and can only continue if that is decrypted.
            value = read_secret(value, location[:depth])
            if value == MASK or is_encrypted(value):
                return value
            location[depth:] = find_keys(".".join(["", *location[depth:]]), [value])[1:]
        if (unsettled := unsettled_of(value)) and unsettled.problem:
            return value  # The error also covers the paths below it.
        value = value.get(location[depth]) if isinstance(value, dict) else None
        depth += 1
    return None if value == BLANK else map_secrets(value, location, read_secret)


def has_value(document: Any, keys: Sequence[str]) -> bool:
    """Return whether there is a value under the result of `find_keys`, even if it is null."""
    value = document
    for key in keys[1:]:
        if not isinstance(value, dict) or key not in value:
            return False
        value = value[key]
    return True
