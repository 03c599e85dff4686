"""Exercises an installed copy of microos, and the extras that are named as arguments.

`make dist` runs this script in a clean environment, so it imports neither pytest nor anything from
the checkout. There are no servers either: each driver connects to a closed port, and microos must
recognize that driver's connection error.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import make_dataclass
from datetime import datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib import import_module, metadata
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any
from unittest.mock import patch
from urllib.request import ProxyHandler, build_opener

import microos
import microos.aio
import microos.blocking
import microos.metrics
from microos.auth import generate_secret
from microos.blocking import Node
from microos.testing import eventually, free_port, processes

SCRIPTS = Path(sys.executable).parent
TIMEOUT = 120.0
SETTINGS = microos.Settings.local(
    secret=generate_secret(), rpc={"timeout": TIMEOUT}, kv={"require_data_dir": False}
)

PROVIDER = """
import microos, pydantic

service = microos.Service("stock")


class Order(pydantic.BaseModel):
    item: str
    count: pydantic.PositiveInt = 1


@service.rpc
def take(order: Order) -> int:
    return 100 - order.count
"""

shop = microos.Service("shop")
async_shop = microos.Service("async-shop")


@shop.rpc
def double(number: int) -> int:
    return 2 * number


@async_shop.rpc
async def triple(number: int) -> int:
    return 3 * number


@contextmanager
def ready_node(*services: microos.Service, **settings: Any) -> Iterator[Node]:
    with microos.blocking.open(*services, settings=SETTINGS.replace(**settings)) as node:
        node.wait_ready(TIMEOUT)
        yield node


@contextmanager
def web_server() -> Iterator[tuple[int, SimpleQueue[bytes]]]:
    """Accept POST requests. Yields the server's port and a queue of the request bodies."""
    bodies: SimpleQueue[bytes] = SimpleQueue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            bodies.put(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response_only(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port, bodies
        finally:
            server.shutdown()


def cli(*arguments: str, given: str = "") -> subprocess.CompletedProcess[str]:
    command = [str(SCRIPTS / "microos"), *arguments]
    return subprocess.run(command, input=given, capture_output=True, text=True, timeout=TIMEOUT)


# Without extras.


def check_files() -> None:
    package = Path(microos.__file__).parent
    assert package.is_relative_to(sys.prefix), package
    assert metadata.version("microos") == microos.__version__
    for name in (
        "py.typed",
        "blocking.pyi",
        "_admin/console/static/index.html",
        "_admin/console/static/app.js",
    ):
        assert (package / name).is_file(), name


def check_scripts() -> None:
    with processes(1) as cluster:
        (daemon,) = cluster.all
        assert daemon.ask("config.set", path="greeting", value="hello")
        assert daemon.terminate(TIMEOUT) == 0
    assert "requires the `cli` extra" in cli("members").stderr


def check_threads(node: Node) -> None:
    assert node.call(double, 21) == 42
    node.kv.bucket("carts", list[str]).put("ann", ["book"])
    with node.sync.lock("ledger", wait=TIMEOUT):
        assert node.sync.owner("ledger") is not None
    node.events.topic("order.placed", int).publish(995)
    assert [event.value for event in node.events.search("order.placed")] == [995]


async def check_asyncio(seed: str) -> None:
    """Join the threaded node as a client, over an encrypted connection."""
    settings = SETTINGS.replace(client=True)
    async with microos.aio.open(async_shop, seeds=[seed], settings=settings) as node:
        await node.wait_ready(TIMEOUT)
        assert await node.call(double, await node.call(triple, 7)) == 42
        assert await node.kv.bucket("carts", list[str]).get("ann") == ["book"]
        async with node.sync.lock("ledger", wait=TIMEOUT):
            assert node.sync.owner("ledger") is not None
        topic = node.events.topic("order.placed", int)
        async with asyncio.timeout(TIMEOUT), topic.subscribe() as events:
            await topic.publish(500)
            assert (await anext(events)).value == 500


# One function for each extra.


def check_auth(node: Node) -> None:
    password = node.auth.accounts.create("ann", secret="plum anchor violin 47", user=True)
    assert node.auth.accounts.authenticate("ann", password).name == "ann"
    token = node.auth.issue("billing", node.auth.accounts.create("billing"))
    assert node.auth.verify(token.access_token).name == "billing"


def check_cli(node: Node) -> None:
    with processes(1) as cluster:
        (daemon,) = cluster.all
        assert daemon.address in cli("members", "--node", daemon.address).stdout
        assert json.loads(cli("status", "--json", "--node", daemon.address).stdout)["ready"]


def check_codegen(node: Node) -> None:
    """A client that is generated from a contract can call its service."""
    Path("provider.py").write_text(PROVIDER)
    for command in (
        "schema provider:service --output contract.json",
        "generate contract.json --output stock_client.py",
    ):
        done = cli(*command.split())
        assert done.returncode == 0, done.stderr

    with patch.object(sys, "path", [os.getcwd(), *sys.path]):
        provider = import_module("provider")
        client = import_module("stock_client")
    with ready_node(provider.service) as serving:
        assert serving.call(client.take, client.Order(item="book", count=2)) == 98


def check_cron(node: Node) -> None:
    clock = microos.Service("clock")
    ticks: SimpleQueue[datetime] = SimpleQueue()

    @clock.cron("* * * * * *", timezone="Europe/Berlin", executor="thread")
    def record(tick: datetime) -> None:
        ticks.put(tick)

    with ready_node(clock):
        assert ticks.get(timeout=TIMEOUT).tzinfo is not None


def check_dev(node: Node) -> None:
    """`microos dev` starts a project, and reloads it when a file changes."""
    project = Path("project")
    project.mkdir()
    port = free_port()
    (project / "pyproject.toml").write_text(
        '[tool.microos.dev]\nservices = ["app:service"]\n'
        f'apps = [{{ app = "wsgiref.simple_server:demo_app", port = {port} }}]\n'
    )
    source = "import microos, pathlib\nservice = microos.Service('app')\npathlib.Path({!r}).touch()"
    module = project / "app.py"
    module.write_text(source.format("../started"))
    command = [str(SCRIPTS / "microos"), "dev", "--console-port", str(free_port())]
    with subprocess.Popen(command, cwd=project) as process:

        def edit_takes_effect() -> bool:
            # The watcher starts after the workers, so it can miss the first edit.
            if "reloaded" not in module.read_text() or time.time() > module.stat().st_mtime + 10:
                module.write_text(source.format("../reloaded"))
            return Path("reloaded").exists()

        try:
            eventually(Path("started").exists, "the project has started", timeout=TIMEOUT)
            eventually(edit_takes_effect, "the project has been reloaded", timeout=TIMEOUT)
            with build_opener(ProxyHandler({})).open(
                f"http://127.0.0.1:{port}", timeout=TIMEOUT
            ) as response:
                assert response.read().startswith(b"Hello world!")
        finally:
            process.terminate()


def check_cachelib(node: Node) -> None:
    from microos.integrations.cachelib import BucketCache

    cache = BucketCache(secret_key=generate_secret())
    cache.set("visits", 1)
    assert cache.inc("visits") == 2


def check_limits(node: Node) -> None:
    from limits import parse
    from limits.strategies import STRATEGIES

    from microos.integrations.limits import MicroosStorage

    for strategy in STRATEGIES.values():
        limiter = strategy(MicroosStorage())
        assert [limiter.hit(parse("1/hour")) for _ in range(2)] == [True, False]


def check_django(node: Node) -> None:
    from django.conf import settings
    from django.core.cache import cache

    caches = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
    settings.configure(CACHES=caches, SECRET_KEY=generate_secret())
    cache.set("visits", 1)
    assert cache.incr("visits") == 2


def check_django_tasks(node: Node) -> None:
    from django.conf import settings

    from microos.integrations.django import MicroosTaskBackend

    assert settings.configured  # `check_django` has done that.
    assert MicroosTaskBackend("default", {}).supports_priority


def check_fastapi(node: Node) -> None:
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    from microos.integrations.fastapi import install

    app = FastAPI()
    install(app, async_shop, settings=SETTINGS)

    @app.get("/")
    async def index() -> int:
        return await microos.current_node().call(triple, 14)

    with TestClient(app) as client:
        assert client.get("/").json() == 42


def check_celery(node: Node) -> None:
    from celery import Celery

    app = Celery(broker="microos://", backend="microos://")  # The entry points register these.
    result = app.send_task("shop.work", countdown=3600)
    assert node.tasks.get(result.id).status().name == "celery.shop.work"
    assert result.state == "PENDING"


def check_channels(node: Node) -> None:
    from asgiref.sync import async_to_sync

    from microos.integrations.channels import MicroosChannelLayer

    layer = MicroosChannelLayer()
    channel = async_to_sync(layer.new_channel)()
    async_to_sync(layer.group_add)("room", channel)
    async_to_sync(layer.group_send)("room", {"type": "hello"})
    assert async_to_sync(layer.receive)(channel) == {"type": "hello"}


def check_flask(node: Node) -> None:
    from flask import Flask

    from microos.integrations.flask import Microos

    app = Flask(__name__)
    lazy_node = Microos(app, shop, settings=SETTINGS).node
    app.add_url_rule("/", "index", lambda: str(lazy_node.call(double, 21)))
    try:
        assert app.test_client().get("/").text == "42"
    finally:
        lazy_node.close()


def check_http(node: Node) -> None:
    """The daemon serves the console, and the API accepts and returns CloudEvents."""
    import httpx

    address = f"127.0.0.1:{free_port()}"
    environment = patch.dict(os.environ, MICROOS_SECRET=generate_secret())  # Tokens need one.
    with environment, processes(1, "--http", address) as cluster:
        (daemon,) = cluster.all
        account = ("web", "--node", daemon.address)
        secret = cli("account", "create", *account, "--scope=microos:event:write").stdout
        token = cli("token", "issue", *account, given=secret).stdout.strip()
        api = cli("console", "--api", "--node", daemon.address).stdout.strip()  # Read-only.
        event = {"specversion": "1.0", "id": "1", "source": "/web", "type": "paid", "data": 995}
        headers = {
            "Content-Type": "application/cloudevents+json",
            "Authorization": f"Bearer {token}",
        }
        with httpx.Client(timeout=TIMEOUT) as client:
            client.post(
                f"http://{address}/api/v1/events", json=event, headers=headers
            ).raise_for_status()
            assert [each["data"] for each in client.get(f"{api}events?topic=paid").json()] == [995]
            assert "app.js" in client.get(f"http://{address}/").text


def check_httpx(node: Node) -> None:
    import httpx

    from microos.http import HttpxTransport

    with web_server() as (port, bodies), httpx.Client(transport=HttpxTransport(node)) as client:
        node.discovery.announce("billing", port=port)
        client.post("http://billing/", content=b"invoice")
        assert bodies.get_nowait() == b"invoice"


def check_requests(node: Node) -> None:
    import requests

    from microos.http import RequestsAdapter

    with web_server() as (port, bodies), requests.Session() as session:
        node.discovery.announce("shipping", port=port)
        session.mount("http://", RequestsAdapter(node))
        session.post("http://shipping/", data=b"parcel")
        assert bodies.get_nowait() == b"parcel"


def check_otel(node: Node) -> None:
    from opentelemetry.sdk.trace import TracerProvider

    provider = TracerProvider()
    microos.trace.bridge_opentelemetry(provider)
    with provider.get_tracer("smoke").start_as_current_span("checkout"):
        assert node.call(double, 1) == 2
    with web_server() as (port, bodies):
        with microos.metrics.OtlpExporter(f"http://127.0.0.1:{port}"):
            microos.metrics.Counter("smoke_orders", "Orders placed.").inc()
        assert b"smoke_orders" in bodies.get_nowait()


def check_pydantic(node: Node) -> None:
    from pydantic import BaseModel

    class Listing(BaseModel):
        title: str = "Untitled"
        cents: int = 1000

    listings = node.kv.bucket("listings", Listing)
    listings.put("book", Listing(cents=995))
    assert listings.get("book") == Listing(cents=995)


def check_sql(node: Node) -> None:
    order = make_dataclass("Order", [("customer", str)])
    node.db.serve("orders", f"sqlite:///{Path.cwd()}/orders.db")
    orders: microos.blocking.Table[Any] = node.db.table("orders", order, database="orders")
    orders.create("o-1", order("ann"))
    assert [record.id for record in orders.search(customer="ann")] == ["o-1"]


def check_yaml(node: Node) -> None:
    Path("config.yaml").write_text("orders:\n  per_minute: 600\n")
    with ready_node(config={"files": ["config.yaml"]}) as configured:
        assert configured.config.get("orders.per_minute") == 600


DATABASES = ("cassandra", "elasticsearch", "mysql", "opensearch", "postgresql")
ENGINES = {"kafka": "event", "memcached": "kv", "redis": "kv"}
DRIVER_TIMEOUT = 5.0


def check_driver(node: Node, extra: str) -> None:
    address = f"127.0.0.1:{free_port()}"
    try:
        # A node starts without its engines, so only an operation reports the error.
        if extra in DATABASES:
            node.db.serve(extra, f"{extra}://{address}/shop")
            order = make_dataclass("Order", [("customer", str)])
            node.db.table("orders", order, database=extra).count(timeout=DRIVER_TIMEOUT)
        else:
            with ready_node(**{ENGINES[extra]: {"backend": f"{extra}://{address}"}}) as user:
                if extra == "kafka":
                    user.events.topic("orders", str).publish("book", timeout=DRIVER_TIMEOUT)
                else:
                    user.kv.bucket("carts", str).get("ann", timeout=DRIVER_TIMEOUT)
    except microos.UnavailableError as error:
        # The message quotes the driver, which may give only the address or only the reason.
        # Kafka's gives neither, because it keeps reconnecting in the background.
        signs = (address, "Connection refused", "Kafka did not respond")
        if not any(sign in str(error) for sign in signs):
            raise
    else:
        raise AssertionError(f"{extra} has connected to a closed port")


def main(extras: list[str]) -> None:
    check_files()
    errors: list[BaseException] = []
    with ready_node(shop) as node:
        check_threads(node)
        asyncio.run(check_asyncio(node.address))
        if not extras:
            check_scripts()
        drivers = [extra for extra in extras if extra in (*DATABASES, *ENGINES)]
        for extra in extras:
            if extra not in drivers:
                check: Callable[[Node], None] = globals()[f"check_{extra.replace('-', '_')}"]
                try:
                    check(node)
                except Exception as error:
                    errors.append(error)
        # Each driver retries for a while, so they run concurrently.
        with ThreadPoolExecutor(len(DATABASES) + len(ENGINES)) as pool:
            futures = [pool.submit(check_driver, node, extra) for extra in drivers]
        errors += filter(None, (future.exception() for future in futures))
    if errors:
        raise BaseExceptionGroup("some extras don't work", errors)


if __name__ == "__main__":
    main(sys.argv[1:])
