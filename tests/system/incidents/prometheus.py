"""Runs a real Prometheus with the configuration and the alerting rules in `deploy/`."""

import json
import re
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml

from tests.support.processes import eventually, free_port
from tests.support.servers.programs import program
from tests.support.urls import open_url

DEPLOY = Path(__file__).parents[3] / "deploy"

SPEEDUP = 5
"""The factor by which intervals and `for` durations are shortened. Nothing else is changed."""

SCALED = re.compile(r"(_interval|scrape_timeout|for): (\d+)([sm])\b")


def accelerated(name: str) -> str:
    """Return the text of a file in `deploy/prometheus`, with its durations divided by `SPEEDUP`."""

    def scale(match: re.Match[str]) -> str:
        milliseconds = int(match[2]) * (60_000 if match[3] == "m" else 1000)
        return f"{match[1]}: {milliseconds // SPEEDUP}ms"

    return SCALED.sub(scale, (DEPLOY / "prometheus" / name).read_text(encoding="utf-8"))


def dashboard() -> dict[str, Any]:
    """Return the Grafana dashboard's JSON model."""
    model: dict[str, Any] = json.loads((DEPLOY / "grafana/dashboard.json").read_bytes())
    return model


def dashboard_queries() -> list[str]:
    """Return the PromQL expressions of all panels, with their variables still in place."""
    return [each["expr"] for panel in dashboard()["panels"] for each in panel.get("targets", ())]


class Prometheus:
    """A client of the Prometheus HTTP API."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._started_at = time.time()

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the series of an instant query, or none while the server is starting."""
        url = f"http://{self._address}/api/v1/query?{urlencode({'query': expression})}"
        try:
            with open_url(url, timeout=60) as response:
                series: list[dict[str, Any]] = json.load(response)["data"]["result"]
        except OSError as error:
            if getattr(error, "code", 503) != 503:
                raise AssertionError(f"{expression}: {error}") from None
            return []
        return series

    def alerts(self, selector: str = 'alertstate="firing"', since: float = 0.0) -> set[str]:
        """Return the current alerts as `NAME SUBJECT`, or all that existed since a Unix time.

        The alert of a catch-all rule goes by the name of its check.
        """
        expression = f"ALERTS{{{selector}}}"
        if since:
            expression = f"last_over_time({expression}[{int(time.time() - since) + 1}s])"
        found = (series["metric"] for series in self.query(expression))
        return {
            f"{labels.get('check', labels['alertname'])} {labels.get('subject', '')}".strip()
            for labels in found
        }


@contextmanager
def prometheus(folder: Path, targets: Iterable[str]) -> Iterator[Prometheus]:
    """Run Prometheus for the duration of the block, with `targets` in place of the examples."""
    config = yaml.safe_load(accelerated("prometheus.yml"))
    config["scrape_configs"][0]["static_configs"][0]["targets"] = list(targets)
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    (folder / "alerts.yml").write_text(accelerated("alerts.yml"))
    address = f"127.0.0.1:{free_port()}"
    command = [
        str(program("prometheus")),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'tsdb'}",
        f"--web.listen-address={address}",
        "--log.level=warn",
    ]
    with subprocess.Popen(command) as process:
        try:
            server = Prometheus(address)
            eventually(lambda: server.query("up == 1"), "a node has been scraped", timeout=120.0)
            yield server
        finally:
            process.kill()
