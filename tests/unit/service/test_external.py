"""HTTP services that do not use microos."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

import microos
from microos import blocking


class Billing(BaseHTTPRequestHandler):
    """Serves only /v1/healthz."""

    def do_GET(self) -> None:
        self.send_response(200 if self.path == "/v1/healthz" else 503)
        self.end_headers()

    def log_message(self, format: str, *arguments: object) -> None:
        pass


@pytest.fixture
def port() -> Iterator[int]:
    """Run an HTTP server; yield its port."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Billing) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


@pytest.mark.proc
def test_external_service_is_listed_with_its_address_and_health(port: int) -> None:
    url = f"http://127.0.0.1:{port}/v1/"
    billing = microos.Service.external("billing", url, health="/healthz", labels={"zone": "a"})
    broken = microos.Service.external("broken", url, health="other")

    with blocking.open(billing, broken) as node:
        node.wait_ready()
        checks = node.monitor.checks(service="broken").checks
        assert [each.health for each in node.discovery.instances("broken")] == ["critical"]
        (found,) = node.discovery.instances("billing")

    assert (found.address, found.health) == (f"127.0.0.1:{port}", "passing")
    assert dict(found.labels) == {"url": url, "zone": "a"}
    assert checks[0].note == f"{url}other responded with status 503"


@pytest.mark.parametrize("url", ["10.0.0.9:8080", "ftp://a", "http://", "http://a:x", "http://[a"])
def test_external_service_needs_an_http_url(url: str) -> None:
    with pytest.raises(ValueError, match="service 'billing' requires an HTTP URL such as"):
        microos.Service.external("billing", url)


def test_external_service_without_a_port_uses_the_default_of_its_scheme() -> None:
    assert microos.Service.external("billing", "https://billing")._external.address.port == 443
