"""Election timeouts, the rules for granting votes, and vote counting.

    follower ──timeout──▶ pre-candidate ──wins pre-vote───▶ candidate ──wins election─▶ leader
        ▲                      │ lost                          │ lost
        └──────────────────────┴───────────────────────────────┘

Timeouts are randomized to make split votes rare. Pre-vote prevents a member from disrupting the
group when it rejoins after a partition, because a pre-candidate solicits votes before it increments
its term. A member that has recently heard from its leader ignores vote requests.

A vote counts only once it is durable, so an election takes one fsync on the candidate and one on
each voter. On slow disks, these writes can take longer than the configured election timeout E. Each
member therefore measures its fsync latency and includes the measurement in every vote that it
grants. The candidate then extends E so that a majority of the voters have time to persist their
votes (see `timeout_for`).

Source: Ongaro, dissertation, §3.4, §3.6.1, §4.2.3, §9.6; etcd-io/raft, raft.go.
"""

import math
from enum import Enum

from microos._base.timing.backoff import jittered
from microos._base.types import Index, NodeId, RandomSource, Term
from microos.raft.entry import Configuration, HardState
from microos.raft.log import RaftLog
from microos.raft.messages import PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse
from microos.raft.quorum import VoteResult, joint_vote_result
from microos.settings import RaftSettings

SYNCS_PER_TIMEOUT = 8
"""Minimum election timeout, as a multiple of the fsync latency.

Even the shortest randomized timeout must cover an in-flight write plus the fsyncs of an election.
"""

EXTENSION_MAX = 8
"""Maximum factor by which slow disks can extend the election timeout.

The cap ensures that elections resume soon after the disks recover.
"""


class ElectionRole(Enum):
    """A member's Raft role in the current term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


def draw_timeout(timeout_max: float, random: RandomSource) -> float:
    """Return a random timeout between `timeout_max / 2` and `timeout_max`."""
    return jittered(timeout_max, (0.5, 1.0), random)


def timeout_for(configured: float, sync_time: int) -> float:
    """Return an election timeout, in seconds, that is long enough to persist the votes.

    The configured timeout is extended by repeated doubling, so that small fluctuations in disk
    latency rarely change the result.

    Args:
        configured: The configured election timeout, in seconds.
        sync_time: The time it takes to persist a vote, in microseconds.
    """
    timeout = configured
    while timeout < min(SYNCS_PER_TIMEOUT * sync_time / 1e6, EXTENSION_MAX * configured):
        timeout *= 2
    return timeout


class ElectionTimer:
    """A member's election timer, which also tracks the leader's lease."""

    def __init__(
        self, settings: RaftSettings, random: RandomSource, now: float, *, grant_after: float
    ) -> None:
        """Start the timer.

        Args:
            settings: Supplies the election timeout.
            random: Source of the randomized timeouts.
            now: The member's clock, in seconds.
            grant_after: No votes are granted before this time, except in a leadership transfer.
        """
        self._settings = settings
        self._random = random
        self._grant_after = grant_after
        self.contact = -math.inf
        """When the last message from a leader arrived, or -inf if none has."""
        self.rearm(now)

    def rearm(self, now: float) -> None:
        """Restart the timer with a new random timeout."""
        self._timeout = draw_timeout(self._settings.election_timeout_max, self._random)
        self.deadline = now + self._timeout

    def adapt(self, settings: RaftSettings, now: float) -> None:
        """Apply a changed election timeout as if it had been in effect since the timer started."""
        factor = settings.election_timeout_max / self._settings.election_timeout_max
        self.deadline = max(now, self.deadline + (factor - 1) * self._timeout)
        self._timeout *= factor
        self._settings = settings

    def vote_granted(self, now: float) -> None:
        """Restart the timer with the same timeout after granting a vote."""
        self.deadline = now + self._timeout

    def on_leader_contact(self, now: float) -> None:
        """Restart the timer with the same timeout after hearing from the leader."""
        self.contact = now
        self.deadline = now + self._timeout

    def has_active_leader(self, now: float) -> bool:
        """Return whether a message from a leader arrived within half the election timeout."""
        return now - self.contact < self._settings.election_timeout_max / 2

    def ignores_votes(
        self,
        request: PreVoteRequest | VoteRequest,
        *,
        term: Term,
        role: ElectionRole,
        leader: NodeId | None,
        stalled: bool,
        now: float,
    ) -> bool:
        """Return whether to drop a vote request without responding.

        While the leader's lease holds, a member ignores all candidates regardless of their term
        (§4.2.3), except in a leadership transfer. A member whose disk is stalled also ignores vote
        requests.

        Args:
            request: The candidate's request.
            term: This member's term.
            role: This member's role.
            leader: The leader of this term, if known.
            stalled: Whether the disk is stalled.
            now: This member's clock, in seconds.
        """
        if isinstance(request, VoteRequest) and request.force:
            return False
        if stalled or now < self._grant_after:
            return True
        if leader is None or request.term <= term:
            return False  # There is no leader that this request could depose.
        return role is ElectionRole.LEADER or self.has_active_leader(now)


def vote_response(
    request: PreVoteRequest | VoteRequest,
    sender: NodeId,
    state: HardState,
    *,
    leader: NodeId | None,
    log: RaftLog,
    sync_time: int,
) -> PreVoteResponse | VoteResponse:
    """Return the response to a vote request.

    The candidate's log must be at least as up-to-date as ours, which guarantees that every leader
    has all committed entries (§3.6.1). A pre-vote for a later term isn't binding, so a member can
    grant one even if it has already voted in the current term. If the result is a granted
    `VoteResponse`, the caller must record the vote.

    Args:
        request: A request for the term in `state`, or a pre-vote for a higher one.
        sender: The candidate.
        state: This member's term, vote and commit index, whether or not they are durable yet.
        leader: The leader of this term, if known.
        log: This member's log.
        sync_time: The time it takes this member to persist a vote, in microseconds.
    """
    is_pre_vote = isinstance(request, PreVoteRequest)
    response_type = PreVoteResponse if is_pre_vote else VoteResponse

    # A member has one vote per term. It can repeat that vote, in case the response was lost, but
    # it doesn't cast one once the term has a leader.
    is_repeated = state.vote == sender
    is_undecided = not state.vote and leader is None
    is_nonbinding = is_pre_vote and request.term > state.term
    may_vote = is_repeated or is_undecided or is_nonbinding
    if may_vote and log.is_up_to_date(request.last_index, request.last_term):
        return response_type(request.term, granted=True, sync_time=sync_time)

    # Our commit index lets a candidate discover that it has been removed from the group.
    return response_type(
        state.term, granted=False, commit=state.commit, commit_term=commit_term(log, state.commit)
    )


def commit_term(log: RaftLog, commit: Index) -> Term:
    """Return the term of the entry at `commit`, or 0 if it is unknown."""
    return log.term(commit) or Term(0)


class VoteTally:
    """The votes cast in an ongoing election or pre-vote."""

    def __init__(self, term: Term, *, is_pre_vote: bool) -> None:
        self.term = term
        """The term in which the candidate would become leader."""
        self.is_pre_vote = is_pre_vote
        self.votes: dict[NodeId, bool] = {}
        self.sync_time = 0
        """The highest fsync latency among the voters that granted their vote, in microseconds."""

    def request(
        self, log: RaftLog, commit: Index, *, force: bool = False
    ) -> PreVoteRequest | VoteRequest:
        """Return the vote request to send to the other voters.

        Args:
            log: This member's log.
            commit: This member's commit index.
            force: Whether this election is part of a leadership transfer. Ignored for a pre-vote.
        """
        term_at_commit = commit_term(log, commit)
        if self.is_pre_vote:
            return PreVoteRequest(self.term, log.last_index, log.last_term, commit, term_at_commit)
        return VoteRequest(self.term, log.last_index, log.last_term, commit, term_at_commit, force)

    def matches(self, response: PreVoteResponse | VoteResponse) -> bool:
        """Return whether `response` belongs to this election."""
        if self.is_pre_vote != isinstance(response, PreVoteResponse):
            return False
        # A granted pre-vote echoes the requested term, so comparing terms filters out stale
        # responses.
        return not response.granted or response.term == self.term

    def record(self, voter: NodeId, granted: bool) -> None:
        """Count a voter's first response and ignore any duplicates."""
        self.votes.setdefault(voter, granted)

    def outcome(self, configuration: Configuration) -> VoteResult:
        return joint_vote_result(configuration, self.votes)
