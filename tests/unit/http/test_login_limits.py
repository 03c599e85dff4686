"""An application's own login route is limited per client, although it passes no `address`."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import httpx
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import override_settings
from django.urls import path
from fastapi import FastAPI
from flask import Flask
from starlette.testclient import TestClient

import microos
from microos import blocking
from microos.auth import _passwords as passwords
from microos.auth._guesses import CLIENT_BURST, FAILURE_BURST
from microos.http import AsgiAuthMiddleware, WsgiAuthMiddleware
from microos.integrations.django.apps import MIDDLEWARE
from microos.integrations.fastapi import NodeDep, install
from microos.integrations.flask import Microos
from tests.support.django_project import configure_django

pytestmark = [pytest.mark.proc, pytest.mark.slow]

PROXY, OWNER, STRANGER, SPRAYER = "10.0.0.1", "192.0.2.1", "198.51.100.1", "203.0.113.1"
PASSWORD = "plum-otter-vivid-7391"
SETTINGS = microos.Settings.local(
    secret=microos.auth.generate_secret(), http={"trusted_proxies": [PROXY]}
)

Get = Callable[[str, str, dict[str, str]], str]
"""Takes the peer's address, a path and headers, and returns the response body."""


def log_in(name: str, password: str) -> str:
    try:
        blocking.current_node().auth.issue(name, password)
    except microos.MicroosError as error:
        return error.reason
    return "ok"


urlpatterns = [path("<name>/<password>", lambda _, **form: HttpResponse(log_in(**form)))]


def over_wsgi(app: Any) -> Get:
    def get(peer: str, path: str, headers: dict[str, str]) -> str:
        with httpx.Client(transport=httpx.WSGITransport(app, remote_addr=peer)) as client:
            return client.get(f"http://shop{path}", headers=headers).text.strip('"')

    return get


def over_asgi(app: Any) -> Get:
    async def get(peer: str, path: str, headers: dict[str, str]) -> str:
        transport = httpx.ASGITransport(app, client=(peer, 1))
        async with httpx.AsyncClient(transport=transport) as client:
            return (await client.get(f"http://shop{path}", headers=headers)).text.strip('"')

    return lambda *request: asyncio.run(get(*request))


@contextmanager
def fastapi_installed() -> Iterator[Get]:
    app = FastAPI()
    install(app, settings=SETTINGS)

    @app.get("/{name}/{password}")
    async def route(name: str, password: str, node: NodeDep) -> str:
        try:
            await node.auth.accounts.authenticate(name, password)
        except microos.MicroosError as error:
            return error.reason
        return "ok"

    with TestClient(app) as started:

        def get(peer: str, path: str, headers: dict[str, str]) -> str:
            client = TestClient(app, client=(peer, 1))
            client.portal = started.portal  # Use the event loop in which the node was opened.
            return str(client.get(path, headers=headers).json())

        yield get


@contextmanager
def flask_extension() -> Iterator[Get]:
    app = Flask("shop")
    app.get("/<name>/<password>")(log_in)
    extension = Microos(app, settings=SETTINGS)
    extension.node.wait_ready()
    try:
        yield over_wsgi(app)
    finally:
        extension.node.close()


@contextmanager
def asgi_auth_middleware() -> Iterator[Get]:
    app = FastAPI()
    app.get("/{name}/{password}")(log_in)
    with blocking.open(settings=SETTINGS):
        yield over_asgi(AsgiAuthMiddleware(app))


@contextmanager
def wsgi_auth_middleware() -> Iterator[Get]:
    app = Flask("shop")
    app.get("/<name>/<password>")(log_in)
    with blocking.open(settings=SETTINGS):
        yield over_wsgi(WsgiAuthMiddleware(app))


@contextmanager
def django(serve: Callable[[], Get]) -> Iterator[Get]:
    configure_django()
    project = override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=[MIDDLEWARE], ALLOWED_HOSTS=["*"])
    with project, blocking.open(settings=SETTINGS):
        yield serve()


APPLICATIONS: dict[str, Callable[[], AbstractContextManager[Get]]] = {
    "fastapi": fastapi_installed,
    "flask": flask_extension,
    "asgi": asgi_auth_middleware,
    "wsgi": wsgi_auth_middleware,
    "django-wsgi": lambda: django(lambda: over_wsgi(WSGIHandler())),
    "django-asgi": lambda: django(lambda: over_asgi(ASGIHandler())),
}


@pytest.mark.parametrize("kind", APPLICATIONS)
def test_a_stranger_is_limited_but_cannot_lock_the_customer_out(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passwords, "verify_secret", lambda secret, _: secret == PASSWORD)
    # No failure is forgotten during the test, however slow the machine is.
    for name in ("FAILURE_INTERVAL", "CLIENT_INTERVAL"):
        monkeypatch.setattr(f"microos.auth._guesses.{name}", 1e6)

    with APPLICATIONS[kind]() as get:
        blocking.current_node().auth.accounts.create("ann", user=True)

        # The stranger claims to be the owner, both directly and through the proxy.
        direct = [get(STRANGER, "/ann/wrong", {"x-forwarded-for": OWNER}) for _ in range(11)]
        proxied = get(PROXY, "/ann/wrong", {"x-forwarded-for": f"{OWNER}, {STRANGER}"})
        sprayed = [get(SPRAYER, f"/user{n}/wrong", {}) for n in range(CLIENT_BURST + 1)]

        assert direct == ["invalid_client"] * FAILURE_BURST + ["rate_limit"]
        assert proxied == "rate_limit"
        assert sprayed == ["invalid_client"] * CLIENT_BURST + ["rate_limit"]
        assert get(OWNER, f"/ann/{PASSWORD}", {}) == "ok"
        assert get(PROXY, f"/ann/{PASSWORD}", {"x-forwarded-for": OWNER}) == "ok"


@pytest.mark.parametrize(
    ("proxy", "is_forwarding", "is_target_delayed"),
    [("127.0.0.1", True, False), ("127.0.0.1", False, True), ("10.9.9.9", True, True)],
    ids=["local", "local without the header", "unlisted"],
)
def test_guesses_through_a_proxy_do_not_lock_other_customers_out_by_default(
    proxy: str, is_forwarding: bool, is_target_delayed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passwords, "verify_secret", lambda secret, _: secret == PASSWORD)
    for name in ("FAILURE_INTERVAL", "CLIENT_INTERVAL"):
        monkeypatch.setattr(f"microos.auth._guesses.{name}", 1e6)
    app = Flask("shop")
    app.get("/<name>/<password>")(log_in)

    def get(client: str, path: str) -> str:
        headers = {"x-forwarded-for": client} if is_forwarding else {}
        return over_wsgi(WsgiAuthMiddleware(app))(proxy, path, headers)

    with blocking.open(settings=microos.Settings.local(secret=SETTINGS.secret)) as node:
        for name in ("ann", "bob"):
            node.auth.accounts.create(name, user=True)
        for _ in range(FAILURE_BURST):
            get(STRANGER, "/bob/wrong")
        for number in range(CLIENT_BURST):
            get(STRANGER, f"/user{number}/wrong")

        assert get(OWNER, f"/ann/{PASSWORD}") == "ok"
        assert get(OWNER, f"/bob/{PASSWORD}") == ("rate_limit" if is_target_delayed else "ok")
