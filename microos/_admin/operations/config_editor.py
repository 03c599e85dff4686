"""HTTP-only operations for config editors, such as the one in the web console."""

from typing import TYPE_CHECKING, Any

from msgspec import UNSET, Struct, UnsetType

import microos.config
from microos._admin.cluster_view import milliseconds
from microos._admin.masking import declared_masks
from microos._admin.operations.config import Namespace, Path, admin_if_built_in
from microos._admin.output import project
from microos._admin.parameters import Json, Version
from microos._admin.registry import AdminCaller, http_operation
from microos._node.internals import features_of
from microos.config._paths import DEFAULT, reject_namespace_prefix
from microos.errors import RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node


class DocumentSummary(Struct):
    name: str
    version: int
    time: int | None = None
    """The Unix time of the last change in milliseconds, or null if the change is no longer in the
    audit log or the document is local.
    """
    author: str | None = None


class DocumentRevision(Struct):
    version: int
    time: int
    author: str
    reason: str
    value: Any


class DocumentHistory(Struct):
    name: str
    version: int
    value: Any
    history: list[DocumentRevision]
    effective: Any | UnsetType = UNSET
    """The effective value on this node, if a file, the environment or an override changes it."""


class DocumentValidation(Struct):
    errors: "list[microos.config.ConfigErrorDetail]"


@http_operation(
    "config.documents",
    "GET /config",
    scope="microos:config:read",
    resource="config.list",
    includes=("config.history",),
    local=True,
)
async def list_documents(node: Node, *, namespace: Namespace = DEFAULT) -> list[DocumentSummary]:
    """List the config documents, with the current version and latest change of each."""
    # The audit log lists the newest change first, so reverse it to let that one win.
    last_changes = {
        change.target: change
        for change in reversed(node.config.audit(limit=1000, namespace=namespace))
    }
    summaries = []
    for name in node.config.paths(namespace=namespace):
        summary = DocumentSummary(name, features_of(node).config_edits.version(name, namespace))
        if change := last_changes.get(name):
            summary.time = milliseconds(change.time)
            summary.author = f"{change.actor}@{change.node}".lstrip("@")
        summaries.append(summary)
    return summaries


@http_operation(
    "config.document",
    "GET /config/{path}",
    scope="microos:config:read",
    scope_for=admin_if_built_in("microos:config:read"),
    resource="config.get",
    includes=("config.history",),
    local=True,
)
async def read_document(
    node: Node, path: Path, *, namespace: Namespace = DEFAULT, caller: AdminCaller
) -> DocumentHistory | None:
    """Return the document that contains a path, with its retained versions. Secrets are masked."""
    name = path.partition(".")[0]
    if name not in node.config.paths(namespace=namespace):
        reject_namespace_prefix(path)
        return None
    masks = declared_masks(caller)
    edits = features_of(node).config_edits
    effective = masks.config(name, edits.effective(name, namespace))
    versions = node.config.history(name, namespace=namespace)
    history = [
        project(
            DocumentRevision,
            each,
            time=milliseconds(each.time),
            value=masks.config(name, each.value),
        )
        for each in versions
    ]
    value = history[0].value if history else None
    is_same = effective == value or repr(effective) == repr(value)  # NaN != NaN.
    merged = UNSET if is_same else effective
    return DocumentHistory(name, edits.version(name, namespace), value, history, merged)


@http_operation(
    "config.validate",
    "POST /config/{path}/validate",
    scope="microos:config:read",
    scope_for=admin_if_built_in("microos:config:read"),
    resource="config.get",
    encodes=("value", "document"),
)
async def validate(
    node: Node,
    path: Path,
    value: Json,
    base_version: Version | None = None,
    *,
    namespace: Namespace = DEFAULT,
) -> DocumentValidation:
    """Validate a value against the types that running applications declare, without saving it."""
    from microos._admin.json_edits import apply_edits

    try:
        value, _ = await apply_edits(node, path, value, base_version, namespace)
        return DocumentValidation(list(await node.config.check(path, value, namespace=namespace)))
    except (RejectedError, TypeError) as error:
        return DocumentValidation([microos.config.ConfigErrorDetail(path, str(error))])
