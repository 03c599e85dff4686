"""The admin operation that lets HTTP clients call RPC endpoints.

Unlike `microos call`, it collects a stream into one response, and continues the client's trace.
"""

import re
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta, Struct

from microos._admin.operations.service_statistics import checked_schema, signature_of
from microos._admin.parameters import EndpointName
from microos._admin.registry import AdminCaller, http_operation
from microos._base import limits
from microos._base.security.actors import current_identity
from microos._node.internals import features_of
from microos.errors import RejectedError, UncertainError

if TYPE_CHECKING:
    from microos._base.telemetry.recorded_span import RecordedSpan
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
    "call.collect",
    "POST /calls/{endpoint}",
    scope="microos:service:write",
    resource="call",
    is_traffic=True,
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
    started = caller.clock.now()
    with request_span("POST /calls", caller, endpoint=endpoint) as span:
        try:
            result, is_complete = await _call_and_collect(node, endpoint, arguments, timeout_s)
        except RejectedError as error:
            _add_argument_detail(error, _parameter_names(node, endpoint))
            raise

    responder = _responder_of(span)
    return CallOutcome(
        result=result,
        is_complete=is_complete,
        duration_ms=round(1000 * (caller.clock.now() - started), 3),
        node=responder,
        trace_id=span.trace.id.hex(),
    )


def request_span(name: str, caller: AdminCaller, **fields: str) -> RecordedSpan:
    """Return a span that continues the client's trace, if its headers name one."""
    from microos._base.telemetry.open_span import server_span
    from microos._base.telemetry.recorded_span import current_span

    # A web application that mounts the API has continued it already. Without an explicit parent,
    # our span becomes a child of the application's.
    parent = caller.headers if current_span() is None else None
    account = current_identity()
    if account is not None:
        fields["account"] = account.name
    return server_span(name, parent, **fields)


def _responder_of(span: RecordedSpan) -> str:
    """Return the node that responded to a request's call, or an empty string if it is unknown."""
    from microos._base.telemetry.span_recorder import recorder_of

    # The router doesn't return which node responded, but it records that in the call's span.
    call_span = recorder_of(span).last_child_of(span)
    if call_span is None:
        return ""
    successful_nodes = (attempt.node for attempt in call_span.attempts if not attempt.error)
    return call_span.node or next(successful_nodes, "")


async def _call_and_collect(
    node: Node, endpoint: str, arguments: dict[str, Any] | list[Any], timeout: float
) -> tuple[Any, bool]:
    """Call an endpoint, and return its result and whether that result is complete."""
    from microos._endpoints.stream import Stream

    positional = tuple(arguments) if isinstance(arguments, list) else ()
    keywords = arguments if isinstance(arguments, dict) else {}
    called = features_of(node).calls.start_json(
        endpoint,
        positional,
        keywords=keywords,
        idempotent=None,
        timeout=timeout,
        stream_timeout=timeout,
        only=None,
    )
    if isinstance(called, Stream):
        return await _collect_stream(called)
    return msgspec.json.decode(await called), True


async def _collect_stream(stream: Stream[bytes]) -> tuple[list[Any], bool]:
    """Collect items until the stream ends or times out, and return `(items, is_finished)`."""
    collected = []
    size = 0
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


def _parameter_names(node: Node, endpoint: str) -> list[str]:
    service, _, function = endpoint.rpartition(".")
    schema = checked_schema(endpoint, node.discovery.schema(service, function))
    parameters, _result = signature_of(schema)
    return list(parameters["properties"])


def _add_argument_detail(error: RejectedError, names: list[str]) -> None:
    """Add the path of an invalid argument as a detail, naming the parameter as in `order.id`."""
    path = str(error.facts.get("path", ""))
    position = re.fullmatch(r"\$\[(\d+)\](.*)", path)
    if position is not None:  # A positional argument, as in `$[0].id`.
        index = int(position[1])
        if index < len(names):
            path = f"$.{names[index]}{position[2]}"
    if path.startswith("$."):
        path = path.removeprefix("$.")
        error.facts["details"] = [{"path": path, "message": str(error.facts.get("problem", ""))}]
