"""A peering on the console's map and service pages."""

import re
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import expect

import microos
from microos import blocking
from tests.support.processes import CLUSTER, TIMEOUT, Processes, free_port, persistently
from tests.support.servers.browser import running_browser
from tests.system.console.pages import LAYOUT_PROBLEMS, SECRET, opened, show

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.browser]

rate = microos.Service("rate")


@rate.rpc
def quote(divisor: int = 1) -> float:
    return 1.1 / divisor


class Provider(Processes):
    cluster = "us"


def token_of(node: blocking.Node) -> str:
    node.auth.accounts.create("ann", secret="correct horse", scopes=["microos:admin"])
    return node.auth.issue("ann", "correct horse", ttl=3600).access_token


def test_the_map_shows_a_peering_until_and_after_it_fails(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    provider_address = f"127.0.0.1:{free_port()}"
    expect.set_options(timeout=1000 * TIMEOUT)
    options: dict[str, Any] = {"secret": SECRET["MICROOS_SECRET"], "client": True}
    local = microos.Settings.local
    shared: dict[str, Any] = {"services": ["rate"], "topics": ["order.*"]}
    (tmp_path / "us").mkdir()

    with (
        Processes(tmp_path, **SECRET) as eu,
        Provider(tmp_path / "us", **SECRET) as us,
        running_browser() as browser,
    ):
        eu.form(1, "--http", address)
        us.form(1, "--http", provider_address)
        with (
            blocking.open(rate, settings=local(cluster="us", **options), seeds=us.seeds) as rates,
            blocking.open(
                settings=local(cluster=CLUSTER, name="shop", **options), seeds=eu.seeds
            ) as shop,
        ):
            credential = us.all[0].ask("peering.export", name="eu", **shared)["credential"]
            urls = [f"http://{provider_address}"]
            eu.all[0].ask("peering.add", name="us", urls=urls, credential=credential, **shared)
            persistently(lambda: shop.call(quote), "a call to the other cluster")
            us.all[0].ask("peering.export", name="asia", services=["rate"])

            with opened(browser, f"http://{provider_address}/#token={token_of(rates)}") as page:
                for importer in ("peering eu", "peering asia"):
                    expect(page.get_by_role("link", name=f"{importer}: importer")).to_be_visible()
                # Once the call has been counted, it is the importer's, and not the relaying node's.
                expect(page.locator(".map text.lab")).to_have_count(1)
                expect(page.locator(".map a")).to_have_count(4)  # They and rate, and the topic.

            with opened(browser, f"http://{address}/#token={token_of(shop)}") as page:
                box = page.locator(".map a", has_text="peering us")
                expect(box).to_contain_text(re.compile(r"connected\s*[\d.]+ ms, lag 0 s"))
                expect(page.locator(".map path.e")).to_have_count(2)  # shop → rate → us
                show(page, "services/rate")
                instance = page.get_by_role("row", name="cluster us, via")
                expect(instance.get_by_role("img", name="alive")).to_be_visible()
                for _ in range(5):
                    with pytest.raises(microos.RemoteError):
                        shop.call(quote, 0)
                expect(instance.get_by_role("img", name="warning")).to_be_visible()

                us.all[0].kill()
                show(page, "overview")
                expect(box).to_contain_text("down")
                expect(box).to_have_class(re.compile("error"))
                expect(page.locator("main")).to_contain_text("Peering us is down")
                for width in (390, 1440):
                    page.set_viewport_size({"width": width, "height": 900})
                    assert page.evaluate(LAYOUT_PROBLEMS) == []
