"""Builds HTTP requests. This isn't part of `urls.py` because `urllib.request` is slow to load."""

from base64 import b64encode
from urllib.parse import unquote, urlsplit
from urllib.request import Request

from microos._base.addresses.urls import redact_url


def request_for(url: str, headers: dict[str, str], body: bytes | None = None) -> Request:
    """Return a urllib request that sends the URL's userinfo as Basic authentication.

    urllib would treat the userinfo as part of the host, and quote the password in its error.

    Raises:
        ValueError: If the URL is malformed.
    """
    try:
        parts = urlsplit(url)
        _ = parts.port  # Reading the port validates it.
        is_valid = url.isprintable() and " " not in url
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError(f"invalid URL {redact_url(url)!r}; percent-encode its special characters")
    _, _, server = parts.netloc.rpartition("@")
    request = Request(parts._replace(netloc=server).geturl(), body, headers)
    if parts.username is not None:
        login = unquote(f"{parts.username}:{parts.password or ''}").encode()
        # An ordinary header would follow a redirect, possibly to another host.
        request.add_unredirected_header("Authorization", f"Basic {b64encode(login).decode()}")
    return request
