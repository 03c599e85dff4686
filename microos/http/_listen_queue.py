"""Sheds the web requests that have queued in front of the server, once visitors give up there.

A server that is behind leaves new connections in the kernel's listen queue, where a `LoadShedder`
can't see them. Once that queue is longer than the visitors' patience, the server works only for
people who have left, and goes on doing so long after a spike. Here the wait is measured
(`_request_wait.py`), so there is nothing to estimate. But a long wait alone proves nothing: a burst
of patient visitors should simply be served. So we wait until several have hung up:

    serving everyone ──── several visitors give up together ────▶ refusing all who have waited
           ▲                                                      a quarter as long as those did
           └──────────────── none has, for a whole budget ◀───────────────────┘

Refusing is quick, so the queue shrinks at once, and the visitors in it get a 503 instead of a
timeout. This module is sans-I/O.

Source: Maurer, "Fail at Scale" (ACM Queue, 2015), for cutting the allowed wait under overload.
"""

from __future__ import annotations

from collections import deque
from math import inf
from statistics import median
from typing import NamedTuple

HARMLESS_WAIT = 0.25
"""A request that has waited for fewer seconds is always served."""

HANGUPS = 3
"""This many visitors must give up together. Each one more costs every worker two timeouts."""

HANGUP_SHARE = 0.1
"""They must also be this share of the requests. Some visitors give up on the healthiest site."""

PATIENCE_SHARE = 0.25
"""The share of the visitors' patience that a request may wait, which leaves the rest to serve it."""


class Wait(NamedTuple):
    """What happened to a request before the application saw it. All times are in seconds."""

    seconds: float
    patience: float = inf
    """How long the visitor waited before giving up, or inf if they are still there."""
    has_hung_up: bool = False
    """Whether we know that the visitor has left. Behind a proxy, we may only assume it."""


class _Hangup(NamedTuple):
    number: int
    """How many requests had queued before."""
    visitor: str
    patience: float
    left_at: float


class ListenQueue:
    """Decides which of the requests that have waited beyond `HARMLESS_WAIT` to serve."""

    def __init__(self) -> None:
        self._requests = 0
        self._hangups: deque[_Hangup] = deque(maxlen=HANGUPS)
        self._refuses_until = -inf
        self._wait_max = inf
        self._only_visitor: str | None = None
        """The address to refuse, or None for everyone."""

    def admits(self, wait: Wait, visitor: str, now: float, budget: float) -> bool:
        """Return whether to serve a request from the address `visitor`."""
        self._requests += 1
        # Some clients close their half of the connection as soon as they have sent a request, and
        # then read the response. Others send a beacon and leave. Neither has run out of patience.
        if HARMLESS_WAIT <= wait.patience < inf:
            self._record_hangup(wait, visitor, now, budget)
            if wait.has_hung_up:
                return False  # Nobody would learn the outcome.

        is_refusing = now < self._refuses_until and self._only_visitor in (None, visitor)
        if is_refusing and wait.seconds > self._wait_max:
            self._refuses_until = now + budget
            return False
        return True

    def _record_hangup(self, wait: Wait, visitor: str, now: float, budget: float) -> None:
        arrived_at = now - wait.seconds
        hangups = self._hangups
        hangups.append(_Hangup(self._requests, visitor, wait.patience, arrived_at + wait.patience))

        # Someone who reloads a slow page gives up again and again, but never together with
        # themselves: each request only arrives when the previous one has left.
        are_together = len(hangups) == HANGUPS and all(
            each.left_at > arrived_at + HARMLESS_WAIT / 2 for each in hangups
        )
        if not are_together or HANGUP_SHARE * (self._requests - hangups[0].number) > HANGUPS:
            return

        # A browser that leaves a page does drop several connections at once. So one address only
        # gets itself refused, which is everyone if it belongs to a proxy that we don't know.
        visitors: set[str | None] = {each.visitor for each in hangups}
        if now < self._refuses_until:
            visitors.add(self._only_visitor)
        self._only_visitor = visitor if len(visitors) == 1 else None
        patience = min(budget, median(each.patience for each in hangups))
        self._wait_max = PATIENCE_SHARE * patience
        self._refuses_until = now + budget
