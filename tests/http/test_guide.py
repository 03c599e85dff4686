"""Runs the application and the commands in docs/http.md."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.proc.processes import TIMEOUT, free_port

pytestmark = [pytest.mark.proc, pytest.mark.slow]

GUIDE = Path(__file__).parents[2] / "docs" / "http.md"

READY = """
until microos call shop.price '"book"'; do sleep 1; done
exec > answers
"""


def json_of(text: str) -> list[Any]:
    """Parse concatenated JSON values, since `curl` doesn't separate them with newlines."""
    found, decoder = [], json.JSONDecoder()
    while text := text.strip():
        value, end = decoder.raw_decode(text)
        found.append(value)
        text = text[end:]
    return found


def test_the_commands_of_the_guide_work(tmp_path: Path) -> None:
    guide, own = GUIDE.read_text(encoding="utf-8"), f"127.0.0.1:{free_port()}"
    guide = guide.replace("127.0.0.1:7946", own).replace("7980", str(free_port()))
    guide = guide.replace("microos-node ", f"microos-node --bind {own} --data-dir data ")
    # This response never ends.
    guide = re.sub("^(curl -N .*)$", r"\1 | grep -m 1 ^data: > tail", guide, flags=re.MULTILINE)
    (application,) = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)
    (tmp_path / "shop.py").write_text(application)
    start, *requests = re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)

    shell = subprocess.Popen(
        ["bash", "-c", "\n".join(["set -eu", "exec > log 2>&1", start, READY, *requests])],
        cwd=tmp_path,
        env={
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "MICROOS_NODE": str(tmp_path / "data"),
        },
        start_new_session=True,
    )
    try:
        code = shell.wait(3 * TIMEOUT)
    finally:
        os.killpg(shell.pid, signal.SIGKILL)  # Kill the background processes too.

    assert code == 0, (tmp_path / "log").read_text()
    responses = json_of((tmp_path / "answers").read_text())
    assert responses[0]["data"]["result"] == 1990
    assert [each["data"]["version"] for each in responses[2:4]] == [1, 2]
    assert '"order.placed"' in (tmp_path / "tail").read_text()
    assert json.loads((tmp_path / "api.json").read_text())["openapi"] == "3.1.0"
    assert len(responses) + 3 == "\n".join(requests).count("curl ")  # The others print no JSON.
