"""Operations on the logs, metrics and traces of the whole cluster."""

from collections.abc import AsyncIterator, Mapping
from math import inf
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

import microos.log
import microos.metrics
import microos.trace
from microos._admin.output import (
    Output,
    TextTable,
    if_empty,
    missing_notice,
    project,
    table,
    time_cell,
)
from microos._admin.parameters import HIDDEN, CliSyntax, ServiceName, UnixTime
from microos._admin.registry import GROUPS, AdminCaller, Arguments, http_operation, operation
from microos._admin.short_ids import NODE_ID, PREFIX, TRACE_ID, unique_id
from microos._base import limits
from microos._base.telemetry.log_record import format_value
from microos.errors import RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["log"] = "Change log levels at runtime."

Level = Literal["debug", "info", "warning", "error", "critical"]


class LogLevelSet(Struct):
    logger: str
    level: str
    """The new level, or an empty string if the override was removed."""


class MetricDescription(Struct):
    name: str
    kind: str
    labels: tuple[str, ...]
    help: str


class MetricTotal(Struct, kw_only=True):
    """The sum of a metric across all nodes. Quantiles are only set for histograms."""

    name: str
    value: float
    p50: float | UnsetType = UNSET
    p90: float | UnsetType = UNSET
    p99: float | UnsetType = UNSET
    missing: tuple[str, ...]


class TraceTree(Struct):
    id: str
    spans: "list[microos.trace.SpanRow]"
    missing: tuple[str, ...]
    cause: str = ""
    """The ID of the span in which the trace's failure originated, if the trace failed."""


@operation("logs", scope="microos:log:read", http="GET /logs")
async def logs(
    node: Node,
    *,
    service: ServiceName = "",
    on: Annotated[str, HIDDEN, NODE_ID] = "",
    level: Level = "info",
    text: str = "",
    trace: Annotated[str, CliSyntax(metavar="ID")] = "",
    since: UnixTime | None = None,
    after: Annotated[Mapping[str, float], HIDDEN] = {},
    limit: Annotated[int, Meta(ge=1, le=limits.LOG_RECENT_MAX)] = 100,
    timeout: float,
) -> "microos.log.LogQueryResult":
    """Print or follow the logs of all nodes.

    Each process buffers its most recent log lines in memory, and this command merges the lines from
    all processes in timestamp order. Application logs are included only if the application has
    called `microos.log.setup()`.

    Args:
        service: Show only lines from nodes that host this service.
        level: The minimum level to show.
        text: Show only lines that contain this string.
        trace: Show only lines logged within this trace. A unique prefix of the ID is enough.
        since: Show only lines since this time, such as 10m (ago) or 2026-12-31T18:00.
        limit: The number of most recent lines to show. Default: 100, or 1000 with --since.

    Examples:
        microos logs --level warning --since 10m
        microos logs -f --service orders
        microos logs --node shop-2
        microos logs --trace 4bf92f35
    """
    node_name = _member_name(node, on) if on else ""

    # The time from which to read each node's lines. The entries of `after` take precedence over
    # `since`, because they say how far a previous request got.
    if since is None:
        start_times = after
    else:
        start_times = {member.name: since for member in node.members()} | dict(after)

    # Wait only half of the time for other nodes, so that a partial result still arrives in time.
    page = await node.logs.read(
        service=service,
        node=node_name,
        level=level,
        text=text,
        trace=trace,
        after=start_times,
        limit=limit,
        timeout=timeout / 2,
    )
    # Reject an abbreviated ID that matches the lines of several traces. The stored spans can't tell
    # us that, because they may be evicted before the log lines.
    if trace:
        unique_id("trace", trace, (line.trace for line in page.lines))
    return page


def _member_name(node: Node, name_or_id: str) -> str:
    for member in node.members():
        if name_or_id in (member.name, member.node_id):
            return member.name
    raise RejectedError(f"node {name_or_id!r} not found; `microos members` lists the nodes")


@http_operation("logs.tail", "GET /logs/tail", scope="microos:log:read", resource="logs")
async def tail_logs(
    node: Node,
    service: ServiceName = "",
    on: Annotated[str, NODE_ID] = "",
    level: Level = "info",
    text: str = "",
    trace: str = "",
    since: UnixTime | None = None,
    *,
    caller: AdminCaller,
) -> "AsyncIterator[microos.log.LogLine]":
    """Stream the log lines of all nodes, from now on or since a given time."""
    from microos.log._logs import newest_times

    # The time from which to read each node's lines, which advances with every line.
    start = caller.clock.wall() if since is None else since
    start_times = {member.name: start for member in node.members()}
    if since is None:
        # A line's time comes from the clock of the node that logged it. If that clock is behind
        # ours, new lines would seem older than `start`, so begin after each node's newest line.
        start_times |= await newest_times(node.logs, level, caller.timeout / 2)

    # Poll once a second until the client cancels the stream.
    while True:
        page = await logs(
            node,
            service=service,
            on=on,
            level=level,
            text=text,
            trace=trace,
            after=start_times,
            limit=limits.LOG_RECENT_MAX,
            timeout=caller.timeout,
        )
        for line in page.lines:
            start_times[line.node] = line.time
            yield line
        # Even if there were no lines, tell the client that its filters are valid and we're polling.
        await caller.confirm_start()
        await caller.clock.sleep(1.0)


@operation(
    "log.level",
    scope="microos:log:write",
    http="PUT /log-levels/{logger}",
    show=lambda _, given: [f"{given['logger']} {given['level']}"],
)
async def set_level(
    node: Node,
    logger: Annotated[str, Meta(min_length=1, max_length=limits.CONFIG_PATH_LENGTH)],
    level: Literal[Level, "default"],
    *,
    seconds: Annotated[float, Meta(gt=0.0), CliSyntax("--for")] | None = None,
    timeout: float,
) -> LogLevelSet:
    """Set the level of a Python logger in all processes.

    The level also applies to the logger's descendants. The level `default` removes the override.

    Args:
        seconds: Remove the override after this duration. Default: never.

    Examples:
        microos log level shop.orders debug --for 5m
        microos log level shop.orders default
    """
    chosen = "" if level == "default" else level
    await node.logs.set_level(logger, chosen, seconds=seconds or inf, timeout=timeout)
    return LogLevelSet(logger, chosen)


@operation(
    "metrics", scope="microos:metrics:read", command=None, show=table("name kind labels help")
)
async def list_metrics(node: Node) -> list[MetricDescription]:
    """List the metrics that are registered on this node."""
    families = sorted(node.metrics.collect(), key=lambda family: family.name)
    return [project(MetricDescription, each, labels=each.label_names) for each in families]


def _show_total(total: Any, _: Arguments) -> Output:
    quantiles = "".join(f" {key}={total[key]:.4g}" for key in ("p50", "p90", "p99") if key in total)
    yield f"{total['value']:.15g}{quantiles}"
    yield from missing_notice(total["missing"])


@operation("metrics.cluster", scope="microos:metrics:read", command=None, show=_show_total)
async def sum_metric(
    node: Node,
    name: Annotated[str, Meta(min_length=1, max_length=limits.LABEL_LENGTH)],
    labels: Mapping[str, str] = {},
    *,
    timeout: float,
) -> MetricTotal:
    """Return the sum of a metric over all nodes."""
    summed = await node.metrics.cluster(name, timeout=timeout / 2, **labels)
    total = MetricTotal(name=summed.name, value=summed.value, missing=summed.missing)
    if summed.distribution.count:
        total.p50, total.p90, total.p99 = map(summed.quantile, (0.5, 0.9, 0.99))
    return total


@operation("history", scope="microos:node:read", command=None, binary=True)
async def history(node: Node, *, timeout: float) -> "microos.metrics.TrafficHistory":
    """Return the latest traffic report from every node."""
    return await node.history.read(is_live=True, timeout=min(timeout / 2, 0.8))


def _show_traces(matches: Any, _: Arguments) -> Output:
    yield TextTable(
        matches["traces"],
        "time id ms name node status error",
        time=time_cell("time", "%H:%M:%S"),
        ms=lambda row: f"{row['duration'] * 1000:.1f}",
        error=lambda row: row.get("error", ""),
    )
    yield from missing_notice(matches["missing"])


@operation("traces", scope="microos:trace:read", http="GET /traces", show=_show_traces)
async def search_traces(
    node: Node,
    *,
    service: ServiceName = "",
    on: Annotated[str, CliSyntax(metavar="NODE"), NODE_ID] = "",
    text: str = "",
    failed: bool = False,
    slower: Annotated[float, Meta(ge=0.0)] = 0.0,
    since: UnixTime = 0.0,
    until: Annotated[float, HIDDEN] | None = None,
    limit: Annotated[int, Meta(ge=1, le=limits.TRACE_RESULTS_MAX)] = 10,
    timeout: float,
) -> "microos.trace.TraceSearchResult":
    """List recent traces, newest first.

    Failed and slow traces are stored for an hour; each node stores at most `trace.rate` traces per
    second. Other traces are available only while their spans are still in memory.

    Args:
        service: Show only traces that involve this service.
        on: Show only traces that involve this node.
        text: Show only traces with this string in any span's name, error or attributes. Also
            accepts key=value, a trace ID or its prefix, a span ID, or an event ID.
        failed: Show only traces with a failed span, not counting rejections and calls that
            succeeded after a retry.
        slower: Show only traces with a span that took at least this long.
        since: Show only traces since this time, such as 10m (ago) or 2026-12-31T18:00.
        limit: The maximum number of traces to show.

    Examples:
        microos traces --failed
        microos traces --service orders --slower 500ms
        microos traces --text order=o-4711
    """
    # Unlike `logs`, accept a name that no member has, because the traces of a node outlive it.
    names_by_id: dict[str, str] = {member.node_id: member.name for member in node.members()}
    node_name = names_by_id.get(on, on)

    # Wait only half of the time for other nodes, so that a partial result still arrives in time.
    return await node.traces.search(
        service=service,
        node=node_name,
        text=text,
        failed=failed,
        slower=slower,
        since=since,
        until=inf if until is None else until,
        limit=limit,
        timeout=timeout / 2,
    )


def _show_trace(trace: Any, _: Arguments) -> Output:
    rows = trace["spans"]
    # An error propagates up through every caller, so only show it on the span where it originated.
    propagated = {row["span"].get("parent") for row in rows if row["span"].get("error")}
    width = max((len(row["span"]["node"]) for row in rows), default=0)
    for row in rows:
        yield from _show_span(row, width, show_error=row["span"]["id"] not in propagated)
    yield from _show_tracebacks(rows, trace["cause"])
    yield from missing_notice(trace["missing"])


def _show_span(row: Any, node_width: int, *, show_error: bool) -> Output:
    """Show a span's line of the tree, and below it a line for each event and for its error."""
    span = row["span"]
    indent = "  " * row["depth"]
    times = f"{row['start'] * 1000:>9.1f} {span['duration'] * 1000:>9.1f} ms"
    title = _span_title(span)
    for name, value in span.get("fields", {}).items():
        title += f" {name}={format_value(value)}"
    if row["status"] in ("retried", "rejected"):
        title += f" ({row['status']})"
    yield f"{times}  {span['node']:<{node_width}}  {indent}{title}"

    notes = [text for _, text, *_ in span.get("events", ())]
    if show_error and span.get("error"):
        notes.append(span["error"])
    margin = " " * (23 + node_width)  # Skip the columns for the times and the node.
    for note in notes:
        yield f"{margin}  {indent}  {note}"


def _span_title(span: Any) -> str:
    """Return a span's kind and name. A Raft commit is named after its kind, so say it once."""
    return " ".join(dict.fromkeys((span["kind"], span["name"])))


def _show_tracebacks(rows: list[Any], cause: str) -> Output:
    """Show each distinct traceback once, with that of the cause last."""
    spans = [{**row["span"], "status": row["status"]} for row in rows]
    # The traceback of an enclosing span on the same node only adds outer frames.
    failed = [span for span in spans if span.get("traceback")]
    enclosing = {(span.get("parent"), span["node"]) for span in failed}
    innermost = [span for span in failed if (span["id"], span["node"]) not in enclosing]
    distinct = {span["traceback"]: span for span in innermost}
    for span in sorted(distinct.values(), key=lambda span: span["id"] == cause):
        note = " (retried)" if span["status"] == "retried" else ""
        yield ""
        yield f"{_span_title(span)} on {span['node']}{note}:"
        for line in span["traceback"].splitlines():
            yield f"  {line}".rstrip()


@operation(
    "trace",
    scope="microos:trace:read",
    http="GET /traces/{id}",
    is_absent=lambda trace: not trace.spans,
    not_found=if_empty("trace {id} not found; it may have expired", field="spans"),
    show=_show_trace,
)
async def read_trace(node: Node, id: Annotated[str, TRACE_ID], *, timeout: float) -> TraceTree:
    """Show the spans and tracebacks of one trace.

    Trace IDs appear in the output of `microos traces`, in log lines and in the console. You can
    abbreviate an ID to a unique prefix of at least four digits. The exit code is 1 if the trace
    isn't found.

    Example:
        microos trace 4bf92f35
    """
    from microos.trace._tree import find_cause, span_tree

    if PREFIX.fullmatch(id):  # The prefix didn't match any known trace ID.
        return TraceTree(id, [], ())
    trace = await node.traces.read(id, timeout=timeout / 2)
    rows = span_tree(trace.spans)
    cause = find_cause(rows)
    return TraceTree(trace.id, rows, trace.missing, "" if cause is None else cause.id)
