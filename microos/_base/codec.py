"""The codec for protocol messages: canonical MessagePack encoding and validating decoders.

All messages are msgspec Structs encoded as plain MessagePack, which any language can read. msgspec
can raise three different exception types when decoding untrusted input; this module converts all of
them to `RemoteProtocolError`. Application values use a separate codec, in `microos._values`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Generic, TypeVar, get_origin

import msgspec

from microos.errors import RemoteProtocolError

T = TypeVar("T")


encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder(order="deterministic").encode
"""Encode a message as MessagePack. Equal messages always produce identical bytes."""

encode_in_order: Callable[[Any], bytes] = msgspec.msgpack.Encoder().encode
"""Like `encode`, but preserves dict order, for messages that contain application data."""

ENCODE_ERRORS = (TypeError, ValueError, OverflowError, RecursionError)
"""The exceptions that encoding an arbitrary object may raise."""


def type_name(of: Any) -> str:
    """Format a type as it is written in source code, such as `list[int]` or `int | None`."""
    # Omit constraints, which are verbose and already described by validation errors.
    if get_origin(of) is Annotated:
        return type_name(of.__origin__)
    return of.__name__ if isinstance(of, type) else str(of)


DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The exceptions that decoding arbitrary bytes may raise."""


class Decoder(Generic[T]):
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


class BatchDecoder(Generic[T]):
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
