"""Invariants of the nodes in a scenario, checked on every diagnostic event.

| invariant | meaning |
|---|---|
| raft.one_leader_per_term | a term has at most one leader |
| raft.state_machine_safety | nodes that have applied the same index have the same state (samples) |
| gossip.left_is_not_dead | a node that left cleanly is never reported dead |
| gossip.forgotten | see `membership.py` |

A scenario may contain several clusters, so terms and indexes are tracked per cluster and epoch.
"""

from collections.abc import Container, Iterable, Sequence

import msgspec

from microos._base.encoding.hashing import xxh3
from microos._base.telemetry.log_record import LogRecord
from microos._kernel.observability.diagnostics import ClusterEstablished
from microos.gossip.diagnostics import MemberDied
from microos.raft.diagnostics import BecameLeader, CommitAdvanced
from microos.settings import GossipSettings
from microos.testing._sim.machine import NodeMachine
from microos.testing._sim.simulation import Simulation
from tests.support.simulator.checkers.membership import MembershipChecker
from tests.support.simulator.checkers.raft import DIGEST_EVERY


class ObservedEvent(msgspec.Struct, frozen=True):
    """A diagnostic event, with the time and the process that emitted it."""

    at: float
    """Simulation time in seconds."""
    node: int
    boot: int
    source: str
    what: object


class ClusterChecks:
    """Checks the nodes of one scenario."""

    def __init__(
        self,
        sim: Simulation,
        gossip: GossipSettings,
        machines: Sequence[NodeMachine],
        departed: Container[str],
    ) -> None:
        self._sim = sim
        self._machines = machines
        self._gossip = MembershipChecker(sim, gossip.reconnect_timeout)
        self._cluster: dict[int, str] = {}
        self._leaders: dict[tuple[str, int], tuple[int, int]] = {}
        self._digests: dict[tuple[str, int, bool], tuple[int, int]] = {}
        self._departed = departed
        self._unaware: set[int] = set()

    def note(self, note: ObservedEvent) -> None:
        """Check a diagnostic event and the state of the node that emitted it."""
        if note.source == "gossip":
            self._gossip.on_diagnostic(f"n{note.node}", note.boot, note.what)
        match note.what:
            case ClusterEstablished(cluster, epoch):
                self._cluster[note.node] = f"{cluster}/{epoch}"
            case LogRecord(event="node.history_replaced"):
                self._unaware.discard(note.node)
            case BecameLeader(term):
                self._lead(term, note)
            case CommitAdvanced(index) if index % DIGEST_EVERY == 0:
                self._compare(note.node)
            case MemberDied(node) if node in self._departed:
                self._sim.fail(
                    "safety", "gossip.left_is_not_dead", f"n{note.node} reports {node} dead"
                )

    def forget_history(self, unaware: Iterable[int]) -> None:
        """Allow terms and indexes to be used again, because the voters' disks were rolled back.

        Args:
            unaware: The nodes that keep running. They aren't compared until they have noticed.
        """
        self._leaders.clear()
        self._digests.clear()
        self._unaware = set(unaware)

    def _lead(self, term: int, note: ObservedEvent) -> None:
        leader = (note.node, note.boot)
        other = self._leaders.setdefault((self._cluster[note.node], term), leader)
        if other != leader:
            self._sim.fail(
                "safety",
                "raft.one_leader_per_term",
                f"term {term} has the leaders n{other[0]} and n{note.node}",
            )

    def _compare(self, number: int) -> None:
        if number in self._unaware:
            return
        node = self._machines[number].node
        state = node._kernel.log.digest() if node is not None else None
        if node is None or state is None:
            return
        applied, digest = state
        has_log, group = node._kernel.log.is_local, node._kernel.log.group
        if not has_log and group is not None:
            # It lacks the event state machine, whose results reach it only through snapshots.
            digest = xxh3(
                b"".join(group.state_machines.snapshot_only(group.state_machines._state_machines))
            )
        key = (self._cluster[number], applied, has_log)
        other = self._digests.setdefault(key, (number, digest))
        if other[1] != digest:
            self._sim.fail(
                "safety",
                "raft.state_machine_safety",
                f"n{number} and n{other[0]} differ at index {applied}",
            )

    def end(self) -> None:
        """Compare the final states of all machines."""
        for machine in self._machines:
            self._compare(machine.number)
