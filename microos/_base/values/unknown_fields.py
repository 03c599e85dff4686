"""Carries the fields that a type doesn't know from a stored value over to the one that replaces it.

During a rolling deployment, an older release decodes a value without the fields that a newer one
has added, and would erase them when it writes the value back. So we note each record's unknown
fields before an update, and afterward add them to the record that continues it.

Giving them to another record would be worse than losing them, as it could mark the wrong line of an
order as paid. A new record continues an old one of its class by the first of these rules:

1. It is the same object, wherever the update has moved it.
2. It is in the same field or under the same key, and doesn't have another `id`.
3. It is in the same list or set, and `_pair_items` recognizes it. Its position proves nothing,
   because removing one item shifts the others.

Any other record is new, or else a copy that we can't recognize. If that makes a difference, because
its possible original has unknown fields and is gone, we reject the update.

Threads: any.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from datetime import date
from enum import Enum
from functools import cached_property
from typing import Any
from uuid import UUID

from microos._base.values.shapes import RecordField, Shape, members_of
from microos._base.values.skeleton import entries_of, exceeds, items_of, skeleton_of
from microos._base.values.tags import NESTED, PREFIX, UNSET, is_tag
from microos._base.values.writer import is_instance, member_for
from microos.errors import RejectedError


class _Part:
    """A record, or a collection that may hold records, within a value.

    Args:
        plain: What the type writes for `value`, and therefore without unknown fields.
        stored: What `value` was decoded from, or None if it is part of the new value.
    """

    def __init__(self, value: Any, shape: Shape, plain: Any, stored: Any) -> None:
        self.value = value
        self.shape = shape
        self.plain = plain
        self.stored = stored
        self.is_exact = True
        """Whether `value` is the very object that `plain` stands for, and not just its sibling."""
        self.children: dict[Hashable, _Part] = {}
        self.unknown: dict[Any, Any] = {}
        """The stored fields that the type doesn't know, by key or position."""
        self.is_untraced = False
        """Whether it was decoded from one of several stored items, which have unknown fields."""
        self.id: str | None = None
        """The record's field `id`, if it has one that isn't None."""
        self.names: list[str] = []
        """The fields that say what the record is about, as opposed to its amounts and states."""

    @cached_property
    def text(self) -> str:
        """The known content. Unlike `==`, `repr` tells 1 from True, and equates two NaNs."""
        return repr(_with_sorted_sets(self.plain, [self.shape]))

    def walk(self) -> Iterator[_Part]:
        yield self
        for child in self.children.values():
            yield from child.walk()

    def outer_records(self) -> Iterator[_Part]:
        """Yield this record, or the records in this collection that no other record contains."""
        if self.shape.kind == "record":
            yield self
        else:
            for child in self.children.values():
                yield from child.outer_records()

    def likeness(self) -> Hashable:
        """Return what a copy of this record would probably have in common with it."""
        return self.shape.cls, self.id or tuple(self.names) or self.text


class UnknownFields:
    """The unknown fields of one stored value. Create this before the value can be modified.

    Args:
        plain: What the type writes for `value`.
        stored: The plain data that `value` was decoded from.
    """

    def __init__(self, value: Any, shape: Shape, plain: Any, stored: Any) -> None:
        self._shape = shape
        self._root = _part(value, shape, plain, stored)
        parts = self._root.walk() if self._root else ()
        self._records = [part for part in parts if part.shape.kind == "record"]

    def __bool__(self) -> bool:
        return any(record.unknown or record.is_untraced for record in self._records)

    def drop_those_that_are_read(self, reads_the_same: Callable[[], bool]) -> None:
        """Leave out the keys that no field declares, but that the type has read all the same.

        A validator may read a field under its former name. That value now belongs to the field, and
        a copy under the old key would outlive an update that clears it.

        Args:
            reads_the_same: Returns whether `stored` is still decoded as `value`.
        """
        holders: defaultdict[tuple[Shape, Any], list[_Part]] = defaultdict(list)
        for record in self._records:
            for key in () if record.shape.is_array_like else record.unknown:
                holders[record.shape, key].append(record)
        for (_, key), records in holders.items():
            for record in records:
                record.stored.pop(key, None)
            is_read = not reads_the_same()
            for record in records:
                record.stored[key] = record.unknown.pop(key) if is_read else record.unknown[key]

    def add_to(self, value: Any, plain: Any, reads_the_same: Callable[[], bool]) -> None:
        """Add the fields to `plain`, which is what the type writes for the new `value`.

        Args:
            reads_the_same: Returns whether `plain` is still decoded as `value`.

        Raises:
            RejectedError: If we can't tell which record some of the fields belong to.
        """
        root = _part(value, self._shape, plain, None)
        if root is None:
            return
        origins: dict[_Part, _Part] = {}
        objects = {id(old.value): old for old in self._records if old.is_exact}
        for new in root.walk():
            old = objects.get(id(new.value)) if new.is_exact else None
            if old is not None and old.shape.cls is new.shape.cls:
                origins[new] = old
        if self._root is not None and self._root.shape.cls is root.shape.cls:
            origins.setdefault(root, self._root)
        taken = set(origins.values())
        for new in root.walk():  # Parents come first.
            if new in origins:
                _pair_children(origins[new], new, origins, taken)
        if doubtful := next(_doubtful_records(origins), None):
            raise RejectedError(
                f"nothing was updated: a stored {doubtful.shape.cls.__name__} has fields that this "
                "release doesn't declare, and it is unclear which item of the new value should "
                "keep them; modify the item in place instead of copying it (except in a table), "
                "give it a field `id`, or remove and add items in separate updates"
            )

        additions: defaultdict[tuple[Shape, Any], list[tuple[_Part, _Part]]] = defaultdict(list)
        for new, old in origins.items():
            for key in old.unknown:
                additions[old.shape, key].append((old, new))

        # A key that made no difference to the old value may make one to the new value, for example
        # if a validator falls back on it, or if it selects another member of a union. It would then
        # undo the update, so we leave it out.
        for (shape, key), records in additions.items():
            if shape.is_array_like:
                for old, new in records:
                    new.plain.append(old.unknown[key])
                continue
            before = [dict(new.plain) for _, new in records]
            for old, new in records:
                _add_field(old, new, key)
            if not reads_the_same():
                for (_, new), fields in zip(records, before, strict=True):
                    new.plain.clear()
                    new.plain.update(fields)


def _add_field(old: _Part, new: _Part, key: Any) -> None:
    if key in new.plain:
        return  # The update has set it as an extra field.
    new.plain[key] = old.unknown[key]
    unset = old.stored.get(UNSET)
    if type(unset) is dict and key in unset:
        new.plain[UNSET] = new.plain.pop(UNSET, {}) | {key: unset[key]}


# Finding the records in a value.


def _part(value: Any, declared: Shape, plain: Any, stored: Any) -> _Part | None:
    """Return the tree of a value's records, or None if it can't have any."""
    if type(plain) not in NESTED or not declared.has_records:
        return None
    shape = member_for(value, declared) if declared.kind == "union" else declared
    if shape is None or not shape.has_records:
        return None
    if shape.is_root_model:
        root = _part(getattr(value, "root", value), shape.fields["root"].shape, plain, stored)
        if root is not None and shape.fields_with_serializers:
            _distrust_sets(root)
        return root

    part = _Part(value, shape, plain, stored)
    children: Iterable[tuple[Hashable, Any, Shape, Any, Any]] = ()
    unmatched: list[Any] = []
    if shape.kind == "record":
        layout = list if shape.is_array_like else dict
        if type(plain) is not layout or is_tag(plain) or not is_instance(value, shape):
            return None  # A custom serializer has given it another form.
        children = _read_record(part)
    elif shape.kind == "dict":
        entries, stored_entries = entries_of(plain), entries_of(stored)
        if isinstance(value, Mapping) and len(value) == len(entries):
            children = [
                (key, item, shape.parts[1], entry, stored_entries.get(key))
                for item, (key, entry) in zip(value.values(), entries.items(), strict=True)
            ]
    elif (items := items_of(plain)) and len(items) == len(value):
        if shape.kind == "tuple":
            shapes, sources = shape.parts, [*items_of(stored), *[None] * len(items)]
        else:
            shapes = shape.parts * len(items)
            sources = _sources(items, items_of(stored), is_ordered=isinstance(value, Sequence))
            if None in sources:
                matched = set(map(id, sources))
                unmatched = [each for each in items_of(stored) if id(each) not in matched]
        children = zip(range(len(items)), value, shapes, items, sources, strict=False)

    for key, *arguments in children:
        if child := _part(*arguments):
            part.children[key] = child
    # Items that only differ in unknown fields become one in a set, and a validator may change items
    # beyond recognition.
    if unmatched and any(exceeds(each, skeleton_of(shape.parts[0])) for each in unmatched):
        for child in part.children.values():
            for record in child.outer_records() if child.stored is None else ():
                record.is_untraced = True
    if shape.fields_with_serializers:
        _distrust_sets(part)
    return part


def _distrust_sets(model: _Part) -> None:
    """Leave it to their content to identify the items of the sets in a model with serializers.

    We match objects to plain data by position, but serializers commonly sort sets. They can't
    reorder other collections, because those wouldn't survive the round trip.
    """
    for part in model.walk():
        if isinstance(part.value, set | frozenset):
            for each in part.walk():
                each.is_exact = False


def _read_record(part: _Part) -> list[tuple[Hashable, Any, Shape, Any, Any]]:
    """Fill in a record's unknown fields, ID and names, and return its known fields."""
    shape = part.shape
    known, stored = _fields_of(part.plain), _fields_of(part.stored)
    part.unknown = {
        key: item
        for key, item in stored.items()
        if key not in known and key not in shape.fields_by_any_key and key != UNSET
    }
    # A model may have been stored under another of its aliases. The first one takes precedence.
    readable: dict[Any, RecordField] = (
        shape.fields_for(known) if shape.parts else shape.fields_by_any_key
    )
    sources = {field.key: stored[key] for key, field in reversed(readable.items()) if key in stored}

    fields: list[tuple[Hashable, Any, Shape, Any, Any]] = []
    for key, field in readable.items():
        if key not in known:
            continue
        name = field.name
        item = part.value.get(name) if shape.cls is dict else getattr(part.value, name, None)
        fields.append((key, item, field.shape, known[key], sources.get(field.key)))
        if name == "id" and item is not None:
            part.id = repr(known[key])
        is_name = isinstance(item, str | bytes | UUID | date) and not isinstance(item, Enum)
        if is_name or name.endswith("_id"):
            part.names.append(repr((key, known[key])))
    return fields


def _with_sorted_sets(plain: Any, declared: Iterable[Shape]) -> Any:
    """Return plain data in a form that is the same for a copy, whose sets may be in any order."""
    if type(plain) not in NESTED:
        return plain
    shapes = [member for shape in declared for member in members_of(shape)]
    for shape in shapes:
        if shape.is_root_model:
            shapes += members_of(shape.fields["root"].shape)

    def shapes_at(key: Any) -> Iterator[Shape]:
        for shape in shapes:
            if shape.kind in ("list", "dict"):
                yield shape.parts[-1]
            elif shape.kind == "tuple" and type(key) is int:
                yield from shape.parts[key : key + 1]
            elif field := shape.fields_by_any_key.get(key):
                yield field.shape

    tags = list(plain) if is_tag(plain) else []
    if items := items_of(plain):
        items = [_with_sorted_sets(item, shapes_at(index)) for index, item in enumerate(items)]
        is_set = any(shape.cls in (set, frozenset) for shape in shapes)
        if tags:
            is_set = tags[0] in (PREFIX + "set", PREFIX + "frozenset")
        return tags, sorted(items, key=repr) if is_set else items
    entries = entries_of(plain) if tags else _fields_of(plain)
    return {key: _with_sorted_sets(item, shapes_at(key)) for key, item in entries.items()} or plain


def _fields_of(plain: Any) -> dict[Any, Any]:
    """Return the parts of an encoded record by key or position."""
    if type(plain) is list:
        return dict(enumerate(plain))
    return plain if type(plain) is dict and not is_tag(plain) else {}


def _sources(items: list[Any], stored: list[Any], *, is_ordered: bool) -> list[Any]:
    """Return the stored item that each item of a collection was decoded from, or else None."""
    if not stored:
        return [None] * len(items)

    # A set has no order, and a validator may sort or filter a list, so we go by the content that
    # both sides have. That leaves out unknown fields, and defaults that decoding has filled in.
    def content(plain: Any) -> dict[Any, Any]:
        found = {}
        for key, item in _fields_of(plain).items():
            if type(item) not in NESTED or is_tag(item):
                found[key,] = item
            elif key != UNSET:
                found |= {(key, *path): each for path, each in content(item).items()}
        return found

    contents = [content(each) for each in (*items, *stored)]
    paths = [set(each) for each in contents if each]
    shared = list(set.intersection(*paths)) if paths else []
    groups: defaultdict[str, tuple[list[int], list[int]]] = defaultdict(lambda: ([], []))
    for index, each in enumerate(contents):
        positions, candidates = groups[repr([each.get(path) for path in shared])]
        if index < len(items):
            positions.append(index)
        else:
            candidates.append(index - len(items))

    found: dict[int, int] = {}
    for positions, candidates in groups.values():
        if len(positions) == len(candidates) and (is_ordered or len(positions) == 1):
            found.update(zip(positions, candidates, strict=True))
    if is_ordered and len(items) == len(stored) and all(a == b for a, b in found.items()):
        return stored  # Nothing has moved, so decoding has merely normalized the other items.
    return [stored[found[index]] if index in found else None for index in range(len(items))]


# Deciding which old record a new one continues.


def _pair_children(old: _Part, new: _Part, origins: dict[_Part, _Part], taken: set[_Part]) -> None:
    """Add the origins of the parts of `new`, which continues `old`.

    Args:
        taken: The old records that are still in the new value as the same objects.
    """
    if new.shape.kind == "list":
        _pair_items(old, new, origins, taken)
        return
    for key, child in new.children.items():
        before = old.children.get(key)
        if before is None or child in origins or before.shape.cls is not child.shape.cls:
            continue
        if before.id is not None and before.id != child.id:
            continue
        # A record that has moved elsewhere usually is replaced by a different one.
        if before not in taken or before.id is not None or [] != before.names == child.names:
            origins[child] = before


def _pair_items(
    before: _Part, after: _Part, origins: dict[_Part, _Part], taken: set[_Part]
) -> None:
    """Add the origins of the items of a list or a set, beginning with the strongest evidence."""
    olds, news = list(before.children.values()), list(after.children.values())
    is_ordered = isinstance(after.value, Sequence)
    paired = taken.intersection(olds)

    def pair(key_of: Callable[[_Part], Hashable], *, is_anchored: bool = False) -> None:
        groups: defaultdict[Hashable, tuple[list[_Part], list[_Part]]]
        groups = defaultdict(lambda: ([], []))
        remaining = {origins[new] for new in news if new in origins}.intersection(olds)
        for side, items in enumerate((olds, news)):
            predecessor = None  # The last of the items that both lists are known to have.
            for item in items:
                if item in paired or item in origins:
                    origin = origins.get(item, item)
                    predecessor = origin if origin in remaining else predecessor
                elif key := key_of(item):
                    anchor = predecessor if is_anchored else None
                    groups[item.shape.cls, key, anchor][side].append(item)

        for candidates, items in groups.values():
            if len({old.text for old in candidates}) != 1:
                continue
            # These old items look alike to this release. They keep their order, but if some are
            # gone, we can't tell which, unless it makes no difference.
            if len(items) < len(candidates) and len({repr(old.stored) for old in candidates}) > 1:
                continue
            if len(items) > len(candidates) and any(
                new.text != candidates[0].text for new in items
            ):
                continue
            for old, new in zip(candidates, items, strict=False):
                origins[new] = old
                paired.add(old)

    pair(lambda item: item.id)
    pair(lambda item: item.text)
    pair(lambda item: item.text, is_anchored=is_ordered)
    # What remains is either an edited copy, such as a cart's line with another quantity, or a new
    # item. A copy has the same names and predecessor, whereas a new one is usually appended.
    pair(lambda item: None if item.id else tuple(_names_in(item)), is_anchored=is_ordered)


def _doubtful_records(origins: dict[_Part, _Part]) -> Iterator[_Part]:
    """Yield the records that may have lost unknown fields, although nobody has removed them."""
    paired = {*origins, *origins.values()}
    yield from (old for old in origins.values() if old.is_untraced)

    def unpaired(parent: _Part) -> list[_Part]:
        children = [each for each in parent.children.values() if each not in paired]
        return [each for child in children for each in child.outer_records() if each not in paired]

    def has_lost_fields(old: _Part) -> bool:
        return any(each.unknown or each.is_untraced for each in old.walk() if each not in paired)

    vanished: set[Hashable] = set()
    appeared: list[_Part] = []
    for new, old in origins.items():
        gone = list(filter(has_lost_fields, unpaired(old)))
        added = unpaired(new)
        # In a list or a set, an item without an ID could be an edited copy of one in its place.
        # A history that is trimmed at one end and extended at the other has no such item.
        if new.shape.kind == "list" and gone:
            places = _places(old, new, origins)
            vacated = {(each.shape.cls, places.get(each)) for each in gone}
            for each in added:
                if each.id is None and (each.shape.cls, places.get(each)) in vacated:
                    yield each
        vanished.update(each.likeness() for each in gone)
        appeared += added
    # Elsewhere, a record has a key or a field of its own, so we only suspect one that looks moved.
    yield from (each for each in appeared if each.likeness() in vanished)


def _places(before: _Part, after: _Part, origins: dict[_Part, _Part]) -> dict[_Part, int]:
    """Return how many of a list's remaining items precede each record, old or new.

    The result is empty if places prove nothing, as in a set or a list that has been reordered.
    """
    olds, news = list(before.children.values()), list(after.children.values())
    remaining = [origins[new] for new in news if new in origins]
    kept = set(remaining)
    if not isinstance(after.value, Sequence) or remaining != [old for old in olds if old in kept]:
        return {}
    # Copies of May's and June's payments that are dated a month later look as if May's had gone
    # and July's had come. The first would get June's fields, so equal content isn't enough here.
    if any(
        new.id is None and new.value is not origins[new].value for new in news if new in origins
    ):
        return {}
    places: dict[_Part, int] = {}
    for items in (olds, news):
        count = 0
        for item in items:
            places |= dict.fromkeys(item.outer_records(), count)
            count += item in kept or item in origins
    return places


def _names_in(part: _Part) -> list[str]:
    """Return the names of a record, or those of all the records in a collection."""
    if part.shape.kind == "record":
        return [part.id] if part.id else part.names
    return [name for child in part.children.values() for name in _names_in(child)]
