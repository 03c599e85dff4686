"""A test uses the engines that it names itself, but not those of the application."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

import microos
from microos._base.process import test_runs
from microos._hosting.isolation import without_application

# Nothing connects to these.
LIVE = "redis://127.0.0.1:1/0"
OWN = "redis://127.0.0.1:2/0"
KAFKA = "kafka://127.0.0.1:1"

FILE = f"""
[kv]
backend = "{LIVE}"
backends = {{"stock" = "{LIVE}"}}
[event]
backend = "{KAFKA}"
"""

VARIABLES = {
    "MICROOS_KV__BACKEND": LIVE,
    "MICROOS_KV__BACKENDS": f"stock={LIVE}",
    "MICROOS_EVENT__BACKEND": KAFKA,
}


@pytest.fixture(autouse=True, params=["file", "environment"])
def _inherit(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    variables = VARIABLES if request.param == "environment" else {}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    if not variables:
        (tmp_path / "microos.toml").write_text(FILE)
    origin = test_runs._OWN_ORIGIN._replace(environment=variables, time=time.time() + 1)
    monkeypatch.setattr(test_runs, "_OWN_ORIGIN", origin)


def test_inherited_engines_are_ignored() -> None:
    loaded = microos.Settings.load()
    assert (loaded.kv.backend, loaded.event.backend) == (LIVE, KAFKA)

    settings = without_application(loaded)

    assert (settings.kv.backend, settings.kv.backends, settings.event.backend) == ("", (), "")


def test_a_test_keeps_the_engines_that_it_names() -> None:
    loaded = microos.Settings.load(kv={"backend": OWN})
    loaded = loaded.replace(kv={"backends": (*loaded.kv.backends, f"carts={OWN}")})

    settings = without_application(loaded)

    assert (settings.kv.backend, settings.kv.backends) == (OWN, (f"carts={OWN}",))
