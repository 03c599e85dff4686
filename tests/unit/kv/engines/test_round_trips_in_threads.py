"""A thread makes its own round trips to Redis, with the timeouts and errors of the workers."""

import signal
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from microos import blocking
from microos.errors import UnavailableError, UncertainError
from microos.kv._engines import redis_connections
from microos.kv._engines.client import SCAN_WORKERS, WORKERS
from microos.kv._engines.redis import RedisBackend
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import suspend
from tests.support.servers.caches import connect, running_cache
from tests.support.servers.databases import Server

pytestmark = pytest.mark.srv


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 100 * PATIENCE)
    with running_cache("redis", "--appendonly", "no") as server:
        yield server


@contextmanager
def bucket_on(url: str, type: Any = int) -> Iterator[Any]:
    """Return a bucket whose server has seen all scripts. Only a call's own timeout is short."""
    with blocking.open(settings=SETTINGS.replace(kv={"backend": url, "timeout": PATIENCE})) as node:
        bucket = node.kv.bucket("carts", type)
        bucket.put("ann", 1)
        assert (bucket.get("ann"), bucket.incr("bob")) == (1, 1)
        yield bucket


def test_a_thread_does_not_involve_the_workers(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    with bucket_on(server.url) as bucket:
        monkeypatch.delattr(RedisBackend, "execute")
        bucket.put("ann", 2)
        assert (bucket.get("ann"), bucket.incr("bob")) == (2, 2)


def test_a_late_reply_never_reaches_the_next_caller(server: Server) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with bucket_on(server.url) as bucket:
        for operation, error in ((bucket.get, UnavailableError), (bucket.incr, UncertainError)):
            suspend(server.process.pid)
            with pytest.raises(error, match=r"didn't respond within 0\.05 s"):
                operation("bob", timeout=0.05)
            server.process.send_signal(signal.SIGCONT)
            assert bucket.get("ann") == 1

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(redis_connections.RedisConnection, "receive_pipeline", interrupt)
            with pytest.raises(KeyboardInterrupt):
                bucket.get("bob")
        assert [bucket.get("ann") for _ in range(10)] == [1] * 10


def test_the_timeout_holds_although_a_reply_keeps_trickling_in(server: Server) -> None:
    port = int(server.url.rpartition(":")[2].partition("/")[0])
    is_slow, is_over = threading.Event(), threading.Event()

    def copy(source: socket.socket, target: socket.socket, is_reply: bool) -> None:
        with suppress(OSError), source:
            while data := source.recv(65536):
                while is_reply and is_slow.is_set() and data and not is_over.wait(0.01):
                    data = data[target.send(data[:1]) :]  # The value would take hours.
                target.sendall(data)

    def proxy(listener: socket.socket) -> None:
        client, _ = listener.accept()
        upstream = socket.create_connection(("127.0.0.1", port))
        threading.Thread(target=copy, args=(client, upstream, False), daemon=True).start()
        copy(upstream, client, True)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=proxy, args=(listener,), daemon=True).start()
        url = server.url.replace(str(port), str(listener.getsockname()[1]))
        with bucket_on(url, Any) as bucket:
            bucket.put("large", bytes(900_000))
            is_slow.set()
            with pytest.raises(UnavailableError, match="didn't respond within"):
                bucket.get("large", timeout=0.2)
            is_over.set()


def test_many_threads_share_a_bounded_number_of_connections(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_connections, "BUSY_MAX", 2)
    with bucket_on(server.url) as bucket, ThreadPoolExecutor(50) as threads:
        totals = threads.map(lambda _: bucket.incr("hits"), range(2000))
        assert sorted(totals) == list(range(1, 2001))
        with connect(server.url) as admin:
            assert admin.info()["connected_clients"] <= 2 + WORKERS + SCAN_WORKERS + 1
