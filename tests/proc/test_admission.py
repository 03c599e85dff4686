"""Real machines join with one token each, and can be revoked."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from microos.errors import ConflictError
from tests.proc.processes import (
    CLUSTER,
    TIMEOUT,
    Process,
    Processes,
    eventually,
    free_port,
    persistently,
)

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.xdist_group("proc")]


def microos(node: Process, *arguments: str) -> str:
    """Retry a command on `node`'s machine until it succeeds, and return its output."""
    program = str(Path(sys.executable).parent / "microos")

    def run() -> str:
        result = subprocess.run(
            [program, *arguments, "--node", str(node.data), "--cluster", CLUSTER],
            text=True,
            capture_output=True,
            timeout=TIMEOUT,
            check=False,
        )
        return result.stdout.strip() if result.returncode == 0 else ""

    return eventually(run, f"microos {' '.join(arguments)}")


def test_machine_joins_with_one_line_and_cannot_return_once_it_is_revoked(tmp_path: Path) -> None:
    with Processes(tmp_path) as nodes:
        a = nodes.add("a", free_port(), "", "--bootstrap", "tokens")
        a.start()
        nodes.wait_until_formed()
        b = nodes.add("b", free_port(), "", "--join-token", microos(a, "cluster", "token"))
        b.start()
        nodes.wait_until_formed()
        persistently(lambda: b.set("limits", 1), "b changes the config")

        # The token is spent, and the machine no longer needs it.
        c = nodes.add("c", free_port(), "", *b._arguments[-2:])
        c.start()
        assert c.wait() == 5
        assert "the join token has already been used" in c.log_text()
        b.kill()
        b.start()
        nodes.wait_until_formed()
        assert microos(a, "cluster", "rotate") == "all keys rotated"
        assert len(microos(a, "cluster", "secret")) > 20
        persistently(lambda: b.set("limits", 2), "b uses the new key")

        def revoke() -> bool:
            with suppress(ConflictError):  # An earlier attempt succeeded.
                a.ask("cluster.revoke", member="b")
            return a.states()["b"] == "left"

        eventually(revoke, "a has revoked b")
        assert "revoked" in microos(a, "cluster", "list")
        assert a.ask("audit", since=0.0, limit=1)[0]["action"] == "revoke machine"
        b.kill()
        b.start()
        eventually(lambda: "revoked" in b.status()["reason"], "b has learned of its revocation")
        assert persistently(a.states, "a responds")["b"] == "left"
        persistently(lambda: a.set("limits", 3), "a changes the config")
