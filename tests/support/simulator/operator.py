"""Three ways of operating a cluster.

The `Operator` restarts, moves, removes and adds nodes one at a time. Between steps it waits until
`microos doctor --level critical` reports nothing, as the restart runbook recommends. No sequence
of such steps may cost the cluster its Raft group, an acknowledged change or a stored value.

A `Rollout` behaves like Kubernetes: it replaces every node and considers only the readiness
endpoint. Its data can take minutes to transfer, and none of it may be lost.

A `FullShutdown` stops every node gracefully. No in-memory key may be lost and no old value may
return, even while any one member is still off.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Protocol

import trio

from microos._kernel.storage.memory import MemoryDisk
from microos._node.node import Node
from microos.errors import MicroosError
from microos.kv._bucket import Bucket
from microos.ring.entry import name_of
from microos.ring.ring import seed_of, slot_of
from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.simulator.swarm import BALLAST_VALUE_BYTES

POLL_INTERVAL = SECOND // 2
"""Poll interval in nanoseconds."""

BALLAST = "ballast"
"""The bucket whose values a rollout must preserve."""

RESTART_AFTER = SECOND
MEMBERS_MIN = 3
"""The operator never shrinks the cluster below this many members."""


class Member(Protocol):
    """The part of a machine that the operator uses."""

    number: int
    ip: str
    memory_disk: MemoryDisk
    node: Node | None
    is_client: bool
    has_left: bool
    stays_off: bool
    end_requested: trio.Event

    @property
    def running(self) -> bool: ...


class Cluster(Protocol):
    """The part of a run that the operator uses."""

    sim: Simulation

    def start(self, node: int) -> None: ...
    def stop(self, node: int) -> None: ...
    def leave(self, node: int) -> None: ...
    def crash(self, node: int, *, silent: bool) -> None: ...


class Operator:
    """Performs random maintenance steps until the time `until`, in nanoseconds."""

    def __init__(
        self, cluster: Cluster, machines: Sequence[Member], chance: Random, until: int
    ) -> None:
        self._cluster = cluster
        self._sim = cluster.sim
        self._machines = machines
        self._chance = chance
        self._until = until
        self._moves = 0

    async def run(self) -> None:
        """Perform steps until time runs out."""
        touched = self._machines[0]
        while True:
            await self._pause(POLL_INTERVAL)
            if self._sim.now >= self._until:
                return
            if await self._is_healthy(touched):
                touched = self._chance.choice(self._machines)
                self._step(touched)

    async def _pause(self, delay: int) -> None:
        lot = trio.lowlevel.ParkingLot()
        self._sim.after(delay, lot.unpark_all)
        await lot.park()

    async def _is_healthy(self, touched: Member) -> bool:
        """Return whether it is safe to proceed, according to the node that was changed last."""
        staying = [machine for machine in self._machines if not machine.has_left]
        if any(m.node is None or not m.running or m.end_requested.is_set() for m in staying):
            return False
        node = (staying[0] if touched.has_left else touched).node
        assert node is not None
        findings = await node.monitor.findings(test_network=True)
        return all(finding.level != "critical" for finding in findings)

    def _step(self, machine: Member) -> None:
        number = machine.number
        if machine.has_left:
            self._sim.sometimes("operator.add")
            machine.has_left = False
            machine.memory_disk = MemoryDisk()
            self._cluster.start(number)
            return
        steps = ["restart", "kill", "move"]
        staying = [m for m in self._machines if not (m.has_left or m.is_client)]
        if len(staying) > MEMBERS_MIN and not machine.is_client:
            steps.append("remove")
        step = self._chance.choice(steps)
        self._sim.sometimes(f"operator.{step}")
        match step:
            case "kill":
                self._cluster.crash(number, silent=self._chance.random() < 0.5)
                self._sim.after(RESTART_AFTER, lambda: self._cluster.start(number))
            case "remove":
                self._cluster.leave(number)
            case _:
                if step == "move":
                    self._moves += 1
                    machine.ip = f"10.0.{self._moves}.{number + 1}"
                self._cluster.stop(number)


class Rollout(Operator):
    """Replaces every node once, and proceeds as soon as the replacements are ready.

    Args:
        ballast: How many large values to write first.
    """

    def __init__(
        self, cluster: Cluster, machines: Sequence[Member], chance: Random, until: int, ballast: int
    ) -> None:
        super().__init__(cluster, machines, chance, until)
        keys = [b"%d" % number for number in range(ballast)]
        self._keeps_no_disk = self._sim.random("rollout disks").random() > 0.6
        """Whether every member gets an empty disk, so that only a handover preserves data."""
        self._values = {key: key.ljust(BALLAST_VALUE_BYTES) for key in keys}

    async def run(self) -> None:
        """Fill the store, replace all nodes, and check that the values are still there."""
        try:
            await self._wait_for(lambda: all(map(_is_ready, self._machines)), "all nodes are ready")
            await self._bucket().put_many(self._values, timeout=30.0)
            pending = self._chance.sample(self._machines, len(self._machines))
            while pending:
                # At least one member has to stay up to take over the data.
                members = sum(not machine.is_client for machine in self._machines)
                size = (
                    1 if self._keeps_no_disk else self._chance.choice((1, 1, max(1, members - 1)))
                )
                batch, pending = pending[:size], pending[size:]
                await self._replace(batch)
            found = await self._bucket().get_many(list(self._values), timeout=30.0)
        except (MicroosError, TimeoutError) as error:
            self._sim.fail("liveness", "rollout.progress", str(error))
            return
        self._sim.sometimes("rollout.done")
        if lost := [key for key, value in self._values.items() if found.get(key) != value]:
            self._sim.fail("safety", "rollout.lost", f"{len(lost)} keys are lost: {lost[:5]}")

    def _bucket(self, number: int = 0) -> Bucket[bytes]:
        node = self._machines[number].node
        assert node is not None
        return node.kv.bucket(BALLAST, bytes)

    async def _replace(self, batch: Sequence[Member]) -> None:
        """Stop some nodes together, and wait until their successors are ready."""
        old = [machine.node for machine in batch]
        # Several seeds that start together with empty disks would bootstrap another cluster.
        is_one_member = len(batch) == 1 and not batch[0].is_client
        if is_one_member and (self._keeps_no_disk or self._chance.random() < 0.5):
            (machine,) = batch
            self._sim.sometimes("rollout.new_disk")
            self._cluster.leave(machine.number)
            await self._wait_for(lambda: machine.has_left, "a node has left")
            self._step(machine)
        else:
            self._sim.sometimes("rollout.together" if len(batch) > 1 else "rollout.restart")
            for machine in batch:
                self._cluster.stop(machine.number)
        starting = list(batch)

        def are_all_ready() -> bool:
            for machine in [m for m in starting if m.node not in old and _is_ready(m)]:
                starting.remove(machine)
                self._check_replicas(machine)
            return not starting

        await self._wait_for(are_all_ready, "the replacements are ready")

    def _check_replicas(self, machine: Member) -> None:
        """Check that a node that has just become ready holds the values assigned to it."""
        if machine.is_client:
            return
        assert machine.node is not None
        core = machine.node.kv._driver.core
        if core.me not in core.ring.holdings:
            self._sim.fail("safety", "rollout.ready", f"n{machine.number} is not in the ring")
        for key in self._values:
            slot = slot_of(seed_of(BALLAST), key)
            is_assigned = core.me in core.ring.all_owners[slot]
            if is_assigned and core.replica.store.get(slot, name_of(BALLAST, key), 0) is None:
                self._sim.fail("safety", "rollout.ready", f"n{machine.number} lacks {key!r}")

    async def _wait_for(self, condition: Callable[[], bool], what: str) -> None:
        while not condition():
            if self._sim.now >= self._until:
                raise TimeoutError(f"the operator is still waiting until {what}")
            await self._pause(POLL_INTERVAL)


class FullShutdown(Rollout):
    """Stops all nodes in a random order and at random intervals, and starts them again.

    One member usually returns only once the others have served the keys and changed them.
    """

    async def run(self) -> None:
        """Shut the cluster down, and check that the returning majority has every key."""
        order = self._chance.sample(self._machines, len(self._machines))
        members = [machine for machine in order if not machine.is_client]
        # The member that stops last is the most likely one to have become indispensable.
        late = self._chance.choice(
            (members[-1:], members[-1:], self._chance.sample(members, 1), [])
        )
        returning = [m for m in self._chance.sample(order, len(order)) if m not in late]
        old = dict.fromkeys(self._values, b"old")
        deleted = self._chance.choice(list(old))
        try:
            await self._wait_for(lambda: all(map(_is_ready, order)), "all nodes are ready")
            await self._bucket().put_many(old, timeout=30.0)
            await self._bucket().delete(deleted, timeout=30.0)
            del old[deleted]
            await self._stop_all(order)
            await self._switch_on(returning)
            await self._expect(returning[0], old)
            await self._bucket(returning[0].number).put_many(self._values, timeout=30.0)
            await self._switch_on(late)
            await self._expect((late or returning)[-1], self._values)
        except (MicroosError, TimeoutError) as error:
            self._sim.fail("liveness", "shutdown.progress", str(error))
            return
        self._sim.sometimes("shutdown.done")

    async def _stop_all(self, order: Sequence[Member]) -> None:
        for machine in order:
            machine.stays_off = True
            self._cluster.stop(machine.number)
            gap_max = self._chance.choice((1, SECOND, 6 * SECOND, 6 * SECOND))
            await self._pause(self._chance.randrange(gap_max))
        await self._wait_for(lambda: not any(m.running for m in order), "all nodes have stopped")

    async def _switch_on(self, machines: Sequence[Member]) -> None:
        for machine in machines:
            machine.stays_off = False
            self._cluster.start(machine.number)
        await self._wait_for(lambda: all(map(_is_ready, machines)), "the returned nodes are ready")

    async def _expect(self, machine: Member, expected: dict[bytes, bytes]) -> None:
        """Read the keys as soon as a machine can, and fail the run unless they are as expected."""
        while True:
            try:
                found = await self._bucket(machine.number).get_many(list(self._values))
                break
            except MicroosError:
                if self._sim.now >= self._until:
                    raise
                await self._pause(POLL_INTERVAL)
        if found != expected:
            missing = len(expected.keys() - found.keys())
            old = sum(value != expected.get(key) for key, value in found.items())
            detail = f"n{machine.number} finds {missing} keys missing and {old} old"
            self._sim.fail("safety", "shutdown.lost", detail)


def _is_ready(machine: Member) -> bool:
    node = machine.node
    return (
        machine.running
        and node is not None
        and not node._features.health_reports.readiness().reason
    )
