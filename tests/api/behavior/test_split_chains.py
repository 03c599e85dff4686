"""A split by metadata holds along a chain of calls and HTTP requests, but not for strangers."""

from collections.abc import AsyncIterator
from functools import partial
from io import BytesIO
from typing import Any

import httpx
import pytest
import requests

import microos
from microos.http import HttpxTransport, RequestsAdapter
from microos.router import OutgoingCall, Proceed
from microos.trace import WsgiTracingMiddleware
from tests.support.app import App

pytestmark = pytest.mark.slow

TENANT = "Müller & Söhne; 100%"
PARENT = f"00-{'1' * 32}-{'2' * 16}-00"

CHARGE = microos.remote("payment.charge", returns=str)
PLACE = microos.remote("checkout.place", returns=list[str])


def payment(version: str) -> microos.Service:
    service = microos.Service("payment", version=version)

    @service.rpc
    async def charge() -> str:
        return version + microos.current_call().metadata.get("tenant", "")

    return service


async def open_shop(app: App, *services: microos.Service) -> microos.Node:
    """Reserve version 2 for the tenant, and return a node whose calls' keys name their tenants."""

    @microos.middleware("call")
    async def add_tenant(call: OutgoingCall, proceed: Proceed) -> object:
        if call.key:
            call.metadata["Tenant"] = call.key
        return await proceed(call)

    for version in (1, 2):
        server = await app.open(payment(str(version)))
        server.discovery.announce("billing", port=version, version=str(version))
    node = await app.open(*services, middleware=[add_tenant], trace={"sample": 0.0, "rate": 0})
    for name in ("payment", "billing"):
        await node.routes.split(name, {"2": 0.0})
        await node.routes.split(f"{name}@tenant={TENANT}", {"2": 1.0})
    return node


async def test_a_tenant_follows_calls_and_streams_but_not_their_siblings(app: App) -> None:
    checkout = microos.Service("checkout")

    @checkout.rpc
    async def charges() -> AsyncIterator[str]:
        for key in (None, "other", None):
            yield await microos.current_node().call(CHARGE, key=key)

    @checkout.rpc
    async def place() -> list[str]:
        return [each async for each in microos.current_node().call(charges)]

    node = await open_shop(app, checkout)

    with microos.span("request"):
        calls = [partial(node.call, PLACE, key=key) for key in (TENANT, None)]
        assert await app.gather(*calls) == [["2", "1other", "2"], ["1", "1other", "1"]]
        assert [each async for each in node.call(charges, key=TENANT)] == ["2", "1other", "2"]
        with node.routes.matching({"tenant": TENANT}):
            assert await node.call(PLACE) == ["2", "1other", "2"]
        assert await node.call(CHARGE) == "1"


@pytest.mark.app(front_ends=["threads"])
async def test_a_tenant_follows_a_call_through_http_to_another_call(app: App) -> None:
    checkout = microos.Service("checkout")

    def billing(environment: dict[str, Any], start_response: Any) -> list[bytes]:
        assert "own=1" in environment["HTTP_BAGGAGE"]
        start_response("200 OK", [])
        return [f"{environment['SERVER_PORT']} {node.call(CHARGE)}".encode()]

    server = httpx.WSGITransport(WsgiTracingMiddleware(billing))

    class InProcessAdapter:
        def send(self, request: Any) -> requests.Response:
            served = httpx.Client(transport=server).get(request.url, headers=request.headers)
            response = requests.Response()
            response.status_code = served.status_code
            response.raw = BytesIO(served.content)
            return response

    @checkout.rpc
    def place() -> list[str]:
        request = requests.Request("GET", "http://billing/", {"baggage": "own=1"})
        client = httpx.Client(transport=HttpxTransport(node, server))
        return [
            client.get("http://billing/", headers={"baggage": "own=1"}).text,
            RequestsAdapter(node, InProcessAdapter()).send(request.prepare()).text,
        ]

    node = await open_shop(app, checkout)

    assert await node.call(PLACE, key=TENANT) == ["2 2", "2 2"]
    assert await node.call(PLACE) == ["1 1", "1 1"]


async def test_a_public_request_can_neither_choose_nor_evade_a_split(app: App) -> None:
    checkout = microos.Service("checkout")

    @checkout.rpc
    async def place() -> list[str]:
        node = microos.current_node()
        return [await node.call(CHARGE), node.router.select("billing").instance.version]

    node = await open_shop(app, checkout)
    with node.routes.matching({"tenant": TENANT}):
        genuine = microos.trace.headers()
    _, _, tags = genuine["baggage"].rpartition(".")
    attacks = [
        {"tenant": TENANT, "baggage": f"tenant={TENANT}"},
        {"baggage": genuine["baggage"]},  # It belongs to another trace.
        {"baggage": f"microos.split=.{tags}"},
        {"baggage": f"a=1, microos.split=é.{tags},microos.split={'0' * 32}.{tags}"},
        {"baggage": "a=" + "1" * 4090},
        {"tracestate": ",".join(f"k{number:02}={'v' * 123}" for number in range(32))},
    ]

    with microos.span("request", parent=genuine):
        assert await node.call(PLACE) == ["2", "2"]
    for headers in attacks:
        with microos.span("request", parent={"traceparent": PARENT, **headers}):
            assert await node.call(CHARGE) == "1"
            assert await node.call(PLACE) == ["1", "1"]
            assert await node.call(PLACE, key=TENANT) == ["2", "2"]


@pytest.mark.app(front_ends=["asyncio"], roles=["client"])
async def test_a_client_accepts_the_tenant_of_a_members_request(app: App) -> None:
    app.seeds = []
    member = await app.open(payment("1"), client=False)
    await member.routes.split("payment", {"1": 0.0})
    await member.routes.split(f"payment@tenant={TENANT}", {"1": 1.0})
    app.seeds = [member.address]
    client = await app.open(payment("2"))
    with member.routes.matching({"tenant": TENANT}):
        headers = microos.trace.headers()

    assert await client.call(CHARGE) == "2"
    with microos.span("request", parent=headers):
        assert await client.call(CHARGE) == "1"
