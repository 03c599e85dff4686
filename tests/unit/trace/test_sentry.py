"""Failures of handlers and tasks, as the real Sentry SDK sends them to a server."""

import gzip
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from sentry_sdk.envelope import Envelope

pytestmark = [pytest.mark.proc, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
PLACES = {"call", "child", "coroutine", "event", "loop", "thread"}


@pytest.fixture
def sentry() -> Iterator[tuple[str, list[Any]]]:
    """Provide a DSN, and the events that have been sent to it."""
    events: list[Any] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if event := Envelope.deserialize(gzip.decompress(body)).get_event():
                events.append(event)
            time.sleep(0.1)  # Let the SDK's queue build up.
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield f"http://key@127.0.0.1:{server.server_port}/1", events
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("options", [("ON_IMPORT", "LOGS"), ()], ids=["everywhere", "parent"])
def test_each_failure_is_reported_once(
    sentry: tuple[str, list[Any]], options: tuple[str, ...], capfd: pytest.CaptureFixture[str]
) -> None:
    dsn, events = sentry
    environment = {**os.environ, "DSN": dsn, "CARD": "hunter2", **dict.fromkeys(options, "1")}
    program = "from tests.unit.trace.sentry_app import main; main()"

    subprocess.run([sys.executable, "-c", program], cwd=ROOT, env=environment, check=True)

    raised = [f"in_{where}" for where in PLACES]
    expected = ["crashes", "hangs", *raised, *(["logs"] if "LOGS" in options else [])]
    names = [event["transaction"].removeprefix("shop.") for event in events]
    assert sorted(names) == sorted(expected)
    assert [event["transaction"] for event in events if "hunter2" in str(event)] == []
    log = capfd.readouterr().err
    assert "task=shop.in_child" in log and "hunter2" not in log
    by_name = dict(zip(names, events, strict=True))
    assert "exited with status 3" in by_name["crashes"]["message"]
    assert "timed out after 0.1 s" in by_name["hangs"]["message"]
    assert not any(event.get("user") or event.get("request") for event in events)
    for name in raised:
        event = by_name[name]
        where = name.removeprefix("in_")
        (exception,) = event["exception"]["values"]
        assert (exception["type"], exception["value"]) == ("LookupError", where)
        functions = [frame["function"] for frame in exception["stacktrace"]["frames"]]
        assert functions[-2:] == [name, "fail"]
        variables = exception["stacktrace"]["frames"][-1].get("vars")
        if where != "child" or "ON_IMPORT" in options:  # Frames can't leave their process.
            assert variables == {"where": repr(where)}
        assert len(event["tags"]["microos.trace"]) == 32
        has_own_scope = where != "child" or "ON_IMPORT" in options
        tags = [tag for tag, value in event["tags"].items() if value == "yes"]
        assert tags == [where] * has_own_scope
        breadcrumbs = [each["message"] for each in event["breadcrumbs"]["values"]]
        assert PLACES & set(breadcrumbs) == set(tags)
    assert by_name["in_call"]["tags"]["region"] == "eu"
