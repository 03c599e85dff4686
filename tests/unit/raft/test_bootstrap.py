"""Bootstrap chooses one cluster despite message loss, partitions and restarts."""

import random
from math import inf

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.encoding.codec import encode
from microos._base.types import Index, NodeId, Term
from microos.errors import RemoteProtocolError
from microos.raft.bootstrap import (
    RANK_DELAY,
    AcceptorsChanged,
    Bootstrap,
    BootstrapAccept,
    BootstrapChosen,
    BootstrapMessage,
    BootstrapPrepare,
    BootstrapPromise,
    BootstrapReject,
    BootstrapState,
    PaxosBallot,
    SeedList,
    decode_bootstrap_message,
    single_node_cluster,
    voters_for,
)
from microos.raft.entry import Configuration, InitialCluster, SnapshotMark
from microos.settings import RaftSettings
from tests.support.seeds import current_seed
from tests.support.simulator.fuzzer import MessageFuzzer

SETTINGS = RaftSettings()
FIVE = tuple(NodeId(f"node-{n}") for n in range(1, 6))
FIVE_SEEDS = SeedList(tuple(f"{node_id}:7000" for node_id in FIVE))
THREE_SEEDS = SeedList(FIVE_SEEDS.entries[:3])


class Simulation:
    """Acceptors with their disks, and a network whose messages a test delivers or drops."""

    def __init__(self, count: int, seed: int | None = None) -> None:
        self.random = random.Random(current_seed() if seed is None else seed)
        self.acceptors = FIVE[:count]
        self.disks: dict[NodeId, BootstrapState | None] = dict.fromkeys(self.acceptors)
        self.up: dict[NodeId, Bootstrap] = {}
        self.reachable = {acceptor: set(self.acceptors) for acceptor in self.acceptors}
        self.wire: list[tuple[NodeId, NodeId, bytes]] = []
        self.bootstrapped: dict[NodeId, InitialCluster] = {}
        self.accepted: dict[tuple[PaxosBallot, bytes], set[NodeId]] = {}
        self.now = 100.0
        for acceptor in self.acceptors:
            self.start(acceptor)

    def start(self, acceptor: NodeId) -> None:
        self.up[acceptor] = Bootstrap(
            acceptor,
            SeedList(FIVE_SEEDS.entries[: len(self.acceptors)]),
            self.disks[acceptor],
            settings=SETTINGS,
            random=self.random,
            cluster_id=self.random.randbytes(16),
            now=self.now,
        )
        self.update_reachable(acceptor)

    def update_reachable(self, acceptor: NodeId) -> None:
        seen = tuple(s for s in self.acceptors if s in self.reachable[acceptor] and s in self.up)
        # With different DNS responses, any majority may believe that it is complete.
        is_enough = 2 * len(seen) > len(self.acceptors)
        self.up[acceptor].update_reachable(seen if is_enough else (), seen, self.now)

    def update_all_reachable(self) -> None:
        for acceptor in list(self.up):
            self.update_reachable(acceptor)

    def turn(self, acceptor: NodeId, *, crash: str = "") -> None:
        """Execute a core's effects, optionally crashing before or after the write."""
        core = self.up[acceptor]
        core.check()
        effects = core.take()
        if crash:
            del self.up[acceptor]
        if crash == "before":
            return
        if effects.persist is not None:
            self.disks[acceptor] = effects.persist
            if effects.persist.value is not None:
                key = (effects.persist.accepted, encode(effects.persist.value))
                self.accepted.setdefault(key, set()).add(acceptor)
        if effects.bootstrapped is not None:
            self.bootstrapped[acceptor] = effects.bootstrapped
        if not crash:
            self.wire += [(acceptor, to, encode(message)) for to, message in effects.messages]

    def wake(self, acceptor: NodeId, *, crash: str = "") -> None:
        self.up[acceptor].wake(self.now)
        self.turn(acceptor, crash=crash)

    def deliver(self, position: int, *, keep: bool = False, crash: str = "") -> None:
        sender, to, body = self.wire[position] if keep else self.wire.pop(position)
        if to in self.up and to in self.reachable[sender]:
            self.up[to].receive(decode_bootstrap_message(body), sender, self.now)
            self.turn(to, crash=crash)

    def chosen(self) -> set[bytes]:
        majority = len(self.acceptors) // 2 + 1
        return {value for (_, value), by in self.accepted.items() if len(by) >= majority}

    def settle(self, until: float) -> None:
        """Run on a healthy network until `until`, or until all nodes know the cluster."""
        while len(self.bootstrapped) < len(self.up):
            while self.wire:
                self.deliver(0)
            due = min(core.deadline for core in self.up.values())
            if due > until:
                return
            self.now = max(self.now, due)
            for acceptor in list(self.up):
                self.wake(acceptor)

    def heal(self) -> None:
        self.reachable = {acceptor: set(self.acceptors) for acceptor in self.acceptors}
        for acceptor in self.acceptors:
            if acceptor not in self.up:
                self.start(acceptor)
        self.update_all_reachable()


def test_all_nodes_of_a_healthy_network_bootstrap_one_cluster_after_quiet() -> None:
    sim = Simulation(count=5)
    sim.update_all_reachable()

    sim.settle(sim.now + SETTINGS.quiet)

    clusters = {encode(cluster) for cluster in sim.bootstrapped.values()}
    assert len(sim.bootstrapped) == 5
    assert len(clusters) == 1
    assert sim.bootstrapped[FIVE[0]].voters == FIVE
    assert sim.now == 100.0 + SETTINGS.quiet


def test_the_chosen_cluster_is_the_first_snapshot_of_its_voters() -> None:
    cluster = single_node_cluster(NodeId("n"), bytes(16))

    configuration = Configuration(voters=(NodeId("n"),))

    assert cluster.mark() == SnapshotMark(Index(1), Term(1), configuration)


@pytest.mark.parametrize("is_running", [False, True])
def test_one_acceptor_that_is_silent_or_in_doubt_prevents_a_bootstrap(is_running: bool) -> None:
    sim = Simulation(count=5)
    sim.update_all_reachable()
    if is_running:
        sim.up[FIVE[4]].update_reachable((), FIVE, sim.now)
    else:
        del sim.up[FIVE[4]]

    sim.settle(sim.now + 30.0)

    assert not sim.accepted


def test_later_acceptors_wait_for_those_before_them() -> None:
    sim = Simulation(count=3)
    sim.update_all_reachable()

    waits = [sim.up[acceptor].deadline - sim.now for acceptor in sim.acceptors]

    assert waits == [SETTINGS.quiet + RANK_DELAY * rank for rank in range(3)]


def test_the_quiet_time_starts_when_the_acceptors_are_known() -> None:
    sim = Simulation(count=3)
    first = sim.acceptors[0]
    sim.reachable[first] = {first}
    sim.update_reachable(first)
    sim.now += 60.0
    assert sim.up[first].deadline == inf

    sim.reachable[first] = set(sim.acceptors)
    sim.update_reachable(first)

    assert sim.up[first].deadline == sim.now + SETTINGS.quiet


def test_a_node_that_discovers_a_cluster_does_not_bootstrap() -> None:
    sim = Simulation(count=3)
    heard = InitialCluster(b"x" * 16, 1)
    core = sim.up[sim.acceptors[0]]

    core.cluster_discovered(heard, sim.now)

    assert core.take().bootstrapped == heard
    assert core.take().bootstrapped is None
    assert core.deadline == inf


def test_the_voters_are_known_if_gossip_reports_the_accepted_cluster() -> None:
    cluster = InitialCluster(b"x" * 16, 1, (NodeId("a"),), 7)
    state = BootstrapState(THREE_SEEDS, PaxosBallot(1, FIVE[0]), PaxosBallot(1, FIVE[0]), cluster)
    core = bootstrap_of_three(FIVE[1], state)

    core.cluster_discovered(InitialCluster(cluster.id, 1), 0.0)

    assert core.take().bootstrapped == cluster


def bootstrap_of_three(me: NodeId, state: BootstrapState | None = None) -> Bootstrap:
    return Bootstrap(
        me,
        THREE_SEEDS,
        state,
        settings=SETTINGS,
        random=random.Random(1),
        cluster_id=b"i" * 16,
        now=0.0,
    )


def test_an_accepted_value_is_proposed_again_by_the_next_proposer() -> None:
    """Lamport, "Paxos Made Simple", §2.2: P2c."""
    sim = Simulation(count=3)
    sim.update_all_reachable()
    first, second, _third = sim.acceptors
    sim.now += SETTINGS.quiet
    sim.wake(first)
    while not any(state and state.value for state in sim.disks.values()):
        sim.deliver(0)
    value = sim.disks[first]
    assert value is not None
    sim.deliver(next(n for n, (_, to, _b) in enumerate(sim.wire) if to == second))
    sim.wire.clear()
    del sim.up[first]
    sim.update_all_reachable()

    sim.settle(sim.now + 20.0)

    assert {cluster.id for cluster in sim.bootstrapped.values()} == {value.value and value.value.id}


def test_a_promise_is_persisted_with_its_message() -> None:
    sim = Simulation(count=3)
    core = sim.up[sim.acceptors[1]]

    core.receive(BootstrapPrepare(PaxosBallot(3, FIVE[0]), THREE_SEEDS), sim.acceptors[0], sim.now)
    effects = core.take()

    assert effects.persist is not None
    assert effects.persist.promised == PaxosBallot(3, FIVE[0])
    assert [type(message) for _, message in effects.messages] == [BootstrapPromise]


def test_a_lower_ballot_is_rejected_with_the_promised_ballot() -> None:
    sim = Simulation(count=3)
    core = sim.up[sim.acceptors[1]]
    core.receive(BootstrapPrepare(PaxosBallot(3, FIVE[0]), THREE_SEEDS), sim.acceptors[0], sim.now)
    core.take()

    core.receive(BootstrapPrepare(PaxosBallot(2, FIVE[2]), THREE_SEEDS), sim.acceptors[2], sim.now)

    ((to, response),) = core.take().messages
    assert to == sim.acceptors[2]
    assert isinstance(response, BootstrapReject)
    assert response.promised == PaxosBallot(3, FIVE[0])


def test_acceptors_with_different_lists_ignore_each_other() -> None:
    core = bootstrap_of_three(FIVE[0])
    core.update_reachable(FIVE[:3], [], 0.0)

    core.receive(BootstrapPrepare(PaxosBallot(1, FIVE[1]), FIVE_SEEDS), FIVE[1], 0.0)
    core.receive(
        BootstrapAccept(PaxosBallot(1, FIVE[1]), 99, single_node_cluster(NodeId("a"), bytes(16))),
        FIVE[1],
        0.0,
    )

    effects = core.take()
    assert effects.messages == []
    assert effects.persist is None


def test_an_acceptor_that_accepted_under_another_list_does_not_propose() -> None:
    cluster = single_node_cluster(NodeId("a"), bytes(16))

    core = bootstrap_of_three(
        FIVE[0],
        BootstrapState(FIVE_SEEDS, PaxosBallot(1, FIVE[0]), PaxosBallot(1, FIVE[0]), cluster),
    )
    core.update_reachable(FIVE[:3], [], 0.0)

    assert core.deadline == inf
    assert core.take().diagnostics == [AcceptorsChanged(FIVE_SEEDS, THREE_SEEDS)]


def test_a_node_that_is_not_an_acceptor_waits_for_the_result() -> None:
    core = bootstrap_of_three(FIVE[4])
    core.update_reachable(FIVE[:3], [], 0.0)
    assert core.deadline == inf
    cluster = single_node_cluster(NodeId("a"), bytes(16))

    core.receive(BootstrapChosen(cluster), FIVE[0], 1.0)

    assert core.take().bootstrapped == cluster


def test_a_single_acceptor_bootstraps_alone() -> None:
    sim = Simulation(count=1)
    sim.update_all_reachable()

    sim.settle(sim.now + SETTINGS.quiet)

    assert sim.bootstrapped[FIVE[0]].voters == FIVE[:1]


def test_the_number_of_voters_is_odd_and_at_most_the_number_of_nodes() -> None:
    assert [voters_for(n) for n in range(1, 8)] == [1, 1, 3, 3, 5, 5, 5]
    assert [voters_for(n, 3) for n in range(1, 6)] == [1, 1, 3, 3, 3]
    assert voters_for(9, 1) == 1


_invalid = [
    BootstrapChosen(InitialCluster(bytes(16), 1, ())),
    BootstrapChosen(InitialCluster(bytes(16), 1, (NodeId("b"), NodeId("a"), NodeId("c")))),
    BootstrapChosen(InitialCluster(bytes(16), 1, (NodeId("a"), NodeId("b")))),
    BootstrapAccept(PaxosBallot(9, FIVE[2]), 0, single_node_cluster(NodeId("a"), bytes(16))),
    BootstrapPrepare(PaxosBallot(9, NodeId("stranger")), THREE_SEEDS),
    BootstrapPrepare(PaxosBallot(9, FIVE[2]), THREE_SEEDS),
]


@pytest.mark.parametrize("message", _invalid)
def test_an_invalid_message_has_no_effect(message: BootstrapMessage) -> None:
    core = bootstrap_of_three(FIVE[0])
    core.update_reachable(FIVE[:3], [], 0.0)

    core.receive(message, FIVE[1], 0.0)

    effects = core.take()
    assert (effects.persist, effects.messages, effects.bootstrapped) == (None, [], None)


@pytest.mark.parametrize("body", [b"", b"\xc1", encode([1, [-1, 0], []]), encode([6, [b"x", 1]])])
def test_undecodable_bytes_raise_a_protocol_error(body: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_bootstrap_message(body)


@pytest.mark.fuzz
@pytest.mark.seeds(30)
def test_malformed_messages_from_an_acceptor_do_not_prevent_a_bootstrap(seed: int) -> None:
    sim, faulty = Simulation(count=5), FIVE[4]
    del sim.up[faulty]
    sim.update_all_reachable()
    fuzzer = MessageFuzzer(
        sim.random,
        lambda: [core._highest.counter for core in sim.up.values()],
        {
            "proposer": lambda: faulty,
            "seeds": lambda: FIVE_SEEDS,
            "seed_digest": lambda: sim.up[FIVE[0]]._digest,
        },
    )
    for _ in range(60):
        message = decode_bootstrap_message(encode(fuzzer.of(BootstrapMessage)))
        if isinstance(message, BootstrapChosen):
            continue  # An announcement of another cluster is trusted.
        acceptor = sim.random.choice(FIVE[:4])
        sim.up[acceptor].receive(message, faulty, sim.now)
        sim.turn(acceptor)
        sim.now += sim.random.choice([0.0, 0.1])
        sim.wake(acceptor)

    sim.settle(sim.now + 120.0)
    assert len(sim.bootstrapped) == 4


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=60, deadline=None)
@given(st.sampled_from([3, 5]), st.integers(0, 2**32), st.integers(100, 400))
def test_every_schedule_chooses_at_most_one_cluster_and_exactly_one_after_healing(
    count: int, seed: int, steps: int
) -> None:
    sim = Simulation(count, seed)
    chance = sim.random
    for _ in range(steps):
        sim.now += chance.choice([0.0, 0.01, 0.3, 1.5])
        acceptor = chance.choice(sim.acceptors)
        crash = chance.choice(["", "", "", "", "", "", "before", "after"])
        match chance.randrange(10):
            case 0:  # Change which acceptors receive the messages of this one.
                sim.reachable[acceptor] = set(
                    chance.sample(sim.acceptors, chance.randrange(count + 1))
                )
                sim.reachable[acceptor].add(acceptor)
            case 1 | 2 | 3 if acceptor in sim.up:
                sim.update_reachable(acceptor)
                sim.wake(acceptor, crash=crash)
            case 1 | 2 | 3:
                sim.start(acceptor)
            case 4 if sim.wire:
                sim.wire.pop(chance.randrange(len(sim.wire)))
            case 5 if sim.wire:
                sim.deliver(chance.randrange(len(sim.wire)), keep=True)
            case _ if sim.wire:
                sim.deliver(chance.randrange(len(sim.wire)), crash=crash)
        assert len(sim.chosen()) <= 1
        assert {encode(cluster) for cluster in sim.bootstrapped.values()} <= sim.chosen()

    sim.heal()
    for acceptor in list(sim.bootstrapped):
        sim.up[acceptor].cluster_discovered(sim.bootstrapped[acceptor], sim.now)
        sim.turn(acceptor)
    sim.settle(sim.now + 120.0)

    assert len(sim.bootstrapped) == count
    assert {encode(cluster) for cluster in sim.bootstrapped.values()} == sim.chosen()
    assert len(sim.chosen()) == 1
