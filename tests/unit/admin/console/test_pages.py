"""The web console's static files, without a browser or a node."""

import re
from base64 import b64encode
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

import microos
from microos._admin.console.pages import TYPES
from microos.http import create_app

FOLDER = Path(microos.__file__).parent / "_admin/console/static"
SERVED = [path for path in FOLDER.rglob("*") if path.suffix in TYPES]


@pytest.mark.slow
def test_the_console_is_small() -> None:
    client = TestClient(create_app())
    [prefix] = set(re.findall("console/[0-9a-f]{16}", client.get("/").text))

    responses = [client.get(f"/{prefix}/{path.relative_to(FOLDER)}") for path in SERVED]

    assert {response.status_code for response in responses} == {200}
    # Measured with gzip.
    assert sum(response.num_bytes_downloaded for response in responses) < 100_000


def test_the_console_loads_nothing_from_other_hosts() -> None:
    strings = [path.read_text(encoding="utf-8") for path in SERVED]

    urls = {url for text in strings for url in re.findall(r"https?://[^'\" )]*", text)}

    assert urls == {  # These are XML namespaces, which browsers never fetch.
        "http://www.w3.org/1998/Math/MathML",
        "http://www.w3.org/1999/xhtml",
        "http://www.w3.org/2000/svg",
    }


def test_vendored_libraries_are_unmodified() -> None:
    readme = (FOLDER / "vendor/README.md").read_text(encoding="utf-8")

    checksums = dict(re.findall(r"(?m)^\| `(.+?)` .* `([0-9a-f]{64})` \|$", readme))

    libraries = [path for path in SERVED if path.parent.name == "vendor"]
    assert checksums == {path.name: sha256(path.read_bytes()).hexdigest() for path in libraries}


def test_the_only_inline_script_that_may_run_is_the_import_map() -> None:
    page = TestClient(create_app()).get("/")

    [import_map] = re.findall(rb'(?s)<script type="importmap">(.*?)</script>', page.content)

    allowed = b64encode(sha256(import_map).digest()).decode()
    assert {"default-src 'none'", f"script-src 'self' 'sha256-{allowed}'"} <= directives_of(page)


def directives_of(page: Any) -> set[str]:
    return {each.strip() for each in page.headers["content-security-policy"].split(";")}


def test_an_application_serves_the_console_under_its_own_path() -> None:
    app = FastAPI()
    app.mount("/tools/microos", create_app())
    client = TestClient(app)

    page = client.get("/tools/microos/")
    addresses = re.findall(r'(?:href|src)="(console/[^"]+)"', page.text)
    files = [client.get(f"/tools/microos/{address}") for address in addresses]

    assert "frame-ancestors 'none'" in directives_of(page)
    assert page.headers["cache-control"] == "no-cache"
    assert len(files) == 7
    assert {(file.status_code, "immutable" in file.headers["cache-control"]) for file in files} == {
        (200, True)
    }
    assert {file.headers["content-type"].partition(";")[0] for file in files} == {
        "text/css",
        "text/javascript",
    }
    # A page from an older version must not load newer files.
    old = re.sub("[0-9a-f]{16}", "0" * 16, addresses[0])
    assert client.get(f"/tools/microos/{old}").status_code == 404
    assert client.get("/tools/microos/console/../../api.py").status_code == 404
