"""Runs a test function on a simulated cluster (`_sim/cluster.py`), or on several."""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial, wraps
from hashlib import sha256
from types import CodeType, ModuleType
from typing import Any, Literal, NamedTuple

import trio

from microos._base import limits
from microos._base.python.new_types import resolve_lazy
from microos._base.python.signatures import signature_of
from microos._base.security.keyring import format_key
from microos._kernel.execution.portal.front_ends import AdapterFactory, same_loop_adapter
from microos.service._service import Service, declared_functions
from microos.settings import Settings
from microos.testing._accounts import Accounts, Policy, catch_up, set_up_accounts
from microos.testing._loopback import wait_discovered
from microos.testing._sim.asyncio_front_end import (
    AsyncioCluster,
    AsyncioClusters,
    SimulatedFrontEnd,
)
from microos.testing._sim.asyncio_loop import VirtualTimeLoop
from microos.testing._sim.cluster import SCENARIO_TIMEOUT, Cluster, ClusterMachine, require_async
from microos.testing._sim.clusters import Clusters, NamedCluster

UNNAMED = ""
"""Stands for the name of the one cluster that `cluster` simulates."""


def _secret(name: str) -> str:
    """Return a simulated cluster's secret. It is constant, so that runs can be replayed."""
    return format_key(sha256(f"simulated cluster{name}".encode()).digest()[: limits.KEY_SIZE])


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
    has_auth = accounts is not None or policy is not None
    settings = (settings or Settings.local()).replace(task={"schedules": schedules})
    # Accounts require a cluster secret.
    if has_auth and settings.secret is None:
        settings = settings.replace(secret=_secret(UNNAMED))

    layouts = {UNNAMED: _ClusterLayout(size, services, settings)}
    return partial(_decorate, _SimulationPlan(layouts, seed, timeout, accounts, policy, backend))


def clusters(
    layouts: Mapping[str, tuple[int, *tuple[Service, ...]]],
    *,
    seed: int = 0,
    settings: Settings | None = None,
    timeout: float = SCENARIO_TIMEOUT,
    accounts: Accounts | None = None,
    policy: Policy | None = None,
    schedules: bool = False,
    backend: Literal["asyncio", "trio"] | None = None,
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Return a decorator that runs an async test function against several simulated clusters.

    This is like `cluster`, but the test function is called with `Clusters`. They share the virtual
    time and the network, and know nothing of each other until the test peers them. Each has its
    name as its label, a secret of its own, and nodes with names such as `eu-n0`.

    Args:
        layouts: For each cluster's name, a tuple of its number of nodes and the services that
            every one of them hosts.
        seed: The random seed that determines the run. Defaults to 0.
        settings: The settings for every node, apart from `cluster` and `secret`. Defaults to
            `Settings.local()`.
        timeout: Seconds of virtual time after which the test fails. Defaults to 600.
        accounts: The accounts to create in each cluster. There are none by default.
        policy: The allow rules to enforce in each cluster. By default, no policy is enforced.
        schedules: Whether the services' cron schedules enqueue their tasks. Defaults to False.
        backend: The library that runs the test and the services. The default is as for `cluster`.

    Raises:
        TypeError: If a service has synchronous (`def`) handlers.
        ValueError: If `backend` is unknown, there is no cluster, or a name is empty.

    Example:
        >>> @microos.testing.clusters({"eu": (3,), "us": (1,)}, seed=7)
        ... async def test_clusters_are_independent(world):
        ...     assert len(world["eu"][0].members()) == 3
        >>> test_clusters_are_independent()
    """
    if not layouts or UNNAMED in layouts:
        raise ValueError("expected clusters with names, such as {'eu': (3, shop), 'us': (3, rate)}")

    shared = (settings or Settings.local()).replace(task={"schedules": schedules})
    named = {
        name: _ClusterLayout(size, services, shared.replace(cluster=name, secret=_secret(name)))
        for name, (size, *services) in layouts.items()
    }
    return partial(_decorate, _SimulationPlan(named, seed, timeout, accounts, policy, backend))


class _ClusterLayout(NamedTuple):
    size: int
    services: Sequence[Service]
    settings: Settings


@dataclass(frozen=True)
class _SimulationPlan:
    """The validated arguments of `cluster` or `clusters`."""

    layouts: Mapping[str, _ClusterLayout]
    seed: int
    timeout: float
    accounts: Accounts | None
    policy: Policy | None
    backend: Literal["asyncio", "trio"] | None

    def __post_init__(self) -> None:
        require_async(self.services)
        if self.backend not in (None, "asyncio", "trio"):
            raise ValueError(f"backend must be 'asyncio' or 'trio', got {self.backend!r}")

    @property
    def services(self) -> list[Service]:
        return [service for layout in self.layouts.values() for service in layout.services]


def _decorate(plan: _SimulationPlan, test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    signature = signature_of(test)
    parameters = list(signature.parameters.values())
    # The cluster is the test's first argument, or its second if the test is a method.
    is_method = bool(parameters) and parameters[0].name in ("self", "cls")
    position = 1 if is_method else 0

    @wraps(test)
    def run(*arguments: Any, **options: Any) -> None:
        def call_test(nodes: Any) -> Awaitable[None]:
            return test(*arguments[:position], nodes, *arguments[position:], **options)

        test_backend = plan.backend or _backend_of([test])
        _SimulatedTest(plan, call_test, test_backend).run()

    others = [*parameters[:position], *parameters[position + 1 :]]
    # Hide the cluster's parameter, or pytest would look for a fixture with the same name.
    run.__signature__ = signature.replace(parameters=others)  # type: ignore[attr-defined]
    return run


class _SimulatedTest:
    """One run of a test function, in a simulation of its own."""

    def __init__(
        self, plan: _SimulationPlan, test: Callable[[Any], Awaitable[None]], test_backend: str
    ) -> None:
        self._plan = plan
        self._test = test
        self._test_backend = test_backend
        self._services_backend = plan.backend or _backend_of(declared_functions(plan.services))
        self._test_error: BaseException | None = None
        self._clusters: dict[str, Cluster] = {}
        for name, layout in plan.layouts.items():
            self._clusters[name] = self._create(name, layout)
        # The first cluster runs the simulation, which the others have joined.
        self._cluster, *self._others = self._clusters.values()
        self._loop = VirtualTimeLoop(self._cluster._sim)
        for each in self._clusters.values():
            each._adapter_factory_of = self._adapter_factory_of
            for machine in each._machines:
                machine.adapter_factory = self._adapter_factory_of(machine)

    def _adapter_factory_of(self, machine: ClusterMachine) -> AdapterFactory:
        deployed = declared_functions(machine.services or ())
        if "trio" in (self._services_backend, self._plan.backend or _backend_of(deployed)):
            return same_loop_adapter
        return partial(_front_end_of, machine, self._loop)

    def _create(self, name: str, layout: _ClusterLayout) -> Cluster:
        earlier = list(self._clusters.values())
        create = Cluster if name == UNNAMED else partial(NamedCluster, name, earlier)
        return create(
            layout.size,
            seed=self._plan.seed,
            settings=layout.settings,
            services=lambda _: layout.services,
            platform_events=layout.settings.event.platform,
        )

    def run(self) -> None:
        try:
            with closing(self._loop):
                self._cluster._run(self._scenario, self._plan.timeout)
            if self._test_error is not None:
                raise self._test_error
        except Exception as error:
            sizes = " and ".join(str(layout.size) for layout in self._plan.layouts.values())
            error.add_note(
                f"simulated cluster{'s' if self._others else ''} of {sizes} nodes, seed "
                f"{self._plan.seed}; the test ran under {self._test_backend} and the services "
                f"under {self._services_backend} (override with backend=)"
            )
            raise

    async def _scenario(self, first: Cluster) -> None:
        assert first._nursery is not None
        for other in self._others:
            other._start_in(first._nursery)
        for name, nodes in self._clusters.items():
            await self._prepare(nodes, self._plan.layouts[name])

        world = Clusters(self._clusters)
        if self._test_backend == "trio":
            await self._run_test(self._clusters.get(UNNAMED, world))
        else:
            views = {
                name: AsyncioCluster(each, self._loop) for name, each in self._clusters.items()
            }
            run_in_asyncio = next(iter(views.values()))._front_end.adapt(self._run_test)
            await run_in_asyncio(views.get(UNNAMED, AsyncioClusters(world, views)))
        self._loop.cancel_tasks(None)
        if isinstance(self._test_error, Exception):
            raise self._test_error  # It takes precedence over failures while the nodes stop.

    async def _prepare(self, nodes: Cluster, layout: _ClusterLayout) -> None:
        plan = self._plan
        await nodes.ready()
        for node in nodes.nodes:
            await wait_discovered(node, layout.size, tuple(layout.services))
        if plan.accounts is not None or plan.policy is not None:
            nodes._identities = await set_up_accounts(nodes[0], plan.accounts, plan.policy)
            for node in nodes.nodes:
                await catch_up(node)

    async def _run_test(self, nodes: Any) -> None:
        try:
            await self._test(nodes)
        except trio.Cancelled, GeneratorExit:
            raise
        # This includes the outcomes of `pytest.fail` and `pytest.skip`, which aren't errors and
        # would otherwise be wrapped on their way out.
        except BaseException as error:
            # Once the simulation has failed, the test's error would only hide the cause.
            if self._cluster._sim.failure is None:
                self._test_error = error


def _front_end_of(machine: ClusterMachine, loop: VirtualTimeLoop, portal: Any, threads: Any) -> Any:
    front_end = SimulatedFrontEnd(loop, portal, machine.gate)
    threads.is_in_event_loop = front_end.owns_running_loop  # Otherwise, a step would try to block.
    return front_end


def _backend_of(functions: Iterable[Callable[..., Any]]) -> Literal["asyncio", "trio"]:
    """Return "trio" if the functions, or the helpers that they name, refer to trio."""
    # Search the functions, and then every global that their code names, for anything from trio.
    todo: list[Any] = list(functions)
    searched: set[CodeType] = set()
    while todo:
        value = todo.pop()
        package = _package_of(value)
        if package == "trio":
            return "trio"

        function = value.__func__ if inspect.ismethod(value) else value
        if not inspect.isfunction(function):
            continue  # It has no code to search.
        if wrapped := getattr(function, "__wrapped__", None):
            todo.append(wrapped)  # A decorator hides the real function.
        if package == "microos":
            continue  # It may use trio itself, which says nothing about the code that calls it.
        if function.__code__ in searched:
            continue
        searched.add(function.__code__)

        for name in _names_in(function.__code__):
            if name in function.__globals__:
                with suppress(ImportError):  # The function may never get to use it.
                    todo.append(resolve_lazy(function.__globals__[name]))
            elif name == "trio":  # The function imports it locally.
                return "trio"
    return "asyncio"


def _package_of(value: object) -> str:
    """Return the top-level package of a module, function or class, or else an empty string."""
    if isinstance(value, ModuleType):
        module_name = value.__name__
    elif inspect.isroutine(value) or inspect.isclass(value):
        module_name = getattr(value, "__module__", None) or ""
    else:
        return ""
    return module_name.partition(".")[0]


def _names_in(code: CodeType) -> list[str]:
    """Return the global and attribute names that some code uses, including in nested functions."""
    names = list(code.co_names)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += _names_in(constant)
    return names
