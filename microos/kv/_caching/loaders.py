"""Tells the callers of a cached function when the process that is loading their value has ended."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from microos._base.types import BootId, NodeId
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos.gossip.members import GossipMember, MemberState

BOOT_LENGTH = 8

ANONYMOUS = b""
"""The name of a loader that matches no member, and is therefore never known to have ended."""


def _process_name(node_id: NodeId, boot: BootId) -> bytes:
    return boot.to_bytes(BOOT_LENGTH, "big") + node_id.encode()


class LoaderWatch:
    """Follows the member table on behalf of all of a node's waiting callers."""

    def __init__(self, local: LocalNode, members: MemberDirectory) -> None:
        self.own_name = _process_name(local.node_id, local.boot)
        """How a claim names this process as its loader."""
        self._members = members
        self._waits: dict[trio.CancelScope, bytes] = {}
        members.on_change(self._on_members_changed)

    @contextmanager
    def until_ended(self, loader: bytes) -> Iterator[trio.CancelScope]:
        """Cancel the block once the process with this name has died, left or been restarted."""
        with trio.CancelScope() as scope:
            if self._has_ended(loader):
                scope.cancel()
            self._waits[scope] = loader  # For `_on_members_changed` to cancel.
            try:
                yield scope
            finally:
                del self._waits[scope]

    def successor_name(self, loader: bytes) -> bytes:
        """Return the name under which this process takes over from a loader that has ended.

        A loader that has merely fallen silent may be alive, and take this node for dead too. The
        two would then replace each other's claims with every call, so its successor is anonymous.
        """
        member = self._member_of(loader)
        if member is None or (member.state is MemberState.DEAD and not member.is_refused):
            return ANONYMOUS
        return self.own_name

    def _on_members_changed(self) -> None:
        for scope, loader in self._waits.items():
            if self._has_ended(loader):
                scope.cancel()

    def _has_ended(self, loader: bytes) -> bool:
        member = self._member_of(loader)
        if member is None:
            return False  # It may have joined so recently that the news is still on its way.
        # Boot IDs have no order, so a restarted node's new process counts as ended too until we
        # hear of it. That costs an extra load.
        is_other_process = _process_name(member.node_id, member.boot) != loader
        return is_other_process or member.state >= MemberState.DEAD

    def _member_of(self, loader: bytes) -> GossipMember | None:
        node_id = loader[BOOT_LENGTH:].decode(errors="replace")
        return next((each for each in self._members.all() if each.node_id == node_id), None)
