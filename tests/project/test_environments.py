"""Checks that every guide and example has a clean environment, and that those are really clean."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.utils import canonicalize_name

from tests.support.environments import (
    ROOT,
    Environment,
    clean_environment,
    dependency_closure,
    environment_with,
    matching,
    requirements_by_section,
)
from tests.support.guides import TOP_TO_BOTTOM

GUIDES = matching(
    "README.md",
    "docs/README.md",
    "docs/operations/deployment.md",
    "docs/tutorial.md",
    "docs/coming-from/*.md",
    "docs/guides/*.md",
    "docs/libraries/*.md",
    "docs/packages/*.md",
    *(f"docs/reference/{name}.md" for name in ("celery", "django", "fastapi", "flask")),
)

PROJECTS = {path.parts[1] for path in map(Path, matching("examples/*/**/*.py"))} - {"demo"}
"""The examples that have a directory of their own. `demo` is a part of `examples/cluster.py`."""

CODE = re.compile(r"^```(python|sh)\n(.*?)^```", re.DOTALL | re.MULTILINE)
IMPORT = re.compile(r"^ *(?:from|import) (\w+)", re.MULTILINE)
PROGRAM = re.compile(r"^(?:[A-Z_]+=\S+ )*([\w-]+) [\w-]", re.MULTILINE)
CLI_COMMAND = re.compile(r"(^|\$\()microos (?!run|dev)[a-z]", re.MULTILINE)
"""A command that needs the `cli` extra."""


def code_of(page: str) -> str:
    """Return the code that a guide shows, or that an example consists of."""
    path = ROOT / page
    if path.suffix == ".py":
        return path.read_text(encoding="utf-8")
    if page.startswith("examples/"):
        return "\n".join(file.read_text(encoding="utf-8") for file in path.parent.rglob("*.py"))
    return "\n".join(code for _, code in CODE.findall(path.read_text(encoding="utf-8")))


RUNNABLE = [
    *(guide for guide in GUIDES if code_of(guide)),
    *matching("examples/*.py"),
    *(f"examples/{project}/README.md" for project in sorted(PROJECTS)),
]


def distributions_named_by(page: str) -> frozenset[str]:
    """Return everything that a reader has installed by the end of a page."""
    sections = requirements_by_section(page).values()
    return dependency_closure(requirement for section in sections for requirement in section)


@pytest.mark.parametrize("page", RUNNABLE)
def test_a_page_with_code_begins_by_installing_microos(page: str) -> None:
    first = next(iter(requirements_by_section(page).values()), [])

    assert "microos" in dependency_closure(first), "add a command like `pip install '.[cli]'`"


@pytest.mark.slow
def test_a_page_installs_everything_that_its_code_imports_or_starts() -> None:
    """This also covers the fragments that no test can run."""
    modules = metadata.packages_distributions()
    scripts = metadata.entry_points(group="console_scripts")
    programs = {script.name: [script.dist.name] for script in scripts if script.dist is not None}
    del programs["pip"]
    missing = []
    for page in RUNNABLE:
        code = code_of(page)
        installed = distributions_named_by(page)
        for pattern, providers in ((IMPORT, modules), (PROGRAM, programs)):
            for name in set(pattern.findall(code)) & providers.keys():
                if installed.isdisjoint(map(canonicalize_name, providers[name])):
                    missing.append(f"{page} needs {name}")
        if CLI_COMMAND.search(code) and not installed >= dependency_closure(["microos[cli]"]):
            missing.append(f"{page} needs the cli extra")

    assert missing == []


def strings_in_tests_with_clean_environments() -> set[str]:
    strings = set()
    for path in (ROOT / "tests").rglob("*.py"):
        if path.stem in ("environments", "test_environments"):
            continue
        source = path.read_text(encoding="utf-8")
        if "clean_environment(" in source or "folder.install(" in source:
            nodes = ast.walk(ast.parse(source))
            strings |= {str(node.value) for node in nodes if isinstance(node, ast.Constant)}
    return strings


@pytest.mark.slow
def test_every_page_and_each_section_that_installs_more_has_a_test() -> None:
    """A test names a page by its path from the root of the repository, and sections by heading."""
    named = strings_in_tests_with_clean_environments()
    untested = []
    for page in set(RUNNABLE) - set(matching(*TOP_TO_BOTTOM)):
        later_sections = list(requirements_by_section(page))[1:]
        untested += [(page, name) for name in (page, *later_sections) if name not in named]

    assert untested == []


def test_make_demo_installs_what_the_demo_names() -> None:
    (extras,) = re.findall(r'--editable "\.(.*)"', (ROOT / "Makefile").read_text(encoding="utf-8"))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))

    installed = dependency_closure([f"microos{extras}", *project["dependency-groups"]["demo"]])

    assert installed == distributions_named_by("examples/cluster.py")


PAGE = """\
# A guide

```sh
pip install -e '../..[cli]' \\
    gunicorn   # and not this
```

## Without a command

## Databases

This needs `pip install
'sqlalchemy[asyncio]'`.
"""


def test_commands_are_read_from_code_blocks_and_sentences(tmp_path: Path) -> None:
    (tmp_path / "page.md").write_text(PAGE)

    assert requirements_by_section(str(tmp_path / "page.md")) == {
        "": ["microos[cli]", "gunicorn"],
        "Databases": ["sqlalchemy[asyncio]"],
    }


@pytest.mark.parametrize(
    ("text", "sections", "message"),
    [
        ("# Nothing to install", [], "doesn't say what to install"),
        ("pip install '.[clj]'", [], "microos has no extra 'clj'"),
        ("pip install . left-pad", [], "left-pad isn't in the development environment"),
        ("pip install . 'trio<0.1'", [], "trio<0.1 excludes version"),
        (PAGE, ["Without a command"], "installs nothing under 'Without a command'"),
    ],
)
def test_a_command_that_cannot_be_followed_is_an_error(
    text: str, sections: list[str], message: str, tmp_path: Path
) -> None:
    (tmp_path / "page.md").write_text(text)

    with pytest.raises(LookupError, match=message):
        clean_environment(str(tmp_path / "page.md"), *sections)


def run(environment: Environment, command: str, folder: Path) -> str:
    """Run a shell command in an environment, and return its output and its errors."""
    return subprocess.run(
        ["bash", "-c", command],
        cwd=folder,
        env=os.environ | environment.variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    ).stdout


INSPECT = """\
from importlib import metadata, util

print(*(distribution.name for distribution in metadata.distributions()))
for module in ("microos", "uvicorn", "opentelemetry.trace", "opentelemetry.sdk", "httptools",
               "pytest", "tests"):
    if util.find_spec(module):
        print(module)
"""


@pytest.mark.slow
def test_a_process_finds_only_the_requirements_and_their_dependencies(tmp_path: Path) -> None:
    requirements = ["microos[http]", "opentelemetry-api"]
    environment = environment_with(*requirements)
    (tmp_path / "look.py").write_text(INSPECT)

    names, *modules = run(environment, "python look.py", tmp_path).splitlines()

    assert set(map(canonicalize_name, names.split())) == dependency_closure(requirements)
    assert modules == ["microos", "uvicorn", "opentelemetry.trace"]
    assert str(Path(sys.executable).parent) not in os.get_exec_path(environment.variables)


@pytest.mark.slow
def test_a_guide_that_omits_an_extra_fails_with_the_name_of_the_extra(tmp_path: Path) -> None:
    guide = (ROOT / "docs/guides/shell.md").read_text(encoding="utf-8")
    (tmp_path / "page.md").write_text(guide.replace("[cli,", "["))

    output = run(clean_environment(str(tmp_path / "page.md")), "microos members", tmp_path)

    assert "requires the `cli` extra" in output
