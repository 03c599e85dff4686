"""Each side of a peering attacks the other, holding the credential."""

import re
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from itertools import count, product
from typing import Any

import msgspec
import pytest
import trio

import microos
from microos import testing
from microos._base.encoding.codec import encode
from microos._base.security.authentication import TokenRecipient
from microos._node.internals import features_of
from microos._peering.messages import (
    MEDIA_TYPE,
    PART_MAX,
    PROTOCOL,
    BodyPart,
    CallRequest,
    CallResult,
    Catalog,
    EventBatch,
    EventsRequest,
    ExportedService,
    SocketFrame,
)
from microos._peering.websocket import WebSocket
from microos.discovery._record import EndpointOptions
from microos.event._cloud_events import to_json
from microos.event._log.commands import CopyOffset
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


ORDER = EventRecord("order.placed", "", "", 0, "us", encode(1))
OVERLOADED = FailureFrame(1, None, "OverloadedError", "", "")


def bloated_error() -> bytes:
    subclass = ErrorSubclass(["Bloated"], {str(number): b"" for number in range(20_000)})
    return encode(FailureFrame(1, None, "RejectedError", "", "", subclass=subclass))


def parts(body: bytes, status: int | str = 200, *, id: int = 0) -> list[BodyPart]:
    """Return a response on the socket. `HostileProvider` adds the call's own ID to `id`."""
    offsets = range(0, len(body) or 1, PART_MAX)
    return [BodyPart(id, status, len(body), at, body[at : at + PART_MAX]) for at in offsets]


class HostileProvider:
    """Exports `rate` and `order.*`, and responds to calls and reads as the test says."""

    def __init__(self) -> None:
        self.call: Sequence[BodyPart | bytes | None] = ()
        """The frames to send, raw bytes for the connection, or None to close it."""
        self.calls = 0
        self.events = b""
        self.upgrade = b""
        """If set, this is the response to a WebSocket's handshake."""
        self.probe = response(b"")
        self.has_leader = True
        self.polls = 0

    async def respond(self, request: ReceivedRequest) -> bytes:
        if request.method == "GET":
            if not self.upgrade:
                await self._serve_socket(request)
            return self.upgrade
        if request.path.endswith("/calls"):
            return self.probe
        if not msgspec.msgpack.decode(request.body)[0]:  # It asks for no topics.
            return response(encode(EventBatch((), CopyOffset("x", 0), 1, False)))
        if not self.events:
            await trio.sleep(10)
        return self.events

    async def _serve_socket(self, request: ReceivedRequest) -> None:
        assert request.stream is not None
        websocket = await WebSocket.accept(request.stream, request.path, request.headers)
        service = ExportedService("passing", {"quote": EndpointOptions()})
        services = {"rate": service, "bank": service}
        catalog = encode(Catalog("x", services, ("order.*",), self.has_leader, False, PROTOCOL))
        while True:
            for frame in msgspec.msgpack.decode(await websocket.receive(), type=list[SocketFrame]):
                if not isinstance(frame, BodyPart):
                    continue
                self.calls += frame.subject == "call"
                self.polls += frame.subject == "catalog"
                for each in self.call if frame.subject == "call" else parts(catalog):
                    if each is None:
                        return
                    if isinstance(each, bytes):
                        await request.stream.send_all(each)
                    else:
                        part = msgspec.structs.replace(each, id=frame.id + each.id)
                        await websocket.send(encode([part]))

    async def connect(self, nodes: testing.Cluster) -> SimulatedHttpServer:
        server = await SimulatedHttpServer(nodes, "10.9.0.1", self.respond).start()
        imported: Any = {"services": ["rate"], "topics": ["order.*"], "credential": "eu:secret"}
        await nodes.ask(0, "peering.add", name="us", urls=[server.url], allow_http=True, **imported)
        await nodes.wait_until(lambda: bool(nodes[0].discovery.instances("rate")), 5)
        return server


RESULT = encode(CallResult(encode(1), {}))

BAD_RESPONSES: dict[str, tuple[Any, type[Exception]]] = {
    "page": ([response(b"hello", 200, "text/html")], microos.UncertainError),
    "closed": ([None], microos.UncertainError),
    "1012": ([b"\x88\x02\x03\xf4"], microos.UncertainError),
    "text": ([b"\x81\x01x"], microos.UncertainError),
    "no frames": ([b"\x82\x01\xc1"], microos.UncertainError),
    "pings": ([b"\x89\x00" * 1000, *parts(RESULT)], microos.UncertainError),
    "garbage": (parts(b"\xc1"), microos.UncertainError),
    "no status": (parts(RESULT, "call"), microos.UncertainError),
    "other ID": (parts(RESULT, id=1000), microos.UncertainError),
    "cut": ([BodyPart(0, 200, 3, 0, b"ab"), None], microos.UncertainError),
    "overlong": ([BodyPart(0, 200, 1, 0, RESULT)], microos.UncertainError),
    "hang": ([], microos.UncertainError),
    "fields": (parts(bloated_error()), microos.UncertainError),
    "400": (parts(bloated_error(), 400), microos.UncertainError),
    "full": (parts(encode(OVERLOADED), 503), microos.OverloadedError),
    "huge": ([BodyPart(0, 200, 17 << 20, 0, b"")], microos.UncertainError),
    "huge frame": ([b"\x82\x7f" + (17 << 20).to_bytes(8)], microos.UncertainError),
}


@pytest.mark.repetitive
@pytest.mark.parametrize("case", BAD_RESPONSES)
def test_a_bad_response_fails_the_call_and_nothing_is_sent_twice(case: str, seed: int) -> None:
    provider = HostileProvider()
    provider.call, error = BAD_RESPONSES[case]

    @testing.cluster(1, seed=seed, backend="trio")
    async def scenario(nodes: testing.Cluster) -> None:
        await provider.connect(nodes)
        with pytest.raises(error):
            await nodes[0].call(quote)

        assert provider.calls == 1
        assert nodes[0].discovery.services() == ("rate",)
        provider.call = parts(RESULT)
        await nodes.sleep(10)
        await nodes[0].call(quote)

    scenario()


BAD_UPGRADES = {
    "502": (response(b"", 502, "text/html"), None, "status 502; check its proxy and nodes"),
    "503": (response(b"", 503, "text/html"), None, "status 503; check its proxy and nodes"),
    "404": (response(b"", 404, "text/html"), None, "status 404.*check the URL and its path"),
    "413": (response(b"", 413, "text/html"), None, "status 413"),
    "page": (response(b"hello", 200, "text/html"), None, "status 200.*check the URL"),
    "denied": (response(b"", 403, "text/html"), response(b""), "WebSocket got status 403.*proxy"),
    "garbage": (b"hello\r\n\r\n", response(b""), "WebSocket got no valid response"),
    "false 101": (b"HTTP/1.1 101 X\r\n\r\n", response(b""), "WebSocket got no valid response"),
}


@pytest.mark.repetitive
@pytest.mark.parametrize("case", BAD_UPGRADES)
def test_a_failed_upgrade_is_explained_and_no_call_is_sent(case: str, seed: int) -> None:
    provider = HostileProvider()
    upgrade, probe, message = BAD_UPGRADES[case]

    @testing.cluster(1, seed=seed, backend="trio")
    async def scenario(nodes: testing.Cluster) -> None:
        server = await provider.connect(nodes)
        await nodes.sleep(1.5)
        provider.upgrade = upgrade
        provider.probe = probe or upgrade
        server.crash()
        await server.start()
        await nodes.sleep(0.1)

        with pytest.raises(microos.UnavailableError, match=message):
            await nodes[0].call(quote)
        await nodes.sleep(5)
        (status,) = await nodes.ask(0, "peering.list")
        assert status["state"] == "down"
        assert re.search(message, status["problem"])
        assert {each.health for each in nodes[0].discovery.instances("rate")} == {"critical"}
        again: Any = {"urls": [server.url], "services": ["rate"], "allow_http": True}
        with pytest.raises(microos.RejectedError, match=message):
            await nodes.ask(0, "peering.add", name="us", **again)
        assert provider.calls == 0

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
    events = ((1, msgspec.structs.replace(ORDER, **changes)),)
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


@pytest.mark.repetitive
@pytest.mark.parametrize(
    "batch",
    [
        lambda n: EventBatch((), CopyOffset("x", 1), 1 << 60, False),
        lambda n: EventBatch((), CopyOffset("x", n), 1 << 60, False),
        lambda n: EventBatch((), CopyOffset("x", n), n, True),
        lambda n: EventBatch((), CopyOffset(str(n), n), n, False),
        lambda n: EventBatch((), CopyOffset("x", n), n, False, refused={f"order.{n}": "no"}),
        lambda n: EventBatch(((1, ORDER),) * (n % 2), CopyOffset("x", 1), 9, False),
    ],
    ids=["behind", "moving", "gap", "rebuilt", "refused", "repeated"],
)
def test_a_provider_cannot_make_its_importer_poll_nonstop(batch: Any, seed: int) -> None:
    numbers = count(2)

    class Provider(HostileProvider):
        async def respond(self, request: ReceivedRequest) -> bytes:
            if request.method == "GET":
                return await super().respond(request)
            return response(encode(batch(next(numbers))))

    @testing.cluster(1, seed=seed, backend="trio")
    async def scenario(nodes: testing.Cluster) -> None:
        provider = Provider()
        provider.has_leader = False
        server = await provider.connect(nodes)
        await nodes.sleep(20)

        requests = Counter(each.path.rpartition("/")[2] for each in server.requests)
        assert requests["events"] <= 2 * 21  # Only a response leads to a commit.
        assert provider.polls <= 2 * 22
        assert len(nodes.logged("peering.events_lost")) <= 1
        assert len(await nodes[0].events.search("**")) <= 1

    scenario()


def test_a_provider_whose_catalog_is_incomplete_is_not_added(seed: int) -> None:
    async def respond(request: ReceivedRequest) -> bytes:
        return response(encode(["x", {}, ["order.*"], True]))

    @testing.cluster(1, seed=seed, backend="trio")
    async def scenario(nodes: testing.Cluster) -> None:
        server = await SimulatedHttpServer(nodes, "10.9.0.1", respond).start()
        imported: Any = {"urls": [server.url], "topics": ["order.*"], "credential": "eu:secret"}
        with pytest.raises(microos.RejectedError, match="invalid response"):
            await nodes.ask(0, "peering.add", name="us", allow_http=True, **imported)

    scenario()


@pytest.mark.parametrize("metadata", [{}, {"source": "/eu/shop"}, {"Source": "../eu/shop"}])
def test_a_provider_cannot_pass_its_events_off_as_the_importers(metadata: Any, seed: int) -> None:
    @testing.clusters({"eu": (1,), "us": (1,)}, seed=seed)
    async def scenario(world: testing.Clusters) -> None:
        await world.peer("eu", "us", topics=["order.*"])
        await world["us"][0].events.topic("order.placed", int).publish(1, metadata=metadata)
        await world["eu"].sleep(2)

        (event,) = await world["eu"][0].events.search("order.placed")
        assert to_json(event, "eu")["source"].split("/")[:-1] == ["", "us"]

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
