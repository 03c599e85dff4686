"""How nodes announce their part in the ring and the Raft group, and read each other's.

    settings, departure ─▶ gossip user state ─▶ every node's member table
    member table ─▶ OwnershipProposer (on the leader; `ownership/state_machine.py`)
    member table ─▶ AutopilotDriver (on the leader), VoteHandover

A departing node first announces that it is giving up its slots. It keeps serving requests until
other nodes have replicated and taken over all of those slots.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.types import BootId, NodeId
from microos._kernel.membership.driver import GossipDriver
from microos._kernel.membership.health import health_of
from microos.errors import RemoteProtocolError
from microos.gossip.members import OBSERVER, GossipMember, MemberState
from microos.raft.health import MemberHealth
from microos.raft.quorum import majority
from microos.raft.sessions import CLUSTER_VERSION
from microos.ring.reports import RingMemberTable, RingMemberView
from microos.settings import Settings

STATE_RING = 2
"""The gossip user state that holds a `RingAdvert`."""

Departure = Literal["", "stop", "leave"]
"""A node's departure mode: `stop` if it will return with its data, or `leave` if it won't."""

ShutdownStage = Literal["", "working", "drained", "frozen", "saved"]
"""Whether a stopping node's application code is still `working`. Empty if it isn't stopping.

One that still owns slots ends up `frozen`, or `saved` if it also writes its replicas to a file.
"""

REPLACEMENT_TIMEOUT = 15.0
"""Seconds for which operations wait for an agent that has gone, rather than failing at once."""

STATES: dict[MemberState, Literal["alive", "suspect", "dead", "left"]] = {
    MemberState.ALIVE: "alive",
    MemberState.SUSPECT: "suspect",
    MemberState.DEAD: "dead",
    MemberState.LEFT: "left",
}


class RingAdvert(msgspec.Struct, frozen=True, array_like=True):
    """A node's gossip announcement of its role in the ring and the Raft group."""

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
    """Whether the node's disk is writable. If it isn't, the node can't acknowledge log entries."""
    cluster_version: Annotated[int, msgspec.Meta(ge=1)] = 1
    """The highest cluster version that the node supports."""
    has_log: bool = True
    """Whether the node stores, or expects to store, a Raft log replica. False for observers."""
    entries_filled: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The number of entries copied into new replicas. Only updated while an owner is draining."""
    is_full: bool = False
    """Whether the node has too little memory to finish syncing its replicas."""
    stage: ShutdownStage = ""
    has_saved_keys: bool = False
    """Whether the node started with saved keys, and has neither restored nor discarded them."""
    is_replaceable: bool = False
    """Whether other processes use the node's directory, and will start an agent if it exits."""
    is_last_run: bool = False
    """Whether a stopping node won't return. Unlike `departure`, this is known while it drains."""
    is_low_on_space: bool = False
    """Whether the node's disk is nearly full."""
    waives_data_dir: bool = False
    """Whether the node has turned `kv.require_data_dir` off."""
    saved_boot: BootId = BootId(0)
    """The process that saved the node's keys, once they have been loaded, or else 0."""

    @property
    def awaits_ring(self) -> bool:
        """Whether the node wants to own slots, but hasn't been in sync with any ring epoch yet."""
        return self.participate and self.in_sync_epoch == 0


_decode_advert: Decoder[RingAdvert] = Decoder(RingAdvert)

NO_ADVERT = RingAdvert(participate=False)
"""The placeholder for a missing or malformed announcement."""


def advert_of(member: GossipMember) -> RingAdvert:
    """Return a member's `RingAdvert`, or `NO_ADVERT` if it has no valid one. Threads: any."""
    for kind, body in member.states:
        if kind == STATE_RING:
            try:
                return _decode_advert(body)
            except RemoteProtocolError:
                break
    return NO_ADVERT


def may_hold_log(member: GossipMember) -> bool:
    """Return whether a member is allowed to become a learner or a voter."""
    return not member.is_client and OBSERVER not in member.labels


class RingMembership:
    """Publishes this node's `RingAdvert`, and interprets the announcements of all members."""

    def __init__(self, settings: Settings, membership: GossipDriver) -> None:
        self._own = RingAdvert(
            settings.ring.participate,
            settings.ring.weight,
            settings.ring.zone,
            durable=settings.data_dir is not None,
            cluster_version=CLUSTER_VERSION,
            waives_data_dir=settings.kv.require_data_dir is False,
        )
        self._membership = membership
        self._adverts: dict[bytes, RingAdvert] = {}

    @property
    def own(self) -> RingAdvert:
        return self._own

    def begin(self, *, has_saved_keys: bool = False) -> None:
        """Make the initial announcement, based on the settings."""
        self._announce(has_saved_keys=has_saved_keys)

    def end(self, departure: Departure = "", *, is_last_run: bool = False) -> None:
        """Announce that this node is releasing its ring slots, along with its departure mode."""
        self._announce(
            participate=False,
            departure=departure,
            stage=self._own.stage or "working",
            is_last_run=is_last_run or departure == "leave",
        )

    def resume(self) -> None:
        """Take back `end` for a node that owned slots, and isn't going to stop after all."""
        self._announce(participate=True, stage="", is_last_run=False)

    def set_stage(self, stage: ShutdownStage) -> None:
        """Announce how far this node's shutdown has come."""
        self._announce(stage=stage)

    def offer_saved_keys(self, saved_boot: BootId) -> None:
        """Announce that this process has loaded the keys that an earlier one has saved."""
        self._announce(saved_boot=saved_boot)

    def withdraw_saved_keys(self) -> None:
        """Announce that the saved keys have been restored or discarded."""
        self._announce(has_saved_keys=False, saved_boot=0)

    def set_in_sync_epoch(self, epoch: int) -> None:
        """Announce that all of this node's replicas are in sync as of a ring epoch."""
        self._announce(in_sync_epoch=epoch)

    def set_fill_progress(self, entries: int, is_full: bool) -> None:
        """Announce this node's replica sync progress, which draining owners monitor."""
        self._announce(entries_filled=entries, is_full=is_full)

    def set_writable(self, writable: bool) -> None:
        """Announce whether this node's disk accepts writes."""
        self._announce(writable=writable)

    def set_low_on_space(self, is_low: bool) -> None:
        """Announce whether this node's disk is nearly full."""
        if is_low != self._own.is_low_on_space:
            self._announce(is_low_on_space=is_low)

    def set_has_log(self, has_log: bool) -> None:
        """Announce whether this node stores a replica of the Raft log."""
        if has_log != self._own.has_log:
            self._announce(has_log=has_log)

    def set_replaceable(self, is_replaceable: bool) -> None:
        """Announce whether an agent would take this node's place."""
        if is_replaceable != self._own.is_replaceable:
            self._announce(is_replaceable=is_replaceable)

    def returning(self, own_host: str, now: float) -> dict[NodeId, float]:
        """Return the downed members that an agent should restart, and until when to expect that."""
        deadlines = {}
        for member in self._membership.members:
            deadline = member.since + REPLACEMENT_TIMEOUT
            if member.state <= MemberState.SUSPECT or now >= deadline:
                continue
            # Silence from another machine is more likely to be a partition or a power cut.
            has_exited = member.state is MemberState.LEFT or member.is_refused
            is_host_up = has_exited or member.address.host == own_host
            if is_host_up and self._advert(member).is_replaceable:
                deadlines[member.node_id] = deadline
        return deadlines

    def _announce(self, **changes: object) -> None:
        self._own = msgspec.structs.replace(self._own, **changes)
        body = encode(self._own)
        self._membership.update(lambda gossip, now: gossip.set_state(STATE_RING, body, now))

    def with_log(self) -> list[NodeId]:
        """Return the live members that store a replica of the Raft log. Cost: O(members).

        If any of these members are ready, only the ready ones are returned.
        """
        able = [
            member
            for member in self._membership.members
            if member.state is MemberState.ALIVE
            and may_hold_log(member)
            and self._advert(member).has_log
        ]
        ready = [member.node_id for member in able if health_of(member).phase == "ready"]
        return ready or [member.node_id for member in able]

    def group(self) -> dict[NodeId, MemberHealth]:
        """Return the autopilot's view of the potential Raft group members. Cost: O(members)."""
        return {
            member.node_id: self._member_health(member)
            for member in self._membership.members
            if may_hold_log(member)
        }

    def _member_health(self, member: GossipMember) -> MemberHealth:
        """Combine a member's gossip state and its announcements into the autopilot's view of it."""
        advert = self._advert(member)

        # An announced departure overrides gossip, which considers the member alive until it exits.
        state: Literal["alive", "suspect", "dead", "stopped", "left"]
        if advert.departure == "leave":
            state = "left"
        elif advert.departure == "stop" or member.state is MemberState.LEFT:
            # A permanent departure is always announced before the node leaves the gossip cluster,
            # so treat an unannounced departure as temporary.
            state = "stopped"
        else:
            state = STATES[member.state]

        return MemberHealth(
            state=state,
            since=member.since,
            durable=None if advert is NO_ADVERT else advert.durable,
            zone=advert.zone,
            host=member.address.host,
            writable=advert.writable,
            cluster_version=advert.cluster_version,
            linked=self._membership.links.is_linked(member.node_id),
            draining=health_of(member).phase == "draining",
            awaits_ring=advert.awaits_ring,
            is_low_on_space=advert.is_low_on_space,
        )

    def is_majority_stopping(self, voters: Sequence[NodeId]) -> bool:
        """Return whether most voters are stopping or down, and could return without the others."""
        if len(voters) == 1:
            return False  # A sole voter passes its vote on when it stops.
        away = set(voters)  # Gossip forgets a voter that has been down for long.
        for member in self._membership.members:
            if member.node_id in away:
                advert = self._advert(member)
                is_running = member.state <= MemberState.SUSPECT and advert is not NO_ADVERT
                is_staying = is_running and not advert.stage  # Its shutdown hasn't begun.
                if is_staying or advert.is_last_run:  # The latter will never return.
                    away.remove(member.node_id)
        return len(away) >= majority(len(voters))

    def table(self, voters: Sequence[NodeId], cluster_epoch: int) -> RingMemberTable:
        """Return the members and this node's own health score, for the ring planner."""
        score = self._membership.core.score
        is_majority_stopping = self.is_majority_stopping(voters)
        return RingMemberTable(self.views(), score, is_majority_stopping, cluster_epoch)

    def views(self) -> tuple[RingMemberView, ...]:
        """Return the ring planner's view of all members."""
        members = self._membership.members
        crashes = _count_crashes(members)
        replaced = _find_replaced(members)

        views = []
        for member in members:
            advert = self._advert(member)
            view = RingMemberView(
                node_id=member.node_id,
                boot=member.boot,
                incarnation=member.incarnation,
                state="left" if member.node_id in replaced else STATES[member.state],
                since=member.since,
                participate=advert.participate,
                weight=advert.weight,
                zone=advert.zone,
                in_sync_epoch=advert.in_sync_epoch,
                crashes=crashes[member.node_id],
                entries_filled=advert.entries_filled,
                is_full=advert.is_full,
                host=member.address.host,
                has_saved_keys=advert.has_saved_keys,
                # Loading needs the latest ring, which a node with a full disk can't follow.
                is_loading=advert.has_saved_keys and advert.writable,
                saved_boot=advert.saved_boot,
                is_frozen=advert.stage in ("frozen", "saved"),
                saves_keys=advert.stage == "saved",
            )
            views.append(view)
        return tuple(views)

    def _advert(self, member: GossipMember) -> RingAdvert:
        """Return a member's announcement, caching the decoded form."""
        for kind, body in member.states:
            if kind == STATE_RING:
                if body not in self._adverts:
                    # Most announcements are soon outdated, so start afresh once those dominate.
                    if len(self._adverts) >= 2 * len(self._membership.members):
                        self._adverts.clear()
                    self._adverts[body] = advert_of(member)
                return self._adverts[body]
        return NO_ADVERT


def _find_replaced(members: Sequence[GossipMember]) -> set[NodeId]:
    """Return the dead members whose name and address now belong to a newer, live member.

    Only one process can bind an address, so such a member must have exited and lost its replicas.
    The ring can treat it as having left, instead of waiting for it to return.
    """
    live = {(each.name, each.address): each for each in members if each.state is MemberState.ALIVE}
    replaced = set()
    for member in members:
        if member.state is MemberState.DEAD:
            successor = live.get((member.name, member.address))
            if successor is not None and successor.incarnation > member.incarnation:
                replaced.add(member.node_id)
    return replaced


def _count_crashes(members: Sequence[GossipMember]) -> dict[NodeId, int]:
    """Estimate how often each member's process has crashed.

    A process in a crash loop leaves dead members behind that share its name or address.
    """
    dead = [member for member in members if member.state is MemberState.DEAD]
    by_name = Counter(member.name for member in dead)
    # A leaf needs no port of its own, so its address identifies nothing.
    by_address = Counter(member.address for member in dead if not member.is_leaf)
    return {
        member.node_id: max(by_name[member.name], by_address[member.address]) for member in members
    }
