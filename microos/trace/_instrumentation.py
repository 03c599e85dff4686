"""Implements `trace.instrument`, which adds SQL queries and outgoing HTTP requests to traces.

OpenTelemetry's instrumentation packages patch the libraries, and `_otel.py` records their spans.
A database driver is patched where it connects, so earlier connections are never traced. That is why
`instrument` is called as soon as a process knows its settings, rather than when its node opens.
"""

from functools import cache
from typing import Any

from microos._base.python.extras import missing_extra
from microos.errors import SettingsError
from microos.settings import TraceSettings

LIBRARIES = {
    *("aiopg", "asyncpg", "psycopg", "psycopg2", "sqlite3"),
    *("mysql", "mysqlclient", "pymssql", "pymysql"),
    *("aiohttp-client", "httpx", "httpx2", "requests", "urllib", "urllib3"),
}
"""The instrumentors that we enable, by the names of their entry points.

Those for web frameworks would repeat our middleware's spans, and SQLAlchemy's those of its driver.
"""


def instrument(settings: TraceSettings) -> None:
    """Enable the installed instrumentation for the life of the process, if the settings say so.

    This opens no node and starts no thread, so it is safe before a fork. It can be repeated.

    Raises:
        SettingsError: See `check_instrumentation`.
    """
    if not settings.instrument:
        return
    instrumentors = _find_instrumentors()
    from microos.trace._otel import enable_instrumentors  # It needs the `otel` extra.

    enable_instrumentors(instrumentors)


def check_instrumentation(settings: TraceSettings) -> None:
    """Check that `instrument` would succeed, without patching anything.

    Raises:
        SettingsError: If the `otel` extra is missing, no instrumentation is installed, or one
            doesn't support the installed version of its library.
    """
    if settings.instrument:
        _find_instrumentors()


@cache
def _find_instrumentors() -> list[Any]:
    """Return the instrumentors of the installed `LIBRARIES`, or raise `SettingsError`."""
    from importlib.metadata import entry_points  # Importing this takes 20 ms.

    # This import only checks that the `otel` extra is installed.
    try:
        import microos.trace._otel  # noqa: F401
    except ImportError as error:
        raise SettingsError([missing_extra("trace.instrument", "otel")]) from error

    instrumentors = []
    skip_reasons = ""  # These are shown only if no instrumentor is usable.
    for entry in entry_points(group="opentelemetry_instrumentor"):
        if entry.name not in LIBRARIES:
            continue
        try:
            instrumentors.append(_load(entry))
        except ImportError as error:  # A package may also cover libraries that aren't installed.
            skip_reasons += f" (cannot instrument {entry.name}: {error})"

    if not instrumentors:
        raise SettingsError(
            [
                "trace.instrument: no OpenTelemetry instrumentation for a database driver or an "
                f"HTTP client is installed{skip_reasons}; install one for each library that you "
                "use, as in pip install opentelemetry-instrumentation-psycopg "
                "opentelemetry-instrumentation-requests"
            ]
        )
    return instrumentors


def _load(entry: Any) -> Any:
    """Return an entry point's instrumentor, or raise `ImportError` if its library is missing."""
    instrumentor = entry.load()()
    # Some instrumentors override this to accept distributions such as psycopg2-binary.
    conflict = instrumentor._check_dependency_conflicts()
    if conflict is None:
        return instrumentor
    if not conflict.found:
        raise ImportError(f"{conflict.required} is not installed")
    raise SettingsError(
        [
            f"trace.instrument: {entry.dist.name} requires {conflict.required}, but "
            f"{conflict.found} is installed; upgrade one of them, or uninstall the instrumentation"
        ]
    )
