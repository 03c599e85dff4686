"""Acceptance tests for databases on simulated clusters."""

from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import pytest
import trio

from microos import middleware
from microos.db import RowQuery
from microos.errors import (
    ConflictError,
    MicroosError,
    NoMemberError,
    OverloadedError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.service import HandlerCall
from microos.settings import Settings
from tests.support.scenarios.databases import known
from tests.support.shared_database import SERVERS, Server, register_backend
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@dataclass(frozen=True)
class Order:
    customer: str
    total: int
    note: str | None = None


@pytest.fixture(autouse=True)
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """A database server that every node can reach at `shared://NODE@bar`."""
    register_backend(monkeypatch)
    server = SERVERS["bar"] = Server()
    yield server
    SERVERS.clear()


def test_a_node_uses_two_databases_that_others_serve() -> None:
    rejections: dict[str, MicroosError] = {}

    @middleware("handler")
    async def reject(call: HandlerCall, proceed: Callable[[HandlerCall], Awaitable[Any]]) -> Any:
        if call.endpoint in rejections:
            raise rejections[call.endpoint]
        return await proceed(call)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].db.serve("foo", "sqlite://")
        for number in (1, 2):
            await cluster[number].db.serve("bar", f"shared://n{number}@bar")
        await known(cluster, "foo", 0)
        await known(cluster, "bar", 1, 2)

        for database in ("foo", "bar"):
            orders = cluster[3].db.table("orders", Order, database=database)
            assert await orders.read("o-1") is None
            version = await orders.create("o-1", Order("ann", 12))
            await cluster.sleep(1.0)
            assert await orders.update("o-1", Order("ann", 13), if_version=version) > version
            await cluster.sleep(1.0)
            await orders.put("o-1", Order("ann", 14))
            record = await orders.read("o-1")
            assert record is not None
            assert (record.value, record.expires) == (Order("ann", 14), None)
            assert record.created == version / 1e6
            assert record.updated == pytest.approx(record.created + 2.0, abs=0.5)
            await orders.put("o-2", Order("bob", 5), ttl=100.0)
            found = await orders.search(total__gte=5, order_by="total", limit=1)
            assert [each.value.customer for each in found] == ["bob"]
            found = await orders.search(total__gte=5, order_by="total", after=found.next)
            assert ([each.id for each in found], found.next) == (["o-1"], "")
            assert [id async for id, _ in orders.scan(note=None)] == ["o-1", "o-2"]
            await orders.delete("o-1")
            assert await orders.count() == 1
            assert await cluster[0].db.tables(database) == {
                "orders": {"customer": "text", "total": "integer", "note": "text"}
            }
            traces = await cluster[3].traces.search(text=f"db.{database}.write")
            assert len(traces.traces) == 4

        for error in (OverloadedError("too many calls"), UnauthorizedError("not allowed")):
            rejections["db.foo.count"] = error
            with pytest.raises(type(error), match=str(error)):
                await cluster[3].db.table("orders", Order, database="foo").count()

    run_cluster(scenario, 4, middleware=[reject])


@pytest.mark.guarantee("databases", "Conditional writes")
def test_concurrent_updates_from_fifty_tasks_on_all_nodes_are_not_lost() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (0, 1):
            await cluster[number].db.serve("bar", f"shared://n{number}@bar")
        await known(cluster, "bar", 0, 1)
        await cluster[2].db.table("orders", Order, database="bar").create("o", Order("ann", 0))

        async def add(number: int) -> None:
            orders = cluster[number % 3].db.table("orders", Order, database="bar")
            while True:
                record = await orders.read("o", timeout=60.0)
                assert record is not None
                changed = replace(record.value, total=record.value.total + 1)
                try:
                    await orders.update("o", changed, if_version=record.version, timeout=60.0)
                    return
                except ConflictError:
                    pass

        async with trio.open_nursery() as nursery:
            for number in range(50):
                nursery.start_soon(add, number)
        record = await cluster[0].db.table("orders", Order, database="bar").read("o")
        assert record is not None
        assert record.value.total == 50

    run_cluster(scenario, 3)


@pytest.mark.guarantee("databases", "Retries")
def test_calls_use_another_node_after_a_crash_or_a_lost_connection(server: Server) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        orders = cluster[3].db.table("orders", Order, database="bar")
        for number in (0, 1, 2):
            await cluster[number].db.serve("bar", f"shared://n{number}@bar")
        await known(cluster, "bar", 0, 1, 2)
        await orders.create("o", Order("ann", 0))

        cluster.crash(0)
        # A write is uncertain if it is sent before the reset of the connection has arrived.
        await cluster.sleep(0.05)
        for total in range(10):
            await orders.put("o", Order("ann", total))
        server.cut_off.add("n1")
        for total in range(10):
            await orders.put("o", Order("ann", total))
        await known(cluster, "bar", 2)
        assert (await cluster.ask(1, "status"))["readiness"] == "passing"
        server.cut_off.add("n2")
        with pytest.raises(UnavailableError, match=r"database 'bar': cannot connect"):
            await orders.read("o")
        server.cut_off.clear()
        await known(cluster, "bar", 1, 2)
        assert (await orders.search(total=9))[0].value == Order("ann", 9)

    run_cluster(scenario, 4)


@pytest.mark.guarantee("databases", "TTLs")
def test_a_node_with_a_skewed_clock_uses_the_database_clock(server: Server) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        server.rows.time = cluster.machines[2].machine_clock.wall  # type: ignore[method-assign]
        cluster.shift_wall_clock(0, 3600.0)
        cluster.shift_wall_clock(1, -3600.0)
        for number in (0, 1):
            await cluster[number].db.serve("bar", f"shared://n{number}@bar")
        await known(cluster, "bar", 0, 1)

        orders = cluster[2].db.table("orders", Order, database="bar")
        for number in range(10):  # Each node handles some of the reads and writes.
            await orders.create(f"o-{number}", Order("ann", number), ttl=60.0)
        await cluster.sleep(50.0)
        assert await orders.count() == server.rows.count("orders", RowQuery(0)) == 10
        await cluster.sleep(20.0)
        assert await orders.count() == server.rows.count("orders", RowQuery(0)) == 0

    run_cluster(scenario, 3)


def test_a_call_names_the_database_that_no_node_serves() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        orders = cluster[1].db.table("orders", Order, database="foo")

        async def fails() -> bool:
            started = cluster.now
            try:
                await orders.read("o", timeout=1.0)
            except NoMemberError as error:
                return "no node serves the database 'foo'" in str(error)
            except UnavailableError, UncertainError:
                pass
            finally:
                assert cluster.now < started + 1.1
            return False

        assert await fails()
        await cluster[0].db.serve("foo", "sqlite://")
        await known(cluster, "foo", 0)
        assert await orders.read("o") is None
        cluster.crash(0)
        while not await fails():
            await cluster.sleep(0.5)

    run_cluster(scenario, 3, within=60.0)


def test_another_database_with_the_same_name_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        rejected: list[str] = []

        async def serve(number: int) -> None:
            try:
                await cluster[number].db.serve("foo", "sqlite://")
            except ConflictError as error:
                rejected.append(str(error))

        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(serve, number)
        ((serving,),) = [{s.node for s in node.db.all()} for node in cluster.nodes[:1]]
        assert len(rejected) == 2
        assert all(f"than the one on node {serving!r}" in text for text in rejected)
        first = int(serving[1:])
        other = (first + 1) % 3

        with pytest.raises(RejectedError, match="is still served"):
            await cluster[other].db.deregister("foo")
        with pytest.raises(RejectedError, match=r"'fo' is not registered \(known databases: foo\)"):
            await cluster[other].db.deregister("fo")
        await cluster.stop(first)
        with pytest.raises(ConflictError, match="microos db deregister foo"):
            await cluster[other].db.serve("foo", "sqlite://")
        await cluster[other].db.deregister("foo")
        await cluster[other].db.serve("foo", "sqlite://")

    run_cluster(scenario, 3)


def test_a_password_is_rotated_without_a_restart_and_never_revealed(server: Server) -> None:
    server.password = "first/pw"

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node, url = cluster[0], "shared://n0:{db.bar.password}@bar"
        await node.db.serve("bar", url)
        orders = cluster[1].db.table("orders", Order, database="bar")
        await known_critical(cluster)
        with pytest.raises(UnavailableError, match=r"'db\.bar\.password', which is not set"):
            await orders.read("o")
        await cluster[1].config.set("db.bar.password", "first/pw", secret=True)
        await known(cluster, "bar", 0)
        await orders.create("o", Order("ann", 1))

        server.password = "second"
        with pytest.raises(RejectedError, match=r"database 'bar': wrong password in") as rejected:
            await orders.read("o")
        assert "pw" not in str(rejected.value)
        await known_critical(cluster)
        await cluster[1].config.set("db.bar.password", "second", secret=True)
        await known(cluster, "bar", 0)
        assert (await orders.read("o")) is not None

        told = [repr(note) for note in cluster.notes]
        told += [repr(node.db), repr(orders), repr(node.members())]
        assert [text for text in told if "pw" in text or "second" in text] == []

    async def known_critical(cluster: Cluster) -> None:
        await cluster.wait_until(
            lambda: [s.health for s in cluster[1].db.all()] == ["critical"], 30.0, "it is critical"
        )

    run_cluster(scenario, 2, settings=Settings.local(secret=b64encode(bytes(32)).decode()))


@pytest.mark.guarantee("databases", "Outboxes")
def test_a_topic_at_its_quota_does_not_delay_the_events_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, DB_PAGE_MAX=3)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.db.serve("foo", "sqlite://")
        orders = node.db.table("orders", int, database="foo")

        async def published(topic: str, *values: int) -> None:
            while [event.value for event in await node.events.search(topic)] != [*values]:
                await cluster.sleep(1.0)

        await node.events.retention(quotas={"full": 1})
        for number in range(5):
            await orders.put("o", number, publish={"full": number, "free": number})
        await published("free", 0, 1, 2, 3, 4)
        await orders.put("o", 5, publish={"free": 5})
        await published("free", 0, 1, 2, 3, 4, 5)
        assert await node.events.search("full") == []
        await node.events.retention(quotas={"full": 0})
        await published("full", 0, 1, 2, 3, 4)

    run_cluster(scenario, 1, within=300.0)


@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.parametrize("writer", [0, 1])
def test_first_event_of_an_outbox_is_as_prompt_as_later_ones(server: Server, writer: int) -> None:
    """Only one of the two nodes relays the outbox, and it isn't necessarily the writer."""

    async def scenario(cluster: Cluster) -> None:
        async def write_is_published(number: int) -> None:
            orders = cluster[writer].db.table("orders", int, database="bar")
            await orders.put("o", number, publish={"order.put": number})
            await cluster.sleep(1.0)
            assert len(await cluster[2].events.search("order.put")) == number

        await cluster.ready()
        for number in (0, 1):
            await cluster[number].db.serve("bar", f"shared://n{number}@bar")
        await known(cluster, "bar", 0, 1)
        await write_is_published(1)

        server.cut_off = {"n0", "n1"}
        await cluster.sleep(35.0)
        server.cut_off = set()
        await known(cluster, "bar", 0, 1)
        await write_is_published(2)

        for number in (0, 1):
            await cluster.stop(number)
            cluster.start(number)
            await cluster.ready()
        await cluster[writer].db.serve("bar", f"shared://n{writer}@bar")
        await known(cluster, "bar", writer)
        await write_is_published(3)

    run_cluster(scenario, 3, settings=Settings.local(ring={"participate": False}), within=300.0)


@pytest.mark.guarantee("databases", "Outboxes")
def test_events_are_committed_with_their_record_and_published_once(server: Server) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (0, 1):
            await cluster[number].db.serve("bar", f"shared://n{number}@bar")
        await known(cluster, "bar", 0, 1)
        node = cluster[2]
        orders = node.db.table("orders", Order, database="bar")
        written: list[tuple[str, int]] = []

        async def write(first: int) -> None:
            for total in range(first, first + 20):
                id, order = f"o-{total % 4}", Order("ann", total)
                with suppress(UncertainError):
                    await orders.put(id, order, publish={"order.put": order})
                    written.append((id, total))

        async def published() -> list[tuple[str, int]]:
            events = await node.events.search("order.put", limit=1000)
            return [(event.key, event.value["total"]) for event in events]

        await orders.create("o-0", Order("ann", 0))
        with pytest.raises(ConflictError):
            await orders.create("o-0", Order("bob", 0), publish={"order.put": Order("bob", 0)})

        with pytest.raises(RejectedError, match="cannot be written to directly"):
            await node.db.table("microos_outbox", database="bar").delete("a")

        # The events get published, but can't be deleted from the outbox.
        server.deletes = False
        await write(0)
        while len(await published()) < len(written):
            await cluster.sleep(0.5)
        assert server.count("microos_outbox") == len(written)
        server.deletes = True
        await write(20)
        while (leader := node.sync.leader_of("db.bar.outbox")) is None:
            await cluster.sleep(0.1)
        cluster.crash(int(leader.node[1:]))
        await write(40)
        while server.count("microos_outbox"):
            await cluster.sleep(0.5)

        found = await published()
        assert len(found) == len(set(found))
        assert set(written) <= set(found)
        for key in ("o-0", "o-1", "o-2", "o-3"):
            totals = [total for id, total in found if id == key]
            assert totals == sorted(totals)

    run_cluster(scenario, 3, within=300.0)
