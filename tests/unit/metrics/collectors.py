"""Stand-ins for an OpenTelemetry collector and a statsd daemon."""

import re
import socket
import threading
from collections import Counter as Count
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest


class Collector(HTTPServer):
    """Records the requests that it receives."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Receiver)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[tuple[str, ExportMetricsServiceRequest]] = []

    def last(self) -> dict[str, Any]:
        """Return the metrics of the last request, by name."""
        (resource,) = self.requests[-1][1].resource_metrics
        (scope,) = resource.scope_metrics
        return {metric.name: metric for metric in scope.metrics}


class Receiver(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.path, ExportMetricsServiceRequest.FromString(body)))
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def collector() -> Iterator[Collector]:
    with Collector() as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


class Daemon:
    """Adds up what it receives, as statsd does."""

    def __init__(self, port: int = 0) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", port))
        self._socket.setblocking(False)
        self.port = self._socket.getsockname()[1]
        self.counts: Count[str] = Count()

    def read(self) -> Count[str]:
        try:
            while data := self._socket.recv(65536).decode():
                for line in data.split("\n"):
                    found = re.fullmatch(r"([^:]+):([\d.]+)\|(c|ms)(?:\|@([\d.e-]+))?", line)
                    assert found, line
                    name, value, kind, rate = found.groups()
                    amount = float(value) if kind == "c" else 1.0 / float(rate or 1.0)
                    self.counts[name] += round(amount)
            raise AssertionError("the socket was closed")
        except BlockingIOError:
            return self.counts

    def close(self) -> None:
        self._socket.close()
