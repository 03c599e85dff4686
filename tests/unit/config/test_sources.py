"""Config documents from real files and a real HTTP server."""

import json
import os
from collections.abc import Callable, Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from operator import eq
from pathlib import Path
from threading import Event, Thread
from typing import Any
from urllib.error import HTTPError

import pytest
import trio
import yaml
from msgspec.msgpack import decode

import microos
from microos._base import limits
from microos._base.encoding.codec import encode
from microos.config import _sources as sources
from microos.config._config import Config
from microos.config._layers import ConfigSource
from microos.config._sources import FileReader, UrlReader
from microos.settings import Settings
from microos.settings._settings import tune
from tests.support.log_events import is_logged

pytestmark = [pytest.mark.proc]

TIMEOUT = 30.0


async def until(config: Config, path: str, is_right: Callable[[Any], bool]) -> None:
    """Wait for a value at a path."""
    with trio.fail_after(TIMEOUT):
        async with config.watch(path) as states:
            async for state in states:
                if is_right(state.value):
                    return


async def eventually(condition: Callable[[], bool]) -> None:
    with trio.fail_after(TIMEOUT):
        while not condition():  # noqa: ASYNC110 - no event reports this
            await trio.sleep(0.01)


def source_of(config: Config, name: Path) -> ConfigSource:
    return next(source for source in config.sources() if source.name == str(name))


@pytest.mark.slow
async def test_files_are_reloaded_and_a_broken_one_keeps_its_last_good_values(
    tmp_path: Path,
) -> None:
    file, other, missing = tmp_path / "a.json", tmp_path / "b.toml", tmp_path / "c.yaml"
    file.write_text('{"a": {"n": 0}}')
    other.write_text("[b]\nn = 0\n")
    files = [str(file), str(other), str(missing)]
    sources = {"files": files}
    diagnostics: list[object] = []
    async with microos.open(
        settings=tune(Settings.local(), config=sources),
        observe=lambda _, diagnostic: diagnostics.append(diagnostic),
    ) as node:
        config = node.config
        assert (config.get("a.n"), config.get("b.n")) == (0, 0)

        def write(target: Path, number: int) -> None:
            target.write_text(f'{{"a": {{"n": {number}}}}}')

        write(file, 10)
        await until(config, "a.n", lambda value: value == 10)
        write(tmp_path / "new", 11)
        os.replace(tmp_path / "new", file)
        await until(config, "a.n", lambda value: value == 11)
        file.unlink()
        write(file, 12)
        await until(config, "a.n", lambda value: value == 12)
        write(tmp_path / "target", 13)
        (tmp_path / "link").symlink_to(tmp_path / "target")
        os.replace(tmp_path / "link", file)
        await until(config, "a.n", lambda value: value == 13)
        assert config.value("a.n", int).current == 13
        (tmp_path / "target").write_text('{"a": {"n": "many"}}')
        await until(config, "a.n", lambda value: value == "many")
        assert config.value("a.n", int).current == 13

        other.write_text("[b]\nn = =\n")
        await eventually(lambda: "line 2" in source_of(config, other).error)
        assert config.get("b.n") == 0
        other.write_text("")  # Truncate the file, as a full disk would.
        await eventually(lambda: "the source is empty" in source_of(config, other).error)
        assert config.get("b.n") == 0
        assert source_of(config, missing).error == "No such file or directory"
        missing.write_text("c: {n: 1}")
        await until(config, "c.n", lambda value: value == 1)
        other.write_text("[b]\nn = 2")
        await until(config, "b.n", lambda value: value == 2)
        assert [source.state for source in config.sources()[:3]] == ["ok"] * 3
        recovered = [
            diagnostic.fields["source"]
            for diagnostic in diagnostics
            if is_logged(diagnostic, "config.source_recovered")
        ]
        # The first file may have been read while it was half written.
        assert [name for name in recovered if name != str(file)] == [str(missing), str(other)]


class Server:
    """Serves one document with an ETag, and invalid responses at other paths."""

    def __init__(self) -> None:
        self.body, self.tag = b'{"a": 1}', '"1"'
        self.statuses: list[int] = []
        self.end = Event()
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                outer.respond(self)

            def log_message(self, format: str, *arguments: Any) -> None: ...

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}"

    def respond(self, request: BaseHTTPRequestHandler) -> None:
        is_known = request.headers["If-None-Match"] == self.tag
        kind, _, left = request.path.removeprefix("/").partition("/")
        status = 302 if kind == "hop" and left != "0" else 304 if is_known else 200
        self.statuses.append(status)
        request.send_response(status)
        if status == 302:
            request.send_header("Location", f"/hop/{int(left) - 1}")
        request.send_header("ETag", self.tag)
        if kind == "cut":
            request.send_header("Content-Length", str(len(self.body) + 10))
        request.end_headers()
        if kind == "slow":
            self.end.wait(TIMEOUT)
        elif status == 200:
            size = limits.CONFIG_SOURCE_MAX + 1
            request.wfile.write(b" " * size if kind == "large" else self.body)


@pytest.fixture
def server() -> Iterator[Server]:
    found = Server()
    thread = Thread(target=found.server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield found
    finally:
        found.end.set()
        found.server.shutdown()
        thread.join()
        found.server.server_close()


FIRST = {"limits": {"per_minute": 600, "names": ["a", "ä"]}, "share": 0.5, "is_open": True}
SECOND = {"limits": {"per_minute": 700}, "is_open": False}


def to_json(documents: Any) -> str:
    return json.dumps(documents, ensure_ascii=False)


def to_toml(documents: Any) -> str:
    """Serialize each document on a single line."""
    lines = (f"{name} = {to_json(value)}" for name, value in documents.items())
    return "\n".join(lines).replace('": ', '" = ')


WRITERS: dict[str, Callable[[Any], str]] = {
    "json": to_json,
    "toml": to_toml,
    "yaml": yaml.safe_dump,
}


@pytest.mark.parametrize("kind", [*WRITERS, "url"])
def test_every_reader_returns_the_documents_and_the_same_ones_until_they_change(
    kind: str, tmp_path: Path, server: Server
) -> None:
    path = tmp_path / f"a.{kind}"
    reader = UrlReader(f"{server.url}/a.json") if kind == "url" else FileReader(str(path))

    def write(text: str) -> None:
        path.write_text(text, encoding="utf-8")
        server.body, server.tag = text.encode(), f'"{hash(text)}"'

    write(WRITERS.get(kind, to_json)({"orders": FIRST, "note": 7}))
    first = reader.read()
    assert {name: decode(data) for name, data in first.items()} == {"orders": FIRST, "note": 7}
    assert reader.read() is first
    for text in ("{", ""):
        write(text)
        for _ in range(2):
            with pytest.raises(ValueError, match=r"\w"):
                reader.read()
    write(WRITERS.get(kind, to_json)({"orders": SECOND}))
    assert {name: decode(data) for name, data in reader.read().items()} == {"orders": SECOND}


@pytest.mark.slow
async def test_every_source_gives_applications_the_same_values(
    tmp_path: Path, server: Server
) -> None:
    files = {kind: tmp_path / f"a.{kind}" for kind in WRITERS}
    settings = {
        "files": [str(path) for path in files.values()],
        "url": f"{server.url}/a.json",
        "url_interval": 0.1,
        "values": [f"environment={to_json(FIRST)}"],
    }
    async with microos.open(settings=tune(Settings.local(), config=settings)) as node:
        await node.wait_ready(TIMEOUT)
        for value in (FIRST, SECOND):
            for kind, path in files.items():
                path.write_text(WRITERS[kind]({kind: value}), encoding="utf-8")
            server.body, server.tag = to_json({"url": value}).encode(), f'"{len(value)}"'
            await node.config.set("cluster", value)
            node.config.override("override", value)
            layers = {**dict.fromkeys(files, "file"), "url": "url", "cluster": "cluster"}
            layers["override"] = "override"
            if value is FIRST:  # Its environment cannot change while a process runs.
                layers["environment"] = "environment"
            for name, layer in layers.items():
                await until(node.config, name, partial(eq, value))
                found = node.config.sources(name)
                assert [(each.layer, each.value) for each in found if each.value is not None] == [
                    (layer, value)
                ]


def test_a_url_is_downloaded_again_only_if_it_has_changed(server: Server) -> None:
    reader = UrlReader(f"{server.url}/a.json")

    first = reader.read()
    assert reader.read() is first
    server.body, server.tag = b'{"a": 2}', '"2"'
    assert reader.read() == {"a": encode(2)}

    assert server.statuses == [200, 304, 200]


def test_url_sources_limit_redirects_size_and_time(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert UrlReader(f"{server.url}/hop/3").read() == {"a": encode(1)}
    with pytest.raises(HTTPError, match="redirect"):
        UrlReader(f"{server.url}/hop/4").read()
    with pytest.raises(ValueError, match="exceeds the limit"):
        UrlReader(f"{server.url}/large").read()
    monkeypatch.setattr(sources, "TIMEOUT", 0.1)
    with pytest.raises(TimeoutError):
        UrlReader(f"{server.url}/slow").read()


def test_a_response_that_is_cut_short_is_not_parsed(server: Server) -> None:
    server.body = b"limit = 10"

    with pytest.raises(ConnectionError, match="before the response was complete"):
        UrlReader(f"{server.url}/cut/a.toml").read()


def test_a_replaced_file_is_reloaded_even_with_the_same_size_and_time(tmp_path: Path) -> None:
    path = tmp_path / "config.json"
    replacement = tmp_path / "new.json"
    for file, limit in ((path, 1), (replacement, 2)):
        file.write_text(f'{{"limit": {limit}}}')
        os.utime(file, (0, 0))
    reader = FileReader(str(path))
    reader.read()

    replacement.replace(path)

    assert reader.read() == {"limit": encode(2)}
