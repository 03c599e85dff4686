"""Lets a tool that lacks the application's types mask the secrets in a stored value.

A `SecretStr` is encoded as an ordinary string. Whoever stores one can add a *secret marker*, which
lists the digests of the scalars to mask, and leaves the value's own encoding as it is:

    {"$microos.secrets": [DIGESTS, VALUE]}
    {"$microos.secrets": [DIGESTS], "user": "ann", "password": "tulip"}

The second form is for JSON objects, whose fields databases and other applications look up.

This keeps secrets off screens. It doesn't protect them from anyone who can read the stored bytes.

Threads: any.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from microos._base.encoding.codec import DECODE_ERRORS, encode
from microos._base.encoding.hashing import xxh3
from microos._base.values.errors import InvalidValueError
from microos._base.values.shapes import (
    ANY,
    SCALARS,
    Shape,
    is_secret_type,
    members_of,
    shape_of_value,
)
from microos._base.values.tags import PREFIX, resolve_tags, tag
from microos._base.values.writer import Format, ValueWriter

MASK = "**********"

DIGESTS_MAX = 256
"""The number of secrets beyond which everything is masked, which bounds the size of a marker."""

SecretDigests = frozenset[int] | None
"""The digests of the scalars to mask, or `MASK_ALL`."""

MASK_ALL: Final = None

UNKNOWN_SECRET = object()
"""Stands for secrets that may have been missed. No value contains it, so it leads to `MASK_ALL`."""

NO_SECRETS: Final[frozenset[int]] = frozenset()

_KEY = PREFIX + "secrets"
_MARKER_START = encode(tag("secrets", msgspec.Raw(b"")))
_JSON_MARKER_START = f'{{"{_KEY}":'.encode()
_PICKLE_START = rb"\x80[\x02-\x05]"
MARKER_STARTS = (_MARKER_START, _JSON_MARKER_START)

_decode_marker = msgspec.msgpack.Decoder(tuple[SecretDigests, msgspec.Raw]).decode


class Masked:
    """Declare this type to read values without their types, and with their secrets masked."""


class SecretFinder(ValueWriter):
    """Collects the contents of secrets, by visiting the parts of a value that would be encoded.

    It bypasses custom serializers, whose output no longer says what was secret.
    """

    def __init__(self) -> None:
        super().__init__("msgpack", self._untyped_model)
        self.found: list[Any] = []
        self._visited: dict[tuple[int, Shape], object] = {}
        """A serializer may be all that breaks a cycle. Holding each part keeps its `id` unique."""

    def write(self, value: Any, shape: Shape, is_ambiguous: bool = False) -> None:
        if is_secret_type(type(value)):
            self.found.append(value.get_secret_value())
        elif not isinstance(value, SCALARS):
            self._look_inside(value, shape)
        elif value is not None and any(is_secret_type(each.cls) for each in members_of(shape)):
            self.found.append(value)  # Validation will wrap it.

    def _look_inside(self, value: Any, shape: Shape) -> None:
        visit = (id(value), shape)
        if visit in self._visited:
            return
        self._visited[visit] = value
        with suppress(InvalidValueError):  # Only a custom serializer can encode this part.
            super().write(value, shape)

    def _untyped_model(self, value: Any, format: Format) -> None:
        self.write(value, shape_of_value(value))

    def _custom(self, value: Any, shape: Shape, is_ambiguous: bool) -> None:
        if is_secret_type(shape.cls):
            self.found.append(value)
        else:
            self.write(value, ANY)

    def _dict(self, value: Any, key_shape: Shape, item_shape: Shape) -> None:
        for key, item in value.items():
            self.write(key, key_shape)
            self.write(item, item_shape)

    def _model(self, value: Any, shape: Shape) -> None:
        self._model_fields(value, shape, dumped={})
        if shape.is_model:
            self._extra_fields(value)


def add_marker(data: bytes, secrets: Sequence[Any], format: Format = "msgpack") -> bytes:
    """Mark an encoded value with the secrets that went into it."""
    digests = {_digest(secret) for secret in secrets}
    # A secret that has changed its form, as in a serializer, could be anywhere.
    is_precise = digests <= _digests_in(data, format)
    return _marked(data, frozenset(digests) if is_precise else MASK_ALL, format)


def inherit_marker(stored: bytes, previous: bytes, format: Format = "msgpack") -> bytes:
    """Keep masking the secrets that an update has taken over from the previous value.

    Whoever updates a value may not know that they are secret, for lack of the type or the field.
    """
    if not has_marker(previous):
        return stored
    inherited, _ = split_marker(previous)
    own, data = split_marker(stored)
    if inherited is MASK_ALL or own is MASK_ALL:
        return _marked(data, MASK_ALL, format)
    digests = own | (inherited & _digests_in(data, format))
    return _marked(data, digests, format) if digests else data


def _marked(data: bytes, digests: SecretDigests, format: Format) -> bytes:
    listed = MASK_ALL if digests is MASK_ALL or len(digests) > DIGESTS_MAX else sorted(digests)
    if format != "json":
        return _MARKER_START + encode([listed, msgspec.Raw(data)])
    if data.startswith(b'{"'):
        return _JSON_MARKER_START + msgspec.json.encode([listed]) + b"," + data[1:]
    return msgspec.json.encode({_KEY: [listed, msgspec.Raw(data)]})


def has_marker(stored: bytes) -> bool:
    return stored.startswith(MARKER_STARTS)


def may_embed_secret(value: Any) -> bool:
    """Return whether a value is bytes that wrap a marked value or a pickle, as a cache's do.

    A pickle has the text of each secret, and we can't look for them without running its code.
    """
    if type(value) is not bytes:
        return False
    return _MARKER_START in value or (
        value.endswith(b".") and bool(re.search(_PICKLE_START, value))
    )


def split_marker(stored: bytes) -> tuple[SecretDigests, bytes]:
    """Return what to mask, and the value's own encoding."""
    if not has_marker(stored):
        return NO_SECRETS, stored
    try:
        if stored.startswith(_JSON_MARKER_START):
            return _split_json(stored)
        digests, data = _decode_marker(stored[len(_MARKER_START) :])
    except DECODE_ERRORS:
        return MASK_ALL, stored  # Decoding this as the value will report it.
    return digests, bytes(data)


def _split_json(stored: bytes) -> tuple[SecretDigests, bytes]:
    fields = msgspec.json.decode(stored, type=dict[str, msgspec.Raw])
    marker = fields.pop(_KEY)
    if fields:
        (digests,) = msgspec.json.decode(marker, type=tuple[SecretDigests])
        return digests, msgspec.json.encode(fields)
    digests, data = msgspec.json.decode(marker, type=tuple[SecretDigests, msgspec.Raw])
    return digests, bytes(data)


def without_marker(stored: bytes) -> bytes:
    _, data = split_marker(stored)
    return data


def mask(value: Any, digests: SecretDigests) -> Any:
    """Return an untyped value with `MASK` in place of its secrets."""
    if digests is MASK_ALL:
        return MASK
    if not digests:
        return value
    if isinstance(value, dict):
        return {mask(key, digests): mask(item, digests) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return type(value)([mask(item, digests) for item in value])
    return MASK if _digest(value) in digests else value


def contains_mask(plain: Any) -> bool:
    return MASK in _scalars(plain)


def _digests_in(data: bytes, format: Format) -> set[int]:
    if format == "json":  # It has no bytes, except in a tag.
        plain = resolve_tags(msgspec.json.decode(data))
    else:
        plain = msgspec.msgpack.decode(data)
    return {_digest(scalar) for scalar in _scalars(plain)}


def _scalars(plain: Any) -> Iterator[Any]:
    pending = [plain]
    while pending:
        part = pending.pop()
        if isinstance(part, dict):
            pending += [*part.keys(), *part.values()]
        elif isinstance(part, list | tuple | set | frozenset):
            pending += part
        else:
            yield part


def _digest(scalar: Any) -> int:
    return xxh3(ascii(scalar).encode())
