"""An in-process Raft group whose cores, disks, messages and time are stepped by the test.

Nothing happens on its own: the test delivers, drops and duplicates messages, persists batches,
applies entries, and crashes and restarts members. `settle` and `advance` do all of that in the
normal order. The cross-member invariants are checked after every step.
"""

import math
import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from microos._base.encoding.codec import encode
from microos._base.types import Index, NodeId, Term
from microos.raft.core import Raft
from microos.raft.diagnostics import BecameLeader, RaftDiagnostic
from microos.raft.effects import ProposalAppended, RaftEffects, ReadReady
from microos.raft.election import ElectionRole
from microos.raft.entry import (
    BatchPersisted,
    Configuration,
    ConfigurationChange,
    EntriesApplied,
    EntryKind,
    HardState,
    PersistBatch,
    RaftEntry,
    SnapshotMark,
    SnapshotSent,
)
from microos.raft.log import RaftLog
from microos.raft.messages import (
    AppendResponse,
    InstallSnapshot,
    Message,
    VoteRequest,
    VoteResponse,
    decode_message,
)
from microos.raft.progress import FollowerProgress
from microos.settings import RaftSettings
from tests.support.seeds import current_seed

E = 1.0
SETTINGS = RaftSettings(election_timeout_max=E, heartbeat_interval=0.1)


def node(name: str) -> NodeId:
    return NodeId(name)


def configuration(voters: Iterable[str], learners: Iterable[str] = ()) -> Configuration:
    return Configuration(
        voters=tuple(sorted(map(NodeId, voters))), learners=tuple(sorted(map(NodeId, learners)))
    )


def entries(*terms: int, first: int = 1) -> tuple[RaftEntry, ...]:
    """Return entries with the given terms and distinct data, starting at index `first`."""
    return tuple(
        RaftEntry(
            Term(term), Index(first + at), 0, EntryKind.COMMAND, b"%d/%d" % (term, first + at)
        )
        for at, term in enumerate(terms)
    )


def core(
    voters: str = "abc",
    *terms: int,
    id: str = "a",
    learners: str = "",
    term: int = 0,
    vote: str = "",
    commit: int = 0,
    applied: int = 0,
    settings: RaftSettings = SETTINGS,
    grant_after: float = -math.inf,
) -> Raft:
    """Return a single core at time 100 whose log has entries of these terms."""
    return Raft(
        NodeId(id),
        RaftLog(entries(*terms), None, configuration(voters, learners)),
        HardState(Term(term or max(terms, default=0)), NodeId(vote), Index(commit)),
        applied=Index(applied),
        settings=settings,
        random=random.Random(1),
        now=100.0,
        grant_after=grant_after,
    )


def follower(raft: Raft, name: str) -> FollowerProgress:
    """Return what a leader knows about the log of one member."""
    assert raft.leadership is not None
    return raft.leadership.replication.progress[NodeId(name)]


def drain(raft: Raft) -> list[tuple[NodeId, Message]]:
    """Persist and apply everything, and return the messages that the core sends meanwhile."""
    messages: list[tuple[NodeId, Message]] = []
    while True:
        effects = raft.take()
        raft.check()
        messages.extend(effects.messages)
        if effects.persist is not None:
            raft.receive(BatchPersisted(effects.persist.token), raft.id, 0.0)
        if effects.committed:
            raft.receive(EntriesApplied(effects.committed[-1].index), raft.id, 0.0)
        if effects == RaftEffects(diagnostics=effects.diagnostics):
            return messages


@dataclass
class DurableState:
    """The durable state of one member."""

    hard_state: HardState = field(default_factory=HardState)
    entries: list[RaftEntry] = field(default_factory=list)
    mark: SnapshotMark | None = None

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.mark.index if self.mark else 0

    def write(self, persist: PersistBatch) -> None:
        if persist.snapshot is not None:
            self.mark, self.entries = persist.snapshot, []
        if persist.entries:
            first = persist.entries[0].index
            assert first <= self.last_index + 1, "the log on disk has a gap"
            self.entries = [e for e in self.entries if e.index < first] + list(persist.entries)
        if persist.hard_state is not None:
            assert persist.hard_state.term >= self.hard_state.term
            self.hard_state = persist.hard_state


class Packet(NamedTuple):
    sender: NodeId
    to: NodeId
    message: Message


class Member:
    """One member: its core if it is running, its disk and its applied commands."""

    def __init__(self, id: NodeId) -> None:
        self.id = id
        self.raft: Raft | None = None
        self.memory_disk = DurableState()
        self.writing: deque[PersistBatch] = deque()
        self.applying: deque[RaftEntry] = deque()
        self.state_machine: list[bytes] = []
        self.reads: list[ReadReady] = []
        self.dropped: list[int] = []
        self.diagnostics: list[RaftDiagnostic] = []
        self.slow = False
        """Whether `settle` leaves its batches unwritten."""

    @property
    def core(self) -> Raft:
        assert self.raft is not None
        return self.raft


class Network:
    """A Raft group and the network between its members."""

    def __init__(
        self,
        voters: str,
        learners: str = "",
        *,
        others: str = "",
        settings: RaftSettings = SETTINGS,
        logs: Mapping[str, Sequence[RaftEntry]] | None = None,
        states: Mapping[str, HardState] | None = None,
    ) -> None:
        """Start all members. `others` start with an empty configuration until they are added."""
        self.now = 100.0
        self.random = random.Random(current_seed())
        self.settings = settings
        self.first = configuration(voters, learners)
        self.others = tuple(map(NodeId, others))
        self.wire: deque[Packet] = deque()
        self.blocked: set[tuple[NodeId, NodeId]] = set()
        self.members: dict[NodeId, Member] = {}
        self.context = 0
        # State for the invariant checks.
        self.leaders: dict[Term, NodeId] = {}
        self.votes: dict[tuple[NodeId, Term], NodeId] = {}
        self.applied: dict[Index, RaftEntry] = {}
        self.terms: dict[NodeId, Term] = {}
        self.snapshots: dict[tuple[Index, Term], list[bytes]] = {}
        self.asked: dict[tuple[NodeId, int], Index] = {}
        self.promise_checks = True
        for name in (*self.first.members(), *self.others):
            member = self.members[name] = Member(name)
            member.memory_disk.entries = list((logs or {}).get(name, ()))
            member.memory_disk.hard_state = (states or {}).get(name, HardState())
            self.restart(name)

    def __getitem__(self, name: str) -> Member:
        return self.members[NodeId(name)]

    def running(self) -> list[Member]:
        return [member for member in self.members.values() if member.raft is not None]

    @property
    def leader(self) -> Member | None:
        """The leader of the highest term."""
        leading = [m for m in self.running() if m.core.role is ElectionRole.LEADER]
        return max(leading, key=lambda m: m.core.term, default=None)

    # Crash and restart.

    def restart(self, name: str) -> None:
        member = self[name]
        assert member.raft is None
        mark = member.memory_disk.mark
        begin = Configuration() if member.id in self.others else self.first
        member.raft = Raft(
            member.id,
            RaftLog(member.memory_disk.entries, mark, begin),
            member.memory_disk.hard_state,
            applied=mark.index if mark else Index(0),
            settings=self.settings,
            random=self.random,
            now=self.now,
        )
        member.state_machine = list(self.snapshots[mark.index, mark.term]) if mark else []
        self.turn(member)

    def crash(self, name: str, *, written: int = 0) -> None:
        """Stop a member. Only the first `written` of its batches in progress reach the disk."""
        member = self[name]
        for persist in list(member.writing)[:written]:
            member.memory_disk.write(persist)
        member.raft = None
        member.writing.clear()
        member.applying.clear()
        member.reads.clear()

    # Steps.

    def turn(self, member: Member) -> RaftEffects:
        """Execute a core's effects."""
        core = member.core
        effects = core.take()
        core.check()
        if effects.persist is not None:
            member.writing.append(effects.persist)
        for to, message in effects.messages:
            assert to != member.id
            self._check_promise(member, to, message)
            # As on a real link, every message must pass the decoder.
            self.wire.append(Packet(member.id, to, decode_message(encode(message))))
        for entry in effects.committed:
            self._check_committed(member, entry)
        member.applying.extend(effects.committed)
        for ready in effects.reads:
            assert ready.index >= self.asked.pop((member.id, ready.context)), "stale read"
        member.reads.extend(effects.reads)
        member.dropped.extend(effects.dropped)
        member.diagnostics.extend(effects.diagnostics)
        self._check_diagnostics(member, effects.diagnostics)
        return effects

    def persist(self, member: Member) -> bool:
        """Make the oldest batch durable."""
        if not member.writing:
            return False
        persist = member.writing.popleft()
        member.memory_disk.write(persist)
        if persist.snapshot is not None:
            member.applying.clear()
            mark = persist.snapshot
            member.state_machine = list(self.snapshots[mark.index, mark.term])
        member.core.receive(BatchPersisted(persist.token), member.id, self.now)
        self.turn(member)
        return True

    def apply(self, member: Member) -> bool:
        """Apply the next committed entry."""
        if not member.applying:
            return False
        entry = member.applying.popleft()
        if entry.kind == EntryKind.COMMAND:
            member.state_machine.append(entry.data)
        member.core.receive(EntriesApplied(entry.index), member.id, self.now)
        self.turn(member)
        return True

    def deliver(self, packet: Packet) -> None:
        """Deliver a packet, unless the receiver is down or disconnected."""
        to = self.members.get(packet.to)
        arrives = (
            to is not None
            and to.raft is not None
            and (packet.sender, packet.to) not in self.blocked
        )
        if arrives and to is not None:
            to.core.receive(packet.message, packet.sender, self.now)
            self.turn(to)
        sender = self.members[packet.sender]
        if isinstance(packet.message, InstallSnapshot) and sender.raft is not None:
            sender.core.receive(SnapshotSent(packet.to, arrives), packet.sender, self.now)
            self.turn(sender)

    def wake(self, member: Member) -> None:
        member.core.wake(self.now)
        self.turn(member)

    # The normal order of events.

    def settle(self) -> None:
        """Deliver, write and apply until nothing is left to do at the current time."""
        for _ in range(20_000):
            if self.wire:
                self.deliver(self.wire.popleft())
            elif not any((not m.slow and self.persist(m)) or self.apply(m) for m in self.running()):
                return
        raise AssertionError("the members do not stop sending messages")

    def advance(self, seconds: float) -> None:
        """Let time pass. Members wake at their deadlines, and the network has no latency."""
        until = self.now + seconds
        self.settle()
        for _ in range(20_000):
            due = min((m.core.deadline for m in self.running()), default=math.inf)
            if due > until:
                break
            self.now = max(self.now, due)
            for member in self.running():
                if member.core.deadline <= self.now:
                    self.wake(member)
            self.settle()
        else:
            raise AssertionError("the members do not stop waking")
        self.now = until
        for member in self.running():
            self.wake(member)
        self.settle()

    def elect(self, name: str) -> Member:
        """Elect a member, as if its timer had fired first."""
        member = self[name]
        if member.core.role is not ElectionRole.LEADER:
            for other in self.running():
                if other is not member:
                    other.core.forget_leader(self.now)
                    self.turn(other)
            member.core.campaign(self.now)
            self.turn(member)
            self.settle()
        assert member.core.role is ElectionRole.LEADER
        return member

    def propose(self, name: str, *data: bytes) -> object:
        member = self[name]
        response = member.core.propose(data, self.now)
        self.turn(member)
        return response

    def change(
        self,
        name: str,
        *,
        add_voters: str = "",
        add_learners: str = "",
        remove: str = "",
    ) -> object:
        member = self[name]
        change = ConfigurationChange(
            tuple(map(NodeId, add_voters)),
            tuple(map(NodeId, add_learners)),
            tuple(map(NodeId, remove)),
        )
        response = member.core.change(change, self.now)
        self.turn(member)
        return response

    def read(self, name: str) -> int:
        """Request a read, which must see every commit so far, and return its context."""
        member = self[name]
        self.context += 1
        newest = max((m.core.commit for m in self.running()), default=Index(0))
        self.asked[member.id, self.context] = max(newest, max(self.applied, default=Index(0)))
        member.core.read(self.context, self.now)
        self.turn(member)
        return self.context

    def compact(self, name: str, *, trailing: int = 0) -> None:
        """Store a snapshot of a member's applied state, and compact its log."""
        member = self[name]
        log, index = member.core.log, member.core.applied
        if log.pending is not None or (log.mark is not None and index <= log.mark.index):
            return
        term = log.term(index)
        assert term is not None
        time = next((e.time for e in member.memory_disk.entries if e.index == index), 0)
        applied, *_ = log.configurations(index)
        mark = SnapshotMark(index, term, applied, time)
        first = Index(max(1, mark.index + 1 - trailing))
        self.snapshots[mark.index, mark.term] = list(member.state_machine)
        member.memory_disk.mark = mark
        member.memory_disk.entries = [e for e in member.memory_disk.entries if e.index >= first]
        member.core.compact(mark, first)
        self.turn(member)

    # Faults.

    def cut(self, first: str, other: str) -> None:
        self.blocked.add((NodeId(first), NodeId(other)))
        self.blocked.add((NodeId(other), NodeId(first)))

    def isolate(self, *names: str) -> None:
        """Disconnect these members from all others, but not from each other."""
        for name in names:
            for other in self.members:
                if other not in names:
                    self.cut(name, other)

    def heal(self) -> None:
        self.blocked.clear()

    # Invariants between members.

    def check(self) -> None:
        """Check log matching: two logs that agree on an entry agree on all entries before it."""
        logs = [m.core.log for m in self.running()]
        for number, first in enumerate(logs):
            for other in logs[number + 1 :]:
                low = max(first.first_index, other.first_index)
                equal = False
                for index in range(min(first.last_index, other.last_index), low - 1, -1):
                    ours = first.slice(Index(index), Index(index))
                    theirs = other.slice(Index(index), Index(index))
                    assert not equal or ours == theirs, f"logs differ below an equal entry: {index}"
                    equal = equal or ours[0].term == theirs[0].term

    def _check_promise(self, member: Member, to: NodeId, message: Message) -> None:
        """Check that a promise is durable before it is sent, and that each term has one vote."""
        if not self.promise_checks:
            return
        state = member.memory_disk.hard_state
        if isinstance(message, VoteRequest) or (
            isinstance(message, VoteResponse) and message.granted
        ):
            choice = member.id if isinstance(message, VoteRequest) else to
            assert self.votes.setdefault((member.id, message.term), choice) == choice, (
                "voted twice in one term"
            )
            assert state.term >= message.term
            assert state.term > message.term or state.vote == choice, (
                "vote sent before it was durable"
            )
        if (
            isinstance(message, AppendResponse)
            and not message.reject
            and state.term == message.term
        ):
            assert member.memory_disk.last_index >= message.index, (
                "entry acknowledged before it was durable"
            )

    def _check_committed(self, member: Member, entry: RaftEntry) -> None:
        """Check that all members apply the same entry at each index, after it is durable."""
        assert self.applied.setdefault(entry.index, entry) == entry, "a committed entry changed"
        assert member.memory_disk.last_index >= entry.index, "entry applied before it was durable"

    def _check_diagnostics(self, member: Member, diagnostics: Iterable[RaftDiagnostic]) -> None:
        current = member.core.term
        assert current >= self.terms.get(member.id, 0), "a term decreased"
        if member.memory_disk.hard_state.term == current:
            self.terms[member.id] = current
        for diagnostic in diagnostics:
            if isinstance(diagnostic, BecameLeader):
                leader = self.leaders.setdefault(diagnostic.term, member.id)
                assert leader == member.id, "two leaders in one term"
                log = member.core.log
                for index, entry in self.applied.items():
                    known = log.term(index)
                    assert index < log.first_index or known == entry.term, (
                        "a leader lacks a committed entry"
                    )


def proposed(response: object) -> ProposalAppended:
    assert isinstance(response, ProposalAppended)
    return response
