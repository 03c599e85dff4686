"""Runs the code and the commands in docs/guides/http.md and docs/guides/other-languages.md."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.environments import ROOT, clean_environment
from tests.support.processes import TIMEOUT, free_port
from tests.support.servers.programs import npm_package

pytestmark = [pytest.mark.proc, pytest.mark.slow]

HTTP_API = "docs/guides/http.md"
OTHER_LANGUAGES = "docs/guides/other-languages.md"


def json_of(text: str) -> list[Any]:
    """Parse concatenated JSON values, since `curl` doesn't separate them with newlines."""
    found, decoder = [], json.JSONDecoder()
    while text := text.strip():
        value, end = decoder.raw_decode(text)
        found.append(value)
        text = text[end:]
    return found


def read_guide(page: str) -> str:
    """Return a page of the documentation, with free ports in place of the default ones."""
    guide = (ROOT / page).read_text(encoding="utf-8")
    own = f"127.0.0.1:{free_port()}"
    guide = guide.replace("127.0.0.1:7946", own).replace("7980", str(free_port()))
    return guide.replace("microos-node ", f"microos-node --bind {own} --data-dir data ")


def blocks(guide: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", guide, re.DOTALL)


def run_commands(page: str, guide: str, folder: Path, ready: str) -> str:
    """Start a guide's nodes, wait until `ready` succeeds, and return the output of the rest."""
    (application,) = blocks(guide, "python")
    (folder / "shop.py").write_text(application)
    start, *rest = blocks(guide, "sh")
    script = ["set -eu", "exec > log 2>&1", start, f"until {ready}; do sleep 1; done"]
    shell = subprocess.Popen(
        ["bash", "-c", "\n".join([*script, "exec > output", *rest])],
        cwd=folder,
        env={
            **os.environ,
            **clean_environment(page).variables,
            "MICROOS_NODE": str(folder / "data"),
        },
        start_new_session=True,
    )
    try:
        code = shell.wait(3 * TIMEOUT)
    finally:
        os.killpg(shell.pid, signal.SIGKILL)  # Kill the background processes too.
    output = (folder / "output").read_text()
    assert code == 0, (folder / "log").read_text() + output
    return output


def test_the_commands_of_the_guide_work(tmp_path: Path) -> None:
    # This response never ends.
    guide = re.sub("(?m)^(.* curl -N .*)$", r"\1 | grep -m 1 ^data: > tail", read_guide(HTTP_API))

    responses = json_of(
        run_commands(HTTP_API, guide, tmp_path, """microos call shop.price '"book"'""")
    )

    assert responses[0]["data"]["result"] == 1990
    assert [each["data"]["version"] for each in responses[2:4]] == [1, 2]
    assert '"order.placed"' in (tmp_path / "tail").read_text()
    assert json.loads((tmp_path / "api.json").read_text())["openapi"] == "3.1.0"
    requests = re.findall("(?m)^api |^echo .* curl ", "\n".join(blocks(guide, "sh")))
    assert len(responses) + 3 == len(requests)  # The others print no JSON.


@pytest.mark.srv
def test_a_generated_typescript_client_is_typed_and_calls_a_service(tmp_path: Path) -> None:
    guide = read_guide(OTHER_LANGUAGES)
    (packages,) = re.findall("npm install (.*)", guide)
    for package in packages.split():
        name, _, version = package.rpartition("@")
        assert json.loads((npm_package(name) / "package.json").read_text())["version"] == version
    (tmp_path / "node_modules").symlink_to(npm_package("typescript").parent)
    guide = guide.replace(f"npm install {packages}", "").replace("npx ", "")
    (client,), (expected,) = blocks(guide, "typescript"), blocks(guide, "text")
    (tmp_path / "client.mts").write_text(client)

    output = run_commands(OTHER_LANGUAGES, guide, tmp_path, "microos schema shop.order")

    assert output.endswith(expected)
    mistakes = [
        'api.POST("/calls/shop.ordre", { body: {} });',
        'api.POST("/calls/shop.order", { body: { arguments: { item: 1 } } });',
        'api.POST("/calls/shop.order", { body: { arguments: { item: "book" } } })'
        ".then(({ data }) => data?.data.result.dollars);",
    ]
    (tmp_path / "client.mts").write_text(client + "\n".join(mistakes))
    (command,) = re.findall("(?m)^tsc .*", guide)
    checked = subprocess.run(
        command.split(), cwd=tmp_path, capture_output=True, text=True, check=False
    )
    lines = {int(line) for line in re.findall(r"client\.mts\((\d+),", checked.stdout)}
    assert sorted(line - client.count("\n") for line in lines) == [1, 2, 3], checked.stdout
