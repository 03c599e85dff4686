"""Two clusters that serve one database, of which only one may relay its outbox."""

import re
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
import trio

import microos
from microos import testing
from tests.support.shared_database import SERVERS, Server, register_backend

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    register_backend(monkeypatch)
    server = SERVERS["shop"] = Server()
    yield server
    SERVERS.clear()


async def placed(node: microos.Node) -> list[int]:
    return [event.value for event in await node.events.search("placed", limit=1000)]


async def advice_of(node: microos.Node) -> list[str]:
    findings = await node.monitor.findings()
    return [each.advice for each in findings if each.check == "outbox_not_relayed"]


@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.seeds(3)
def test_a_second_cluster_relays_nothing_until_it_adopts_the_outbox(
    server: Server, seed: int
) -> None:
    numbers = count()

    async def place(node: microos.Node) -> int:
        number = next(numbers)
        orders = node.db.table("orders", int, database="shop")
        await orders.put(f"o-{number}", number, publish={"placed": number})
        return number

    @testing.clusters({"old": (3,), "new": (3,)}, seed=seed, backend="trio")
    async def scenario(world: Any) -> None:
        old, new = world["old"], world["new"]

        async def drain() -> None:
            await old.wait_until(lambda: not server.count("microos_outbox"), within=60.0)

        # The owner keeps its table when it restores a backup.
        await old[0].db.serve("shop", "shared://old@shop")
        await place(old[0])
        await drain()
        await old[0].restore(await old[0].backup())
        await place(old[0])
        await drain()
        assert await placed(old[0]) == [0, 1]

        # The other cluster leaves even its own rows to the owner, however long that is away.
        server.cut_off.add("old")
        await new[0].db.serve("shop", "shared://new@shop")
        await place(new[0])
        await new.sleep(20.0)
        assert server.count("microos_outbox") == 1
        server.cut_off.clear()
        await drain()
        assert (await placed(old[0]), await placed(new[0])) == ([0, 1, 2], [])
        assert await advice_of(old[1]) == []

        # The adoption happens while the previous owner is busy.
        (advice,) = await advice_of(new[1])
        (name,) = re.findall(r"`microos db adopt (\S+)`", advice)
        with pytest.raises(microos.RejectedError, match="no running node"):
            await new.ask(1, "db.adopt", outbox="misspelled")
        async with trio.open_nursery() as nursery:

            async def keep_placing() -> None:
                for _ in range(40):
                    await place(old[0])
                    await old.sleep(0.05)

            nursery.start_soon(keep_placing)
            await old.sleep(1.0)
            await new.ask(1, "db.adopt", outbox=name)
            first_after = await place(old[0])
        await drain()
        await old.sleep(15.0)

        of_old, of_new = await placed(old[0]), await placed(new[0])
        assert sorted({*of_old, *of_new}) == list(range(next(numbers)))
        assert max(of_old) < first_after
        assert (len(await advice_of(old[1])), await advice_of(new[1])) == (1, [])

    scenario()
