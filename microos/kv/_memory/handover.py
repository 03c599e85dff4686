"""Decides when a starting node's replicas are ready and when a draining node's handover is done.

Both conditions are derived from the ring state. The data itself is transferred by anti-entropy: a
draining node withdraws from the ring, the new owners pull the data for that node's slots, and the
Raft leader commits each slot's handover once the new owners are in sync.

If every node is stopping, none can take the slots. Each then keeps serving its replicas until the
others' application code has finished too. Then it saves them (`sealing.py`). The same goes if the
only nodes that aren't stopping have gone silent, or are too few to commit a handover.

If most voters are stopping, the last member doesn't get the slots to itself (`ring/next_epoch.py`).
The handover then ends once it shares them with one stopping node, and therefore has every key.
That node saves its replicas too, so either of the two can bring them back.

Threads: node only.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from microos._base import limits
from microos._base.types import NodeId
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import health_of
from microos._kernel.membership.ring_membership import NO_ADVERT, advert_of
from microos._kernel.shutdown.handover import HandoverBacklog
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.raft.quorum import failure_tolerance
from microos.ring.core import StoreCore
from microos.ring.planner import PAUSE_REASON
from microos.ring.quorum import sources_needed
from microos.ring.reports import RingMemberView
from microos.ring.ring import ReplicaOwner, Ring
from microos.ring.store import EntryStore

INTERNAL_PREFIX = b"microos."
"""The name prefix of the internal telemetry buckets, which can be lost without a warning."""


def missing_replicas(kernel: Kernel, core: StoreCore) -> str:
    """Return why this node's replicas aren't ready, or an empty string if they are.

    A node also waits while the replicas of a crashed owner are being replaced, so that a rolling
    deployment doesn't stop a second owner of the same slots. The node doesn't wait for slots that
    require manual repair, because doing so would prevent every new process from becoming ready.
    """
    ring = core.ring
    if _is_paused_indefinitely(core):
        return ""
    if _must_wait_to_join(kernel, core):
        detail = f" (rebalancing is paused: {ring.paused})" if ring.paused else ""
        return f"waiting to join the key-value store's ring{detail}"
    if ring.number == 1 and core.under_replicated and not ring.paused:
        # No data is transferred in the first ring epoch, so wait explicitly for confirmation that
        # all replica owners are alive.
        return "waiting for the other replica owners in the initial ring"
    return _missing_own_replicas(core) or _missing_replacements(core)


def _is_paused_indefinitely(core: StoreCore) -> bool:
    """Return whether the ring will stay paused until its dead nodes return or are removed."""
    ring = core.ring
    if ring.paused != PAUSE_REASON:
        return False
    down = [member for member in ring.members if not core.is_up(member.owner)]
    return 2 * len(down) >= len(ring.members) and not core.anti_entropy.has_live_source()


def _must_wait_to_join(kernel: Kernel, core: StoreCore) -> bool:
    members = core.ring.members
    if any(member.owner == core.me for member in members):
        return False
    # After a crash, a node may be on probation and excluded from the ring for several minutes.
    # Don't wait for probation to end if the ring already has enough members.
    views = kernel.members.adverts.views()
    is_on_probation = any(view.node_id == core.me.node_id and view.crashes for view in views)
    return not is_on_probation or len(members) < limits.RING_REPLICAS


def _missing_own_replicas(core: StoreCore) -> str:
    """Describe the replicas that this node has yet to fill, or return an empty string."""
    ring = core.ring
    anti_entropy = core.anti_entropy
    owned = ring.slots_of(core.me)
    synced = core.replica.synced

    def is_awaited(slot: int) -> bool:
        # A migrating slot has two replica sets, and only the last one is going to keep it.
        return core.me in ring.replica_sets[slot][-1]

    unsynced = (slot for slot in owned if slot not in synced and is_awaited(slot))
    if not all(map(anti_entropy.is_beyond_repair, unsynced)):
        count = len(owned) - len(synced)
        detail = " (kv.memory is too low to store them)" if anti_entropy.is_full else ""
        return f"{count} of {len(owned)} assigned slots are not in sync yet{detail}"
    return ""


def _missing_replacements(core: StoreCore) -> str:
    """Name a dead owner whose replicas are still being replaced, or return an empty string."""
    if core.ring.paused:
        return ""
    for owner, slots in core.ring.holdings.items():
        if not core.is_up(owner) and not all(map(core.anti_entropy.is_beyond_repair, slots)):
            return (
                "the key-value store is still rebuilding the replicas previously held by "
                f"{core.name_of(owner.node_id)}"
            )
    return ""


def draining_owners(ring: Ring, views: Iterable[RingMemberView]) -> list[ReplicaOwner]:
    """Return the live processes that have withdrawn from the ring but still own slots."""
    draining = []
    for view in views:
        if not view.participate and view.state in ("alive", "suspect"):
            owner = ReplicaOwner(view.node_id, view.boot)
            if owner in ring.holdings:
                draining.append(owner)
    return draining


def recipients_of(kernel: Kernel) -> list[RingMemberView]:
    """Return the nodes that can take over a stopping node's keys."""
    views = kernel.members.adverts.views()
    staying = {member.node_id: advert_of(member) for member in kernel.members.staying()}
    recipients = []
    for view in views:
        if view.node_id not in staying:
            continue
        # Include nodes that have just joined, even if gossip hasn't delivered their metadata yet.
        if view.participate or staying[view.node_id] is NO_ADVERT:
            recipients.append(view)
    return recipients


def hand_over_early(kernel: Kernel, is_kill_expected: bool) -> None:
    """Withdraw from the ring as a stopping node does, but ahead of the stop, or else rejoin it."""
    if kernel.members.is_shutting_down:
        return
    if not is_kill_expected:
        kernel.members.adverts.resume()
    elif any(view.node_id != kernel.node_id for view in recipients_of(kernel)):
        kernel.members.adverts.end()


def _still_working(kernel: Kernel) -> list[NodeId]:
    """Return the other stopping members whose application code hasn't finished yet."""
    working = []
    for member in kernel.members.all():
        if member.node_id == kernel.node_id or member.is_client:
            continue
        is_draining = member.state <= MemberState.SUSPECT and health_of(member).phase == "draining"
        if is_draining and advert_of(member).stage in ("", "working"):
            working.append(member.node_id)
    return working


async def wait_for_last_epoch(kernel: Kernel, deadline: float) -> None:
    """Keep a stopping node that owns no slots yet from missing an epoch that gives it some.

    The leader may propose one until it hears that the node is stopping. If the node were gone by
    then, those slots could lack a quorum until the next epoch. No data depends on this wait.
    """
    ring = kernel.ring.current()[0]
    if not ring.number or kernel.ring.owner in ring.holdings or not recipients_of(kernel):
        return
    clock = kernel.runtime.clock
    settings = kernel.settings.ring
    with clock.timeout_at(deadline), kernel.quorum_check.until_cluster_gone():
        await clock.sleep(settings.batch_window)  # Gossip is much faster.
        with suppress(MicroosError):
            await kernel.log.barrier(timeout=settings.batch_window_max)


def handover_backlog(kernel: Kernel, core: StoreCore) -> HandoverBacklog | None:
    """Return what a draining node must still hand over, or None if it is safe to stop."""
    # `foreign` counts the slots that this node no longer owns, but whose data it still stores.
    own_slots = len(core.ring.slots_of(core.me)) + core.anti_entropy.foreign
    if own_slots:
        return _backlog_of_own_slots(kernel, core, own_slots)
    if kernel.log.staying_voters_have_quorum():
        return None

    # This node has nothing left, but handovers are committed through the Raft log. If it stopped
    # now, the other nodes that are shutting down could lack a quorum for theirs.
    draining = draining_owners(core.ring, kernel.members.adverts.views())
    other_slots = sum(len(core.ring.slots_of(owner)) for owner in draining)
    if not other_slots:
        return None
    description = f"{other_slots} slots owned by other nodes that are shutting down"
    return _transfer_backlog(kernel, core, other_slots, description)


def _backlog_of_own_slots(kernel: Kernel, core: StoreCore, slots: int) -> HandoverBacklog | None:
    store = core.replica.store
    key_count = count_application_keys(store)
    noun = "key" if key_count == 1 else "keys"
    description = f"{key_count} {noun} in {slots} slots"

    # If nobody can take the slots, keep serving them to the stopping nodes that may still use them.
    is_final = _is_final_pair(kernel, core)
    is_stranded = can_save(kernel) and _is_stranded(kernel)
    has_no_taker = is_final or is_stranded or not recipients_of(kernel)
    working = _still_working(kernel) if has_no_taker else []
    if working:
        return HandoverBacklog(
            remaining=slots,
            description=description,
            has_recipient=False,
            marker=working,
            obstacle=f"still finishing their work: {', '.join(map(core.name_of, working))}",
            is_at_risk=store.has_application_data and not is_final,
            is_in_use=True,
        )
    backlog = _transfer_backlog(kernel, core, slots, description)
    if backlog is None:
        return None
    return replace(backlog, has_recipient=not has_no_taker)


def can_save(kernel: Kernel) -> bool:
    """Return whether this node can save its replicas, and is expected to return with them."""
    settings = kernel.settings
    has_file = settings.data_dir is not None and settings.kv.mirror
    return has_file and not kernel.members.adverts.own.is_last_run


def _is_stranded(kernel: Kernel) -> bool:
    """Return whether the cluster is stopping, and only a silent node could let a handover end.

    If we waited for that node, our supervisor might kill us before we had saved the keys. It may
    only be cut off, but a saved replica is as safe as a paused one. Nodes that have gone silent
    count as staying, so a rolling restart still waits out a brief partition.
    """
    log = kernel.log
    if not log.configuration.voters or log.staying_voters_have_quorum():
        return False
    if all(view.state != "alive" for view in recipients_of(kernel)):
        return True
    alive = {member.node_id for member in kernel.members.all() if member.state is MemberState.ALIVE}
    return not log.has_leader and failure_tolerance(log.configuration, alive) < 0


def _is_final_pair(kernel: Kernel, core: StoreCore) -> bool:
    """Return whether the one member that stays shares all slots with one stopping node.

    While most voters are stopping, the ring shrinks no further, so the handover is complete.
    """
    ring = core.ring
    if len(ring.holdings) != 2 or core.anti_entropy.foreign:  # Slots that we store but don't own.
        return False
    if not kernel.members.adverts.is_majority_stopping(kernel.log.configuration.voters):
        return False
    recipients = recipients_of(kernel)
    if len(recipients) != 1:
        return False
    (last,) = recipients
    is_settled = all(len(replica_sets) == 1 for replica_sets in ring.replica_sets)  # None moves.
    is_owner = ReplicaOwner(last.node_id, last.boot) in ring.holdings
    return is_settled and is_owner and last.state == "alive"


def _transfer_backlog(
    kernel: Kernel, core: StoreCore, remaining: int, description: str
) -> HandoverBacklog | None:
    """Describe slots that have yet to move, or return None if waiting for them is pointless."""
    ring = core.ring
    store = core.replica.store
    recipients = recipients_of(kernel)
    has_keys = count_application_keys(store) != 0
    if _may_skip_handover(kernel, core, recipients, has_keys=has_keys):
        return None

    down = [owner for owner in ring.holdings if not core.is_up(owner)]
    # A stopping node may be filling replicas too, if the ring keeps it as its second member.
    filled = [view.entries_filled for view in kernel.members.adverts.views() if view.entries_filled]
    replacing_at = kernel.runtime.clock.now() if _is_replacing_an_owner(kernel, ring) else None
    return HandoverBacklog(
        remaining=remaining,
        description=description,
        has_recipient=bool(recipients),
        # Any change to the marker counts as progress. That includes detecting and replacing a dead
        # replica owner, even if no data is transferred.
        marker=(ring.number, len(down), filled, replacing_at),
        obstacle=_obstacle(kernel, core, recipients, down),
        is_at_risk=store.has_application_data,  # Cached data can be recomputed.
    )


def _is_replacing_an_owner(kernel: Kernel, ring: Ring) -> bool:
    """Return whether a silent owner's time is running out, after which the handover can go on.

    That may take longer than `stall_timeout`. If we gave up meanwhile, the slots that we share with
    that owner would be left with one replica, which is too few to keep their keys.
    """
    if not kernel.log.has_leader or ring.paused:
        return False
    overdue_since = kernel.runtime.clock.now() - kernel.settings.ring.replace_after
    return any(
        view.state == "suspect" or (view.state == "dead" and view.since > overdue_since)
        for view in kernel.members.adverts.views()
        if ReplicaOwner(view.node_id, view.boot) in ring.holdings
    )


def count_application_keys(store: EntryStore) -> int:
    """Return the number of values in a store, apart from those of the internal buckets."""
    return store.count_values() - store.count_values(INTERNAL_PREFIX)


def _may_skip_handover(
    kernel: Kernel, core: StoreCore, recipients: Sequence[RingMemberView], *, has_keys: bool
) -> bool:
    """Return whether the ring can't change at present, and stopping anyway would lose nothing."""
    if _is_final_pair(kernel, core):
        return True  # Both of two owners store each write.
    if not has_keys and (core.ring.paused or not kernel.log.has_leader):
        return True
    if kernel.log.has_leader or kernel.log.staying_voters_have_quorum():
        return False
    # The ring can't change without a Raft quorum, but it is still safe to stop if all of this
    # node's data is already replicated to the remaining owners.
    return _is_replicated_on(recipients, core)


def _is_replicated_on(recipients: Sequence[RingMemberView], core: StoreCore) -> bool:
    """Return whether each slot with data here has enough owners among the live recipients."""
    live = {ReplicaOwner(view.node_id, view.boot) for view in recipients if view.state == "alive"}
    for slot in core.replica.store.slots():
        owners = core.ring.current(slot)
        live_owners = [owner for owner in owners if owner in live]
        if len(live_owners) < sources_needed(len(owners)):
            return False
    return True


def _obstacle(
    kernel: Kernel,
    core: StoreCore,
    recipients: Sequence[RingMemberView],
    down: Sequence[ReplicaOwner],
) -> str:
    """Return what is probably holding up the handover, or an empty string if nothing is known."""
    if reason := kernel.readiness.reason():
        return reason
    if core.ring.paused:
        return f"the ring is paused ({core.ring.paused})"
    full = [core.name_of(view.node_id) for view in recipients if view.is_full]
    if full:
        return f"the kv.memory limit has been reached on {', '.join(full)}"
    dead = [core.name_of(owner.node_id) for owner in down if owner not in core.ring.decommissioned]
    if dead:
        return f"the following replica owners are down: {', '.join(dead)}"
    return ""
