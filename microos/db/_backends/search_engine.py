"""The backend that Elasticsearch and OpenSearch share. Subclasses provide the official client.

    elasticsearch://USER:PASSWORD@10.0.0.5,10.0.0.6:9200/shop    over HTTP
    opensearch+https://…                                         over HTTPS

Each table is stored in its own index. The URL's path sets the index name prefix, as in
`shop-TABLE`; the default prefix is `microos`.

The index is refreshed before every search, so the results reflect all earlier writes.

Index templates also apply to our indexes, and may be meant for logs. So we state every setting and
mapping that our guarantees depend on, which overrides a template's, and mark the fields that are
ours.

A table's marker (`db/_serving/catalog.py`) is a document, so it goes wherever the records go, and
no copy of the index's definition has it. Each read and search fetches it in the same request, and
fails without it. A bulk request can't depend on another document, so every write follows a read.

This module uses only the calls that opensearch-py and elasticsearch-py 7.17, 8 and 9 have in
common. Concurrent reads share a multi-get request, and concurrent writes share a bulk request.
"""

import os
import re
import threading
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from hashlib import sha256
from typing import Any, NamedTuple

from microos._base import limits
from microos._base.failures.engine_errors import is_untrusted_certificate
from microos.db._backends.address import ServerAddress, parse_address
from microos.db._backends.backend import (
    MARKER,
    FieldKind,
    FieldKinds,
    FieldValue,
    RowQuery,
    RowWrite,
    StoredRow,
    index_value,
)
from microos.db._backends.errors import UncertainWriteError
from microos.errors import (
    MicroosError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)

REQUEST_TIMEOUT = 10.0
"""Seconds to wait for a connection or a response."""

PURGE_BATCH_SIZE = 1000
"""The maximum number of rows that one call to `purge` deletes."""

TOKENS_KEPT = 16
"""How many of its latest writes a document remembers, for `_is_own_write`."""

SETTINGS = {
    "index.translog.durability": "request",  # Otherwise, a crash loses acknowledged writes.
    "index.default_pipeline": "_none",  # An ingest pipeline can change or drop a document.
    "index.final_pipeline": "_none",
}
"""The settings that an index must have. They are equivalent to the engines' defaults."""

MAPPINGS = {
    "dynamic": False,
    "_source": {"enabled": True, "includes": [], "excludes": []},
    "_routing": {"required": False},
}
"""The mapping parameters of every index."""

KEYWORD_LENGTH = 2 * limits.DB_STRING_LENGTH
"""The length of the longest indexed string in UTF-16 code units, which `ignore_above` counts."""

ROW = {
    # `_id` isn't sortable and is limited to 512 bytes, so store a hash of the record ID in `_id`
    # and the full ID in `_key`.
    "_key": {"type": "keyword", "ignore_above": KEYWORD_LENGTH},
    "_written": {"type": "long"},
    "_created": {"type": "long"},
    "_expires": {"type": "long"},
    "_data": {"type": "keyword", "index": False, "doc_values": False},
}
"""The mappings for the fields of a `StoredRow`, in the same order."""

TYPES: Mapping[FieldKind, Mapping[str, Any]] = {
    "text": {"type": "keyword", "meta": {"microos": "text"}, "ignore_above": KEYWORD_LENGTH},
    "integer": {"type": "long", "meta": {"microos": "integer"}},
    "float": {"type": "double", "meta": {"microos": "float"}},
    "boolean": {"type": "boolean", "meta": {"microos": "boolean"}},
    # `date` only offers millisecond precision, and `date_nanos` can't represent years after 2262.
    "time": {"type": "long", "meta": {"microos": "time", "unit": "micros"}},
}
"""The mapping for each kind of field. `meta` tells our fields from those that a template adds."""

UNMARKED_TYPES: Mapping[FieldKind, Mapping[str, Any]] = {
    "text": {"type": "keyword"},
    "integer": {"type": "long"},
    "float": {"type": "double"},
    "boolean": {"type": "boolean"},
    "time": {"type": "long", "meta": {"unit": "micros"}},
}
"""The mappings of format 6 and earlier, whose indexes lack `marks_fields` in their `_meta`."""

BLOCKS = ("cluster_block_exception", "index_closed_exception")
"""The errors of an index that is closed or read-only, as during an upgrade or with a full disk."""

Action = list[dict[str, Any]]
"""The lines of one action in a bulk request."""


class _Revision(NamedTuple):
    """What it takes to replace a document that we have read."""

    guard: dict[str, Any]
    """The parameters that make an action fail if the document has changed."""
    tokens: list[str]
    """The tokens of the latest requests that have written it, newest first."""


class _SearchEngineError(Exception):
    """The failure of one document, in a request that succeeded as a whole.

    Its attributes are named like those of the clients' exceptions.
    """

    def __init__(self, status: int, details: Mapping[str, str]) -> None:
        super().__init__(details.get("reason") or details["type"])
        self.status_code = status
        self.error = details["type"]


class SearchEngineBackend:
    """A database stored as a set of indexes that share a name prefix."""

    blocks = True
    has_transactions = False
    applies_defaults = True
    reads_before_creating = True

    _preference: str | None = None
    """Which copies of a shard may answer a search, or None for any."""

    def __init__(self, url: str, threads: int) -> None:
        kind = url.partition(":")[0].partition("+")[0]
        self._address = parse_address(url, 9200, f"{kind}+https")
        name = self._address.name or "microos"
        if not re.fullmatch("[a-z][a-z0-9_]*", name):
            raise ValueError(
                f"the database name in an {kind}:// URL must contain only lowercase letters, "
                f"digits and underscores, got {name!r}"
            )
        self._prefix = f"{name}-"
        self._threads = threads
        self._last_read = threading.local()
        """By table, the revisions of the rows that this thread last read and may write next."""
        self._marked: set[str] = set()
        """The tables that should have the marker."""
        self._client = self._new_client(self._address, threads)

    def _new_client(self, address: ServerAddress, connections: int) -> Any:
        """Return a client that never retries, because a write could conflict with itself."""
        raise NotImplementedError

    def _classify_client_error(self, error: Exception) -> type[MicroosError] | None:
        """Classify an error that the client itself has detected, and return None for others."""
        raise NotImplementedError

    def _body(self, body: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the arguments that pass a request body to `indices.create`."""
        return {"body": body}

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        """See `DatabaseBackend`."""
        kind = self._classify_client_error(error)
        status = _status_of(error)
        if kind is not None or status is None:
            return kind
        # Even a 503 is uncertain. A proxy sends it when it loses the server in mid-request, and the
        # engine when a primary shard fails, possibly after replicating the write.
        if status >= 500 or status in (408, 499):
            return UncertainError
        name = getattr(error, "error", "")
        if name in BLOCKS:
            return UnavailableError
        if status in (400, 406, 413) or (status, name) == (403, "security_exception"):
            return RejectedError
        if status in (401, 403):
            return UnauthorizedError
        # The rest includes 429, and the 404 of a proxy that has no server to forward to.
        return UnavailableError

    def identify(self, proposed: str) -> str:
        """See `DatabaseBackend`."""
        index = f"{self._prefix}_database"
        # Read first, because an index may be write-blocked, as it is while a disk is full.
        (document,) = self._client.mget(index=index, body={"ids": ["id"]})["docs"]
        if not document.get("found"):
            self._create(index, {})
            # A conflict means that another node was faster, so read the ID back in either case.
            target = {"_index": index, "_id": "id", "require_alias": True}
            _raise_first_error(self._bulk([[{"create": target}, {"id": proposed}]]))
            document = self._client.get(index=index, id="id")
        return str(document["_source"]["id"])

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
            "settings": {"index.auto_expand_replicas": "0-1", **SETTINGS},
            "mappings": {**MAPPINGS, **mappings},
        }
        if self._client.indices.exists_alias(name=index):
            return
        try:
            self._client.indices.create(index=f"{index}.1", **self._body(body))
        except Exception as error:
            if getattr(error, "error", "") != "resource_already_exists_exception":
                raise
            # Either another node was faster, or a snapshot was restored without its aliases.
            self._client.indices.put_alias(index=f"{index}.1", name=index)

    def tables(self) -> Mapping[str, FieldKinds]:
        """See `DatabaseBackend`. This also restores the aliases and settings that we rely on."""
        # A closed or hidden index would otherwise look like a table that doesn't exist.
        indexes = self._client.indices.get(
            index=f"{self._prefix}*", expand_wildcards="all", flat_settings=True
        )
        aliases = {alias for index in indexes.values() for alias in index["aliases"]}
        tables = {}
        for name, index in indexes.items():
            table = _table_of(index)
            if table is None:
                continue
            alias = self._index(table)
            if name == f"{alias}.1" and alias not in aliases:
                # A snapshot was restored without its aliases.
                self._client.indices.put_alias(index=name, name=alias)
            elif alias != name and alias not in index["aliases"]:
                continue  # This is a copy of the table, such as a backup.

            _require_source(name, index)

            # An operator may have changed a setting, and format 6 left them to the templates.
            settings = index["settings"]
            if any(settings.get(key, ours).lower() != ours for key, ours in SETTINGS.items()):
                self._client.indices.put_settings(index=name, body=SETTINGS)
            tables[table] = _fields_of(index)
        if not tables:
            return tables

        body = {"docs": [{"_index": self._index(table), "_id": MARKER} for table in tables]}
        markers = self._client.mget(body=body)["docs"]
        for (table, fields), marker in zip(tables.items(), markers, strict=True):
            # A closed index mustn't fail the other tables, so it goes by its mapping meanwhile.
            is_mapped = fields.pop(MARKER, None) is not None
            if marker.get("found", is_mapped):
                fields[MARKER] = "boolean"
                self._marked.add(table)
        return tables

    def forget_marker(self, table: str) -> None:
        """Let a table's requests work without the marker, until it has one again."""
        self._marked.discard(table)

    def prepare(self, table: str, fields: FieldKinds) -> None:
        """See `DatabaseBackend`."""
        alias = self._index(table)
        properties = {**ROW, **{name: TYPES[kind] for name, kind in fields.items()}}
        meta = {"table": table, "marks_fields": True}
        self._create(alias, {"_meta": meta, "properties": properties})
        index = self._describe(alias)
        if _table_of(index) != table:
            raise RejectedError(
                f"table {table!r}: the index {alias!r} already exists, but microos didn't create "
                "it; choose another name for the table, or another path in the database's URL"
            )
        _require_source(f"{alias}.1", index)

        self._client.indices.put_mapping(index=alias, body={"properties": properties})
        stored = _fields_of(self._describe(alias))
        for name, kind in fields.items():
            if stored.get(name) != kind:
                raise RejectedError(
                    f"table {table!r}: an index template has mapped the field {name!r} of the "
                    f"index {alias!r} in a way that would change search results; rename the field"
                )
        if MARKER in fields:
            # The document lacks `_expires`, so no search or purge matches it.
            target = {"_index": alias, "_id": MARKER, "require_alias": True}
            _raise_first_error(self._bulk([[{"create": target}, {}]]))
            self._marked.add(table)

    def _describe(self, alias: str) -> Any:
        """Return the aliases, mappings and settings of the index behind an alias."""
        return next(iter(self._client.indices.get(index=alias, flat_settings=True).values()))

    def _index(self, table: str) -> str:
        """Return a table's index name, escaping uppercase letters, which the engines forbid."""
        return self._prefix + re.sub("[A-Z]", lambda letter: f"{letter[0].lower()}-", table)

    def read(self, table: str, id: str) -> StoredRow | None:
        """See `DatabaseBackend`."""
        return next(iter(self.read_many(table, [id])), None)

    def read_many(self, table: str, ids: Sequence[str]) -> Sequence[StoredRow]:
        """See `DatabaseBackend`."""
        marker = [MARKER] if table in self._marked else []
        body = {"ids": [*map(_hash, ids), *marker]}
        documents = self._client.mget(index=self._index(table), body=body)["docs"]
        rows = []
        by_version = {}
        for document in documents:
            if "error" in document:  # That includes a missing index, whose records aren't absent.
                raise _SearchEngineError(503, document["error"])
            if document["_id"] == MARKER:
                if not document["found"]:
                    raise _missing_marker(table)
            elif document["found"]:
                row = _row(document)
                rows.append(row)
                by_version[row.id, row.version] = _Revision(_guard(document), _tokens(document))
        # A write usually follows, and would otherwise have to read the row again for its guard.
        vars(self._last_read)[table] = by_version
        return rows

    def write(self, writes: Sequence[RowWrite]) -> bool:
        """See `DatabaseBackend`."""
        (outcome,) = self.write_each(writes)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def write_each(self, writes: Sequence[RowWrite]) -> Sequence[bool | Exception]:
        """See `DatabaseBackend`."""
        token = os.urandom(8).hex()  # `_is_own_write` recognizes this request's documents by it.
        actions = [self._action_for(write, token) for write in writes]
        outcomes = iter(self._bulk([action for action in actions if action is not None]))
        results: list[bool | Exception] = []
        for write, action in zip(writes, actions, strict=True):
            if action is None:
                results.append(False)
                continue
            outcome = next(outcomes)
            if outcome is False:
                outcome = self._is_own_write(write, token)
            results.append(outcome)
        return results

    def _action_for(self, write: RowWrite, token: str) -> Action | None:
        """Return the bulk action for a write, or None if the row already has the wrong version."""
        row = write.row
        values = (row.id, row.version, row.created, row.expires, row.data)
        document = dict(zip(ROW, values, strict=True))
        document |= {name: index_value(value) for name, value in write.fields.items()}
        document["_token"] = token
        target = {"_index": self._index(write.table), "_id": _hash(row.id), "require_alias": True}
        if not write.version:
            return [{"create": target}, document]
        revision = self._revision(write.table, row.id, write.version)
        if revision is None:
            return None
        document["_token"] = " ".join([token, *revision.tokens][:TOKENS_KEPT])
        return [{"index": target | revision.guard}, document]

    def _is_own_write(self, write: RowWrite, token: str) -> bool | Exception:
        """Return whether a write that the engine reported as a conflict has in fact been applied.

        When a primary shard fails, the engine repeats its writes on the promoted replica. If that
        has already received one of them, the write conflicts with itself (Elasticsearch issue
        34320). Others may have replaced it by the time we look, so they pass its token on.
        """
        body = {"ids": [_hash(write.row.id)]}
        try:
            (document,) = self._client.mget(index=self._index(write.table), body=body)["docs"]
            if "error" in document:
                raise _SearchEngineError(503, document["error"])
        except Exception as error:
            return UncertainWriteError(str(error))
        if document["found"]:
            return token in _tokens(document)
        revision = vars(self._last_read).get(write.table, {}).get((write.row.id, write.version))
        return self._doubt_after_failover(write.table, write.row.id, revision) or False

    def _bulk(self, actions: Sequence[Action]) -> list[bool | Exception]:
        """Run actions, and return for each True if applied, False for a conflict, or its error."""
        if not actions:
            return []
        response = self._client.bulk(body=[line for action in actions for line in action])
        outcomes: list[bool | Exception] = []
        for item in response["items"]:
            (result,) = item.values()  # The only key is the name of the action.
            if "error" not in result:
                outcomes.append(True)
            elif result["status"] == 409:
                outcomes.append(False)
            else:
                outcomes.append(_SearchEngineError(result["status"], result["error"]))
        return outcomes

    def delete(self, table: str, id: str, version: int) -> bool:
        """See `DatabaseBackend`."""
        revision = self._revision(table, id, version)
        if revision is None:
            return False
        try:
            self._client.delete(index=self._index(table), id=_hash(id), **revision.guard)
        except Exception as error:
            if _status_of(error) not in (404, 409):
                raise
            if doubt := self._doubt_after_failover(table, id, revision):
                raise doubt from error
            return False
        return True

    def _doubt_after_failover(
        self, table: str, id: str, revision: _Revision | None
    ) -> UncertainWriteError | None:
        """Return an error if a conflict that left no token to go by may be with the write itself.

        That takes a new primary (see `_is_own_write`) since the revision that it was to replace.
        """
        # Only a write reveals the shard's primary term, so we delete a document that never exists.
        probe = {"_index": self._index(table), "_id": "microos_probe", "routing": _hash(id)}
        try:
            (item,) = self._client.bulk(body=[{"delete": probe}])["items"]
            term = item["delete"]["_primary_term"]
        except Exception as error:
            return UncertainWriteError(f"the shard's primary didn't confirm a conflict: {error}")
        if term == (1 if revision is None else revision.guard["if_primary_term"]):
            return None
        return UncertainWriteError("the engine may have repeated the write after a failover")

    def _revision(self, table: str, id: str, version: int) -> _Revision | None:
        """Return what it takes to replace a row, or None if its version differs."""
        if (id, version) not in vars(self._last_read).get(table, ()):
            self.read(table, id)
        revision: _Revision | None = vars(self._last_read)[table].get((id, version))
        return revision

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        """See `DatabaseBackend`."""
        return self._search_rows(table, query, is_marked=table in self._marked)

    def search_unmarked(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        """Like `search`, but also in a table that has lost its marker."""
        return self._search_rows(table, query, is_marked=False)

    def _search_rows(self, table: str, query: RowQuery, *, is_marked: bool) -> Sequence[StoredRow]:
        dsl = _query_dsl(query)
        direction = "desc" if query.reverse else "asc"
        sort: list[Any] = [{"_key": direction}]
        if query.order in query.defaults:
            default = query.defaults[query.order]
            if default in ("_first", "_last"):
                raise RejectedError(
                    f"table {table!r} cannot be sorted by {query.order!r}, because the search "
                    f"engine reserves its default, {default!r}; choose another default"
                )
            sort.insert(0, {query.order: {"order": direction, "missing": _sort_value(default)}})
        elif query.order:
            sort.insert(0, {query.order: direction})
            dsl["bool"]["filter"].append({"exists": {"field": query.order}})
        body = {
            "query": dsl,
            "sort": sort,
            "size": query.limit,
            "track_total_hits": False,
        }
        if query.after is not None:
            last_value, last_id = query.after
            body["search_after"] = [_sort_value(last_value), last_id] if query.order else [last_id]
        return [_row(hit) for hit in self._search(table, body, is_marked=is_marked)["hits"]]

    def _search(self, table: str, body: Mapping[str, Any], *, is_marked: bool) -> Any:
        index = self._index(table)
        # A refresh reports failures with status 200. Its total includes the unassigned replicas, so
        # we can't insist that all shards have succeeded.
        shards = self._client.indices.refresh(index=index)["_shards"]
        if shards["failed"] or not shards["successful"]:
            reason = f"the index {index!r} couldn't be refreshed, so a search might miss writes"
            raise _SearchEngineError(503, {"type": "refresh_failed", "reason": reason})

        header: dict[str, Any] = {"index": index, "allow_partial_search_results": False}
        if self._preference:
            header["preference"] = self._preference
        lines = [header, body]
        if is_marked:
            lines += [header, {"query": {"ids": {"values": [MARKER]}}, "size": 1}]
        responses = self._client.msearch(body=lines)["responses"]
        for response in responses:
            if error := response.get("error"):
                raise _SearchEngineError(
                    response["status"], (error.get("root_cause") or [error])[0]
                )
        if is_marked and not responses[1]["hits"]["hits"]:
            raise _missing_marker(table)
        return responses[0]["hits"]

    def count(self, table: str, query: RowQuery) -> int:
        """See `DatabaseBackend`."""
        # Unlike the count API, a search can be told to fail if some of the shards are unavailable.
        body = {"query": _query_dsl(query), "size": 0, "track_total_hits": True}
        return int(self._search(table, body, is_marked=table in self._marked)["total"]["value"])

    def purge(self, table: str, now: int) -> bool:
        """See `DatabaseBackend`."""
        body = {
            "query": {"range": {"_expires": {"lte": now}}},
            "size": PURGE_BATCH_SIZE,
            "_source": False,
            "seq_no_primary_term": True,
        }
        hits = self._search(table, body, is_marked=False)["hits"]
        # The guard spares a row that has been rewritten since the search.
        deletes = [
            [{"delete": {"_index": hit["_index"], "_id": hit["_id"], **_guard(hit)}}]
            for hit in hits
        ]
        _raise_first_error(self._bulk(deletes))
        return len(deletes) == PURGE_BATCH_SIZE

    def close(self) -> None:
        """See `DatabaseBackend`."""
        # urllib3 closes the old client's connections once it is no longer referenced.
        self._client = self._new_client(self._address, self._threads)


def classify_connection_error(cause: object) -> type[MicroosError]:
    """Classify the urllib3 exception that a client has wrapped."""
    # Imported here so that, without the extra, the error is about the client.
    from urllib3.exceptions import ConnectTimeoutError, NewConnectionError

    if is_untrusted_certificate(cause):
        return UnauthorizedError
    was_connected = not isinstance(cause, ConnectTimeoutError | NewConnectionError)
    return UncertainError if was_connected else UnavailableError


def _missing_marker(table: str) -> _SearchEngineError:
    """Return a rejection, like that of a missing column, after which the catalog is asked why."""
    reason = f"the index of the table {table!r} has been replaced or emptied"
    return _SearchEngineError(400, {"type": "missing_marker", "reason": reason})


def _status_of(error: Exception) -> int | None:
    """Return the HTTP status of a client's error, or None if there was no response."""
    status = getattr(error, "status_code", None)
    return status if isinstance(status, int) else None


def _guard(document: Any) -> dict[str, Any]:
    """Return the parameters that make an action fail if a document has changed."""
    return {"if_seq_no": document["_seq_no"], "if_primary_term": document["_primary_term"]}


def _tokens(document: Any) -> list[str]:
    return str(document.get("_source", {}).get("_token", "")).split()


def _raise_first_error(outcomes: Sequence[bool | Exception]) -> None:
    for outcome in outcomes:
        if isinstance(outcome, Exception):
            raise outcome


def _table_of(index: Any) -> str | None:
    """Return the name of the table in an index, or None if `prepare` didn't create the index."""
    mappings = index.get("mappings", {})
    table = mappings.get("_meta", {}).get("table")
    has_rows = ROW.keys() <= mappings.get("properties", {}).keys()
    return table if has_rows and isinstance(table, str) else None


def _require_source(name: str, index: Any) -> None:
    """Raise `RejectedError` if an index would accept rows, but not store all of their parts."""
    # Elasticsearch adds a template's filters to ours, so we can't override them.
    source = index["mappings"].get("_source", {})
    for field in (*ROW, "_token"):
        is_included = any(fnmatchcase(field, each) for each in source.get("includes") or ["*"])
        is_excluded = any(fnmatchcase(field, each) for each in source.get("excludes", ()))
        if is_excluded or not is_included:
            raise RejectedError(
                f"the index {name!r} can't store records, because its `_source` mapping omits "
                f"{field!r}; remove that filter from the index template, and delete the index"
            )


def _fields_of(index: Any) -> dict[str, FieldKind]:
    """Return the fields that an index maps as we do. Others are added anew when declared."""
    mappings = index["mappings"]
    known = list(TYPES.items())
    default_length = index["settings"].get("index.mapping.ignore_above")
    if not mappings["_meta"].get("marks_fields"):
        # If this setting has kept long strings out of the index, those fields must be filled again.
        omits_strings = default_length is not None and int(default_length) < KEYWORD_LENGTH
        known += [pair for pair in UNMARKED_TYPES.items() if pair[0] != "text" or not omits_strings]

    # Subfields don't affect ours, and the engines may omit an `ignore_above` that is the default.
    def essence(mapping: Mapping[str, Any]) -> dict[str, Any]:
        return {"ignore_above": KEYWORD_LENGTH, **mapping, "fields": None}

    return {
        name: kind
        for name, mapping in mappings["properties"].items()
        for kind, ours in known
        if not name.startswith("_") and essence(mapping) == essence(ours)
    }


def _sort_value(value: FieldValue | None) -> Any:
    # Booleans are sorted as 0 and 1, and OpenSearch accepts nothing else in their place.
    return int(value) if isinstance(value, bool) else index_value(value)


def _hash(id: str) -> str:
    return sha256(id.encode()).hexdigest()


def _row(document: Any) -> StoredRow:
    return StoredRow(*(document["_source"][name] for name in ROW))


def _query_dsl(query: RowQuery) -> dict[str, Any]:
    """Translate a query's conditions into the query DSL."""
    required: list[Any] = [{"range": {"_expires": {"gt": query.now}}}]
    if query.written_since:
        required.append({"range": {"_written": {"gte": query.written_since}}})
    for condition in query.conditions:
        field = condition.field
        value = condition.value
        is_null = {"bool": {"must_not": {"exists": {"field": field}}}}
        clause: dict[str, Any]
        if condition.operator == "in":
            clause = {"terms": {field: list(map(index_value, value))}}
        elif value is None:
            clause = is_null
        elif condition.operator == "eq":
            clause = {"term": {field: index_value(value)}}
        else:
            clause = {"range": {field: {condition.operator: index_value(value)}}}
        if field in query.defaults:
            clause = {"bool": {"should": [clause, is_null], "minimum_should_match": 1}}
        required.append(clause)
    return {"bool": {"filter": required}}
