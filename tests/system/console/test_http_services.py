"""A registered HTTP service appears on its own page, on the map and in traces."""

import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import expect

import microos
from microos import blocking
from microos.http import HttpxTransport
from tests.support.processes import TIMEOUT, eventually
from tests.support.servers.browser import running_browser
from tests.system.console.pages import opened

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.browser]


def test_requests_to_a_registered_instance_are_shown_as_calls(tmp_path: Path) -> None:
    expect.set_options(timeout=1000 * TIMEOUT)
    settings = microos.Settings.local(data_dir=tmp_path)

    def run(*arguments: str) -> str:
        command = [str(Path(sys.executable).with_name("microos")), *arguments, f"--node={tmp_path}"]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT).strip()

    with (
        blocking.open(microos.Service("shop"), settings=settings) as node,
        running_browser() as browser,
    ):
        node.wait_ready(TIMEOUT)
        run("register", "rates", "http://127.0.0.1:9", "--id=rates-1", "--ttl=600")
        eventually(lambda: node.discovery.instances("rates"), "the instance is listed")
        transport = HttpxTransport(node, httpx.MockTransport(lambda _: httpx.Response(200)))
        with microos.span("checkout") as span:
            span.keep()
            httpx.Client(transport=transport).get("http://rates/euro")

        with opened(browser, run("console")) as page:
            page.get_by_label("Time range").select_option("300")
            expect(page.locator(".map .e")).to_have_count(1)
            page.locator(".map a[href^='#/services/rates']").click()
            row = page.get_by_role("row").filter(has_text="rates-1")
            expect(row).to_contain_text("ms")
            row.get_by_role("link").click()
            page.get_by_role("link", name="shop checkout", exact=True).click()
            expect(page.get_by_role("button", name="rates GET /* call")).to_be_visible()
