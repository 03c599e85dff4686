"""Looks up a member's address and name by its node ID.

Gossip sends its frames over the links, and the links dial the addresses that gossip has learned.
Both therefore receive this table, which only gossip writes.

Threads: any. Only the node's thread changes the book, by replacing its table in one step.
"""

from collections.abc import Iterable

from microos._base.types import Address, NodeId
from microos.gossip.members import GossipMember


class AddressBook:
    """The known members by node ID."""

    def __init__(self) -> None:
        self._by_id: dict[NodeId, GossipMember] = {}

    def replace(self, members: Iterable[GossipMember]) -> None:
        self._by_id = {member.node_id: member for member in members}

    def get(self, node_id: NodeId) -> GossipMember | None:
        return self._by_id.get(node_id)

    def address_of(self, node_id: NodeId) -> Address | None:
        member = self._by_id.get(node_id)
        return member.address if member is not None else None

    def is_leaf(self, node_id: NodeId) -> bool:
        member = self._by_id.get(node_id)
        return member is not None and member.is_leaf

    def name_of(self, node_id: NodeId) -> str:
        """Return a node's display name, or its ID if the name is unknown."""
        member = self._by_id.get(node_id)
        if member is None or not member.name:
            return node_id
        return member.name
