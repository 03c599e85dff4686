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
    """Return a decorator that runs an async test function against a simulated cluster.

    The test function is called with a `Cluster` once all nodes are ready. Any further parameters,
    such as pytest fixtures, are passed through. The decorated function is synchronous, so it needs
    no async test plugin.

    Time is virtual, including for `trio.sleep`: simulating three nodes for a minute takes about a
    second. Runs are deterministic, so the same seed reproduces every delay.

    Args:
        size: The number of nodes.
        services: The services that every node hosts.
        seed: The random seed that determines the run. Defaults to 0.
        settings: The settings for every node. Defaults to `Settings.local()`.
        timeout: Seconds of virtual time after which the test fails. Defaults to 600.

    Raises:
        TypeError: If a service has synchronous (`def`) handlers. These would run in threads, which
            don't follow virtual time.

    Example:
        >>> @microos.testing.cluster(3, seed=7)
        ... async def test_config_is_replicated(nodes):
        ...     await nodes[0].config.set("limits", {"per_minute": 100})
        >>> test_config_is_replicated()
    """
    for service in services:
        if service._uses_threads:
            raise TypeError(
                f"service {service.name!r} defines synchronous (`def`) functions, which cannot "
                "run in virtual time; define them with `async def`, or use microos.testing.nodes"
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
        # Hide the first parameter, or pytest would look for a fixture with the same name.
        run.__signature__ = signature.replace(parameters=others)  # type: ignore[attr-defined]
        return run

    return decorate
