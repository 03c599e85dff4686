"""The Elasticsearch backend, which is `search_engine.py` on elasticsearch-py 7.17, 8 or 9."""

import logging
import ssl
from collections.abc import Mapping
from typing import Any

from microos._base.python.extras import missing_extra
from microos.db._backends.address import ServerAddress
from microos.db._backends.search_engine import (
    REQUEST_TIMEOUT,
    SearchEngineBackend,
    classify_connection_error,
)
from microos.errors import MicroosError, UnauthorizedError

try:
    import elasticsearch
except ImportError as error:
    raise ImportError(missing_extra("the Elasticsearch backend", "elasticsearch")) from error


class ElasticsearchBackend(SearchEngineBackend):
    """A database in Elasticsearch."""

    def _new_client(self, address: ServerAddress, connections: int) -> Any:
        """Create a client. Version 8 of the library renamed its logger and most of its options."""
        is_legacy = elasticsearch.VERSION < (8,)

        # The client logs every request and every failure, and the node reports outages itself.
        # Silence it, unless the application has chosen a level.
        logger = logging.getLogger("elasticsearch" if is_legacy else "elastic_transport")
        if logger.level == logging.NOTSET:
            logger.setLevel(logging.ERROR)

        scheme = "https" if address.is_encrypted else "http"
        hosts: Any = [
            {"scheme": scheme, "host": host, "port": port} for host, port in address.servers
        ]

        # The client must not repeat a write whose outcome is unknown.
        options: dict[str, Any] = {"max_retries": 0}
        if address.is_encrypted:
            # By default, the client trusts only certifi's authorities and ignores SSL_CERT_FILE.
            options |= {"ssl_context": ssl.create_default_context()}
        if is_legacy:
            options |= {
                "use_ssl": address.is_encrypted,
                "http_auth": address.credentials,
                "maxsize": connections,
                "timeout": REQUEST_TIMEOUT,
            }
        else:
            options |= {
                "basic_auth": address.credentials,
                "connections_per_node": connections,
                "request_timeout": REQUEST_TIMEOUT,
            }
        return elasticsearch.Elasticsearch(hosts, **options)

    def _body(self, body: Mapping[str, Any]) -> Mapping[str, Any]:
        return body  # Version 7.17 warns about the `body` argument.

    def _classify_client_error(self, error: Exception) -> type[MicroosError] | None:
        if isinstance(error, elasticsearch.ConnectionError | elasticsearch.ConnectionTimeout):
            cause = error.__cause__ or error.__context__
            if isinstance(cause, Exception):
                # Without retries, version 8 clears this and says no more than "Connection error".
                error.errors = (cause,)
            return classify_connection_error(cause)
        is_other_product = isinstance(error, elasticsearch.UnsupportedProductError)
        return UnauthorizedError if is_other_product else None
