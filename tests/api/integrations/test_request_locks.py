"""Only a lock that has protected a request's own work can fail its response."""

import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import anyio
import pytest
from fastapi import Depends, FastAPI, Request
from starlette.testclient import TestClient

import microos
from microos.integrations import _leases
from microos.integrations.fastapi import BlockingNodeDep, NodeDep, install

pytestmark = pytest.mark.slow

SETTINGS = microos.Settings.local(bind="127.0.0.1:0")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with anyio.create_task_group() as app.state.jobs:
        yield


def new_app(has_middleware: bool) -> FastAPI:
    app = FastAPI(lifespan=lifespan)
    install(app, settings=SETTINGS)
    if has_middleware:

        @app.middleware("http")  # It runs the route in a task of its own.
        async def pass_on(request: Request, call_next: Any) -> Any:
            return await call_next(request)

    return app


async def take_away(node: microos.Node) -> None:
    owner = node.sync.owner("stock")
    assert owner is not None
    await node.sync.force_release("stock", token=owner.token)


async def hold(node: NodeDep) -> AsyncIterator[None]:
    async with node.sync.lock("stock"):
        yield


def hold_in_thread(node: BlockingNodeDep) -> Iterator[None]:
    with node.sync.lock("stock"):
        yield


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("kind", ["task", "thread"])
def test_a_background_jobs_lost_lock_fails_only_that_job(kind: str, has_middleware: bool) -> None:
    app = new_app(has_middleware)
    is_locked, has_responded = threading.Event(), threading.Event()
    losses = []

    def work() -> None:
        is_locked.set()
        has_responded.wait()

    def thread_job(node: Any) -> None:
        with contextmanager(hold_in_thread)(node):
            work()

    @app.post("/")
    async def start(node: NodeDep, blocking_node: BlockingNodeDep) -> None:
        async def job() -> None:
            try:
                if kind == "thread":
                    await anyio.to_thread.run_sync(thread_job, blocking_node)
                else:
                    async with node.sync.lock("stock"):
                        await clean_up_slowly()
            except microos.LeaseLostError as error:
                losses.append(error.reason)

        app.state.jobs.start_soon(job)
        await anyio.to_thread.run_sync(is_locked.wait)
        await take_away(node)

    async def clean_up_slowly() -> None:
        try:
            is_locked.set()
            await anyio.sleep_forever()
        finally:
            await anyio.to_thread.run_sync(has_responded.wait)

    with TestClient(app) as client:
        try:
            status = client.post("/").status_code
        finally:
            has_responded.set()

    assert (status, losses) == (200, ["revoked"])


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("dependency", [hold, hold_in_thread])
def test_a_dependencys_lock_is_checked_once_behind_middleware(
    dependency: Any, backend: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = new_app(has_middleware=True)
    checks = []
    confirm = _leases.RequestLocks.confirm

    async def count(locks: Any, node: Any) -> None:
        checks.append(1)
        await confirm(locks, node)

    monkeypatch.setattr(_leases.RequestLocks, "confirm", count)

    @app.post("/", dependencies=[Depends(dependency)])
    async def restock(node: NodeDep, loses: bool) -> None:
        if loses:
            await take_away(node)

    with TestClient(app, backend=backend, raise_server_exceptions=False) as client:
        assert client.post("/?loses=0").status_code == 200
        assert len(checks) == 1
        assert client.post("/?loses=1").status_code == 502
