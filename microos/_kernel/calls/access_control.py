"""Connects a node's authorization policy to its internal endpoints and its waiting tasks.

Threads: node only.
"""

from contextlib import AbstractContextManager

from microos._base.security.actors import Actor, ActorKind, on_behalf_of
from microos._base.security.authentication import TokenRecipient
from microos._base.security.authorizer import POLICY_LOAD_TIMEOUT, Authorizer
from microos._kernel.calls.incoming import Handler, IncomingCall
from microos._kernel.execution.scopes import CancelScopes
from microos.rpc.messages import COMMAND, CONSOLE, HandlerResponse


class AccessControl:
    """Identifies the callers of internal endpoints, and interrupts waits on policy changes."""

    def __init__(self, policy: Authorizer) -> None:
        self._policy = policy
        self._waits = CancelScopes()
        policy.on_change(self._waits.cancel)

    def until_rules_change(self) -> AbstractContextManager[object]:
        """Cancel the `with` block on a policy change, so that the caller can reauthorize."""
        return self._waits.open()

    def as_caller(self, handler: Handler) -> Handler:
        """Wrap a handler so that it runs with the sender of each request as the current actor."""

        async def authenticated(call: IncomingCall) -> bytes | HandlerResponse:
            with on_behalf_of(await self.authenticate(call)):
                return await handler(call)

        return authenticated

    async def authenticate(self, call: IncomingCall) -> Actor:
        """Identify the sender of a request.

        Raises:
            NoQuorumError: If this node hasn't loaded the policy yet.
        """
        if not self._policy.is_known:
            await self._policy.authority.load_policy(POLICY_LOAD_TIMEOUT)
        recipient = TokenRecipient(call.caller, call.endpoint)
        identity, token_error = await self._policy.identify(call.token, recipient)
        return Actor(identity, call.source, token_error=token_error, kind=_actor_kind(call))


def _actor_kind(call: IncomingCall) -> ActorKind:
    """Return on whose behalf a node says that it is calling."""
    if call.flags & CONSOLE:
        return "console"
    if call.flags & COMMAND:
        return "command"
    return "application"
