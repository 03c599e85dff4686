"""Conversion of diagnostic events to log records."""

from __future__ import annotations

from microos._base.types import BootId, NodeId, Revision
from microos._telemetry.log_record import record_of
from microos.raft.diagnostics import ConfigurationChanged
from microos.raft.entry import Configuration
from microos.ring.diagnostics import ReplicasLost
from microos.ring.ring import ReplicaOwner


def test_attributes_of_a_diagnostic_event_are_written_as_fields() -> None:
    configuration = Configuration(voters=(NodeId("a"), NodeId("b")), learners=(NodeId("c"),))

    line = str(record_of("raft", ConfigurationChanged(configuration)))

    assert line == "raft.configuration_changed voters=a,b outgoing=- learners=c learners_next=-"


def test_long_lists_are_truncated_and_owners_are_written_as_nodes() -> None:
    diagnostic = ReplicasLost(
        Revision(7), tuple(range(1024)), (ReplicaOwner(NodeId("a"), BootId(1)),)
    )

    line = str(record_of("ring", diagnostic))

    assert "slots=0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,+1008 owners=a " in line
