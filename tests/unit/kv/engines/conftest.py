"""Spares the tests of moves the seconds for which a move waits for the other nodes."""

import pytest

from microos.kv._buckets import Buckets
from tests.support.app import PATIENCE
from tests.unit.kv.engines.nodes import OPEN_NODES


@pytest.fixture(autouse=True)
def nodes_hear_of_moves_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def tell_the_nodes(_: Buckets) -> None:
        for node in OPEN_NODES:
            await node._kernel.log.barrier(timeout=PATIENCE)

    monkeypatch.setattr(Buckets, "outwait_other_nodes", tell_the_nodes)
