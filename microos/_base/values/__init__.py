"""Serialization of application values: arguments, results, stored values, events and config.

    value ─▶ writer ─▶ plain data ─▶ MessagePack or JSON ─▶ plain data ─▶ validator ─▶ value
               ▲       with tags                                              ▲
             Shape ◀──────────────── the declared type ───────────────────────┘

The writer traverses a value according to the `Shape` of its declared type, so undeclared fields are
never serialized. Information that plain data can't represent is encoded as a tag (`tags.py`). Types
that use pydantic models or annotations are validated by pydantic, and all other types by msgspec.
Every value is encoded and then decoded again before it is sent, so that the sender detects any
lossy encoding. Large collections are written by column (`columns.py`), which gives the same bytes.
An update keeps the stored fields that its type doesn't know (`unknown_fields.py`).

Invariants:

- A value that is far too large is refused before it is written, because shared references multiply
  it (`sizes.py`).
- A codec runs application code (validators, properties, `__post_init__`), so it must be called in
  the application's thread, never in the node's thread.
- Error messages include the location and type of an invalid value, but never the value itself.

Protocol messages don't use this package. They are serialized by `_base/encoding/codec.py`, which
produces a canonical encoding.
"""

from microos._base.values.codec import UNTYPED, Codec, EncodedValue, codec_of, storage_codec_of
from microos._base.values.copies import copy_data
from microos._base.values.errors import InvalidValueError
from microos._base.values.shapes import hints_of

__all__ = [
    "UNTYPED",
    "Codec",
    "EncodedValue",
    "InvalidValueError",
    "codec_of",
    "copy_data",
    "hints_of",
    "storage_codec_of",
]
