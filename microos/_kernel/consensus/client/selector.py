"""Decides which member a client follows. Any member is correct, but some are faster.

A client without a stream picks a member that hasn't failed recently, in its own region if it can.
A worker prefers its own agent, and other clients choose at random, which spreads the streams.

A client with a working stream moves to a better member in two cases. If it sends many commands,
it moves to the leader, which saves two messages per command. If it has failed over to another
region, it returns when it can. Either way it probes the new member first, and stays if that fails.

Threads: node only. Senders also use the two public attributes, for which a lost update is harmless.
"""

from math import inf

from microos._base.types import NodeId
from microos._kernel.consensus.ask_member.chooser import MemberChooser
from microos._kernel.consensus.feed.protocol import FRESHNESS, VACANCY, decode_vacancy
from microos._kernel.consensus.parts import GroupParts
from microos.errors import MicroosError

FAILED_MEMBER_BACKOFF = 30.0
"""Seconds for which a client avoids a member after a failure."""

BUSY_COMMANDS = 50
"""A client that submits this many commands between two freshness checks counts as busy."""

PROBE_TIMEOUT = 0.5
"""Seconds that a client waits for a better member's response. It must not delay the next check."""


class MemberSelector:
    """Picks the member to follow after a failure, and looks for a better one in between."""

    def __init__(self, parts: GroupParts) -> None:
        runtime = parts.local.runtime
        self._clock = runtime.clock
        self._calls = parts.transport.calls
        self._members = parts.members
        self._chooser = MemberChooser(self._clock, runtime.random("client"), FAILED_MEMBER_BACKOFF)
        self._probe_leader_after = -inf

        self.recent_commands = 0
        """The number of commands submitted since the last `probe_leader`."""
        self.has_choice = len(self._members.with_log()) > 1
        """Whether there is more than one member to choose from."""

    def members_changed(self) -> None:
        self.has_choice = len(self._members.with_log()) > 1

    def choose(self) -> NodeId | None:
        """Return the member to follow next, or None if no member is known."""
        candidates = self._healthy_in_region() or self._members.with_log()
        return self._chooser.choose(candidates, self._members.nearest)

    def report_failure(self, member: NodeId) -> None:
        self._chooser.report_failure(member)

    async def probe_leader(
        self, current: NodeId, leader: NodeId | None, checked_at: float
    ) -> NodeId | None:
        """Return the leader if this client should move to it. Call this after each freshness check.

        Args:
            checked_at: When that check started.
        """
        is_busy = self.recent_commands >= BUSY_COMMANDS
        self.recent_commands = 0
        if not is_busy or leader is None or leader == current:
            return None
        if checked_at < self._probe_leader_after:
            return None

        # The leader serves only a limited number of busy clients, so ask whether it has room.
        try:
            reply = await self._calls.attempt(leader, VACANCY, b"", checked_at + PROBE_TIMEOUT)
            if not decode_vacancy(reply.body):
                return None
        except MicroosError:
            return None

        # If the leader's stream turns out not to work, we fail over, and are soon busy again. Going
        # straight back to the leader would make us oscillate.
        self._probe_leader_after = self._clock.now() + FAILED_MEMBER_BACKOFF
        return leader

    async def probe_own_region(self, current: NodeId) -> NodeId | None:
        """Return a working member in this node's region, if `current` is in another one."""
        if current in self._members.with_log_in_region():
            return None
        nearby = self._chooser.choose(self._healthy_in_region(), self._members.nearest)
        if nearby is None:
            return None

        # A freshness check only succeeds if the member can reach a majority.
        try:
            await self._calls.attempt(nearby, FRESHNESS, b"", self._clock.now() + PROBE_TIMEOUT)
        except MicroosError:
            self._chooser.report_failure(nearby)
            return None
        return nearby

    def _healthy_in_region(self) -> list[NodeId]:
        members = self._members.with_log_in_region()
        return [member for member in members if not self._chooser.is_avoided(member)]
