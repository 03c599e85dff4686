"""The client for checks and deliveries, against hostile URLs and hostile servers."""

import traceback
from functools import partial

import pytest
import trio

from microos._kernel.net.http_client import (
    ForbiddenTargetError,
    HttpClient,
    HttpRequestError,
    is_allowed,
    parse_url,
)
from microos._node.internals import features_of
from microos.testing import Cluster
from tests.support.simulator.http_server import ReceivedRequest, SimulatedHttpServer, set_addresses
from tests.support.simulator.scenario import run_cluster


@pytest.mark.parametrize(
    "url",
    [
        "http://a/x\r\nx-admin: 1",
        "http://a/x y",
        "http://a\\@b/",
        "http://a@b/",
        "http://a:99999/",
        "http://[fe80::1%25eth0]/",
        "http:///x",
        "file://a/x",
    ],
)
def test_ambiguous_urls_are_rejected(url: str) -> None:
    with pytest.raises(ValueError, match=r"URL|Port"):
        parse_url(url)


def test_an_address_is_judged_by_where_it_leads() -> None:
    assert is_allowed("::ffff:10.0.0.1", ["10.0.0.0/8"])
    assert not is_allowed("::ffff:127.0.0.1", ["10.0.0.0/8", "::/0"])
    assert not is_allowed("0.0.0.0", ["0.0.0.0/2"])
    assert not is_allowed("::", ["::/0"])


def test_every_address_is_checked_before_a_connection_is_opened_or_reused() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = HttpClient(features_of(cluster[0]).kernel.runtime)
        server = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        get = partial(client.request, "GET", allowed=["10.9.0.0/24"], timeout=2, keep_alive=True)

        set_addresses(cluster, "points", "10.9.0.2", "10.9.0.1")  # Nothing responds at the first.
        assert [await get("http://points:8080/") for _ in range(3)] == [200] * 3
        assert server.connections == 1

        await server.start()  # The restart breaks the idle connection.
        assert await get("http://points:8080/") == 200

        set_addresses(cluster, "points", "10.9.0.1", "169.254.169.254")
        with pytest.raises(ForbiddenTargetError, match="allowed_networks"):
            await get("http://points:8080/")
        assert len(server.requests) == 4

    run_cluster(scenario, nodes=1)


def test_a_response_is_bounded_and_reveals_only_its_status() -> None:
    responses = {
        "/redirect": b"HTTP/1.1 307 X\r\nlocation: /banner\r\n\r\n",
        "/body": b"HTTP/1.1 200 X\r\ncontent-length: 9999999999\r\n\r\n" + b"x" * 100_000,
        "/banner": b"SSH-2.0-private\r\n\r\n",
        "/header": b"HTTP/1.1 200 X\r\nx: " + b"private" * 10_000 + b"\r\n\r\n",
        "/interim": b"HTTP/1.1 100 %b\r\n\r\n" % (b"private" * 1000) * 20,
        "/upgrade": b"HTTP/1.1 101 private\r\n\r\n",
        "/nothing": b"",
    }

    async def respond(request: ReceivedRequest) -> bytes:
        if request.path == "/hang":
            await trio.sleep_forever()
        return responses[request.path]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = HttpClient(features_of(cluster[0]).kernel.runtime)
        server = await SimulatedHttpServer(cluster, "10.9.0.1", respond).start()
        get = partial(client.request, "GET", allowed=None, timeout=2)

        assert await get(f"{server.url}/redirect") == 307
        assert await get(f"{server.url}/body") == 200
        for path, problem in {
            "/banner": "no valid",
            "/header": "too large",
            "/interim": "too large",
            "/upgrade": "no valid",
            "/nothing": "no valid",
            "/hang": "within 2 s",
        }.items():
            with pytest.raises(HttpRequestError, match=problem) as caught:
                await get(server.url + path)
            assert "private" not in "".join(traceback.format_exception(caught.value))

    run_cluster(scenario, nodes=1)
