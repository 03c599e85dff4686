"""The admin operation that lets HTTP clients call RPC endpoints.

Unlike `microos call`, it collects a stream into one response, and continues the client's trace.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta, Struct

from microos._admin.operations.service_statistics import signature_of
from microos._admin.parameters import EndpointName
from microos._admin.registry import AdminCaller, http_operation
from microos._base import limits
from microos._node.internals import features_of
from microos._security.access import current_identity
from microos.errors import RejectedError, UncertainError

if TYPE_CHECKING:
    from microos._endpoints.stream import Stream
    from microos._node.node import Node

ITEMS_MAX = 1000


class CallOutcome(Struct):
    result: Any
    """The return value or, for a stream, up to 1,000 items received before the timeout."""
    is_complete: bool
    """False if the stream had more items."""
    duration_ms: float
    node: str
    """The node that responded."""
    trace_id: str


@http_operation(
    "call.collect", "POST /calls/{endpoint}", scope="microos:service:write", resource="call"
)
async def call(
    node: Node,
    endpoint: EndpointName,
    arguments: dict[str, Any] | list[Any] = {},
    timeout_s: Annotated[float, Meta(gt=0, le=30)] = 5.0,
    *,
    caller: AdminCaller,
) -> CallOutcome:
    """Call an endpoint, propagating the caller's account, trace context and deadline."""
    from microos._endpoints.stream import Stream
    from microos._telemetry.span_recorder import current_span, server_span

    positional, keywords = (arguments, {}) if isinstance(arguments, list) else ([], arguments)
    started, account = caller.clock.now(), current_identity()
    # A web application that mounts the API may already have started a span for the request.
    parent = caller.headers if current_span() is None else None
    with server_span("POST /calls", parent, endpoint=endpoint) as own:
        if account is not None:
            own["account"] = account.name
        try:
            called = features_of(node).calls.start_json(
                endpoint,
                (*positional,),
                keywords=keywords,
                idempotent=False,
                timeout=timeout_s,
                stream_timeout=timeout_s,
                only=None,
            )
            if isinstance(called, Stream):
                result, is_complete = await _collect_stream(called)
            else:
                result, is_complete = msgspec.json.decode(await called), True
        except RejectedError as error:
            service, _, function = endpoint.rpartition(".")
            schema = node.discovery.schema(service, function) or {}
            _name_argument(error, list(signature_of(schema)[0]["properties"]))
            raise
    last = own.trace.recorder.last_child_of(own)
    responder = ""
    if last is not None:
        responder = last.node or next((a.node for a in last.attempts if not a.error), "")
    duration = round(1000 * (caller.clock.now() - started), 3)
    return CallOutcome(result, is_complete, duration, responder, own.trace.id.hex())


async def _collect_stream(stream: Stream[bytes]) -> tuple[list[Any], bool]:
    """Collect items until the stream ends or times out, and return `(items, is_finished)`."""
    collected, size = [], 0
    async with stream as items:
        try:
            async for item in items:
                collected.append(msgspec.json.decode(item))
                size += len(item)
                if len(collected) == ITEMS_MAX or size > limits.MIB:
                    return collected, False
        except UncertainError as error:
            if error.reason != "deadline":
                raise
            return collected, False
    return collected, True


def _name_argument(error: RejectedError, names: list[str]) -> None:
    """Add the path of an invalid argument as a detail, naming the parameter as in `order.id`."""
    path = str(error.facts.get("path", ""))
    position = re.fullmatch(r"\$\[(\d+)\](.*)", path)
    if position is not None and int(position[1]) < len(names):
        path = f"$.{names[int(position[1])]}{position[2]}"
    if path.startswith("$."):
        path = path.removeprefix("$.")
        error.facts["details"] = [{"path": path, "message": str(error.facts.get("problem", ""))}]
