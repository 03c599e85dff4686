"""Tests that the fault plan stays within the guarantees."""

from __future__ import annotations

from itertools import islice

from tests.chaos.plan import EXCLUSIVE, KINDS, NODES, TERMINATING, rounds


def test_faults_depend_only_on_the_seed() -> None:
    assert list(islice(rounds(1), 50)) == list(islice(rounds(1), 50))
    assert list(islice(rounds(1), 50)) != list(islice(rounds(2), 50))


def test_every_kind_of_fault_leads_a_round_before_any_repeats() -> None:
    assert {faults[0].kind for faults in islice(rounds(3), len(KINDS))} == {*KINDS}


def test_a_fault_that_stops_several_processes_never_overlaps_another() -> None:
    for faults in islice(rounds(4), 500):
        ended = [fault for fault in faults if fault.kind in TERMINATING]
        assert len(ended) <= 1
        assert all(len(fault.nodes) == 1 or fault.kind in EXCLUSIVE for fault in ended)
        assert len(faults) == 1 or not any(fault.kind in EXCLUSIVE for fault in faults)
        assert all(len(fault.nodes) in range(1, NODES + 1) for fault in faults)
