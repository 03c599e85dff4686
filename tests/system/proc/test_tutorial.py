"""Follows docs/tutorial.md: checks its excerpts, writes its files and runs its commands."""

import os
import re
from pathlib import Path

import pytest

from microos.testing._daemons import FAST_BOOTSTRAP
from tests.support.environments import clean_environment
from tests.support.example_shop import copy_shop
from tests.support.processes import TIMEOUT, free_port
from tests.system.proc.shell import COMMAND_TIMEOUT, follow

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.system]

TUTORIAL = Path(__file__).parents[3] / "docs" / "tutorial.md"
PORTS = ("7946", "7947", "7948", "8000")


def test_the_tutorial_works(tmp_path: Path) -> None:
    text, ports = TUTORIAL.read_text(encoding="utf-8"), {port: free_port() for port in PORTS}
    for port, ours in ports.items():
        text = re.sub(rf"\b{port}\b", str(ours), text)
    checkout, project = tmp_path / "microos", tmp_path / "shop"
    copy_shop(checkout / "examples" / "shop", ports["8000"])
    environment = {
        **os.environ,
        **clean_environment("docs/tutorial.md").variables,
        **FAST_BOOTSTRAP,
        "MICROOS_RAFT__DEAD_AFTER": "30",  # New nodes become voters after a third of this.
        "MICROOS_RPC__TIMEOUT": str(COMMAND_TIMEOUT),  # Retrying a slow `fill` would add more.
        "MICROOS_TIMEOUT": str(TIMEOUT),
    }
    follow(text, checkout, project, environment)
