"""Cluster bootstrap: the seed nodes agree on exactly one new cluster.

Every node is configured with the same seed list. The nodes that it reaches are the *acceptors*,
which run single-decree Paxos to choose the cluster's ID and initial voters. `seed_census.py`
identifies them, so that any two proposers have an acceptor in common, whatever their DNS responses
are. A chosen value is therefore never lost.

The vote must be unanimous. A majority would be enough to choose one new cluster, but the seed
that is silent may be the one that holds an existing cluster's data. Only a node without a cluster
runs this protocol, so its vote also says that it is empty.

    proposer                               every acceptor
      Prepare(ballot) ───────────────────▶ persist the promise, then
      ◀────────── Promise(accepted value)
      Accept(ballot, cluster) ───────────▶ persist the value, then
      ◀───────────────────────── Accepted
      chosen by all: broadcast Chosen(cluster)

Unless it discovers an existing cluster, the acceptor with the lowest address makes a proposal once
all have been reachable for `quiet` seconds. Each subsequent acceptor waits an additional
`RANK_DELAY`. These delays reduce the chance of dueling proposers, but aren't required for safety.
An acceptor that has made a promise but never learns the result starts a new round with a higher
ballot, so the bootstrap resumes once a proposer that crashed mid-round is back.

An acceptor that loses its disk returns as a different node, without its promises, so the seeds must
keep their disks until the bootstrap completes.

Source: Lamport, "Paxos Made Simple" (2001), §2.
"""

from collections.abc import Sequence
from math import inf
from typing import Annotated, NamedTuple

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import xxh3
from microos._base.ordered_set import OrderedSet
from microos._base.timing.backoff import jittered
from microos._base.types import (
    LEAP,
    LEAP_INTERVAL,
    NodeId,
    RandomSource,
    is_leap,
)
from microos.raft.entry import InitialCluster
from microos.settings import RaftSettings

RANK_DELAY = 2.0
"""Delay between the proposals of consecutive live acceptors, in seconds."""

ROUND_TIMEOUT = 1.0
"""Minimum interval between Paxos rounds, in seconds. Up to 100% of jitter is added."""

_Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class SeedList(msgspec.Struct, frozen=True, array_like=True):
    """The settings that nodes must share to bootstrap a cluster together."""

    entries: Annotated[tuple[str, ...], msgspec.Meta(max_length=1024)] = ()
    """The sorted seeds as configured, without resolving them. Empty on a node that only joins."""
    expected: _Count = 0
    """The `bootstrap_expect` setting."""

    def __str__(self) -> str:
        entries = ", ".join(self.entries)
        return f"{entries} with bootstrap_expect={self.expected}" if self.expected else entries


class PaxosBallot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A proposal number. Ballots are totally ordered, and no two proposers share one."""

    counter: _Count = 0
    proposer: NodeId = NodeId("")


_NONE = PaxosBallot()


class BootstrapState(msgspec.Struct, frozen=True, array_like=True):
    """The acceptor state that must survive a restart until the bootstrap completes."""

    seeds: SeedList
    """The seed list for which these ballots are valid."""
    promised: PaxosBallot = _NONE
    accepted: PaxosBallot = _NONE
    value: InitialCluster | None = None
    """The value accepted with ballot `accepted`."""


# Messages. A ballot is only valid for one seed list, so every message except `BootstrapChosen`
# includes that list or its digest.


class BootstrapPrepare(msgspec.Struct, frozen=True, array_like=True, tag=1):
    ballot: PaxosBallot
    seeds: SeedList


class BootstrapPromise(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Phase 1b: a promise to ignore lower ballots, with the value accepted so far."""

    ballot: PaxosBallot
    seed_digest: int
    accepted: PaxosBallot
    value: InitialCluster | None


class BootstrapAccept(msgspec.Struct, frozen=True, array_like=True, tag=3):
    ballot: PaxosBallot
    seed_digest: int
    value: InitialCluster


class BootstrapAccepted(msgspec.Struct, frozen=True, array_like=True, tag=4):
    ballot: PaxosBallot
    seed_digest: int


class BootstrapReject(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Rejects a proposal because the acceptor has already promised a higher ballot."""

    ballot: PaxosBallot
    seed_digest: int
    promised: PaxosBallot


class BootstrapChosen(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Announces the cluster that the acceptors have chosen."""

    cluster: InitialCluster


class SeedView(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The nodes that the sender reaches through the seeds; see `seed_census.py`."""

    seeds: SeedList
    nodes: tuple[tuple[NodeId, ...], ...]
    """The nodes that each entry reaches."""


_PaxosMessage = (
    BootstrapPrepare | BootstrapPromise | BootstrapAccept | BootstrapAccepted | BootstrapReject
)
BootstrapMessage = _PaxosMessage | BootstrapChosen | SeedView
decode_bootstrap_message: Decoder[BootstrapMessage] = Decoder(BootstrapMessage)

# Diagnostic events.


class BootstrapRoundStarted(msgspec.Struct, frozen=True):
    ballot: PaxosBallot


class BootstrapRoundLost(msgspec.Struct, frozen=True):
    """An acceptor didn't respond in time, or had already promised a higher ballot."""

    ballot: PaxosBallot
    promises: int
    acceptances: int


class AcceptorsChanged(msgspec.Struct, frozen=True):
    """The seed list changed after this node accepted a value, so it no longer acts as acceptor."""

    before: SeedList
    now: SeedList


class BootstrapEnded(msgspec.Struct, frozen=True):
    """Bootstrap has completed. `chosen_here` is true if this node was the successful proposer."""

    cluster: InitialCluster
    chosen_here: bool


class BootstrapEffects(msgspec.Struct):
    """The effects of one turn, which the driver must process in field order."""

    persist: BootstrapState | None = None
    """State that must be durable before any message is sent."""
    messages: list[tuple[NodeId, BootstrapMessage]] = []
    bootstrapped: InitialCluster | None = None
    """The resulting cluster, reported once. `voters` is empty if only the cluster ID is known."""
    diagnostics: list[object] = []


class _Promise(NamedTuple):
    """What an acceptor had accepted when it made its promise."""

    accepted: PaxosBallot
    value: InitialCluster | None


class _PaxosRound(msgspec.Struct):
    """The state of the Paxos round in which this node is the proposer."""

    ballot: PaxosBallot
    deadline: float
    promises: dict[NodeId, _Promise]
    value: InitialCluster | None = None
    """The proposed value, or None while promises are still being collected."""
    acceptances: OrderedSet[NodeId] = msgspec.field(default_factory=OrderedSet)


class Bootstrap:
    """The bootstrap state machine of one node.

    A node votes and proposes only while it knows all acceptors, and is one of them. Other nodes
    just wait for the result.
    """

    def __init__(
        self,
        me: NodeId,
        seeds: SeedList,
        state: BootstrapState | None,
        *,
        settings: RaftSettings,
        random: RandomSource,
        cluster_id: bytes,
        now: float,
    ) -> None:
        """Start the bootstrap, or resume it after a restart.

        Args:
            me: This node's ID.
            seeds: The seed list. If it is empty, the node waits for the result without voting.
            state: The state persisted before the restart, if any.
            settings: Supplies `quiet` and `voters`.
            random: Source of the jitter between rounds.
            cluster_id: 16 random bytes.
            now: The node's clock, in seconds.
        """
        assert len(cluster_id) == 16
        self._me = me
        self._seeds = seeds
        self._digest = xxh3(encode(seeds))
        """Identifies the seed list in messages that don't carry all of it."""
        self._settings = settings
        self._random = random
        self._cluster_id = cluster_id
        self._out = BootstrapEffects()

        # The acceptor's state.
        self._may_vote = bool(seeds.entries)
        self._state = BootstrapState(seeds)
        if state is not None:
            self._resume(state)
        self._highest = self._state.promised
        """The highest ballot seen so far."""

        # The proposer's state.
        self._acceptors: tuple[NodeId, ...] = ()
        self._eligible: tuple[NodeId, ...] = ()
        """The live nodes that may become the new cluster's voters."""
        self._complete_since: float | None = None
        """Since when all acceptors have been reachable, or None if this node has to wait."""
        self._next_leap = now
        """The earliest time at which `_highest` may take another implausibly large step."""
        self._not_before = now
        """The earliest time at which this node may start a round."""
        self._round: _PaxosRound | None = None
        self._cluster: InitialCluster | None = None
        """The result, once the bootstrap has completed."""

    def _resume(self, saved: BootstrapState) -> None:
        """Continue from the state before a restart, or stop voting if that isn't safe."""
        if saved.seeds == self._seeds:
            self._state = saved
        elif saved.value is None:
            # A promise without an accepted value can be discarded, because ballots for the previous
            # seed list are ignored from now on.
            pass
        else:
            # The previous acceptors may have chosen this value, so voting again could bootstrap a
            # second cluster.
            self._out.diagnostics.append(AcceptorsChanged(saved.seeds, self._seeds))
            self._may_vote = False

    # Requests.

    def update_reachable(
        self, acceptors: tuple[NodeId, ...], eligible: Sequence[NodeId], now: float
    ) -> None:
        """Update the reachable acceptors and the eligible voters. Cost: O(acceptors).

        Args:
            acceptors: All acceptors, in the order in which they propose. Empty while a seed is
                missing, or anything else suggests that a cluster may exist.
            eligible: The live nodes that may become voters. If empty, only this node is eligible.
            now: The node's clock, in seconds.
        """
        if self._round is not None and acceptors != self._acceptors:
            self._abandon_round(now)
        self._acceptors = acceptors
        self._eligible = tuple(sorted(eligible)) or (self._me,)
        if self._me not in acceptors:
            self._complete_since = None
        elif self._complete_since is None:
            self._complete_since = now

    def cluster_discovered(self, cluster: InitialCluster, now: float) -> None:
        """Adopt a cluster discovered through gossip.

        If this node has already accepted a proposal for that cluster, the proposal's voters are
        adopted too.
        """
        accepted = self._state.value
        if accepted is not None and accepted.id == cluster.id:
            cluster = accepted
        self._finish(cluster, chosen_here=False)

    # Input and output.

    def receive(self, message: BootstrapMessage, sender: NodeId, now: float) -> None:
        """Process a message from another node. Invalid messages are ignored."""
        if isinstance(message, BootstrapChosen):
            # The result isn't tied to a ballot or a seed list, so every node takes it.
            if _is_valid(message.cluster):
                self._finish(message.cluster, chosen_here=False)
        elif isinstance(message, SeedView):
            pass  # These are meant for `SeedCensus`.
        else:
            self._receive_paxos(message, sender, now)

    def _receive_paxos(self, message: _PaxosMessage, sender: NodeId, now: float) -> None:
        if not self._may_vote:
            return
        if sender == self._me:
            return  # A proposer records its own votes directly, without any messages.
        if not self._has_same_seeds(message):
            # The acceptors of different seed lists needn't overlap, so we must not take part.
            return

        highest_named = message.promised if isinstance(message, BootstrapReject) else message.ballot
        if is_leap(highest_named.counter, self._highest.counter):
            self._leap_ahead(now)
            return

        match message:
            case BootstrapPrepare() | BootstrapAccept():
                self._respond_to_proposer(message, sender, now)
            case BootstrapPromise():
                self._promised(message, sender)
            case BootstrapAccepted():
                self._accepted(message.ballot, sender)
            case BootstrapReject():
                self._rejected(message, now)

    def _leap_ahead(self, now: float) -> None:
        """Take one step toward an implausibly high ballot, instead of adopting it.

        The steps are limited to one per second, so that a flood of bogus messages can't exhaust the
        ballot numbers, while a node that is far behind still catches up.
        """
        if now >= self._next_leap:
            self._next_leap = now + LEAP_INTERVAL
            self._highest = PaxosBallot(self._highest.counter + LEAP)

    def wake(self, now: float) -> None:
        """Abandon the current round if it has timed out, and start a new round if one is due."""
        if self._round is not None and now >= self._round.deadline:
            self._abandon_round(now)
        if now >= self.deadline:
            self._propose(now)

    @property
    def deadline(self) -> float:
        """When to call `wake` next, or infinity while there is nothing to propose."""
        if self._cluster is not None or not self._may_vote:
            return inf
        if self._round is not None:
            return self._round.deadline
        return max(self._not_before, self._proposal_time())

    def take(self) -> BootstrapEffects:
        """Return and clear the effects of this turn."""
        effects = self._out
        self._out = BootstrapEffects()
        return effects

    # Acceptor.

    def _respond_to_proposer(
        self, message: BootstrapPrepare | BootstrapAccept, sender: NodeId, now: float
    ) -> None:
        """Act as an acceptor: promise a ballot (phase 1b) or accept its value (phase 2b)."""
        ballot = message.ballot
        if ballot.proposer != sender:
            return  # Ballots are only unique as long as each node uses its own.
        if self._cluster is not None:
            # The bootstrap is over, but if we only know the cluster's ID, we can't announce it.
            if self._cluster.voters:
                self._send(sender, BootstrapChosen(self._cluster))
            return
        if self._me not in self._acceptors:
            return  # We may know of a silent seed, or of a cluster, that the proposer doesn't.

        self._highest = max(self._highest, ballot)
        if ballot < self._state.promised:
            self._send(sender, BootstrapReject(ballot, self._digest, self._state.promised))
            return

        # Give way to this proposer, so that we don't keep preempting each other's ballots.
        self._not_before = max(self._not_before, now + self._round_timeout())
        if self._round is not None and self._round.ballot < ballot:
            self._end_round()

        if isinstance(message, BootstrapPrepare):
            self._respond_to_prepare(ballot, sender)
        else:
            self._respond_to_accept(ballot, message.value, sender)

    def _respond_to_prepare(self, ballot: PaxosBallot, proposer: NodeId) -> None:
        self._promise(ballot)
        state = self._state
        self._send(proposer, BootstrapPromise(ballot, self._digest, state.accepted, state.value))

    def _respond_to_accept(
        self, ballot: PaxosBallot, value: InitialCluster, proposer: NodeId
    ) -> None:
        is_ballot_reused = ballot == self._state.accepted and value != self._state.value
        if is_ballot_reused:
            # A proposer that lost its persistent state may reuse a ballot. Rejecting the ballot
            # forces the proposer to retry with a higher one and learn the accepted value.
            self._send(proposer, BootstrapReject(ballot, self._digest, promised=ballot))
        elif not _is_valid(value):
            pass  # Only a faulty proposer sends such a value, and it gets no response.
        else:
            self._accept(ballot, value)
            self._send(proposer, BootstrapAccepted(ballot, self._digest))

    def _promise(self, ballot: PaxosBallot) -> None:
        """Record a promise. The promised ballot never decreases (Lamport §2.2, P1a)."""
        assert ballot >= self._state.promised
        if ballot != self._state.promised:
            self._state = msgspec.structs.replace(self._state, promised=ballot)
            self._out.persist = self._state

    def _accept(self, ballot: PaxosBallot, value: InitialCluster) -> None:
        assert ballot >= self._state.promised
        if ballot == self._state.accepted:
            assert value == self._state.value  # Each ballot proposes at most one value.
            return
        self._state = BootstrapState(self._seeds, promised=ballot, accepted=ballot, value=value)
        self._out.persist = self._state

    # Proposer.

    def _proposal_time(self) -> float:
        """Return when this acceptor may propose, giving higher-ranked acceptors a head start."""
        if self._complete_since is None:
            return inf
        rank = self._acceptors.index(self._me)
        return self._complete_since + self._settings.quiet + RANK_DELAY * rank

    def _propose(self, now: float) -> None:
        ballot = PaxosBallot(self._highest.counter + 1, self._me)
        self._highest = ballot
        self._promise(ballot)
        own_promise = _Promise(self._state.accepted, self._state.value)
        self._round = _PaxosRound(
            ballot, now + self._round_timeout(), promises={self._me: own_promise}
        )
        self._out.diagnostics.append(BootstrapRoundStarted(ballot))
        self._broadcast(BootstrapPrepare(ballot, self._seeds))
        self._start_accept_phase()  # A sole acceptor has nobody to wait for.

    def _promised(self, message: BootstrapPromise, sender: NodeId) -> None:
        round = self._round
        if round is None or round.ballot != message.ballot or round.value is not None:
            return
        if sender not in self._acceptors:
            return
        if (message.accepted == _NONE) != (message.value is None):
            return  # An accepted ballot always comes with its value.
        if message.value is not None and not _is_valid(message.value):
            return
        round.promises[sender] = _Promise(message.accepted, message.value)
        self._start_accept_phase()

    def _start_accept_phase(self) -> None:
        """Start phase 2 once all acceptors have promised.

        The proposer must propose the accepted value with the highest ballot, because that value may
        already have been chosen. If no value has been accepted, a new cluster is proposed.
        """
        round = self._round
        assert round is not None
        if len(round.promises) < len(self._acceptors):
            return
        latest = max(round.promises.values(), key=lambda promise: promise.accepted)
        if latest.value is None:
            round.value = self._new_cluster(round)
        else:
            round.value = latest.value
        self._accept(round.ballot, round.value)
        self._broadcast(BootstrapAccept(round.ballot, self._digest, round.value))
        self._accepted(round.ballot, self._me)

    def _accepted(self, ballot: PaxosBallot, sender: NodeId) -> None:
        round = self._round
        if round is None or round.ballot != ballot or round.value is None:
            return
        if sender in self._acceptors:
            round.acceptances.add(sender)
        if len(round.acceptances) >= len(self._acceptors):
            self._finish(round.value, chosen_here=True)

    def _rejected(self, message: BootstrapReject, now: float) -> None:
        self._highest = max(self._highest, message.promised)
        if self._round is not None and self._round.ballot == message.ballot:
            self._abandon_round(now)

    def _abandon_round(self, now: float) -> None:
        self._end_round()
        self._not_before = now + self._round_timeout()

    def _end_round(self) -> None:
        round = self._round
        assert round is not None
        self._round = None
        self._out.diagnostics.append(
            BootstrapRoundLost(round.ballot, len(round.promises), len(round.acceptances))
        )

    def _new_cluster(self, round: _PaxosRound) -> InitialCluster:
        """Return a new cluster to propose, preferring the acceptors as its voters.

        The cluster ID is derived from the ballot, so one ID never refers to two sets of voters.
        """
        eligible = set(self._eligible)
        by_preference = dict.fromkeys((*round.promises, *self._eligible))
        candidates = [node_id for node_id in by_preference if node_id in eligible]
        count = voters_for(len(eligible), self._settings.voters)
        suffix = xxh3(self._cluster_id + encode(round.ballot)).to_bytes(8, "big")
        return InitialCluster(
            id=self._cluster_id[:8] + suffix,
            epoch=1,
            voters=tuple(sorted(candidates[:count])),
            seed_digest=self._digest,
        )

    # Result and messages.

    def _finish(self, cluster: InitialCluster, *, chosen_here: bool) -> None:
        if self._cluster is not None:
            return
        self._cluster = cluster
        self._out.bootstrapped = cluster
        self._round = None
        self._out.diagnostics.append(BootstrapEnded(cluster, chosen_here))
        if chosen_here:
            self._broadcast(BootstrapChosen(cluster))

    def _round_timeout(self) -> float:
        return jittered(ROUND_TIMEOUT, (1.0, 2.0), self._random)

    def _has_same_seeds(self, message: _PaxosMessage) -> bool:
        if isinstance(message, BootstrapPrepare):
            return message.seeds == self._seeds
        return message.seed_digest == self._digest

    def _broadcast(self, message: BootstrapMessage) -> None:
        for acceptor in self._acceptors:
            if acceptor != self._me:
                self._send(acceptor, message)

    def _send(self, to: NodeId, message: BootstrapMessage) -> None:
        self._out.messages.append((to, message))

    def check(self) -> None:
        """Assert all invariants."""
        state = self._state
        assert state.seeds == self._seeds
        assert state.accepted <= state.promised <= self._highest
        assert (state.accepted == _NONE) == (state.value is None)
        assert state.value is None or _is_valid(state.value)
        round = self._round
        if round is not None:
            assert self._cluster is None
            assert self._may_vote
            assert round.ballot == state.promised
            assert round.ballot.proposer == self._me
            assert self._me in round.promises
            assert len(round.acceptances) < len(self._acceptors)
            assert (round.value is not None) == (len(round.promises) >= len(self._acceptors))
            assert round.value is None or state.accepted == round.ballot


def single_node_cluster(me: NodeId, cluster_id: bytes) -> InitialCluster:
    """Return the initial cluster for a node that bootstraps without any peers."""
    return InitialCluster(cluster_id, 1, (me,))


def voters_for(nodes: int, desired: int = 0) -> int:
    """Return the number of voters (1, 3 or 5) for a cluster of the given size.

    Args:
        nodes: The number of live nodes that may vote, at least 1.
        desired: 1, 3 or 5, or 0 to derive the number from `nodes`.
    """
    size = min(desired or 5, nodes, 5)
    return size if size % 2 else max(1, size - 1)


def _is_valid(cluster: InitialCluster) -> bool:
    """Return whether the cluster has a valid set of initial voters."""
    voters = cluster.voters
    return len(voters) in (1, 3, 5) and list(voters) == sorted(set(voters)) and all(voters)
