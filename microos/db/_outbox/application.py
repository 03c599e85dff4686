"""Keeps a script from taking an outbox that has no owner yet (`owners.py`).

A script that lacks the application's settings starts a cluster of its own, where nobody would ever
see the events and tasks. Having peers isn't enough, because they may be scripts too. So a script
asks them whether one of them belongs to an application. They also say whether they are a test's.
"""

from collections.abc import Callable
from typing import NamedTuple

from microos._base.encoding.codec import encode
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel

ENDPOINT = "microos.is_application"

TIMEOUT = 2.0
"""Seconds to wait for the nodes' responses."""


class _Role(NamedTuple):
    is_application: bool
    test_run: str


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
            self._has_found_one = any(role.is_application for role in await self._roles())
        return self._has_found_one

    async def find_test_run(self) -> str:
        """Return the ID of a test run that has a node in this cluster, or an empty string."""
        return max((role.test_run for role in await self._roles()), default="")

    async def _roles(self) -> list[_Role]:
        responses, _ = await self._kernel.broadcaster.call_all(ENDPOINT, b"", _Role, TIMEOUT)
        return list(responses.values())

    async def _respond(self, call: IncomingCall) -> bytes:
        # Unlike in `search`, None means no: a node that is still opening may be a script.
        is_application = self.is_application is not None and self.is_application()
        return encode(_Role(is_application, self._kernel.runtime.test_run))
