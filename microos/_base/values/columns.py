"""Writes and compares large collections by column, so that the loops run in compiled code.

A *column* is a list of the values at one position of a declared type, such as the prices of all
lines of all orders. We decide once what a column needs, and leave its items to `map` and msgspec.

The libraries can't simply be handed the whole value. msgspec would send the fields of a subclass
and drop UTC offsets, and pydantic would mask secrets and can't mark fields as unset.

Invariant: the outcome is that of `writer.py`, byte for byte. Any unusual column is passed to it.

Threads: any.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain, compress, islice, repeat
from math import isfinite
from operator import attrgetter, is_, itemgetter
from typing import Any
from uuid import UUID

import msgspec

from microos._base.python.new_types import Sentinel
from microos._base.values.shapes import PRIMITIVES, WHOLE_MODEL, Shape, shape_of_value
from microos._base.values.sizes import count_unforeseen
from microos._base.values.tags import PREFIX, UNSET
from microos._base.values.writer import (
    COLUMN_MIN,
    ValueWriter,
    default_tests,
    differences,
    has_post_init,
    is_equal,
    is_odd_offset,
    member_for,
)

Column = list[Any]

_FORMATTED_BY_MSGSPEC = frozenset((Decimal, UUID, date, timedelta))
_COMPARABLE = frozenset(PRIMITIVES) | _FORMATTED_BY_MSGSPEC

_fields_set_of = attrgetter("__pydantic_fields_set__")


class ColumnWriter(ValueWriter):
    """A writer whose output is only good for packing, as it may have objects that msgspec encodes.

    The methods for each kind of column return None if its values must be written one by one.
    """

    _count = staticmethod(count_unforeseen)

    def write_all(self, values: Collection[Any], shape: Shape) -> Column:
        """Convert a column. If none of its values needs converting, return the very same list."""
        if len(values) < COLUMN_MIN:
            return super().write_all(values, shape)
        column = values if type(values) is list else list(values)
        return self._column(column, set(map(type, column)), shape)

    def _column(self, column: Column, classes: set[type], declared: Shape) -> Column:
        shape = declared.unwrapped
        if shape.kind != "custom" and classes <= self._verbatim:
            return column
        if len(classes) > 1:
            return self._mixed(column, shape)
        written = self._of_one_class(column, shape)
        return super().write_all(column, shape) if written is None else written

    def _mixed(self, column: Column, shape: Shape) -> Column:
        """Write the values of each class as a column of their own, and restore the order."""
        classes = list(map(type, column))
        written = {
            cls: iter(self.write_all(_instances(column, classes, cls), shape))
            for cls in dict.fromkeys(classes)
        }
        return list(map(next, map(written.__getitem__, classes)))

    def _of_one_class(self, column: Column, declared: Shape) -> Column | None:
        """Write values that all have the same class, with the method for their kind."""
        cls = type(column[0])
        if declared.kind == "scalar":
            return self._scalars(column, declared)
        if _may_be_circular(column, declared):
            return None

        if declared.kind == "any":  # No type is declared, so go by the values' class.
            shape = shape_of_value(column[0])
            needs_own_codec = shape.is_pydantic or has_post_init(cls)
            needs_tag = shape.kind == "list" and cls is not list  # A tuple or a set, say.
            if needs_own_codec or needs_tag:
                return None
        else:
            shape = _narrow(declared, column[0])

        if shape.kind == "list" and cls in (list, tuple, set, frozenset):
            return self._arrays(column, shape)
        if shape.kind == "dict" and cls is dict:
            return self._dicts(column, shape)
        if _has_attributes(shape, cls):
            return self._records(column, shape)
        if shape.kind == "record" and shape.cls is cls is dict and not shape.parts:
            return self._typed_dicts(column, shape)
        return None

    def _scalars(self, column: Column, shape: Shape) -> Column | None:
        """Write scalars of one class, if msgspec can format them or they are an enum's members."""
        cls = type(column[0])
        if cls in _FORMATTED_BY_MSGSPEC or (cls is float and all(map(isfinite, column))):
            return column
        if cls is datetime and not any(map(is_odd_offset, set(_offsets(column)))):
            # msgspec writes UTC as `Z`, unlike `isoformat`, whose text we must match.
            return [text.replace("Z", "+00:00") for text in msgspec.to_builtins(column)]
        if issubclass(cls, Enum):
            ids = list(map(id, column))  # Hashing a member would run Python code.
            members = dict(zip(ids, column, strict=True))
            written = {key: self.write(member, shape) for key, member in members.items()}
            return list(map(written.__getitem__, ids))
        return None

    def _arrays(self, column: Column, shape: Shape) -> Column:
        items = _flatten(column)
        written = self.write_all(items, shape.parts[0])
        if written is items or not items:
            return column
        return list(map(list, _split_like(column, written)))

    def _dicts(self, column: Column, shape: Shape) -> Column | None:
        """Write the values of all dicts as one column, and pair them with their keys again."""
        keys = _flatten(column)
        if not set(map(type, keys)) <= {str} or PREFIX in "".join(keys):
            return None  # A dict with such keys may have to be wrapped in a tag.
        items = _flatten(map(dict.values, column))
        written = self.write_all(items, shape.parts[1])
        if written is items or not items:
            return column  # No value needed converting.
        return list(map(dict, map(zip, column, _split_like(column, written))))

    def _typed_dicts(self, column: Column, shape: Shape) -> Column | None:
        """Write a column per declared key, if all dicts have the same keys in the same order."""
        keys = [key for key in column[0] if key in shape.fields]
        has_one_layout = len(set(map(tuple, column))) == 1
        if not keys or not has_one_layout:
            return None
        written = {
            key: self.write_all(list(map(itemgetter(key), column)), shape.fields[key].shape)
            for key in keys
        }
        return _rows(written)

    def _records(self, records: Column, shape: Shape) -> Column | None:
        """Write each field of some records as a column, and reassemble those into a row each."""
        # Columns only work if every record is written field by field, and has the same fields.
        fields = shape.sent_fields
        if not fields or shape.is_root_model or WHOLE_MODEL in shape.fields_with_serializers:
            return None
        if shape.omits_unset:
            return None
        try:
            columns = {field.key: _attributes(records, field.name) for field in fields}
        except AttributeError:
            return None
        classes = {key: set(map(type, column)) for key, column in columns.items()}
        if any(msgspec.UnsetType in each or Sentinel in each for each in classes.values()):
            return None

        serialized = []  # For each record, the output of its pydantic field serializers.
        if shape.fields_with_serializers:
            serialized = [self._run_serializers(record, shape) for record in records]
            if any(dump.keys() != serialized[0].keys() for dump in serialized):
                return None
        written = {}
        for name, key, field_shape, _ in fields:
            if serialized and name in serialized[0]:
                written[key] = [dump[name] for dump in serialized]
            else:
                written[key] = self._column(columns[key], classes[key], field_shape)

        if shape.is_model:
            return self._lay_out_models(
                records, written, _unset_tags(records, shape, columns), shape
            )
        if hasattr(shape.cls, "__struct_config__"):
            return _lay_out_structs(written, len(records), shape)
        return _rows(written)

    def _lay_out_models(
        self, models: Column, written: dict[str, Column], unset_tags: Column, shape: Shape
    ) -> Column:
        """Turn the written columns into a map per model, with its extra fields and `UNSET` tag."""
        if shape.cls.model_config.get("extra") != "allow":
            return _rows({**written, UNSET: unset_tags})
        rows = _dict_rows(written)
        for row, model, unset in zip(rows, models, unset_tags, strict=True):
            row |= self._extra_fields(model)
            if unset is not msgspec.UNSET:
                row[UNSET] = unset
        return rows


def _lay_out_structs(written: dict[str, Column], count: int, shape: Shape) -> Column:
    config = shape.cls.__struct_config__
    if config.tag is not None:
        written = {config.tag_field: [config.tag] * count, **written}
    return list(zip(*written.values(), strict=True)) if config.array_like else _rows(written)


def _unset_tags(models: Column, shape: Shape, columns: dict[str, Column]) -> Column:
    """Return the content of each model's `UNSET` tag, or `msgspec.UNSET` if it needs none.

    Our tag maps each field that was never set to whether it still has its default. `msgspec.UNSET`
    is unrelated: it makes msgspec leave an entry out.
    """
    absent: Any = msgspec.UNSET
    fields_sets = list(map(_fields_set_of, models))
    always_set = set(fields_sets[0]).intersection(*fields_sets)
    sometimes_unset = set()
    # Build a column of flags for each field. Each row of that table is then one model's tag.
    flags = dict.fromkeys(columns, [absent] * len(models))
    for name, key, is_default in default_tests(shape):
        if name in always_set or key not in columns:
            continue
        sometimes_unset.add(name)
        if_none = is_default(None)  # This is by far the most common default, so save it a call.
        flags[key] = [
            absent if name in fields_set else if_none if value is None else is_default(value)
            for value, fields_set in zip(columns[key], fields_sets, strict=True)
        ]
    tags = zip(_rows(flags), fields_sets, strict=True)
    return [absent if sometimes_unset <= fields_set else unset for unset, fields_set in tags]


def _rows(columns: dict[str, Column]) -> Column:
    """Return objects that msgspec encodes as maps, without the entries that are `msgspec.UNSET`."""
    try:
        row_class = _row_class(tuple(columns))
    except ValueError:  # A key has a character that Structs don't allow, such as a quote.
        return [
            {key: item for key, item in row.items() if item is not msgspec.UNSET}
            for row in _dict_rows(columns)
        ]
    return list(map(row_class, *columns.values()))


def _dict_rows(columns: dict[str, Column]) -> Column:
    return list(map(dict, map(zip, repeat(columns), zip(*columns.values(), strict=True))))


@lru_cache(1024)
def _row_class(keys: tuple[str, ...]) -> Callable[..., Any]:
    keys_by_name = {f"field{index}": key for index, key in enumerate(keys)}
    return msgspec.defstruct("Row", list(keys_by_name), rename=keys_by_name)


# Comparing.


def is_unchanged(before: Column, after: Column, declared: Shape) -> bool:
    """Return true only if `differences` would find none between the values of two columns."""
    shape = declared.unwrapped
    if not before or shape.kind == "any":
        # Without a declared type, `differences` only notices a change to or from None.
        return [value is None for value in before] == [value is None for value in after]
    classes = list(map(type, before))
    if classes != list(map(type, after)):
        return False
    distinct = set(classes)
    if distinct <= _COMPARABLE:
        return _are_equal(before, after)
    if len(distinct) > 1:
        return all(
            is_unchanged(_instances(before, classes, cls), _instances(after, classes, cls), shape)
            for cls in distinct
        )
    if _may_be_circular(before, shape):
        return False
    return _is_class_unchanged(before, after, _narrow(shape, before[0]))


def _is_class_unchanged(before: Column, after: Column, shape: Shape) -> bool:
    """Like `is_unchanged`, for columns whose values all have the same class."""
    cls = type(before[0])
    if cls is datetime:
        # This is faster than `==`. The text alone won't do, because it rounds odd offsets.
        has_same_text = msgspec.to_builtins(before) == msgspec.to_builtins(after)
        return bool(has_same_text) and _offsets(before) == _offsets(after)
    if issubclass(cls, Enum):
        return all(map(is_, before, after))
    if shape.kind in ("scalar", "custom"):
        return all(map(is_equal, before, after))
    if shape.kind == "list" and cls in (list, tuple):
        return _are_items_unchanged(before, after, shape.parts[0])
    if shape.kind == "dict" and cls is dict:
        key_shape, item_shape = shape.parts
        items = list(map(dict.values, before)), list(map(dict.values, after))
        has_same_keys = _are_items_unchanged(before, after, key_shape)
        return has_same_keys and _are_items_unchanged(*items, item_shape)
    if _has_attributes(shape, cls):
        return _are_fields_unchanged(before, after, shape)
    pairs = zip(before, after, strict=True)
    return not any(any(differences(old, new, shape, is_validated=True)) for old, new in pairs)


def _are_items_unchanged(before: Column, after: Column, shape: Shape) -> bool:
    if list(map(len, before)) != list(map(len, after)):
        return False
    return is_unchanged(_flatten(before), _flatten(after), shape)


def _are_fields_unchanged(before: Column, after: Column, shape: Shape) -> bool:
    """Like `is_unchanged`, for records. Models must also agree on which fields were set."""
    if shape.is_model and list(map(_fields_set_of, before)) != list(map(_fields_set_of, after)):
        return False
    try:
        return all(
            is_unchanged(
                _attributes(before, field.name), _attributes(after, field.name), field.shape
            )
            for field in shape.sent_fields
        )
    except AttributeError:
        return False


def _are_equal(before: Column, after: Column) -> bool:
    try:
        return before == after
    except ArithmeticError:  # Signaling NaNs cannot be compared.
        return False


# Operations on columns.


def _flatten(collections: Iterable[Iterable[Any]]) -> Column:
    return list(chain.from_iterable(collections))


def _attributes(records: Column, name: str) -> Column:
    return list(map(getattr, records, repeat(name)))


def _split_like(collections: Column, items: Column) -> Iterator[Iterator[Any]]:
    """Undo `_flatten`. Each part must be consumed before the next one."""
    return map(islice, repeat(iter(items)), map(len, collections))


def _instances(column: Column, classes: list[type], cls: type) -> Column:
    return list(compress(column, map(is_, classes, repeat(cls))))


def _offsets(column: Column) -> Column:
    return list(map(datetime.utcoffset, column))


def _has_attributes(shape: Shape, cls: type) -> bool:
    """Return whether a class is the declared record or a subclass, and isn't a TypedDict."""
    return shape.kind == "record" and shape.cls is not dict and issubclass(cls, shape.instance_of)


def _narrow(shape: Shape, value: Any) -> Shape:
    """Replace a union with one of its records, if the value's class alone selects that."""
    member = member_for(value, shape) if shape.kind == "union" else None
    return member if member and _has_attributes(member, type(value)) else shape


def _may_be_circular(column: Column, shape: Shape) -> bool:
    """Return whether a cycle might multiply a column at each level, until memory runs out."""
    is_unbounded = shape.kind == "any" or shape.is_recursive
    return is_unbounded and len(set(map(id, column))) < len(column)
