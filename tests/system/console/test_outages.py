"""A failing health check and a service that is down, in the console."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

import microos
from microos import blocking
from tests.support.processes import CLUSTER, TIMEOUT, Processes, free_port
from tests.support.servers.browser import running_browser
from tests.system.console.pages import LAYOUT_PROBLEMS, SECRET, opened, show

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.browser]

ERROR = "the certificate of <b>bank.example.com</b> has expired"


def check_layout(page: Page) -> None:
    for width in (390, 1440):
        page.set_viewport_size({"width": width, "height": 900})
        assert page.evaluate(LAYOUT_PROBLEMS) == [], page.url


def test_an_operator_follows_a_service_from_a_failing_check_to_its_removal(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    expect.set_options(timeout=1000 * TIMEOUT)
    settings = microos.Settings.local(cluster=CLUSTER, secret=SECRET["MICROOS_SECRET"])
    payments = microos.Service("payments")

    @payments.check
    def bank() -> None:
        raise ConnectionError(ERROR)

    with (
        Processes(tmp_path, **SECRET) as nodes,
        running_browser() as browser,
    ):
        nodes.form(1, "--http", address)
        url, scopes = f"http://{address}/", ["microos:admin"]
        with blocking.open(settings=settings, seeds=nodes.seeds, client=True) as admin:
            admin.auth.accounts.create("ann", secret="correct horse", scopes=scopes, user=True)
            admin.auth.accounts.create("console", secret="", login_scopes=scopes, redirects=[url])
        # The service's page keeps refreshing, so a request may arrive just after it was forgotten.
        with opened(browser, url, " 404 .*/services/payments") as page:
            page.get_by_role("button", name="Log in with an account").click()
            page.get_by_label("Name").fill("ann")
            page.get_by_label("Password").fill("correct horse")
            page.get_by_role("button", name="Log in and allow").click()
            main = page.locator("main")

            with blocking.open(payments, settings=settings, seeds=nodes.seeds, client=True) as node:
                expect(main).to_contain_text(f"Check bank on {node.name} ({ERROR})")
                for route in ("services/payments", f"nodes/{node.name}"):
                    page.evaluate("route => { location.hash = '#/' + route }", route)
                    expect(page.locator("h1")).to_contain_text(route.partition("/")[0].title())
                    expect(page.get_by_role("row", name="payments.bank")).to_contain_text(ERROR)
                    check_layout(page)

            show(page, "services")
            expect(page.get_by_role("row", name="payments")).to_contain_text("went down")
            check_layout(page)
            show(page, "services/payments")
            expect(main).to_contain_text(re.compile("service payments is down", re.IGNORECASE))
            check_layout(page)
            page.get_by_role("button", name="Forget service").click()
            expect(main).to_contain_text("No services yet")
            assert nodes.all[0].services() == []
