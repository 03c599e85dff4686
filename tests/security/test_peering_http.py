"""A WebSocket doesn't escape the limits of a node's HTTP server.

`test_peering_socket.py` checks the limits on what is sent over one.
"""

import logging
import resource
import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import NamedTuple

import pytest

import microos.blocking
import microos.testing
from microos._base.types import Address
from microos._peering.messages import MESSAGE_MAX, PATH, SOCKET
from microos.http import _server as server
from tests.support.processes import eventually

PING = b"\x89\xfd" + bytes(4 + 125)
PONG = b"\x8a\x7d"


class Provider(NamedTuple):
    running: server.HttpServer
    credential: str

    def upgrade(self, credential: str, source: str = "127.0.0.1", path: str = "") -> socket.socket:
        connection = self.connect(source)
        connection.sendall(
            f"GET {path or f'{PATH}/{SOCKET}'} HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\n"
            f"upgrade: websocket\r\nauthorization: Basic {b64encode(credential.encode()).decode()}"
            f"\r\nsec-websocket-version: 13\r\nsec-websocket-key: {'A' * 22}==\r\n\r\n".encode()
        )
        return connection

    def open_socket(self, source: str = "127.0.0.1") -> socket.socket:
        connection = self.upgrade(self.credential, source)
        assert connection.recv(4096).startswith(b"HTTP/1.1 101")
        return connection

    def connect(self, source: str) -> socket.socket:
        address = self.running.address
        return socket.create_connection((address.host, address.port), 20.0, (source, 0))

    def wait_until_empty(self) -> None:
        eventually(lambda: not self.running._server._table._count, "no connection is left")


@pytest.fixture(scope="module")
def provider() -> Iterator[Provider]:
    with microos.testing.nodes(1) as (node,):
        secret = node.auth.accounts.create("eu", scopes=["microos:export:service:rate"])
        running = server.HttpServer(Address("127.0.0.1", 0))
        running.start(node)
        eventually(lambda: running._server.started, "the server starts")
        yield Provider(running, f"eu:{secret}")
        running.stop()


def read_to_end(connection: socket.socket) -> bytes:
    received = b""
    with suppress(ConnectionError):
        while data := connection.recv(1 << 20):
            received += data
    return received


@pytest.mark.repetitive
@pytest.mark.parametrize("path", ["", "/", "/api/v1/members", f"{PATH}/events", "/health/live"])
def test_a_stranger_gets_no_socket_and_cannot_fill_the_log(
    provider: Provider, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "uvicorn.error")
    with provider.upgrade("eu:wrong", path=path) as stranger:
        assert read_to_end(stranger).startswith(b"HTTP/1.1 40")
    provider.wait_until_empty()
    assert not [each for each in caplog.records if each.name.startswith("uvicorn")]


@pytest.mark.linux("loopback addresses other than 127.0.0.1")
def test_sockets_count_toward_the_limit(
    provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (16, 16))
    with ExitStack() as stack:
        hoard = [stack.enter_context(provider.open_socket("127.0.0.9")) for _ in range(4)]

        # A stranger behind the same proxy displaces none of them, but another client does.
        assert read_to_end(stack.enter_context(provider.connect("127.0.0.9"))) == b""
        for each in hoard:
            each.sendall(PING)
            assert each.recv(4096).startswith(PONG)
        stack.enter_context(provider.open_socket("127.0.0.2"))
        read_to_end(hoard[0])
    provider.wait_until_empty()


@pytest.mark.slow
def test_a_socket_is_not_a_stalled_request(
    provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", 1.0)
    with provider.open_socket() as importer, provider.connect("127.0.0.1") as stalled:
        read_to_end(stalled)
        importer.sendall(PING)
        assert importer.recv(4096).startswith(PONG)


def test_a_large_message_is_refused_before_it_is_read(provider: Provider) -> None:
    with provider.open_socket() as importer:
        importer.sendall(b"\x82\xff" + (MESSAGE_MAX + 1).to_bytes(8))
        assert read_to_end(importer)[2:4] == (1009).to_bytes(2)


@pytest.mark.slow
def test_a_client_that_pings_without_reading_is_disconnected(provider: Provider) -> None:
    with provider.open_socket() as importer, pytest.raises(ConnectionError):
        for _ in range(1000):  # This is far more than the kernel's buffers hold.
            importer.sendall(PING * 1000)
    provider.wait_until_empty()
