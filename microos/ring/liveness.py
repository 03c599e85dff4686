"""Which of the ring's processes are running, as far as the planner (`planner.py`) can tell.

The planner has two sources, and either can lag behind the other. The ring, which Raft replicates,
names processes: an owner is one boot of a node. Gossip's member table has one view of each node,
which describes the latest boot that the leader has heard of. The first matching row applies:

    the owner is decommissioned            neither: it is known to have exited
    its node isn't in the member table     dead, since the planner first missed it
    the view is older than the ring        live
    the view says "dead"                   dead, since gossip declared it so
    the view says "left"                   neither
    the view is of another boot            neither
    the view says "alive" or "suspect"     live

So "live" isn't the opposite of "dead". A live owner may still respond, and is worth waiting for. A
dead one only appears to have failed, and may be serving requests behind a partition.

Threads: node only.
"""

from collections.abc import Iterable

from microos._base.ordered_set import OrderedSet
from microos._base.types import NodeId
from microos.ring.epochs import RingState
from microos.ring.reports import RingMemberView
from microos.ring.ring import ReplicaOwner


class RingLiveness:
    """The latest ring and member table, and what they say about each owner when read together.

    The attributes are for reading. Only `set_state` and `set_views` change them.
    """

    def __init__(self) -> None:
        self.state = RingState()
        self.owners: OrderedSet[ReplicaOwner] = OrderedSet()
        """Every current or next owner of any slot, sorted. This caches `state.owners()`."""
        self.views: dict[NodeId, RingMemberView] = {}
        """The member table: what gossip says about each node."""

        # The ring can name a node that gossip has forgotten, or has never heard of, as after a
        # restart of the whole cluster. Gossip will never declare that node dead, so it would stay
        # in the ring forever. We count it as dead from the moment when we first missed it.
        self._missing_since: dict[NodeId, float] = {}

    def set_state(self, state: RingState, now: float) -> None:
        self.state = state
        self.owners = OrderedSet(state.owners())
        self._update_missing(now)

    def set_views(self, views: Iterable[RingMemberView], now: float) -> None:
        self.views = {view.node_id: view for view in views}
        self._update_missing(now)

    def _update_missing(self, now: float) -> None:
        node_ids = [member.node_id for member in self.state.members]
        node_ids += [owner.node_id for owner in self.owners]
        self._missing_since = {
            node_id: self._missing_since.get(node_id, now)
            for node_id in node_ids
            if node_id not in self.views
        }

    def is_outdated(self, view: RingMemberView) -> bool:
        """Return whether a view describes an earlier boot of its node than the ring knows of.

        A previous leader may have admitted a restarted node before the news of the restart has
        reached us. Acting on our view would then evict a healthy process for its predecessor's
        death, so an outdated view is no evidence of anything.
        """
        newest = self.state.newest.get(view.node_id)
        if newest is None:
            return False
        incarnation, boot = newest
        return view.boot != boot and view.incarnation < incarnation

    def is_live(self, owner: ReplicaOwner) -> bool:
        """Return whether an owner may still respond."""
        view = self.views.get(owner.node_id)
        if owner in self.state.decommissioned or view is None:
            return False
        if self.is_outdated(view):
            return True
        return view.boot == owner.boot and view.is_up

    def dead_since(self, owners: Iterable[ReplicaOwner]) -> dict[NodeId, float]:
        """Return the nodes of those `owners` that appear dead, and since when each has."""
        dead: dict[NodeId, float] = {}
        for owner in owners:
            if owner in self.state.decommissioned:
                continue
            node_id = owner.node_id
            view = self.views.get(node_id)
            if view is None:
                dead[node_id] = self._missing_since[node_id]
            elif view.state == "dead" and not self.is_outdated(view):
                dead[node_id] = view.since
        return dead

    def check(self) -> None:
        """Assert all invariants."""
        assert list(self.owners) == list(self.state.owners())
        assert all(node_id not in self.views for node_id in self._missing_since)
