"""The HTTP API, asked through a program that embeds a node, and through `microos-node`."""

from __future__ import annotations

import json
import os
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

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from msgspec.structs import replace

import microos
from microos import blocking
from microos._admin import http_api as api
from microos.auth._cluster import AdmittedMachine
from microos.http import _application as application
from microos.metrics import _traffic as traffic
from tests.proc.processes import CLUSTER, TIMEOUT, Process, Processes, eventually, free_port

pytestmark = [pytest.mark.proc, pytest.mark.slow]

PROGRAM = str(Path(sys.executable).with_name("microos"))

shop = microos.Service("shop", version="1.2")


@shop.rpc
def price(item: str, count: int = 1) -> int:
    if not item:
        raise ValueError("no item")
    return len(item) * count


FIGURES = {"rate", "error_rate", "p50_ms", "p99_ms"}
HISTORIES = {"rate_history", "error_rate_history"}
SERVICE = {
    *("name", "health", "versions", "instances", "instances_up"),
    *(FIGURES | HISTORIES),
}


def test_links_to_events_can_contain_any_name() -> None:
    value = {"name": "50%?/a", "author": "ann"}
    event = SimpleNamespace(id="1", topic="microos.config.changed", time=1.0, value=value)
    node = SimpleNamespace(event=SimpleNamespace(search=lambda *_, **__: [event]))
    view: Any = SimpleNamespace(node=node)

    (found,) = api._events(view)

    assert found["message"] == "ann has changed the config 50%?/a"
    assert found["href"] == "#/config/50%25%3F%2Fa"


def test_excluded_machines_are_listed_with_the_nodes() -> None:
    machine = AdmittedMachine(
        "b", "2f", "10.0.0.6:7946", ("orders",), 0.0, 86400.0, is_excluded=False
    )
    excluded = replace(machine, is_excluded=True)
    node = SimpleNamespace(
        kv=SimpleNamespace(ring=lambda: SimpleNamespace(members=(), holdings={})),
        auth=SimpleNamespace(cluster=SimpleNamespace(machines=lambda: (excluded,))),
    )
    view: Any = SimpleNamespace(node=node, members=(), statistics=None)

    (row,) = api.nodes(view)

    assert (row["name"], row["state"], row["since"]) == ("b", "excluded", 86_400_000)
    assert api._rights(machine) == "may announce orders, certificate until 1970-01-02 00:00 UTC"


def test_answers_have_the_documented_form(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(traffic, "SAMPLE", 0.0)  # The newest point counts at once.
    with Processes(tmp_path) as nodes:
        (other,) = nodes.form(1)
        # A node with a data directory stops at once although the only other one has died.
        settings = microos.Settings.local(
            cluster=CLUSTER, name="shop-1", data_dir=tmp_path / "shop"
        )
        with blocking.open(shop, settings=settings, seeds=nodes.seeds) as node:
            node.wait_ready()
            app = FastAPI()
            app.mount("/microos", application.create())
            client = TestClient(
                app,
                base_url="http://127.0.0.1:8000",
                client=("127.0.0.1", 50000),
                headers={"authorization": f"Bearer {node.http_token}"},
            )

            def get(path: str, *, is_local: bool = False) -> Any:
                answer = client.get(f"/microos/api/v1{path}")
                assert answer.status_code == 200, answer.text
                found = answer.json()
                meta = found["meta"]
                assert (meta["coordinator"], meta["nodes"], meta["missing"]) == ("shop-1", 2, [])
                assert (meta["responded"], "replica" in meta) == (1 if is_local else 2, is_local)
                return found["data"]

            for _ in range(3):
                node.call(price, "book")
            with pytest.raises(microos.RemoteError):
                node.call(price, "")
            other.ask("call", endpoint="shop.price", arguments=["pen"])

            found = get("/cluster", is_local=True)
            assert (found["name"], found["secured"]) == (CLUSTER, False)
            assert {each["name"]: each["state"] for each in found["nodes"]} == {
                "a": "alive",
                "shop-1": "alive",
            }

            eventually(lambda: get("/overview")["events"], "the cluster has published an event")
            found = get("/overview")
            (alert,) = found["alerts"]
            assert alert["title"] == "shop fails 1 of its last 5 calls"
            assert (found["health"], found["service_count"]) == ("warn", 1)
            assert found["metrics"]["error_rate"] == pytest.approx(0.2)
            assert found["raft"]["voters_up"] == found["raft"]["voters"]
            # Nodes publish them a second after they have joined.
            event = eventually(lambda: get("/overview")["events"], "events are published")[0]
            assert event.keys() == {"id", "time", "kind", "level", "message", "href"}

            # One node serves only the shop, so it calls in its name. The other one serves nothing.
            found = get("/service-map")
            edges = {(edge["from"], edge["to"]): edge for edge in found["edges"]}
            assert edges.keys() == {("shop", "shop"), ("a", "shop")}
            assert edges["shop", "shop"]["error_rate"] == 0.25
            assert {each["name"] for each in found["services"]} == {"shop", "a"}

            (row,) = get("/services?span=300")
            assert row.keys() == SERVICE
            assert (row["versions"], row["instances_up"]) == ({"1.2": 1.0}, 1)
            assert (len(row["rate_history"]), max(row["rate_history"]) > 0) == (30, True)

            found = get("/services/shop")
            assert found["instances"][0].keys() >= {"node", "address", "state", "in_flight"}
            assert found["instances"][0]["error_rate"] == pytest.approx(0.2)
            (endpoint,) = found["endpoints"]
            assert endpoint.keys() >= {"idempotent", *FIGURES, *HISTORIES}
            assert endpoint["parameters"]["required"] == ["item"]
            assert endpoint["parameters"]["properties"]["count"]["default"] == 1
            assert len(found["latency"]["p99"]) == 60
            assert len(found["callers"]) == 2

            (failed,) = get("/traces?errors=1&service=shop")
            assert (failed["service"], failed["endpoint"]) == ("shop", "price")
            assert "no item" in failed["error"]
            assert get("/traces?min_ms=60000") == []
            found = get(f"/traces/{failed['id']}")
            assert [span["parent_id"] for span in found["spans"]] == [
                0,
                *(span["id"] for span in found["spans"][:-1]),
            ]
            assert [span["kind"] for span in found["spans"]] == ["call", "attempt", "handler"]
            assert [line["trace_id"] for line in found["logs"]] == [failed["id"]]
            unknown = client.get(f"/microos/api/v1/traces/{'1' * 32}")
            assert (unknown.status_code, unknown.json()["error"]["kind"]) == (404, "rejected")

            rows = {row["name"]: row for row in get("/nodes")}
            assert rows["shop-1"]["services"] == ["shop 1.2"]
            assert rows["a"]["memory_bytes"] > 1e7
            assert 0 <= rows["a"]["cpu"] <= 1
            assert {row["slots"] for row in rows.values()} == {1024}

            found = get("/ring", is_local=True)
            assert (found["replication_factor"], sorted(found["nodes"])) == (2, ["a", "shop-1"])
            assert {tuple(sorted(owners)) for owners in found["owners"]} == {(0, 1)}
            eventually(
                lambda: {member["lag"] for member in get("/raft")["members"]} == {0},
                "both nodes have applied all changes",
            )

            found = get("/logs?level=info&node=a&text=gossip.joined")
            assert {(each["node"], each["level"]) for each in found["records"]} == {("a", "info")}
            assert sum(each["total"] for each in found["histogram"]) == len(found["records"])

            charts = get("/metrics")["charts"]
            points = {len(each["points"]) for chart in charts for each in chart["series"]}
            assert (len(charts), points) == (6, {60})

            node.config.set("shop", {"open": True}, reason="spring")
            assert (
                get("/config", is_local=True)[0].items() >= {"name": "shop", "version": 1}.items()
            )
            found = get("/config/shop", is_local=True)
            assert (found["value"], found["history"][0]["reason"]) == ({"open": True}, "spring")

            other.set("limits", 1)  # This node serves nothing, so its own name stands for it.
            (change,) = get("/traces?text=change%20limits")
            assert (change["service"], change["endpoint"]) == ("a", "change limits")

            with node.sync.lock("ledger"):
                (found,) = get("/locks", is_local=True)["locks"]
            assert (found["name"], found["node"], found["state"]) == ("ledger", "shop-1", "alive")

            node.event.topic("order.placed").publish({"total": 5}, key="o-1")
            assert [each["name"] for each in get("/streams", is_local=True)["streams"]] == [
                "order.placed"
            ]
            (event,) = get("/streams/order.placed", is_local=True)["latest"]
            assert (event["key"], event["value"]) == ("o-1", {"total": 5})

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
            found = get("/store/books/dune")
            assert (found["value"], found["slot"], found["replicas"][0]["state"]) == (
                3,
                None,
                "alive",
            )
            found = get("/store/carts?prefix=a")
            assert (len(found["entries"]), found["next"]) == (50, "a/49")
            assert len(get("/store/carts?prefix=a&after=a/49")["entries"]) == 10
            found = get("/store/carts/a/07")
            assert (found["key"], found["value"], len(found["replicas"])) == ("a/07", 7, 2)

            node.db.serve("shop", f"sqlite:///{tmp_path}/shop.db")
            node.db.table("orders", dict[str, int], database="shop").put("o-1", {"total": 5})
            found = eventually(lambda: get("/databases"), "the database is known")
            assert (found[0]["name"], found[0]["kind"]) == ("shop", "sqlite")
            assert get("/databases/shop")["tables"] == [{"name": "orders", "fields": {}}]
            (record,) = get("/databases/shop/orders")["records"]
            assert (record["id"], record["value"]) == ("o-1", {"total": 5})
            assert get("/access", is_local=True) == {"mode": "off", "accounts": [], "rules": []}
            # The reads above have left no traces, and neither have the events of microos.
            traces = {f"{each['service']}: {each['endpoint']}" for each in get("/traces")}
            assert traces == {
                *("a: change limits", "db.shop: write", "order: placed", "shop: price"),
                *("shop: change databases", "shop: change shop", "shop: ledger"),
                *("shop: put books", "shop: put cart", "shop: put_many carts"),
            }

            for path, status, word in (
                ("/config/shpo", 404, "shpo"),
                ("/store/carts/shpo", 404, "shpo"),
                ("/services/shpo", 404, "shpo"),
                ("/services?span=7", 422, "span"),
                ("/logs?level=loud", 422, "loud"),
                ("/logs/tail?service=shpo", 422, "shpo"),
            ):
                answer = client.get(f"/microos/api/v1{path}")
                error = answer.json()["error"]
                assert (answer.status_code, error["kind"]) == (status, "rejected")
                assert word in error["message"]

            other.kill()
            eventually(
                lambda: (
                    client.get("/microos/api/v1/nodes").json()["meta"]["missing"]
                    == [{"node": "a", "reason": "dead"}]
                ),
                "the dead node is named",
            )
            alerts = client.get("/microos/api/v1/overview").json()["data"]["alerts"]
            assert alerts[-1]["title"] == "a is dead"
        assert client.get("/microos/api/v1/nodes").json()["error"]["kind"] == "unavailable"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[tuple[Process, str]]:
    """A node process, and what `microos console` prints."""
    with Processes(tmp_path) as nodes:
        (process,) = nodes.form(1, "--http", f"127.0.0.1:{free_port()}")
        ended = console(process, "--api")
        assert ended.returncode == 0, ended.stderr
        yield process, ended.stdout.strip()
        assert process.terminate() == 0
        assert "Traceback" not in process.log_text()


def console(process: Process, *options: str) -> subprocess.CompletedProcess[str]:
    command = [PROGRAM, "console", "--node", process.address, "--cluster", CLUSTER, *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=30.0, check=False)


def opened(url: str, path: str) -> Any:
    """Open a URL with a password, as curl and browsers do."""
    scheme, _, rest = url.partition("://")
    credentials, _, address = rest.partition("@")
    header = {"Authorization": f"Basic {b64encode(credentials.encode()).decode()}"}
    request = urllib.request.Request(f"{scheme}://{address}{path}", headers=header)
    return urllib.request.urlopen(request, timeout=10.0)


def test_the_printed_url_opens_the_api_and_its_token_is_in_no_log(
    node: tuple[Process, str],
) -> None:
    process, url = node
    with opened(url, "cluster") as answer:
        assert json.load(answer)["meta"]["coordinator"] == process.name
        assert answer.headers["Cache-Control"] == "no-store"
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
    with opened(url, "logs") as answer:
        last = json.load(answer)["data"]["records"][-1]
    with opened(url, f"logs/tail?after={last['time'] - 1}") as tail:
        assert last == json.loads(tail.readline().removeprefix(b"data: "))
    with ExitStack() as readers:
        tails = [
            readers.enter_context(opened(url, "logs/tail")) for _ in range(application.TAILS_MAX)
        ]
        with pytest.raises(urllib.error.HTTPError, match="429"):
            opened(url, "logs/tail")
        settings = microos.Settings.local(cluster=CLUSTER, name="late")
        with blocking.open(settings=settings, seeds=[process.address]):
            # Both nodes log it.
            data = next(line for line in tails[0] if b"gossip.joined" in line and b"late" in line)
        assert json.loads(data.removeprefix(b"data: "))["level"] == "info"

        tails[1].close()
        readers.enter_context(eventually(lambda: _tail(url), "the place is free"))
        assert process.terminate() == 0  # The others still read.


PROGRAM_WITH_NODE = """
from contextlib import asynccontextmanager
import microos, microos.aio, uvicorn
from fastapi import FastAPI
from microos.http import _application as application

@asynccontextmanager
async def lifespan(app):
    async with microos.aio.open():
        yield

app = FastAPI(lifespan=lifespan)
app.mount("/microos", application.create())
uvicorn.run(app, port={port})
"""


def test_a_program_stops_although_a_browser_reads_the_log() -> None:
    port, address = free_port(), f"127.0.0.1:{free_port()}"
    program = subprocess.Popen(
        [sys.executable, "-c", PROGRAM_WITH_NODE.format(port=port)],
        env={**os.environ, "MICROOS_BIND": address, "MICROOS_CLUSTER": CLUSTER},
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        command = [PROGRAM, "console", "--node", address, "--cluster", CLUSTER]
        command += ["--api", "--url", f"http://127.0.0.1:{port}/microos"]

        def url() -> str:
            return subprocess.run(command, capture_output=True, text=True, timeout=30.0).stdout

        tail = eventually(lambda: _tail(eventually(url, "the node runs").strip()), "it answers")
        assert tail.readline()
        program.terminate()
        _, log = program.communicate(timeout=TIMEOUT)
        assert "Traceback" not in log
    finally:
        program.kill()
        program.wait()


def _tail(url: str) -> Any:
    try:
        return opened(url, "logs/tail")
    except urllib.error.URLError:
        return None
