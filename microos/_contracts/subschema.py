"""Decides whether a reader of one schema accepts everything that a writer of another one sends.

The rules are those of our codecs, not of JSON Schema: a record sends only the fields that it
declares, and ignores unknown ones unless it forbids them. They never count on a conversion that
only pydantic makes, such as from "1" to 1, because a schema doesn't say which library reads it.

Each of the writer's alternatives must fit one of the reader's, and a record or a list fits if all
of its parts do. These conditions form a graph, which has cycles if a type is recursive:

    all ─┬─ any ─── Order, Order ─── .parts[] ─▶ back to the top
         └─ any ─┬─ integer, integer
                 └─ integer, number

Every condition holds until a mismatch spreads up to it. Each pair of alternatives occurs only once,
so the time is polynomial, and nothing here recurses or runs a contract's regular expressions.
"""

import math
import operator
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from fractions import Fraction
from typing import Any, Literal, NamedTuple

import msgspec

from microos._base.values.schemas import Schema
from microos._contracts.alternatives import (
    ANY,
    CONSTRAINTS,
    STRING,
    TYPED_FORMATS,
    SchemaDefinitions,
    show,
)

MismatchKind = Literal[
    "values",  # The reader rejects some of the writer's values.
    "ambiguous",  # The reader takes a value such as a date for a plain string.
    "missing",  # The reader requires a field that the writer lacks.
    "omitted",  # The reader requires a field that the writer may leave out.
    "forbidden",  # The reader rejects a field of the writer's.
    "ignored",  # The reader drops a field of the writer's.
    "defaulted",  # The reader has an optional field that the writer lacks.
    "default",  # They disagree on what an omitted field means.
    "masked",  # Only the writer treats the value as a secret.
    "encoding",  # In JSON, bytes are base64 to one of them and text to the other.
    "unknown",  # They differ in a way that we can't judge.
]

CONDITIONS_MAX = 100_000
"""The size of the graph at which we give up, after about a second."""

_STEPS_PER_PAIR = 4
_PATH_LENGTH = 500
_ALTERNATIVES_SHOWN = 8
_FITS, _TOLERATED, _UNKNOWN, _FAILS = range(4)
_UNDERSTOOD = frozenset(
    {*CONSTRAINTS, "type", "const", "x-timezone", "items", "prefixItems", "uniqueItems"}
    | {
        "properties",
        "required",
        "additionalProperties",
        "propertyNames",
        "x-keys",
        "contentEncoding",
    }
)


class SchemaMismatch(NamedTuple):
    kind: MismatchKind
    path: str = ""
    """The location within the value, such as `.lines[].price`."""
    sent: str = ""
    """What only the writer has there, in words."""
    accepted: str = ""
    """What only the reader has there, in words."""


@dataclass(eq=False, slots=True)
class _Condition:
    is_choice: bool = False
    """Whether it is enough for one of the parts to hold."""
    mismatches: list[SchemaMismatch] = field(default_factory=list)
    parts: list[tuple[str, _Condition]] = field(default_factory=list)
    parents: list[_Condition] = field(default_factory=list)
    grade: int = _FITS

    def add(self, path: str, part: _Condition) -> None:
        self.parts.append((path, part))
        part.parents.append(self)


class _Nested(NamedTuple):
    """Two schemas that must fit as well."""

    path: str
    sent: Any
    accepted: Any


_Findings = Iterator[SchemaMismatch | _Nested]


class _TooComplexError(Exception):
    pass


class SchemaComparison:
    """Compares the schemas of a writing contract with those of a reading one.

    Args:
        tolerated: The mismatches that do no harm, which matters when choosing a union's member.
        sends_defaults: Whether the writer sends every field that has a default. A Python provider
            does, whereas a caller may be an HTTP client.
    """

    def __init__(
        self,
        writer: SchemaDefinitions,
        reader: SchemaDefinitions,
        tolerated: frozenset[MismatchKind],
        *,
        sends_defaults: bool,
    ) -> None:
        self._writer = writer
        self._reader = reader
        self._budget = writer.budget
        self._tolerated = tolerated
        self._sends_defaults = sends_defaults
        self._pairs: dict[tuple[int, int], _Condition] = {}
        self._pending: list[tuple[_Condition, Schema, Schema]] = []
        self._conditions: list[_Condition] = []

    def mismatches(self, sent: Schema, accepted: Schema) -> list[SchemaMismatch]:
        """Return the mismatches, including tolerated ones, each at the shortest path to it."""
        if self._is_identical(sent, accepted):
            return []
        self._pairs, self._pending, self._conditions = {}, [], []
        try:
            root = self._build(sent, accepted)
        except _TooComplexError:
            return [SchemaMismatch("unknown")]
        self._spread_grades()
        return _collect(root)

    # The graph.

    def _build(self, sent: Schema, accepted: Schema) -> _Condition:
        """Build the graph of conditions and return its root. `_all_fit` adds to `_pending`."""
        root = self._all_fit(sent, accepted)
        while self._pending:
            condition, sent, accepted = self._pending.pop()
            for found in self._compare(sent, accepted):
                self._budget.spend(1)
                if isinstance(found, SchemaMismatch):
                    condition.mismatches.append(found)
                else:
                    condition.add(found.path, self._all_fit(found.sent, found.accepted))
        return root

    def _new_condition(self, *, is_choice: bool = False) -> _Condition:
        if len(self._conditions) >= CONDITIONS_MAX:
            raise _TooComplexError
        self._conditions.append(_Condition(is_choice))
        return self._conditions[-1]

    def _all_fit(self, sent: Schema, accepted: Schema) -> _Condition:
        """Return the condition that each of the writer's alternatives fits one of the reader's."""
        condition = self._new_condition()
        written = self._writer.alternatives(sent)
        readable = self._reader.alternatives(accepted)
        constants = {repr(each["const"]) for each in readable if "const" in each}
        types = [(each, self._reader.tags(each)) for each in readable if "const" not in each]
        has_integers = any(each["type"] == "integer" for each in readable)

        # A constant that the reader lists fits at once. Anything else gets a choice among the
        # reader's types that may fit it. If there are none, the reader rejects it.
        is_rejected = False
        for alternative in written:
            if "const" in alternative and repr(alternative["const"]) in constants:
                continue
            tags = self._writer.tags(alternative)
            self._budget.spend(len(types))
            choice = self._new_condition(is_choice=True)
            for candidate, its_tags in types:
                if has_integers and (alternative["type"], candidate["type"]) == (
                    "integer",
                    "number",
                ):
                    continue  # msgspec only tries the member for integers.
                has_other_tag = any(its_tags.get(name, tag) != tag for name, tag in tags.items())
                if has_other_tag:
                    continue
                self._budget.spend(_STEPS_PER_PAIR + len(alternative) + len(candidate))
                if _may_fit(alternative, candidate):
                    choice.add("", self._pair(alternative, candidate))
            if choice.parts:
                condition.add("", choice)
            else:
                is_rejected = True
        if is_rejected:
            condition.mismatches.append(self._difference("values", written, readable))
        elif _gains_ambiguity(written, readable):
            condition.mismatches.append(self._difference("ambiguous", written, readable))
        return condition

    def _pair(self, sent: Schema, accepted: Schema) -> _Condition:
        key = id(sent), id(accepted)
        if key not in self._pairs:
            self._pairs[key] = self._new_condition()
            self._pending.append((self._pairs[key], sent, accepted))
        return self._pairs[key]

    def _spread_grades(self) -> None:
        """Grade each condition by its worst mismatch or part, but a choice by its best part.

        A higher grade is worse, from `_FITS` to `_FAILS`.
        """
        worsened = [
            (condition, self._grade(mismatch.kind))
            for condition in self._conditions
            for mismatch in condition.mismatches
        ]
        while worsened:
            condition, grade = worsened.pop()
            if condition.is_choice:
                grade = min(part.grade for _, part in condition.parts)
            if grade > condition.grade:
                condition.grade = grade
                worsened += [(parent, grade) for parent in condition.parents]

    def _grade(self, kind: MismatchKind) -> int:
        if kind in self._tolerated:
            return _TOLERATED
        return _UNKNOWN if kind == "unknown" else _FAILS

    def _difference(
        self, kind: MismatchKind, written: list[Schema], readable: list[Schema]
    ) -> SchemaMismatch:
        sent = set(map(self._writer.in_words, written))
        accepted = set(map(self._reader.in_words, readable))
        return SchemaMismatch(kind, "", _either(sent - accepted), _either(accepted - sent))

    # The rules for two alternatives that `_may_fit`.

    def _compare(self, sent: Schema, accepted: Schema) -> _Findings:
        if accepted == {"type": "any"}:
            return
        if "constrained" in (sent["type"], accepted["type"]):
            yield from self._compare_constrained(sent, accepted)
            return

        yield from self._compare_unknown(sent, accepted, {*sent, *accepted} - _UNDERSTOOD)
        if sent.get("format") == "password" and accepted.get("format") != "password":
            yield SchemaMismatch("masked")
        encodings = [str(each.get("contentEncoding", "text")) for each in (sent, accepted)]
        if encodings[0] != encodings[1]:
            # A string with an encoding is decoded by a validator, so all callers would notice.
            kind: MismatchKind = "encoding" if sent["type"] == "binary" else "values"
            yield SchemaMismatch(kind, "", *encodings)
        if any(sent.get(each) != accepted[each] for each in _textual_constraints(accepted)):
            yield self._difference("unknown", [sent], [accepted])

        if accepted["type"] == "any":  # It has constraints, but doesn't say for which type.
            yield from self._compare_unknown(sent, accepted, {*sent, *accepted} & _UNDERSTOOD)
        elif accepted["type"] == "array":
            yield from self._compare_items(sent, accepted)
        elif accepted["type"] == "object":
            yield from self._compare_fields(sent, accepted)
            yield from _compare_other_entries(sent, accepted)

    def _compare_constrained(self, sent: Schema, accepted: Schema) -> _Findings:
        ours = sent.get("constraints", {})
        theirs = accepted.get("constraints", {})
        yield from self._compare_unknown(ours, theirs, {*ours, *theirs})
        if sent["type"] == accepted["type"]:
            yield _Nested("", sent["inner"], accepted["inner"])

    def _compare_unknown(self, sent: Schema, accepted: Schema, keywords: set[str]) -> _Findings:
        for keyword in sorted(keywords):
            if not self._is_identical(sent.get(keyword), accepted.get(keyword)):
                yield SchemaMismatch(
                    "unknown", "", _quote(sent, keyword), _quote(accepted, keyword)
                )

    def _compare_items(self, sent: Schema, accepted: Schema) -> _Findings:
        """Compare two arrays by position. `_item` is False where an array has no item."""
        positions = max(len(sent.get("prefixItems", ())), len(accepted.get("prefixItems", ())))
        # The last index stands for all of the remaining items.
        for index in range(positions + 1):
            path = f"[{index}]" if index < positions else "[]"
            written, readable = _item(sent, index), _item(accepted, index)
            if written is not False and readable is not False:
                yield _Nested(path, written, readable)
                # The defaults only matter if the writer may leave this item out.
                if index >= sent.get("minItems", 0) and not self._sends_defaults:
                    yield from self.compare_defaults(path, written, readable)
            elif written is not False:
                yield SchemaMismatch("forbidden" if "items" in accepted else "ignored", path)
            elif readable is not False and index < positions:
                yield SchemaMismatch("defaulted", path)

    def _compare_fields(self, sent: Schema, accepted: Schema) -> _Findings:
        """Compare two objects by field. A schema of False means that a side has no such field."""
        sent_fields = sent.get("properties", {})
        accepted_fields = accepted.get("properties", {})
        required = set(accepted.get("required", ()))
        always_sent = set(sent.get("required", ()))
        if self._sends_defaults:
            always_sent.update(
                name for name in sent_fields if self._has_valid_default(sent_fields[name])
            )

        for name in sorted({*sent_fields, *accepted_fields, *required}):
            path = f".{name}"
            written = sent_fields.get(name, _other_entries(sent))
            readable = accepted_fields.get(name, _other_entries(accepted))
            # First report a field that one side may lack. If both can have it, compare its types.
            if name in required and name not in always_sent:
                yield SchemaMismatch("omitted" if name in sent_fields else "missing", path)
            elif name not in sent_fields:
                yield SchemaMismatch("defaulted", path)
            elif name not in accepted_fields and ("properties" in accepted or readable is False):
                yield SchemaMismatch(_fate_of_unknown_field(accepted), path)
            elif name not in always_sent:
                yield from self.compare_defaults(path, written, readable)
            if written is not False and readable is not False:
                yield _Nested(path, written, readable)

    def _has_valid_default(self, schema: Any) -> bool:
        """Return whether a field has a default. None only counts if the field's type allows it."""
        if _default(schema) is not None:
            return _default(schema) is not msgspec.NODEFAULT
        return any(
            each["type"] == "any" or each.get("const", ...) is None
            for each in self._writer.alternatives(schema)
        )

    def compare_defaults(self, path: str, sent: Any, accepted: Any) -> Iterator[SchemaMismatch]:
        """Compare what two optional fields or parameters mean if they are omitted."""
        defaults = [_default(sent), _default(accepted)]
        words = [
            "no fixed default" if each is msgspec.NODEFAULT else f"the default {show(each)}"
            for each in defaults
        ]
        if msgspec.NODEFAULT not in defaults:
            if not self._is_same_value(defaults[0], defaults[1], sent):
                yield SchemaMismatch("default", path, *words)
        elif defaults[0] is not defaults[1]:  # Only one of them has a fixed default.
            yield SchemaMismatch("unknown", path, *words)

    def _is_same_value(self, ours: Any, theirs: Any, schema: Any) -> bool:
        """Return whether two defaults mean the same, even if their JSON differs."""
        pending = [(ours, theirs, schema)]
        while pending:
            ours, theirs, schema = pending.pop()
            if ours == theirs:
                continue
            types = [each for each in self._writer.alternatives(schema) if "const" not in each]
            match types, ours, theirs:  # Only look closer if the schema leaves a single type.
                case [{"properties": fields}], dict(), dict():
                    # A field that only one of the records has is reported by itself.
                    shared = ours.keys() & theirs.keys()
                    pending += [(ours[key], theirs[key], fields.get(key, ANY)) for key in shared]
                case [{"type": "duration"}], str(), str() if _duration(ours) == _duration(theirs):
                    pass  # An hour is PT1H to pydantic, and PT3600S to msgspec.
                case _:
                    return False
        return True

    def _is_identical(self, sent: Any, accepted: Any) -> bool:
        """Return whether two pieces of JSON are equal, and so are the definitions they refer to."""
        seen = set()
        pending = [(sent, accepted)]
        while pending:
            self._budget.spend(1)
            ours, theirs = pending.pop()
            if type(ours) is not type(theirs) or ours != theirs:
                return False
            # Descend even though they are equal, to find references and to tell 1 from True.
            if isinstance(ours, list):
                pending += zip(ours, theirs, strict=True)
            elif isinstance(ours, dict):
                pending += [(ours[key], theirs[key]) for key in ours]
                target = ours.get("$ref")
                if isinstance(target, str) and target not in seen:
                    seen.add(target)
                    pending.append((self._writer.resolve(target), self._reader.resolve(target)))
        return True


def _collect(root: _Condition) -> list[SchemaMismatch]:
    """Return the mismatches below a graded condition, taking the closest member of each union."""
    found = []
    seen = {root}
    pending = deque([("", root)])
    while pending:
        path, condition = pending.popleft()
        found += [each._replace(path=path + each.path) for each in condition.mismatches]
        parts = condition.parts
        if condition.is_choice:
            parts = [min(parts, key=lambda part: (part[1].grade, len(part[1].mismatches)))]
        for step, part in parts:
            if part.grade != _FITS and part not in seen:
                seen.add(part)
                pending.append(((path + step)[:_PATH_LENGTH], part))
    return found


def _gains_ambiguity(written: list[Schema], readable: list[Schema]) -> bool:
    """Return whether a change is like that from `date`, which is sent as text, to `date | str`."""
    sent = {each["type"] for each in written if "const" not in each}
    accepted = {each["type"] for each in readable if "const" not in each}
    return "string" in accepted - sent and not sent.isdisjoint(TYPED_FORMATS)


def _may_fit(sent: Schema, accepted: Schema) -> bool:
    """Return whether the types and the constraints fit, without looking at nested schemas."""
    types = sent["type"], accepted["type"]
    if accepted["type"] == "any" or "constrained" in types:
        return True  # `_compare_constrained` judges the latter.
    if sent["type"] != accepted["type"] and types != ("integer", "number"):
        return False
    # If the reader has a pattern or a format, the writer needs one too. `_compare` compares them.
    if "const" not in sent and not _textual_constraints(accepted) <= _textual_constraints(sent):
        return False
    if accepted.get("uniqueItems") and not sent.get("uniqueItems"):
        return False  # A set would silently drop duplicates.
    if "x-timezone" in accepted and accepted["x-timezone"] != sent.get("x-timezone"):
        return False
    return all(fits(sent, accepted) for fits in (_fits_length, _fits_digits, _fits_range))


def _textual_constraints(schema: Schema) -> set[str]:
    """Return the keywords of those constraints that can only be compared for equality."""
    keywords = schema.keys() & {"pattern", "format"}
    return keywords - {"format"} if schema.get("format") == "password" else keywords


def _fits_length(sent: Schema, accepted: Schema) -> bool:
    """Return whether every string, array or object that may be sent has an acceptable size."""
    if isinstance(sent.get("const"), str):
        sent = dict.fromkeys(("minLength", "maxLength"), len(sent["const"]))
    return all(
        sent.get(f"min{unit}", 0) >= accepted.get(f"min{unit}", 0)
        and sent.get(f"max{unit}", math.inf) <= accepted.get(f"max{unit}", math.inf)
        for unit in ("Length", "Items", "Properties")
    )


def _fits_digits(sent: Schema, accepted: Schema) -> bool:
    return all(map(operator.le, _digits(sent), _digits(accepted)))


def _digits(decimal: Schema) -> tuple[float, float, float]:
    """Return the most digits in all, before the point and after it."""
    total = decimal.get("x-max-digits", math.inf)
    places = decimal.get("x-decimal-places")
    return (total, total, total) if places is None else (total, total - places, places)


def _fits_range(sent: Schema, accepted: Schema) -> bool:
    """Return whether every number that may be sent meets the reader's bounds and `multipleOf`."""
    if "const" in sent and sent["type"] in ("integer", "number"):
        sent = sent | dict.fromkeys(("minimum", "maximum", "multipleOf"), sent["const"])
    if accepted.get("multipleOf"):
        # The writer's step must be a multiple of the reader's. Via `str`, 0.1 is exactly 1/10.
        step = sent.get("multipleOf", 1 if sent["type"] == "integer" else None)
        if step is None or Fraction(str(step)) % Fraction(str(accepted["multipleOf"])):
            return False
    sides = ("minimum", "exclusiveMinimum", 1), ("maximum", "exclusiveMaximum", -1)
    return all(_tightness(sent, *side) >= _tightness(accepted, *side) for side in sides)


def _tightness(schema: Schema, inclusive: str, exclusive: str, sign: int) -> tuple[float, bool]:
    """Return one end of a range and whether it is excluded, such that tighter ends are greater."""
    # `inclusive` and `exclusive` are the end's keywords. `sign` is -1 for the upper end, else 1.
    ends = [
        (sign * schema[key], key == exclusive) for key in (inclusive, exclusive) if key in schema
    ]
    if not ends:
        return -math.inf, False
    end, is_excluded = max(ends)
    if schema["type"] == "integer":  # `gt=0` is the same as `ge=1`.
        return (math.floor(end) + 1 if is_excluded else math.ceil(end)), False
    return end, is_excluded


def _item(array: Schema, index: int) -> Any:
    """Return the schema of the item at an index, or False if there is none."""
    prefix = array.get("prefixItems", ())
    if index >= array.get("maxItems", math.inf):
        return False
    if index < len(prefix):
        return prefix[index]
    return array.get("items", not prefix)


def _other_entries(schema: Schema) -> Any:
    """Return the schema of a dict's values or a record's extra fields, or False if it has none."""
    return schema.get("additionalProperties", "properties" not in schema)


def _compare_other_entries(sent: Schema, accepted: Schema) -> _Findings:
    """Compare the keys and values of entries that aren't declared fields. False means none."""
    if _other_entries(accepted) is not False:
        yield _Nested("{key}", _keys(sent), _keys(accepted))
    if _other_entries(sent) is False:
        return
    if _other_entries(accepted) is False:
        yield SchemaMismatch(_fate_of_unknown_field(accepted), ".*")
        yield _Nested("{key}", _keys(sent), STRING)  # A record only takes strings as keys.
    else:
        yield _Nested(".*", _other_entries(sent), _other_entries(accepted))


def _keys(schema: Schema) -> Any:
    keys: Any = schema.get("x-keys", schema.get("propertyNames", STRING))
    is_bare_constraint = isinstance(keys, dict) and keys and keys.keys() <= CONSTRAINTS.keys()
    return STRING | keys if is_bare_constraint else keys


def _fate_of_unknown_field(accepted: Schema) -> MismatchKind:
    return "forbidden" if accepted.get("additionalProperties") is False else "ignored"


def _default(schema: Schema | bool) -> Any:
    return (ANY if isinstance(schema, bool) else schema).get("default", msgspec.NODEFAULT)


def _duration(text: str) -> timedelta | str:
    with suppress(msgspec.ValidationError):
        return msgspec.convert(text, timedelta)
    return text


def _quote(schema: Schema, keyword: str) -> str:
    return f"{keyword}={show(schema[keyword])}" if keyword in schema else f"no {keyword}"


def _either(phrases: set[str]) -> str:
    shown = sorted(phrases)[:_ALTERNATIVES_SHOWN]
    if len(phrases) > len(shown):
        shown.append(f"{len(phrases) - len(shown)} more")
    return " or ".join(shown)
