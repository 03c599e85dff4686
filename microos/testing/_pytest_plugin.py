"""pytest fixtures for applications that use microos. pytest loads this plugin automatically.

    def test_price(microos_nodes):
        a, b = microos_nodes(2, shop)
        assert a.call(price, "book") == 12

    async def test_price(microos_aio_nodes):
        a, b = await microos_aio_nodes(2, shop)
        assert await a.call(price, "book") == 12

pytest loads this plugin wherever microos is installed, so the fixtures import their dependencies
lazily.
"""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

import pytest

from microos._base.process.test_runs import record_imported_environment

LOOP_SCOPES = ("function", "class", "module", "package", "session")


class UnmodifiedImports:
    """An import hook that loads microos as usual, ahead of pytest's assertion rewriter.

    pytest rewrites every module of a distribution that contains a plugin. That is slow, and it
    makes lazy imports compile syntax trees in the node's thread, which isn't thread-safe on some
    versions of CPython (python/cpython#106905).

    Threads: any.
    """

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path, target) if name.startswith("microos.") else None


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    hook = UnmodifiedImports()
    sys.meta_path.insert(0, hook)

    def remove() -> None:
        sys.meta_path[:] = [each for each in sys.meta_path if each is not hook]

    early_config.add_cleanup(remove)


def pytest_collection_finish() -> None:
    """Keep the tests away from what the application has put into the environment on import."""
    record_imported_environment()


def pytest_configure(config: pytest.Config) -> None:
    """Define a variant of the async fixture for each of pytest-asyncio's event loops."""
    if "pytest_asyncio.plugin" not in sys.modules:
        return
    fixture = sys.modules["pytest_asyncio.plugin"].fixture
    variants = ModuleType(__name__)

    for scope in LOOP_SCOPES:
        # The decorator stores the loop scope on the function, so each variant needs its own.
        async def provide() -> AsyncIterator[Callable[..., Awaitable[Any]]]:
            async with AsyncExitStack() as stack:
                yield _starter(stack)

        name = f"_microos_nodes_in_{scope}_loop"
        setattr(variants, name, fixture(provide, name=name, loop_scope=scope))
    config.pluginmanager.register(variants, "microos-asyncio")


@pytest.fixture
def microos_nodes() -> Iterator[Callable[..., Any]]:
    """Provide a function that starts in-process nodes, like `with microos.testing.nodes`."""
    from microos.testing import nodes

    with ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(nodes(*arguments, **options))


@pytest.fixture
def microos_aio_nodes(request: pytest.FixtureRequest) -> Any:
    """Provide an async function that starts nodes, like `async with microos.testing.nodes`.

    Handlers run in the test's own event loop, under pytest-asyncio, anyio or pytest-trio.
    """
    # Each plugin only runs the async fixtures of its own tests, and the nodes must be stopped in
    # the event loop that they were started in.
    marker = request.node.get_closest_marker("asyncio")
    if marker is not None and request.config.pluginmanager.has_plugin("microos-asyncio"):
        scope = marker.kwargs.get("loop_scope") or marker.kwargs.get("scope")
        scope = scope or _default_loop_scope(request.config)
        return request.getfixturevalue(f"_microos_nodes_in_{scope}_loop")
    if "anyio_backend" in request.fixturenames or request.node.get_closest_marker("trio"):
        return request.getfixturevalue("_microos_nodes_in_test_loop")
    pytest.fail(
        "microos_aio_nodes needs an `async def` test that is run by pytest-asyncio, anyio or "
        "pytest-trio; mark the test for one of these plugins, or use microos_nodes in a `def` test",
        pytrace=False,
    )


@pytest.fixture
async def _microos_nodes_in_test_loop() -> AsyncIterator[Callable[..., Awaitable[Any]]]:
    async with AsyncExitStack() as stack:
        yield _starter(stack)


def _starter(stack: AsyncExitStack) -> Callable[..., Awaitable[Any]]:
    from microos.testing import nodes

    return lambda *arguments, **options: stack.enter_async_context(nodes(*arguments, **options))


def _default_loop_scope(config: pytest.Config) -> str:
    try:
        return config.getini("asyncio_default_test_loop_scope") or "function"
    except ValueError:  # The option was added in pytest-asyncio 0.26.
        return "function"


@pytest.fixture
def microos_processes() -> Iterator[Callable[..., Any]]:
    """Provide a function that starts node processes, like `microos.testing.processes`."""
    from microos.testing import processes

    with ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(processes(*arguments))
