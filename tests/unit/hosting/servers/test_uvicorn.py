"""When uvicorn changes the internals on which we rely, we say so."""

import signal
from unittest.mock import Mock

import pytest
import uvicorn

from microos._hosting.servers.uvicorn import is_stopping


@pytest.mark.parametrize("name", ["_captured_signals", "server_state"])
def test_change_in_uvicorn_is_reported(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    server = uvicorn.Server(Mock(should_reload=True))
    server.should_exit = True
    delattr(server, name)
    monkeypatch.setattr(signal, "getsignal", lambda _: server.handle_exit)

    with pytest.warns(RuntimeWarning, match=f"uvicorn, `{name}` is missing.*upgrade microos"):
        is_stopping(0, ())
