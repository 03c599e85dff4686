"""What unauthenticated HTTP clients can claim about themselves, and learn about the node."""

from typing import Any

import pytest
from starlette.testclient import TestClient
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

from microos import Settings, blocking
from microos._base.security.web_request import peer_of
from microos.auth import generate_secret
from microos.auth._guesses import FAILURE_BURST
from microos.errors import NoQuorumError, SettingsError
from microos.http import _clients as clients
from microos.http import create_app

PROXIES = ["10.0.1.0/24", "127.0.0.1"]


@pytest.mark.parametrize(
    ("peer", "headers", "client"),
    [
        ("192.0.2.1", ["198.51.100.7"], "192.0.2.1"),
        ("192.0.2.1", ["198.51.100.7, 10.0.1.1"], "192.0.2.1"),
        ("10.0.1.1", ["198.51.100.7, 192.0.2.1"], "192.0.2.1"),
        ("10.0.1.1", ["198.51.100.7", "192.0.2.1:4711, 10.0.1.2"], "192.0.2.1"),
        ("::ffff:10.0.1.1", ["[2001:db8::1]:4711"], "2001:db8::1"),
        ("10.0.1.1", ["198.51.100.7, unknown"], "10.0.1.1"),
        ("10.0.1.1", [""], "10.0.1.1"),
        (None, ["192.0.2.1"], "192.0.2.1"),
    ],
)
def test_the_client_is_the_last_address_before_the_trusted_proxies(
    peer: str | None, headers: list[str], client: str
) -> None:
    fields = [(b"x-forwarded-for", each.encode()) for each in headers]
    fields.append((b"x-forwarded-proto", b"https"))
    scope = {"client": peer and (peer, 1), "scheme": "http", "headers": fields}

    found = clients.forwarded_scope(scope, PROXIES)

    assert found["client"][0] == client
    assert found["scheme"] == ("http" if peer == "192.0.2.1" else "https")


def test_a_tcp_client_without_an_address_is_not_a_local_proxy() -> None:
    scope = {"server": ("10.0.0.5", 80), "headers": [(b"x-forwarded-for", b"192.0.2.1")]}

    assert peer_of(clients.forwarded_scope(scope, PROXIES)) == "unknown"


def test_a_proxy_must_be_an_address_or_a_network() -> None:
    with pytest.raises(SettingsError, match=r"http\.trusted_proxies: .* got \(not shown\)"):
        Settings.load(environment={"MICROOS_HTTP__TRUSTED_PROXIES": "10.0.1.0/24, nginx"})


@pytest.mark.slow
def test_a_stranger_behind_the_same_proxy_does_not_lock_an_account() -> None:
    settings = Settings.local(secret=generate_secret(), http={"trusted_proxies": PROXIES})
    with blocking.open(settings=settings) as node:
        node.auth.accounts.create("billing", secret="correct horse")
        app: Any = ProxyHeadersMiddleware(create_app(node))  # type: ignore[arg-type]

        def attempt(peer: str, forwarded: str, secret: str) -> int:
            form = {"grant_type": "client_credentials", "client_id": "billing"}
            response = TestClient(app, client=(peer, 1)).post(
                "/oauth/token",
                data=form | {"client_secret": secret},
                headers={"X-Forwarded-For": forwarded},
            )
            return response.status_code

        # The stranger is recognized on every path, whichever address it claims.
        paths = [("198.51.100.7", ""), ("10.0.1.1", ""), ("127.0.0.1", ", 10.0.1.1")] * 30
        statuses = (
            attempt(peer, f"192.0.2.{number}, 198.51.100.7{hops}", "guess")
            for number, (peer, hops) in enumerate(paths)
        )
        assert FAILURE_BURST <= [*iter(statuses.__next__, 429)].count(401) < 2 * FAILURE_BURST
        assert attempt("10.0.1.1", "192.0.2.1", "correct horse") == 200


@pytest.mark.slow
@pytest.mark.parametrize("kind", [RuntimeError, NoQuorumError])
def test_unauthenticated_responses_contain_no_exception_text(
    kind: type[Exception], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise kind("cannot write /var/lib/private")

    monkeypatch.setattr(blocking, "current_node", fail)
    monkeypatch.setattr(clients, "_logged_at", {})
    app = create_app()
    client = TestClient(app, headers={"Authorization": "Bearer a.b.c"})
    paths = [route.path for route in app.routes] + ["/api/v1/status"]  # type: ignore[attr-defined]

    for path in paths:
        for headers in ({}, {"X-Forwarded-For": "192.0.2.1"}):
            form = {"grant_type": "client_credentials", "client_id": "billing", "token": "x"}
            assert "private" not in client.get(path, headers=headers).text, path
            assert "private" not in client.post(path, data=form, headers=headers).text, path
    assert caplog.text.count("/var/lib/private") == 1
