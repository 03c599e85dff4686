"""Discovery on a fixed member table, without a node."""

import msgspec
import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.discovery._discovery import HISTORY_RETENTION
from microos.discovery._record import ServiceRecord
from microos.gossip.members import MemberState
from tests.unit.discovery.fake import Members


def test_discovery_makes_no_calls() -> None:
    members = Members()
    discovery = members.discovery

    discovery.announce("orders", endpoints=("place",), schemas={"place": b"{}"})

    assert [instance.node for instance in discovery.instances("orders")] == ["a"]
    assert discovery.endpoints("orders") == ("place",)
    assert discovery.schema("orders", "place") == {}
    assert [change.kind for change in discovery.history("orders")] == ["created"]


@pytest.mark.slow
def test_history_keeps_the_latest_changes_from_the_past_hour() -> None:
    members = Members()
    discovery = members.discovery

    for version in range(limits.INSTANCE_CHANGES_MAX + 1):
        members.time += 0.5
        discovery.announce("orders", version=str(version))
    discovery.announce("stock")

    found = discovery.history(limit=limits.INSTANCE_CHANGES_MAX + 1)
    assert len(found) == limits.INSTANCE_CHANGES_MAX
    assert [(c.kind, c.service) for c in found[:2]] == [("created", "stock"), ("changed", "orders")]
    assert found[1].after == discovery.instances("orders")[0]
    assert discovery.history("orders", limit=2, offset=1) == found[2:4]
    assert discovery.history(after=members.time - 0.5) == found[:2]
    members.time += HISTORY_RETENTION
    assert discovery.history() == []


def test_an_instance_without_a_host_uses_the_host_of_its_node() -> None:
    members = Members()
    older = msgspec.to_builtins(ServiceRecord("orders", port=80))[:-1]

    members.set_record("b", encode([older]))
    members.discovery.announce("orders", host="billing", port=80)

    addresses = [instance.address for instance in members.discovery.instances("orders")]
    assert addresses == ["billing:80", "127.0.0.1:80"]


def test_services_disappear_with_their_node_and_old_snapshots_stay_intact() -> None:
    members = Members()
    record = encode([ServiceRecord("orders")])
    members.set_record("b", record)
    earlier = members.discovery.all_instances()

    members.discovery.announce("stock")
    members.set_record("b", record, MemberState.LEFT)

    assert members.discovery.services() == ("stock",)
    assert [instance.service for instance in earlier] == ["orders"]
