"""Decides what the Raft leader proposes for the ring: new epochs, settled slots, a pause.

    member table ─┐                        ┌▶ Propose         members joined, left or restarted
    ring state ───┼─▶ receive, wake, take ─┼▶ Settle          the next owners have whole copies
    reports ──────┘                        └▶ Pause, Resume   too many members are dead at once

A change of members is proposed one second after the last change, and at most two seconds after the
first. So nodes that start together share one epoch. A suspect member is neither added nor removed.
A dead member is replaced after a delay. The delay is longer if the leader's own health is poor. If
it is bad, no member is replaced. A member that has left, has restarted or no longer takes part is
replaced at once.

A process whose predecessor has crashed joins the ring only after it has stayed up for a while. This
time doubles with each crash. Otherwise, a process that crashes at every start would soon be the
majority of the owners of some keys. This concerns only nodes without a data directory. Others have
the same id again, so they replace their old process in the ring. A ring that is one member short of
three replicas admits one such process immediately, because it is a minority of every slot's owners.

At most a minority of the members is removed as dead within a minute. Otherwise, a minority of nodes
with a majority of voters could rebuild the cluster on itself. Above that limit the ring is paused,
until no member is dead any more. After a minute it resumes also if only a minority is dead, because
a node without a data directory never returns under its old id.

A slot settles when all living owners in the next row, and a quorum of them, have reported whole
copies. An owner that has run out of memory isn't waited for; its replica doesn't vote until it is
filled. A report counts only for slots whose position its sender knew. The sender may have a newer
ring than this node. That is safe, because `SettleSlots` contains the revision that this node has seen.

Only one command is in flight at a time. The driver sends `RingCommandFinished` when it has ended. A new leader
begins with an empty planner.

Source: the health score is that of Lifeguard (arXiv:1707.00788).
"""

from collections import deque
from math import inf
from typing import Literal

import msgspec

from microos._base import limits
from microos._base.backoff import Backoff
from microos._base.types import BootId, Incarnation, NodeId, Revision, region_of
from microos.ring.diagnostics import PlannerDiagnostic, RingRemovalsHeld
from microos.ring.epochs import (
    REPLICAS,
    PauseRing,
    ProposeRingEpoch,
    ResumeRing,
    RingCommand,
    RingState,
    SettleSlots,
    is_valid_member,
)
from microos.ring.placement import digest
from microos.ring.quorum import quorum_size, sources_needed
from microos.ring.ring import SLOT_SET_BYTES, ReplicaOwner, RingMember, slot_set
from microos.settings import RingSettings

SETTLE_INTERVAL = 0.25
"""Least time between two searches for slots to settle, and after a failed command [s]."""

REPORTS_MAX = 4 * limits.RING_MEMBERS_MAX
"""Limit of stored reports: those of members and former members, some with two boots."""

REMOVAL_WINDOW = 60.0
"""At most a minority is removed as dead within this time [s]."""

SCORE_MAX = 4
"""A leader with this health score or a worse one removes no member."""

PROBATION = Backoff(30.0, 16 * 60.0)
"""How long a process must stay up after a crash before it owns keys."""

REMOVALS = "removals"
"""The reason of pauses by the planner. It resumes no others."""


class RingMemberView(msgspec.Struct, frozen=True):
    """One node according to gossip."""

    node_id: NodeId
    boot: BootId
    """0: unknown."""
    incarnation: Incarnation
    state: Literal["alive", "suspect", "dead", "left"]
    since: float
    """When it entered this state, on the leader's clock [s]."""
    participate: bool = True
    """Whether it announces that it owns keys and is not leaving."""
    weight: int = 1
    zone: str = ""
    in_sync_epoch: int = 0
    """The newest ring epoch in which all its copies were whole, as it announces."""
    crashes: int = 0
    """How many dead nodes had its name or its address."""
    entries_filled: int = 0
    """How many entries it had pulled into new replicas when it last reported its progress."""
    is_full: bool = False
    """Whether it lacks the memory to fill its replicas."""


class RingMemberTable(msgspec.Struct, frozen=True):
    """The complete member table."""

    members: tuple[RingMemberView, ...]
    score: int
    """The leader's own health score; 0 is healthy."""


class InSyncReport(msgspec.Struct, frozen=True, array_like=True):
    """The slots of which one owner has whole copies. A newer report replaces it."""

    owner: ReplicaOwner
    revision: Revision
    """Revision of the ring that the owner had."""
    synced: bytes
    """Bit set of the slots that it owns and whose copy may vote."""


class RingCommandFinished(msgspec.Struct, frozen=True):
    """The last command has ended."""

    done: bool
    """False: it was refused, or its outcome is unknown."""


PlannerInput = RingState | RingMemberTable | InSyncReport | RingCommandFinished


class PlannerEffects(msgspec.Struct, frozen=True):
    """The work for the driver."""

    command: RingCommand | None = None
    """The command to submit. The next one follows only after `RingCommandFinished`."""
    notes: tuple[PlannerDiagnostic, ...] = ()


class RingPlanner:
    """Makes the leader's decisions about the ring. Its state is lost with the leadership."""

    def __init__(self, settings: RingSettings) -> None:
        self._settings = settings
        self._state = RingState()
        self._views: dict[NodeId, RingMemberView] = {}
        self._score = 0
        self._missing: dict[NodeId, float] = {}
        """Members of the ring that gossip does not know, and since when."""
        self._owners: dict[ReplicaOwner, None] = {}
        """All present owners of any slot."""
        self._reports: dict[ReplicaOwner, InSyncReport] = {}
        self._plan: tuple[tuple[RingMember, ...], tuple[ReplicaOwner, ...]] | None = None
        """Members and gone owners to propose when the batch window ends."""
        self._plan_since = self._plan_changed = -inf
        self._epoch_at = -inf
        """When this planner received the newest epoch."""
        self._paused_at = -inf
        """When this planner learned that the ring is paused."""
        self._removing: tuple[NodeId, ...] = ()
        """Dead members that the last proposal leaves out."""
        self._removed: deque[float] = deque()
        """When members were removed as dead."""
        self._settle_at = -inf
        """When the next search for slots to settle is allowed."""
        self._retry_at = -inf
        self._in_flight = False
        """Whether a command is in flight."""
        self._deadline = inf
        self._command: RingCommand | None = None
        self._notes: list[PlannerDiagnostic] = []

    # The interface of every core: receive, wake, deadline, take.

    def receive(self, message: PlannerInput, now: float) -> None:
        """Process a message; `wake` acts on it."""
        match message:
            case RingState() if message is self._state:
                pass
            case RingState():
                self._on_state(message, now)
            case RingMemberTable():
                self._views = {view.node_id: view for view in message.members}
                self._score = message.score
            case InSyncReport():
                self._on_report(message)
            case RingCommandFinished():
                self._in_flight = False
                if not message.done:
                    self._retry_at = now + SETTLE_INTERVAL
        self._update_missing(now)
        self._deadline = min(self._deadline, now)

    def wake(self, now: float) -> None:
        """Decide what is due. Cost: O(members + joint slots) if something may be."""
        if now < self._deadline:
            return
        self._deadline = inf
        if self._in_flight:
            return
        if now < self._retry_at:
            self._wake_by(self._retry_at)
            return
        self._command = self._propose(now) or self._settle(now)
        self._in_flight = self._command is not None

    @property
    def deadline(self) -> float:
        """When `wake` is next needed [s]; inf: only after the next message."""
        return self._deadline

    def take(self) -> PlannerEffects:
        """Return the command to submit and the notes."""
        effects = PlannerEffects(self._command, tuple(self._notes))
        self._command = None
        self._notes = []
        return effects

    # Messages.

    def _on_state(self, state: RingState, now: float) -> None:
        if state.number != self._state.number:
            self._epoch_at = now
            present = {member.node_id for member in state.members}
            self._removed.extend(now for node_id in self._removing if node_id not in present)
            self._removing = ()
            self._plan = None
        if state.paused != self._state.paused:
            self._paused_at = now
        self._state = state
        self._owners = dict.fromkeys(state.owners())
        self._reports = {
            owner: report for owner, report in self._reports.items() if self._is_useful(report)
        }

    def _on_report(self, report: InSyncReport) -> None:
        known = self._reports.get(report.owner)
        if len(report.synced) != SLOT_SET_BYTES or not self._is_useful(report):
            return
        if known is None and len(self._reports) >= REPORTS_MAX:
            return
        if known is None or known.revision <= report.revision:
            self._reports[report.owner] = report

    def _is_useful(self, report: InSyncReport) -> bool:
        """Return whether the sender is an owner, or may be one in a newer ring than this node's."""
        return report.owner in self._owners or report.revision > self._state.revision

    def _update_missing(self, now: float) -> None:
        self._missing = {
            member.node_id: self._missing.get(member.node_id, now)
            for member in self._state.members
            if member.node_id not in self._views
        }

    def _wake_by(self, time: float) -> None:
        self._deadline = min(self._deadline, time)

    # Epochs.

    def _propose(self, now: float) -> ProposeRingEpoch | PauseRing | ResumeRing | None:
        state = self._state
        dead = self._dead()
        limit = self._limit(now)
        if state.paused:
            return ResumeRing() if self._may_resume(len(dead), limit, now) else None
        due = self._due(dead, now)
        if due and len(dead) + len(self._removed) > limit:
            self._notes.append(RingRemovalsHeld(tuple(dead), limit))
            return PauseRing(REMOVALS)
        members = self._members(due, now) or self._members(due, inf)
        plan = (members, self._departed(members))
        if plan == (state.members, ()) or not plan[0]:
            self._plan = None
            return None
        if self._plan is None:
            self._plan_since = now
        if plan != self._plan:
            self._plan, self._plan_changed = plan, now
        due_at = min(
            self._plan_changed + self._settings.batch_window,
            self._plan_since + self._settings.batch_window_max,
        )
        due_at = max(due_at, self._epoch_at + self._settings.batch_window_max)
        if now < due_at:
            self._wake_by(due_at)
            return None
        self._removing = tuple(due)
        return ProposeRingEpoch(state.number + 1, *plan, digest(plan[0], REPLICAS))

    def _may_resume(self, dead: int, limit: int, now: float) -> bool:
        """Return whether a pause by the planner is over."""
        if self._state.paused != REMOVALS or dead > limit:
            return False
        # An earlier leader may have removed members until the pause.
        resume_at = self._paused_at + REMOVAL_WINDOW
        if dead and now < resume_at:
            self._wake_by(resume_at)
            return False
        return True

    def _dead(self) -> dict[NodeId, float]:
        """Return the dead members, and since when they are dead."""
        found: dict[NodeId, float] = {}
        for member in self._state.members:
            view = self._views.get(member.node_id)
            if member.owner in self._state.decommissioned:
                continue
            if view is None:
                found[member.node_id] = self._missing[member.node_id]
            elif view.state == "dead" and not self._is_outdated(view):
                found[member.node_id] = view.since
        return found

    def _due(self, dead: dict[NodeId, float], now: float) -> list[NodeId]:
        """Return the dead members whose delay has passed."""
        if self._score >= SCORE_MAX:
            return []
        wait = self._settings.replace_after * (1 + self._score)
        for since in dead.values():
            if since + wait > now:
                self._wake_by(since + wait)
        return [node_id for node_id, since in dead.items() if since + wait <= now]

    def _limit(self, now: float) -> int:
        """Return how many members may be removed as dead within the window."""
        while self._removed and self._removed[0] + REMOVAL_WINDOW <= now:
            self._removed.popleft()
        return max(1, (len(self._state.members) + len(self._removed) - 1) // 2)

    def _is_on_probation(self, view: RingMemberView, now: float) -> bool:
        """Return whether a new process must stay up for longer before it owns keys."""
        if not view.crashes or not self._state.number:
            return False
        until = view.since + PROBATION.delay(view.crashes - 1)
        if now < until:
            self._wake_by(until)
        return now < until

    def _members(self, due: list[NodeId], now: float) -> tuple[RingMember, ...]:
        """Return the members for the next epoch, sorted by node, without those in `due`."""
        members = {member.node_id: member for member in self._state.members}
        for node_id in due:
            del members[node_id]
        for member in self._state.members:
            view = self._views.get(member.node_id)
            left = view is not None and view.state == "left" and not self._is_outdated(view)
            if left or member.owner in self._state.decommissioned:
                members.pop(member.node_id, None)
        on_probation: list[RingMember] = []
        for view in self._views.values():
            if view.state != "alive" or self._is_outdated(view):
                continue
            before = members.pop(view.node_id, None)
            is_new = before is None or before.boot != view.boot
            incarnation = view.incarnation
            if before is not None and before.boot == view.boot:
                incarnation = before.incarnation
            region = region_of(view.zone) if "/" in view.zone else ""
            member = RingMember(
                view.node_id, view.boot, view.weight, view.zone, incarnation, region
            )
            if (
                view.participate
                and is_valid_member(member)
                and member.owner not in self._state.decommissioned
                and len(members) < limits.RING_MEMBERS_MAX
            ):
                if is_new and self._is_on_probation(view, now):
                    on_probation.append(member)
                else:
                    members[view.node_id] = member
        if on_probation and len(members) == REPLICAS - 1:
            members[on_probation[0].node_id] = on_probation[0]
        return tuple(members[node_id] for node_id in sorted(members))

    def _departed(self, members: tuple[RingMember, ...]) -> tuple[ReplicaOwner, ...]:
        """Return owners that are newly gone and that `members` do not replace.

        They have left, or their node has restarted and does not take part.
        """
        found = []
        boots = {member.node_id: member.boot for member in members}
        for owner in self._owners:
            view = self._views.get(owner.node_id)
            if view is None or self._is_outdated(view) or owner in self._state.decommissioned:
                continue
            restarted = view.boot not in (0, owner.boot) and owner.node_id not in boots
            if view.state == "left" or restarted:
                found.append(owner)
        return tuple(found)

    def _is_outdated(self, view: RingMemberView) -> bool:
        """Return whether the ring knows a newer boot of this node than this node's gossip does."""
        incarnation, boot = self._state.newest.get(view.node_id, (view.incarnation, view.boot))
        return view.boot != boot and view.incarnation < incarnation

    # Slots.

    def _settle(self, now: float) -> SettleSlots | None:
        state = self._state
        joint = state.joint()
        if not joint:
            return None
        if now < self._settle_at:
            self._wake_by(self._settle_at)
            return None
        self._settle_at = now + SETTLE_INTERVAL
        live = {owner: self._is_live(owner) for owner in self._owners}
        synced = {
            owner: (report.revision, int.from_bytes(report.synced, "little"))
            for owner, report in self._reports.items()
        }
        slots, lossy = [], []
        for slot in joint:
            replica_set, position = state.next[slot], state.positions[slot]
            have, is_awaited = 0, False
            for owner in replica_set:
                revision, bits = synced.get(owner, (Revision(-1), 0))
                if live[owner] and revision >= position and bits >> slot & 1:
                    have += 1
                elif live[owner] and not self._views[owner.node_id].is_full:
                    is_awaited = True
            if is_awaited or have < quorum_size(len(replica_set)):
                continue
            slots.append(slot)
            former = state.current[slot]
            if sum(owner not in state.decommissioned for owner in former) < sources_needed(
                len(former)
            ):
                lossy.append(slot)
        if not slots:
            return None
        return SettleSlots(slot_set(slots), state.revision, slot_set(lossy) if lossy else b"")

    def _is_live(self, owner: ReplicaOwner) -> bool:
        """Return whether this owner may still answer, so that the slot must wait for it."""
        view = self._views.get(owner.node_id)
        if owner in self._state.decommissioned or view is None:
            return False
        if view.boot != owner.boot and not self._is_outdated(view):
            return False
        return self._is_outdated(view) or view.state in ("alive", "suspect")

    def check(self) -> None:
        """Assert all invariants."""
        assert self._command is None or self._in_flight
        assert len(self._reports) <= REPORTS_MAX
        assert all(self._is_useful(report) for report in self._reports.values())
        assert list(self._owners) == list(self._state.owners())
        assert list(self._removed) == sorted(self._removed)
        assert all(node_id not in self._views for node_id in self._missing)
        assert self._plan is None or self._plan_since <= self._plan_changed
