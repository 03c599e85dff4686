"""Attacks on the HTTP API. Each changes one aspect of an otherwise valid request."""

from base64 import b64encode
from functools import cache
from types import SimpleNamespace
from typing import Any, cast

import anyio
import pytest
from fastapi import FastAPI
from starlette.types import ASGIApp, Message, Scope

from microos._admin.web.endpoint import OperationEndpoint, bindings
from microos._base.security.authentication import Identity
from microos.http import create_app

TOKEN = "7c1d" * 16
LOCAL = ("127.0.0.1", 50000)
REMOTE = ("10.0.0.9", 50000)
HEADERS = {"host": "127.0.0.1:7980", "authorization": f"Bearer {TOKEN}"}

INDEX = "/microos/api/v1/"


def basic(credentials: str) -> dict[str, str]:
    return {"authorization": f"Basic {b64encode(credentials.encode()).decode()}"}


@cache
def mounted(token: str = TOKEN) -> ASGIApp:
    """Return an application that mounts the API, backed by a fake node with only a token."""
    app = FastAPI()
    app.mount("/microos", create_app(SimpleNamespace(http_token=token)))
    return cast(ASGIApp, app)


def ask(
    app: ASGIApp,
    headers: dict[str, str] | None = None,
    *,
    more: tuple[tuple[str, str], ...] = (),
    path: str = INDEX,
    query: str = "",
    **scope: Any,
) -> tuple[int, bytes]:
    """Send a valid request with the given changes applied, and return (status, body)."""
    pairs = [*{**HEADERS, **(headers or {})}.items(), *more]
    request: Scope = {
        "type": "http",
        "http_version": "1.1",
        "method": "GET",
        "scheme": "http",
        "path": path,
        "raw_path": path.encode(),
        "root_path": "",
        "query_string": query.encode(),
        "headers": [(name.encode(), value.encode("latin-1")) for name, value in pairs],
        "client": LOCAL,
        "server": ("127.0.0.1", 7980),
        **scope,
    }
    sent: list[Message] = []

    async def receive() -> Message:
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(message: Message) -> None:
        sent.append(message)

    anyio.run(app, request, receive, send)
    return sent[0]["status"], b"".join(message.get("body", b"") for message in sent)


@pytest.mark.parametrize(
    "request_",
    [
        {},
        {"headers": basic(f"microos:{TOKEN}")},
        {"headers": {"host": "LOCALHOST:7980"}},
        {"headers": {"host": "[::1]"}, "client": ("::1", 1), "server": ("::1", 80)},
        {"client": ("::ffff:127.0.0.1", 1), "server": ("::ffff:127.0.0.1", 7980)},
        {"headers": {"origin": "http://127.0.0.1:7980"}},
    ],
)
def test_a_local_client_with_the_token_is_served(request_: dict[str, Any]) -> None:
    status, body = ask(mounted(), **request_)

    assert (status, b"/overview" in body) == (200, True)


@pytest.mark.parametrize(
    ("status", "request_"),
    [
        # Guess or steal the token.
        (401, {"headers": {"authorization": ""}}),
        (401, {"headers": {"authorization": "Bearer "}}),
        (401, {"headers": {"authorization": f"Bearer {TOKEN[:-1]}"}}),
        (401, {"headers": {"authorization": f"Bearer {TOKEN}0"}}),
        (401, {"headers": {"authorization": "Bearer \xff\xfe"}}),
        (401, {"headers": {"authorization": TOKEN}}),
        (401, {"headers": {"authorization": f"Digest {TOKEN}"}}),
        (401, {"headers": {"authorization": "Basic %%%"}}),
        (401, {"headers": basic(f"{TOKEN}:")}),
        (401, {"headers": basic(TOKEN)}),
        (401, {"more": (("authorization", "Bearer x"),)}),
        # Tokens in URLs and cookies end up in logs, or are sent by other websites.
        (401, {"headers": {"authorization": ""}, "query": f"token={TOKEN}&access_token={TOKEN}"}),
        (401, {"headers": {"authorization": "", "cookie": f"token={TOKEN}"}}),
        # Connect from elsewhere, with any claim about the origin.
        (403, {"client": REMOTE}),
        (403, {"client": REMOTE, "headers": {"x-forwarded-for": "127.0.0.1"}}),
        (403, {"client": ("localhost", 1)}),
        (403, {"client": None}),
        (403, {"server": ("10.0.0.9", 7980)}),
        (403, {"server": ("/run/shop.sock", None)}),
        (403, {"server": None}),
        # Connect through a local proxy.
        (403, {"headers": {"x-forwarded-for": "127.0.0.1"}}),
        (403, {"headers": {"x-forwarded-host": "127.0.0.1"}}),
        (403, {"headers": {"forwarded": "for=127.0.0.1"}}),
        (403, {"headers": {"x-real-ip": "127.0.0.1"}}),
        (403, {"headers": {"via": "1.1 proxy"}}),
        # Connect through a local browser: DNS rebinding and cross-site requests.
        (403, {"headers": {"host": "evil.example"}}),
        (403, {"headers": {"host": "evil.example:7980"}}),
        (403, {"headers": {"host": "127.0.0.1.evil.example"}}),
        (403, {"headers": {"host": "localhost.evil.example"}}),
        (403, {"headers": {"host": "127.0.0.1:80@evil.example"}}),
        (403, {"headers": {"host": ""}}),
        (403, {"more": (("host", "evil.example"),)}),
        (403, {"headers": {"origin": "http://evil.example"}}),
        (403, {"headers": {"origin": "http://127.0.0.1:8000"}}),
        (403, {"headers": {"origin": "null"}}),
    ],
)
def test_every_other_request_is_denied(status: int, request_: dict[str, Any]) -> None:
    found, body = ask(mounted(), **request_)

    assert (found, b"/overview" in body, TOKEN.encode() in body) == (status, False, False)


@pytest.mark.parametrize(
    "path", [*sorted({each.path for each in bindings()}), "/unknown", "//", "/../api/v1/nodes"]
)
@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "OPTIONS"])
def test_the_guard_covers_all_paths_and_methods(path: str, method: str) -> None:
    path = f"/microos/api/v1{path}"

    assert ask(mounted(), {"authorization": ""}, path=path, method=method)[0] == 401
    assert ask(mounted(), path=path, method=method, client=REMOTE)[0] == 403
    assert ask(mounted(), {"authorization": ""}, path=path, type="websocket", scheme="ws")[0] == 401


@pytest.mark.parametrize(
    ("method", "path"),
    [(each.method, each.path) for each in bindings() if not each.operation.scope.endswith(":read")],
)
def test_the_node_token_is_read_only(method: str, path: str) -> None:
    status, body = ask(mounted(), path=f"/microos/api/v1{path}", method=method)

    assert (status, b"microos account create" in body) == (403, True)


PAGE = {"origin": "http://127.0.0.1:7980", "x-microos-console": "1"}


@pytest.mark.parametrize(
    ("status", "headers"),
    [
        (422, {}),  # A non-browser client with an empty body.
        (422, PAGE),
        # Through a proxy.
        (422, {**PAGE, "host": "shop.example", "origin": "https://shop.example"}),
        (403, {**PAGE, "origin": "http://evil.example"}),
        (403, {**PAGE, "origin": "http://127.0.0.1:8000"}),
        (403, {**PAGE, "origin": "null"}),
        (403, {"origin": PAGE["origin"]}),
        # Browsers send these automatically.
        (401, {"authorization": basic("ann:a.b.c")["authorization"]}),
        (401, {"authorization": "", "cookie": "token=a.b.c"}),
    ],
)
def test_cross_site_requests_cannot_make_changes_with_an_account(
    status: int, headers: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OperationEndpoint, "admit", lambda *_: None)  # The node is a fake.
    identity = Identity("ann", frozenset())
    auth = SimpleNamespace(verify=lambda token: identity)
    app = create_app(SimpleNamespace(http_token=TOKEN, auth=auth))
    headers = {"authorization": "Bearer a.b.c", **headers}

    assert ask(app, headers, path="/api/v1/calls/shop.price", method="POST")[0] == status


def test_without_a_token_neither_the_api_nor_the_metrics_are_served() -> None:
    assert ask(mounted(""), {"authorization": "Bearer "})[0] == 401
    assert ask(mounted(""), basic("microos:"))[0] == 401
    open_to_all = {"host": "shop.example", "authorization": "", "x-forwarded-for": "10.0.0.9"}
    for path in ("/microos/metrics", "/microos/metrics/cluster"):
        assert ask(mounted(), open_to_all, path=path, client=REMOTE)[0] in (401, 403)
