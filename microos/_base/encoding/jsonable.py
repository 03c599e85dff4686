"""Converts untyped values to what JSON can express, for readers that don't use microos."""

from collections.abc import Mapping
from typing import Any

import msgspec


def to_jsonable(value: Any) -> Any:
    """Convert a value to JSON-compatible types.

    Mapping keys and timestamps are converted to strings, and bytes are base64-encoded.
    """
    try:
        return msgspec.to_builtins(value, str_keys=True, enc_hook=_read_only_mapping)
    # The value contains a None, boolean or tuple key, or a MessagePack extension type.
    except TypeError:
        return _part_by_part(value)


def _part_by_part(value: Any) -> Any:
    """Convert a collection. Trying msgspec again at each level would take quadratic time."""
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.asdict(value)
        value = {name: part for name, part in fields.items() if part is not msgspec.UNSET}
    if isinstance(value, msgspec.msgpack.Ext):
        value = [value.code, value.data]
    if isinstance(value, Mapping):
        return {_json_key(key): _convert_part(part) for key, part in value.items()}
    return [_convert_part(part) for part in value]


def _convert_part(part: Any) -> Any:
    return _part_by_part(part) if type(part) in (dict, list) else to_jsonable(part)


def _read_only_mapping(value: Any) -> Any:
    if not isinstance(value, Mapping):
        raise TypeError(f"{type(value).__name__} has no JSON representation")
    return dict(value)


def _json_key(key: Any) -> str:
    converted = to_jsonable(key)
    return converted if isinstance(converted, str) else msgspec.json.encode(converted).decode()
