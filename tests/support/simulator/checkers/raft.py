"""Invariants of a Raft group, checked in constant time per event.

These include the safety properties in figure 3 of the Raft paper. The checker observes members from
the outside, through the batches they write and sync, their messages and diagnostic events, the
entries they apply, and the result of each recovery.

The first member to apply an entry defines it as committed, and an oracle (a separate set of state
machines) applies it immediately. All other members must agree with the oracle.
"""

from collections.abc import Callable, Mapping

from microos._base.types import Index, NodeId, Term
from microos._kernel.storage.recovery import RecoveredLog
from microos.raft.composite import ApplyResult, CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.diagnostics import (
    BecameLeader,
    CommitAdvanced,
    ConfigurationChanged,
    RaftDiagnostic,
)
from microos.raft.election import ElectionRole
from microos.raft.entry import Configuration, HardState, PersistBatch, RaftEntry, SnapshotMark
from microos.raft.messages import AppendResponse, Message, VoteRequest, VoteResponse
from microos.testing._sim.simulation import Simulation
from tests.support.simulator.host import Host

DIGEST_EVERY = 16


class _Durable:
    """The durable state of one member, as its storage has reported it."""

    def __init__(self) -> None:
        self.hard = HardState()
        self.offset = 0
        """Index of the last entry in the snapshot."""
        self.terms: list[Term] = []
        self.pending: list[PersistBatch] = []
        """Batches handed to storage and not yet reported durable."""

    @property
    def last(self) -> int:
        return self.offset + len(self.terms)

    def term(self, index: int) -> Term | None:
        if self.offset < index <= self.last:
            return self.terms[index - self.offset - 1]
        return None

    def handed_term(self, index: int) -> Term | None:
        """Return the term at `index` once all pending batches are durable, or None if unknown."""
        for batch in reversed(self.pending):
            if batch.entries and index >= batch.entries[0].index:
                place = index - batch.entries[0].index
                return batch.entries[place].term if place < len(batch.entries) else None
            if batch.snapshot is not None:
                return batch.snapshot.term if index == batch.snapshot.index else None
        return self.term(index)

    def take(self, batch: PersistBatch) -> None:
        if batch.snapshot is not None:
            self.offset, self.terms = batch.snapshot.index, []
        if batch.entries:
            first = batch.entries[0].index
            assert first <= self.last + 1
            del self.terms[max(0, first - self.offset - 1) :]
            for entry in batch.entries:
                if entry.index > self.offset:
                    self.terms.append(entry.term)
        if batch.hard_state is not None:
            self.hard = batch.hard_state


class LogChecker:
    """Tracks the committed entries of one Raft group.

    Args:
        oracle: State machines in their initial state.
    """

    def __init__(self, sim: Simulation, oracle: CompositeStateMachine) -> None:
        self._sim = sim
        self.oracle = oracle
        self.committed: dict[Index, RaftEntry] = {}
        """All entries that at least one member has committed."""
        self.last_index = Index(0)
        self._leaders: dict[Term, str] = {}

    def _commit(self, name: str, entry: RaftEntry) -> ApplyResult | None:
        """Apply an entry to the oracle when the first member commits it."""
        if entry.index != self.last_index + 1:
            detail = f"{name} commits {entry.index}, the last was {self.last_index}"
            self._sim.fail("safety", "raft.gap", detail)
            return None
        self.committed[entry.index] = entry
        self.last_index = entry.index
        return self.oracle.apply(entry)

    def _elected(self, name: str, raft: Raft, term: Term) -> None:
        """Check that a term has one leader, which has every committed entry of earlier terms."""
        before = self._leaders.setdefault(term, name)
        if before != name:
            self._sim.fail("safety", "raft.two_leaders", f"term {term}: {before} and {name}")
        last = newest_before(term, self.committed, self.last_index)
        if last in self.committed and raft.log.first_index <= last:
            expected, found = self.committed[last].term, raft.log.term(last)
            if expected != found:
                detail = f"{name} leads term {term} without ({last}, {expected}): {found}"
                self._sim.fail("safety", "raft.leader_completeness", detail)


class RaftChecker(LogChecker):
    """Checks one Raft group.

    Args:
        oracle: State machines in their initial state.
        on_commit: Called when any member first applies an entry, with the entry and its result.
    """

    def __init__(
        self,
        sim: Simulation,
        oracle: CompositeStateMachine,
        on_commit: Callable[[RaftEntry, ApplyResult], None] | None = None,
    ) -> None:
        super().__init__(sim, oracle)
        self._on_commit = on_commit
        self._dones: dict[Index, ApplyResult] = {}
        self._digests: dict[Index, int] = {}
        self._first_mark: SnapshotMark | None = None
        self._votes: dict[tuple[NodeId, Term], NodeId] = {}
        self._entries: dict[tuple[Index, Term], tuple[Term, RaftEntry]] = {}
        self._durable: dict[NodeId, _Durable] = {}
        self._terms: dict[NodeId, Term] = {}
        self._configurations: dict[NodeId, Configuration] = {}
        """Each member's latest configuration, as of its last diagnostic event."""

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("safety", f"raft.{invariant}", detail)

    def durable_of(self, host: Host) -> _Durable:
        return self._durable.setdefault(host.id, _Durable())

    # Storage.

    def bootstrapped(self, host: Host, mark: SnapshotMark, hard: HardState) -> None:
        """Record the initial state of a member that bootstraps the cluster."""
        durable = self.durable_of(host)
        durable.offset, durable.hard = mark.index, hard
        if self._first_mark is None:
            self._first_mark = mark
            self.oracle.begin(mark)
            self.last_index = mark.index
            self._digests[mark.index] = self.oracle.digest()
        assert self._first_mark == mark

    def handed(self, host: Host, batch: PersistBatch) -> None:
        """Check the Log Matching property for a batch submitted to storage.

        Entries with the same index and term must be identical, and follow entries with the same
        term.
        """
        durable = self.durable_of(host)
        previous = durable.handed_term(batch.entries[0].index - 1) if batch.entries else None
        durable.pending.append(batch)
        for entry in batch.entries:
            if previous is not None:
                key = (entry.index, entry.term)
                known = self._entries.setdefault(key, (previous, entry))
                if known != (previous, entry):
                    self._fail(
                        "log_matching", f"{host.name} has {entry} where others have {known[1]}"
                    )
            previous = entry.term

    def durable(self, host: Host, batch: PersistBatch) -> None:
        """Record a batch that storage has reported durable."""
        durable = self.durable_of(host)
        assert durable.pending and durable.pending[0] is batch
        durable.pending.pop(0)
        durable.take(batch)

    def compacted(self, host: Host, mark: SnapshotMark) -> None:
        """Record that a member has compacted its log up to `mark`."""
        durable = self.durable_of(host)
        if mark.index > durable.offset:
            del durable.terms[: mark.index - durable.offset]
            durable.offset = mark.index

    def recovered(self, host: Host, found: RecoveredLog) -> None:
        """Check that a restarted member has recovered everything that was reported durable."""
        durable = self.durable_of(host)
        mark = found.mark.index if found.mark is not None else 0
        if mark < durable.offset:
            self._fail("snapshot_lost", f"{host.name} recovered {mark} of {durable.offset}")
        terms = {entry.index: entry.term for entry in found.entries}
        cut = min((b.entries[0].index for b in durable.pending if b.entries), default=None)
        replaced = any(b.snapshot is not None for b in durable.pending)
        for index in range(mark + 1, durable.last + 1):
            if replaced or (cut is not None and index >= cut):
                break
            if terms.get(Index(index)) != durable.term(index):
                self._fail(
                    "entry_lost",
                    f"{host.name} recovered {terms.get(Index(index))} at {index}, "
                    f"expected {durable.term(index)}",
                )
        hard, expected = found.hard_state, durable.hard
        if hard.term < expected.term:
            self._fail("vote_lost", f"{host.name} recovered {hard}, expected {expected}")
        if hard.term == expected.term and expected.vote not in ("", hard.vote):
            self._fail("vote_changed", f"{host.name} recovered {hard}, expected {expected}")
        # The recovered state is the durable state from now on. A term that was never reported
        # durable may be lost.
        self._terms[host.id] = hard.term
        self._configurations.pop(host.id, None)
        durable.pending.clear()
        durable.hard = hard
        durable.offset = mark
        durable.terms = [e.term for e in found.entries if e.index > mark]

    # Messages and diagnostic events.

    def sent(self, host: Host, to: NodeId, message: Message) -> None:
        """Check that votes and acknowledgments are durable, and that no member votes twice."""
        if to == host.id:
            self._fail("message_to_oneself", f"{host.name} sends {message}")
        if isinstance(message, VoteResponse) and message.granted:
            self._voted(host, message.term, to)
        elif isinstance(message, VoteRequest):
            self._voted(host, message.term, host.id)
        elif isinstance(message, AppendResponse) and not message.reject:
            durable = self.durable_of(host)
            if message.index > durable.last:
                self._fail(
                    "durability",
                    f"{host.name} acknowledges {message.index}, but has only {durable.last}",
                )

    def _voted(self, host: Host, term: Term, candidate: NodeId) -> None:
        before = self._votes.setdefault((host.id, term), candidate)
        if before != candidate:
            self._fail("voted_twice", f"{host.name} in term {term}: {before}, then {candidate}")
        hard = self.durable_of(host).hard
        if hard.term < term or (hard.term == term and hard.vote != candidate):
            self._fail("durability", f"{host.name} votes in {term}, but has persisted only {hard}")

    def on_diagnostic(self, host: Host, raft: Raft, note: RaftDiagnostic) -> None:
        if raft.term < self._terms.get(host.id, 0):
            self._fail("term_fell", f"{host.name}: {self._terms[host.id]} to {raft.term}")
        self._terms[host.id] = raft.term
        # The configuration may have changed after the entry was committed, in the same turn.
        configuration = self._configurations.setdefault(host.id, raft.configuration)
        if isinstance(note, BecameLeader):
            self._elected(host.name, raft, note.term)
        elif isinstance(note, ConfigurationChanged):
            self._configurations[host.id] = note.configuration
        elif isinstance(note, CommitAdvanced) and raft.role is ElectionRole.LEADER:
            self._on_majorities(configuration, note.index, raft.log.term(note.index))

    def _on_majorities(self, configuration: Configuration, index: Index, term: Term | None) -> None:
        """Check that a committed entry is durable on a majority (on both, in joint consensus)."""
        for voters in (configuration.voters, configuration.outgoing):
            holders = [n for n in voters if self._holds(n, index, term)]
            if voters and 2 * len(holders) <= len(voters):
                self._fail("durability", f"{index} is committed, durable at {holders} only")

    def _holds(self, node_id: NodeId, index: Index, term: Term | None) -> bool:
        durable = self._durable.get(node_id)
        if durable is None:
            return False
        return index <= durable.offset or durable.term(index) == term

    # Applied entries.

    def applied(
        self, host: Host, state_machines: CompositeStateMachine, entry: RaftEntry, done: ApplyResult
    ) -> None:
        """Check that all members apply the same entry at each index, with the same result."""
        known = self.committed.get(entry.index)
        if known is None:
            self._first_applied(host, entry)
        elif known != entry:
            self._fail(
                "state_machine_safety", f"{host.name} applies {entry}, others applied {known}"
            )
            return
        if self._dones[entry.index] != done:
            self._fail(
                "state_machines_differ",
                f"{host.name} at {entry.index}: {done}, others {self._dones[entry.index]}",
            )
        if entry.index % DIGEST_EVERY == 0:
            self._same_digest(host, state_machines)

    def _first_applied(self, host: Host, entry: RaftEntry) -> None:
        done = self._commit(host.name, entry)
        if done is None:
            return
        self._dones[entry.index] = done
        if entry.index % DIGEST_EVERY == 0:
            self._digests[entry.index] = self.oracle.digest()
        if self._on_commit is not None:
            self._on_commit(entry, done)

    def restored(self, host: Host, state_machines: CompositeStateMachine) -> None:
        """Check that a restored snapshot equals the state that the log produces."""
        if state_machines.applied % DIGEST_EVERY == 0:
            self._same_digest(host, state_machines)

    def _same_digest(self, host: Host, state_machines: CompositeStateMachine) -> None:
        expected = self._digests.get(state_machines.applied)
        if expected is not None and expected != state_machines.digest():
            self._fail("digest", f"{host.name} differs at {state_machines.applied}")

    def final(self, host: Host, state_machines: CompositeStateMachine) -> None:
        """Check that a member that has applied all entries has the oracle's state."""
        state_machines.check()
        if (
            state_machines.applied == self.oracle.applied
            and state_machines.digest() != self.oracle.digest()
        ):
            self._fail("digest", f"{host.name} differs at the end, at {state_machines.applied}")


def newest_before(term: Term, committed: Mapping[Index, RaftEntry], last: Index) -> Index:
    """Return the highest committed index from a term before `term`, or 0.

    The leader of `term` must have all entries up to this index. It may lack later ones, because the
    leader of a later term may already have committed entries while its votes were delayed.
    """
    while last in committed and committed[last].term >= term:
        last = Index(last - 1)
    return last if last in committed else Index(0)
