"""Conversion of diagnostic events to log records."""

import pytest

from microos._base.telemetry.log_record import NAMES_MAX, log_event, record_of
from microos._base.types import Address, BootId, NodeId, Revision
from microos._hosting.host import make_observer
from microos.gossip.diagnostics import GossipStalled, MemberDied, MemberJoined, MemberReaped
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


@pytest.mark.parametrize(("gap", "level"), [(0.6, "info"), (2.0, "warning")])
def test_only_a_long_stall_is_a_warning(gap: float, level: str) -> None:
    found = record_of("gossip", GossipStalled(gap))

    assert found is not None
    assert (found.event, found.level) == ("gossip.stalled", level)


def test_nodes_are_still_logged_by_name_after_many_workers_have_been_recycled(
    caplog: pytest.LogCaptureFixture,
) -> None:
    observe, address = make_observer(None), Address("127.0.0.1", 7946)
    observe("gossip", MemberJoined(NodeId("first"), "daemon", address))
    for number in range(NAMES_MAX):
        observe("gossip", MemberJoined(NodeId(str(number)), "recycled", address))
        observe("gossip", MemberReaped(NodeId(str(number))))
    observe("gossip", MemberJoined(NodeId("last"), "worker", address))
    caplog.clear()

    for node_id in ("first", "last"):
        observe("gossip", MemberDied(NodeId(node_id), BootId(1), refused=True))

    assert [line.split()[1] for line in caplog.messages] == ["node=daemon", "node=worker"]


def test_a_logged_line_shows_members_by_name(caplog: pytest.LogCaptureFixture) -> None:
    observe = make_observer(None)
    observe("gossip", MemberJoined(NodeId("3f"), "daemon", Address("127.0.0.1", 7946)))
    caplog.clear()

    log_event(observe, "warning", "node.example", node=NodeId("3f"), leases=("a", "b"))

    assert caplog.messages == ["node.example node=daemon leases=a,b"]
    assert caplog.records[0].levelname == "WARNING"
