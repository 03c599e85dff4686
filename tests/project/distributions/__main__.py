"""Builds the wheel and the sdist in dist/, and checks that each works in a clean environment.

    python -m tests.project.distributions [WORD...]

A combination has a name such as `sdist-lowest-3.14`, and is run if it contains every word. It gets
a new virtual environment outside the checkout, where `smoke.py` runs twice: first without extras,
and then with all that have wheels.

Dependencies are installed from wheels only, so "lowest" means the oldest allowed release that has a
wheel for that Python version and is compatible with the other extras. The output lists the
dependencies for which this is above the declared minimum.
"""

import os
import shutil
import subprocess
import sys
import time
import tomllib
from itertools import chain, product
from pathlib import Path
from tempfile import TemporaryDirectory

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

import microos

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
UV = (sys.executable, "-m", "uv", "--system-certs")

FILES = {
    "wheel": ROOT / f"dist/microos-{microos.__version__}-py3-none-any.whl",
    "sdist": ROOT / f"dist/microos-{microos.__version__}.tar.gz",
}
RESOLUTIONS = {"lowest": "lowest-direct", "newest": "highest"}
PYTHONS = ("3.14", "3.15")

WITHOUT_WHEELS = {"3.15": {"cassandra"}}
"""The extras that can't be installed on a Python version without a compiler."""

TIMEOUT = 900.0
"""Seconds after which a command is considered to hang."""


def run(*command: str | Path, directory: Path = ROOT) -> str:
    """Run a command and return its output, which includes standard error."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTHON", "MICROOS_"))
    }
    return subprocess.check_output(
        command,
        cwd=directory,
        env=environment,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT,
    )


def find_python(version: str) -> str:
    """Return an interpreter of this version, installing one from conda-forge if there is none."""
    prefix = ROOT / "build" / f"python{version}"
    for candidate in (sys.executable, f"python{version}", prefix / "bin/python"):
        # The shims of pyenv are on the PATH even for versions that it hasn't activated.
        if found := shutil.which(candidate):
            result = subprocess.run([found, "--version"], capture_output=True, text=True)
            if result.stdout.startswith(f"Python {version}."):
                return found
    if not shutil.which("micromamba"):
        sys.exit(f"Python {version} is missing; put python{version} or micromamba on the PATH")
    options = ("--quiet", "--yes", "--prefix", prefix, "--channel", "conda-forge")
    run("micromamba", "create", *options, f"python={version}")
    return str(prefix / "bin/python")


def above_minimum(requirements: list[str], frozen: str) -> list[str]:
    """Return the requirements whose version in `pip freeze` output is above their lower bound."""
    installed = dict(line.split("==") for line in frozen.splitlines() if "==" in line)
    return [
        f"{requirement.name} {version}"
        for requirement in map(Requirement, sorted(set(requirements)))
        for bound in requirement.specifier
        if Version(version := installed[canonicalize_name(requirement.name)])
        > Version(bound.version)
    ]


def check(kind: str, resolution: str, version: str, directory: Path) -> None:
    """Install a distribution in `directory` and run the smoke test, without and with extras."""
    python = directory / "venv/bin/python"
    run(*UV, "venv", "--quiet", "--python", find_python(version), directory / "venv")
    options = ("--quiet", "--python", python, "--resolution", RESOLUTIONS[resolution])
    binary = ["--only-binary", ":all:", *(["--no-binary", "microos"] if kind == "sdist" else [])]
    installable = {
        extra: requirements
        for extra, requirements in PROJECT["optional-dependencies"].items()
        if extra not in WITHOUT_WHEELS.get(version, ())
    }
    extras: dict[str, list[str]]
    for extras in ({}, installable):
        # uv treats only the requirements on its command line as direct, so they are repeated there.
        requirements = [*PROJECT["dependencies"], *chain.from_iterable(extras.values())]
        package = f"microos[{','.join(extras)}] @ {FILES[kind].as_uri()}"
        run(*UV, "pip", "install", *options, *binary, package, *requirements, directory=directory)
        smoke_test = Path(__file__).with_name("smoke.py")
        run(python, "-I", smoke_test, *extras, directory=directory)
    if resolution == "lowest":
        frozen = run(*UV, "pip", "freeze", "--quiet", "--python", python)
        print("  above the minimum:", ", ".join(above_minimum(requirements, frozen)) or "none")


def main(words: list[str]) -> int:
    combinations = [
        combination
        for combination in product(FILES, RESOLUTIONS, PYTHONS)
        if all(word in "-".join(combination) for word in words)
    ]
    if not combinations:
        sys.exit(f"no combination matches {words}; they have names such as wheel-lowest-3.14")
    shutil.rmtree(ROOT / "dist", ignore_errors=True)
    # This builds the wheel from the sdist, with the pinned version of hatchling.
    build = (
        *UV,
        "build",
        "--quiet",
        "--build-constraints",
        "constraints.txt",
        "--python",
        sys.executable,
    )
    subprocess.run(build, cwd=ROOT, check=True)
    failures = 0
    for kind, resolution, version in combinations:
        print(f"{kind}-{resolution}-{version}", flush=True)
        start = time.monotonic()
        try:
            with TemporaryDirectory() as directory:
                check(kind, resolution, version, Path(directory))
        except subprocess.CalledProcessError as error:
            failures += 1
            print(f"{error.output}  FAILED", flush=True)
        else:
            print(f"  passed in {time.monotonic() - start:.0f} s", flush=True)
    print(f"{len(combinations) - failures} of {len(combinations)} combinations passed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
