"""Restarts of workers that share a directory, one by one or all at once."""

import pytest
import trio

from microos import Settings
from tests.support.simulator.scenario import Cluster
from tests.support.workers import Site

pytestmark = [pytest.mark.sim, pytest.mark.slow]

KEYS = [f"key {number}" for number in range(40)]


@pytest.mark.guarantee("what-survives-what", "Three machines")
def test_two_of_three_machines_return_from_a_power_cut() -> None:
    site = Site([0, 1, 2], Settings.lan())

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(3))
        await cluster.sleep(10.0)
        await site.sessions().put_many(dict.fromkeys(KEYS, "old"))
        await cluster.sleep(2.0)

        for host, agent in site.agents.items():
            site.kill(host, agent, silent=host == 2)
        await cluster.sleep(1.0)
        for directory in site.directories.values():
            directory.reboot()
        await site.start(range(2))
        await cluster.sleep(cluster.settings.ring.replace_after + 5.0)

        assert await site.sessions().get_many(KEYS) == {}
        await site.sessions().put_many(dict.fromkeys(KEYS, "new"))
        assert cluster[0].kv.last_loss() is not None

    site.cluster._run(scenario)  # type: ignore[arg-type]


def test_two_of_three_machines_return_from_an_orderly_shutdown() -> None:
    site = Site([0, 1, 2], Settings.lan())

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(3))
        await cluster.sleep(10.0)
        await site.sessions().put_many(dict.fromkeys(KEYS, "old"))

        for host, directory in site.directories.items():
            began = cluster.now
            directory.is_server_stopping = True
            await site.stop(host)
            assert cluster.now - began < 10.0
        assert cluster.nodes == []
        await site.start(range(2))
        await cluster.sleep(cluster.settings.ring.replace_after + 5.0)

        assert await site.sessions().get_many(KEYS) == dict.fromkeys(KEYS, "old")
        await site.sessions().put_many(dict.fromkeys(KEYS, "new"))

    site.cluster._run(scenario)  # type: ignore[arg-type]


@pytest.mark.parametrize("gap", [0.0, 0.4])
def test_a_restarted_server_keeps_its_keys_without_a_warning(gap: float) -> None:
    site = Site([0] * 3, Settings.local())

    async def scenario(cluster: Cluster) -> None:
        expected: dict[str, str] = {}
        for generation in ("first", "second", "third"):
            await site.start(range(3))
            assert await site.sessions(1).get_many(KEYS) == expected
            expected = dict.fromkeys(KEYS, generation)
            await site.sessions(2).put_many(expected)

            site.directories[0].is_server_stopping = True
            async with trio.open_nursery() as nursery:
                for number in range(3):
                    nursery.start_soon(site.stop, number, number * gap)
            assert cluster.nodes == []  # The last worker has waited for the agent.

    site.cluster._run(scenario)  # type: ignore[arg-type]

    assert not site.warnings, "\n".join(site.warnings)


def test_the_agent_outlives_all_workers_of_a_running_server() -> None:
    site = Site([0, 0], Settings.local())

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(2))
        await site.sessions().put("ann", "stays")
        site.kill(0)
        await site.stop(1)
        await cluster.sleep(14.0)  # It waits for 15 s.

        assert len(site.directories[0].records) == 1  # The agent has cleaned up.
        await site.start([0])
        assert await site.sessions().get("ann") == "stays"
        assert site.directories[0].agent.boot == 1

    site.cluster._run(scenario)  # type: ignore[arg-type]
