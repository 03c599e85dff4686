"""The web console in a browser, with a real cluster under load.

All tests share one cluster and one browser. With `--scale 2`, the cluster has nine nodes, and each
page is checked in both themes at each size.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, Page, Route, expect

import microos
from microos import blocking
from microos._base.types import Address
from microos.errors import ShutdownError
from microos.http._server import HttpServer
from microos.settings import ShutdownSettings
from tests.support.processes import CLUSTER, TIMEOUT, Processes, free_port
from tests.support.servers.browser import running_browser
from tests.system.console import shop as shop_program
from tests.system.console.pages import LAYOUT_PROBLEMS, SECRET, opened, show

pytestmark = [
    pytest.mark.proc,
    pytest.mark.slow,
    pytest.mark.browser,
    pytest.mark.xdist_group("console"),  # Run in one worker, so that the cluster starts only once.
]

PAGES = (
    *("overview", "services", "services/orders", "nodes", "traces", "logs", "events"),
    *("tasks", "metrics", "config", "locks", "store", "databases", "access"),
)

HOSTILE_PAGES = ("logs", "events", "tasks", "config", "store", "databases")
"""The pages that display `shop.HOSTILE`."""

LOOKS: Any = (("light", 1440), ("dark", 390), ("dark", 1440), ("light", 390))
"""Pairs of theme and window width. Only the first two run without `--scale 2`."""

limits = microos.Service("limits")


@limits.rpc
def double(number: int, unit: str = "s") -> str:
    return f"{2 * number} {unit}"


class Console(NamedTuple):
    node: Any
    """The `microos.blocking` node that serves the console."""
    others: Processes
    shop: subprocess.Popen[str]
    url: str
    browser: Browser
    page: Page
    """The console URL, including the node's token."""


@pytest.fixture(scope="module")
def console(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Console]:
    directory, address = tmp_path_factory.mktemp("console"), f"127.0.0.1:{free_port()}"
    settings = microos.Settings.local(
        cluster=CLUSTER,
        name="entry",
        bind=address,
        data_dir=directory / "entry",
        secret=SECRET["MICROOS_SECRET"],
        shutdown=ShutdownSettings(drain_timeout=1.0),
    )
    expect.set_options(timeout=1000 * TIMEOUT)
    others = Processes(directory, **SECRET)
    count = 2 if request.config.getoption("scale") == 1 else 7
    others.make(count, "--join", address)
    seeds = (*others.seeds, address)
    # The other nodes are killed first, so this one may be unable to hand over its keys.
    with suppress(ShutdownError), ExitStack() as stack:
        node = stack.enter_context(blocking.open(limits, settings=settings, seeds=seeds))
        stack.enter_context(others)
        for process in others.all:
            process.start()
        shop = stack.enter_context(shop_node(directory, seeds))
        browser = stack.enter_context(running_browser())
        node.wait_ready()
        server = HttpServer(Address("127.0.0.1", 0))
        server.start(node)
        stack.callback(server.stop)
        assert shop.stdout is not None
        assert shop.stdout.readline() == "ready\n"
        url = f"http://{server.address}/"
        page = stack.enter_context(opened(browser, f"{url}#token={node.http_token}"))
        yield Console(node, others, shop, url, browser, page)


@contextmanager
def shop_node(directory: Path, seeds: tuple[str, ...]) -> Iterator[subprocess.Popen[str]]:
    """Run `shop.py`, which prints `ready`, for the duration of the block."""
    command = [sys.executable, shop_program.__file__, "shop-1", str(directory), *seeds]
    environment = {**os.environ, **SECRET}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            yield process
        finally:
            process.kill()


def test_each_page_is_readable_and_accessible_and_escapes_stored_strings(
    console: Console, scale: int, request: pytest.FixtureRequest
) -> None:
    page = console.page
    request.addfinalizer(lambda: page.emulate_media(color_scheme="light"))
    request.addfinalizer(lambda: page.set_viewport_size({"width": 1440, "height": 900}))
    page.evaluate(AXE_SCRIPT)
    for route in PAGES:
        show(page, route)
        if route in HOSTILE_PAGES:
            expect(page.get_by_text("<script>").first).to_be_attached()
        for theme, width in LOOKS[: 2 * scale]:
            page.emulate_media(color_scheme=theme)
            page.set_viewport_size({"width": width, "height": 900})
            where = f"{route}, {theme}, {width} pixels"
            assert page.evaluate(LAYOUT_PROBLEMS) == [], where
            assert page.locator("main script, main img").count() == 0, where
            if width == 1440 or scale > 1:  # Axe is slow.
                # Everything outside `main` is the same on every page.
                root = "html" if route == PAGES[0] else "main"
                assert page.evaluate(SERIOUS, root) == [], where


SERIOUS = """async root => {
  const similar = ['tr:nth-child(n + 13)', '.logs > :nth-child(n + 13)', '.dots a']
  const parts = { include: [root], exclude: similar }
  const { violations } = await axe.run(parts, { resultTypes: ['violations'] })
  return violations.filter(each => ['serious', 'critical'].includes(each.impact))
    .map(each => [each.id, each.nodes[0].html])
}"""
"""A JavaScript function that returns serious accessibility violations. It checks only the first
twelve rows of long lists.
"""


def test_new_log_lines_appear_without_a_gap(console: Console) -> None:
    page = console.page
    show(page, "logs")
    page.mouse.move(0, 0)  # The list is paused while the pointer is over it.
    lines = page.locator(".logs .tx").filter(has_text="order placed")
    expect(lines.first).not_to_have_text(lines.first.text_content() or "")
    numbers = [int(text.partition("order=")[2]) for text in lines.all_text_contents()]
    assert numbers == list(range(numbers[0], numbers[-1] - 1, -10))  # Every tenth order is logged.


@pytest.mark.gate
def test_a_trace_a_key_and_a_record_show_their_details(console: Console) -> None:
    page = console.page
    show(page, "traces")
    page.locator("main tbody a.cover").first.click()
    expect(page.locator(".headline")).to_have_text(
        re.compile(r"(Completed in|Failed after) [\d.]+ m?s")
    )
    expect(page.locator(".waterfall .ba.crit, .waterfall .ba.error").first).to_be_attached()

    show(page, "store/carts")
    expect(page.get_by_text("primary")).to_be_visible()

    show(page, "databases")
    ids = page.locator("main tbody td.strong")
    first = ids.first.text_content() or ""
    page.get_by_label("Record ID").fill(first)
    expect(ids).to_have_text([first])


def test_a_failed_trace_shows_its_traceback_and_its_spans_collapse(console: Console) -> None:
    page = console.page
    page.evaluate("location.hash = '#/traces?errors=1&service=payments&node=shop-1&text=bank'")
    page.locator("main tbody tr", has_text="does not answer").locator("a.cover").first.click()
    expect(page.locator(".headline")).to_contain_text("payments.charge failed on shop-1")
    expect(page.locator(".traceback")).to_contain_text("in charge")
    page.evaluate(AXE_SCRIPT)
    assert page.evaluate(SERIOUS, "main") == []
    assert page.evaluate(LAYOUT_PROBLEMS) == []

    spans = page.locator(".waterfall .sp")
    spans.first.focus()
    page.keyboard.press("ArrowDown")
    page.keyboard.press("ArrowLeft")
    expect(spans).to_have_count(2)
    page.get_by_role("button", name="Children of attempt", expanded=False).press("Enter")
    expect(spans).to_have_count(9)


def test_the_keyboard_reaches_everything(console: Console) -> None:
    page, keyboard = console.page, console.page.keyboard
    title = page.locator("h1 > .truncate")
    show(page, "overview")
    keyboard.press("g")
    keyboard.press("s")
    expect(title).to_have_text("Services")
    page.get_by_role("link", name="orders").wait_for()
    keyboard.press("j")
    keyboard.press("Enter")
    expect(title).to_have_text(re.compile("db.shop|limits|orders|payments|stock"))

    keyboard.press("Control+k")
    expect(page.get_by_role("combobox", name="Command palette")).to_be_focused()
    keyboard.type("carts")
    page.get_by_role("option", name="carts", selected=True).wait_for()
    keyboard.press("Enter")
    expect(title).to_have_text("carts")
    page.get_by_label("Key prefix").wait_for()
    keyboard.press("/")
    keyboard.type("customer-5")
    expect(page.locator("main tbody a.cover")).to_have_count(11)

    # Starting from the first element, the Tab key reaches every control.
    page.evaluate(
        """() => {
          document.activeElement.blur()
          window.reached = []
          addEventListener('focusin', event => reached.push(event.target.textContent))
        }"""
    )
    for _ in range(60):
        keyboard.press("Tab")
    reached = set(page.evaluate("reached"))
    assert reached >= {"Skip to content", "Go to…Ctrl K", "Access", "Toggle theme", "sessions"}
    assert "customer-59" in reached


@pytest.mark.gate
def test_an_account_changes_the_config_and_calls_an_endpoint(console: Console) -> None:
    node, page = console.node, console.page
    node.auth.accounts.create("ann", secret="correct horse", scopes=["microos:admin"], user=True)
    node.auth.accounts.create(
        "console", secret="", login_scopes=["microos:admin"], redirects=[console.url]
    )
    node.config.set("quota", {"per_minute": 600})
    node.config.value("quota", dict[str, int])  # This application declares the type.
    show(page, "overview")
    page.clock.install()
    page.get_by_role("button", name="Log in").click()
    page.get_by_label("URL or token").fill(f"{console.url}#token=expired")
    page.get_by_role("button", name="Open").click()
    expect(page.get_by_role("alert")).to_contain_text("token or session is invalid")
    token = page.get_by_label("URL or token")
    token.fill("new")
    page.clock.fast_forward(2000)  # A logged-in page reconnects after a second.
    expect(token).to_have_value("new")
    page.get_by_role("button", name="Log in with an account").click()
    page.get_by_label("Name").fill("ann")
    page.get_by_label("Password").fill("correct horse")
    page.get_by_role("button", name="Log in and allow").click()
    expect(page.locator("h1")).to_have_text("Overview")

    show(page, "config/quota")
    page.get_by_label("Value of quota").fill('{"per_minute": "many"}')
    expect(page.locator("main .error")).to_contain_text("Expected `int`, got `str`")
    expect(page.get_by_role("button", name="Review")).to_be_disabled()
    page.get_by_label("Value of quota").fill('{"per_minute": 900}')
    page.get_by_role("button", name="Review").click()
    expect(page.get_by_role("group", name="Diff")).to_contain_text("900")
    page.get_by_label("Reason").fill("more orders")
    # A concurrent change lands first, and this edit must not silently overwrite it.
    node.config.set("quota", {"per_minute": 700}, reason="earlier")
    save = page.get_by_role("button", name="Save version")
    expect(save).to_be_disabled()
    page.get_by_role("button", name="Overwrite").click()
    save.click()
    expect(page.get_by_text("Version 3 saved.")).to_be_visible()
    newest = node.config.history("quota")[0]
    assert (newest.value, newest.reason) == ({"per_minute": 900}, "more orders")
    assert newest.author.startswith("ann@")

    show(page, "services/limits")
    page.get_by_role("button", name="Try double").click()
    page.get_by_label("number").fill("21")
    call = page.get_by_role("button", name="Call", exact=True)
    expect(call).to_be_disabled()
    page.get_by_label("to confirm").fill("limits.double")
    call.click()
    expect(page.get_by_text('"42 s"')).to_be_visible()

    # A repeated key is left for the API to refuse. The browser would log that response as an
    # error, which fails the test, so the node gets a valid body instead.
    valid = '{"arguments": {"number": 4}, "timeout_s": 5}'
    sent: list[str] = []

    def replace_body(route: Any) -> None:
        sent.append(route.request.post_data)
        route.continue_(post_data=valid)

    page.route("**/calls/limits.double", replace_body)
    page.get_by_label("number").fill('{"a": 1, "a": 2}')
    call.click()
    expect(page.get_by_text('"8 s"')).to_be_visible()
    assert '{"a": 1, "a": 2}' in sent[0]


def test_a_poison_event_is_one_click_from_the_overview_and_can_be_skipped(
    console: Console,
) -> None:
    node, refunds = console.node, microos.Service("refunds")

    @refunds.on("refund.requested", group="refunds", durable=True, attempts=1000)
    def refund(order: dict[str, Any]) -> None:
        order["iban"]

    secret = node.auth.accounts.create("on-call", scopes=["microos:admin"])
    token = node.auth.issue("on-call", secret).access_token
    settings = microos.Settings.local(cluster=CLUSTER, secret=SECRET["MICROOS_SECRET"])
    with (
        blocking.open(refunds, settings=settings, seeds=[node.address], client=True),
        opened(console.browser, f"{console.url}#token={token}") as page,
    ):
        node.events.topic("refund.requested").publish(
            {"id": 2**60 + 1, "note": shop_program.HOSTILE}, key="r-1"
        )
        expect(page.locator(".map a.warn", has_text="consumed by refunds")).to_be_visible()
        expect(page.locator(".map a[href='#/services/refunds']")).to_be_visible()
        expect(page.locator(".map a[href*='microos.task']")).to_have_count(0)
        page.locator("a[href='#/events/groups/refunds']").first.click()
        failing, dead = (
            page.get_by_role("region", name=n) for n in ("Failing events", "Dead letters")
        )
        expect(failing).to_contain_text("KeyError: 'iban'")
        expect(failing).to_contain_text(str(2**60 + 1))
        page.evaluate(AXE_SCRIPT)
        assert page.evaluate(LAYOUT_PROBLEMS) == page.evaluate(SERIOUS, "main") == []
        assert page.locator("main script, main img").count() == 0

        failing.get_by_role("button", name="Skip").click()
        page.get_by_role("button", name="Move to dead letters").click()
        dead.get_by_role("link", name="Open trace").click()
        expect(page.locator(".waterfall")).to_contain_text("handler")
        page.go_back()
        dead.get_by_role("button", name="Discard").click()
        page.get_by_role("button", name="Discard dead letter").click()
        expect(dead).to_contain_text("None.")
        expect(failing).to_contain_text("None.")

        node.events.topic("refund.requested").publish_many([{}, {}], keys=["r-2", "r-3"])
        expect(failing.get_by_role("button", name="Skip")).to_have_count(2)
        for failure in node.events.failing("refunds"):
            node.events.skip("refunds", failure.id, dead_letter=True)
        dead.get_by_role("button", name="Discard all").click()
        page.get_by_role("button", name="Discard dead letters").click()
        expect(dead).to_contain_text("Dead letters discarded: 2.")
    node.events.delete_group("refunds")


def test_a_large_cluster_is_readable(console: Console) -> None:
    page = console.page
    page.route("**/api/v1/*", fake_large_cluster)
    page.reload()
    for route in ("overview", "services", "nodes"):
        show(page, route)
        expect(page.get_by_text("200 nodes").first).to_be_visible()
        assert page.evaluate(LAYOUT_PROBLEMS) == [], route
    page.unroute("**/api/v1/*")
    page.reload()


@pytest.mark.parametrize("has_move_before", [True, False])
def test_reordering_a_table_keeps_the_focus_and_the_scroll_position(
    console: Console, has_move_before: bool
) -> None:
    with opened(console.browser, f"{console.url}#token={console.node.http_token}") as page:
        if not has_move_before:  # As in Safari.
            page.evaluate("delete Element.prototype.moveBefore")
        serve(page, "services[?]span=900", SERVICES)
        serve(page, "services[?]span=300", [*SERVICES[1:], SERVICES[0]])
        show(page, "services")
        link = page.get_by_role("link", name="service-0")
        link.focus()
        page.evaluate("document.documentElement.style.overflowAnchor = 'none'; scrollTo(0, 300)")

        page.get_by_label("Time range").evaluate(
            "select => { select.value = 300; select.dispatchEvent(new Event('change')) }"
        )

        expect(page.locator("main .cover").last).to_have_text("service-0")
        expect(link).to_be_focused()
        assert page.evaluate("scrollY") == 300


def test_control_characters_are_visible_and_links_cannot_run_scripts(console: Console) -> None:
    link = {"label": "Details", "href": " java\tscript:alert(1)"}
    alert = {**ALERT, "title": "a\u202eb\x1b", "links": [link]}
    with opened(console.browser, f"{console.url}#token={console.node.http_token}") as page:
        show(page, "locks")
        serve(page, "overview", {**LARGE["overview"], "alerts": [alert]})

        show(page, "overview")

        expect(page.locator(".headline")).to_have_text(r"a\u202eb\u001b.")
        assert page.get_by_text("Details").get_attribute("href") is None


def test_the_access_page_explains_permissive_mode(console: Console) -> None:
    with opened(console.browser, f"{console.url}#token={console.node.http_token}") as page:
        serve(page, "access", {"mode": "permissive", "accounts": [], "rules": []})

        show(page, "access")

        expect(page.locator("main")).to_contain_text("nothing is denied")


def test_the_time_range_survives_links_reloads_and_the_back_button(console: Console) -> None:
    with opened(console.browser, f"{console.url}#token={console.node.http_token}") as page:
        select = page.get_by_label("Time range")
        select.select_option("3600")
        page.get_by_role("link", name=re.compile("^Services")).first.click()
        page.get_by_role("link", name="orders", exact=True).click()
        expect(page).to_have_url(f"{console.url}#/services/orders?range=3600")
        page.reload()
        expect(select).to_have_value("3600")
        page.locator("main").get_by_role("link", name="Logs", exact=True).click()
        expect(page).to_have_url(f"{console.url}#/logs?service=orders&range=3600")
        select.select_option("900")
        expect(page).to_have_url(f"{console.url}#/logs?service=orders")
        page.go_back()
        expect(select).to_have_value("3600")


def test_missing_data_is_a_gap(console: Console) -> None:
    series = [{"name": "calls", "points": [None, 1, 0, None, 2, None]}]
    chart = {"name": "calls.rate", "unit": "/s", "description": "Calls", "series": series}
    with opened(console.browser, f"{console.url}#token={console.node.http_token}") as page:
        serve(
            page, "metrics[?]span=900", {"from": 0, "to": 1, "charts": [chart], "annotations": []}
        )
        page.goto(f"{console.url}#/metrics")
        expect(page.locator(".chart .l")).to_have_attribute(
            "d", re.compile("^M[^ML]+L[^ML]+M[^ML]+$")
        )
        expect(page.locator(".legend b")).to_have_text("\N{EN DASH}")


def test_application_metrics_are_shown_in_total_and_per_instance(console: Console) -> None:
    show(console.page, "metrics")
    metric = console.page.locator("#application-metrics tbody", has_text="items_sold")
    expect(metric.locator("td.n").first).to_have_text(re.compile("^[1-9]"))

    metric.get_by_role("button").click()

    expect(metric.locator("tr", has_text="orders/0")).to_contain_text("shop-1")
    expect(metric).to_contain_text('{item="')


def test_the_histogram_counts_the_log_lines_of_the_time_range(console: Console) -> None:
    line = {"logger": "shop", "text": "sold", "fields": {}, "trace": "", "node": "a"}
    ages = [(901, "info"), (900, "info"), (440, "critical"), (439, "info"), (-1, "error")]
    lines = [{**line, "time": NOW - age, "level": level} for age, level in ages]
    with opened(console.browser, f"{console.url}#token={console.node.http_token}") as page:
        serve(page, "logs[?]", {"lines": lines})

        show(page, "logs")

        bars = page.locator(".bars i").evaluate_all(
            "bars => bars.map(bar => [...bar.children].map(part => part.style.height).join(' '))"
        )
    # Each bar stacks errors, then other lines. Future timestamps land in the last bar.
    displayed = {index: bar for index, bar in enumerate(bars) if bar != "0% 0%"}
    assert displayed == {0: "0% 50%", 30: "50% 50%", 59: "50% 0%"}


def test_locks_show_the_state_of_their_holders(console: Console) -> None:
    owner = {"namespace": "default", "age": 5.0, "host": "a", "pid": 7, "token": 1, "waiters": 0}
    owners = [{**owner, "name": f"of-{node}", "node": node} for node in ("entry", "departed")]
    with opened(console.browser, f"{console.url}#token={console.node.http_token}") as page:
        serve(page, "locks", owners)

        show(page, "locks")

        for node, state in ("entry", "alive"), ("departed", "left"):
            icon = page.get_by_role("row", name=f"of-{node}").get_by_role("img")
            expect(icon).to_have_attribute("aria-label", state)
        expect(page.locator("main .note.warn")).to_contain_text(["departed has left"])


def test_tasks_can_be_filtered_retried_cancelled_and_deleted(console: Console) -> None:
    secret = console.node.auth.accounts.create("tess", scopes=["microos:admin"])
    token = console.node.auth.issue("tess", secret, ttl=3600).access_token
    refresh_after_delete = " 404 .*/tasks/receipt%2F0"  # The dialog polls until it has closed.
    with opened(console.browser, f"{console.url}#token={token}", refresh_after_delete) as page:
        dialog = page.get_by_role("dialog")
        show(page, "tasks")
        expect(page.get_by_role("row", name="orders.close_books")).to_contain_text("0 3 * * *")
        expect(page.locator("main .note.warn")).to_contain_text("invoices.print has no workers")
        expect(page.get_by_role("row", name="receipt/1")).to_contain_text("failed")

        page.get_by_role("link", name="receipt/2").click()
        expect(dialog).to_contain_text('{"order":2,')
        dialog.get_by_role("button", name="Cancel task").click()
        expect(dialog).to_contain_text("cancelled")
        dialog.get_by_role("button", name="Close").click()

        page.locator("main a[href$='state=failed']").click()
        expect(page.get_by_role("link", name="receipt/")).to_have_text(["receipt/1"])
        page.get_by_role("link", name="receipt/1").click()
        expect(dialog).to_contain_text("the mail server does not respond <script>")
        page.evaluate(AXE_SCRIPT)
        assert page.evaluate(SERIOUS, "dialog") == []
        with page.expect_response("**/retry") as retried:
            dialog.get_by_role("button", name="Retry task").click()
        assert retried.value.ok
        attempts = dialog.get_by_role("row", name="the mail server does not respond")
        expect(attempts).to_have_count(2)
        expect(dialog.locator("pre")).to_contain_text("in send_receipt")
        dialog.get_by_role("link", name="Open trace").click()
        expect(page).to_have_url(re.compile("#/traces/"))

        show(page, "tasks?name=orders.send_receipt&state=cancelled")
        page.get_by_role("button", name="Delete all").click()
        dialog.get_by_role("textbox").fill("orders.send_receipt")
        dialog.get_by_role("button", name="Delete all cancelled tasks").click()
        expect(page.locator("main")).to_contain_text("No tasks match")

        show(page, "tasks?id=receipt/0")
        dialog.get_by_role("button", name="Delete task").click()
        expect(page.get_by_role("link", name="receipt/")).to_have_text(["receipt/1"])

    records = [each for each in console.node.auth.audit() if each.action.endswith(" task")]
    assert [(each.actor, each.action, each.details) for each in records] == [
        ("tess", "delete task", "task receipt/0"),
        ("tess", "delete task", "all cancelled tasks"),
        ("tess", "retry task", "task receipt/1"),
        ("tess", "cancel task", "task receipt/2"),
    ]


NOW = 1_800_000_000
"""The Unix time of the responses that `serve` invents."""


def serve(page: Page, pattern: str, data: object) -> None:
    """Respond with `data` to the API requests whose path matches a regular expression."""
    meta = {"coordinator": "a", "duration_ms": 1, "nodes": 1, "responded": 1, "missing": []}
    body = {"meta": {**meta, "time": 1000 * NOW}, "data": data}
    page.route(re.compile(f"/api/v1/{pattern}"), lambda route: route.fulfill(json=body))


def test_dead_nodes_appear_in_the_overview(console: Console) -> None:
    page = console.page
    show(page, "overview")
    other = console.others.all[-1]
    other.kill()
    console.shop.kill()
    killed = time.monotonic()
    for name in (other.name, "shop-1"):
        problem = re.compile(rf"{name} (\(|is |died)")
        expect(page.locator("main").get_by_text(problem).first).to_be_visible()
    print(f"both dead nodes have appeared within {time.monotonic() - killed:.1f} s")


def fake_large_cluster(route: Route) -> None:
    """Fake the API responses of a cluster with 200 nodes and 50 services."""
    part = route.request.url.partition("/api/v1/")[2].partition("?")[0]
    if part not in LARGE:
        route.fallback()  # The change stream.
        return
    meta = {"coordinator": "node-0", "time": 0, "duration_ms": 80, "nodes": 200}
    meta |= {"responded": 199, "missing": [{"node": "node-7", "reason": "dead"}]}
    route.fulfill(json={"meta": meta, "data": LARGE[part]})


HISTORY = [float(number % 7) for number in range(30)]
STATISTICS = {"rate": 90.0, "error_rate": 0.0, "p50_ms": 2.0, "p99_ms": 30.0}
MEMBERS = [{"name": f"node-{i}", "state": "dead" if i == 7 else "alive"} for i in range(200)]
SERVICES = [
    {
        "name": f"service-{i}",
        "health": "error" if i == 9 else "ok",
        "versions": {"1.0": 0.75, "1.1": 0.25},
        "instances": 4,
        "instances_up": 4,
        "clusters": [],
        **STATISTICS,
        "rate_history": HISTORY,
        "error_rate_history": HISTORY,
        "rejection_rate": 0.125,
    }
    for i in range(50)
]
ALERT = {
    "id": "7",
    "level": "warn",
    "title": "node-7 is dead",
    "text": "It does not answer.",
    "since": 0,
    "history": HISTORY,
    "links": [{"label": "Node", "href": "#/nodes/node-7"}],
}
LARGE: dict[str, Any] = {
    "cluster": {
        "name": "large",
        "address": "10.0.0.1:7946",
        "version": "1",
        "secured": True,
        "nodes": MEMBERS,
        "user": {"account": None, "scopes": []},
        "alerts": {"nodes": 1},
    },
    "overview": {
        "health": "warn",
        "alerts": [ALERT],
        "service_count": 50,
        "events": [],
        "metrics": {
            **STATISTICS,
            "rate_history": HISTORY,
            "error_rate_history": HISTORY,
            "p99_history": HISTORY,
        },
        "store": {"slots": 1024, "fully_replicated": 1000},
        "raft": {"leader": "node-0", "term": 3, "voters": 5, "voters_up": 5},
    },
    "service-map": {
        "services": SERVICES,
        "edges": [
            {"from": f"service-{i // 3}", "to": f"service-{i}", **STATISTICS} for i in range(1, 50)
        ],
    },
    "services": SERVICES,
    "nodes": [
        {
            **member,
            "id": f"{i:032x}",
            "address": f"10.0.0.{i}:7946",
            "zone": f"zone-{i % 3}",
            "incarnation": 1,
            "services": [f"service-{i % 50} 1.0"],
            "raft_role": "learner",
            "slots": 15,
            "memory_bytes": 1 << 26,
            "uptime_s": 9000,
            "cpu": i / 200,
            "checks": [],
            "since": 0,
        }
        for i, member in enumerate(MEMBERS)
    ],
    "ring": {
        "epoch": 9,
        "slots": [[[f"node-{(slot + copy) % 200}" for copy in range(3)]] for slot in range(1024)],
        "under_replicated": 24,
    },
    "raft": {
        "term": 3,
        "index": 48214,
        "members": [
            {
                "node": member["name"],
                "lag": 0,
                "role": "leader" if i == 0 else "follower" if i < 5 else "learner",
            }
            for i, member in enumerate(MEMBERS)
        ],
    },
}
"""The fake API responses, by path."""
