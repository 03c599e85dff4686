"""Random schedules of messages, faults and membership changes preserve all invariants."""

import math
import random
from collections.abc import Callable

import pytest

from microos._base.types import Index, NodeId
from microos.raft.effects import ProposalAppended
from microos.raft.election import ElectionRole
from microos.settings import RaftSettings
from tests.unit.raft.network import E, Member, Network


class Walk:
    """One random run: a group and a set of weighted steps, both derived from the seed.

    Args:
        shrinking: Whether members are repeatedly and permanently removed.
    """

    def __init__(self, seed: int, *, shrinking: bool = False) -> None:
        self.random = random.Random(seed)
        names = "abcde"[: self.random.choice([2, 3] if shrinking else [1, 2, 3, 3, 3, 5])]
        spare = "xy"[: self.random.randrange(3)]
        settings = RaftSettings(
            # Small limits reveal bugs that large ones hide (figure 8 needs an append of one
            # entry).
            append_entries_max=self.random.choice([1, 2, 64]),
            inflight_max=self.random.choice([1, 2, 256]),
            apply_bytes_max=self.random.choice([1, 100, 1 << 20]),
            uncommitted_bytes_max=self.random.choice([20, 1 << 20]),
        )
        self.network = Network(names, others=spare, settings=settings)
        self.disruptive = not shrinking and self.random.random() < 0.5
        """Whether campaigns bypass the pre-vote and the leader lease. Safety depends on neither,
        and both hide bugs by making elections rare."""
        self.count = 0
        self.leaving: dict[NodeId, Index] = {}
        """Members that are never added again, with the index of the entry that removes them."""
        self.departed: set[NodeId] = set()
        """Members that have learned of their removal and never return."""
        steps: dict[Callable[[], None], int] = {
            self.deliver: self.random.choice([60, 150]),
            self.persist: self.random.choice([10, 60]),
            self.apply: self.random.choice([10, 50]),
            self.wake: self.random.choice([3, 8]),
            self.propose: self.random.choice([4, 12]),
            self.drop: self.random.choice([0, 1, 6]),
            self.repeat: self.random.choice([0, 1, 6]),
            self.read: self.random.choice([0, 4]),
            self.change: self.random.choice([0, 1, 3]),
            self.transfer: self.random.choice([0, 1]),
            self.forget: self.random.choice([0, 1]),
            self.campaign: self.random.choice([1, 3, 6] if self.disruptive else [0, 1, 3]),
            self.compact: self.random.choice([0, 2]),
            self.crash: self.random.choice([0, 1, 3]),
            self.restart: 3,
            self.settle: self.random.choice([0, 2]),
            self.partition: self.random.choice([0, 1]),
            self.heal: 1,
        }
        if shrinking:
            steps |= {self.remove: 20, self.leave: 100}
        self.steps = list(steps)
        self.weights = list(steps.values())

    def step(self) -> None:
        self.network.now += self.random.choice([0.0, 0.0, 0.001, 0.004])
        self.random.choices(self.steps, self.weights)[0]()

    def any_member(self) -> Member | None:
        running = self.network.running()
        return self.random.choice(running) if running else None

    def deliver(self) -> None:
        wire = self.network.wire
        if wire:
            # Mostly in order, sometimes not.
            position = 0 if self.random.random() < 0.7 else self.random.randrange(len(wire))
            packet = wire[position]
            del wire[position]
            self.network.deliver(packet)

    def drop(self) -> None:
        wire = self.network.wire
        if wire:
            position = self.random.randrange(len(wire))
            packet = wire[position]
            del wire[position]
            blocked = (packet.sender, packet.to)
            was = blocked in self.network.blocked
            self.network.blocked.add(blocked)
            self.network.deliver(packet)
            if not was:
                self.network.blocked.discard(blocked)

    def repeat(self) -> None:
        wire = self.network.wire
        if wire and len(wire) < 200:
            wire.append(wire[self.random.randrange(len(wire))])

    def persist(self) -> None:
        if member := self.any_member():
            self.network.persist(member)

    def apply(self) -> None:
        if member := self.any_member():
            self.network.apply(member)

    def wake(self) -> None:
        if member := self.any_member():
            late = self.random.choice([0.0] * 12 + [0.05, 0.5])
            if member.core.deadline < math.inf:
                self.network.now = max(self.network.now, member.core.deadline + late)
            self.network.wake(member)

    def propose(self) -> None:
        if member := self.any_member():
            self.count += 1
            self.network.propose(member.id, b"%d" % self.count)

    def read(self) -> None:
        if member := self.any_member():
            self.network.read(member.id)

    def change(self) -> None:
        leader = self.network.leader
        if leader is not None:
            names = [name for name in self.network.members if name not in self.leaving]
            chosen = self.random.sample(names, self.random.choice([1, 1, min(2, len(names))]))
            change: dict[str, str] = {"add_voters": "", "add_learners": "", "remove": ""}
            for name in chosen:
                change[self.random.choice(list(change))] += name
            self.network.change(leader.id, **change)

    def remove(self) -> None:
        """Permanently remove a member, possibly the leader, and possibly replace it."""
        leader = self.network.leader
        if leader is None:
            return
        name = self.random.choice(leader.core.configuration.members())
        others = [n for n in self.network.members if n != name and n not in self.leaving]
        add = self.random.choice(others) if others and self.random.random() < 0.5 else ""
        outcome = self.network.change(leader.id, add_voters=add, remove=name)
        if isinstance(outcome, ProposalAppended):
            self.leaving[name] = outcome.last

    def leave(self) -> None:
        """Stop the members that have applied their own removal."""
        for name, removal in self.leaving.items():
            member = self.network[name]
            if member.raft is None or member.core.applied < removal:
                continue
            configuration, *_ = member.core.log.configurations(member.core.applied)
            if name not in configuration.members():
                self.departed.add(name)
                self.network.crash(name)

    def transfer(self) -> None:
        if member := self.any_member():
            to = self.random.choice(list(self.network.members))
            member.core.transfer(to, self.network.now)
            self.network.turn(member)

    def forget(self) -> None:
        if member := self.any_member():
            member.core.forget_leader(self.network.now)
            self.network.turn(member)

    def campaign(self) -> None:
        if member := self.any_member():
            member.core.campaign(self.network.now)
            if self.disruptive and member.core.role is ElectionRole.PRE_CANDIDATE:
                member.core._become_candidate(force=True)
            self.network.turn(member)

    def compact(self) -> None:
        if member := self.any_member():
            self.network.compact(member.id, trailing=self.random.choice([0, 2]))

    def crash(self) -> None:
        if member := self.any_member():
            written = self.random.randrange(len(member.writing) + 1)
            for key in [key for key in self.network.asked if key[0] == member.id]:
                del self.network.asked[key]
            self.network.crash(member.id, written=written)

    def restart(self) -> None:
        if down := self.down():
            self.network.restart(self.random.choice(down))

    def down(self) -> list[NodeId]:
        members = self.network.members.values()
        return [m.id for m in members if m.raft is None and m.id not in self.departed]

    def settle(self) -> None:
        self.network.settle()

    def partition(self) -> None:
        names = list(self.network.members)
        self.network.isolate(*self.random.sample(names, self.random.randrange(len(names))))

    def heal(self) -> None:
        self.network.heal()

    def recover(self) -> None:
        """Heal the network, restart the members and let time pass.

        If members have left, all others lose power first.
        """
        self.network.heal()
        for member in self.network.running() if self.departed else ():
            self.network.crash(member.id)
        for name in self.down():
            self.network.restart(name)
        self.network.advance(20 * E)


@pytest.mark.parametrize("shrinking", [False, True])
@pytest.mark.seeds(25)
def test_a_random_run_preserves_every_invariant_and_recovers(seed: int, shrinking: bool) -> None:
    walk = Walk(seed, shrinking=shrinking)

    for _ in range(600):
        walk.step()
        walk.network.check()
    walk.recover()

    leader = walk.network.leader
    assert leader is not None
    walk.network.propose(leader.id, b"at last")
    walk.network.advance(2 * E)
    walk.network.check()
    configuration = leader.core.configuration
    assert not configuration.outgoing
    assert b"at last" in leader.state_machine
    assert all(
        walk.network[m].state_machine == leader.state_machine for m in configuration.members()
    )
    leading = [m for m in configuration.voters if walk.network[m].core.role is ElectionRole.LEADER]
    assert leading == [NodeId(leader.id)]
