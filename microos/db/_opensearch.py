"""The OpenSearch backend, built on opensearch-py.

    opensearch://USER:PASSWORD@10.0.0.5,10.0.0.6:9200/shop    over HTTP
    opensearch+https://…                                      over HTTPS

Each table is stored in its own index. The URL's path sets the index name prefix, as in
`shop-TABLE`; the default prefix is `microos`. The client can also connect to Elasticsearch, but
this configuration is untested.

The index is refreshed before every search, so the results reflect all earlier writes.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any

from microos._base.extras import missing_extra
from microos.db._address import parse_address
from microos.db._backend import FieldKind, FieldKinds, RowQuery, RowWrite, StoredRow, index_value
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError

try:
    from opensearchpy import OpenSearch as Client
    from opensearchpy import Urllib3HttpConnection, exceptions
    from urllib3.exceptions import ConnectTimeoutError, NewConnectionError
except ImportError as error:
    raise ImportError(missing_extra("the OpenSearch backend", "opensearch")) from error

PURGE_BATCH_SIZE = 1000
"""The maximum number of rows that one call to `purge` deletes."""

ROW = {
    # `_id` isn't sortable and is limited to 512 bytes, so store a hash of the record ID in `_id`
    # and the full ID in `_key`.
    "_key": {"type": "keyword"},
    "_written": {"type": "long"},
    "_created": {"type": "long"},
    "_expires": {"type": "long"},
    "_data": {"type": "keyword", "index": False, "doc_values": False},
}
"""The mappings for the fields of a `StoredRow`, in the same order."""

TYPES: Mapping[FieldKind, Mapping[str, Any]] = {
    "text": {"type": "keyword"},
    "integer": {"type": "long"},
    "float": {"type": "double"},
    "boolean": {"type": "boolean"},
    # `date` only offers millisecond precision, and `date_nanos` can't represent years after 2262.
    "time": {"type": "long", "meta": {"unit": "micros"}},
}


class _QuietConnection(Urllib3HttpConnection):
    """A connection that doesn't log failed requests, because the node reports them itself."""

    def log_request_fail(self, *arguments: Any, **options: Any) -> None:
        pass


class OpenSearchBackend:
    """A database stored as a set of OpenSearch indexes that share a name prefix."""

    blocks = True
    has_transactions = False

    def __init__(self, url: str, threads: int) -> None:
        kind = url.partition(":")[0].partition("+")[0]
        address = parse_address(url, 9200, f"{kind}+https")
        name = address.name or "microos"
        if not re.fullmatch("[a-z][a-z0-9_]*", name):
            raise ValueError(
                "the database name in an OpenSearch URL must contain only lowercase letters, "
                f"digits and underscores, got {name!r}"
            )
        self._prefix = f"{name}-"
        self._options: dict[str, Any] = {
            "hosts": [{"host": host, "port": port} for host, port in address.servers],
            "http_auth": address.credentials,
            "use_ssl": address.is_encrypted,
            "connection_class": _QuietConnection,
            "maxsize": threads,
            "max_retries": 0,  # A retried write could conflict with its own first attempt.
        }
        self._client = Client(**self._options)

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        """See `DatabaseBackend`."""
        if isinstance(error, exceptions.ConnectionError):
            was_connected = not isinstance(error.info, ConnectTimeoutError | NewConnectionError)
            return UncertainError if was_connected else UnavailableError
        if isinstance(error, exceptions.TransportError):
            status = int(error.status_code)
            if status in (429, 503):
                return UnavailableError
            return UncertainError if status >= 500 else RejectedError
        return RejectedError if isinstance(error, exceptions.OpenSearchException) else None

    def identify(self, proposed: str) -> str:
        """See `DatabaseBackend`."""
        index = f"{self._prefix}_database"
        self._create(index, {})
        self._client.create(index=index, id="id", body={"id": proposed}, ignore=409)
        return str(self._client.get(index=index, id="id")["_source"]["id"])

    def time(self) -> float:
        """See `DatabaseBackend`."""
        statistics = self._client.nodes.stats(node_id="_local", metric="os")
        (node,) = statistics["nodes"].values()
        return float(node["timestamp"]) / 1000

    def _create(self, index: str, mappings: Mapping[str, Any]) -> None:
        """Create an index if it doesn't exist."""
        # Writing through an alias prevents a write from implicitly recreating a deleted index.
        body = {
            "aliases": {index: {}},
            "settings": {"auto_expand_replicas": "0-1"},
            "mappings": {"dynamic": False, **mappings},
        }
        if self._client.indices.exists_alias(name=index):
            return
        try:
            self._client.indices.create(index=f"{index}.1", body=body)
        except exceptions.RequestError as error:
            if error.error != "resource_already_exists_exception":
                raise

    def tables(self) -> Mapping[str, FieldKinds]:
        """See `DatabaseBackend`."""
        found: dict[str, dict[str, FieldKind]] = {}
        for index in self._client.indices.get_mapping(index=f"{self._prefix}*").values():
            mappings = index["mappings"]
            if "_meta" in mappings:
                found[mappings["_meta"]["table"]] = {
                    name: next(kind for kind, type in TYPES.items() if type == field)
                    for name, field in mappings["properties"].items()
                    if not name.startswith("_")
                }
        return found

    def prepare(self, table: str, fields: FieldKinds) -> None:
        """See `DatabaseBackend`."""
        index = self._index(table)
        self._create(index, {"_meta": {"table": table}, "properties": ROW})
        properties = {name: TYPES[kind] for name, kind in fields.items()}
        self._client.indices.put_mapping(index=index, body={"properties": properties})

    def _index(self, table: str) -> str:
        """Return a table's index name, escaping uppercase letters, which OpenSearch forbids."""
        return self._prefix + re.sub("[A-Z]", lambda letter: f"{letter[0].lower()}-", table)

    def read(self, table: str, id: str) -> StoredRow | None:
        """See `DatabaseBackend`."""
        found = self._find(table, id)
        return _row(found) if found else None

    def _find(self, table: str, id: str) -> Any:
        """Return a document along with its sequence number, or None if it doesn't exist."""
        found = self._client.get(index=self._index(table), id=_hash(id), ignore=404)
        return found if found.get("found") else None

    def write(self, writes: Sequence[RowWrite]) -> bool:
        """See `DatabaseBackend`."""
        (write,) = writes
        fields = {name: index_value(value) for name, value in write.fields.items()}
        row = write.row
        values = (row.id, row.version, row.created, row.expires, row.data)
        document = {**dict(zip(ROW, values, strict=True)), **fields}
        condition: dict[str, Any] = {"op_type": "create"}
        if write.version:
            condition = self._version_guard(write.table, row.id, write.version)
            if not condition:
                return False
        result = self._client.index(
            index=self._index(write.table),
            id=_hash(row.id),
            body=document,
            require_alias=True,
            ignore=409,
            **condition,
        )
        return "error" not in result

    def delete(self, table: str, id: str, version: int) -> bool:
        """See `DatabaseBackend`."""
        condition = self._version_guard(table, id, version)
        if not condition:
            return False
        result = self._client.delete(
            index=self._index(table), id=_hash(id), ignore=(404, 409), **condition
        )
        return bool(result.get("result") == "deleted")

    def _version_guard(self, table: str, id: str, version: int) -> dict[str, Any]:
        """Return the concurrency control parameters for a row, or {} if its version differs."""
        found = self._find(table, id)
        if not found or found["_source"]["_written"] != version:
            return {}
        return {"if_seq_no": found["_seq_no"], "if_primary_term": found["_primary_term"]}

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        """See `DatabaseBackend`."""
        keys = [query.order, "_key"] if query.order else ["_key"]
        selected = _query_dsl(query)
        if query.order:
            selected["bool"]["filter"].append({"exists": {"field": query.order}})
        body = {
            "query": selected,
            "sort": [{key: "desc" if query.reverse else "asc"} for key in keys],
            "size": query.limit,
            "track_total_hits": False,
        }
        if query.after is not None:
            body["search_after"] = [index_value(value) for value in query.after][-len(keys) :]
        return [_row(hit) for hit in self._search(table, body)]

    def _search(self, table: str, body: Mapping[str, Any]) -> list[Any]:
        index = self._index(table)
        self._client.indices.refresh(index=index)
        hits: list[Any] = self._client.search(index=index, body=body)["hits"]["hits"]
        return hits

    def count(self, table: str, query: RowQuery) -> int:
        """See `DatabaseBackend`."""
        index = self._index(table)
        self._client.indices.refresh(index=index)
        return int(self._client.count(index=index, body={"query": _query_dsl(query)})["count"])

    def purge(self, table: str, now: int) -> bool:
        """See `DatabaseBackend`."""
        body = {
            "query": {"range": {"_expires": {"lte": now}}},
            "size": PURGE_BATCH_SIZE,
            "_source": False,
            "seq_no_primary_term": True,
        }
        deletes = [
            {
                "delete": {
                    "_id": hit["_id"],
                    "if_seq_no": hit["_seq_no"],
                    "if_primary_term": hit["_primary_term"],
                }
            }
            for hit in self._search(table, body)
        ]
        if deletes:
            self._client.bulk(index=self._index(table), body=deletes)
        return len(deletes) == PURGE_BATCH_SIZE

    def close(self) -> None:
        """See `DatabaseBackend`."""
        # urllib3 closes the old client's connections once it is no longer referenced.
        self._client = Client(**self._options)


def _hash(id: str) -> str:
    return sha256(id.encode()).hexdigest()


def _row(document: Any) -> StoredRow:
    return StoredRow(*(document["_source"][name] for name in ROW))


def _query_dsl(query: RowQuery) -> dict[str, Any]:
    """Translate a query's conditions into the OpenSearch query DSL."""
    required: list[Any] = [{"range": {"_expires": {"gt": query.now}}}]
    excluded = []
    for condition in query.conditions:
        field, value = condition.field, condition.value
        if condition.operator == "in":
            required.append({"terms": {field: list(map(index_value, value))}})
        elif value is None:
            excluded.append({"exists": {"field": field}})
        elif condition.operator == "eq":
            required.append({"term": {field: index_value(value)}})
        else:
            required.append({"range": {field: {condition.operator: index_value(value)}}})
    return {"bool": {"filter": required, "must_not": excluded}}
