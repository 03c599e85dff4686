"""Runs a test function on a simulated cluster (`_sim/cluster.py`)."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

from microos.service._service import Service
from microos.settings import Settings
from microos.testing._sim.cluster import SCENARIO_TIMEOUT, Cluster


def cluster(
    size: int,
    *services: Service,
    seed: int = 0,
    settings: Settings | None = None,
    timeout: float = SCENARIO_TIMEOUT,
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Run a test function on a simulated cluster, whose nodes offer the services.

        @cluster(3, shop, seed=7)
        async def test_orders_survive_a_crash(nodes: Cluster) -> None:
            nodes.crash(1)
            assert await nodes[0].call(place, "book") == 1

    The function begins once the nodes are ready. Time is virtual, also that of `trio.sleep`: a
    minute of three nodes takes about a second. The same seed gives the same run, with all delays.
    Further parameters of the function, such as pytest fixtures, are passed on.

    Args:
        size: Number of nodes.
        settings: Of all nodes. Default: `Settings.local()`.
        timeout: The test fails after this virtual time [s].

    Raises:
        TypeError: A service has `def` functions. They run in threads, which have no virtual time.
    """
    for service in services:
        if service._uses_threads:
            raise TypeError(
                f"service {service.name!r} has `def` functions, which cannot run on virtual time; "
                "define them with `async def`, or use microos.testing.nodes"
            )

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        @wraps(test)
        def run(*arguments: Any, **options: Any) -> None:
            async def scenario(nodes: Cluster) -> None:
                await nodes.ready()
                await test(nodes, *arguments, **options)

            try:
                Cluster(
                    size,
                    seed=seed,
                    settings=settings,
                    services=lambda _: services,
                    platform_events=True,
                )._run(scenario, timeout)
            except Exception as error:
                error.add_note(f"simulated cluster of {size} nodes, seed {seed}")
                raise

        signature = inspect.signature(test)
        others = list(signature.parameters.values())[1:]
        # pytest passes a fixture for each parameter that it sees.
        run.__signature__ = signature.replace(parameters=others)  # type: ignore[attr-defined]
        return run

    return decorate
