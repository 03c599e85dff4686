"""How nodes announce their part in the ring and the Raft group, and read each other's.

    settings, departure ─▶ gossip user state ─▶ every node's member table
    member table ─▶ OwnershipProposer (on the leader; `ring_ownership.py`)
    member table ─▶ AutopilotDriver (on the leader), VoteHandover

A departing node first announces that it is giving up its slots. It keeps serving requests until
other nodes have replicated and taken over all of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Annotated, Literal

import msgspec

from microos._base import limits
from microos._base.codec import Decoder, encode
from microos._base.types import NodeId
from microos._cluster.consensus.autopilot import STATES
from microos._cluster.membership.driver import GossipDriver
from microos._cluster.membership.health import health_of
from microos.errors import RemoteProtocolError
from microos.gossip.members import OBSERVER, GossipMember, MemberState
from microos.raft.autopilot import MemberHealth
from microos.raft.sessions import CLUSTER_VERSION
from microos.ring.planner import RingMemberTable, RingMemberView
from microos.settings import RingSettings

STATE_RING = 2
"""The gossip user state that holds a `RingAdvert`."""

Departure = Literal["", "stop", "leave"]
"""`stop` means that the node will return with its data, and `leave` that it gives up its vote."""


class RingAdvert(msgspec.Struct, frozen=True, array_like=True):
    """A node's announcement about itself."""

    participate: bool
    """Whether the node is willing to own ring slots."""
    weight: Annotated[int, msgspec.Meta(ge=1, le=limits.RING_WEIGHT_MAX)] = 1
    zone: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)] = ""
    in_sync_epoch: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The latest ring epoch in which all of the node's replicas were in sync."""
    durable: bool = False
    """Whether the node has a data directory."""
    departure: Departure = ""
    writable: bool = True
    """Whether the node's disk accepts writes. A voter that can't write acknowledges nothing."""
    cluster_version: Annotated[int, msgspec.Meta(ge=1)] = 1
    """The highest cluster version that the node supports."""
    has_log: bool = True
    """Whether the node holds or expects to hold a replica of the log. Observers don't."""
    entries_filled: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The number of entries pulled into new replicas, updated only while an owner is draining."""
    is_full: bool = False
    """Whether the node lacks the memory to fill its replicas."""


_decode_advert: Decoder[RingAdvert] = Decoder(RingAdvert)

NO_ADVERT = RingAdvert(participate=False)
"""Stands in for an announcement that is missing or malformed."""


def advert_of(member: GossipMember) -> RingAdvert:
    """Return what a member announces about itself, or `NO_ADVERT`."""
    for kind, body in member.states:
        if kind == STATE_RING:
            try:
                return _decode_advert(body)
            except RemoteProtocolError:
                break
    return NO_ADVERT


def _may_hold_log(member: GossipMember) -> bool:
    return not member.is_client and OBSERVER not in member.labels


class RingMembership:
    """Publishes this node's `RingAdvert`, and interprets those of all members.

    Args:
        durable: Whether this node has a data directory.
        is_revoked: Returns whether a node has been revoked, which costs it its vote.
    """

    def __init__(
        self,
        settings: RingSettings,
        membership: GossipDriver,
        *,
        durable: bool,
        is_revoked: Callable[[NodeId], bool],
    ) -> None:
        self._own = RingAdvert(
            settings.participate,
            settings.weight,
            settings.zone,
            durable=durable,
            cluster_version=CLUSTER_VERSION,
        )
        self._membership = membership
        self._is_revoked = is_revoked
        self._adverts: dict[bytes, RingAdvert] = {}

    def begin(self) -> None:
        """Make the initial announcement, based on the settings."""
        self._announce()

    def end(self, departure: Departure = "") -> None:
        """Announce that this node is giving up its slots, and how it will leave the Raft group."""
        self._announce(participate=False, departure=departure)

    def set_in_sync_epoch(self, epoch: int) -> None:
        """Announce that all of this node's replicas are in sync as of a ring epoch."""
        self._announce(in_sync_epoch=epoch)

    def set_fill_progress(self, entries: int, is_full: bool) -> None:
        """Announce how far this node has filled its replicas, for owners that are draining."""
        self._announce(entries_filled=entries, is_full=is_full)

    def set_writable(self, writable: bool) -> None:
        """Announce whether this node's disk accepts writes."""
        self._announce(writable=writable)

    def set_has_log(self, has_log: bool) -> None:
        """Announce whether this node holds a replica of the log."""
        if has_log != self._own.has_log:
            self._announce(has_log=has_log)

    def _announce(self, **changes: object) -> None:
        self._own = msgspec.structs.replace(self._own, **changes)
        body = encode(self._own)
        self._membership.update(lambda gossip, now: gossip.set_state(STATE_RING, body, now))

    def with_log(self) -> list[NodeId]:
        """Return the live members that hold a replica of the log. Cost: O(members).

        Members that aren't ready are returned only if there are no others.
        """
        able = [
            member
            for member in self._membership.members
            if member.state is MemberState.ALIVE
            and _may_hold_log(member)
            and self._advert(member).has_log
        ]
        ready = [member.node_id for member in able if health_of(member).phase == "ready"]
        return ready or [member.node_id for member in able]

    def lacks_log(self, node_id: NodeId) -> bool:
        """Return whether a member has announced that it holds no log. Cost: O(members)."""
        return any(
            m.node_id == node_id and not self._advert(m).has_log for m in self._membership.members
        )

    def group(self) -> dict[NodeId, MemberHealth]:
        """Return the autopilot's view of the members that may hold a log. Cost: O(members)."""
        return {
            member.node_id: self._group_view(member)
            for member in self._membership.members
            if _may_hold_log(member)
        }

    def _group_view(self, member: GossipMember) -> MemberHealth:
        advert = self._advert(member)
        departure = advert.departure
        # A node that gives up its vote announces this, and waits, before it leaves gossip.
        has_stopped = departure == "stop" or (departure == "" and member.state is MemberState.LEFT)
        has_left = departure == "leave" or self._is_revoked(member.node_id)
        return MemberHealth(
            "left" if has_left else "stopped" if has_stopped else STATES[member.state],
            member.since,
            None if advert is NO_ADVERT else advert.durable,
            advert.zone,
            member.address.host,
            advert.writable,
            advert.cluster_version,
            self._membership.links.is_linked(member.node_id),
            health_of(member).phase == "draining",
        )

    def table(self) -> RingMemberTable:
        """Return the members and this node's own health score, for the ring planner."""
        return RingMemberTable(self.views(), self._membership.core.score)

    def views(self) -> tuple[RingMemberView, ...]:
        """Return the ring planner's view of all members.

        A dead member counts as having left if a newer one has the same name and address. Only one
        process can use an address, so the old one must have exited and taken its replicas with it.
        """
        members = self._membership.members
        newest = {
            (m.name, m.address): m.incarnation for m in members if m.state is MemberState.ALIVE
        }
        dead = [member for member in members if member.state is MemberState.DEAD]
        names = Counter(member.name for member in dead)
        addresses = Counter(member.address for member in dead)
        views = []
        for member in members:
            advert = self._advert(member)
            is_replaced = (
                member.state is MemberState.DEAD
                and newest.get((member.name, member.address), 0) > member.incarnation
            )
            views.append(
                RingMemberView(
                    member.node_id,
                    member.boot,
                    member.incarnation,
                    "left" if is_replaced else STATES[member.state],
                    member.since,
                    advert.participate,
                    advert.weight,
                    advert.zone,
                    advert.in_sync_epoch,
                    max(names[member.name], addresses[member.address]),
                    advert.entries_filled,
                    advert.is_full,
                )
            )
        return tuple(views)

    def _advert(self, member: GossipMember) -> RingAdvert:
        """Return a member's announcement, caching the decoded form."""
        for kind, body in member.states:
            if kind == STATE_RING:
                if body not in self._adverts:
                    if len(self._adverts) >= 4 * limits.RING_MEMBERS_MAX:
                        self._adverts.clear()
                    self._adverts[body] = advert_of(member)
                return self._adverts[body]
        return NO_ADVERT
