"""This node's view of the cluster membership, and its own gossip announcements.

Threads: node only.
"""

from collections.abc import Callable, Sequence
from math import inf

from microos._base.concurrency.callbacks import do_nothing
from microos._base.types import Address, NodeId, is_in_region
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.driver import GossipDriver
from microos._kernel.membership.health import (
    HealthAnnouncer,
    health_of,
    without_load,
    without_suspicions,
)
from microos._kernel.membership.patience import Patience
from microos._kernel.membership.ring_membership import RingMembership, advert_of
from microos.gossip.members import GossipMember, MemberState

THROTTLE_ABOVE = 50
"""The number of live members above which membership change notifications are throttled.

Handling a notification costs O(members), and starting a large cluster produces thousands of
notifications.
"""

THROTTLE_PER_MEMBER = 0.0002
"""The minimum number of seconds between notifications, per live member above `THROTTLE_ABOVE`."""

SUSPICION_INTERVAL = 5.0
"""On a busy host, the seconds between the notifications that only report suspicions."""


class MemberDirectory:
    """The member table. Reading it involves no I/O."""

    def __init__(self, local: LocalNode, gossip: GossipDriver) -> None:
        self._local = local
        self._clock = local.runtime.clock

        self._callbacks: list[Callable[[], None]] = []
        self._compared: tuple[GossipMember, ...] = ()
        """The member list as of the last change."""
        self._notified_at = -inf
        """When the `on_change` callbacks last ran."""
        self._notify_at = inf
        """When a throttled notification is due, if there is one."""
        self._cancel_notification: Callable[[], None] = do_nothing
        self._is_host_busy = False

        self.gossip = gossip
        self.address_book = gossip.address_book
        self.health = HealthAnnouncer(gossip, self._clock)
        """Announces this node's health."""
        self.adverts = RingMembership(local.settings, gossip)
        """What each member, including this node, announces about its ring and Raft roles."""
        self.patience = Patience(self._clock, local.settings.raft.election_timeout_max)
        self.former = local.remembered.members if local.remembered is not None else ()
        """The member list saved by this node's previous run."""
        self.nearest: NodeId | None = None
        """The member of this client's own directory, if it has one."""

        self.shutdown_started_at = inf
        """When this node's shutdown began, on its own clock, or infinity if it hasn't."""
        self.is_departing = False
        """Whether this node has passed the draining stage and must not rejoin the cluster."""

        gossip.on_change(self._changed)

    @property
    def is_shutting_down(self) -> bool:
        """Whether this node's shutdown has begun."""
        return self.shutdown_started_at < inf

    def all(self) -> tuple[GossipMember, ...]:
        """Return an immutable snapshot of all known members, including this node. Threads: any."""
        return self.gossip.members

    def count_live(self) -> int:
        """Count this node and the live members. Unlike `all`, this omits a day's tombstones.

        Threads: any.
        """
        return self.gossip.core.live_count

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the members change, except in health scores or CPU supply."""
        self._callbacks.append(callback)

    def flush(self) -> None:
        """Report the changes that a throttle is holding back.

        The catalog, the router, the ring and the subscriptions follow `on_change`, so in a large
        cluster they lag behind gossip. A running node can afford that. But a new one learns the
        whole cluster in one burst, and its first call would find no service at all. Call this
        before you tell the application that it may go ahead.
        """
        self.gossip.flush()
        if self._notify_at < inf:
            self._notify()

    def with_log(self) -> list[NodeId]:
        """Return the other live nodes that store a replica of the Raft log. Cost: O(members)."""
        return [node_id for node_id in self.adverts.with_log() if node_id != self._local.node_id]

    def with_log_in_region(self) -> list[NodeId]:
        """Return the members with a Raft log in our region, if our zone is `REGION/ZONE`."""
        zone = self._local.settings.ring.zone
        if "/" not in zone:
            return []
        with_log = set(self.with_log())
        return [
            member.node_id
            for member in self.all()
            if member.node_id in with_log and is_in_region(advert_of(member).zone, zone)
        ]

    def returning(self) -> dict[NodeId, float]:
        """See `RingMembership.returning`."""
        return self.adverts.returning(self._local.address.host, self._clock.now())

    def any_has_data_dir(self) -> bool:
        """Return whether any live member has a data directory, and so will become a voter."""
        group = self.adverts.group()
        return any(health.durable and health.state == "alive" for health in group.values())

    def possibly_running(self) -> list[GossipMember]:
        """Return the other members that may still be running, for use during shutdown.

        The result includes suspected members, because packet loss can cause every member to be
        suspected. It also includes members that stop responding during the shutdown, unless their
        process is known to have exited. Otherwise, a network partition could be mistaken for a full
        cluster shutdown.
        """
        others = [member for member in self.all() if member.node_id != self._local.node_id]
        return [member for member in others if self._may_be_running(member)]

    def _may_be_running(self, member: GossipMember) -> bool:
        if member.state is MemberState.DEAD:
            return member.since > self.shutdown_started_at and not member.is_refused
        return member.state <= MemberState.SUSPECT

    def staying(self) -> list[GossipMember]:
        """Return the members from `possibly_running`, excluding clients and stopping nodes."""
        return [
            member
            for member in self.possibly_running()
            if not member.is_client and health_of(member).phase != "draining"
        ]

    def announce(self, record: bytes, *, is_serving: bool = True) -> None:
        """Gossip a new service record for this node, replacing the previous one.

        Args:
            is_serving: Whether the record invites calls, for which others must dial this node.

        Raises:
            LimitError: If the record is longer than `limits.RECORD_MAX`.
        """
        self.gossip.update(lambda gossip, now: gossip.announce(record, now, is_serving=is_serving))
        self.flush()  # The application may call its own service next.

    def update_seeds(self, added: Sequence[Address], removed: Sequence[Address]) -> None:
        """Update the addresses that gossip uses to join the cluster."""
        others = [address for address in added if address != self._local.address]
        # Don't contact seeds during shutdown, because joining would announce this node as alive
        # again.
        if self.is_departing:
            return
        if others or removed:
            self.gossip.update(lambda gossip, now: gossip.join(others, now, removed))

    def forget(self, node_id: NodeId) -> None:
        """Announce that another member has left. A live member will refute the announcement."""
        self.gossip.update(lambda gossip, now: gossip.forget(node_id, now))

    def set_host_busy(self, is_busy: bool) -> None:
        """Be slower to suspect, and to act on suspicions, since most are false on a busy host."""
        self._is_host_busy = is_busy
        self.gossip.update(lambda gossip, now: gossip.set_host_busy(is_busy))

    def _changed(self) -> None:
        """Run the `on_change` callbacks, which are throttled in large or busy clusters."""
        before, self._compared = self._compared, self.all()
        if _are_equal(before, self._compared, without_load):
            return  # Each callback scans the members, which would make scarce CPU time scarcer.
        interval = THROTTLE_PER_MEMBER * (self.count_live() - THROTTLE_ABOVE)
        if self._is_host_busy and _are_equal(before, self._compared, without_suspicions):
            interval = SUSPICION_INTERVAL
        due = self._notified_at + interval
        if interval <= 0 or self._clock.now() >= due:
            self._notify()
        elif due < self._notify_at:
            self._cancel_notification()
            self._notify_at = due
            self._cancel_notification = self._clock.call_at(due, self._notify)

    def _notify(self) -> None:
        self._notified_at = self._clock.now()
        self._notify_at = inf
        self._cancel_notification()
        self._cancel_notification = do_nothing
        for callback in self._callbacks:
            callback()


def _are_equal(
    old: Sequence[GossipMember],
    new: Sequence[GossipMember],
    reduce: Callable[[GossipMember], GossipMember],
) -> bool:
    """Return whether two member lists are equal, apart from the details that `reduce` removes."""
    return len(old) == len(new) and all(
        before is after or reduce(before) == reduce(after)
        for before, after in zip(old, new, strict=True)
    )
