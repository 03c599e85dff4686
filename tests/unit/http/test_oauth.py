"""The OAuth authorization server, tested with unmodified third-party clients and with attacks."""

import asyncio
import itertools
import re
import threading
import time
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any
from urllib.parse import parse_qs, urlencode

import pytest
import requests
from authlib.integrations.requests_client import OAuth2Session as AuthlibSession
from authlib.integrations.starlette_client import OAuth
from joserfc import jwk, jwt
from oauthlib.oauth2 import BackendApplicationClient, InvalidGrantError
from requests_oauthlib import OAuth2Session
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.routing import Mount
from starlette.testclient import TestClient

import microos
from microos import blocking
from microos._admin.operations import operations
from microos._admin.web.responses import RawResponse
from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos.auth._guesses import FAILURE_BURST, FAILURE_INTERVAL
from microos.auth._tokens import challenge_of, claims_of
from microos.errors import OverloadedError
from microos.http import _application as application
from microos.http import _oauth as oauth
from microos.http import _pools as pools
from microos.http import create_app
from tests.support.processes import CLUSTER, Processes, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SHOP = "https://shop.example/callback"
PAGE = "http://localhost:8000/?tab=orders"
PASSWORD = "correct horse"
VERIFIER = "v" * 43
ANNS_SCOPES = ["orders:read", "microos:admin"]


class Server:
    """A cluster with one user account and several client accounts."""

    def __init__(self, nodes: Processes, secrets: dict[str, str]) -> None:
        self.nodes = nodes
        self.secrets = secrets
        self.urls = [f"http://{node.ask('console')['address']}" for node in nodes.all]

    def metadata(self, index: int = 0) -> dict[str, Any]:
        url = f"{self.urls[index]}/.well-known/oauth-authorization-server"
        found: dict[str, Any] = requests.get(url, timeout=10).json()
        return found

    def post(self, path: str, form: dict[str, str], index: int = 0) -> requests.Response:
        return requests.post(f"{self.urls[index]}/oauth/{path}", data=form, timeout=10)

    def login_url(self, **changes: str) -> str:
        """Return the login page URL for a public client."""
        query = {
            "response_type": "code",
            "client_id": "page",
            "redirect_uri": PAGE,
            "state": "s+1",
            "code_challenge": challenge_of(VERIFIER),
            "code_challenge_method": "S256",
        }
        return f"{self.urls[0]}/oauth/authorize?{urlencode({**query, **changes})}"

    def code(self) -> str:
        return str(redirect_parameters(log_in(self.login_url()))["code"])

    def tokens(
        self, code: str, changes: Mapping[str, str] = {}, index: int = 1
    ) -> requests.Response:
        """Exchange a code, by default on a different node than served the login page."""
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "client_id": "page",
            "redirect_uri": PAGE,
            "code_verifier": VERIFIER,
        }
        return self.post("token", {**form, **changes}, index)

    def is_active(self, token: str, index: int = 2) -> bool:
        """Return whether a node accepts a token."""
        secret = self.secrets["operator"]
        form = {"client_id": "operator", "client_secret": secret, "token": token}
        found = self.post("introspect", form, index)
        return bool(found.json()["active"])


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    key, directory = format_key(bytes(KEY_SIZE)), tmp_path_factory.mktemp("oauth")
    with Processes(directory, MICROOS_SECRET=key) as nodes:
        nodes.form(3, "--http", "127.0.0.1:0")
        settings = microos.Settings.local(cluster=CLUSTER, secret=key)
        with blocking.open(settings=settings, seeds=nodes.seeds, client=True) as node:
            create, scopes = node.auth.accounts.create, ["orders:read", "orders:write"]
            create("ann", secret=PASSWORD, scopes=ANNS_SCOPES, user=True)
            create("mike", secret=PASSWORD, user=True)
            create("page", secret="", login_scopes=["orders:read"], redirects=[PAGE])
            create("native", secret="", login_scopes=ANNS_SCOPES, redirects=[PAGE])
            create("console", secret="", scopes=["microos:admin"])
            secrets = {
                "billing": create("billing", scopes=scopes),
                "shop": create(
                    "shop", scopes=["orders:read"], login_scopes=scopes, redirects=[SHOP]
                ),
                "operator": create(
                    "operator", scopes=["microos:admin:read", "microos:event:write"]
                ),
                "gateway": create("gateway", scopes=["microos:token:read"]),
                "reader": create("reader", scopes=[operations()["status"].scope]),
            }
        yield Server(nodes, secrets)


def log_in(url: str, name: str = "ann", password: str = PASSWORD) -> requests.Response:
    """Submit the login form as a browser would, and return the response."""
    with requests.Session() as browser:
        page = browser.get(url, timeout=10)
        value = re.search(r'name="form" value="([^"]+)"', page.text)
        assert value is not None, page.text
        form = {"form": value[1], "username": name, "password": password, "answer": "allow"}
        return browser.post(url, data=form, allow_redirects=False, timeout=10)


def redirect_parameters(response: requests.Response) -> dict[str, str]:
    """Return the query parameters of the redirect back to the client."""
    assert response.status_code == 303, response.text
    return {name: value[0] for name, value in parse_qs(response.headers["location"]).items()}


def test_authlib_completes_all_flows(server: Server) -> None:
    urls, scope = server.metadata(), "orders:read"
    secret = server.secrets["shop"]
    for way in urls["token_endpoint_auth_methods_supported"][:2]:
        session = AuthlibSession("shop", secret, scope=scope, token_endpoint_auth_method=way)
        token = session.fetch_token(urls["token_endpoint"], grant_type="client_credentials")
        assert (token["scope"], token["token_type"], "refresh_token" in token) == (
            scope,
            "Bearer",
            False,
        )

    session = AuthlibSession(
        "shop", secret, scope=scope, redirect_uri=SHOP, code_challenge_method="S256"
    )
    url, state = session.create_authorization_url(
        urls["authorization_endpoint"], code_verifier=VERIFIER
    )
    found = log_in(url).headers["location"]
    assert urlencode({"iss": urls["issuer"]}) in found
    token = session.fetch_token(
        urls["token_endpoint"], authorization_response=found, state=state, code_verifier=VERIFIER
    )
    keys = jwk.KeySet.import_key_set(requests.get(urls["jwks_uri"], timeout=10).json())
    claims = jwt.decode(token["access_token"], keys, algorithms=["ES256"]).claims
    assert (claims["sub"], claims["client_id"], claims["iss"]) == ("ann", "shop", urls["issuer"])

    newer = session.refresh_token(urls["token_endpoint"])
    assert newer["refresh_token"] != token["refresh_token"]

    def is_active() -> bool:
        endpoint = server.metadata(1)["introspection_endpoint"]
        found = session.introspect_token(endpoint, token=newer["access_token"]).json()
        return bool(found["active"])

    assert is_active()
    assert session.revoke_token(urls["revocation_endpoint"], token=newer["refresh_token"]).ok
    eventually(lambda: not is_active(), "the other node has seen the revocation")


def test_requests_oauthlib_completes_all_flows(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OAUTHLIB_INSECURE_TRANSPORT", "1")  # oauthlib insists on HTTPS otherwise.
    urls = server.metadata()
    with OAuth2Session(client=BackendApplicationClient("billing")) as session:
        token = session.fetch_token(urls["token_endpoint"], client_secret=server.secrets["billing"])
    assert token["scope"] == ["orders:read", "orders:write"]

    with OAuth2Session("page", redirect_uri=PAGE, scope=["orders:read"], pkce="S256") as session:
        url, _ = session.authorization_url(urls["authorization_endpoint"])
        found = log_in(url).headers["location"].replace("http://localhost", "https://localhost")
        first = session.fetch_token(
            urls["token_endpoint"], authorization_response=found, include_client_id=True
        )
        second = session.refresh_token(urls["token_endpoint"], client_id="page")
        assert second["access_token"] != first["access_token"]
        # The first reuse looks like a retry after a lost response; the second reveals theft.
        repeat = partial(session.refresh_token, urls["token_endpoint"], first["refresh_token"])
        assert repeat(client_id="page")["refresh_token"] != second["refresh_token"]
        with pytest.raises(InvalidGrantError, match="already been used"):
            repeat(client_id="page")


def test_each_node_is_an_issuer_whose_tokens_all_nodes_accept(server: Server) -> None:
    for url in server.urls:
        location = f"{url}/.well-known/oauth-authorization-server"
        client = OAuth().register("shop", client_id="shop", server_metadata_url=location)
        assert asyncio.run(client.load_server_metadata())["issuer"] == url

    login = server.tokens(server.code(), index=1).json()
    refresh = {"grant_type": "refresh_token", "refresh_token": login["refresh_token"]}
    refreshed = server.post("token", {**refresh, "client_id": "page"}, 2).json()
    billing = {"client_id": "billing", "client_secret": server.secrets["billing"]}
    own = server.post("token", {**billing, "grant_type": "client_credentials"}, 0).json()

    tokens = [response["access_token"] for response in (own, login, refreshed)]
    assert [claims_of(token)["iss"] for token in tokens] == server.urls
    assert all(server.is_active(token, index) for token in tokens for index in range(3))


@pytest.mark.parametrize("configured", ["", "https://login.example/auth"])
def test_the_issuer_of_a_mounted_server_is_its_public_url(configured: str) -> None:
    settings = microos.Settings.local(
        secret=format_key(bytes(KEY_SIZE)), auth={"issuer": configured}
    )
    with blocking.open(settings=settings) as node:
        secret = node.auth.accounts.create("billing")
        client = TestClient(Starlette(routes=[Mount("/oauth", create_app(node))]))
        metadata = client.get("/oauth/.well-known/openid-configuration").json()
        form = {"grant_type": "client_credentials", "client_id": "billing", "client_secret": secret}
        token = client.post("/oauth/oauth/token", data=form).json()["access_token"]

        assert node.auth.verify(token).name == "billing"
    issuer = configured or "http://testserver/oauth"
    assert (metadata["issuer"], claims_of(token)["iss"]) == (issuer, issuer)
    assert metadata["token_endpoint"] == f"{issuer}/oauth/token"


def error_of(response: requests.Response) -> tuple[int, str]:
    assert response.headers["cache-control"] == "no-store"
    return response.status_code, response.json()["error"]


def test_a_stolen_code_or_refresh_token_revokes_the_login(server: Server) -> None:
    code = server.code()
    first = server.tokens(code).json()
    assert server.is_active(first["access_token"])
    assert error_of(server.tokens(code)) == (400, "invalid_grant")
    eventually(lambda: not server.is_active(first["access_token"]), "the token of the thief ends")

    def refresh(token: str, index: int) -> requests.Response:
        form = {"grant_type": "refresh_token", "client_id": "page", "refresh_token": token}
        return server.post("token", form, index)

    stolen = server.tokens(server.code()).json()["refresh_token"]
    newest = refresh(stolen, 0).json()
    # The thief looks like the client retrying a lost response, until the client's next request.
    thief = refresh(stolen, 1).json()
    assert error_of(refresh(newest["refresh_token"], 0)) == (400, "invalid_grant")
    assert error_of(refresh(thief["refresh_token"], 1)) == (400, "invalid_grant")
    eventually(lambda: not server.is_active(thief["access_token"]), "the token of the thief ends")


def test_a_native_application_picks_its_port_and_narrows_its_scopes(server: Server) -> None:
    link = {"client_id": "native", "redirect_uri": PAGE.replace("8000", "50123")}
    response = log_in(server.login_url(**link))
    assert response.headers["location"].startswith(link["redirect_uri"])
    code = redirect_parameters(response)["code"]
    for verifier in ("v" * 42, "v" * 129, "v" * 42 + "="):
        malformed = server.tokens(code, {**link, "code_verifier": verifier})
        assert error_of(malformed) == (400, "invalid_request")

    def refresh(tokens: dict[str, str], **scope: str) -> requests.Response:
        form = {"grant_type": "refresh_token", "refresh_token": tokens["refresh_token"]}
        return server.post("token", {**form, "client_id": "native", **scope})

    narrow = refresh(server.tokens(code, link).json(), scope="orders:read").json()
    assert narrow["scope"] == claims_of(narrow["access_token"])["scope"] == "orders:read"
    assert error_of(refresh(narrow, scope="orders:write")) == (400, "invalid_scope")
    assert set(refresh(narrow).json()["scope"].split()) == set(ANNS_SCOPES)


def test_a_login_client_does_not_get_the_scopes_of_its_users(server: Server) -> None:
    form = {"client_id": "shop", "client_secret": server.secrets["shop"]}
    form["grant_type"] = "client_credentials"

    assert server.post("token", form).json()["scope"] == "orders:read"
    assert error_of(server.post("token", {**form, "scope": "orders:write"})) == (
        400,
        "invalid_scope",
    )


def test_a_resource_server_introspects_tokens_without_admin_rights(server: Server) -> None:
    secret = server.secrets["shop"]
    issued = server.nodes.all[0].ask(
        "token.issue", name="shop", secret=secret, audience=["billing"]
    )

    def post(path: str, name: str) -> Any:
        form = {"client_id": name, "client_secret": server.secrets[name], "token": issued["token"]}
        return server.post(path, form).json()

    names = ("billing", "gateway", "reader")
    assert [post("introspect", name)["active"] for name in names] == [True, True, False]
    post("revoke", "shop")
    assert post("introspect", "gateway") == {"active": False}


def test_a_client_node_serves_the_login_flow() -> None:
    settings = microos.Settings.local(secret=microos.auth.generate_secret())
    with blocking.open(settings=settings) as member:
        member.wait_ready()
        create = member.auth.accounts.create
        secret = create("shop", login_scopes=["orders:read"], redirects=[SHOP])
        password = create("ann", scopes=ANNS_SCOPES, user=True)
        with blocking.open(settings=settings, seeds=[member.address], client=True) as node:
            node.wait_ready()
            browser = TestClient(create_app(node), follow_redirects=False)
            client = {"client_id": "shop", "redirect_uri": SHOP}
            query = {"code_challenge": challenge_of(VERIFIER), "code_challenge_method": "S256"}
            url = f"/oauth/authorize?{urlencode({**client, **query, 'response_type': 'code'})}"
            form = {"form": browser.get(url).cookies[oauth.COOKIE], "username": "ann"}
            assert browser.post(url, data={**form, "password": "wrong"}).status_code == 403
            location = browser.post(url, data={**form, "password": password}).headers["location"]

            form = {**client, "client_secret": secret, "code_verifier": VERIFIER}
            form["code"] = parse_qs(location.partition("?")[2])["code"][0]
            tokens = browser.post("/oauth/token", data={**form, "grant_type": "authorization_code"})
            form["token"] = tokens.json()["access_token"]
            assert browser.post("/oauth/introspect", data=form).json()["scope"] == "orders:read"
            assert browser.post("/oauth/revoke", data=form).status_code == 200
            eventually(lambda: not node.auth.introspect(form["token"]), "the login has ended")


def test_a_code_needs_its_verifier_its_url_and_its_client(server: Server) -> None:
    for change in ({"code_verifier": "w" * 43}, {"redirect_uri": SHOP}):
        assert error_of(server.tokens(server.code(), change)) == (400, "invalid_grant")
    shop = {"client_id": "shop", "client_secret": server.secrets["shop"]}
    assert error_of(server.tokens(server.code(), shop)) == (400, "invalid_grant")
    assert error_of(server.tokens(server.code(), {"client_id": "shop"})) == (401, "invalid_client")


@pytest.mark.parametrize(
    "change",
    [
        {"redirect_uri": "https://evil.example/"},
        {"redirect_uri": f"{PAGE}&more"},
        {"redirect_uri": PAGE.replace("localhost", "localhost:8000@evil.example")},
        {"redirect_uri": PAGE.upper()},
        {"redirect_uri": PAGE.replace(":8000", ":8000.evil.example")},
        {"client_id": "shop", "redirect_uri": SHOP.replace("example", "example:8443")},
        {"redirect_uri": SHOP},  # This URL belongs to another client.
        {"client_id": "nobody"},
        {"client_id": "ann"},
    ],
)
def test_no_browser_is_redirected_to_an_unregistered_url(
    server: Server, change: dict[str, str]
) -> None:
    for url in (server.login_url(**change), f"{server.login_url()}&{urlencode(change)}"):
        found = requests.get(url, allow_redirects=False, timeout=10)
        assert (found.status_code, "location" in found.headers) == (400, False)
        assert "evil" not in found.text


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"code_challenge": ""}, "invalid_request"),
        ({"code_challenge": VERIFIER, "code_challenge_method": "plain"}, "invalid_request"),
        ({"response_type": "token"}, "unsupported_response_type"),
        # Ann has this scope, but the client doesn't.
        ({"scope": "orders:read microos:admin"}, "invalid_scope"),
    ],
)
def test_a_client_is_told_why_its_request_is_rejected(
    server: Server, change: dict[str, str], error: str
) -> None:
    found = requests.get(server.login_url(**change), allow_redirects=False, timeout=10)

    response = redirect_parameters(found)
    assert (response["error"], response["state"]) == (error, "s+1")
    assert response["iss"] == server.metadata()["issuer"]
    assert found.headers["location"].startswith(f"{PAGE}&error=")


def test_another_website_cannot_submit_or_frame_the_login_page(server: Server) -> None:
    url = server.login_url(scope="orders:read")
    page = requests.get(url, timeout=10)
    policy = page.headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "frame-ancestors 'none'" in policy
    assert "<script" not in page.text
    assert "orders:read" in page.text
    cookie = page.headers["set-cookie"].lower()
    assert "httponly" in cookie
    assert "samesite=lax" in cookie

    form = {"username": "ann", "password": PASSWORD, "answer": "allow"}
    value = str(page.cookies[oauth.COOKIE])
    for data, cookies in (
        (form, {}),
        ({**form, "form": value}, {}),
        (form, {oauth.COOKIE: value}),
        ({**form, "form": "x"}, {oauth.COOKIE: value}),
        ({**form, "form": "x"}, {oauth.COOKIE: "x"}),
    ):
        found = requests.post(url, data, cookies=cookies, allow_redirects=False, timeout=10)
        assert (found.status_code, "location" in found.headers) == (403, False)


def test_passwords_cannot_be_guessed(server: Server) -> None:
    def attempt(name: str, password: str) -> int:
        return log_in(server.login_url(), name, password).status_code

    # A password works only on the login page, and a client secret only on the other paths.
    form = {"grant_type": "client_credentials", "client_id": "ann", "client_secret": PASSWORD}
    assert error_of(server.post("token", form)) == (401, "invalid_client")
    # `str.lower` turns the Kelvin sign into a `k`.
    kelvin = {**form, "client_id": "mi\N{KELVIN SIGN}e"}
    assert error_of(server.post("token", kelvin)) == (401, "invalid_client")
    assert attempt(kelvin["client_id"], PASSWORD) == 403
    assert attempt("billing", server.secrets["billing"]) == 403

    # On a slow machine, Bob earns further attempts in the meantime.
    started = time.monotonic()
    for failures in itertools.count():
        earned = (time.monotonic() - started) / FAILURE_INTERVAL
        assert failures <= FAILURE_BURST + earned
        status = attempt("Bob", f"<b>{failures}")
        if status != 403:
            break
    assert status == 429
    assert failures >= FAILURE_BURST
    assert attempt("ann", PASSWORD) == 303
    log = server.nodes.all[0].log_text()
    assert ("auth.wrong_secret account=billing" in log, "<b>" in log) == (True, False)
    form |= {"client_id": "bob"}
    responses = (server.post("token", form) for _ in range(FAILURE_BURST))
    limited = next(response for response in responses if response.status_code != 401)
    assert error_of(limited) == (429, "temporarily_unavailable")
    assert 0 < int(limited.headers["retry-after"]) <= FAILURE_INTERVAL


def test_a_stranger_at_the_same_address_does_not_lock_out_a_returning_browser(
    server: Server,
) -> None:
    url = server.login_url().replace(server.urls[0], server.urls[2])

    def attempt(browser: requests.Session, password: str) -> int:
        browser.get(url, timeout=10)
        form = {"form": browser.cookies[oauth.COOKIE], "username": "mike", "password": password}
        return browser.post(url, data=form, allow_redirects=False, timeout=10).status_code

    with requests.Session() as user, requests.Session() as stranger:
        assert attempt(user, PASSWORD) == 303
        assert 429 in (attempt(stranger, "guess") for _ in range(3 * FAILURE_BURST))
        assert [attempt(user, "typo"), attempt(user, PASSWORD)] == [403, 303]


def test_one_client_cannot_keep_others_from_logging_in() -> None:
    logins, release = application.OAuthApp(lambda: None), threading.Event()

    def response(request: oauth.OAuthRequest) -> RawResponse:
        release.wait(10.0)
        return RawResponse(200, {})

    async def ask(host: str) -> int:
        async def receive() -> dict[str, object]:
            return {"type": "http.request", "body": b""}

        scope = {"type": "http", "method": "POST", "path": "/", "query_string": b"", "headers": []}
        request = Request({**scope, "client": (host, 1), "server": ("x", 80)}, receive)
        return (await logins._respond(response, request)).status_code

    async def main() -> list[int]:
        hosts = ["10.0.0.1"] * 100 + ["10.0.0.2"]
        tasks = [asyncio.create_task(ask(host)) for host in hosts]
        await asyncio.sleep(0.1)
        release.set()
        return await asyncio.gather(*tasks)

    *attacker, other = asyncio.run(main())
    share = (application.LOGINS_MAX + application.LOGINS_WAITING) // 2
    assert (attacker.count(200), attacker.count(429), other) == (share, 100 - share, 200)


def test_a_request_does_not_run_long_after_it_was_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "QUEUE_TIMEOUT", 0.01)
    threads, release, ran = pools.RequestThreads("threads", 1, 1), threading.Event(), list[str]()

    async def main() -> None:
        first = asyncio.create_task(threads.run("ann", release.wait))
        await asyncio.sleep(0)
        with pytest.raises(OverloadedError):
            await threads.run("ann", lambda: ran.append("late"))
        release.set()
        await first
        await threads.run("ann", lambda: ran.append("next"))

    asyncio.run(main())
    assert ran == ["next"]


@pytest.mark.parametrize(
    ("path", "form", "expected"),
    [
        ("token", {}, (400, "invalid_request")),
        ("token", {"grant_type": "password"}, (400, "unsupported_grant_type")),
        ("token", {"scope": "orders:read orders:delete"}, (400, "invalid_scope")),
        ("token", {"client_secret": "wrong"}, (401, "invalid_client")),
        ("token", {"client_id": "nobody"}, (401, "invalid_client")),
        ("token", {"client_id": "page", "client_secret": ""}, (401, "invalid_client")),
        ("introspect", {"client_id": "page", "client_secret": ""}, (401, "invalid_client")),
        ("introspect", {}, (400, "invalid_request")),
        ("revoke", {"client_secret": "wrong", "token": "x"}, (401, "invalid_client")),
    ],
)
def test_errors_use_the_standard_error_codes(
    server: Server, path: str, form: dict[str, str], expected: tuple[int, str]
) -> None:
    valid = {"client_id": "billing", "client_secret": server.secrets["billing"]}
    if form and path == "token":
        valid["grant_type"] = "client_credentials"

    assert error_of(server.post(path, {**valid, **form})) == expected


def test_only_the_owner_of_a_token_can_introspect_or_revoke_it(server: Server) -> None:
    tokens = server.tokens(server.code()).json()
    billing = {"client_id": "billing", "client_secret": server.secrets["billing"]}
    for token in (tokens["access_token"], tokens["refresh_token"]):
        found = server.post("introspect", {**billing, "token": token})
        assert found.json() == {"active": False}
        found = server.post("revoke", {**billing, "token": token})
        assert error_of(found) == (400, "unauthorized_client")
        # Anyone can claim to be a public client.
        found = server.post("revoke", {"client_id": "console", "token": token})
        assert error_of(found) == (400, "unauthorized_client")
    assert server.is_active(tokens["access_token"])
    # Revoking an already revoked token or an arbitrary string is not an error.
    for token in (tokens["refresh_token"], tokens["refresh_token"], "x"):
        assert server.post("revoke", {"client_id": "page", "token": token}, 1).status_code == 200
    eventually(lambda: not server.is_active(tokens["access_token"]), "the login has ended")


def test_an_account_uses_the_api_over_the_network_with_the_scopes_of_the_commands(
    server: Server,
) -> None:
    # A node token would be denied with these headers.
    remote = {"Host": "shop.example", "X-Forwarded-For": "10.0.0.9"}
    body = '{"specversion": "1.0", "id": "1", "source": "/shop", "type": "order.placed"}'

    def ask(name: str) -> list[int]:
        form = {"client_id": name, "client_secret": server.secrets[name]}
        form["grant_type"] = "client_credentials"
        token = server.post("token", form).json()
        headers = {**remote, "Authorization": f"Bearer {token['access_token']}"}
        url, kind = f"{server.urls[0]}/api/v1", {"Content-Type": "application/cloudevents+json"}
        return [
            requests.get(f"{url}/cluster", headers=headers, timeout=10).status_code,
            requests.get(f"{url}/events", headers=headers, timeout=10).status_code,
            requests.post(f"{url}/events", body, headers=headers | kind, timeout=10).status_code,
        ]

    assert ask("operator") == [200, 200, 204]
    assert ask("reader") == [200, 403, 403]
    assert ask("billing") == [403, 403, 403]
    headers = {"Authorization": "Bearer a.b.c"}
    assert requests.get(f"{server.urls[0]}/api/v1/", headers=headers, timeout=10).status_code == 401


def test_a_reader_of_the_logs_is_disconnected_when_its_token_is_revoked(server: Server) -> None:
    form = {"client_id": "operator", "client_secret": server.secrets["operator"]}
    token = server.post("token", {**form, "grant_type": "client_credentials"}).json()
    headers = {"Authorization": f"Bearer {token['access_token']}"}
    url = f"{server.urls[0]}/api/v1/logs/tail"
    with requests.get(url, headers=headers, stream=True, timeout=10) as tail:
        lines = tail.iter_lines()
        next(lines)
        server.post("revoke", {**form, "token": token["access_token"]})

        deadline = time.monotonic() + 10.0
        for _ in lines:
            assert time.monotonic() < deadline


def test_logins_continue_at_other_nodes_after_a_crash(server: Server) -> None:
    nodes, leader = server.nodes, server.nodes.leader()
    token = server.tokens(server.code(), index=nodes.all.index(leader)).json()
    leader.kill()
    nodes.leader()  # Wait for a new leader.
    left = nodes.all.index(nodes.running[0])

    assert server.is_active(token["access_token"], left)
    page = {"client_id": "page"}
    form = {"grant_type": "refresh_token", "refresh_token": token["refresh_token"]}
    newer = server.post("token", page | form, left).json()
    assert server.is_active(newer["access_token"], left)
    assert server.post("revoke", page | {"token": newer["access_token"]}, left).ok
    eventually(lambda: not server.is_active(newer["access_token"], left), "it has ended")
