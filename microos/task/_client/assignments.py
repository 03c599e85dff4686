"""The long poll through which a worker learns from a member what to start and what to stop.

A member that is a few entries behind only delays the news, so most polls need no read barrier. What
a worker must never see is a state older than one that it has acted on, because that may still list
an attempt that it has since handed back. Each poll therefore carries the position of the previous
response, and a member that hasn't reached it catches up first ("monotonic reads" in Terry et al.,
"Session Guarantees for Weakly Consistent Replicated Data", 1994).
"""

from math import inf
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._kernel.consensus.ask_member.queries import MemberQuery
from microos.task._client.store import POLL_WAIT, TaskStore
from microos.task._records.record import Checkpoint, Number, TaskOrigin, id_of

RESPONSE_BYTES = 4 * limits.MIB
"""The size of the tasks after which a response leaves further ones to the next poll."""


class Assignment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One attempt of a task."""

    id: str
    name: str
    fence: int
    arguments: bytes = b""
    span: bytes = b""
    attempt: int = 1
    setbacks: int = 0
    """The number of failures and crashes so far, from which the backoff follows."""
    expires: float | None = None
    is_strict: bool = False
    """Whether to decline the task if it has unknown fields, because other code may know them."""
    was_declined: bool = False
    origin: TaskOrigin = (0, 0.0)
    steps: dict[str, bytes] = {}
    """The results and rejections that earlier attempts have stored, by step."""
    compensations: list[str] = []
    """The names of the compensations that they have registered."""
    may_run_steps: bool = True
    """False if the remaining space is needed by the sagas that have already started."""
    failures: int = 0
    """How many of the function's `attempts` the task has used up."""
    is_compensation: bool = False
    priority: int = 0
    interruptions: int = 0
    checkpoint: Checkpoint | None = None
    retried_at: float | None = None
    """The Unix time at which somebody last retried the task after it had finished, if ever."""


class PollAssignments(msgspec.Struct, frozen=True, array_like=True):
    session: Number
    accepted: Number
    """The highest fencing number that the worker has accepted."""
    stopping: Annotated[frozenset[Number], msgspec.Meta(max_length=1 << 20)]
    """The cancelled attempts that the worker already knows about."""
    position: Number = 0
    """The `position` of the previous response, or 0 after the worker has registered or paused."""


class WorkerNews(msgspec.Struct, frozen=True, array_like=True):
    is_registered: bool
    """False if the worker's session has ended, or a restore has replaced the workers."""
    assigned: list[Assignment] = []
    """In ascending order of their fencing numbers."""
    cancelled: list[Assignment] = []
    position: Number = 0
    """The index of the last log entry that the member had applied."""
    processes: int = 1
    """How many attempts the worker may run in child processes at once."""


class AssignmentFeed:
    """Polls for this node's worker, and serves the polls of other nodes' workers."""

    def __init__(self, store: TaskStore) -> None:
        self._store = store
        self._state_machine = store.state_machine
        self._session: int | None = None
        """The session of this node's latest poll."""
        self._polls = MemberQuery(
            store.kernel.any_member,
            "microos.task.assignments",
            Decoder[PollAssignments](PollAssignments),
            Decoder[WorkerNews](WorkerNews),
            self._respond,
            tolerates_lag=self._has_reached,
            wait=POLL_WAIT,
        )

    async def poll(self, request: PollAssignments) -> WorkerNews:
        """Wait for news, for as long as it takes to find a member that has a leader."""
        if request.session != self._session:
            # The outage that ended the last session failed our polls too. The member that has just
            # registered us works, whereas the others may still be cut off.
            self._session = request.session
            self._polls.forget_failures()
        return await self._polls.query(request, inf)

    def _has_reached(self, request: PollAssignments) -> bool:
        # A worker that sends no position has registered or paused since its last response, and only
        # a read barrier ensures that this member knows of that.
        return 0 < request.position <= self._applied()

    def _applied(self) -> int:
        applied, _ = self._store.kernel.log.progress()
        return applied

    async def _respond(self, request: PollAssignments) -> WorkerNews:
        news = self._collect(request)
        if news.assigned or news.cancelled or not news.is_registered:
            return news
        await self._store.wait_for_change([request.session], POLL_WAIT)
        return self._collect(request)

    def _collect(self, request: PollAssignments) -> WorkerNews:
        """Return the worker's attempts that it hasn't accepted, and those that it has to stop."""
        worker = self._state_machine.workers.state.workers.get(request.session)
        if worker is None:
            return WorkerNews(is_registered=False)

        processes = self._state_machine.workers.process_capacity(worker.spec)
        news = WorkerNews(is_registered=True, position=self._applied(), processes=processes)
        task_bytes = 0
        for fence, attempt in worker.attempts.items():
            if attempt.is_cancelled:
                if fence not in request.stopping:  # The worker hasn't heard of this yet.
                    name = attempt.function.name
                    news.cancelled.append(Assignment(id_of(attempt.key), name, fence))
            elif fence <= request.accepted:
                pass  # The worker has this attempt already.
            elif task_bytes >= RESPONSE_BYTES:
                # A full response takes no further attempt, however small. The worker acknowledges
                # only its highest fencing number, so it would never get one that we skip.
                pass
            else:
                task = self._state_machine.tasks[attempt.key]
                task_bytes += len(self._state_machine.tasks.state.records[attempt.key])
                assignment = Assignment(
                    id=id_of(attempt.key),
                    name=task.name,
                    fence=fence,
                    arguments=task.payload,
                    span=task.span,
                    attempt=task.attempts,
                    setbacks=task.failures + task.crashes,
                    failures=task.failures,
                    interruptions=task.interruptions,
                    checkpoint=task.checkpoint,
                    retried_at=task.enqueued if task.retried_origin else None,
                    is_compensation=task.compensates is not None,
                    expires=task.expires,
                    priority=task.priority,
                    was_declined=bool(task.routing.declines.fingerprints),
                    is_strict=self._state_machine.workers.may_be_strict(
                        task, attempt.function, self._state_machine.uptime
                    ),
                    origin=task.origin,
                    may_run_steps=self._state_machine.tasks.may_run_steps(task),
                    steps={each.name: each.data for each in task.steps},
                    compensations=[each.name for each in task.compensations],
                )
                news.assigned.append(assignment)
        return news
