"""Skeletons: the keys that a type knows, for a quick test of whether stored data has any others.

Few values have unknown fields, so this test saves most updates the work of `unknown_fields.py`. A
skeleton is plain data and runs no application code, so the node that serves a table can apply it to
a record whose class it doesn't have.

Threads: any.
"""

from collections.abc import Iterable, Iterator
from enum import Enum
from itertools import chain
from typing import Any, Literal, get_args, get_origin

import msgspec

from microos._base.values.shapes import Shape, members_of
from microos._base.values.tags import DICT, UNSET, is_tag


class SkeletonForm(msgspec.Struct, frozen=True, array_like=True):
    """One of the forms that a value may have. Its parts refer to the skeleton by index."""

    kind: Literal["record", "array", "list", "dict"]
    """An `array` has a fixed length, like a tuple or an `array_like` Struct."""
    parts: list[tuple[str | int, int]]
    """The key or position, and the index, of each part that may hold a record."""
    keys: frozenset[str] | None = None
    """The keys that a record knows, or None if it takes any."""
    length: int | None = None
    """The number of items that an array knows, or None if a longer one is invalid."""
    tags: list[tuple[str | int, list[str | int]]] = []
    """The keys or positions that select this member of a union, each with its allowed values."""


Skeleton = list[list[SkeletonForm]]
"""The forms of each type within a declared type, which comes first. It is empty without records."""


def skeleton_of(root: Shape) -> Skeleton:
    """Return the skeleton of a type."""
    indexes = {shape: i for i, shape in enumerate(s for s in root.walk() if s.has_records)}

    def forms_of(shape: Shape) -> Iterator[SkeletonForm]:
        for member in members_of(shape):
            if member.is_root_model:
                yield from forms_of(member.fields["root"].shape)
            elif member.has_records:
                yield _form_of(member, indexes, is_in_union=len(members_of(shape)) > 1)
                if member.kind == "record" and member.parts and member.parts[0].has_records:
                    yield SkeletonForm("dict", [(0, indexes[member.parts[0]])])  # `extra_items`

    return [list(forms_of(shape)) for shape in indexes]


def _form_of(shape: Shape, indexes: dict[Shape, int], *, is_in_union: bool) -> SkeletonForm:
    def leading_to_records(parts: Iterable[tuple[Any, Shape]]) -> list[tuple[str | int, int]]:
        return [(key, indexes[part]) for key, part in parts if part in indexes]

    if shape.kind == "tuple":
        return SkeletonForm("array", leading_to_records(enumerate(shape.parts)))
    if shape.kind != "record":
        kind: Any = shape.kind
        return SkeletonForm(kind, leading_to_records([(0, shape.parts[-1])]))

    fields = shape.fields_by_any_key
    parts = leading_to_records((key, field.shape) for key, field in fields.items())
    keys: set[Any] = set(fields)
    tags: list[tuple[str | int, list[str | int]]] = []
    config = getattr(shape.cls, "__struct_config__", None)
    if config is not None and config.tag is not None:
        key = 0 if config.array_like else config.tag_field
        keys.add(key)
        tags.append((key, [config.tag]))
    for key, field in shape.fields.items():
        if field.info is not None and get_origin(field.info.annotation) is Literal:
            literals = get_args(field.info.annotation)
            values = [each.value if isinstance(each, Enum) else each for each in literals]
            if all(type(each) in (str, int) for each in values):
                tags.append((key, values))

    tags = tags if is_in_union else []
    if shape.is_array_like:
        return SkeletonForm("array", parts, length=len(keys), tags=tags)
    takes_any = shape.parts or (shape.is_model and shape.cls.model_config.get("extra") == "allow")
    return SkeletonForm(
        "record", parts, None if takes_any else frozenset({*keys, UNSET}), tags=tags
    )


def exceeds(plain: Any, skeleton: Skeleton) -> bool:
    """Return whether plain data may have a field that isn't in the skeleton.

    Only validation can tell which member of an untagged union the data is, so all must know it.
    """
    # We descend one level at a time, and treat all values of a type together, which leaves most of
    # the looping to C. Every update of a record runs this, so it is kept dense.
    found: list[Any]
    level = {0: [plain]} if skeleton else {}
    while level:
        below: dict[int, list[Any]] = {}
        for index, values in level.items():
            for form in skeleton[index]:
                if form.kind == "record":
                    found = [
                        each
                        for each in values
                        if type(each) is dict and (len(each) != 1 or not is_tag(each))
                    ]
                elif form.kind == "list":
                    found = [each if type(each) is list else items_of(each) for each in values]
                elif form.kind == "dict":
                    found = [entries_of(each).values() for each in values]
                else:
                    found = [dict(enumerate(items_of(each))) for each in values]
                for key, allowed in form.tags:
                    found = [each for each in found if key not in each or each[key] in allowed]

                if form.keys is not None and not all(map(form.keys.issuperset, found)):
                    return True
                if form.length is not None and max(map(len, found), default=0) > form.length:
                    return True

                for key, part in form.parts:
                    if form.kind in ("list", "dict"):
                        items = list(chain.from_iterable(found))
                    else:
                        items = [each[key] for each in found if key in each]
                    # Several members of a union may lead to one value, and visiting it for each of
                    # them would take exponential time in a recursive type.
                    if part in below:
                        items = list({id(each): each for each in below[part] + items}.values())
                    if items:
                        below[part] = items
        level = below
    return False


def items_of(plain: Any) -> list[Any]:
    """Return the items of an encoded list, tuple or set, or none if the data is something else."""
    if is_tag(plain) and DICT not in plain:
        (plain,) = plain.values()
    return plain if type(plain) is list else []


def entries_of(plain: Any) -> dict[str, Any]:
    """Return the values of an encoded dict by the `repr` of their keys, which may be unhashable."""
    if is_tag(plain):
        pairs = [pair for pair in items_of(plain.get(DICT)) if len(items_of(pair)) == 2]
    else:
        pairs = plain.items() if type(plain) is dict else ()  # type: ignore[assignment]
    return {repr(key): item for key, item in pairs}
