"""The console never alters a value, and releases only the lease that it showed."""

import logging
import math
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import date
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page, expect

import microos
from microos import blocking
from microos._base.types import Address
from microos.http._server import HttpServer
from microos.log._logger import StructuredMessage
from microos.log._recent import recent
from microos.testing import eventually
from tests.support.processes import TIMEOUT
from tests.support.servers.browser import running_browser
from tests.system.console.pages import LAYOUT_PROBLEMS, SECRET, opened, show

pytestmark = [pytest.mark.slow, pytest.mark.browser, pytest.mark.xdist_group("exact values")]

BIG = 1234567890123456789

ledger = microos.Service("ledger")


class FrozenAccount(microos.ConflictError):
    account: int


@ledger.rpc(idempotent=True)
def echo(account: int, extra: Any = 1.0) -> list[Any]:
    """Return the <b>arguments</b>.

    Nothing is booked.
    """
    if account < 0:
        raise FrozenAccount("it is frozen", account=account)
    return [account, extra]


@pytest.fixture(scope="module")
def console(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Any, Page]]:
    """A single node, and its console with an administrator logged in."""
    settings = microos.Settings.local(
        name="entry",
        bind="127.0.0.1:0",
        data_dir=tmp_path_factory.mktemp("console"),
        secret=SECRET["MICROOS_SECRET"],
    )
    expect.set_options(timeout=1000 * TIMEOUT)
    with ExitStack() as stack:
        node = stack.enter_context(blocking.open(ledger, settings=settings))
        node.wait_ready()
        server = HttpServer(Address("127.0.0.1", 0))
        server.start(node)
        stack.callback(server.stop)
        secret = node.auth.accounts.create("ann", scopes=["microos:admin"])
        token = node.auth.issue("ann", secret, ttl=3600).access_token
        browser = stack.enter_context(running_browser())
        url = f"http://{server.address}/#token={token}"
        yield node, stack.enter_context(opened(browser, url, " 409 .*/calls/ledger.echo"))


def test_the_editor_changes_only_what_was_edited(console: tuple[Any, Page]) -> None:
    node, page = console
    fields = {"id": BIG, "10": 1.0, "2": b"\xff", "__proto__": {7: date(2026, 1, 1)}}
    node.config.set("billing", {**fields, "cap": math.inf, "retries": 3, "mode": "a"})
    node.config.set("billing.password", "hunter2", secret=True)
    show(page, "config/billing")
    editor = page.get_by_label("Value of billing")

    def save(version: int) -> str:
        page.get_by_role("button", name=f"Save version {version}").click()
        expect(page.get_by_text(f"Version {version} saved.")).to_be_visible()
        return repr(node.config.get("billing"))

    def document(**changes: Any) -> str:
        return repr({**fields, "cap": math.inf, "retries": 3, "mode": "a"} | changes)

    text = editor.input_value()
    editor.fill("")
    expect(page.locator("main .error")).to_contain_text("Invalid JSON")
    editor.fill(text.replace("(secret)", "plain"))
    expect(page.locator("main .error")).to_contain_text("overwrite all or part of a secret")
    editor.fill(text.replace('"retries": 3', '"retries": 4.0'))
    page.get_by_role("button", name="Review").click()
    page.get_by_label("Reason").fill("one more")
    node.config.set("billing.mode", "b")
    node.config.set("billing.password", "hunter3", secret=True)
    expect(page.get_by_role("alert")).to_contain_text("saved version 4")
    page.get_by_role("button", name="Merge").click()
    expect(page.locator(".diff .add")).to_have_count(1)
    assert save(5) == document(retries=4.0, mode="b", password="hunter3")

    # An edit that recreates an earlier version must not bring back that version's secret.
    expect(page.locator(".hist li")).to_have_count(5)
    editor.fill(text)
    page.get_by_role("button", name="Review").click()
    page.get_by_label("Reason").fill("as before")
    assert save(6) == document(password="hunter3")

    expect(page.locator(".hist li")).to_have_count(6)
    page.locator(".hist li", has_text="Version 2").get_by_role("button", name="Roll back").click()
    assert save(7) == document(password="hunter2")
    assert "hunter" not in page.content()


def test_the_editor_stays_in_the_chosen_namespace(console: tuple[Any, Page]) -> None:
    node, page = console
    node.config.set("fees", {"flat": 5})
    show(page, "config/fees")
    editor = page.get_by_label("Value of fees")
    editor.fill('{"flat": 6}')  # This draft must not follow us.
    node.config.set("fees", {"flat": 1}, namespace="staging")
    node.config.value("fees.flat", int, namespace="staging")

    page.get_by_label("Namespace").select_option("staging")
    expect(editor).to_have_value(re.compile('"flat": 1'))
    page.get_by_role("link", name="fees").click()
    expect(page.locator("h1")).to_contain_text("fees")
    editor.fill('{"flat": "free"}')
    expect(page.locator("main .error")).to_contain_text("Expected `int`")
    editor.fill('{"flat": 2}')
    page.get_by_role("button", name="Review").click()
    page.get_by_label("Reason").fill("a trial")
    page.get_by_role("button", name="Save version 2").click()

    expect(page.locator(".hist li")).to_have_count(2)
    assert node.config.get("fees.flat", namespace="staging") == 2
    assert node.config.get("fees.flat") == 5


def test_values_are_shown_and_sent_exactly(console: tuple[Any, Page], tmp_path: Path) -> None:
    node, page = console
    value, shown = {"b": BIG, "2": 1.0}, f'{{"b":{BIG},"2":1.0}}'
    node.kv.bucket("numbers").put("big", BIG)
    node.kv.bucket("numbers").put("float", 1.0)
    node.db.serve("shop", f"sqlite:///{tmp_path}/shop.db")
    node.db.table("rows", dict[str, Any], database="shop").put("a", value)
    node.events.topic("numbers").publish(value)
    message = StructuredMessage("booked", {"account": BIG, "rate": 1.0})
    recent.add(logging.makeLogRecord({"msg": message, "levelno": 30, "levelname": "WARNING"}))
    for route, text in {
        "store/numbers/big": str(BIG),
        "store/numbers/float": "1.0",
        "databases": shown,
        "events/numbers": shown,
        "logs": f"account={BIG} rate=1.0",
    }.items():
        page.evaluate("route => { location.hash = '#/' + route }", route)
        expect(page.locator("main :is(pre, td, .tx)", has_text=text).first).to_be_visible()

    show(page, "services/ledger")
    page.get_by_role("button", name="Try echo").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("Return the <b>arguments</b>. Nothing is booked.")
    expect(dialog.locator(".tag")).to_have_text("idempotent")
    dialog.get_by_label("account").fill(str(BIG))
    dialog.get_by_role("button", name="Call", exact=True).click()  # It needs no confirmation.
    expect(dialog.locator("pre")).to_have_text(f"[ {BIG}, 1.0 ]")
    dialog.get_by_label("account").fill(str(-BIG))
    dialog.get_by_role("button", name="Call", exact=True).click()
    expect(dialog.get_by_role("alert")).to_contain_text("FrozenAccount: it is frozen")
    expect(dialog.locator("pre")).to_contain_text(f'"account": {-BIG}')
    dialog.get_by_role("button", name="Close").click()


def test_the_console_releases_only_the_lease_that_it_showed(console: tuple[Any, Page]) -> None:
    node, page = console

    def confirm() -> None:
        page.get_by_label("to confirm").fill("a/b")
        page.get_by_label("Reason").fill("it hangs")
        page.get_by_role("button", name="Force release").click()

    with node.sync.lock("a/b"):
        show(page, "locks")
        expect(page.get_by_role("row", name="a/b")).to_contain_text(f"process {os.getpid()}")
        page.get_by_role("button", name="Release a/b").click()
    with pytest.raises(microos.LeaseLostError), node.sync.lock("a/b") as lease:
        expect(page.locator("main td.mono", has_text=str(lease.token))).to_be_attached()
        confirm()
        expect(page.get_by_role("alert")).to_contain_text("has a different holder")
        lease.check()
        page.get_by_role("button", name="Cancel").click()
        assert page.evaluate(LAYOUT_PROBLEMS) == []
        page.get_by_role("button", name="Release a/b").click()
        confirm()
        expect(page.get_by_role("dialog")).to_have_count(0)
        eventually(lambda: lease.lost, "the holder has lost the lock")

    (record,) = (each for each in node.auth.audit() if each.action == "force-release lock")
    assert (record.actor, record.target) == ("ann", "a/b")
