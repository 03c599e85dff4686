"""Any two sets of acceptors overlap, whatever each node believes about the seeds."""

import random
from itertools import combinations

import pytest

from microos._base.types import Address, NodeId
from microos.raft.bootstrap import SeedList
from microos.raft.seed_census import SeedCensus, SeedSurvey


@pytest.mark.seeds(3)
def test_quorums_overlap_whatever_dns_and_peers_say(seed: int) -> None:
    chance, found = random.Random(seed), 0
    for _ in range(200):
        expected = chance.choice([0, 0, 0, 1, 2, 3])
        size = 1 if expected else chance.randint(2, 6)
        # The greatest number of nodes for which safety is promised.
        count = 2 * expected - 1 if expected else size
        nodes = {NodeId(f"n{n}"): Address(f"10.0.0.{n}", 1) for n in range(count)}
        literals = {str(each): [each] for each in nodes.values() if chance.random() < 0.3}
        literals = {} if expected else literals
        names = [f"name{n}:1" for n in range(size - len(literals))]
        seeds = SeedList((*literals, *names), expected)
        earlier: list[tuple[NodeId, SeedCensus]] = []
        quorums: set[frozenset[NodeId]] = set()
        for _ in range(12):
            live = dict(chance.sample([*nodes.items()], chance.randint(1, count)))
            addresses = literals | {
                name: chance.sample([*live.values()], len(live) if expected else 1)
                for name in names
                if chance.random() < 0.8
            }
            census = SeedCensus(seeds)
            for sender, other in chance.sample(earlier, min(len(earlier), chance.randrange(3))):
                census.receive(other.view, sender)

            census.update(SeedSurvey(addresses, {a: n for n, a in live.items()}, live))

            earlier.append((chance.choice([*live]), census))
            if census.acceptors:
                quorums.add(frozenset(census.acceptors))
        assert all(a & b for a, b in combinations(quorums, 2)), (seeds, quorums)
        found += len(quorums)
    assert found > 100


def test_a_name_with_a_silent_address_beside_a_working_one_nominates_nobody() -> None:
    node_id = NodeId("n1")
    working = Address("10.0.0.1", 1)
    silent = Address("10.0.0.2", 1)
    census = SeedCensus(SeedList(("name:1",)))

    census.update(
        SeedSurvey({"name:1": [working, silent]}, {working: node_id}, {node_id: working}, [silent])
    )

    assert census.seed_nodes == ()
    assert "some addresses of name:1 don't respond" in census.problem


@pytest.mark.parametrize("live_count", [1, 4, 5])
def test_with_bootstrap_expect_every_node_that_dns_lists_must_answer(live_count: int) -> None:
    unused = [Address(f"fd00::{number}", 1) for number in range(5)]
    listed = [Address(f"10.0.0.{number}", 1) for number in range(5)]
    live = {NodeId(f"n{number}"): listed[number] for number in range(live_count)}
    node_at = {address: node_id for node_id, address in live.items()}
    census = SeedCensus(SeedList(("name:1",), expected=1))

    census.update(SeedSurvey({"name:1": unused + listed}, node_at, live))

    assert census.unanswered == [f"name:1 at {each.host}" for each in listed[live_count:]]
    assert census.acceptors == (tuple(live) if live_count == 5 else ())
