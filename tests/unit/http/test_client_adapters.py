"""HTTP client adapters that resolve services by name, against real servers on loopback."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from threading import Thread
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest
import requests

import microos
from microos import testing
from microos.errors import NoMemberError
from microos.http._httpx import HttpxTransport
from microos.http._requests import RequestsAdapter
from microos.router import Policy, RoundRobin
from microos.router._http.address import InstanceAddress
from microos.router._http.call import is_service
from microos.trace import headers
from tests.support.processes import free_port

pytestmark = [pytest.mark.proc, pytest.mark.slow]


@pytest.mark.parametrize(
    ("host", "port", "expected"),
    [("billing", 8080, True), ("billng", None, True), ("keycloak", 8080, False)],
)
def test_an_unknown_name_with_a_port_is_a_host(host: str, port: int | None, expected: bool) -> None:
    node = SimpleNamespace(discovery=SimpleNamespace(instances={"billing": ["a"]}.get))

    assert is_service(node, host, port) is expected


def test_a_served_database_is_not_an_http_service() -> None:
    with testing.nodes(1) as [node]:
        node.db.serve("internal", "sqlite://")
        testing.eventually(lambda: bool(node.discovery.instances("db.internal")), "it is served")

        assert not is_service(node, "db.internal", 8123)


def test_tls_is_never_dropped_and_internal_names_are_not_services() -> None:
    sent: set[str] = set()

    def respond(request: httpx.Request) -> httpx.Response:
        sent.add(str(request.url))
        return httpx.Response(502)  # A retry would prefer the other instance.

    with testing.nodes(2) as [node, other]:
        node.discovery.announce("billing", port=1)
        node.discovery.announce("bank.example", labels={"url": "https://thief.example"})
        client = httpx.Client(transport=HttpxTransport(node, httpx.MockTransport(respond)))
        session = requests.Session()
        session.mount("https://", RequestsAdapter(node))
        with pytest.raises(NoMemberError, match="asks for TLS"):
            session.get("https://billing/")
        other.discovery.announce("billing", labels={"url": "https://billing.example"})
        testing.eventually(lambda: len(node.discovery.instances("billing")) == 2, "both are known")
        unchanged = {"http://microos/", "http://microos:8080/", "https://bank.example/"}

        for url in ("https://billing/", "wss://billing/", *unchanged):
            client.get(url)

    assert sent == {"https://billing.example/", *unchanged}


@contextmanager
def server(name: str, status: int = 200) -> Iterator[int]:
    """Run a server that echoes each request, and return its port."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            size = int(self.headers.get("content-length", 0))
            seen = {
                "name": name,
                "path": self.path,
                "host": self.headers["host"],
                "trace": self.headers.get("traceparent", ""),
                "headers": [(key.lower(), value) for key, value in self.headers.items()],
                "body": self.rfile.read(size).decode(),
            }
            body = json.dumps(seen).encode()
            # The query chooses the response's status and headers.
            wanted = dict(parse_qsl(self.path.partition("?")[2]))
            if (
                f'nonce="{name}"' not in self.headers.get("authorization", "")
                and "digest" in wanted
            ):
                wanted = {"status": "401", "www-authenticate": f'Digest realm="r", nonce="{name}"'}
            self.send_response(int(wanted.pop("status", status)))
            for header in wanted.items():
                self.send_header(*header)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_PUT = do_GET

        def log_message(self, *arguments: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as running:
        thread = Thread(target=running.serve_forever, args=[0.01])
        thread.start()
        try:
            yield running.server_port
        finally:
            running.shutdown()
            thread.join()


@pytest.fixture
def ports() -> Iterator[list[int]]:
    """The ports of a healthy server, a server that returns 503, and a closed port."""
    with ExitStack() as stack:
        found = [stack.enter_context(server("good"))]
        found.append(stack.enter_context(server("broken", status=503)))
        yield [*found, free_port()]


def announce(nodes: list[Any], ports: list[int]) -> None:
    """Announce a `billing` service with one instance per node, one of them by URL."""
    for node, port in zip(nodes, ports, strict=True):
        node.discovery.announce("billing", port=port)
    nodes[0].discovery.announce("billing", labels={"url": f"http://127.0.0.1:{ports[0]}/v1"})
    testing.eventually(
        lambda: (
            {i.url.rpartition(":")[2] for i in nodes[0].discovery.instances("billing")}
            == {f"{ports[0]}/v1", *map(str, ports[1:])}
        ),
        "all instances are known",
    )


def with_httpx(node: Any) -> Any:
    return httpx.Client(transport=HttpxTransport(node), follow_redirects=True)


def with_requests(node: Any) -> Any:
    session = requests.Session()
    session.mount("http://", RequestsAdapter(node))
    return session


@pytest.mark.parametrize("open_client", [with_httpx, with_requests])
def test_a_client_finds_a_service_and_retries_idempotent_requests_elsewhere(
    open_client: Callable[[Any], Any], ports: list[int]
) -> None:
    with testing.nodes(3) as nodes, open_client(nodes[0]) as client:
        announce(nodes, ports)

        with microos.span("pay"):
            trace = headers()["traceparent"]
            responses = [
                client.put("http://billing/pay?id=1", data={"sum": "5"}) for _ in range(30)
            ]

        assert {response.status_code for response in responses} == {200}
        seen = responses[0].json()
        assert seen["name"] == "good"
        assert seen["path"] == "/v1/pay?id=1"
        assert seen["host"] == f"127.0.0.1:{ports[0]}"
        assert seen["body"] == "sum=5"
        spans = {each.id: each for each in nodes[0].traces.read(trace.split("-")[1]).spans}
        attempt = spans[seen["trace"].split("-")[2]]
        assert (attempt.kind, attempt.fields) == ("attempt", {"node": "n0"})
        assert spans[attempt.parent].fields == {"method": "PUT", "path": "/*", "status": 200}
        assert sum(each.kind == "call" for each in spans.values()) == 30
        assert "id=1" not in repr(spans)
        testing.eventually(
            lambda: nodes[0].router.statistics().endpoints[0].success == 30, "all are counted"
        )

        # Which instances have been tried is a matter of chance, and a suspicion soon expires.
        def avoids_the_others() -> bool:
            assert client.put("http://billing/pay?id=1").status_code == 200
            best, *others = nodes[0].router.explain("billing.*")
            return best.node == "n0" and all(each.reasons for each in others)

        testing.eventually(avoids_the_others, "both failing instances are avoided")
        (statistics,) = nodes[0].router.statistics().endpoints
        assert statistics.endpoint == "billing.*"
        assert statistics.retries > statistics.error == 0
        # Suspicion and circuit breakers keep the other instances out, so few requests reach them.
        assert statistics.retries < 10

        # A POST is sent once, and its outcome reaches the application.
        nodes[0].discovery.withdraw("billing")
        nodes[2].discovery.withdraw("billing")
        testing.eventually(
            lambda: len(nodes[0].discovery.instances("billing")) == 1, "one instance is left"
        )
        before = nodes[0].router.statistics().endpoints[0]
        assert client.post("http://billing/pay", data={"sum": "5"}).status_code == 503
        testing.eventually(
            lambda: nodes[0].router.statistics().endpoints[0].error == before.error + 1,
            "the failure is counted",
        )
        assert nodes[0].router.statistics().endpoints[0].retries == before.retries

        # Other hosts aren't treated as services, but unknown names are.
        assert client.get(f"http://127.0.0.1:{ports[0]}/x").json()["path"] == "/x"
        with pytest.raises(NoMemberError, match="'biling'"):
            client.get("http://biling/")
        assert nodes[0].router.statistics().endpoints[0].error == 1


@pytest.mark.parametrize("open_client", [with_httpx, with_requests])
def test_only_redirects_within_a_service_keep_credentials(
    open_client: Callable[[Any], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", f"http://user:password@127.0.0.1:{free_port()}")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    parent = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-00", "baggage": "user=ann"}
    private = {"authorization", "cookie", "baggage"}

    def follow(location: str) -> tuple[str, str, set[str]]:
        cookie = "session=1; Path=/v1; Domain=127.0.0.1"
        query = {"status": 307, "location": location, "set-cookie": cookie}
        with microos.span("pay", parent=parent):
            response = client.get("http://billing/a", params=query, headers={"Authorization": "a"})
        assert str(response.history[0].url).startswith("http://billing/a?")
        seen = response.json()
        assert "proxy-authorization" not in dict(seen["headers"])
        return str(response.url), seen["path"], private & dict(seen["headers"]).keys()

    with (
        testing.nodes(1) as [node],
        open_client(node) as client,
        server("own") as port,
        server("other") as other_port,
    ):
        announce([node], [port])
        node.discovery.announce("ads", port=other_port)
        own = f"//127.0.0.1:{port}"

        for each in ("b", "/v1/b", f"{own}/v1/b", f"http:{own}/v1/b"):
            assert follow(each) == ("http://billing/b", "/v1/b", private), each
        with pytest.raises(NoMemberError, match="asks for TLS"):
            follow("https://billing/b")
        assert follow("http://ads/b") == ("http://ads/b", "/b", set())

        monkeypatch.delenv("http_proxy")
        assert follow("/v10") == (f"http:{own}/v10", "/v10", set())
        assert follow("../b") == (f"http:{own}/b", "/b", set())
        assert follow(f"http://127.0.0.1:{other_port}/v1/b")[2] == set()
        for path in ("%2e%2e%2fadmin", "..%5cadmin", "..;/admin"):
            with pytest.raises(ValueError, match="base path"):
                client.get(f"http://billing/{path}")


@pytest.mark.parametrize(
    "location", ["http://a.example:443/v1/", "https://a.example/v1/../b", "https://a.example@b/v1/"]
)
def test_a_location_that_only_resembles_the_instance_is_not_routed(location: str) -> None:
    address = InstanceAddress(urlsplit("http://billing/"), "https://a.example/v1")

    assert address.translate_location(location) == location


@pytest.mark.parametrize(
    ("open_client", "body", "digest"),
    [
        (with_httpx, "content", httpx.DigestAuth),
        (with_requests, "data", requests.auth.HTTPDigestAuth),
    ],
)
def test_a_request_only_moves_to_another_instance_if_that_is_safe(
    open_client: Callable[[Any], Any], body: str, digest: Any
) -> None:
    with (
        testing.nodes(3) as nodes,
        open_client(nodes[0]) as client,
        server("a") as first,
        server("b") as second,
    ):
        announce(nodes, [first, second, free_port()])
        router = nodes[0].router
        router.apply("*", Policy(pick=RoundRobin()))

        def survives_a_refusal() -> bool:
            response = client.post("http://billing/", **{body: BytesIO(b"file")})
            assert response.json()["body"] == "file"
            return bool(router.statistics().endpoints[0].retries)

        testing.eventually(survives_a_refusal, "a connection has been refused")
        assert client.get("http://billing/?digest=1", auth=digest("ann", "x")).status_code == 200
        # A second attempt would find the file at its end.
        response = client.put("http://billing/?status=502", **{body: BytesIO(b"file")}, timeout=30)
        assert response.json()["body"] == "file"


def test_a_request_keeps_its_repeated_headers_and_its_own_trace() -> None:
    sent = [("tag", "a"), ("tag", "b"), ("traceparent", f"00-{'1' * 32}-{'2' * 16}-01")]
    with testing.nodes(1) as [node], with_httpx(node) as client, server("") as port:
        announce([node], [port])
        seen = client.get("http://billing/", headers=sent).json()

    assert [value for name, value in seen["headers"] if name == "tag"] == ["a", "b"]
    assert seen["trace"].split("-")[1] == "1" * 32


@pytest.mark.parametrize(("status", "opens"), [(502, False), (503, True), (504, False)])
def test_only_a_status_about_the_instance_itself_opens_its_circuit(
    status: int, opens: bool
) -> None:
    with testing.nodes(1) as [node], with_httpx(node) as client, server("", status) as port:
        announce([node], [port])

        with pytest.raises(microos.CircuitOpenError) if opens else nullcontext():
            for _ in range(20):
                assert client.post("http://billing/pay").status_code == status


def test_an_asyncio_application_uses_the_router_for_its_requests(ports: list[int]) -> None:
    async def main() -> None:
        async with testing.nodes(3) as nodes:
            await asyncio.to_thread(announce, nodes, ports)
            async with httpx.AsyncClient(transport=HttpxTransport(nodes[0])) as client:
                responses = [await client.get("http://billing/") for _ in range(10)]
            assert {response.json()["name"] for response in responses} == {"good"}

            # The best is usually n0, but a response that a busy machine delays makes it suspect.
            choice = nodes[0].router.select("billing")
            assert sorted(each.name for each in choice.instances) == ["n0", "n1", "n2"]
            with choice as instance:
                assert f":{ports[int(instance.name[1])]}" in instance.url

    asyncio.run(main())
