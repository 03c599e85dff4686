"""The ring planner, which decides when the Raft leader proposes epochs, settles slots or pauses.

    member table ─┐                        ┌▶ propose         members joined, left or restarted
                  │                        ├▶ fence           only an absent owner has the data
    ring state ───┼─▶ receive, wake, take ─┼▶ settle          the next owners are in sync
    reports ──────┘                        └▶ pause, resume   too many members are dead

Membership changes are debounced, so that nodes which start at the same time join in a single epoch.
The planner proposes a new epoch one second after the most recent change, but no later than two
seconds after the first change. Suspected members are neither added nor removed. A dead member is
replaced after a delay that grows as the leader's own health score worsens, and an unhealthy leader
doesn't replace dead members at all. A member that has left, restarted or withdrawn from the ring is
replaced immediately.

A process that replaces a crashed one is put on probation: it joins the ring only after it has been
running for a minimum period, which doubles with each crash. Without probation, successive processes
in a crash loop would soon make up the majority of some replica sets. Probation applies only to
nodes without a data directory, because a node with a data directory retains its ID across restarts
and simply replaces its previous process in the ring. If the ring has only two members, one process
on probation is admitted immediately, since it can't form a majority in any replica set.

No more than a minority of the members may be removed as dead within one minute. Without this limit,
the smaller side of a network partition could take over the entire ring if it happened to contain a
majority of the voters. When the limit is exceeded, ring changes are paused until all dead members
have rejoined. The pause also ends after one minute if only a minority of the members are still
dead, because a node without a data directory never rejoins under its old ID. The members of one
zone or host among three or more count as a minority however many they are, because machines may
run different numbers of members.

If a slot's other owners are known to have exited, and the remaining one has been dead for as long
as it takes to replace a member, the slot is fenced (`epochs.py`). That happens when only two of
three machines return from a power cut. Owners that merely appear dead never count as having exited.

A sole owner can never be fenced, because it may still be serving behind a partition. So while most
voters are stopping, the ring doesn't shrink to one member, but keeps a stopping owner as its
second. Otherwise, those voters could return and wait forever for the machine that stopped last.
That machine still has every key, but can't serve any until another one is back.

A slot settles (completes its migration) once all live owners in its next replica set have reported
that they are in sync, provided that those owners form a quorum. The planner doesn't wait for an
owner that has run out of memory; that owner's replica doesn't count toward quorums until it has
been filled. An in-sync report is valid for a slot only if the sender had already seen the slot's
latest ownership change. Reports based on a newer ring revision than the planner's are safe to use,
because `SettleSlots` includes the revision on which the planner based its decision.

At most one command is in flight at a time. When the command completes, the driver sends
`RingCommandFinished`. A new leader starts with a fresh planner.

Source: the health score comes from Lifeguard (arXiv:1707.00788).
"""

from collections import deque
from collections.abc import Collection, Iterable
from math import inf
from typing import NamedTuple

import msgspec

from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos._base.types import NodeId
from microos.ring.diagnostics import PlannerDiagnostic, RingRemovalsHeld
from microos.ring.epochs import (
    REPLICAS,
    FenceSlots,
    PauseRing,
    ProposeRingEpoch,
    ResumeRing,
    RingCommand,
    RingState,
    SettleSlots,
    is_valid_member,
)
from microos.ring.placement import digest
from microos.ring.quorum import can_form_quorum, has_lost_majority, quorum_size
from microos.ring.reports import InSyncReport, RingMemberTable, RingMemberView
from microos.ring.ring import SLOT_SET_BYTES, ReplicaOwner, RingMember, has_slot, slot_set
from microos.settings import RingSettings

SETTLE_INTERVAL = 0.25
"""Minimum seconds between checks for completed slot migrations. This interval is also used as the
retry delay after a failed command.
"""

REPORTS_MAX = 4 * limits.RING_MEMBERS_MAX
"""The maximum number of stored reports, allowing for former members and for restarts."""

REMOVAL_WINDOW = 60.0
"""The sliding window, in seconds, in which at most a minority of members may be removed as dead."""

SCORE_MAX = 4
"""A leader whose health score is this high or higher doesn't remove dead members."""

PROBATION = Backoff(30.0, 16 * 60.0)
"""How long a replacement process must stay up after a crash before it may own keys."""

LONG_AGO = -inf
"""The initial value of the planner's timestamps, so that none of them delays anything."""

PAUSE_REASON = "removals"
"""The pause reason that the planner uses. It never resumes a ring paused for another reason."""


class RingCommandFinished(msgspec.Struct, frozen=True):
    """Tells the planner that the command it submitted has completed."""

    done: bool
    """False if the command was rejected or its outcome is unknown."""


PlannerInput = RingState | RingMemberTable | InSyncReport | RingCommandFinished


class PlannerEffects(msgspec.Struct, frozen=True):
    """The pending effects that the planner's driver must carry out."""

    command: RingCommand | None = None
    """The command to submit. No further command is issued until `RingCommandFinished` arrives."""
    diagnostics: tuple[PlannerDiagnostic, ...] = ()


class _EpochPlan(NamedTuple):
    """The contents of the next epoch."""

    members: tuple[RingMember, ...]
    decommissioned: tuple[ReplicaOwner, ...]


class RingPlanner:
    """Decides which ring changes the leader proposes. It is discarded when leadership is lost."""

    def __init__(self, settings: RingSettings) -> None:
        self._settings = settings

        # What the planner has been told.
        self._state = RingState()
        self._views: dict[NodeId, RingMemberView] = {}
        """The member table: what gossip says about each node."""
        self._health_score = 0
        """The leader's own health score. The higher it is, the less we trust its failure detection.
        """
        self._is_majority_stopping = False
        self._missing: dict[NodeId, float] = {}
        """The time since which each member or owner has been absent from the member table."""
        self._owners: dict[ReplicaOwner, None] = {}
        """Every current or next owner of any slot."""
        self._reports: dict[ReplicaOwner, InSyncReport] = {}
        """The latest report from each owner of the slots for which it is in sync."""

        # The next epoch, and the limit on removals.
        self._plan: _EpochPlan | None = None
        """What to propose when the batch window closes."""
        self._first_change_at = LONG_AGO
        """When the first of the changes in the plan was noticed."""
        self._last_change_at = LONG_AGO
        """When the latest of them was noticed."""
        self._epoch_at = LONG_AGO
        """When the planner received the latest epoch."""
        self._paused_at = LONG_AGO
        """When this planner learned that the ring is paused."""
        self._removing: tuple[NodeId, ...] = ()
        """The dead members that the last proposed epoch left out of the ring."""
        self._removed: deque[tuple[float, str]] = deque()
        """The time and failure domain of each member that was recently removed as dead."""

        # Timers and effects.
        self._settle_at = LONG_AGO
        """The earliest time to check again for slots whose migration has completed."""
        self._retry_at = LONG_AGO
        """The earliest time for another command after one has failed."""
        self._in_flight = False
        """Whether a command has been issued, and its `RingCommandFinished` is still to come."""
        self._deadline = inf
        self._command: RingCommand | None = None
        """The command that is waiting for the driver to `take` it."""
        self._diagnostics: list[PlannerDiagnostic] = []

    # The core interface: receive, wake, deadline and take.

    def receive(self, message: PlannerInput, now: float) -> None:
        """Record a message. Decisions are deferred until `wake`."""
        match message:
            case RingState() if message is self._state:
                pass
            case RingState():
                self._on_state(message, now)
            case RingMemberTable():
                self._views = {view.node_id: view for view in message.members}
                self._health_score = message.score
                self._is_majority_stopping = message.is_majority_stopping
            case InSyncReport():
                self._on_report(message)
            case RingCommandFinished():
                self._in_flight = False
                if not message.done:
                    self._retry_at = now + SETTLE_INTERVAL
        self._update_missing(now)
        self._deadline = min(self._deadline, now)

    def wake(self, now: float) -> None:
        """Choose the next command if the deadline has passed, in O(members + joint slots) time."""
        if now < self._deadline:
            return
        self._deadline = inf
        if self._in_flight or self._awaits_restore():
            return
        if now < self._retry_at:
            self._wake_by(self._retry_at)
            return
        self._command = self._propose(now) or self._fence(now) or self._settle(now)
        self._in_flight = self._command is not None

    @property
    def deadline(self) -> float:
        """When to call `wake` next, or infinity if nothing can happen before the next message."""
        return self._deadline

    def take(self) -> PlannerEffects:
        """Return and clear the pending command and diagnostic events."""
        effects = PlannerEffects(self._command, tuple(self._diagnostics))
        self._command = None
        self._diagnostics = []
        return effects

    # Messages.

    def _on_state(self, state: RingState, now: float) -> None:
        if state.number != self._state.number:
            self._epoch_at = now
            # A removal only counts against the limit once its epoch has been committed.
            kept = {member.node_id for member in state.members}
            self._removed.extend(
                (now, member.domain)
                for member in self._state.members
                if member.node_id in self._removing and member.node_id not in kept
            )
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
        if len(report.synced) != SLOT_SET_BYTES or not self._is_useful(report):
            return
        previous = self._reports.get(report.owner)
        if previous is None and len(self._reports) >= REPORTS_MAX:
            return
        if previous is None or previous.revision <= report.revision:
            self._reports[report.owner] = report

    def _is_useful(self, report: InSyncReport) -> bool:
        """Return whether a report's sender owns slots, or might own some in a newer ring."""
        return report.owner in self._owners or report.revision > self._state.revision

    def _update_missing(self, now: float) -> None:
        nodes = [member.node_id for member in self._state.members]
        nodes += [owner.node_id for owner in self._owners]
        self._missing = {
            node_id: self._missing.get(node_id, now)
            for node_id in nodes
            if node_id not in self._views
        }

    def _awaits_restore(self) -> bool:
        """Return whether all current owners are gone, and a node is loading what they saved."""
        state = self._state
        if not any(view.is_restoring(state.restorer) for view in self._views.values()):
            return False
        return not any(self._is_live(owner) for owners in state.current for owner in owners)

    def _wake_by(self, time: float) -> None:
        self._deadline = min(self._deadline, time)

    # Epochs.

    def _propose(self, now: float) -> ProposeRingEpoch | PauseRing | ResumeRing | None:
        """Return the command that the members' states call for, if it is time to submit one."""
        state = self._state
        dead = self._dead(member.owner for member in state.members)
        self._forget_old_removals(now)
        limit = self._removal_limit()
        if state.paused:
            return ResumeRing() if self._may_resume(dead, limit, now) else None

        # All dead members count against the limit, even those that aren't due for replacement yet,
        # because the members behind a partition aren't all declared dead at the same moment.
        # Losing a single zone or host is exempt, however many members it had.
        due = self._due(dead, now)
        exceeds_limit = len(dead) + len(self._removed) > limit
        if due and exceeds_limit and not self._is_one_domain(dead):
            self._diagnostics.append(RingRemovalsHeld(tuple(dead), limit))
            return PauseRing(PAUSE_REASON)

        plan = self._plan_epoch(due, now)
        if plan is None:
            self._plan = None  # Any change that we were about to propose has been reverted.
            return None

        # Wait a little for further changes, so that they can share the epoch.
        self._set_plan(plan, now)
        propose_at = self._proposal_time()
        if now < propose_at and not self._replaces_only_member(plan):
            self._wake_by(propose_at)
            return None

        # `_on_state` counts these members against the limit once the epoch is committed.
        self._removing = tuple(due)
        return ProposeRingEpoch(
            number=state.number + 1,
            members=plan.members,
            decommissioned=plan.decommissioned,
            digest=digest(plan.members, REPLICAS),
        )

    def _plan_epoch(self, due: list[NodeId], now: float) -> _EpochPlan | None:
        """Return the next epoch, or None if it would change nothing or have no members."""
        members = self._next_members(due, now, honors_probation=True)
        if not members:
            # Processes on probation are better than none.
            members = self._next_members(due, now, honors_probation=False)
        if len(members) == 1 and self._is_majority_stopping:
            members = self._with_stopping_owner(members[0])
        departed = self._departed(members)
        is_unchanged = members == self._state.members and not departed
        if is_unchanged or not members:
            return None
        return _EpochPlan(members, departed)

    def _with_stopping_owner(self, last: RingMember) -> tuple[RingMember, ...]:
        """Add a stopping owner to the ring's `last` member, so that it isn't the sole owner.

        If no other owner is still running, return no members, which leaves the ring unchanged.
        """
        previous = {member.node_id: member for member in self._state.members}
        running = []
        for view in self._views.values():
            member = _updated_member(view, previous.get(view.node_id))
            is_other_owner = member.node_id != last.node_id and member.owner in self._owners
            if is_other_owner and self._is_live(member.owner):
                running.append(member)
        if not running:
            return ()
        # Prefer a present member, because another choice would start the migration over.
        second = min(running, key=lambda member: member.node_id not in previous)
        return tuple(sorted((last, second), key=lambda member: member.node_id))

    def _replaces_only_member(self, plan: _EpochPlan) -> bool:
        """Return whether the only member has restarted, so that every operation is waiting."""
        if len(plan.members) != 1 or len(self._state.members) != 1:
            return False
        old, new = self._state.members[0], plan.members[0]
        return old.node_id == new.node_id and old.boot != new.boot

    def _set_plan(self, plan: _EpochPlan, now: float) -> None:
        """Record the latest plan, and when it has changed."""
        if self._plan is None:
            self._first_change_at = now
        if plan != self._plan:
            self._plan = plan
            self._last_change_at = now

    def _proposal_time(self) -> float:
        """Return when to propose the plan, unless it changes again."""
        quiet_at = self._last_change_at + self._settings.batch_window
        overdue_at = self._first_change_at + self._settings.batch_window_max
        # However urgent the plan is, consecutive epochs keep a minimum distance.
        earliest = self._epoch_at + self._settings.batch_window_max
        return max(earliest, min(quiet_at, overdue_at))

    def _may_resume(self, dead: Collection[NodeId], limit: int, now: float) -> bool:
        """Return whether the ring was paused by the planner and can now be resumed."""
        if self._state.paused != PAUSE_REASON:
            return False
        if self._is_one_domain(dead):
            return True
        if len(dead) > limit:
            return False
        # Wait out the removal window, because a previous leader may have removed members just
        # before the pause.
        resume_at = self._paused_at + REMOVAL_WINDOW
        if dead and now < resume_at:
            self._wake_by(resume_at)
            return False
        return True

    def _is_one_domain(self, dead: Collection[NodeId]) -> bool:
        """Return whether the dead members are in one failure domain out of three or more."""
        members = self._state.members
        domains = {member.domain for member in members}
        affected = {member.domain for member in members if member.node_id in dead}
        if len(domains) < REPLICAS or len(affected) != 1:
            return False
        # Members of other domains that were just removed may be on the same side of a partition.
        return all(domain in affected for _, domain in self._removed)

    def _dead(self, owners: Iterable[ReplicaOwner]) -> dict[NodeId, float]:
        """Return the nodes of the owners that appear dead, each with the time when that began."""
        dead_since: dict[NodeId, float] = {}
        for owner in owners:
            if owner in self._state.decommissioned:
                continue
            view = self._views.get(owner.node_id)
            if view is None:
                dead_since[owner.node_id] = self._missing[owner.node_id]
            elif view.state == "dead" and not self._is_outdated(view):
                dead_since[owner.node_id] = view.since
        return dead_since

    def _due(self, dead: dict[NodeId, float], now: float) -> list[NodeId]:
        """Return the dead members whose replacement delay has elapsed."""
        if self._health_score >= SCORE_MAX:
            return []
        wait = self._settings.replace_after * (1 + self._health_score)
        for since in dead.values():
            if since + wait > now:
                self._wake_by(since + wait)
        return [node_id for node_id, since in dead.items() if since + wait <= now]

    def _forget_old_removals(self, now: float) -> None:
        while self._removed:
            removed_at, _ = self._removed[0]
            if now < removed_at + REMOVAL_WINDOW:
                break
            self._removed.popleft()

    def _removal_limit(self) -> int:
        """Return how many dead members may be removed within `REMOVAL_WINDOW`."""
        # Recently removed members still count toward the size of which we may remove a minority.
        size = len(self._state.members) + len(self._removed)
        return max(1, (size - 1) // 2)

    def _is_on_probation(self, view: RingMemberView, now: float) -> bool:
        """Return whether a new process must stay up longer before it may own keys."""
        if not view.crashes or not self._state.number:
            return False
        until = view.since + PROBATION.delay(view.crashes - 1)
        if now < until:
            self._wake_by(until)
        return now < until

    def _next_members(
        self, due: list[NodeId], now: float, *, honors_probation: bool
    ) -> tuple[RingMember, ...]:
        """Return the next epoch's members, sorted by node ID and excluding those in `due`."""
        members = self._remaining_members(due)

        # Each node that is alive is considered afresh, because it may have restarted, withdrawn or
        # changed its weight. The others stay as they are, inside or outside the ring.
        on_probation: list[RingMember] = []
        for view in self._views.values():
            if view.state != "alive" or self._is_outdated(view):
                continue

            # Take the node out of the ring. It only goes back in if it passes the checks below.
            previous = members.pop(view.node_id, None)
            member = _updated_member(view, previous)
            is_new_process = previous is None or previous.boot != view.boot

            if not self._is_eligible(view, member) or len(members) >= limits.RING_MEMBERS_MAX:
                continue
            if honors_probation and is_new_process and self._is_on_probation(view, now):
                on_probation.append(member)
            else:
                members[view.node_id] = member

        # If the ring is one member short of full replica sets, we admit one process on probation
        # anyway. It is only one of each slot's owners, so a quorum survives if it crashes again.
        if on_probation and len(members) == REPLICAS - 1:
            admitted = on_probation[0]
            members[admitted.node_id] = admitted
        return tuple(members[node_id] for node_id in sorted(members))

    def _remaining_members(self, due: list[NodeId]) -> dict[NodeId, RingMember]:
        """Return the members that aren't due for replacement, gone or decommissioned."""
        remaining = {}
        for member in self._state.members:
            view = self._views.get(member.node_id)
            has_left = view is not None and view.state == "left" and not self._is_outdated(view)
            is_decommissioned = member.owner in self._state.decommissioned
            if not (member.node_id in due or has_left or is_decommissioned):
                remaining[member.node_id] = member
        return remaining

    def _is_eligible(self, view: RingMemberView, member: RingMember) -> bool:
        """Return whether a node wants to own keys, and the state machine would accept it."""
        return (
            view.participate
            and is_valid_member(member)
            and member.owner not in self._state.decommissioned
        )

    def _departed(self, members: tuple[RingMember, ...]) -> tuple[ReplicaOwner, ...]:
        """Return the owners to decommission because they left, or restarted without rejoining.

        Owners that are replaced by a newer boot in `members` are not included.
        """
        departed = []
        member_ids = {member.node_id for member in members}
        for owner in self._owners:
            view = self._views.get(owner.node_id)
            if view is None or self._is_outdated(view) or owner in self._state.decommissioned:
                continue
            has_restarted = view.boot not in (0, owner.boot)  # 0 is an unknown boot ID.
            if view.state == "left" or (has_restarted and owner.node_id not in member_ids):
                departed.append(owner)
        return tuple(departed)

    def _is_outdated(self, view: RingMemberView) -> bool:
        """Return whether gossip's view of a node is older than the boot recorded in the ring."""
        incarnation, boot = self._state.newest.get(view.node_id, (view.incarnation, view.boot))
        return view.boot != boot and view.incarnation < incarnation

    # Slots.

    def _fence(self, now: float) -> FenceSlots | None:
        """Return a command for the slots that wait in vain for the last of their owners."""
        state = self._state
        # Let a pending epoch go first. It drops the dead members from the next replica sets, which
        # could otherwise not tolerate another failure.
        if self._plan is not None or not state.decommissioned:
            return None
        absent = self._due(self._dead(self._owners), now)
        if not absent:
            return None
        slots = [slot for slot in state.joint() if self._should_fence(slot, absent)]
        return FenceSlots(slot_set(slots), state.revision) if slots else None

    def _should_fence(self, slot: int, absent: Collection[NodeId]) -> bool:
        state = self._state
        current = state.current[slot]
        # If a majority might still be running, it could go on serving the slot behind a partition.
        if can_form_quorum(current, state.decommissioned):
            return False
        remaining = [owner for owner in current if owner not in state.decommissioned]
        if not remaining:
            return False  # There is nobody to wait for, so the slot settles by itself.
        if not all(owner.node_id in absent for owner in remaining):
            return False
        # Giving up the data only helps if the next owners can then serve the slot.
        live_successors = [owner for owner in state.next[slot] if self._is_live(owner)]
        return len(live_successors) >= quorum_size(len(state.next[slot]))

    def _settle(self, now: float) -> SettleSlots | None:
        """Return a command for the migrating slots whose next owners are in sync."""
        state = self._state
        joint = state.joint()
        if not joint:
            return None
        if now < self._settle_at:
            self._wake_by(self._settle_at)
            return None
        self._settle_at = now + SETTLE_INTERVAL

        live = {owner for owner in self._owners if self._is_live(owner)}
        slots = [slot for slot in joint if self._can_settle(slot, live)]
        if not slots:
            return None
        lossy = [
            slot for slot in slots if has_lost_majority(state.current[slot], state.decommissioned)
        ]
        lossy_set = slot_set(lossy) if lossy else b""
        return SettleSlots(slot_set(slots), seen=state.revision, lossy=lossy_set)

    def _can_settle(self, slot: int, live: Collection[ReplicaOwner]) -> bool:
        """Return whether a quorum of the next owners is in sync, and none is still awaited."""
        replica_set = self._state.next[slot]
        in_sync = 0
        is_awaited = False
        for owner in replica_set:
            if owner not in live:
                continue
            if self._has_reported_in_sync(owner, slot):
                in_sync += 1
            elif not self._views[owner.node_id].is_full:
                is_awaited = True
        return not is_awaited and in_sync >= quorum_size(len(replica_set))

    def _has_reported_in_sync(self, owner: ReplicaOwner, slot: int) -> bool:
        report = self._reports.get(owner)
        # A report from before the slot's last change says nothing about the present migration.
        if report is None or report.revision < self._state.positions[slot]:
            return False
        return has_slot(report.synced, slot)

    def _is_live(self, owner: ReplicaOwner) -> bool:
        """Return whether an owner may still respond, so its slots can't settle without it."""
        view = self._views.get(owner.node_id)
        if owner in self._state.decommissioned or view is None:
            return False
        if self._is_outdated(view):
            return True  # Gossip hasn't heard of the node's latest boot yet.
        return view.boot == owner.boot and view.is_up

    def check(self) -> None:
        """Assert all invariants."""
        assert self._command is None or self._in_flight
        assert len(self._reports) <= REPORTS_MAX
        assert all(self._is_useful(report) for report in self._reports.values())
        assert list(self._owners) == list(self._state.owners())
        removed_at = [time for time, _ in self._removed]
        assert removed_at == sorted(removed_at)
        assert all(node_id not in self._views for node_id in self._missing)
        assert self._plan is None or self._first_change_at <= self._last_change_at


def _updated_member(view: RingMemberView, previous: RingMember | None) -> RingMember:
    """Return the member that a node would be in the next epoch, given what it is in this one."""
    member = view.as_member()
    if previous is None or previous.boot != view.boot:
        return member
    # Refuting a suspicion raises a process's incarnation, which must not cause a new epoch.
    return msgspec.structs.replace(member, incarnation=previous.incarnation)
