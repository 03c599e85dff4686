"""Reads all of Celery's waiting tasks, and questions its workers, for its status commands.

A summary or a listing stops at a limit, which suits a person. A program that asks Celery whether a
task is scheduled already would draw the wrong conclusion, so nothing is left out here.
"""

from typing import Any

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._base.security.policy import CELERY_PREFIX
from microos._kernel.consensus.ask_member.queries import MemberQuery
from microos._kernel.execution.handle import Handle
from microos._kernel.writes.batches import in_batches
from microos.gossip.members import GossipMember
from microos.task._celery.worker_hooks import ENDPOINT
from microos.task._client.inspector import NAMES_MAX, SelectTasks, TaskInspector
from microos.task._client.store import TaskStore
from microos.task._records.celery_message import MessageKind
from microos.task._records.commands import ChangeTask
from microos.task._records.record import TaskState

TIMEOUT = 5.0
"""Seconds to wait for each response of a member."""

POLL_INTERVAL = 0.01


class SurveyTasks(msgspec.Struct, frozen=True, array_like=True):
    pass


class MessageBacklog(msgspec.Struct, frozen=True, array_like=True):
    kind: MessageKind
    count: int
    worker: str
    """The name of the oldest node that takes these messages, or empty if none does."""


class Survey(msgspec.Struct, frozen=True, array_like=True):
    backlogs: list[MessageBacklog]
    """The messages that have yet to start."""
    workers: list[str]
    """The names of the nodes that take such tasks, or still run some, oldest first."""


class TaskSurveyor(Handle):
    """Each method raises as `MemberQuery.query` does."""

    def __init__(self, store: TaskStore, inspector: TaskInspector) -> None:
        self._kernel = kernel = store.kernel
        self._clock = kernel.runtime.clock
        self._store = store
        self._state_machine = store.state_machine
        self._inspector = inspector
        self._queries: MemberQuery[SurveyTasks, Survey] = MemberQuery(
            kernel.any_member,
            "microos.task.survey",
            Decoder(SurveyTasks),
            Decoder(Survey),
            self._respond,
        )

    async def survey(self) -> Survey:
        """Describe the backlog and the workers. See also `require_readable`."""
        return await self._queries.query(SurveyTasks(), self._clock.now() + TIMEOUT)

    async def require_readable(self, names: list[str]) -> None:
        """Raise `UnauthorizedError` unless the caller may read these functions' tasks."""
        for name in names:
            self._kernel.access.require("task.read", name)

    async def select(self, kinds: list[MessageKind], state: TaskState) -> list[tuple[str, str]]:
        """Return the ID and the function of each message of these kinds that is in one state."""
        found: list[tuple[str, str]] = []
        for start in range(0, len(kinds), NAMES_MAX):
            some = kinds[start : start + NAMES_MAX]
            names = frozenset(each.function for each in some)
            request = SelectTasks(names, (state,), kinds=frozenset(some))
            while (page := await self._inspector.read(request, TIMEOUT)).selected:
                found += [(each.id, each.name) for each in page.selected]
                after = page.selected[-1].serial
                request = msgspec.structs.replace(request, after=after, until=page.last_serial)
        return found

    async def delete(self, tasks: list[tuple[str, str]], state: TaskState) -> int:
        """Delete those of `select`'s tasks that are still in that state. Return their number."""
        for name in sorted({name for _, name in tasks}):
            self._kernel.access.require("task.write", name)
        changes = [ChangeTask(id, name, "delete", state) for id, name in tasks]
        count = 0
        for batch in in_batches(changes, lambda change: (encode(change),)):
            count += (await self._store.submit(batch, TIMEOUT)).verdicts.count("done")
        return count

    async def node_names(self, timeout: float) -> list[str]:
        """Return the names of all nodes, as soon as this one knows the cluster, quorum or not."""
        members = self._kernel.members
        with self._clock.timeout(timeout):
            while self._kernel.settings.client and not members.with_log():
                await self._clock.sleep(POLL_INTERVAL)
        return [each.name for each in members.all()]

    async def ask(self, workers: list[str], question: bytes, timeout: float) -> dict[str, bytes]:
        """Return the answers of the workers that respond in time, in the order of `workers`."""
        kernel = self._kernel

        async def ask_one(member: GossipMember, deadline: float) -> bytes:
            return (await kernel.calls.attempt(member.node_id, ENDPOINT, question, deadline)).body

        nodes = {each.node_id for each in kernel.members.all() if each.name in workers}
        answers, _ = await kernel.broadcaster.scatter_gather(ask_one, timeout, nodes)
        return {name: answers[name] for name in workers if name in answers}

    async def _respond(self, request: SurveyTasks) -> Survey:
        table = self._state_machine.workers
        workers = table.state.workers

        backlogs = []
        for kind, count in self._state_machine.tasks.messages.items():
            session = next(iter(table.schedulable.get(kind.function, ())), None)
            worker = "" if session is None else workers[session].spec.node_name
            backlogs.append(MessageBacklog(kind, count, worker))

        names = []
        for _, record in sorted(workers.items()):
            functions = [each.function for each in record.attempts.values()]
            functions += record.spec.functions
            if any(each.name.startswith(CELERY_PREFIX) for each in functions):
                names.append(record.spec.node_name)
        return Survey(backlogs, names)


def surveyor_of(node: Any) -> Any:
    """Return a node's `TaskSurveyor`, with the same front end as that node."""
    return node.tasks._surveyor
