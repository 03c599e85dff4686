"""The codec for protocol messages: canonical MessagePack encoding and validating decoders.

All messages are msgspec Structs encoded as plain MessagePack, which any language can read. msgspec
can raise three different exception types when decoding untrusted input; this module converts all of
them to `RemoteProtocolError`. Application values use a separate codec, in `microos._base.values`.

Threads: any.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Annotated, Any, get_origin

import msgspec

from microos.errors import RemoteProtocolError

encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder(order="deterministic").encode
"""Encode a message as MessagePack. Equal messages always produce identical bytes."""

encode_in_order: Callable[[Any], bytes] = msgspec.msgpack.Encoder().encode
"""Like `encode`, but preserves dict order, for messages that contain application data."""

ENCODE_ERRORS = (TypeError, ValueError, OverflowError, RecursionError)
"""The exceptions that encoding an arbitrary object may raise."""


def encode_in_parts(state: msgspec.Struct, *path: str) -> Iterator[bytes]:
    """Like `encode_in_order`, but encode the items of one large field only as they are consumed.

    The parts describe `state` as it is now, even if it changes meanwhile.

    Args:
        state: An array-like struct without a tag, as is every struct on the way to the field.
        path: The attribute names that lead to a list or a dict whose items are immutable.
    """
    name, *rest = path
    fields: list[Iterable[bytes]] = []
    for field in state.__struct_fields__:
        value = getattr(state, field)
        if field != name:
            fields.append([encode_in_order(value)])
        elif rest:
            fields.append(encode_in_parts(value, *rest))
        else:
            fields.append(_encode_items(value.copy()))
    return chain([_collection_header(len(fields), is_map=False)], *fields)


def _encode_items(collection: list[Any] | dict[Any, Any]) -> Iterator[bytes]:
    """Yield a collection's MessagePack in parts. In a map, keys and values alternate."""
    items: Iterable[Any] = collection
    if isinstance(collection, dict):
        items = chain.from_iterable(collection.items())
    yield _collection_header(len(collection), is_map=isinstance(collection, dict))
    encoded = map(encode_in_order, items)
    while part := b"".join(islice(encoded, 16)):  # One at a time would be slow for small items.
        yield part


def _collection_header(length: int, *, is_map: bool) -> bytes:
    """Return the MessagePack header of a map or an array, which msgspec can't produce alone."""
    if length < 16:
        return bytes([(0x80 if is_map else 0x90) + length])
    if length < 1 << 16:
        return (b"\xde" if is_map else b"\xdc") + length.to_bytes(2)
    return (b"\xdf" if is_map else b"\xdd") + length.to_bytes(4)


def type_name(of: Any) -> str:
    """Format a type as it is written in source code, such as `list[int]` or `int | None`."""
    # Omit constraints, which are verbose and already described by validation errors.
    if get_origin(of) is Annotated:
        return type_name(of.__origin__)
    return of.__name__ if isinstance(of, type) else str(of)


DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The exceptions that decoding arbitrary bytes may raise."""


class Decoder[T]:
    """A reusable decoder for one type, compiled lazily because compilation is slow."""

    def __init__(self, of: Any) -> None:
        self._type = of
        self._name = type_name(of)
        self._decoder: msgspec.msgpack.Decoder[T] | None = None

    def __call__(self, data: bytes | memoryview) -> T:
        """Decode and validate `data`.

        Raises:
            RemoteProtocolError: If `data` is malformed or doesn't match the type.
        """
        if self._decoder is None:
            self._decoder = msgspec.msgpack.Decoder(self._type)
        try:
            return self._decoder.decode(data)
        except DECODE_ERRORS as error:
            raise RemoteProtocolError(f"cannot decode {self._name}: {error}") from error


class BatchDecoder[T]:
    """Decodes an array of tagged messages, skipping any that it can't decode."""

    def __init__(self, of: Any, *, limit: int) -> None:
        self._all = msgspec.msgpack.Decoder(list[of])
        self._one = msgspec.msgpack.Decoder(of)
        self._raw = msgspec.msgpack.Decoder(list[msgspec.Raw])
        self._limit = limit

    def __call__(self, data: bytes | memoryview) -> tuple[list[T], int]:
        """Return the decoded messages and the number that were skipped.

        Raises:
            RemoteProtocolError: If `data` is not an array, or holds more than `limit` messages.
        """
        try:
            messages: list[T] = self._all.decode(data)
            skipped = 0
        except DECODE_ERRORS:
            messages, skipped = self._one_by_one(data)
        total = len(messages) + skipped
        if total > self._limit:
            raise RemoteProtocolError(
                f"expected at most {self._limit} messages in one packet, got {total}"
            )
        return messages, skipped

    def _one_by_one(self, data: bytes | memoryview) -> tuple[list[T], int]:
        try:
            parts = self._raw.decode(data)
        except DECODE_ERRORS as error:
            raise RemoteProtocolError(f"cannot decode the message array: {error}") from error
        messages: list[T] = []
        for part in parts:
            try:
                messages.append(self._one.decode(part))
            except DECODE_ERRORS:
                continue
        return messages, len(parts) - len(messages)
