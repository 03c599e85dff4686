"""An operation in place needs no I/O, but must still behave like an operation that does."""

import asyncio
import inspect
import os
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pydantic import Secret

import microos.aio
import microos.blocking
from microos import (
    ConflictError,
    RejectedError,
    Settings,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos._base.security.actors import Actor, on_behalf_of
from microos._base.telemetry.recorded_span import current_span
from tests.support.processes import TIMEOUT, eventually
from tests.system.mirror.worker import in_place

pytestmark = pytest.mark.proc


def test_polling_blocks_neither_other_tasks_nor_the_end_of_a_cancelled_handler(
    tmp_path: Path,
) -> None:
    settings = Settings.local(
        data_dir=tmp_path / "data", agent=True, kv={"timeout": TIMEOUT, "drop_grace": 2 * TIMEOUT}
    )
    shop = microos.Service("shop")
    has_started = threading.Event()
    has_ended = threading.Event()

    @shop.rpc
    def poll() -> None:
        flags = microos.blocking.current_node().kv.bucket("flags", bool)
        has_started.set()
        try:
            while not flags.get("never"):
                pass
        finally:
            has_ended.set()

    async def main() -> None:
        async with microos.aio.open(shop, settings=settings) as node:
            await node.wait_ready()
            flags = node.kv.bucket("flags", bool)
            while not in_place(node, "reads"):
                await flags.get("done")

            writing = asyncio.ensure_future(flags.put("done", True))
            while not await flags.get("done"):
                pass
            await writing

            calling = asyncio.ensure_future(node.call(poll, timeout=TIMEOUT))
            assert await asyncio.to_thread(has_started.wait, TIMEOUT)
            calling.cancel()
            assert await asyncio.to_thread(has_ended.wait, TIMEOUT)

        with pytest.raises(UnavailableError):
            await flags.get("done")

    asyncio.run(main())


type Scenario = Callable[[Any], Awaitable[None]]

IDLE_WORKER = """
import sys
import microos.blocking

settings = microos.Settings.local(data_dir=sys.argv[1], agent=True)
with microos.blocking.open(settings=settings) as node:
    node.wait_ready()
    print("ready", flush=True)
    sys.stdin.read()
"""


@pytest.fixture(scope="module")
def settings(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Settings]:
    """The settings of a worker, whose agent stays for all the tests."""
    data_dir = tmp_path_factory.mktemp("site") / "data"
    command = [sys.executable, "-c", IDLE_WORKER, str(data_dir)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline()
        kv = {"timeout": TIMEOUT, "drop_grace": 2 * TIMEOUT}
        yield Settings.local(data_dir=data_dir, agent=True, kv=kv)


@pytest.fixture(params=["threads", "asyncio"])
def run(request: pytest.FixtureRequest, settings: Settings) -> Callable[[Scenario], None]:
    """Runs a scenario in each front end. It passes what the node returns through `done`."""

    async def under_asyncio(scenario: Scenario) -> None:
        async with microos.aio.open(settings=settings) as node:
            await scenario(node)

    def run(scenario: Scenario) -> None:
        if request.param == "asyncio":
            asyncio.run(under_asyncio(scenario))
        else:
            with microos.blocking.open(settings=settings) as node:
                asyncio.run(scenario(node))

    return run


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def until_in_place(node: Any, write: Callable[[], Any]) -> Any:
    """Repeat a write until it has needed no request, and return the result of that one."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            before = in_place(node, "writes")
            result = await done(write())
            if in_place(node, "writes") > before:
                return result
            await asyncio.sleep(0)


def test_each_kind_of_write_happens_in_place(run):
    async def scenario(node):
        bucket = node.kv.bucket("kinds", int)

        version = await until_in_place(node, lambda: bucket.put("key", 1, ttl=3600.0))
        item = await done(bucket.read("key"))
        assert (item.value, item.version) == (1, version)
        assert 3000.0 < item.expires <= 3600.0

        total = await until_in_place(node, lambda: bucket.incr("key", 10))
        assert total % 10 == 1
        assert total == await done(bucket.get("key"))

        value = await until_in_place(node, lambda: bucket.update("key", abs, initial=0))
        item = await done(bucket.read("key"))
        assert value == item.value == total
        assert 3000.0 < item.expires <= 3600.0

        assert await until_in_place(node, lambda: bucket.expire("key", 1000.0))
        assert (await done(bucket.read("key"))).expires <= 1000.0
        assert not await done(bucket.expire("absent", 1000.0))

        async def replace():
            item = await done(bucket.read("key"))
            return await done(bucket.put("key", 5, if_version=item.version))

        assert await until_in_place(node, replace) == (await done(bucket.read("key"))).version

        await until_in_place(node, lambda: bucket.delete("key"))
        assert await done(bucket.get("key")) is None
        assert await done(bucket.list_keys()) == []  # The agent agrees.

    run(scenario)


def test_errors_and_spans_are_those_of_a_request(run):
    async def scenario(node):
        numbers = node.kv.bucket("errors", int)
        await until_in_place(node, lambda: node.kv.bucket("errors", str).put("text", "a"))
        with microos.span("in place") as span:
            span.keep()
            version = await done(numbers.put("key", 2**64 - 1))
            with pytest.raises(ConflictError) as conflict:
                await done(numbers.put("key", 1, if_absent=True))
            assert conflict.value.reason == "exists"
            with pytest.raises(ConflictError) as conflict:
                await done(numbers.delete("key", if_version=version - 1))
            assert conflict.value.reason == "version"
            trace_id = current_span().trace.id.hex()

        with pytest.raises(TypeError, match="bucket 'errors', key 'key'"):
            await done(numbers.incr("key"))
        with pytest.raises(RejectedError, match="bucket 'errors', key 'text'"):
            await done(numbers.incr("text"))
        with pytest.raises(ValueError, match="timeout"):
            await done(numbers.put("key", 1, timeout=-1.0))
        with pytest.raises(TypeError, match="cannot be combined"):
            await done(numbers.put("new", 1, if_absent=True, consistency="one"))
        with pytest.raises(ZeroDivisionError):
            await done(numbers.update("key", lambda n: n // 0, initial=0))
        with pytest.raises(RuntimeError, match="SystemExit"):
            await done(numbers.update("key", sys.exit, initial=0))
        assert (await done(numbers.read("key"))).version == version

        spans = (await done(node.traces.read(trace_id))).spans
        stores = sorted((each for each in spans if each.kind == "store"), key=lambda s: s.time)
        assert [(each.name, each.rejected) for each in stores] == [
            ("put errors", False),
            ("put errors", True),
            ("delete errors", True),
        ]

    run(scenario)


def test_a_denied_write_changes_nothing(run):
    async def scenario(node):
        guarded = node.kv.bucket("celery.guarded", int)
        await until_in_place(node, lambda: guarded.put("key", 1))
        writes = [
            lambda: guarded.put("key", 2),
            lambda: guarded.delete("key"),
            lambda: guarded.incr("key"),
            lambda: guarded.expire("key", 1.0),
            lambda: guarded.update("key", lambda n: n + 1, initial=0),
        ]
        item = await done(guarded.read("key"))
        for write in writes:
            with on_behalf_of(Actor(None, kind="http")), pytest.raises(UnauthorizedError):
                await done(write())
        assert await done(guarded.read("key")) == item

    run(scenario)


class Login(msgspec.Struct):
    visits: int


class NewerLogin(Login):
    city: str


def test_an_update_keeps_unknown_fields(run):
    async def scenario(node):
        older, newer = (node.kv.bucket("logins", kind) for kind in (Login, NewerLogin))
        await done(newer.put("ann", NewerLogin(0, "Oslo")))

        def visit(login):
            return Login(login.visits + 1)

        login = await until_in_place(node, lambda: older.update("ann", visit, initial=Login(0)))
        assert await done(newer.get("ann")) == NewerLogin(login.visits, "Oslo")

    run(scenario)


def test_an_integer_with_a_secret_marker_is_incremented(run):
    async def scenario(node):
        await until_in_place(node, lambda: node.kv.bucket("pins", Secret[int]).put("a", Secret(7)))
        assert await done(node.kv.bucket("pins", int).incr("a")) == 8

    run(scenario)


def test_a_request_at_level_one_supersedes_an_earlier_write_in_place(run):
    async def scenario(node):
        bucket = node.kv.bucket("levels", int, consistency="one")
        for number in range(20):
            await until_in_place(node, lambda: bucket.put("key", -1))
            await done(bucket.put_many({"key": number}))
            assert await done(bucket.get("key")) == number

    run(scenario)


def test_an_update_that_loses_in_place_is_applied_to_the_winner(settings):
    with microos.blocking.open(settings=settings) as node:
        bucket = node.kv.bucket("races", int)
        asyncio.run(until_in_place(node, lambda: bucket.put("key", 1)))

        def double(number):
            if number == 1:
                bucket.put("key", 10)
            return 2 * number

        assert bucket.update("key", double, initial=0) == bucket.get("key") == 20


def test_a_thread_gives_up_on_a_hanging_update_which_is_never_written(settings):
    may_return = threading.Event()
    threads = []

    def hang(number):
        threads.append(threading.current_thread())
        assert may_return.wait(TIMEOUT)
        threads.clear()
        return number + 1

    with microos.blocking.open(settings=settings) as node:
        bucket = node.kv.bucket("hanging", int)
        version = asyncio.run(until_in_place(node, lambda: bucket.put("key", 1)))
        with pytest.raises(UnavailableError, match="nothing was written"):
            bucket.update("key", hang, initial=0, timeout=0.2)

        eventually(lambda: threads, "the function has started")
        assert threading.current_thread() not in threads
        may_return.set()
        eventually(lambda: not threads, "the function has returned")
        assert bucket.read("key").version == version


def test_a_cancelled_handler_stops_waiting_for_its_update_and_writes_nothing(settings):
    shop = microos.Service("shop")
    has_started, has_ended = threading.Event(), threading.Event()

    def hang(number):
        has_started.set()
        has_ended.wait(TIMEOUT)
        return number + 1

    refused = []

    @shop.rpc
    def work() -> None:
        bucket = microos.blocking.current_node().kv.bucket("abandoned", int)
        writes = [
            lambda: bucket.update("key", hang, initial=0, timeout=10 * TIMEOUT),
            lambda: bucket.put("key", 2),
            lambda: bucket.incr("key"),
            lambda: bucket.expire("key", 1.0),
            lambda: bucket.delete("key"),
        ]
        for write in writes:
            try:
                write()
            except UncertainError as error:
                refused.append(error.reason)
        has_ended.set()

    async def main():
        async with microos.aio.open(shop, settings=settings) as node:
            bucket = node.kv.bucket("abandoned", int)
            version = await until_in_place(node, lambda: bucket.put("key", 1))
            calling = asyncio.ensure_future(node.call(work, timeout=TIMEOUT))
            assert await asyncio.to_thread(has_started.wait, TIMEOUT)
            calling.cancel()
            assert await asyncio.to_thread(has_ended.wait, TIMEOUT)
            assert refused == ["deadline"] * 5
            assert (await bucket.read("key")).version == version

    asyncio.run(main())


def test_a_loop_of_writes_lets_other_tasks_run(settings):
    async def main():
        async with microos.aio.open(settings=settings) as node:
            bucket = node.kv.bucket("loops", int)
            writes = [
                lambda: bucket.put("key", 1),
                lambda: bucket.incr("key"),
                lambda: bucket.update("key", abs, initial=0),
                lambda: bucket.expire("absent", 1.0),
            ]
            for write in writes:
                await until_in_place(node, writes[0])
                other = asyncio.Event()
                asyncio.get_running_loop().call_soon(other.set)
                await write()
                assert other.is_set()

    asyncio.run(main())


def test_a_timeout_from_a_signal_handler_is_raised_and_repeats_no_write(settings, monkeypatch):
    lseek = os.lseek

    def interrupted(*arguments):
        monkeypatch.setattr(os, "lseek", lseek)
        raise TimeoutError

    with microos.blocking.open(settings=settings) as node:
        bucket = node.kv.bucket("alarms", int)
        total = asyncio.run(until_in_place(node, lambda: bucket.incr("key")))
        monkeypatch.setattr(os, "lseek", interrupted)  # This follows each append.
        with pytest.raises(TimeoutError):
            for _ in range(1000):
                total = bucket.incr("key")
        assert bucket.get("key") == total + 1
