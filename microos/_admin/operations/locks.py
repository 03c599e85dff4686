"""Operations that hold distributed locks, run leader elections, and list or evict the holders."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

import microos.sync
from microos._admin.output import Acknowledged, Output, TextTable, if_empty, project, time_cell
from microos._admin.parameters import HIDDEN, CliSyntax, Ttl
from microos._admin.registry import AdminCaller, Arguments, operation
from microos._base import limits
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node

LockName = Annotated[str, Meta(max_length=limits.LOCK_NAME_LENGTH), CliSyntax(complete="locks")]

LISTED_WAITERS = 20
"""The number of waiters that a listing describes for each lock."""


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
    warn_after: Annotated[float, Meta(ge=0.0)] = 0.0,
    elect: Annotated[bool, HIDDEN] = False,
    host: Annotated[str, HIDDEN] = "",
    pid: Annotated[int, Meta(ge=0, le=1 << 32), HIDDEN] = 0,
    caller: AdminCaller,
) -> AsyncIterator[LockHeld]:
    """Run a command while holding a distributed lock.

    COMMAND receives the lock's fencing token in the MICROOS_FENCING_TOKEN environment variable. It
    is terminated along with its child processes if the lock is lost or `microos lock` is killed.
    `microos lock` exits with COMMAND's exit code. With --json, the lock's name and token are
    printed to standard error.

    Args:
        ttl: How long the lock remains held if its holder stops responding. Default: the node's
            sync.ttl setting.
        wait: How long to wait for the lock; 0 tries once and inf waits forever. Default: the node's
            sync.wait setting.
        limit: Treat the lock as a semaphore that allows this many concurrent holders. If holders
            specify different limits, the lowest applies.
        shared: Acquire the lock in shared mode, alongside other shared holders.
        warn_after: How long COMMAND may run before monitoring can report the lock as stuck; inf
            never reports it.

    Example:
        microos lock nightly --wait 0 -- ./report.sh --all
    """
    import trio

    from microos.sync._lock import set_holder

    if elect:  # The request comes from `microos leader`.
        lock = node.sync.leader(name, ttl=ttl)
    else:
        lock = node.sync.lock(
            name, ttl=ttl, wait=wait, limit=limit, shared=shared, warn_after=warn_after
        )
    # The lock is listed under the client's process, rather than this node's.
    set_holder(lock, host, pid)

    async with lock as lease:
        # Handle cancellation by exiting the block normally, because only a normal exit waits until
        # the lock has been released.
        cancelled = trio.Event()
        caller.on_cancel = cancelled
        yield LockHeld(name, lease.token)
        await cancelled.wait()  # The client cancels the stream when COMMAND has exited.


class LockHolder(Struct):
    """A holder of a lock, or the leader of an election."""

    namespace: str
    name: str
    node: str
    host: str
    pid: int
    token: int
    """The fencing token."""
    since: float
    """When the lock was acquired, in Unix time according to the holder's clock."""
    age: float
    """Seconds since the lock was acquired."""
    waiters: int
    queue: "tuple[microos.sync.LockWaiter, ...]"
    """The first 20 waiters. If a lock has several holders, only the first lists them."""


def _show_holders(holders: Any, arguments: Arguments) -> Output:
    yield TextTable(
        holders,
        "namespace name node host pid age waiters token",
        age=lambda row: f"{row['age']:.0f}s",
    )
    queue = [waiter for holder in holders for waiter in holder["queue"]]
    if arguments["name"] and queue:
        yield ""
        cells = {"waiter": lambda row: row["node"], "since": time_cell("since")}
        yield TextTable(queue, "waiter host pid since", **cells)


@operation(
    "locks",
    scope="microos:lock:read",
    http="GET /locks",
    local=True,
    not_found=if_empty("lock {name!r} is not held", only_with="name"),
    show=_show_holders,
)
async def owners(node: Node, name: LockName = "") -> list[LockHolder]:
    """List the held locks and their waiters.

    With NAME, show only that lock and its queue, and exit with code 1 if it isn't held. Elected
    leaders are listed too, in the namespace `microos.leader`.

    Examples:
        microos locks
        microos locks nightly --json
    """
    ages = {each.owner.token: each.age for each in features_of(node).lease_ages.usage()}
    holders = []
    previous_lock = None
    for owner in node.sync.owners():
        if name not in ("", owner.name):
            continue
        # The holders of one lock are consecutive, and only the first of them lists its queue.
        lock = (owner.namespace, owner.name)
        queue: tuple[microos.sync.LockWaiter, ...] = ()
        if owner.waiters and lock != previous_lock:
            queue = node.sync.waiters(owner.name, namespace=owner.namespace, limit=LISTED_WAITERS)
        previous_lock = lock
        holders.append(project(LockHolder, owner, age=ages[owner.token], queue=queue))
    return holders


@operation(
    "unlock",
    scope="microos:lock:write",
    http="POST /locks/release",
    confirm="lock {name} will be taken from its holder, which may still be running",
    show="{name} released",
)
async def force_release(
    node: Node,
    name: Annotated[LockName, Meta(min_length=1)],
    fencing_token: Annotated[int, Meta(ge=1, le=(1 << 63) - 1)],
    *,
    namespace: Annotated[str, Meta(max_length=limits.LOCK_NAME_LENGTH)] = "default",
    reason: Annotated[str, Meta(max_length=limits.LOCK_REASON_LENGTH)] = "",
    timeout: float,
) -> Acknowledged:
    """Force the release of a stuck lock.

    FENCING_TOKEN is the holder's token, as shown by `microos locks`. If the lock has changed hands
    in the meantime, the command fails and nothing is released.

    The next waiter gets the lock immediately, with a greater token, and the previous holder gets a
    LeaseLostError. Until it has stopped, only a resource that checks fencing tokens is safe from
    its writes. The release is recorded in `microos audit`.

    Args:
        namespace: The lock's namespace. Use `microos.leader` to depose the leader of an election.
        reason: Why the lock is released, which is recorded in the audit log.

    Example:
        microos unlock nightly 4711 --reason "the report hangs"
    """
    await node.sync.force_release(
        name, fencing_token, namespace=namespace, reason=reason, timeout=timeout
    )
    return Acknowledged()
