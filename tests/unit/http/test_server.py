"""The HTTP application, scraped by Prometheus and mounted in a web application."""

import json
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from prometheus_client.parser import text_string_to_metric_families

import microos
from microos import blocking, metrics
from microos._base.python.extras import missing_extra
from microos.http import create_app
from tests.support.processes import Process, Processes, eventually, free_port
from tests.support.servers.programs import program
from tests.support.urls import open_url

pytestmark = [pytest.mark.proc, pytest.mark.slow]

shop = microos.Service("shop")


@shop.rpc
def price(item: str) -> int:
    if not item:
        raise ValueError("no item")
    return len(item)


def get(url: str) -> tuple[int, Any]:
    """Return the status and JSON body of a response."""
    try:
        with urllib.request.urlopen(url, timeout=5.0) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[tuple[Process, str]]:
    """A node process, and the URL of its HTTP server."""
    address = f"127.0.0.1:{free_port()}"
    with Processes(tmp_path) as nodes:
        nodes.form(1, "--http", address)
        yield nodes.all[0], f"http://{address}"


def test_a_node_reports_liveness_and_readiness(node: tuple[Process, str]) -> None:
    process, url = node

    healthy = {"status": "pass", "node": process.name, "reason": ""}
    assert get(f"{url}/health/live") == (200, healthy)
    eventually(lambda: get(f"{url}/health/ready")[0] == 200, "the node holds its replicas")
    assert get(f"{url}/health/ready") == (200, healthy | {"checks": []})
    assert process.terminate() == 0
    with pytest.raises(urllib.error.URLError):
        get(f"{url}/health/live")


def test_a_node_that_waits_for_its_cluster_is_alive_but_not_ready(tmp_path: Path) -> None:
    address, seed = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    with Processes(tmp_path) as nodes:
        nodes.add("late", free_port(), seed, "--bootstrap", "join", "--http", address).start()
        url = f"http://{address}/health"
        eventually(lambda: "http.listening" in nodes.all[0].log_text(), "it listens")
        assert get(f"{url}/live")[0] == 200
        status, found = get(f"{url}/ready")
        assert (status, found["status"]) == (503, "fail")
        assert found["reason"].startswith("the node is starting")
        assert seed not in found["reason"]


def test_only_a_critical_check_makes_a_node_not_ready() -> None:
    client, stock = TestClient(create_app()), microos.Service("stock")
    found: list[str | Exception] = [""]

    @stock.check(every=0.05)
    def database() -> str:
        if isinstance(found[0], Exception):
            raise found[0]
        return found[0]

    def ready(status: str, state: str) -> str:
        """Wait for a response with this status and a check in this state, and return its reason."""

        def response() -> Any:
            given = client.get("/health/ready")
            assert given.status_code == (200 if given.json()["status"] == "pass" else 503)
            assert "no connection" not in given.text
            (check,) = given.json().get("checks", [{"state": "none"}])
            return (given.json(),) if check["state"] == state else None

        (given,) = eventually(response, f"the check is {state}")
        assert given["status"] == status
        return str(given["reason"])

    with blocking.open(stock, settings=microos.Settings.local()) as node:
        node.wait_ready()
        assert ready("pass", "passing") == ""
        found[0] = ConnectionError("no connection")
        assert ready("fail", "critical") == "health check stock.database is failing"
        assert client.get("/health/live").status_code == 200
        found[0] = "slow"
        assert ready("pass", "warning") == ""


@pytest.mark.srv
def test_prometheus_scrapes_a_node(node: tuple[Process, str], tmp_path: Path) -> None:
    program("prometheus")
    process, url = node
    process.set("limits", 1)
    with urllib.request.urlopen(f"{url}/metrics", timeout=5.0) as response:
        text = response.read()
    checked = subprocess.run(
        ["promtool", "check", "metrics"], input=text, capture_output=True, check=False
    )
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, b"")
    target, own = url.removeprefix("http://"), f"127.0.0.1:{free_port()}"
    scraping = {"job_name": "microos", "static_configs": [{"targets": [target]}]}
    settings = {"global": {"scrape_interval": "1s"}, "scrape_configs": [scraping]}
    (tmp_path / "prometheus.yml").write_text(json.dumps(settings))  # JSON is YAML.
    server = subprocess.Popen(
        [
            "prometheus",
            f"--config.file={tmp_path}/prometheus.yml",
            f"--storage.tsdb.path={tmp_path}/data",
            f"--web.listen-address={own}",
        ],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )

    def results_of(query: str) -> Any:
        with open_url(f"http://{own}/api/v1/query?query={query}", timeout=60.0) as response:
            return json.load(response)["data"]["result"]

    def value_of(query: str) -> str:
        try:
            found = results_of(query)
        except urllib.error.URLError:  # Prometheus is still starting.
            return ""
        return str(found[0]["value"][1]) if found else ""

    try:
        eventually(lambda: value_of("up"), "it has scraped")
        assert value_of("up") == "1"
        assert value_of("microos_ready") == "1"
        changes = "microos_commit_duration_seconds_count{outcome=%22ok%22}"
        before = int(value_of(changes))
        assert before > 0
        process.set("limits", 2)
        eventually(lambda: int(value_of(changes)) > before, "it has scraped again")
        # `resets` would drop the names, and fail on two metrics that have the same labels.
        totals = results_of("{__name__=~%22microos_.%2B_(total|count|bucket)%22}[1h]")
        histories = [[float(value) for _, value in series["values"]] for series in totals]
        assert any(len(history) > 1 for history in histories)
        assert all(history == sorted(history) for history in histories)
    finally:
        server.terminate()
        server.wait(10.0)


def test_the_application_can_be_mounted_and_shows_all_metrics() -> None:
    metrics.Counter("books_sold", "Books sold.").inc(3)
    app = FastAPI()
    app.mount("/microos", create_app())
    client = TestClient(app, "http://127.0.0.1", client=("127.0.0.1", 50000))
    assert client.get("/microos/health/live").status_code == 503

    with blocking.open(shop, settings=microos.Settings.local()) as node:
        node.wait_ready()
        node.call(price, "book")
        with pytest.raises(microos.RemoteError):
            node.call(price, "")
        node.kv.bucket("carts", int).put("ann", 1)
        assert client.get("/microos/health/ready").json()["status"] == "pass"
        for path in ("/microos/metrics", "/microos/metrics/cluster"):
            assert client.get(path).status_code == 401
        text = client.get("/microos/metrics", auth=("", node.http_token)).text

    assert "books_sold_total 3" in text
    found = {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert found["books_sold_total",] == 3
    for side in ("rpc", "handler"):
        counted = f"microos_{side}_duration_seconds_count"
        assert found[counted, "shop.price", "ok", ""] == 1
        assert found[counted, "shop.price", "failed", "RemoteError"] == 1
    assert found["microos_kv_duration_seconds_count", "ok", ""] == 1
    assert found["microos_members", "alive"] == 1
    assert found["microos_queue_length", "portal.requests"] >= 0


def test_a_missing_package_and_a_port_in_use_are_reported(node: tuple[Process, str]) -> None:
    used = node[1].removeprefix("http://")
    code = (
        "import sys; sys.modules['uvicorn'] = None\n"
        "from microos._cli.daemon import main; main(sys.argv[1:])"
    )

    def fault(*command: str) -> tuple[int, str]:
        options = ["--bind", "127.0.0.1:0", "--http", used]
        ended = subprocess.run(
            [sys.executable, *command, *options], capture_output=True, text=True, timeout=30.0
        )
        return ended.returncode, ended.stderr.splitlines()[-1]

    assert fault("-c", code) == (
        2,
        f"microos-node: {missing_extra('--http', 'http')}",
    )
    status, message = fault("-m", "microos._cli.daemon")
    assert status == 3
    assert message.startswith(f"microos-node: cannot listen on {used} for HTTP: ")
