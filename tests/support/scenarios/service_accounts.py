"""Starts a service that has an account, under an enforced policy."""

from typing import Any

import trio

import microos
from microos.service import Service
from microos.settings import AuthSettings
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.simulator.scenario import Cluster, run_cluster

TAKE = microos.remote("stock.take", returns=int)


def services(number: int) -> list[Service]:
    stock = Service("stock")

    @stock.rpc
    async def take() -> int:
        return await microos.current_node().kv.bucket("shelves", int).incr("book")

    @stock.on("order.placed", group="stock", durable=True)
    async def reserve(order: str) -> None: ...

    @stock.leader_task
    async def reorder() -> None:
        await trio.Event().wait()

    return {3: [stock], 4: [Service("web")]}.get(number, [])


async def start(cluster: Cluster) -> None:
    """Start three members, and `stock` as a client that only its account authorizes."""
    await form_cluster(cluster, 1, 2)
    await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
    auth = cluster[0].auth
    await auth.accounts.create("admin", scopes=["microos:admin"])
    secret = await auth.accounts.create("stock", scopes=["stock"])
    await auth.policy.allow("*/*", scope="stock")
    await auth.policy.set_mode("enforce")
    await join_client(cluster, 3, auth=AuthSettings(client_id="stock", client_secret=secret))
    await cluster[3].wait_ready()


async def denials(cluster: Cluster) -> Any:
    await cluster.sleep(2.0)
    return (await cluster[0].monitor.denials()).denials


def run(scenario: Any) -> None:
    run_cluster(scenario, 5, settings=SETTINGS, services=services, first=0)
