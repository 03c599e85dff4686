"""The shop's service in Node, behind a real Traefik and called from Python, as things break."""

import os
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

import microos.blocking
import microos.trace
from microos.errors import MicroosError
from tests.support.environments import clean_environment
from tests.support.example_shop import SHOP
from tests.support.processes import CLUSTER, TIMEOUT, Processes, eventually, free_port
from tests.support.servers.programs import program

pytest.importorskip("playwright")

from playwright.sync_api import expect

from tests.support.servers.browser import running_browser
from tests.system.console.pages import SECRET, opened, show

pytestmark = [pytest.mark.proc, pytest.mark.srv, pytest.mark.browser]

WEBHOOK_SECRET = "whsec_" + b64encode(bytes(range(32))).decode()


class Deployment:
    """Three daemons, the Python services, Traefik, and whichever instances a test starts."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self.http = stack.enter_context(httpx.Client(timeout=TIMEOUT, trust_env=False))
        self.orders: list[str] = []

        allowed = {"MICROOS_DISCOVERY__ALLOWED_NETWORKS": "127.0.0.1/32"}
        self.daemons = stack.enter_context(Processes(folder, **SECRET, **allowed))
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        for daemon, address in zip(self.daemons.make(3), addresses, strict=True):
            daemon.start("--http", address)
        self.daemons.wait_until_formed()
        self.apis = [f"http://{each}/api/v1" for each in addresses]
        self.console = f"http://{addresses[0]}"

        settings = microos.Settings.local(cluster=CLUSTER, secret=SECRET["MICROOS_SECRET"])
        client = microos.blocking.open(settings=settings, seeds=self.daemons.seeds, client=True)
        self.node = stack.enter_context(client)
        self.node.wait_ready(TIMEOUT)
        self._token = self.token("points", "microos:register:points", "microos:event:read")

        for names in (["rewards"], ["orders", "stock"]):
            self._start(
                clean_environment("docs/guides/http-services.md").bin / "microos",
                *("run", *(f"shop.{name}:service" for name in names)),
                *("--client", "--cluster", CLUSTER, "--join", ",".join(self.daemons.seeds)),
                PYTHONPATH=str(SHOP),
                **SECRET,
            )
        secret = self._account("traefik", "microos:service:read")
        front_door = f"127.0.0.1:{free_port()}"
        self.front_door = f"http://{front_door}"
        self._start(
            program("traefik"),
            f"--providers.http.endpoint=http://traefik:{secret}@{addresses[0]}/api/v1/traefik",
            *("--providers.http.pollInterval=500ms", "--providers.providersThrottleDuration=0"),
            f"--entryPoints.web.address={front_door}",
            "--global.checkNewVersion=false",
        )

    def _start(self, *command: str | Path, **variables: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, cwd=self._folder, env=os.environ | variables)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def _account(self, name: str, *scopes: str) -> str:
        return self.node.auth.accounts.create(name, scopes=scopes, timeout=TIMEOUT)

    def token(self, name: str, *scopes: str) -> str:
        secret = self._account(name, *scopes)
        return eventually(lambda: self.node.auth.issue(name, secret), "it logs in").access_token

    def request(self, method: str, id: str, body: Any = None, *, daemon: int = 0) -> None:
        url = f"{self.apis[daemon]}/services/points/instances/{id}"
        headers = {"Authorization": f"Bearer {self._token}"}

        def is_answered() -> bool:
            response = self.http.request(method, url, json=body, headers=headers)
            # A repeated DELETE may find that its first attempt has succeeded.
            assert not response.is_client_error or response.status_code == 404, response.text
            return not response.is_server_error

        eventually(is_answered, f"{method} {url} is answered")

    def start_points(
        self, id: str, version: str, daemon: int, **variables: str
    ) -> subprocess.Popen[bytes]:
        port = str(free_port())
        server = SHOP / "points" / "server.mjs"
        process = self._start(
            program("node"), server, PORT=port, WEBHOOK_SECRET=WEBHOOK_SECRET, **variables
        )
        registration = {
            "url": f"http://127.0.0.1:{port}",
            "version": version,
            "labels": {"traefik.enable": "true"},
            "health": "/healthz",
            "interval": 2,
            "subscriptions": [{"topics": ["order.placed"], "group": "points", "path": "/events"}],
            "secret": WEBHOOK_SECRET,
        }
        self.request("PUT", id, registration, daemon=daemon)
        return process

    def healthy(self) -> set[str]:
        instances = self.node.discovery.instances("points")
        return {each.name for each in instances if each.health == "passing"}

    def call(self, endpoint: str, *arguments: object) -> Any:
        return self.node.call(microos.remote(endpoint, returns=Any), *arguments)

    def order(self, count: int) -> None:
        """Place some orders, each of which earns one point."""
        for _ in range(count):
            cart = {"id": f"o-{len(self.orders)}", "item": "pen"}
            eventually(partial(self.call, "orders.place", cart, "ann"), "the order is placed")
            self.orders.append(cart["id"])

    def through_traefik(self) -> set[int | str]:
        """Return the distinct answers to several requests: Ann's points, or else a status."""
        with suppress(httpx.TransportError):  # Traefik is still starting.
            responses = [self.http.get(f"{self.front_door}/points/customers/ann") for _ in range(8)]
            return {r.json()["points"] if r.is_success else str(r.status_code) for r in responses}
        return set()

    def wait_for_answers(self, *expected: int | str) -> None:
        eventually(
            lambda: self.through_traefik() == {*expected},
            f"Traefik gives {expected}",
            timeout=4 * TIMEOUT,
        )


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Deployment]:
    with ExitStack() as stack:
        yield Deployment(tmp_path, stack)


def test_a_service_in_node_loses_no_event_to_a_kill_or_a_broken_version(shop: Deployment) -> None:
    first = shop.start_points("a", "1.0", daemon=2)
    second = shop.start_points("b", "1.0", daemon=2)
    eventually(lambda: shop.healthy() == {"a", "b"}, "both instances pass their checks")
    eventually(lambda: {"rewards", "stock"} <= {*shop.node.discovery.services()}, "Python is up")
    eventually(lambda: shop.call("stock.fill", "pen", 1000, 100), "the shop is stocked")
    shop.order(10)
    shop.wait_for_answers(10)
    forged = {"data": {"id": "x", "customer": "ann", "total_cents": 10_000}}
    assert shop.http.post(f"{shop.front_door}/points/events", json=forged).status_code == 401
    check_the_console(shop)

    # An instance dies, and so does the daemon that took both registrations.
    first.kill()
    shop.daemons.all[2].kill()
    shop.order(10)
    eventually(lambda: shop.healthy() == {"b"}, "the dead instance is out of rotation")
    shop.wait_for_answers(20)

    # The new version passes its check, but can't reach its data. Traefik's requests don't count.
    shop.node.routes.split("points", {"2.0": 0.5}, timeout=TIMEOUT)
    canary = shop.start_points("c", "2.0", daemon=0, POINTS_DATA=f"{os.devnull}/points")
    shop.wait_for_answers(20, "500")
    shop.order(10)

    def is_rolled_back() -> bool:
        with suppress(MicroosError):
            shop.call("rewards.tier", "ann")
        return shop.node.routes.all() == {"points": {"2.0": 0.0}}

    eventually(is_rolled_back, "the canary is rolled back", timeout=4 * TIMEOUT)
    shop.wait_for_answers(30)
    assert shop.node.events.dead_letters("points") == []

    # Traefik accepts a service without servers, and then a configuration without services.
    second.kill()
    canary.kill()
    shop.wait_for_answers("503")
    for id in "abc":
        shop.request("DELETE", id)
    shop.wait_for_answers("404")


def check_the_console(shop: Deployment) -> None:
    def traced_call() -> str:
        with microos.span("visit") as span:
            span.keep()
            assert shop.call("rewards.tier", "ann") == "basic"
            return microos.trace.headers()["traceparent"].split("-")[1]

    trace_id = eventually(traced_call, "Python calls Node")
    expect.set_options(timeout=1000 * TIMEOUT)
    url = f"{shop.console}/#token={shop.token('viewer', 'microos:admin:read')}"
    with running_browser() as browser, opened(browser, url) as page:
        page.add_locator_handler(
            page.get_by_role("button", name="Show all"), lambda button: button.click()
        )
        show(page, "overview")
        # Pointing at a service dims all that have no edge to it.
        points = page.locator(".map a[href='#/services/points']")
        expect(page.locator(".map a", has_text="consumed by points")).to_be_visible()

        def has_edge_from_rewards() -> bool:
            points.hover()
            is_dimming = page.locator(".map a.off[href='#/services/stock']").count()
            return bool(is_dimming and page.locator(".map a:not(.off)[href$='/rewards']").count())

        eventually(has_edge_from_rewards, "the map has the edge")

        page.evaluate("id => { location.hash = '#/traces/' + id }", trace_id)
        expect(page.locator(".waterfall")).to_contain_text("rewards tier handler")
        expect(page.locator(".waterfall")).to_contain_text("points GET /*/* call")
