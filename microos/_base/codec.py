"""The codec for protocol messages: canonical MessagePack, and decoding with validation.

All messages are msgspec Structs in plain MessagePack, which any language can read. Decoding
untrusted bytes can raise three kinds of exceptions in msgspec, which this module converts to
`RemoteProtocolError`. Application values have a codec of their own in `microos._values`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Generic, TypeVar, get_origin

import msgspec

from microos.errors import RemoteProtocolError

T = TypeVar("T")


encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder(order="deterministic").encode
"""Return the MessagePack encoding of a message; equal messages give equal bytes."""

encode_in_order: Callable[[Any], bytes] = msgspec.msgpack.Encoder().encode
"""Like `encode`, but keep the order of dicts, for messages that contain application data."""

ENCODE_ERRORS = (TypeError, ValueError, OverflowError, RecursionError)
"""The exceptions that encoding an arbitrary object may raise."""


def type_name(of: Any) -> str:
    """Return a type as written in source code, for messages: `Cart`, `list[int]`, `int | None`."""
    if get_origin(of) is Annotated:  # Constraints have long reprs, and errors explain them anyway.
        return type_name(of.__origin__)
    return of.__name__ if isinstance(of, type) else str(of)


DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The exceptions that decoding arbitrary bytes may raise."""


class Decoder(Generic[T]):
    """Decodes one type. Create it once: building it is slow, so its first use does that."""

    def __init__(self, of: Any) -> None:
        self._type = of
        self._name = type_name(of)
        self._decoder: msgspec.msgpack.Decoder[T] | None = None

    def __call__(self, data: bytes | memoryview) -> T:
        """Return the decoded value.

        Raises:
            RemoteProtocolError: The bytes are not a value of this type.
        """
        if self._decoder is None:
            self._decoder = msgspec.msgpack.Decoder(self._type)
        try:
            return self._decoder.decode(data)
        except DECODE_ERRORS as error:
            raise RemoteProtocolError(f"expected {self._name}, got {error}") from error


class BatchDecoder(Generic[T]):
    """Decodes an array of tagged messages and skips messages of unknown kinds."""

    def __init__(self, of: Any, *, limit: int) -> None:
        self._all = msgspec.msgpack.Decoder(list[of])
        self._one = msgspec.msgpack.Decoder(of)
        self._raw = msgspec.msgpack.Decoder(list[msgspec.Raw])
        self._limit = limit

    def __call__(self, data: bytes | memoryview) -> tuple[list[T], int]:
        """Return (messages, number of skipped messages).

        Raises:
            RemoteProtocolError: The data is not an array, or has more messages than the limit.
        """
        try:
            found: list[T] = self._all.decode(data)
            skipped = 0
        except DECODE_ERRORS:
            found, skipped = self._one_by_one(data)
        if len(found) + skipped > self._limit:
            raise RemoteProtocolError(
                f"expected at most {self._limit} messages in one packet, got {len(found) + skipped}"
            )
        return found, skipped

    def _one_by_one(self, data: bytes | memoryview) -> tuple[list[T], int]:
        try:
            parts = self._raw.decode(data)
        except DECODE_ERRORS as error:
            raise RemoteProtocolError(f"expected an array of messages, got {error}") from error
        found: list[T] = []
        for part in parts:
            try:
                found.append(self._one.decode(part))
            except DECODE_ERRORS:
                continue
        return found, len(parts) - len(found)
