"""Values in a local source whose meaning only the reader can decide.

In YAML 1.1, `no` is false and `01234` is 668. In YAML 1.2, they are a string and 1234. Either
choice would silently misread somebody's file, so the document keeps the spelling:

    {"country": {"$microos.unsettled": an encoded `Unsettled`}}

A declared type settles such a value (`_typed.py`), and a read without one raises. Because the value
is part of its document, it affects only the reads that reach it, and a higher layer can replace it.
The cluster's documents never have any.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from microos._base.encoding.codec import encode
from microos._base.values.tags import PREFIX

FIELD = PREFIX + "unsettled"
_MARK = FIELD.encode()

BLANK = {FIELD: b""}
"""A YAML key with nothing after it, which is null, or a section whose lines are commented out.

Unlike a null that is written out, it leaves the map of a lower layer alone.
"""

BOOLEAN_WORDS = {
    **dict.fromkeys(("y", "yes", "on"), True),
    **dict.fromkeys(("n", "no", "off"), False),
}
"""The words that are booleans to some programs, and text to others."""

_SECRET_NAME = re.compile(r"passw|secret|token|credential|(?<![a-z])(key|pin|pwd)\b", re.IGNORECASE)

Reading = bool | int | float | str


class Unsettled(msgspec.Struct, frozen=True, array_like=True):
    """A value with several possible meanings, or with none."""

    where: str
    """The file and the line, or the variable."""
    text: str = ""
    """The value as it was written."""
    readings: tuple[Reading, ...] = ()
    """What it may mean, other than that text."""
    problem: str = ""
    """Why no type can settle it, if that is so."""

    def to_plain(self) -> dict[str, bytes]:
        return {FIELD: encode(self)}

    def explain(self, path: str) -> str:
        """Say what is wrong with the value at `path`, and how to put it right."""
        if self.problem:
            return f"{self.where} {self.problem}"
        if _SECRET_NAME.search(path):  # Errors end up in logs.
            choice = "put it in double quotes if it is text"
        else:
            others = " or ".join(map(_spell, self.readings))
            choice = f"write {json.dumps(self.text)} if it is text, or else {others}"
        return f"{path} is ambiguous ({self.where}): {choice}"


def _spell(reading: Reading) -> str:
    """Write a value so that every version of YAML reads it alike."""
    if isinstance(reading, float):
        return re.sub(r"^(-?\d)e", r"\1.0e", repr(reading)).replace("inf", ".inf")
    return json.dumps(reading)


def is_unsettled(plain: Any) -> bool:
    """Return whether plain data is an `Unsettled` or `BLANK`."""
    return isinstance(plain, dict) and isinstance(plain.get(FIELD), bytes)


def may_contain_unsettled(document: bytes) -> bool:
    """Check an encoded document by substring search. May return false positives."""
    return _MARK in document


def unsettled_of(plain: Any) -> Unsettled | None:
    """Return the `Unsettled` that plain data stands for, if any."""
    if not is_unsettled(plain) or plain == BLANK:
        return None
    return msgspec.msgpack.decode(plain[FIELD], type=Unsettled)


def find_unsettled(plain: Any, path: str) -> Iterator[tuple[str, Unsettled]]:
    """Yield each `Unsettled` within the value at `path`, with its own path."""
    if unsettled := unsettled_of(plain):
        yield path, unsettled
    elif isinstance(plain, dict):
        for key, item in plain.items():
            yield from find_unsettled(item, f"{path}.{key}")
    elif isinstance(plain, list):
        for index, item in enumerate(plain):
            yield from find_unsettled(item, f"{path}[{index}]")


def describe_unsettled(documents: Mapping[str, bytes]) -> list[str]:
    """Explain each value of a source that a read without a type would raise for."""
    return [
        unsettled.explain(path)
        for name, data in documents.items()
        if may_contain_unsettled(data)
        for path, unsettled in find_unsettled(msgspec.msgpack.decode(data), name)
    ]


def as_written(plain: Any) -> Any:
    """Return a copy in which each unsettled value is its text, for people to look at."""
    if unsettled := unsettled_of(plain):
        return unsettled.explain("") if unsettled.problem else unsettled.text
    if isinstance(plain, dict):
        return None if plain == BLANK else {key: as_written(item) for key, item in plain.items()}
    if isinstance(plain, list):
        return [as_written(item) for item in plain]
    return plain
