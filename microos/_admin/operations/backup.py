"""Operations that back up a cluster's durable data to the client and restore it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta

from microos._admin.output import Acknowledged
from microos._admin.parameters import HIDDEN
from microos._admin.registry import AdminCaller, operation
from microos._base import limits
from microos._security.access import ADMIN
from microos.errors import LimitError

if TYPE_CHECKING:
    from microos._node.node import Node


@operation(
    "backup",
    scope=ADMIN,
    # Stale backups don't require an access token, because they are intended for clusters that have
    # lost quorum and can't issue tokens. The client has already authenticated, either with the
    # cluster secret or as the OS user that runs the node.
    scope_for=lambda given: "" if given.get("stale") is True else ADMIN,
    mutates=False,
    binary=True,
)
async def backup(
    node: Node, *, events: bool = False, stale: bool = False, timeout: float
) -> AsyncIterator[bytes]:
    """Back up the cluster's durable data to a file.

    The command writes a consistent snapshot to FILE, containing the config and its history, the
    accounts, the policy and the durable buckets. The backup is encrypted if the cluster has a
    secret. Locks and in-memory buckets aren't included.

    Args:
        events: Include durable events.
        stale: Back up this node's possibly stale replica, even if the cluster has no quorum.

    Example:
        microos backup /backups/monday
    """
    data = await node.backup(events=events, stale=stale, timeout=timeout)
    for start in range(0, len(data), limits.MIB):
        yield data[start : start + limits.MIB]


# The backup is uploaded in chunks, so that the node can authorize the client before buffering a
# large amount of data.
@operation("restore", scope=ADMIN, confirm="the cluster's current data will be overwritten")
async def restore(
    node: Node,
    *,
    data: Annotated[bytes, Meta(max_length=limits.MIB), HIDDEN],
    is_last: Annotated[bool, HIDDEN],
    allow_unauthenticated: bool = False,
    caller: AdminCaller,
) -> Acknowledged:
    """Restore the cluster's durable data from a backup.

    This replaces the config, accounts, policy and durable buckets with those in FILE, and discards
    any changes made while the restore is in progress. Locks and in-memory buckets are unaffected,
    and fencing tokens continue to increase monotonically.

    If all machines were lost, first start a new cluster with the same cluster secret and label,
    then restore the backup into it.

    Args:
        allow_unauthenticated: Accept a backup that isn't encrypted, or that was taken before a
            member was revoked. Someone else could have forged such a file, including its accounts.

    Example:
        microos restore /backups/monday
    """
    if len(caller.upload) + len(data) > 2 * limits.SNAPSHOT_MAX:
        raise LimitError("the file is too large to be a microos backup")
    caller.upload += data
    if is_last:
        data = bytes(caller.upload)
        caller.upload.clear()
        await node.restore(
            data, allow_unauthenticated=allow_unauthenticated, timeout=caller.timeout
        )
    return Acknowledged()
