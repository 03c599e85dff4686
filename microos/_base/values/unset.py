"""Restores each decoded model's `model_fields_set` from its `UNSET` tag.

Every field is transmitted, because a default value may be random or may differ between application
versions. However, unset fields must bypass validation where possible, because defaults often don't
match the declared type (as in `name: str = None`) and validators may inspect `model_fields_set`.
The first validation pass therefore omits the fields that the sender left at their default values.
Later passes, which are rare, add back any field whose local default differs from what was sent.

This code runs for every model, so it avoids calls and visits only the data that leads to a tag.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.values.errors import InvalidValueError
from microos._base.values.shapes import Shape, shape_of_value
from microos._base.values.tags import NESTED, PARSERS, PREFIX, UNSET, is_tag
from microos._base.values.writer import ValueWriter


def validate_models(plain: Any, validate: Callable[[Any], Any], writer: ValueWriter) -> Any:
    """Validate tagged data, and restore each model's `model_fields_set`."""
    if type(plain) not in NESTED:
        return validate(plain)

    # Each pass includes more fields than the one before, so the loop terminates.
    included: dict[int, set[str]] = {}  # The fields not to omit again, by their map's `id`.
    while True:
        attempt = _ValidationPass(writer, included)
        try:
            value = validate(attempt.resolve(plain))
        except (InvalidValueError, *DECODE_ERRORS) as error:
            if not attempt.omitted:
                raise
            # We may require a field that is optional for the sender.
            attempt = _ValidationPass(writer, included, may_omit=False)
            try:
                value = validate(attempt.resolve(plain))
            except (InvalidValueError, *DECODE_ERRORS):
                raise error from None  # Omitting fields wasn't the problem.

        attempt.check([(plain, value)])
        if not attempt.omitted:  # `check` has removed the fields that our defaults restored.
            attempt.mark_unset()
            return value
        for map_id, fields in attempt.omitted.items():
            included.setdefault(map_id, set()).update(fields)


class _ValidationPass:
    """Prepares the input of one validation, and finishes its output.

    Args:
        included: The fields that must not be omitted, by the `id` of their map.
    """

    def __init__(
        self, writer: ValueWriter, included: dict[int, set[str]], may_omit: bool = True
    ) -> None:
        self._writer = writer
        self._included = included
        self._may_omit = may_omit
        self.omitted: dict[int, dict[str, Any]] = {}
        """The omitted fields that no default is known to have restored, by their map's `id`."""
        self._to_mark: list[tuple[Any, Shape, Iterable[str]]] = []
        self._latest_defaults: dict[Shape, tuple[Any, Any]] = {}
        """A default and its plain data, because most models of a class share that very object."""
        self._tags_seen = 0
        self._ancestors: set[int] = set()
        """The `id` of each list and map that has an `UNSET` tag further down."""

    def resolve(self, plain: Any) -> Any:
        """Like `resolve_tags`, but omit the fields that still have the sender's default."""
        copy = plain.copy()
        if type(plain) is list:
            if not NESTED.isdisjoint(map(type, copy)):
                self._resolve_children(plain, copy, enumerate(copy))
            return copy

        if UNSET in plain:
            self._tags_seen += 1
            included = self._included.get(id(plain), ()) if self._included else ()
            omitted = {}
            for key, is_default in copy.pop(UNSET).items():
                if is_default and self._may_omit and key in copy and key not in included:
                    omitted[key] = copy.pop(key)
            if omitted:
                self.omitted[id(plain)] = omitted
        for item in copy.values():
            if type(item) in NESTED:
                self._resolve_children(plain, copy, copy.items())
                break
        if len(plain) == 1 and is_tag(plain):
            ((name, content),) = copy.items()
            return PARSERS[name](content)
        return copy

    def _resolve_children(self, plain: Any, copy: Any, entries: Iterable[tuple[Any, Any]]) -> None:
        tags_before = self._tags_seen
        for key, item in entries:
            if type(item) in NESTED:
                copy[key] = self.resolve(item)
        if self._tags_seen > tags_before:
            self._ancestors.add(id(plain))

    def check(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        """Check the models in some decoded values, each of which is paired with its plain data."""
        cls = None
        for plain, value in pairs:
            plain_id = id(plain)
            has_tag = type(plain) is dict and UNSET in plain
            is_ancestor = plain_id in self._ancestors
            if not has_tag and not is_ancestor:
                continue
            if type(value) is not cls:
                cls = type(value)
                shape = shape_of_value(value)

            if shape.is_root_model:  # It is encoded as its root, without a map of its own.
                self.check([(plain, value.root)])
                continue
            if has_tag and shape.is_model:
                self._check_model(value, shape, plain[UNSET], plain_id)
            if is_ancestor:
                self.check(_match_parts(plain, value, shape, self._writer))

    def _check_model(self, model: Any, shape: Shape, unset: Iterable[str], map_id: int) -> None:
        """Keep in `omitted` only the fields of a model whose local default isn't what was sent."""
        omitted = self.omitted.pop(map_id, None)
        if omitted:
            # Try a quick comparison first. `_holds` also copes with aliases and encoded forms.
            defaults = vars(model) if shape.has_plain_defaults else {}
            for key, sent in omitted.items():
                default = defaults.get(key, msgspec.UNSET)
                if default is sent or (type(default) is type(sent) and default == sent):
                    continue
                if not self._holds(model, shape, key, sent):
                    self.omitted.setdefault(map_id, {})[key] = sent

        # Leave the model to `mark_unset` if pydantic may regard one of its unset fields as set.
        if not shape.has_plain_defaults or not model.__pydantic_fields_set__.isdisjoint(unset):
            self._to_mark.append((model, shape, unset))

    def mark_unset(self) -> None:
        """Correct pydantic, which regards the unset fields that we included as set."""
        for model, shape, unset in self._to_mark:
            for key in unset:
                if key in shape.fields:
                    model.__pydantic_fields_set__.discard(shape.fields[key].name)

    def _holds(self, model: Any, shape: Shape, key: str, sent: Any) -> bool:
        """Return whether the default that an omitted field got, once encoded, is what was sent."""
        field = shape.fields.get(key)
        if field is None:
            return False
        default = getattr(model, field.name)
        # Cache the default with its encoding, because most models of a class share that object.
        latest = self._latest_defaults.get(field.shape)
        if latest is None or latest[0] is not default:
            latest = default, self._writer.write(default, field.shape)
            self._latest_defaults[field.shape] = latest
        _, written = latest
        if type(sent) in (bool, int, float) and type(written) is not type(sent):
            return False  # 1, 1.0 and True are equal, but they aren't the same value.
        # Also compare the reprs, because NaN is not equal to itself.
        return bool(written == sent) or repr(written) == repr(sent)


def _match_parts(
    plain: Any, value: Any, shape: Shape, writer: ValueWriter
) -> Iterable[tuple[Any, Any]]:
    """Pair each part of a list or a map with what it was decoded to."""
    # A tag is a map with one entry, which wraps the actual data, so look inside.
    if is_tag(plain):
        ((name, plain),) = plain.items()
        if name == PREFIX + "dict" and isinstance(value, Mapping):
            value = list(value.items())  # This tag holds a list of key-value pairs.
    if type(plain) is dict:
        return _match_map_entries(plain, value, shape)
    return _match_list_items(plain, value, writer)


def _match_map_entries(
    plain: dict[Any, Any], value: Any, shape: Shape
) -> Iterable[tuple[Any, Any]]:
    """Pair the entries of an encoded map with the parts of the dict or record that it became."""
    if shape.kind == "dict":
        if all(key in plain for key in value):  # A TypedDict may have reordered its keys.
            entries = [plain[key] for key in value]
        else:  # Validation converted the keys, so we can only go by position.
            entries = [entry for key, entry in plain.items() if key != UNSET]
        return zip(entries, value.values(), strict=False)
    pairs = []
    for key, field in shape.fields.items():
        entry = plain.get(key)
        if type(entry) in NESTED:
            pairs.append((entry, getattr(value, field.name, None)))
    return pairs


def _match_list_items(
    plain: list[Any], value: Any, writer: ValueWriter
) -> Iterable[tuple[Any, Any]]:
    """Pair the items of an encoded list with the parts of the value that it became."""
    if type(value) is list:  # A shortcut past the slower tests below.
        return zip(plain, value, strict=False)
    if isinstance(value, msgspec.Struct):
        # An `array_like` Struct may start with its tag, so align the two at their ends.
        return zip(reversed(plain), reversed(msgspec.structs.astuple(value)), strict=False)
    if isinstance(value, set | frozenset):
        # A set has no order, so recognize each member by its encoding.
        members = {repr(writer.write(item, shape_of_value(item))): item for item in value}
        return ((item, members.get(repr(item))) for item in plain)
    if isinstance(value, Sequence):
        return zip(plain, value, strict=False)
    return ()
