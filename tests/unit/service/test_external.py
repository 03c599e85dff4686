"""HTTP services that do not use microos."""

import threading
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest

import microos
from microos import blocking
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from tests.support import terminal
from tests.support.processes import CLUSTER, Processes, eventually, free_port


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


@pytest.mark.proc
def test_the_command_line_and_the_http_api_register_instances(port: int, tmp_path: Path) -> None:
    url, api = f"http://localhost:{port}/v1", f"127.0.0.1:{free_port()}"
    secret = format_key(bytes(range(KEY_SIZE)))
    settings = microos.Settings.local(cluster=CLUSTER, secret=secret)
    networks = {"MICROOS_DISCOVERY__ALLOWED_NETWORKS": "127.0.0.1,::1"}
    with Processes(tmp_path, MICROOS_SECRET=secret, **networks) as nodes:
        (daemon,) = nodes.form(1, "--http", api, "--service", f"billing={url},/healthz")
        with blocking.open(settings=settings, seeds=nodes.seeds, client=True) as node:

            def passing() -> list[str]:
                instances = node.discovery.instances("billing")
                return sorted(each.version for each in instances if each.health == "passing")

            password = node.auth.accounts.create("ann", scopes=["microos:register:billing"])
            headers = {"authorization": f"Bearer {node.auth.issue('ann', password).access_token}"}
            path = f"http://{api}/api/v1/services/billing/instances/a"
            send = partial(httpx.request, url=path, headers=headers, timeout=30.0)
            body = {"url": url, "version": "1", "health": "/healthz"}
            assert send("PUT", json={**body, "ttl": 30}).status_code == 422
            assert send("PUT", json={**body, "url": "http://10.0.0.1"}).status_code == 403
            assert send("PUT", json=body).status_code == 200

            def cli(*arguments: str) -> None:
                ended = terminal.microos(
                    *arguments,
                    MICROOS_SECRET=secret,
                    MICROOS_CLUSTER=CLUSTER,
                    MICROOS_DATA_DIR=str(daemon.data),
                )
                assert ended.returncode == 0, ended.stderr

            cli("register", "billing", url, "--version", "2", "--ttl", "10m")
            eventually(lambda: passing() == ["0", "1", "2"], "all three instances pass")

            removed = [send("DELETE").json()["data"] for _ in range(2)]
            assert removed == [{"service": "billing", "id": "a"}, None]
            cli("deregister", "--yes", "billing", f"localhost:{port}")
            eventually(lambda: passing() == ["0"], "two instances are gone")


@pytest.mark.parametrize("url", ["10.0.0.9:8080", "ftp://a", "http://", "http://a:x", "http://[a"])
def test_external_service_needs_an_http_url(url: str) -> None:
    with pytest.raises(ValueError, match="service 'billing' requires an HTTP URL such as"):
        microos.Service.external("billing", url)


def test_external_service_without_a_port_uses_the_default_of_its_scheme() -> None:
    server = microos.Service.external("billing", "https://billing")._external
    assert server is not None and server.address.port == 443
