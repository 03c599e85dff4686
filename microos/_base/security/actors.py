"""On whose behalf the current code runs.

`actor` is the caller that the `Authorizer` checks in this process, and `acting_as` sets the account
whose token outgoing calls carry.

Threads: any. Both are context variables.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar, Token
from typing import Literal

import msgspec

from microos._base.concurrency.blocks import restore
from microos._base.concurrency.generators import yielding_generator
from microos._base.security.authentication import Identity

ActorKind = Literal["command", "http", "console", "owner", "application", "exempt"]
"""Determines when a caller needs an admin operation's scope.

| Kind | Caller | Needs the scope |
|---|---|---|
| `command` | a client of the control socket | in `enforce` mode |
| `http` | an account that uses the HTTP API | always |
| `console` | the holder of the node's HTTP token | has every read scope, and no other |
| `owner` | a console session that began on the control socket | in `enforce` mode |
| `application` | a process | in `enforce` mode, if it runs a service or has an account |
| `exempt` | microos, after checking some other credential | never |
"""

OWNER_NAME = "(owner)"
"""How audit records name the owner's console session, in a form that no account can have."""


class Actor(msgspec.Struct, frozen=True):
    """The caller on whose behalf an admin operation or another node's request runs."""

    identity: Identity | None
    """None if the caller didn't present a valid token."""
    source: str = ""
    """The calling service. Admin operations have none."""
    token_error: str = ""
    """Why the token is invalid, if one was sent."""
    kind: ActorKind = "command"

    @property
    def always_needs_scope(self) -> bool:
        """Whether admin operations require their scope of this caller in every policy mode."""
        return self.kind in ("http", "console")

    @property
    def is_command(self) -> bool:
        """Whether this is the caller of an admin operation, rather than an application."""
        return self.kind != "application"


class acting_as:
    """A context manager that makes calls on behalf of an account, by attaching its token to them.

    The identity applies only until the `with` block exits, even in tasks and threads that were
    started inside the block and are still running. Any calls that they make afterward carry no
    token, so that work triggered by a user never gains this service's privileges. To keep using the
    identity, such a task can enter its own `acting_as` block.

    A generator must not `yield` inside the block, because it would swap identities with its caller.
    A `contextmanager`, a FastAPI dependency and a pytest fixture may, to pass the identity on.

    Args:
        identity: An identity from `node.auth.verify`. If None, calls carry this service's own
            token.

    Raises:
        RuntimeError: If the same object is entered a second time, or if a generator could yield
            inside the block.

    Example:
        >>> ann = microos.auth.Identity("ann", frozenset({"orders:read"}))
        >>> with microos.auth.acting_as(ann):
        ...     print(microos.auth.current_identity())
        <Identity ann: orders:read>
        >>> print(microos.auth.current_identity())
        None
    """

    __slots__ = ("_identity", "_is_entered", "_is_own", "_outer", "_token")

    def __init__(self, identity: Identity | None) -> None:
        self._identity = identity
        self._is_own = identity is None
        self._is_entered = False
        self._outer: acting_as | None = None
        self._token: Token[acting_as | None] | None = None

    def __enter__(self) -> None:
        if self._is_entered:
            raise RuntimeError(
                "an acting_as() context manager cannot be reused; call acting_as(identity) again "
                "for each `with` block"
            )
        if generator := yielding_generator(sys._getframe(1)):
            raise RuntimeError(
                f"the generator {generator}() could yield inside acting_as(), and would then swap "
                "identities with its caller; use a `with` block that ends before the `yield`, or "
                "make it a `contextmanager` to pass the identity on"
            )
        # Store this object in the context variable rather than the identity itself, so that
        # `end_acting` also takes effect in copied contexts.
        self._is_entered = True
        self._outer = _acting.get()
        self._token = _acting.set(self)

    def __exit__(self, kind: object, *_: object) -> None:
        end_acting(self)
        token, self._token = self._token, None
        if token is not None and restore(_acting, token, self, kind):
            self._outer = None
        elif self._outer is not None and self._outer._token is None:
            self._outer = self._outer._outer  # It has ended, and a loop would chain them endlessly.


def end_acting(block: acting_as) -> None:
    """Clear a block's identity in every context that has inherited it."""
    block._identity = None


_acting: ContextVar[acting_as | None] = ContextVar("microos_user", default=None)


def current_identity() -> Identity | None:
    """Return the identity of the current request or handler, or None if it has no valid token."""
    acting = _acting.get()
    return None if acting is None else acting._identity


def acts_for_itself() -> bool:
    """Return whether the current code's calls are those of this process's own service.

    They aren't during an admin operation or a user's request, nor in a task that has outlived one,
    because none of these may gain the service account's privileges.
    """
    if actor.get() is not None:
        return False
    acting = _acting.get()
    if acting is None or acting._is_own:
        return True
    caller = acting._identity
    return caller is not None and caller.is_service


actor: ContextVar[Actor | None] = ContextVar("actor", default=None)
"""The caller that this code is serving, or None if the application is acting for itself."""


@contextmanager
def on_behalf_of(caller: Actor | None) -> Iterator[None]:
    """Authorize the `with` block's operations for `caller`, or for this process if it is None."""
    before = actor.set(caller)
    try:
        yield
    finally:
        actor.reset(before)
