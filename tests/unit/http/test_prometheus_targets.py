"""Prometheus finds the announced HTTP services through HTTP service discovery."""

import json
import subprocess
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

import microos
from microos import blocking
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from tests.support.processes import CLUSTER, Processes, eventually, free_port
from tests.support.servers.programs import program

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.srv]

SECRET = format_key(bytes(range(KEY_SIZE)))


def test_prometheus_follows_the_announced_http_services(tmp_path: Path) -> None:
    prometheus, port, own = program("prometheus"), free_port(), f"127.0.0.1:{free_port()}"
    url = f"http://127.0.0.1:{port}"
    billing = microos.Service.external("billing", "https://127.0.0.1:1/billing/")
    settings = microos.Settings.local(cluster=CLUSTER, secret=SECRET)

    def targets() -> list[tuple[str, str, str, bool]]:
        with suppress(httpx.HTTPError, ValueError):  # Prometheus is still starting.
            active = httpx.get(f"http://{own}/api/v1/targets").json()["data"]["activeTargets"]
            return sorted(
                (
                    t["labels"]["service"],
                    t["labels"].get("team", ""),
                    t["scrapeUrl"],
                    t["health"] == "up",
                )
                for t in active
            )
        return []

    with Processes(tmp_path, MICROOS_SECRET=SECRET) as nodes:
        nodes.form(1, "--http", f"127.0.0.1:{port}")
        with (
            blocking.open(billing, settings=settings, seeds=nodes.seeds, client=True) as first,
            blocking.open(settings=settings, seeds=nodes.seeds, client=True) as second,
        ):
            for worker in (first, second):
                worker.discovery.announce("web", port=port, labels={"example.com/team": "shop"})
            first.discovery.announce("rpc-only")
            first.discovery.announce("malformed", labels={"url": "ftp://["})
            secret = second.auth.accounts.create("prometheus", scopes=["microos:service:read"])
            login = {"client_id": "prometheus", "client_secret": secret}
            discovery = {
                "url": f"{url}/api/v1/prometheus/targets",
                "refresh_interval": "1s",
                "oauth2": {**login, "token_url": f"{url}/oauth/token"},
            }
            labels = {"service": "service", "label_example_com_team": "team"}
            job = {
                "job_name": "services",
                "scrape_interval": "1s",
                "http_sd_configs": [discovery],
                "relabel_configs": [
                    {"source_labels": [f"__meta_microos_{meta}"], "target_label": label}
                    for meta, label in labels.items()
                ],
            }
            (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
            options = [f"--storage.tsdb.path={tmp_path}/data", f"--web.listen-address={own}"]
            command = [str(prometheus), f"--config.file={tmp_path}/prometheus.yml", *options]
            with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
                try:
                    expected = [
                        ("billing", "", "https://127.0.0.1:1/billing/metrics", False),
                        ("web", "shop", f"{url}/metrics", True),
                    ]
                    eventually(lambda: targets() == expected, "it scrapes the services")
                    first.discovery.withdraw("billing")
                    eventually(lambda: targets() == expected[1:], "it has dropped a service")
                finally:
                    server.terminate()
        assert httpx.get(f"{url}/api/v1/prometheus/targets").status_code == 401
