"""Reads config documents from files and URLs, in worker threads.

A file is reloaded when its inode, size or timestamps change. This also detects replaced
files and retargeted symbolic links.
"""

import time
from http import HTTPStatus
from http.client import HTTPResponse
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import HTTPRedirectHandler, build_opener

import trio

from microos._base import limits
from microos._base.addresses.url_request import request_for
from microos._base.addresses.urls import redact_url
from microos._base.security.paths import why_untrusted
from microos.config._formats import parse
from microos.config._layers import SourceReader

TIMEOUT = 10.0
"""The timeout for reading a source, in seconds."""

REDIRECTS_MAX = 3

Documents = dict[str, bytes]


class FileReader:
    """Reads a TOML, JSON or YAML file."""

    def __init__(self, path: str) -> None:
        self._path = Path(path)
        self._seen: object = None
        self._documents: Documents = {}
        self._last_error = ""

    def read(self) -> Documents:
        status = self._path.stat()
        seen = (
            status.st_dev,
            status.st_ino,
            status.st_size,
            status.st_mtime_ns,
            status.st_ctime_ns,
        )
        if seen != self._seen:
            if problem := why_untrusted(self._path):
                raise PermissionError(problem)
            with self._path.open("rb") as file:
                # The extra byte lets `parse` notice a file that is too large.
                data = file.read(limits.CONFIG_SOURCE_MAX + 1)
            self._seen = seen
            self._last_error = ""
            try:
                self._documents = parse(str(self._path), self._path.suffix, data)
            except ValueError as error:
                self._last_error = str(error)
        if self._last_error:  # Don't parse an invalid file again until it changes.
            raise ValueError(self._last_error)
        return self._documents


class _LimitedRedirectHandler(HTTPRedirectHandler):
    max_redirections = REDIRECTS_MAX


class UrlReader:
    """Fetches a TOML or JSON document over HTTP, using conditional requests."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._validators: dict[str, str] = {}
        self._documents: Documents = {}

    def read(self) -> Documents:
        deadline = time.monotonic() + TIMEOUT
        request = request_for(self._url, self._validators)
        try:
            with build_opener(_LimitedRedirectHandler).open(request, timeout=TIMEOUT) as response:
                data = _read_body(response, deadline)
                self._documents = parse(redact_url(self._url), self._format_of(response), data)
                # Only remember a version that could be parsed, so that a bad one keeps failing.
                self._validators = _validators_of(response)
        except HTTPError as error:
            error.close()
            if error.code != HTTPStatus.NOT_MODIFIED or not self._validators:
                raise
        return self._documents

    def _format_of(self, response: HTTPResponse) -> str:
        if "toml" in response.headers.get_content_type():
            return ".toml"
        return Path(urlsplit(self._url).path).suffix


def _read_body(response: HTTPResponse, deadline: float) -> bytes:
    """Read a body, but stop once it is so large that `parse` will reject it."""
    data = b""
    while chunk := response.read1(64 * limits.KIB):
        data += chunk
        if len(data) > limits.CONFIG_SOURCE_MAX:
            break
        # The socket's timeout applies to each read, so a trickle would never trigger it.
        if time.monotonic() > deadline:
            raise TimeoutError(f"the request timed out after {TIMEOUT:g} s")
    else:
        # `read1` doesn't mind, and the beginning of a TOML or YAML document is often valid.
        if response.length:
            raise ConnectionError("the connection closed before the response was complete")
    return data


def _validators_of(response: HTTPResponse) -> dict[str, str]:
    """Return the headers that make the next request conditional on a change."""
    validators = {
        "If-None-Match": response.headers["ETag"],
        "If-Modified-Since": response.headers["Last-Modified"],
    }
    return {header: value for header, value in validators.items() if value}


async def read(reader: SourceReader, limiter: trio.CapacityLimiter, timeout: float) -> Documents:
    """Read a source without blocking the event loop.

    Exceptions from the reader are propagated. If the read takes longer than `timeout` seconds,
    `TimeoutError` is raised.

    Args:
        limiter: A capacity limiter of size 1, so that a hung source ties up at most one thread.
    """
    with trio.move_on_after(timeout):
        return await trio.to_thread.run_sync(reader.read, abandon_on_cancel=True, limiter=limiter)
    raise TimeoutError(f"the source did not respond within {timeout:g} s")


def describe_error(error: Exception) -> str:
    """Describe in one line why a source couldn't be read."""
    inner = getattr(error, "reason", None)  # `URLError` wraps the socket error.
    error = inner if isinstance(inner, Exception) else error
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
