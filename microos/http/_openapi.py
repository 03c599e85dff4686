"""Describes the HTTP API as an OpenAPI document, for generators of clients.

It is made from the tables of the requests, and from the services that run at the moment: the body
of `POST /calls` is one of their endpoints, with the types of its parameters.

Source: OpenAPI 3.1.1, whose schemas are JSON Schema 2020-12.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from importlib.metadata import version
from typing import Any

import msgspec

from microos._admin.http_actions import ACTIONS
from microos._admin.http_answers import KINDS, STATUSES, Error, Meta
from microos._admin.http_api import schemas_of
from microos._admin.registry import operations
from microos._base.fields import docstrings
from microos.http._events import BATCH, EVENT, JSON
from microos.http._guard import command_of
from microos.metrics._traffic import PERIODS

REF = "#/components/schemas/{name}"

REFUSALS = sorted({status for *_, status in KINDS} | {*STATUSES.values()} | {405, 412})
"""The statuses of errors."""

TEXT = {"type": "string"}

SPAN = {"span": {"enum": list(PERIODS), "default": 900}}
"""The period of figures and charts [s]."""

LINES = {
    "level": {"enum": ["debug", "info", "warn", "error"]},
    **dict.fromkeys(("service", "node", "trace", "text"), TEXT),
}

QUERIES: dict[str, dict[str, Any]] = {
    "/databases/{name}/{table}": {"id": TEXT, "after": TEXT},
    "/events": {
        "topic": TEXT,
        "key": TEXT,
        "since": {"type": "string", "format": "date-time"},
        **{name: {"type": "integer", "minimum": 0} for name in ("after", "limit")},
    },
    "/events/tail": {"topic": TEXT, "key": TEXT, "after": {"type": "integer", "minimum": 0}},
    "/logs": LINES | SPAN,
    "/logs/tail": LINES | {"after": {"type": "integer", "minimum": 0}},
    "/store/{bucket}": {"prefix": TEXT, "after": TEXT},
    "/traces": {
        "service": TEXT,
        "text": TEXT,
        "min_ms": {"type": "number"},
        "errors": {**TEXT, "description": "1 or true: only failed ones"},
        **SPAN,
    },
}
"""The queries of some paths. All others have `SPAN`."""

TAG = r'"[0-9]{1,38}"'
CONDITIONS = (
    {"If-Match": {**TEXT, "pattern": rf"^(\*|{TAG})$"}, "If-None-Match": {"const": "*"}},
    {"If-None-Match": TEXT},
)
"""The headers of requests that change a version, and of those that read it."""

CLOUD_EVENT = {
    "type": "object",
    "properties": {
        "specversion": {"const": "1.0"},
        **{name: {"type": "string", "minLength": 1} for name in ("id", "source", "type")},
        "data": {},
    },
    "required": ["specversion", "id", "source", "type"],
}

Schema = dict[str, Any]


def document(node: Any, url: str, paths: Collection[str], streams: Iterable[str]) -> Schema:
    """Return the document.

    Args:
        node: Of `microos.blocking`.
        url: The path of the API.
        paths: Those that return data in JSON.
        streams: Those that return server-sent events.
    """
    types = [Error, Meta, *(kind for a in ACTIONS.values() for kind in (a.body, a.result) if kind)]
    (error, meta, *_), schemas = msgspec.json.schema_components(types, ref_template=REF)
    for kind in types:
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            for name, text in docstrings(kind):
                schemas[kind.__name__]["properties"][name]["description"] = text
    _add_endpoints(schemas, node.discovery)

    paths: dict[str, dict[str, Any]] = {}

    def add(method: str, path: str, success: Schema, summary: str = "", body: Any = None) -> None:
        names = re.findall(r"{(\w+)", path)
        command = command_of(method, path)
        query = QUERIES.get(path, SPAN) if method == "GET" else {}
        has_versions = path in paths and ("PUT", path) in ACTIONS
        conditions = CONDITIONS[method == "GET"] if has_versions else {}
        paths.setdefault(re.sub(r":\w+}", "}", path), {})[method.lower()] = {
            "summary": summary or f"The same as `microos {command.replace('.', ' ')}`.",
            "operationId": f"{method.lower()}{re.sub(r'[^a-z]+', '_', path).rstrip('_')}",
            "security": [{"token": [operations()[command].scope]}],
            "parameters": [
                *({"name": n, "in": "path", "required": True, "schema": TEXT} for n in names),
                *({"name": n, "in": "query", "schema": schema} for n, schema in query.items()),
                *({"name": n, "in": "header", "schema": s} for n, s in conditions.items()),
            ],
            **({"requestBody": {"required": True, "content": body}} if body else {}),
            "responses": success
            | {str(status): {"$ref": "#/components/responses/error"} for status in REFUSALS},
        }

    def data(schema: Schema) -> Schema:
        answer = {"type": "object", "properties": {"meta": meta, "data": schema}}
        content = {JSON: {"schema": {**answer, "required": ["meta", "data"]}}}
        return {"200": {"description": "Done.", "content": content}}

    for path in paths:
        same = {"304": {"description": "The version is that of `If-None-Match`."}}
        add("GET", path, data({}) | (same if ("PUT", path) in ACTIONS else {}))
    for path in streams:
        content = {"text/event-stream": {"schema": TEXT}}
        add("GET", path, {"200": {"description": "Server-sent events.", "content": content}})
    for (method, path), action in ACTIONS.items():
        summary = (action.function.__doc__ or "").partition("\n")[0]
        body = action.body and {JSON: {"schema": _schema_of(action.body)}}
        add(method, path, data(_schema_of(action.result)), summary, body)
    events = {"type": "array", "items": CLOUD_EVENT}
    found = {"description": "Events.", "content": {BATCH: {"schema": events}}}
    add("GET", "/events", {"200": found}, "Read durable events.")
    sent = {EVENT: {"schema": CLOUD_EVENT}, BATCH: {"schema": events}}
    stored = {"204": {"description": "The events are stored."}}
    add("POST", "/events", stored, "Publish durable events.", sent)
    failed = {"type": "object", "properties": {"error": error}, "required": ["error"]}
    return {
        "openapi": "3.1.0",
        "info": {"title": f"microos: {node.cluster}", "version": version("microos")},
        "servers": [{"url": url}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": {
                "error": {"description": "It failed.", "content": {JSON: {"schema": failed}}}
            },
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _schema_of(kind: Any) -> Schema:
    (schema,), _ = msgspec.json.schema_components([kind], ref_template=REF)
    return schema


def _add_endpoints(schemas: dict[str, Any], discovery: Any) -> None:
    """Let `Call` and `Called` be one of the endpoints that run at the moment."""
    calls, results = {}, []
    general = schemas["Call"]["properties"]
    for service in discovery.services():
        for function in discovery.endpoints(service):
            schema = discovery.schema(service, function)
            if schema is None or "takes" in schema:  # JSON cannot carry a stream of arguments.
                continue
            name = f"{service}.{function}"
            prefix = re.sub(r"[^\w.-]", "_", name, flags=re.ASCII)
            for inner, definition in schema.get("$defs", {}).items():
                schemas[f"{prefix}.{inner}"] = _moved(definition, prefix)
            found = _moved(schemas_of({**schema, "$defs": {}}), prefix)
            arguments, result = found["parameters"], found["result"]
            schemas[prefix] = {
                "type": "object",
                "properties": {
                    "endpoint": {"const": name},
                    "arguments": {**arguments, "additionalProperties": False},
                    "timeout_s": general["timeout_s"],
                },
                "required": ["endpoint", *(["arguments"] if arguments["required"] else [])],
                "additionalProperties": False,
            }
            calls[name] = REF.format(name=prefix)
            results.append({"type": "array", "items": result} if "yields" in schema else result)
    if calls:
        schemas["Call"] = {
            "oneOf": [{"$ref": ref} for ref in calls.values()],
            "discriminator": {"propertyName": "endpoint", "mapping": calls},
        }
        schemas["Called"]["properties"]["result"]["anyOf"] = results


def _moved(part: Any, prefix: str) -> Any:
    """Return a part of a schema whose references lead to the components of the document."""
    if isinstance(part, list):
        return [_moved(item, prefix) for item in part]
    if not isinstance(part, dict):
        return part
    found = {key: _moved(value, prefix) for key, value in part.items()}
    if isinstance(part.get("$ref"), str):
        found["$ref"] = REF.format(name=f"{prefix}.{part['$ref'].removeprefix('#/$defs/')}")
    return found
