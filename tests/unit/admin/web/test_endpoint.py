"""Routes, authorization and schemas of the HTTP API all follow from the operation's declaration."""

from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import msgspec
import pytest
import trio
from starlette.testclient import TestClient

import microos
from microos import blocking
from microos._admin import json_edits, registry
from microos._admin.operations import operations
from microos._admin.registry import operation
from microos._admin.web.endpoint import bindings
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos.http import create_app

pytestmark = [pytest.mark.proc, pytest.mark.slow]

APPLICATION_VALUES = {
    "progress_data",
    "value",
    "effective",
    "data",
    "result",
    "parameters",
    "fields",
}
"""The fields that hold a value, a log field or a JSON schema that an application has defined."""

Connect = Callable[..., TestClient]


class Greeting(msgspec.Struct):
    text: str


async def greet(node: Any, name: str, *, times: int = 1) -> Greeting:
    """Greet someone."""
    return Greeting(f"hello {name}" * times)


async def count(node: Any, last: int) -> AsyncIterator[int]:
    """Count up to a number."""
    for number in range(last):
        yield number


@pytest.fixture(scope="module")
def connect() -> Iterator[Connect]:
    """Returns a client for a new application, using the given scopes or the node's token."""
    with blocking.open(settings=microos.Settings.local(secret=format_key(bytes(KEY_SIZE)))) as node:
        node.wait_ready()
        secret = node.auth.accounts.create(
            "ann", scopes=["microos:admin", "microos:kv:read", "microos:kv:write"]
        )

        def client(*scopes: str) -> TestClient:
            token = node.http_token
            if scopes:
                token = node.auth.issue("ann", secret, scopes=scopes).access_token
            return TestClient(
                create_app(node),
                base_url="http://127.0.0.1/api/v1",
                client=("127.0.0.1", 50000),
                headers={"authorization": f"Bearer {token}"},
            )

        yield client


@pytest.fixture(autouse=True)
def restore_registry() -> Iterator[None]:
    declared = set(operations())
    yield
    for name in operations().keys() - declared:
        del registry.DECLARED[name]


def test_an_operation_is_unreachable_unless_it_declares_a_route(connect: Connect) -> None:
    paths = connect().get("/openapi.json").json()["paths"]
    operation("greet", scope="microos:kv:read")(greet)
    client = connect("microos:admin")

    assert client.get("/openapi.json").json()["paths"] == paths
    for method in ("GET", "POST"):
        for path in ("/greet", "/greet/ann", "/account.list", "/account/list", "/backup"):
            assert client.request(method, path).status_code == 404
    assert client.post("/calls/microos.greet", json={"arguments": ["ann"]}).status_code == 404


def test_operations_that_administer_the_cluster_are_not_exposed() -> None:
    scopes = {each.operation.scope for each in bindings()}
    names = {each.operation.name for each in bindings()}

    assert not scopes & {
        "",
        "microos:admin",
        "microos:node:write",
        "microos:ring:write",
    }
    assert not names & {"console", "config.get", "db.deregister", "lock"}


def test_a_new_operation_gets_a_route_authorization_and_a_schema(connect: Connect) -> None:
    operation("greet", scope="microos:kv:write", http="PUT /greetings/{name}")(greet)
    client = connect("microos:kv:write")

    response = client.put("/greetings/ann", json={"times": 2})
    assert response.json()["data"] == {"text": "hello annhello ann"}
    invalid = client.put("/greetings/ann", json={"times": "2"})
    assert (invalid.status_code, invalid.json()["error"]["details"][0]["path"]) == (422, "times")
    assert client.put("/greetings/ann", json={"name": "bob"}).status_code == 422
    for unauthorized in (connect("microos:kv:read"), connect()):
        assert unauthorized.put("/greetings/ann", json={}).status_code == 403

    document = connect().get("/openapi.json").json()
    described, schemas = (
        document["paths"]["/greetings/{name}"]["put"],
        document["components"]["schemas"],
    )
    assert (described["summary"], described["security"]) == (
        "Greet someone.",
        [{"token": ["microos:kv:write"]}],
    )
    assert [(each["name"], each["in"]) for each in described["parameters"]] == [("name", "path")]
    assert schemas["GreetArguments"]["properties"] == {"times": {"type": "integer", "default": 1}}
    envelope = described["responses"]["200"]["content"]["application/json"]["schema"]
    assert envelope["properties"]["data"] == {"$ref": "#/components/schemas/Greeting"}


def test_a_new_stream_is_sent_as_server_sent_events(connect: Connect) -> None:
    operation("count", scope="microos:kv:read", http="GET /numbers")(count)

    response = connect().get("/numbers?last=40")

    assert response.headers["content-type"].startswith("text/event-stream")
    lines = [line for line in response.text.splitlines() if line.startswith("data")]
    assert lines == [f"data: {number}" for number in range(40)]
    assert connect().get("/numbers?last=many").status_code == 422
    assert connect("microos:kv:write").get("/numbers?last=1").status_code == 403


def test_a_scope_that_depends_on_the_arguments_is_enforced(connect: Connect) -> None:
    scopes = {"ann": "microos:kv:read", "root": "microos:admin"}
    operation(
        "greet",
        scope="microos:kv:read",
        http="GET /greetings/{name}",
        scope_for=lambda given: scopes[given["name"]],
    )(greet)

    for client in (connect(), connect("microos:kv:read")):
        assert [client.get(f"/greetings/{name}").status_code for name in scopes] == [200, 403]


def test_the_index_requires_the_scope_to_read_nodes(connect: Connect) -> None:
    clients = connect(), connect("microos:admin"), connect("microos:kv:read")

    assert [client.get("/").status_code for client in clients] == [200, 200, 403]


def test_replacing_any_version_needs_only_the_scope_of_the_write(connect: Connect) -> None:
    client, existing = connect("microos:kv:write"), {"If-Match": "*"}

    assert client.put("/store/carts/ann", json={"value": 1}, headers=existing).status_code == 412
    assert client.put("/store/carts/ann", json={"value": 1}).status_code == 200
    assert client.put("/store/carts/ann", json={"value": 2}, headers=existing).status_code == 200


def test_a_body_with_a_repeated_key_changes_nothing(connect: Connect) -> None:
    client, path = connect("microos:admin"), "/store/visits/home"
    body = '{"value": {"a": 1, "a": 2}}'

    response = client.put(path, content=body, headers={"Content-Type": "application/json"})

    assert (response.status_code, "duplicate key 'a'" in response.text) == (422, True)
    assert client.get(path).status_code == 404


@pytest.mark.parametrize("query", ['where={"a":1,"a":2}', 'where={"a":1}&where={"b":2}'])
def test_a_query_with_a_repeated_key_is_refused(connect: Connect, query: str) -> None:
    response = connect("microos:admin").get(f"/databases/shop/orders?{query}")

    assert (response.status_code, "duplicate key" in response.text) == (422, True)


def test_a_write_rejects_a_condition_that_it_would_ignore(connect: Connect) -> None:
    client, path = connect("microos:admin"), "/store/visits/home"
    assert client.put(path, json={"value": 1}).status_code == 200

    responses = [
        client.put(f"{path}?if_absent=true", json={"value": 2}),
        client.request("DELETE", path, json={"if_version": "5"}),
        client.post("/counters/visits/home", json={}, headers={"If-Match": '"5"'}),
    ]

    assert [response.status_code for response in responses] == [422] * 3
    assert client.get(path).json()["data"]["value"] == 1


def test_comparing_an_edited_list_takes_linear_time_outside_the_node(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, hosts, in_node = connect("microos:admin"), list(range(100)), []
    assert client.put("/config/blocked", json={"value": {"hosts": hosts}}).status_code == 200

    def recording_plain(value: Any) -> Any:
        in_node.append(trio.lowlevel.in_trio_run())
        return value

    monkeypatch.setattr(json_edits, "to_jsonable", recording_plain)
    edited = {"value": {"hosts": [*hosts, 100]}}
    assert client.post("/config/blocked/validate", json=edited).status_code == 200

    assert 0 < len(in_node) < 3 * len(hosts)
    assert not any(in_node)


def test_only_application_values_have_an_open_schema(connect: Connect) -> None:
    document = connect().get("/openapi.json").json()

    def open_parts(schema: Any, place: str) -> Iterator[str]:
        if "$ref" in schema:
            name = schema["$ref"].rpartition("/")[2]
            yield from open_parts(document["components"]["schemas"][name], name)
            return
        for name, part in schema.get("properties", {}).items():
            if name not in APPLICATION_VALUES or part.keys() & {"$ref", "contentSchema", "anyOf"}:
                yield from open_parts(part, f"{place}.{name}")
        parts = [*schema.get("anyOf", ()), *schema.get("prefixItems", ())]
        parts += [
            schema[key]
            for key in ("items", "additionalProperties", "contentSchema")
            if key in schema
        ]
        for part in parts:
            if isinstance(part, dict):
                yield from open_parts(part, place)
        is_scalar = schema.get("type") not in (None, "object", "array")
        if not (is_scalar or parts or schema.keys() & {"properties", "enum", "const"}):
            yield place

    schemas = {
        f"{method} {path}": content["schema"]
        for path, methods in document["paths"].items()
        for method, described in methods.items()
        for content in described["responses"].get("200", {}).get("content", {}).values()
    }
    # The envelope's `data` has the same name as that of a CloudEvent, but it must not be open.
    results = {
        place: each.get("properties", {}).get("data", each) for place, each in schemas.items()
    }

    assert len(results) == len(bindings()) - 1  # Publishing events returns no content.
    assert [part for place in results for part in open_parts(results[place], place)] == []
