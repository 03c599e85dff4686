"""Keeps the inventory (`state_machine.py`) in step with gossip while this node is the leader.

The recorder holds no state that matters: it compares the two and commits the difference, so a new
leader simply carries on. It sleeps until something changes.
"""

from collections.abc import Iterator
from contextlib import suppress
from math import inf

from msgspec.structs import replace

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span import INTERNAL
from microos._kernel.kernel import Kernel
from microos._kernel.membership.ring_membership import NO_ADVERT, advert_of
from microos.discovery._discovery import Discovery
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.monitor._inventory.state_machine import (
    RESTART_GRACE,
    ExpectedService,
    ExpectedVoter,
    Inventory,
    InventoryStateMachine,
    Outage,
    UpdateInventory,
    admit_service,
    quota_of,
)
from microos.raft.diagnostics import BecameLeader, ConfigurationChanged
from microos.ring.diagnostics import OwnersDecommissioned
from microos.ring.epochs import DecommissionReason

BATCH_WINDOW = 0.2
"""Seconds for which changes are collected into one command."""

COMMIT_TIMEOUT = 5.0


class InventoryRecorder:
    """Commits what the leader observes to the inventory."""

    def __init__(self, kernel: Kernel, discovery: Discovery, inventory: Inventory) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._discovery = discovery
        self._inventory = inventory
        self._changed = ResettableEvent()
        self._due = inf
        """When the next outage will have lasted long enough to be recorded."""
        self._is_full = False
        self._force_removed: set[str] = set()
        """The IDs of the force-removed nodes, until the inventory reflects their removal."""

    def register(self) -> None:
        """Follow the cluster's changes once the node runs."""
        kernel = self._kernel
        self._inventory.on_change(self._notify)
        kernel.members.on_change(self._notify)
        kernel.telemetry.subscribe(BecameLeader, self._notify)
        kernel.telemetry.subscribe(ConfigurationChanged, self._notify)
        kernel.telemetry.subscribe(OwnersDecommissioned, self._owners_decommissioned)
        kernel.tasks.on_start(self._run)

    def _notify(self, *_: object) -> None:
        if self._kernel.log.leads():
            self._changed.set()

    def _owners_decommissioned(self, event: OwnersDecommissioned) -> None:
        reasons = self._kernel.ring.current()[1].decommissioned
        for owner in event.owners:
            if self._kernel.log.leads() and reasons.get(owner) is DecommissionReason.OPERATOR:
                self._force_removed.add(owner.node_id)
                self._notify()

    async def _run(self) -> None:
        log = self._kernel.log
        while True:
            with self._clock.timeout_at(self._due):
                await self._changed.wait()
            await self._clock.sleep(BATCH_WINDOW)
            self._changed.clear()
            self._due = inf
            if not log.leads():
                continue
            if not log.caught_up.is_set():
                self._notify()  # Our replica may still lack entries, so look again shortly.
                continue
            update = self._prepare_update()
            if update != UpdateInventory():
                span = self._kernel.telemetry.recorder.span(INTERNAL, "inventory")
                with suppress(MicroosError), span:
                    await log.execute(InventoryStateMachine, update, timeout=COMMIT_TIMEOUT)
                self._notify()  # Retry if the command failed.

    def _prepare_update(self) -> UpdateInventory:
        """Return the command that would bring the inventory in line with gossip.

        This also sets `_due` for the outages that are too recent to record, and removes the IDs
        that need no further command from `_force_removed`.
        """
        wall = self._clock.wall()
        services_running = self._unrecorded_services()
        services_down = self._unrecorded_losses()
        voters_running = tuple(self._unrecorded_voters())

        retired = []
        force_removed = []
        voters_down = []
        for voter, state in self._inventory.voter_states():
            if state == "retired":
                retired.append(voter.node_id)
            elif not isinstance(state, Outage):
                continue  # The voter is up.
            elif voter.is_durable and voter.node_id in self._force_removed:
                # A voter with a data directory is normally expected back, but this one can't
                # return. Record it as having none, so that it retires once it has lost its vote.
                force_removed.append(replace(voter, is_durable=False))
            elif voter.down_since:
                continue  # The inventory has this outage already.
            elif wall - state.since >= RESTART_GRACE:
                voters_down.append((voter.node_id, state.since))
            else:
                self._wake_up_after_grace(age=wall - state.since)

        # The command may yet fail, so keep each ID until the inventory shows it as not durable.
        self._force_removed = {voter.node_id for voter in force_removed}
        return UpdateInventory(
            running=services_running,
            voters=(*voters_running, *force_removed),
            down=services_down,
            voters_down=tuple(voters_down),
            retired=tuple(retired),
        )

    def _unrecorded_losses(self) -> tuple[tuple[str, float, str], ...]:
        inventory = self._inventory
        losses = []
        for name, loss in inventory.losses.items():
            if name not in inventory.state_machine.services:
                continue
            age = self._clock.now() - loss.at
            if age >= RESTART_GRACE:
                losses.append((name, inventory.to_wall(loss.at), loss.last_node))
            else:
                self._wake_up_after_grace(age)
        return tuple(losses)

    def _wake_up_after_grace(self, age: float) -> None:
        """Have `_run` look again once an outage of this age is old enough to be recorded."""
        self._due = min(self._due, self._clock.now() + RESTART_GRACE - age)

    def _unrecorded_services(self) -> tuple[ExpectedService, ...]:
        """Return the new and changed entries for which the inventory has room."""
        candidates = self._service_candidates()
        # Rehearse the command on a copy. An entry that doesn't fit would otherwise remain a
        # difference, and be committed again and again.
        rehearsal = dict(self._inventory.state_machine.services)
        rejected = []
        for candidate in candidates:
            if not admit_service(rehearsal, candidate):
                rejected.append(candidate.name)
                self._inventory.losses.pop(candidate.name, None)
        if rejected and not self._is_full:
            emit = self._kernel.telemetry.emit
            log_event(emit, "warning", "monitor.inventory_full", service=rejected[0])
        self._is_full = bool(rejected)
        return tuple(each for each in candidates if rehearsal.get(each.name) is each)

    def _service_candidates(self) -> list[ExpectedService]:
        inventory = self._inventory
        expected = inventory.state_machine.services
        wall = self._clock.wall()
        candidates = [
            ExpectedService(name, loss.quota, first_seen=inventory.to_wall(loss.at))
            for name, loss in inventory.losses.items()
            if name not in expected  # It came and went before it could be recorded.
        ]
        for name in self._discovery.services():
            instances = [each for each in self._discovery.instances(name) if not each.cluster]
            if not instances:
                continue  # It is only imported.
            quota = quota_of(instances)
            entry = expected.get(name)
            if entry is None:
                candidates.append(ExpectedService(name, quota, first_seen=wall))
            elif entry.down_since or entry.quota not in ("", quota):
                # A service that has run on a node no longer counts toward the quota.
                charged = quota if quota == entry.quota else ""
                candidates.append(ExpectedService(name, charged, entry.first_seen))
        return candidates

    def _unrecorded_voters(self) -> Iterator[ExpectedVoter]:
        voters = self._kernel.log.configuration.voters
        expected = self._inventory.state_machine.voters
        for member in self._kernel.members.all():
            if member.node_id not in voters or member.state is not MemberState.ALIVE:
                continue
            advert = advert_of(member)
            voter = ExpectedVoter(member.node_id, member.name, str(member.address), advert.durable)
            if advert is not NO_ADVERT and expected.get(member.node_id) != voter:
                yield voter
