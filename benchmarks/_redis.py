"""Runs Redis servers on loopback: alone or with replicas, and with or without TLS."""

import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from _harness import HOST, free_ports, running, wait_listening

FSYNC_ALWAYS = ("--appendonly", "yes", "--appendfsync", "always")
"""The options that make Redis sync each write to disk before it responds."""


def version() -> str:
    """Return the name and version of the server; raise `FileNotFoundError` if it is missing."""
    output = subprocess.check_output(["redis-server", "--version"], text=True)
    return "redis-server " + output.split()[2].removeprefix("v=")


def create_certificate(folder: Path) -> Path:
    """Return the path of a new self-signed certificate, next to which is its key."""
    certificate = folder / "redis.crt"
    command = ["openssl", "req", "-x509", "-nodes", "-subj", "/CN=redis"]
    command += ["-addext", f"subjectAltName=IP:{HOST}"]
    # GLIDE rejects a server whose own certificate is that of an authority.
    command += ["-addext", "basicConstraints=critical,CA:FALSE"]
    command += ["-out", str(certificate), "-keyout", str(certificate.with_suffix(".key"))]
    subprocess.run(command, check=True, capture_output=True)
    return certificate


def start(
    stack: ExitStack,
    folder: Path,
    options: Sequence[str] = (),
    *,
    replicas: int = 0,
    certificate: Path | None = None,
) -> str:
    """Start a server and its replicas, and return the server's port.

    Args:
        options: Further command-line options. By default, Redis keeps its data only in memory.
        certificate: If given, both clients and replicas must use TLS.
    """
    command = ["redis-server", "--bind", HOST, "--save", "", "--repl-diskless-sync-delay", "0"]
    command += options
    port_option = "--port"
    if certificate is not None:
        port_option = "--tls-port"
        command += ["--port", "0", "--tls-auth-clients", "no", "--tls-replication", "yes"]
        command += ["--tls-cert-file", str(certificate), "--tls-ca-cert-file", str(certificate)]
        command += ["--tls-key-file", str(certificate.with_suffix(".key"))]
    ports = [str(port) for port in free_ports(1 + replicas)]
    primary = ports[0]
    for port in ports:
        role = [] if port == primary else ["--replicaof", HOST, primary]
        stack.enter_context(running([*command, port_option, port, *role], folder / f"redis-{port}"))
    wait_listening(ports, folder)
    return primary
