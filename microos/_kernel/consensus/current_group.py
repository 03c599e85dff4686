"""The Raft group that a node currently belongs to.

`roles/` replaces the group as the node's role changes. `log.py` sends requests through it, and
`formation/readiness.py` explains why they can't be served yet.
"""

from typing import TYPE_CHECKING

import trio

from microos._kernel.consensus.client.group import ClientGroup

if TYPE_CHECKING:
    from microos._kernel.consensus.member.group import MemberGroup


class CurrentGroup:
    """A node's group, and how far the node has come in joining it."""

    def __init__(self) -> None:
        self.group: MemberGroup | ClientGroup | None = None
        self.joined = trio.Event()
        """Set once `group` is ready for use. The event is replaced in each cluster epoch."""
        self.caught_up = trio.Event()
        """Set once this node has applied all entries committed before it joined this epoch."""
