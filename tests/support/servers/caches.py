"""Real Redis, Valkey, Redis Cluster and memcached servers on loopback.

    with running_cache("redis") as server:
        settings = microos.Settings.local(kv={"backend": server.url})

Most tests use the `redis_url`, `valkey_url`, `redis_cluster_url` or `memcached_url` fixture
instead, which provides the URL of a server shared by the whole test run. Redis and Valkey require a
password and persist every write, so they can hold durable buckets.
"""

import getpass
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from signal import SIGKILL
from tempfile import TemporaryDirectory
from typing import Any
from uuid import uuid4

from tests.support.processes import eventually, free_port
from tests.support.servers.databases import PASSWORD, Server
from tests.support.servers.programs import SERVERS, missing, program

CACHES = ("redis", "valkey", "redis_cluster", "memcached")


class Certificates:
    """A private CA, and a server certificate from it that names only `host`."""

    def __init__(self, folder: Path, host: str) -> None:
        self.ca = folder / "ca.pem"
        self.certificate = folder / "server.pem"
        self.key = folder / "server.key"
        ca_key = folder / "ca.key"
        _issue(self.ca, ca_key, "-subj", "/CN=Private CA", "-addext", "keyUsage=keyCertSign")
        _issue(
            self.certificate,
            self.key,
            *("-CA", self.ca, "-CAkey", ca_key, "-subj", "/CN=Redis"),
            *("-addext", f"subjectAltName=DNS:{host}", "-addext", "basicConstraints=CA:false"),
        )

    def server_options(self, port: int) -> list[str]:
        """Return the options for a Redis server that accepts only TLS."""
        return [
            *("--port", "0", "--tls-port", str(port), "--tls-auth-clients", "no"),
            *("--tls-cert-file", str(self.certificate), "--tls-key-file", str(self.key)),
            *("--tls-ca-cert-file", str(self.ca)),
            *("--tls-replication", "yes", "--tls-cluster", "yes"),
        ]


def _issue(certificate: Path, key: Path, *options: str | Path) -> None:
    command = ["openssl", "req", "-x509", "-nodes"]
    command += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    files = ["-out", str(certificate), "-keyout", str(key)]
    subprocess.run([*command, *files, *options], check=True, capture_output=True)


def connect(url: str) -> Any:
    """Return a redis-py client for one server."""
    import redis

    return redis.Redis.from_url(url, protocol=2)


def private(url: str) -> str:
    """Return a URL under which a shared server has no buckets yet."""
    return f"{url}{'&' if '?' in url else '?'}prefix={uuid4().hex}:"


def _ping(url: str) -> None:
    with connect(url) as client:
        client.ping()


def _accepts(port: int) -> None:
    socket.create_connection(("127.0.0.1", port)).close()


@contextmanager
def running_cache(
    name: str,
    *options: str,
    address: tuple[str, int] | None = None,
    tls: Certificates | None = None,
) -> Iterator[Server]:
    """Run a new "redis", "valkey" or "memcached" server. Its `stop` method sends SIGKILL.

    Args:
        address: The IP address and port of a Redis or Valkey server.
        tls: Makes such a server accept only TLS. Its `url` then doesn't verify the certificate.
    """
    with TemporaryDirectory(prefix=f"microos-{name}-") as folder:
        host, port = address or ("127.0.0.1", free_port())
        if name == "memcached":
            url, check = f"memcached://127.0.0.1:{port}", partial(_accepts, port)
            url += "" if "-M" in options else "?evict=true"
            command = [str(program(name)), "-l", "127.0.0.1", "-p", str(port)]
            command += [] if "-I" in options else ["-I", "2m"]
            command += ["-u", getpass.getuser()]
        else:
            url = f"redis://:{PASSWORD}@{host}:{port}/0"
            if tls is not None:
                url = f"rediss://:{PASSWORD}@{host}:{port}/0?ssl_cert_reqs=none"
            check = partial(_ping, url)
            # Both are links to executables that choose their role by the name they are called by.
            valkey = SERVERS / "valkey-server/bin/valkey-server"
            if name == "redis":
                program("redis-server")
            elif not valkey.exists():
                missing("valkey-server")
            command = ["redis-server" if name == "redis" else str(valkey), "--port", str(port)]
            command += ["--bind", host, "--dir", folder, "--requirepass", PASSWORD]
            command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
            if tls is not None:
                command += tls.server_options(port)
        server = Server(url, [*command, *options], check, Path(folder), SIGKILL)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@contextmanager
def running_redis_cluster(
    replicas: int = 0, tls: Certificates | None = None
) -> Iterator[list[Server]]:
    """Run three primaries, followed by `replicas` replicas of the first one."""
    options = ["--cluster-enabled", "yes", "--masterauth", PASSWORD]
    options += ["--repl-diskless-sync-delay", "0", "--cluster-allow-replica-migration", "no"]
    with ExitStack() as stack:
        buses = [str(free_port()) for _ in range(3 + replicas)]
        servers = [
            stack.enter_context(running_cache("redis", *options, "--cluster-port", bus, tls=tls))
            for bus in buses
        ]
        clients = [stack.enter_context(connect(server.url)) for server in servers]
        for index, (first, last) in enumerate([(0, 5460), (5461, 10922), (10923, 16383)]):
            clients[index].execute_command("CLUSTER", "ADDSLOTSRANGE", first, last)
            clients[index].execute_command("CLUSTER", "SET-CONFIG-EPOCH", index + 1)
        for index, client in enumerate(clients):
            for other, bus in zip(clients[:index], buses, strict=False):
                port = other.get_connection_kwargs()["port"]
                client.execute_command("CLUSTER", "MEET", "127.0.0.1", port, bus)

        def has_formed() -> bool:
            reports = [client.execute_command("CLUSTER", "INFO") for client in clients]
            return all(b"cluster_state:ok" in report for report in reports)

        eventually(has_formed, "the Redis Cluster has formed")
        for client in clients[3:]:
            primary = clients[0].execute_command("CLUSTER", "MYID")
            client.execute_command("CLUSTER", "REPLICATE", primary)
        yield servers


@contextmanager
def cache_url(name: str) -> Iterator[str]:
    """Run one of `CACHES`, and return its URL."""
    if name == "redis_cluster":
        with running_redis_cluster() as servers:
            yield servers[0].url
    else:
        with running_cache(name) as server:
            yield server.url
