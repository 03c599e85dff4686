"""The caller's side of a call: arguments for `CallDriver.post`, and its outcome.

Threads: any. These objects move along with their call, which only one thread works on at a time.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from microos._base.security.actors import actor
from microos._kernel.calls.streams import ItemReceiver, ItemSender
from microos._kernel.execution.scheduler import Waiter
from microos.errors import MicroosError
from microos.rpc.messages import COMMAND, CONSOLE, RETURNS_ITEMS, TAKES_ITEMS, ResponseFrame

Outcome = ResponseFrame | MicroosError
OutcomeWaiter = Waiter[ResponseFrame]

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
        flags = 0
        if self.results is not None:
            flags |= RETURNS_ITEMS
        if self.arguments is not None:
            flags |= TAKES_ITEMS
        return flags

    @property
    def have_started(self) -> bool:
        """Whether an item has been sent in either direction, which rules out a retry."""
        return any(end is not None and end.has_started for end in (self.arguments, self.results))


def command_flags() -> int:
    """Return the call flags that tell the callee whether an admin operation is calling."""
    who = actor.get()
    if who is None or who.kind == "application":
        return 0
    return COMMAND | CONSOLE if who.kind == "console" else COMMAND
