"""Decides when a starting node's replicas are ready and when a draining node's handover is done.

Both conditions are derived from the ring state. The data itself is transferred by anti-entropy: a
draining node withdraws from the ring, the new owners pull the data for that node's slots, and the
Raft leader commits each slot's handover once the new owners are in sync.

If every node is stopping, none can take the slots. Each then keeps serving its replicas until the
others' application code has finished too, and saves them if it can (`_saved_keys.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from microos._base import limits
from microos._base.types import NodeId
from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import health_of
from microos._cluster.membership.ring_membership import NO_ADVERT, advert_of
from microos._cluster.shutdown.handover import HandoverBacklog
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.ring.core import StoreCore
from microos.ring.planner import PAUSE_REASON
from microos.ring.quorum import sources_needed
from microos.ring.reports import RingMemberView
from microos.ring.ring import ReplicaOwner, Ring
from microos.ring.saved import current_owners

INTERNAL_PREFIX = b"microos."
"""The name prefix of the internal telemetry buckets, which can be lost without a warning."""


def missing_replicas(kernel: Kernel, core: StoreCore) -> str:
    """Return why this node's replicas aren't ready, or an empty string if they are.

    A node also waits while the replicas of a crashed owner are being replaced, so that a rolling
    deployment doesn't stop a second owner of the same slots. The node doesn't wait for slots that
    require manual repair, because doing so would prevent every new process from becoming ready.
    """
    ring, me, anti_entropy = core.ring, core.me, core.anti_entropy
    if ring.paused == PAUSE_REASON:
        down = sum(not core.is_up(member.owner) for member in ring.members)
        if 2 * down >= len(ring.members) and not anti_entropy.has_live_source():
            return ""  # The ring stays paused until the dead nodes return or are removed.
    if all(member.owner != me for member in ring.members):
        # After a crash, a node may be on probation and excluded from the ring for several minutes.
        # Don't wait for probation to end if the ring already has enough members.
        on_probation = any(
            view.node_id == me.node_id and view.crashes for view in kernel.members.adverts.views()
        )
        if not on_probation or len(ring.members) < limits.RING_REPLICAS:
            detail = f" (rebalancing is paused: {ring.paused})" if ring.paused else ""
            return f"waiting to join the key-value store's ring{detail}"
    if ring.number == 1 and core.under_replicated and not ring.paused:
        # No data is transferred in the first ring epoch, so wait explicitly for confirmation that
        # all replica owners are alive.
        return "waiting for the other replica owners in the initial ring"
    owned, synced = ring.slots_of(me), core.replica.synced
    unsynced = (
        slot
        for slot in owned
        if slot not in synced
        and me in ring.replica_sets[slot][-1]
        and not _is_spreading(ring, slot)
    )
    if not all(map(anti_entropy.is_beyond_repair, unsynced)):
        detail = " (kv.memory is too low to store them)" if anti_entropy.is_full else ""
        return (
            f"{len(owned) - len(synced)} of {len(owned)} assigned slots are not in sync yet{detail}"
        )
    for owner, slots in ring.holdings.items():
        if not (core.is_up(owner) or ring.paused or all(map(anti_entropy.is_beyond_repair, slots))):
            return (
                "the key-value store is still rebuilding the replicas previously held by "
                f"{core.name_of(owner.node_id)}"
            )
    return ""


def _is_spreading(ring: Ring, slot: int) -> bool:
    """Return whether the slot's only owner is still the process that loaded it from disk.

    That process serves the keys meanwhile, and no rollout is waiting to stop it, so readiness
    needn't wait until they have been copied.
    """
    return [owner.boot for owner in ring.current(slot)] == [ring.restorer]


def draining_owners(ring: Ring, views: Iterable[RingMemberView]) -> list[ReplicaOwner]:
    """Return the live processes that have withdrawn from the ring but still own slots."""
    return [
        owner
        for view in views
        if not view.participate
        and view.state in ("alive", "suspect")
        and (owner := ReplicaOwner(view.node_id, view.boot)) in ring.holdings
    ]


def recipients_of(kernel: Kernel) -> list[RingMemberView]:
    """Return the nodes that can take over a stopping node's keys."""
    views = kernel.members.adverts.views()
    holdings = kernel.ring.current()[0].holdings
    for view in views:
        if view.stage == "frozen" and ReplicaOwner(view.node_id, view.boot) in holdings:
            # It is too late for a node that has just started, because that owner's keys are only
            # on disk by now. They are of no use unless the other owners save theirs too.
            return []
    # Include nodes that have just joined, even if gossip hasn't delivered their metadata yet.
    staying = {member.node_id: advert_of(member) for member in kernel.members.staying()}
    return [
        view
        for view in views
        if view.node_id in staying and (view.participate or staying[view.node_id] is NO_ADVERT)
    ]


def is_ring_in_directory(kernel: Kernel) -> bool:
    """Return whether the workers of this node's data or temporary directory own every slot."""
    if kernel.shutdown.write_file is None and not kernel.shutdown.siblings:
        return False
    nodes = {owner.node_id for owner in current_owners(kernel.ring.current()[0])}
    return bool(nodes) and nodes <= {kernel.node_id, *kernel.shutdown.siblings}


def _still_working(kernel: Kernel) -> list[NodeId]:
    """Return the other stopping members whose application code hasn't finished yet."""
    return [
        member.node_id
        for member in kernel.members.all()
        if member.state <= MemberState.SUSPECT
        and member.node_id != kernel.node_id
        and not member.is_client
        and health_of(member).phase == "draining"
        and advert_of(member).stage in ("", "working")
    ]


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
        await clock.sleep_until(clock.now() + settings.batch_window)  # Gossip is much faster.
        with suppress(MicroosError):
            await kernel.log.barrier(timeout=settings.batch_window_max)


def handover_backlog(kernel: Kernel, core: StoreCore) -> HandoverBacklog | None:
    """Return what a draining node must still hand over, or None if it is safe to stop."""
    ring = core.ring
    store = core.replica.store
    views = kernel.members.adverts.views()
    recipients = recipients_of(kernel)
    keys = store.count_values() - store.count_values(INTERNAL_PREFIX)
    slots = len(ring.slots_of(core.me)) + core.anti_entropy.foreign
    description = f"{keys} {'key' if keys == 1 else 'keys'} in {slots} slots"
    if slots and not recipients and (working := _still_working(kernel)):
        return HandoverBacklog(
            remaining=slots,
            description=description,
            has_recipient=False,
            marker=working,
            obstacle=f"still finishing their work: {', '.join(map(core.name_of, working))}",
            is_at_risk=store.has_application_data,
            is_in_use=True,
        )
    if not slots and not kernel.log.staying_voters_have_quorum():
        # Slot handovers are committed through the Raft log, so nodes that shut down concurrently
        # must stay up to provide a quorum for each other.
        slots = sum(len(ring.slots_of(owner)) for owner in draining_owners(ring, views))
        description = f"{slots} slots owned by other nodes that are shutting down"
    if not slots:
        return None
    # Among siblings, a node mustn't exit while it still owns slots. If there is no leader, one of
    # them is about to take over the directory, and until then the slots need this node for a
    # quorum. Those that seem to be staying may also have been told to stop, and what they then save
    # is of no use without this node's file.
    may_skip = not (recipients and is_ring_in_directory(kernel))
    if may_skip and not keys and (ring.paused or not kernel.log.has_leader):
        return None
    if may_skip and not (kernel.log.has_leader or kernel.log.staying_voters_have_quorum()):
        # The ring can't change without a Raft quorum, but it is still safe to stop if all of this
        # node's data is already replicated to the remaining owners.
        live = {
            ReplicaOwner(view.node_id, view.boot) for view in recipients if view.state == "alive"
        }
        replica_sets = [ring.current(slot) for slot in store.slots()]
        if all(
            sum(owner in live for owner in replica_set) >= sources_needed(len(replica_set))
            for replica_set in replica_sets
        ):
            return None
    down = [owner for owner in ring.holdings if not core.is_up(owner)]
    return HandoverBacklog(
        remaining=slots,
        description=description,
        has_recipient=bool(recipients),
        # Detecting and replacing a dead replica owner counts as progress, even if no data is
        # transferred.
        marker=(ring.number, len(down), [view.entries_filled for view in recipients]),
        obstacle=_obstacle(kernel, core, recipients, down),
        is_at_risk=store.has_application_data,  # Cached data can be recomputed.
    )


def _obstacle(
    kernel: Kernel,
    core: StoreCore,
    recipients: Sequence[RingMemberView],
    down: Sequence[ReplicaOwner],
) -> str:
    if reason := kernel.readiness.reason():
        return reason
    if core.ring.paused:
        return f"the ring is paused ({core.ring.paused})"
    if full := [core.name_of(view.node_id) for view in recipients if view.is_full]:
        return f"the kv.memory limit has been reached on {', '.join(full)}"
    if dead := [
        core.name_of(owner.node_id) for owner in down if owner not in core.ring.decommissioned
    ]:
        return f"the following replica owners are down: {', '.join(dead)}"
    return ""
