"""Operations that hold distributed locks, run leader elections and list the holders."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from microos._admin.output import if_empty, table, time_cell
from microos._admin.parameters import HIDDEN, CliSyntax, Ttl
from microos._admin.registry import AdminCaller, operation
from microos._base import limits

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.sync._messages import LockOwner

LockName = Annotated[str, Meta(max_length=limits.LOCK_NAME_LENGTH), CliSyntax(complete="locks")]


class LockHeld(Struct):
    name: str
    token: int
    """The fencing token."""


@operation("lock", scope="microos:lock:write", mutates=False)
async def hold(
    node: Node,
    name: Annotated[LockName, Meta(min_length=1)],
    *,
    ttl: Ttl | None = None,
    wait: Annotated[float, Meta(ge=0.0)] | None = None,
    limit: Annotated[int, Meta(ge=1)] = 1,
    shared: bool = False,
    elect: Annotated[bool, HIDDEN] = False,
    caller: AdminCaller,
) -> AsyncIterator[LockHeld]:
    """Run a command while holding a distributed lock.

    COMMAND receives the lock's fencing token in the MICROOS_FENCING_TOKEN environment variable, and
    is terminated if the lock is lost. `microos lock` exits with COMMAND's exit code. With --json,
    the lock's name and token are printed to standard error.

    Args:
        ttl: How long the lock remains held if its holder stops responding. Default: the node's
            sync.ttl setting.
        wait: How long to wait for the lock; 0 tries once and inf waits forever. Default: the node's
            sync.wait setting.
        limit: Treat the lock as a semaphore that allows this many concurrent holders. If holders
            specify different limits, the lowest applies.
        shared: Acquire the lock in shared mode, alongside other shared holders.

    Example:
        microos lock nightly --wait 0 -- ./report.sh --all
    """
    import trio

    if elect:
        lock = node.sync.leader(name, ttl=ttl)
    else:
        lock = node.sync.lock(name, ttl=ttl, wait=wait, limit=limit, shared=shared)
    async with lock as lease:
        # Handle cancellation by exiting the block normally, because only a normal exit waits until
        # the lock has been released.
        caller.on_cancel = released = trio.Event()
        yield LockHeld(name, lease.token)
        await released.wait()


@operation(
    "locks",
    scope="microos:lock:read",
    http="GET /locks",
    local=True,
    not_found=if_empty("lock {name!r} is not held", only_with="name"),
    show=table("namespace name node since waiters token", since=time_cell("since")),
)
async def owners(node: Node, name: LockName = "") -> list[LockOwner]:
    """List the held locks and their waiters.

    With NAME, show only that lock, and exit with code 1 if it isn't held. Elected leaders are
    listed too, in the namespace `microos.leader`.

    Examples:
        microos locks
        microos locks nightly --json
    """
    return [each for each in node.sync.owners() if name in ("", each.name)]
