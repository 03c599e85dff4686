"""Tells whether an exception from an HTTP client says anything about the server.

Most don't: a header may be invalid, the connection pool full, or the application's own code at
fault. A site's visitors can often provoke these, so only a known network error counts. Clients
have no common base class for those, and importing them all would be slow, so this goes by name.

Threads: any.
"""

import errno

NETWORK_ERRORS = {
    *("ConnectionError", "gaierror", "SSLError", "BadStatusLine", "IncompleteRead"),  # Python
    *("NetworkError", "RemoteProtocolError"),  # httpx
    *("ClientConnectionError", "ClientPayloadError"),  # aiohttp
    "HttpRequestError",  # Our own client, which sends webhooks.
}
NETWORK_ERRNOS = (errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH)

LOCAL_ERRORS = {"PoolTimeout", "ClosedPoolError", "LocalProtocolError", "UnreadablePostError"}
LOCAL_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL)
"""This machine's own problems, which clients report as if they were network errors."""

CAUSES_MAX = 16


def is_network_error(error: BaseException) -> bool:
    """Return whether an error shows that the server was unreachable, or failed to respond."""
    chain = _with_causes(error)
    names = {kind.__name__ for each in chain for kind in type(each).__mro__}
    errnos = {each.errno for each in chain if isinstance(each, OSError)}
    # A host may have several addresses. If one has refused the connection, we were able to try.
    lacks_local_resources = not errnos.isdisjoint(LOCAL_ERRNOS) and errno.ECONNREFUSED not in errnos
    if lacks_local_resources or names & LOCAL_ERRORS:
        return False
    is_unreachable = not errnos.isdisjoint(NETWORK_ERRNOS)
    return is_unreachable or bool(names & NETWORK_ERRORS) or any(map(is_timeout, chain))


def is_timeout(error: BaseException) -> bool:
    return "Timeout" in type(error).__name__


def _with_causes(error: BaseException) -> list[BaseException]:
    """Return an error and those that it wraps. Its `__context__` may be unrelated to it."""
    chain: list[BaseException] = []
    pending = [error]
    while pending and len(chain) < CAUSES_MAX:
        outer = pending.pop()
        chain.append(outer)
        members = outer.exceptions if isinstance(outer, BaseExceptionGroup) else outer.args
        for each in (outer.__cause__, *members):
            if isinstance(each, BaseException) and each not in (*chain, *pending):
                pending.append(each)
    return chain
