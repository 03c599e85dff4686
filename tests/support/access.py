"""Lets a test choose whose permissions apply, and expect denials."""

from collections.abc import Awaitable
from contextlib import AbstractContextManager
from typing import Any

import pytest

from microos import Node
from microos._base.security.actors import Actor, on_behalf_of
from microos._base.security.authentication import Identity
from microos.errors import UnauthorizedError


def as_operator() -> AbstractContextManager[None]:
    """Waive the admin scopes, which a service otherwise needs once the policy is enforced."""
    return on_behalf_of(Actor(None, kind="exempt"))


async def new_identity(node: Node, name: str, *scopes: str, **token_options: Any) -> Identity:
    """Create a user's account, and return the identity of a token for it."""
    with as_operator():
        secret = await node.auth.accounts.create(name, scopes=scopes, user=True)
    token = await node.auth.issue(name, secret, **token_options)
    return await node.auth.verify(token.access_token)


async def denied(*attempts: Awaitable[Any]) -> None:
    for attempt in attempts:
        with pytest.raises(UnauthorizedError):
            await attempt
