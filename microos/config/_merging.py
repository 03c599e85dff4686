"""Merges the documents of several layers into one.

One layer may spell a path as a dotted key, and another as nested maps:

    file      {"hosts": {"example.com": 1}}
    cluster   {"hosts": {"example": {"com": 2}}}     written by a node without that file

Both name the same value, so the result has it once, spelled as in the lower layer.
"""

from copy import deepcopy
from functools import reduce
from operator import getitem
from typing import Any

from microos._base import limits
from microos._base.encoding.json_text import describe_repeated_key
from microos._base.values.tags import UNSET, mark_as_set
from microos.config._lookup import follow, has_value, is_map
from microos.config._unsettled import BLANK


def merge(lower: Any, upper: Any, path: str = "") -> Any:
    """Return `upper` deep-merged over `lower`, without mutating either.

    Args:
        path: What is being read, relative to these values. A map at that path stays in place.
    """
    if not (is_map(lower) and is_map(upper)):
        return lower if upper == BLANK and is_map(lower) else upper
    merged = lower | upper
    if "." in "".join(merged):
        upper = _respell(lower, upper, path)
        merged = lower | upper
    for key, value in upper.items():
        if isinstance(value, dict) and key in lower and key != UNSET:
            rest = path[len(key) + 1 :] if path.startswith(key + ".") else ""
            merged[key] = merge(lower[key], value, rest)
    if UNSET in lower:
        merged[UNSET] = lower[UNSET]
        for key in upper:
            mark_as_set(merged, key)
        if UNSET in upper:
            merged[UNSET] = merged.get(UNSET, {}) | upper[UNSET]
    return merged


def _respell(lower: dict[str, Any], upper: dict[str, Any], path: str) -> dict[str, Any]:
    """Return `upper`, with the values that `lower` has under other keys moved to those keys."""
    to_dotted = [key for key in _spelled_otherwise(lower, upper) if not key.startswith(path + ".")]
    to_nested = _spelled_otherwise(upper, lower)
    if not (to_dotted or to_nested):
        return upper
    upper = deepcopy(upper)
    for key in sorted(to_dotted, key=len, reverse=True):  # `a.b.c` leaves before `a.b` does.
        keys = _keys_of(key, upper)
        if keys and not has_value(lower, ["", *keys]):  # Otherwise, `lower` has both spellings.
            upper[key] = _pop(upper, keys)
    for key in to_nested:
        *outer, last = _keys_of(key, lower)
        parent = upper
        for each in outer:
            parent = parent.setdefault(each, {}) if is_map(parent) else parent
        if is_map(parent) and last not in parent and key in upper:
            parent[last] = upper.pop(key)
    return upper


def reject_repeated_paths(value: Any) -> None:
    """Raise `ValueError` if a source has both spellings of a path, of which reads would use one."""
    if isinstance(value, list):
        for item in value:
            reject_repeated_paths(item)
    elif is_map(value):
        for key, item in value.items():
            keys = _keys_of(key, value) if "." in key else []
            if len(keys) > 1 and _overlap(item, reduce(getitem, keys, value)):
                raise ValueError(describe_repeated_key(key))
            reject_repeated_paths(item)


def _overlap(one: Any, other: Any) -> bool:
    """Return whether merging two values would lose a part of either."""
    if not (is_map(one) and is_map(other)):
        return True
    return any(_overlap(item, other[key]) for key, item in one.items() if key in other)


def _spelled_otherwise(fields: dict[str, Any], other: dict[str, Any]) -> list[str]:
    """Return the dotted keys of `fields` that `other` has as nested maps."""
    return [key for key in fields if "." in key and key not in other and _keys_of(key, other)]


def _keys_of(path: str, fields: dict[str, Any]) -> list[str]:
    """Return the keys that lead to `path`, or none if it has no value."""
    if len(path) > limits.CONFIG_PATH_LENGTH:
        return []  # No read can name it, and following it would take quadratic time.
    segments = path.split(".")
    trail = follow(fields, segments)
    return [key for _, key in trail.steps] if trail.length == len(segments) else []


def _pop(fields: dict[str, Any], keys: list[str]) -> Any:
    """Remove and return a nested value, and remove the maps that held nothing else."""
    key, *rest = keys
    value = _pop(fields[key], rest) if rest else fields[key]
    if not rest or not fields[key]:
        del fields[key]
    return value
