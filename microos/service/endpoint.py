"""A declared handler as an endpoint: its name, its options, and the encoding of its calls.

`TypedContract` is what a caller needs, `Endpoint` adds what the callee needs.

    caller   encode(arguments) ──bytes──▶ arguments(body) ──▶ handler    callee
             decode(body)      ◀──bytes── result(value)   ◀──

The caller uses an endpoint as the router's `Contract`. The callee checks types in both
directions: it converts the arguments to their declared types before the handler runs, and
the result before it is sent.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterable
from typing import Any

import msgspec

from microos import limits
from microos.codec import DECODE_ERRORS, Decoder, decoder_of, from_plain, to_plain, type_name
from microos.errors import RejectedError, RemoteProtocolError, about_request
from microos.rpc.messages import JSON, RETURNS_ITEMS, TAKES_ITEMS
from microos.service import types
from microos.service.protection import Rate

PLAIN = (bytes, str, int, float, bool)


class TypedContract:
    """The router's `Contract` of an endpoint whose result has a declared type. Immutable.

    Args:
        returns: Type of the result, or of each item if `yields`.
        yields: Whether the endpoint returns a stream.

    Raises:
        ValueError: The name is not `service.function`, or too long, or the timeout is not positive.
    """

    flags = 0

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
        if not service or not function or len(name) > limits.ENDPOINT_TEXT:
            raise ValueError(
                f"an endpoint is named service.function, in at most {limits.ENDPOINT_TEXT} "
                f"characters; found {name!r}"
            )
        if timeout is not None and (math.isnan(timeout) or timeout <= 0):
            raise ValueError(f"{name}: the timeout must be above 0 s, or inf; found {timeout}")
        self.name = name
        self.returns = returns
        self.yields = yields
        self.idempotent = idempotent
        self.timeout = timeout
        self._result: Decoder[Any] = Decoder(returns)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    def without_stream(
        self, arguments: tuple[Any, ...]
    ) -> tuple[tuple[Any, ...], AsyncIterable[Any] | None]:
        """Return (the arguments to encode, the async iterator among them, if there is one).

        Raises:
            TypeError: There are several.
        """
        for argument in arguments:  # Hot path: most calls have no stream.
            if hasattr(argument, "__aiter__"):
                break
        else:
            return arguments, None
        streams = [a for a in arguments if hasattr(a, "__aiter__")]
        if len(streams) > 1:
            raise TypeError(f"{self.name}: only one argument can be a stream; found {len(streams)}")
        return tuple(a for a in arguments if a is not streams[0]), streams[0]

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Return the body of a call with these arguments. The callee checks their types.

        Raises:
            TypeError: MessagePack cannot carry one of them.
        """
        return types.packed(arguments, self.name)

    def decode(self, body: bytes) -> Any:
        """Return the result in the body of an answer.

        Raises:
            RemoteProtocolError: It is not of the declared type.
        """
        if self.yields:
            return None  # The stream has ended.
        try:
            return self._result(body)
        except RemoteProtocolError as error:
            raise RemoteProtocolError(
                f"{self.name}: this caller declares the result as {type_name(self.returns)}, but "
                f"the handler returned something else: {error.__cause__}; declare the type that "
                "the handler returns"
            ) from error


class Endpoint(TypedContract):
    """A declared handler. Immutable. `Service.rpc` describes the options.

    Args:
        function: The name of the endpoint within its service. Default: that of the handler.

    Raises:
        TypeError: The function cannot be an endpoint.
        ValueError: The name is too long, or the timeout is not positive.
    """

    def __init__(
        self,
        service: str,
        handler: types.Handler,
        *,
        function: str = "",
        idempotent: bool = False,
        timeout: float | None = None,
        internal: bool = False,
        limit: Rate | None = None,
        scope: str | None = None,
        public: bool = False,
    ) -> None:
        self.function: str = function or getattr(handler, "__name__", repr(handler))
        name = f"{service}.{self.function}"
        signature = types.signature(name, handler)
        self.schema = types.schema(name, signature)
        """JSON schema of the arguments and the result. Equal types give equal bytes."""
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
        """Position of the parameter that is a stream; None if there is none."""
        self.takes = signature.parameters[streams[0]].kind if streams else None
        """Type of its items."""
        self.parameters = tuple(p for p in signature.parameters if not p.is_stream)
        """Without the stream."""
        self._plain = signature.returns if signature.returns in PLAIN else None
        """The type of the result if its values need no conversion."""
        self._set_arguments()

    def _set_arguments(self) -> None:
        self._required = sum(parameter.required for parameter in self.parameters)
        self._arguments_type = types.array_of(self.parameters)
        self._arguments = decoder_of(self._arguments_type)

    # At the caller.

    def without_stream(
        self, arguments: tuple[Any, ...]
    ) -> tuple[tuple[Any, ...], AsyncIterable[Any] | None]:
        """Return (the arguments to encode, the async iterator among them, if there is one).

        Raises:
            TypeError: The stream is missing, or is no async iterator.
        """
        index = self.stream_index
        if index is None:
            return arguments, None
        stream = arguments[index] if index < len(arguments) else None
        if not isinstance(stream, AsyncIterable):
            raise TypeError(
                f"{self.name}: argument {index + 1} must be an async iterator, or an iterator in "
                f"threads; found a value of type {type(stream).__name__}"
            )
        return (*arguments[:index], *arguments[index + 1 :]), stream

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Return the body of a call with these arguments.

        Raises:
            TypeError: There are too few or too many, or MessagePack cannot carry one.
        """
        if not self._required <= len(arguments) <= len(self.parameters):
            raise TypeError(f"{self.name}: expected {self._arity}, found {len(arguments)}")
        return super().encode(arguments)

    # At the callee.

    def check_streams(self, flags: int) -> None:
        """Compare the streams that a caller expects with those of the handler.

        Raises:
            RejectedError: `bad_request`: they differ.
        """
        fault = ""
        if bool(flags & RETURNS_ITEMS) != self.yields:
            fault = (
                "it returns a stream; declare it with microos.remote(..., yields=...) and read it "
                "with `async for`"
                if self.yields
                else "it returns one value and no stream; declare it with returns=..."
            )
        elif bool(flags & TAKES_ITEMS) != (self.stream_index is not None):
            fault = (
                f"its argument {self.stream_index + 1} must be an async iterator"
                if self.stream_index is not None
                else "none of its arguments can be an async iterator"
            )
        if fault:
            message = f"{self.name} was not called: {fault}"
            raise about_request(RejectedError(message, reason="bad_request", endpoint=self.name))

    def arguments(self, body: bytes, *, is_json: bool = False) -> tuple[Any, ...]:
        """Return the arguments in the body of a call, without those left to their defaults.

        Raises:
            RejectedError: `bad_request`: they are not of the declared types. The fact `path` names
                the place, e.g. `$[0].id`.
        """
        try:
            if is_json:
                found = msgspec.json.decode(body, type=self._arguments_type, dec_hook=from_plain)
            else:
                found = self._arguments.decode(body)
            given = msgspec.structs.astuple(found)
        except DECODE_ERRORS as error:
            # From the right, because an argument may be quoted in the text.
            fault, has_path, path = str(error).rpartition(" - at `")
            path = path.removesuffix("`") if has_path else "$"
            rejection = RejectedError(
                f"{self.name}: the handler declares {self._declared(path)}, but the caller sent "
                f"something else: {error}; pass what the handler declares",
                reason="bad_request",
                endpoint=self.name,
                path=path,
                fault=fault or str(error),
            )
            raise about_request(rejection) from error
        while given and given[-1] is msgspec.UNSET:
            given = given[:-1]
        return given

    @property
    def _arity(self) -> str:
        least, most = self._required, len(self.parameters)
        return f"{least} arguments" if least == most else f"{least}..{most} arguments"

    def _declared(self, path: str) -> str:
        """Return the declaration that a value at `path` breaks; `$[1].id` is in argument 1."""
        index, is_argument, _ = path.removeprefix("$[").partition("]")
        if not is_argument:
            return self._arity
        parameter = self.parameters[int(index)]
        return f"argument {parameter.name!r} as {type_name(parameter.kind)}"

    def result(self, value: Any, *, is_json: bool = False) -> bytes:
        """Return a result or an item, encoded. A subclass is reduced to the declared type.

        Raises:
            TypeError: The value is not of the type that the handler declares to return.

        Cost:
            About twice the encoding itself.
        """
        if type(value) is self._plain and not is_json:
            return types.packed(value, self.name)
        try:
            plain = msgspec.convert(value, self.returns, from_attributes=True, dec_hook=from_plain)
            body = types.packed(plain, self.name)
            # `convert` does not check the fields of an instance of the declared class.
            checked = self._result(body)
        except (msgspec.ValidationError, RemoteProtocolError) as error:
            raise TypeError(
                f"{self.name}: the handler declares its result as {type_name(self.returns)}, but "
                f"returned something else: {error.__cause__ or error}; return what it declares"
            ) from error
        return msgspec.json.encode(checked, enc_hook=to_plain) if is_json else body


class JsonContract:
    """The `Contract` of an endpoint whose arguments and result are JSON texts. Immutable.

    It needs no types: the callee knows them. The items of a stream are JSON texts, too.
    """

    flags = JSON
    returns = bytes

    def __init__(self, name: str, *, idempotent: bool, yields: bool) -> None:
        self.name = name
        self.idempotent = idempotent
        self.yields = yields
        self.timeout: float | None = None

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Return the body of a call."""
        return msgspec.json.encode(arguments)

    def decode(self, body: bytes) -> Any:
        """Return the result as a JSON text."""
        return body
