"""Serialization of application values: arguments, results, stored values, events and config.

    value ─▶ writer ─▶ plain data ─▶ MessagePack or JSON ─▶ plain data ─▶ validator ─▶ value
               ▲       with tags                                              ▲
             Shape ◀──────────────── the declared type ───────────────────────┘

The writer walks a value guided by the `Shape` of its declared type, so that only declared fields
are serialized. Anything that plain data can't express is written as a tag (`tags.py`). pydantic
validates the types that involve pydantic, and msgspec validates the rest. Every value is
round-tripped before it leaves the process, so lossy encodings are detected at the sender.

Invariants:

- A codec runs application code (validators, properties, `__post_init__`), so it must be called in
  the application's thread, never in the node's.
- Error messages give a value's location and type, but never quote the value.

Protocol messages use `microos._base.codec` instead, whose encoding is canonical.
"""

from microos._values.codec import UNTYPED, Codec, codec_of, json_schemas
from microos._values.errors import InvalidValueError
from microos._values.shapes import hints_of

__all__ = ["UNTYPED", "Codec", "InvalidValueError", "codec_of", "hints_of", "json_schemas"]
