"""Generates the OpenAPI document of the HTTP API from the declarations of the admin operations.

The document also describes the running services: each service endpoint has its own path,
`/calls/SERVICE.ENDPOINT`, with the types of its parameters, its result and its declared errors.

Source: OpenAPI 3.1.1, whose schemas are JSON Schema 2020-12.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any, get_origin
from urllib.parse import quote

import msgspec
import msgspec.inspect

from microos._admin.operations.service_statistics import checked_schema, signature_of
from microos._admin.parameters import UnixTime
from microos._admin.registry import OperationParameter
from microos._admin.web.endpoint import ETAG, HttpBinding
from microos._admin.web.responses import KINDS, STATUSES, RequestFailure, ResponseMeta
from microos._base.python.fields import field_docstrings
from microos._base.values.schemas import Schema, map_references
from microos._base.version import microos_version
from microos._node.node import Node
from microos.event._cloud_events import BATCH, EVENT, JSON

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
    schemas = {}
    for service in node.discovery.services():
        for function in node.discovery.endpoints(service):
            schema = node.discovery.schema(service, function)
            if schema is not None and "takes" not in schema:
                schemas[f"{service}.{function}"] = schema
    return schemas


def document(
    bindings: Sequence[HttpBinding], endpoints: Mapping[str, Schema], cluster: str, url: str
) -> Schema:
    """Return the OpenAPI document for an API whose base path is `url`.

    Args:
        bindings: The admin operations.
        endpoints: The schemas of the running service endpoints, from `endpoint_schemas`.
    """
    # msgspec returns a reference for each type, in order, and the named schemas that they point to.
    # Describing the operations and the endpoints adds further ones to `schemas`.
    types = [RequestFailure, ResponseMeta, *(each.operation.result for each in bindings)]
    references, schemas = msgspec.json.schema_components(types, ref_template=REF)
    error_ref, meta_ref, *result_refs = references
    _add_field_descriptions(types, schemas)

    # Each admin operation is one method of a path.
    paths: dict[str, Schema] = {}
    for binding, result_ref in zip(bindings, result_refs, strict=True):
        path = re.sub(r":\w+}", "}", binding.path)  # Starlette's `{key:path}` becomes `{key}`.
        methods = paths.setdefault(path, {})
        methods[binding.method.lower()] = _admin_operation(binding, result_ref, meta_ref, schemas)

    # Each endpoint's path is a copy of the generic one for calls, with more specific types.
    for name, endpoint in endpoints.items():
        generic_call = paths["/calls/{endpoint}"]["post"]
        overrides = _call(name, checked_schema(name, endpoint), meta_ref, schemas)
        paths[f"/calls/{quote(name)}"] = {"post": generic_call | overrides}

    failure = _response("The request failed.", JSON, _object(error=error_ref))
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


def _add_field_descriptions(types: Sequence[Any], schemas: Schema) -> None:
    """Copy the docstrings of struct fields, which msgspec ignores, into their schemas."""
    for struct in set(_structs(msgspec.inspect.multi_type_info(types))):
        properties = schemas.get(struct.__name__, {}).get("properties", {})
        for name, description in _field_descriptions(struct):
            if name in properties:
                properties[name]["description"] = description


def _admin_operation(binding: HttpBinding, result: Schema, meta: Schema, schemas: Schema) -> Schema:
    """Describe an admin operation, and add the types of its arguments to `schemas`."""
    operation = binding.operation
    return {
        "operationId": operation.name.replace(".", "_"),
        "summary": operation.description.partition("\n")[0],
        "security": [{"token": [operation.scope]}],
        **_request(binding, schemas),
        "responses": _success(binding, result, meta) | ERROR_RESPONSES,
    }


def _request(binding: HttpBinding, schemas: Schema) -> Schema:
    """Describe the parameters and the body of a request, and add their types to `schemas`."""
    # All of the operation's arguments form one struct, which refers to their types.
    operation = binding.operation
    struct_name = operation.arguments.__name__
    _, argument_types = msgspec.json.schema_components([operation.arguments], ref_template=REF)
    arguments = argument_types.pop(struct_name)
    for parameter in operation.parameters.values():
        if parameter.help:
            arguments["properties"][parameter.name]["description"] = parameter.help
    parameters = _url_parameters(binding, arguments) + _header_parameters(binding)

    if binding.has_body and operation.cloudevents:
        # The body consists of CloudEvents instead of the arguments, so their types aren't needed.
        content = {EVENT: {"schema": CLOUD_EVENT}, BATCH: {"schema": _array(CLOUD_EVENT)}}
        return {"parameters": parameters, "requestBody": {"required": True, "content": content}}

    for name, argument_type in argument_types.items():
        schemas.setdefault(name, argument_type)  # An existing one may already have descriptions.
    if not binding.has_body:
        return {"parameters": parameters}

    # The body holds the arguments that aren't in the path.
    schemas[struct_name] = _without_properties(arguments, binding.path_names)
    content = {JSON: {"schema": {"$ref": REF.format(name=struct_name)}}}
    return {"parameters": parameters, "requestBody": {"required": True, "content": content}}


def _url_parameters(binding: HttpBinding, arguments: Schema) -> list[Schema]:
    """Return the parameters in the path and the query, given the schema of all the arguments."""
    parameters = []
    for parameter in binding.operation.parameters.values():
        name = parameter.name
        schema = arguments["properties"][name]
        if name in binding.path_names:
            parameters.append({"name": name, "in": "path", "required": True, "schema": schema})
        elif not binding.has_body:
            is_required = name in arguments["required"]
            parameters.append(_query_parameter(parameter, schema, is_required=is_required))
    return parameters


def _without_properties(schema: Schema, names: Sequence[str]) -> Schema:
    properties = {name: each for name, each in schema["properties"].items() if name not in names}
    required = [name for name in schema["required"] if name not in names]
    return schema | {"properties": properties, "required": required}


def _query_parameter(parameter: OperationParameter, schema: Schema, *, is_required: bool) -> Schema:
    if parameter.type in (UnixTime, UnixTime | None):
        schema = {"anyOf": [schema, {**STRING, "format": "date-time"}]}
    described = {"name": parameter.name, "in": "query", "required": is_required}
    if schema.get("type") in ("object", "array"):  # These are sent as JSON.
        return described | {"content": {JSON: {"schema": schema}}}
    return described | {"schema": schema}


def _header_parameters(binding: HttpBinding) -> list[Schema]:
    if binding.takes_idempotency_key:
        return [{"name": "Idempotency-Key", "in": "header", "schema": STRING}]
    if not binding.version_reader():
        return []
    headers = WRITE_CONDITIONS if binding.is_conditional else {"If-None-Match": STRING}
    return [{"name": name, "in": "header", "schema": schema} for name, schema in headers.items()]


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
    if isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field):
        yield from _structs(msgspec.structs.astuple(info))
    elif isinstance(info, tuple):
        for part in info:
            yield from _structs(part)


@cache
def _field_descriptions(struct: type) -> list[tuple[str, str]]:
    return list(field_docstrings(struct))


def _call(name: str, endpoint: Schema, meta: Schema, schemas: Schema) -> Schema:
    """Describe a call of one service endpoint, and add the endpoint's types to `schemas`.

    Args:
        endpoint: The endpoint's own schema.
        meta: The schema of a response's `meta` field.
        schemas: The document's named schemas.
    """
    # Endpoints may define different types of the same name, so each gets a prefix.
    prefix = _component_name(name)
    heading: Schema = {
        "operationId": f"call.{prefix}",
        "summary": f"Call {name}.",
        "parameters": [],
    }
    if "arguments" not in endpoint:  # The types of the generic call remain.
        return heading | {"description": str(endpoint.get("description", ""))}

    for type_name, definition in endpoint.get("$defs", {}).items():
        schemas[f"{prefix}.{type_name}"] = _rewrite_refs(definition, prefix)

    # The definitions are components now, so keep `signature_of` from repeating them.
    arguments, result = signature_of({**endpoint, "$defs": {}})
    is_stream = "yields" in endpoint
    body = _call_body(_rewrite_refs(arguments, prefix), schemas)
    outcome = _call_outcome(_rewrite_refs(result, prefix), schemas, is_stream=is_stream)
    success = _response("The result.", JSON, _object(meta=meta, data=outcome))
    return heading | {
        "requestBody": {"required": True, "content": {JSON: {"schema": body}}},
        "responses": {"200": success} | _call_failures(endpoint, prefix, schemas),
    }


def _call_failures(endpoint: Schema, prefix: str, schemas: Schema) -> Schema:
    """Describe the failures of a call, and add the errors that it declares to `schemas`."""
    if "raises" not in endpoint:
        return ERROR_RESPONSES
    declared = {
        f"{prefix}.errors.{_component_name(name)}": _narrow(
            schemas["RequestFailure"],
            type={"const": name},
            fields=_rewrite_refs(endpoint["errors"][name]["fields"], prefix),
        )
        for name in dict.fromkeys(endpoint["raises"])
    }
    schemas.update(declared)
    choices = [{"$ref": REF.format(name=name)} for name in [*declared, "RequestFailure"]]
    failure = _response("The call failed.", JSON, _object(error={"anyOf": choices}))
    return dict.fromkeys(ERROR_RESPONSES, failure)


def _component_name(name: str) -> str:
    """Escape the characters that OpenAPI forbids in a component's name."""
    return re.sub(r"[^\w.-]", lambda match: f"-{ord(match[0]):x}", name, flags=re.ASCII)


def _call_body(arguments: Schema, schemas: Schema) -> Schema:
    """Return the generic call's request body, narrowed to exactly these arguments."""
    only_these = arguments | {"additionalProperties": False}
    body = _narrow(schemas["CallCollectArguments"], arguments=only_these)
    # The body may omit the arguments if none of them is required.
    return body | {"required": ["arguments"] if arguments["required"] else []}


def _call_outcome(result: Schema, schemas: Schema, *, is_stream: bool) -> Schema:
    """Return the generic call's outcome, narrowed to this result, or to an array for a stream."""
    return _narrow(schemas["CallOutcome"], result=_array(result) if is_stream else result)


def _narrow(schema: Schema, **properties: Schema) -> Schema:
    """Return an anonymous copy of an object's schema, with some of its properties replaced."""
    kept = {key: value for key, value in schema.items() if key != "title"}
    return kept | {"properties": schema["properties"] | properties}


def _rewrite_refs(schema: Schema, prefix: str) -> Schema:
    """Rewrite a schema's `$defs` references to point to the document's components."""
    return map_references(schema, lambda name: REF.format(name=f"{prefix}.{name}"))
