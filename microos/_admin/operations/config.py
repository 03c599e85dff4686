"""Operations on the cluster-wide configuration."""

from collections.abc import AsyncIterator, Callable
from math import inf
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

import microos.config
from microos._admin.masking import declared_masks
from microos._admin.output import (
    Output,
    StderrNotice,
    TextTable,
    if_empty,
    project,
    table,
    time_cell,
    value_only,
)
from microos._admin.parameters import HIDDEN, CliSyntax, Json, Version
from microos._admin.registry import GROUPS, AdminCaller, Arguments, operation
from microos._base import limits
from microos._base.encoding.jsonable import to_jsonable
from microos._base.failures.excerpts import quoted
from microos._base.security.scopes import ADMIN
from microos._node.internals import features_of
from microos.config._paths import BUILT_IN, DEFAULT
from microos.errors import MicroosError, RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["config"] = """Read, change and watch the cluster-wide configuration.

    PATH is the dotted path of a document or a field, such as orders.limits.per_minute. Commands
    address the default namespace unless you pass --namespace, whatever the node's own settings.
    """


def _parse_path(text: str) -> str:
    if not all(text.split(".")):
        raise ValueError(f"expected dot-separated names, got {quoted(text)}")
    return text


Name = Annotated[str, Meta(max_length=limits.CONFIG_PATH_LENGTH), CliSyntax(metavar="NAME")]
Path = Annotated[Name, CliSyntax(parse=_parse_path, complete="documents")]
Namespace = Annotated[
    str,
    Meta(min_length=1, max_length=limits.NAME_LENGTH),
    CliSyntax(metavar="NAME", complete="namespaces"),
]
Reason = Annotated[str, Meta(max_length=limits.CONFIG_REASON_LENGTH)]
HistoryVersion = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]

_UNKNOWN_VERSION = 0
"""The version that a dry run reports if it can't read the current value."""


class ConfigState(Struct):
    path: str
    value: Any
    version: int
    revision: int
    is_stale: bool


class ConfigVersionSummary(Struct):
    """A config version's metadata. Values are omitted to keep history responses small."""

    name: str
    version: int
    time: float
    author: str
    reason: str
    is_deleted: bool


class ConfigWritten(Struct, omit_defaults=True):
    path: str
    version: int
    overridden_by: str = ""
    """The higher-priority layer that overrides the value on this node, if any."""
    errors: "tuple[microos.config.ConfigErrorDetail, ...]" = ()
    """The validation errors that running services reported, if the write was forced."""
    dry_run: bool = False
    """Whether the value was validated but not stored. If so, `version` is the current version."""
    missing: tuple[str, ...] = ()
    """The nodes that didn't respond in time, and so haven't validated the value."""


def admin_if_built_in(scope: str) -> Callable[[Arguments], str]:
    """Return the `scope_for` of an operation that reveals or changes values.

    The built-in documents have their own commands and scopes, and one holds the routing secret.
    """
    return lambda given: ADMIN if given.get("namespace") == BUILT_IN else scope


@operation(
    "config.namespaces",
    scope="microos:config:read",
    http="GET /config-namespaces",
    resource="config.list",
    local=True,
    show=lambda names, _: names,
)
async def namespaces(node: Node) -> list[str]:
    """List the config namespaces.

    A namespace exists as long as it has a document. The setting config.namespace selects one, whose
    values then overlay those of the default namespace in that process.
    """
    return list(node.config.namespaces())


@operation("config.list", scope="microos:config:read", show=lambda names, _: names)
async def list_documents(node: Node, *, namespace: Namespace = DEFAULT) -> list[str]:
    """List the config documents.

    Args:
        namespace: The namespace to list, such as staging.
    """
    return list(node.config.paths(namespace=namespace))


# Secrets are never sent in plaintext, because the OS user that runs a node can connect to it
# without the cluster secret. Instead, the CLI decrypts secret values locally.
@operation(
    "config.get",
    scope="microos:config:read",
    scope_for=admin_if_built_in("microos:config:read"),
    binary=True,
    show=value_only,
)
async def get(
    node: Node,
    path: Path,
    *,
    namespace: Namespace = DEFAULT,
    latest: bool = False,
    sealed: Annotated[bool, HIDDEN] = False,
    timeout: float,
    caller: AdminCaller,
) -> ConfigState:
    """Print a config value as JSON.

    The command prints the node's effective value, merged from all config sources (see `microos
    config sources`). With --json, the output includes the version and the revision. The exit code
    is 1 if PATH doesn't exist.

    Args:
        namespace: The namespace to read, without the values that it inherits.
        latest: Perform a linearizable read, which requires a quorum.

    Example:
        microos config get orders.limits --latest
    """
    secrets: Literal["encrypted", "masked"] = "encrypted" if sealed else "masked"
    if latest:
        item = await node.config.read_latest(
            path, namespace=namespace, secrets=secrets, timeout=timeout
        )
    else:
        item = node.config.read(path, namespace=namespace, secrets=secrets)
    value = item.value if sealed else declared_masks(caller).config(path, item.value)
    return project(ConfigState, item, path=path, value=value)


@operation(
    "config.watch",
    scope="microos:config:read",
    scope_for=admin_if_built_in("microos:config:read"),
    binary=True,
    show=value_only,
)
async def watch(
    node: Node,
    path: Path,
    *,
    namespace: Namespace = DEFAULT,
    count: Annotated[int, Meta(ge=1), CliSyntax(metavar="NUMBER")] | None = None,
    caller: AdminCaller,
) -> AsyncIterator[ConfigState]:
    """Print a config value each time it changes.

    The command prints the current value first and runs until it is interrupted. If the value
    changes quickly, intermediate values may be skipped, but the latest one is always printed.

    Args:
        namespace: The namespace to read, without the values that it inherits.
        count: Exit after printing this many values.

    Example:
        microos config watch orders.limits --json
    """
    remaining = count or inf
    async with node.config.watch(path, namespace=namespace, secrets="masked") as items:
        async for item in items:
            masks = declared_masks(caller)
            yield project(ConfigState, item, path=path, value=masks.config(path, item.value))
            remaining -= 1
            if not remaining:
                return


def _in_namespace(arguments: Arguments) -> str:
    namespace = arguments.get("namespace", DEFAULT)
    return "" if namespace == DEFAULT else f" in the namespace {namespace}"


def _show_written(written: Any, arguments: Arguments) -> Output:
    """Show a `ConfigWritten`, and warn about whatever may keep the value from taking effect."""
    path = written["path"]
    where = _in_namespace(arguments)
    if written.get("dry_run"):
        yield f"{path} would be set{where} (dry run)"
    else:
        yield f"{path} is at version {written['version']}{where}"

    if layer := written.get("overridden_by"):
        yield StderrNotice(
            f"warning: this node's {layer} layer overrides the value; see `microos config sources "
            f"{path}`"
        )
    yield from _validation_warnings(
        written, "reject this value and will continue to use the last valid one"
    )


def _show_deleted(written: Any, arguments: Arguments) -> Output:
    yield f"{written['path']} deleted{_in_namespace(arguments)}"
    yield from _validation_warnings(written, "need this value, and their reads may now fail")


def _validation_warnings(written: Any, consequence: str) -> Output:
    """Warn of the nodes that didn't validate a change, and of the errors that others found."""
    if missing := written.get("missing"):
        yield StderrNotice(
            f"warning: no response from {', '.join(missing)}, so the value wasn't validated on "
            "those nodes"
        )
    for error in written.get("errors", ()):
        yield StderrNotice(
            f"warning: running services {consequence} ({error['path']}: {error['message']})"
        )


def _check_timeout(caller: AdminCaller) -> float:
    from microos.config._config import CHECK_TIMEOUT

    # Validation may take two rounds, for the new document and for the current one. It gets at most
    # half of the time, so that an unresponsive node leaves some for the write.
    return min(2 * CHECK_TIMEOUT, caller.timeout / 2)


def _rejection(
    errors: tuple[microos.config.ConfigErrorDetail, ...], objection: str, remedy: str
) -> RejectedError:
    problems = "; ".join(f"{each.path}: {each.message}" for each in errors)
    return RejectedError(
        f"running services {objection} ({problems}); nothing was changed; {remedy}",
        details=[{"path": each.path, "message": each.message} for each in errors],
    )


def _require_a_secret(arguments: Arguments) -> None:
    # A secret is masked from now on, so nobody would notice what `echo "$UNSET"` has stored.
    if arguments["secret"] and arguments["value"] == "":
        raise ValueError(
            "the secret is empty; check the variable, file or command that provides it"
        )


@operation(
    "config.set",
    check=_require_a_secret,
    scope="microos:config:write",
    scope_for=admin_if_built_in("microos:config:write"),
    http="PUT /config/{path}",
    encodes=("value", "document"),
    show=_show_written,
)
async def set_value(
    node: Node,
    path: Path,
    value: Json,
    *,
    namespace: Namespace = DEFAULT,
    if_version: Version | None = None,
    reason: Reason = "",
    secret: bool = False,
    dry_run: bool = False,
    force: bool = False,
    base_version: Annotated[Version | None, HIDDEN] = None,
    caller: AdminCaller,
) -> ConfigWritten:
    """Set a config value.

    VALUE is JSON, so enclose strings in double quotes or pass --text. Pass `-` to read the value
    from standard input. Always use standard input for secrets, because other users of the machine
    can see command-line arguments.

    The value is first validated against the types that running services have declared for it. If
    validation fails for any service, the value isn't stored unless you pass --force. Unresponsive
    nodes are skipped with a warning.

    Args:
        namespace: The document's namespace, such as staging.
        if_version: Write only if the document is at this version; 0 means that it must not exist.
        reason: A description of the change, which is recorded in the history.
        secret: Encrypt the value with the cluster secret.
        dry_run: Validate the value without storing it.
        force: Store the value even if running services would reject it. Those services continue to
            use the last valid value.
        base_version: Over HTTP, the version that was edited. Unedited fields keep the types and the
            secrets that they have in that version. Default: the latest version.

    Examples:
        microos config set orders '{"limits": {"per_minute": 100}}'
        microos config set orders.limits.per_minute 200 --dry-run
        microos config set orders.limits.per_minute 200 --if-version 1
        microos config set --namespace staging orders.limits.per_minute 5
        microos config set greeting hello --text
        microos config set orders - < orders.json
        echo "$PASSWORD" | microos config set db.password - --text --secret
    """
    from microos._admin.json_edits import apply_edits

    deadline = caller.clock.now() + caller.timeout
    if caller.sends_json and not secret:
        # JSON has lost the types and the secrets of the stored value, so apply only the edits.
        edited = await apply_edits(node, path, value, base_version, namespace)
        value = edited.value
        if if_version is None:
            if_version = edited.required_version

    errors, missing = await features_of(node).config_edits.check_write(
        path,
        value,
        namespace=namespace,
        if_version=if_version,
        secret=secret,
        timeout=_check_timeout(caller),
    )
    if errors and not force:
        remedy = "correct the value, or pass --force to store it anyway"
        raise _rejection(errors, "would reject this value", remedy)

    if dry_run:
        written = _describe_dry_run(node, path, namespace)
    else:
        timeout = max(0.0, deadline - caller.clock.now())
        version = await node.config.set(
            path,
            value,
            namespace=namespace,
            if_version=if_version,
            reason=reason,
            secret=secret,
            timeout=timeout,
        )
        written = ConfigWritten(
            path, version, overridden_by=_overriding_layer(node, path, namespace)
        )
    return msgspec.structs.replace(written, errors=errors, missing=missing)


def _describe_dry_run(node: Node, path: str, namespace: str) -> ConfigWritten:
    """Return the result of a dry run, which has the version that the write would replace."""
    try:
        version = features_of(node).config_edits.version(path, namespace)
    except MicroosError:  # The account may have write-only access to this value.
        return ConfigWritten(path, _UNKNOWN_VERSION, dry_run=True)
    layer = _overriding_layer(node, path, namespace)
    return ConfigWritten(path, version, overridden_by=layer, dry_run=True)


def _overriding_layer(node: Node, path: str, namespace: str) -> str:
    """Return the layer that hides the cluster's value on this node, or "" if we know of none."""
    try:
        path_sources = node.config.sources(path, namespace=namespace)
    except MicroosError:  # The account may have write-only access to this value.
        return ""
    for source in reversed(path_sources):  # Later layers take precedence.
        if source.layer in ("environment", "override") and source.value is not None:
            return source.layer
    return ""


@operation(
    "config.delete",
    scope="microos:config:write",
    scope_for=admin_if_built_in("microos:config:write"),
    http="DELETE /config/{path}",
    confirm="config {path} will be deleted from the namespace {namespace} on all nodes",
    show=_show_deleted,
)
async def delete(
    node: Node,
    path: Path,
    *,
    namespace: Namespace = DEFAULT,
    if_version: Version | None = None,
    reason: Reason = "",
    force: bool = False,
    caller: AdminCaller,
) -> ConfigWritten:
    """Delete a config document or field.

    Deleting a PATH that doesn't exist isn't an error. A value that a running service requires isn't
    deleted unless you pass --force.

    Args:
        namespace: The document's namespace, such as staging.
        if_version: Delete only if the document is at this version; 0 means that it must not exist.
        reason: A description of the change, which is recorded in the history.
        force: Delete the value even if running services require it. Their reads may then fail.
    """
    deadline = caller.clock.now() + caller.timeout
    errors, missing = await features_of(node).config_edits.check_delete(
        path, namespace=namespace, if_version=if_version, timeout=_check_timeout(caller)
    )
    if errors and not force:
        raise _rejection(errors, "need this value", "pass --force to delete it anyway")

    timeout = max(0.0, deadline - caller.clock.now())
    version = await node.config.delete(
        path, namespace=namespace, if_version=if_version, reason=reason, timeout=timeout
    )
    return ConfigWritten(path, version, errors=errors, missing=missing)


@operation(
    "config.history",
    scope="microos:config:read",
    not_found=if_empty("no history found for config {name!r}"),
    show=table(
        "version time author deleted reason",
        time=time_cell("time"),
        deleted=lambda row: row["is_deleted"],
    ),
)
async def history(
    node: Node, name: Path, *, namespace: Namespace = DEFAULT
) -> list[ConfigVersionSummary]:
    """List the recent versions of a document, newest first.

    Args:
        namespace: The document's namespace. Use `microos` for the built-in documents `routes` and
            `log-levels`.
    """
    return [
        project(ConfigVersionSummary, each)
        for each in node.config.history(name, namespace=namespace)
    ]


@operation(
    "config.diff",
    scope="microos:config:read",
    scope_for=admin_if_built_in("microos:config:read"),
    resource="config.history",
    show=lambda lines, _: lines,
)
async def diff(
    node: Node,
    path: Path,
    first: HistoryVersion,
    second: HistoryVersion | None = None,
    *,
    namespace: Namespace = DEFAULT,
    caller: AdminCaller,
) -> list[str]:
    """Compare two versions of a config value.

    The command prints a unified diff of PATH between versions FIRST and SECOND. SECOND defaults to
    the latest version. Secrets aren't compared.

    Args:
        namespace: The document's namespace, such as staging.

    Example:
        microos config diff orders 3 5
    """
    from difflib import unified_diff

    values = {each.version: each.value for each in node.config.history(path, namespace=namespace)}
    if second is None:
        second = max(values, default=first)  # The latest version, if there is any.
    for version in (first, second):
        if version not in values:
            raise RejectedError(
                f"config {path!r} has no version {version} in the retained history; "
                "`microos config history` lists the available versions"
            )

    masks = declared_masks(caller)
    differences = unified_diff(
        _json_lines(masks.config(path, values[first])),
        _json_lines(masks.config(path, values[second])),
        fromfile=f"{path} version {first}",
        tofile=f"{path} version {second}",
        lineterm="",
    )
    return list(differences)


def _json_lines(value: Any) -> list[str]:
    """Format one version of a config value for comparison."""
    if value is None:  # The path had no value in this version.
        return []
    # Sort the keys, so that merely reordering them doesn't show up as a change.
    encoded = msgspec.json.encode(to_jsonable(value), order="sorted").decode()
    return msgspec.json.format(encoded).split("\n")  # `splitlines` would split strings too.


@operation(
    "config.rollback",
    scope="microos:config:write",
    scope_for=admin_if_built_in("microos:config:write"),
    http="POST /config/{path}/rollback",
    show=_show_written,
)
async def rollback(
    node: Node,
    path: Path,
    version: HistoryVersion,
    *,
    if_version: Version | None = None,
    reason: Reason = "",
    namespace: Namespace = DEFAULT,
    timeout: float,
) -> ConfigWritten:
    """Restore a config value from an earlier version.

    The rollback is recorded as a new version.

    Args:
        if_version: Write only if the document is at this version; 0 means that it must not exist.
        reason: A description of the change, which is recorded in the history.
        namespace: The document's namespace. Use `microos` for the built-in documents `routes` and
            `log-levels`.
    """
    version = await node.config.rollback(
        path, version, if_version=if_version, reason=reason, namespace=namespace, timeout=timeout
    )
    return ConfigWritten(path, version)


def _show_sources(sources: Any, arguments: Arguments) -> Output:
    details = "value" if arguments["path"] else "state documents age error"
    yield TextTable(sources, f"layer name {details}")


def _unset_path(sources: Any, arguments: Arguments) -> str:
    is_unset = arguments["path"] and all(source["value"] is None for source in sources)
    return f"config {arguments['path']!r} not found in any source" if is_unset else ""


@operation(
    "config.sources",
    scope="microos:config:read",
    scope_for=admin_if_built_in("microos:config:read"),
    not_found=_unset_path,
    show=_show_sources,
)
async def sources(
    node: Node,
    path: Annotated[Name, CliSyntax(complete="documents")] = "",
    *,
    namespace: Namespace = DEFAULT,
    caller: AdminCaller,
) -> "list[microos.config.ConfigSource]":
    """List the sources of the node's configuration.

    With PATH, show the value that each source provides for that path. Later sources override
    earlier ones.

    Args:
        namespace: Show this namespace on top of the default one, as its processes see it.
    """
    found = node.config.sources(path, namespace=namespace)
    if not path:
        return list(found)
    masks = declared_masks(caller)
    return [msgspec.structs.replace(each, value=masks.config(path, each.value)) for each in found]
