"""A Raft member as a sans-I/O state machine: messages and time go in, effects come out.

    receive ─┐                   ┌▶ persist ───▶ storage ───BatchPersisted───────┐
    wake ────┼─▶ Raft ─▶ take() ─┼▶ messages ──▶ peers                           ├─▶ receive
    propose ─┘                   └▶ committed ─▶ state machines ──EntriesApplied─┘

The core never blocks. It emits storage writes without waiting for earlier writes to complete, so
several batches can be in flight. A message that makes a *promise* (a vote, an acknowledgement or a
candidacy) is held back until the state it depends on is durable. All other messages are sent right
away, which lets the leader replicate entries in parallel with writing them to its own disk.

Append requests are built in `take()`, so the work of a turn is coalesced into one storage batch,
typically one append per follower, and a single heartbeat round shared by all reads.

This module owns the term, role and commit index, and dispatches messages. The rest is delegated to
helper modules, none of which depend on this module:

    election.py        timeouts, the rules for granting votes, and vote counting
    leadership.py      the leader's state; replication.py tracks its followers
    reads.py           reads that are waiting for a heartbeat round or for the leader
    apply_queue.py     entries in flight to the state machines
    pending_writes.py  batches in flight to storage, and the promises that wait for them
    effects.py         the output of a turn

The driver passes in monotonic clock readings and receives deadlines, both in seconds. Randomness is
used only for timeouts and for the initial read request number.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014). The rules and their order follow
the production-proven etcd-io/raft (raft.go, log.go), with three exceptions:

- A candidate requests votes only once its own vote is durable. Otherwise, a delayed response to a
  request sent before a restart could elect a member that has since lost log entries.
- A member accepts a snapshot even if the snapshot's configuration doesn't include that member,
  because the member may have been added after the snapshot was taken.
- A configuration takes effect as soon as it is appended to the log (dissertation §4.1). In etcd, it
  takes effect only once applied, so a voter that hasn't learned that a removal was committed still
  needs the removed member's vote.
"""

import math
from collections.abc import Sequence

from msgspec.structs import replace

from microos._base import limits
from microos._base.types import LEAP, LEAP_INTERVAL, Index, NodeId, RandomSource, Term, is_leap
from microos.errors import LimitError, SettingsError
from microos.raft import configuration as configurations
from microos.raft import diagnostics
from microos.raft.apply_queue import ApplyQueue
from microos.raft.effects import (
    Event,
    Proposal,
    ProposalAppended,
    ProposalDropped,
    ProposalForwarded,
    ProposalRejected,
    RaftEffects,
    ReadReady,
)
from microos.raft.election import (
    ElectionRole,
    ElectionTimer,
    VoteTally,
    commit_term,
    timeout_for,
    vote_response,
)
from microos.raft.entry import (
    BatchPersisted,
    ConfigurationChange,
    EntriesApplied,
    EntryKind,
    HardState,
    PeerUnreachable,
    PersistToken,
    SnapshotMark,
    SnapshotSent,
)
from microos.raft.leadership import Leadership
from microos.raft.log import RaftLog
from microos.raft.messages import (
    AppendRequest,
    AppendResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    ProposeRequest,
    ReadIndexRequest,
    ReadIndexResponse,
    TimeoutNow,
    TransferLeader,
    VoteRequest,
    VoteResponse,
    split_commands,
)
from microos.raft.pending_writes import PendingWrites
from microos.raft.quorum import VoteResult
from microos.raft.reads import LinearizableRead, ReadIndexQueue
from microos.raft.replication import APPEND_BYTES_MAX, handle_append
from microos.settings import RaftSettings

NO_VOTE = NodeId("")
TERM_MAX = 1 << 32
"""An upper bound that terms won't reach in a hundred years unless a member is faulty."""

TERM_LEAP = 1 << 10
"""Above `TERM_MAX`, the largest term increase that is accepted without rate limiting."""

LOG_TIME_LEAP = 1 << 52
"""Largest timestamp jump that a follower accepts, in microseconds (about 140 years)."""

LATE_WAKE_RATIO = 0.25
"""How late a timer may fire, as a fraction of the election timeout.

If a timer fires later than this, the member assumes that it was itself stalled and doesn't start an
election.
"""

DISK_STALL_RATIO = 0.5
"""The write latency threshold for a disk stall, as a fraction of the election timeout.

A member with a stalled disk doesn't start elections, and transfers leadership if it is the leader.
"""


class Raft:
    """A member of a Raft group."""

    def __init__(
        self,
        id: NodeId,
        log: RaftLog,
        hard_state: HardState,
        *,
        applied: Index,
        settings: RaftSettings,
        random: RandomSource,
        now: float,
        grant_after: float = -math.inf,
        boot: int = 0,
    ) -> None:
        """Start as a follower from the recovered state.

        Args:
            id: This member's node ID.
            log: The recovered Raft log, all of which must be durable.
            hard_state: The recovered hard state. Its commit index is clamped to the end of the log.
            applied: Index of the last entry that the state machines have applied.
            settings: The Raft settings. `heartbeat_interval` must be at most an eighth of
                `election_timeout_max`.
            random: Must differ on every start, or a response to a read from before the restart
                could pass for that to a new one.
            now: This member's monotonic clock, in seconds.
            grant_after: No votes are granted before this time, except in a leadership transfer.
                After a restart, pass `now` plus half the election timeout, because the member may
                have acknowledged a leader just before it restarted.
            boot: This process's random boot ID, which marks its leader periods (see `lineage.py`).

        Raises:
            SettingsError: If the heartbeat interval is too long.
        """
        if settings.heartbeat_interval > settings.election_timeout_max / 8:
            raise SettingsError(["heartbeat_interval must be at most election_timeout_max / 8"])
        # The state machines must have loaded the snapshot, and the log must continue from there.
        snapshot_index = log.mark.index if log.mark is not None else 0
        assert max(snapshot_index, log.first_index - 1) <= applied <= log.last_index

        self.id = id
        self.log = log
        self._boot = boot
        self._settings = settings
        """The configured settings, with the election timeout extended if the disks are slow."""
        self._configured_timeout = settings.election_timeout_max
        self._voters_sync_time = 0
        """The highest fsync latency reported in the last election we won, in microseconds."""
        self._now = now
        self._next_leap = now
        """The earliest time at which the term may take another implausibly large step."""

        # The recovered state. Changes to the commit index aren't always persisted, so it may lag
        # behind `applied`, which can only cover committed entries.
        self.term = hard_state.term
        self.vote = hard_state.vote
        """The candidate voted for in `term`; empty if none."""
        self.commit = min(max(hard_state.commit, applied), log.last_index)
        self.configuration = log.configuration
        """The latest configuration in the log, whether or not it is committed."""
        self.leader_commit = Index(0)
        """The commit index in the leader's last append, which may exceed this member's log."""
        self._apply_queue = ApplyQueue(log, applied=applied, bytes_max=settings.apply_bytes_max)

        self.role = ElectionRole.FOLLOWER
        self.leader: NodeId | None = None
        """The leader of this term, which may be this member, or None if it is unknown."""
        self.leadership: Leadership | None = None
        """Leader-only state, or None while this member isn't the leader."""
        self._tally: VoteTally | None = None
        """The votes received so far, or None while this member isn't campaigning."""
        # A random first request number keeps a response from before a restart from matching.
        self._reads = ReadIndexQueue(random.randrange(1 << 62))
        self._timer = ElectionTimer(settings, random, now, grant_after=grant_after)
        if configurations.voters(self.configuration) == (id,):
            self._timer.deadline = now  # A sole voter can campaign immediately.

        self._writes = PendingWrites(
            hard_state,
            stall_after=DISK_STALL_RATIO * settings.election_timeout_max,
        )
        self._out = RaftEffects()

    # Input and output.

    def receive(self, message: Event, sender: NodeId, now: float) -> None:
        """Process a message from a peer, or an event from the driver.

        For driver events, `sender` is this member's own ID.
        """
        self._now = max(self._now, now)
        match message:
            case BatchPersisted():
                self._persisted(message.token)
            case EntriesApplied():
                self._applied(message.index)
            case PeerUnreachable():
                if self.leadership is not None:
                    self.leadership.replication.unreachable(message.node_id)
            case SnapshotSent():
                if self.leadership is not None:
                    self.leadership.replication.snapshot_sent(message.node_id, message.ok)
            case _:
                if sender != self.id:
                    self._step(message, sender)

    def wake(self, now: float) -> None:
        """Handle expired timers.

        It is safe to call this method early. A call long after the deadline suggests that this
        member was stalled, in which case the member neither starts an election nor marks peers as
        unresponsive.
        """
        lateness = now - self.deadline
        self._now = max(self._now, now)
        if lateness < 0:
            return
        was_stalled = lateness > LATE_WAKE_RATIO * self._settings.election_timeout_max
        if was_stalled:
            self._emit(diagnostics.LateWake(lateness))
            self._wake_leader(late=lateness)
        else:
            self._wake_leader(late=0.0)
        if self.role is not ElectionRole.LEADER and self._now >= self._timer.deadline:
            self._on_election_timeout(was_stalled=was_stalled)
        self._check_stall()
        expired_reads = self._reads.expire(self._now, self._settings.election_timeout_max)
        self._out.dropped.extend(expired_reads)

    @property
    def deadline(self) -> float:
        """When to call `wake` next, or infinity if nothing is scheduled."""
        due = math.inf
        if self.leadership is not None:
            due = min(self.leadership.heartbeat_deadline, self.leadership.quorum_deadline)
        elif self.leader is not None or self._may_lead(self.id):
            due = self._timer.deadline
        if self._reads.oldest is not None:
            due = min(due, self._reads.oldest + self._settings.election_timeout_max)
        if self._writes.batches:
            due = min(due, self._stall_deadline())
        return due

    def take(self) -> RaftEffects:
        """Return and clear the effects of this turn."""
        if self.leadership is not None:
            self._start_read_round()
            self._out.messages.extend(self.leadership.replication.appends(self.commit))
        state = HardState(self.term, self.vote, self.commit)
        persist = self._writes.take_batch(state, self.log, self._now)
        # Promises wait for the newest batch, so this turn's batch has to be taken first. Otherwise,
        # a vote or an acknowledgement could be sent before the state behind it is durable.
        self._out.messages.extend(self._writes.hold(self.id))
        effects = self._out
        self._out = RaftEffects()
        effects.persist = persist
        effects.committed = self._apply_queue.take_batch(self.commit)
        return effects

    # Requests. A request that this member can't serve right now doesn't raise an exception.

    def save_commit(self) -> None:
        """Write the commit index now, instead of with the next entries.

        A member that restarts without a leader applies only what its disk says is committed. In a
        quiet cluster, it would otherwise forget the latest change, however long ago that was made.
        """
        self._writes.commit_to_save = self.commit

    def propose(self, data: Sequence[bytes], now: float, *, leader_only: bool = False) -> Proposal:
        """Append encoded commands to the Raft log, or forward them to the leader.

        Args:
            data: One or more commands, which are appended as a single batch.
            now: This member's clock, in seconds.
            leader_only: If this member isn't the leader, drop the commands instead of forwarding
                them.

        Returns:
            Whether the commands were appended, forwarded or dropped. They aren't committed yet.

        Raises:
            TypeError: If there is no command, or one that isn't `bytes`.
            LimitError: If a command exceeds 2 MiB.
        """
        # The followers would reject such an entry, and nothing after it could be committed.
        if set(map(type, data)) != {bytes}:
            raise TypeError("expected a list of one or more commands, each encoded as bytes")
        if max(map(len, data)) > limits.COMMAND_MAX:
            raise LimitError(f"a command exceeds the limit of {limits.COMMAND_MAX} bytes; split it")
        self._now = max(self._now, now)
        if self.leadership is not None:
            return self.leadership.propose(data, self._now)
        if leader_only or self.leader is None:
            return self._redirect_proposal()
        for commands in split_commands(data, APPEND_BYTES_MAX):
            self._out.send(self.leader, ProposeRequest(self.term, commands))
        return ProposalForwarded(self.leader)

    def change(
        self, change: ConfigurationChange, now: float
    ) -> ProposalAppended | ProposalDropped | ProposalRejected:
        """Propose a membership change.

        Changes must be proposed on the leader, one at a time. A change that affects several nodes
        uses joint consensus, and the leader leaves the joint configuration automatically.
        """
        self._now = max(self._now, now)
        if self.leadership is None:
            return self._redirect_proposal()
        outcome = self.leadership.change(
            change, self.configuration, applied=self._apply_queue.applied, now=self._now
        )
        self._adopt_configuration()
        return outcome

    def _redirect_proposal(self) -> ProposalDropped:
        reason = "not_leader" if self.leader else "no_leader"
        return ProposalDropped(reason, self.leader)

    def read(self, context: int, now: float) -> None:
        """Request the read index for a linearizable read.

        Once the read index has been applied, the local state reflects every write that was
        acknowledged before this call. The result appears in `RaftEffects.reads` or
        `RaftEffects.dropped` within the election timeout. A read that was dropped because the
        leader was slow to respond may still appear in `RaftEffects.reads` later.

        Args:
            context: A number that identifies the read. Only retries of that read may reuse it.
            now: This member's clock, in seconds.
        """
        self._now = max(self._now, now)
        if self.leadership is not None:
            is_queued = self._reads.wait(LinearizableRead(None, context))
            if not is_queued:
                self._out.dropped.append(context)
            return
        if self.leader is None:
            self._out.dropped.append(context)
            return
        request_number = self._reads.forward(context, self._now)
        if request_number is None:  # Too many reads are pending.
            self._out.dropped.append(context)
            return
        self._out.send(self.leader, ReadIndexRequest(self.term, request_number))

    def transfer(self, to: NodeId, now: float) -> None:
        """Transfer leadership to the voter `to`, giving up after half the election timeout.

        If this member isn't the leader, it forwards the request to the leader.
        """
        self._now = max(self._now, now)
        if self.leadership is not None:
            self._start_transfer(self.leadership, to)
        elif self.leader is not None:
            self._out.send(self.leader, TransferLeader(self.term, to))

    def forget_leader(self, now: float) -> None:
        """Forget the current leader, so that this follower grants pre-votes to other members.

        The follower recognizes the leader again as soon as it receives another message from it.
        """
        self._now = max(self._now, now)
        if self.role is ElectionRole.FOLLOWER:
            self._set_leader(None)

    def campaign(self, now: float) -> None:
        """Start an election immediately if this member is eligible."""
        self._now = max(self._now, now)
        if self.role is not ElectionRole.LEADER and self._can_campaign():
            self._start_election()

    def renew_term(self, now: float) -> None:
        """If this member is the leader, step down and stand for the next term immediately."""
        self._now = max(self._now, now)
        if self.leadership is not None and self._can_campaign():
            self._become_follower(self.term, reason="restored")
            self._become_candidate(force=True)

    def compact(self, mark: SnapshotMark, first: Index) -> None:
        """Discard the entries before `first`, which are covered by a stored snapshot.

        Args:
            mark: The snapshot's position, which must not be beyond the applied index.
            first: The first index to retain, at most `mark.index + 1`. Retaining older entries lets
                slow followers catch up without a snapshot. A leader retains more than this for
                followers that are catching up.
        """
        assert mark.index <= self._apply_queue.applied
        if self.leadership is not None:
            first = self.leadership.replication.retain(mark.index, first)
        if self.log.compact(mark, first):
            self._emit(diagnostics.LogCompacted(first))

    @property
    def applied(self) -> Index:
        """Index of the last entry that the state machines have applied."""
        return self._apply_queue.applied

    @property
    def election_timeout(self) -> float:
        """The effective election timeout in seconds, including any extension for slow disks.

        Threads: any.
        """
        return self._settings.election_timeout_max

    def has_active_leader(self, now: float) -> bool:
        """Return whether this member is the leader or has recently heard from the leader."""
        if self.role is ElectionRole.LEADER:
            return True
        return self.leader is not None and self._timer.has_active_leader(now)

    @property
    def has_effects(self) -> bool:
        """Whether `take` would return messages, reads, diagnostic events or committed entries."""
        out = self._out
        if out.messages or out.reads or out.dropped or out.diagnostics:
            return True
        if self._writes.has_promises:
            return True
        if self.leadership is not None and self.leadership.replication.has_scheduled:
            return True
        return self._apply_queue.has_next(self.commit)

    @property
    def own_term_committed(self) -> bool:
        """Whether an entry from the current term is committed.

        A new leader's commit index may be stale until it has committed such an entry.
        """
        return self.log.term(self.commit) == self.term

    def check(self) -> None:
        """Assert all invariants that can be checked locally."""
        self.log.check()
        self._reads.check()
        self._writes.check()
        self._apply_queue.check(self.commit)
        assert configurations.is_valid(self.configuration)
        assert self.term >= self._writes.submitted.term
        assert self.term > 0 or self.vote == NO_VOTE  # The first election is for term 1.
        assert self.commit <= self.log.last_index

        # The state that belongs to a role exists exactly while the member has that role.
        is_leader = self.role is ElectionRole.LEADER
        is_campaigning = self.role in (ElectionRole.PRE_CANDIDATE, ElectionRole.CANDIDATE)
        assert is_leader == (self.leadership is not None)
        assert is_leader == (self.leader == self.id)
        assert is_campaigning == (self._tally is not None)
        if self.role is ElectionRole.PRE_CANDIDATE:
            assert self.leader is None
        if self.role is ElectionRole.CANDIDATE:
            assert self.vote == self.id
        if self.leadership is not None:
            self.leadership.check(self.configuration)

        # A candidate's vote for itself is delivered locally, never through the driver.
        assert all(node_id != self.id for node_id, _ in self._out.messages)

    def _emit(self, diagnostic: diagnostics.RaftDiagnostic) -> None:
        self._out.diagnostics.append(diagnostic)

    # Terms.

    def _step(self, message: Message, sender: NodeId) -> None:
        """Compare the term of a peer's message with ours, and dispatch it unless it is stale."""
        match message:
            case ProposeRequest() | ReadIndexRequest() | TransferLeader():
                # Requests forwarded to the leader are valid regardless of the sender's term.
                self._receive_forwarded(message, sender)
                return
            case PreVoteRequest() | VoteRequest():
                # This has to precede the comparison of terms. Merely adopting the candidate's term
                # would already depose the leader whose lease we are protecting.
                if self._ignores_vote_request(message):
                    return

        if message.term < self.term:
            self._respond_to_lower_term(message, sender)
        elif message.term > self.term:
            self._receive_higher_term(message, sender)
        else:
            self._dispatch(message, sender)

    def _receive_forwarded(
        self, request: ProposeRequest | ReadIndexRequest | TransferLeader, sender: NodeId
    ) -> None:
        """Serve another member's request if this member leads. It is never forwarded again."""
        leadership = self.leadership
        if leadership is None or sender not in leadership.replication.progress:
            return
        match request:
            case ProposeRequest():
                leadership.propose(request.data, self._now)
            case ReadIndexRequest():
                self._reads.wait(LinearizableRead(sender, request.context))
            case TransferLeader():
                self._start_transfer(leadership, request.to)

    def _ignores_vote_request(self, request: PreVoteRequest | VoteRequest) -> bool:
        return self._timer.ignores_votes(
            request,
            term=self.term,
            role=self.role,
            leader=self.leader,
            stalled=self._writes.is_stalled(self._now, times=2),
            now=self._now,
        )

    def _is_member(self, node_id: NodeId) -> bool:
        """Return whether the node is a member, or was removed but is still being replicated to."""
        if self.leadership is not None:
            return node_id in self.leadership.replication.progress
        return node_id in self.configuration.members()

    def _is_voter(self, node_id: NodeId) -> bool:
        """Return whether the node is a voter in the latest configuration."""
        return configurations.is_voter(self.configuration, node_id)

    def _may_lead(self, node_id: NodeId) -> bool:
        """Return whether the node is a voter or may be needed to commit its own removal.

        A removed voter may be the only member whose log contains the removal entry, in which case
        no other member can win an election (§4.2.2).

        Commit indexes are accepted only from nodes that pass this check. Newly added voters also
        qualify, because the configuration that added them precedes every entry they commit.
        """
        return self._is_voter(node_id) or any(
            configurations.is_voter(configuration, node_id)
            for configuration in self.log.configurations(self.commit)
        )

    def _ignores_term(self, message: Message, sender: NodeId) -> bool:
        """Return whether to ignore a message's higher term because it may be bogus.

        A member that was offline may not know about recently added voters, so it accepts leader
        messages and vote requests from unknown nodes, provided that it has no active leader. All
        other messages must come from a known member.
        """
        if isinstance(
            message,
            AppendRequest | HeartbeatRequest | InstallSnapshot | PreVoteRequest | VoteRequest,
        ):
            return self.has_active_leader(self._now) and not self._is_voter(sender)
        return not self._is_member(sender)

    def _receive_higher_term(self, message: Message, sender: NodeId) -> None:
        """Adopt a message's higher term unless it belongs to a pre-vote, and then dispatch it."""
        if self._ignores_term(message, sender):
            return  # We don't trust this sender to raise our term.

        match message:
            case PreVoteRequest() | PreVoteResponse(granted=True):
                pass  # These carry the term that a pre-candidate proposes, not the sender's own.
            case _ if message.term > max(TERM_MAX, self.term + TERM_LEAP):
                self._leap_toward(message.term)
                if self.term < message.term:
                    return  # We haven't reached the message's term yet, so we can't act on it.
            case AppendRequest() | HeartbeatRequest() | InstallSnapshot():
                self._become_follower(message.term, leader=sender, reason="higher_term")
            case _:
                self._become_follower(message.term, reason="higher_term")
        self._dispatch(message, sender)

    def _leap_toward(self, target: Term) -> None:
        """Take one step toward an implausibly high term, unless we have just taken one.

        The steps are limited to one per second. That way, a flood of bogus messages can neither
        exhaust the term space nor push one member's term far beyond the rest of the group, while a
        member that is far behind still catches up.
        """
        if self._now < self._next_leap:
            return
        self._next_leap = self._now + LEAP_INTERVAL
        highest_allowed = Term(max(TERM_MAX, self.term + LEAP))
        term = min(target, highest_allowed)
        self._become_follower(term, reason="higher_term")

    def _respond_to_lower_term(self, message: Message, sender: NodeId) -> None:
        """Respond to a stale message if its sender needs to learn the current term."""
        match message:
            case PreVoteRequest():
                rejection = PreVoteResponse(
                    self.term,
                    granted=False,
                    commit=self.commit,
                    commit_term=commit_term(self.log, self.commit),
                )
                self._writes.promise(sender, rejection)
            case AppendRequest() | HeartbeatRequest():
                self._writes.promise(sender, AppendResponse(self.term, Index(0)))

    def _dispatch(self, message: Message, sender: NodeId) -> None:
        """Handle a message of the current term, or one that belongs to a pre-vote."""
        match message:
            case PreVoteRequest() | VoteRequest():
                self._receive_vote_request(message, sender)
            case PreVoteResponse() | VoteResponse():
                self._receive_vote_response(message, sender)
            case AppendRequest():
                self._receive_append(message, sender)
            case HeartbeatRequest():
                self._receive_heartbeat(message, sender)
            case InstallSnapshot():
                self._receive_snapshot(message.mark, sender)
            case AppendResponse():
                self._receive_append_response(message, sender)
            case HeartbeatResponse():
                self._receive_heartbeat_response(message, sender)
            case TimeoutNow():
                self._receive_timeout_now(sender)
            case ReadIndexResponse():
                self._receive_read_index(message, sender)
            case _:
                raise AssertionError(f"unexpected message: {message}")

    # Roles.

    def _become_follower(
        self, term: Term, *, leader: NodeId | None = None, reason: str = ""
    ) -> None:
        """Become a follower in `term`. If this member was the leader, `reason` says why it quit."""
        if self.leadership is not None:
            self._emit(diagnostics.SteppedDown(self.term, reason))
        self._set_term(term)
        self._set_role(ElectionRole.FOLLOWER)
        if leader is not None:
            self._timer.contact = self._now
        self._set_leader(leader)
        self._emit(diagnostics.BecameFollower(term, leader))

    def _start_election(self) -> None:
        self._set_role(ElectionRole.PRE_CANDIDATE)
        # Clear the known leader, because we would otherwise reject other members' pre-vote
        # requests.
        self._set_leader(None)
        self._emit(diagnostics.BecamePreCandidate(self.term))
        self._tally = VoteTally(Term(self.term + 1), is_pre_vote=True)
        request = self._tally.request(self.log, self.commit)
        for voter in self._other_voters():
            self._out.send(voter, request)
        self._count_vote(self.id, granted=True)

    def _become_candidate(self, *, force: bool) -> None:
        self._set_term(Term(self.term + 1))
        self.vote = self.id
        self._set_role(ElectionRole.CANDIDATE)
        self._set_leader(None)
        self._emit(diagnostics.BecameCandidate(self.term))
        self._tally = VoteTally(self.term, is_pre_vote=False)
        # Our own vote only counts once it has been persisted, so defer the vote requests until
        # then.
        self._writes.promise(self.id, VoteResponse(self.term, granted=True))
        request = self._tally.request(self.log, self.commit, force=force)
        for voter in self._other_voters():
            self._writes.promise(voter, request)

    def _become_leader(self) -> None:
        self._set_role(ElectionRole.LEADER)
        # Start from the committed configuration, so that members removed by an uncommitted
        # configuration still learn of their removal.
        committed, *_ = self.log.configurations(self.commit)
        self.leadership = Leadership(
            self.id,
            self.log,
            committed,
            term=self.term,
            settings=self._settings,
            emit=self._emit,
            now=self._now,
        )
        self._set_leader(self.id)
        self._emit(diagnostics.BecameLeader(self.term))
        self.leadership.set_configuration(self.configuration, self._now)
        self.leadership.begin(self._boot, self._now)

    def _set_term(self, term: Term) -> None:
        assert term >= self.term
        if term > self.term:
            self.term = term
            self.vote = NO_VOTE
            self._emit(diagnostics.TermChanged(term))

    def _set_role(self, role: ElectionRole) -> None:
        self.role = role
        self._tally = None
        self.leadership = None
        self._out.dropped.extend(self._reads.drop())
        self._timer.rearm(self._now)

    def _set_leader(self, leader: NodeId | None) -> None:
        if leader != self.leader:
            self.leader = leader
            self._out.dropped.extend(self._reads.drop())
            self._emit(diagnostics.LeaderChanged(leader, self.term))

    def _accept_leader(self, sender: NodeId) -> bool:
        """Record contact with the leader of the current term.

        Returns:
            False if this member is itself the leader, or is following a different active leader.
        """
        if self.role is ElectionRole.LEADER:
            return False
        if self.leader not in (None, sender) and self.has_active_leader(self._now):
            return False
        if self.role is not ElectionRole.FOLLOWER:
            self._become_follower(self.term, leader=sender)
        if sender != self.leader:
            self._set_leader(sender)
        self._timer.on_leader_contact(self._now)
        return True

    # Elections.

    def _on_election_timeout(self, *, was_stalled: bool) -> None:
        if was_stalled:
            # The leader's heartbeats may be waiting unread, so its silence proves nothing yet.
            self._timer.rearm(self._now)
        elif self._can_campaign():
            self._start_election()
        else:
            self._timer.rearm(self._now)
            if not self._may_lead(self.id):
                self._set_leader(None)  # Make observers fail over to another member.

    def _receive_timeout_now(self, sender: NodeId) -> None:
        """Campaign without a pre-vote, because the leader is transferring leadership to us."""
        if self.leader is None:
            may_be_leader = self._is_voter(sender)
        else:
            may_be_leader = sender == self.leader
        if may_be_leader and self.role is ElectionRole.FOLLOWER and self._can_campaign():
            self._become_candidate(force=True)

    def _can_campaign(self) -> bool:
        return (
            self._may_lead(self.id)
            and self.log.pending is None
            and not self._writes.is_stalled(self._now)
        )

    def _receive_vote_request(self, request: PreVoteRequest | VoteRequest, sender: NodeId) -> None:
        self._commit_if_matching(request.commit, request.commit_term, sender)
        state = HardState(self.term, self.vote, self.commit)
        response = vote_response(
            request,
            sender,
            state,
            leader=self.leader,
            log=self.log,
            sync_time=self._writes.sync_time,
        )
        if response.granted and isinstance(response, VoteResponse):
            self.vote = sender
            self._timer.vote_granted(self._now)
            self._emit(diagnostics.VoteGranted(self.term, sender))
        self._writes.promise(sender, response)

    def _receive_vote_response(
        self, response: PreVoteResponse | VoteResponse, sender: NodeId
    ) -> None:
        if not response.granted:
            self._commit_if_matching(response.commit, response.commit_term, sender)
        if self._tally is not None and self._tally.matches(response):
            self._tally.sync_time = max(self._tally.sync_time, response.sync_time)
            self._count_vote(sender, granted=response.granted)

    def _count_vote(self, voter: NodeId, *, granted: bool) -> None:
        tally = self._tally
        assert tally is not None
        tally.record(voter, granted)
        outcome = tally.outcome(self.configuration)
        if outcome is VoteResult.PENDING:
            return
        if outcome is VoteResult.LOST:
            self._become_follower(self.term)
            return
        # Adapt the timeout before the role changes, so that the next role's deadlines already
        # allow for the voters' disks.
        self._voters_sync_time = tally.sync_time
        self._adapt_timeout()
        if tally.is_pre_vote:
            self._become_candidate(force=False)
        else:
            self._become_leader()

    def _other_voters(self) -> list[NodeId]:
        return [
            node_id for node_id in configurations.voters(self.configuration) if node_id != self.id
        ]

    def _commit_if_matching(self, commit: Index, term: Term, sender: NodeId) -> None:
        """Adopt another voter's commit index if our entry at that index has the same term.

        This lets a removed member learn that its removal has been committed, so that it stops
        campaigning.
        """
        if self.role is ElectionRole.LEADER or not term or self.log.term(commit) != term:
            return
        if not self._may_lead(sender):
            return
        self._commit_to(commit)
        if self._tally is not None and not self._may_lead(self.id):
            self._become_follower(self.term)

    # Follower.

    def _receive_append(self, message: AppendRequest, sender: NodeId) -> None:
        """Append the leader's entries, follow its commit index, and respond once that's durable."""
        if not self._accept_leader(sender):
            return  # This term has another leader.
        last_time = self.log.last_time
        if any(is_leap(entry.time, last_time, LOG_TIME_LEAP) for entry in message.entries):
            return  # Log time never goes back, so a bogus timestamp would stay with us forever.

        response, truncated_at = handle_append(self.log, message, self.commit)
        if truncated_at is not None:
            self._emit(diagnostics.LogTruncated(truncated_at))
        # Appending or truncating entries may have changed which configuration is the latest.
        self._adopt_configuration()

        self.leader_commit = message.commit
        commit_before = self.commit
        # Committing can't be undone, so we only take the word of a node that may really lead.
        if not response.reject and self._may_lead(sender):
            # Local entries beyond the appended range may conflict with the leader's log, so don't
            # commit them.
            self._commit_to(min(message.commit, response.index))

        # An empty append either announces a commit index, which needs no response, or asks whether
        # our log matches the leader's. We take it for the former if it advanced our commit index.
        is_announcement = not message.entries and self.commit > commit_before
        if not is_announcement:
            self._writes.promise(sender, response)

    def _receive_heartbeat(self, heartbeat: HeartbeatRequest, sender: NodeId) -> None:
        if not self._accept_leader(sender):
            return
        # The leader caps the commit index at our match index, so unlike an append, a heartbeat
        # needs no consistency check.
        if self.commit < heartbeat.commit <= self.log.last_index and self._may_lead(sender):
            self._commit_to(heartbeat.commit)
        self._out.send(sender, HeartbeatResponse(self.term, heartbeat.round, heartbeat.sent_ms))

    def _receive_snapshot(self, mark: SnapshotMark, sender: NodeId) -> None:
        if not self._accept_leader(sender):
            return
        if mark.index > self.commit:
            if self.log.term(mark.index) == mark.term:
                # We already have all that the snapshot covers. Restoring it would discard the
                # entries after it, which we may have acknowledged.
                self._commit_to(mark.index)
            else:
                self._restore(mark)
        self._writes.promise(sender, AppendResponse(self.term, self.commit))

    def _restore(self, mark: SnapshotMark) -> None:
        self.log.restore(mark)
        self._apply_queue.replaced()
        self._commit_to(mark.index)
        self._adopt_configuration()

    # Leader.

    def _receive_append_response(self, response: AppendResponse, sender: NodeId) -> None:
        leadership = self.leadership
        if leadership is None:
            return
        if not leadership.replication.on_append_response(sender, response, self.commit):
            return
        if response.index > self.commit:
            self._advance_commit(leadership)
        if sender == leadership.transferee and leadership.replication.is_caught_up(sender):
            self._complete_transfer(leadership, sender)

    def _receive_heartbeat_response(self, response: HeartbeatResponse, sender: NodeId) -> None:
        leadership = self.leadership
        if leadership is None or sender not in leadership.replication.progress:
            return
        now_ms = leadership.age_ms(self._now)
        leadership.replication.on_heartbeat_response(sender, response.sent_ms, now_ms)
        self._reads.echo(sender, response.round)
        self._confirm_reads()

    def _advance_commit(self, leadership: Leadership) -> None:
        index = leadership.replication.committed(self.configuration)
        if index is None or index <= self.commit:
            return
        committed = self.log.slice(Index(self.commit + 1), index)
        # Subtract only what `Leadership` has counted: its own entries, other than the no-op.
        leadership.uncommitted_bytes -= sum(
            len(entry.data)
            for entry in committed
            if entry.term == self.term and entry.kind != EntryKind.EMPTY
        )
        self._commit_to(index)
        leadership.replication.schedule_all()

    def _wake_leader(self, late: float) -> None:
        leadership = self.leadership
        if leadership is None:
            return
        has_quorum = leadership.check_quorum(
            self.configuration, applied=self._apply_queue.applied, late=late, now=self._now
        )
        if not has_quorum:
            self._become_follower(self.term, reason="quorum")
        elif self._is_removed(leadership) and leadership.transferee is None:
            self._become_follower(self.term, reason="removed")
        elif self._now >= leadership.heartbeat_deadline:
            self._send_heartbeats(leadership)

    def _send_heartbeats(self, leadership: Leadership) -> None:
        self._out.messages.extend(leadership.heartbeats(self.commit, self._reads.round, self._now))

    def _transfer_to_best_successor(self, leadership: Leadership) -> None:
        successor = leadership.replication.best_successor(self.configuration)
        if successor is not None:
            self._start_transfer(leadership, successor)

    def _start_transfer(self, leadership: Leadership, to: NodeId) -> None:
        is_caught_up = leadership.start_transfer(to, self.configuration, self._now)
        if is_caught_up:
            self._complete_transfer(leadership, to)

    def _complete_transfer(self, leadership: Leadership, to: NodeId) -> None:
        self._out.send(to, TimeoutNow(self.term))
        if self._is_removed(leadership):
            # The new leader won't send heartbeats to a removed member, so step down now.
            self._become_follower(self.term, reason="removed")

    # Reads.

    def _start_read_round(self) -> None:
        """Start a heartbeat round to confirm the pending reads.

        The round is deferred until an entry from the current term has been committed.
        """
        leadership = self.leadership
        assert leadership is not None
        if not self._reads.waiting or self.log.term(self.commit) != self.term:
            return
        round_number = self._reads.open_round(self.commit)
        self._reads.echo(self.id, round_number)
        # Include the learners, so that this read round can replace the next periodic heartbeat.
        self._send_heartbeats(leadership)
        self._confirm_reads()  # A sole voter is a quorum by itself.

    def _confirm_reads(self) -> None:
        for number, index, reads in self._reads.confirmed(self.configuration):
            self._emit(diagnostics.ReadConfirmed(number, len(reads)))
            for read in reads:
                if read.requester is None:
                    self._out.reads.append(ReadReady(read.context, index))
                else:
                    self._out.send(
                        read.requester, ReadIndexResponse(self.term, read.context, index)
                    )

    def _receive_read_index(self, response: ReadIndexResponse, sender: NodeId) -> None:
        if sender != self.leader:
            return
        context = self._reads.resolve(response.context)
        if context is not None:
            self._out.reads.append(ReadReady(context, response.index))

    # Committing and applying.

    def _commit_to(self, index: Index) -> None:
        if index > self.commit:
            assert index <= self.log.last_index
            self.commit = index
            self._emit(diagnostics.CommitAdvanced(index, self.term))

    def _applied(self, index: Index) -> None:
        if index <= self._apply_queue.applied:
            return
        self._apply_queue.done(index)
        leadership = self.leadership
        if leadership is None:
            return
        leadership.leave_joint(self.configuration, applied=index, now=self._now)
        self._adopt_configuration()
        if self._is_removed(leadership):
            self._transfer_to_best_successor(leadership)

    def _is_removed(self, leadership: Leadership) -> bool:
        """Return whether this leader has committed a configuration in which it does not vote."""
        return (
            self._apply_queue.applied >= leadership.pending_change_index
            and not configurations.is_voter(self.configuration, self.id)
        )

    def _adopt_configuration(self) -> None:
        """Switch to the latest configuration in the log, even if it is uncommitted (§4.1)."""
        configuration = self.log.configuration
        if configuration is self.configuration:
            return
        was_voter = configurations.is_voter(self.configuration, self.id)
        self.configuration = configuration
        self._emit(diagnostics.ConfigurationChanged(configuration))
        if not was_voter and configurations.is_voter(configuration, self.id):
            self._timer.rearm(self._now)
        if self.leadership is not None:
            self.leadership.set_configuration(configuration, self._now)
            # The responses so far may already amount to a quorum of the new voters.
            self._advance_commit(self.leadership)
            self._confirm_reads()

    # Durability.

    def _persisted(self, token: PersistToken) -> None:
        """Act on the batches up to `token` being durable, and send the promises they held back."""
        for batch in self._writes.persisted(token, self._now):
            if batch.snapshot_index is not None:
                self._restored(batch.snapshot_index)
            # Ignore batches from earlier terms, because the Raft log may since have been truncated
            # and extended to the same length.
            if batch.term == self.term:
                self.log.persisted(batch.last, batch.last_term)
        for node_id, message in self._writes.released(token):
            if message.term < self.term:
                continue  # The term has changed, so this vote or acknowledgement may be stale.
            if node_id == self.id:
                self._dispatch(message, self.id)  # A candidate's vote for itself.
            else:
                self._out.send(node_id, message)
        if self.leadership is not None:
            self.leadership.replication.acknowledge_own()
            self._advance_commit(self.leadership)
        self._adapt_timeout()

    def _adapt_timeout(self) -> None:
        """Adapt the election timeout and the stall threshold to the measured fsync latency."""
        sync_time = max(self._writes.sync_time, self._voters_sync_time)
        timeout = timeout_for(self._configured_timeout, sync_time)
        if timeout != self._settings.election_timeout_max:
            self._settings = replace(self._settings, election_timeout_max=timeout)
            self._timer.adapt(self._settings, self._now)
            self._writes.stall_after = DISK_STALL_RATIO * timeout

    def _restored(self, index: Index) -> None:
        """Record that the state machines were restored from the snapshot at `index`."""
        self.log.restored(index)
        self._emit(diagnostics.SnapshotRestored(index))
        self._apply_queue.restored(index)

    # Stalled disks.

    def _stall_deadline(self) -> float:
        if not self._writes.stall_reported:
            return self._writes.stalls_at()
        if self.leadership is not None and self._other_voters():
            return self._writes.stalls_at(times=2)
        return math.inf

    def _check_stall(self) -> None:
        """Report a stalled disk, and give up leadership if this member is the leader.

        Heartbeats don't require disk writes, so a leader that can no longer commit would otherwise
        remain leader indefinitely (hashicorp/raft#503). The leader first attempts a leadership
        transfer, and steps down once the stall has lasted twice as long as the stall threshold. A
        sole voter remains leader because no other member could replace it.
        """
        if not self._writes.is_stalled(self._now):
            return
        is_new = not self._writes.stall_reported
        if is_new:
            self._writes.stall_reported = True
            age = self._now - self._writes.oldest
            self._emit(diagnostics.DiskStalled(round(age, 3)))
        leadership = self.leadership
        if leadership is None or not self._other_voters():
            return
        if self._writes.is_stalled(self._now, times=2):
            self._become_follower(self.term, reason="stalled")
        elif is_new and leadership.transferee is None:
            self._transfer_to_best_successor(leadership)
