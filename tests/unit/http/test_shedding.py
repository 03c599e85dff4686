"""Web requests are shed under overload, and never because a client or another route is slow."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import anyio
import httpx
import pytest
import trio
from django.core.handlers.asgi import ASGIHandler
from django.http import HttpResponse
from django.test import override_settings
from django.urls import path as django_path
from fastapi import APIRouter, FastAPI, Request, WebSocket
from starlette.endpoints import HTTPEndpoint
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import Response, StreamingResponse

import microos
from microos import blocking
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.internals import features_of
from microos.http import create_app
from microos.integrations import starlette
from microos.integrations.django.apps import MIDDLEWARE, SHEDDING_MIDDLEWARE
from microos.monitor._evidence.symptoms import REPORTED_EVENTS
from tests.support.django_project import configure_django
from tests.support.log_events import logged_fields
from tests.support.processes import TIMEOUT
from tests.support.scenarios.backpressure import gather
from tests.support.scenarios.starvation import starve
from tests.support.simulator.scenario import Cluster, run_cluster

ORIGIN = "https://shop.example"
BUDGET = microos.Settings.local().http.latency_budget
CAPACITY = 5
"""The requests per second that the shop's only database connection can serve."""
PAGES = 20


def shop() -> FastAPI:
    app, mounted, router = FastAPI(), FastAPI(), APIRouter()
    connection = trio.Lock()

    @router.post("/orders/{id}")
    async def order(request: Request) -> None:
        await request.body()
        async with connection:
            await trio.sleep(1 / CAPACITY)

    @router.post("/wait")
    @router.post("/poll")
    @router.post("/third-party")
    async def wait(request: Request, seconds: float = 0.01) -> None:
        await request.body()
        await trio.sleep(seconds)

    @router.post("/events")
    async def events(seconds: float = 0.01) -> StreamingResponse:
        async def chunks() -> AsyncIterator[bytes]:
            await trio.sleep(seconds)
            yield b"data: 1\n\n"

        return StreamingResponse(chunks(), media_type="text/event-stream")

    @app.websocket("/wait")
    async def socket(websocket: WebSocket) -> None:
        await trio.sleep(30)

    for page in range(PAGES):
        app.post(f"/pages/{page}/orders")(order)
        app.post(f"/pages/{page}/wait")(wait)
    app.include_router(router)
    app.include_router(router, prefix="/included")
    mounted.include_router(router)
    app.mount("/mounted/{tenant}", mounted)
    app.add_middleware(CORSMiddleware, allow_origins=[ORIGIN])
    return app


@dataclass
class Visitors:
    cluster: Cluster
    app: FastAPI
    random: random.Random
    rejection: dict[bytes, bytes] = field(default_factory=dict)

    async def visit(
        self,
        path: str,
        seconds: float = 0.01,
        upload: float = 0,
        read: float = 0,
        kind: str = "http",
    ) -> str:
        """Send a request, and return its outcome."""
        started = trio.current_time()
        parts = [False, True]
        response: dict[str, Any] = {"status": 200}

        async def receive() -> Any:
            if not parts:
                await trio.sleep_forever()
            if upload:
                await trio.sleep(upload / 2)
            return {"type": "http.request", "body": b"x", "more_body": parts.pop()}

        async def send(message: Any) -> None:
            response.update(message)
            await trio.sleep(read / 2)

        scope = {
            "type": kind,
            "method": "POST",
            "path": path.replace("*", str(self.random.random())),
            "query_string": b"seconds=%f" % seconds,
            "headers": [(b"origin", ORIGIN.encode())],
        }
        await self.app(scope, receive, send)
        if response["status"] == 503:
            self.rejection = dict(response["headers"])
            return "shed"
        assert response["status"] == 200
        return "late" if trio.current_time() - started > BUDGET else "ok"

    async def browse(self, action: str, seconds: float = 0.01, upload: float = 0) -> str:
        """Send a request to one of many routes."""
        return await self.visit(f"/pages/{self.random.randrange(PAGES)}/{action}", seconds, upload)

    async def load(
        self, rate: float, duration: float, *visits: Callable[[], Awaitable[str]]
    ) -> list[Counter[str]]:
        """Make each kind of visit at this rate, and count the outcomes of each."""
        outcomes = [Counter[str]() for _ in visits]

        async def count(index: int) -> None:
            outcomes[index].update([await visits[index]()])

        async with trio.open_nursery() as nursery:
            for _ in range(int(rate * duration)):
                await trio.sleep(self.random.expovariate(rate))
                for index in range(len(visits)):
                    nursery.start_soon(count, index)
        return outcomes


Simulate = Callable[[Callable[[Visitors], Awaitable[None]]], None]


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch, seed: int) -> Simulate:
    async def serve(scenario: Any, cluster: Cluster) -> None:
        await cluster.ready()
        monkeypatch.setattr(starlette, "open_under_trio", lambda: nullcontext(cluster[0]))
        monkeypatch.setattr(starlette, "supervise", lambda *_: None)
        app = shop()
        starlette.install(app)
        async with app.router.lifespan_context(app):
            await scenario(Visitors(cluster, app, random.Random(seed)))

    def run(scenario: Any) -> None:
        run_cluster(partial(serve, scenario), 1, within=1000)

    return run


@pytest.mark.sim
@pytest.mark.repetitive
@pytest.mark.parametrize(("prefix", "upload"), [("/mounted/*", 0), ("/included", 0.2)])
def test_only_the_overloaded_route_is_shed(simulate: Simulate, prefix: str, upload: float) -> None:
    async def scenario(visitors: Visitors) -> None:
        order = partial(visitors.visit, f"{prefix}/orders/*", upload=upload)
        other = partial(visitors.visit, f"{prefix}/wait")
        await visitors.load(CAPACITY / 2, 10, order)

        orders, others = await visitors.load(3 * CAPACITY, 60, order, other)
        await trio.sleep(BUDGET)
        [afterward] = await visitors.load(CAPACITY / 2, 10, order)

        assert orders["ok"] > 0.6 * CAPACITY * 60, orders
        assert set(others) == set(afterward) == {"ok"}
        assert visitors.rejection[b"retry-after"] == b"1"
        assert visitors.rejection[b"access-control-allow-origin"] == ORIGIN.encode()

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.repetitive
@pytest.mark.parametrize("warm_up", [0, 60])
def test_many_routes_that_share_a_pool_are_shed_and_no_others(
    simulate: Simulate, warm_up: float
) -> None:
    async def scenario(visitors: Visitors) -> None:
        order = partial(visitors.browse, "orders")
        other = partial(visitors.browse, "wait")
        await visitors.load(CAPACITY / 2, warm_up, order)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(visitors.load, 3 * CAPACITY, 100, order, other)
            await trio.sleep(100)  # The queue that builds up before there is evidence must drain.
            orders, others = await visitors.load(3 * CAPACITY, 40, order, other)
        await trio.sleep(3 * BUDGET)
        [afterward] = await visitors.load(CAPACITY / 2, 10, order)

        assert orders["ok"] > 0.5 * CAPACITY * 40, orders
        assert set(others) == set(afterward) == {"ok"}

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.repetitive
def test_many_routes_recover_from_a_spike_while_another_hangs(simulate: Simulate) -> None:
    async def scenario(visitors: Visitors) -> None:
        order = partial(visitors.browse, "orders")
        await visitors.load(CAPACITY / 2, 40, order)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(visitors.load, 2, 200, partial(visitors.visit, "/wait", 1000))
            await visitors.load(3 * CAPACITY, 20, order)
            [afterward] = await visitors.load(CAPACITY / 2, 60, order)
            nursery.cancel_scope.cancel()

        assert afterward["ok"] > 0.7 * afterward.total(), afterward

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.repetitive
@pytest.mark.parametrize("cause", ["dependency", "uploads"])
def test_many_routes_that_slow_down_without_a_queue_are_not_shed(
    simulate: Simulate, cause: str
) -> None:
    async def scenario(visitors: Visitors) -> None:
        quick = partial(visitors.browse, "wait")
        await visitors.load(10, 20, quick)
        started = trio.current_time()

        async def slow() -> str:
            if cause == "uploads":
                return await quick(upload=2 * (trio.current_time() - started))
            return await quick(0.7 * BUDGET)

        await visitors.load(10, 40, slow)

        assert not visitors.rejection

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.repetitive
@pytest.mark.parametrize(
    ("path", "delay", "kind"),
    [
        ("/wait", "upload", "http"),
        ("/wait", "read", "http"),
        ("/events", "seconds", "http"),
        ("/wait", "seconds", "websocket"),
    ],
)
def test_slow_visitors_get_nothing_shed(
    simulate: Simulate, path: str, delay: str, kind: str
) -> None:
    async def scenario(visitors: Visitors) -> None:
        quick = partial(visitors.visit, path)
        await visitors.load(5, 5, quick)
        started = trio.current_time()

        async def slow() -> str:
            # Ever longer delays look just like a queue that grows.
            return await quick(kind=kind, **{delay: 2 * (trio.current_time() - started)})

        await visitors.load(5, 40, quick, slow)

        assert not visitors.rejection

    simulate(scenario)


@pytest.mark.sim
@pytest.mark.parametrize("is_starved", [False, True])
def test_two_slow_requests_get_a_route_shed_only_on_a_starved_machine(
    simulate: Simulate, is_starved: bool
) -> None:
    async def scenario(visitors: Visitors) -> None:
        quick = partial(visitors.visit, "/wait")
        slow = partial(quick, 0.7 * BUDGET)
        await visitors.load(5, 5, quick)
        if is_starved:
            starve(visitors.cluster, [0], 10.0, wait=0.5)
        await trio.sleep(10.0)

        assert await gather([slow, slow]) == ["ok", "ok"]
        outcomes = await gather([quick, quick])
        assert outcomes.count("shed") == (1 if is_starved else 0)
        assert await gather([quick, quick]) == ["ok", "ok"]

    simulate(scenario)


@pytest.mark.sim
@pytest.mark.slow
def test_long_polls_and_a_slow_third_party_get_no_other_route_shed(simulate: Simulate) -> None:
    async def scenario(visitors: Visitors) -> None:
        quick = partial(visitors.visit, "/wait")
        third_party = partial(visitors.visit, "/third-party")
        await visitors.load(3, 5, quick, third_party)

        poll = partial(visitors.visit, "/poll", 30)
        others, polls, _ = await visitors.load(3, 70, quick, poll, partial(third_party, 20))

        assert set(others) == {"ok"}
        assert "shed" not in polls

    simulate(scenario)


@pytest.mark.sim
@pytest.mark.slow
def test_long_polls_that_begin_together_are_not_shed_for_good(simulate: Simulate) -> None:
    async def scenario(visitors: Visitors) -> None:
        async def keep_polling() -> None:
            while True:
                outcome = await visitors.visit("/poll", visitors.random.uniform(0, 30))
                await trio.sleep(3 if outcome == "shed" else 0.5)

        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(keep_polling)
            await trio.sleep(150)
            visitors.rejection.clear()
            await trio.sleep(30)
            nursery.cancel_scope.cancel()

        assert not visitors.rejection

    simulate(scenario)


async def hung_during(visitors: Visitors, visit: Callable[[], Awaitable[str]]) -> list[str]:
    """Return the routes that are logged as hung during 70 seconds of such visits."""
    earlier = len(logged_fields(visitors.cluster, "http.route_hung"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(visitors.load, 2, 100, visit)
        await trio.sleep(70)
        nursery.cancel_scope.cancel()
    return [each["route"] for each in logged_fields(visitors.cluster, "http.route_hung")[earlier:]]


@pytest.mark.slow
@pytest.mark.sim
def test_a_route_that_hangs_is_reported_until_it_recovers(simulate: Simulate) -> None:
    async def scenario(visitors: Visitors) -> None:
        quick = partial(visitors.visit, "/wait")
        await visitors.load(5, 5, quick)

        routes = await hung_during(visitors, partial(quick, 1000))

        assert routes in (["POST /wait"], ["POST /wait"] * 2)
        assert "http.route_hung" in REPORTED_EVENTS
        assert not await hung_during(visitors, quick)

    simulate(scenario)


@pytest.mark.sim
@pytest.mark.repetitive
@pytest.mark.parametrize(
    ("path", "history", "delays"),
    [
        ("/poll", [0.01], {"seconds": 30}),
        ("/poll", [], {"seconds": 120}),
        ("/poll", [120, *[0.01] * 10], {"seconds": 120}),
        ("/events", [0.01], {"seconds": 120}),
        ("/wait", [0.01], {"read": 120}),
        ("/wait", [0.01], {"upload": 120}),
    ],
)
def test_long_polls_and_slow_transfers_are_not_reported_as_hung(
    simulate: Simulate, path: str, history: list[float], delays: dict[str, Any]
) -> None:
    async def scenario(visitors: Visitors) -> None:
        for seconds in history:
            await visitors.load(5, 3, partial(visitors.visit, path, seconds))

        assert not await hung_during(visitors, partial(visitors.visit, path, **delays))

    simulate(scenario)


# The remaining tests need threads. Their nodes are real, but only work makes their time pass.


class WorkClock:
    now = 0.0


def time_by_work(node: Any) -> None:
    features_of(handle_of(node)).kernel.telemetry.recorder.now = lambda: WorkClock.now


busy = microos.Service("busy")


@busy.rpc
def compute() -> None:
    pass


@busy.rpc
def idle() -> None:
    pass


async def view(request: object, id: int) -> HttpResponse:
    return HttpResponse()


def synchronous_middleware(get_response: Any) -> Any:
    return lambda request: get_response(request)


urlpatterns = [django_path("compute/<int:id>", view)]


def client_of(app: Any, **options: Any) -> httpx.AsyncClient:
    async def timed(scope: Any, receive: Any, send: Any) -> None:
        async def work_and_send(message: Any) -> None:
            # Time passes here, in the event loop, so that the order of threads can't matter.
            if "compute" in scope["path"] and message.get("status") == 200:
                WorkClock.now += BUDGET / 20
            await send(message)

        await app(scope, receive, work_and_send)

    transport = httpx.ASGITransport(timed)
    return httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1", **options)


async def spike(client: httpx.AsyncClient, path: str) -> int:
    """Send ever larger waves of requests, and return how many were shed."""
    shed = 0
    for size in [*[1] * 20, 10, 20, 40, 80, 160]:
        wave = [client.post(path.format(number), json={}) for number in range(size)]
        for response in await asyncio.gather(*wave):
            if response.status_code != 200:
                assert (response.status_code, response.headers.get("retry-after")) == (503, "1")
                shed += 1
    return shed


@pytest.fixture
def node() -> Iterator[blocking.Node]:
    settings = microos.Settings.local(secret=microos.auth.generate_secret())
    with blocking.open(busy, settings=settings) as node:
        time_by_work(node)
        yield node


@pytest.mark.slow
@pytest.mark.parametrize("shed_load", [True, False])
def test_a_route_that_never_awaits_is_shed_unless_that_is_turned_off(shed_load: bool) -> None:
    app = FastAPI()
    starlette.install(app, settings=microos.Settings.local(http={"shed_load": shed_load}))

    @app.post("/compute/{id}")
    async def route() -> None:
        WorkClock.now += 0.01

    async def main() -> None:
        async with app.router.lifespan_context(app), client_of(app) as client:
            time_by_work(app.state.microos)

            assert bool(await spike(client, "/compute/{}")) == shed_load
            assert (await client.get("/microos/health/live")).status_code == 200

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("node")
@pytest.mark.parametrize("others", [[], [f"{__name__}.synchronous_middleware"]])
def test_django_sheds_without_logging(others: list[str], caplog: pytest.LogCaptureFixture) -> None:
    configure_django()
    middleware = [*SHEDDING_MIDDLEWARE, MIDDLEWARE, *others]

    with override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=middleware):
        assert asyncio.run(spike(client_of(ASGIHandler()), "/compute/{}"))

    assert not [each for each in caplog.records if each.name == "django.request"]


@pytest.mark.slow
def test_the_api_sheds_calls_and_serves_operators_without_the_default_threads(
    node: blocking.Node,
) -> None:
    app = FastAPI()
    app.mount("/microos", create_app(node))
    app.add_middleware(microos.trace.AsgiTracingMiddleware)
    scopes = ["microos:service:write", "microos:node:read", "microos:metrics:read"]
    secret = node.auth.accounts.create("ann", scopes=scopes)
    token = node.auth.issue("ann", secret).access_token
    client = client_of(app, headers={"Authorization": f"Bearer {token}"})

    async def main() -> None:
        threads = anyio.to_thread.current_default_thread_limiter()
        threads.total_tokens = 1
        await threads.acquire_on_behalf_of("an overloaded route")

        shed = await spike(client, "/microos/api/v1/calls/busy.compute")
        others = [client.post("/microos/api/v1/calls/busy.idle", json={}) for _ in range(30)]
        others += [client.get(f"/microos/{page}") for page in ("", "api/v1/nodes", "metrics")]
        responses = await asyncio.gather(*others)

        assert {response.status_code for response in responses} == {200}
        metrics = responses[-1].text.splitlines()
        [count] = [
            line
            for line in metrics
            if "_count{" in line and 'outcome="shed"' in line and "/calls/" in line
        ]
        assert float(count.split()[-1]) == shed > 0
        assert not [line for line in metrics if 'error="503"' in line]

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


def test_an_endpoint_class_with_actions_is_not_taken_for_a_view_set() -> None:
    class Orders(HTTPEndpoint):
        actions = ("approve", "reject")

        async def get(self, request: Request) -> Response:
            return Response()

    app = FastAPI()
    app.router.add_route("/orders", Orders)  # type: ignore[arg-type]
    starlette.install(app, settings=microos.Settings.local())

    async def main() -> None:
        async with app.router.lifespan_context(app), client_of(app) as client:
            assert (await client.get("/orders")).status_code == 200

    asyncio.run(main())


@pytest.mark.parametrize(
    ("is_exempt", "settings", "is_shed"),
    [
        (True, {}, False),
        (False, {"http": {"latency_budget": 300}}, False),
        (False, {"rpc": {"timeout": 300}}, True),
    ],
)
def test_a_route_can_opt_out_and_has_its_own_budget(
    is_exempt: bool, settings: Any, is_shed: bool
) -> None:
    app = FastAPI()
    starlette.install(app, settings=microos.Settings.local(**settings))

    async def route() -> None:
        WorkClock.now += 0.01

    app.post("/compute/{id}")(microos.http.shedding_exempt(route) if is_exempt else route)

    async def main() -> None:
        async with app.router.lifespan_context(app), client_of(app) as client:
            time_by_work(app.state.microos)

            assert bool(await spike(client, "/compute/{}")) == is_shed

    asyncio.run(main())
