"""What the tests of copying events between clusters share."""

from collections.abc import Awaitable, Callable
from typing import Any

import microos
from microos import testing
from microos.testing import Cluster, Clusters

rate = microos.Service("rate")
calls: list[str] = []


@rate.rpc
async def quote(caller: str) -> int:
    calls.append(caller)
    return 1


def simulate(
    seed: int, layouts: Any = None, **options: Any
) -> Callable[[Callable[[Clusters], Awaitable[None]]], None]:
    """Return a decorator that runs a scenario at once."""
    layouts = layouts or {"eu": (1,), "us": (1,)}
    decorate = testing.clusters(layouts, seed=seed, backend="trio", **options)
    return lambda scenario: decorate(scenario)()


async def publish(cluster: Cluster, topic: str, *values: int) -> None:
    for value in values:
        await cluster[0].events.topic(topic, int).publish(value)


async def stored(cluster: Cluster, pattern: str = "**") -> list[int]:
    return [each.value for each in await cluster[0].events.search(pattern, limit=1000)]


async def status_of(cluster: Cluster, **options: Any) -> dict[str, Any]:
    (status,) = await cluster.ask(0, "peering.list", **options)
    return dict(status)


async def finding_of(cluster: Cluster) -> str:
    (finding,) = [each for each in await cluster[0].monitor.findings() if each.check == "peering"]
    return f"{finding.problem}; {finding.advice}"


async def rebuild(cluster: Cluster) -> None:
    cluster.crash(0)
    cluster.restart(0, disk=False)
    await cluster.ready()
