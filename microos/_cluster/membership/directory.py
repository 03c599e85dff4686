"""The members of the cluster as this node sees them, and what it announces about itself."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

from microos._base import limits
from microos._base.types import Address, NodeId
from microos._cluster.admission.keys import ClusterKeys
from microos._cluster.local_node import LocalNode
from microos._cluster.membership.driver import GossipDriver
from microos._cluster.membership.health import HealthAnnouncer, health_of
from microos._cluster.membership.ring_membership import RingMembership
from microos.errors import LimitError
from microos.gossip.members import GossipMember, MemberState

THROTTLE_ABOVE = 50
"""In clusters with more members than this, change notifications are throttled. Handling one costs
O(members), and thousands of changes arrive while a large cluster starts."""

THROTTLE_PER_MEMBER = 0.0002
"""The minimum number of seconds between notifications, per member above `THROTTLE_ABOVE`."""


class MemberDirectory:
    """The member table. Reading it involves no I/O."""

    def __init__(self, local: LocalNode, gossip: GossipDriver, keys: ClusterKeys | None) -> None:
        self._local = local
        self._clock = local.runtime.clock
        self._keys = keys
        self._callbacks: list[Callable[[], None]] = []
        self._notified_at = -inf
        self._is_notification_due = False
        self.gossip = gossip
        gossip.on_change = self._throttle
        self.health = HealthAnnouncer(gossip, self._clock)
        self.adverts = RingMembership(
            local.settings.ring,
            gossip,
            durable=local.settings.data_dir is not None,
            is_revoked=self._is_revoked,
        )
        self.former = local.remembered.members if local.remembered is not None else ()
        """The members that this node knew before it last stopped."""
        self.shutdown_began = inf
        """When this node's shutdown began, on its own clock."""
        self.is_departing = False
        """Whether this node has finished draining, completely or not, and must not rejoin."""

    def all(self) -> tuple[GossipMember, ...]:
        """Return an immutable snapshot of all known members, including this node."""
        return self.gossip.members

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each change of `all()`."""
        self._callbacks.append(callback)

    def with_log(self) -> list[NodeId]:
        """Return the other live nodes that hold a replica of the log. Cost: O(members)."""
        return [node_id for node_id in self.adverts.with_log() if node_id != self._local.node_id]

    def any_has_data_dir(self) -> bool:
        """Return whether a live member has a data directory, and will therefore get a vote."""
        return any(v.durable and v.state == "alive" for v in self.adverts.group().values())

    def possibly_running(self) -> list[GossipMember]:
        """Return the other members that this node's shutdown must take into account.

        Suspects count, because packet loss can make every member a suspect. So does a member that
        falls silent during the shutdown, unless its process has provably exited, because a
        partition must not be mistaken for a full cluster shutdown.
        """
        return [
            m
            for m in self.all()
            if m.node_id != self._local.node_id
            and (
                m.state <= MemberState.SUSPECT
                or (
                    m.state is MemberState.DEAD
                    and m.since > self.shutdown_began
                    and not m.is_refused
                )
            )
        ]

    def staying(self) -> list[GossipMember]:
        """Return those of `possibly_running` that are neither clients nor stopping."""
        running = self.possibly_running()
        return [m for m in running if not m.is_client and health_of(m).phase != "draining"]

    def may_announce(self, node_id: NodeId, service: str) -> bool:
        """Return whether a node's join token, if it has one, allows it to announce a service."""
        return self._keys is None or self._keys.may_announce(node_id, service)

    def announce(self, record: bytes) -> None:
        """Replace this node's record, which lists its services, on all members.

        Raises:
            LimitError: If the record is longer than `limits.RECORD_MAX`.
        """
        if len(record) > limits.RECORD_MAX:
            raise LimitError(
                f"expected a record of at most {limits.RECORD_MAX} bytes, got {len(record)}"
            )
        self.gossip.update(lambda gossip, now: gossip.announce(record, now))

    def update_seeds(self, added: Sequence[Address], removed: Sequence[Address]) -> None:
        """Change the addresses at which gossip joins: those of seeds and of sibling workers."""
        others = [address for address in added if address != self._local.address]
        # Joining would announce a departing node as alive again.
        if (others or removed) and not self.is_departing:
            self.gossip.update(lambda gossip, now: gossip.join(others, now, removed))

    def forget(self, node_id: NodeId) -> None:
        """Announce that another member has left. If it is still alive, it refutes that."""
        self.gossip.update(lambda gossip, now: gossip.forget(node_id, now))

    def _is_revoked(self, node_id: NodeId) -> bool:
        member = self._keys.members.get(node_id) if self._keys is not None else None
        return member is not None and member.revoked > 0

    def _throttle(self) -> None:
        excess = len(self.all()) - THROTTLE_ABOVE
        due = self._notified_at + THROTTLE_PER_MEMBER * excess
        if excess <= 0 or self._clock.now() >= due:
            self._notify()
        elif not self._is_notification_due:
            self._is_notification_due = True
            self._clock.call_at(due, self._notify)

    def _notify(self) -> None:
        self._notified_at, self._is_notification_due = self._clock.now(), False
        for callback in self._callbacks:
            callback()
