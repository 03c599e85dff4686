"""Reads the text that users give us, in files, pipes and settings.

All of it is UTF-8, with or without the byte order mark that some editors on Windows add. We never
guess another encoding, because a wrong guess would silently change a value.

Each function raises a `ValueError` that starts with `name`, such as a path or "standard input". It
never quotes the input, which may be a secret.

Threads: any.
"""

import io
import os
import re
from typing import BinaryIO

from microos._base import limits

Readable = str | os.PathLike[str] | BinaryIO
"""A path, or a stream that is already open."""

_QUOTES = "'\"`\N{LEFT SINGLE QUOTATION MARK}\N{RIGHT SINGLE QUOTATION MARK}“”„«»"

# Besides the control characters, these are the invisible ones that come along when text is copied.
_INVISIBLE = r"[\x00-\x1f\x7f-\x9f\u200b\u200e\u200f\u2028-\u202e\ufeff]"


def decode_text(data: bytes, name: str, *, allows_nul: bool = False) -> str:
    """Return UTF-8 as text without a byte order mark. Line endings stay as they are.

    A NUL is refused, because UTF-16 without a byte order mark is often valid UTF-8 too, with a NUL
    beside each letter.
    """
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        problem, before = "is not valid UTF-8", error.object[: error.start]
    else:
        if allows_nul or "\0" not in text:
            return text
        problem, before = "contains a NUL character", data.partition(b"\0")[0]
    # Outside the handler, this has no reference to the decoder's error, which holds the input.
    line = before.count(b"\n") + 1
    raise ValueError(
        f"{name} {problem} at line {line}; save it as UTF-8, rather than in an encoding such as "
        "UTF-16 or Windows-1252"
    )


def read_bytes(source: Readable, size_max: int, name: str) -> bytes:
    """Return all of a file or stream, which may be endless, unless it exceeds `size_max` bytes.

    Raises:
        OSError: If it can't be read.
    """
    if isinstance(source, str | os.PathLike):
        check_location(os.fspath(source), f"the path of {name}")
        with open(source, "rb") as file:
            # This is only an optimization, since a pipe or a device claims to be empty.
            if os.fstat(file.fileno()).st_size <= size_max:
                return read_bytes(file, size_max, name)
    else:
        # `read` allocates all that it is asked for, and returns less only at the end.
        data = io.BytesIO()
        while (wanted := min(limits.MIB, size_max + 1 - data.tell())) > 0:
            if data.write(source.read(wanted)) < wanted:
                return data.getvalue()
    raise ValueError(f"{name} is larger than {size_max} bytes, which is the limit")


def read_text(source: Readable, size_max: int, name: str) -> str:
    """Return the result of `read_bytes` as text."""
    return decode_text(read_bytes(source, size_max, name), name)


def without_line_ending(text: str) -> str:
    """Remove one final line ending. That may be a lone CR, which `$(cat FILE)` leaves of CRLF."""
    return text.removesuffix("\n").removesuffix("\r")


def bare_secret(saved: str | bytes, name: str) -> str:
    """Return a secret without a byte order mark and a final line ending, unless it is empty."""
    text = decode_text(saved, name) if isinstance(saved, bytes) else saved.removeprefix("\ufeff")
    if secret := without_line_ending(text):
        return secret
    raise ValueError(f"{name} is empty; check the variable, file or command that provides it")


def check_location(text: str, name: str) -> None:
    """Refuse a path or an address with stray quotes, spaces or control characters.

    `docker run --env-file` keeps a value's quotes, and a shell keeps the CR of a file from Windows.
    The result is a valid path, but not that of the user's volume. Cleaning it would be a guess too,
    because data may have been stored under either name.
    """
    if invisible := re.search(_INVISIBLE, text):
        hint = ", which the line endings of Windows leave behind" if invisible[0] == "\r" else ""
        raise ValueError(f"{name} contains the control character {invisible[0]!r}{hint}; remove it")
    for where, character in (("starts", text[:1]), ("ends", text[-1:])):
        if character.isspace():
            raise ValueError(f"{name} {where} with a space; remove it")
        if character and character in _QUOTES:
            raise ValueError(f"{name} {where} with a quote ({character}); remove the quotes")
