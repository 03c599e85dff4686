"""Virtual environments that contain only what a guide or an example tells its reader to install.

    environment = clean_environment("docs/guides/flask.md")
    subprocess.run(["gunicorn", "shop:app"], env=os.environ | environment.variables)

The development environment has every extra and more, so it hides a page that names too little, and
a bug that an optional package such as httptools happens to avoid.

Nothing is downloaded. The page's requirements and their dependencies are symbolic links into the
development environment, so they have the versions in constraints.txt and are already compiled.
That makes an environment cheap enough for each test process to build its own.
"""

import atexit
import os
import re
import shlex
import shutil
import sys
import sysconfig
import tempfile
import tomllib
import venv
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]

HEADING = re.compile(r"^##+ (.*)$", re.MULTILINE)
PIP_INSTALL = re.compile(r"^ *pip install (.*)|`pip\s+install\s+([^`]*)`", re.MULTILINE)
"""A command on a line of its own, or in a sentence."""

CHECKOUT = re.compile(r"^\.[./]*")
"""The path to a checkout, which stands for microos in an argument such as `../..[cli]`."""

SCRIPT = """\
#!{python}
import sys
import {module}

if __name__ == "__main__":
    sys.exit({module}.{function}())
"""


@dataclass(frozen=True)
class Environment:
    """A virtual environment. Tests share it, so they must not change it."""

    path: Path

    @property
    def bin(self) -> Path:
        return self.path / "bin"

    @property
    def python(self) -> Path:
        return self.bin / "python"

    @property
    def variables(self) -> dict[str, str]:
        """The variables that activate this environment instead of the development environment."""
        development = Path(sys.executable).parent
        others = [folder for folder in os.get_exec_path() if Path(folder).absolute() != development]
        return {"PATH": os.pathsep.join([str(self.bin), *others]), "VIRTUAL_ENV": str(self.path)}


def clean_environment(page: str, *sections: str) -> Environment:
    """Return the environment of a reader who has run a page's `pip install` commands.

    Args:
        page: A Markdown file or a script, relative to the repository.
        sections: The headings of the later sections whose commands the reader has run too. The
            first section that installs anything always counts.
    """
    commands = requirements_by_section(page)
    if not commands:
        raise LookupError(f"{page} doesn't say what to install; give it a `pip install` command")
    requirements = list(next(iter(commands.values())))
    for section in sections:
        if section not in commands:
            raise LookupError(
                f"{page} installs nothing under {section!r}, only under {[*commands]}"
            )
        requirements += commands[section]
    return environment_with(*requirements)


def requirements_by_section(page: str) -> dict[str, list[str]]:
    """Return what a page installs, by heading. The introduction's heading is the empty string."""
    text = (ROOT / page).read_text(encoding="utf-8").replace("\\\n", "")
    parts = ["", *HEADING.split(text)]
    found: dict[str, list[str]] = {}
    for heading, body in zip(parts[::2], parts[1::2], strict=True):
        for on_its_own, in_a_sentence in PIP_INSTALL.findall(body):
            for argument in shlex.split(on_its_own or in_a_sentence, comments=True):
                if argument != "-e":
                    found.setdefault(heading, []).append(CHECKOUT.sub("microos", argument))
    return found


def matching(*patterns: str) -> list[str]:
    """Return the repository's files that match these glob patterns."""
    paths = {path for pattern in patterns for path in ROOT.glob(pattern)}
    return sorted(str(path.relative_to(ROOT)) for path in paths)


def environment_with(*requirements: str) -> Environment:
    """Return an environment with microos, these requirements and their dependencies."""
    return _build(dependency_closure(["microos", *requirements]))


def dependency_closure(requirements: Iterable[str]) -> frozenset[str]:
    """Return the names of all distributions that pip would install for these requirements."""
    pending = [Requirement(requirement) for requirement in requirements]
    for requirement in pending:
        version = _installed(requirement.name).version
        if not requirement.specifier.contains(version, prereleases=True):
            raise LookupError(f"{requirement} excludes version {version}, which the tests use")

    visited: set[tuple[str, str]] = set()
    while pending:
        requirement = pending.pop()
        name = canonicalize_name(requirement.name)
        for extra in ("", *requirement.extras):
            if (name, extra) not in visited:
                visited.add((name, extra))
                pending += _dependencies(name, extra)
    return frozenset(name for name, _ in visited)


@cache
def _installed(name: str) -> metadata.Distribution:
    """Return a distribution of the development environment."""
    try:
        return metadata.distribution(name)
    except metadata.PackageNotFoundError:
        raise LookupError(
            f"{name} isn't in the development environment; add it to the `test` group in "
            "pyproject.toml and to constraints.txt"
        ) from None


@cache
def _dependencies(name: str, extra: str) -> list[Requirement]:
    """Return the requirements of a distribution's extra, or its own if `extra` is empty."""
    if name == "microos":
        # The metadata of an editable installation doesn't follow changes to pyproject.toml.
        extras = {"": PROJECT["dependencies"], **PROJECT["optional-dependencies"]}
        if extra not in extras:
            raise LookupError(f"microos has no extra {extra!r}")
        declared = extras[extra]
    else:
        declared = _installed(name).requires or []
    requirements = [Requirement(text) for text in declared]
    return [
        requirement
        for requirement in requirements
        if requirement.marker is None or requirement.marker.evaluate({"extra": extra})
    ]


@cache
def _build(names: frozenset[str]) -> Environment:
    """Create an environment with these distributions, which lasts until this process exits."""
    environment = Environment(Path(tempfile.mkdtemp(prefix="microos-venv-")))
    atexit.register(shutil.rmtree, environment.path, ignore_errors=True)
    environment.path.chmod(0o755)  # The deployment tests run it as another user.
    venv.create(environment.path, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(environment.path)}))

    links: dict[str, Path] = {}
    for name in names:
        links |= _contents(name)
        for script in _installed(name).entry_points.select(group="console_scripts"):
            code = SCRIPT.format(
                python=environment.python, module=script.module, function=script.attr
            )
            (environment.bin / script.name).write_text(code)
            (environment.bin / script.name).chmod(0o755)
    for link, target in links.items():
        (packages / link).parent.mkdir(parents=True, exist_ok=True)
        (packages / link).symlink_to(target)
    return environment


@cache
def _contents(name: str) -> dict[str, Path]:
    """Return a distribution's packages and other files, by their path within site-packages."""
    distribution = _installed(name)
    packages = Path(str(distribution.locate_file("")))
    contents: dict[str, Path] = {}
    for file in distribution.files or []:
        if file.parts[0] != "..":  # Scripts name the development environment's interpreter.
            link = _outermost_package(packages, file.parts[:-1]) or str(file)
            contents[link] = packages / link
    if name == "microos":
        # The editable installation's path file would make the whole repository importable.
        contents = {link: target for link, target in contents.items() if target.suffix != ".pth"}
        contents["microos"] = ROOT / "microos"
    return contents


@cache
def _outermost_package(packages: Path, folders: tuple[str, ...]) -> str | None:
    """Return the outermost regular package along a path, if there is one.

    A namespace package such as `opentelemetry` can't be linked as a whole, because it also holds
    the modules of other distributions.
    """
    for depth in range(1, len(folders) + 1):
        package = "/".join(folders[:depth])
        if (packages / package / "__init__.py").exists():
            return package
    return None
