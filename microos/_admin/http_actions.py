"""The requests of the HTTP API that call an endpoint, or change something.

    curl -H "Authorization: Bearer $TOKEN" http://127.0.0.1:7980/api/v1/calls \\
        -d '{"endpoint": "shop.price", "arguments": {"item": "book"}}'

    {"meta": {"coordinator": "a", ...}, "data": {"result": 2, "node": "shop-1", ...}}

`ACTIONS` lists them. Each has the types of its body and of its answer, from which
`http/_openapi.py` describes it, and the command of `microos` that does the same and needs the same
scope. The functions run in threads.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta

from microos._admin.http_answers import Detail
from microos._admin.http_api import schemas_of
from microos._admin.operations.policy import decide
from microos._admin.output import plain
from microos._base import limits
from microos._base.codec import DECODE_ERRORS
from microos._security.access import check_resource, user
from microos._telemetry.span_recorder import SERVER, current_span, span
from microos.errors import ConflictError, RejectedError, UnauthorizedError, UncertainError

TIMEOUT, TIMEOUT_MAX = 5.0, 30.0
"""Of a call, by default and at most [s]."""

_Version = Annotated[str, Meta(pattern="^[0-9]{1,38}$")]
"""JavaScript would round the numbers of the store's versions."""

ITEMS_MAX = 1000
"""Most items of a stream in one answer."""


class Request(NamedTuple):
    """A request, as its function gets it."""

    node: Any
    """Of `microos.blocking`."""
    body: Any
    """Of the type that the action declares."""
    headers: Mapping[str, str]
    """By names in lower case."""


class Action(NamedTuple):
    """The function and the types of a request."""

    command: str
    """The command of `microos` that does the same. The request needs its scope."""
    function: Callable[..., Any]
    """Takes a `Request`, and the names in the path."""
    body: Any
    result: Any


# Calls.


class Call(msgspec.Struct, forbid_unknown_fields=True):
    """A call of an endpoint."""

    endpoint: Annotated[str, Meta(max_length=limits.ENDPOINT_TEXT, examples=["shop.price"])]
    """SERVICE.FUNCTION."""
    arguments: dict[str, Any] | list[Any] = {}
    """By name, or in the order of the handler's parameters."""
    timeout_s: Annotated[float, Meta(gt=0, le=TIMEOUT_MAX)] = TIMEOUT


class Called(msgspec.Struct):
    """The result of a call."""

    result: Any
    """If the endpoint returns a stream: its items until the timeout, and at most 1000."""
    is_complete: bool
    """False if the stream had more items."""
    duration_ms: float
    node: str
    """The node that has answered."""
    trace_id: str


def call(request: Request) -> Called:
    """Call an endpoint. Its handler gets the account, the trace and the time that is left."""
    node, asked = request.node, request.body
    service, _, function = asked.endpoint.rpartition(".")
    schema = node.discovery.schema(service, function)
    names, arguments = _arguments(asked, schemas_of(schema)["parameters"] if schema else None)
    began = time.monotonic()
    # A web application that embeds this one may have begun a span for the request.
    parent = request.headers if current_span() is None else None
    account = user.get()
    with span("POST /calls", parent=parent, endpoint=asked.endpoint) as own:
        own._kind = SERVER
        if account is not None:
            own["account"] = account.name
        try:
            called = node._call_json(
                asked.endpoint,
                arguments,
                idempotent=False,
                timeout=asked.timeout_s,
                lasts=asked.timeout_s,
                only=None,
            )
            result, is_complete = (
                (msgspec.Raw(called), True) if isinstance(called, bytes) else _items(called)
            )
        except RejectedError as error:
            _name_argument(error, names)
            raise
    last = own._trace.recorder.last_within(own)
    return Called(
        result,
        is_complete,
        round(1000 * (time.monotonic() - began), 3),
        "" if last is None else last._node or "".join(each.node for each in last._attempts[-1:]),
        own._trace.id.hex(),
    )


def _arguments(
    asked: Call, parameters: Mapping[str, Any] | None
) -> tuple[list[str], tuple[Any, ...]]:
    """Return the names of the handler's parameters, and the arguments in this order.

    Args:
        parameters: The JSON schema of the arguments; None: this node does not know it.
    """
    given = asked.arguments
    names = list(parameters["properties"]) if parameters else []
    if isinstance(given, list):
        return names, tuple(given)
    if parameters is None:
        if not given:
            return names, ()
        raise RejectedError(
            f"this node knows no endpoint {asked.endpoint!r} with named arguments; compare the "
            "name with `microos services`, or pass the arguments as a list",
            reason="unknown_endpoint",
        )
    faults = {name: "is not a parameter" for name in given if name not in names}
    faults |= {name: "is missing" for name in parameters["required"] if name not in given}
    if faults:
        text = ", ".join(f"{name!r} {fault}" for name, fault in faults.items())
        raise RejectedError(
            f"{asked.endpoint} has the parameters {', '.join(names) or 'none'}, but {text}",
            details=[Detail(name, fault) for name, fault in faults.items()],
        )
    end = max((names.index(name) + 1 for name in given), default=0)
    schemas = parameters["properties"]
    return names, tuple(given.get(name, schemas[name].get("default")) for name in names[:end])


def _items(stream: Any) -> tuple[list[msgspec.Raw], bool]:
    """Return the items of a stream until its timeout, and whether these are all."""
    found: list[msgspec.Raw] = []
    size = 0
    with stream as items:
        try:
            for item in items:
                found.append(msgspec.Raw(item))
                size += len(item)
                if len(found) == ITEMS_MAX or size > limits.MIB:
                    return found, False
        except UncertainError as error:
            if error.reason != "deadline":
                raise
            return found, False
    return found, True


def _name_argument(error: RejectedError, names: list[str]) -> None:
    """Add the field of the request that a handler has refused. It names `$[0].id`, for example."""
    place = re.fullmatch(r"\$\[(\d+)\](.*)", str(error.facts.get("path", "")))
    if place is not None and int(place[1]) < len(names):
        path = names[int(place[1])] + place[2]
        error.facts["details"] = [Detail(path, str(error.facts.get("fault", "")))]


# The store.


class Value(msgspec.Struct, forbid_unknown_fields=True):
    """A value for a key of the store."""

    value: Any
    ttl_s: Annotated[float, Meta(gt=0)] | None = None
    """Its lifetime. Default: until it is deleted."""
    if_version: _Version | None = None
    """Only replace this version. `"0"`: only if the key has no value."""


class Written(msgspec.Struct):
    """A key of the store was changed."""

    version: str
    """Also in the header `ETag`."""


def put(request: Request, bucket: str, key: str) -> Written:
    """Write a value. `If-Match` and `If-None-Match: *` do the same as `if_version`."""
    asked, handle = request.body, request.node.kv.existing_bucket(bucket)
    wanted = None if asked.if_version is None else int(asked.if_version)
    condition = _condition(request, lambda: _version_of(handle, key), wanted)
    try:
        return Written(str(handle.put(key, asked.value, ttl=asked.ttl_s, if_version=condition)))
    except TypeError as error:  # MessagePack has no numbers above 64 bits.
        raise RejectedError(str(error)) from error


def delete(request: Request, bucket: str, key: str) -> Written:
    """Delete a key, whether or not it exists. `If-Match` names the version to delete."""
    handle = request.node.kv.existing_bucket(bucket)
    condition = _condition(request, lambda: _version_of(handle, key))
    return Written(str(handle.delete(key, if_version=condition)))


def _version_of(bucket: Any, key: str) -> int:
    item = bucket.read(key)
    return 0 if item is None else item.version


# The config.


class Document(msgspec.Struct, forbid_unknown_fields=True):
    """A value for a document of the config."""

    value: Any
    if_version: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] | None = None
    """Only replace this version. 0: only if there is no such document."""
    reason: Annotated[str, Meta(max_length=limits.CONFIG_REASON_TEXT)] = ""
    """The history shows it."""


class Saved(msgspec.Struct):
    """A document of the config was changed."""

    name: str
    version: int
    """Also in the header `ETag`."""


def save(request: Request, name: str) -> Saved:
    """Save a new version of a document, or of a field in it: `orders.limits`.

    `If-Match` and `If-None-Match: *` do the same as `if_version`.
    """
    asked, config = request.body, request.node.config

    def present() -> int:
        found = config.read(name.partition(".")[0], secrets="masked")
        return 0 if found.value is None else found.version

    condition = _condition(request, present, asked.if_version)
    try:
        value = _as_stored(request, name)
        version = config.set(name, value, if_version=condition, reason=asked.reason)
    except TypeError as error:  # MessagePack has no numbers above 64 bits.
        raise RejectedError(str(error)) from error
    return Saved(name, version)


def _as_stored(request: Request, name: str) -> Any:
    """Return the submitted value, with its unedited parts in the form in which they are stored.

    An editor submits the JSON that it was shown, in which bytes and decimals are strings and NaN is
    null. Storing that would corrupt fields that nobody has touched.
    """
    edited, stored = request.body.value, []
    with suppress(UnauthorizedError):
        stored = [version.value for version in request.node.config.history(name)]
    for earlier in stored:  # The console rolls back by submitting an earlier version.
        if isinstance(earlier, dict) and _is_shown_as(earlier, edited):
            return earlier
    return _with_unedited(stored[0], edited) if stored else edited


def _with_unedited(stored: Any, edited: Any) -> Any:
    if _is_shown_as(stored, edited):
        return stored
    if isinstance(stored, dict) and isinstance(edited, dict):
        keys = {shown: key for key in stored for shown in plain({key: None})}
        return {
            keys.get(shown, shown): _with_unedited(stored[keys[shown]], item)
            if shown in keys
            else item
            for shown, item in edited.items()
        }
    if isinstance(stored, list | tuple) and isinstance(edited, list):
        if len(stored) == len(edited):
            return list(map(_with_unedited, stored, edited))
        return [next((old for old in stored if _is_shown_as(old, new)), new) for new in edited]
    return edited


def _is_shown_as(stored: Any, edited: Any) -> bool:
    # Compare the encodings, because `==` ignores the order of keys and equates 1 with true.
    return msgspec.json.encode(plain(stored)) == msgspec.json.encode(edited)


class Draft(msgspec.Struct, forbid_unknown_fields=True):
    """A possible value for a document of the config."""

    value: Any


class Checked(msgspec.Struct):
    """The fields of a value that running programs would refuse."""

    errors: list[Detail]


def validate(request: Request, name: str) -> Checked:
    """Compare a value with the types that the running programs declare. This changes nothing."""
    try:
        faults = request.node.config.check(name, _as_stored(request, name))
    except (RejectedError, TypeError) as error:
        return Checked([Detail(name, str(error))])
    return Checked([Detail(fault.path, fault.message) for fault in faults])


def _condition(
    request: Request, present: Callable[[], int], wanted: int | None = None
) -> int | None:
    """Return the version that a request wants to replace; 0: none; None: any.

    Args:
        present: Returns the present version; 0 if there is no value.
        wanted: What the body says.

    Raises:
        ConflictError: `If-Match: *`, and there is no value.
    """
    match request.headers.get("if-match"), request.headers.get("if-none-match"):
        case None, None:
            return wanted
        case None, "*":
            return 0
        case "*", None:
            version = present()
            if not version:
                raise ConflictError("there is no value to replace", reason="absent")
            return version
        case str(tag), None if re.fullmatch(r'"[0-9]{1,38}"', tag):
            return int(tag.strip('"'))
    raise RejectedError(
        "send the `ETag` of an earlier answer or * as `If-Match`, or `If-None-Match: *`"
    )


# Routes and rules.

Shares = dict[str, Annotated[float, Meta(ge=0, le=1)]]


def split(request: Request, service: str) -> Shares:
    """Send a share of a service's calls to some of its versions, and the rest to the others."""
    request.node.routes.split(service, request.body)
    return request.body  # type: ignore[no-any-return]


class Question(msgspec.Struct, forbid_unknown_fields=True):
    """A question about the rules of access."""

    resource: Annotated[str, Meta(examples=["orders.create", "kv.read/carts"])]
    subject: str = ""
    """An account. Empty: without a token."""
    source: str = ""
    """The calling service."""


class Decided(msgspec.Struct, omit_defaults=True):
    """The decision of the rules, as if they were enforced."""

    allowed: bool
    why: str
    rule: int | None = None
    """The number of the rule that decides."""


def explain(request: Request) -> Decided:
    """Return whether an account may use a resource, and why. This changes nothing."""
    asked = request.body
    check_resource(asked.resource)
    found = decide(request.node.auth, asked.resource, asked.subject, asked.source)
    return Decided(found.allowed, found.why, found.rule.number if found.rule else None)


ACTIONS = {
    ("POST", "/calls"): Action("call", call, Call, Called),
    ("PUT", "/store/{bucket}/{key:path}"): Action("kv.put", put, Value, Written),
    ("DELETE", "/store/{bucket}/{key:path}"): Action("kv.delete", delete, None, Written),
    ("PUT", "/config/{name}"): Action("config.set", save, Document, Saved),
    ("POST", "/config/{name}/validate"): Action("config.get", validate, Draft, Checked),
    ("PUT", "/traffic/{service}"): Action("route", split, Shares, Shares),
    ("POST", "/access/explain"): Action("policy.explain", explain, Question, Decided),
}
"""By method and path. A name in braces is an argument of the function."""


def decoded(body: bytes, type: Any) -> Any:
    """Return the body of a request as a value of a type.

    Raises:
        RejectedError: It is not valid. The fact `details` names the field.
    """
    try:
        return msgspec.json.decode(body, type=type)
    except DECODE_ERRORS as error:
        fault, _, path = str(error).rpartition(" - at `$")
        details = [Detail(path.strip("`."), fault)] if fault else []
        raise RejectedError(
            f"the body of the request is not valid: {error}", details=details
        ) from error
