"""A service and a web application in each framework, as clients under an enforced policy."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import cast

import httpx
import pytest

from microos.auth import generate_secret
from tests.support.processes import CLUSTER, TIMEOUT, Processes, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.system]

STOCK = """
import microos, pydantic

service = microos.Service("stock")

class Order(pydantic.BaseModel):
    item: str

@service.lifespan
async def shelves():
    await microos.current_node().wait_ready()
    bucket = microos.current_node().kv.bucket("shelves", int, durable=True)
    await bucket.put("book", 10)
    yield bucket
    await bucket.get("book")

@service.rpc(scope="buy")
async def take(order: Order, *, timeout: int = 0) -> int:
    return await shelves.get().get(order.item) - timeout

@service.rpc(rate=1e-6, burst=1, rate_key="@account")
async def by_account() -> None: ...

@service.rpc(rate=1e-6, burst=1, rate_key="user")
def by_argument(*, user: str) -> None: ...

def call(node, what):
    if what == "take":
        return node.call(take, order=Order(item="book"), timeout=3)
    return node.call(by_account) if what == "account" else node.call(by_argument, user=what)
"""

FASTAPI = """
import fastapi, microos.http, stock
from microos.integrations.fastapi import BlockingNodeDep, NodeDep, install

app = fastapi.FastAPI()
app.add_middleware(microos.http.AsgiAuthMiddleware)
install(app)

@app.get("/call/take")
async def take(node: NodeDep):
    return [await stock.call(node, "take")]

@app.get("/call/{what}")
def call(what: str, node: BlockingNodeDep):
    return [stock.call(node, what)]

@app.get("/denied")
async def denied(node: NodeDep):
    await node.kv.bucket("shelves", int, durable=True).get("book")
"""

FLASK = """
import flask, microos.http, stock
from microos.integrations.flask import Microos

app = flask.Flask(__name__)
app.wsgi_app = microos.http.WsgiAuthMiddleware(app.wsgi_app)
node = Microos(app).node

@app.get("/call/<what>")
def call(what):
    return [stock.call(node, what)]

@app.get("/denied")
def denied():
    node.kv.bucket("shelves", int, durable=True).get("book")
"""

DJANGO = """
import microos.blocking, microos.http
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

def visit(request):
    microos.blocking.current_node().wait_ready()
    request.session["visits"] = request.session.get("visits", 0) + 1
    cache.set_many({"a": 1, "b": 2})
    cache.add("n", 0)
    found = [cache.incr("n"), cache.touch("a"), cache.delete("b"), cache.get_many("ab")]
    cache.clear()
    return JsonResponse([request.session["visits"], *found, cache.get("a")], safe=False)

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="-",
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    CACHES={"default": {"BACKEND": "microos.integrations.django.MicroosCache"}},
    SESSION_ENGINE="microos.integrations.django",
    SESSION_MICROOS_DURABLE=True,
)
urlpatterns = [path("visit", visit)]
app = microos.http.WsgiAuthMiddleware(get_wsgi_application())
"""

GUNICORN = (
    "gunicorn --workers 2 --preload --config python:microos.integrations.gunicorn --bind fd://{}"
)


class Deployment:
    """Daemons that enforce a policy, and the credentials of their clients."""

    def __init__(self, nodes: Processes, environment: dict[str, str]) -> None:
        self.folder = nodes.folder
        (self.folder / "stock.py").write_text(STOCK)
        ask = partial(nodes.leader().ask, timeout=TIMEOUT)
        ask("account.create", name="root", scopes=["microos:admin"])
        scopes = {"stock": ["shelves"], "web": ["web"], "ann": ["buy"], "bob": []}
        secrets = {
            name: ask("account.create", name=name, scopes=held)["secret"]
            for name, held in scopes.items()
        }
        self._headers = {}
        for name in ("ann", "bob"):
            token = ask("token.issue", name=name, secret=secrets[name])["token"]
            self._headers[name] = {"Authorization": f"Bearer {token}"}
        self._environments = {}
        for name in ("stock", "web"):
            self._environments[name] = environment | {
                "MICROOS_CLIENT": "true",
                "MICROOS_CLUSTER": CLUSTER,
                "MICROOS_SEEDS": ",".join(nodes.seeds),
                "MICROOS_AUTH__CLIENT_ID": name,
                "MICROOS_AUTH__CLIENT_SECRET": secrets[name],
            }
        ask("policy.allow", resource="stock.*")
        ask("policy.allow", resource="kv.*/shelves", scope="shelves")
        ask("policy.allow", resource="kv.*/django.*", scope="web")
        ask("policy.mode", mode="enforce")

    def get(self, client: httpx.Client, user: str, path: str) -> httpx.Response:
        """Send a request, and repeat it while the worker or the service is still starting."""

        def send() -> httpx.Response | None:
            response = client.get(path, headers=self._headers.get(user))
            return None if response.status_code == 503 else response

        return cast(httpx.Response, eventually(send, f"{path} is available"))

    @contextmanager
    def running(self, account: str, line: str, *descriptors: int) -> Iterator[None]:
        program, *arguments = line.split()
        with subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=self.folder,
            env=self._environments[account],
            pass_fds=descriptors,
        ) as process:
            try:
                yield
            finally:
                process.terminate()
            assert process.wait(TIMEOUT) == 0

    @contextmanager
    def serving(self, line: str, module: str, source: str) -> Iterator[httpx.Client]:
        (self.folder / f"{module}.py").write_text(source)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            number, url = listener.fileno(), f"http://127.0.0.1:{listener.getsockname()[1]}"
            with (
                self.running("web", f"{line.format(number)} {module}:app", number),
                httpx.Client(base_url=url, timeout=TIMEOUT) as client,
            ):
                yield client


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    environment = {"MICROOS_SECRET": generate_secret()}
    with Processes(tmp_path, **environment) as nodes:
        nodes.form(1)
        yield Deployment(nodes, environment)


@pytest.mark.parametrize(
    ("server", "source"),
    [("uvicorn --workers 2 --fd {}", FASTAPI), (GUNICORN, FLASK)],
    ids=["fastapi", "flask"],
)
def test_calls_act_for_the_user(deployment: Deployment, server: str, source: str) -> None:
    with (
        deployment.running("stock", "microos run stock:service --workers 1"),
        deployment.serving(server, f"web{len(source)}", source) as client,
    ):

        def status(user: str, path: str) -> int:
            return deployment.get(client, user, path).status_code

        assert deployment.get(client, "ann", "/call/take").json() == [7]
        assert [status(user, "/call/take") for user in ("bob", "")] == [403, 403]
        assert [status(user, "/call/account") for user in ("ann", "ann", "bob")] == [200, 429, 200]
        assert [status("ann", f"/call/{key}") for key in "xxy"] == [200, 429, 200]
        assert status("ann", "/denied") == 403


def test_django_uses_its_own_account_whoever_the_user_is(deployment: Deployment) -> None:
    with deployment.serving(GUNICORN, "site_of_django", DJANGO) as client:
        for number, user in enumerate(("", "ann", "bob"), 1):
            response = deployment.get(client, user, "/visit")
            assert response.json() == [number, 1, True, True, {"a": 1}, None]
