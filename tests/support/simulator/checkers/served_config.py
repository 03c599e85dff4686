"""Checks the config with which each new process serves its first call.

Without a quorum, any member's last known copy will do. The config must therefore be at least as new
as the oldest copy that a member had when the process started.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from microos._node.node import Node
from microos.errors import MicroosError
from microos.service._service import Service
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import Simulation
from tests.support.simulator.checkers.nodes import raft_of

CALL_INTERVAL = 0.25


class ServedConfigChecker:
    """Measures the age of a copy by the number of changes to the workload's `keys` documents."""

    def __init__(self, sim: Simulation, keys: int) -> None:
        self._sim = sim
        self._keys = keys
        self._kept: dict[str, int] = {}
        """How many changes each past or present member must still have after a crash."""

    def _changes(self, node: Node) -> int:
        replica = node.config._state_machine  # `read` would raise while the node has no state.
        return sum(replica.version_of("default", f"k{key}") for key in range(self._keys))

    def record_copies(self, members: Iterable[str], running: Iterable[Node]) -> None:
        for node_id in members:
            self._kept.setdefault(node_id, 0)
        for node in running:
            raft = raft_of(node)
            if raft is None or node.id not in self._kept:
                continue
            writes = raft._writes
            is_writing = writes.batches or writes.commit_to_save > writes.submitted.commit
            if not is_writing:
                self._kept[node.id] = self._changes(node)

    def declare(
        self, service: Service, process: SimulatedProcess
    ) -> Callable[[Node], Awaitable[None]]:
        """Add an endpoint to a new process, and return the task that calls it until it responds."""
        expected = min(self._kept.values(), default=0)
        own_node: Node

        @service.rpc
        async def check_config() -> None:
            changes = self._changes(own_node)
            if changes < expected:
                detail = f"{process.name} serves with {changes} of at least {expected} changes"
                self._sim.fail("safety", "config.served", detail)
            if expected and not own_node.statistics().ready:
                self._sim.sometimes("config.served_last_known")

        async def call(node: Node) -> None:
            nonlocal own_node
            own_node = node
            while True:
                with suppress(MicroosError):
                    return await node.call(check_config, node=node.id)
                await process.clock.sleep_until(process.clock.now() + CALL_INTERVAL)

        return call
