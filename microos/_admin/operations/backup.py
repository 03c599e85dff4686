"""Operations that back up a cluster's durable data to the client and restore it."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from microos._admin.parameters import HIDDEN
from microos._admin.registry import AdminCaller, operation
from microos._base import limits
from microos._base.security.actors import actor, on_behalf_of
from microos._base.security.scopes import ADMIN
from microos._node.internals import features_of
from microos.errors import IncompleteBackupError, LimitError

if TYPE_CHECKING:
    from microos._node.node import Node


class BackupOmissions(Struct):
    """Follows the last piece of the file."""

    omissions: list[str]
    """The data that no backup includes."""
    lacks: list[str]
    """The data that this one should include but doesn't, which makes it incomplete."""


@operation(
    "backup",
    scope=ADMIN,
    # A stale backup must be possible without a quorum, when no token can be issued. The client has
    # already authenticated, either with the cluster secret or as the OS user that runs the node.
    scope_for=lambda given: "" if given.get("stale") is True else ADMIN,
    mutates=False,
    binary=True,
)
async def backup(
    node: Node, *, events: bool = False, stale: bool = False, timeout: float
) -> AsyncIterator[bytes | BackupOmissions]:
    """Back up the cluster's durable data to a file.

    The command writes a consistent snapshot to FILE, containing the config and its history, the
    accounts, the policy, the durable buckets, the tasks, the consumer offsets, the dead letters and
    the events. The backup is encrypted if the cluster has a secret. Locks, in-memory buckets,
    databases and data on external engines aren't included, and the command lists what it has left
    out. If the events that the groups need don't fit, it saves everything else, marks the file as
    incomplete, and fails. If FILE exists, the incomplete file is named FILE.incomplete.

    Args:
        events: Fail unless the events that no group needs are included too. They are if they fit.
        stale: Back up a node's possibly stale replica, even if the cluster has no quorum.

    Example:
        microos backup /backups/monday
    """
    who = actor.get()
    if who is not None and node.statistics().leader:
        who = replace(who, kind="command")  # The cluster can issue tokens, so require one.
    lacks: tuple[str, ...] = ()
    with on_behalf_of(who):
        try:
            data = await node.backup(events=events, stale=stale, timeout=timeout)
        except IncompleteBackupError as error:
            data, lacks = error.data, error.lacks
    for start in range(0, len(data), limits.MIB):
        yield data[start : start + limits.MIB]
    yield BackupOmissions(_omissions(node, has_all_events=events), list(lacks))


def _omissions(node: Node, *, has_all_events: bool) -> list[str]:
    """Return the data that a backup of this node lacks, each with what to do about it."""
    kernel = features_of(node).kernel
    omissions = ["in-memory buckets and locks"]
    if not has_all_events:
        omissions.append(
            "events that no consumer group needs, unless all fit; --events checks that"
        )

    remedy = "back them up with that server's own tools"
    for setting, url, _problem, _age in kernel.engines.report():
        if setting.startswith("kv."):
            omissions.append(f"the buckets on {url} ({setting}), even durable ones; {remedy}")
        elif setting.startswith("event."):
            omissions.append(f"the events and consumer offsets on {url} ({setting}); {remedy}")
    services = node.discovery.services()
    databases = [each.removeprefix("db.") for each in services if each.startswith("db.")]
    return omissions + [f"the tables of the database {name}; {remedy}" for name in databases]


class Restored(Struct):
    notices: list[str]
    """What the backup lacked, and what the operator has left to do."""


# The backup is uploaded in chunks, so that the node can authorize the client before buffering a
# large amount of data.
@operation("restore", scope=ADMIN, is_batched=True)
async def restore(
    node: Node,
    *,
    data: Annotated[bytes, Meta(max_length=limits.MIB), HIDDEN],
    is_last: Annotated[bool, HIDDEN],
    is_preview: Annotated[bool, HIDDEN] = False,
    allow_unauthenticated: bool = False,
    caller: AdminCaller,
) -> Restored:
    """Restore the cluster's durable data from a backup.

    This replaces the config, accounts, policy, durable buckets, tasks, events and consumer offsets
    with those in FILE, on all nodes or on none. In-memory buckets are unaffected, and fencing
    tokens continue to increase monotonically. Events and offsets in Kafka stay as they are. If
    the backup lacks some of the cluster's data, the command says so before it asks for
    confirmation. The restore is recorded in the audit log.

    If all machines were lost, first start a new cluster with the same cluster secret and label,
    then restore the backup into it. Peerings that the cluster didn't already have are paused until
    you repeat `microos peering add`, so that a test of the backup can't call production.

    Args:
        allow_unauthenticated: Accept a backup that isn't encrypted. Someone else could have forged
            such a file, including its accounts.

    Example:
        microos restore /backups/monday
    """
    if len(caller.upload) + len(data) > limits.BACKUP_FILE_MAX:
        raise LimitError("the file is too large to be a microos backup")
    from microos._node.backup_file import may_be_backup

    # Don't collect the rest of some other file. Its start alone gets the same rejection below.
    caller.upload += data
    start = bytes(caller.upload[: limits.KIB])
    is_hopeless = len(start) == limits.KIB and not may_be_backup(
        start, features_of(node).kernel.keyring
    )
    if not is_last and not is_hopeless:
        return Restored([])
    contents = bytes(caller.upload)
    caller.upload.clear()
    if is_preview:
        from microos._node.restore import preview

        warnings = await preview(
            features_of(node),
            contents,
            allow_unauthenticated=allow_unauthenticated,
            timeout=caller.timeout,
        )
        return Restored(list(warnings))
    lacks = await node.restore(
        contents, allow_unauthenticated=allow_unauthenticated, timeout=caller.timeout
    )
    peerings = features_of(node).peering.state_machine.peerings.values()
    paused = [each for each in peerings if each.is_paused]
    notices = [f"not restored: {each}" for each in lacks]
    notices += [f"peering {each.name} is down: {each.why_paused()}" for each in paused]
    return Restored(notices)
