"""The console's login through a real OpenID provider, in a browser."""

from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

import microos
from microos import blocking
from microos._base.types import Address
from microos.auth import _oidc_discovery as discovery
from microos.http._server import HttpServer
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.support.servers.browser import running_browser
from tests.support.servers.provider import AUDIENCE, OpenIdProvider

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.browser]

TOKEN = "JSON.parse(sessionStorage['microos.login']).token"

INVALIDATE_TOKEN = """() => {
  const login = JSON.parse(sessionStorage['microos.login'])
  sessionStorage['microos.login'] = JSON.stringify({ ...login, token: 'not.valid.anymore' })
}"""


def test_a_user_logs_in_through_the_provider(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(discovery, "TIMEOUT", TIMEOUT)
    expect.set_options(timeout=1000 * TIMEOUT)
    address = Address("127.0.0.1", free_port())
    url = f"http://{address}/"
    with ExitStack() as stack:
        provider = stack.enter_context(OpenIdProvider(redirect=url))
        parameters = [f"resource={AUDIENCE}", "scope=openid orders:read"]
        oidc = provider.settings(console_client_id="console", console_parameters=parameters)
        node = stack.enter_context(blocking.open(settings=microos.Settings.local(oidc=oidc)))
        node.wait_ready(TIMEOUT)
        eventually(lambda: node.auth.verify(provider.token("bob")), "discovery succeeds")
        server = HttpServer(address)
        server.start(node)
        stack.callback(server.stop)
        page = stack.enter_context(running_browser()).new_page()
        page.set_default_timeout(1000 * TIMEOUT)
        page.route("https://**/*", lambda route: route.abort())  # The login page uses a web font.
        single_sign_on = page.get_by_role("button", name="Log in with single sign-on")

        response = page.goto(f"{url}#/nodes")
        assert response is not None
        policy = response.headers["content-security-policy"]
        assert f"connect-src 'self' {provider.issuer};" in policy

        # A response from another server is rejected, even with the right state.
        single_sign_on.click()
        page.get_by_placeholder("Enter any login").wait_for()
        page.goto(url)
        state = page.evaluate("JSON.parse(sessionStorage['microos.pending']).state")
        page.goto(f"{url}?code=stolen&state={state}&iss=https://other.example")
        expect(page.get_by_role("alert")).to_contain_text("different provider")

        single_sign_on.click()
        page.get_by_placeholder("Enter any login").fill("ann")
        page.get_by_placeholder("and password").fill("correct horse")
        page.get_by_role("button", name="Sign-in").click()
        page.get_by_role("button", name="Continue").click()
        expect(page.get_by_text("oidc:ann")).to_be_visible()
        assert page.url == f"{url}#/nodes"

        page.evaluate(INVALIDATE_TOKEN)
        page.reload()
        expect(page.get_by_text("oidc:ann")).to_be_visible()
        assert "microos:admin" in node.auth.verify(page.evaluate(TOKEN)).scopes
