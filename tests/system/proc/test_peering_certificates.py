"""Changes a provider's certificate authority as docs/guides/peering.md says, with real TLS."""

import json
import os
import select
import shlex
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from microos.auth import generate_secret
from microos.testing import Process, Processes, eventually, free_port
from tests.support.processes import TIMEOUT

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SECRET = generate_secret()


class TlsProxy(socketserver.ThreadingTCPServer):
    """Ends TLS with the current `context`. Open connections survive a change, as in a reload."""

    daemon_threads = True
    context: ssl.SSLContext

    def __init__(self, backend_port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._backend = ("127.0.0.1", backend_port)

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        with (
            suppress(OSError),
            self.context.wrap_socket(request, server_side=True) as near,
            socket.create_connection(self._backend) as far,
        ):
            while True:
                source, *_ = select.select([near, far], [], [])[0]
                if not (data := source.recv(65536)):
                    return
                (far if source is near else near).sendall(data)


def issue(certificate: Path) -> ssl.SSLContext:
    """Write a self-signed certificate for loopback, and return a server's context for it."""
    key = certificate.with_suffix(".key")
    command = ["openssl", "req", "-x509", "-nodes", "-subj", f"/CN={certificate.stem}"]
    command += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run([*command, "-out", certificate, "-keyout", key], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return context


def start(stack: ExitStack, folder: Path, *options: str) -> Process:
    folder.mkdir()
    processes = stack.enter_context(Processes(folder, MICROOS_SECRET=SECRET))
    (node,) = processes.make(1, *options)
    node.start()
    eventually(lambda: run(node, "peering", "list", "--json").startswith("["), "the node responds")
    return node


def run(node: Process, *arguments: str | Path) -> str:
    command = [Path(sys.executable).with_name("microos"), *arguments, "--node", node.address]
    environment = {**os.environ, "MICROOS_SECRET": SECRET, "MICROOS_TIMEOUT": str(TIMEOUT)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def test_the_certificate_authority_changes_without_an_outage(tmp_path: Path) -> None:
    old, new, both, credential = (tmp_path / name for name in ("old", "new", "both", "credential"))
    old_context, new_context = issue(old), issue(new)
    both.write_text(old.read_text() + new.read_text())

    with ExitStack() as stack:
        port = free_port()
        us = start(stack, tmp_path / "us", "--http", f"127.0.0.1:{port}")
        eu = start(stack, tmp_path / "eu")
        proxy = stack.enter_context(TlsProxy(port))
        proxy.context = old_context
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        stack.callback(proxy.shutdown)
        credential.write_text(run(us, "peering", "export", "eu", "--topic", "order"))
        url = f"https://127.0.0.1:{proxy.server_address[1]}"

        def add(*options: str | Path) -> str:
            return run(eu, "peering", "add", "us", url, "--topic", "order", *options)

        assert "added" in add("--credential-file", credential, "--ca-file", old)
        assert "added" in add()  # It keeps the certificates.
        assert "added" in add("--ca-file", both)
        proxy.context = new_context
        assert "added" in add()
        assert "added" in add("--ca-file", new)
        for untrusting in (old, os.devnull):  # An empty file stands for the system's certificates.
            assert "untrusted certificate" in add("--ca-file", untrusting)

        run(us, "event", "publish", "order", "1", "--key", "o-1")
        eventually(lambda: "order" in run(eu, "event", "search", "--key", "o-1"), "the copy")
        assert json.loads(run(eu, "peering", "list", "--json"))[0]["state"] == "connected"
        assert "failing" not in eu.log.read_text()

        # A scratch cluster says how to resume the peering, and that command keeps the certificates.
        run(eu, "backup", tmp_path / "backup")
        scratch = start(stack, tmp_path / "scratch")
        _, command, _ = run(scratch, "restore", tmp_path / "backup", "--yes").split("`")
        assert "added" in run(scratch, *shlex.split(command)[1:])
