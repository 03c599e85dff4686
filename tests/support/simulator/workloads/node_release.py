"""The `node` layer's workload for a service that runs in an old and a new version.

Every process calls the service, enqueues its task and publishes its events.
`tests/support/simulator/checkers/releases.py` lists the invariants.
"""

from contextlib import suppress
from itertools import count
from typing import Any

import trio

from microos import Event, Service, remote
from microos._node.node import Node
from microos.errors import MicroosError, RemoteError, RemoteProtocolError
from microos.event._record import key_hash
from microos.sync import Lease
from tests.support.simulator.application import ApplicationProcess
from tests.support.simulator.checkers.events import EventChecker
from tests.support.simulator.checkers.releases import NEW_VERSION, SERVICE, TOPIC, Release
from tests.support.simulator.workloads.node_event import Owner
from tests.support.simulator.workloads.node_task import NEVER

WEIGH = remote(f"{SERVICE}.weigh", returns=int)
SHIP = remote(f"{SERVICE}.ship", returns=None)

CALL_INTERVAL = 0.1
WRITE_INTERVAL = 0.3
"""Seconds between a process's tasks and events while the release is judged."""

EARLY_WRITE_INTERVAL = 1.0
"""The same before that, when the log is busy with the other workloads."""

COMMON_FAILURE_RATE = 0.1
"""The fraction of calls that fail in both versions, beside a good canary."""


class ReleaseUsers:
    """One process's instance of the service, and its users."""

    def __init__(
        self, release: Release, number: int, process: ApplicationProcess, events: EventChecker
    ) -> None:
        self._release = release
        self._process = process
        self._events = events
        self._is_new = number in release.upgraded
        self._has_new_contracts = self._is_new and release.kind == "mixed"
        self._chance = process.random("release")

    def _has(self, defect: str) -> bool:
        return self._is_new and self._release.defect == defect

    def service(self) -> Service:
        # Old and new code must get along even if the application doesn't name its versions.
        if self._release.kind == "mixed":
            service = Service(SERVICE)
        else:
            service = Service(SERVICE, version=NEW_VERSION if self._is_new else "1")

        @service.rpc
        async def weigh() -> Any:
            self._work("call")
            if self._release.kind == "good_canary" and self._chance.random() < COMMON_FAILURE_RATE:
                raise ConnectionError("a common dependency is unreliable")
            await self._process.application.sleep(0.005)  # Failing is faster than working.
            return "heavy" if self._has("contract") else 1

        @service.check(every=1.0)
        async def database() -> None:
            if self._has("critical"):
                raise ConnectionError("the database is unreachable")

        @service.leader_task
        async def lead(lease: Lease) -> None:
            while True:
                lease.check()
                self._release.record_work("leader", is_new=self._is_new)
                await self._process.application.sleep(0.25)

        self._declare_task_and_consumer(service)
        return service

    def _declare_task_and_consumer(self, service: Service) -> None:
        async def ship() -> None:
            self._work("task")

        async def ship_express(express: bool = False) -> None:
            self._work("task")

        async def track(code: int, event: Event[Any]) -> None:
            self._handle(event)

        async def track_any(code: int | list[int], event: Event[Any]) -> None:
            self._handle(event)

        task = service.task(name="ship", attempts=1, max_crashes=NEVER, max_interruptions=NEVER)
        task(ship_express if self._has_new_contracts else ship)
        consumer = service.on(TOPIC, group=SERVICE, durable=True, attempts=NEVER)
        consumer(track_any if self._has_new_contracts else track)

    def _work(self, work: str) -> None:
        self._release.record_work(work, is_new=self._is_new)
        if self._has("raising"):
            raise PermissionError("wrong database password")

    def _handle(self, event: Event[Any]) -> None:
        self._release.record_work("event", is_new=self._is_new)
        owner = Owner(self._process, session=None)  # The handler is too brief to overlap another.
        key = key_hash(event.key, event.position)
        self._events.begins(owner, SERVICE, event.position, key)
        self._events.ended(owner, SERVICE, event.position, key, is_handled=True)

    async def run(self, node: Node) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._split, node)
            nursery.start_soon(self._call, node)
            nursery.start_soon(self._write, node)

    async def _split(self, node: Node) -> None:
        """Create the traffic split, unless another process has, which may be rolled back by now."""
        share = self._release.share
        while share is not None and not node.routes.all() and not self._release.is_judged:
            with suppress(MicroosError):
                splits = {SERVICE: {NEW_VERSION: share}}
                await node.config.set("routes", splits, namespace="microos", if_version=0)
            await self._sleep(1.0)

    async def _call(self, node: Node) -> None:
        while not self._release.is_over:
            # A call without a key prefers this process's own instance.
            key = self._chance.choice((None, self._draw_key()))
            try:
                await node.call(WEIGH, key=key, timeout=1.0)
            except RemoteError, RemoteProtocolError:
                self._process.sim.sometimes("release.call_failed")
            except MicroosError as error:
                self._release.record_unserved(self._process.name, error)
            await self._sleep(CALL_INTERVAL)

    async def _write(self, node: Node) -> None:
        for number in count():
            await self._sleep(WRITE_INTERVAL if self._release.is_judged else EARLY_WRITE_INTERVAL)
            if self._release.is_over:
                return
            id = f"{self._process.name}.{self._process.boot}.parcel.{number}"
            keywords: dict[str, Any] = {"express": True} if self._has_new_contracts else {}
            with suppress(MicroosError):
                await node.tasks.enqueue(SHIP, id=id, **keywords)
                self._release.task_ids.append(id)
            code = [number] if self._has_new_contracts else number
            with suppress(MicroosError):
                await node.events.topic(TOPIC).publish(code, key=self._draw_key(), id=id)

    def _draw_key(self) -> str:
        return f"k{self._chance.randrange(200)}"

    async def _sleep(self, seconds: float) -> None:
        await self._process.clock.sleep_until(self._process.clock.now() + seconds)
