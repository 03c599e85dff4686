"""Keeps a script from relaying an outbox into a cluster that isn't the application's.

A relay deletes the rows that its cluster has accepted. A script that lacks the application's
settings starts a cluster of its own, where nobody would ever see those events and tasks. Having
peers isn't enough, because they may be scripts too. So a script asks them, and only relays once one
of them belongs to an application.
"""

from __future__ import annotations

from collections.abc import Callable

from microos._base.encoding.codec import encode
from microos._base.telemetry.log_record import log_event
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel

ENDPOINT = "microos.is_application"

TIMEOUT = 2.0
"""Seconds to wait for the nodes' responses."""

RETRY_INTERVAL = 1.0
"""Seconds between two searches."""


class ApplicationFinder:
    """Finds out whether this node's cluster is an application's."""

    def __init__(self, kernel: Kernel) -> None:
        self.is_application: Callable[[], bool] | None = None
        """`NodePlan.is_application`, or None if the node is simulated or still opening."""
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        kernel.calls.serve(ENDPOINT, self._respond)

    async def wait(self, table: str) -> None:
        """Wait until this node may relay an outbox table, and log a warning if that takes long."""
        searches = 0
        while not await self.search():
            searches += 1
            if searches == 2:  # During the first one, this node may still have been joining.
                log_event(
                    self._kernel.runtime.observe,
                    "warning",
                    "db.outbox_not_relayed",
                    table=table,
                    advice=(
                        "this process provides no services and hasn't joined an application's "
                        "cluster, so it leaves the rows for the application to relay; if it is "
                        "the application, open its node with a Service, or give its web server "
                        "a MICROOS_DATA_DIR"
                    ),
                )
            await self._clock.sleep(RETRY_INTERVAL)

    async def search(self) -> bool:
        """Return whether this node may relay."""
        if self.is_application is None or self.is_application():
            return True
        responses, _ = await self._kernel.broadcaster.call_all(ENDPOINT, b"", bool, TIMEOUT)
        return any(responses.values())

    async def _respond(self, call: IncomingCall) -> bytes:
        # Unlike in `search`, None means no: a node that is still opening may be a script.
        return encode(self.is_application is not None and self.is_application())
