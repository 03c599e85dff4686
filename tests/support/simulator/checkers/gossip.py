"""Invariants of a gossip group, checked on the state of its cores.

| invariant | meaning |
|---|---|
| gossip.incarnation_fell | a member's incarnation never decreases in the view of another member |
| gossip.accuracy | in the settled quiet tail no running member is declared dead |
| gossip.completeness | at the end every member has noticed each permanent crash |
| gossip.views | at the end all members see each other alive, with the latest boot and record |
"""

from collections.abc import Callable, Sequence

from microos._base.types import NodeId
from microos.gossip.diagnostics import MemberDied
from microos.gossip.members import MemberState
from microos.testing._sim.simulation import Simulation
from tests.support.simulator.gossip_driver import SimGossipDriver


class GossipChecker:
    """Checks one gossip group.

    Args:
        gossips: Returns the drivers of all running members.
    """

    def __init__(self, sim: Simulation, gossips: Callable[[], Sequence[SimGossipDriver]]) -> None:
        self._sim = sim
        self._gossips = gossips
        self._known: dict[tuple[NodeId, int, NodeId], int] = {}
        self.settled_ns: int | None = None
        """From this time on, no running member may be declared dead."""

    def on_diagnostic(self, name: str, note: object) -> None:
        """Check a diagnostic event from the process `name`."""
        if isinstance(note, MemberDied) and self.settled_ns is not None:
            for gossip in self._gossips():
                running = gossip.host.id == note.node_id and gossip.boot == note.boot
                if running and self._sim.now >= self.settled_ns:
                    self._fail(
                        "accuracy",
                        f"{name} declares {gossip.host.name} dead while it is running: {note}",
                    )

    def sample(self) -> None:
        """Check that no incarnation in any member table has decreased."""
        for gossip in self._gossips():
            for member in gossip.gossip.members():
                key = (gossip.host.id, gossip.host.boot, member.node_id)
                before = self._known.get(key, 0)
                if member.incarnation < before:
                    self._fail("incarnation_fell", f"{gossip.host.name}: {before}, now {member}")
                self._known[key] = member.incarnation

    def final(self, crashed: Sequence[NodeId]) -> None:
        """Check that all member tables are correct.

        Args:
            gone: Members that have crashed permanently.
        """
        gossips = self._gossips()
        running = {r.host.id: (r.boot, _record(r), MemberState.ALIVE) for r in gossips}
        for gossip in gossips:
            gossip.gossip.check()
            seen = {m.node_id: m for m in gossip.gossip.members()}
            for node in crashed:
                if node in seen and seen[node].state in (MemberState.ALIVE, MemberState.SUSPECT):
                    detail = f"{gossip.host.name} has {seen[node]}"
                    self._fail("completeness", detail, kind="liveness")
            for node, expected in running.items():
                member = seen.get(node)
                if member is None or (member.boot, member.record, member.state) != expected:
                    self._fail("views", f"{gossip.host.name} has {member}", kind="liveness")

    def _fail(self, invariant: str, detail: str, *, kind: str = "safety") -> None:
        self._sim.fail(kind, f"gossip.{invariant}", detail)


def _record(gossip: SimGossipDriver) -> bytes:
    return next(m.record for m in gossip.gossip.members() if m.node_id == gossip.host.id)
