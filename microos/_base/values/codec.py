"""`Codec`: encodes, decodes and validates the values of one declared type.

Threads: any.
"""

import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, Literal, NamedTuple

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS, ENCODE_ERRORS, encode_in_order, type_name
from microos._base.failures.excerpts import shortened
from microos._base.python.extras import missing_extra
from microos._base.python.new_types import Sentinel
from microos._base.values.columns import ColumnWriter, is_unchanged
from microos._base.values.errors import SUPPORTED, InvalidValueError, SubstituteError, redact_error
from microos._base.values.literals import TUPLE_HEADER, encode_literal
from microos._base.values.msgspec_schemas import MsgspecSchemaWriter
from microos._base.values.schemas import Schema, SharedDefinitions, in_stable_order
from microos._base.values.secrets import (
    MARKER_STARTS,
    MASK,
    UNKNOWN_SECRET,
    Masked,
    SecretFinder,
    add_marker,
    inherit_marker,
    mask,
    may_embed_secret,
    split_marker,
    without_marker,
)
from microos._base.values.shapes import PRIMITIVES, Shape, is_secret_type, shape_of
from microos._base.values.sizes import count_unforeseen, is_larger, unforeseen
from microos._base.values.skeleton import Skeleton, exceeds, skeleton_of
from microos._base.values.small import ROOM, counter_of
from microos._base.values.tags import MARKER, UNSET, has_only_unset_tags, resolve_tags
from microos._base.values.unknown_fields import UnknownFields
from microos._base.values.unset import validate_models
from microos._base.values.writer import Format, ValueWriter, differences, has_post_init, sightings
from microos.errors import LimitError, MicroosError

SchemaMode = Literal["validation", "serialization"]
"""Whether a JSON schema describes what `encode` and `decode` exchange, or what `render` writes."""

_PACK: dict[Format, Callable[[Any], bytes]] = {
    "msgpack": encode_in_order,
    "document": encode_in_order,
    "json": msgspec.json.Encoder().encode,
}
_PACK_PROBLEMS: dict[type, str] = {
    UnicodeEncodeError: "a string contains a lone surrogate; pass bytes instead",
    OverflowError: "integer is out of the 64-bit range; use a Decimal or a string instead",
}
_COMPARE_BY_COLUMN_BYTES = 512
"""The encoded size from which a value is likely to have long columns."""

_MARKER_START = MARKER[0]
"""Searching for a single byte is several times faster, and rules out tags in most values."""

_PRIMITIVES = frozenset(PRIMITIVES)

_SIZE_MARGIN = limits.MIB
"""A value that exceeds its limit by less is encoded, so that the error can state its exact size."""

_UNFORESEEN_MAX = limits.RPC_BODY_MAX + _SIZE_MARGIN

_TOO_DEEP = "the value contains a circular reference or is nested too deeply"

_LOSSY_ROUND_TRIP = (
    "the value does not survive a serialization round trip; make sure that validators are "
    "idempotent, serializers are lossless and union members are distinguishable"
)


class _RoundTrip(NamedTuple):
    data: bytes
    decoded: Any
    """The value that a reader would get. It may be None if the caller doesn't need it."""


class EncodedValue:
    """An untyped value that one thread has encoded, so that `Codec.encode` in another needn't.

    If the value can't be encoded, it is `Codec.encode` that raises, so that the error names the
    value's destination and reaches the code that expects it.
    """

    __slots__ = ("format", "outcome", "value")

    def __init__(self, value: Any, format: Format) -> None:
        self.value = value
        self.format = format
        self.outcome: bytes | str
        """The encoding, or else why there is none."""
        try:
            self.outcome = UNTYPED.encode(value, format=format)
        except TypeError as error:
            self.outcome = str(error.__cause__ or error)


def codec_of(hint: Any, where: str) -> Codec[Any]:
    """Return the codec for a declared type.

    Args:
        where: The declaration site, such as an endpoint, as a prefix for error messages.

    Raises:
        TypeError: If values of this type can't survive a round trip.
    """
    try:
        hash(hint)
        is_cacheable = True
    except TypeError:  # The hint has an unhashable annotation.
        is_cacheable = False

    try:
        if not is_cacheable:
            return Codec(hint)
        # `A | B` equals `B | A`, but pydantic treats them differently, so they must not share a
        # cache entry. Their reprs tell them apart. A plain class needs no such help.
        spelling = None if type(hint) is type else repr(hint)
        return _cached_codec(hint, spelling)
    except (TypeError, NameError, ImportError) as error:
        problem = " ".join(str(error).split())  # On a single line.
        raise TypeError(
            f"{where}: the type {type_name(hint)} is not supported: {problem}; {_remedy(problem)}"
        ) from error


def _remedy(problem: str) -> str:
    """Return advice on an unsupported type. The libraries' errors have only a message to go by."""
    if problem.startswith("the sentinel"):
        return "use None, an enum or msgspec.UNSET, unless it is the default of a parameter"
    if "unions" in problem:
        return "union members must be pydantic models or msgspec Structs with tag=True"
    if "ForwardRef" in problem:
        return "avoid forward references, and declare recursive aliases with a `type` statement"
    return SUPPORTED


def storage_codec_of(hint: Any, where: str) -> Codec[Any]:
    """Return the codec for the declared type of a bucket, a table, a config value or a cache.

    A message leaves out a field with `Field(exclude=True)`, as its author intended. Storage has the
    only copy of a value, so that field would be lost.

    Raises:
        TypeError: If values of this type can't survive a round trip, or have an excluded field.
    """
    codec = codec_of(hint, where)
    if codec.excluded_fields:
        raise TypeError(
            f"{where}: the type {type_name(hint)} cannot be stored, because "
            f"{codec.excluded_fields[0]} is excluded from serialization and would be lost; store a "
            "model that doesn't exclude it, and use SecretStr to keep it out of HTTP responses"
        )
    return codec


@lru_cache(1024)
def _cached_codec(hint: Any, spelling: str | None) -> Codec[Any]:
    return _MaskingCodec(Any) if hint is Masked else Codec(hint)


class Codec[T]:
    """An immutable codec for one declared type. Use `codec_of` to create one."""

    def __init__(self, hint: Any) -> None:
        self.hint = hint
        self.shape = shape_of(hint)
        shapes = list(self.shape.walk())
        for shape in self.shape.walk(into_models=False):
            if type(shape.hint) is Sentinel:
                raise TypeError(f"the sentinel {shape.hint!r} has no meaning in another process")
        self._has_models = any(shape.is_pydantic for shape in shapes)
        """Whether the type contains a pydantic model or a pydantic dataclass."""
        self.excluded_fields = _excluded_fields(shapes)
        self.declares_secrets = any(is_secret_type(shape.cls) for shape in shapes)
        self._may_hold_secrets = any(shape.kind in ("any", "custom") for shape in shapes)

        self._schemas: dict[SchemaMode, tuple[Schema, dict[str, Schema]]] = {}

        self._pydantic = _pydantic_validator(hint, self.shape)
        """The pydantic validator, or None if msgspec validates this type."""
        self.is_primitive = self._pydantic is None and all(map(_is_primitive, shapes))
        """Whether msgspec can encode the values directly, without running application code."""

        if self._pydantic is not None:
            has_validators = self._pydantic.may_change
        else:
            has_validators = self._has_models  # `_decode_custom` runs the validators of each model.
            if not self.is_primitive and hint is not Any:
                self._own_schema("validation")  # Raises for unsupported nested types.
            # These parse and validate in a single pass.
            self._decode_msgpack = msgspec.msgpack.Decoder(hint, dec_hook=_decode_custom).decode
            self._decode_json = msgspec.json.Decoder(hint, dec_hook=_decode_custom).decode

        # Work out which steps the values of this type can skip.
        self._may_change = has_validators or any(has_post_init(shape.cls) for shape in shapes)
        """Whether decoding runs validators, which may return something other than their input."""
        self._always_valid_class = hint if hint in PRIMITIVES else None
        """The declared type, if it is a scalar whose instances need no validation."""
        self._may_have_tags = self.shape.cls not in (str, bytes, int, bool)
        """Whether the MessagePack form can contain tags. If not, we skip scanning it for them."""
        self._is_primitive_tuple = self.is_primitive and self.shape.cls is tuple

    # JSON schemas.

    def json_schema(
        self, definitions: SharedDefinitions, mode: SchemaMode = "validation"
    ) -> Schema:
        """Return the type's JSON Schema, and add the records and enums in it to `definitions`."""
        return definitions.adopt(*self._own_schema(mode))

    def _own_schema(self, mode: SchemaMode) -> tuple[Schema, dict[str, Schema]]:
        """Return this type's JSON Schema and the definitions that it refers to, cached by mode."""
        if mode in self._schemas:
            return self._schemas[mode]
        if self._pydantic is not None:
            self._schemas[mode] = self._pydantic.json_schema(mode)
        else:
            writer = MsgspecSchemaWriter(partial(_describe_custom, mode), _render_default)
            self._schemas[mode] = writer.write(self.hint)
        return self._schemas[mode]

    # Encoding.

    def encode(
        self,
        value: T,
        where: str = "",
        format: Format = "msgpack",
        limit: int = limits.RPC_BODY_MAX,
    ) -> bytes:
        """Validate a value and return its encoding.

        Args:
            where: The value's destination, as a prefix for error messages.
            limit: The size that the destination accepts. The caller still has to check the result.

        Raises:
            TypeError: If the value is not of the declared type, or doesn't survive a round trip.
                The cause is an `InvalidValueError`.
            LimitError: If the value is so far beyond `limit` that it isn't safe to encode.
        """
        if self.hint is Any and format == "msgpack" and (data := encode_literal(value)):
            return data
        if type(value) not in _PRIMITIVES:
            self._check_size(value, where, limit)
        try:
            if isinstance(value, EncodedValue):
                encoded, value = value, value.value
                if self.hint is Any and format == encoded.format:
                    if isinstance(encoded.outcome, str):
                        raise InvalidValueError(encoded.outcome)
                    return encoded.outcome
                # Otherwise, it has yet to be validated against our type.
            if type(value) is self._always_valid_class:
                return self._write(value, format, allows_substitutes=False)
            return self._round_trip(value, format).data
        except InvalidValueError as error:
            raise self._wrong_type(where, value, error) from error

    def encode_marked(
        self, value: T, where: str, format: Format = "msgpack", limit: int = limits.RPC_BODY_MAX
    ) -> bytes:
        """Like `encode`, but add a secret marker if necessary. Read it with `decode_marked`."""
        latest_sighting = sightings.latest
        data = self.encode(value, where, format, limit)
        if sightings.latest is latest_sighting and not self.declares_secrets:
            return data
        secrets = self.secrets_in(value.value if isinstance(value, EncodedValue) else value)
        return add_marker(data, secrets, format) if secrets else data

    def encode_argument(self, value: Any, where: str, format: Format = "msgpack") -> bytes:
        """Encode a call argument, leaving its validation to the callee.

        As an exception, a dict or an ORM object that is passed in place of a record is validated
        immediately, because validation is the step that removes undeclared fields.

        Raises:
            TypeError: If the value can't be encoded, or doesn't survive a round trip.
            InvalidValueError: If a dict or an ORM object passed in place of a record is invalid.
            LimitError: If the value is far too large for a call.
        """
        if self.hint is Any and format == "msgpack" and (literal := encode_literal(value)):
            return literal
        if type(value) not in _PRIMITIVES:
            self._check_size(value, where, limits.RPC_BODY_MAX)
        try:
            data = self._write(value, format, allows_substitutes=False)
            if self._may_change:
                try:
                    decoded = self.decode(data, format)
                except InvalidValueError, MicroosError:
                    return data  # Let the callee report the validation error.
                # Only the exception for a corrupted value matters here. If a validator merely
                # normalizes the value, the callee's will do the same.
                self._is_normalized(value, decoded, len(data))
            return data
        except SubstituteError:
            return self._round_trip(value, format).data
        except InvalidValueError as error:
            raise self._wrong_type(where, value, error) from error

    @cached_property
    def _count(self) -> Callable[[Any, int], int]:
        return counter_of(self.shape)

    def _check_size(self, value: Any, where: str, limit: int) -> None:
        count = self._count
        try:
            if count(value, ROOM) >= 0:
                return
        except Exception:  # Not `suppress`, which would take longer than counting does.
            pass

        try:
            try:
                is_too_large = is_larger(value, limit + _SIZE_MARGIN, self.shape)
            except RecursionError:
                raise InvalidValueError(_TOO_DEEP) from None
        except InvalidValueError as error:
            raise self._wrong_type(where, value, error) from error
        if is_too_large:
            raise LimitError(
                f"{shortened(where) or 'a value'}: the size exceeds the limit of {limit} bytes, "
                "counting an object each time that it occurs; split the value into smaller ones"
            )

    def secrets_in(self, value: Any) -> list[Any]:
        """Return the contents of the secrets, such as a `SecretStr`, in a value that encodes."""
        if not self._may_hold_secrets or "pydantic" not in sys.modules:
            return []
        finder = SecretFinder()
        try:
            finder.write(value, self.shape)
        except RecursionError:
            return [UNKNOWN_SECRET]  # We may have missed some, so the whole value gets masked.
        return finder.found

    def render(self, value: T, where: str) -> bytes:
        """Validate a value and render it as ordinary, untagged JSON for an HTTP client.

        Raises:
            TypeError: If the value is not of the declared type.
            LimitError: If the value is far too large for a call.
        """
        self._check_size(value, where, limits.RPC_BODY_MAX)
        try:
            validated = self._round_trip(value, "msgpack", needs_decoded=True).decoded
        except InvalidValueError as error:
            raise self._wrong_type(where, value, error) from error
        return self._render(validated)

    def _render(self, value: Any) -> bytes:
        if self._pydantic is not None:
            rendered: bytes = self._pydantic.render(value)
            return rendered
        return msgspec.json.encode(value, enc_hook=_render_custom)

    def _round_trip(self, value: Any, format: Format, *, needs_decoded: bool = False) -> _RoundTrip:
        """Encode and decode a value, first converting it to the declared type if necessary.

        A value that comes back unchanged needs one round trip. For any other, the first round trip
        produces the validated value, and a second one encodes that.
        """
        try:
            data = self._write(value, format, allows_substitutes=False)
        except InvalidValueError:
            validated = self._validate_substitute(value, format)
        else:
            if not needs_decoded and self._is_valid_as_written(data, format):
                return _RoundTrip(data, None)
            validated = self.decode(data, format)
            if self._is_normalized(value, validated, len(data)):
                return _RoundTrip(data, validated)

        # Validation may have read properties, or run code that returns anything.
        self._check_size(validated, "", limits.RPC_BODY_MAX)
        data = self._write(validated, format, allows_substitutes=True)
        decoded = self.decode(data, format)
        # If validation changes the value yet again, the reader wouldn't get what was written.
        if not self._is_normalized(validated, decoded, len(data)):
            raise InvalidValueError(_LOSSY_ROUND_TRIP)
        return _RoundTrip(data, decoded)

    def _is_valid_as_written(self, data: bytes, format: Format) -> bool:
        """Return True if a quick check proves encoded models valid, which saves decoding them."""
        # Only decoding shows what a validator changes, and resolves tags other than `UNSET`.
        if self._pydantic is None or self._may_change or not has_only_unset_tags(data):
            return False
        try:
            self._pydantic.check(_parse(data, format))  # It ignores the tags as unknown fields.
        except Exception:
            return False  # If the value really is invalid, `decode` will say why.
        return True

    def _validate_substitute(self, value: Any, format: Format) -> Any:
        """Convert a value that may have dicts or ORM objects in place of records."""
        # Try pydantic first, because its validators may expect the original ORM object.
        if self._pydantic is not None:
            validated = self._pydantic.from_attributes(value)
            if validated is not None:
                return validated
        data = self._write(value, format, allows_substitutes=True)
        return self.decode(data, format)

    def _is_normalized(self, value: Any, decoded: Any, size: int) -> bool:
        """Return whether a value survived validation unchanged. Raise if it was corrupted."""
        if not self._may_change:
            return True
        if size >= _COMPARE_BY_COLUMN_BYTES:
            with suppress(RecursionError):  # `differences` needs less stack.
                if is_unchanged([value], [decoded], self.shape):
                    return True
        changes = list(differences(value, decoded, self.shape))
        for change in changes:
            if change.is_corruption:
                raise InvalidValueError(_LOSSY_ROUND_TRIP, change.path)
        return not changes

    def _write(self, value: Any, format: Format, *, allows_substitutes: bool) -> bytes:
        """Encode a value without validating it, or raise `InvalidValueError`."""
        if self.is_primitive and format == "msgpack":
            # msgspec can usually encode such a value directly, without the writer below.
            try:
                data = encode_in_order(value)
                # A dict key that could be mistaken for a tag must be escaped.
                needs_writer = self._may_have_tags and MARKER in data
            except ENCODE_ERRORS:  # msgspec rejects subclasses such as numpy.float64.
                needs_writer = True
            if not needs_writer:
                return data

        # The general path has two steps: convert the value to plain data, and then pack that.
        writer = _COLUMN_WRITERS[format, allows_substitutes]
        outer_room = unforeseen.room  # This may be a model within another value.
        unforeseen.room = _UNFORESEEN_MAX
        try:
            plain = writer.write(value, self.shape)
        except RecursionError:
            raise InvalidValueError(_TOO_DEEP) from None
        finally:
            unforeseen.room = outer_room
        try:
            return _PACK[format](plain)
        except ENCODE_ERRORS as error:
            raise InvalidValueError(_PACK_PROBLEMS.get(type(error), str(error))) from None

    def _wrong_type(self, where: str, value: Any, error: InvalidValueError) -> TypeError:
        expected = type_name(self.hint)
        actual = type(value).__name__
        if value is None:
            actual = "None (a function passed to `update` must return the new value)"
        if self.hint is Any:
            problem = f"cannot encode the value: {error}"
        elif actual == expected:
            problem = f"invalid {actual}: {error}"
        else:
            problem = f"expected {expected}, got {actual}: {error}"
        return TypeError(f"{shortened(where)}: {problem}" if where else problem)

    # Decoding.

    def decode(self, data: Any, format: Format = "msgpack", *, is_foreign: bool = False) -> T:
        """Decode and validate a value.

        Args:
            data: A bytes-like object.
            is_foreign: Whether the data came from an external source rather than from a codec. Tags
                are then ignored, so that an HTTP client can't falsely mark a field as unset.

        Raises:
            InvalidValueError: If the data is malformed or not of the declared type.
            MicroosError: If a validator raised a microos error, which is propagated unchanged.
        """
        if self._is_primitive_tuple and format == "msgpack" and not is_foreign:
            # An untyped writer's tag only repeats our type, and would rule out the single pass.
            data = bytes(data).removeprefix(TUPLE_HEADER)

        is_json = format == "json"
        try:
            # JSON needs tags even for some scalars, such as bytes. A search for the tags' marker
            # tells whether this particular value may contain any.
            has_tags = False
            if (is_json or self._may_have_tags) and not is_foreign:
                data = data if type(data) is bytes else bytes(data)
                has_tags = _MARKER_START in data and MARKER in data

            # In the common case, msgspec parses and validates in a single pass.
            if self._pydantic is None and not has_tags and format != "document":
                value: T = self._decode_json(data) if is_json else self._decode_msgpack(data)
                return value

            # pydantic, tags and a document's string keys all need the plain data first.
            plain = msgspec.json.decode(data) if is_json else msgspec.msgpack.decode(data)
        except MicroosError:
            raise
        except Exception as error:
            # A validator may raise anything, and may quote its input.
            raise redact_error(error, _input_to_redact(data, format)) from None

        return self.convert(plain, format, has_tags=has_tags)

    def decode_marked(self, stored: bytes, format: Format = "msgpack") -> T:
        """Like `decode`, for a value that may have a secret marker."""
        if stored.startswith(MARKER_STARTS):  # This test saves most values three calls.
            stored = without_marker(stored)
        return self.decode(stored, format)

    def convert(
        self, plain: Any, format: Format, *, has_tags: bool = True, strict: bool = True
    ) -> T:
        """Validate plain data and convert it to a value. This raises the same errors as `decode`.

        Args:
            strict: If false, msgspec also accepts strings for numbers and booleans.
        """
        try:
            value: T
            if has_tags and self._has_models:
                validate = partial(self._validate, format=format, strict=strict)
                value = validate_models(plain, validate, _PLAIN_WRITERS[format])
            elif has_tags:
                value = self._validate(resolve_tags(plain), format, strict)
            else:
                value = self._validate(plain, format, strict)
        except InvalidValueError, MicroosError:
            raise
        except Exception as error:
            # Don't chain the original error, whose message may quote the value.
            raise redact_error(error, plain) from None
        return value

    def has_dropped(self, data: Any, decoded: T) -> bool:
        """Return whether decoding the MessagePack `data` to `decoded` seems to have lost fields.

        This tells an old worker that a task comes from newer code. Decoders skip unknown fields
        silently, so we encode the value again and compare.
        """
        if self.is_primitive or self.hint is Any:
            return False
        try:
            kept = self._write(decoded, "msgpack", allows_substitutes=True)
        except InvalidValueError:
            return False  # A validator has returned something that can't be compared.
        if kept == bytes(data):
            return False
        return _has_more_fields(msgspec.msgpack.decode(data), msgspec.msgpack.decode(kept))

    # Keeping the fields that the type doesn't know.

    @cached_property
    def skeleton(self) -> Skeleton:
        """The keys that the type knows. This is empty if it has no records."""
        return skeleton_of(self.shape)

    def unknown_fields(
        self, data: bytes, decoded: T, format: Format = "msgpack"
    ) -> UnknownFields | None:
        """Return the fields that decoding `data` to `decoded` has skipped, if there are any.

        Call this before anything modifies `decoded`.
        """
        if not self.skeleton:
            return None
        stored = _parse(without_marker(data), format)
        if not exceeds(stored, self.skeleton):
            return None
        try:
            known = _parse(self._write(decoded, format, allows_substitutes=True), format)
        except InvalidValueError:
            return None  # A validator has returned something that an update has to replace.
        unknown = UnknownFields(decoded, self.shape, known, stored)
        if unknown:
            unknown.drop_those_that_are_read(self._comparison_with(stored, format))
        return unknown or None

    def add_unknown_fields(
        self, unknown: UnknownFields, value: T, encoded: bytes, format: Format = "msgpack"
    ) -> bytes:
        """Return the encoding of `value`, which may be marked, with the unknown fields added.

        Raises:
            RejectedError: If it is unclear which record some of them belong to.
        """
        data = without_marker(encoded)
        # The records in `value` must correspond to those in `data`, which they don't if validation
        # has converted or reordered them.
        try:
            is_as_written = self._write(value, format, allows_substitutes=False) == data
        except InvalidValueError:
            is_as_written = False
        if not is_as_written:
            value = self.decode(data, format)
            data = self._write(value, format, allows_substitutes=True)

        plain = _parse(data, format)
        unknown.add_to(value, plain, self._comparison_with(plain, format))
        return inherit_marker(_PACK[format](plain), encoded, format)

    def _comparison_with(self, plain: Any, format: Format) -> Callable[[], bool]:
        """Return a test of whether `plain` still reads the same, after undeclared keys change."""
        if not self._may_change:
            return lambda: True  # No validator, alias or union can see such keys.

        def read() -> bytes | None:
            try:
                value = self.decode(_PACK[format](plain), format)
                return self._write(value, format, allows_substitutes=True)
            except InvalidValueError, MicroosError:
                return None

        # If the data lacks a field whose default is random, no two readings agree, keys or no keys.
        expected = read()
        is_repeatable = read() == expected
        return lambda: not is_repeatable or read() == expected

    def _validate(self, data: Any, format: Format, strict: bool) -> Any:
        if self._pydantic is not None:
            return self._pydantic.validate(data)
        return msgspec.convert(
            data,
            self.hint,
            strict=strict,
            str_keys=format != "msgpack",
            builtin_types=(bytes,) if format == "msgpack" else (),
            dec_hook=_decode_custom,
        )


class _MaskingCodec(Codec[Any]):
    """The codec of the type `Masked`."""

    def decode_marked(self, stored: bytes, format: Format = "msgpack") -> Any:
        digests, data = split_marker(stored)
        value = self.decode(data, format)
        try:
            return MASK if may_embed_secret(value) else mask(value, digests)
        except RecursionError:
            return MASK


def _has_more_fields(sent: Any, kept: Any) -> bool:
    """Return whether `sent` uses a field, at any depth, that is missing from `kept`."""
    if type(sent) is list and type(kept) is list:  # An array-like Struct grows at its end.
        return len(sent) > len(kept) or any(map(_has_more_fields, sent, kept))
    if type(sent) is not dict or type(kept) is not dict:
        return False
    unset = sent.get(UNSET, {})  # True for each field that the sender left at its default.
    return any(
        key not in kept or _has_more_fields(value, kept[key])
        for key, value in sent.items()
        # A new field that the sender doesn't use is no loss.
        if key != UNSET and value is not None and not unset.get(key)
    )


def _parse(data: Any, format: Format) -> Any:
    return msgspec.json.decode(data) if format == "json" else msgspec.msgpack.decode(data)


def _input_to_redact(data: Any, format: Format) -> Any:
    """Parse data without validating it, to learn which words an error message must not quote."""
    try:
        return _parse(data, format)
    except DECODE_ERRORS:
        return None


def _excluded_fields(shapes: Iterable[Shape]) -> list[str]:
    """Return the qualified names of the fields that are declared with `Field(exclude=True)`."""
    names = []
    for shape in shapes:
        excluded = [field for field in shape.fields.values() if field.is_excluded]
        names += [f"{shape.cls.__name__}.{field.name}" for field in excluded]
    return names


def _is_primitive(shape: Shape) -> bool:
    if shape.kind == "union":
        # Union members may be indistinguishable without type tags.
        return len(shape.parts) < 2 or all(part.cls in PRIMITIVES for part in shape.parts)
    return shape.kind != "record" and shape.cls in (*PRIMITIVES, list, tuple, set, frozenset, dict)


def _required_libraries(shape: Shape) -> set[str]:
    """Return the libraries that the parts of a type outside of its pydantic models require."""
    required: set[str] = set()
    for part in shape.walk(into_models=False):
        if not part.is_pydantic:
            required |= part.requires
        if part.is_table and not shape.is_table:
            # Only `model_validate` validates a table, and msgspec's decode hook can call it for
            # each row.
            required.add("msgspec")
    return required


def _pydantic_validator(hint: Any, shape: Shape) -> Any:
    """Return the pydantic validator for a type, or None if msgspec validates it.

    Either library can validate a container of pydantic models, because msgspec hands each model to
    `_decode_custom`. We prefer pydantic for those, unless another part of the type rules it out.
    """
    required = _required_libraries(shape)
    needs_msgspec = "msgspec" in required
    if needs_msgspec and "pydantic" in required:
        raise TypeError(
            "pydantic annotations cannot be combined with msgspec-only features (Structs, "
            "attrs classes, msgspec.Meta, init=False fields or SQLModel tables)"
        )
    if needs_msgspec:
        return None

    needs_pydantic = "pydantic" in required or shape.is_pydantic
    prefers_pydantic = any(part.is_pydantic for part in shape.walk(into_models=False))
    if not needs_pydantic and not prefers_pydantic:
        return None  # Nothing involves pydantic, so don't even import it.

    try:
        from microos._base.values.pydantic_support import PydanticValidator
    except ImportError:
        raise TypeError(missing_extra("this type", "pydantic")) from None
    try:
        return PydanticValidator(hint, shape)
    except TypeError:
        if needs_pydantic:
            raise
        return None  # msgspec can take over.


# msgspec hooks for the classes that it doesn't support natively.


def _decode_custom(cls: Any, plain: Any) -> Any:
    if hasattr(cls, "__pydantic_validator__"):
        return _cached_codec(cls, None).convert(plain, "msgpack", has_tags=False)
    base = _primitive_base(cls)
    return cls(msgspec.convert(plain, base))


def _render_custom(value: Any) -> Any:
    if hasattr(type(value), "__pydantic_validator__"):
        return msgspec.Raw(codec_of(type(value), "a value")._render(value))
    return _primitive_base(type(value))(value)


def _primitive_base(cls: Any) -> Any:
    for base in (int, float, str):
        if isinstance(cls, type) and issubclass(cls, base):
            return base
    raise TypeError(f"{type_name(cls)} objects cannot be encoded")


def _write_model(model: Any, format: Format) -> Any:
    """Convert a record that has no declared type to plain data, with its own class's codec."""
    try:
        codec = codec_of(type(model), "a value")
        if codec.declares_secrets:  # Its serializers may unwrap them before a writer sees them.
            sightings.latest = object()
        data = codec.encode_argument(model, "", format)
    except TypeError as error:
        # Unwrap the error, because the codec of the enclosing value will wrap it again.
        if isinstance(error.__cause__, InvalidValueError):
            raise error.__cause__ from None
        raise error from None
    count_unforeseen(data)
    return _parse(data, format)


_PLAIN_WRITERS = {format: ValueWriter(format, _write_model) for format in _PACK}
_COLUMN_WRITERS = {
    (format, allows): ColumnWriter(format, _write_model, allows_substitutes=allows)
    for format in _PACK
    for allows in (False, True)
}


# JSON schemas.


def _render_default(value: Any) -> Any:
    """Return the default of a field as JSON data, or raise `TypeError`."""
    rendered = msgspec.json.encode(value, enc_hook=_render_custom)
    return in_stable_order(value, msgspec.json.decode(rendered))


def _describe_custom(mode: SchemaMode, cls: Any, definitions: SharedDefinitions) -> Schema:
    described = cls if hasattr(cls, "__pydantic_validator__") else _primitive_base(cls)
    return _cached_codec(described, None).json_schema(definitions, mode)


UNTYPED: Codec[Any] = Codec(Any)
"""The codec for values without a declared type."""
