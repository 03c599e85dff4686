"""Generates the OpenAPI document of the HTTP API from the declarations of the admin operations.

The document also describes the running services: each service endpoint has its own path,
`/calls/SERVICE.ENDPOINT`, with the types of its parameters and its result.

Source: OpenAPI 3.1.1, whose schemas are JSON Schema 2020-12.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any, get_origin
from urllib.parse import quote

import msgspec
import msgspec.inspect

from microos._admin.operations.service_statistics import signature_of
from microos._admin.parameters import UnixTime
from microos._base.fields import field_docstrings
from microos._base.version import microos_version
from microos._node.node import Node
from microos.http._endpoint import ETAG, HttpBinding
from microos.http._event_json import BATCH, EVENT, JSON
from microos.http._responses import KINDS, STATUSES, RequestFailure, ResponseMeta

Schema = dict[str, Any]

REF = "#/components/schemas/{name}"
STRING = {"type": "string"}

ERROR_RESPONSES = {
    str(status): {"$ref": "#/components/responses/error"}
    for status in sorted({status for *_, status in KINDS} | {*STATUSES.values(), 405, 412})
}

WRITE_CONDITIONS = {
    "If-Match": {**STRING, "pattern": rf"^(\*|{ETAG})$"},
    "If-None-Match": {"const": "*"},
}

CLOUD_EVENT = {
    "type": "object",
    "properties": {
        "specversion": {"const": "1.0"},
        **{name: {**STRING, "minLength": 1} for name in ("id", "source", "type")},
        "data": {},
    },
    "required": ["specversion", "id", "source", "type"],
}


async def endpoint_schemas(node: Node) -> dict[str, Schema]:
    """Return the schemas of the running endpoints, except those that take a stream."""
    discovery = node.discovery
    return {
        f"{service}.{function}": schema
        for service in discovery.services()
        for function in discovery.endpoints(service)
        if (schema := discovery.schema(service, function)) is not None and "takes" not in schema
    }


def document(
    bindings: Sequence[HttpBinding], endpoints: Mapping[str, Schema], cluster: str, url: str
) -> Schema:
    """Return the OpenAPI document for an API whose base path is `url`."""
    results = [each.operation.result for each in bindings]
    types = [RequestFailure, ResponseMeta, *results]
    (error, meta, *returned), schemas = msgspec.json.schema_components(types, ref_template=REF)
    for struct in {*_structs(msgspec.inspect.multi_type_info(types))}:
        properties = schemas.get(struct.__name__, {}).get("properties", {})
        for name, description in _field_descriptions(struct):
            properties.get(name, {})["description"] = description
    paths: dict[str, Schema] = {}
    for binding, result in zip(bindings, returned, strict=True):
        operation = binding.operation
        paths.setdefault(re.sub(r":\w+}", "}", binding.path), {})[binding.method.lower()] = {
            "operationId": operation.name.replace(".", "_"),
            "summary": operation.description.partition("\n")[0],
            "security": [{"token": [operation.scope]}],
            **_request(binding, schemas),
            "responses": _success(binding, result, meta) | ERROR_RESPONSES,
        }
    for name, schema in endpoints.items():
        call = _call(name, schema, schemas, meta)
        paths[f"/calls/{quote(name)}"] = {"post": paths["/calls/{endpoint}"]["post"] | call}
    failure = _response("The request failed.", JSON, _object(error=error))
    return {
        "openapi": "3.1.0",
        "info": {"title": f"microos: {cluster}", "version": microos_version()},
        "servers": [{"url": url}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": {"error": failure},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _request(binding: HttpBinding, schemas: Schema) -> Schema:
    """Describe the parameters and the body of a request, and add their types to `schemas`."""
    operation, parameters = binding.operation, []
    name = operation.arguments.__name__
    _, components = msgspec.json.schema_components([operation.arguments], ref_template=REF)
    body = components.pop(name)
    for each in operation.parameters.values():
        schema = body["properties"][each.name]
        schema |= {"description": each.help} if each.help else {}
        if each.name in binding.path_names:
            parameters.append({"name": each.name, "in": "path", "required": True, "schema": schema})
            del body["properties"][each.name]
            body["required"] = [other for other in body["required"] if other != each.name]
        elif not binding.has_body:
            if each.type in (UnixTime, UnixTime | None):
                schema = {"anyOf": [schema, {**STRING, "format": "date-time"}]}
            is_json = schema.get("type") in ("object", "array")
            value = {"content": {JSON: {"schema": schema}}} if is_json else {"schema": schema}
            required = each.name in body["required"]
            parameters.append({"name": each.name, "in": "query", "required": required, **value})
    if binding.version_reader():
        headers = WRITE_CONDITIONS if binding.is_conditional else {"If-None-Match": STRING}
        parameters += [{"name": key, "in": "header", "schema": headers[key]} for key in headers]
    if not binding.has_body:
        schemas |= components | schemas
        return {"parameters": parameters}
    if operation.cloudevents:
        content = {EVENT: {"schema": CLOUD_EVENT}, BATCH: {"schema": _array(CLOUD_EVENT)}}
    else:
        schemas |= {**components, **schemas, name: body}
        content = {JSON: {"schema": {"$ref": REF.format(name=name)}}}
    return {"parameters": parameters, "requestBody": {"required": True, "content": content}}


def _success(binding: HttpBinding, result: Schema, meta: Schema) -> Schema:
    operation = binding.operation
    if binding.is_event_stream:
        item = CLOUD_EVENT if operation.cloudevents else result
        event = _object(data={**STRING, "contentMediaType": JSON, "contentSchema": item})
        return {"200": _response("Server-sent events.", "text/event-stream", _array(event))}
    if operation.cloudevents and binding.has_body:
        return {"204": {"description": "The events are stored."}}
    if operation.cloudevents:
        return {"200": _response("The events.", BATCH, _array(CLOUD_EVENT))}
    data = _array(result) if operation.is_stream else result
    body = _object(meta=meta, data=data) if operation.has_envelope else data
    responses = {"200": _response("The result.", JSON, body)}
    if binding.method == "GET" and binding.version_reader():
        responses["304"] = {"description": "Not modified: `If-None-Match` is still current."}
    return responses


def _response(description: str, media_type: str, schema: Schema) -> Schema:
    return {"description": description, "content": {media_type: {"schema": schema}}}


def _object(**properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _array(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def _structs(info: Any) -> Iterator[type]:
    """Yield the struct classes in a description from `msgspec.inspect`."""
    if isinstance(info, msgspec.inspect.StructType):
        yield get_origin(info.cls) or info.cls
    if isinstance(info, tuple | msgspec.inspect.Type | msgspec.inspect.Field):
        for part in info if isinstance(info, tuple) else msgspec.structs.astuple(info):
            yield from _structs(part)


@cache
def _field_descriptions(struct: type) -> list[tuple[str, str]]:
    return list(field_docstrings(struct))


def _call(name: str, schema: Schema, schemas: Schema, meta: Schema) -> Schema:
    """Describe a call of one service endpoint, and add the endpoint's types to `schemas`."""
    prefix = re.sub(r"[^\w.-]", lambda match: f"-{ord(match[0]):x}", name, flags=re.ASCII)
    for inner, definition in schema.get("$defs", {}).items():
        schemas[f"{prefix}.{inner}"] = _rewrite_refs(definition, prefix)
    arguments, result = _rewrite_refs(list(signature_of({**schema, "$defs": {}})), prefix)
    arguments["additionalProperties"] = False
    required = ["arguments"] if arguments["required"] else []
    body = _narrow(schemas["CallCollectArguments"], arguments=arguments)
    data = _narrow(schemas["CallOutcome"], result=_array(result) if "yields" in schema else result)
    content = {JSON: {"schema": body | {"required": required}}}
    return {
        "operationId": f"call.{prefix}",
        "summary": f"Call {name}.",
        "parameters": [],
        "requestBody": {"required": True, "content": content},
        "responses": {"200": _response("The result.", JSON, _object(meta=meta, data=data))}
        | ERROR_RESPONSES,
    }


def _narrow(schema: Schema, **properties: Schema) -> Schema:
    """Return an anonymous copy of an object's schema, with some of its properties replaced."""
    kept = {key: value for key, value in schema.items() if key != "title"}
    return kept | {"properties": schema["properties"] | properties}


def _rewrite_refs(part: Any, prefix: str) -> Any:
    """Rewrite a schema's `$defs` references to point to the document's components."""
    if isinstance(part, list):
        return [_rewrite_refs(item, prefix) for item in part]
    if not isinstance(part, dict):
        return part
    found = {key: _rewrite_refs(value, prefix) for key, value in part.items()}
    if isinstance(part.get("$ref"), str):
        found["$ref"] = REF.format(name=f"{prefix}.{part['$ref'].removeprefix('#/$defs/')}")
    return found
