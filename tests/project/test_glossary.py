"""Checks that the glossaries list the terms that the source defines in *italics*."""

from __future__ import annotations

import re

from tests.support.environments import ROOT

USERS = ROOT / "docs/reference/glossary.md"
INTERNALS = ROOT / "docs/internals/glossary.md"

ITALICS = re.compile(r'(?:(?<=[\s(])|(?<="""))\*([A-Za-z][A-Za-z\s#-]*[A-Za-z])\*(?![\w*])')
FIRST_CELL = re.compile(r"(?m)^\| (.+?) \|")


def singular(term: str) -> str:
    words = re.sub(r"[\s#]+", " ", term.lower())
    return re.sub("ies$", "y", words).removesuffix("s")


def test_every_italic_term_is_in_a_glossary() -> None:
    text = USERS.read_text(encoding="utf-8") + INTERNALS.read_text(encoding="utf-8")
    listed = {singular(term) for term in FIRST_CELL.findall(text) + ITALICS.findall(text)}

    missing = [
        f"{path.relative_to(ROOT)}: {term}"
        for path in sorted(ROOT.glob("microos/**/*.py"))
        for term in ITALICS.findall(path.read_text(encoding="utf-8"))
        if singular(term) not in listed
    ]

    assert missing == [], "use a plain word, or list the term; for emphasis, use **bold**"


def test_no_term_has_two_entries() -> None:
    text = USERS.read_text(encoding="utf-8") + INTERNALS.read_text(encoding="utf-8")
    terms = FIRST_CELL.findall(text)

    assert {term for term in terms if terms.count(term) > 1} == {"Term"}


def test_the_defining_modules_exist() -> None:
    modules = re.findall(r"(?m)`(\S+)` \|$", INTERNALS.read_text(encoding="utf-8"))

    assert [name for name in modules if not (ROOT / "microos" / name).exists()] == []
