"""`/metrics/cluster` with real processes, `prometheus_client` and Prometheus."""

import json
import os
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from prometheus_client.parser import text_string_to_metric_families

import microos
from microos import blocking
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos.http import create_app
from microos.http._application import build_app
from tests.support.processes import CLUSTER, TIMEOUT, Processes, eventually, free_port
from tests.support.servers.programs import program
from tests.support.urls import open_url

pytestmark = [pytest.mark.proc, pytest.mark.slow]

WORKER = """
import microos, microos.blocking, prometheus_client as client

orders = microos.metrics.Counter("orders", "Orders.")
visits = client.Counter("visits", "Visits.", ["service"])
took = client.Histogram("visit_seconds", "Duration.")
sizes = client.Summary("page_bytes", "Size.")

def count():
    orders.inc(); visits.labels("web").inc(); took.observe(0.2); sizes.observe(10)

def client_node():
    return microos.blocking.open(microos.Service("shop"), client=True)
"""

SEVERAL_NODES = """
import os, sys, urllib.request
from prometheus_client import multiprocess

class Broken:
    def describe(self): return []
    def collect(self): raise OSError

client.REGISTRY.register(Broken())
client.Gauge("carts", "Carts.").set(4)
if "PROMETHEUS_MULTIPROC_DIR" in os.environ:
    merged = multiprocess.MultiProcessCollector(None)
    merged.describe = list  # As if it had been registered before any metric was recorded.
    client.REGISTRY.register(merged)
else:
    client.Info("build", "Build.").info({"commit": "abc"})
    client.Enum("phase", "Phase.", states=["on", "off"])
with client_node():
    count()
if os.fork() == 0:
    with client_node():
        count()
    os._exit(0)
os.wait()
with client_node(), client_node():
    count()
    print(urllib.request.urlopen(sys.argv[1]).read().decode())
"""

REOPENED_NODE = """
import sys, urllib.request
from unittest.mock import patch
from microos.testing import eventually

def collected():
    lines = urllib.request.urlopen(sys.argv[1]).read().decode().splitlines()
    return [line for line in lines if line.startswith("orders_total") and line.split()[-1] != "1"]

def scrape():
    print(*eventually(collected, "the second node's count has been collected"), sep="\\n")

with client_node():
    count()
with client_node() as node:
    node.wait_ready()
    count()
    # Gossip lists a starting node a moment before that node learns the cluster's ID.
    with patch("microos._kernel.local.local_node.LocalNode.cluster_id", b""):
        scrape()
    scrape()
"""


@contextmanager
def start_daemons(directory: Path, count: int) -> Iterator[tuple[Processes, list[str]]]:
    targets = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    with Processes(directory) as nodes:
        nodes.make(count)
        for process, target in zip(nodes.all, targets, strict=True):
            process.start("--http", target)
        nodes.wait_until_formed()
        yield nodes, targets


def run_worker(nodes: Processes, code: str, *arguments: str, **variables: str) -> str:
    variables |= {"MICROOS_CLUSTER": CLUSTER, "MICROOS_SEEDS": ",".join(nodes.seeds)}
    return subprocess.run(
        [sys.executable, "-c", WORKER + code, *arguments],
        env={**os.environ, **variables, "MICROOS_BIND": "127.0.0.1:0"},
        stdout=subprocess.PIPE,
        text=True,
        timeout=3 * TIMEOUT,
        check=True,
    ).stdout


@pytest.mark.parametrize(
    "mode", ["default", pytest.param("multiprocess", marks=pytest.mark.system)]
)
def test_each_count_of_a_process_is_reported_once(tmp_path: Path, mode: str) -> None:
    """The process opens nodes one after another, in a forked child, and side by side."""
    variables = {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)} if mode == "multiprocess" else {}
    with start_daemons(tmp_path, 1) as (nodes, (target,)):
        text = run_worker(nodes, SEVERAL_NODES, f"http://{target}/metrics/cluster", **variables)

    samples = [s for family in text_string_to_metric_families(text) for s in family.samples]

    def total(name: str, **labels: str) -> float:
        return sum(
            s.value for s in samples if s.name == name and labels.items() <= s.labels.items()
        )

    assert len({(s.name, *sorted(s.labels.items())) for s in samples}) == len(samples)
    assert total("orders_total", service="shop") == 3
    assert total("visits_total", service="shop", exported_service="web") == 3
    assert (total("visit_seconds_bucket", le="0.25"), total("page_bytes_sum")) == (3, 30)
    assert (total("carts"), total("microos_instance_up")) == (4, 3)
    assert total("microos_collector_up", collector="application", service="shop") == 0
    assert total("build_info", commit="abc") == total("phase", phase="on") == (mode == "default")
    assert "_created" not in text


@pytest.mark.system
def test_a_reopened_node_omits_its_predecessors_counts_while_it_joins(tmp_path: Path) -> None:
    with start_daemons(tmp_path, 1) as (nodes, (target,)):
        text = run_worker(nodes, REOPENED_NODE, f"http://{target}/metrics/cluster")

    orders = [line for line in text.splitlines() if line.startswith("orders_total")]
    assert [line.split()[-1] for line in orders] == ["2", "2"]


def test_a_scrape_needs_a_token_once_the_policy_is_enforced() -> None:
    settings = microos.Settings.local(secret=format_key(b"k" * KEY_SIZE))
    with blocking.open(settings=settings) as node:
        node.wait_ready()
        client, tokens = TestClient(build_app(node, is_private=True)), {}
        for name, scope in (("root", "admin"), ("prometheus", "metrics:read"), ("ci", "log:read")):
            secret = node.auth.accounts.create(name, scopes=[f"microos:{scope}"])
            tokens[name] = {"Authorization": f"Bearer {node.auth.issue(name, secret).access_token}"}
        assert "microos_instance_up" in client.get("/metrics/cluster").text
        mounted = TestClient(create_app(node))  # It needs a token whatever the policy says.
        for path in ("/metrics", "/metrics/cluster"):
            senders = ({}, tokens["ci"], tokens["prometheus"])
            statuses = [mounted.get(path, headers=each).status_code for each in senders]
            assert statuses == [401, 403, 200]

        node.auth.policy.set_mode("enforce")

        assert client.get("/metrics/cluster").status_code == 401
        assert client.get("/metrics/cluster", headers=tokens["ci"]).status_code == 403
        response = client.get("/metrics/cluster", headers=tokens["prometheus"])
        assert "microos_instance_up" in response.text


@pytest.mark.srv
def test_prometheus_counts_everything_once_through_several_targets(tmp_path: Path) -> None:
    program("prometheus")
    address = f"127.0.0.1:{free_port()}"

    def query(expression: str) -> list[dict[str, list[list[str]]]]:
        url = f"http://{address}/api/v1/query?query={urllib.parse.quote(expression)}"
        try:
            with open_url(url, timeout=60.0) as response:
                return list(json.load(response)["data"]["result"])
        except urllib.error.URLError:  # Prometheus is still starting.
            return []

    def value_of(expression: str) -> float | None:
        return next((float(str(each["value"][1])) for each in query(expression)), None)

    with start_daemons(tmp_path, 3) as (nodes, targets):
        job = {"job_name": "microos", "metrics_path": "/metrics/cluster", "honor_labels": True}
        job["static_configs"] = [{"targets": targets}]
        settings = {"global": {"scrape_interval": "3s"}, "scrape_configs": [job]}
        (tmp_path / "prometheus.yml").write_text(json.dumps(settings))  # JSON is YAML.
        options = [f"--config.file={tmp_path}/prometheus.yml", f"--web.listen-address={address}"]
        with ExitStack() as stack:
            command = ["prometheus", *options, f"--storage.tsdb.path={tmp_path}/data"]
            server = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            stack.callback(server.kill)
            eventually(lambda: value_of("sum(up)") == 3, "all targets were scraped", timeout=60.0)
            # A slow first scrape shows a process under its node's name, until it has an instance.
            eventually(lambda: value_of("count(microos_instance_up)") == 3, "each is shown once")

            for number in range(4):
                run_worker(nodes, "with client_node() as node: node.wait_ready(); count()")
                if number == 1:
                    nodes.all[0].kill()

            for name in ("orders_total", "visits_total", "visit_seconds_count"):
                growth = f"sum(max_over_time({name}[1h]) - min_over_time({name}[1h]))"
                eventually(partial(value_of, f"{growth} == 4"), f"{name} grew by 4")
                assert value_of(f"sum(resets({name}[1h]))") == 0
                assert len(query(f"{name}[1h]")) == 1
            eventually(lambda: value_of("sum(orders_total)") == 4, "a plain sum was right")
            eventually(lambda: value_of("count(microos_instance_up == 0)") == 1, "one was down")
