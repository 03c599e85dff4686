"""Requests with `def` code are let in as threads allow, and slow visitors hold up nobody."""

import threading
from collections.abc import AsyncIterator, Iterator
from typing import Annotated, Any

import anyio
import httpx
import pytest
from fastapi import APIRouter, Body, Depends, FastAPI
from starlette.responses import StreamingResponse

import microos
from microos.http import _thread_limit
from microos.integrations.fastapi import install
from tests.support.processes import TIMEOUT

THREADS = 3

pytestmark = pytest.mark.parametrize("backend", ["asyncio", "trio"])


def run(app: FastAPI, scenario: Any, backend: str) -> None:
    async def main() -> None:
        client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")
        async with app.router.lifespan_context(app), client:
            anyio.to_thread.current_default_thread_limiter().total_tokens = THREADS
            with anyio.fail_after(TIMEOUT):
                await scenario(client)

    install(app, settings=microos.Settings.local())
    anyio.run(main, backend=backend)


@pytest.mark.repetitive
@pytest.mark.parametrize(
    "path", ["/plain", "/body", "/async", "/included/", "/mounted/", "/stream", "/later"]
)
def test_routes_on_a_small_pool_do_not_deadlock(backend: str, path: str) -> None:
    app, mounted, router, pool = FastAPI(), FastAPI(), APIRouter(), threading.Semaphore(1)

    def connection() -> Iterator[None]:
        assert pool.acquire(timeout=TIMEOUT)
        try:
            yield
        finally:
            pool.release()

    def user(_: Annotated[None, Depends(connection)]) -> None: ...

    async def nested(_: Annotated[None, Depends(user)]) -> None: ...

    @app.post("/plain", dependencies=[Depends(connection)])
    def plain() -> None: ...

    @app.post("/body", dependencies=[Depends(connection)])
    def body(item: Annotated[int, Body()]) -> None: ...

    @router.post("/")
    @app.post("/async", dependencies=[Depends(nested)])
    async def asynchronous() -> None: ...

    # These need threads after they have given up their places.
    @app.post("/stream", dependencies=[Depends(connection)])
    def stream() -> StreamingResponse:
        return StreamingResponse(iter([b"1"] * 20))

    @app.post("/later", dependencies=[Depends(connection)])
    async def later() -> None:
        for _ in range(20):
            await anyio.to_thread.run_sync(int)

    app.include_router(router, prefix="/included", dependencies=[Depends(user)])
    mounted.include_router(router, dependencies=[Depends(user)])
    app.mount("/mounted", mounted)

    async def scenario(client: httpx.AsyncClient) -> None:
        async def visit() -> None:
            assert (await client.post(path, json=1)).status_code == 200

        async with anyio.create_task_group() as group:
            for _ in range(3 * THREADS):
                group.start_soon(visit)

    run(app, scenario, backend)


@pytest.mark.repetitive
@pytest.mark.parametrize("path", ["/poll", "/included/poll", "/stream", "/upload"])
def test_slow_requests_hold_no_place(backend: str, path: str) -> None:
    app, router = FastAPI(dependencies=[Depends(lambda: None)]), APIRouter()
    stuck = anyio.Semaphore(0)

    async def hang() -> None:
        stuck.release()
        await anyio.sleep_forever()

    async def chunks() -> AsyncIterator[bytes]:
        yield b"1"
        await hang()

    @app.post("/stream")
    def stream() -> StreamingResponse:
        return StreamingResponse(chunks())

    @app.post("/upload")
    def upload(item: Annotated[int, Body()]) -> None: ...

    app.post("/poll")(hang)
    router.post("/poll")(hang)
    app.include_router(router, prefix="/included")

    async def scenario(client: httpx.AsyncClient) -> None:
        async def visit() -> None:
            await client.post(path, content=chunks() if path == "/upload" else b"")

        async with anyio.create_task_group() as group:
            for _ in range(3 * THREADS):
                group.start_soon(visit)
                await stuck.acquire()
            assert (await client.post("/upload", json=1)).status_code == 200
            group.cancel_scope.cancel()

    run(app, scenario, backend)


def test_requests_start_in_order_and_cancelled_ones_free_their_places(backend: str) -> None:
    app, started = FastAPI(), list[int]()

    async def hang(number: int) -> None:
        started.append(number)
        await anyio.sleep_forever()

    @app.get("/", dependencies=[Depends(hang)])
    def route() -> None: ...

    async def scenario(client: httpx.AsyncClient) -> None:
        scopes = [anyio.CancelScope() for _ in range(THREADS + 3)]

        async def visit(number: int) -> None:
            with scopes[number]:
                await client.get(f"/?number={number}")

        async with anyio.create_task_group() as group:
            for number in range(len(scopes)):
                group.start_soon(visit, number)
                await anyio.wait_all_tasks_blocked()
            assert started == [0, 1, 2]
            for number in (3, 0):
                scopes[number].cancel()
                await anyio.wait_all_tasks_blocked()
            assert started == [0, 1, 2, 4]
            group.cancel_scope.cancel()

    run(app, scenario, backend)


def test_requests_that_call_their_own_application_do_not_wait_for_each_other(backend: str) -> None:
    app = FastAPI()
    clients: list[httpx.AsyncClient] = []
    all_have_places = threading.Barrier(THREADS)

    async def fetch_inner() -> None:
        assert (await clients[0].get("/inner")).status_code == 200

    def meet() -> None:
        all_have_places.wait(TIMEOUT)

    app.get("/inner")(lambda: None)
    app.get("/outer", dependencies=[Depends(meet), Depends(fetch_inner)])(lambda: None)

    async def scenario(client: httpx.AsyncClient) -> None:
        clients.append(client)
        async with anyio.create_task_group() as group:
            for _ in range(THREADS):
                group.start_soon(client.get, "/outer")

    run(app, scenario, backend)


def test_a_full_line_refuses_requests(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_thread_limit, "WAITING_MAX", 2)
    app, may_end, statuses = FastAPI(), threading.Event(), []
    app.get("/")(lambda: may_end.wait(TIMEOUT))

    async def scenario(client: httpx.AsyncClient) -> None:
        async def visit() -> None:
            statuses.append((await client.get("/")).status_code)
            may_end.set()

        async with anyio.create_task_group() as group:
            for _ in range(THREADS + 3):
                group.start_soon(visit)
        assert anyio.to_thread.current_default_thread_limiter().total_tokens == THREADS

    run(app, scenario, backend)

    assert statuses == [503] + [200] * (THREADS + 2)
