"""Follows docs/guides/peering.md, with two clusters of real processes."""

import os
from pathlib import Path

import pytest

from microos.testing._daemons import FAST_BOOTSTRAP
from tests.support.environments import ROOT, clean_environment
from tests.support.processes import TIMEOUT, free_port
from tests.system.proc.shell import follow

pytestmark = [pytest.mark.proc, pytest.mark.slow]

GUIDE = "docs/guides/peering.md"


def test_the_guide_works(tmp_path: Path) -> None:
    text = (ROOT / GUIDE).read_text(encoding="utf-8")
    for port in ("7946", "7947", "8000"):
        text = text.replace(f":{port}", f":{free_port()}")
    environment = {
        **os.environ,
        **clean_environment(GUIDE).variables,
        **FAST_BOOTSTRAP,
        "MICROOS_TIMEOUT": str(TIMEOUT),
    }

    follow(text, tmp_path, tmp_path, environment)
