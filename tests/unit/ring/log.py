"""A ring state and its commands. Letters name nodes and digits name boots."""

from collections.abc import Iterable

from microos._base.types import BootId, Incarnation, NodeId, Revision
from microos.ring.diagnostics import RingDiagnostic
from microos.ring.epochs import (
    ProposeRingEpoch,
    RingCommand,
    RingCommandRejected,
    RingCommandResult,
    RingState,
    RingTransition,
    SettleSlots,
    apply,
)
from microos.ring.placement import PlacementCache, digest
from microos.ring.ring import SLOTS, ReplicaOwner, RingMember, slot_set


def owner(name: str, boot: int = 1) -> ReplicaOwner:
    return ReplicaOwner(NodeId(name), BootId(boot))


def members(names: str) -> tuple[RingMember, ...]:
    """Return members: `"ab2c"` is a and c in their first boot, and b in its second."""
    found: list[RingMember] = []
    for letter in names:
        if letter.isdigit():
            node = found.pop().node_id
            found.append(
                RingMember(node, BootId(int(letter)), incarnation=Incarnation(int(letter)))
            )
        else:
            found.append(RingMember(NodeId(letter), BootId(1), incarnation=Incarnation(1)))
    return tuple(found)


def proposal(
    number: int, names: str, decommissioned: tuple[ReplicaOwner, ...] = ()
) -> ProposeRingEpoch:
    return ProposeRingEpoch(number, members(names), decommissioned, digest(members(names), 3))


class Log:
    """Applies commands in order, with the revisions 1, 2, 3, ..."""

    def __init__(self) -> None:
        self.state = RingState()
        self.revision = Revision(0)
        self.kept = PlacementCache()
        self.diagnostics: list[RingDiagnostic] = []

    def do(self, command: RingCommand) -> RingTransition:
        self.revision = Revision(self.revision + 1)
        applied = apply(self.state, command, self.revision, self.kept)
        self.state = applied.state
        self.diagnostics += applied.diagnostics
        self.state.check()
        return applied

    def done(self, command: RingCommand) -> RingCommandResult:
        result = self.do(command).result
        assert isinstance(result, RingCommandResult), result
        return result

    def denied(self, command: RingCommand) -> RingCommandRejected:
        before = self.state
        result = self.do(command).result
        assert isinstance(result, RingCommandRejected)
        assert self.state is before
        return result

    def propose(self, names: str, decommissioned: tuple[ReplicaOwner, ...] = ()) -> Log:
        self.done(proposal(self.state.number + 1, names, decommissioned))
        return self

    def settle(self, slots: Iterable[int] = range(SLOTS), lossy: Iterable[int] = ()) -> int:
        lost = slot_set(lossy)
        settle = SettleSlots(slot_set(slots), self.state.revision, lost if any(lost) else b"")
        return self.done(settle).count
