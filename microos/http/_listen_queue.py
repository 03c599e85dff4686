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
"""The share of the visitors' patience that a request may wait. The rest is for serving it."""

PATIENCE_MIN = 2.0
"""Shorter patience counts as this many seconds, so that hasty hangups can't set a tiny limit."""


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
    arrived_at: float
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
            arrived_at = now - wait.seconds
            hangup = _Hangup(self._requests, visitor, arrived_at, arrived_at + wait.patience)
            self._record(hangup, now, budget)
            if wait.has_hung_up:
                return False  # Nobody would learn the outcome.

        is_refusing = now < self._refuses_until and self._only_visitor in (None, visitor)
        if is_refusing and wait.seconds > self._wait_max:
            self._refuses_until = now + budget
            return False
        return True

    def record_late_hangup(
        self, wait: Wait, visitor: str, admitted_at: float, now: float, budget: float
    ) -> None:
        """Record that the visitor of an admitted request has left before its response.

        If serving takes two seconds, then that happens two seconds before anyone gives up in the
        queue, and all the work in between is wasted.
        """
        arrived_at = admitted_at - wait.seconds
        if wait.seconds >= PATIENCE_SHARE * (now - arrived_at):  # Otherwise the view was to blame.
            # We don't know when they left, only that they were still there when we admitted them.
            self._record(_Hangup(self._requests, visitor, arrived_at, admitted_at), now, budget)

    def _record(self, hangup: _Hangup, now: float, budget: float) -> None:
        hangups = self._hangups
        hangups.append(hangup)

        # Someone who reloads a slow page gives up again and again, but never together with
        # themselves: each request only arrives when the previous one has left.
        overlap = min(each.left_at for each in hangups) - max(each.arrived_at for each in hangups)
        are_together = len(hangups) == HANGUPS and overlap > HARMLESS_WAIT / 2
        if not are_together or HANGUP_SHARE * (self._requests - hangups[0].number) > HANGUPS:
            return

        # A browser that leaves a page does drop several connections at once. So one address only
        # gets itself refused, which is everyone behind a proxy that doesn't name its clients.
        visitors: set[str | None] = {each.visitor for each in hangups}
        if now < self._refuses_until:
            visitors.add(self._only_visitor)
        self._only_visitor = hangup.visitor if len(visitors) == 1 else None
        patience = median(each.left_at - each.arrived_at for each in hangups)
        self._wait_max = PATIENCE_SHARE * min(budget, max(patience, PATIENCE_MIN))
        self._refuses_until = now + budget
