"""The HTTP API, served by an application that embeds a node and by `microos-node`."""

import json
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import jsonschema_rs
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

import microos
from microos import blocking
from microos._admin.operations import dashboard, operations
from microos.http import create_app
from microos.metrics import _traffic as traffic
from tests.support.processes import CLUSTER, TIMEOUT, Process, Processes, eventually, free_port
from tests.support.urls import open_url

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SCRIPT = str(Path(sys.executable).with_name("microos"))

shop = microos.Service("shop", version="1.2")


@shop.rpc
def price(item: str, count: int = 1) -> int:
    if not item:
        raise ValueError("no item")
    return len(item) * count


@shop.on("order.cancelled", group="refunds", durable=True, attempts=1)
def refund(total: int) -> None:
    raise OSError("the bank is closed")


STATISTICS = {"rate", "error_rate", "p50_ms", "p99_ms"}
HISTORIES = {"rate_history", "error_rate_history"}
SERVICE = {
    *("name", "health", "versions", "instances", "instances_up", "down_since", "rejection_rate"),
    *("shed_rate", "clusters"),
    *(STATISTICS | HISTORIES),
}


async def test_links_to_events_can_contain_any_name() -> None:
    value = {"name": "50%?/a", "author": "ann"}
    event = SimpleNamespace(id="1", topic="microos.config.changed", time=1.0, value=value)
    node = Mock(events=Mock(search=AsyncMock(return_value=[event])))

    (found,) = await dashboard._latest_events(node)

    assert found.message == "ann changed config 50%?/a"
    assert found.href == "#/config/50%25%3F%2Fa"


def validate(document: Any, path: str, body: Any) -> str:
    """Check the response to a GET against the OpenAPI document, and return its path template."""
    patterns = {
        re.sub(r"{\w+}", "[^/]+", each.replace("{key}", ".+")): each for each in document["paths"]
    }
    template = next(patterns[each] for each in patterns if re.fullmatch(each, path.split("?")[0]))
    content = document["paths"][template]["get"]["responses"]["200"]["content"]
    schema = {**content["application/json"]["schema"], "components": document["components"]}
    jsonschema_rs.validate(schema, body)
    return str(template)


def test_responses_match_the_documented_schema(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Make the latest sample count immediately.
    monkeypatch.setattr(traffic, "SAMPLE_INTERVAL", 0.0)
    with Processes(tmp_path) as nodes:
        (other,) = nodes.form(1)
        # A node with a data directory stops immediately even though its only peer has died.
        settings = microos.Settings.local(
            cluster=CLUSTER, name="shop-1", data_dir=tmp_path / "shop"
        )
        with blocking.open(shop, settings=settings, seeds=nodes.seeds) as node:
            node.wait_ready()
            app = FastAPI()
            app.mount("/microos", create_app())
            client = TestClient(
                app,
                base_url="http://127.0.0.1:8000",
                client=("127.0.0.1", 50000),
                headers={"authorization": f"Bearer {node.http_token}"},
            )

            document = client.get("/microos/api/v1/openapi.json").json()
            unchecked = {path for path in document["paths"] if "get" in document["paths"][path]}

            def complete_response(path: str) -> Any:
                response = client.get(f"/microos/api/v1{path}")
                assert response.status_code == 200, response.text
                return not response.json()["meta"]["missing"] and response.json()

            def get(path: str, *, is_local: bool = False) -> Any:
                # On a busy machine, a node can miss the deadline for its part of the response.
                found = eventually(lambda: complete_response(path), f"all nodes respond to {path}")
                unchecked.discard(validate(document, path, found))
                meta = found["meta"]
                assert (meta["coordinator"], meta["nodes"], meta["missing"]) == ("shop-1", 2, [])
                assert (meta["responded"], "replica" in meta) == (1 if is_local else 2, is_local)
                return found["data"]

            for _ in range(3):
                node.call(price, "book")
            with pytest.raises(microos.RemoteError):
                node.call(price, "")
            other.ask("call", endpoint="shop.price", arguments=["pen"])

            found = get("/cluster")
            assert (found["name"], found["secured"]) == (CLUSTER, False)
            assert {each["name"]: each["state"] for each in found["nodes"]} == {
                "a": "alive",
                "shop-1": "alive",
            }

            eventually(lambda: get("/overview")["events"], "the cluster has published an event")
            found = get("/overview")
            alert, *risks = found["alerts"]
            assert {each["check"] for each in risks} <= {"few_voters"}, risks
            assert get("/findings")[0]["check"] == alert["check"] == "error_rate"
            assert alert["title"] == "1 of the last 5 calls to shop failed"
            assert (found["health"], found["service_count"]) == ("warn", 1)
            assert found["metrics"]["error_rate"] == pytest.approx(0.2)
            assert found["raft"]["voters_up"] == found["raft"]["voters"]
            # Nodes publish them a second after they have joined.
            event = eventually(lambda: get("/overview")["events"], "events are published")[0]
            assert event.keys() == {"id", "time", "kind", "level", "message", "href"}

            # One node serves only the shop, so its calls are attributed to it. The other serves
            # nothing.
            found = get("/service-map")
            edges = {(edge["from"], edge["to"]): edge for edge in found["edges"]}
            assert edges.keys() == {("shop", "shop"), ("a", "shop")}
            assert edges["shop", "shop"]["error_rate"] == 0.25
            assert {each["name"] for each in found["services"]} == {"shop", "a"}

            (row,) = get("/services?span=300")
            assert row.keys() == SERVICE
            assert (row["versions"], row["instances_up"]) == ({"1.2": 1.0}, 1)
            assert (len(row["rate_history"]), any(row["rate_history"])) == (30, True)

            found = get("/services/shop")
            assert found["instances"][0].keys() >= {"node", "address", "state", "in_flight"}
            assert found["instances"][0]["error_rate"] == pytest.approx(0.2)
            (endpoint,) = found["endpoints"]
            assert endpoint.keys() >= {"idempotent", *STATISTICS, *HISTORIES}
            assert endpoint["parameters"]["required"] == ["item"]
            assert endpoint["parameters"]["properties"]["count"]["default"] == 1
            assert len(found["latency"]["p99"]) == 60
            assert len(found["callers"]) == 2

            (failed,) = get("/traces?failed=1&service=shop")["traces"]
            assert failed["name"] == "shop.price"
            assert "no item" in failed["error"]
            assert get("/traces?slower=60")["traces"] == []
            found = get(f"/traces/{failed['id']}")
            spans = [row["span"] for row in found["spans"]]
            assert [span.get("parent") for span in spans] == [None, *(s["id"] for s in spans[:-1])]
            assert [span["kind"] for span in spans] == ["call", "attempt", "handler"]
            lines = get(f"/logs?level=debug&trace={failed['id']}")["lines"]
            assert [line["trace"] for line in lines] == [failed["id"]]
            unknown = client.get(f"/microos/api/v1/traces/{'1' * 32}")
            assert (unknown.status_code, unknown.json()["error"]["kind"]) == (404, "rejected")

            rows = {row["name"]: row for row in get("/nodes")}
            assert rows["shop-1"]["services"] == ["shop 1.2"]
            assert rows["a"]["memory_bytes"] > 1e7
            assert 0 <= rows["a"]["cpu"] <= 1
            assert {row["slots"] for row in rows.values()} == {1024}

            found = get("/ring?slots=true", is_local=True)
            assert {tuple(sorted(sets[0])) for sets in found["slots"]} == {("a", "shop-1")}
            eventually(
                lambda: {member["lag"] for member in get("/raft")["members"]} == {0},
                "both nodes have applied all changes",
            )

            found = get("/logs?level=info&on=a&text=gossip.joined")
            assert {(each["node"], each["level"]) for each in found["lines"]} == {("a", "info")}

            charts = get("/metrics")["charts"]
            points = {len(each["points"]) for chart in charts for each in chart["series"]}
            assert (len(charts), points) == (6, {60})

            node.config.set("shop", {"open": True}, reason="spring")
            assert (
                get("/config", is_local=True)[0].items() >= {"name": "shop", "version": 1}.items()
            )
            assert get("/config-namespaces", is_local=True) == ["default"]
            found = get("/config/shop", is_local=True)
            assert (found["value"], found["history"][0]["reason"]) == ({"open": True}, "spring")

            other.set("limits", 1)  # This node serves nothing, so it appears under its own name.
            (change,) = get("/traces?text=change%20limits")["traces"]
            assert (change["service"] or change["node"], change["name"]) == ("a", "change limits")

            with node.sync.lock("ledger"):
                (found,) = get("/locks", is_local=True)
            assert (found["name"], found["node"]) == ("ledger", "shop-1")

            node.events.topic("order.placed").publish({"total": 5}, key="o-1")
            assert [each["name"] for each in get("/streams", is_local=True)["streams"]] == [
                "order.placed"
            ]
            (event,) = client.get("/microos/api/v1/events?topic=order.placed&reverse=true").json()
            assert (event["subject"], event["data"]) == ("o-1", {"total": 5})

            carts = node.kv.bucket("carts")
            carts.put_many({f"a/{number:02}": number for number in range(60)})
            node.kv.bucket("cart").put("b", 1)
            node.kv.bucket("books", durable=True).put("dune", 3)
            eventually(lambda: get("/store")["buckets"][0]["name"] == "books", "it is listed")
            assert get("/store")["buckets"][:3] == [
                {"name": "books", "durable": True},
                {"name": "cart", "durable": False},
                {"name": "carts", "durable": False},
            ]
            assert get("/store/books/dune")["value"] == 3
            (found,) = get("/store/books")["entries"]
            assert (found["slot"], found["replicas"][0]["state"]) == (None, "alive")
            found = get("/store/carts?prefix=a")
            assert (len(found["entries"]), found["next"]) == (50, "a/49")
            assert len(get("/store/carts?prefix=a&after=a/49")["entries"]) == 10
            found = get("/store/carts/a/07")
            assert (found["key"], found["value"]) == ("a/07", 7)
            assert len(get("/store/carts?prefix=a/07")["entries"][0]["replicas"]) == 2

            node.db.serve("shop", f"sqlite:///{tmp_path}/shop.db")
            node.db.table("orders", dict[str, int], database="shop").put("o-1", {"total": 5})
            found = eventually(lambda: get("/databases"), "the database is known")
            assert (found[0]["name"], found[0]["kind"]) == ("shop", "sqlite")
            assert get("/databases/shop") == [{"table": "orders", "fields": {}}]
            (record,) = get("/databases/shop/orders")["records"]
            assert (record["id"], record["value"]) == ("o-1", {"total": 5})
            assert get("/databases/shop/orders/o-1") == record
            assert get("/access", is_local=True) == {"mode": "off", "accounts": [], "rules": []}
            get("/metrics/application")
            # Neither the reads above nor platform events have produced traces.
            traces = get("/traces?limit=100")["traces"]
            assert {f"{each['service'] or each['node']}: {each['name']}" for each in traces} == {
                *("a: change limits", "shop: db.shop.write", "shop: order.placed"),
                *("a: shop.price", "shop: shop.price"),
                *("shop: change databases", "shop: change shop", "shop: ledger"),
                *("shop: put books", "shop: put cart", "shop: put_many carts"),
            }

            targets = client.get("/microos/api/v1/prometheus/targets").json()
            unchecked.discard(validate(document, "/prometheus/targets", targets))
            proxied = client.get("/microos/api/v1/traefik").json()
            unchecked.discard(validate(document, "/traefik", proxied))
            assert targets == []
            node.events.topic("order.cancelled").publish(5)
            (letter,) = eventually(lambda: get("/groups/refunds/dead-letters"), "it has failed")
            assert "the bank is closed" in letter["error"]
            assert get("/groups/refunds/failing") == []
            assert [each["name"] for each in get("/groups")] == ["refunds"]
            node.tasks.enqueue(microos.remote("mailer.send", returns=None), 7, id="o/1", delay=1e6)
            assert [each["id"] for each in get("/tasks?state=scheduled")] == ["o/1"]
            assert get("/tasks/o%2F1")["arguments_json"] == '{"0":7}'
            assert (get("/task-counts")[0]["scheduled"], get("/schedules")) == (1, [])
            assert get("/peerings") == []
            assert unchecked == {"/changes", "/events", "/events/tail", "/logs/tail"}

            for path, status, word in (
                ("/config/shpo", 404, "shpo"),
                ("/store/carts/shpo", 404, "shpo"),
                ("/services/shpo", 404, "shpo"),
                ("/services?span=7", 422, "span"),
                ("/logs?level=loud", 422, "loud"),
                ("/logs/tail?service=shpo", 422, "shpo"),
            ):
                response = client.get(f"/microos/api/v1{path}")
                error = response.json()["error"]
                assert (response.status_code, error["kind"]) == (status, "rejected")
                assert word in error["message"]

            other.kill()
            eventually(
                lambda: (
                    client.get("/microos/api/v1/nodes").json()["meta"]["missing"]
                    == [{"node": "a", "reason": "dead"}]
                ),
                "the dead node is named",
            )
            eventually(
                lambda: any(
                    "no leader" in alert["title"]
                    and "unavailable: a" in alert["title"] + alert["text"]
                    for alert in client.get("/microos/api/v1/overview").json()["data"]["alerts"]
                ),
                "the alert about the lost quorum names the dead node",
            )
        assert client.get("/microos/api/v1/nodes").json()["error"]["kind"] == "unavailable"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[tuple[Process, str]]:
    """A node process and the output of `microos console`."""
    with Processes(tmp_path) as nodes:
        (process,) = nodes.form(1, "--http", f"127.0.0.1:{free_port()}")
        ended = console(process, "--api")
        assert ended.returncode == 0, ended.stderr
        yield process, ended.stdout.strip()
        assert process.terminate() == 0
        assert "Traceback" not in process.log_text()


def console(process: Process, *options: str) -> subprocess.CompletedProcess[str]:
    command = [SCRIPT, "console", "--node", process.address, "--cluster", CLUSTER, *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=30.0, check=False)


def opened(url: str, path: str) -> Any:
    """Open a URL with a password, as curl and browsers do."""
    scheme, _, rest = url.partition("://")
    credentials, _, address = rest.partition("@")
    header = {"Authorization": f"Basic {b64encode(credentials.encode()).decode()}"}
    request = urllib.request.Request(f"{scheme}://{address}{path}", headers=header)
    return open_url(request, timeout=10.0)


def test_the_printed_url_opens_the_api_and_its_token_is_in_no_log(
    node: tuple[Process, str],
) -> None:
    process, url = node
    with opened(url, "cluster") as response:
        assert json.load(response)["meta"]["coordinator"] == process.name
        assert response.headers["Cache-Control"] == "no-store"
    with pytest.raises(urllib.error.HTTPError, match="401"):
        opened(url.replace("@", "0@"), "cluster")

    token = json.loads(console(process, "--json").stdout)["token"]
    assert (len(token), token in url) == (64, True)
    assert token not in process.log_text()
    assert token not in json.dumps(process.status())
    other = console(process, "--url", "http://127.0.0.1:8000/microos/").stdout
    assert other == f"http://127.0.0.1:8000/microos/#token={token}\n"


def test_new_log_lines_are_sent_to_a_limited_number_of_readers(
    node: tuple[Process, str], tmp_path: Path
) -> None:
    process, url = node
    with opened(url, "logs") as response:
        last = json.load(response)["data"]["lines"][-1]
    with opened(url, f"logs/tail?since={last['time'] - 1e-6}") as tail:
        assert last == json.loads(tail.readline().removeprefix(b"data: "))
    with ExitStack() as readers:
        tails = [
            readers.enter_context(opened(url, "logs/tail"))
            for _ in range(operations()["logs.tail"].readers // 2)
        ]
        with pytest.raises(urllib.error.HTTPError, match="429"):
            opened(url, "logs/tail")
        settings = microos.Settings.local(cluster=CLUSTER, name="late")
        with blocking.open(settings=settings, seeds=[process.address]):
            # Both nodes log it.
            data = next(line for line in tails[0] if b"gossip.joined" in line and b"late" in line)
        assert json.loads(data.removeprefix(b"data: "))["level"] == "info"

        tails[1].close()
        readers.enter_context(eventually(lambda: _tail(url), "another reader is admitted"))
        assert process.terminate() == 0  # The other clients are still reading.


SCRIPT_WITH_NODE = """
from contextlib import asynccontextmanager
import microos, microos.aio, uvicorn
from fastapi import FastAPI
from microos.http import create_app

@asynccontextmanager
async def lifespan(app):
    async with microos.aio.open():
        yield

app = FastAPI(lifespan=lifespan)
app.mount("/microos", create_app())
uvicorn.run(app, port={port})
"""


def test_an_application_stops_even_while_a_browser_follows_the_log() -> None:
    port, address = free_port(), f"127.0.0.1:{free_port()}"
    application = subprocess.Popen(
        [sys.executable, "-c", SCRIPT_WITH_NODE.format(port=port)],
        env={**os.environ, "MICROOS_BIND": address, "MICROOS_CLUSTER": CLUSTER},
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        command = [SCRIPT, "console", "--node", address, "--cluster", CLUSTER]
        command += ["--api", "--url", f"http://127.0.0.1:{port}/microos"]

        def url() -> str:
            return subprocess.run(command, capture_output=True, text=True, timeout=30.0).stdout

        tail = eventually(
            lambda: _tail(eventually(url, "the node runs").strip()), "the server responds"
        )
        assert tail.readline()
        application.terminate()
        _, log = application.communicate(timeout=TIMEOUT)
        assert "Traceback" not in log
    finally:
        application.kill()
        application.wait()


def _tail(url: str) -> Any:
    try:
        return opened(url, "logs/tail")
    except urllib.error.URLError:
        return None
