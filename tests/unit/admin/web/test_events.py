"""Durable events as CloudEvents, tested against the official SDK."""

import asyncio
import re
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any
from unittest.mock import AsyncMock, Mock

import httpx
import msgspec
import pytest
import trio
from cloudevents.core.bindings import http
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent
from starlette.testclient import TestClient

import microos
from microos import blocking
from microos._admin.operations import operations
from microos._admin.operations.event import publish_batch
from microos._admin.web.endpoint import (
    BODY_MAX,
    ApiRequest,
    HttpCaller,
    OperationEndpoint,
    StreamReader,
)
from microos._admin.web.events import parse
from microos._admin.web.responses import RawResponse, error_response
from microos._base import limits
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos._kernel.execution.portal.proxy import handle_of
from microos.event._cloud_events import BATCH
from microos.http import create_app
from tests.support.processes import TIMEOUT

pytestmark = [pytest.mark.proc, pytest.mark.slow]

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
JSON = JSONFormat()


@pytest.fixture(scope="module")
def node() -> Iterator[blocking.Node]:
    settings = microos.Settings.local(name="shop-1", secret=format_key(bytes(KEY_SIZE)))
    with blocking.open(settings=settings) as node:
        node.wait_ready()
        yield node


@pytest.fixture(scope="module")
def client(node: blocking.Node) -> TestClient:
    secret = node.auth.accounts.create("ann", scopes=["microos:event:read", "microos:event:write"])
    return TestClient(
        create_app(node),
        base_url="http://127.0.0.1:8000/api/v1",
        client=("127.0.0.1", 50000),
        headers={"authorization": f"Bearer {node.auth.issue('ann', secret).access_token}"},
    )


def cloud_event(id: str, data: Any, **attributes: Any) -> CloudEvent:
    required = {"id": id, "type": "order.placed", "source": "https://shop.example/orders"}
    return CloudEvent({**required, "specversion": "1.0", **attributes}, data)


def read(client: TestClient, **query: str | int) -> list[Any]:
    """Return events as the SDK reads them."""
    response = client.get("/events", params=query)
    assert (response.status_code, response.headers["content-type"]) == (200, BATCH)
    return [JSON.read(CloudEvent, msgspec.json.encode(each)) for each in response.json()]


SENT = [
    cloud_event(
        "1",
        {"total": 995},
        datacontenttype="application/json",
        subject="o-1",
        time=datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC),
        traceparent=f"00-{TRACE}-00f067aa0ba902b7-01",
        tenant="Zürich 100%",
    ),
    cloud_event("2", b"\x00\xff", datacontenttype="image/png", partitionkey="o-1"),
    cloud_event("3", "good morning", datacontenttype="text/plain", subject="o-2"),
    cloud_event("4", {"a": [1]}, datacontenttype="application/vnd.shop+json", subject="o-2"),
    cloud_event("5", None, dataschema="https://shop.example/schema"),
]


@pytest.mark.parametrize("mode", ["binary", "structured", "batch"])
def test_cloud_events_round_trip(client: TestClient, mode: str) -> None:
    sent = [
        CloudEvent({**each.get_attributes(), "type": f"{mode}.sent"}, each.get_data())
        for each in SENT
    ]
    for _ in range(2):  # The duplicates are published only once.
        if mode == "batch":
            body = b"[%b]" % b",".join(JSON.write(each) for each in sent)
            responses = [client.post("/events", content=body, headers={"content-type": BATCH})]
        else:
            convert = http.to_binary if mode == "binary" else http.to_structured
            messages = [convert(each, JSON) for each in sent]
            responses = [
                client.post("/events", content=m.body, headers=m.headers) for m in messages
            ]
        assert {(response.status_code, response.text) for response in responses} == {(204, "")}

    found = read(client, topic=f"{mode}.*")

    assert [each.get_data() for each in found] == [each.get_data() for each in sent]
    for before, after in zip(sent, found, strict=True):
        assert before.get_attributes().items() <= after.get_attributes().items()


def test_the_python_api_and_cloud_events_see_the_same_events(
    node: blocking.Node, client: TestClient
) -> None:
    message = http.to_structured(cloud_event("7", {"total": 5}, subject="o-7"), JSON)
    assert client.post("/events", content=message.body, headers=message.headers).is_success
    topic = node.events.topic("order.paid")
    values = [{"by": "card"}, b"\x01"]
    ids = topic.publish_many(values, keys=["o-7"] * 2, metadata={"Tenant-Id": "a"})

    received = node.events.chain("o-7")[0]
    assert (received.value, received.content_type) == ({"total": 5}, "")
    assert received.id == "https://shop.example/orders 7"

    first = read(client, key="o-7", limit=1)
    others = read(client, key="o-7", after=first[0].get_extension("sequence"))
    assert [each.get_id() for each in (*first, *others)] == ["7", *ids]
    assert [each.get_data() for each in others] == [{"by": "card"}, b"\x01"]
    paid = others[0]
    assert (paid.get_source(), paid.get_subject()) == ("/local/shop-1", "o-7")
    assert paid.get_extension("tenantid") == "a"
    assert paid.get_extension("traceparent").split("-")[1] == node.events.chain("o-7")[1].trace
    assert read(client, key="o-7", after=others[1].get_extension("sequence")) == []
    assert len(read(client, key="o-7", since=paid.get_time().isoformat()[:-6] + "Z")) == 2


def test_a_value_that_does_not_match_its_content_type_can_be_read(
    node: blocking.Node, client: TestClient
) -> None:
    node.events.topic("note.sent").publish("{", key="n", content_type="application/json")

    assert [event.value for event in node.events.chain("n")] == [b"{"]
    (found,) = read(client, key="n")
    assert (found.get_data(), found.get_datacontenttype()) == (b"{", "application/json")


@pytest.mark.parametrize("kind", ["Application/JSON", "application/json ; a=b", "model/gltf+json"])
def test_data_of_every_json_media_type_is_returned_as_json(
    node: blocking.Node, client: TestClient, kind: str
) -> None:
    node.events.topic("model.sent").publish('{"a": true}', key=kind, content_type=kind)

    (event,) = client.get("/events", params={"key": kind}).json()

    assert event["data"] == {"a": True}


def test_values_that_json_cannot_represent_do_not_hide_the_other_events(
    node: blocking.Node, client: TestClient
) -> None:
    values = [{None: 1, (1, b"\xff"): [{True: 2}]}, msgspec.msgpack.Ext(5, b"\xff"), 3]
    node.events.topic("odd").publish_many(values, keys=["odd"] * 3)

    plain = [{"null": 1, '[1,"/w=="]': [{"true": 2}]}, [5, "/w=="], 3]
    assert [event["data"] for event in client.get("/events?key=odd").json()] == plain
    latest = client.get("/events?topic=odd&reverse=true").json()
    assert [event["data"] for event in reversed(latest)] == plain


def test_metadata_and_numbers_that_cloud_events_forbid_are_omitted(
    node: blocking.Node, client: TestClient
) -> None:
    metadata = {"-": "a", "data": "b", "source": "", "subject": "", "note": ""}
    node.events.topic("unusual").publish([float("nan")], key="u", metadata=metadata)

    (found,) = read(client, key="u")

    assert (found.get_data(), found.get_subject(), found.get_extension("note")) == ([None], "u", "")


def test_the_time_of_an_event_retains_its_nanoseconds(client: TestClient) -> None:
    event = {**REQUIRED, "type": "precise", "time": "2026-01-02T03:04:05.123456789+01:00"}
    client.post("/events", json=[event], headers={"content-type": BATCH})
    binary = {f"ce-{name}": value for name, value in {**event, "id": "2"}.items()}
    client.post("/events", headers=binary)

    found = client.get("/events?topic=precise").json()

    assert [each["time"] for each in found] == [event["time"]] * 2


def test_waiting_requests_do_not_block_health_checks(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    release, waiting = threading.Event(), threading.Semaphore(0)

    def wait(*_: Any) -> RawResponse:
        waiting.release()
        release.wait(TIMEOUT)
        return RawResponse(200, {})

    monkeypatch.setattr(OperationEndpoint, "_respond", wait)

    async def check() -> int:
        transport = httpx.ASGITransport(client.app, client=("127.0.0.1", 50000))
        url = "http://127.0.0.1:8000"
        async with httpx.AsyncClient(
            transport=transport, base_url=url, headers=client.headers, timeout=TIMEOUT
        ) as web:
            asked = [("GET", "locks"), ("GET", "events"), ("POST", "events")] * 45
            tasks = [asyncio.create_task(web.request(m, f"/api/v1/{path}")) for m, path in asked]
            # Starlette has 40 threads for all requests.
            await asyncio.to_thread(lambda: [waiting.acquire(timeout=TIMEOUT) for _ in range(40)])
            try:
                response = await asyncio.wait_for(web.get("/health/live"), TIMEOUT / 4)
            finally:
                release.set()
                await asyncio.gather(*tasks)
            return response.status_code

    assert asyncio.run(check()) == 200


REQUIRED = {"specversion": "1.0", "id": "1", "source": "/a", "type": "t"}


@pytest.mark.parametrize(
    ("change", "name"),
    [
        *(({name: None}, name) for name in REQUIRED),
        ({"specversion": "0.3"}, "specversion"),
        ({"specversion": "0.3", "datacontentencoding": 1}, "specversion"),
        ({"subject": ""}, "subject"),
        ({"type": "order.*"}, "type"),
        ({"source": "my shop"}, "source"),
        ({"time": "yesterday"}, "time"),
        ({"tenant_id": "a"}, "tenant_id"),
        ({"tenant": ["a"]}, "tenant"),
        ({"data_base64": "?"}, "data_base64"),
        ({"data": {}, "datacontenttype": "text/plain"}, "data"),
        ({"data": 1 << 70}, "data"),
    ],
)
def test_an_invalid_event_is_rejected_with_the_name_of_its_attribute(
    client: TestClient, change: dict[str, Any], name: str
) -> None:
    events = [{**REQUIRED, "type": "never"}, {**REQUIRED, **change}]
    body = msgspec.json.encode(events)
    response = client.post("/events", content=body, headers={"content-type": BATCH})

    assert response.status_code == 422
    assert response.json()["error"]["message"].startswith(f"{name}: ")
    assert read(client, topic="never") == []


def test_a_batch_that_is_rejected_halfway_is_reported_as_uncertain(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "EVENT_MAX", 100)
    events = [{**REQUIRED, "type": "halfway"}, {**REQUIRED, "type": "large", "data": "x" * 200}]
    response = client.post("/events", json=events, headers={"content-type": BATCH})

    assert "only the first 1 of 2 events" in response.json()["error"]["message"]
    assert len(read(client, topic="halfway")) == 1


@pytest.mark.parametrize(("stored", "status"), [(0, 503), (1, 504)])
def test_a_batch_fails_with_503_only_if_none_of_it_was_published(stored: int, status: int) -> None:
    node = Mock()
    outcomes = [*[None] * stored, microos.NoQuorumError("down")]
    node.events.topic().publish_many = AsyncMock(side_effect=outcomes)
    batch = [{"specversion": "1.0", "id": "1", "source": "shop", "type": name} for name in "ab"]
    events = parse({"content-type": BATCH}, msgspec.json.encode(batch))

    with pytest.raises(microos.MicroosError) as raised:
        trio.run(lambda: publish_batch(node, events, caller=Mock(headers={})))

    assert error_response(raised.value).status == status


def test_a_write_needs_the_token_and_has_a_size_limit(client: TestClient) -> None:
    message = http.to_binary(cloud_event("9", {}), JSON)
    wrong = {**message.headers, "authorization": "Bearer 0"}
    assert client.post("/events", content=message.body, headers=wrong).status_code == 401
    large = client.post("/events", content=bytes(BODY_MAX + 1), headers=message.headers)
    assert large.status_code == 413
    assert client.get("/events?offset=1").status_code == 422
    json = {**message.headers, "content-type": "application/json"}
    invalid = client.post("/events", content="{", headers=json)
    assert (invalid.status_code, "data" in invalid.text) == (422, True)


def test_new_events_can_be_followed_and_resumed(node: blocking.Node, client: TestClient) -> None:
    topic = node.events.topic("parcel.sent")
    topic.publish("before")
    node.events.topic("parcel.lost").publish("other topic")

    def follow(**arguments: Any) -> StreamReader:
        caller = HttpCaller.from_request(
            handle_of(node), ApiRequest("GET", "/events/tail", "", {}, {}, ())
        )
        operation = operations()["event.tail"]
        return StreamReader(operation, caller, {"topic": "parcel.sent", **arguments})

    def received(tail: StreamReader, count: int) -> list[Any]:
        lines: list[bytes] = []
        while len(lines) < count:
            lines += re.findall(rb"data: (.*)\n\n", tail.read(TIMEOUT))
        return [msgspec.json.decode(line) for line in lines]

    tail = follow()
    assert tail.read(TIMEOUT) == b":\n\n"
    topic.publish_many(["first", "second"])
    first, second = received(tail, 2)
    assert (first["data"], second["data"]) == ("first", "second")
    assert tail.read(0.0) == b":\n\n"
    later = follow(after=int(first["sequence"]))
    assert [event["data"] for event in received(later, 1)] == ["second"]
    tail.cancel()
    later.cancel()
    assert client.get("/events/tail?topic=a..b").status_code == 422


def test_a_reader_that_cannot_resume_is_told_where_to_go_on(client: TestClient) -> None:
    name, data = client.get(f"/events/tail?after={1 << 60}").text.splitlines()[-3:-1]
    searched = client.get(f"/events?after={1 << 60}").json()

    assert name == "event: error"
    assert msgspec.json.decode(data.removeprefix("data: ")) == searched
    assert (searched["error"]["reason"], searched["error"]["fields"]) == (
        "expired",
        {"position": 0},
    )
