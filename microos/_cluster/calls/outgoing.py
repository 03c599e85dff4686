"""The caller's side of a call: arguments for `CallDriver.post`, and waiting for the outcome."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import trio

from microos._cluster.calls.streams import ItemReceiver, ItemSender
from microos.errors import MicroosError
from microos.rpc.messages import RETURNS_ITEMS, TAKES_ITEMS, ResponseFrame

Outcome = ResponseFrame | MicroosError

FailIfPeerDead = bool | Callable[[], bool]
"""Whether to fail a call if gossip declares the callee dead. If this is a callable, it is evaluated
each time that happens.

Application calls usually remain in flight, because a process that is suspended or is holding the
GIL appears dead but will eventually respond. Internal requests fail immediately, because they can
be retried on another node.
"""


class CallerStreams(msgspec.Struct, frozen=True):
    """The caller's ends of a call's streams."""

    arguments: ItemSender | None
    results: ItemReceiver[Any] | None

    @property
    def flags(self) -> int:
        return (self.results is not None and RETURNS_ITEMS) | (
            self.arguments is not None and TAKES_ITEMS
        )

    @property
    def have_started(self) -> bool:
        """Whether an item has been sent in either direction, which rules out a retry."""
        return any(end is not None and end.has_started for end in (self.arguments, self.results))


class OutcomeWaiter:
    """Lets one task wait for one outcome. Pass `settle` to `post` as `done`.

    This is on the hot path, so it parks and reschedules the task directly instead of using an
    event.
    """

    __slots__ = ("_outcome", "_task")

    def __init__(self) -> None:
        self._outcome: Outcome | None = None
        self._task: trio.lowlevel.Task | None = None

    @property
    def is_settled(self) -> bool:
        """Whether the outcome has arrived, even if the task hasn't resumed yet."""
        return self._outcome is not None

    def settle(self, outcome: Outcome) -> None:
        """Wake the task with `outcome`. This must be called at most once."""
        self._outcome = outcome
        if self._task is not None:
            trio.lowlevel.reschedule(self._task)

    async def wait(self, cancel: Callable[[], object]) -> ResponseFrame:
        """Return the response or raise the error. If the task is cancelled, call `cancel`."""
        if self._outcome is not None:
            await trio.lowlevel.checkpoint()
        else:

            def abort(_: object) -> trio.lowlevel.Abort:
                cancel()
                return trio.lowlevel.Abort.SUCCEEDED

            self._task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(abort)
        outcome = self._outcome
        assert outcome is not None
        if isinstance(outcome, MicroosError):
            raise outcome
        return outcome
