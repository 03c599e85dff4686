"""Builds plain data from the events of PyYAML's parser.

`yaml.safe_load` lets a repeated key replace the first, reads `no` as false, and returns a billion
values for a few hundred bytes of aliases. Here, a repeated key is an error, a value on which YAML
1.1 and 1.2 disagree stays unsettled (`_unsettled.py`), and we stop at the first value past a limit.
A key is always the text that was written.
"""

import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any, NamedTuple

import msgspec
import yaml

from microos._base import limits
from microos._base.encoding.json_text import describe_repeated_key
from microos.config._lookup import is_map
from microos.config._unsettled import BLANK, BOOLEAN_WORDS, FIELD, Unsettled, is_unsettled

_TAG = "tag:yaml.org,2002:"
_RESOLVER = yaml.resolver.Resolver()
_CONSTRUCTOR = yaml.constructor.SafeConstructor()
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # It is ten times as fast, if installed.

_NUMBER_LENGTH_MAX = 1000
"""A longer value is text, because converting digits takes quadratic time."""

_CONSTANTS = {
    **dict.fromkeys(("null", "Null", "NULL", "~")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}


def parse_yaml(name: str, text: str) -> Any:
    """Return the data in a source, or raise a `ValueError` with the line and without a value."""
    try:
        return _Builder(PurePath(name).name, text).build()
    except yaml.MarkedYAMLError as error:
        # The error's own text quotes the line, and its problem may quote a part of it.
        problem = re.sub(r"""(character|found|handle) (['"]).*\2""", r"\1", error.problem or "")
        message = f"line {error.problem_mark.line + 1 if error.problem_mark else 1}: {problem}"
        if error.context and error.context_mark:
            message += f" ({error.context} from line {error.context_mark.line + 1})"
    except yaml.reader.ReaderError:
        found = yaml.reader.Reader.NON_PRINTABLE.search(text)
        line = text.count("\n", 0, found.start() if found else 0) + 1
        message = f"line {line}: control characters are not allowed"
    raise ValueError(message)


class _Anchored(NamedTuple):
    value: Any
    values: int
    size: int
    key: str | None
    """What it means as a key, or None if it is a collection."""


class _Builder:
    """Consumes the events of one source.

    An alias shares its anchor's object, which is only copied when the documents are encoded. We
    therefore count what each alias stands for, and refuse the source before that happens.
    """

    def __init__(self, name: str, text: str) -> None:
        self._name = name
        self._events: Iterator[Any] = yaml.parse(text, _LOADER)
        self._anchors: dict[str, _Anchored] = {}
        self._values = 0
        """The number of values so far in the current config document."""
        self._size = 0
        """Roughly how many characters it takes to write out all that has been read so far."""
        self._room_for_aliases = limits.CONFIG_SOURCE_MAX - len(text)

    def build(self) -> Any:
        starts = (event for event in self._events if isinstance(event, yaml.DocumentStartEvent))
        if next(starts, None) is None:
            return {}  # There are only comments.
        root = self._node(next(self._events), depth=0)
        if second := next(starts, None):
            raise _error(second, "`---` starts a second YAML document; give each its own file")
        return {} if root == BLANK else root

    def _node(self, event: Any, depth: int, *, is_key: bool = False) -> Any:
        """Return the value that starts with `event`."""
        if isinstance(event, yaml.AliasEvent):
            anchored = self._alias(event)
            return anchored.key if is_key else anchored.value
        values_before, size_before = self._values, self._size
        self._count(event, values=0 if is_key else 1, size=2)
        value: Any
        if isinstance(event, yaml.ScalarEvent):
            value = event.value if is_key else self._scalar(event)
            self._size += len(value[FIELD] if is_unsettled(value) else event.value)
        elif depth > limits.DOCUMENT_DEPTH_MAX:
            raise _error(event, "the data is nested too deeply")
        else:
            value = self._collection(event, depth)
        # An anchor counts only from the end of its value, which therefore can't contain itself.
        if event.anchor:
            key = event.value if isinstance(event, yaml.ScalarEvent) else None
            meaning = self._scalar(event) if is_key and key is not None else value
            values, size = self._values - values_before, self._size - size_before
            self._anchors[event.anchor] = _Anchored(meaning, values, size, key)
        return value

    def _alias(self, event: Any) -> _Anchored:
        anchored = self._anchors.get(event.anchor)
        if anchored is None:
            raise _error(
                event, "the alias has no complete anchor before it; quote it if it is text"
            )
        self._count(event, anchored.values, anchored.size)
        self._room_for_aliases -= anchored.size
        if self._room_for_aliases < 0:
            limit = limits.CONFIG_SOURCE_MAX
            raise _error(event, f"with its aliases, the source exceeds the limit of {limit} bytes")
        return anchored

    def _count(self, event: Any, values: int, size: int) -> None:
        self._values += values
        self._size += size
        if self._values > limits.DOCUMENT_VALUES_MAX:
            raise _error(
                event,
                f"the document exceeds the limit of {limits.DOCUMENT_VALUES_MAX} values, counting "
                "those that aliases stand for; split it into smaller documents",
            )

    def _children(self) -> Iterator[Any]:
        """Yield the first event of each item or key, up to the end of the collection."""
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _collection(self, event: Any, depth: int) -> Any:
        kind = (event.tag or "!").removeprefix(_TAG)
        if isinstance(event, yaml.MappingStartEvent):
            if kind in ("!", "map", "set"):
                fields = self._map(depth)
                return list(fields) if kind == "set" else fields
        elif kind in ("!", "seq"):
            return [self._node(child, depth + 1) for child in self._children()]
        raise _unsupported_tag(event)

    def _map(self, depth: int) -> dict[str, Any]:
        fields: dict[str, Any] = {}
        merged: dict[str, Any] = {}
        seen: set[str] = set()
        for event in self._children():
            key = self._node(event, depth + 1, is_key=True)
            if not isinstance(key, str):
                raise _error(event, "a key must be text; quote a value that starts with a brace")
            if key in seen:
                raise _error(event, describe_repeated_key(key))
            seen.add(key)
            if depth == 0:
                self._values = 0  # Each key at the top starts a config document.
            value = self._node(next(self._events), depth + 1)
            if key != "<<" or not _is_plain(event):
                fields[key] = value
                continue
            # The map's own keys win over merged ones, and earlier maps over later ones.
            for base in reversed(value if isinstance(value, list) else [value]):
                if not is_map(base):
                    raise _error(event, "`<<` takes a map, or a list of maps")
                merged |= base
        return merged | fields

    def _scalar(self, event: Any) -> Any:
        text = event.value
        if not _is_plain(event):
            return text if event.tag in (None, "!", _TAG + "str") else _tagged(event)
        if not text:
            return BLANK
        if len(text) > _NUMBER_LENGTH_MAX:
            return text

        old, new = _read_as_1_1(text), _read_as_1_2(text)
        if any(isinstance(each, int) and not -(1 << 63) <= each < 1 << 64 for each in (old, new)):
            raise _error(event, "the number is out of the 64-bit range; put it in double quotes")
        if repr(old) == repr(new):  # Unlike `==`, this tells 1 from 1.0, and NaN equals itself.
            return new
        readings = tuple(each for each in (old, new) if each != text)
        where = f"{self._name}, line {event.start_mark.line + 1}"
        return Unsettled(where, text, readings).to_plain()


def _is_plain(event: Any) -> bool:
    """Return whether an event is a scalar with neither quotes nor a tag."""
    return isinstance(event, yaml.ScalarEvent) and event.tag is None and not event.style


def _read_as_1_1(text: str) -> Any:
    if text in ("y", "Y", "n", "N"):  # PyYAML deviates from the specification here.
        return BOOLEAN_WORDS[text.lower()]
    tag = _RESOLVER.resolve(yaml.ScalarNode, text, (True, False))
    try:
        return _construct(tag, text)
    except ValueError:  # It only looks like a value of that kind, as 2024-13-45 does.
        return text


def _read_as_1_2(text: str) -> Any:
    """Apply the core schema, from section 10.3.2 of YAML 1.2.2."""
    if re.fullmatch(r"[-+]?[0-9]+", text):
        return int(text)
    if re.fullmatch(r"0o[0-7]+|0x[0-9a-fA-F]+", text):
        return int(text, 0)
    if re.fullmatch(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?", text):
        return float(text)
    if re.fullmatch(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)", text):
        return float(text.replace(".", ""))
    return _CONSTANTS.get(text, text)


def _tagged(event: Any) -> Any:
    kind = event.tag.removeprefix(_TAG)
    if kind == "binary" or len(event.value) <= _NUMBER_LENGTH_MAX:
        try:
            return _construct(event.tag, event.value)
        except ValueError:
            pass
    raise _unsupported_tag(event)


def _construct(tag: str, text: str) -> Any:
    """Convert a scalar as PyYAML does. Documents hold dates and times as ISO 8601 strings."""
    try:
        value = _CONSTRUCTOR.yaml_constructors[tag](_CONSTRUCTOR, yaml.ScalarNode(tag, text))
        return msgspec.to_builtins(value, builtin_types=(bytes,))
    except Exception:  # The constructors raise all sorts of errors, which quote the text.
        raise ValueError(tag) from None


def _unsupported_tag(event: Any) -> ValueError:
    return _error(event, "the tag is unsupported or doesn't fit; quote text that starts with `!`")


def _error(event: Any, problem: str) -> ValueError:
    return ValueError(f"line {event.start_mark.line + 1}: {problem}")
