"""Runs Chromium for the tests of the web console."""

from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, sync_playwright

from tests.support.servers.programs import program


@contextmanager
def running_browser() -> Iterator[Browser]:
    """Run Chromium's headless shell.

    It has the same rendering engine as the full browser, which even in headless mode takes three
    times as much CPU time to start and to open a page.
    """
    executable = program("chromium-headless-shell")
    # By default, the shell snaps glyphs to whole pixels, which makes text wider than users see it.
    arguments = ["--font-render-hinting=none"]
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=executable, args=arguments) as browser,
    ):
        yield browser
