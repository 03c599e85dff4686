"""A service never runs with config that is incomplete, and `doctor` names the sources at fault."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import microos
from microos.errors import NoQuorumError, SettingsError, UnavailableError
from tests.support.config_server import ConfigServer
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

DATABASE = microos.remote("shop.database", returns=str)


@dataclass
class Payments:
    refunds: bool = True


async def source_problems(cluster: Cluster) -> list[str]:
    found = await cluster[0].monitor.findings(test_network=True)
    return [each.problem for each in found if each.check == "config_source"]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("shop.json", '{"payments":\n{"attempts": 5,}}'),
        ("shop.toml", "[payments]\nattempts = ="),
        ("shop.yaml", "payments:\n  attempts: a: b"),
    ],
)
def test_a_broken_file_stops_a_first_start(tmp_path: Path, name: str, text: str) -> None:
    file = tmp_path / name
    file.write_text(text)

    async def scenario(cluster: Cluster) -> None:
        with pytest.raises(SettingsError, match=f"{file}.*line 2"):
            await cluster.open(1, config={"files": [str(file)]})

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.slow
def test_doctor_reports_missing_and_broken_files_until_they_are_corrected(tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"

    async def scenario(cluster: Cluster) -> None:
        file.unlink(missing_ok=True)
        await cluster.open(1, config={"files": [str(file)]}, client=True)
        await cluster.ready()
        [problem] = await source_problems(cluster)
        assert f"{file} on {cluster[1].name}: No such file" in problem

        file.write_text("limit = 5")
        await cluster.sleep(10)
        assert not await source_problems(cluster)

        file.write_text("limit = 6\n=")
        await cluster.sleep(10)
        [problem] = await source_problems(cluster)
        assert "line 2" in problem
        assert cluster[1].config.get("limit") == 5

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.repetitive
@pytest.mark.parametrize(("client", "has_hook"), [(True, True), (False, False)])
def test_nothing_runs_until_the_url_has_been_read(client: bool, has_hook: bool) -> None:
    seen: list[object] = []
    shop = microos.Service("shop")

    @shop.rpc
    async def database() -> str:
        seen.append(microos.current_node().config.get("database"))
        return str(seen[-1])

    async def hook() -> AsyncIterator[None]:
        seen.append(microos.current_node().config.get("database"))
        yield

    if has_hook:
        shop.lifespan(hook)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.open(1, config={"url": server.url}, client=client)
        node = cluster[1]
        with pytest.raises(NoQuorumError, match=r"config source.*503"):
            await node.wait_ready(10)
        with pytest.raises(UnavailableError, match="config source"):
            node.config.get("database")
        with pytest.raises(UnavailableError):
            await node.call(DATABASE)
        assert not cluster[0].discovery.instances("shop")
        [problem] = await source_problems(cluster)
        assert "503" in problem
        found = await cluster[0].monitor.findings(test_network=True)
        [outage] = [each for each in found if each.check == "node_not_ready"]
        assert (outage.level, outage.subject) == ("critical", node.name)
        assert server.shown_url in outage.problem
        assert seen == []

        server.status = 200
        await node.wait_ready(10)
        await cluster.wait_until(lambda: bool(cluster[0].discovery.instances("shop")), 10, "gossip")
        assert await cluster[0].call(DATABASE) == "live"
        assert seen == ["live"] * (1 + has_hook)

    with ConfigServer('{"database": "live"}', status=503) as server:
        run_cluster(scenario, 2, first=1, seeds=1, services=lambda number: [shop] * number)


@pytest.mark.slow
def test_voters_that_cannot_reach_the_url_form_a_cluster_and_say_why_they_are_not_ready() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(3):
            await cluster.open(number, config={"url": server.url})
        await cluster[0].config.set("limit", 5, timeout=30)
        await cluster.sleep(5)

        found = await cluster[0].monitor.findings(test_network=True)
        reasons = [each.problem for each in found if each.check == "node_not_ready"]
        assert len(reasons) == 3
        assert all("503" in reason for reason in reasons)

    with ConfigServer("{}", status=503) as server:
        run_cluster(scenario, 3, first=0, seeds=1)


@pytest.mark.parametrize("changes", [{"client": True}, {}], ids=["client", "member"])
def test_a_node_that_has_never_joined_gives_no_defaults(changes: dict[str, Any]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("payments.refunds", False)
        cluster.partition([0], [1])
        await cluster.open(1, **changes)
        config = cluster[1].config
        payments = config.value("payments", Payments)
        reads = [
            lambda: payments.current,
            lambda: payments.version,
            lambda: config.get("payments.refunds"),
            lambda: config.read("payments", namespace="staging"),
            lambda: config.history("payments"),
            config.paths,
            config.namespaces,
            config.audit,
        ]
        for read in reads:
            with pytest.raises(NoQuorumError, match="waiting for the cluster's config"):
                read()

        cluster.heal()
        async with payments.watch() as states:
            assert await anext(states) == payments.current == Payments(refunds=False)

    run_cluster(scenario, 2, first=1, seeds=1)
