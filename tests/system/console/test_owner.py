"""The owner of an embedded application retries a task in the console, without an account."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.sync_api import expect

import microos
from microos import blocking
from tests.support.processes import TIMEOUT, eventually
from tests.support.servers.browser import running_browser
from tests.system.console.pages import LAYOUT_PROBLEMS, opened

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.browser]


def test_the_printed_url_retries_a_task_and_works_once(tmp_path: Path) -> None:
    expect.set_options(timeout=1000 * TIMEOUT)
    shop = microos.Service("shop")
    runs: list[None] = []

    @shop.task(attempts=1, executor="thread")
    def ship() -> None:
        runs.append(None)
        if len(runs) == 1:
            raise ConnectionError("the carrier is down")

    with (
        blocking.open(shop, settings=microos.Settings.local(data_dir=tmp_path)) as node,
        running_browser() as browser,
    ):
        node.wait_ready(TIMEOUT)
        task = node.tasks.enqueue(ship)
        with pytest.raises(microos.RemoteError):
            task.result(timeout=TIMEOUT)
        command = [str(Path(sys.executable).with_name("microos")), "console", f"--node={tmp_path}"]
        url = subprocess.check_output(command, text=True, timeout=TIMEOUT).strip()

        with opened(browser, url) as page:
            expect(page.get_by_text("(owner) · microos")).to_be_visible()
            assert "code" not in page.url
            page.goto(f"{page.url}#/tasks?id={task.id}")
            page.get_by_role("button", name="Retry task").click()
            eventually(lambda: len(runs) == 2, "the task has run again")
        with opened(browser, url) as page:
            expect(page.get_by_role("alert")).to_contain_text("has already been used")


def test_an_operator_follows_a_saga_and_deals_with_its_compensations(tmp_path: Path) -> None:
    expect.set_options(timeout=1000 * TIMEOUT)
    shop = microos.Service("shop")

    @shop.task(attempts=1, executor="thread")
    def undo(name: str) -> None:
        raise ConnectionError(f"cannot {name}")

    @shop.task(executor="thread")
    def place() -> None:
        task = blocking.current_task()
        task.on_failure("notify", undo, "notify")
        task.on_failure("restock", microos.remote("stock.put_back", returns=None))
        task.on_failure("refund", undo, "refund")
        task.step("charge", lambda: {"receipt": "<b>r-1</b>"})
        task.on_failure("recall", undo, "recall")
        raise microos.RejectedError("sold out")

    def run(*words: str) -> str:
        command = [str(Path(sys.executable).with_name("microos")), *words, f"--node={tmp_path}"]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT).strip()

    with (
        blocking.open(shop, settings=microos.Settings.local(data_dir=tmp_path)) as node,
        running_browser() as browser,
    ):
        node.wait_ready(TIMEOUT)
        order = node.tasks.enqueue(place, id="o-1")
        eventually(lambda: node.tasks.search("stock.put_back", state="queued"), "two have failed")
        shown = run("task", "show", "o-1")
        assert re.search(
            r"(?s)compensations triggered.*charge .*r-1.*recall .*failed.*notify .*blocked", shown
        )
        assert "1 spared, because" in run("task", "bulk", "retry", "shop.place", "failed")
        deleted = run("task", "delete", order.details().compensations[-1].id, "--yes")
        assert "gave up the compensation shop.undo of task 'o-1'" in deleted

        with opened(browser, run("console")) as page:
            expect(page.get_by_text("(owner) · microos")).to_be_visible()
            console_url = page.url
            page.goto(f"{console_url}#/traces/{order.details().trace}")
            expect(page.locator(".waterfall")).to_contain_text("shop charge step")
            expect(page.locator(".waterfall")).not_to_contain_text("commit commit")
            assert page.evaluate(LAYOUT_PROBLEMS) == []

            page.goto(f"{console_url}#/tasks?id=o-1")
            dialog = page.get_by_role("dialog")
            expect(dialog.get_by_role("row", name="charge")).to_contain_text("<b>r-1</b>")
            expect(dialog.get_by_role("row", name="recall")).to_contain_text("forgotten")
            expect(dialog.get_by_role("button")).to_have_text(["Close", "Delete task"])
            for name, buttons in (
                ("notify", []),
                ("restock", ["Cancel task"]),
                ("refund", ["Retry task", "Delete task"]),
            ):
                dialog.get_by_role("link", name=name).click()
                expect(dialog).to_contain_text("(compensation)")
                expect(dialog.get_by_role("button")).to_have_text(["Close", *buttons])
                expect(dialog.get_by_text("gives that up")).to_have_count(int(name == "refund"))
                dialog.get_by_role("link", name="o-1 (shop.place)").click()
                expect(dialog).to_contain_text("(compensations triggered)")

            dialog.get_by_role("button", name="Close").click()
            page.get_by_role("status").get_by_role("link", name="shop.undo").click()
            page.get_by_role("button", name="Delete all").click()
            expect(dialog).to_contain_text("Compensations that this gives up: 1")
            dialog.get_by_role("textbox").fill("shop.undo")
            dialog.get_by_role("button", name="Delete all failed tasks").click()
            expect(dialog).to_contain_text("1 changed; compensations given up: 1")
