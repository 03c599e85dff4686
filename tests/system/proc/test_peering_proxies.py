"""Calls cross to another cluster through real proxies and web servers."""

import os
import re
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

import microos.blocking
from microos.testing._daemons import FAST_BOOTSTRAP
from tests.support.environments import ROOT
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.support.servers.programs import program
from tests.system.proc.hosts import NGINX

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SECRET = microos.auth.generate_secret()

PROVIDER = """
import asyncio, pathlib
import microos, microos.http
from fastapi import FastAPI
from microos.integrations.fastapi import install

service = microos.Service("rate")

@service.rpc(timeout=60.0)
async def echo(text: str, seconds: float = 0.0) -> str:
    if seconds:
        pathlib.Path("started").touch()
    await asyncio.sleep(seconds)
    return text

app = FastAPI()
install(app, service)
app.mount("/microos", microos.http.create_app())
"""

HAPROXY = """
defaults
    mode http
    timeout connect 5s
    timeout client 3s
    timeout server 3s
    timeout tunnel 3s
listen peering
    bind 127.0.0.1:{port} ssl crt server.pem
    {rule}
    server node 127.0.0.1:{backend}
"""

echo = microos.remote("rate.echo", returns=str)


class Site:
    """A provider `us`, and an importer `eu` with a client in this process."""

    eu: Any

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.http_port = free_port()
        self._stack = stack
        self._seeds = {name: f"127.0.0.1:{free_port()}" for name in ("eu", "us")}
        (folder / "provider.py").write_text(PROVIDER)

    def _environment(self, cluster: str) -> dict[str, str]:
        settings = {"CLUSTER": cluster, "SECRET": SECRET, "SEEDS": self._seeds[cluster]}
        settings |= {"BIND": self._seeds[cluster], "TIMEOUT": str(TIMEOUT)}
        settings["KV__REQUIRE_DATA_DIR"] = "false"  # An export stores an account.
        named = {f"MICROOS_{name}": value for name, value in settings.items()}
        return {**os.environ, **FAST_BOOTSTRAP, **named}

    def start(self, *command: object, port: int, cluster: str = "us") -> subprocess.Popen[bytes]:
        arguments = list(map(str, command))
        process = subprocess.Popen(arguments, cwd=self.folder, env=self._environment(cluster))
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        eventually(is_listening, f"{arguments[0]} listens")
        return process

    def command(self, cluster: str, *arguments: str) -> str:
        """Run `microos`, and return what it prints, even if it fails."""
        done = subprocess.run(
            [Path(sys.executable).with_name("microos"), *arguments],
            cwd=self.folder,
            env=self._environment(cluster),
            capture_output=True,
            text=True,
            check=False,
        )
        return " ".join((done.stdout or done.stderr).split())

    def start_provider(self, server: str = "--http", *options: str) -> subprocess.Popen[bytes]:
        programs = Path(sys.executable).parent
        if server == "uvicorn":
            command = ["uvicorn", "provider:app", "--port", str(self.http_port), *options]
        else:
            command = ["microos", "run", "provider:service", server, f"127.0.0.1:{self.http_port}"]
        process = self.start(programs / command[0], *command[1:], port=self.http_port)
        credential = self.command("us", "peering", "export", "eu", "--service", "rate")
        (self.folder / "credential").write_text(credential)
        return process

    def start_importer(self) -> None:
        seed = self._seeds["eu"]
        node = Path(sys.executable).with_name("microos-node")
        self.start(node, port=int(seed.rpartition(":")[2]), cluster="eu")
        settings = microos.Settings.lan(cluster="eu", secret=SECRET, seeds=[seed])
        self.eu = self._stack.enter_context(microos.blocking.open(settings=settings, client=True))

    def start_haproxy(self, port: int, rule: str = "") -> subprocess.Popen[bytes]:
        config = HAPROXY.format(port=port, backend=self.http_port, rule=rule)
        (self.folder / "haproxy.cfg").write_text(config)
        return self.start(program("haproxy"), "-n", 100, "-f", "haproxy.cfg", port=port)

    def add(self, url: str, *options: str) -> str:
        imported = ("--service", "rate", "--credential-file", "credential")
        return self.command("eu", "peering", "add", "us", url, *imported, *options)

    def wait_for(self, health: str) -> None:
        def has_health() -> bool:
            return [each.health for each in self.eu.discovery.instances("rate")] == [health]

        eventually(has_health, f"rate is {health}")

    @contextmanager
    def slow_call(self, seconds: float) -> Iterator[Any]:
        """Yield the future of a call whose handler has started."""
        started = self.folder / "started"
        started.unlink(missing_ok=True)
        with ThreadPoolExecutor() as pool:
            future = pool.submit(self.eu.call, echo, "slow", seconds, timeout=60.0)
            eventually(started.exists, "the handler starts")
            yield future


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        site.start_importer()
        yield site


@pytest.mark.srv
@pytest.mark.guarantee("peering", "Proxies")
def test_haproxy_with_tls(site: Site) -> None:
    certify = """
        openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=us \\
            -addext subjectAltName=IP:127.0.0.1 -keyout server.pem -out ca.crt
        cat ca.crt >> server.pem
    """
    subprocess.run(["sh", "-ec", certify], cwd=site.folder, check=True, capture_output=True)
    site.start_provider()
    port = free_port()
    proxy = site.start_haproxy(port)
    peering = (f"https://127.0.0.1:{port}", "--ca-file", "ca.crt")
    assert "added" in site.add(*peering)
    site.wait_for("passing")

    # Neither a slow call nor a large one runs into the idle timeout.
    assert site.eu.call(echo, "slow", 7.0, timeout=60.0) == "slow"
    assert len(site.eu.call(echo, "x" * 15_000_000, timeout=60.0)) == 15_000_000

    # A restart fails the call in flight, and no other.
    with site.slow_call(50.0) as in_flight:
        proxy.kill()
        assert isinstance(in_flight.exception(), microos.UncertainError)
    proxy.wait()
    proxy = site.start_haproxy(port)
    site.wait_for("passing")
    assert site.eu.call(echo, "back") == "back"

    proxy.kill()
    proxy.wait()
    site.start_haproxy(port, "http-request deny if { hdr(upgrade) -m found }")
    problem = "the upgrade to a WebSocket got status 403"
    assert problem in site.add(*peering)
    site.wait_for("critical")
    eventually(lambda: problem in site.command("eu", "peering", "list", "--json"), "it is listed")


@pytest.mark.srv
def test_nginx_needs_the_configuration_in_the_guide(site: Site) -> None:
    site.start_provider()
    guide = (ROOT / "docs/guides/peering.md").read_text(encoding="utf-8")
    (recommended,) = re.findall(r"```nginx\n(.*?)```", guide, re.DOTALL)
    default = "location / { proxy_pass http://127.0.0.1:8000; }"

    for location, outcome in ((default, "a proxy didn't upgrade"), (recommended, "added")):
        port = free_port()
        config = NGINX.format(port=port, location=location.replace(":8000", f":{site.http_port}"))
        (site.folder / "nginx.conf").write_text(config)
        site.start(program("nginx"), "-p", ".", "-e", "stderr", "-c", "nginx.conf", port=port)
        assert outcome in site.add(f"http://127.0.0.1:{port}")
    site.wait_for("passing")
    assert len(site.eu.call(echo, "x" * 5_000_000, timeout=60.0)) == 5_000_000


def test_an_asgi_server_without_websockets_is_named(site: Site) -> None:
    site.start_provider("uvicorn", "--ws", "none")

    assert "the ASGI server didn't upgrade" in site.add(
        f"http://127.0.0.1:{site.http_port}/microos"
    )


@pytest.mark.parametrize(("server", "path"), [("--http", ""), ("uvicorn", "/microos")])
def test_a_provider_that_stops_finishes_its_calls(site: Site, server: str, path: str) -> None:
    provider = site.start_provider(server)
    assert "added" in site.add(f"http://127.0.0.1:{site.http_port}{path}")
    site.wait_for("passing")
    failures: Counter[bool] = Counter()

    def keep_calling() -> None:
        while provider.poll() is None:
            try:
                site.eu.call(echo, "quick")
            except microos.MicroosError as error:
                failures[isinstance(error, microos.UnavailableError)] += 1

    caller = threading.Thread(target=keep_calling)
    with site.slow_call(4.0) as in_flight:
        caller.start()
        provider.terminate()
        assert in_flight.result() == "slow"
    provider.wait(TIMEOUT)
    caller.join()
    assert not failures[False]  # There is no other node, but no call is left uncertain.
