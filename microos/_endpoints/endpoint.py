"""Endpoints: the name, options and serialization of a declared handler.

`TypedContract` implements the client side, and `Endpoint` extends it with the server side.

    caller   encode(arguments) ──bytes──▶ arguments(body) ──▶ handler    callee
             decode(body)      ◀──bytes── result(value)   ◀──

The caller passes an endpoint to the router as its `EndpointContract`. The callee validates the
arguments before running the handler, and validates the result before sending it. All four steps in
the diagram invoke application code, so they must run in the application's thread.

A request body is either an array of positional arguments or a `SentArguments`. Only the callee
knows its own signature, so keyword arguments travel by name and omitted ones aren't sent at all. A
caller that has a signature also sends its parameter names, which lets a different version of the
service notice that a positional parameter has moved.

Threads: any. Nothing changes once an endpoint has been declared.
"""

import math
from collections.abc import AsyncIterable, Callable, Mapping, Sequence
from functools import cached_property, wraps
from inspect import iscoroutinefunction
from traceback import TracebackException
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS, encode, type_name
from microos._base.failures.exceptions import RESULT_MISMATCH, mark_as_request_error
from microos._base.failures.excerpts import quoted
from microos._base.python.new_types import Sentinel
from microos._base.telemetry.log_record import safe_excerpt
from microos._base.values import UNTYPED, InvalidValueError, codec_of
from microos._base.values.writer import Format
from microos._endpoints import types
from microos._endpoints.protection import RateLimit, key_function
from microos.discovery._record import is_internal
from microos.errors import MicroosError, RejectedError, RemoteProtocolError
from microos.router._calls.error_classes import declared_errors
from microos.router._calls.middleware import EncodedContract
from microos.rpc.messages import APPLICATION, JSON, RETURNS_ITEMS, TAKES_ITEMS


class SentArguments(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """A request body that holds more than positional arguments. The values are still encoded."""

    names: str = msgspec.field(default="", name="n")
    """The comma-separated parameter names of the caller's signature, if it has one."""
    positional: list[msgspec.Raw] = msgspec.field(default=[], name="p")
    keywords: dict[str, msgspec.Raw] = msgspec.field(default={}, name="k")
    options: tuple[str, ...] = msgspec.field(default=(), name="o")
    """The keywords that a caller without a signature treated as call options."""


_split_arguments = msgspec.msgpack.Decoder(list[msgspec.Raw] | SentArguments).decode
_split_json_arguments = msgspec.json.Decoder(list[msgspec.Raw] | SentArguments).decode
_SHORT_ARRAY_HEADERS = [bytes([0x90 | length]) for length in range(16)]


def _join_arguments(parts: list[bytes]) -> bytes:
    """Return the MessagePack array of some encoded values."""
    # Unlike `join`, msgspec allocates half as much again as a large argument needs.
    if len(parts) < len(_SHORT_ARRAY_HEADERS):
        return b"".join([_SHORT_ARRAY_HEADERS[len(parts)], *parts])
    return encode(list(map(msgspec.Raw, parts)))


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
    is_stub = True
    """False for the declaration of a service's own handler."""
    stands_for_task: bool | None = None
    """Whether a stub is that of a task, or None if it may be either called or enqueued."""
    cluster: str | None = None
    """The cluster that `in_cluster` has named for a stub's calls."""
    wrapped = ""
    """For a stub of a task that runs many functions, the one that it stands for."""
    takes_secrets = False
    """Whether the type of a parameter is known to contain a secret, such as a `SecretStr`."""
    positions: Mapping[str, float] | None = None
    """The position of each parameter that accepts a keyword, or None if the signature is unknown.
    Keyword-only parameters are at infinity.
    """

    def __init__(
        self,
        name: str,
        returns: Any,
        *,
        idempotent: bool | None,
        timeout: float | None,
        yields: bool = False,
        raises: Sequence[type[MicroosError]] = (),
    ) -> None:
        service, _, function = name.rpartition(".")
        if not service or not function or len(name) > limits.ENDPOINT_LENGTH:
            raise ValueError(
                "expected an endpoint name of the form service.function with at most "
                f"{limits.ENDPOINT_LENGTH} characters, got {quoted(name)}"
            )
        if timeout is not None and (math.isnan(timeout) or timeout <= 0):
            raise ValueError(f"{name}: the timeout must be positive or inf, got {timeout}")

        self.name = name
        self.returns = returns
        self.yields = yields
        self.idempotent = idempotent
        self.timeout = timeout
        self.raises = declared_errors(name, raises)
        self.encoded = EncodedContract(name, idempotent, timeout, APPLICATION, self.raises)
        """The same endpoint, for a caller that has already encoded the arguments."""
        self.result_codec = codec_of(returns, name)
        self._item_codec = UNTYPED
        """The codec for the items of a stream argument, whose type only an `Endpoint` knows."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    def take_stream(
        self, arguments: tuple[Any, ...], keywords: dict[str, Any] | None = None
    ) -> tuple[tuple[Any, ...], AsyncIterable[Any] | None]:
        """Split the arguments into those to encode and the async iterator, if there is one.

        An iterator among the `keywords` is removed from that dict.

        Raises:
            TypeError: If more than one argument is an async iterator.
        """
        # Most calls have no stream argument, so find that out before building any list.
        values = (*arguments, *keywords.values()) if keywords else arguments
        for value in values:
            if hasattr(value, "__aiter__"):
                return self._take_only_stream(arguments, keywords)
        return arguments, None

    def _take_only_stream(
        self, arguments: tuple[Any, ...], keywords: dict[str, Any] | None
    ) -> tuple[tuple[Any, ...], AsyncIterable[Any]]:
        """Do the work of `take_stream` for a call that has at least one async iterator."""
        streams = [value for value in arguments if hasattr(value, "__aiter__")]
        if keywords:
            for keyword, value in list(keywords.items()):
                if hasattr(value, "__aiter__"):
                    streams.append(keywords.pop(keyword))
        if len(streams) > 1:
            raise TypeError(
                f"{self.name}: at most one stream argument is allowed, got {len(streams)}"
            )

        (stream,) = streams
        return tuple(value for value in arguments if value is not stream), stream

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Encode the arguments as a request body, leaving type checks to the callee.

        Raises:
            TypeError: If an argument can't be encoded.
        """
        return _join_arguments([UNTYPED.encode_argument(each, self.name) for each in arguments])

    def encode_call(
        self, arguments: tuple[Any, ...], keywords: Mapping[str, Any], options: tuple[str, ...] = ()
    ) -> bytes:
        """Like `encode`, but with keyword arguments and the `SentArguments.options`."""
        if not keywords and not options:
            return self.encode(arguments)
        write = UNTYPED.encode_argument
        name = self.name
        positional = [msgspec.Raw(write(each, name)) for each in arguments]
        named = {keyword: msgspec.Raw(write(each, name)) for keyword, each in keywords.items()}
        return encode(SentArguments(positional=positional, keywords=named, options=options))

    def secrets_in(self, arguments: tuple[Any, ...], keywords: Mapping[str, Any]) -> list[Any]:
        """Return the contents of the secrets in arguments that `encode_call` has accepted."""
        return UNTYPED.secrets_in([*arguments, *keywords.values()])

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
            mismatch = RemoteProtocolError(
                f"{self.name}: the client stub declares the return type "
                f"{type_name(self.returns)}, but the handler returned a different type: {error}; "
                "update the declaration to match the handler"
            )
            mismatch.facts[RESULT_MISMATCH] = True
            raise mismatch from error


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
    is_task = False
    usage = "it is a call handler; use node.call(...), or declare it with @service.task"
    """What to tell someone who has mistaken the handler for one of another kind."""

    def __init__(
        self,
        service: str,
        handler: types.Handler,
        *,
        function: str = "",
        idempotent: bool | None = False,
        timeout: float | None = None,
        internal: bool = False,
        limit: RateLimit | None = None,
        scope: str | None = None,
        public: bool = False,
        raises: Sequence[type[MicroosError]] = (),
    ) -> None:
        self.function: str = function or getattr(handler, "__name__", repr(handler))
        name = f"{service}.{self.function}"
        signature = types.signature(name, handler, needs_hints=not self.is_task)

        is_built_in = internal and is_internal(service)
        if is_built_in:
            schema = b""
        else:
            # A task's schema is its fingerprint, which a new timeout must not change.
            call_timeout = None if self.is_subscriber else timeout
            schema = types.schema(
                name,
                signature,
                handler,
                idempotent=bool(idempotent),
                timeout=call_timeout,
                raises=declared_errors(name, raises),
            )
        self.schema = schema
        """The JSON Schema of the arguments and result, encoded deterministically. It is empty for
        built-in endpoints, which are never listed.
        """

        super().__init__(
            name,
            signature.returns,
            yields=signature.yields,
            idempotent=idempotent,
            timeout=timeout,
            raises=raises,
        )
        self.handler = handler
        self.internal = internal
        self.limit = limit
        self.scope = scope
        self.public = public

        declared = signature.parameters
        self.parameters = tuple(each for each in declared if not each.is_stream)
        """The handler's parameters, excluding the stream parameter."""
        self.positions = _keyword_positions(declared)
        self.keyword_only = tuple(each.name for each in declared if each.is_keyword_only)
        """The names of the keyword-only parameters, including the stream parameter."""
        self.invoke = _positionally(handler, self.keyword_only) if self.keyword_only else handler
        """Calls the handler with what `arguments` returns, where keyword-only values come last."""
        self._set_stream_parameter(declared)
        self._prepare_for_calls()
        self.rate_key = None if limit is None else key_function(name, limit.key, self.parameters)
        """Returns the rate limit's key for a call's `arguments`, if the key depends on them."""

    def _set_stream_parameter(self, declared: tuple[types.HandlerParameter, ...]) -> None:
        """Record the parameter that receives the caller's stream. A handler has at most one."""
        self._stream_parameter: types.HandlerParameter | None = None
        self.stream_index: int | None = None
        """The index of the stream parameter, if there is one."""
        self.takes: Any = None
        """The item type of the stream parameter."""
        for index, parameter in enumerate(declared):
            if parameter.is_stream:
                self._stream_parameter = parameter
                self.stream_index = index
                self.takes = parameter.kind
        self._item_codec = codec_of(self.takes, self.name)

    def _prepare_for_calls(self) -> None:
        """Compute from `parameters` whatever each call would otherwise have to."""
        parameters = self.parameters
        self._positional = [each for each in parameters if not each.is_keyword_only]
        self._indexes = {parameter.name: index for index, parameter in enumerate(parameters)}
        self._names = ",".join(self._indexes)
        self._codecs = [codec_of(parameter.kind, self.name) for parameter in parameters]
        self.takes_secrets = any(codec.declares_secrets for codec in self._codecs)
        self._needs_defaults = bool(self.keyword_only) or any(each.field for each in parameters)
        """Whether the handler can't be left to fill in its own defaults."""
        self._prefixes = self._encode_prefixes()
        self._valid_counts = frozenset(self._prefixes)
        """The numbers of positional arguments that make a valid call without any keywords."""

    def _encode_prefixes(self) -> dict[int, bytes]:
        """Return how the `SentArguments` start, for each valid number of positional arguments."""
        if any(each.required and each.is_keyword_only for each in self.parameters):
            return {}  # No purely positional call is valid.
        # An empty `Raw` encodes as nothing, so a prefix ends with the header of the array, and a
        # call only has to append its encoded arguments.
        nothing = msgspec.Raw(b"")
        counts = range(types.required_count(self._positional), len(self._positional) + 1)
        return {count: encode({"n": self._names, "p": [nothing] * count}) for count in counts}

    @cached_property
    def _bind_at_caller(self) -> Callable[..., tuple[Any, ...]]:
        return types.binder(self.name, self.parameters, is_strict=True)

    @cached_property
    def _bind_at_callee(self) -> Callable[..., tuple[Any, ...]]:
        return types.binder(self.name, self.parameters, is_strict=False)

    # Caller side.

    def take_stream(
        self, arguments: tuple[Any, ...], keywords: dict[str, Any] | None = None
    ) -> tuple[tuple[Any, ...], AsyncIterable[Any] | None]:
        """Split the arguments into those to encode and the async iterator, if there is one.

        An iterator among the `keywords` is removed from that dict.

        Raises:
            TypeError: If the stream argument is missing or isn't an async iterator.
        """
        index = self.stream_index
        if index is None:
            return arguments, None  # The handler takes no stream.
        parameter = self._stream_parameter
        assert parameter is not None
        name = parameter.name

        # Take the stream from wherever the caller has put it. A missing one fails the check below.
        is_passed_by_position = index < len(arguments) and not parameter.is_keyword_only
        if is_passed_by_position:
            if keywords and name in keywords:
                raise TypeError(f"{self.name}() got multiple values for argument {quoted(name)}")
            stream = arguments[index]
            others = (*arguments[:index], *arguments[index + 1 :])
        elif keywords and not parameter.is_positional_only:
            stream = keywords.pop(name, None)
            others = arguments
        else:
            stream = None
            others = arguments

        if not isinstance(stream, AsyncIterable):
            raise TypeError(
                f"{self.name}: argument {index + 1} must be an async iterator, or an iterator in "
                f"the blocking API, got a value of type {type(stream).__name__} for {quoted(name)}"
            )
        return others, stream

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Encode the arguments as a request body.

        Raises:
            TypeError: If the arguments don't fit the signature, or one can't be encoded.
            RejectedError: If a dict or ORM object passed in place of a record fails validation.
        """
        count = len(arguments)
        if count not in self._valid_counts:
            self._bind_at_caller(*arguments)  # Raises Python's own TypeError.
        # The length of `parts` is the index of the current argument, also in the error handler.
        parts: list[bytes] = []
        try:
            if count == 1:  # A lone argument needs no list to be joined.
                return self._prefixes[1] + self._codecs[0].encode_argument(arguments[0], self.name)
            for argument in arguments:
                parts.append(self._codecs[len(parts)].encode_argument(argument, self.name))
        except InvalidValueError as error:
            raise self._invalid_argument(len(parts), error) from None
        return b"".join([self._prefixes[count], *parts])

    def encode_call(
        self, arguments: tuple[Any, ...], keywords: Mapping[str, Any], options: tuple[str, ...] = ()
    ) -> bytes:
        """Like `encode`, but with keyword arguments.

        `options` is unused, because only a caller without a signature has any to report.
        """
        if not keywords:
            return self.encode(arguments)

        # Binding checks the call, and yields a value for each parameter, which selects its codec.
        # Each value is then sent in the way that it was passed: by position or by name.
        values = self._bind_at_caller(*arguments, **keywords)
        sent = SentArguments(names=self._names)
        for index, value in enumerate(values):
            if value is types.OMITTED:
                continue  # The callee applies its own default, which may be newer than ours.
            is_named = index >= len(arguments)
            if type(value) is Sentinel and is_named and value is self.parameters[index].default:
                continue  # It can't be sent, but the callee has the same default.
            try:
                part = msgspec.Raw(self._codecs[index].encode_argument(value, self.name))
            except InvalidValueError as error:
                raise self._invalid_argument(index, error, is_named=is_named) from None
            if is_named:
                sent.keywords[self.parameters[index].name] = part
            else:
                sent.positional.append(part)
        return encode(sent)

    def secrets_in(self, arguments: tuple[Any, ...], keywords: Mapping[str, Any]) -> list[Any]:
        secrets = []
        for codec, value in zip(self._codecs, arguments, strict=False):
            secrets += codec.secrets_in(value)
        for name, value in keywords.items():
            secrets += self._codecs[self._indexes[name]].secrets_in(value)
        return secrets

    # Callee side.

    @property
    def has_streams(self) -> bool:
        """Whether the handler takes or returns a stream."""
        return self.yields or self.stream_index is not None

    def check_streams(self, flags: int) -> None:
        """Check that the caller and the handler agree on whether input and output are streamed.

        Args:
            flags: The request's flags, which say what the caller expects.

        Raises:
            RejectedError: With reason `bad_request`, if they disagree.
        """
        expects_items = bool(flags & RETURNS_ITEMS)
        sends_items = bool(flags & TAKES_ITEMS)
        if self.yields and not expects_items:
            mismatch = (
                "the endpoint returns a stream; declare it with microos.remote(..., yields=...) "
                "and iterate over it with `async for`"
            )
        elif expects_items and not self.yields:
            mismatch = (
                "the endpoint returns a single value, not a stream; declare it with returns=..."
            )
        elif self.stream_index is not None and not sends_items:
            mismatch = f"argument {self.stream_index + 1} must be an async iterator"
        elif sends_items and self.stream_index is None:
            mismatch = "the endpoint does not accept stream arguments (async iterators)"
        else:
            return

        message = f"call to {self.name} was rejected: {mismatch}"
        raise mark_as_request_error(
            RejectedError(message, reason="bad_request", endpoint=self.name)
        )

    def arguments(self, body: bytes, *, is_json: bool = False) -> tuple[Any, ...]:
        """Decode a request body into the positional arguments for `invoke`.

        Trailing arguments that were left at their defaults may be omitted.

        Raises:
            RejectedError: With reason `bad_request`, if validation fails. `facts["path"]` locates
                the invalid value, as in `$[0].id` or, for a keyword argument, `$.order.id`.
        """
        sent: Any
        try:
            sent = _split_json_arguments(body) if is_json else _split_arguments(body)
        except DECODE_ERRORS as error:
            failure = self._rejection("malformed arguments", InvalidValueError(str(error)))
            raise mark_as_request_error(failure) from None

        # Most calls pass a valid number of positional arguments, in the order of our parameters.
        # Those are decoded right here, and all others take the slower `_bind_and_decode`.
        if type(sent) is list:  # A plain array of positional arguments.
            parts = sent
        else:
            if sent.keywords:
                return self._bind_and_decode(sent, is_json)
            has_our_names = sent.names == self._names
            if not has_our_names and self._may_disagree(sent):
                return self._bind_and_decode(sent, is_json)
            parts = sent.positional
        if len(parts) not in self._valid_counts:
            return self._bind_and_decode(SentArguments(positional=parts), is_json)

        format: Format = "json" if is_json else "msgpack"
        # The length of `arguments` is the index of the current one, also in the error handler.
        arguments: list[Any] = []
        try:
            for part in parts:
                codec = self._codecs[len(arguments)]
                arguments.append(codec.decode(part, format, is_foreign=is_json))
        except InvalidValueError as error:
            raise mark_as_request_error(self._invalid_argument(len(arguments), error)) from None

        # Python fills in ordinary defaults, but not those of keyword-only parameters, which
        # `invoke` takes by position, or those inside a pydantic `Field`.
        if self._needs_defaults:
            arguments += [parameter.new_default() for parameter in self.parameters[len(parts) :]]
        return tuple(arguments)

    def reject_unknown_fields(self, body: bytes, values: tuple[Any, ...]) -> None:
        """Raise `RejectedError` if decoding `body` to `values` has skipped an unknown field."""
        # Line up the encoded arguments with our parameters, and thereby with `values`.
        sent = _split_arguments(body)
        if isinstance(sent, list):
            sent = SentArguments(positional=sent)
        positional, keywords = self._name_moved_arguments(sent)
        parts = self._bind_at_callee(*positional, **keywords)
        for index, part in enumerate(parts):
            if part is not types.OMITTED and self._codecs[index].has_dropped(part, values[index]):
                name = self.parameters[index].name
                problem = f"{self.name}() got an unknown field in the argument {quoted(name)}"
                raise self._mismatch(problem, f"$.{name}")

    def _may_disagree(self, sent: SentArguments) -> bool:
        """Return whether a caller without our parameter names may have meant other parameters."""
        has_other_signature = bool(sent.names)
        # A caller without a signature may have taken one of our parameters for an option.
        return has_other_signature or not self._indexes.keys().isdisjoint(sent.options)

    def _bind_and_decode(self, sent: SentArguments, is_json: bool) -> tuple[Any, ...]:
        """Match arguments to parameters and decode them, returning a value for every parameter."""
        # Match the arguments while they are still encoded, because their parameters determine how
        # they are decoded.
        positional, keywords = self._name_moved_arguments(sent)
        if sent.options:
            self._check_options(sent.options, len(positional))
        try:
            parts = self._bind_at_callee(*positional, **keywords)
        except TypeError as error:
            path = self._path_of_mismatch(len(positional), keywords)
            raise self._mismatch(str(error), path) from None

        # There is now one part for each parameter, in the order of the parameters.
        format: Format = "json" if is_json else "msgpack"
        arguments: list[Any] = []
        for index, part in enumerate(parts):
            if part is types.OMITTED:
                arguments.append(self.parameters[index].new_default())
                continue
            try:
                arguments.append(self._codecs[index].decode(part, format, is_foreign=is_json))
            except InvalidValueError as error:
                failure = self._invalid_argument(index, error, is_named=index >= len(positional))
                raise mark_as_request_error(failure) from None
        return tuple(arguments)

    def _name_moved_arguments(
        self, sent: SentArguments
    ) -> tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]:
        """Return the positional and keyword arguments, passing those that have moved by name."""
        if not sent.names:
            return sent.positional, sent.keywords
        their_names = sent.names.split(",")
        unmoved = self._count_unmoved(their_names, len(sent.positional))
        moved = dict(zip(their_names[unmoved:], sent.positional[unmoved:], strict=False))
        if not moved:
            return sent.positional, sent.keywords
        return sent.positional[:unmoved], moved | sent.keywords

    def _check_options(self, options: tuple[str, ...], positional_count: int) -> None:
        """Reject a call whose caller took an argument for an option, and so never sent it."""
        for name in options:
            index = self._indexes.get(name)
            if index is None or index < positional_count:
                continue
            if not self.parameters[index].is_positional_only:
                raise self._mismatch(
                    f"{self.name}() has a parameter {name!r}, but the caller treated that keyword "
                    "as an option because its stub declares no parameters; use with_options() to "
                    "keep options and arguments apart",
                    f"$.{name}",
                )

    def _path_of_mismatch(self, positional_count: int, keywords: Mapping[str, object]) -> str:
        """Return the path of the first unknown keyword, or else of the first missing argument."""
        for name in keywords:
            if name not in self._indexes:
                return f"$.{name}"
        for parameter in self.parameters[positional_count:]:
            if parameter.required and parameter.name not in keywords:
                return f"$.{parameter.name}"
        return "$"

    def _count_unmoved(self, their_names: list[str], count: int) -> int:
        """Return how many of the caller's positional arguments can be bound by position.

        A position may have been renamed, but not if either of its names appears elsewhere in the
        other signature, which shows that a parameter was inserted, removed or moved.
        """
        for index, their_name in enumerate(their_names[:count]):
            our_name = self._positional[index].name if index < len(self._positional) else None
            if their_name != our_name and (their_name in self._indexes or our_name in their_names):
                return index
        return count

    def decode_item(self, item: msgspec.Raw) -> Any:
        """Decode one item of the incoming stream, or raise `InvalidValueError`."""
        return self._item_codec.decode(item)

    def _invalid_argument(
        self, index: int, error: InvalidValueError, *, is_named: bool = False
    ) -> RejectedError:
        parameter = self.parameters[index]
        root = f"$.{parameter.name}" if is_named else f"$[{index}]"
        return self._rejection(
            f"argument {parameter.name!r} is not a valid {type_name(parameter.kind)}",
            InvalidValueError(error.problem, f"{root}{error.path[1:]}"),
        )

    def _mismatch(self, message: str, path: str) -> MicroosError:
        """Return the error for arguments that don't fit the signature."""
        # The caller chooses the keywords, and therefore the length of both strings.
        message = message[: limits.HANDLER_ERROR_LENGTH]
        path = path[: limits.ENDPOINT_LENGTH]
        problem = message.removeprefix(f"{self.name}() ")
        return mark_as_request_error(
            RejectedError(
                message,
                reason="bad_request",
                endpoint=self.name,
                path=path,
                problem=problem,
                signature_mismatch=True,
            )
        )

    def format_traceback(self, error: BaseException) -> str:
        """Return the redacted traceback of an exception from the handler, of limited length."""
        # Omit microos's own frames from the traceback, so that it starts at the handler.
        frame = error.__traceback__
        while frame is not None and frame.tb_frame.f_code is not self.handler.__code__:
            frame = frame.tb_next
        # `str(error)` runs application code that may itself raise, but `traceback` guards against
        # that.
        explained = TracebackException(type(error), error, frame or error.__traceback__)
        # Shorten each part, so that a long message doesn't displace the frames. Then truncate from
        # the front, to keep the innermost frame and the error itself.
        parts = [safe_excerpt(part, limits.TRACEBACK_LENGTH // 2) for part in explained.format()]
        return "".join(parts)[-limits.TRACEBACK_LENGTH :]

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
            types.require_awaited(self.name, value)
            mismatch = TypeError(
                f"{self.name}: the handler's return value does not match its declared type "
                f"{type_name(self.returns)}: {error.__cause__}; fix the return value or the "
                "annotation"
            )
            vars(mismatch)[RESULT_MISMATCH] = True  # This becomes a fact of the `RemoteError`.
            raise mismatch from None


def _keyword_positions(declared: tuple[types.HandlerParameter, ...]) -> dict[str, float]:
    """Return the position of each parameter that accepts a keyword."""
    positions: dict[str, float] = {}
    for index, parameter in enumerate(declared):
        if parameter.is_keyword_only:
            positions[parameter.name] = math.inf  # No positional argument can fill it.
        elif not parameter.is_positional_only:
            positions[parameter.name] = index
    return positions


def _positionally(handler: types.Handler, keyword_only: tuple[str, ...]) -> types.Handler:
    """Wrap a handler so that its keyword-only parameters take the last positional arguments.

    Front ends only pass positional arguments between threads.
    """
    split = -len(keyword_only)

    def invoke(*values: Any) -> Any:
        return handler(*values[:split], **dict(zip(keyword_only, values[split:], strict=True)))

    async def invoke_async(*values: Any) -> Any:
        return await invoke(*values)

    return wraps(handler)(invoke_async if iscoroutinefunction(handler) else invoke)


class BoundContract:
    """A contract together with one call's keyword arguments, which middleware may modify."""

    def __init__(
        self, contract: TypedContract, keywords: dict[str, Any], options: tuple[str, ...]
    ) -> None:
        self._contract = contract
        self.keywords = keywords
        self._options = options

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        return self._contract.encode_call(arguments, self.keywords, self._options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._contract, name)


class JsonContract(msgspec.Struct, frozen=True):
    """An immutable `EndpointContract` that sends and receives JSON, including stream items.

    The contract needs no type information, because all validation is performed by the callee.
    """

    name: str
    idempotent: bool | None
    yields: bool
    timeout: float | None = None
    keywords: dict[str, Any] = {}

    flags = APPLICATION | JSON
    returns = bytes

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Encode the arguments as JSON, in the shape of an array or a `SentArguments`."""
        keywords = self.keywords
        return msgspec.json.encode({"p": arguments, "k": keywords} if keywords else arguments)

    def decode(self, body: bytes) -> Any:
        """Return the result as raw JSON."""
        return body
