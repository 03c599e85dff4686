"""Runs several nodes inside the test process, connected over loopback."""

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import AsyncExitStack, ExitStack
from contextvars import copy_context
from typing import Any

import trio

from microos import aio, blocking
from microos._endpoints.types import is_async
from microos._hosting.open import open as open_in_trio
from microos._hosting.open import opener
from microos._kernel.execution.portal.background_loop import loop_in_thread
from microos._kernel.execution.portal.event_loop import AsyncioFrontEnd
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.node_thread import NodeThread
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.execution.portal.threads import ThreadBlock
from microos._node.internals import features_of
from microos._node.node import Node
from microos.auth._new_secret import generate_secret
from microos.service._service import Service, declared_functions, service_records
from microos.settings import Settings
from microos.testing._accounts import AccountAccess, Accounts, Policy, catch_up, set_up_accounts
from microos.testing._daemons import TIMEOUT

POLL_INTERVAL = 0.005
"""Seconds between checks of whether the nodes have discovered each other."""


class LocalCluster[N](list[N], AccountAccess):
    """The list of nodes that `nodes` has started. Don't instantiate this class.

    Example:
        >>> async with microos.testing.nodes(1, accounts={"ann": ["orders:read"]}) as cluster:
        ...     with cluster.acting_as("ann"):
        ...         print(microos.auth.current_identity())
        <Identity ann: orders:read>
    """

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that make an application join this cluster as a client."""
        nodes = [handle_of(node) for node in self]
        settings = features_of(nodes[0]).kernel.settings
        variables = {
            "MICROOS_CLIENT": "true",
            "MICROOS_CLUSTER": nodes[0].cluster,
            "MICROOS_NODE": "",
            "MICROOS_SEEDS": ",".join(node.address for node in nodes),
            "MICROOS_TASK__EXECUTOR": settings.task.executor,
            "MICROOS_TASK__SCHEDULES": str(settings.task.schedules).lower(),
        }
        secret = settings.secret
        return variables if secret is None else {**variables, "MICROOS_SECRET": secret}


class nodes:
    """A context manager that runs a cluster inside this process.

    Entering the block waits until all nodes are ready and have discovered each other, and returns
    them as a `LocalCluster`. The nodes are named `n0`, `n1` and so on. They accept durable writes
    although they have no data directory, and run `def` tasks in threads, so that mocks work.
    As in production, a task that a child process couldn't import raises `SettingsError`.

    With `async with`, the nodes have the API of the running library, asyncio or trio, and
    `async def` handlers run in your event loop. With `with`, the nodes have the blocking API, and
    `async def` handlers run in an asyncio event loop in a background thread.

    Args:
        size: The number of nodes.
        services: The services that every node hosts.
        settings: The settings for every node. Names and addresses are assigned automatically.
            Defaults to `Settings.local()`.
        accounts: The accounts to create, as a mapping from names to scopes. The cluster then also
            gets a secret, and an account `microos-admin` with the scope `microos:admin`. There
            are no accounts by default.
        policy: The allow rules to enforce, as a mapping from resource patterns to the scope that
            grants access. The scope `*` admits every account, and an empty string admits everyone.
            By default, no policy is enforced.
        schedules: Whether the services' cron schedules enqueue their tasks. Defaults to False.

    Example:
        >>> shop = microos.Service("shop")
        >>> @shop.rpc
        ... async def price(item: str) -> int:
        ...     return 12
        >>> async with microos.testing.nodes(2, shop) as (a, b):
        ...     print(await a.call(price, "book"))
        12
    """

    def __init__(
        self,
        size: int,
        *services: Service,
        settings: Settings | None = None,
        accounts: Accounts | None = None,
        policy: Policy | None = None,
        schedules: bool = False,
    ) -> None:
        self._services = services
        self._accounts = accounts
        self._policy = policy
        self._has_auth = accounts is not None or policy is not None

        settings = settings or Settings.local()
        executor = "thread" if settings.task.executor == "thread" else "test"
        common = settings.replace(
            kv={"require_data_dir": settings.kv.require_data_dir or False},
            task={"executor": executor, "schedules": schedules},
        )
        # Accounts require a cluster secret.
        if self._has_auth and common.secret is None:
            common = common.replace(secret=generate_secret())
        self._settings_by_node = [
            common.replace(name=f"n{number}", bind="127.0.0.1:0") for number in range(size)
        ]
        self._node_contexts: list[Any] = []
        """The context managers of the open nodes."""

    def _begin_shutdown(self) -> None:
        """Start shutting down all nodes concurrently, which is faster than one at a time."""
        while self._node_contexts:
            self._node_contexts.pop()._begin_exit()

    def _setup_steps(self, cluster: LocalCluster[Any]) -> Iterator[Any]:
        """Start each step in its node's event loop. The caller awaits it, unless it blocked."""

        async def set_up(node: Node) -> None:
            cluster._identities = await set_up_accounts(node, self._accounts, self._policy)

        for node in cluster:
            yield run_in(node, wait_discovered(handle_of(node), len(cluster), self._services))
        if self._has_auth:
            yield run_in(cluster[0], set_up(handle_of(cluster[0])))
            for node in cluster:
                yield run_in(node, catch_up(handle_of(node)))

    def __enter__(self) -> LocalCluster[blocking.Node]:
        cluster = LocalCluster[blocking.Node]()
        functions = declared_functions(self._services)
        with ExitStack() as stack:  # This closes every node, even if one of them raises.
            loop = None
            if any(map(is_async, functions)):
                loop = stack.enter_context(loop_in_thread())
            for settings in self._settings_by_node:
                seeds = [node.address for node in cluster[:1]]
                block = _open_for_threads(self._services, seeds, settings, loop)
                cluster.append(stack.enter_context(block))
                self._node_contexts.append(block)
            stack.callback(self._begin_shutdown)
            for _ in self._setup_steps(cluster):
                pass  # With the blocking API, each step has finished by the time it is yielded.
            self._close = stack.pop_all().close
        return cluster

    def __exit__(self, *exception: object) -> None:
        self._close()

    async def __aenter__(self) -> LocalCluster[aio.Node]:
        cluster = LocalCluster[aio.Node]()
        open_node = _TrioBlock if trio.lowlevel.in_trio_task() else aio.open
        async with AsyncExitStack() as stack:
            for settings in self._settings_by_node:
                seeds = [node.address for node in cluster[:1]]
                block = open_node(*self._services, seeds=seeds, settings=settings)
                cluster.append(await stack.enter_async_context(block))
                self._node_contexts.append(block)
            stack.callback(self._begin_shutdown)
            for step in self._setup_steps(cluster):
                await step
            self._aclose = stack.pop_all().aclose
        return cluster

    async def __aexit__(self, *exception: object) -> None:
        await self._aclose()


def run_in(node: Any, coroutine: Coroutine[Any, Any, object]) -> Any:
    """Run a coroutine in a node's event loop. The caller awaits the result, unless it blocked."""
    return coroutine if handle_of(node) is node else node._front_end.run(coroutine)


async def wait_discovered(node: Node, size: int, services: tuple[Service, ...]) -> None:
    """Wait until a node is ready, and has discovered all the others and their services."""

    def discovered() -> int:
        announced = service_records(services)
        instances = [len(node.discovery.instances(service.name)) for service in announced]
        return min([node.statistics().members_alive, *instances])

    await node.wait_ready(TIMEOUT)
    deadline = trio.current_time() + TIMEOUT
    while discovered() < size:
        assert trio.current_time() < deadline, (
            f"after {TIMEOUT:g} s, node {node.name} has discovered only {discovered()} of {size} "
            "nodes with their services; check the log for warnings"
        )
        await trio.sleep(POLL_INTERVAL)


def _open_for_threads(
    services: tuple[Service, ...],
    seeds: list[str],
    settings: Settings,
    loop: asyncio.AbstractEventLoop | None,
) -> Any:
    """Like `blocking.open`, but run `async def` functions in `loop`, if there is one."""
    if loop is None:
        return blocking.open(*services, seeds=seeds, settings=settings)
    open_node = opener(services, seeds, settings, middleware=(), observe=None, client=False)
    manager = open_node(lambda portal, threads: AsyncioFrontEnd(portal, loop, threads))
    return ThreadBlock(
        lambda entered, done: NodeThread(manager, entered, done),
        lambda node: front_ends_of(node).node_for_threads,
        abort=Node.abort_shutdown,
    )


class _TrioBlock:
    """Like `microos.open`, but keeps the node open in a task of its own.

    The nurseries of `microos.open` would force one task to both enter and exit the block, whereas a
    test starts the nodes and its fixture stops them.
    """

    def __init__(self, *services: Service, **options: Any) -> None:
        self._manager = open_in_trio(*services, **options)
        self._opened = trio.Event()
        self._closing = trio.Event()
        self._closed = trio.Event()
        self._begin_exit = self._closing.set
        self._node: Node | None = None
        self._error: BaseException | None = None

    async def _run(self) -> None:
        try:
            async with self._manager as self._node:
                self._opened.set()
                await self._closing.wait()
        except trio.Cancelled:
            raise
        except BaseException as error:  # An exception in a system task would crash trio.
            self._error = error
        finally:
            self._opened.set()
            self._closed.set()

    async def __aenter__(self) -> Node:
        trio.lowlevel.spawn_system_task(self._run, context=copy_context())
        try:
            await self._opened.wait()
        finally:
            if self._node is None:
                await self.__aexit__()
        assert self._node is not None
        return self._node

    async def __aexit__(self, *exception: object) -> None:
        self._begin_exit()
        with trio.CancelScope(shield=True):
            await self._closed.wait()
        if self._error is not None:
            raise self._error
