"""On whose behalf the current code runs.

`actor` is the caller that the `Authorizer` checks in this process, and `acting_as` sets the account
whose token outgoing calls carry.

Threads: any. Both are context variables.
"""

import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar, Token
from inspect import CO_ASYNC_GENERATOR
from types import FrameType
from typing import Literal

import msgspec

from microos._base.concurrency.blocks import holding_generators, is_suspended, restore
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

    If a generator yields inside the block, its caller must not get the identity. Whatever would use
    it raises `RuntimeError` until the generator resumes, or is closed or dropped. A
    `contextmanager`, a FastAPI dependency and a pytest fixture do pass the identity on.

    Args:
        identity: An identity from `node.auth.verify`. If None, calls carry this service's own
            token.

    Raises:
        RuntimeError: If the same object is entered a second time.

    Example:
        >>> ann = microos.auth.Identity("ann", frozenset({"orders:read"}))
        >>> with microos.auth.acting_as(ann):
        ...     print(microos.auth.current_identity())
        <Identity ann: orders:read>
        >>> print(microos.auth.current_identity())
        None
    """

    __slots__ = (
        "_generator",
        "_identity",
        "_is_entered",
        "_is_own",
        "_outer",
        "_token",
        "_watches",
    )

    def __init__(self, identity: Identity | None) -> None:
        self._identity = identity
        self._is_own = identity is None
        self._is_entered = False
        self._outer: acting_as | None = None
        self._token: Token[acting_as | None] | None = None
        self._generator: FrameType | None = None
        """The generator that is in this block. Its frame doesn't keep it alive."""
        self._watches: Sequence[object] = ()

    def __enter__(self) -> None:
        if self._is_entered:
            raise RuntimeError(
                "an acting_as() context manager cannot be reused; call acting_as(identity) again "
                "for each `with` block"
            )
        # Store this object in the context variable rather than the identity itself, so that
        # `end_acting` also takes effect in copied contexts.
        self._is_entered = True
        self._outer = _acting.get()
        self._token = _acting.set(self)
        if generators := holding_generators(sys._getframe(1)):
            self._generator = generators[0]
            self._watches = [
                weakref.ref(each.f_generator, self._abandon)
                for each in generators
                if each.f_code.co_flags & CO_ASYNC_GENERATOR
            ]

    def _abandon(self, _: object) -> None:
        # A `break` closes a plain generator on the spot. An async one is closed later, by another
        # task, which can't restore the caller's identity. But this callback runs in the caller.
        frame, token = self._generator, self._token
        if frame is not None and token is not None and restore(_acting, token, self, GeneratorExit):
            self._token = None
            _closing.setdefault(frame, []).append(self)

    def __exit__(self, kind: object, *_: object) -> None:
        end_acting(self)
        if self._generator is not None:
            if self in (blocks := _closing.get(self._generator, [])):
                blocks.remove(self)
                if not blocks:
                    del _closing[self._generator]
            self._generator, self._watches = None, ()
        token, self._token = self._token, None
        if token is not None and restore(_acting, token, self, kind):
            self._outer = None
        elif self._outer is not None and self._outer._token is None:
            self._outer = self._outer._outer  # It has ended, and a loop would chain them endlessly.


def end_acting(block: acting_as) -> None:
    """Clear a block's identity in every context that has inherited it."""
    block._identity = None


_acting: ContextVar[acting_as | None] = ContextVar("microos_user", default=None)

_closing: dict[FrameType, list[acting_as]] = {}
"""The blocks of each async generator that was dropped and has yet to clean up, innermost first."""


def _current_block() -> acting_as | None:
    block = _acting.get()
    if _closing:
        # The cleanup runs in a copy of the caller's context, but must not gain its privileges.
        frame: FrameType | None = sys._getframe()
        while frame is not None:
            if (closing := _closing.get(frame)) and block in (None, closing[-1]._outer):
                return closing[0]
            frame = frame.f_back

    # Python has no context for a generator, so its block stays current in its caller. We can't tell
    # that caller from a task that the block has started, and either guess would give one of them
    # the other's privileges.
    if block is not None and (frame := block._generator) is not None and is_suspended(frame):
        raise RuntimeError(
            f"the generator {frame.f_code.co_qualname}() has yielded inside an acting_as() block, "
            "so it is unclear for whom this code acts; move the `yield` out of the block, close "
            "the generator first, or make it a `contextmanager` to pass the identity on"
        )
    return block


def current_identity() -> Identity | None:
    """Return the identity of the current request or handler, or None if it has no valid token.

    Raises:
        RuntimeError: If a generator is suspended inside the current `acting_as` block.
    """
    acting = _current_block()
    return None if acting is None else acting._identity


def acts_for_itself() -> bool:
    """Return whether the current code's calls are those of this process's own service.

    They aren't during an admin operation or a user's request, nor in a task that has outlived one,
    because none of these may gain the service account's privileges.
    """
    if actor.get() is not None:
        return False
    acting = _current_block()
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
