"""The internal endpoints that untrusted clients may call.

    untrusted client ─▶ connection: its service ─┐
                        request: its token ──────┴─▶ actor ─▶ handler ─▶ `access.require(…)`

An endpoint that isn't registered here rejects untrusted clients. A handler that is registered runs
with the client as the current actor, so the checks that a feature makes for its own process apply
to the client instead.
"""

from __future__ import annotations

from microos._base.types import is_untrusted
from microos._cluster.calls.driver import CallDriver
from microos._cluster.calls.incoming import Handler, IncomingCall
from microos._security.access import POLICY_LOAD_TIMEOUT, Actor, ActorKind, Authorizer, on_behalf_of
from microos.rpc.messages import COMMAND, CONSOLE, HandlerResponse


class ClientGateway:
    """Authenticates the internal requests of untrusted clients."""

    def __init__(self, calls: CallDriver, access: Authorizer) -> None:
        self._calls = calls
        self._access = access

    def serve(self, endpoint: str, handler: Handler, *, while_draining: bool = False) -> None:
        """Serve `endpoint` to untrusted clients. `handler` must authorize every request.

        Args:
            while_draining: See `CallDriver.serve`.
        """
        assert endpoint not in self._calls.untrusted_handlers
        self._calls.untrusted_handlers[endpoint] = self.as_caller(handler)

    def as_caller(self, handler: Handler) -> Handler:
        """Wrap a handler so that it runs with the sender of each request as the current actor."""

        async def authenticated(call: IncomingCall) -> bytes | HandlerResponse:
            with on_behalf_of(await self.authenticate(call)):
                return await handler(call)

        return authenticated

    async def authenticate(self, call: IncomingCall) -> Actor:
        """Identify the sender of a request. Long-running handlers repeat this as time passes.

        Raises:
            NoQuorumError: If this node hasn't loaded the policy yet.
        """
        access = self._access
        if not access.is_known:
            await access.learn(POLICY_LOAD_TIMEOUT)
        identity, token_error = await access.identify(call.token)
        if is_untrusted(call.caller):
            return Actor(identity, call.source, call.caller, token_error)
        kind: ActorKind = "command" if call.flags & COMMAND else "application"
        return Actor(
            identity, call.source, "", token_error, "console" if call.flags & CONSOLE else kind
        )
