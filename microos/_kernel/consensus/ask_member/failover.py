"""Sends an idempotent request to one member, and fails over to the others.

    preferred members ─▶ this node, if it has a log ─▶ the member that it follows ─▶ any member

Each attempt goes to the first of these that hasn't failed recently. An attempt that goes unanswered
may still have been carried out, so a request must be safe to repeat.
"""

from collections.abc import Awaitable, Callable, Sequence
from math import inf

import msgspec

from microos._base.timing.backoff import Backoff
from microos._base.types import NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.consensus.ask_member.chooser import MemberChooser
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos.errors import (
    MicroosError,
    NoQuorumError,
    UnavailableError,
    UncertainError,
)

RETRY_DELAYS = Backoff(0.05, 0.05)
"""The default number of seconds between a failure and the next attempt."""

UNTIL_DEADLINE = Backoff(inf, inf)
"""Timeouts that let each attempt use all of the remaining time."""

FAILED_MEMBER_BACKOFF = 10.0
"""Seconds for which a member is avoided after a failure."""

BEST_EFFORT_MEMBERS = 3
"""The number of members that `AnyMember.ask` tries."""


def is_verdict(error: MicroosError) -> bool:
    """Return whether an error is the member's response, rather than its failure to give one."""
    return not isinstance(error, UnavailableError | UncertainError)


def never_final(error: MicroosError) -> bool:
    """Return False, so that a request is offered to the next member after any error."""
    return False


class AnyMember(msgspec.Struct, frozen=True):
    """Sends a request to whichever member responds, from a node in any role.

    It also carries the parts from which a feature builds its own `MemberAsker` or `MemberQuery`.
    """

    local: LocalNode
    calls: CallDriver
    members: MemberDirectory
    log: ReplicatedLog
    explain: Callable[[], str]
    """Returns why this node can't serve requests, for error messages."""

    async def ask(
        self,
        endpoint: str,
        body: bytes,
        timeout: float,
        *,
        attempt_timeout: float = inf,
        prefer: Sequence[NodeId] = (),
        is_final: Callable[[MicroosError], bool] = is_verdict,
    ) -> bytes:
        """Offer an idempotent request to a few members in turn, and return the first response.

        This never waits for the cluster to form or recover, because telemetry matters most during
        an outage and must not delay a shutdown. `MemberAsker` has the other arguments and errors.

        Args:
            timeout: Seconds for all attempts.
            attempt_timeout: Seconds after which a silent member is given up for the next one.
        """

        async def attempt(member: NodeId, until: float) -> bytes:
            reply = await self.calls.attempt(member, endpoint, body, until)
            return reply.body

        asker = MemberAsker(
            self,
            endpoint,
            is_final=is_final,
            timeouts=Backoff(attempt_timeout, attempt_timeout),  # The timeout never grows.
            members_max=BEST_EFFORT_MEMBERS,
        )
        return await asker.ask(attempt, self.local.runtime.clock.now() + timeout, prefer=prefer)


class MemberAsker:
    """Chooses the member for each attempt of a request, and remembers which ones have failed.

    Args:
        endpoint: Names the request in error messages.
        is_final: Selects the errors that are raised instead of being retried on another member.
        timeouts: Seconds to wait for a member's response. Each expiry advances to the next value.
            `Patience` stretches them while the cluster is slow.
        wait: Additional seconds for each attempt, if the request is a long poll.
        delays: Seconds between a failure and the next attempt.
        waits_for_join: Whether to hold requests back until this node has joined a cluster.
        members_max: If set, try up to this many members, once each, and don't wait for others to
            appear. Otherwise, keep trying until the deadline.
    """

    def __init__(
        self,
        any_member: AnyMember,
        endpoint: str,
        *,
        is_final: Callable[[MicroosError], bool] = is_verdict,
        timeouts: Backoff = UNTIL_DEADLINE,
        wait: float = 0.0,
        delays: Backoff = RETRY_DELAYS,
        waits_for_join: bool = False,
        members_max: int | None = None,
    ) -> None:
        self._node_id = any_member.local.node_id
        self._members = any_member.members
        self._log = any_member.log
        self._explain = any_member.explain
        self._clock = any_member.local.runtime.clock
        self._endpoint = endpoint
        self._is_final = is_final
        self._timeouts = timeouts
        self._long_poll_wait = wait
        self._delays = delays
        self._waits_for_join = waits_for_join
        self._members_max = members_max
        # The chooser outlives each request, so later ones also avoid a member that has failed.
        self._chooser = MemberChooser(
            self._clock, any_member.local.runtime.random("ask_member"), FAILED_MEMBER_BACKOFF
        )

    async def ask[R](
        self,
        attempt: Callable[[NodeId, float], Awaitable[R]],
        deadline: float,
        *,
        prefer: Sequence[NodeId] = (),
    ) -> R:
        """Return the result of the first attempt that succeeds, or raise the first final error.

        Args:
            attempt: Sends the request, given a member and the deadline for that attempt.
            deadline: The deadline for all attempts, in seconds on the node's clock.
            prefer: The members to try first, in order.

        Raises:
            NoQuorumError: If no member served the request.
        """
        excluded: set[NodeId] = set()  # With `members_max`, the members that have had their try.
        failure_count = 0  # Selects the delay before the next attempt.
        timeout_count = 0  # The attempts that ran out of time, which selects the next timeout.

        while True:
            if self._waits_for_join:
                await self._log.wait_joined(deadline)
            member = self._choose(prefer, excluded)
            timeout = self._timeouts.delay(timeout_count) * self._members.patience.factor
            attempt_deadline = min(deadline, self._clock.now() + self._long_poll_wait + timeout)

            try:
                if member is None:
                    # Handle this like a failed attempt, because a member may yet appear.
                    raise UnavailableError("no member is reachable")
                return await attempt(member, attempt_deadline)
            except MicroosError as error:
                if self._is_final(error):
                    raise

                if member is not None:
                    self._chooser.report_failure(member)
                    if self._members_max is not None:
                        excluded.add(member)

                retry_at = self._clock.now() + self._delays.delay(failure_count)
                if retry_at >= deadline or self._has_tried_enough(prefer, excluded):
                    raise self._no_member_error(error) from error

            failure_count += 1
            if self._clock.now() >= attempt_deadline:
                timeout_count += 1
            await self._clock.sleep_until(retry_at)

    def forget_failures(self) -> None:
        self._chooser.forget_failures()

    def _choose(self, prefer: Sequence[NodeId], excluded: set[NodeId]) -> NodeId | None:
        this_node = [] if self._log.member_group is None else [self._node_id]
        for member in (*prefer, *this_node, self._log.followed):
            if member is None or member in excluded:
                continue
            if not self._chooser.is_avoided(member):
                return member
        members = self._members.with_log() + this_node
        return self._chooser.choose([each for each in members if each not in excluded])

    def _has_tried_enough(self, prefer: Sequence[NodeId], excluded: set[NodeId]) -> bool:
        if self._members_max is None:
            return False
        return len(excluded) >= self._members_max or self._choose(prefer, excluded) is None

    def _no_member_error(self, last: MicroosError) -> NoQuorumError:
        message = f"no member could serve {self._endpoint} in time: {last}"
        reason = self._explain()
        if reason and reason not in message:
            message += f"; {reason}"
        return NoQuorumError(message)
