"""Runs a test function on a simulated cluster (`_sim/cluster.py`)."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from functools import partial, wraps
from hashlib import sha256
from types import CodeType, ModuleType
from typing import Any, Literal

import trio

from microos._base import limits
from microos._endpoints.types import is_async
from microos._security.keyring import format_key
from microos.service._service import Service, declared_functions
from microos.settings import Settings
from microos.settings._settings import uses_tokens
from microos.testing._accounts import Accounts, Policy, catch_up, set_up_accounts
from microos.testing._loopback import wait_discovered
from microos.testing._sim.asyncio_front_end import AsyncioCluster, SimulatedFrontEnd
from microos.testing._sim.asyncio_loop import VirtualTimeLoop
from microos.testing._sim.cluster import SCENARIO_TIMEOUT, Cluster, ClusterMachine

SECRET = format_key(sha256(b"simulated cluster").digest()[: limits.KEY_SIZE])
"""The secret of a simulated cluster with accounts. It is constant, so that runs can be replayed."""


def cluster(
    size: int,
    *services: Service,
    seed: int = 0,
    settings: Settings | None = None,
    timeout: float = SCENARIO_TIMEOUT,
    accounts: Accounts | None = None,
    policy: Policy | None = None,
    schedules: bool = False,
    backend: Literal["asyncio", "trio"] | None = None,
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Return a decorator that runs an async test function against a simulated cluster.

    The test function is called with a `Cluster` once all nodes are ready. Any further parameters,
    such as pytest fixtures, are passed through. The decorated function is synchronous, so it needs
    no async test plugin.

    Time is virtual, including for `asyncio.sleep` and `trio.sleep`: simulating three nodes for a
    minute takes about a second. Runs are deterministic, so the same seed reproduces every delay.

    Args:
        size: The number of nodes.
        services: The services that every node hosts.
        seed: The random seed that determines the run. Defaults to 0.
        settings: The settings for every node. Defaults to `Settings.local()`.
        timeout: Seconds of virtual time after which the test fails. Defaults to 600.
        accounts: The accounts to create, as for `nodes`. There are none by default.
        policy: The allow rules to enforce, as for `nodes`. By default, no policy is enforced.
        schedules: Whether the services' cron schedules enqueue their tasks. Defaults to False.
        backend: The library that runs the test and the services. By default, each of the two runs
            under asyncio, unless its functions refer to trio.

    Raises:
        TypeError: If a service has synchronous (`def`) handlers. These would run in threads, which
            don't follow virtual time.
        ValueError: If `backend` is unknown.

    Example:
        >>> @microos.testing.cluster(3, seed=7)
        ... async def test_config_is_replicated(nodes):
        ...     await nodes[0].config.set("limits", {"per_minute": 100})
        >>> test_config_is_replicated()
    """
    for service in services:
        if not all(map(is_async, declared_functions([service]))):
            raise TypeError(
                f"service {service.name!r} defines synchronous (`def`) functions, which cannot "
                "run in virtual time; define them with `async def`, or use microos.testing.nodes"
            )

    if backend not in (None, "asyncio", "trio"):
        raise ValueError(f"backend must be 'asyncio' or 'trio', got {backend!r}")
    has_auth = accounts is not None or policy is not None
    settings = (settings or Settings.local()).replace(task={"schedules": schedules})
    if has_auth and settings.secret is None and not uses_tokens(settings):
        settings = settings.replace(secret=SECRET)

    async def prepare(nodes: Cluster) -> None:
        await nodes.ready()
        for node in nodes.nodes:
            await wait_discovered(node, size, services)
        if has_auth:
            nodes._identities = await set_up_accounts(nodes[0], accounts, policy)
            for node in nodes.nodes:
                await catch_up(node)

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        signature = inspect.signature(test)
        parameters = list(signature.parameters.values())
        position = 1 if parameters and parameters[0].name in ("self", "cls") else 0

        @wraps(test)
        def run(*arguments: Any, **options: Any) -> None:
            for_test = backend or _backend_of([test])
            for_services = backend or _backend_of(declared_functions(services))
            nodes = Cluster(
                size,
                seed=seed,
                settings=settings,
                services=lambda _: services,
                platform_events=True,
            )
            loop = VirtualTimeLoop(nodes._sim)
            if for_services == "asyncio":
                for machine in nodes._machines:
                    machine.adapter_factory = partial(_front_end_of, machine, loop)
            failures: list[BaseException] = []

            async def run_test(test_cluster: Any) -> None:
                try:
                    await test(
                        *arguments[:position], test_cluster, *arguments[position:], **options
                    )
                except (trio.Cancelled, GeneratorExit):
                    raise
                # This includes the outcomes of `pytest.fail` and `pytest.skip`, which aren't errors
                # and would otherwise be wrapped on their way out.
                except BaseException as error:
                    if nodes._sim.failure is None:
                        failures.append(error)

            async def scenario(nodes: Cluster) -> None:
                await prepare(nodes)
                if for_test == "trio":
                    await run_test(nodes)
                else:
                    asyncio_cluster = AsyncioCluster(nodes, loop)
                    await asyncio_cluster._front_end.adapt(run_test)(asyncio_cluster)
                loop.cancel_tasks(None)
                if failures and isinstance(failures[0], Exception):
                    raise failures[0]  # It takes precedence over failures while the nodes stop.

            try:
                with closing(loop):
                    nodes._run(scenario, timeout)
                if failures:
                    raise failures[0]
            except Exception as error:
                error.add_note(
                    f"simulated cluster of {size} nodes, seed {seed}; the test ran under "
                    f"{for_test} and the services under {for_services} (override with backend=)"
                )
                raise

        others = [*parameters[:position], *parameters[position + 1 :]]
        # Hide the cluster's parameter, or pytest would look for a fixture with the same name.
        run.__signature__ = signature.replace(parameters=others)  # type: ignore[attr-defined]
        return run

    return decorate


def _front_end_of(machine: ClusterMachine, loop: VirtualTimeLoop, portal: Any, _: Any) -> Any:
    return SimulatedFrontEnd(loop, portal, machine.gate)


def _backend_of(functions: Iterable[Callable[..., Any]]) -> Literal["asyncio", "trio"]:
    """Return "trio" if the functions, or the helpers that they name, refer to trio."""
    todo: list[Any] = list(functions)
    seen: set[CodeType] = set()
    while todo:
        value = todo.pop()
        name = value.__name__ if isinstance(value, ModuleType) else ""
        if inspect.isroutine(value) or inspect.isclass(value):
            name = getattr(value, "__module__", None) or ""
        package = name.partition(".")[0]
        if package == "trio":
            return "trio"
        value = getattr(value, "__func__", None) if inspect.ismethod(value) else value
        if inspect.isfunction(value):
            todo += filter(None, [getattr(value, "__wrapped__", None)])
            if package != "microos" and value.__code__ not in seen:
                seen.add(value.__code__)
                names = _names_in(value.__code__)
                todo += [value.__globals__.get(n, trio if n == "trio" else None) for n in names]
    return "asyncio"


def _names_in(code: CodeType) -> list[str]:
    nested = [each for each in code.co_consts if isinstance(each, CodeType)]
    return [*code.co_names, *(name for each in nested for name in _names_in(each))]
