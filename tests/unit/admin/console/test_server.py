"""The one-time console URL lets a node's owner make changes, and is useless to anyone else."""

import logging
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

import microos
from microos import blocking
from microos._admin.console import server as console_server
from microos._admin.console_logins import CODE_TTL, SESSION_TTL, ConsoleLogins
from microos._admin.control.client import ControlClient
from microos.auth._new_secret import generate_secret
from microos.testing import eventually
from tests.support.processes import TIMEOUT

SECRET = generate_secret()

WITHOUT_THE_EXTRA = """
import sys
sys.modules.update(dict.fromkeys(["anyio", "cloudevents", "starlette", "uvicorn"]))
import microos.blocking
from microos._cli.commands import run

with microos.blocking.open(microos.Service("web")) as node:
    node.wait_ready(60)
    assert run(["doctor"]) == 0
    assert run(["console"]) == 0
    sys.stdout.flush()
    sys.stdin.read()
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[blocking.Node]:
    with blocking.open(settings=microos.Settings.local(data_dir=tmp_path, secret=SECRET)) as node:
        node.wait_ready(TIMEOUT)
        yield node


def ask(where: object, secret: str | None = None) -> Any:
    with ControlClient(str(where), cluster="local", timeout=TIMEOUT, secret=secret) as control:
        return control.call("console")


def bearer(token: str, **headers: str) -> dict[str, str]:
    return {"authorization": f"Bearer {token}", **headers}


def test_codes_and_sessions_expire() -> None:
    now = [0.0]
    logins = ConsoleLogins(lambda: now[0], os.urandom)
    late = logins.issue_code()
    session = logins.redeem(logins.issue_code())
    assert session is not None

    now[0] = CODE_TTL
    assert logins.redeem(late) is None
    assert logins.is_session(session)
    now[0] = SESSION_TTL
    assert not logins.is_session(session)


@pytest.mark.slow
def test_only_the_owners_browser_makes_changes(
    node: blocking.Node, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "microos")
    assert not ask(node.address, SECRET)["code"], "only the Unix socket proves ownership"
    access = ask(tmp_path)
    code = access["code"]
    origin = f"http://{access['address']}"
    attacks = [
        {"host": "rebound.example"},
        {"origin": "http://evil.example", "x-microos-console": "1"},
        {"origin": origin},  # A form can't add the console's header.
        {"x-forwarded-for": "10.0.0.1"},
    ]
    with httpx.Client(base_url=origin, timeout=TIMEOUT, trust_env=False) as client:

        def log_in(**headers: str) -> httpx.Response:
            return client.post("/console/login", headers=bearer(code, **headers))

        def change(token: str, **headers: str) -> int:
            path = "/api/v1/config/orders"
            return client.put(path, json={"value": 1}, headers=bearer(token, **headers)).status_code

        assert [log_in(**headers).status_code for headers in attacks] == [403] * 4
        session = log_in().json()["token"]
        assert log_in().status_code == 401

        assert [change(session, **headers) for headers in attacks] == [403] * 4
        assert [change(each) for each in (code, "owner", "owner-0", access["token"])] == [
            *(401, 401, 401, 403)
        ]
        assert node.config.get("orders") is None
        assert change(session) == 200
        assert node.config.audit()[0].actor == "(owner)"

        node.auth.accounts.create("root", secret="correct horse staple", scopes=["microos:admin"])
        node.auth.policy.set_mode("enforce")
        assert change(session) in (401, 403)
        assert client.get("/api/v1/config/orders", headers=bearer(session)).status_code == 200
    assert "auth.console_opened" in caplog.text
    assert code not in caplog.text
    assert session not in caplog.text


@pytest.mark.proc
def test_an_application_without_the_http_extra_looks_healthy(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", WITHOUT_THE_EXTRA],
        cwd=tmp_path,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as application:
        assert application.stdout is not None
        url = next(line for line in application.stdout if line.startswith("http://"))
        origin, code = url.strip().split("/#code=")
        with httpx.Client(base_url=origin, timeout=TIMEOUT, trust_env=False) as client:
            assert "<title>" in client.get("/").text
            session = client.post("/console/login", headers=bearer(code)).json()["token"]
            overview = client.get("/api/v1/overview", headers=bearer(session)).json()["data"]

    assert (overview["health"], overview["alerts"]) == ("ok", [])


def connect(address: str, sent: bytes) -> socket.socket:
    host, _, port = address.partition(":")
    connection = socket.create_connection((host, int(port)), TIMEOUT)
    with suppress(ConnectionError):
        connection.sendall(sent)
    return connection


def wait_disconnected(connection: socket.socket) -> None:
    """Keep a connection busy until the server hangs up."""

    def is_reset() -> bool:
        try:
            connection.send(b"x")
        except ConnectionError:
            return True
        return False

    eventually(is_reset, "the server hangs up", timeout=TIMEOUT)


@pytest.mark.slow
def test_anonymous_connections_are_limited_in_size_number_and_time(
    node: blocking.Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console_server, "ANONYMOUS_TIMEOUT", 10 * TIMEOUT)
    monkeypatch.setattr(console_server, "ANONYMOUS_MAX", 2)
    access = ask(tmp_path)
    address = access["address"]
    start = b"GET / HTTP/1.0\r\nX: "
    with connect(address, start + (b"x" * 30_000 + b"\r\nX: ") * 3) as large:
        wait_disconnected(large)

    with monkeypatch.context() as patch:
        patch.setattr(console_server, "ANONYMOUS_TIMEOUT", 0.1)
        with connect(address, start) as slow:
            wait_disconnected(slow)

    with ExitStack() as stack:
        client = httpx.Client(base_url=f"http://{address}", timeout=TIMEOUT, trust_env=False)
        stack.enter_context(client)
        watch = client.stream("GET", "/api/v1/changes", headers=bearer(access["token"]))
        changes = stack.enter_context(watch).raise_for_status().iter_lines()
        crowd = [stack.enter_context(connect(address, start)) for _ in range(3)]
        wait_disconnected(crowd[0])

        assert client.get("/").status_code == 200
        node.config.set("orders", 1)
        assert any("config" in line for line in changes), "the owner stays connected"
