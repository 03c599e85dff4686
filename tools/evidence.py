"""Generates docs/internals/evidence.md: the tests behind each section of docs/guarantees.md.

A test says what it backs with `@pytest.mark.guarantee(section, topic)`, where `section` is the
anchor of a heading. The markers are read from the source text, because collecting the tests would
skip the modules whose dependencies aren't installed.
"""

import ast
import re
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
MARKER = "pytest.mark.guarantee"

INTRODUCTION = """\
# Evidence for the guarantees

Generated from the tests' `guarantee` markers by `make docs`. Do not edit.

These tests back each section of [Guarantees](../guarantees.md). To run one, pass its name to
`.venv/bin/python -m pytest`, and to run them all, pass `-m guarantee`."""


class Citation(NamedTuple):
    section: str
    topic: str
    test: str


def page() -> str:
    """Return the text of docs/internals/evidence.md."""
    citations: list[Citation] = []
    for path in (ROOT / "tests").rglob("test_*.py"):
        source = path.read_text(encoding="utf-8")
        if MARKER in source:
            citations += citations_in(str(path.relative_to(ROOT)), source)
    return render((ROOT / "docs/guarantees.md").read_text(encoding="utf-8"), citations)


def citations_in(path: str, source: str) -> Iterator[Citation]:
    """Yield a citation for each marker in a test module."""
    for function in ast.parse(source).body:
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        for decorator in function.decorator_list:
            if isinstance(decorator, ast.Call) and ast.unparse(decorator.func) == MARKER:
                section, topic = map(ast.literal_eval, decorator.args)
                yield Citation(section, topic, f"{path}::{function.name}")


def render(guarantees: str, citations: list[Citation]) -> str:
    """Return a page that has the headings of `guarantees`, each followed by its tests.

    Raises:
        ValueError: A section has no test, or a marker names a section that doesn't exist.
    """
    headings = re.findall(r"(?m)^(##+) (.+)", guarantees)
    sections = {_anchor(title) for _, title in headings}
    for citation in citations:
        if citation.section not in sections:
            raise ValueError(
                f"{citation.test} names the section {citation.section!r}, "
                "but no heading in docs/guarantees.md has that anchor"
            )

    parts = [INTRODUCTION]
    for level, title in headings:
        section = _anchor(title)
        tests = sorted(each for each in citations if each.section == section)
        if not tests:
            raise ValueError(
                f"no test backs the section {section!r} of docs/guarantees.md; "
                f"mark one with @{MARKER}"
            )
        parts.append(f"{level} [{title}](../guarantees.md#{section})")
        parts.append("\n".join(_list_by_topic(tests)))
    return "\n\n".join(parts) + "\n"


def _anchor(title: str) -> str:
    return re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")


def _list_by_topic(citations: list[Citation]) -> Iterator[str]:
    for topic, group in groupby(citations, key=lambda each: each.topic):
        yield f"- {topic}"
        yield from (f"    - `{each.test}`" for each in group)
