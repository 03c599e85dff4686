"""The platform event workload of the `node` layer: a durable handler for all of them.

The other workloads and the faults cause the events. `EventChecker` checks their delivery, and
`PlatformEventChecker` their contents.
"""

from typing import Any

from microos.event._record import Event, key_hash
from microos.service._service import Service
from tests.support.simulator.application import ApplicationProcess
from tests.support.simulator.checkers.events import EventChecker
from tests.support.simulator.workloads.node_event import Owner

GROUP = "alarm"


def subscribe_to_platform_events(
    service: Service, process: ApplicationProcess, checker: EventChecker
) -> None:
    @service.on("microos.**", group=GROUP, durable=True, start="earliest")
    async def alarm(fact: dict[str, Any], event: Event) -> None:  # type: ignore[type-arg]
        owner = Owner(process, None)  # The handler never waits, so it can't overlap with another.
        key = key_hash(event.key, event.position)
        checker.begins(owner, GROUP, event.position, key)
        checker.ended(owner, GROUP, event.position, key, is_handled=True)
