"""Opens the pages of the web console in a browser."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, Page, expect

from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from tests.support.processes import TIMEOUT

LAYOUT_PROBLEMS = Path(__file__).with_name("faults.js").read_text(encoding="utf-8")
"""A JavaScript function that returns the page's layout problems."""

SECRET = {"MICROOS_SECRET": format_key(b"k" * KEY_SIZE)}


@contextmanager
def opened(browser: Browser, url: str, *expected_errors: str) -> Iterator[Page]:
    """Open the console, and fail if the block causes an error that matches none of the patterns."""
    with browser.new_context(
        viewport={"width": 1440, "height": 900}, color_scheme="light", reduced_motion="reduce"
    ) as context:
        context.set_default_timeout(1000 * TIMEOUT)
        page, errors = context.new_page(), list[str]()
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("dialog", lambda dialog: errors.append(dialog.message))
        page.on(
            "console",
            lambda message: errors.append(f"{message.type}: {message.text} {message.location}"),
        )
        page.goto(url)
        yield page
        # On a slow machine a request may fail with 503, which the page reports. After a 401 it
        # prompts for a token. The browser also requests an icon, which the login page doesn't have.
        # A forced release is rejected with 409 if the lock has changed hands.
        patterns = [" (401|503) ", "/favicon.ico", " 409 .*/locks/release", *expected_errors]
        expected = re.compile("|".join(patterns))
        assert [text for text in errors if "error:" in text and not expected.search(text)] == []


def show(page: Page, route: str) -> None:
    """Open one of the console's pages and wait for its data to load."""
    page.evaluate("route => { location.hash = '#/' + route }", route)
    path = route.partition("?")[0]
    title = path.partition("/")[2] or path.capitalize()
    expect(page.locator("h1 > .truncate")).to_have_text(title.replace("Locks", "Locks and leaders"))
    expect(page.locator(".responses b")).to_have_text(re.compile("respond|Read from"))
    expect(page.locator("main .skeleton")).to_have_count(0)
