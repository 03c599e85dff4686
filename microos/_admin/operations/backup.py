"""Operations that copy the durable data of a cluster to the client, and restore it."""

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
    # A stale backup is for a cluster without a quorum, which can't issue a token. The client has
    # already proved that it knows the cluster secret or runs the node.
    scope_for=lambda given: "" if given.get("stale") is True else ADMIN,
    mutates=False,
    binary=True,
)
async def backup(
    node: Node, *, events: bool = False, stale: bool = False, timeout: float
) -> AsyncIterator[bytes]:
    """Write the config with its history, accounts, rules and durable buckets to FILE.

    All of it belongs to one moment. If the cluster has a secret, FILE is encrypted with it. Locks
    and in-memory buckets are not included.

    Args:
        events: Include the durable events.
        stale: Copy what the node knows, although no majority of the voters answers.

    Example:
        microos backup /backups/monday
    """
    data = await node.backup(events=events, stale=stale, timeout=timeout)
    for start in range(0, len(data), limits.MIB):
        yield data[start : start + limits.MIB]


# The client uploads a backup in parts, so that the node buffers data only for authorized accounts.
@operation("restore", scope=ADMIN, confirm="the cluster's current data will be overwritten")
async def restore(
    node: Node,
    *,
    data: Annotated[bytes, Meta(max_length=limits.MIB), HIDDEN],
    is_last: Annotated[bool, HIDDEN],
    caller: AdminCaller,
) -> Acknowledged:
    """Replace the cluster's config, accounts, rules and durable buckets by those in FILE.

    The cluster may be a new one: if all machines are lost, start new nodes as usual first, with the
    same secret and label. Locks and in-memory buckets stay as they are. Fencing tokens are
    above all earlier ones. Changes that are made during the command are lost.

    Example:
        microos restore /backups/monday --yes
    """
    if len(caller.upload) + len(data) > 2 * limits.SNAPSHOT_MAX:
        raise LimitError("the backup is longer than any that `microos backup` writes")
    caller.upload += data
    if is_last:
        data = bytes(caller.upload)
        caller.upload.clear()
        await node.restore(data, timeout=caller.timeout)
    return Acknowledged()
