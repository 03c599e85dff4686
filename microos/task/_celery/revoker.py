"""Submits Celery's revocations, and stops those of its tasks that have started already."""

from typing import Any

from microos._base import limits
from microos._kernel.execution.handle import Handle
from microos.task._client.store import TaskStore
from microos.task._records.commands import RevokeIds, TerminateTask

TIMEOUT = 5.0
"""Seconds to wait for each command to be committed."""

RESOURCE = "celery.revoked"
"""The policy guards revocations as if they were in a bucket of this name."""


class TaskRevoker(Handle):
    """Each method is safe to repeat, and raises as `TaskStore.submit` does."""

    def __init__(self, store: TaskStore) -> None:
        self._kernel = store.kernel
        self._store = store

    async def revoke(self, digests: list[bytes]) -> None:
        await self._kernel.log.wait_joined(self._kernel.runtime.clock.now() + TIMEOUT)
        self._kernel.access.protect_celery("kv.write", RESOURCE)
        self._kernel.access.require("kv.write", RESOURCE)
        for start in range(0, len(digests), limits.KV_BULK_KEYS):
            request = RevokeIds(tuple(digests[start : start + limits.KV_BULK_KEYS]))
            await self._store.submit([request], TIMEOUT)

    async def terminate(self, id: str, name: str) -> None:
        self._kernel.access.require("task.write", name)
        await self._store.submit([TerminateTask(id, name)], TIMEOUT)


def revoker_of(node: Any) -> Any:
    """Return a node's `TaskRevoker`, with the same front end as that node."""
    return node.tasks._revoker
