"""Decides whether this node holds the log of the Raft group, or observes the group.

    voters and `raft.learners` further nodes     hold the log              Group        group.py
    all other nodes, called observers            follow one of these       ClientGroup  client.py

The leader chooses the nodes that hold the log (`raft/autopilot.py`). A node that hears no leader,
or is not in the group yet, asks the others whether the group has a place for it. If not, it becomes
an observer. Once the configuration contains an observer, it begins a log and takes part.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from microos._base.clock import next_second
from microos._base.codec import Decoder, encode
from microos._base.types import NodeId
from microos._cluster.calls.driver import Incoming
from microos._cluster.consensus.group import Group
from microos._cluster.kernel import Kernel
from microos.errors import MicroosError
from microos.raft.autopilot import MemberView, holders
from microos.raft.configuration import voters

PLACE = "microos.place"
"""Endpoint of members: returns whether the group includes the caller, or has room for it."""

TIMEOUT = 2.0
"""Longest wait for the answer [s]."""

_decode: Decoder[bool] = Decoder(bool)


class Place:
    """The place of this node in the Raft group.

    Args:
        wait_member: Waits for the Raft group of this node, until a deadline.
        members: Returns the members as the autopilot sees them.
    """

    def __init__(
        self,
        kernel: Kernel,
        *,
        wait_member: Callable[[float], Awaitable[Group]],
        members: Callable[[], Mapping[NodeId, MemberView]],
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._random = kernel.runtime.random("place")
        self._wait_member = wait_member
        self._members = members
        kernel.serve(PLACE, self._answer, while_draining=True)

    async def _answer(self, call: Incoming) -> bytes:
        group = await self._wait_member(call.deadline)
        # A member that is cut off does not know the present configuration.
        await group.barrier(call.deadline)
        configuration = group.machines.configuration
        if call.caller in configuration.members():
            return encode(True)
        copies = holders(configuration, self._members())
        return encode(len(copies) < self._kernel.settings.raft.copies)

    async def wait_lost(self, group: Group) -> None:
        """Wait until the group has no place for this node. Look every second."""
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            configuration = group.machines.configuration
            if group.consensus.hears_leader and self._kernel.node in configuration.members():
                continue
            able = self._kernel.with_log()
            # Ask a voter if possible, so that a faulty member without a vote excludes no other one.
            able = [node for node in able if node in voters(configuration)] or able
            if not able:
                continue
            deadline = self._clock.now() + TIMEOUT
            try:
                reply = await self._kernel.attempt(self._random.choice(able), PLACE, b"", deadline)
                if not _decode(reply.body):
                    return
            except MicroosError:
                pass  # The next round asks another member.
