"""Reports a denied request: as an event for operators, and as an error for the caller.

Threads: any.
"""

from typing import NamedTuple

import msgspec

from microos._base.security.actors import actor
from microos._base.security.authentication import EXTERNAL_PREFIX, Identity
from microos.errors import UnauthorizedError


class AccessDenied(msgspec.Struct, frozen=True):
    """A request was denied, or would have been if the policy were enforced."""

    _logged_as = ("warning", "denied")

    resource: str
    """The endpoint or data resource that was requested."""
    account: str
    """The caller's account, or an empty string if it is unauthenticated."""
    source: str
    """The name of the calling service or node."""
    reason: str
    """Why the policy denies the request."""
    enforced: bool
    """Whether the request was actually denied, rather than only counted."""


class DeniedRequest(NamedTuple):
    """A request that lacks a scope or that the rules don't allow."""

    resource: str
    source: str
    identity: Identity | None
    reason: str
    is_enforced: bool
    token_error: str = ""
    missing_scope: str | None = None
    """The scope that the account lacks, or None if a rule denied the request."""

    @staticmethod
    def for_scope(
        resource: str,
        source: str,
        identity: Identity | None,
        scope: str,
        token_error: str,
        *,
        is_enforced: bool = True,
    ) -> DeniedRequest:
        reason = f"the scope {scope!r} is required"
        return DeniedRequest(resource, source, identity, reason, is_enforced, token_error, scope)

    @property
    def account(self) -> str:
        return "" if self.identity is None else self.identity.name

    def event(self) -> AccessDenied:
        reason = self.token_error or self.reason
        return AccessDenied(self.resource, self.account, self.source, reason, self.is_enforced)

    def error(self) -> UnauthorizedError:
        """Return an error that tells the caller how to get access."""
        if self._needs_token():
            return self._unauthenticated_error()
        if self.account:
            who = f"the account {self.account!r}"
        elif self.source:
            who = f"the service {self.source!r}"
        else:
            who = "an application without a service"
        if self.missing_scope is not None:
            return UnauthorizedError(
                f"{self.resource}: {who} is not authorized: the token lacks the required scope "
                f"{self.missing_scope!r}; ask an administrator to grant it"
            )
        return UnauthorizedError(
            f"{self.resource}: {who} is not authorized to perform this operation; ask an "
            f"administrator to grant access (`{self._diagnostic_command()}`)"
        )

    def _needs_token(self) -> bool:
        """Return whether the remedy is to authenticate, rather than to be granted access."""
        if self.identity is not None:
            return False
        # An application's data operations can be allowed by its service alone, without an account.
        acting = actor.get()
        is_command = acting is not None and acting.is_command
        is_data_operation = "/" in self.resource
        return is_command or bool(self.token_error) or not is_data_operation

    def _unauthenticated_error(self) -> UnauthorizedError:
        problem = self.token_error or "a token is required, but none was sent"
        remedy = "obtain a token with `microos token issue ACCOUNT`"
        if self.source:
            verb = "check" if self.token_error else "set"
            remedy = (
                f"{verb} auth.client_id and auth.client_secret for the service {self.source!r}, "
                f"or {remedy}"
            )
        return UnauthorizedError(
            f"{self.resource}: {problem}; {remedy}", reason="unauthenticated", refused=self.resource
        )

    def _diagnostic_command(self) -> str:
        # `policy explain` looks up an account's scopes, which an external subject doesn't have.
        if self.account.startswith(EXTERNAL_PREFIX):
            return "microos policy list"
        command = f"microos policy explain {self.resource}"
        if self.account:
            command += f" --account {self.account}"
        if self.source:
            command += f" --source {self.source}"
        return command
