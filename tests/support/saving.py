"""The ordinary ways in which people save a text file."""

from collections.abc import Callable

WAYS: dict[str, Callable[[str], bytes]] = {
    "clean": str.encode,
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "Windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "mixed line endings": lambda text: text.replace("\n", "\r\n", 1).encode(),
    "no final newline": lambda text: text.removesuffix("\n").encode(),
}
"""Each takes a text that ends with a newline, and must make no difference."""

PADDED_WAYS = WAYS | {
    "blank lines": lambda text: f"\n{text}\n  \n".encode(),
    "trailing spaces": lambda text: text.replace("\n", " \n").encode(),
}
"""The same for a format in which blanks mean nothing."""
