"""`microos.cached`: one caller loads the value on behalf of all the others."""

import enum
import os
import subprocess
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from types import MappingProxyType, ModuleType
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest
import trio

import microos
from microos.errors import RejectedError
from microos.kv._caching.fingerprint import fingerprint, qualified_name
from microos.router import Policy
from tests.support.scenarios.kv import ready
from tests.support.scripts import run
from tests.support.simulator.scenario import Cluster

GET = microos.remote("weather.get", returns=int)
ASK = microos.remote("weather.get", returns=str)


@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
@pytest.mark.sim
@pytest.mark.slow
def test_one_caller_in_the_cluster_loads_a_value_at_a_time() -> None:
    loads: list[tuple[str, int]] = []
    running = 0
    takes, fails = 1.0, False

    @microos.cached(ttl=10.0, timeout=5.0, name="weather")
    async def load(city: str, number: int = 1) -> int:
        nonlocal running
        assert running == 0 or fails
        running += 1
        try:
            await cluster.sleep(takes)
            loads.append((city, number))
            if fails:
                raise RejectedError("there is no weather")
            return len(loads)
        finally:
            running -= 1

    def services(_: int) -> list[microos.Service]:
        service = microos.Service("weather")

        @service.rpc
        async def get(city: str) -> int:
            return await load(city)

        return [service]

    async def ask_all(city: str) -> list[int]:
        found: list[int] = []

        async def ask(number: int) -> None:
            node = cluster[number % 5]
            found.append(await node.call(GET, city, node=node.name, timeout=20.0))

        async with trio.open_nursery() as nursery:
            for number in range(15):
                nursery.start_soon(ask, number)
        return found

    async def scenario(_: Cluster) -> None:
        nonlocal fails, takes
        await ready(cluster)
        assert await ask_all("Oslo") == [1] * 15
        assert await ask_all("Rome") == [2] * 15
        await cluster.sleep(5.0)
        assert await ask_all("Oslo") == [1] * 15
        assert loads == [("Oslo", 1), ("Rome", 1)]

        # An expired value is never returned, even while it is being refreshed.
        await cluster.sleep(6.0)
        assert await ask_all("Oslo") == [3] * 15

        # The next caller takes over when the loader fails or dies.
        fails, takes = True, 0.01
        with pytest.raises(BaseExceptionGroup):
            await ask_all("Bern")
        await cluster.sleep(0.5)  # Wait for the queued callers to fail too.
        fails = False
        assert len({*await ask_all("Bern")}) == 1
        takes = 1.0
        cluster.start_soon(lambda: ask_one(0, "Lima"))
        await cluster.sleep(0.5)
        cluster.crash(0)
        started_at = cluster.now
        assert await cluster[1].call(GET, "Lima", node=cluster[1].name, timeout=20.0)
        assert cluster.now - started_at < 8.0

    async def ask_one(number: int, city: str) -> None:
        with pytest.raises(microos.MicroosError):
            await cluster[number].call(GET, city, node=cluster[number].name, timeout=20.0)

    cluster = Cluster(5, services=services)
    cluster.run(scenario)


@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
@pytest.mark.sim
@pytest.mark.slow
def test_no_claim_is_left_behind_by_cancelled_callers_or_dead_owners() -> None:
    @microos.cached(ttl=10.0, timeout=60.0, name="weather")
    async def load(city: str) -> str:
        await cluster.sleep(0.02)
        return city.upper()

    def services(_: int) -> list[microos.Service]:
        service = microos.Service("weather")

        @service.rpc
        async def get(city: str, patience: float) -> str:
            clock = microos.current_node()._kernel.runtime.clock
            with clock.timeout_at(clock.now() + patience):
                return await load(city)
            return ""

        return [service]

    async def ask(city: str, patience: float) -> None:
        node = cluster[len(city) % 2]
        found.append(await node.call(ASK, city, patience, node=node.name, timeout=40.0))

    async def scenario(_: Cluster) -> None:
        await ready(cluster)
        # Each caller is cancelled at a different step of the lookup.
        for step in range(40):
            await ask(f"Oslo {step}", 0.0005 * step)
        assert "" in found
        cluster.start_soon(crash)
        async with trio.open_nursery() as nursery:
            for step in range(400):
                nursery.start_soon(ask, f"Rome {step % 200}", 30.0)
                await cluster.sleep(0.0005)
            for step in range(40):
                nursery.start_soon(ask, f"Oslo {step}", 30.0)
            started_at = cluster.now
        assert "" not in found[40:]
        assert cluster.now - started_at < 5.0

    async def crash() -> None:
        await cluster.sleep(0.05)
        cluster.crash(4)

    found: list[str] = []
    cluster = Cluster(5, services=services)
    cluster.run(scenario, within=30.0)


def weather_service(load: Callable[[], Awaitable[int]]) -> microos.Service:
    service = microos.Service("weather")

    @service.rpc
    async def get() -> int:
        return await load()

    return service


async def call_steadily(cluster: Cluster, per_second: int, seconds: int) -> float:
    """Call the nodes in turn, and return after how many seconds the last call failed."""
    started_at = failed_at = cluster.now
    for each in cluster.nodes:  # An open circuit would fail calls after the cache has recovered.
        each.router.apply("weather.*", Policy(breaker=None))

    async def ask(number: int) -> None:
        nonlocal failed_at
        node = cluster[number % len(cluster.machines)]
        try:
            await node.call(GET, node=node.name, timeout=5.0)
        except microos.MicroosError:
            failed_at = cluster.now

    async with trio.open_nursery() as nursery:
        for number in range(per_second * seconds):
            nursery.start_soon(ask, number)
            await cluster.sleep(1 / per_second)
    return failed_at - started_at


@pytest.mark.slow
@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
@pytest.mark.sim
def test_a_caller_with_enough_time_left_takes_over_from_one_that_timed_out() -> None:
    durations = [60.0]

    @microos.cached(ttl=60.0, name="weather")
    async def load() -> int:
        await cluster.sleep(durations.pop() if durations else 3.0)
        return 1

    async def scenario(_: Cluster) -> None:
        await ready(cluster)

        failed_until = await call_steadily(cluster, per_second=4, seconds=15)

        # The first load is cancelled after 5 s, and the second one takes 3 s.
        assert 5.0 <= failed_until < 8.5

    cluster = Cluster(3, services=lambda _: [weather_service(load)])
    cluster.run(scenario)


@pytest.mark.repetitive
@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
@pytest.mark.sim
@pytest.mark.parametrize("callers_arrive", ["before", "after"])
@pytest.mark.parametrize("fault", ["kill", "power cut", "restart"])
def test_one_caller_takes_over_from_a_process_that_has_ended(
    fault: str, callers_arrive: str
) -> None:
    loads = 0

    @microos.cached(ttl=60.0, timeout=600.0, name="weather")
    async def load() -> int:
        nonlocal loads
        loads += 1
        await cluster.sleep(600.0 if loads == 1 else 1.0)
        return loads

    async def load_first() -> None:
        with suppress(microos.MicroosError):
            await cluster[0].call(GET, node=cluster[2].name, timeout=60.0)

    async def end_the_loader() -> None:
        await cluster.sleep(0.5)
        cluster.crash(2, silent=fault != "kill")
        if fault == "restart":
            cluster.restart(2)

    async def ask(number: int) -> None:
        assert await cluster[number].call(GET, node=cluster[number].name, timeout=15.0) == 2

    async def scenario(_: Cluster) -> None:
        await ready(cluster)
        cluster.start_soon(load_first)
        await cluster.wait_until(lambda: loads == 1, within=5.0)
        cluster.start_soon(end_the_loader)
        if callers_arrive == "after":
            await cluster.sleep(15.0)

        async with trio.open_nursery() as nursery:
            for number in (0, 0, 1, 1):
                nursery.start_soon(ask, number)

    cluster = Cluster(3, services=lambda _: [weather_service(load)])
    cluster.run(scenario)


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.seeds(6)
def test_a_slow_store_is_not_swamped_by_the_callers_that_miss(seed: int) -> None:
    @microos.cached(ttl=60.0, name="weather")
    async def load() -> int:
        await cluster.sleep(0.5)
        return 1

    async def scenario(_: Cluster) -> None:
        await ready(cluster)
        cluster.set_fault_profile(latency=0.15)

        failed_until = await call_steadily(cluster, per_second=16, seconds=25)

        # Each node's claim and then the value are written in turn, which takes up to 2 s apiece.
        assert failed_until < 15.0

    cluster = Cluster(5, seed=seed, services=lambda _: [weather_service(load)])
    cluster.run(scenario)


@pytest.mark.slow
@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
@pytest.mark.sim
@pytest.mark.parametrize("fails_during_load", [False, True])
def test_a_handler_responds_in_time_although_the_store_has_gone_silent(
    fails_during_load: bool,
) -> None:
    def cut_off_the_other_replicas() -> None:
        cluster.partition([0], [1, 2])

    @microos.cached(ttl=60.0, name="weather")
    async def load() -> int:
        await cluster.sleep(0.1)
        if fails_during_load:
            cut_off_the_other_replicas()
        return 1

    async def ask() -> None:
        assert await cluster[0].call(GET, node=cluster[0].name, timeout=3.0) == 1

    async def scenario(_: Cluster) -> None:
        await ready(cluster)
        if not fails_during_load:
            cut_off_the_other_replicas()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            nursery.start_soon(ask)

    cluster = Cluster(3, services=lambda _: [weather_service(load)])
    cluster.run(scenario)


@pytest.mark.proc
@pytest.mark.slow
def test_cached_functions_open_a_lazy_node() -> None:
    printed = run(
        "import asyncio, itertools, microos, microos.blocking\n"
        "node = microos.blocking.lazy(settings=microos.Settings.local())\n"
        "loads = itertools.count()\n"
        "@microos.cached(ttl=60.0)\n"
        "def view() -> int: return next(loads)\n"
        "@microos.cached(ttl=60.0)\n"
        "async def async_view() -> int: return next(loads)\n"
        "print(view(), view(), asyncio.run(async_view()), asyncio.run(async_view()))\n"
    )

    assert printed == "0 0 1 1\n"


@pytest.mark.proc
@pytest.mark.slow
def test_a_def_function_uses_an_asyncio_node_from_a_worker_thread() -> None:
    printed = run(
        "import asyncio, itertools, microos, microos.aio\n"
        "loads = itertools.count()\n"
        "@microos.cached(ttl=60.0)\n"
        "def load() -> int: return next(loads)\n"
        "def endpoint(): print(load(), load(), load.invalidate(), load(), load.clear(), load())\n"
        "async def main():\n"
        "    async with microos.aio.open(settings=microos.Settings.local()) as node:\n"
        "        await node.wait_ready()\n"
        "        await asyncio.to_thread(endpoint)\n"
        "asyncio.run(main())\n"
    )

    assert printed == "0 0 None 1 None 2\n"


@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
@pytest.mark.sim
@pytest.mark.slow
def test_callers_do_not_queue_behind_loads_that_store_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    @microos.cached(ttl=60.0, timeout=5.0, name="weather")
    async def load(outcome: str) -> str:
        await cluster.sleep(6.0 if outcome == "slow" else 1.0)
        if outcome == "raises":
            raise ConnectionError
        return "x" * (2 << 20 if outcome == "large" else 1)

    def services(_: int) -> list[microos.Service]:
        service = microos.Service("weather")

        @service.rpc
        async def get(outcome: str) -> int:
            with suppress(ConnectionError):
                await load(outcome)
            return 0

        return [service]

    async def scenario(_: Cluster) -> None:
        await ready(cluster)
        for outcome, limit in (("raises", 2.5), ("large", 2.5), ("slow", 11.5)):
            started_at = cluster.now
            async with trio.open_nursery() as nursery:
                for _number in range(6):
                    nursery.start_soon(lambda o: cluster[0].call(GET, o, timeout=60.0), outcome)
            assert cluster.now - started_at < limit

    cluster = Cluster(1, services=services)
    cluster.run(scenario)
    assert caplog.text.count("failed to cache the result of weather") == 1


def test_the_ttl_must_be_positive() -> None:
    with pytest.raises(ValueError, match="ttl must be positive"):
        microos.cached(ttl=0.0)


def test_an_unsupported_return_type_is_rejected_at_decoration() -> None:
    def opaque() -> subprocess.Popen[bytes]: ...  # type: ignore[empty-body]

    def deferred() -> DefinedLater: ...  # type: ignore[name-defined]  # noqa: F821

    with pytest.raises(TypeError, match="is not supported"):
        microos.cached(ttl=1.0)(opaque)
    microos.cached(ttl=1.0)(deferred)


@dataclass(frozen=True)
class Customer:
    id: Any


@dataclass(frozen=True)
class Employee:
    id: Any


class Order(msgspec.Struct):
    id: Any


class Patch(pydantic.BaseModel):
    id: Any = None

    @cached_property
    def connection(self) -> object:
        return object()


class Role(enum.IntEnum):
    GUEST = 1


class Staff(enum.StrEnum):
    GUEST = "1"


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
DISTINCT: list[Any] = [
    *(None, 0, 0.0, -0.0, False, 1, 1.0, True, "1", b"1", Role.GUEST, Staff.GUEST, 2**70, int),
    *(Decimal(1), Decimal("1.0"), UUID(int=1), str(UUID(int=1)), Path("1"), float("nan")),
    *(NOON, NOON.astimezone(timezone(timedelta(hours=1))), NOON.replace(tzinfo=None), NOON.date()),
    *([], (), {}, set(), frozenset(), ["a", "b"], ["ab"], [["a"], "b"], {"a", "b", "c", "d"}),
    *({"a": 1, "b": 2}, {"b": 2, "a": 1}, {1: 1}, {"1": 1}, Patch(), Patch(id=None)),
    *(pydantic.SecretStr("1"), pydantic.SecretStr("2"), pydantic.SecretBytes(b"1")),
    *(pydantic.HttpUrl("http://a/"), pydantic.HttpUrl("http://b/")),
]


@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
def test_values_that_a_function_can_tell_apart_have_different_keys_at_any_depth() -> None:
    wrappers: list[Any] = [Customer, Employee, Order, lambda v: Patch(id=[v]), lambda v: {"id": v}]
    values = [*DISTINCT, *(wrap(value) for value in DISTINCT for wrap in wrappers)]
    values += [[(value,)] for value in values]

    assert len({*map(fingerprint, values)}) == len(values)


@pytest.mark.parametrize(
    ("base", "first", "second"),
    [
        *((base, [1], [2]) for base in (list, tuple, deque, set, frozenset, bytes, bytearray)),
        *((base, {"a": 1}, {"a": 2}) for base in (dict, OrderedDict)),
        *((base, "1", "2") for base in (str, int, float, Decimal, type(Path()))),
        (UUID, "1" * 32, "2" * 32),
        (pydantic.SecretStr, "1", "2"),
        (defaultdict, int, list),
    ],
)
def test_a_subclass_cannot_hide_its_state(base: Any, first: Any, second: Any) -> None:
    class Hiding(base):  # type: ignore[misc]
        __slots__ = () if base in (int, tuple, bytes) else ("extra",)
        __iter__ = items = lambda self: iter(())
        __str__ = __repr__ = lambda self: ""
        __bytes__ = encode = lambda self, **_: b""

    marked = Hiding(first)
    values: list[Any] = [Hiding(first), Hiding(second)]
    with suppress(AttributeError):
        object.__setattr__(marked, "extra", 1)
        values.append(marked)
    if issubclass(base, dict):
        values += [MappingProxyType(value) for value in values]

    assert len({*map(fingerprint, values)}) == len(values)


def test_an_orm_instance_is_keyed_by_its_fields_even_if_they_have_expired() -> None:
    class Row(pydantic.BaseModel):
        id: int

        def __getattr__(self, name: str) -> Any:
            if name != "id":
                raise AttributeError(name)
            return vars(self)["_sa_instance_state"]()

    def expired(number: int) -> Row:
        row = Row(id=number)
        vars(row).clear()
        vars(row)["_sa_instance_state"] = lambda: number
        return row

    assert fingerprint(Row(id=1)) == fingerprint(expired(1)) != fingerprint(expired(2))


def test_a_cached_property_does_not_change_a_key() -> None:
    used = Patch()
    assert used.connection
    assert fingerprint(used) == fingerprint(Patch())


@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
@pytest.mark.slow
def test_keys_are_the_same_in_every_process() -> None:
    code = f"from {__name__} import *; print(fingerprint(DISTINCT).hex(), end='')"
    environment = {**os.environ, "PYTHONHASHSEED": "1"}

    printed = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)

    assert printed == fingerprint(DISTINCT).hex()


def test_main_modules_do_not_share_results(monkeypatch: pytest.MonkeyPatch) -> None:
    async def load() -> int: ...  # type: ignore[empty-body]

    load.__module__ = "__main__"
    for file, name in (("/srv/shop.py", "shop"), ("/srv/users.py", "users")):
        main = ModuleType("__main__")
        main.__file__ = file
        monkeypatch.setitem(sys.modules, "__main__", main)
        assert qualified_name(load).startswith(f"{name}.")
