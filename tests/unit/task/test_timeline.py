"""What applications and operators see of steps, compensations and progress, in virtual time."""

import asyncio
import json
from datetime import date
from typing import Any

import pytest
import trio
from pydantic import BaseModel, SecretStr

import microos
from microos import Service, Settings, testing
from microos._base.security.keyring import format_key
from microos._base.values.secrets import MASK
from microos.task._records.progress import decode_progress, encode_progress
from tests.support.seeds import current_seed
from tests.support.simulator.scenario import Cluster, run_cluster


class Receipt(BaseModel):
    cents: int
    token: SecretStr


RECEIPT = Receipt(cents=995, token=SecretStr("hunter2"))
MASKED = {"cents": 995, "token": MASK}


def shop(sleep: Any) -> tuple[microos.Service, Any, Any]:
    orders = microos.Service("orders")

    @orders.rpc
    async def charge() -> Receipt:
        return RECEIPT

    @orders.task(attempts=1)
    async def refund() -> None:
        if microos.current_task().attempt == 1:
            raise OSError("the bank is down")

    @orders.task
    async def place(is_in_stock: bool) -> None:
        task = microos.current_task()
        await task.on_failure("restock", microos.remote("stock.put_back", returns=None))
        await task.on_failure("refund", refund)
        task.report_progress(0.5, data=await task.step("charge", charge))
        await task.step("pack", sleep, 30)
        if not is_in_stock:
            raise microos.RejectedError("sold out")

    return orders, place, refund


async def states(handle: Any) -> list[str]:
    return [each.state for each in (await handle.details()).compensations]


async def findings(node: Any) -> dict[str, str]:
    found = await node.monitor.findings(test_network=True)
    return {f"{each.check} {each.subject}": each.advice for each in found if each.kind == "task"}


@pytest.mark.repetitive
@pytest.mark.parametrize("library", [asyncio, trio])
def test_the_timeline_and_the_findings_follow_a_saga(library: Any) -> None:
    orders, place, refund = shop(library.sleep)

    @testing.cluster(1, orders, backend=library.__name__, seed=current_seed())
    async def scenario(nodes: Any) -> None:
        node = nodes[0]
        good = await node.tasks.enqueue(place, True)
        bad = await node.tasks.enqueue(place, False)
        await library.sleep(28)
        assert await states(bad) == ["blocked", "blocked"]
        assert await findings(node) == {}

        await library.sleep(30)
        assert await states(good) == ["not_needed", "not_needed"]
        assert await states(bad) == ["queued", "failed"]
        details = await bad.details()
        charged, packed = details.steps
        assert charged.result == details.status.progress_data == MASKED
        assert packed.finished - packed.started == pytest.approx(30, abs=1)
        assert (
            details.status.compensations_triggered
            and not (await good.status()).compensations_triggered
        )
        assert "the bank is down" in details.compensations[1].error
        found = await findings(node)
        assert "retry" not in found.pop("failed_tasks orders.place")
        assert set(found) == {"failed_compensations orders.refund", "task_backlog stock.put_back"}
        await library.sleep(300)
        assert "slow_compensations stock.put_back" in await findings(node)

        restocking, refunding = [node.tasks.get(each.id) for each in details.compensations]
        assert (await refunding.status()).compensates_id == bad.id
        ordinary = await node.tasks.enqueue(refund)
        await restocking.cancel()
        await testing.run_tasks(node)
        found = await findings(node)
        assert "--state cancelled" in found["failed_compensations stock.put_back"]
        assert "bulk delete" not in found["failed_tasks orders.refund"]

        await ordinary.delete()
        await restocking.delete()
        await refunding.retry()
        await testing.run_tasks(node)
        assert await states(bad) == ["forgotten", "succeeded"]
        assert list(await findings(node)) == ["failed_tasks orders.place"]

        await refunding.delete()
        await node.tasks.enqueue(refund, id=refunding.id)
        assert await states(bad) == ["forgotten", "forgotten"]

    scenario()


@pytest.mark.sim
def test_a_reader_learns_nothing_about_the_runs_of_a_function_that_it_may_not_read() -> None:
    orders, place, _ = shop(trio.sleep)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.tasks.enqueue(place, False, id="o-1")
        await node.auth.accounts.create("root", scopes=["microos:admin"])
        await cluster.sleep(35.0)
        await node.auth.policy.allow("task.read/orders.place", scope="")
        await node.auth.policy.allow("task.read/stock.put_back", scope="")
        await node.auth.policy.set_mode("enforce")
        cluster.start(1, client=True)
        await cluster.ready()

        for reader in (node, cluster[1]):
            restock, refund = (await reader.tasks.get("o-1").details()).compensations
            assert restock.state == "queued"
            assert (refund.state, refund.error, refund.finished) == ("hidden", "", 0)

    services = [[orders], [Service("reports")]]
    settings = Settings.local(cluster="shop", secret=format_key(bytes(range(32))))
    run_cluster(scenario, 2, first=1, seeds=1, settings=settings, services=services.__getitem__)


def test_progress_data_is_stored_as_small_json_without_its_secrets() -> None:
    data = encode_progress({"day": date(2030, 1, 1), "paid": (RECEIPT,), 1: 0})

    assert decode_progress(data) == {"day": "2030-01-01", "paid": [MASKED], "1": 0}
    with pytest.raises(ValueError, match=r"1026 bytes.*limit is 1024"):
        encode_progress("x" * 1024)
    with pytest.raises(ValueError, match="16 levels"):
        encode_progress(json.loads("[" * 17 + "]" * 17))
    with pytest.raises(TypeError, match="the progress data"):
        encode_progress({"token": RECEIPT.token})
