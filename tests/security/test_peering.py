"""Each side of a peering attacks the other, holding the credential."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import AsyncIterator
from itertools import product
from typing import Any

import msgspec
import pytest
import trio

import microos
from microos import testing
from microos._base.codec import encode
from microos._base.security.access import TokenRecipient
from microos._node.internals import features_of
from microos._peering.messages import (
    MEDIA_TYPE,
    CallRequest,
    CallResult,
    Catalog,
    EventBatch,
    EventsRequest,
    ExportedService,
)
from microos.discovery._record import EndpointOptions
from microos.event._log.state_machine import CopyOffset
from microos.event._record import FAILED_GROUP, EventRecord
from microos.rpc.messages import ErrorSubclass, FailureFrame
from tests.support.simulator.http_server import ReceivedRequest, SimulatedHttpServer
from tests.support.tuning import set_limits

pytestmark = pytest.mark.sim

rate = microos.Service("rate")
payroll = microos.Service("payroll")


@rate.rpc
async def quote() -> int:
    return 1


@rate.rpc(scope="rate:admin")
async def reset() -> None: ...


@rate.rpc(internal=True)
async def debug() -> None: ...


@rate.rpc
async def history() -> AsyncIterator[int]:
    yield 1


@payroll.rpc(public=True)
async def salaries() -> int:
    return 2


def call_of(endpoint: str, *, is_repeatable: bool = False) -> bytes:
    return encode(CallRequest(endpoint, b"[]", 5.0, True, is_repeatable, b"", {}))


@pytest.mark.guarantee("peering", "The credential")
@pytest.mark.parametrize("policy", [None, {"payroll.*": "*", "event.read/salary": "*"}])
def test_a_credential_reaches_only_what_is_exported(policy: Any, seed: int) -> None:
    @testing.cluster(1, rate, payroll, accounts={}, policy=policy, seed=seed, backend="trio")
    async def scenario(nodes: testing.Cluster) -> None:
        admin = nodes.token("microos-admin")
        exported: Any = {"services": ["rate"], "topics": ["order.*"]}
        export = await nodes.ask(0, "peering.export", token=admin, name="eu", **exported)
        authorization = "Basic " + b64encode(export["credential"].encode()).decode()

        async def send(action: str, body: bytes) -> tuple[int, bytes]:
            return await features_of(nodes[0]).peering.exports.respond(action, authorization, body)

        async def outcome(endpoint: str, **options: bool) -> str:
            status, body = await send("call", call_of(endpoint, **options))
            response = msgspec.msgpack.decode(body, type=CallResult | FailureFrame)
            return f"{status} {getattr(response, 'error', 'result')}"

        assert await outcome("rate.quote") == "200 result"
        assert await outcome("rate.quote", is_repeatable=True) == "200 UnavailableError"
        for endpoint in ("rate.reset", "rate.debug", "rate.history", "rate.*", "rate."):
            assert await outcome(endpoint) == "200 RejectedError"
        for endpoint in (
            "payroll.salaries",
            "microos.statistics",
            "microos.peering.forward",
            "rate",
        ):
            assert await outcome(endpoint) == "403 UnauthorizedError"

        for pattern in ("order.*", "order.placed"):
            assert (await send("events", encode(EventsRequest((pattern,), CopyOffset()))))[0] == 200
        for pattern in ("salary", "**", "order.**", "order.dlq", "*.placed", "microos.node.*"):
            assert (await send("events", encode(EventsRequest((pattern,), CopyOffset()))))[0] == 403

        # It gets no token, and the one with which nodes relay its calls is useless to others.
        name, secret = export["credential"].split(":")
        with pytest.raises(microos.UnauthorizedError, match="another cluster"):
            await nodes[0].auth.issue(name, secret)
        with pytest.raises(microos.UnauthorizedError, match="another cluster"):
            await nodes[0].auth.accounts.authenticate(name, secret)
        access = features_of(nodes[0]).kernel.access
        peering_token = f"peering:{nodes[0].id}:eu"
        assert access.authority.cached_identity(peering_token)
        assert (await access.identify(peering_token))[0] is None
        from_another_node = TokenRecipient("another node", "rate.quote")
        assert (await access.identify(peering_token, from_another_node))[0] is None
        with pytest.raises(microos.UnauthorizedError):
            await nodes[0].auth.verify(peering_token)

        await nodes.ask(0, "account.disable", token=admin, name="eu")
        assert await outcome("rate.quote") == "401 UnauthorizedError"
        await nodes.ask(0, "account.enable", token=admin, name="eu")
        assert await outcome("rate.quote") == "200 result"
        await nodes.ask(0, "account.delete", token=admin, name="eu")
        assert await outcome("rate.quote") == "401 UnauthorizedError"

    scenario()


@pytest.mark.guarantee("peering", "The credential")
@pytest.mark.parametrize("is_deleted", [True, False], ids=["deleted", "narrowed"])
def test_a_callee_refuses_an_export_that_only_the_relaying_node_still_knows(
    is_deleted: bool, seed: int
) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: testing.Clusters) -> None:
        us = world["us"]
        await world.peer("eu", "us", services=["rate"])
        assert await world["eu"][0].call(quote) == 1

        # The node that takes the requests goes on accepting the credential, as a stale one would.
        peers = features_of(us[0]).peering.exports._auth.peers
        stale = peers._identity("eu", us[0].id)
        peers.authenticate = lambda name, secret: stale  # type: ignore[method-assign]
        if is_deleted:
            await us.ask(0, "account.delete", name="eu")
        else:
            await us.ask(0, "peering.export", name="eu", services=["payroll"])

        with pytest.raises(microos.UnauthorizedError, match="no longer exported"):
            await world["eu"][0].call(quote)

    scenario()


def test_the_importers_own_policy_covers_imported_services(seed: int) -> None:
    layouts: Any = {"eu": (1,), "us": (1, rate)}
    accounts = {"ann": ["rates"], "bob": ["other"]}

    @testing.clusters(layouts, accounts=accounts, policy={"rate.*": "rates"}, seed=seed)
    async def scenario(world: testing.Clusters) -> None:
        await world.peer("eu", "us", services=["rate"])
        eu = world["eu"]
        with eu.acting_as("ann"):
            assert await eu[0].call(quote) == 1
        with eu.acting_as("bob"), pytest.raises(microos.UnauthorizedError):
            await eu[0].call(quote)

    scenario()


def response(body: bytes, status: int = 200, media_type: str = MEDIA_TYPE) -> bytes:
    head = f"HTTP/1.1 {status} X\r\ncontent-type: {media_type}\r\ncontent-length: {len(body)}"
    return f"{head}\r\nconnection: close\r\n\r\n".encode() + body


OVERLOADED = FailureFrame(1, None, "OverloadedError", "", "")


def bloated_error() -> bytes:
    subclass = ErrorSubclass(["Bloated"], {str(number): b"" for number in range(20_000)})
    return encode(FailureFrame(1, None, "RejectedError", "", "", subclass=subclass))


class HostileProvider:
    """Exports `rate` and `order.*`, and responds to calls and reads as the test says."""

    def __init__(self) -> None:
        self.call = b""
        self.events = b""

    async def respond(self, request: ReceivedRequest) -> bytes:
        action = request.path.rpartition("/")[2]
        if action == "catalog":
            service = ExportedService("passing", {"quote": EndpointOptions()})
            return response(encode(Catalog("x", {"rate": service, "bank": service}, ("order.*",))))
        data = self.call if action == "call" else self.events
        if not data:
            await trio.sleep(10)
        return data

    async def connect(self, nodes: testing.Cluster) -> SimulatedHttpServer:
        server = await SimulatedHttpServer(nodes, "10.9.0.1", self.respond).start()
        imported: Any = {"services": ["rate"], "topics": ["order.*"], "credential": "eu:secret"}
        await nodes.ask(0, "peering.add", name="us", urls=[server.url], allow_http=True, **imported)
        await nodes.wait_until(lambda: bool(nodes[0].discovery.instances("rate")), 5)
        return server


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (response(b"", 502, "text/html"), microos.UncertainError),
        (response(b"", 503, "text/html"), microos.UncertainError),
        (response(b"hello", 200, "text/html"), microos.UncertainError),
        (response(b"\xc1"), microos.UncertainError),
        (response(b"abc")[:-1], microos.UncertainError),
        (b"", microos.UncertainError),
        (response(bloated_error()), microos.UncertainError),
        (response(bloated_error(), 400), microos.UncertainError),
        (response(encode(OVERLOADED), 503), microos.OverloadedError),
        (response(b"", 404, "text/html"), microos.UnavailableError),
        (response(b"", 413, "text/html"), microos.LimitError),
        pytest.param(response(bytes(17 << 20)), microos.UncertainError, marks=pytest.mark.slow),
    ],
    ids=[
        "502",
        "503",
        "page",
        "garbage",
        "cut",
        "hang",
        "fields",
        "400",
        "full",
        "404",
        "413",
        "huge",
    ],
)
def test_a_bad_response_fails_the_call_and_nothing_is_sent_twice(
    data: bytes, error: type[Exception], seed: int
) -> None:
    provider = HostileProvider()
    provider.call = data

    @testing.cluster(1, seed=seed, backend="trio")
    async def scenario(nodes: testing.Cluster) -> None:
        server = await provider.connect(nodes)
        with pytest.raises(error):
            await nodes[0].call(quote)

        calls = [each for each in server.requests if each.path.endswith("/call")]
        assert len(calls) == 1 or error is microos.UnavailableError
        assert nodes[0].discovery.services() == ("rate",)

    scenario()


@pytest.mark.parametrize(
    "changes",
    [
        {"topic": "salary"},
        {"topic": "order.dlq"},
        {"topic": "order.$internal"},
        {"topic": "microos.node.joined"},
        {"metadata": {FAILED_GROUP: "mail"}},
        {"id": "x" * 500},
    ],
    ids=lambda changes: str(changes)[:30],
)
def test_a_provider_can_add_only_valid_events_on_the_named_topics(changes: Any, seed: int) -> None:
    provider = HostileProvider()
    record = EventRecord("order.placed", "", "", 0, "us", encode(1))
    events = ((1, msgspec.structs.replace(record, **changes)),)
    provider.events = response(encode(EventBatch(events, CopyOffset("x", 1), 1, False)))

    @testing.cluster(1, seed=seed, backend="trio")
    async def scenario(nodes: testing.Cluster) -> None:
        await provider.connect(nodes)
        await nodes.sleep(3)

        (status,) = await nodes.ask(0, "peering.list")
        assert status["state"] == "degraded"
        assert "invalid response" in status["problem"]
        assert not await nodes[0].events.search("**")

    scenario()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"allow_http": False}, "unencrypted"),
        ({"urls": ["http://10.9.9.9"]}, "can't connect to 10.9.9.9.*check the URL"),
        ({"urls": ["us.example.com"]}, "expected a URL"),
        ({"credential": "eu:wrong"}, "the credential is wrong"),
        ({"credential": "export eu updated"}, "the credential is malformed"),
        ({"ca": "hello"}, "the CA file"),
        ({"services": ["payroll"]}, "doesn't export service 'payroll'"),
        ({"topics": ["order.**"]}, r"doesn't export topic 'order\.\*\*'"),
        ({"services": ["db.shop"]}, "can't be shared"),
        ({"topics": ["microos.**"]}, "can't be shared"),
        ({"name": "eu"}, "own label"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
@pytest.mark.repetitive
def test_a_mistake_in_adding_a_peering_is_named(changes: Any, message: str, seed: int) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed)
    async def scenario(world: testing.Clusters) -> None:
        shared: Any = {"services": ["rate"], "topics": ["order.*"]}
        export = await world["us"].ask(0, "peering.export", name="eu", **shared)
        valid = {"name": "us", "urls": world.urls("us"), "allow_http": True, **shared}

        with pytest.raises(microos.RejectedError, match=message):
            arguments = {**valid, "credential": export["credential"], **changes}
            await world["eu"].ask(0, "peering.add", **arguments)
        assert await world["eu"].ask(0, "peering.list") == []

    scenario()


@pytest.mark.slow
def test_a_member_without_room_for_the_imports_reports_that(seed: int) -> None:
    others = [microos.Service(f"own{number}") for number in range(200)]
    names = [f"imported{number}" for number in range(60)]
    layouts: Any = {"eu": (1, payroll, *others), "us": (1,)}

    @testing.clusters(layouts, seed=seed)
    async def scenario(world: testing.Clusters) -> None:
        export = await world["us"].ask(0, "peering.export", name="eu", services=names)
        arguments = {"urls": world.urls("us"), "credential": export["credential"]}
        await world["eu"].ask(
            0, "peering.add", name="us", services=names, allow_http=True, **arguments
        )
        await world["eu"].sleep(2)

        (status,) = await world["eu"].ask(0, "peering.list")
        assert status["state"] == "down"
        assert "announce fewer services" in status["problem"]
        assert await world["eu"][0].call(salaries) == 2

    scenario()


@pytest.mark.slow
def test_a_provider_cannot_hold_a_call_forever(seed: int) -> None:
    service = microos.Service("rate")

    @service.rpc(timeout=1e9)
    async def wait() -> None:
        await trio.sleep_forever()

    @testing.clusters({"eu": (1,), "us": (1, service)}, seed=seed, backend="trio")
    async def scenario(world: testing.Clusters) -> None:
        await world.peer("eu", "us", services=["rate"])
        with trio.fail_after(301), pytest.raises(microos.UncertainError):
            await world["eu"][0].call(microos.remote("rate.wait", returns=None))

    scenario()


@pytest.mark.slow
def test_a_peering_recovers_from_a_catalog_that_did_not_fit(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, large = microos.Service("own"), microos.Service("large")
    for service, number in product((own, large), range(200)):

        async def endpoint() -> None:
            pass

        endpoint.__name__ = f"endpoint_{number:050}"
        service.rpc(endpoint)
    set_limits(monkeypatch, RECORD_MAX=68_000)  # Each of the two services takes 62,000 bytes.

    @testing.clusters({"eu": (1, own), "us": (1, large, payroll)}, seed=seed)
    async def scenario(world: testing.Clusters) -> None:
        eu, us = world["eu"], world["us"]
        export = await us.ask(0, "peering.export", name="eu", services=["large", "payroll"])
        arguments = {"urls": world.urls("us"), "credential": export["credential"]}
        await eu.ask(
            0, "peering.add", name="us", services=["large", "payroll"], allow_http=True, **arguments
        )
        await eu.sleep(2)
        (status,) = await eu.ask(0, "peering.list")
        assert "announce fewer services" in status["problem"]

        await us.ask(0, "peering.export", name="eu", services=["payroll"])
        await eu.sleep(5)

        assert await eu[0].call(salaries) == 2

    scenario()


def test_an_importer_cannot_attract_the_providers_calls_with_bad_input(seed: int) -> None:
    service = microos.Service("rate")

    @service.rpc
    async def locate(is_valid: bool) -> str:
        assert is_valid
        return microos.current_node().cluster

    @testing.clusters({"eu": (1, service), "us": (1, service)}, seed=seed)
    async def scenario(world: testing.Clusters) -> None:
        await world.peer("eu", "us", services=["rate"])
        await world.peer("us", "eu", services=["rate"])
        for _ in range(10):
            with pytest.raises(microos.RemoteError):
                await world["eu"][0].call(locate, False, cluster="us")

        assert await world["us"][0].call(locate, True) == "us"

    scenario()
