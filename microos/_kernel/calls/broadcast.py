"""Scatter-gather: sends the same request to every node and collects the responses.

    application, admin operation ─▶ scope check ─┬─▶ member: checks an admin operation's token again
                                                 └─▶ client

Members check an admin operation again, because the sender's copy of the policy may be outdated.
Clients don't, because they may lack the `auth` extra that it takes to verify a token.

Threads: node only.
"""

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Any

import msgspec
import trio

from microos._base.encoding.codec import Decoder
from microos._base.security.actors import actor, on_behalf_of
from microos._base.security.authorizer import Authorizer
from microos._base.timing.clock import Clock
from microos._kernel.calls.access_control import AccessControl
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.incoming import Handler, IncomingCall
from microos._kernel.calls.outgoing import command_flags
from microos._kernel.membership.directory import MemberDirectory
from microos.errors import MicroosError
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.rpc.messages import COMMAND, HandlerResponse


class Broadcaster(msgspec.Struct, frozen=True):
    """Calls every node of the cluster, and carries the parts that a `ClusterQuery` needs."""

    clock: Clock
    calls: CallDriver
    members: MemberDirectory
    access: Authorizer
    access_control: AccessControl

    async def call_all(
        self,
        endpoint: str,
        body: bytes,
        response_type: Any,
        timeout: float,
        *,
        nodes: Collection[str] | None = None,
    ) -> tuple[dict[str, Any], tuple[str, ...]]:
        """Call an endpoint on every node concurrently.

        Args:
            timeout: Seconds to wait for the responses.
            nodes: The IDs of the nodes to call, or None to call them all.

        Returns:
            The responses keyed by node name, and the names of the nodes that failed to respond.
        """
        decode: Decoder[Any] = Decoder(response_type)

        async def call(member: GossipMember, deadline: float) -> Any:
            response = await self.calls.attempt(member.node_id, endpoint, body, deadline)
            return decode(response.body)

        return await self.scatter_gather(call, timeout, nodes)

    async def scatter_gather[T](
        self,
        call: Callable[[GossipMember, float], Awaitable[T]],
        timeout: float,
        nodes: Collection[str] | None = None,
    ) -> tuple[dict[str, T], tuple[str, ...]]:
        """Like `call_all`, but `call` makes each request, given the member and the deadline."""
        deadline = self.clock.now() + timeout
        responses: dict[str, T] = {}

        async def call_one(member: GossipMember) -> None:
            with suppress(MicroosError):  # The node is reported as missing in the result.
                responses[member.name] = await call(member, deadline)

        # A node that has left isn't expected to respond, so it doesn't count as missing either.
        listed = listed_members(self.members.all())
        members = [member for member in listed if member.state is not MemberState.LEFT]
        if nodes is not None:
            members = [member for member in members if member.node_id in nodes]

        async with trio.open_nursery() as nursery:
            for member in members:
                # A dead node is reported as missing, without making the caller wait for it.
                if member.state is not MemberState.DEAD:
                    nursery.start_soon(call_one, member)

        missing = {member.name for member in members} - responses.keys()
        return responses, tuple(sorted(missing))


class ClusterQuery[T]:
    """An endpoint on which every node reports its own telemetry to authorized callers.

    Args:
        handler: Returns this node's encoded response.
        operation, scope: What a caller needs, as for `Authorizer.require_scope`.
        while_draining: Whether a node that is shutting down still responds.
    """

    def __init__(
        self,
        broadcaster: Broadcaster,
        endpoint: str,
        handler: Handler,
        response_type: Any,
        operation: str,
        scope: str,
        *,
        while_draining: bool = False,
    ) -> None:
        self._broadcaster = broadcaster
        self._endpoint = endpoint
        self._handler = handler
        self._response_type = response_type
        self._operation = operation
        self._scope = scope

        broadcaster.calls.serve(endpoint, self._serve, while_draining=while_draining)

    def authorize(self) -> None:
        """Raise `UnauthorizedError` unless the current actor may run the query."""
        self._broadcaster.access.require_scope(self._operation, self._scope)

    async def ask(
        self, body: bytes, timeout: float, *, nodes: Collection[str] | None = None
    ) -> tuple[dict[str, T], tuple[str, ...]]:
        """Authorize the current actor, and query the nodes. See `Broadcaster.call_all`."""
        self.authorize()
        return await self.collect(body, timeout, nodes=nodes)

    async def collect(
        self, body: bytes, timeout: float, *, nodes: Collection[str] | None = None
    ) -> tuple[dict[str, T], tuple[str, ...]]:
        """Like `ask`, but for background work, or if the actor has been authorized already."""
        decode: Decoder[T] = Decoder(self._response_type)
        calls = self._broadcaster.calls
        endpoint = self._endpoint

        who = actor.get()
        is_admin_command = who is not None and who.is_command and who.kind != "exempt"
        flags = command_flags()
        identity = None if who is None else who.identity
        token = "" if identity is None else self._broadcaster.access.token_of(identity)

        async def ask_node(node: GossipMember, deadline: float) -> T:
            if is_admin_command and not node.is_client:
                # Members authorize the command again, so they need its token. Clients don't.
                response = await calls.attempt(
                    node.node_id, endpoint, body, deadline, flags=flags, token=token
                )
            else:
                response = await calls.attempt(node.node_id, endpoint, body, deadline)
            return decode(response.body)

        return await self._broadcaster.scatter_gather(ask_node, timeout, nodes)

    async def _serve(self, call: IncomingCall) -> bytes | HandlerResponse:
        # Logs matter most during an outage, so a node that has no policy yet doesn't wait for one.
        if call.flags & COMMAND and self._broadcaster.access.mode == "enforce":
            with on_behalf_of(await self._broadcaster.access_control.authenticate(call)):
                self.authorize()
        return await self._handler(call)
