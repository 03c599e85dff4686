"""Checks that generated pages, the navigation and the names in the runbooks are up to date."""

import ast
import importlib
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])


def unformatted(path: Path) -> list[str]:
    """Return a file's lines. For a stub, return its statements and its imports in sorted order."""
    text = path.read_text(encoding="utf-8")
    if path.suffix != ".pyi":
        return text.splitlines()
    imports: list[str] = []
    statements: list[str] = []
    for node in ast.parse(text).body:
        if isinstance(node, ast.ImportFrom):
            imports += (f"{node.module}.{alias.name}" for alias in node.names)
        else:
            statements += ast.unparse(node).splitlines()
    return sorted(imports) + statements


@pytest.mark.slow
def test_generated_docs_are_up_to_date(tmp_path: Path) -> None:
    code = (
        "import runpy, pathlib, sys\n"
        f"sys.path.insert(0, {str(ROOT / 'tools')!r})\n"
        "import blocking_stub; blocking_stub._formatted = str\n"  # `make test` has no ruff.
        f"made = runpy.run_path({str(ROOT / 'tools' / 'generate_docs.py')!r})\n"
        "for name, text in made['GENERATORS'].items():\n"
        "    path = pathlib.Path(sys.argv[1], name)\n"
        "    path.parent.mkdir(parents=True, exist_ok=True)\n"
        "    path.write_text(text(), encoding='utf-8')"
    )
    subprocess.run([sys.executable, "-c", code, str(tmp_path)], check=True, cwd=tmp_path)

    files = [made for made in sorted(tmp_path.rglob("*")) if made.is_file()]
    assert len(files) > 20
    for made in files:
        name = made.relative_to(tmp_path)
        assert unformatted(ROOT / name) == unformatted(made), f"{name}: run `make docs`"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_named_files_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    named = re.findall(r"`((?:microos|tests|docs|examples|benchmarks)/[\w/.]+\.\w+)`", text)

    assert [name for name in named if not (ROOT / name).exists()] == []


def test_the_site_navigation_lists_all_pages() -> None:
    site = (ROOT / "zensical.toml").read_text(encoding="utf-8")
    listed = re.findall(r'"([\w/-]+\.md)"', site)

    docs = ROOT / "docs"
    assert sorted(listed) == sorted(str(page.relative_to(docs)) for page in docs.rglob("*.md"))


def table_rows(page: str) -> list[str]:
    """Return the rows of all tables on a page."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    return [line for line in text.splitlines() if line.startswith("| ")]


@cache
def log_event_calls() -> list[tuple[str, set[str]]]:
    """Return the event name and the field names of each call to `log_event`."""
    calls = []
    for path in (ROOT / "microos").rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if "log_event(" not in text:
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "log_event":
                # A source that varies, as in `f"{source}.internal_error"`, becomes `*`.
                event = ast.unparse(node.args[2]).replace("f'{source}", "'*").strip("'")
                calls.append((event, {str(keyword.arg) for keyword in node.keywords}))
    return calls


def test_log_events_that_tests_look_for_exist() -> None:
    """A test that asserts the absence of a misspelled event could never fail."""
    wanted = {
        event
        for path in (ROOT / "tests").rglob("*.py")
        for event in re.findall(
            r'(?:is_logged|logged_fields)\(\s*[\w.]+,\s*"(.+?)"', path.read_text(encoding="utf-8")
        )
    }

    assert len(wanted) > 20
    assert wanted <= {event for event, _ in log_event_calls()}


def test_documented_log_events_and_their_fields_exist() -> None:
    fields: dict[str, set[str]] = {}
    for event, names in log_event_calls():
        fields.setdefault(event.partition(".")[2], set()).update(names)
    for path in (ROOT / "microos").rglob("*.py"):
        if "_logged_as = " in path.read_text(encoding="utf-8"):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            for value in vars(importlib.import_module(name)).values():
                if isinstance(value, type) and hasattr(value, "_logged_as"):
                    fields.setdefault(value._logged_as[1], set()).update(value.__match_args__)  # type: ignore[attr-defined]
    fields |= {"leaving": set(), "failed": set()}  # The daemon logs these directly.
    fields |= {"exited": set()}  # So does `microos run`.
    other_words = {"info", "def", "microos", "node"}  # The field `node_id` is logged as `node`.

    rows = [
        row.split(" | ") for row in table_rows("reference/log-events.md") if row.startswith("| `")
    ]

    assert len(rows) > 50
    for events, meaning in rows:
        known = other_words.union(*(fields[name] for name in re.findall(r"\.(\w+)`", events)))
        assert set(re.findall(r"`([a-z_]+)`", meaning)) <= known, events


def test_messages_quoted_under_troubleshooting_exist() -> None:
    messages = "\n".join(
        node.value
        for package in ("_admin", "_cli")
        for path in (ROOT / "microos" / package).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    symptoms = [row.split(" | ")[0] for row in table_rows("runbooks/troubleshooting.md")]
    quotes = re.findall(r'"(.+?)"', "\n".join(symptoms))

    assert len(quotes) > 5
    assert [quote for quote in quotes if quote not in messages] == []


def test_cited_modules_exist() -> None:
    """A cited path is relative to the package, the citing file or one of its parent directories."""
    sources = [*(ROOT / "microos").rglob("*.py"), *(ROOT / "tests").rglob("*.py")]
    pages = [ROOT / "ARCHITECTURE.md", *(ROOT / "docs/internals").glob("*.md")]
    missing = [
        f"{path.relative_to(ROOT)}: {cited}"
        for path in [*pages, *sources]
        for cited in re.findall(r"`([\w/]+\.py)`", path.read_text(encoding="utf-8"))
        if not any((folder / cited).exists() for folder in (ROOT / "microos", *path.parents))
    ]

    assert missing == []


SEARCH_TERMS = {
    "authentication": "packages/auth.md",
    "JWT": "packages/auth.md",
    "tracing": "packages/trace.md",
    "monitoring": "packages/monitor.md",
    "pub/sub": "packages/event.md",
    "consumer": "packages/event.md",
    "lag": "packages/event.md",
    "openid connect": "packages/auth.md",
    "canary": "packages/router.md",
    "service discovery": "packages/discovery.md",
    "distributed lock": "packages/sync.md",
    "throughput": "comparison.md",
    "string": "packages/values.md",
}


@pytest.mark.parametrize(("term", "page"), SEARCH_TERMS.items())
def test_common_search_terms_are_in_a_heading_of_their_page(term: str, page: str) -> None:
    """The site's search ranks a match in a heading above matches in the text."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    prose = re.sub(r"(?ms)^```.*?^```", "", text)

    assert re.search(rf"(?im)^#+ .*\b{re.escape(term)}", prose)


NOT_AN_ARGUMENT = r"""echo "[^"]*"|(?<!\S)[A-Z_]+=("?\$\(|"[^"]*"|\S*)|\s#.*"""
"""The arguments of `echo`, assignments to variables, and comments."""

SECRET_ARGUMENT = re.compile(
    r"\$\{?(\w*(SECRET|TOKEN|PASSWORD)|AUTH|API)\b|\$\((microos (keygen|token|console)|openssl)"
    r"|://\w*:PASSWORD@|--secret VALUE"
)


def test_no_guide_puts_a_secret_in_the_arguments_of_a_program() -> None:
    """Every user of a machine can read them. `echo` is built into the shell, so it is safe."""
    found = []
    for page in [*PAGES, *(ROOT / "examples").rglob("*.md")]:
        text = page.read_text(encoding="utf-8")
        for block in re.findall(r"(?ms)^```(?:sh|bash|console)\n(.*?)^```", text):
            for line in block.splitlines():
                command = re.sub(NOT_AN_ARGUMENT, "", line)
                if SECRET_ARGUMENT.search(command):
                    found.append(f"{page.name}: {line}")

    assert found == []
