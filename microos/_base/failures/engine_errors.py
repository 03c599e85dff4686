"""The rule by which every adapter for an external engine or database classifies a failure.

1. `RejectedError`: the engine has refused this particular request, and would refuse it again. It is
   malformed, lacks a privilege, or exceeds a limit, such as a cache's configured memory. An adapter
   lists these responses explicitly, so that an unknown one is never taken for a rejection.
2. `UnavailableError`: otherwise, if the request provably had no effect. That holds for every read,
   and for a write that wasn't sent, wasn't committed, or was refused by a server that is read-only,
   starting or overloaded.
3. `UncertainError`: every other failure of a write, including any that the adapter doesn't know.

A rejected login or an untrusted certificate fails startup, with an error that names the setting or
argument. Once a node is running, it is an outage like any other, because it says nothing about the
request and ends when a rotation completes.

`tests/system/test_outages.py` and `tests/system/test_interrupted_writes.py` check the rule against
all engines and databases.
"""

import re

from microos.errors import MicroosError, UnavailableError, UncertainError

# Client libraries wrap TLS errors in their own types, and preserve only the text. These phrases are
# those of OpenSSL, urllib3 and libpq.
_UNTRUSTED_CERTIFICATE = r"certificate verify failed|hostname \S+ doesn't match|not match host name"

# libpq doesn't report the SQLSTATE of a failed login either.
_REJECTED_LOGIN = (
    r"authentication failed|no password supplied|pg_hba\.conf"
    r"|FATAL: (?:(?!FATAL).){0,300}(does not exist|permi)"  # The lookahead prevents rescanning.
    r"|root certificate file|but SSL was required|SSL is required but"
    r"|no such (database|user)"  # From PgBouncer.
    r"|invalid (\w+ value|port number)|bad value for connect_timeout|could not match \d+ port"
)


def connection_error(server: str, cause: object, may_have_written: bool = False) -> MicroosError:
    """Return the error for an operation that `server` neither completed nor rejected."""
    text = f"{server}: {str(cause).rstrip('.') or type(cause).__name__}"
    if may_have_written:
        return UncertainError(
            f"{text}; the write may have been applied, so read it back to verify",
            reason="connection_lost",
        )
    return UnavailableError(
        f"{text}; check that the server is running and that the URL is correct",
        reason="connection_lost",
    )


def is_untrusted_certificate(error: object) -> bool:
    """Return whether a connection failed because the server's certificate couldn't be verified."""
    return re.search(_UNTRUSTED_CERTIFICATE, str(error)) is not None


def is_rejected_login(error: object) -> bool:
    """Return whether a SQL driver failed to connect because of the URL, and not an outage."""
    return is_untrusted_certificate(error) or re.search(_REJECTED_LOGIN, str(error)) is not None
