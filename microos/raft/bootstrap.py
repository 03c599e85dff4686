"""Cluster bootstrap: the seed nodes agree on exactly one new cluster.

Every node is configured with the same seed addresses. The sorted addresses form the list of
*acceptors*, each represented by whichever node is listening at that address. The acceptors run
single-decree Paxos to choose the cluster's ID and initial voters. Because the list is fixed, any
two majorities have at least one acceptor in common, so a chosen value is never lost.

    proposer                               every acceptor
      Prepare(ballot) ───────────────────▶ persist the promise, then
      ◀────────── Promise(accepted value)
      Accept(ballot, cluster) ───────────▶ persist the value, then
      ◀───────────────────────── Accepted
      chosen by a majority: broadcast Chosen(cluster)

Unless it discovers an existing cluster, the first live acceptor in the list makes a proposal once a
majority has been reachable for `quiet` seconds. Each subsequent acceptor waits an additional
`RANK_DELAY`. These delays reduce the chance of dueling proposers, but aren't required for safety.
An acceptor that has made a promise but never learns the result starts a new round with a higher
ballot, so a proposer that crashes mid-round can't block the bootstrap.

An acceptor that loses its disk during the bootstrap may break its promise, so the seeds must keep
their disks until it completes.

Source: Lamport, "Paxos Made Simple" (2001), §2.
"""

from collections.abc import Mapping, Sequence
from math import inf
from typing import Annotated, Any

import msgspec

from microos._base.backoff import jittered
from microos._base.codec import Decoder, encode
from microos._base.hashing import xxh3
from microos._base.types import (
    LEAP,
    LEAP_INTERVAL,
    Address,
    NodeId,
    RandomSource,
    is_leap,
)
from microos.raft.entry import InitialCluster
from microos.settings import RaftSettings

RANK_DELAY = 2.0
"""Delay between the proposals of consecutive live acceptors in the seed list, in seconds."""

ROUND_TIMEOUT = 1.0
"""Minimum interval between Paxos rounds, in seconds. Up to 100% of jitter is added."""

_Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Acceptors = Annotated[tuple[Address, ...], msgspec.Meta(max_length=1024)]


class PaxosBallot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A proposal number. Ballots are totally ordered, and no two proposers share one."""

    counter: _Count = 0
    acceptor: _Count = 0


_NONE = PaxosBallot()


class BootstrapState(msgspec.Struct, frozen=True, array_like=True):
    """The acceptor state that must survive a restart until the bootstrap completes."""

    acceptors: _Acceptors
    """The acceptor list for which these ballots are valid."""
    promised: PaxosBallot = _NONE
    accepted: PaxosBallot = _NONE
    value: InitialCluster | None = None
    """The value accepted with ballot `accepted`."""


# Messages. A ballot is only valid for one acceptor list, so every message except `BootstrapChosen`
# includes a digest of that list.


class BootstrapPrepare(msgspec.Struct, frozen=True, array_like=True, tag=1):
    ballot: PaxosBallot
    acceptors: _Acceptors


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
    """Announces the cluster that a majority of the acceptors has chosen."""

    cluster: InitialCluster


BootstrapMessage = (
    BootstrapPrepare
    | BootstrapPromise
    | BootstrapAccept
    | BootstrapAccepted
    | BootstrapReject
    | BootstrapChosen
)
decode_bootstrap_message: Decoder[BootstrapMessage] = Decoder(BootstrapMessage)

# Diagnostic events.


class BootstrapRoundStarted(msgspec.Struct, frozen=True):
    ballot: PaxosBallot


class BootstrapRoundLost(msgspec.Struct, frozen=True):
    """Too few acceptors responded in time, or one had already promised a higher ballot."""

    ballot: PaxosBallot
    promises: int
    acceptances: int


class AcceptorsDiffer(msgspec.Struct, frozen=True):
    """Another node has a different seed list, so it can't bootstrap a cluster with this node."""

    sender: Address
    theirs: tuple[Address, ...]
    ours: tuple[Address, ...]


class AcceptorsChanged(msgspec.Struct, frozen=True):
    """The seed list changed after this node accepted a value, so it no longer acts as acceptor."""

    before: tuple[Address, ...]
    now: tuple[Address, ...]


class BootstrapEnded(msgspec.Struct, frozen=True):
    """Bootstrap has completed. `chosen_here` is true if this node was the successful proposer."""

    cluster: InitialCluster
    chosen_here: bool


class BootstrapEffects(msgspec.Struct):
    """The effects of one turn, which the driver must process in field order."""

    persist: BootstrapState | None = None
    """State that must be durable before any message is sent."""
    messages: list[tuple[Address, BootstrapMessage]] = []
    bootstrapped: InitialCluster | None = None
    """The resulting cluster, reported once. `voters` is empty if only the cluster ID is known."""
    diagnostics: list[object] = []


class _PaxosRound(msgspec.Struct):
    """The state of the Paxos round in which this node is the proposer."""

    ballot: PaxosBallot
    deadline: float
    promises: dict[Address, tuple[PaxosBallot, InitialCluster | None]]
    value: InitialCluster | None = None
    """The proposed value, or None while promises are still being collected."""
    acceptances: dict[Address, None] = msgspec.field(default_factory=dict)


class Bootstrap:
    """The bootstrap state machine of one node.

    Acceptors both vote and propose, while other nodes just wait for the result.
    """

    def __init__(
        self,
        me: NodeId,
        acceptor: Address | None,
        acceptors: Sequence[Address],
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
            acceptor: The acceptor that this node represents, or None if it isn't an acceptor.
            acceptors: The seed addresses, which must be the same on every node but may be in any
                order. If empty, the node waits for the result without participating.
            state: The state persisted before the restart, if any.
            settings: Supplies `quiet` and `voters`.
            random: Source of the jitter between rounds.
            cluster_id: 16 random bytes.
            now: The node's clock, in seconds.
        """
        self._me = me
        self._acceptors = tuple(sorted(set(acceptors)))
        assert acceptor is None or acceptor in self._acceptors
        assert len(cluster_id) == 16
        self._acceptor = acceptor
        self._digest = xxh3(encode(self._acceptors))
        self._settings = settings
        self._random = random
        self._cluster_id = cluster_id
        self._majority = len(self._acceptors) // 2 + 1
        self._out = BootstrapEffects()
        self._state = self._resumed(state)
        self._highest = self._state.promised
        """The highest ballot seen so far."""
        self._reachable: dict[Address, NodeId] = {}
        self._eligible: tuple[NodeId, ...] = ()
        self._majority_since = inf
        """When a majority of the acceptors became reachable, or infinity if there is none."""
        self._next_leap = self._not_before = now
        self._round: _PaxosRound | None = None
        self._cluster: InitialCluster | None = None

    def _resumed(self, state: BootstrapState | None) -> BootstrapState:
        fresh = BootstrapState(self._acceptors)
        if state is None or state.acceptors == self._acceptors:
            return state or fresh
        if state.value is not None:
            # A majority of the previous acceptors may have chosen this value, so voting again could
            # bootstrap a second cluster.
            self._out.diagnostics.append(AcceptorsChanged(state.acceptors, self._acceptors))
            self._acceptor = None
        # A promise without an accepted value can be discarded, because ballots for the previous
        # acceptor list are ignored from now on.
        return fresh

    # Requests.

    def update_reachable(
        self, by_acceptor: Mapping[Address, NodeId], eligible: Sequence[NodeId], now: float
    ) -> None:
        """Update the reachable acceptors and the eligible voters. Cost: O(acceptors).

        Args:
            by_acceptor: The live node at each acceptor address. This node may be omitted.
            eligible: The live nodes that may become voters. If empty, only this node is eligible.
            now: The node's clock, in seconds.
        """
        self._reachable = {
            acceptor: by_acceptor[acceptor]
            for acceptor in self._acceptors
            if acceptor in by_acceptor
        }
        if self._acceptor is not None:
            self._reachable[self._acceptor] = self._me
        self._eligible = tuple(sorted(eligible)) or (self._me,)
        if len(self._reachable) < self._majority:
            self._majority_since = inf
        elif self._majority_since == inf:
            self._majority_since = now

    def cluster_discovered(self, cluster: InitialCluster, now: float) -> None:
        """Adopt a cluster discovered through gossip.

        If this node has already accepted a proposal for that cluster, the proposal's voters are
        adopted too.
        """
        accepted = self._state.value
        self._finish(
            accepted if accepted is not None and accepted.id == cluster.id else cluster,
            chosen_here=False,
        )

    # Input and output.

    def receive(self, message: BootstrapMessage, sender: Address, now: float) -> None:
        """Process a message from the node at `sender`. Invalid messages are ignored."""
        if isinstance(message, BootstrapChosen):
            if _is_valid(message.cluster):
                self._finish(message.cluster, chosen_here=False)
            return
        if self._acceptor is None or sender not in self._acceptors or sender == self._acceptor:
            return
        if not self._has_same_acceptors(message, sender):
            return
        ballot = message.promised if isinstance(message, BootstrapReject) else message.ballot
        if is_leap(ballot.counter, self._highest.counter):
            # Rate-limit large ballot increases to one step per second, so that a flood of bogus
            # messages can't exhaust the ballot numbers.
            if now >= self._next_leap:
                self._next_leap = now + LEAP_INTERVAL
                self._highest = PaxosBallot(self._highest.counter + LEAP)
            return
        match message:
            case BootstrapPrepare() | BootstrapAccept():
                self._respond_to_proposer(message, sender, now)
            case BootstrapPromise():
                self._promised(message, sender)
            case BootstrapAccepted(ballot):
                self._accepted(ballot, sender)
            case BootstrapReject():
                self._rejected(message, now)

    def wake(self, now: float) -> None:
        """Abandon the current round if it has timed out, and start a new round if one is due."""
        if self._round is not None and now >= self._round.deadline:
            self._abandon_round(now)
        if now >= self.deadline:
            self._propose(now)

    @property
    def deadline(self) -> float:
        """When to call `wake` next, or infinity while there is nothing to propose."""
        if self._cluster is not None or self._acceptor is None:
            return inf
        if self._round is not None:
            return self._round.deadline
        return max(self._not_before, self._proposal_time())

    def take(self) -> BootstrapEffects:
        """Return and clear the effects of this turn."""
        effects, self._out = self._out, BootstrapEffects()
        return effects

    # Acceptor.

    def _respond_to_proposer(
        self, message: BootstrapPrepare | BootstrapAccept, sender: Address, now: float
    ) -> None:
        ballot = message.ballot
        if self._acceptors[ballot.acceptor : ballot.acceptor + 1] != (sender,):
            return
        if self._cluster is not None:
            if self._cluster.voters:
                self._send(sender, BootstrapChosen(self._cluster))
            return
        self._highest = max(self._highest, ballot)
        if ballot < self._state.promised:
            self._send(sender, BootstrapReject(ballot, self._digest, self._state.promised))
            return
        # Back off to avoid dueling with the other proposer.
        self._not_before = max(self._not_before, now + self._round_timeout())
        if self._round is not None and self._round.ballot < ballot:
            self._end_round()
        if isinstance(message, BootstrapPrepare):
            self._promise(ballot)
            state = self._state
            self._send(sender, BootstrapPromise(ballot, self._digest, state.accepted, state.value))
        elif ballot == self._state.accepted and message.value != self._state.value:
            # A proposer that lost its persistent state may reuse a ballot. Rejecting the ballot
            # forces the proposer to retry with a higher one and learn the accepted value.
            self._send(sender, BootstrapReject(ballot, self._digest, ballot))
        elif _is_valid(message.value):
            self._accept(ballot, message.value)
            self._send(sender, BootstrapAccepted(ballot, self._digest))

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
        self._state = BootstrapState(self._acceptors, ballot, ballot, value)
        self._out.persist = self._state

    # Proposer.

    def _proposal_time(self) -> float:
        """Return when this acceptor may propose, giving higher-ranked acceptors a head start."""
        assert self._acceptor is not None
        rank = sum(acceptor < self._acceptor for acceptor in self._reachable)
        return self._majority_since + self._settings.quiet + RANK_DELAY * rank

    def _propose(self, now: float) -> None:
        assert self._acceptor is not None
        ballot = PaxosBallot(self._highest.counter + 1, self._acceptors.index(self._acceptor))
        self._highest = ballot
        self._promise(ballot)
        own = (self._state.accepted, self._state.value)
        self._round = _PaxosRound(ballot, now + self._round_timeout(), {self._acceptor: own})
        self._out.diagnostics.append(BootstrapRoundStarted(ballot))
        self._broadcast(BootstrapPrepare(ballot, self._acceptors))
        self._start_accept_phase()

    def _promised(self, message: BootstrapPromise, sender: Address) -> None:
        round = self._round
        if round is None or round.ballot != message.ballot or round.value is not None:
            return
        if (message.accepted == _NONE) != (message.value is None):
            return
        if message.value is not None and not _is_valid(message.value):
            return
        round.promises[sender] = (message.accepted, message.value)
        self._start_accept_phase()

    def _start_accept_phase(self) -> None:
        """Start phase 2 once a majority of the acceptors has promised.

        The proposer must propose the accepted value with the highest ballot, because that value may
        already have been chosen. If no value has been accepted, a new cluster is proposed.
        """
        round = self._round
        assert round is not None
        if len(round.promises) < self._majority:
            return
        _, value = max(round.promises.values(), key=lambda promise: promise[0])
        round.value = self._new_cluster(round) if value is None else value
        self._accept(round.ballot, round.value)
        self._broadcast(BootstrapAccept(round.ballot, self._digest, round.value))
        assert self._acceptor is not None
        self._accepted(round.ballot, self._acceptor)

    def _accepted(self, ballot: PaxosBallot, sender: Address) -> None:
        round = self._round
        if round is None or round.ballot != ballot or round.value is None:
            return
        round.acceptances[sender] = None
        if len(round.acceptances) >= self._majority:
            self._finish(round.value, chosen_here=True)

    def _rejected(self, message: BootstrapReject, now: float) -> None:
        self._highest = max(self._highest, message.promised)
        if self._round is not None and self._round.ballot == message.ballot:
            self._abandon_round(now)

    def _abandon_round(self, now: float) -> None:
        self._end_round()
        self._not_before = now + self._round_timeout()

    def _end_round(self) -> None:
        round, self._round = self._round, None
        assert round is not None
        self._out.diagnostics.append(
            BootstrapRoundLost(round.ballot, len(round.promises), len(round.acceptances))
        )

    def _new_cluster(self, round: _PaxosRound) -> InitialCluster:
        """Return a new cluster to propose, preferring voters that responded in this round.

        The cluster ID is derived from the ballot, so one ID never refers to two sets of voters.
        """
        responded = [
            self._reachable[acceptor] for acceptor in round.promises if acceptor in self._reachable
        ]
        reachable = [
            self._reachable[acceptor] for acceptor in self._acceptors if acceptor in self._reachable
        ]
        eligible = dict.fromkeys(self._eligible)
        order = [
            node_id
            for node_id in (self._me, *responded, *reachable, *self._eligible)
            if node_id in eligible
        ]
        chosen = tuple(dict.fromkeys(order))[: voters_for(len(eligible), self._settings.voters)]
        suffix = xxh3(self._cluster_id + encode(round.ballot)).to_bytes(8, "big")
        return InitialCluster(self._cluster_id[:8] + suffix, 1, tuple(sorted(chosen)), self._digest)

    # Result and messages.

    def _finish(self, cluster: InitialCluster, *, chosen_here: bool) -> None:
        if self._cluster is not None:
            return
        self._cluster = self._out.bootstrapped = cluster
        self._round = None
        self._out.diagnostics.append(BootstrapEnded(cluster, chosen_here))
        if chosen_here:
            self._broadcast(BootstrapChosen(cluster))

    def _round_timeout(self) -> float:
        return jittered(ROUND_TIMEOUT, (1.0, 2.0), self._random)

    def _has_same_acceptors(self, message: Any, sender: Address) -> bool:
        if not isinstance(message, BootstrapPrepare):
            return bool(message.seed_digest == self._digest)
        if message.acceptors == self._acceptors:
            return True
        self._out.diagnostics.append(AcceptorsDiffer(sender, message.acceptors, self._acceptors))
        return False

    def _broadcast(self, message: BootstrapMessage) -> None:
        for acceptor in self._acceptors:
            if acceptor != self._acceptor:
                self._send(acceptor, message)

    def _send(self, to: Address, message: BootstrapMessage) -> None:
        self._out.messages.append((to, message))

    def check(self) -> None:
        """Assert all invariants."""
        state = self._state
        assert state.acceptors == self._acceptors
        assert state.accepted <= state.promised <= self._highest
        assert (state.accepted == _NONE) == (state.value is None)
        assert state.value is None or _is_valid(state.value)
        round = self._round
        if round is not None:
            assert self._cluster is None
            assert self._acceptor is not None
            assert round.ballot == state.promised
            assert self._acceptors[round.ballot.acceptor] == self._acceptor
            assert self._acceptor in round.promises
            assert len(round.acceptances) < self._majority
            assert (round.value is not None) == (len(round.promises) >= self._majority)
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
