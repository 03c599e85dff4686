"""Follows docs/guides/http-services.md, with Node and a real Traefik."""

import os
import re
from pathlib import Path

import pytest

from microos.testing._daemons import FAST_BOOTSTRAP
from tests.support.environments import ROOT, clean_environment
from tests.support.example_shop import copy_shop
from tests.support.processes import TIMEOUT, free_port
from tests.support.servers.programs import program
from tests.system.proc.shell import follow

pytestmark = [pytest.mark.proc, pytest.mark.srv]

GUIDE = "docs/guides/http-services.md"


def test_the_guide_works(tmp_path: Path) -> None:
    program("traefik")
    text = (ROOT / GUIDE).read_text(encoding="utf-8")
    for port in ("7946", "7980", "8080", "8101", "8102"):
        text = re.sub(rf"\b{port}\b", str(free_port()), text)
    checkout = tmp_path / "microos"
    copy_shop(checkout / "examples" / "shop", free_port())
    environment = {
        **os.environ,
        **clean_environment(GUIDE).variables,
        **FAST_BOOTSTRAP,
        "MICROOS_TIMEOUT": str(TIMEOUT),
    }

    follow(text, checkout, tmp_path / "shop", environment)
