"""Nothing that a site's visitor sends makes a healthy instance lose its traffic."""

import asyncio
import errno
import socket
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import httpx
import pytest
import requests
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient
from hypothesis import example, given, settings
from hypothesis import strategies as st

import microos
from microos import testing
from microos.http import HttpxTransport, RequestsAdapter
from microos.integrations.fastapi import NodeDep, install
from tests.support.processes import eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

REPEATS = 6
"""One more than the failures that open a circuit."""

TRACE_HEADERS = [b"baggage", b"tracestate", b"b3"]
FORWARDED = b"x-note"
VALUES = st.binary(max_size=8) | st.sampled_from([b"a=\xe9", b" a=1 ", b"a\r\nb", b"a" * 70_000])
HEADERS = st.dictionaries(st.sampled_from([*TRACE_HEADERS, FORWARDED]), VALUES)
CHUNKS = st.lists(st.binary(max_size=8) | st.just(b"a" * 200_000), max_size=2)
ENDINGS = st.sampled_from(["complete", "disconnect", "reset", "short", "stall"])


class Healthy(BaseHTTPRequestHandler):
    """Like any server, this hangs up on a body that is too large."""

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()

    def do_PUT(self) -> None:
        size = int(self.headers.get("content-length", 0))
        if size < 100_000:
            self.rfile.read(size)
            self.send_response(204)
            self.send_header("x-port", str(self.connection.getsockname()[1]))
            self.end_headers()

    def log_message(self, *arguments: object) -> None:
        pass


@contextmanager
def points() -> Iterator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Healthy) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def create_site(environment: Mapping[str, str]) -> FastAPI:
    app = FastAPI()
    install(app, settings=microos.Settings.load(environment=environment), client=True)
    inner = httpx.AsyncHTTPTransport()

    @app.put("/{mode}")
    async def forward(mode: str, request: Request, node: NodeDep) -> int:
        await node.wait_ready()
        headers = [(k, v) for k, v in request.headers.raw if k in (FORWARDED, b"content-length")]
        body = request.stream() if mode == "streamed" else await request.body()
        client = httpx.AsyncClient(transport=HttpxTransport(node, inner), timeout=60)
        response = await client.put("http://points/", headers=headers, content=body)
        return int(response.raise_for_status().headers["x-port"])

    return app


async def visit(
    app: FastAPI, mode: str, headers: dict[bytes, bytes], chunks: list[bytes], ending: str
) -> int | None:
    """Send a request as a web server would, because HTTP clients refuse to be this rude."""
    unsent = list(chunks)
    size = sum(map(len, chunks)) + (ending != "complete")
    parent = f"00-{'1' * 32}-{'2' * 16}-00".encode()
    headers = {**headers, b"traceparent": parent, b"content-length": b"%d" % size}
    sent: list[Any] = []

    async def receive() -> dict[str, Any]:
        if unsent:
            return {"type": "http.request", "body": unsent.pop(), "more_body": True}
        if ending == "reset":
            raise ConnectionResetError
        if ending == "stall":
            patience.reschedule(0)
            await asyncio.Event().wait()
        return {"type": "http.disconnect" if ending == "disconnect" else "http.request"}

    async def send(message: Any) -> None:
        sent.append(message)

    scope = {"type": "http", "method": "PUT", "path": f"/{mode}", "query_string": b""}
    with suppress(Exception):
        async with asyncio.timeout(None) as patience:
            await app({**scope, "headers": list(headers.items())}, receive, send)
    return sent[0]["status"] if sent else None


@pytest.mark.parametrize("instances", [1, 2])
def test_no_request_cuts_other_visitors_off(instances: int) -> None:
    @settings(max_examples=60, deadline=None)
    @given(st.sampled_from(["streamed", "buffered"]), HEADERS, CHUNKS, ENDINGS)
    @example("buffered", {b"baggage": b"a=\xe9"}, [], "complete")
    @example("buffered", {b"baggage": b" a=1 "}, [], "complete")
    @example("buffered", {}, [b"a" * 200_000], "complete")
    @example("streamed", {}, [b"a"], "reset")
    def check(mode: str, headers: dict[bytes, bytes], chunks: list[bytes], ending: str) -> None:
        assert site.portal is not None
        request = (mode, headers, chunks, ending)
        statuses = Counter(site.portal.call(visit, app, *request) for _ in range(REPEATS))

        assert 503 not in statuses
        # On a busy machine, either instance may really have been the slower one for a moment.
        ranking = app.state.microos.router.explain("points.*")
        reasons = [reason for instance in ranking for reason in instance.reasons]
        assert [reason for reason in reasons if not reason.startswith("latency is")] == []
        assert site.put("/buffered").status_code == 200
        if ending == "complete" and not chunks and FORWARDED not in headers:
            assert statuses == {200: REPEATS}  # The headers that we pass on are always valid.

    with testing.nodes(instances) as nodes, ExitStack() as stack:
        ports = [stack.enter_context(points()) for _ in range(instances)]
        for node, port in zip(nodes, ports, strict=True):
            node.discovery.announce("points", port=port)
        app = create_site(nodes.environment)
        with TestClient(app) as site:
            discovery = app.state.microos.discovery
            eventually(lambda: len(discovery.instances("points")) == instances, "all are known")
            check()
            eventually(
                lambda: {site.put("/buffered").json() for _ in range(20)} == set(ports),
                "every instance gets requests",
            )


@pytest.mark.parametrize("library", ["httpx", "requests"])
def test_the_callers_own_problems_open_no_circuit(
    library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_descriptors(*arguments: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    def broken_body() -> Iterator[bytes]:
        yield from ()
        raise httpx.ConnectError("the download failed")

    with testing.nodes(1) as [node], points() as port:
        node.discovery.announce("points", port=port)
        client: Any = httpx.Client(transport=HttpxTransport(node), timeout=60)
        body = "content"
        if library == "requests":
            client = requests.Session()
            client.mount("http://", RequestsAdapter(node))
            body = "data"

        with client:
            for _ in range(REPEATS):
                with monkeypatch.context() as patch:
                    patch.setattr(socket.socket, "connect", no_descriptors)
                    with pytest.raises((httpx.ConnectError, requests.ConnectionError)):
                        client.put("http://points/")
                with pytest.raises(httpx.ConnectError, match="download"):
                    client.put("http://points/", **{body: broken_body()})
                for error in (httpx.PoolTimeout(""), KeyError()):
                    with pytest.raises(type(error)), node.router.select("points"):
                        raise error

            assert client.put("http://points/").status_code == 204
