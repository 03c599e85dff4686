"""Follows the README of examples/django_site, on PostgreSQL."""

import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from websockets.sync.client import ClientConnection, connect

from tests.api.integrations.sites import Site, post
from tests.support.environments import ROOT, clean_environment
from tests.support.processes import TIMEOUT

pytestmark = [pytest.mark.proc, pytest.mark.slow]

README = "examples/django_site/README.md"


@pytest.fixture
def site(tmp_path: Path, postgresql: str) -> Iterator[Site]:
    shutil.copytree((ROOT / README).parent, tmp_path / "site")
    environment = clean_environment(README, "With gunicorn", "With PostgreSQL")
    with closing(Site(tmp_path / "site", environment)) as site:
        site.variables["STATE_DIRECTORY"] = str(tmp_path / "state")
        site.use_postgresql(postgresql)
        yield site


def command(program: str) -> str:
    (found,) = re.findall(rf"^{program} .*", (ROOT / README).read_text(), re.MULTILINE)
    return str(found)


def wait_for_news(socket: ClientConnection, text: str) -> None:
    for _ in range(20):  # The schedule sends something every five seconds.
        if socket.recv(4 * TIMEOUT) == text:
            return
    pytest.fail(f"the socket never received {text!r}")


@pytest.mark.gate
def test_the_site_needs_only_its_workers(site: Site) -> None:
    assert "\nOK\n" in site.run("python manage.py test")
    site.run("python manage.py migrate")
    site.variables["DJANGO_SUPERUSER_PASSWORD"] = "secret"
    site.run("python manage.py createsuperuser --no-input --username ann --email ann@example.com")

    with site.client() as client:
        server = site.start(command("uvicorn"))
        site.wait_ready()
        assert client.get("/").headers["Location"] == "/accounts/login/?next=/"
        assert post(client, "/accounts/login/", username="ann", password="secret") == 302
        with ExitStack() as stack:
            url = f"ws://{site.address}/news"
            sockets = [stack.enter_context(connect(url, open_timeout=TIMEOUT)) for _ in range(4)]
            assert post(client, "/", text="Lovely place") == 302
            for socket in sockets:
                wait_for_news(socket, "ann: Lovely place")
            wait_for_news(sockets[0], "entries so far: 1")

        pages = {client.get("/entries").text for _ in range(6)}
        assert len(pages) == 1  # Each rendering has a new timestamp.
        assert "ann: Lovely place" in pages.pop()
        # On a slow machine, the first entry may leave the window between any two of these.
        statuses = [post(client, "/", text="Again") for _ in range(5)]
        assert statuses[:2] == [302, 302]
        assert statuses.count(429) >= 2
        site.stop(server)

        site.run(command("echo"))
        server = site.start(command("gunicorn"))
        site.wait_ready()
        assert client.get("/").status_code == 200  # The session has survived the restart.
        site.stop(server)

    assert "Traceback" not in site.log
