"""Linearizable reads of state that isn't replicated to clients and observers.

    node with a log     query ─▶ read barrier ─▶ its own state machine
    client, observer    query ─▶ call to a member ─▶ read barrier ─▶ the member's state machine
                                        └─ error or timeout ─▶ the next member

A state machine that is registered with `members_only=True` is omitted from the snapshots and
commands that clients and observers receive. These nodes modify such a state machine with
`kernel.log.execute` as usual, but read it through a `MemberQuery`. A member that can't confirm that
its own state is current, for example because its disk is full, also forwards its queries to other
members. A query can opt out of the barrier with `tolerates_lag`, and is then responsible for
its own consistency.

Threads: node only.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from microos._base.encoding.codec import Decoder, encode
from microos._base.timing.backoff import Backoff
from microos._base.types import NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.ask_member.failover import AnyMember, MemberAsker, never_final
from microos.errors import MicroosError
from microos.rpc.messages import LONG_POLL

MEMBER_TIMEOUTS = Backoff(1.0, inf)
"""Seconds to wait for a member's response.

The timeout doubles each time it expires, so that a large response can still be transferred over a
slow link.
"""


class MemberQuery[Q, R]:
    """An endpoint for linearizable reads of a members-only state machine.

    Args:
        respond: Computes the response on a node whose state includes every change that was
            committed before `query` was called. It may run more than once for one request.
        tolerates_lag: Returns whether a request can be served from this member's state even if that
            is a few entries behind. The read barrier, which takes a round trip to a majority, is
            then skipped unless the replica is stale.
        prepare: Runs between the read barrier and `respond`, and may wait until the deadline that
            it is given.
        wait: The maximum number of seconds that `respond` waits, if it is a long poll.
        is_final: Selects the errors that are raised instead of being retried on another member.
    """

    def __init__(
        self,
        any_member: AnyMember,
        endpoint: str,
        decode_request: Decoder[Q],
        decode_response: Decoder[R],
        respond: Callable[[Q], Awaitable[R]],
        *,
        tolerates_lag: Callable[[Q], bool] = lambda request: False,
        prepare: Callable[[Q, float], Awaitable[None]] | None = None,
        wait: float = 0.0,
        is_final: Callable[[MicroosError], bool] = never_final,
    ) -> None:
        self._any_member = any_member
        self._asker = MemberAsker(
            any_member,
            endpoint,
            is_final=is_final,
            timeouts=MEMBER_TIMEOUTS,
            wait=wait,
            waits_for_join=True,
        )
        self._endpoint = endpoint
        self._decode_request = decode_request
        self._decode_response = decode_response
        self._respond = respond
        self._tolerates_lag = tolerates_lag
        self._prepare = prepare
        self._wait = wait

        # A client never holds the state, so it only asks. Any other node may have to respond.
        if not any_member.local.settings.client:
            # A draining member may be the only one, as when a single machine's agent is replaced.
            any_member.calls.serve(endpoint, self._serve, while_draining=True)

    async def query(self, request: Q, deadline: float, *, prefer: NodeId | None = None) -> R:
        """Run the query locally if possible, and otherwise on the first member that responds.

        Args:
            deadline: The deadline on the node's clock, in seconds.
            prefer: The member to try first.

        Raises:
            NoQuorumError: If no member could confirm its state in time, or this node has stopped.
        """
        preferred = () if prefer is None else (prefer,)
        return await self._asker.ask(partial(self._attempt, request), deadline, prefer=preferred)

    def forget_failures(self) -> None:
        """Stop avoiding the members that have failed, because the fault may not be theirs."""
        self._asker.forget_failures()

    async def _attempt(self, request: Q, member: NodeId, until: float) -> R:
        sent_at = self._any_member.local.runtime.clock.now()
        if member == self._any_member.local.node_id:
            response = await self._confirm_and_respond(request, until)
        else:
            response = await self.ask_once(self._any_member.calls, request, member, until)
        if not self._wait:
            self._any_member.members.patience.record_response(sent_at)
        return response

    async def ask_once(self, calls: CallDriver, request: Q, member: NodeId, until: float) -> R:
        """Send a query to one other member, with the caller's own driver. Threads: any."""
        flags = LONG_POLL if self._wait else 0
        reply = await calls.attempt(member, self._endpoint, encode(request), until, flags=flags)
        return self._decode_response(reply.body)

    async def _serve(self, call: IncomingCall) -> bytes:
        request = self._decode_request(call.body)
        return encode(await self._confirm_and_respond(request, call.deadline))

    async def _confirm_and_respond(self, request: Q, deadline: float) -> R:
        log = self._any_member.log
        if log.is_stale or not log.is_local or not self._tolerates_lag(request):
            await log.member_barrier(deadline)
        if self._prepare is not None:
            await self._prepare(request, deadline)
        return await self._respond(request)
