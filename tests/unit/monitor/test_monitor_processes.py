"""Health checks and `node.monitor` with real sockets, threads and processes."""

import asyncio
import threading
import time
from mmap import mmap
from pathlib import Path

import pytest

import microos
from microos import blocking, testing
from tests.support.processes import TIMEOUT, Processes, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

MIB = 1024 * 1024


def test_calls_avoid_an_instance_while_a_check_fails() -> None:
    failing = {"database": "", "disk": ""}
    shop = microos.Service("shop")

    @shop.rpc(idempotent=True)
    async def where() -> str:
        return microos.current_node().name

    @shop.check(every=0.05)
    async def database() -> None:
        if microos.current_node().name == failing["database"]:
            raise ConnectionError("no database")

    @shop.check(every=0.05)
    def disk() -> None:
        if blocking.current_node().name == failing["disk"]:
            raise OSError("no disk")

    async def main() -> None:
        async with testing.nodes(3, shop) as nodes, asyncio.timeout(3 * TIMEOUT):

            async def callees(critical: set[str]) -> set[str]:
                """Wait until these instances are critical, and return the instances that serve
                calls.
                """
                async with nodes[0].discovery.watch("shop") as changes:
                    async for found in changes:
                        if {each.name for each in found if each.health == "critical"} == critical:
                            # Without keys, the caller would prefer its own instance.
                            return {await nodes[0].call(where, key=str(n)) for n in range(60)}
                raise AssertionError("the watch has ended")

            failing["database"] = "n1"
            assert "n1" not in await callees({"n1"})
            failing["disk"] = "n2"
            assert await callees({"n1", "n2"}) == {"n0"}
            found = (await nodes[0].monitor.checks()).checks
            assert [(each.node, each.note) for each in found if each.state == "critical"] == [
                ("n1", "no database"),
                ("n2", "no disk"),
            ]
            failing.update(database="", disk="")
            responded = await callees(set())
            while responded < {"n0", "n1", "n2"}:
                responded |= await callees(set())

    asyncio.run(main())


def test_a_client_sees_how_nodes_stop_and_die(tmp_path: Path) -> None:
    seen: dict[str, list[str]] = {"b": [], "c": []}
    with Processes(tmp_path) as nodes:
        nodes.form(3)
        settings = microos.Settings.local(cluster=nodes.cluster)
        with blocking.open(settings=settings, seeds=nodes.seeds, client=True) as node:

            def has(name: str, state: str) -> bool:
                for found in node.monitor.nodes():
                    states = seen.get(found.name, [])
                    if states[-1:] != [found.state]:
                        states.append(found.state)
                return seen[name][-1:] == [state]

            eventually(lambda: has("b", "ready") and has("c", "ready"), "the nodes are ready")
            _, b, c = nodes.all
            b.terminate()
            eventually(lambda: has("b", "left"), "b has left")
            c.kill()
            eventually(lambda: has("c", "dead"), "c is dead")

    # A slow observer may miss a state, but never sees states out of order.
    states = iter(["starting", "ready", "draining", "left"])
    assert all(state in states for state in seen["b"])
    assert not {*seen["c"]} & {"draining", "left"}


def test_statistics_show_the_resource_usage_of_the_process_and_its_handlers() -> None:
    shop, stop = microos.Service("shop"), threading.Event()

    @shop.rpc
    def price(item: str) -> int:
        return {"book": 12}[item]

    @shop.rpc
    def hang() -> None:
        stop.wait(TIMEOUT)

    with blocking.open(shop, settings=microos.Settings.local(name="a")) as node:
        node.wait_ready()
        (before,) = node.monitor.statistics().nodes
        busy_until = time.process_time() + 0.3
        while time.process_time() < busy_until:
            pass
        kept = mmap(-1, 64 * MIB)  # Unlike `bytes`, this never reuses previously freed memory.
        kept.write(bytes(len(kept)))
        for _ in range(20):
            node.call(price, "book")
        with pytest.raises(microos.RemoteError):
            node.call(price, "pen")
        with pytest.raises(microos.UncertainError):
            node.call(hang, timeout=0.05)
        eventually(lambda: len(node.monitor.statistics().nodes[0].handlers) == 2, "it has ended")
        (after,) = node.monitor.statistics().nodes
        stop.set()

    assert after.node == "a"
    assert 0.3 <= after.cpu - before.cpu <= time.process_time()
    assert after.memory - before.memory > 0.9 * len(kept)
    assert after.threads >= 2
    assert after.open_files > 3
    hung, priced = after.handlers
    assert (hung.endpoint, hung.count, hung.errors, hung.dropped) == ("shop.hang", 1, 0, 1)
    assert (priced.endpoint, priced.count) == ("shop.price", 21)
    assert (priced.errors, priced.dropped) == (1, 0)
    assert 0.0 < priced.mean < priced.p95 + priced.deviation
