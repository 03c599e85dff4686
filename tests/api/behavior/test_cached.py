"""`microos.cached`: keys, hits that equal misses, and invalidation."""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from itertools import count
from pathlib import Path
from typing import Any

import pydantic
import pytest

import microos
from tests.support.app import PATIENCE, App
from tests.support.current_node import forget_open_nodes

SERIAL = count()

Tree = int | list["Tree"]


class User(pydantic.BaseModel):
    name: str


class Account(User):
    password: str


async def open_current_node(app: App) -> None:
    """Open a node, and hide the fixture's hub from `current_node`."""
    forget_open_nodes()
    await app.open()


async def test_one_caller_loads_however_the_arguments_are_passed(app: App) -> None:
    loads: list[Any] = []

    @microos.cached(ttl=60.0)
    async def load(city: Any, *, unit: str = "C") -> int:
        loads.append(city)
        return len(loads)

    async def ask() -> int:
        return await load("Oslo")

    await open_current_node(app)
    assert await app.gather(ask, ask, ask) == [1, 1, 1]
    assert await load(city="Oslo", unit="C") == 1
    assert [await load("Oslo", unit="F"), await load(1), await load(True)] == [2, 3, 4]
    with pytest.raises(TypeError, match="cannot build a cache key"):
        await load(object())


@pytest.mark.parametrize("near_cache", [False, True])
async def test_a_key_function_decides_which_calls_share_a_result(
    app: App, near_cache: bool
) -> None:
    tenants = ["a"]
    serial = count()

    @microos.cached(ttl=60.0, key=lambda user_id: (tenants[-1], user_id), near_cache=near_cache)
    async def load(session: object, user_id: int = 1) -> int:
        return next(serial)

    await open_current_node(app)
    assert [await load(object()), await load(None, user_id=1), await load(None, 2)] == [0, 0, 1]
    await load.invalidate(None, 1)
    assert [await load(object()), await load(None, 2)] == [2, 1]
    tenants.append("b")
    assert await load(None, 2) == 3


@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
async def test_a_hit_equals_a_miss(app: App) -> None:
    @microos.cached(ttl=60.0)
    async def find(name: str) -> User:
        return Account(name=name, password="secret")

    await open_current_node(app)
    assert [await find("ann"), await find("ann")] == [User(name="ann")] * 2


@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
async def test_a_value_of_another_version_is_a_miss(app: App) -> None:
    @microos.cached(ttl=60.0, name="find")
    async def old() -> str:
        return "ann"

    @microos.cached(ttl=60.0, name="find")
    async def new() -> User:
        return User(name="bob")

    await open_current_node(app)
    assert [await old(), await new()] == ["ann", User(name="bob")]


@pytest.mark.slow
async def test_closures_share_results_only_if_they_captured_the_same(app: App) -> None:
    def report_for(tenant: Any) -> Any:
        @microos.cached(ttl=60.0)
        async def report() -> str:
            return f"{tenant} {next(SERIAL)}"

        return report

    await open_current_node(app)
    first, second = await report_for("a")(), await report_for("b")()
    assert first[0] + second[0] == "ab"
    assert await report_for("a")() == first
    workers = report_for([]), report_for([])
    private = [await worker() for worker in workers]
    assert private[0] != private[1] == await workers[1]()
    for remove in (workers[0].invalidate, workers[0].clear):
        before = await workers[1]()
        await remove()
        assert await workers[1]() != before


async def test_the_closures_of_decorators_are_part_of_the_key(app: App) -> None:
    async def report() -> str:
        return str(next(SERIAL))

    def report_for(tenant: str) -> Any:
        @wraps(report)
        async def wrapper() -> str:
            return tenant + await report()

        return microos.cached(ttl=60.0)(wrapper)

    await open_current_node(app)
    first, second = await report_for("a")(), await report_for("b")()
    assert first[0] + second[0] == "ab"
    assert await report_for("a")() == first


@pytest.mark.slow
async def test_a_recursive_alias_works_as_the_return_type(app: App) -> None:
    @microos.cached(ttl=60.0)
    async def tree() -> Tree:
        return [1, [2]]

    await open_current_node(app)
    assert [await tree(), await tree()] == [[1, [2]]] * 2


@pytest.mark.slow
@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
@pytest.mark.parametrize("how", ["invalidate", "clear"])
async def test_invalidation_also_discards_a_load_in_progress(app: App, how: str) -> None:
    prices, events = {"book": 1, "pen": 1}, []

    @microos.cached(ttl=60.0)
    async def price(item: str) -> int:
        found = prices[item]
        if found == 2:
            events.append("read")
            await app.eventually(lambda: "invalidated" in events)
        return found

    async def change(value: int) -> None:
        prices.update(book=value, pen=value)
        await (price.clear() if how == "clear" else price.invalidate(item="book"))

    async def load_slowly() -> None:
        assert await price("book") == 2

    async def change_meanwhile() -> None:
        await app.eventually(lambda: events)
        await change(3)
        events.append("invalidated")

    await open_current_node(app)
    assert [await price("book"), await price("pen")] == [1, 1]
    await change(2)
    await app.gather(load_slowly, change_meanwhile)
    assert [await price("book"), await price("pen")] == [3, 3 if how == "clear" else 1]


@pytest.mark.slow
@pytest.mark.guarantee("microoscached", "Keys, loads and invalidation")
async def test_def_handlers_that_time_out_cause_no_stampede(app: App) -> None:
    shop = microos.Service("shop")
    loads: list[str] = []
    errors: list[microos.UncertainError] = []
    may_finish = threading.Event()

    @microos.cached(ttl=60.0, timeout=10 * PATIENCE)
    def report() -> int:
        loads.append("report")
        may_finish.wait(PATIENCE)
        return 1

    @shop.rpc
    def page() -> int:
        try:
            return report()
        except microos.UncertainError as error:
            errors.append(error)
            raise

    async def impatient() -> None:
        with suppress(microos.UncertainError, microos.UnavailableError):
            await node.call(page, timeout=0.3)

    async def patient() -> int:
        return await node.call(page, timeout=PATIENCE)

    async def finish_load() -> None:
        await app.sleep(0.2)  # Callers that aren't waiting by then merely weaken the test.
        may_finish.set()

    async def until(condition: Callable[[], object]) -> object:
        await impatient()  # On a busy machine, a call may expire before its handler starts.
        return condition()

    forget_open_nodes()
    node = await app.open(shop)
    try:
        await app.eventually(lambda: until(lambda: loads))
        errors.clear()
        await app.eventually(lambda: until(lambda: errors or len(loads) > 1))
        assert loads == ["report"]

        # The loader has timed out too, so one of the patient callers takes over.
        assert await app.gather(patient, patient, finish_load) == [1, 1, None]
        assert len(loads) <= 2
    finally:
        may_finish.set()


async def test_a_key_function_gets_its_arguments_by_name(app: App) -> None:
    async def load(lang: str, user_id: int) -> int:
        return user_id

    await open_current_node(app)
    keys: list[Any] = [lambda user_id, lang: user_id, lambda user_id, **_: -user_id]
    for key in keys:
        cached = microos.cached(ttl=60.0, key=key)(load)
        assert [await cached("en", 1), await cached("en", 2)] == [1, 2]
    misfits: list[Any] = [lambda user: user, lambda *user_id: user_id, str]
    for key in misfits:
        with pytest.raises(TypeError, match="load: key"):
            microos.cached(ttl=60.0, key=key)(load)


@pytest.mark.parametrize("has_source", [True, False])
async def test_only_the_same_code_shares_results_but_any_invalidates_them(
    app: App, tmp_path: Path, has_source: bool
) -> None:
    def deploy(owner: str) -> Any:
        source = f"def get_user(): return '{owner}' + str(next(SERIAL))"
        path = tmp_path / f"{next(SERIAL)}.py"
        if has_source:
            path.write_text(source)
        module: dict[str, Any] = {"__name__": "main", "SERIAL": SERIAL}
        exec(compile(source, path, "exec"), module)
        return microos.cached(ttl=60.0)(module["get_user"])

    service = microos.Service("shop")

    @service.rpc
    def check() -> None:
        shop = deploy("shop")
        bank = deploy("bank")
        first = shop()
        assert deploy("shop")() == first
        bank.invalidate()
        assert shop() != first
        assert bank().startswith("bank")

    node = await app.open(service)
    await node.call(check, timeout=PATIENCE)
