"""Runs the previous release's own copy of the current benchmark, as one more side.

That release gets a virtual environment in `build/`, which borrows our dependencies but has no path
to our microos. Daemons, web workers, agents and the children of tasks all start from the
interpreter of their parent, so they import the old code whatever variables they are given.

The old script sets up its servers as usual. Where it would begin to measure, it instead runs the
rounds that we ask for (see `serve`). A row is identified by its claim's name, so rename a claim if
you change its workload.
"""

import compileall
import json
import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
import venv
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

ROOT = Path(__file__).absolute().parents[1]

IS_BASELINE = "BENCHMARK_IS_BASELINE"
"""A variable that keeps a run from starting yet another one to compare itself with."""

COMMAND = """#!{python}
import sys
from {module} import {function}
if __name__ == "__main__":
    sys.exit({function}())
"""


def version() -> str:
    from tests.support import previous_release  # Deferred, because it imports pytest.

    return previous_release.VERSION


def install(parent: Path = ROOT / "build") -> Path:
    """Return the root of the previous release, whose environment is `.venv`."""
    from tests.support import previous_release  # Deferred, because it imports pytest.

    root = parent / f"release-{previous_release.COMMIT:.9}-{sys.implementation.cache_tag}"
    environment = root / ".venv"
    if not (environment / "ready").exists():
        shutil.rmtree(root, ignore_errors=True)
        previous_release.unpack(".", root)
        shutil.rmtree(root / "benchmarks" / "results")  # Its scripts may compare with them.

        # It borrows our servers, so it needs our way of starting them too. Its own was written for
        # older versions, and may no longer compile.
        (root / "build").mkdir()
        shutil.rmtree(root / "tests" / "support" / "servers")
        for folder in ("build/servers", "tests/support/servers"):
            (root / folder).symlink_to(ROOT / folder)

        compileall.compile_dir(root / "microos", quiet=1)  # Installation would do this too.
        venv.create(environment, symlinks=True)

        # Python doesn't read the .pth files of a folder that a .pth file names. That leaves out
        # our editable installation.
        packages = sysconfig.get_path("purelib", "venv", {"base": str(environment)})
        paths = f"{root}\n{sysconfig.get_path('purelib')}\n"
        Path(packages, "release.pth").write_text(paths, encoding="utf-8")

        project = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        for name, entry_point in project["scripts"].items():
            module, function = entry_point.split(":")
            text = COMMAND.format(python=_python(root), module=module, function=function)
            (environment / "bin" / name).write_text(text, encoding="utf-8")
            (environment / "bin" / name).chmod(0o755)
        (environment / "ready").touch()
    return root


def _python(root: Path) -> Path:
    return root / ".venv" / "bin" / "python"


def _script(root: Path) -> Path:
    return root / "benchmarks" / Path(sys.argv[0]).name


def _variables() -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return inherited | {IS_BASELINE: "1"}


# Whole runs.


def run_previous() -> str:
    """Return the output of the previous release's run, which is empty if there can't be one."""
    if IS_BASELINE in os.environ:
        return ""
    root = install()
    return _run(_python(root), root) if _script(root).exists() else ""


def run_current() -> str:
    """Run this benchmark once more, and return its output."""
    return _run(Path(sys.executable), ROOT)


def _run(python: Path, root: Path) -> str:
    options = ["--quick"] if "--quick" in sys.argv else []
    command = [str(python), str(_script(root)), *options]
    return subprocess.check_output(command, cwd=root, env=_variables(), text=True)


# Single rounds.


class Release:
    """The previous release's benchmark, which is waiting for us to ask for rounds."""

    def __init__(self, process: subprocess.Popen[str], folder: str) -> None:
        self._process = process
        self._folder = folder
        self.pid = process.pid
        self.claims: list[str] = self._receive()
        """The names of the requested claims that it has."""

    def rate(self, claim: str, seconds: float) -> float:
        """Run one round of a claim's own side, and return its operations per second."""
        print(claim, seconds, file=self._process.stdin, flush=True)
        return float(self._receive())

    def _receive(self) -> Any:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise RuntimeError(f"the benchmark of {version()} has failed; see {self._folder}")
        return json.loads(line)


@contextmanager
def running(claims: Sequence[str]) -> Iterator[Release]:
    root = install()
    folder = tempfile.mkdtemp(prefix="microos-")  # A failed run leaves its logs here.
    Path(folder).chmod(0o755)  # Databases don't run as root.
    # With -P, our own benchmarks aren't on its path.
    command = [str(_python(root)), "-P", __file__, str(_script(root)), *claims]
    variables = _variables() | {"TMPDIR": folder}
    with subprocess.Popen(
        command, cwd=root, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        yield Release(process, folder)
    shutil.rmtree(folder, ignore_errors=True)


def serve(script: Path, wanted: Sequence[str]) -> None:
    """Run an old script in its own interpreter, with the steps of its harness replaced."""
    # The script and its children mustn't touch our pipes.
    requests, responses = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)

    def respond(value: object) -> None:
        print(json.dumps(value), file=responses, flush=True)

    def give_up(*_: object, **__: object) -> NoReturn:
        respond([])
        sys.exit()

    if not script.exists():
        give_up()
    origin = Path(str(import_module("microos").__file__))
    assert origin.is_relative_to(script.parents[1]), f"{origin} isn't the previous release"
    sys.argv = [str(script)]
    sys.path.insert(0, str(script.parent))
    harness: Any = import_module("_harness")
    parse_all = harness.parse_options

    def parse_options(*arguments: object, **keywords: object) -> Any:
        options = parse_all(*arguments, **keywords)
        if options.selected:  # Otherwise, the script always measures all of its claims.
            options.selected[:] = [name for name in options.selected if name in wanted]
            if not options.selected:
                give_up()
        return options

    def measure(claims: Sequence[Any], sides: Any, rounds: int, seconds: float, *_: object) -> Any:
        known = {claim.name: claim for claim in claims if claim.name in wanted}
        if not known:
            return []  # The script may have further setups.
        for side in dict.fromkeys(claim.ours for claim in known.values()):
            most = max(claim.in_flight for claim in known.values() if claim.ours == side)
            sides[side].round(most, min(1.0, seconds))  # Warm up.
        respond(list(known))
        for name, length in map(str.split, requests):
            claim = known[name]
            respond(sides[claim.ours].round(claim.in_flight, float(length)).per_second)
        sys.exit()

    harness.parse_options = parse_options
    harness.sides_of = lambda claims: list(dict.fromkeys(claim.ours for claim in claims))
    harness.measure = measure
    harness.publish = give_up
    runpy.run_path(str(script), run_name="__main__")


if __name__ == "__main__":
    serve(Path(sys.argv[1]), sys.argv[2:])
