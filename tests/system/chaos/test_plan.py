"""Tests that the fault plan stays within the guarantees."""

from itertools import islice

import pytest

from tests.system.chaos.plan import EXCLUSIVE, TERMINATING, TOPOLOGIES, Topology, rounds

pytestmark = pytest.mark.parametrize("topology", TOPOLOGIES.values(), ids=list(TOPOLOGIES))


def test_faults_depend_only_on_the_seed(topology: Topology) -> None:
    assert list(islice(rounds(topology, 1), 50)) == list(islice(rounds(topology, 1), 50))
    assert list(islice(rounds(topology, 1), 50)) != list(islice(rounds(topology, 2), 50))


def test_every_kind_of_fault_leads_a_round_before_any_repeats(topology: Topology) -> None:
    first = islice(rounds(topology, 3), len(topology.sizes))

    assert {faults[0].kind for faults in first} == {*topology.sizes}


def test_a_fault_that_stops_several_machines_never_overlaps_another(topology: Topology) -> None:
    for faults in islice(rounds(topology, 4), 500):
        ended = [fault for fault in faults if fault.kind in TERMINATING]
        assert len(ended) <= 1
        assert all(len(fault.machines) == 1 or fault.kind in EXCLUSIVE for fault in ended)
        assert len(faults) == 1 or not any(fault.kind in EXCLUSIVE for fault in faults)
        assert all(1 <= len(fault.machines) <= topology.machines for fault in faults)
