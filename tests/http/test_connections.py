"""Unauthenticated clients can't exhaust a node's file descriptors through its HTTP server."""

from __future__ import annotations

import resource
import socket
from collections.abc import Iterator

import pytest
from starlette.applications import Starlette

from microos._base.types import Address
from microos.http import _server as server


@pytest.fixture
def address(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, int]]:
    monkeypatch.setattr(server, "create_app", lambda node: Starlette())
    running = server.HttpServer(Address("127.0.0.1", 0))
    running.start(None)
    yield running.address.host, running.address.port
    running.stop()


def test_a_connection_with_an_incomplete_request_is_closed(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", 0.2)
    for part in (b"", b"GET / HTTP/1.1\r\nHost: x\r\n"):
        with socket.create_connection(address, 5.0) as stranger:
            stranger.sendall(part)
            assert stranger.recv(1) == b""


def test_connections_use_only_a_share_of_the_file_descriptors(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (8, 8))
    first, second, third = (socket.create_connection(address, 5.0) for _ in range(3))
    with first, second, third:
        assert third.recv(1) == b""
        first.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert first.recv(12) == b"HTTP/1.1 404"
