"""Deliveries from a daemon to a real HTTPS server, which was registered with the command."""

import hmac
import json
import ssl
import subprocess
import sys
import threading
from base64 import b64encode
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import microos
from microos import blocking
from tests.support.processes import CLUSTER, TIMEOUT, Processes, eventually
from tests.support.scenarios.webhooks import KEY, SECRET, subscriptions

pytestmark = [pytest.mark.proc, pytest.mark.slow]


def certificate_and_key() -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=localhost")
    now = datetime.now(UTC)
    day = timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    names = x509.SubjectAlternativeName([x509.DNSName("localhost")])
    certificate = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return certificate.public_bytes(pem) + private


@pytest.fixture
def receiver(tmp_path: Path) -> Iterator[tuple[int, list[Any]]]:
    """Yield the port of a server, and the path, headers and body of each request to it."""
    requests: list[Any] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            requests.append((self.path, self.headers, body))
            self.send_response_only(204)
            self.end_headers()

    (tmp_path / "server.pem").write_bytes(certificate_and_key())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port, requests
        server.shutdown()


@pytest.mark.parametrize("store", ["log", pytest.param("kafka", marks=pytest.mark.srv)])
def test_a_verified_server_receives_signed_cloud_events(
    store: str, receiver: tuple[int, list[Any]], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    port, requests = receiver
    event = {"backend": request.getfixturevalue("kafka")} if store == "kafka" else {}
    variables = {f"MICROOS_EVENT__{name.upper()}": value for name, value in event.items()}
    (tmp_path / "secret").write_text(f"{SECRET}\n")
    (subscription,) = subscriptions(topics=["order.placed"])
    settings = microos.Settings.local(cluster=CLUSTER, client=True, event=event)

    with Processes(tmp_path, SSL_CERT_FILE=str(tmp_path / "server.pem"), **variables) as nodes:
        (daemon,) = nodes.form(1)

        def register(host: str) -> None:
            command = (
                Path(sys.executable).with_name("microos"),
                *("register", "points", f"https://{host}:{port}/v1/", "--id", "a", "--ttl", "1h"),
                *("--subscription", json.dumps(subscription)),
                *("--node", daemon.address, "--cluster", CLUSTER),
                *("--webhook-secret-file", str(tmp_path / "secret")),
            )
            subprocess.run(command, check=True, timeout=TIMEOUT)

        with blocking.open(settings=settings, seeds=nodes.seeds) as node:
            node.wait_ready()
            register("127.0.0.1")  # The certificate doesn't name this host.
            with microos.span("checkout"):
                trace_id = microos.trace.headers()["traceparent"].split("-")[1]
                id = node.events.topic("order.placed", date).publish(date(2026, 3, 1), key="ann")
            eventually(
                lambda: "untrusted certificate" in daemon.log_text(), "the server is rejected"
            )
            assert requests == []

            daemon.ask("deregister", service="points", id="a")
            eventually(lambda: not node.events.groups()[0].consumers, "the consumers have left")
            register("localhost")
            eventually(lambda: requests, "the event arrives")
            eventually(lambda: node.events.groups()[0].lag == 0, "the event is acknowledged")

    path, headers, body = requests[0]
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    signature = b64encode(hmac.digest(KEY, signed, "sha256")).decode()
    assert headers["webhook-signature"] == f"v1,{signature}"
    assert (path, headers["content-type"]) == ("/v1/events", "application/cloudevents+json")
    assert trace_id in headers["traceparent"]
    expected = {"id": id, "type": "order.placed", "subject": "ann", "data": "2026-03-01"}
    assert expected.items() <= json.loads(body).items()
