"""The admin operation that lets HTTP clients call RPC endpoints.

Unlike `microos call`, it accepts arguments by name, collects a stream into one response, and
continues the client's trace.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta, Struct

from microos._admin.operations.service_statistics import signature_of
from microos._admin.parameters import EndpointName
from microos._admin.registry import AdminCaller, view
from microos._base import limits
from microos._security.access import current_identity
from microos.errors import RejectedError, UncertainError

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.service._stream import Stream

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


@view("call.collect", "POST /calls", scope="microos:service:write", resource="call")
async def call(
    node: Node,
    endpoint: EndpointName,
    arguments: dict[str, Any] | list[Any] = {},
    timeout_s: Annotated[float, Meta(gt=0, le=30)] = 5.0,
    *,
    caller: AdminCaller,
) -> CallOutcome:
    """Call an endpoint, propagating the caller's account, trace context and deadline."""
    from microos._telemetry.span_recorder import SERVER, current_span, span
    from microos.service._stream import Stream

    service, _, function = endpoint.rpartition(".")
    schema = node.discovery.schema(service, function)
    parameters = signature_of(schema)[0] if schema else None
    ordered = (
        arguments
        if isinstance(arguments, list)
        else _order_arguments(endpoint, arguments, parameters)
    )
    started, account = caller.clock.now(), current_identity()
    # A web application that mounts the API may already have started a span for the request.
    parent = caller.headers if current_span() is None else None
    with span("POST /calls", parent=parent, endpoint=endpoint) as own:
        own._kind = SERVER
        if account is not None:
            own["account"] = account.name
        try:
            called = node._call_json(
                endpoint,
                (*ordered,),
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
            _name_argument(error, list(parameters["properties"]) if parameters else [])
            raise
    last = own._trace.recorder.last_child_of(own)
    responder = ""
    if last is not None:
        responder = last._node or next((a.node for a in last._attempts if not a.error), "")
    duration = round(1000 * (caller.clock.now() - started), 3)
    return CallOutcome(result, is_complete, duration, responder, own._trace.id.hex())


def _order_arguments(
    endpoint: str, given: Mapping[str, Any], parameters: Mapping[str, Any] | None
) -> list[Any]:
    """Convert named arguments to positional ones, using the endpoint's `parameters` schema."""
    if parameters is None:
        if not given:
            return []
        raise RejectedError(
            f"no schema found for endpoint {endpoint!r}, so its arguments can't be passed by "
            "name; check the name with `microos services`, or pass the arguments as a list",
            reason="unknown_endpoint",
        )
    schemas, names = parameters["properties"], list(parameters["properties"])
    problems = {name: "is not a parameter" for name in given if name not in names}
    problems |= {name: "is missing" for name in parameters["required"] if name not in given}
    if problems:
        text = ", ".join(f"{name!r} {problem}" for name, problem in problems.items())
        raise RejectedError(
            f"invalid arguments for {endpoint}: {text} (expected parameters: "
            f"{', '.join(names) or 'none'})",
            details=[{"path": name, "message": problem} for name, problem in problems.items()],
        )
    end = max((names.index(name) + 1 for name in given), default=0)
    return [given.get(name, schemas[name].get("default")) for name in names[:end]]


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
    """Rewrite the path of an invalid argument, such as `$[0].id`, to use the parameter's name."""
    position = re.fullmatch(r"\$\[(\d+)\](.*)", str(error.facts.get("path", "")))
    if position is not None and int(position[1]) < len(names):
        path = names[int(position[1])] + position[2]
        error.facts["details"] = [{"path": path, "message": str(error.facts.get("problem", ""))}]
