"""Operations that list services, call them, and route their traffic."""

from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

import microos.discovery
import microos.monitor
import microos.router
from microos._admin.output import (
    Acknowledged,
    Output,
    Renderer,
    StderrNotice,
    TextTable,
    if_empty,
    missing_notice,
    project,
    table,
    time_cell,
)
from microos._admin.parameters import CliSyntax, EndpointName, Json, ServiceName, UnixTime
from microos._admin.registry import AdminCaller, Arguments, operation
from microos._admin.short_ids import NODE_ID
from microos._base import limits
from microos._node.internals import features_of
from microos.errors import RejectedError, UnavailableError, UncertainError

if TYPE_CHECKING:
    from microos._node.node import Node

EndpointSchemas = dict[str, Any]
"""An endpoint's JSON schemas, whose structure depends on the application's types."""


class ServiceSummary(Struct):
    service: str
    health: str
    instances: int
    endpoints: tuple[str, ...]
    stale: bool
    """Whether the node has lost contact with most members."""
    down_since: float | None
    """When the service lost its last instance, as Unix time, or null if it has instances."""


class InstanceStatus(Struct):
    service: str
    version: str
    node: str
    name: str
    address: str
    labels: Mapping[str, str]
    endpoints: tuple[str, ...]
    state: str
    subscriptions: "tuple[microos.discovery.Subscription, ...]"
    health: str
    zone: str
    cluster: str
    stale: bool


class EngineFailure(Struct):
    engine: str
    """The setting that names the external engine, such as `kv.backend`."""
    node: str
    problem: str


class HealthReport(Struct):
    services: "list[microos.monitor.ServiceHealth]"
    checks: "list[microos.monitor.CheckResult]"
    missing: tuple[str, ...]
    engines: list[EngineFailure] | None
    """The engines that nodes can't use, or null if the caller lacks `microos:node:read`."""


class RunningContract(Struct):
    version: str
    node: str
    """One of the nodes that have this version and this contract."""
    contract: dict[str, Any]


class TrafficShare(Struct):
    service: str
    version: str
    share: str


def _health_cell(row: Mapping[str, Any]) -> str:
    return f"down since {time_cell('down_since')(row)}" if row.get("down_since") else row["health"]


def _catalog(columns: str) -> Renderer:
    def show(rows: Any, _: Arguments) -> Output:
        is_imported = any(row.get("cluster") for row in rows)
        yield TextTable(rows, f"{columns} cluster" if is_imported else columns, health=_health_cell)
        if any(row["stale"] for row in rows):
            yield StderrNotice(
                "warning: the node has lost contact with most members, so this list may be stale"
            )

    return show


@operation(
    "services",
    scope="microos:service:read",
    command=None,
    show=_catalog("service health instances endpoints"),
)
async def services(node: Node) -> list[ServiceSummary]:
    """List all services and their endpoints."""
    discovery = node.discovery
    return [
        ServiceSummary(
            each.service,
            each.health,
            each.passing + each.warning + each.critical,
            discovery.endpoints(each.service),
            discovery.is_stale,
            each.down_since,
        )
        for each in node.monitor.services()
    ]


@operation(
    "instances",
    scope="microos:service:read",
    command=None,
    not_found=if_empty("no instance of service {service!r} found"),
    show=_catalog("service version address state health name endpoints labels"),
)
async def instances(node: Node, service: ServiceName) -> list[InstanceStatus]:
    """List the instances of a service."""
    stale = node.discovery.is_stale
    return [
        project(InstanceStatus, each, stale=stale) for each in node.discovery.instances(service)
    ]


def _show_changes(changes: Any, _: Arguments) -> Output:
    rows = []
    for change in changes:
        instance = change["after"] or change["before"]
        kind = "crashed" if change.get("crashed") else change["kind"]
        rows.append({**instance, "time": change["time"], "change": kind})
    columns = "time change service name version address state health"
    yield TextTable(rows, columns, time=time_cell("time", "%H:%M:%S"))


@operation("changes", scope="microos:service:read", command=None, show=_show_changes)
async def changes(
    node: Node,
    service: ServiceName = "",
    *,
    after: UnixTime = 0.0,
    limit: Annotated[int, Meta(ge=1, le=limits.INSTANCE_CHANGES_MAX)] = 100,
    offset: Annotated[int, Meta(ge=0)] = 0,
) -> "list[microos.discovery.InstanceChange]":
    """List recent changes to service instances, newest first."""
    return list(node.discovery.history(service, after=after, limit=limit, offset=offset))


@operation(
    "schema",
    scope="microos:service:read",
    command=None,
    show=lambda schemas, _: [msgspec.json.format(msgspec.json.encode(schemas))],
)
async def schema(node: Node, endpoint: EndpointName) -> EndpointSchemas:
    """Return the JSON schemas of an endpoint's arguments, result and errors."""
    service, _, name = endpoint.rpartition(".")
    schemas = node.discovery.schema(service, name)
    if schemas is None:
        raise RejectedError(
            f"no schema found for {endpoint}, or it is unreadable; "
            "`microos services` lists all endpoints"
        )
    return schemas


@operation("contracts", scope="microos:service:read", command=None)
async def contracts(
    node: Node, service: ServiceName, *, version: str | None = None, timeout: float
) -> list[RunningContract]:
    """Return each distinct version and contract among the instances of a service."""
    from microos._endpoints.remote import remote

    listed = node.discovery.instances(service)
    if listed and all(each.cluster for each in listed):
        raise RejectedError(
            f"{service} is imported from cluster {listed[0].cluster!r}; use its contract file"
        )
    # Only our own nodes have contracts, unlike registered HTTP servers and imported instances.
    running = [each for each in listed if not (each.is_registered or each.cluster)]
    if listed and not running:
        raise RejectedError(f"{service} is a registered HTTP service, so it has no contract")
    selected = [each for each in running if version in (None, each.version)]
    if not running:
        raise RejectedError(f"no instance of {service} is running; `microos services` lists all")
    if not selected:
        versions = ", ".join(sorted({each.version for each in running}))
        raise RejectedError(f"no instance of {service} has the version {version}, only {versions}")

    # Ask every instance, because code can change without its version. For the same reason, one that
    # doesn't answer fails the operation.
    ask = remote("microos.contract", returns=str, idempotent=True)
    distinct = {}
    for each in selected:
        try:
            text = await node.with_options(node=each.node, timeout=timeout / 2).call(ask, service)
        except (UnavailableError, UncertainError) as error:
            raise UnavailableError(
                f"{each.name} didn't send the contract of {service} {each.version}; check that "
                "instance, or use the file with that version's contract"
            ) from error
        if (each.version, text) not in distinct:
            contract = msgspec.json.decode(text, type=dict[str, Any])
            distinct[each.version, text] = RunningContract(each.version, each.name, contract)
    return [distinct[key] for key in sorted(distinct)]


def _show_health(report: Any, _: Arguments) -> Output:
    yield TextTable(
        report["services"], "service health passing warning critical", health=_health_cell
    )
    if failed := [check for check in report["checks"] if check["state"] != "passing"]:
        yield TextTable(failed, "service check node state note", check=lambda row: row["name"])
    if report["engines"]:
        yield TextTable(report["engines"], "engine node problem")
    yield from missing_notice(report["missing"])


@operation("health", scope="microos:service:read", show=_show_health)
async def health(
    node: Node, service: ServiceName = "", *, timeout: float, caller: AdminCaller
) -> HealthReport:
    """Show the health of services and their failing checks.

    The table counts each service's instances by health state. A service without instances is
    listed as down until it returns or you run `microos forget service`. With SERVICE, only that
    service is shown. With --json, the output includes the passing checks too.

    External engines that a node can't use are listed last, if you have the scope
    `microos:node:read`. They don't affect the health of any service.

    Examples:
        microos health
        microos health orders --json
    """
    checked = await node.monitor.checks(service=service, timeout=timeout / 2)
    matching = [each for each in node.monitor.services() if service in ("", each.service)]
    engines = None
    if caller.access.has_scope("doctor", "microos:node:read"):
        engines = [
            EngineFailure(*each)
            for each in await features_of(node).health_reports.failing_engines(timeout / 4)
        ]
    return HealthReport(matching, checked.checks, checked.missing, engines)


@operation(
    "call", scope="microos:service:write", show=lambda result, _: [msgspec.json.encode(result)]
)
async def call(
    node: Node,
    endpoint: EndpointName,
    arguments: Annotated[tuple[Json, ...], CliSyntax(metavar="ARGUMENT")] = (),
    *,
    keywords: Annotated[Mapping[str, Json], CliSyntax("--arg")] = {},
    idempotent: bool = False,
    on: Annotated[str, CliSyntax(metavar="NODE", complete="members"), NODE_ID] | None = None,
    version: Annotated[str, CliSyntax(metavar="VERSION")] | None = None,
    labels: Annotated[Mapping[str, str], CliSyntax("--label")] = {},
    in_cluster: Annotated[str, CliSyntax(metavar="NAME")] | None = None,
    fallback: Literal["none", "any"] = "none",
    timeout: float,
) -> AsyncIterator[Json]:
    """Call an endpoint and print its result as JSON.

    Each ARGUMENT is JSON, so enclose strings in double quotes or pass --text. Put -- before
    arguments that start with a minus sign. Bytes in the result are base64-encoded.

    For a streaming endpoint, the command prints one line per item until the stream ends or you
    press Ctrl-C. --timeout doesn't apply to streams.

    Args:
        keywords: Pass a keyword argument, whose VALUE is JSON like an ARGUMENT.
        idempotent: Retry the call even if it may already have run, provided that the endpoint is
            declared idempotent.
        on: Send the call to the node with this name or ID.
        version: Call only instances that run this version.
        labels: Call only instances with this label.
        in_cluster: Send the call to the cluster that the peering with this name leads to, or keep
            it in this cluster by passing its label.
        fallback: Set to `any` to fall back to other instances if no matching instance is available.

    Examples:
        microos call stock.left '"book"'
        microos call stock.left book --text --on shop-2
        microos call orders.list --arg limit=10 --arg 'status="open"'
        microos call payments.charge '"o-1"' '"4711"' 995 --timeout 2s
        microos call orders.place '{"item": "book", "count": 1}' '"ann"'
    """
    from microos._endpoints.remote import call_options
    from microos._endpoints.stream import Stream

    _, _, selector = call_options(
        node.cluster, node=on, version=version, labels=labels, cluster=in_cluster, fallback=fallback
    )
    stream_or_call = features_of(node).calls.start_json(
        endpoint,
        arguments,
        keywords=keywords,
        idempotent=idempotent,
        timeout=timeout,
        only=selector,
    )

    if isinstance(stream_or_call, Stream):
        async with stream_or_call as items:
            async for item in items:
                yield msgspec.json.decode(item)
    else:
        # This operation is always a stream, so an ordinary endpoint's result is its only item.
        yield msgspec.json.decode(await stream_or_call)


@operation("routes", scope="microos:route:read", command=None, show=table("service version share"))
async def routes(node: Node, service: ServiceName = "") -> list[TrafficShare]:
    """List the traffic splits of one service or of all services."""
    rows = []
    for name, shares in sorted(node.routes.all().items()):
        split_service, _, _ = name.partition("@")
        if service in ("", split_service):
            for version, share in sorted(shares.items()):
                rows.append(TrafficShare(name, version, f"{100 * share:g}%"))
    return rows


@operation("route", scope="microos:route:write", http="PUT /traffic/{service}", command=None)
async def split(
    node: Node, service: ServiceName, shares: dict[str, float], *, timeout: float
) -> Acknowledged:
    """Split a service's traffic by version or label. An empty mapping removes the split."""
    await node.routes.split(service, shares, timeout=timeout)
    return Acknowledged()


@operation(
    "explain",
    scope="microos:route:read",
    command=None,
    not_found=if_empty("no instance found for endpoint {endpoint!r}"),
    show=table("node version zone score reasons"),
)
async def explain(node: Node, endpoint: EndpointName) -> "list[microos.router.RankedInstance]":
    """List an endpoint's instances in the router's order of preference, and explain each rank."""
    return list(node.router.explain(endpoint))
