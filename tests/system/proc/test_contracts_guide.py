"""Follows docs/guides/contracts.md, with an environment for each of its two projects."""

import os
import re
from pathlib import Path

import pytest

from microos.testing._daemons import FAST_BOOTSTRAP
from tests.support.environments import ROOT, clean_environment, environment_with
from tests.support.example_shop import copy_shop
from tests.support.processes import TIMEOUT, free_port
from tests.system.proc.shell import follow

pytestmark = [pytest.mark.proc, pytest.mark.slow]

GUIDE = "docs/guides/contracts.md"
NEW_ENVIRONMENT = re.compile(r"python -m venv (\S+) && \S+ install -e '\.(\S+)'")


def test_the_guide_works(tmp_path: Path) -> None:
    def link(command: re.Match[str]) -> str:
        return f"ln -s {environment_with('microos' + command[2]).path} {command[1]}"

    text = (ROOT / GUIDE).read_text(encoding="utf-8").replace("7946", str(free_port()))
    text, count = NEW_ENVIRONMENT.subn(link, text)
    assert count == 1
    checkout = tmp_path / "microos"
    copy_shop(checkout / "examples" / "shop", free_port())
    (checkout / "examples" / "shop" / "shop" / "payment_client.py").unlink()
    environment = {
        **os.environ,
        **clean_environment(GUIDE).variables,
        **FAST_BOOTSTRAP,
        "MICROOS_TIMEOUT": str(TIMEOUT),
    }

    follow(text, checkout, tmp_path / "shop", environment)
