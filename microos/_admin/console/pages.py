"""Serves the web console: one page, and the static files in `static/` that it loads.

    /                        the page, which browsers revalidate on every visit
    /console/DIGEST/FILE     its modules and styles, which browsers cache forever

The digest covers all files, so a browser never mixes old and new files after an upgrade. All URLs
are relative, because an application can mount the console under any path.

The static files contain no cluster data, so they are served without authentication. The page
prompts the user for a token, which it includes in each API request.
"""

import re
from base64 import b64encode
from collections.abc import Iterator
from functools import cached_property
from hashlib import sha256
from html import escape
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import PurePath
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import msgspec

from microos._admin.web.responses import RawResponse
from microos._base.encoding.hashing import xxh3

if TYPE_CHECKING:
    from microos.auth._oidc import ExternalProvider

TYPES = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".mjs": "text/javascript",
}

POLICY = (
    "default-src 'none'; script-src 'self' 'sha256-{import_map}'; style-src 'self'; "
    "img-src 'self' data:; connect-src 'self'{provider}; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'"
)
"""The console's Content-Security-Policy header.

The policy prevents stored values from being executed as scripts, and prevents other websites from
framing the console. The import map has to be inline, so the policy allows it by hash. The only
other origin that the page may contact is that of the external provider's token endpoint.
"""


class Console:
    """Serves the console's page and static files, which are loaded on the first request."""

    @cached_property
    def _files(self) -> dict[str, bytes]:
        folder = resources.files("microos._admin.console") / "static"
        return dict(sorted(_read_files(folder)))

    @cached_property
    def _digest(self) -> str:
        return f"{xxh3(b''.join(self._files.values())):016x}"

    @cached_property
    def _page(self) -> bytes:
        return self._files["index.html"].replace(b"FILES", f"console/{self._digest}".encode())

    @cached_property
    def _import_map_hash(self) -> str:
        [import_map] = re.findall(rb'(?s)<script type="importmap">(.*?)</script>', self._page)
        return b64encode(sha256(import_map).digest()).decode()

    @cached_property
    def _headers(self) -> dict[str, str]:
        return {
            "Content-Security-Policy": POLICY.format(import_map=self._import_map_hash, provider=""),
            "Cross-Origin-Resource-Policy": "same-origin",
            "Referrer-Policy": "no-referrer",
            "X-Content-Type-Options": "nosniff",
        }

    def page(self, provider: ExternalProvider | None = None) -> RawResponse:
        """Return the HTML page, which offers a login through `provider` if one is configured."""
        response = self._respond("index.html", self._page, "no-cache")
        if provider is None or not provider.settings.console_client_id:
            return response

        # The page's script reads what it needs for the login from a `meta` tag.
        settings = provider.settings
        metadata = provider.metadata
        parameters = dict(each.split("=", 1) for each in settings.console_parameters)
        login = {
            "issuer": settings.issuer,
            "client": settings.console_client_id,
            "parameters": {"scope": "openid"} | parameters,
        }
        # The provider's endpoints are only known once discovery has succeeded.
        if metadata is not None and metadata.token_endpoint:
            login |= {
                "authorize": metadata.authorization_endpoint,
                "token": metadata.token_endpoint,
            }
            # The script calls the token endpoint itself, so the policy must allow that origin.
            # Discovery has checked the host name, so it can't inject a directive.
            endpoint = urlsplit(metadata.token_endpoint)
            response.headers["Content-Security-Policy"] = POLICY.format(
                import_map=self._import_map_hash, provider=f" {endpoint.scheme}://{endpoint.netloc}"
            )

        tag = f'<meta name="provider" content="{escape(msgspec.json.encode(login).decode())}">'
        response.body = response.body.replace(b"</head>", f"{tag}\n</head>".encode())
        return response

    def file(self, digest: str, name: str) -> RawResponse:
        """Return a static file, or 404 if it belongs to another version of the console."""
        if digest != self._digest or name not in self._files:
            text = b"This file belongs to another version of microos. Reload the page.\n"
            return RawResponse(404, self._headers | {"Content-Type": "text/plain"}, text)
        return self._respond(name, self._files[name], "public, max-age=31536000, immutable")

    def _respond(self, name: str, content: bytes, caching: str) -> RawResponse:
        content_type = f"{TYPES[PurePath(name).suffix]}; charset=utf-8"
        headers = {"Content-Type": content_type, "Cache-Control": caching}
        return RawResponse(200, self._headers | headers, content)


def _read_files(folder: Traversable, prefix: str = "") -> Iterator[tuple[str, bytes]]:
    """Yield the relative path and content of each file to serve. `folder` may be in a zip file."""
    for entry in folder.iterdir():
        if entry.is_dir():
            yield from _read_files(entry, f"{prefix}{entry.name}/")
        elif PurePath(entry.name).suffix in TYPES:
            yield prefix + entry.name, entry.read_bytes()
