"""The OpenSearch backend, which is `search_engine.py` on opensearch-py."""

from typing import Any

from microos._base.python.extras import missing_extra
from microos.db._backends.address import ServerAddress
from microos.db._backends.search_engine import (
    REQUEST_TIMEOUT,
    SearchEngineBackend,
    classify_connection_error,
)
from microos.errors import MicroosError

try:
    from opensearchpy import OpenSearch, Urllib3HttpConnection, exceptions
except ImportError as error:
    raise ImportError(missing_extra("the OpenSearch backend", "opensearch")) from error


class _QuietConnection(Urllib3HttpConnection):
    """A connection that doesn't log every request. The node reports outages itself."""

    def log_request_success(self, *arguments: Any, **options: Any) -> None:
        pass

    def log_request_fail(self, *arguments: Any, **options: Any) -> None:
        pass


class OpenSearchBackend(SearchEngineBackend):
    """A database in OpenSearch."""

    # With segment replication, a refresh only reaches the primaries, and the replicas lag behind.
    _preference = "_primary"

    def _new_client(self, address: ServerAddress, connections: int) -> Any:
        return OpenSearch(
            hosts=[{"host": host, "port": port} for host, port in address.servers],
            http_auth=address.credentials,
            use_ssl=address.is_encrypted,
            connection_class=_QuietConnection,
            pool_maxsize=connections,
            timeout=REQUEST_TIMEOUT,
            max_retries=0,
            # Without retries, all that this does is to make later requests avoid a frozen server.
            retry_on_timeout=True,
        )

    def _classify_client_error(self, error: Exception) -> type[MicroosError] | None:
        if isinstance(error, exceptions.ConnectionError):
            return classify_connection_error(error.info)
        return None
