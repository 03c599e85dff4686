"""The rules of `tests/README.md`."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"
GROUPS = {"api", "project", "security", "simulation", "support", "system", "unit"}

# Unlike a syntax tree, this also finds the imports of scripts that tests keep in strings.
IMPORT = re.compile(r"(?:from|import) (tests\b[\w.]*)(?: import (\([^)]*\)|.*))?")


def imports_from_tests(path: Path) -> list[list[str]]:
    """Return the parts of each dotted name that a file imports from this folder."""
    return [
        [*module.split("."), name]
        for module, names in IMPORT.findall(path.read_text(encoding="utf-8"))
        for name in re.findall(r"\w+", names) or [""]
    ]


def test_every_file_belongs_to_a_group() -> None:
    found = {path.relative_to(TESTS).parts[0] for path in TESTS.rglob("*.py")}

    assert found == GROUPS | {"conftest.py"}
    assert list(TESTS.glob("support/**/test_*.py")) == []


def test_the_unit_tests_mirror_the_package() -> None:
    def folders(root: Path) -> set[str]:
        names = {path.parent.relative_to(root).as_posix() for path in root.rglob("*.py")}
        return {re.sub(r"\b_", "", name) for name in names}

    assert folders(TESTS / "unit") <= folders(ROOT / "microos")


def test_no_file_imports_from_a_test_module() -> None:
    found = [
        f"{path.relative_to(ROOT)}: {'.'.join(parts)}"
        for folder in ("benchmarks", "examples", "tests", "tools")
        for path in (ROOT / folder).rglob("*.py")
        for parts in imports_from_tests(path)
        if any(part.startswith(("test_", "conftest")) for part in parts)
    ]

    assert found == [], "move what they share to a module of its own"


def test_groups_share_code_only_through_support() -> None:
    found = [
        f"{path.relative_to(ROOT)}: {'.'.join(parts)}"
        for group in sorted(GROUPS)
        for path in (TESTS / group).rglob("*.py")
        for parts in imports_from_tests(path)
        if parts[1] not in (group, "support")
    ]

    assert found == []
