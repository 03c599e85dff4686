"""When a chunk counts as safely stored: before a snapshot, and before its node stops."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from microos._base.types import NodeId
from microos.event._log.chunk_store import ChunkStore
from microos.event._log.replication import ChunkInventory, ChunkReplication
from microos.event._log.state_machine import EventStateMachine
from tests.unit.event.log.applied_log import Log


@pytest.fixture
def state_machine(monkeypatch: pytest.MonkeyPatch) -> EventStateMachine:
    """An event log with one closed chunk, which hasn't been written to disk."""
    monkeypatch.setattr("microos.event._log.state_machine.CHUNK_BYTES", 1)
    log = Log()
    log.state_machine.keeps_files = True
    log.publish()
    log.publish()
    return log.state_machine


async def test_a_chunk_is_written_before_the_snapshot_that_refers_to_it(
    state_machine: EventStateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_file = AsyncMock()
    monkeypatch.setattr("microos.event._log.chunk_store.replace_file", replace_file)
    disk = Mock()
    ((file, data),) = state_machine.unsaved().items()

    await ChunkStore(disk, state_machine).save()

    replace_file.assert_awaited_once_with(disk, file, [data])


async def test_a_replica_on_a_node_that_is_stopping_too_does_not_count(
    state_machine: EventStateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Gossip hasn't revealed yet that the only other holder is stopping.
    holder = ChunkInventory(state_machine.last, (), 0, is_stopping=True, progress=(0, 0))
    newcomer = msgspec.structs.replace(holder, last=0, is_stopping=False)
    inventories = {NodeId("holder"): holder, NodeId("newcomer"): newcomer}
    kernel: Any = Mock()
    kernel.members.staying.return_value = [Mock(node_id=node_id) for node_id in inventories]
    kernel.members.all.return_value = []
    monkeypatch.setattr("microos.event._log.replication.advert_of", Mock())
    replication = ChunkReplication(kernel, state_machine, ChunkStore(Mock(), state_machine))
    replication._recipients = inventories

    backlog = replication._advance_handover()

    assert backlog is not None
    assert backlog.is_at_risk
