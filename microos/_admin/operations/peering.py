"""Operations that export services and topics to other clusters, and import theirs."""

from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from microos._admin.output import Output, StderrNotice, if_empty, table
from microos._admin.parameters import CliSyntax, file_contents, key_in_file
from microos._admin.registry import GROUPS, Arguments, operation
from microos._base import limits
from microos._base.security.scopes import ADMIN, EXPORT_PREFIX, EXPORT_SERVICE, EXPORT_TOPIC
from microos._node.internals import features_of
from microos._peering.status import PeeringAdded, PeeringStatus
from microos.errors import ConflictError, RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["peering"] = """Let clusters use each other's services and topics.

    Run `export` in the cluster that provides them, and `add` in the one that uses them.
    """

Name = Annotated[str, Meta(min_length=1, max_length=limits.LABEL_LENGTH)]
_Names = Annotated[tuple[str, ...], Meta(max_length=limits.ACCOUNT_ITEMS)]
Services = Annotated[_Names, CliSyntax("--service", "SERVICE")]
FailoverServices = Annotated[_Names, CliSyntax("--failover", "SERVICE")]
Topics = Annotated[_Names, CliSyntax("--topic", "PATTERN")]
Certificates = Annotated[
    str, Meta(max_length=256 * limits.KIB), CliSyntax("--ca-file", "FILE", file_contents)
]


class Export(Struct):
    name: str
    credential: str | None
    """None if the export existed already, in which case it keeps its credential."""


class PeeringChanged(Struct):
    name: str


def _require_something(arguments: Arguments) -> None:
    if not (arguments.get("services") or arguments.get("failover") or arguments.get("topics")):
        raise ValueError("name at least one --service or --topic")


def _show_export(export: Any, _: Arguments) -> Output:
    if export["credential"] is None:
        return [StderrNotice(f"export {export['name']} updated; its credential stays the same")]
    return [export["credential"]]


@operation("peering.export", scope=ADMIN, check=_require_something, show=_show_export)
async def export(
    node: Node, name: Name, *, services: Services = (), topics: Topics = (), timeout: float
) -> Export:
    """Offer services and topics, and print the credential for them.

    This creates the account NAME, which can do nothing else. Its credential is shown only once.
    Running the command again replaces what is exported, and `microos account delete NAME` ends the
    access.

    Args:
        services: Export this service's endpoints.
        topics: Export the durable events of this topic or pattern.

    Examples:
        microos peering export eu --service rate --topic 'order.*' > eu.credential
    """
    from microos._peering.checks import check_exportable

    kernel = features_of(node).kernel
    if kernel.keyring is None:
        raise RejectedError(
            "exporting requires a cluster secret; generate one with `microos keygen`, and set "
            "MICROOS_SECRET on all nodes",
            reason="no_secret",
        )
    check_exportable(kernel.settings, services, topics)
    scopes = [EXPORT_SERVICE + each for each in services] + [EXPORT_TOPIC + each for each in topics]

    accounts = node.auth.accounts
    name = name.lower()
    existing = next((each for each in accounts.list() if each.name == name), None)
    if existing is None:
        secret = await accounts.create(name, scopes=scopes, timeout=timeout)
        return Export(name, f"{name}:{secret}")
    if not any(each.startswith(EXPORT_PREFIX) for each in existing.scopes):
        raise ConflictError(f"account {name!r} exists; choose another name", reason="exists")
    await accounts.update(name, scopes=scopes, timeout=timeout)
    return Export(name, None)


def _show_added(added: Any, _: Arguments) -> Output:
    name = added["name"]
    labels = {
        "only_imported": f"never run in this cluster, so calls go to {name}",
        "ambiguous": "imported from several clusters, so calls need cluster= unless they fail over",
        "removed_services": "no longer imported",
        "removed_failover": "no longer failing over",
        "removed_topics": "no longer copied",
    }
    lines = [f"{label}: {', '.join(added[key])}" for key, label in labels.items() if added[key]]
    return [f"peering {name} added", *lines]


@operation("peering.add", scope=ADMIN, check=_require_something, show=_show_added)
async def add(
    node: Node,
    name: Name,
    urls: Annotated[
        tuple[str, ...],
        Meta(min_length=1, max_length=limits.PEERING_URLS_MAX),
        CliSyntax(metavar="URL"),
    ],
    *,
    credential: Annotated[
        str,
        Meta(max_length=limits.ACCOUNT_STRING_LENGTH),
        CliSyntax("--credential-file", "FILE", key_in_file),
    ] = "",
    services: Services = (),
    failover: FailoverServices = (),
    topics: Topics = (),
    ca: Certificates | None = None,
    allow_http: bool = False,
    timeout: float,
) -> PeeringAdded:
    """Import services and topics from another cluster.

    Each URL is that of the other cluster's HTTP API, without /api/v1, and must work now. Running
    the command again replaces the peering, and continues copying events where it had stopped. That
    also resumes a peering that a restore has paused.

    The output lists the services whose calls leave this cluster because it has never run them, and
    whatever the peering had before that the command has left out.

    Args:
        credential: What `microos peering export` printed in the other cluster. An existing peering
            keeps its credential without it, unless the URLs change.
        services: Import this service. If this cluster provides it too, only calls that name the
            other cluster go there.
        failover: Import this stateless service, and send it the calls that this cluster's own
            instances can't take.
        topics: Copy the durable events of this topic or pattern.
        ca: Trust these certificates, instead of the system's. An existing peering keeps its
            certificates without it, and an empty file such as /dev/null goes back to the system's.
        allow_http: Allow unencrypted connections beyond loopback.

    Examples:
        microos peering add us https://us.test --credential-file key --service rate
    """
    from microos._peering.state_machine import Peering

    imported = tuple(dict.fromkeys([*services, *failover]))
    if len(imported) > limits.ACCOUNT_ITEMS:
        raise ValueError(
            f"a peering can import {limits.ACCOUNT_ITEMS} services, got {len(imported)}"
        )
    stateless = tuple(dict.fromkeys(failover))
    peering = Peering(name, urls, credential, imported, topics, ca or "", failover=stateless)
    return await features_of(node).peering.add(
        peering, timeout, allow_http=allow_http, keeps_ca=ca is None
    )


@operation(
    "peering.remove",
    scope=ADMIN,
    not_found=if_empty("there is no peering {name!r}"),
    confirm="no more calls will go to {name}, and its events will no longer be copied",
    show="peering {name} removed",
)
async def remove(node: Node, name: Name, *, timeout: float) -> PeeringChanged | None:
    """Stop importing from another cluster."""
    existed = await features_of(node).peering.remove(name, timeout)
    return PeeringChanged(name) if existed else None


@operation(
    "peering.list",
    scope="microos:service:read",
    http="GET /peerings",
    show=table(
        "name state latency lag services failover topics problem",
        latency=lambda row: None if row["latency"] is None else f"{row['latency'] * 1000:.0f} ms",
        lag=lambda row: None if row["lag"] is None else f"{row['lag']:.0f} s",
    ),
)
async def list_peerings(node: Node, *, timeout: float) -> list[PeeringStatus]:
    """Show the state, latency and lag of each peering.

    `microos account list` shows what this cluster exports.
    """
    return await features_of(node).peering.statuses(timeout / 2)
