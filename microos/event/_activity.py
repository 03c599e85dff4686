"""Tells `testing.run_tasks` what only this node knows about its handlers.

Threads: node only.
"""

import msgspec

from microos._base.encoding.codec import encode
from microos._base.types import NodeId
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.kernel import Kernel
from microos.event._groups.node_groups import ConsumerGroups
from microos.event._messages.transient import MessageActivity, MessageBus

ENDPOINT = "microos.event.activity"


class HandlerActivity(msgspec.Struct, frozen=True, array_like=True):
    """The response of `ENDPOINT`."""

    messages: MessageActivity
    unordered_groups: tuple[str, ...]
    """The groups in which a failing event doesn't hold up the others with its key."""


def serve_activity(kernel: Kernel, messages: MessageBus, groups: ConsumerGroups) -> None:
    def report(body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        unordered = {each.declared.group for each in groups.consumers if not each.declared.ordered}
        return encode(HandlerActivity(messages.activity(), tuple(sorted(unordered))))

    kernel.calls.serve_inline(ENDPOINT, report)
