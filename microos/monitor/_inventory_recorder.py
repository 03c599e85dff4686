"""Keeps the inventory (`_inventory.py`) in step with gossip while this node is the leader.

The recorder holds no state that matters: it compares the two and commits the difference, so a new
leader simply carries on. It sleeps until something changes.
"""

from __future__ import annotations

from contextlib import suppress
from math import inf

import trio
from msgspec.structs import replace

from microos._cluster.kernel import Kernel
from microos._cluster.membership.ring_membership import NO_ADVERT, advert_of
from microos._telemetry.log_record import log_event
from microos._telemetry.span_recorder import INTERNAL
from microos.discovery._discovery import Discovery
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.monitor._inventory import (
    RESTART_GRACE,
    ExpectedService,
    ExpectedVoter,
    Inventory,
    InventoryStateMachine,
    Outage,
    UpdateInventory,
    admit_service,
    machine_of,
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
        self._changed = trio.Event()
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
            await self._clock.sleep_until(self._clock.now() + BATCH_WINDOW)
            self._changed, self._due = trio.Event(), inf
            if not log.leads():
                continue
            if not log.caught_up.is_set():
                self._notify()
            elif (update := self._difference()) != UpdateInventory():
                with (
                    suppress(MicroosError),
                    self._kernel.telemetry.recorder.span(INTERNAL, "inventory"),
                ):
                    await log.execute(InventoryStateMachine, update, timeout=COMMIT_TIMEOUT)
                self._notify()  # Retry if the command failed.

    def _difference(self) -> UpdateInventory:
        inventory, wall = self._inventory, self._clock.wall()
        running = self._unrecorded_services()
        down = [
            (name, inventory.to_wall(loss.at), loss.last_node)
            for name, loss in inventory.losses.items()
            if name in inventory.state_machine.services
            and self._has_lasted(self._clock.now() - loss.at)
        ]
        voters, voters_down, retired = [*self._unrecorded_voters()], [], []
        force_removed, self._force_removed = self._force_removed, set()
        for voter, state in inventory.voter_states():
            if state == "retired":
                retired.append(voter.node_id)
            elif state != "up" and voter.is_durable and voter.node_id in force_removed:
                # Like a voter without a data directory, it retires once it has lost its vote.
                voters.append(replace(voter, is_durable=False))
                self._force_removed.add(voter.node_id)
            elif voter.down_since or not isinstance(state, Outage):
                continue
            elif self._has_lasted(wall - state.since):
                voters_down.append((voter.node_id, state.since))
        return UpdateInventory(
            running, tuple(voters), tuple(down), tuple(voters_down), tuple(retired)
        )

    def _has_lasted(self, age: float) -> bool:
        """Return whether an outage is old enough to be recorded. If not, wake up when it is."""
        if age < RESTART_GRACE:
            self._due = min(self._due, self._clock.now() + RESTART_GRACE - age)
        return age >= RESTART_GRACE

    def _unrecorded_services(self) -> tuple[ExpectedService, ...]:
        inventory, wall = self._inventory, self._clock.wall()
        expected = dict(inventory.state_machine.services)
        candidates = [
            ExpectedService(name, loss.machine, inventory.to_wall(loss.at))
            for name, loss in inventory.losses.items()
            if name not in expected  # It came and went before it could be recorded.
        ]
        for name in self._discovery.services():
            machine, entry = machine_of(self._discovery.instances(name)), expected.get(name)
            if entry is None:
                candidates.append(ExpectedService(name, machine, wall))
            elif entry.down_since or entry.machine not in ("", machine):
                # A service that several machines have run no longer counts toward any quota.
                machine = machine if machine == entry.machine else ""
                candidates.append(ExpectedService(name, machine, entry.first_seen))
        rejected = [each for each in candidates if not admit_service(expected, each)]
        for each in rejected:
            inventory.losses.pop(each.name, None)
        if rejected and not self._is_full:
            log_event(
                self._kernel.telemetry.emit,
                "warning",
                "monitor.inventory_full",
                service=rejected[0].name,
            )
        self._is_full = bool(rejected)
        return tuple(each for each in candidates if expected.get(each.name) is each)

    def _unrecorded_voters(self) -> tuple[ExpectedVoter, ...]:
        voters, expected = (
            self._kernel.log.configuration.voters,
            self._inventory.state_machine.voters,
        )
        running = (
            ExpectedVoter(m.node_id, m.name, str(m.address), advert_of(m).durable)
            for m in self._kernel.members.all()
            if m.node_id in voters
            and m.state is MemberState.ALIVE
            and advert_of(m) is not NO_ADVERT
        )
        return tuple(each for each in running if expected.get(each.node_id) != each)
