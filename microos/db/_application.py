"""Keeps a script from taking an outbox that has no owner yet (`db/_outbox_owners.py`).

A script that lacks the application's settings starts a cluster of its own, where nobody would ever
see the events and tasks. Having peers isn't enough, because they may be scripts too. So a script
asks them whether one of them belongs to an application.
"""

from __future__ import annotations

from collections.abc import Callable

from microos._base.encoding.codec import encode
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel

ENDPOINT = "microos.is_application"

TIMEOUT = 2.0
"""Seconds to wait for the nodes' responses."""


class ApplicationFinder:
    """Finds out whether this node's cluster is an application's."""

    def __init__(self, kernel: Kernel) -> None:
        self.is_application: Callable[[], bool] | None = None
        """`NodePlan.is_application`, or None if the node is simulated or still opening."""
        self._kernel = kernel
        self._has_found_one = False
        kernel.calls.serve(ENDPOINT, self._respond)

    async def search(self) -> bool:
        """Return whether this node or one of its peers belongs to an application."""
        if self.is_application is None or self.is_application():
            return True
        if not self._has_found_one:
            responses, _ = await self._kernel.broadcaster.call_all(ENDPOINT, b"", bool, TIMEOUT)
            self._has_found_one = any(responses.values())
        return self._has_found_one

    async def _respond(self, call: IncomingCall) -> bytes:
        # Unlike in `search`, None means no: a node that is still opening may be a script.
        return encode(self.is_application is not None and self.is_application())
