"""Serves an admin operation at the method and path that it declares (`_admin/registry.py`).

| in the declaration | over HTTP |
|---|---|
| a parameter named in the path | that path segment |
| any other parameter | the query of GET and DELETE, or the JSON body of PUT and POST |
| `if_version`, if the path also has a GET | `If-Match`, `If-None-Match` and `ETag` |
| `idempotency_key` | also `Idempotency-Key` |
| the result | `data` in the envelope of `responses.py` |
| a stream | server-sent events, or an array if it has the parameter `limit` |

Operations run in the node's thread. A worker thread prepares each operation's arguments, waits for
it and encodes its result, so that neither the node's event loop nor the server's is blocked.
"""

import re
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import unquote

import msgspec
import trio

from microos._admin.cluster_view import current_members, milliseconds
from microos._admin.operations import operations
from microos._admin.parameters import UnixTime
from microos._admin.registry import AdminCaller, AdminOperation, Arguments
from microos._admin.web.guard import NO_ACCOUNT, OWNER, ApiCredential, check_scope
from microos._admin.web.pacing import paced, wait_for_share
from microos._admin.web.responses import (
    HEADERS,
    MissingNode,
    RawResponse,
    ReplicaPosition,
    ResponseMeta,
    encode,
    error_response,
    json_response,
)
from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.encoding.json_text import RepeatedKeyError, decode_json, describe_repeated_key
from microos._base.limits import MIB
from microos._base.python.extras import missing_extra
from microos._base.security.actors import OWNER_NAME, Actor, ActorKind, on_behalf_of
from microos._base.security.authentication import Identity
from microos._base.telemetry.log_record import log_event
from microos._base.values import EncodedValue
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._node.internals import features_of
from microos._node.node import Node
from microos.errors import ConflictError, LimitError, RejectedError
from microos.event import _cloud_events as cloudevents

ABSENT_VERSION = "0"
"""The value of `if_version` that stands for a resource that doesn't exist."""

READ_TIMEOUT = 2.0
WRITE_TIMEOUT = 5.0
"""The timeouts for read and write operations, in seconds."""

BODY_MAX = 2 * MIB
"""The maximum size of a request body, large enough for a base64-encoded event of 1 MiB."""

BODIES_MAX = 8 * BODY_MAX
"""The combined size of the bodies of all requests in progress."""

VALUES_MAX = 1_200_000
"""The JSON values in those bodies, once they are decoded. 2 MiB of records have about 200,000."""

STREAM_BUFFER = 16
"""The number of items buffered for a slow reader before backpressure is applied to the
operation.
"""

ETAG = r'"[0-9]{1,38}"'
CONDITIONS = {"if-match", "if-none-match"}


@dataclass(frozen=True)
class HttpBinding:
    """Maps an operation's parameters and result to HTTP."""

    operation: AdminOperation
    method: str
    path: str

    @property
    def path_names(self) -> list[str]:
        return re.findall(r"{(\w+)", self.path)

    @property
    def has_body(self) -> bool:
        return self.method in ("PUT", "POST")

    @property
    def is_event_stream(self) -> bool:
        return self.operation.is_stream and "limit" not in self.operation.parameters

    @property
    def is_conditional(self) -> bool:
        return "if_version" in self.operation.parameters

    @property
    def takes_idempotency_key(self) -> bool:
        return "idempotency_key" in self.operation.parameters

    def body_size(self, headers: Mapping[str, str]) -> int:
        """Return how many bytes to reserve for a request's body, or raise `LimitError`."""
        size = int(headers.get("content-length", BODY_MAX)) if self.has_body else 0
        if not 0 <= size <= BODY_MAX:
            raise LimitError(f"the request body exceeds {BODY_MAX} bytes")
        return size

    def version_reader(self) -> AdminOperation | None:
        """Return the GET operation for this path, if the path supports conditional writes."""
        siblings = {each.method: each for each in bindings() if each.path == self.path}
        is_versioned = "GET" in siblings and any(b.is_conditional for b in siblings.values())
        return siblings["GET"].operation if is_versioned else None


def bindings() -> list[HttpBinding]:
    """Return the bindings of all operations that declare `http`, with literal paths first."""
    exposed = [HttpBinding(each, *each.http.split()) for each in operations().values() if each.http]
    return sorted(exposed, key=lambda binding: binding.path)


def values_to_reserve(body: bytes) -> int:
    """Return how much of `VALUES_MAX` a body needs, without decoding it.

    Bytes say little about the cost. 2 MiB of text take a millisecond, but 2 MiB of `[[[]]]` become
    a million lists, which take 80 MiB, and a second or more of the interpreter. An account's
    share of the bytes has room for four of those, and everyone else would wait for them all.
    """
    # Punctuation in strings counts too, which at worst makes a request wait.
    values = sum(map(body.count, b"[{,"))
    # Every body must fit into a share. If the worst take a third, an account has room for one at a
    # time, and a second account for another.
    return min(values, VALUES_MAX // 3)


class ApiRequest(NamedTuple):
    """An authenticated API request."""

    method: str
    path: str
    token: str
    """See `guard.ApiCredential`."""
    headers: Mapping[str, str]
    names: Mapping[str, str]
    """The path parameters, still percent-encoded."""
    query: Sequence[tuple[str, str]]
    body: bytes = b""
    caller: str = ""
    """Whose share the request uses (`shares.py`)."""


@dataclass
class HttpCaller(AdminCaller):
    """The caller of an admin operation over HTTP.

    Authorization is enforced in every policy mode, because the token is the request's only
    credential.
    """

    sends_json: bool = True
    path: str = ""

    @classmethod
    def from_request(cls, node: Node, request: ApiRequest) -> HttpCaller:
        kernel = features_of(node).kernel
        timeout = READ_TIMEOUT if request.method in ("GET", "HEAD") else WRITE_TIMEOUT
        caller = cls(node, kernel.runtime.clock, kernel.access, timeout, request.token)
        caller.headers = request.headers
        caller.path = request.path
        return caller

    @property
    def is_application(self) -> bool:
        has_account = self.token not in (NO_ACCOUNT, OWNER)
        return has_account and "x-microos-console" not in self.headers

    async def authorize(self, operation: AdminOperation, arguments: Arguments) -> Actor:
        scope = operation.required_scope(arguments)
        check_scope(self.token, scope)
        if not self.access.is_known:
            await self.access.authority.load_policy(self.timeout)
        who = await self._require(operation, scope, self._kind())
        # Service calls aren't written to the audit log, because their traces already record the
        # calling account.
        account = OWNER_NAME if who.identity is None else who.identity.name
        if self.token and operation.is_mutation and operation.resource != "call":
            log_event(
                features_of(self.node).kernel.telemetry.emit,
                "info",
                "auth.change_allowed",
                account=account,
                command=operation.resource,
                target=self.path,
            )
        return who

    def require_scope(self, resource: str, scope: str, identity: Identity | None) -> None:
        """Deny what `authorize` would for lack of a scope. This works in any thread, at once."""
        with on_behalf_of(Actor(identity, kind=self._kind())):
            # Ask first, so that a denial that isn't enforced is only reported by `authorize`.
            if not self.access.has_scope(resource, scope):
                self.access.require_scope(resource, scope)

    def _kind(self) -> ActorKind:
        if self.token != OWNER:
            return "http" if self.token else "console"
        # The owner may do what the control socket allows without a token. An enforced policy
        # requires an account there, and this session may be older than the policy.
        return "console" if self.access.mode == "enforce" else "owner"

    def _access_token(self) -> str:
        return "" if self.token == OWNER else self.token

    def wait_for[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the node's thread, and block until it has finished."""
        result: T = front_ends_of(self.node).threads.run(coroutine)
        return result


class OperationEndpoint:
    """Handles the HTTP requests for one operation. Only `admit` may run in an event loop."""

    def __init__(self, binding: HttpBinding, get_node: Callable[[], Node]) -> None:
        self._binding = binding
        self._operation = binding.operation
        self._version_reader = binding.version_reader()
        """The path's GET operation, or None unless the path supports conditional writes."""
        self._get_node = get_node

    def admit(self, request: ApiRequest, credential: ApiCredential) -> None:
        """Raise `UnauthorizedError` unless the caller has the scope. Call this before all else.

        Anyone who can sign up has a token. If we read and decoded their requests before denying
        them, a few dozen would fill the node's memory. The body may name a resource that needs
        more rights, so the operation is authorized again when it runs.
        """
        names = {name: unquote(value) for name, value in request.names.items()}
        scope = self._operation.required_scope(names)
        check_scope(credential.token, scope)
        caller = HttpCaller.from_request(self._get_node(), request)
        caller.require_scope(self._operation.resource, scope, credential.identity)

    def respond(self, request: ApiRequest) -> RawResponse:
        try:
            return self._respond(request)
        except ConflictError as error:
            response = error_response(error)
            if CONDITIONS & {*request.headers}:
                response.status = 412
            return response

    def subscribe(self, request: ApiRequest) -> StreamReader:
        caller = HttpCaller.from_request(self._get_node(), request)
        return StreamReader(self._operation, caller, self._arguments(request), request.caller)

    def _arguments(self, request: ApiRequest) -> dict[str, Any]:
        self._reject_unused(request)
        if not self._binding.has_body:
            types = {name: each.type for name, each in self._operation.parameters.items()}
            arguments = {}
            for name, text in request.query:
                if name in arguments:
                    raise RejectedError(f"invalid query: {describe_repeated_key(name)}")
                arguments[name] = _parse_query(text, types.get(name))
        elif self._operation.cloudevents:
            arguments = {"events": _parse_events(request)}
        else:
            try:
                arguments = decode_json(request.body, dict[str, Any])
            except DECODE_ERRORS as error:
                raise RejectedError(f"the request body must be a JSON object: {error}") from error
        key = request.headers.get("idempotency-key")
        if key is not None and self._binding.takes_idempotency_key:
            if arguments.get("idempotency_key") not in (None, key):
                raise RejectedError("the header and the body have different idempotency keys")
            arguments["idempotency_key"] = key
        if repeated := arguments.keys() & request.names:
            raise RejectedError(
                f"{', '.join(sorted(repeated))} is already specified in the URL path"
            )
        return arguments | {name: unquote(value) for name, value in request.names.items()}

    def _reject_unused(self, request: ApiRequest) -> None:
        """Reject input that a write would ignore, since it may be meant as a precondition."""
        method = self._binding.method
        headers = request.headers
        if self._binding.has_body and request.query:
            raise RejectedError(
                f"{method} does not accept a query string; send the parameters in the body"
            )
        if method == "DELETE" and headers.get("content-length", "0") != "0":
            raise RejectedError(
                "DELETE does not accept a body; send the parameters in the query string"
            )
        if method != "GET" and not self._version_reader and CONDITIONS & {*headers}:
            raise RejectedError(
                f"{request.path} does not support conditional requests; remove the precondition "
                "header"
            )

    def _respond(self, request: ApiRequest) -> RawResponse:
        """Run the operation, and turn its result into a response."""
        operation = self._operation
        is_read = self._binding.method == "GET"
        arguments = self._arguments(request)
        if operation.encodes and operation.encodes[0] in arguments:
            # Encoding a million nested lists takes seconds. In the node's thread, that would stop
            # every other caller's requests, and the node's heartbeats too.
            name, format = operation.encodes
            arguments[name] = EncodedValue(arguments[name], format)
        caller = HttpCaller.from_request(self._get_node(), request)
        call = self._invoke(caller, arguments)
        result, meta = caller.wait_for(
            paced(call, request.caller, caller.clock) if is_read else call
        )

        # CloudEvents have a format of their own, without our envelope.
        if operation.cloudevents and is_read:
            events = [cloudevents.to_json(event, caller.node.cluster) for event in result]
            return json_response(events, media_type=cloudevents.BATCH)
        if operation.cloudevents:
            return RawResponse(204, HEADERS)  # Publishing returns nothing.

        if is_read and operation.is_absent(result):
            raise RejectedError(f"{unquote(caller.path)} does not exist", reason="unknown_endpoint")

        content = {"meta": meta, "data": result} if operation.has_envelope else result
        response = json_response(content)

        supports_conditions = self._version_reader is not None
        if not (supports_conditions and hasattr(result, "version")):
            return response

        # The resource's version is its ETag.
        tag = f'"{result.version}"'
        client_is_current = is_read and tag in request.headers.get("if-none-match", "")
        if client_is_current:
            return RawResponse(304, {**HEADERS, "ETag": tag})
        response.headers["ETag"] = tag
        return response

    async def _invoke(self, caller: HttpCaller, arguments: dict[str, Any]) -> tuple[Any, Any]:
        """Return a request's result and response metadata. This runs in the node's thread."""
        started = time.monotonic()
        items: list[Any] = []

        async def collect(item: Any) -> None:
            items.append(item)

        caller.send = collect
        if self._version_reader and self._binding.is_conditional:
            arguments |= await self._precondition(caller, arguments)
        result = await self._operation.invoke(caller, arguments)
        duration_ms = round(1000 * (time.monotonic() - started), 1)
        meta = ResponseMeta(caller.node.name, milliseconds(time.time()), duration_ms)
        if self._binding.method == "GET":
            self._add_coverage(meta, caller.node, getattr(result, "missing", caller.missing))
        if self._operation.is_stream:
            return items, meta
        return result, meta

    def _add_coverage(
        self, meta: ResponseMeta, node: Node, unresponsive: tuple[str, ...] | None
    ) -> None:
        """Record in `meta` how much of the cluster a read has covered.

        Args:
            unresponsive: The nodes that didn't respond, or None unless the operation queried all.
        """
        states = {member.name: member.state.name.lower() for member in current_members(node)}
        meta.nodes = len(states)

        if self._operation.local:
            # It has asked no other node, so what matters is how current this one is.
            status = node.statistics()
            lag = status.raft_commit_index - status.raft_applied_index
            meta.replica = ReplicaPosition(status.raft_applied_index, lag)
            meta.responded = 1
            meta.missing = []
        else:
            missing = _missing_nodes(states, unresponsive)
            meta.responded = len(states) - len(missing)
            meta.missing = missing

    async def _precondition(self, caller: HttpCaller, arguments: Arguments) -> dict[str, Any]:
        """Translate conditional headers into the argument `if_version`."""
        if_match = caller.headers.get("if-match")
        if_none_match = caller.headers.get("if-none-match")
        if if_match is None and if_none_match is None:
            return {}

        if if_none_match == "*" and if_match is None:
            version = ABSENT_VERSION
        elif if_match == "*" and if_none_match is None:
            # The client accepts any version, but `if_version` can only name a specific one, so
            # require the one that the resource has now.
            version = await self._current_version(caller, arguments)
            if version == ABSENT_VERSION:
                raise ConflictError(
                    "precondition failed: the resource does not exist", reason="absent"
                )
        elif if_match and re.fullmatch(ETAG, if_match) and if_none_match is None:
            version = if_match.strip('"')
        else:
            raise RejectedError(
                "invalid precondition: `If-Match` must be * or the `ETag` of an earlier "
                "response, and `If-None-Match` must be *; send only one of them"
            )

        version_type = self._operation.parameters["if_version"].type
        return {"if_version": _parse_query(version, version_type)}

    async def _current_version(self, caller: HttpCaller, arguments: Arguments) -> str:
        assert self._version_reader is not None
        # This read is part of a conditional write, so authorize it with the write's scope.
        reader = replace(
            self._version_reader,
            scope=self._operation.scope,
            resource=self._operation.resource,
            includes=(),
            mutates=False,
        )
        path_arguments = {name: arguments[name] for name in self._binding.path_names}
        current = await reader.invoke(caller, path_arguments)
        return str(getattr(current, "version", ABSENT_VERSION))


def _missing_nodes(
    states: Mapping[str, str], unresponsive: tuple[str, ...] | None
) -> list[MissingNode]:
    """Return the nodes that a read hasn't covered, given each node's gossip state by name."""
    if unresponsive is None:  # Nobody has tried them all, so gossip is the only evidence.
        return [MissingNode(name, state) for name, state in states.items() if state != "alive"]

    missing = []
    for name, state in states.items():
        if name in unresponsive:
            # If gossip has no explanation, the node was simply too slow.
            reason = "timeout" if state == "alive" else state
            missing.append(MissingNode(name, reason))
    return missing


def _parse_events(request: ApiRequest) -> list[Any]:
    try:
        from microos._admin.web.events import parse  # Nothing else here needs the `http` extra.
    except ImportError as error:
        raise RejectedError(missing_extra("publishing CloudEvents", "http")) from error
    return parse(request.headers, request.body)


def _parse_query(text: str, kind: Any) -> Any:
    """Convert a query parameter, returning invalid values unchanged for `invoke` to report."""
    with suppress(*DECODE_ERRORS):
        return msgspec.convert(text, kind, strict=False)
    try:
        if kind in (UnixTime, UnixTime | None):
            return datetime.fromisoformat(text).timestamp()
        return decode_json(text.encode())
    except RepeatedKeyError as error:
        raise RejectedError(f"invalid query: {error}") from None
    except (ValueError, *DECODE_ERRORS):
        return text


class StreamReader:
    """Runs a stream in the node's thread, and returns its items as server-sent events."""

    _STARTED = object()

    def __init__(
        self, operation: AdminOperation, caller: HttpCaller, arguments: Arguments, account: str = ""
    ) -> None:
        self._operation = operation
        self._caller = caller
        self._arguments = arguments
        self._error: Exception | None = None
        self._sender, self._receiver = trio.open_memory_channel[Any](STREAM_BUFFER)
        caller.send = self._sender.send
        caller.wait_for_share = partial(wait_for_share, account, caller.clock)
        caller.started = partial(self._sender.send, self._STARTED)
        self._account = account
        self.cancel = front_ends_of(caller.node).portal.send(self._produce(), lambda: None).cancel

    def read(self, timeout: float) -> bytes:
        """Block until events are available, and return them encoded as server-sent events.

        If the timeout expires, a keep-alive comment is returned instead. At the end of the stream,
        the result is `b""`.
        """
        try:
            items = self._caller.wait_for(self._receive(timeout))
        except RejectedError as error:
            if error.reason != "expired":
                raise
            # A client learns of other errors from the status when it reconnects. A gap only shows
            # once the stream has started, so the client would get an empty one every time.
            self._error = None
            return b"event: error\ndata: %b\n\n" % error_response(error).body
        if items is None:
            return b""
        items = [item for item in items if item is not self._STARTED]
        if self._operation.cloudevents:
            items = [cloudevents.to_json(item, self._caller.node.cluster) for item in items]
        return b"".join(b"data: %b\n\n" % encode(item) for item in items) or b":\n\n"

    async def _produce(self) -> None:
        with self._sender:
            try:
                stream = self._operation.invoke(self._caller, self._arguments)
                await paced(stream, self._account, self._caller.clock)
            except Exception as error:
                self._error = error

    async def _receive(self, timeout: float) -> list[Any] | None:
        """Return the next items, which are none after a timeout, or None at the stream's end."""
        items = []
        try:
            with trio.move_on_after(timeout), suppress(trio.WouldBlock):
                items.append(await self._receiver.receive())
                while len(items) < STREAM_BUFFER:
                    items.append(self._receiver.receive_nowait())
        except trio.EndOfChannel:
            # If there are items, deliver them first. The next call gets here again.
            if not items:
                if self._error is not None:
                    raise self._error from self._error.__cause__
                return None
        # The token may have been revoked since the last read.
        await self._caller.authorize(self._operation, self._arguments)
        return items
