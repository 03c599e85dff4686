"""Clusters with broken paths, and the findings about them."""

from base64 import b64encode
from typing import Any

from microos.log import LogLine
from microos.service import Service
from microos.settings import Settings
from tests.support.log_events import forget_recent_lines
from tests.support.scenarios.joining import is_ready
from tests.support.simulator.scenario import Cluster, run_cluster

INSTANCE, CALLER, NEWCOMER = 3, 4, 5
SETTINGS = Settings.local(cluster="shop", secret=b64encode(bytes(range(32))).decode())


def services(number: int) -> list[Service]:
    shop = Service("shop")

    @shop.rpc
    async def price() -> int:
        return 7

    return [shop] * (number in (INSTANCE, NEWCOMER))


def run(scenario: Any) -> None:
    forget_recent_lines()
    run_cluster(scenario, 6, settings=SETTINGS, services=services, first=0)


async def start_members(cluster: Cluster) -> None:
    for number in range(3):
        cluster.start(number)
    await cluster.ready()


async def start_client(cluster: Cluster, number: int, **settings: Any) -> None:
    cluster.start(number, client=True, **settings)
    await cluster.wait_until(lambda: is_ready(cluster, number), 10.0)


def reported(cluster: Cluster) -> list[LogLine]:
    return cluster.logged("node.unreachable", "node.reachable")
