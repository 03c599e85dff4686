"""The health endpoints for rollouts and load balancers, which describe a whole machine.

    ready     May the rollout go on?    Every worker has started, and the member holds its data.
    serving   Can requests succeed?     A worker has started, and the quorum is within reach.

A request reaches an arbitrary worker, which therefore asks the others that share its data
directory. Workers that are stopping don't count, because the rest carry on without them. The
reasons contain no addresses or exception text, because anyone may request them.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from microos._base.encoding.codec import encode
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos.monitor._evidence.reports import HealthReports

STATUS = "microos.worker_status"
"""The internal endpoint that returns a worker's `WorkerStatus` to its siblings."""

TIMEOUT = 0.4
"""Seconds to wait for the list of siblings, and again for their responses.

Together they stay below one second, which is how long Kubernetes waits for a response by default.
"""

TURN_TIMEOUT = 2.0
"""Seconds to wait for the status of the other machines."""

STOPPING = "the node is stopping"


class WorkerStatus(msgspec.Struct, frozen=True):
    """One process's part of the health endpoints. An empty string means no such problem."""

    unready: str
    """Why the process isn't ready yet, or no longer."""
    outage: str = ""
    """Why its requests fail, although it has started."""
    has_started: bool = False
    is_stopping: bool = False
    runs_member: bool = False
    """Whether it runs the member of its data directory, or needs none."""
    is_agent: bool = False
    claims_turn: bool = False
    """Whether it is about to stop, or is asking whether it may (`take_turn_to_stop`)."""


class HealthEndpoints:
    """Evaluates the health endpoints. Each returns why it fails, or "" if it passes."""

    def __init__(self, kernel: Kernel, reports: HealthReports) -> None:
        self._kernel = kernel
        self._reports = reports
        self.unready_workers: Callable[[], int] = lambda: 0
        """Returns how many workers aren't ready, according to the supervisor of `microos run`."""
        self._claims_turn = False
        kernel.calls.serve(STATUS, self._serve, while_draining=True)

    async def ready(self) -> str:
        workers = await self._workers()
        staying = [each for each in workers if not each.is_stopping]
        if all(each.is_agent for each in staying):
            return STOPPING
        for each in staying:
            if each.unready:
                return each.unready
        if self.unready_workers():
            return "a worker is starting"
        if not any(each.runs_member for each in staying):
            return "the agent is being replaced; if that lasts, the log says why"
        return ""

    async def serving(self) -> str:
        staying = [each for each in await self._workers() if not each.is_stopping]
        if all(each.is_agent for each in staying):
            return STOPPING
        started = [each for each in staying if each.has_started]
        if all(each.is_agent for each in started):
            return next(each.unready for each in staying if not each.is_agent)
        return next((each.outage for each in started if each.outage), "")

    async def take_turn_to_stop(self) -> bool:
        """Return whether this member may stop now, because all others are ready and will stay.

        A release often reaches all machines at once. If their agents stopped together, no replica
        of the in-memory keys would be left. Each claims the turn **before** it asks the others, so
        of two that ask at the same time, at least one sees the other's claim and backs off.
        """
        kernel = self._kernel
        running = [each.node_id for each in kernel.members.possibly_running() if not each.is_client]
        others = sorted({*running, *kernel.log.configuration.members()} - {kernel.node_id})
        self._claims_turn = True
        responses, _ = await kernel.broadcaster.call_all(
            STATUS, b"", WorkerStatus, TURN_TIMEOUT, nodes=others
        )
        staying = [each for each in responses.values() if not (each.unready or each.claims_turn)]
        self._claims_turn = len(staying) == len(others)
        return self._claims_turn

    async def _workers(self) -> list[WorkerStatus]:
        """Return the status of this process, followed by those of its siblings."""
        siblings = await self._siblings()
        if siblings is None:
            return [self._own_status(), WorkerStatus("the data directory can't be read")]
        responses, _ = await self._kernel.broadcaster.call_all(
            STATUS, b"", WorkerStatus, TIMEOUT, nodes=siblings
        )
        silent = WorkerStatus("the agent or another worker is starting, or isn't responding")
        missing = len(siblings) - len(responses)
        return [self._own_status(), *responses.values(), *[silent] * missing]

    async def _siblings(self) -> Sequence[str] | None:
        clock = self._kernel.runtime.clock
        with suppress(OSError), clock.timeout(TIMEOUT):
            return await self._kernel.readiness.siblings()
        return None

    def _own_status(self) -> WorkerStatus:
        """Return this process's status. Each problem is a message, or empty if there is none."""
        kernel = self._kernel
        readiness = kernel.readiness
        registry = kernel.runtime.workers
        report = self._reports.readiness()
        fault = readiness.fault()

        phase = kernel.members.health.phase
        is_application_starting = kernel.tasks.holds_application
        if not readiness.is_ready:
            startup_problem = "the node is starting"
        elif is_application_starting:
            startup_problem = "the application is starting"
        else:
            startup_problem = ""

        # Each endpoint gives only one reason, so the more fundamental problem goes first: a broken
        # node or disk can cause all the others, and a lost quorum can make health checks fail.
        return WorkerStatus(
            unready=fault or report.summary or startup_problem,
            outage=fault or readiness.outage() or report.failing,
            has_started=phase != "starting" and not is_application_starting,
            is_stopping=phase == "draining",
            runs_member=not readiness.needs_directory_member,
            is_agent=registry is not None and registry.own.role == "agent",
            claims_turn=self._claims_turn,
        )

    async def _serve(self, call: IncomingCall) -> bytes:
        return encode(self._own_status())
