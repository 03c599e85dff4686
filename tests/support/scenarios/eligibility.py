"""A cluster of two machines, and a consumer whose code changes when it restarts."""

from collections.abc import Awaitable, Callable, Sequence

from microos import Event, Service, Settings
from tests.support.scenarios.roles import start_cluster, with_three_voters
from tests.support.simulator.scenario import Cluster, run_cluster


def run_pair(
    scenario: Callable[[Cluster], Awaitable[None]],
    services: Callable[[int], Sequence[Service]],
    role: str = "client",
) -> None:
    async def started(cluster: Cluster) -> None:
        await start_cluster(cluster, role, voters=1)
        await cluster.sleep(2.0)
        await scenario(cluster)

    settings = with_three_voters(Settings.local())
    run_cluster(started, 2, seeds=1, first=0, settings=settings, services=services, within=900.0)


class Mailer:
    """A consumer on machine 1, whose next start expects values of the type `understood`."""

    def __init__(self) -> None:
        self.understood: object = int
        self.handled: list[tuple[object, int]] = []

    def __call__(self, machine: int) -> Sequence[Service]:
        async def send(value: object, event: Event) -> None:  # type: ignore[type-arg]
            self.handled.append((value, event.attempt))

        send.__annotations__["value"] = self.understood
        service = Service("mailer")
        service.on("placed", group="mailer", durable=True, attempts=2)(send)
        return (service,) if machine == 1 else ()
