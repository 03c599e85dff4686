"""Runs a written scenario on a simulated cluster, and checks the protocol invariants throughout."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from microos.service._service import Service
from microos.settings import Settings
from microos.testing._sim import cluster as engine
from microos.testing._sim.cluster import SCENARIO_TIMEOUT, Note
from microos.testing._sim.network import Weather
from tests.sim.checkers.cluster import ClusterChecks


class Cluster(engine.Cluster):
    """A simulated cluster that fails its scenario when a node breaks an invariant."""

    def __init__(self, nodes: int, **options: Any) -> None:
        super().__init__(nodes, **options)
        self.checks = ClusterChecks(self.world, self.settings.gossip, self.machines, self.departed)

    def _record(self, note: Note) -> None:
        super()._record(note)
        self.checks.note(note)

    def run(
        self,
        scenario: Callable[[Any], Awaitable[None]],
        within: float = SCENARIO_TIMEOUT,
    ) -> None:
        async def checked(cluster: engine.Cluster) -> None:
            await scenario(cluster)
            self.checks.end()

        super().run(checked, within)


def run_cluster(
    scenario: Callable[[Cluster], Awaitable[None]],
    nodes: int = 5,
    *,
    seed: int = 0,
    settings: Settings | None = None,
    seeds: int = 3,
    weather: Weather | None = None,
    first: int | None = None,
    services: Callable[[int], Sequence[Service]] = lambda _: (),
    middleware: Sequence[Callable[..., Any]] = (),
    platform_events: bool = False,
    zones: Sequence[str] = (),
    within: float = SCENARIO_TIMEOUT,
) -> Cluster:
    """Run a scenario in a new cluster; return the cluster, with the notes of all nodes.

    The arguments are those of `Cluster` and `Cluster.run`.
    """
    cluster = Cluster(
        nodes,
        seed=seed,
        settings=settings,
        seeds=seeds,
        weather=weather,
        first=first,
        services=services,
        middleware=middleware,
        platform_events=platform_events,
        zones=zones,
    )
    cluster.run(scenario, within)
    return cluster
