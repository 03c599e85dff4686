"""Finds out whether a web request has lost a lock, while its status can still be changed.

FastAPI leaves a dependency's `with` block only after it has sent the response. `LeaseLostError`
would then come too late, and the client would take an unprotected write for a success. So the
middleware collects the request's leases, and checks them before it starts a successful response.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from microos._kernel.execution.handle import Handle
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError
from microos.sync._lock import RELEASE_TIMEOUT, RequestLeases


async def confirm_leases(node: Any, leases: RequestLeases) -> None:
    """Raise `LeaseLostError` if leaving one of the locks' blocks would raise it."""
    check = _LeaseCheck(handle_of(node)._kernel, leases)
    await front_ends_of(node).application.wrap(check).run()


class _LeaseCheck(Handle):
    """The part of the check that needs the node's thread."""

    def __init__(self, kernel: Kernel, leases: RequestLeases) -> None:
        self._kernel = kernel
        self._leases = leases

    async def run(self) -> None:
        # A forced release may have been committed without this node's having applied it yet. If
        # there is no quorum to ask, each lease's own deadline decides, as it does on exit.
        with suppress(MicroosError):
            await self._kernel.log.barrier(timeout=RELEASE_TIMEOUT)
        for lease, block in list(self._leases.items()):
            # Once the application has left the block, it has been told of the loss.
            if block is None or block.is_running:
                lease.check()
