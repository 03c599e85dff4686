"""The token of this service (`auth.client_id`): always valid, so that its calls can carry it.

A task renews the token before it ends, or at once if a change of its account ends it earlier. Calls
that were refused meanwhile wait for the next token, and are repeated with it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
import trio

from microos._base.clock import Clock
from microos._security.access import Access, Identity, actor, user
from microos.errors import MicroosError

RENEW_AFTER = 0.8
"""The part of its lifetime after which the token is renewed."""

RETRY = 5.0
"""Pause after a failed renewal [s]."""

REPLACEMENT_WAIT = 2.0
"""Longest wait of a refused call for the next token [s]."""


class NoToken(msgspec.Struct, frozen=True):
    """This service could not get a token. It tries again."""

    account: str
    why: str


class OwnToken:
    """Keeps `Access.own` valid.

    Args:
        issue: Returns the identity of a new token.
        catch_up: Applies the changes that other nodes have just made.
        report: Called with the reason if there is no new token.
    """

    def __init__(
        self,
        access: Access,
        clock: Clock,
        *,
        issue: Callable[[], Awaitable[Identity]],
        catch_up: Callable[[], Awaitable[object]],
        report: Callable[[str], None],
    ) -> None:
        self._access = access
        self._clock = clock
        self._issue = issue
        self._catch_up = catch_up
        self._report = report
        self._is_valid = trio.Event()
        self.has_tried = trio.Event()
        """Set after the first attempt to get the token."""
        self._must_renew = trio.Event()
        """Set when the token must be replaced early."""
        self.fault = "the node has just started"
        """Why there was no new token the last time."""

    async def run(self) -> None:
        """Renew the token until the node stops."""
        while True:
            pause, self._must_renew = RETRY, trio.Event()
            try:
                own = self._access.own = await self._issue()
                self._is_valid.set()
                pause = RENEW_AFTER * (own.expires - self._clock.wall())
            except MicroosError as error:
                self.fault = str(error)
                self._report(self.fault)
            self.has_tried.set()
            with self._clock.timeout_at(self._clock.now() + pause):
                await self._must_renew.wait()

    def lose(self) -> None:
        """Stop using the token, because it is no longer valid."""
        self._access.own = None
        self._is_valid = trio.Event()
        self.renew()

    def renew(self) -> None:
        """Replace the token now."""
        self._must_renew.set()

    async def get(self) -> str:
        """Return the token. Wait for the first one."""
        while self._access.own is None:  # It may be lost again before this task resumes.
            await self._is_valid.wait()
        return self._access.own.token

    async def renewed(self, refused: str, deadline: float) -> str:
        """Return the token that replaces a refused one; empty if there is none in time."""
        if user.was_set() or actor.get() is not None:
            return ""  # Neither users nor commands must get the rights of this service.
        with self._clock.timeout_at(min(deadline, self._clock.now() + REPLACEMENT_WAIT)):
            if self._access.own is not None and self._access.own.token == refused:
                await self._catch_up()  # It may have been revoked just now.
            await self._is_valid.wait()
        own = self._access.own
        return "" if own is None or own.token == refused else own.token
