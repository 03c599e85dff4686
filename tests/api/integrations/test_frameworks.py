"""The FastAPI, Starlette and Flask integrations, in the real frameworks."""

import asyncio
import gc
import json
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
from anyio import to_thread
from fastapi import Depends, FastAPI, Request
from flask import Flask
from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Mount, Route
from starlette.testclient import TestClient

import microos
from microos import blocking
from microos._base.failures.exceptions import error_from_name
from microos._kernel.execution.portal import anyio_threads
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.proxy import handle_of
from microos.integrations.fastapi import BlockingNodeDep, NodeDep, get_node, install
from microos.integrations.flask import Microos
from microos.integrations.gunicorn import post_worker_init
from microos.log._repeats import repeats
from microos.testing import free_port
from microos.trace import AsgiTracingMiddleware
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SETTINGS = microos.Settings.local()
ABSENT = microos.remote("secret.take", returns=int)
METHODS = ["POST", "PATCH", "PUT"]
stock = microos.Service("stock")


class UnknownItemError(microos.RejectedError):
    http_status = 404


@stock.rpc
def take(item: str) -> int:
    if item == "unknown":
        raise UnknownItemError("no such item")
    if item == "sold":
        raise microos.RejectedError("sold out", reason="sold_out")
    if item == "broken":
        raise KeyError("secret")
    return 99


def read_mistyped(node: blocking.Node) -> None:
    node.kv.bucket("secret", str).put("key", "text")
    node.kv.bucket("secret", int).get("key")


CASES: dict[str, tuple[Any, int]] = {
    "sold": (lambda node: node.call(take, "sold"), 422),
    "unknown": (lambda node: node.call(take, "unknown"), 404),
    "broken": (lambda node: node.call(take, "broken"), 502),
    "no_service": (lambda node: node.call(ABSENT, timeout=0.05), 503),
    "no_endpoint": (error_from_name("RejectedError", "secret", "unknown_endpoint"), 500),
    "outdated": (lambda node: node.call(microos.remote("stock.take", returns=int), secret=1), 500),
    "mistyped": (read_mistyped, 500),
    "anonymous": (microos.UnauthorizedError("log in", reason="no_token"), 401),
    "forbidden": (microos.UnauthorizedError("not yours"), 403),
    "conflict": (error_from_name("ConflictError", "changed", "version"), 409),
    "large": (microos.LimitError("too large"), 413),
    "full": (error_from_name("LimitError", "secret", "quota"), 500),
    "over_quota": (microos.LimitError("your plan allows three", reason="quota"), 413),
    "limited": (microos.OverloadedError("secret", reason="rate_limit", retry_after=1.2), 429),
    "limited_below": (error_from_name("OverloadedError", "secret", "rate_limit"), 429),
    "shed": (microos.OverloadedError("secret", reason="shed"), 503),
    "shed_below": (microos.RemoteError("secret", reason="overloaded"), 503),
    "open": (microos.CircuitOpenError("secret", retry_after=15), 503),
    "uncertain": (microos.UncertainError("secret", retry_after=1), 504),
    "storage": (microos.StorageError("secret"), 500),
    "handled": (microos.LeaseLostError("secret"), 418),
}


def view(case: str) -> dict[str, str]:
    action = CASES[case][0]
    if isinstance(action, Exception):
        raise action
    action(blocking.current_node())
    return {}


Served = tuple[Callable[[str], Any], blocking.Node]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as found:
        yield found


def serve_asgi(app: Starlette, stack: ExitStack, backend: Any = "asyncio") -> Served:
    install(app, stock, settings=SETTINGS)
    app.add_exception_handler(microos.LeaseLostError, lambda *_: JSONResponse({}, 418))
    client = stack.enter_context(TestClient(app, backend=backend))
    return client.get, blocking.current_node()


def serve_fastapi(stack: ExitStack) -> Served:
    app = FastAPI()
    app.get("/{case}")(view)
    app.add_middleware(AsgiTracingMiddleware)  # `install` must not add a second one.
    return serve_asgi(app, stack)


def serve_starlette(stack: ExitStack, backend: str = "asyncio") -> Served:
    route = Route("/{case}", lambda request: JSONResponse(view(request.path_params["case"])))
    return serve_asgi(Starlette(routes=[route]), stack, backend)


def serve_starlette_under_trio(stack: ExitStack) -> Served:
    return serve_starlette(stack, "trio")


def extension(stack: ExitStack, *arguments: Any, **options: Any) -> Microos:
    found = Microos(*arguments, **options)
    stack.callback(found.node.close)
    return found


def serve_flask(stack: ExitStack) -> Served:
    app, found = Flask("shop"), extension(stack, stock, settings=SETTINGS)
    app.get("/<case>")(view)
    app.register_error_handler(microos.LeaseLostError, lambda _: ({}, 418))
    found.init_app(app)
    post_worker_init(None)
    assert "not open" not in repr(found.node)
    return app.test_client().get, found.node


@pytest.mark.guarantee("errors", "HTTP statuses and exit codes")
@pytest.mark.parametrize(
    "serve", [serve_fastapi, serve_starlette, serve_starlette_under_trio, serve_flask]
)
def test_errors_become_responses_and_are_traced(
    serve: Callable[[ExitStack], Served], stack: ExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    get, node = serve(stack)
    node.wait_ready(TIMEOUT)

    found = {case: get(f"/{case}") for case in CASES}

    statuses = {case: status for case, (_, status) in CASES.items()}
    assert {case: each.status_code for case, each in found.items()} == statuses
    assert [case for case, each in found.items() if "secret" in each.text] == []
    assert json.loads(found["sold"].text)["error"] == {
        "kind": "rejected",
        "type": "RejectedError",
        "reason": "sold_out",
        "message": "sold out",
    }
    delays = {case: each.headers.get("Retry-After") for case, each in found.items()}
    assert {case: delay for case, delay in delays.items() if delay} == {
        "limited": "2",
        "open": "15",
        "shed": "1",
        "shed_below": "1",
    }
    assert json.loads(found["shed_below"].text)["error"]["kind"] == "remote"
    assert found["shed"].headers["Microos-Outcome"] == "overloaded"
    assert found["open"].headers["Microos-Outcome"] == "failed"
    assert found["anonymous"].headers["WWW-Authenticate"] == "Bearer"
    repeats.summarize()
    logged = [each for each in caplog.records if each.name == "microos.http"]
    counts = [1 if each.exc_info else int(each.message.split("suppressed=")[1]) for each in logged]
    assert sum(counts) == sum(
        status >= 500 for case, status in statuses.items() if "shed" not in case
    )
    recorder = handle_of(blocking.current_node())._kernel.telemetry.recorder
    spans = [each for each in recorder.read(recorder.trace_ids()) if each.name.startswith("GET /")]
    assert sum("CircuitOpenError" in each.error for each in spans) == 1
    assert [each.fields["path"] for each in spans] == ["/*"] * len(CASES)


@pytest.mark.parametrize(
    "serve", [serve_fastapi, serve_starlette, serve_starlette_under_trio, serve_flask]
)
def test_a_view_whose_error_becomes_a_response_frees_its_variables(
    serve: Callable[[ExitStack], Served], stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    documents: list[weakref.ref[Any]] = []

    def render(node: blocking.Node) -> None:
        document = {"a row"}
        documents.append(weakref.ref(document))
        error = microos.RejectedError("sold out")  # It leads back to this variable.
        raise error

    monkeypatch.setitem(CASES, "render", (render, 422))
    get, node = serve(stack)
    node.wait_ready(TIMEOUT)
    gc.disable()
    stack.callback(gc.enable)

    assert get("/render").status_code == 422

    assert [each() for each in documents] == [None]


def test_a_view_that_may_have_had_an_effect_invites_no_retry(stack: ExitStack) -> None:
    starlette = Starlette()
    install(starlette, settings=SETTINGS)

    def endpoint(request: Any) -> Any:
        return view(request.path_params["case"])

    starlette.add_route("/{case}", endpoint, METHODS)
    flask = Flask("shop")
    flask.route("/<case>", methods=METHODS)(view)
    extension(stack, settings=SETTINGS).init_app(flask)

    for client in (stack.enter_context(TestClient(starlette)), flask.test_client()):
        for case in ("shed", "shed_below", "open", "limited_below"):
            for response in (client.post(f"/{case}"), client.patch(f"/{case}")):
                assert response.status_code == CASES[case][1]
                assert "Retry-After" not in response.headers
                assert json.loads(response.text)["error"]["kind"] == "remote"
        assert client.put("/shed").headers["Retry-After"] == "1"
        assert client.post("/limited").headers["Retry-After"] == "2"  # The view's own decision.


@pytest.mark.parametrize("extras", ["nothing", "middleware", "handler"])
@pytest.mark.parametrize("path", ["/async", "/def"])
def test_a_lock_that_a_dependency_has_lost_fails_the_request(
    path: str, extras: str, stack: ExitStack
) -> None:
    app = FastAPI()
    install(app, settings=SETTINGS)
    if extras == "middleware":
        app.add_middleware(CORSMiddleware)
    elif extras == "handler":
        app.add_exception_handler(microos.MicroosError, lambda *_: JSONResponse({}, 502))

    async def hold(node: NodeDep) -> AsyncIterator[int]:
        async with node.sync.lock("stock") as lease:
            yield lease.token

    def hold_in_thread(node: BlockingNodeDep) -> Iterator[int]:
        with node.sync.lock("stock") as lease:
            yield lease.token

    def restock(node: BlockingNodeDep, loses: bool) -> None:
        owner = node.sync.owner("stock")
        assert owner is not None
        if loses:
            node.sync.force_release("stock", token=owner.token)

    app.post("/async", dependencies=[Depends(hold)])(restock)
    app.post("/def", dependencies=[Depends(hold_in_thread)])(restock)
    client = stack.enter_context(TestClient(app, raise_server_exceptions=False))

    statuses = [client.post(path, params={"loses": each}).status_code for each in (0, 1, 0)]

    assert statuses == [200, 502, 200]


def test_a_route_that_has_handled_the_loss_of_a_lock_may_succeed(stack: ExitStack) -> None:
    app = FastAPI()
    install(app, settings=SETTINGS)

    @app.post("/")
    def restock(node: BlockingNodeDep) -> str:
        with pytest.raises(microos.LeaseLostError), node.sync.lock("stock") as lease:
            node.sync.force_release("stock", token=lease.token)
        return "handled"

    assert stack.enter_context(TestClient(app)).post("/").json() == "handled"


def test_health_endpoints_are_neither_counted_nor_listed_as_requests() -> None:
    app = FastAPI()
    install(app, settings=SETTINGS)

    with TestClient(app) as client:
        assert client.get("/microos/health/live").status_code == 200
        assert client.get("/missing").status_code == 404
        recorder = handle_of(app.state.microos)._kernel.telemetry.recorder
        counted = [sample.labels for sample in recorder.requests.collect().samples]
        listed = [span.name for span in recorder.spans if span.kind == "server"]

    assert counted == [("GET *", "rejected", "404")]
    assert listed == ["GET /*"]


def test_the_lifespan_and_routes_get_their_own_node(stack: ExitStack) -> None:
    stack.enter_context(blocking.open(settings=SETTINGS.replace(name="bystander")))
    results = []

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, int]]:
        yield {"left": await microos.current_node().call(take, "book")}
        results.append(await app.state.microos.call(take, "book"))

    app = FastAPI(lifespan=lifespan)
    install(app, stock, settings=SETTINGS.replace(name="web"))

    @app.get("/async")
    async def in_loop(node: NodeDep, request: Request) -> list[object]:
        return [node.name, await node.call(take, "book"), request.state.left]

    @app.get("/def")
    def in_thread(node: BlockingNodeDep) -> list[object]:
        return [node.name, node.call(take, "book"), blocking.current_node().name]

    for _ in range(2):
        with TestClient(app) as client:
            assert client.get("/async").json() == ["web", 99, 99]
            assert client.get("/def").json() == ["web", 99, "web"]

    assert (results, app.state.microos) == ([99, 99], None)
    assert "parameters" not in app.openapi()["paths"]["/def"]["get"]
    with pytest.raises(RuntimeError, match="only once"):
        install(app)


def test_the_node_dependency_can_be_overridden() -> None:
    app = FastAPI()
    install(app)

    @app.get("/")
    async def names(node: NodeDep, threaded: BlockingNodeDep) -> list[str]:
        return [node.name, threaded.name]

    with pytest.raises(RuntimeError, match="with TestClient"):
        TestClient(app).get("/")
    app.dependency_overrides[get_node] = lambda: SimpleNamespace(name="fake")
    assert TestClient(app).get("/").json() == ["fake", "fake"]
    with pytest.raises(TypeError, match="seed"):
        install(FastAPI(), seed="127.0.0.1:1")


async def fail() -> None:
    raise microos.NoQuorumError("secret")


def test_errors_are_mapped_wherever_a_response_is_still_possible() -> None:
    app, mounted, nested = FastAPI(), FastAPI(), FastAPI()
    install(app)
    app.add_middleware(CORSMiddleware, allow_origins=["*"])
    app.get("/route")(fail)
    mounted.get("/route")(fail)
    app.mount("/mounted", mounted)
    nested.get("/route")(fail)
    app.routes.append(Mount("/api", routes=[Mount("/v1", CORSMiddleware(nested))]))

    @app.middleware("http")
    async def guard(request: Request, proceed: Any) -> Any:
        return await (fail() if request.url.path == "/middleware" else proceed(request))

    @app.get("/group")
    async def group() -> None:
        async with asyncio.TaskGroup() as tasks:
            _ = [tasks.create_task(fail()) for _ in range(2)]

    @app.get("/stream")
    async def stream() -> StreamingResponse:
        async def parts() -> AsyncIterator[str]:
            yield "started"
            await fail()

        return StreamingResponse(parts())

    @app.get("/bug")
    async def bug() -> None:
        raise ExceptionGroup("mixed", [microos.NoQuorumError(), ValueError()])

    client = TestClient(app, headers={"Origin": "http://localhost"})

    for url in ("/route", "/mounted/route", "/api/v1/route", "/middleware", "/group"):
        assert client.get(url).status_code == 503, url
    assert client.get("/route").headers["Access-Control-Allow-Origin"] == "*"
    with pytest.raises(microos.NoQuorumError):
        client.get("/stream")
    with pytest.raises(ExceptionGroup):
        client.get("/bug")


def test_an_earlier_handler_for_all_microos_errors_wins(stack: ExitStack) -> None:
    asgi, wsgi = FastAPI(), Flask("shop")
    asgi.get("/{case}")(view)
    wsgi.get("/<case>")(view)
    asgi.add_exception_handler(microos.MicroosError, lambda *_: JSONResponse({}, 418))
    wsgi.register_error_handler(microos.MicroosError, lambda _: ({}, 418))

    install(asgi)
    extension(stack, wsgi, settings=SETTINGS)

    assert TestClient(asgi).get("/open").status_code == 418
    assert wsgi.test_client().get("/open").status_code == 418


def test_each_flask_application_opens_its_own_node_at_the_first_request(stack: ExitStack) -> None:
    apps = {name: Flask(name) for name in "ab"}
    for name, app in apps.items():
        extension(stack, app, settings=SETTINGS.replace(name=name))
        app.get("/")(lambda: blocking.current_node().name)

    assert {repr(app.extensions["microos"].node) for app in apps.values()} == {
        "<Node, not open yet>"
    }
    assert [app.test_client().get("/").text for app in apps.values()] == ["a", "b"]


def test_a_flask_worker_survives_an_unreachable_cluster(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos._hosting.open.CONNECT_TIMEOUT", 0.01)
    monkeypatch.setenv("MICROOS_NODE", f"127.0.0.1:{free_port()}")
    app = Flask("shop")
    node = extension(stack, app, client=True).node
    app.add_url_rule("/health", "health", lambda: "ok")
    app.add_url_rule("/name", "name", lambda: node.name)

    post_worker_init(None)

    assert [app.test_client().get(url).status_code for url in ("/health", "/name")] == [200, 503]


def holding_the_ledger(node: BlockingNodeDep) -> Iterator[None]:
    with node.sync.lock("ledger", wait=TIMEOUT):
        yield


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize(("threads_max", "statuses"), [(1000, {200}), (5, {200, 503})])
def test_requests_that_wait_for_a_lock_leave_threads_for_its_owner(
    backend: Any, threads_max: int, statuses: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(anyio_threads, "THREADS_MAX", threads_max)
    app = FastAPI()
    install(app, settings=SETTINGS)

    @app.get("/", dependencies=[Depends(holding_the_ledger)])
    def book() -> None: ...

    with TestClient(app, backend=backend) as client, ThreadPoolExecutor(12) as pool:
        assert client.portal is not None
        limiter = client.portal.call(to_thread.current_default_thread_limiter)
        client.portal.call(setattr, limiter, "total_tokens", 2)
        node = front_ends_of(app.state.microos).node_for_threads
        with node.sync.lock("ledger"):
            jobs = [pool.submit(client.get, "/") for _ in range(12)]
            eventually(
                lambda: len(node.sync.waiters("ledger")) == 12 or any(job.done() for job in jobs),
                "the requests are waiting",
            )

        assert {job.result().status_code for job in jobs} == statuses
        assert limiter.total_tokens == 2


@pytest.mark.parametrize(
    ("file", "module", "title", "expected"),
    [
        ("/srv/releases/7/shop.py", "shop", "A Title", "shop"),
        ("/app/shop/main.py", "shop.main", "FastAPI", "shop"),
        ("/app/shop.py", "__main__", "FastAPI", "shop"),
        ("/app/main.py", "main", "Gift Shop", "gift-shop"),
        ("/srv/shop/app/main.py", "app.main", "FastAPI", "shop"),
        ("/srv/releases/a7f3/main.py", "main", "FastAPI", "web"),
    ],
)
def test_an_application_without_services_gives_its_node_a_name(
    file: str, module: str, title: str, expected: str
) -> None:
    app = FastAPI(title=title)
    names = {"__name__": module, "install": install, "app": app, "settings": SETTINGS}
    exec(compile("install(app, settings=settings)", file, "exec"), names)

    with TestClient(app):
        assert app.state.microos.name.startswith(f"{expected}-")


def test_a_flask_application_without_services_gives_its_node_a_name() -> None:
    node = Microos(Flask(__name__), settings=SETTINGS).node
    try:
        assert node.name.startswith("tests-")
    finally:
        node.close()
