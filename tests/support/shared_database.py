"""Shared helpers, and a database server for simulated nodes: `shared://NODE:PASSWORD@SERVER`."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from microos.db._backends.backend import BUILTIN_BACKENDS
from microos.errors import MicroosError, RejectedError, UnavailableError
from tests.support.third_party_database import Dictionary

if TYPE_CHECKING:
    import pytest


@contextmanager
def cursor_of(backend: Any) -> Iterator[Any]:
    """Yield a driver's cursor on one of a SQL backend's pooled connections."""
    with backend.connect(is_raw=True) as connection, closing(connection.cursor()) as cursor:
        yield cursor


class Server:
    """Keeps its rows until `SERVERS` is cleared."""

    def __init__(self) -> None:
        self.rows = Dictionary("", 0)
        self.password = ""
        self.cut_off: set[str] = set()
        """The nodes that can't reach the server."""
        self.deletes = True
        """Whether deleting rows succeeds."""

    def count(self, table: str) -> int:
        """Return the number of rows in a table, even if no node can reach the server."""
        return len(self.rows._rows[table])


SERVERS: dict[str, Server] = {}


def register_backend(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let nodes serve `shared://` URLs until the test ends."""
    monkeypatch.setitem(BUILTIN_BACKENDS, "shared", "tests.support.shared_database:Connection")


class Connection:
    """Forwards calls to the server."""

    blocks = False
    has_transactions = True

    def __init__(self, url: str, threads: int) -> None:
        parts = urlsplit(url)
        self._url = url
        self._node = unquote(parts.username or "")
        self._password = unquote(parts.password or "")
        self._server = SERVERS.setdefault(parts.hostname or "", Server())

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        if isinstance(error, PermissionError):
            return RejectedError
        return UnavailableError if isinstance(error, ConnectionError) else None

    def close(self) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        """Return a method of the server."""
        if self._node in self._server.cut_off or (name == "remove" and not self._server.deletes):
            raise ConnectionError(f"cannot connect to {self._url}")
        if self._password != self._server.password:
            raise PermissionError(f"wrong password in {self._url}")
        return getattr(self._server.rows, name)
