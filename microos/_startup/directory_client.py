"""Opens a client when MICROOS_NODE names a data directory rather than an address."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import trio

from microos._admin.client import ControlClient
from microos._execution.portal.front_ends import AdapterFactory
from microos._node.node import Node
from microos.errors import NoMemberError, UnavailableError, UncertainError

CONTROL_TIMEOUT = 2.0
"""Seconds to wait for the member to report its address."""


@asynccontextmanager
async def open_through_directory(
    path: str,
    cluster: str,
    reopen: Callable[..., Callable[[AdapterFactory], AbstractAsyncContextManager[Node]]],
    make_adapter: AdapterFactory,
) -> AsyncIterator[Node]:
    """Open a client of the member that holds a data directory, whose port may be random."""

    def ask_address() -> str:
        with ControlClient(path, cluster=cluster, timeout=CONTROL_TIMEOUT) as control:
            return str(control.call("status")["address"])

    try:
        address = await trio.to_thread.run_sync(ask_address)
    except (UnavailableError, UncertainError) as error:
        raise NoMemberError(
            f"no node of this user responds in {path}; start the application that uses this data "
            "directory, or set MICROOS_NODE to a node's HOST:PORT"
        ) from error
    async with reopen(member=address, member_dir=Path(path))(make_adapter) as node:
        yield node
