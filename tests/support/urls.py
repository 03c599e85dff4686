"""HTTP requests to the servers that tests start."""

from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener


def open_url(request: str | Request, *, timeout: float) -> Any:
    """Like `urlopen`, but use no proxy, and close the response that an `HTTPError` holds.

    Python warns when it collects an unclosed one, which fails whichever test is running then.
    """
    try:
        return build_opener(ProxyHandler({})).open(request, timeout=timeout)
    except HTTPError as error:
        error.close()
        raise
