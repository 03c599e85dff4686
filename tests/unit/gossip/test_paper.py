"""Each test checks one statement of a paper.

SWIM: Das, Gupta, Motivala (DSN 2002). Lifeguard: Dadgar, Phillips, Currey (arXiv:1707.00788).
"""

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.types import Address, BootId, Incarnation, NodeId
from microos.gossip import diagnostics
from microos.gossip.members import MemberEntry, MemberState
from microos.gossip.suspicion import timeout
from tests.unit.gossip.network import Simulation


def entry(incarnation: int, state: MemberState) -> MemberEntry:
    return MemberEntry(
        node_id=NodeId("m"),
        boot=BootId(1),
        name="m",
        address=Address("h", 1),
        labels={},
        incarnation=Incarnation(incarnation),
        state=state,
        since=0.0,
        content_incarnation=incarnation,
    )


@pytest.mark.prop
@settings(max_examples=80)
@given(held=st.integers(0, 5), received=st.integers(0, 5))
def test_swim_4_2_order_of_updates(held: int, received: int) -> None:
    """{Alive, inc=i} overrides Suspect j and Alive j for i > j; {Suspect, inc=i} overrides
    Suspect j for i > j and Alive j for i >= j."""
    assert entry(held, MemberState.SUSPECT).overridden_by(received, MemberState.ALIVE) == (
        received > held
    )
    assert entry(held, MemberState.ALIVE).overridden_by(received, MemberState.ALIVE) == (
        received > held
    )
    assert entry(held, MemberState.SUSPECT).overridden_by(received, MemberState.SUSPECT) == (
        received > held
    )
    assert entry(held, MemberState.ALIVE).overridden_by(received, MemberState.SUSPECT) == (
        received >= held
    )


def test_swim_4_2_only_the_member_itself_raises_its_incarnation() -> None:
    sim = Simulation()
    nodes = sim.cluster(5)
    sim.run(5.0)
    before = {member.node_id: member.incarnation for member in nodes[0].core.members()}

    sim.crash(nodes[4], host_down=True)
    sim.run(20.0)

    after = {member.node_id: member.incarnation for member in nodes[0].core.members()}
    assert after == before


@pytest.mark.slow
def test_swim_3_1_indirect_probes_reach_a_member_behind_one_broken_path() -> None:
    sim = Simulation()
    nodes = sim.cluster(6)
    sim.run(5.0)

    sim.sever(nodes[0], nodes[1])
    sim.run(60.0)

    assert not sim.diagnostics(diagnostics.MemberDied)
    assert sim.agree()


def test_lifeguard_suspicion_timeout_decays_logarithmically() -> None:
    """timeout = max(min, max - (max - min) * log(C + 1) / log(K + 1))"""
    for confirmations in range(4):
        share = math.log(confirmations + 1) / math.log(4)
        expected = max(2.0, 12.0 - 10.0 * share)
        found = timeout(confirmations, expected=3, base=2.0, ceiling=12.0)
        assert found == pytest.approx(expected)


def test_lifeguard_slow_member_raises_its_own_score() -> None:
    sim = Simulation()
    nodes = sim.cluster(6)
    sim.run(5.0)

    sim.pause(nodes[2], 3.0)
    sim.run(3.01)

    assert nodes[2].core.score >= 4
    sim.run(20.0)
    assert nodes[2].core.score == 0
