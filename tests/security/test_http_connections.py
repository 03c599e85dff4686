"""Unauthenticated clients can't exhaust a node's HTTP server, or keep others out of it."""

import asyncio
import logging
import resource
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress

import pytest
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from microos._base.types import Address
from microos.http import _server as server
from tests.support.processes import eventually


async def endless() -> AsyncIterator[bytes]:
    yield b"x"
    await asyncio.Event().wait()


async def firehose() -> AsyncIterator[bytes]:
    while True:
        yield bytes(1 << 20)
        await asyncio.sleep(0)


@pytest.fixture
def address(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, int]]:
    is_over = threading.Event()
    routes = [
        Route("/busy", lambda request: Response(background=BackgroundTask(is_over.wait))),
        Route("/stream", lambda request: StreamingResponse(endless())),
        Route("/firehose", lambda request: StreamingResponse(firehose())),
    ]
    monkeypatch.setattr(server, "build_app", lambda node, is_private: Starlette(routes=routes))
    running = server.HttpServer(Address("127.0.0.1", 0))
    running.start(None)
    yield running.address.host, running.address.port
    is_over.set()
    running.stop()


def test_a_connection_with_an_incomplete_request_is_closed(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", 0.2)
    for part in (b"", b"GET / HTTP/1.1\r\nHost: x\r\n"):
        with socket.create_connection(address, 5.0) as stranger:
            stranger.sendall(part)
            assert stranger.recv(1) == b""


def connect(address: tuple[str, int], source: str, request: bytes = b"") -> socket.socket:
    connection = socket.create_connection(address, 30.0, (source, 0))
    connection.sendall(request)
    return connection


def wait_closed(connection: socket.socket) -> None:
    with suppress(ConnectionError):
        while connection.recv(1 << 20):
            pass


def test_a_client_that_stops_reading_is_disconnected(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", 0.1)
    with connect(address, "127.0.0.1", b"GET /firehose HTTP/1.1\r\nHost: x\r\n\r\n") as stranger:

        def is_reset() -> bool:
            with suppress(ConnectionError):
                stranger.send(b"G")
                return False
            return True

        eventually(is_reset, "the server closes the connection")


@pytest.mark.parametrize(
    "held", [b"", b"GET / HTTP/1.1\r\n", b"GET /stream HTTP/1.1\r\nHost: x\r\n\r\n"]
)
@pytest.mark.linux("loopback addresses other than 127.0.0.1")
def test_the_busiest_client_makes_room_for_new_connections(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch, held: bytes
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (16, 16))
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", 1000.0)
    with ExitStack() as stack:
        early = stack.enter_context(connect(address, "127.0.0.1"))
        hoard = []
        for _ in range(3):
            hoard.append(stack.enter_context(connect(address, "127.0.0.9", held)))
            if b"/stream" in held:
                assert hoard[-1].recv(12) == b"HTTP/1.1 200"
        late = stack.enter_context(connect(address, "127.0.0.2"))

        wait_closed(hoard[0])
        for connection in (early, late):
            connection.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert connection.recv(12) == b"HTTP/1.1 404"


@pytest.mark.linux("loopback addresses other than 127.0.0.1")
def test_abandoned_requests_count_until_they_finish(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (8, 8))
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", 1000.0)
    for _ in range(2):
        with connect(address, "127.0.0.9", b"GET /busy HTTP/1.1\r\nHost: x\r\n\r\n") as stranger:
            assert stranger.recv(12) == b"HTTP/1.1 200"
            stranger.shutdown(socket.SHUT_WR)
            wait_closed(stranger)

    with connect(address, "127.0.0.9") as stranger:
        assert stranger.recv(1) == b""
    with connect(address, "127.0.0.1", b"GET / HTTP/1.1\r\nHost: x\r\n\r\n") as other:
        assert other.recv(12) == b"HTTP/1.1 404"


def test_oversized_headers_are_rejected_without_a_log_record(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", 1000.0)
    with connect(address, "127.0.0.1", b"GET / HTTP/1.1\r\nX: ") as stranger:
        with suppress(ConnectionError):
            stranger.sendall(b"x" * (1 << 20))
        wait_closed(stranger)

    assert [each for each in caplog.records if each.levelno >= logging.WARNING] == []


def test_responses_are_not_held_back_by_nagles_algorithm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "build_app", lambda node, is_private: Starlette())
    running = server.HttpServer(Address("127.0.0.1", 0))
    running.start(None)
    try:
        with socket.create_connection((running.address.host, running.address.port), 5.0):
            (connection,) = eventually(lambda: [*running._server.server_state.connections], "open")
            accepted = eventually(lambda: connection.transport, "ready").get_extra_info("socket")

            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    finally:
        running.stop()
