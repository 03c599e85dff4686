"""A process starts without its engines, and only their own operations fail."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
import sqlalchemy as sa

import microos
from microos import blocking
from microos.errors import RejectedError, SettingsError, UnavailableError, UncertainError
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import eventually, free_port
from tests.support.servers.caches import running_cache

pytestmark = pytest.mark.srv

BUCKET_URLS = {
    "redis": "redis://:hunter2@{}/0",
    "sentinel": "redis://:hunter2@{}/0?sentinel=main",
    "memcached": "memcached://{}",
    "postgresql": "postgresql://shop:hunter2@{}/shop",
}


@pytest.fixture(params=["refuses", "hangs"])
def address(request: pytest.FixtureRequest) -> Iterator[str]:
    """The address of a server that is down."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if request.param == "hangs":
            listener.listen(1024)
        yield "{}:{}".format(*listener.getsockname())


def test_members_and_clients_do_their_other_work_while_every_engine_is_down(address: str) -> None:
    backends = {name: url.format(address) for name, url in BUCKET_URLS.items()}
    settings = SETTINGS.replace(kv={"backends": backends}, event={"backend": f"kafka://{address}"})
    database = f"postgresql://shop:hunter2@{address}/shop?connect_timeout=2"
    shop = microos.Service("shop")

    @shop.task
    def double(number: int) -> int:
        return 2 * number

    @shop.on("order.placed")
    def on_order(number: int) -> None: ...

    with ExitStack() as stack:
        member = stack.enter_context(blocking.open(settings=settings))
        client = stack.enter_context(
            blocking.open(shop, seeds=[member.address], settings=settings.replace(client=True))
        )
        member.db.serve("orders", database)
        client.db.outbox(database, microos.db.outbox_table(sa.MetaData()))

        for node in (member, client):
            node.wait_ready(PATIENCE)
            assert node.tasks.enqueue(double, 21).result(timeout=PATIENCE) == 42
            assert node.kv.bucket("stock", int, durable=True).incr(node.name) == 1
            for name in backends:
                with pytest.raises((UnavailableError, UncertainError), match=name):
                    node.kv.bucket(name).put("key", 1, timeout=0.2)

        def is_everything_named() -> bool:
            problems = " ".join(each.problem for each in member.monitor.findings())
            assert "hunter2" not in problems
            names = [*(f"[{name!r}]" for name in backends), "event.backend", "outbox", "db.orders"]
            return all(name in problems for name in names)

        eventually(is_everything_named, "doctor names every engine")


def test_the_first_operation_after_an_outage_checks_the_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 100 * PATIENCE)
    address = ("127.0.0.1", free_port())
    with running_cache("redis", address=address) as server:
        settings = SETTINGS.replace(kv={"backend": server.url})

    with blocking.open(settings=settings) as node:
        evicting = ("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru")
        with running_cache("redis", *evicting, address=address):
            with pytest.raises(RejectedError, match="evicts"):
                node.kv.bucket("carts", int).put("ann", 1)
            assert node.kv.bucket("pages", int, evict=True).incr("home") == 1


@pytest.mark.parametrize(
    "url",
    [
        "redis://one,two,three/0?sentinel=main",
        "redis://one/0?sentinel=main&seed=two,three",
        "redis://cache..internal/0",
        "redis://127.0.0.1:1/0?sentinel=",
        "postgresql://shop@127.0.0.1:99999/shop",
    ],
)
def test_a_malformed_url_is_not_taken_for_an_outage(url: str) -> None:
    settings = SETTINGS.replace(kv={"backend": url})
    with pytest.raises(SettingsError, match="invalid"), blocking.open(settings=settings):
        pass
