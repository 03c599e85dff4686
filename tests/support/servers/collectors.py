"""Real telemetry collectors on loopback: Zipkin and Telegraf."""

import json
import socket
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import free_port
from tests.support.servers.databases import Server, java
from tests.support.servers.programs import SERVERS
from tests.support.urls import open_url

TELEGRAF = SERVERS / "usr/bin/telegraf"


class Zipkin(Server):
    """A Zipkin server that keeps its traces in memory, and so loses them when it restarts."""

    def __init__(self, folder: Path) -> None:
        port = free_port()
        command = [*java("zipkin", 128), "org.springframework.boot.loader.launch.JarLauncher"]
        command += [f"--armeria.ports[0].{each}" for each in (f"port={port}", "ip=127.0.0.1")]
        command += ["--armeria.ports[0].protocols[0]=http"]
        super().__init__(f"http://127.0.0.1:{port}", command, lambda: self.get("services"), folder)

    def get(self, path: str) -> Any:
        """Return the result of a query to the API."""
        with open_url(f"{self.url}/api/v2/{path}", timeout=30.0) as response:
            return json.load(response)


class Telegraf(Server):
    """A Telegraf agent that aggregates StatsD metrics, and writes its running totals to a file."""

    def __init__(self, folder: Path) -> None:
        if not TELEGRAF.exists():  # Unlike the other servers, it is optional under `make test-all`.
            pytest.skip("telegraf has not been built; run tests/support/servers/fetch")
        self._port = free_port()
        self._output = folder / "metrics.json"
        (folder / "telegraf.conf").write_text(f"""
            [agent]
            interval = "100ms"
            flush_interval = "100ms"
            omit_hostname = true
            skip_processors_after_aggregators = true
            [[inputs.statsd]]
            service_address = "127.0.0.1:{self._port}"
            delete_counters = false
            delete_gauges = false
            delete_timings = false
            [[outputs.file]]
            files = ["{self._output}"]
            data_format = "json"
        """)
        command = [TELEGRAF, folder / "telegraf.conf"]
        super().__init__(f"127.0.0.1:{self._port}", command, self._greet, folder)

    def start(self) -> None:
        self._output.write_text("")
        super().start()

    def _greet(self) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as connection:
            connection.sendto(b"ready:1|g", ("127.0.0.1", self._port))
        assert self.series("ready")

    def series(self, name: str) -> dict[tuple[tuple[str, str], ...], dict[str, float]]:
        """Return the latest fields of a metric's series, keyed by their sorted tags."""
        found = {}
        for line in self._output.read_bytes().split(b"\n")[:-1]:
            metric = json.loads(line)
            if metric["name"] == name:
                del metric["tags"]["metric_type"]
                found[tuple(sorted(metric["tags"].items()))] = metric["fields"]
        return found
