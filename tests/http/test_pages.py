"""The files of the web console, without a browser and without a node."""

from __future__ import annotations

import re

from fastapi import FastAPI
from fastapi.testclient import TestClient

from microos.http import _application as application
from microos.http._pages import FOLDER


def test_the_console_is_small_and_loads_nothing_from_other_hosts() -> None:
    files = {path.name: path.read_text(encoding="utf-8") for path in FOLDER.iterdir()}

    assert sum(len(text.encode()) for text in files.values()) < 150_000
    urls = {url for text in files.values() for url in re.findall(r"https?://[^'\" )]*", text)}
    assert urls == {"http://www.w3.org/2000/svg"}  # The name of a format.


def test_a_program_serves_the_console_under_its_own_path() -> None:
    app = FastAPI()
    app.mount("/tools/microos", application.create())
    client = TestClient(app)

    page = client.get("/tools/microos/")
    addresses = re.findall(r'(?:href|src)="(console/[^"]+)"', page.text)
    files = [client.get(f"/tools/microos/{address}") for address in addresses]

    assert {"script-src 'self'", "frame-ancestors 'none'"} <= {
        each.strip() for each in page.headers["content-security-policy"].split(";")
    }
    assert page.headers["cache-control"] == "no-cache"
    assert len(files) == 7
    assert {(file.status_code, "immutable" in file.headers["cache-control"]) for file in files} == {
        (200, True)
    }
    assert {file.headers["content-type"].partition(";")[0] for file in files} == {
        "text/css",
        "text/javascript",
    }
    # A page of an older version may not load new files.
    old = re.sub("[0-9a-f]{16}", "0" * 16, addresses[0])
    assert client.get(f"/tools/microos/{old}").status_code == 404
    assert client.get("/tools/microos/console/../../api.py").status_code == 404
