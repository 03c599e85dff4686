"""Runs scenarios under data access policies."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from microos import Node, Service
from microos.errors import UnauthorizedError
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

SETTINGS = Settings.local(secret="A" * 43 + "=")


def run(scenario: Callable[[Node, Node, Cluster], Awaitable[None]]) -> None:
    """Run a scenario with one `orders` node and one `billing` node."""

    async def main(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].auth.accounts.create("admin", scopes=["microos:admin"])
        await scenario(cluster[0], cluster[1], cluster)

    names = ["orders", "billing"]
    run_cluster(main, 2, settings=SETTINGS, services=lambda i: [Service(names[i])])


async def rejected(attempt: Awaitable[Any]) -> None:
    with pytest.raises(UnauthorizedError) as caught:
        await attempt
    assert caught.value.reason == "forbidden"
