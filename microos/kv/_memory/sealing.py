"""Ends a stopping node's ownership of the slots that no other node has taken (`handover.py`).

    freeze the replicas ─┬─▶ seal them in the data directory (`mirror.py`)
                         └─▶ announce that, and stay until the leader has recorded it

After a restart, gossip has forgotten who stopped. An owner that stays away might then be serving
behind a partition, so its slots could never be given up. The log says that it has exited, and
whether it is worth waiting for. Without a quorum it can't, which only costs availability.

Threads: node only.
"""

import trio

from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos.kv._memory.driver import StoreDriver
from microos.kv._memory.handover import count_application_keys, draining_owners, recipients_of

POLL_INTERVAL = 0.02
"""Seconds between checks whether conditional writes have finished, or other owners have frozen."""

RECORD_TIMEOUT = 2.0
"""Seconds for which a stop waits for the log to record it, and the stops of the other owners."""


async def seal_replicas(kernel: Kernel, driver: StoreDriver, deadline: float) -> bool:
    """Freeze and save this node's replicas, and return whether it can exit without losing any."""
    is_owner = kernel.ring.owner in kernel.ring.current()[0].holdings
    mirror = driver.mirror if kernel.settings.kv.mirror else None

    # A node that is restoring owns nothing yet, but the leader may be about to change that.
    has_replicas = is_owner or kernel.members.adverts.own.has_saved_keys
    if has_replicas:
        await _freeze(kernel, driver, deadline)

    is_saved = False
    async with trio.open_nursery() as nursery:
        # Only an optimization: nobody else could act on the record before this node is back.
        if _has_other_members(kernel):
            if is_owner:
                kernel.members.adverts.set_stage("frozen" if mirror is None else "saved")
            nursery.start_soon(_stay_until_recorded, kernel, deadline)
        if has_replicas and mirror is not None:
            is_saved = await mirror.seal(driver.core.replica, deadline)
    if is_saved and is_owner:
        keys = count_application_keys(driver.core.replica.store)
        log_event(kernel.telemetry.emit, "info", "kv.keys_saved", keys=keys)
    return is_saved or not is_owner


def _has_other_members(kernel: Kernel) -> bool:
    others = kernel.members.possibly_running()
    return any(not member.is_client for member in others)


async def _freeze(kernel: Kernel, driver: StoreDriver, deadline: float) -> None:
    # A client can repeat a write that we turn away, but not one that we leave unanswered.
    clock = kernel.runtime.clock
    core = driver.core
    core.coordinator.is_closing = True
    now = clock.now()
    with clock.timeout(min(kernel.settings.kv.timeout, (deadline - now) / 2)):
        while core.coordinator.is_coordinating:
            await clock.sleep(POLL_INTERVAL)
    core.replica.is_frozen = True


async def _stay_until_recorded(kernel: Kernel, deadline: float) -> None:
    """Wait while the leader records the stops for which it needs this node."""
    clock = kernel.runtime.clock
    deadline = min(deadline, clock.now() + RECORD_TIMEOUT)
    with clock.timeout_at(deadline), kernel.quorum_check.until_cluster_gone():
        while _has_unrecorded_stops(kernel):
            await clock.sleep(POLL_INTERVAL)


def _has_unrecorded_stops(kernel: Kernel) -> bool:
    ring = kernel.ring.current()[0]
    draining = draining_owners(ring, kernel.members.adverts.views())
    # The news of our departure would overtake our announcement, so we wait for our own record. The
    # others need our vote for theirs, unless handovers succeed and they will never freeze.
    has_handed_over = kernel.ring.owner not in ring.holdings and bool(recipients_of(kernel))
    if has_handed_over or kernel.node_id not in kernel.log.configuration.voters:
        draining = [owner for owner in draining if owner == kernel.ring.owner]
    return any(owner not in ring.decommissioned for owner in draining)
