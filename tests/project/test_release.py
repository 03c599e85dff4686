"""The distributions are complete and installable, and the installation instructions work."""

import os
import re
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import microos
from microos._base.python.extras import REQUIREMENTS
from tests.project.distributions import smoke
from tests.support.servers.programs import program

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def run(*arguments: object, folder: Path) -> str:
    """Run `python -m` with these arguments, assert that it succeeds, and return its output."""
    result = subprocess.run(
        [sys.executable, *(str(argument) for argument in arguments)],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(folder)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.slow
def test_an_installed_package_has_all_files(tmp_path: Path) -> None:
    """Build the wheel from the source distribution, as `python -m build` does."""
    run("-m", "hatchling", "build", "--target", "sdist", "--directory", tmp_path, folder=ROOT)
    name = f"microos-{microos.__version__}"
    with tarfile.open(tmp_path / f"{name}.tar.gz") as source:
        source.extractall(tmp_path, filter="data")
    run("-m", "hatchling", "build", "--target", "wheel", folder=tmp_path / name)
    wheel = tmp_path / name / "dist" / f"{name}-py3-none-any.whl"
    options = ("--no-deps", "--no-index", "--no-compile", "--quiet", "--target", tmp_path / "new")
    run("-m", "pip", "install", *options, wheel, folder=tmp_path)

    def files(folder: Path) -> set[Path]:
        found = folder.joinpath("microos").rglob("*")
        return {
            path.relative_to(folder) for path in found if path.is_file() and path.suffix != ".pyc"
        }

    assert files(tmp_path / "new") == files(ROOT)
    assert Path("microos/py.typed") in files(ROOT)
    licences = tmp_path.joinpath("new", f"{name}.dist-info", "licenses").rglob("LICENSE*")
    assert {path.name for path in licences} == {"LICENSE", "LICENSE-htm", "LICENSE-preact"}
    code = "import microos, importlib.metadata as m; print(microos.__file__, m.version('microos'))"
    installed = tmp_path / "new" / "microos" / "__init__.py"
    assert run("-c", code, folder=tmp_path / "new") == f"{installed} {microos.__version__}\n"
    assert f"## {microos.__version__}\n" in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")


def test_nothing_tells_users_to_install_microos_by_name() -> None:
    """microos is not on PyPI, so such a command would fail or install a stranger's package."""
    by_name = re.compile(
        r"\b(pipx?3? install|(uv|poetry|pdm) add|uv tool install)\s[^\n`#;]*?(?<![\w/.-])microos\b"
        r"|(?<![\w/.-])microos\[[a-z{][\w,{}]*\]"
    )
    folders = ("benchmarks", "docs", "examples", "microos", "tools")
    files = [*ROOT.glob("*.md"), *(path for name in folders for path in (ROOT / name).rglob("*"))]

    found = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in files
        if path.is_file() and path.suffix not in (".pyc", ".png")
        for match in by_name.finditer(path.read_text(encoding="utf-8", errors="replace"))
    ]

    assert found == []


def test_errors_recommend_the_requirements_that_each_extra_declares() -> None:
    assert PROJECT["project"]["optional-dependencies"] == REQUIREMENTS


def test_every_dependency_is_pinned_to_a_version_and_not_to_a_url() -> None:
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    assert [line for line in lines if not re.fullmatch(r"[\w-]+==[\w.]+( ; [^/]+)?", line)] == []
    pins = [line.partition(" ;")[0].split("==") for line in lines]
    groups = [
        PROJECT["project"]["dependencies"],
        *PROJECT["project"]["optional-dependencies"].values(),
        *PROJECT["dependency-groups"].values(),
    ]

    for requirement in (Requirement(line) for group in groups for line in group):
        versions = [
            version for name, version in pins if name == canonicalize_name(requirement.name)
        ]
        assert versions, f"{requirement} is not pinned; run `make upgrade-pins`"
        assert all(version in requirement.specifier for version in versions), requirement


@pytest.mark.srv
def test_the_github_workflows_pass_actionlint() -> None:
    workflows = sorted(ROOT.glob(".github/workflows/*.yml"))

    result = subprocess.run(
        [program("actionlint"), *workflows], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert workflows
    assert result.returncode == 0, result.stdout + result.stderr


def test_the_smoke_test_of_the_distributions_covers_every_extra() -> None:
    drivers = {*smoke.DATABASES, *smoke.ENGINES}

    for extra in PROJECT["project"]["optional-dependencies"].keys() - drivers:
        assert hasattr(smoke, f"check_{extra.replace('-', '_')}"), "add a check to smoke.py"
