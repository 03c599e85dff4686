"""The web console: a page, and the files in `console/` that it loads.

    /                        the page; browsers ask for it each time
    /console/DIGEST/FILE     its modules and styles; browsers keep them forever

The digest names the content of all files. So after an update, a browser never mixes old and new
ones. All addresses are relative, because programs can mount the application under any path.

These files need no token, because they contain no data. The page asks for a token, and sends it
with each request to the API.
"""

from __future__ import annotations

from functools import cached_property
from pathlib import Path

from microos._admin.http_answers import Answer
from microos._base.hashing import xxh3

FOLDER = Path(__file__).with_name("console")

TYPES = {".css": "text/css", ".html": "text/html", ".js": "text/javascript"}

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""Browsers run no other scripts, so a stored value cannot become one. No website can show the
console in a frame and let a user click there."""

HEADERS = {
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class Console:
    """Serves the page and its files."""

    @cached_property
    def _files(self) -> dict[str, bytes]:
        """The content by name. The first request reads it."""
        return {path.name: path.read_bytes() for path in sorted(FOLDER.iterdir())}

    @cached_property
    def _digest(self) -> str:
        return f"{xxh3(b''.join(self._files.values())):016x}"

    def page(self) -> Answer:
        """Return the page."""
        content = self._files["index.html"].replace(b"FILES", f"console/{self._digest}".encode())
        return _answer("index.html", content, "no-cache")

    def file(self, digest: str, name: str) -> Answer:
        """Return a file that the page has named."""
        if digest != self._digest or name not in self._files:
            text = b"This file belongs to another version of microos. Load the page again.\n"
            return Answer(404, HEADERS | {"Content-Type": "text/plain"}, text)
        return _answer(name, self._files[name], "public, max-age=31536000, immutable")


def _answer(name: str, content: bytes, caching: str) -> Answer:
    kind = f"{TYPES[Path(name).suffix]}; charset=utf-8"
    return Answer(200, HEADERS | {"Content-Type": kind, "Cache-Control": caching}, content)
