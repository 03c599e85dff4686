"""Endpoints: the name, options and serialization of a declared handler.

`TypedContract` implements the client side, and `Endpoint` extends it with the server side.

    caller   encode(arguments) ──bytes──▶ arguments(body) ──▶ handler    callee
             decode(body)      ◀──bytes── result(value)   ◀──

The caller passes an endpoint to the router as its `EndpointContract`. The callee validates the
arguments before running the handler, and validates the result before sending it. All four steps in
the diagram invoke application code, so they must run in the application's thread.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterable
from typing import Any

import msgspec

from microos._base import limits
from microos._base.codec import DECODE_ERRORS, encode, type_name
from microos._base.exceptions import mark_as_request_error
from microos._values import UNTYPED, InvalidValueError, codec_of
from microos._values.writer import Format
from microos.discovery._record import is_internal
from microos.errors import MicroosError, RejectedError, RemoteProtocolError
from microos.rpc.messages import APPLICATION, JSON, RETURNS_ITEMS, TAKES_ITEMS
from microos.service import _types as types
from microos.service._protection import RateLimit

_split_arguments = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_split_json_arguments = msgspec.json.Decoder(list[msgspec.Raw]).decode
_SHORT_ARRAY_HEADERS = [bytes([0x90 | length]) for length in range(16)]
_ONE_ARGUMENT = _SHORT_ARRAY_HEADERS[1]


def _join_arguments(parts: list[bytes]) -> bytes:
    """Return the MessagePack array of some encoded values."""
    # Unlike `join`, msgspec allocates half as much again as a large argument needs.
    if len(parts) < len(_SHORT_ARRAY_HEADERS):
        return b"".join([_SHORT_ARRAY_HEADERS[len(parts)], *parts])
    return encode(list(map(msgspec.Raw, parts)))


class EncodedContract(msgspec.Struct, frozen=True):
    """An `EndpointContract` that takes an already encoded body and returns raw bytes."""

    name: str
    idempotent: bool
    timeout: float | None
    flags: int = APPLICATION

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        body: bytes = arguments[0]
        return body

    def decode(self, body: bytes) -> Any:
        return body


class TypedContract:
    """An immutable `EndpointContract` with a declared result type.

    Args:
        returns: The type of the result, or of each item if `yields` is true.
        yields: Whether the endpoint returns a stream.

    Raises:
        TypeError: If the type isn't supported.
        ValueError: If the name is too long or not `service.function`, or the timeout isn't
            positive.
    """

    flags = APPLICATION

    def __init__(
        self,
        name: str,
        returns: Any,
        *,
        idempotent: bool,
        timeout: float | None,
        yields: bool = False,
    ) -> None:
        service, _, function = name.rpartition(".")
        if not service or not function or len(name) > limits.ENDPOINT_LENGTH:
            raise ValueError(
                "expected an endpoint name of the form service.function with at most "
                f"{limits.ENDPOINT_LENGTH} characters, got {name!r}"
            )
        if timeout is not None and (math.isnan(timeout) or timeout <= 0):
            raise ValueError(f"{name}: the timeout must be positive or inf, got {timeout}")
        self.name = name
        self.returns = returns
        self.yields = yields
        self.idempotent = idempotent
        self.timeout = timeout
        self.encoded = EncodedContract(name, idempotent, timeout)
        self.result_codec = codec_of(returns, name)
        self._item_codec = UNTYPED

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    def without_stream(
        self, arguments: tuple[Any, ...]
    ) -> tuple[tuple[Any, ...], AsyncIterable[Any] | None]:
        """Split the arguments into those to encode and the async iterator, if there is one.

        Raises:
            TypeError: If more than one argument is an async iterator.
        """
        for argument in arguments:  # Hot path: most calls have no stream argument.
            if hasattr(argument, "__aiter__"):
                break
        else:
            return arguments, None
        streams = [a for a in arguments if hasattr(a, "__aiter__")]
        if len(streams) > 1:
            raise TypeError(
                f"{self.name}: at most one stream argument is allowed, got {len(streams)}"
            )
        return tuple(a for a in arguments if a is not streams[0]), streams[0]

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Encode the arguments as a request body, leaving type checks to the callee.

        Raises:
            TypeError: If an argument can't be encoded.
        """
        return _join_arguments([UNTYPED.encode_argument(each, self.name) for each in arguments])

    def encode_item(self, item: Any) -> bytes:
        """Encode one item of the caller's stream. Raises the same errors as `encode`."""
        try:
            return self._item_codec.encode_argument(item, self.name)
        except InvalidValueError as error:
            raise self._rejection("invalid stream item", error) from None

    def _rejection(self, subject: str, error: InvalidValueError) -> RejectedError:
        return RejectedError(
            f"{self.name}: {subject}: {error}",
            reason="bad_request",
            endpoint=self.name,
            path=error.path,
            problem=error.problem,
        )

    def decode(self, body: bytes) -> Any:
        """Decode the result from a response body.

        Raises:
            RemoteProtocolError: If the result isn't of the declared type.
        """
        if self.yields:
            return None  # Streams have no final result.
        try:
            return self.result_codec.decode(body)
        except InvalidValueError as error:
            raise RemoteProtocolError(
                f"{self.name}: the client stub declares the return type "
                f"{type_name(self.returns)}, but the handler returned a different type: {error}; "
                "update the declaration to match the handler"
            ) from error


class Endpoint(TypedContract):
    """An immutable description of a declared handler. See `Service.rpc` for the options.

    Args:
        function: The endpoint's name within its service. Defaults to the handler's name.

    Raises:
        TypeError: If the function isn't a valid handler.
        ValueError: If the name is too long or the timeout isn't positive.
    """

    is_subscriber = False
    """Whether the handler receives messages or events instead of calls."""

    def __init__(
        self,
        service: str,
        handler: types.Handler,
        *,
        function: str = "",
        idempotent: bool = False,
        timeout: float | None = None,
        internal: bool = False,
        limit: RateLimit | None = None,
        scope: str | None = None,
        public: bool = False,
    ) -> None:
        self.function: str = function or getattr(handler, "__name__", repr(handler))
        name = f"{service}.{self.function}"
        signature = types.signature(name, handler)
        self.schema = (
            b""
            if internal and is_internal(service)
            else types.schema(name, signature, handler, idempotent=idempotent)
        )
        """The JSON Schema of the arguments and result, encoded deterministically. It is empty for
        built-in endpoints, which are never listed.
        """
        super().__init__(
            name,
            signature.returns,
            yields=signature.yields,
            idempotent=idempotent,
            timeout=timeout,
        )
        self.handler = handler
        self.internal = internal
        self.limit = limit
        self.scope = scope
        self.public = public
        streams = [i for i, parameter in enumerate(signature.parameters) if parameter.is_stream]
        self.stream_index = streams[0] if streams else None
        """The index of the parameter that receives the caller's stream, if there is one."""
        self.takes = signature.parameters[streams[0]].kind if streams else None
        """The item type of the stream parameter."""
        self.parameters = tuple(p for p in signature.parameters if not p.is_stream)
        """The handler's parameters, excluding the stream parameter."""
        self._item_codec = codec_of(self.takes, name)
        self._set_arguments()

    def _set_arguments(self) -> None:
        self._required = sum(parameter.required for parameter in self.parameters)
        self._has_field_defaults = any(parameter.field for parameter in self.parameters)
        self._codecs = [codec_of(parameter.kind, self.name) for parameter in self.parameters]

    # Caller side.

    def without_stream(
        self, arguments: tuple[Any, ...]
    ) -> tuple[tuple[Any, ...], AsyncIterable[Any] | None]:
        """Split the arguments into those to encode and the async iterator, if there is one.

        Raises:
            TypeError: If the stream argument is missing or isn't an async iterator.
        """
        index = self.stream_index
        if index is None:
            return arguments, None
        stream = arguments[index] if index < len(arguments) else None
        if not isinstance(stream, AsyncIterable):
            raise TypeError(
                f"{self.name}: argument {index + 1} must be an async iterator, or an iterator in "
                f"the blocking API, got a value of type {type(stream).__name__}"
            )
        return (*arguments[:index], *arguments[index + 1 :]), stream

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Encode the arguments as a request body.

        Raises:
            TypeError: If the number of arguments is wrong, or one can't be encoded.
            RejectedError: If a dict or ORM object passed in place of a record fails validation.
        """
        count = len(arguments)
        if not self._required <= count <= len(self.parameters):
            raise TypeError(f"{self.name}: expected {self._arity}, got {count}")
        parts: list[bytes] = []
        try:
            if count == 1:
                return _ONE_ARGUMENT + self._codecs[0].encode_argument(arguments[0], self.name)
            for argument in arguments:
                parts.append(self._codecs[len(parts)].encode_argument(argument, self.name))
        except InvalidValueError as error:
            raise self._invalid_argument(len(parts), error) from None
        return _join_arguments(parts)

    # Callee side.

    def check_streams(self, flags: int) -> None:
        """Check that the caller and the handler agree on whether input and output are streamed.

        Raises:
            RejectedError: With reason `bad_request`, if they disagree.
        """
        mismatch = ""
        if bool(flags & RETURNS_ITEMS) != self.yields:
            mismatch = (
                "the endpoint returns a stream; declare it with microos.remote(..., yields=...) "
                "and iterate over it with `async for`"
                if self.yields
                else (
                    "the endpoint returns a single value, not a stream; declare it with returns=..."
                )
            )
        elif bool(flags & TAKES_ITEMS) != (self.stream_index is not None):
            mismatch = (
                f"argument {self.stream_index + 1} must be an async iterator"
                if self.stream_index is not None
                else "the endpoint does not accept stream arguments (async iterators)"
            )
        if mismatch:
            message = f"call to {self.name} was rejected: {mismatch}"
            raise mark_as_request_error(
                RejectedError(message, reason="bad_request", endpoint=self.name)
            )

    def arguments(self, body: bytes, *, is_json: bool = False) -> tuple[Any, ...]:
        """Decode the arguments from a request body, omitting those left at their defaults.

        Raises:
            RejectedError: With reason `bad_request`, if validation fails. `facts["path"]` locates
                the invalid value, as in `$[0].id`.
        """
        try:
            parts = _split_json_arguments(body) if is_json else _split_arguments(body)
        except DECODE_ERRORS as error:
            raise self._wrong_arity(str(error)) from None
        if not self._required <= len(parts) <= len(self._codecs):
            raise self._wrong_arity(f"got {len(parts)}")
        arguments: list[Any] = []
        format: Format = "json" if is_json else "msgpack"
        try:
            for part in parts:
                arguments.append(
                    self._codecs[len(arguments)].decode(part, format, is_foreign=is_json)
                )
        except InvalidValueError as error:
            raise mark_as_request_error(self._invalid_argument(len(arguments), error)) from None
        # Fill in the defaults explicitly, or the handler would receive `FieldInfo` objects.
        if self._has_field_defaults:
            arguments += [parameter.new_default() for parameter in self.parameters[len(parts) :]]
        return tuple(arguments)

    def decode_item(self, item: msgspec.Raw) -> Any:
        """Decode one item of the incoming stream, or raise `InvalidValueError`."""
        return self._item_codec.decode(item)

    def _invalid_argument(self, index: int, error: InvalidValueError) -> RejectedError:
        parameter = self.parameters[index]
        return self._rejection(
            f"argument {parameter.name!r} is not a valid {type_name(parameter.kind)}",
            InvalidValueError(error.problem, f"$[{index}]{error.path[1:]}"),
        )

    def _wrong_arity(self, problem: str) -> MicroosError:
        return mark_as_request_error(
            self._rejection(f"expected {self._arity}", InvalidValueError(problem))
        )

    @property
    def _arity(self) -> str:
        least, most = self._required, len(self.parameters)
        return f"{least} arguments" if least == most else f"{least} to {most} arguments"

    def result(self, value: Any, *, is_json: bool = False) -> bytes:
        """Encode a result or stream item. Subclass instances are narrowed to the declared type.

        Raises:
            TypeError: If the value doesn't match the handler's return annotation.
        """
        codec = self.result_codec
        try:
            return codec.render(value, self.name) if is_json else codec.encode(value, self.name)
        except TypeError as error:
            if not isinstance(error.__cause__, InvalidValueError):
                raise  # A property of the returned object raised this error.
            raise TypeError(
                f"{self.name}: the handler's return value does not match its declared type "
                f"{type_name(self.returns)}: {error.__cause__}; fix the return value or the "
                "annotation"
            ) from None


class JsonContract(msgspec.Struct, frozen=True):
    """An immutable `EndpointContract` that sends and receives JSON, including stream items.

    The contract needs no type information, because all validation is performed by the callee.
    """

    name: str
    idempotent: bool
    yields: bool
    timeout: float | None = None

    flags = APPLICATION | JSON
    returns = bytes

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Encode the arguments as a JSON array."""
        return msgspec.json.encode(arguments)

    def decode(self, body: bytes) -> Any:
        """Return the result as raw JSON."""
        return body
