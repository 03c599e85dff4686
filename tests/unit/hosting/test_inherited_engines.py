"""A test uses the engines that it names itself, but not those of the application."""

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import microos
from microos._base import limits
from microos._base.process import test_runs
from microos._base.process.env_file import parse_env_file
from microos._hosting import isolation
from microos._hosting.isolation import without_application
from tests.support.processes import TIMEOUT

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

LOADS_VARIABLES_ON_IMPORT = f"""
import os
import microos
from microos._hosting.isolation import without_application

os.environ.update({VARIABLES!r}, MICROOS_SEEDS="127.0.0.1:1")

def test_they_are_ignored():
    settings = without_application(microos.Settings.load())
    assert (settings.kv.backend, settings.kv.backends, settings.event.backend) == ("", (), "")
    assert settings.seeds == ()

def test_its_own_variable_applies(monkeypatch):
    monkeypatch.setenv("MICROOS_KV__BACKEND", "{OWN}")
    assert without_application(microos.Settings.load()).kv.backend == "{OWN}"
"""

ENV_FILE = f"""
STORE=127.0.0.1:1
export MICROOS_KV__BACKEND="redis://${{STORE}}/0"
MICROOS_EVENT__BACKEND = {KAFKA}  # The live one.
MICROOS_SEEDS='127.0.0.1:1'
"""

LOADS_THE_FILE_LATE = f"""
import os
import tempfile
import unittest
import microos
from microos._hosting.isolation import without_application

class Shop(unittest.TestCase):
    def setUp(self):
        os.environ["MICROOS_KV__BACKEND"] = "{LIVE}"
        os.environ["MICROOS_EVENT__BACKEND"] = "{KAFKA}"
        os.environ["MICROOS_SEEDS"] = "127.0.0.1:1"
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))

    def test_its_values_are_ignored(self):
        settings = without_application(microos.Settings.load())
        assert (settings.kv.backend, settings.event.backend, settings.seeds) == ("", "", ())

    def test_another_value_applies(self):
        os.environ["MICROOS_KV__BACKEND"] = "{OWN}"
        assert without_application(microos.Settings.load()).kv.backend == "{OWN}"
"""


@pytest.fixture(params=["file", "environment"])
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


@pytest.mark.usefixtures("_inherit")
def test_inherited_engines_are_ignored() -> None:
    loaded = microos.Settings.load()
    assert (loaded.kv.backend, loaded.event.backend) == (LIVE, KAFKA)

    settings = without_application(loaded)

    assert (settings.kv.backend, settings.kv.backends, settings.event.backend) == ("", (), "")


@pytest.mark.usefixtures("_inherit")
def test_a_test_keeps_the_engines_that_it_names() -> None:
    loaded = microos.Settings.load(kv={"backend": OWN})
    loaded = loaded.replace(kv={"backends": (*loaded.kv.backends, f"carts={OWN}")})

    settings = without_application(loaded)

    assert (settings.kv.backend, settings.kv.backends) == (OWN, (f"carts={OWN}",))


@pytest.mark.usefixtures("_inherit")
@pytest.mark.parametrize("build", [microos.Settings, microos.Settings.local, microos.Settings.load])
def test_an_argument_applies_although_the_same_engine_was_inherited(
    build: Callable[..., microos.Settings],
) -> None:
    named = build(kv={"backend": LIVE, "backends": {"stock": LIVE}}).replace(name="shop")

    settings = without_application(named)

    assert (settings.kv.backend, settings.kv.backends) == (LIVE, (f"stock={LIVE}",))
    assert settings.event.backend == ""


@pytest.mark.usefixtures("_inherit")
def test_passing_a_loaded_section_on_names_no_engine() -> None:
    settings = without_application(microos.Settings.local(kv=microos.Settings.load().kv))

    assert (settings.kv.backend, settings.kv.backends) == ("", ())


@pytest.mark.slow
def test_variables_that_are_set_on_import_count_as_inherited(tmp_path: Path) -> None:
    (tmp_path / "test_shop.py").write_text(LOADS_VARIABLES_ON_IMPORT)

    command = [sys.executable, "-m", "pytest", "-q"]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )

    assert "2 passed" in result.stdout, result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("runner", ["pytest", "unittest"])
@pytest.mark.parametrize("start", [".", "backend/shop"])
def test_the_env_file_counts_as_inherited_whenever_it_is_loaded(
    tmp_path: Path, runner: str, start: str
) -> None:
    folder = tmp_path / "backend" / "shop"
    (folder / ".env").mkdir(parents=True)  # A virtual environment.
    (folder.parent / ".env").write_text(ENV_FILE)
    (folder / "test_shop.py").write_text(LOADS_THE_FILE_LATE)

    cwd = tmp_path / start
    command = [sys.executable, "-m", runner, str((folder / "test_shop.py").relative_to(cwd))]
    result = subprocess.run(
        command, cwd=cwd, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.fixture
def env_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The project's `.env` file, which the application has loaded during the test."""
    origin = test_runs._OWN_ORIGIN._replace(directory=str(tmp_path), time=float("inf"))
    monkeypatch.setattr(test_runs, "_OWN_ORIGIN", origin)
    monkeypatch.setenv("MICROOS_KV__BACKEND", LIVE)
    return tmp_path / ".env"


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_a_comment_in_the_env_file_may_have_any_encoding(env_file: Path, ending: str) -> None:
    lines = ["# Café", "  # Zürich", f"MICROOS_KV__BACKEND={LIVE}"]
    env_file.write_bytes(ending.join(lines).encode("latin-1"))

    assert without_application(microos.Settings.load()).kv.backend == ""


@pytest.mark.parametrize(
    ("encoding", "padding", "cause"),
    [
        ("utf-16", 0, "is not valid UTF-8 at line 1"),
        ("utf-16-le", 0, "UTF-16"),
        ("latin-1", 0, "is not valid UTF-8 at line 3"),
        ("utf-8", limits.TEXT_FILE_MAX, "is larger than"),
    ],
)
def test_an_unreadable_env_file_stops_a_test_but_not_the_application(
    env_file: Path, monkeypatch: pytest.MonkeyPatch, encoding: str, padding: int, cause: str
) -> None:
    password = "tülip" if encoding == "latin-1" else "tulip"
    text = f"# Live\nMICROOS_KV__BACKEND={LIVE}\nPASSWORD={password}\n" + padding * "\n"
    env_file.write_text(text, encoding)

    with pytest.raises(microos.SettingsError, match=rf"/\.env .*{cause}") as caught:
        without_application(microos.Settings.load())
    assert "lip" not in str(caught.value)

    monkeypatch.setattr(isolation, "current_test_run", lambda: None)
    assert without_application(microos.Settings.load()).kv.backend == LIVE


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("A=redis://:p#w$d@host # comment", "redis://:p#w$d@host"),
        ('A="x # \\"y\\"" # "comment"', 'x # "y"'),
        ("A=1\r\n# A=2\r\nnonsense", "1"),
        ("B=file\nC=file\nA=${B}/${C}/${D:-default}/${E}", "shell/file/default/"),
    ],
)
def test_an_env_file_is_read_as_its_loaders_read_it(text: str, value: str) -> None:
    assert parse_env_file(text, {"B": "shell"})["A"] == value
