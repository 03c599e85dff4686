"""Run one test as an asyncio, a threaded and a trio application, and as a member and a client.

    async def test_a_call_returns_the_result(app: App) -> None:
        shop = microos.Service("shop")

        @shop.rpc
        async def price(item: str) -> int:
            return 995

        await app.open(shop)
        node = await app.open()
        assert await node.call(price, "book") == 995

Write the test with `async` and `await`. Under asyncio and trio it runs as written. For threads, the
functions of its module are compiled again without these keywords, so the test and its handlers are
plain `def` functions that use `microos.blocking`. Classes and constants are shared, not compiled
again. Therefore:

- declare services inside the test, or in a function of the same module that the test calls;
- use the methods of `App` for concurrency and waiting, not asyncio, trio or anyio;
- use `contextlib.asynccontextmanager`, `anext` and `AsyncIterator` as usual (see `SYNC_NAMES`).

Every test gets a cluster of its own, so names need not be unique. It starts as the single member
`hub`, which runs no application code.

A test runs with every front end and in both roles, but in all six combinations only if `SCALE`
is set. The marker `app` changes that:

    @pytest.mark.app(exhaustive=True)         it matters which front end has which role
    @pytest.mark.app(front_ends=["asyncio"])  the test makes no sense for the others
    @pytest.mark.app(roles=["client"])        the test chooses the role of each node itself
"""

import ast
import asyncio
import contextlib
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
)
from contextvars import copy_context
from functools import cache, partial
from inspect import isawaitable
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

import anyio
import pytest
import trio
from _pytest.assertion.rewrite import rewrite_asserts

import microos
from microos import aio, blocking
from microos.auth import generate_secret
from tests.support.simulator.rings import sharing_placement
from tests.support.tuning import patient_preset

FrontEnd = Literal["asyncio", "threads", "trio"]
Role = Literal["client", "member"]

PATIENCE = 60.0
"""Seconds to wait for anything that must happen. Only a failing test waits this long."""

SETTINGS = patient_preset(PATIENCE).replace(
    task={"executor": "thread"},  # The tests' functions are closures.
    secret=generate_secret(),
    raft={"heartbeat_interval": 0.03},
    rpc={"timeout": PATIENCE},
    kv={"timeout": PATIENCE, "drop_grace": 2 * PATIENCE, "require_data_dir": False},
    sync={"wait": PATIENCE},
    trace={"sample": 1.0, "rate": 1000},
)


class App:
    """The application under test: opens nodes with one front end and in one role."""

    def __init__(self, front_end: FrontEnd, role: Role) -> None:
        self.front_end = front_end
        self.role = role
        self.seeds: list[str] = []
        self._numbers = count(1)
        self._nodes: list[microos.Node] = []
        self._stack: Any = None

    async def open(self, *services: microos.Service, **options: Any) -> microos.Node:
        """Return a node that stays open until the test ends. Takes the arguments of `opening`."""
        node: microos.Node = await self._stack.enter_async_context(
            self.running(*services, **options)
        )
        return node

    @asynccontextmanager
    async def running(
        self, *services: microos.Service, **options: Any
    ) -> AsyncIterator[microos.Node]:
        """Like `opening`, but wait until the node is ready and all nodes know all services."""
        async with self.opening(*services, **options) as node:
            self._nodes.append(node)
            try:
                await node.wait_ready(PATIENCE)
                await self.eventually(self._have_same_catalog)
                yield node
            finally:
                self._nodes.remove(node)

    def opening(
        self, *services: microos.Service, middleware: Any = (), **settings: Any
    ) -> AbstractAsyncContextManager[microos.Node]:
        """Return the result of the front end's `open`, for a node that joins the test's cluster.

        Args:
            settings: Changes to `SETTINGS`, such as `rpc={"threads": 2}`. The nodes are named n1,
                n2 and so on, and clients add a suffix. `client=False` opens a member in any role.
        """
        settings = {"name": f"n{next(self._numbers)}", "client": self.role == "client", **settings}
        front_end: Any = {"asyncio": aio, "threads": blocking, "trio": microos}[self.front_end]
        return front_end.open(  # type: ignore[no-any-return]
            *services,
            seeds=self.seeds,
            settings=SETTINGS.replace(**settings),
            middleware=middleware,
        )

    def _have_same_catalog(self) -> bool:
        catalogs = [
            {(each.service, each.node) for each in node.discovery.all_instances()}
            for node in self._nodes
        ]
        return all(catalog == catalogs[0] for catalog in catalogs)

    async def eventually(self, condition: Callable[[], Any]) -> Any:
        """Poll a function, which may be async, until its result is true; return that result."""
        started = time.monotonic()
        while True:
            result = condition()
            if isawaitable(result):
                result = await result
            if result:
                return result
            waited = time.monotonic() - started
            assert waited < PATIENCE, f"the condition is still {result!r}"
            # Back off, so that polling doesn't compete with the nodes for the GIL.
            await self.sleep(min(0.005 + waited / 10, 0.05))

    async def sleep(self, seconds: float) -> None:
        """Suspend the current task or thread. To wait for something, use `eventually`."""
        await anyio.sleep(seconds)

    async def gather[T](self, *functions: Callable[[], Awaitable[T]]) -> list[T]:
        """Run functions concurrently, as tasks or threads, and return their results in order."""
        results: list[Any] = [None] * len(functions)

        async def run(index: int) -> None:
            results[index] = await functions[index]()

        try:
            async with anyio.create_task_group() as tasks:
                for index in range(len(functions)):
                    tasks.start_soon(run, index)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        return results

    async def _run(self, test: Callable[[], Awaitable[None]]) -> None:
        async with AsyncExitStack() as self._stack:
            await test()


def run(test: Callable[..., Any], app: App, **fixtures: Any) -> None:
    """Run a test function with the front end of `app`, in a new cluster."""

    async def main() -> None:
        with anyio.fail_after(2 * PATIENCE):
            await app._run(partial(test, app=app, **fixtures))

    with sharing_placement(), blocking.open(settings=SETTINGS.replace(name="hub")) as hub:
        hub.wait_ready(PATIENCE)
        app.seeds = [hub.address]
        if app.front_end == "asyncio":
            asyncio.run(main())
        elif app.front_end == "trio":
            trio.run(main)
        else:
            sync_test = without_async(sys.modules[test.__module__])[test.__name__]
            with _alarm(2 * PATIENCE):
                app._run(partial(sync_test, app=app, **fixtures))  # type: ignore[unused-coroutine]


def make_app(front_end: FrontEnd, role: Role) -> App:
    """Return an `App` whose methods suit the front end."""
    if front_end != "threads":
        return App(front_end, role)
    base = without_async(sys.modules[__name__], "App")["App"]
    methods = {"sleep": staticmethod(time.sleep), "gather": staticmethod(_gather_threads)}
    app: App = type("ThreadedApp", (base,), methods)(front_end, role)
    return app


def _gather_threads[T](*functions: Callable[[], T]) -> list[T]:
    # Daemon threads, unlike those of an executor, let the process exit after a test has hung.
    def run(function: Callable[[], T], future: Future[T]) -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    futures: list[Future[T]] = [Future() for _ in functions]
    for arguments in zip(functions, futures, strict=True):
        threading.Thread(target=copy_context().run, args=(run, *arguments), daemon=True).start()
    return [future.result() for future in futures]


@contextlib.contextmanager
def _alarm(seconds: float) -> Iterator[None]:
    """Fail a test that blocks the main thread for too long, at the line where it waits."""
    previous = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test timed out"))
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)


# Translation for threads, in the manner of the unasync tool that httpcore uses.

SYNC_NAMES: dict[str, Any] = {
    "aiter": iter,
    "anext": next,
    "asynccontextmanager": contextlib.contextmanager,
    "AsyncExitStack": contextlib.ExitStack,
    "AsyncIterator": Iterator,
    "StopAsyncIteration": StopIteration,
}
SYNC_ATTRIBUTES = {"aclose": "close", "enter_async_context": "enter_context"}
SYNC_STATEMENTS: dict[type, Any] = {
    ast.AsyncFor: ast.For,
    ast.AsyncFunctionDef: ast.FunctionDef,
    ast.AsyncWith: ast.With,
}


@cache
def without_async(module: ModuleType, *classes: str) -> dict[str, Any]:
    """Return the globals of a module, with its functions and the named classes made synchronous."""
    path = str(module.__file__)
    source = Path(path).read_bytes()
    tree = _RemoveAsync().visit(ast.parse(source))
    tree.body = [
        each
        for each in tree.body
        if isinstance(each, ast.FunctionDef)
        or (isinstance(each, ast.ClassDef) and each.name in classes)
    ]
    rewrite_asserts(tree, source, path)
    namespace = {**vars(module), **SYNC_NAMES}
    exec(compile(tree, path, "exec"), namespace)
    return namespace


class _RemoveAsync(ast.NodeTransformer):
    def visit(self, node: ast.AST) -> Any:
        node = self.generic_visit(node)
        if isinstance(node, ast.Await):
            return node.value
        if isinstance(node, ast.comprehension):
            node.is_async = 0
        elif isinstance(node, ast.Attribute):
            node.attr = SYNC_ATTRIBUTES.get(node.attr, node.attr)
        elif type(node) in SYNC_STATEMENTS:
            fields = dict(ast.iter_fields(node))
            return ast.copy_location(SYNC_STATEMENTS[type(node)](**fields), node)
        return node


NO_EXPIRY = {"sync": {"ttl": 10 * PATIENCE}, "shutdown": {"grace_period": 10 * PATIENCE}}
"""With these settings, only a release can move a lease before the test times out."""


@contextmanager
def in_thread(function: Callable[[], object]) -> Iterator[None]:
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    yield
    thread.join(PATIENCE)
    assert not thread.is_alive()
