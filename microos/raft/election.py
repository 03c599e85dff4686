"""Election timeouts, the rules for granting votes, and the count of a running election.

    follower ──timeout──▶ pre-candidate ──majority would──▶ candidate ──majority did──▶ leader
        ▲                      │ lost                          │ lost
        └──────────────────────┴───────────────────────────────┘

Timeouts are random, so two members seldom start an election at the same time. A
pre-candidate asks for votes before it raises its term, so a member that returns from a
partition does not disturb the group. A member that has recently heard from its leader
ignores vote requests.

A vote counts once it is durable. An election therefore takes one sync of the candidate
and one of each voter. With slow disks the configured election timeout E is too short
for that. So each member measures its own syncs and sends the result with each vote that
it grants. A candidate extends E to what a majority of the voters needs (`timeout_for`).

Source: Ongaro, dissertation, §3.4, §3.6.1, §4.2.3, §9.6; etcd-io/raft, raft.go.
"""

from __future__ import annotations

import math
from enum import Enum

from microos._base.backoff import jittered
from microos._base.types import Index, NodeId, RandomSource, Term
from microos.raft.entry import Configuration, HardState
from microos.raft.log import RaftLog
from microos.raft.messages import PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse
from microos.raft.quorum import VoteResult, joint_vote_result
from microos.settings import RaftSettings

SYNCS_PER_TIMEOUT = 8
"""The shortest timeout, E/2, then covers a write in progress and both syncs of an election."""

EXTENSION_MAX = 8
"""Upper limit for the extension of E, so that a cluster elects soon after its disks recover."""


class ElectionRole(Enum):
    """The role of a member in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


def draw_timeout(timeout_max: float, random: RandomSource) -> float:
    """Return a random timeout in [E/2, E) [s], where E is `timeout_max`."""
    return jittered(timeout_max, (0.5, 1.0), random)


def timeout_for(configured: float, sync_time: int) -> float:
    """Return an election timeout in which votes become durable [s].

    It is the configured timeout, doubled until it is long enough. In steps of two it seldom
    changes.

    Args:
        configured: The configured election timeout [s].
        sync_time: How long it takes to make a vote durable [µs].
    """
    timeout = configured
    while timeout < min(SYNCS_PER_TIMEOUT * sync_time / 1e6, EXTENSION_MAX * configured):
        timeout *= 2
    return timeout


class ElectionTimer:
    """The election timer of a member, and the leader lease that it respects."""

    def __init__(
        self, settings: RaftSettings, random: RandomSource, now: float, *, grant_after: float
    ) -> None:
        """Start the timer.

        Args:
            settings: Provide the election timeout.
            random: For timeouts.
            now: Own clock [s].
            grant_after: Grant no votes before this time, unless the leader asks for the election
                [s].
        """
        self._settings = settings
        self._random = random
        self._grant_after = grant_after
        self.contact = -math.inf
        """When a leader was last heard [s]; -inf if never."""
        self.rearm(now)

    def rearm(self, now: float) -> None:
        """Restart the timer with a new random timeout."""
        self._timeout = draw_timeout(self._settings.election_timeout_max, self._random)
        self.deadline = now + self._timeout

    def adapt(self, settings: RaftSettings, now: float) -> None:
        """Apply a changed election timeout as if it had been in effect since the timer started."""
        longer = settings.election_timeout_max / self._settings.election_timeout_max
        self.deadline = max(now, self.deadline + (longer - 1) * self._timeout)
        self._timeout *= longer
        self._settings = settings

    def vote_granted(self, now: float) -> None:
        """Restart the timer with the same timeout, because another member received a vote."""
        self.deadline = now + self._timeout

    def leader_heard(self, now: float) -> None:
        """Restart the timer with the same timeout, because the leader is alive."""
        self.contact = now
        self.deadline = now + self._timeout

    def hears_leader(self, now: float) -> bool:
        """Return whether a leader was heard within E/2."""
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
        """Return whether a vote request gets no answer at all.

        While a member hears its leader, it ignores all candidates, whatever their term (§4.2.3).
        Only an election that the leader itself requested is exempt. A member that cannot write to
        disk does not grant votes either.

        Args:
            request: The request of another member.
            term: Own term.
            role: Own role.
            leader: Leader of this term, if known.
            stalled: Whether the disk is stalled.
            now: Own clock [s].
        """
        if isinstance(request, VoteRequest) and request.force:
            return False
        in_lease = leader is not None and (role is ElectionRole.LEADER or self.hears_leader(now))
        held = in_lease and request.term > term
        return held or now < self._grant_after or stalled


def vote_response(
    request: PreVoteRequest | VoteRequest,
    sender: NodeId,
    state: HardState,
    *,
    leader: NodeId | None,
    log: RaftLog,
    sync_time: int,
) -> PreVoteResponse | VoteResponse:
    """Return the answer to a vote request.

    The candidate's log must be at least as up-to-date as this one. Therefore every leader has all
    committed entries (§3.6.1). A pre-vote for a later term is not binding, so a vote in the current
    term does not prevent it. The caller must record a granted `VoteResponse` as its vote.

    Args:
        request: Its term is that of `state` or, in a `PreVoteRequest`, higher.
        sender: The candidate.
        state: Own term, vote and commit index, durable or not.
        leader: Leader of this term, if known.
        log: Own log.
        sync_time: How long it takes to make a vote durable on this member [µs].
    """
    is_pre_vote = isinstance(request, PreVoteRequest)
    is_free = state.vote == sender or (not state.vote and leader is None)
    is_ahead = is_pre_vote and request.term > state.term
    kind = PreVoteResponse if is_pre_vote else VoteResponse
    if (is_free or is_ahead) and log.is_at_least(request.last_index, request.last_term):
        return kind(request.term, granted=True, sync_time=sync_time)
    return kind(state.term, False, *commit_position(log, state.commit))


def commit_position(log: RaftLog, commit: Index) -> tuple[Index, Term]:
    """Return the commit index and its term, as sent with vote requests and refusals."""
    return commit, log.term(commit) or Term(0)


class VoteTally:
    """The votes in one running election or pre-vote."""

    def __init__(self, term: Term, *, is_pre_vote: bool) -> None:
        self.term = term
        """The term that the votes are for."""
        self.is_pre_vote = is_pre_vote
        self.votes: dict[NodeId, bool] = {}
        self.sync_time = 0
        """The longest sync time among the voters that granted their vote [µs]."""

    def request(
        self, log: RaftLog, commit: Index, *, force: bool = False
    ) -> PreVoteRequest | VoteRequest:
        """Return the vote request for the other voters.

        Args:
            log: Own log.
            commit: Own commit index.
            force: The leader requested this election. Not for a pre-vote.
        """
        if self.is_pre_vote:
            return PreVoteRequest(
                self.term, log.last_index, log.last_term, *commit_position(log, commit)
            )
        return VoteRequest(
            self.term, log.last_index, log.last_term, *commit_position(log, commit), force
        )

    def matches(self, answer: PreVoteResponse | VoteResponse) -> bool:
        """Return whether `answer` belongs to this election."""
        if self.is_pre_vote != isinstance(answer, PreVoteResponse):
            return False
        # A granted pre-vote carries the requested term. A grant for an earlier term does not
        # count.
        return not answer.granted or answer.term == self.term

    def record(self, voter: NodeId, granted: bool) -> None:
        """Count the first answer of `voter`. Repeated answers have no effect."""
        self.votes.setdefault(voter, granted)

    def outcome(self, configuration: Configuration) -> VoteResult:
        return joint_vote_result(configuration, self.votes)
