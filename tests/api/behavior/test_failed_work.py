"""Failed work frees its arguments and local variables at once, without the garbage collector.

An exception keeps every frame that it has passed through. If one of those frames leads back to the
exception, only a full collection frees them, and a large application rarely runs one.
"""

import asyncio
import gc
import logging
import threading
import traceback
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any, NoReturn

import pydantic
import pytest
import trio

import microos
from microos import RejectedError, Service
from tests.support.app import PATIENCE, App
from tests.support.current_node import forget_open_nodes
from tests.support.tuning import limit_cleanup_threads, restart_leader_tasks_quickly

Start = Callable[[], Awaitable[object]]
"""Makes a function run, unless that happens by itself."""

TIMEOUT = 0.2

documents: weakref.WeakSet[Document] = weakref.WeakSet()
"""The documents that a failed function has had as an argument or a local variable."""


finalized_in: list[tuple[str, str]] = []
"""For each `Cursor`, the kinds of thread that opened it and that finalized it."""


def kind_of_thread() -> str:
    if trio.lowlevel.in_trio_run():
        return "trio"
    return "thread" if asyncio._get_running_loop() is None else "asyncio"


class Cursor:
    """An object whose finalizer might block, or use the node."""

    def __init__(self) -> None:
        self.opened_in = kind_of_thread()

    def __del__(self) -> None:
        finalized_in.append((self.opened_in, kind_of_thread()))


@dataclass(eq=False)
class Document:
    text: str = ""


class Row(pydantic.BaseModel):
    number: int


class Failure:
    """Says how the functions of a test fail, and counts how often they have."""

    def __init__(self) -> None:
        self.manner: Callable[[Document], NoReturn] = plainly
        self.count = 0

    def __call__(self, *arguments: Document) -> NoReturn:
        local = Document()
        vars(local)["cursor"] = Cursor()
        documents.update([local, *arguments])
        self.count += 1
        self.manner(local)


def plainly(document: Document) -> NoReturn:
    def parse() -> NoReturn:  # Even a cleared frame keeps its function, and so this closure.
        raise ValueError(f"a bad row in {document}")

    parse()


def with_a_cause(document: Document) -> NoReturn:
    try:
        plainly(document)
    except ValueError as error:
        raise LookupError("no such row") from error


def in_a_group(document: Document) -> NoReturn:
    def attempt() -> Exception:
        try:
            with_a_cause(document)
        except LookupError as error:
            return error

    raise ExceptionGroup("bad rows", [attempt(), attempt()])


def with_a_rejection(document: Document) -> NoReturn:
    raise RejectedError("no such customer")


def by_exiting(document: Document) -> NoReturn:
    raise SystemExit(1)


def after_retries(document: Document) -> NoReturn:
    for _ in range(2):
        try:
            with_a_cause(document)
        except LookupError as error:
            last_error = error  # This variable and the error's traceback refer to each other.
    raise last_error


def manners_for(app: App, name: str, options: list[str]) -> list[Callable[[Document], NoReturn]]:
    manners: list[Callable[[Document], NoReturn]]
    manners = [plainly, with_a_cause, in_a_group, with_a_rejection]
    if name == "operation":
        return manners[:1]
    # An error that reaches its caller is the caller's, and so is a cycle that it was born with.
    if name not in ("input_stream", "cached", "update", "block") and options != ["call", "itself"]:
        manners.append(after_retries)
    if app.front_end != "trio" or name in ("call", "task", "event"):  # It would end `trio.run`.
        manners.append(by_exiting)
    return manners


@pytest.fixture(autouse=True)
def without_collector(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[None]:
    # pytest would keep every log record, and with it the exception.
    monkeypatch.setattr(type(caplog.handler), "emit", lambda *_: None)
    restart_leader_tasks_quickly(monkeypatch)
    documents.clear()
    finalized_in.clear()
    gc.disable()
    yield
    gc.enable()


# Each of these sets up one kind of work. A `slow` function outlasts its timeout.


def declare_calls(fail: Failure, app: App) -> tuple[Service, dict[str, Any]]:
    service = Service("reports")

    @service.rpc
    async def handler(document: Document) -> None:
        fail(document)

    @service.rpc
    def def_handler(document: Document) -> None:
        fail(document)

    @service.rpc(timeout=TIMEOUT)
    async def slow_handler(document: Document) -> None:
        await linger(app, fail, document)

    @service.rpc(idempotent=True)
    async def idempotent(document: Document) -> None:
        fail(document)

    @service.rpc
    async def nested(document: Document) -> None:
        documents.add(document)
        await current_node(app).call(handler, document)

    @service.rpc
    async def download(document: Document) -> AsyncIterator[int]:
        yield 1
        fail(document)

    @service.rpc
    async def upload(items: AsyncIterator[Document]) -> None:
        async for document in items:
            fail(document)

    return service, {
        each.__name__: each
        for each in (handler, def_handler, slow_handler, idempotent, nested, download, upload)
    }


def current_node(app: App) -> Any:
    return microos.blocking.current_node() if app.front_end == "threads" else microos.current_node()


async def linger(app: App, fail: Failure, *arguments: Document) -> None:
    """Wait to be cancelled. A thread can't be, so it fails when nobody is waiting any longer."""
    local = Document()
    vars(local)["cursor"] = Cursor()
    documents.update([local, *arguments])
    fail.count += 1
    await app.sleep(2 * TIMEOUT)
    fail(local)


async def one_document() -> AsyncIterator[Document]:
    yield Document()


async def call(app: App, fail: Failure, name: str, place: str) -> Start:
    service, handlers = declare_calls(fail, app)
    node = await app.open(service)
    if place == "remote":
        node = await app.open()

    async def start() -> None:
        if name == "download":
            stream = node.call(handlers[name], Document())
            async for _ in stream:
                pass
        else:
            await node.call(handlers[name], one_document() if name == "upload" else Document())

    return start


async def input_stream(app: App, fail: Failure) -> Start:
    service = Service("reports")

    @service.rpc
    async def upload(items: AsyncIterator[int]) -> None:
        async for _ in items:
            pass

    async def numbers() -> AsyncIterator[int]:
        yield 1
        fail()

    node = await app.open(service)
    return lambda: node.call(upload, numbers())


async def middleware(app: App, fail: Failure, kind: Any, culprit: str) -> Start:
    service, handlers = declare_calls(fail, app)

    @microos.middleware(kind)
    async def check(call: Any, proceed: Any) -> Any:
        if culprit == "itself":
            fail()
        documents.add(local := Document())  # noqa: F841
        return await proceed(call)

    node = await app.open(service, middleware=[check])
    return lambda: node.call(handlers["handler"], Document())


async def task(app: App, fail: Failure, name: str) -> Start:
    service = Service("reports")

    @service.task(attempts=2, backoff=0)
    async def retried(document: Document) -> None:
        fail(document)

    @service.task(attempts=1)
    def in_thread(document: Document) -> None:
        fail(document)

    @service.task(attempts=1, timeout=TIMEOUT)
    async def slow(document: Document) -> None:
        await linger(app, fail, document)

    @service.task(attempts=1)
    async def cancelled(document: Document) -> None:
        await linger(app, fail, document)

    @service.task(attempts=2, backoff=0)
    async def step(document: Document) -> None:
        async def render() -> None:
            fail(document)

        await microos.current_task().step("render", render)

    @service.task(attempts=1)
    async def survived_step(document: Document) -> None:
        with suppress(RejectedError):
            await microos.current_task().step("render", lambda: fail(document))

    @service.task(attempts=1)
    async def compensation(document: Document) -> None:
        await microos.current_task().on_failure("undo", retried, document)
        raise RejectedError("out of stock")

    functions = (retried, in_thread, slow, cancelled, step, survived_step, compensation)
    function: Any = next(each for each in functions if each.__name__ == name)
    node = await app.open(service)

    async def start() -> None:
        before = fail.count
        handle = await node.tasks.enqueue(function, Document())
        if name in ("cancelled", "compensation"):
            await app.eventually(lambda: fail.count > before)
        if name == "cancelled":
            await handle.cancel()
        await handle.result(timeout=PATIENCE)

    return start


async def cron(app: App, fail: Failure) -> Start:
    service = Service("reports")

    @service.cron("* * * * * *", attempts=1)
    async def nightly() -> None:
        fail()

    await app.open(service)
    return lambda: app.sleep(0)


async def event(app: App, fail: Failure, delivery: str, name: str, **settings: Any) -> Start:
    service = Service("reports")
    options: dict[str, Any] = {"timeout": TIMEOUT if name == "slow" else PATIENCE}
    if delivery == "durable":
        options |= {"group": "reports", "durable": True, "attempts": 2, "ordered": False}

    async def handler(document: Document) -> None:
        if name == "slow":
            await linger(app, fail, document)
        await app.sleep(0)
        fail(document)

    def def_handler(document: Document) -> None:
        fail(document)

    service.on("report.due", **options)(def_handler if name == "def_handler" else handler)
    node = await app.open(service, **settings)

    async def start() -> None:
        await node.events.topic("report.due", Document).publish(Document())

    return start


async def check(app: App, fail: Failure, name: str) -> Start:
    service = Service("reports")

    @service.check(every=TIMEOUT, timeout=TIMEOUT, critical=False)
    async def database() -> None:
        if name == "slow":
            await linger(app, fail)
        fail()

    await app.open(service)
    return lambda: app.sleep(0)


async def leader_task(app: App, fail: Failure) -> Start:
    service = Service("reports")

    @service.leader_task
    async def sweep() -> None:
        fail()

    await app.open(service)
    return lambda: app.sleep(0)


async def cached(app: App, fail: Failure) -> Start:
    @microos.cached(ttl=60.0)
    async def render(number: int) -> int:
        fail()

    forget_open_nodes()
    await app.open()
    numbers = count()
    return lambda: render(next(numbers))


async def update(app: App, fail: Failure, store: str) -> Start:
    node = await app.open()
    if store == "config":
        await node.config.set("pages", [1])
        return lambda: node.config.value("pages", list[int]).update(lambda _: fail())
    bucket = node.kv.bucket("pages", int, durable=store == "durable")
    return lambda: bucket.update("total", lambda _: fail(), initial=0)


async def operation(app: App, fail: Failure, name: str) -> Start:
    """The function fails because the node does."""
    node = await app.open()
    memory = node.kv.bucket("memory", int)
    durable = node.kv.bucket("durable", int, durable=True)
    table = node.db.table("rows", Row, database="shop")
    if name == "table":
        await node.db.serve("shop", "sqlite://")
    operations: dict[str, Start] = {
        "memory": lambda: memory.put("key", 1, if_absent=True),
        "durable": lambda: durable.put("key", 1, if_absent=True),
        "table": lambda: table.create("key", Row(number=1)),
        "invalid": lambda: node.kv.bucket("rows", Row).put("key", "text"),  # type: ignore[arg-type]
        "lock": lambda: lock_twice(node),
        "unknown": lambda: node.call(microos.remote("nobody.listens", returns=int), timeout=0.05),
    }

    async def start() -> None:
        fail.count += 1
        await operations[name]()
        await operations[name]()

    return start


async def lock_twice(node: microos.Node) -> None:
    async with node.sync.lock("report"):
        await fail_to_lock(node)


async def fail_to_lock(node: microos.Node) -> None:
    async with node.sync.lock("report", wait=0):
        pass


async def block(app: App, fail: Failure, name: str) -> Start:
    node = await app.open()
    await node.config.set("pages", 1)

    async def start() -> None:
        async with (
            node.sync.lock("report") if name == "lock" else node.config.value("pages", int).watch()
        ):
            fail()

    return start


KINDS = [
    *(
        f"call {name} {place}"
        for name in (
            "handler",
            "def_handler",
            "slow_handler",
            "idempotent",
            "nested",
            "download",
            "upload",
        )
        for place in ("local", "remote")
    ),
    "input_stream",
    *(f"middleware {kind} {by}" for kind in ("handler", "call") for by in ("itself", "handler")),
    *(
        f"task {name}"
        for name in ("retried", "in_thread", "slow", "cancelled", "step", "compensation")
    ),
    "task survived_step",
    "cron",
    *(
        f"event {delivery} {name}"
        for delivery in ("durable", "transient")
        for name in ("handler", "def_handler", "slow")
    ),
    *("check plain", "check slow", "leader_task", "cached"),
    *("update config", "update durable", "update memory", "block lock", "block watch"),
    *(f"operation {name}" for name in ("memory", "durable", "table", "invalid", "lock", "unknown")),
]


async def wait_until_freed(app: App) -> None:
    failed = weakref.WeakSet(documents)  # A periodic function goes on to create others.
    await app.eventually(lambda: not failed)


async def fail_in_every_manner(app: App, fail: Failure, start: Start, manners: list[Any]) -> None:
    async def call_in_a_view() -> None:
        local = Document()  # A caller that gets the error must be able to free its variables too.
        documents.add(local)
        await start()

    async def has_failed() -> bool:
        if fail.count == before:  # On a slow machine, a call may time out before it starts.
            with suppress(Exception, SystemExit):
                await call_in_a_view()
        return fail.count > before

    for fail.manner in manners:
        before = fail.count
        await app.eventually(has_failed)
        await wait_until_freed(app)


@pytest.mark.repetitive
@pytest.mark.parametrize("kind", KINDS)
async def test_failed_work_frees_its_variables(app: App, kind: str) -> None:
    name, *options = kind.split()
    fail = Failure()

    start = await globals()[name](app, fail, *options)

    await fail_in_every_manner(app, fail, start, manners_for(app, name, options))

    # An error that reaches its caller is finalized wherever the caller drops it.
    if name not in ("input_stream", "cached", "update", "block"):
        assert all(opened == finalized for opened, finalized in finalized_in), finalized_in


@pytest.mark.parametrize("name", ["handler", "def_handler", "slow"])
async def test_a_failed_kafka_consumer_frees_its_variables(app: App, kafka: str, name: str) -> None:
    app.seeds = []
    fail = Failure()

    start = await event(app, fail, "durable", name, client=False, event={"backend": kafka})

    await fail_in_every_manner(app, fail, start, manners_for(app, "event", []))

    assert all(opened == finalized for opened, finalized in finalized_in), finalized_in


@pytest.mark.app(front_ends=["threads"], roles=["client"])
async def test_a_failed_handler_releases_the_lock_for_which_all_threads_wait(app: App) -> None:
    service = Service("reports")

    def read_rows() -> Iterator[int]:
        with microos.blocking.current_node().sync.lock("rows"):
            yield 1

    @service.rpc
    def export() -> None:
        rows = read_rows()
        raise ValueError(f"row {next(rows)} is bad")

    node = await app.open(service, rpc={"threads": 1})

    async def call_export() -> None:
        with pytest.raises(microos.RemoteError, match="row 1 is bad"):
            await node.call(export)

    await app.gather(call_export, call_export, call_export)


@pytest.mark.app(front_ends=["threads"], roles=["client"])
async def test_finalizers_that_hang_take_a_limited_number_of_threads(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_cleanup_threads(monkeypatch, 2)
    service = Service("reports")
    may_close = threading.Event()

    def read_rows() -> Iterator[int]:
        try:
            yield 1
        finally:
            may_close.wait(PATIENCE)

    @service.rpc
    def export() -> None:
        rows = read_rows()
        raise ValueError(f"row {next(rows)} is bad")

    node = await app.open(service)

    for _ in range(2):
        with pytest.raises(microos.RemoteError):
            await node.call(export)
    with pytest.raises((microos.UncertainError, microos.UnavailableError)):
        await node.call(export, timeout=TIMEOUT)
    may_close.set()
    with pytest.raises(microos.RemoteError):
        await node.call(export)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [RejectedError, ValueError])
async def test_an_error_that_is_raised_again_and_again_does_not_grow(
    app: App,
    kind: type[Exception],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    service = Service("reports")
    error = kind("no such row")
    logged: list[tuple[Any, int]] = []

    def length(first: Any) -> int:
        return len(list(traceback.walk_tb(first)))

    def keep(record: logging.LogRecord) -> None:
        if record.exc_info:
            logged.append((record.exc_info[2], length(record.exc_info[2])))

    @service.rpc
    async def find() -> None:
        raise error

    monkeypatch.setattr(caplog.handler, "emit", keep)
    node = await app.open(service)

    for _ in range(100):
        with suppress(microos.MicroosError):
            await node.call(find)

    await app.eventually(lambda: length(error.__traceback__) < 100)
    assert "in find\n" in "".join(traceback.format_exception(error))
    assert all(length(first) == expected for first, expected in logged)


@pytest.mark.app(front_ends=["asyncio"], roles=["client"])
@pytest.mark.parametrize("timeout", [PATIENCE, TIMEOUT], ids=["fails", "times_out"])
@pytest.mark.parametrize("kind", ["rpc", "task"])
async def test_the_cycles_of_asyncio_keep_nothing(app: App, kind: str, timeout: float) -> None:
    service = Service("reports")
    fail = Failure()

    async def render(document: Document) -> None:
        if timeout == TIMEOUT:
            await linger(app, fail, document)
        await asyncio.to_thread(fail, document)

    async def report(document: Document) -> None:
        async with asyncio.TaskGroup() as tasks:
            both = asyncio.gather(render(document), render(document))
            part = tasks.create_task(asyncio.wait_for(both, PATIENCE))
            await part

    if kind == "rpc":
        service.rpc(timeout=timeout)(report)
    else:
        service.task(timeout=timeout, attempts=1)(report)
    node = await app.open(service)

    async def start() -> None:
        if kind == "rpc":
            await node.call(report, Document())
        else:
            await (await node.tasks.enqueue(report, Document())).result(timeout=PATIENCE)

    await fail_in_every_manner(app, fail, start, [with_a_cause])


@pytest.mark.parametrize("kind", ["call handler local", "task retried", "event durable handler"])
async def test_a_log_record_that_is_formatted_later_has_its_traceback(
    app: App, kind: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    records: list[logging.LogRecord] = []
    monkeypatch.setattr(caplog.handler, "emit", records.append)
    name, *options = kind.split()
    fail = Failure()
    fail.manner = in_a_group
    start = await globals()[name](app, fail, *options)

    with suppress(microos.RemoteError):
        await start()
    record = await app.eventually(lambda: next((each for each in records if each.exc_info), None))

    text = logging.Formatter().formatException(record.exc_info)
    for function in ("in_a_group", "with_a_cause", "plainly", "parse"):
        assert f"in {function}\n" in text


async def test_a_caller_that_gets_the_error_can_inspect_its_variables(app: App) -> None:
    def change(total: int) -> int:
        raise ValueError("a bad row")

    bucket = (await app.open()).kv.bucket("pages", int)

    with pytest.raises(ValueError, match="a bad row") as raised:
        await bucket.update("total", change, initial=5)

    assert raised.traceback[-1].locals == {"total": 5}


async def test_a_generator_that_has_passed_an_error_on_keeps_running(app: App) -> None:
    service = Service("reports")

    def parse_rows() -> Iterator[Exception]:
        while True:
            try:
                plainly(Document())
            except ValueError as error:
                yield error

    errors = parse_rows()

    @service.rpc
    async def render() -> None:
        raise next(errors)

    node = await app.open(service)

    for _ in range(2):
        with pytest.raises(microos.RemoteError, match="a bad row"):
            await node.call(render)
