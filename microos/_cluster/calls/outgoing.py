"""What a caller passes to `Calls.post` and `Calls.attempt`, and how it waits for the outcome."""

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
"""Whether a call fails when gossip declares its callee dead, or a function that decides it then.

Application calls usually stay in flight: a process that holds the GIL or is stopped looks dead, but
it will still respond. The cluster's own requests fail, because they can be repeated elsewhere.
"""


class CallerStreams(msgspec.Struct, frozen=True):
    """The streams of a call at its caller."""

    arguments: ItemSender | None
    results: ItemReceiver[Any] | None

    @property
    def flags(self) -> int:
        return (self.results is not None and RETURNS_ITEMS) | (
            self.arguments is not None and TAKES_ITEMS
        )

    @property
    def have_begun(self) -> bool:
        """Whether an item was sent in either direction. The call cannot be repeated then."""
        return any(end is not None and end.has_begun for end in (self.arguments, self.results))


class OutcomeWaiter:
    """Lets one task wait for one outcome. Pass `settle` to `post` as `done`.

    Hot path: the task is parked and rescheduled, without an event or a channel.
    """

    __slots__ = ("_outcome", "_task")

    def __init__(self) -> None:
        self._outcome: Outcome | None = None
        self._task: trio.lowlevel.Task | None = None

    @property
    def is_settled(self) -> bool:
        """Whether there is an outcome; the task may not have resumed yet."""
        return self._outcome is not None

    def settle(self, outcome: Outcome) -> None:
        """Resume the task with this outcome. Call it once."""
        self._outcome = outcome
        if self._task is not None:
            trio.lowlevel.reschedule(self._task)

    async def wait(self, cancel: Callable[[], object]) -> ResponseFrame:
        """Return the answer, or raise the error. `cancel` is called if the task is cancelled."""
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
