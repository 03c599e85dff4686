"""Tells the callers of a cached function when the process that is loading their value has ended."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from microos._base.types import BootId, NodeId
from microos._cluster.local_node import LocalNode
from microos._cluster.membership.directory import MemberDirectory
from microos.gossip.members import MemberState

BOOT_LENGTH = 8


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
            self._waits[scope] = loader
            try:
                yield scope
            finally:
                del self._waits[scope]

    def _on_members_changed(self) -> None:
        for scope, loader in self._waits.items():
            if self._has_ended(loader):
                scope.cancel()

    def _has_ended(self, loader: bytes) -> bool:
        node_id = loader[BOOT_LENGTH:].decode(errors="replace")
        for member in self._members.all():
            if member.node_id == node_id:
                has_restarted = _process_name(member.node_id, member.boot) != loader
                return has_restarted or member.state >= MemberState.DEAD
        return False  # It may have joined so recently that the news is still on its way.
