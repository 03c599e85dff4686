"""Serves an admin operation at the method and path that it declares (`_admin/registry.py`).

| in the declaration | over HTTP |
|---|---|
| a parameter named in the path | that path segment |
| any other parameter | the query of GET and DELETE, or the JSON body of PUT and POST |
| `if_version`, if the path also has a GET | `If-Match`, `If-None-Match` and `ETag` |
| the result | `data` in the envelope of `_responses.py` |
| a stream | server-sent events, or an array if it has the parameter `limit` |

Operations run in the node's thread. A worker thread waits for each of them and encodes its result,
so neither the node's event loop nor that of the server does that work.
"""

from __future__ import annotations

import re
import signal
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, TypeVar
from urllib.parse import unquote

import anyio
import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from microos._admin.cluster_view import current_members, milliseconds
from microos._admin.parameters import UnixTime
from microos._admin.registry import Arguments, Caller, Operation, operations
from microos._base.codec import DECODE_ERRORS
from microos._node.node import Node
from microos._security.access import Identity
from microos.errors import ConflictError, OverloadedError, RejectedError
from microos.http import _events as cloudevents
from microos.http._guard import TOKEN, check_scope
from microos.http._limits import Threads, read_body
from microos.http._responses import (
    HEADERS,
    REQUEST_ERRORS,
    MissingNode,
    ReplicaPosition,
    ResponseMeta,
    encode,
    error_response,
    json_response,
)

T = TypeVar("T")

READ_TIMEOUT, WRITE_TIMEOUT = 2.0, 5.0
"""The `timeout` of an operation, in seconds."""

HEARTBEAT = 1.0
"""Seconds after which an idle stream sends a comment and checks the token again."""

STREAM_BUFFER = 16
"""Items that wait for a slow reader before the operation is blocked."""

ETAG = r'"[0-9]{1,38}"'


@dataclass(frozen=True)
class HttpBinding:
    """How the parameters and the result of an operation appear over HTTP."""

    operation: Operation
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
        return self.operation.is_stream and not self.takes("limit")

    def takes(self, name: str) -> bool:
        return any(each.name == name for each in self.operation.parameters)

    def version_reader(self) -> Operation | None:
        """Return the GET operation of this path, if its writes can be conditional on a version."""
        siblings = {each.method: each for each in bindings() if each.path == self.path}
        is_versioned = "GET" in siblings and any(b.takes("if_version") for b in siblings.values())
        return siblings["GET"].operation if is_versioned else None


def bindings() -> list[HttpBinding]:
    """Return the operations that declare `http`, with literal paths ahead of their templates."""
    exposed = [HttpBinding(each, *each.http.split()) for each in operations().values() if each.http]
    return sorted(exposed, key=lambda binding: binding.path)


@dataclass
class HttpCaller(Caller):
    """A request that has passed the guard. Without a token, it has sent that of the node."""

    sends_json: bool = True
    path: str = ""

    @classmethod
    def of(cls, node: Node, request: Request) -> HttpCaller:
        kernel, scope = node._kernel, request.scope
        timeout = READ_TIMEOUT if request.method in ("GET", "HEAD") else WRITE_TIMEOUT
        caller = cls(node, kernel.runtime.clock, kernel.access, timeout, scope[TOKEN])
        caller.headers, caller.path = (
            request.headers,
            scope["path"].removeprefix(scope["root_path"]),
        )
        return caller

    async def authorize(self, operation: Operation, arguments: Arguments) -> Identity | None:
        scope = operation.scope_for(arguments) if operation.scope_for else operation.scope
        check_scope(self.token, scope)
        if not self.token:
            return None
        resource = operation.resource or operation.name
        # A call needs no log line, because its trace names the account.
        changes = self.path if operation.is_mutation and resource != "call" else ""
        return await self.node._auth.admit(self.token, resource, scope, changes=changes)

    def wait_for(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the node's thread, and block until it has finished."""
        result: T = self.node._for_threads._bridge.run(coroutine)
        return result


class OperationEndpoint:
    """The ASGI application of one operation."""

    def __init__(self, binding: HttpBinding, find: Callable[[], Node], threads: Threads) -> None:
        self._binding = binding
        self._operation = binding.operation
        self._version_reader = binding.version_reader()
        self._find = find
        self._threads = threads
        self._readers = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            check_scope(scope[TOKEN], self._operation.scope)
            if self._binding.is_event_stream:
                return await self._stream(request, send)
            body = await read_body(request) if self._binding.has_body else b""
            response = await self._threads.run(partial(self._respond, request, body))
        except REQUEST_ERRORS as error:
            response = error_response(error)
            if response.status_code == 409 and {"if-match", "if-none-match"} & {*request.headers}:
                response.status_code = 412
        await response(scope, receive, send)

    def _arguments(self, request: Request, body: bytes = b"") -> dict[str, Any]:
        if not self._binding.has_body:
            types = {each.name: each.type for each in self._operation.parameters}
            given = {k: _parse_query(v, types.get(k)) for k, v in request.query_params.items()}
        elif self._operation.cloudevents:
            given = {"events": cloudevents.parse(request.headers, body)}
        else:
            try:
                given = msgspec.json.decode(body, type=dict[str, Any])
            except DECODE_ERRORS as error:
                raise RejectedError(f"the request body must be a JSON object: {error}") from error
        if repeated := given.keys() & request.path_params:
            raise RejectedError(f"{', '.join(sorted(repeated))} is already given in the path")
        return given | {name: unquote(value) for name, value in request.path_params.items()}

    def _respond(self, request: Request, body: bytes) -> Response:
        operation, arguments = self._operation, self._arguments(request, body)
        caller, is_read = HttpCaller.of(self._find(), request), self._binding.method == "GET"
        result, meta = caller.wait_for(self._invoke(caller, arguments))
        if operation.cloudevents and not is_read:
            return Response(status_code=204, headers=HEADERS)
        if operation.cloudevents:
            events = [cloudevents.to_json(event, caller.node.cluster) for event in result]
            return json_response(events, media_type=cloudevents.BATCH)
        if is_read and operation.is_absent(result):
            raise RejectedError(f"{unquote(caller.path)} does not exist", reason="unknown_endpoint")
        response = json_response({"meta": meta, "data": result})
        if self._version_reader and hasattr(result, "version"):
            response.headers["ETag"] = tag = f'"{result.version}"'
            if is_read and tag in request.headers.get("if-none-match", ""):
                return Response(status_code=304, headers={**HEADERS, "ETag": tag})
        return response

    async def _invoke(self, caller: HttpCaller, arguments: dict[str, Any]) -> tuple[Any, Any]:
        """Return the result and the metadata of a request. This runs in the node's thread."""
        started, items = time.monotonic(), list[Any]()

        async def collect(item: Any) -> None:
            items.append(item)

        caller.send = collect
        if self._version_reader and self._binding.takes("if_version"):
            arguments |= await self._precondition(caller, arguments)
        result = await self._operation.invoke(caller, arguments)
        duration = round(1000 * (time.monotonic() - started), 1)
        meta = ResponseMeta(caller.node.name, milliseconds(time.time()), duration)
        if self._binding.method == "GET":
            self._add_coverage(meta, caller.node, getattr(result, "missing", caller.missing))
        return items if self._operation.is_stream else result, meta

    def _add_coverage(
        self, meta: ResponseMeta, node: Node, missing: tuple[str, ...] | None
    ) -> None:
        states = {member.name: member.state.name.lower() for member in current_members(node)}
        meta.nodes = len(states)
        if self._operation.local:
            status = node.statistics()
            index = status.raft_applied_index
            meta.responded, meta.missing = 1, []
            meta.replica = ReplicaPosition(index, status.raft_commit_index - index)
        else:
            meta.missing = [
                MissingNode(name, "timeout" if state == "alive" else state)
                for name, state in states.items()
                # If the operation didn't query every node, gossip says which can't have responded.
                if (state != "alive" if missing is None else name in missing)
            ]
            meta.responded = len(states) - len(meta.missing)

    async def _precondition(self, caller: HttpCaller, arguments: Arguments) -> dict[str, Any]:
        """Translate conditional headers into the argument `if_version`, where 0 means absent."""
        match caller.headers.get("if-match"), caller.headers.get("if-none-match"):
            case None, None:
                return {}
            case None, "*":
                version = "0"
            case str(tag), None if re.fullmatch(ETAG, tag):
                version = tag.strip('"')
            case "*", None:
                assert self._version_reader is not None
                writer = self._operation
                # This read is part of the write, so the scope of the write authorizes it.
                reader = replace(
                    self._version_reader,
                    scope=writer.scope,
                    resource=writer.resource or writer.name,
                    mutates=False,
                )
                names = {name: arguments[name] for name in self._binding.path_names}
                version = str(getattr(await reader.invoke(caller, names), "version", 0))
                if version == "0":
                    raise ConflictError("there is no value to replace", reason="absent")
            case _:
                raise RejectedError(
                    "send * or the `ETag` of an earlier response as `If-Match`, or send "
                    "`If-None-Match: *`"
                )
        (kind,) = (each.type for each in self._operation.parameters if each.name == "if_version")
        return {"if_version": _parse_query(version, kind)}

    async def _stream(self, request: Request, send: Send) -> None:
        if self._readers >= self._operation.readers:
            raise OverloadedError(
                f"the node is already streaming {request.url.path} to {self._readers} readers; "
                "close one of them"
            )

        def subscribe() -> StreamReader:
            caller = HttpCaller.of(self._find(), request)
            return StreamReader(self._operation, caller, self._arguments(request))

        self._readers += 1
        reader = None
        try:
            reader = await self._threads.run(subscribe)
            # Waiting until the operation has started lets its errors determine the status.
            chunks = _until_stopped(reader, await reader.read(READ_TIMEOUT), request)
            response = StreamingResponse(chunks, headers=HEADERS, media_type="text/event-stream")
            await response(request.scope, request.receive, send)
        finally:
            self._readers -= 1
            if reader is not None:
                reader.cancel()


def _parse_query(text: str, kind: Any) -> Any:
    """Convert a query value. An invalid one is returned as it is, for `invoke` to report."""
    with suppress(*DECODE_ERRORS):
        return msgspec.convert(text, kind, strict=False)
    with suppress(ValueError, *DECODE_ERRORS):
        if kind in (UnixTime, UnixTime | None):
            return datetime.fromisoformat(text).timestamp()
        return msgspec.json.decode(text)
    return text


class StreamReader:
    """Runs a stream in the node's thread, and returns its items as server-sent events."""

    _STARTED = object()

    def __init__(self, operation: Operation, caller: HttpCaller, arguments: Arguments) -> None:
        self._operation = operation
        self._caller = caller
        self._arguments = arguments
        self._error: Exception | None = None
        self._sender, self._receiver = trio.open_memory_channel[Any](STREAM_BUFFER)
        caller.send = self._sender.send
        caller.started = partial(self._sender.send, self._STARTED)
        self.cancel = caller.node._portal.send(self._produce(), lambda: None).cancel

    async def read(self, timeout: float) -> bytes:
        """Return the next events, a comment after the timeout, or nothing at the end."""
        return await anyio.to_thread.run_sync(
            self._read, timeout, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1)
        )

    def _read(self, timeout: float) -> bytes:
        items = self._caller.wait_for(self._receive(timeout))
        if items is None:
            return b""
        items = [item for item in items if item is not self._STARTED]
        if self._operation.cloudevents:
            items = [cloudevents.to_json(item, self._caller.node.cluster) for item in items]
        return b"".join(b"data: %b\n\n" % encode(item) for item in items) or b":\n\n"

    async def _produce(self) -> None:
        with self._sender:
            try:
                await self._operation.invoke(self._caller, self._arguments)
            except Exception as error:
                self._error = error

    async def _receive(self, timeout: float) -> list[Any] | None:
        items = []
        try:
            with trio.move_on_after(timeout), suppress(trio.WouldBlock):
                items.append(await self._receiver.receive())
                while len(items) < STREAM_BUFFER:
                    items.append(self._receiver.receive_nowait())
        except trio.EndOfChannel:
            if not items and self._error is not None:
                raise self._error from self._error.__cause__
            if not items:
                return None
        await self._caller.authorize(self._operation, self._arguments)  # The token may be revoked.
        return items


async def _until_stopped(
    reader: StreamReader, chunk: bytes, request: Request
) -> AsyncIterator[bytes]:
    # Uvicorn waits for all responses without telling them that it is stopping. In the main thread
    # it handles signals itself, and `Server` runs it in another thread.
    handler = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    server = getattr(request.app.state, "server", handler)
    # It's too late for an error status. A client that reconnects receives the error.
    with suppress(*REQUEST_ERRORS):
        while chunk and not getattr(server, "should_exit", False):
            yield chunk
            chunk = await reader.read(HEARTBEAT)
