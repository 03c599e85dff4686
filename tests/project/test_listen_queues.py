"""A web server's listen queue is short exactly where load shedding can't measure the wait in it.

A long one would make every request late during a spike. But elsewhere, a short one only hides the
excess from us, so that visitors get a timeout instead of a 503.
"""

import re
import signal
import socket
import struct
from pathlib import Path

import pytest
from starlette.applications import Starlette

from microos._admin.web.listener import listen
from microos._base.types import Address
from microos._cli import dev, dev_app

ROOT = Path(__file__).parents[2]

BACKLOG = 128

COMMAND = re.compile(
    r"""\b(?:uvicorn|gunicorn|granian)["', ]+(?:-[^`\n]*?)?"""
    r"[\w.]+(?::[a-z]|\.[aw]sgi\b)[^`#\n]*"
)
"""Matches a command that serves an application. The other servers' queues are short by default."""


def test_only_the_commands_for_granian_size_the_queue() -> None:
    patterns = ["README.md", "docs/**/*.md", "deploy/**/*", "microos/**/*.py"]
    patterns += ["examples/**/*.md", "examples/**/*.py"]
    commands = [
        f"{path.relative_to(ROOT)}: {command}"
        for pattern in patterns
        for path in ROOT.glob(pattern)
        if path.is_file()
        for command in COMMAND.findall(path.read_text(encoding="utf-8"))
    ]

    assert len(commands) > 10
    short = [each for each in commands if re.search(rf"--backlog\W+{BACKLOG}\b", each)]
    assert short == [each for each in commands if "granian" in each]


def queue_size(listener: socket.socket) -> int:
    """Return `tcpi_sacked`, in which Linux reports the backlog of a listening socket."""
    info = listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 32)
    return int(struct.unpack("28xI", info)[0])


@pytest.mark.linux("TCP_INFO")
def test_the_http_api_has_a_short_queue() -> None:
    with listen(Address("127.0.0.1", 0)) as listener:
        assert queue_size(listener) == BACKLOG


@pytest.mark.linux("TCP_INFO")
def test_the_development_server_keeps_a_short_queue_once_uvicorn_has_the_socket() -> None:
    def measure_and_stop() -> None:
        sizes.append(queue_size(listener))
        signal.raise_signal(signal.SIGTERM)

    with dev._listen(dev.DevApp(app="shop:app", port=0)) as listener:
        sizes = [queue_size(listener)]
        dev_app._serve_asgi(Starlette(), listener, 1.0, measure_and_stop)

    assert sizes == [BACKLOG, BACKLOG]
