"""Re-encrypts stored values on the leader, so that an old secret can be retired."""

from collections.abc import Awaitable, Callable

from microos._base.security.keyring import Keyring
from microos._base.timing.clock import Clock
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.local.tasks import NodeTasks
from microos.errors import MicroosError

TIMEOUT = 5.0
"""Seconds that the leader waits for a read barrier, and between retries."""


class Reencryption:
    """Runs the features' re-encryption tasks whenever the primary secret may have changed."""

    def __init__(
        self, clock: Clock, tasks: NodeTasks, log: ReplicatedLog, keyring: Keyring | None
    ) -> None:
        self._clock = clock
        self._tasks = tasks
        self._log = log
        self._keyring = keyring
        self._registered: list[Callable[[], Awaitable[None]]] = []

    def register(self, task: Callable[[], Awaitable[None]]) -> None:
        """Add a task that encrypts a feature's stored values with the primary secret."""
        self._registered.append(task)

    def start(self, event: object) -> None:
        """Re-encrypt in the background if this node is the leader."""
        if self._keyring is not None and self._log.leads() and self._registered:
            self._tasks.spawn(self._retry_while_leading)

    async def _run_once(self) -> None:
        await self._log.barrier(timeout=TIMEOUT)
        for task in self._registered:
            await task()

    async def _retry_while_leading(self) -> None:
        while self._log.leads():
            try:
                await self._run_once()
                return
            except MicroosError:
                await self._clock.sleep(TIMEOUT)
