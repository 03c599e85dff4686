"""A lock holder that hangs, and its eviction."""

import math
from functools import partial
from typing import Any

import pytest
import trio

from microos import Node
from microos.errors import ConflictError, LeaseLostError, UnavailableError
from tests.support.simulator.scenario import Cluster


class Holder:
    """A task that acquires a lock and then hangs."""

    def __init__(self, cluster: Cluster, node: Node, name: str, **options: Any) -> None:
        self.token = 0
        self.lost = ""
        cluster.start_soon(partial(self._hold, node.sync.lock(name, **options)))

    async def _hold(self, lock: Any) -> None:
        try:
            async with lock as lease:
                self.token = lease.token
                await trio.sleep_forever()
        except (LeaseLostError, UnavailableError) as error:
            self.lost = error.reason


async def held(cluster: Cluster, node: Node, name: str, **options: Any) -> Holder:
    holder = Holder(cluster, node, name, **options)
    await cluster.wait_until(lambda: holder.token > 0, 10.0)
    return holder


async def evict_a_hung_holder(cluster: Cluster, node: Node, other: Node, operator: Node) -> None:
    hung = await held(cluster, node, "ledger", limit=2)
    peer = await held(cluster, node, "ledger", limit=2)
    unrelated = await held(cluster, node, "stock")
    waiter = Holder(cluster, other, "ledger", limit=2, wait=math.inf)
    await cluster.wait_until(lambda: bool(operator.sync.waiters("ledger")), 10.0)
    assert [each.node for each in operator.sync.waiters("ledger")] == [other.name]

    for name, token in (("ledger", unrelated.token), ("free", hung.token)):
        with pytest.raises(ConflictError, match="nothing was released"):
            await operator.sync.force_release(name, token)
    await operator.sync.force_release("ledger", hung.token, reason="it hangs")
    await cluster.wait_until(lambda: bool(hung.lost and waiter.token), 1.0)
    with pytest.raises(ConflictError, match="different holder"):
        await operator.sync.force_release("ledger", hung.token)
    await cluster.sleep(2.0)

    assert (hung.lost, peer.lost, unrelated.lost, waiter.lost) == ("revoked", "", "", "")
    assert waiter.token > unrelated.token
    (record,) = (each for each in cluster[2].auth.audit() if each.action == "force-release lock")
    assert (record.node, record.target) == (operator.name, "ledger")
    assert node.name in record.details and record.details.endswith(f"{hung.token}: it hangs")
