"""Turns a driver's exceptions into ours, by the rule in `_base/failures/engine_errors.py`."""

import re
from collections.abc import Iterable

from microos._base.failures.engine_errors import connection_error
from microos._base.telemetry.log_record import safe_str
from microos.errors import MicroosError, RejectedError, UnauthorizedError, UnavailableError


class UncertainWriteError(Exception):
    """A record may have been changed. After any other failure, it is safe to try again."""


class UnsupportedSettingError(Exception):
    """The server has a setting that we can't work with. The message says what to change."""


def translate(
    error: Exception,
    kind: type[MicroosError] | None,
    *,
    where: str,
    argument: str,
    secrets: Iterable[str],
    is_check: bool,
) -> MicroosError:
    """Return the error to raise in place of a driver's exception.

    Args:
        kind: The result of `DatabaseBackend.classify_error`.
        where: What the message starts with.
        argument: Tells the user where the URL was given.
        secrets: Strings to remove from the driver's message.
        is_check: Whether this is a check of the connection, as at startup, rather than a request.
    """
    problem = _redact(_summarize(error), secrets)

    if isinstance(error, UncertainWriteError):
        return connection_error(where, problem, may_have_written=True)

    # Any other error is safe to retry (see `UncertainWriteError`), whatever its kind.
    if kind is None:
        # The backend doesn't know this exception, so its type is part of the explanation.
        return connection_error(where, f"{type(error).__name__}: {problem}")
    elif kind is UnauthorizedError:
        text = f"{where}: {problem}"
        if not isinstance(error, UnsupportedSettingError):
            text += (
                "; check the user, the password, the database name and the TLS options in "
                f"{argument}"
            )
        if is_check:
            return RejectedError(text)  # The URL is at fault, so startup must fail, not wait.
        # A request may yet succeed on another node, or after the password has been updated.
        return UnavailableError(text, reason="connection_lost")
    elif issubclass(kind, RejectedError):
        return kind(f"{where}: {problem}")
    else:
        return connection_error(where, problem)  # This is an outage.


def _redact(text: str, secrets: Iterable[str]) -> str:
    for secret in secrets:
        if secret:  # An empty string would match everywhere.
            text = text.replace(secret, "(secret)")
    return text


def _summarize(error: Exception) -> str:
    """Return the first line of a driver's message, or one line for each host that psycopg tried.

    psycopg starts with the last host, which may merely be down while another rejects the password.
    """
    text = safe_str(error).strip()
    attempts = re.findall(r"(?m)^- host: .*?(connection .*)", text)
    return ("; ".join(attempts) or text.partition("\n")[0]).rstrip(".")
