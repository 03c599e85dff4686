"""Prometheus, the console and `doctor` during incidents, among embedded peers.

The tests of a topology share one cluster, one Prometheus and one browser, and independent incidents
overlap. Run pytest with `-s` to see how soon the overview showed each incident, which should be
within 30 seconds on an idle machine. To save screenshots, set `SCREENSHOTS` to a directory. With
`--scale 2`, the tests are repeated with daemons and clients.
"""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.support.processes import eventually
from tests.support.servers.browser import running_browser
from tests.system.console.pages import opened
from tests.system.incidents.deployment import PATIENCE, Deployment, deployed, node_name
from tests.system.incidents.prometheus import Prometheus, dashboard, dashboard_queries, prometheus

pytestmark = [
    pytest.mark.proc,
    pytest.mark.slow,
    pytest.mark.browser,
    pytest.mark.srv,
    pytest.mark.alone,
]


CLICKS_MAX = 3

VARIABLES = {"$job": "microos", "$service": ".+", "$instance": ".+", "$__rate_interval": "10m"}
"""What Grafana substitutes in the dashboard's queries for all services, over a long time range."""


class Incident(NamedTuple):
    """An incident, and what the on-call engineer should see of it."""

    play: Callable[[], AbstractContextManager[None]]
    check: str
    subject: str
    alert: str
    headline: str
    """A regular expression that matches its alert on the overview."""
    link: str
    """The link in that alert that leads to the cause."""
    cause: tuple[str | re.Pattern[str], ...]
    """Text that must be visible after following `link` and `clicks`."""
    clicks: tuple[str, ...] = ()
    """The selectors of any further elements to click."""

    @property
    def firing(self) -> str:
        return f"{self.alert} {self.subject}".strip()


class OnCall(NamedTuple):
    """A deployment, and the tools that watch it."""

    topology: str
    shop: Deployment
    prometheus: Prometheus
    page: Page

    def wait[T](self, condition: Callable[[], T], what: str) -> T:
        def poll() -> T:
            self.page.wait_for_timeout(250)  # The cluster needs the CPU more than the test does.
            return condition()

        return eventually(poll, what, timeout=PATIENCE)

    def wait_for_all_clear(self) -> None:
        headline = self.page.locator(".headline")
        expect(headline).to_contain_text("All services are healthy", timeout=1000 * PATIENCE)
        self.wait(lambda: not self.shop.doctor(), "doctor finds nothing")
        self.wait(lambda: not self.prometheus.alerts(""), "no alert is firing or pending")

    def screenshot(self, name: str) -> None:
        if folder := os.environ.get("SCREENSHOTS"):
            self.page.screenshot(path=Path(folder, f"{self.topology}-{name}.png"))

    def alert_of(self, incident: Incident) -> Locator:
        return self.page.locator("article.alert").filter(has_text=re.compile(incident.headline))

    @contextmanager
    def during(self, *incidents: Incident) -> Iterator[None]:
        """Start incidents, check that each tool reports them, run the block, and end them."""
        with ExitStack() as stack:
            started_at = time.monotonic()
            for incident in incidents:
                stack.enter_context(incident.play())
            unseen = {incident.check: incident for incident in incidents}

            def shows_all() -> bool:
                for check in [c for c, each in unseen.items() if self.alert_of(each).count()]:
                    print(f"{self.topology}: {check} after {time.monotonic() - started_at:.0f} s")
                    del unseen[check]
                return not unseen

            self.wait(shows_all, "the overview shows every incident")
            self.screenshot(f"overview-{incidents[0].check}")
            expected = {(incident.check, incident.subject) for incident in incidents}
            self.wait(lambda: expected <= verdict(self.shop.doctor()), f"doctor finds {expected}")
            for incident in incidents:
                self.find_cause(incident)
            alerts = {incident.firing for incident in incidents}
            self.wait(lambda: alerts <= self.prometheus.alerts(), f"{alerts} fire")
            yield

    def find_cause(self, incident: Incident) -> None:
        """Click from the overview to an incident's cause, and return to the overview."""
        assert 1 + len(incident.clicks) <= CLICKS_MAX
        self.alert_of(incident).get_by_role("link", name=incident.link, exact=True).click()
        expect(self.page.locator("article.alert")).to_have_count(0)
        for selector in incident.clicks:
            self.page.locator(selector).first.click()
        for text in incident.cause:
            expect(self.page.locator("main").get_by_text(text).first).to_be_visible()
        self.screenshot(incident.check)
        self.page.get_by_role("link", name="Overview").first.click()


def verdict(findings: list[dict[str, Any]]) -> set[tuple[str, str]]:
    return {(finding["check"], finding["subject"]) for finding in findings}


def critical(findings: list[dict[str, Any]]) -> list[str]:
    return [finding["check"] for finding in findings if finding["level"] == "critical"]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    topologies = ["embedded", "dedicated"][: metafunc.config.getoption("scale")]
    metafunc.parametrize("on_call", topologies, indirect=True, scope="module")


@pytest.fixture(scope="module")
def on_call(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[OnCall]:
    folder = tmp_path_factory.mktemp("incidents")
    expect.set_options(timeout=1000 * PATIENCE)
    with (
        deployed(folder, request.param) as shop,
        prometheus(folder, shop.http.values()) as server,
        running_browser() as browser,
    ):
        token = shop.entry.ask("console")["token"]
        with opened(browser, f"http://{shop.http['a']}/#token={token}") as page:
            yield OnCall(request.param, shop, server, page)


def test_nothing_fires_on_a_healthy_cluster_or_in_a_rolling_restart(on_call: OnCall) -> None:
    def mishaps(kind: str) -> float:
        found = on_call.prometheus.query(f'sum(shop_mishaps_total{{kind="{kind}"}})')
        return float(found[0]["value"][1]) if found else 0.0

    on_call.wait_for_all_clear()
    since = time.time()

    on_call.shop.restart_one_by_one()
    # At about one retry per second, this outlasts the `for` duration of every incident's alert.
    enough = mishaps("retried") + 20
    on_call.wait(lambda: min(mishaps("retried"), mishaps("rejected")) > enough, "calls go on")

    on_call.wait_for_all_clear()
    on_call.screenshot("healthy")
    assert on_call.prometheus.alerts(since=since) == set()

    page = on_call.page
    page.evaluate("location.hash = '#/services/stock'")
    attempts = page.locator("table:has(th:has-text('Failed attempts')) td:last-child")
    expect(attempts.filter(has_text=re.compile("[1-9]")).first).to_be_visible()
    expect(attempts.and_(page.locator(".error, .warn"))).to_have_count(0)
    on_call.screenshot("retried")
    page.get_by_role("link", name="Overview").first.click()


@pytest.mark.guarantee("monitoring", "The same findings everywhere")
def test_incidents_are_reported_explained_and_resolved(on_call: OnCall) -> None:
    shop, server = on_call.shop, on_call.prometheus
    slow, holder, shipping = map(node_name, (shop.slow, shop.holder, shop.shipping))
    incidents = (
        Incident(
            shop.service_down,
            check="service_down",
            subject="shipping",
            alert="MicroosServiceDown",
            headline="shipping is down",
            link="Service",
            cause=(shipping,),
        ),
        Incident(
            shop.failing_handler,
            check="error_rate",
            subject="payments",
            alert="MicroosHighErrorRate",
            headline="calls to payments",
            link="Failed traces",
            clicks=("main tbody a.cover",),
            cause=("in contact_bank", "the bank's certificate has expired"),
        ),
        Incident(
            shop.slow_instance,
            check="slow_instance",
            subject="stock",
            alert="MicroosSlowInstance",
            headline=f"[Ss]tock is slow on {slow}",
            link="Slow traces",
            clicks=("main tbody a.cover",),
            cause=(f"most of it in stock on {slow}",),
        ),
        Incident(
            shop.poison_event,
            check="failing_events",
            subject="mailer",
            alert="MicroosFailingEvents",
            headline="mailer is failing to handle 1 event",
            link="Consumer group",
            cause=("bob.example.com", "the address has no domain"),
        ),
        Incident(
            shop.dead_letter,
            check="dead_letters",
            subject="invoicer",
            alert="MicroosDeadLetters",
            headline="invoicer has 1 dead letter",
            link="Consumer group",
            cause=("Atlantis", "no tax rate is configured"),
        ),
        Incident(
            shop.stuck_lock,
            check="lock_held",
            subject="inventory",
            alert="MicroosLockStuck",
            headline=f"inventory has been held .* by {holder}",
            link="Lock",
            cause=(f"process {shop.holder.pid}",),
        ),
    )
    on_call.wait_for_all_clear()
    # A peer also had replicas, whose loss has a remedy of its own.
    is_peer = on_call.topology == "embedded"
    lost_replicas = {("node_down", shipping)} if is_peer else set()
    related = {f"MicroosNodeDown {shipping}"} if is_peer else set()
    since = time.time()

    with on_call.during(*incidents):
        expected = lost_replicas | {(incident.check, incident.subject) for incident in incidents}
        on_call.wait(lambda: verdict(shop.doctor()) <= expected, f"doctor finds only {expected}")
        for query in dashboard_queries():
            on_call.wait(partial(has_data, server, query), f"{query} returns data")
        for variable in dashboard()["templating"]["list"][1:]:
            assert has_data(server, variable["definition"].partition("(")[2].rpartition(",")[0])
    on_call.wait_for_all_clear()

    assert server.alerts(since=since) - related == {incident.firing for incident in incidents}


def has_data(server: Prometheus, query: str) -> bool:
    """Return whether a query of the dashboard has any value other than NaN."""
    for variable, value in VARIABLES.items():
        query = query.replace(variable, value)
    return any(series["value"][1] != "NaN" for series in server.query(query))


def test_a_lost_quorum_is_reported_explained_and_resolved(on_call: OnCall) -> None:
    incident = Incident(
        on_call.shop.lost_quorum,
        check="no_leader",
        subject="",
        alert="MicroosQuorumLost",
        headline="has no leader",
        link="Nodes",
        cause=("no response", re.compile("^dead$")),
    )
    on_call.wait_for_all_clear()
    since = time.time()

    with on_call.during(incident):
        fired = on_call.prometheus.alerts(since=since)
        on_call.wait(lambda: critical(on_call.shop.doctor()) == ["no_leader"], "it is the only one")
    on_call.wait(lambda: incident.firing not in on_call.prometheus.alerts(), "the alert resolves")

    # Most replicas of the bucket that orders writes to are gone too, which is only a warning.
    warnings = {f"{name} orders" for name in ("error_rate", "open_circuit", "MicroosSlowInstance")}
    assert fired - warnings == {incident.firing}
