"""Checks that the evidence for the documentation's claims exists.

A claim cites a test by its pytest node ID, as in `tests/kv/test_full.py::test_name`. A bare
`::test_name` refers to the file that was cited last. A measurement is cited by its path in
`benchmarks/results/`. Citations count anywhere on a page, including HTML comments.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
CITATION = re.compile(
    r"\b(?P<path>(?:examples/\w+/)?tests/[\w/]+\.py|benchmarks/results/[\w/.-]*\w)"
    r"|::(?P<test>test_\w+)"
)


def broken_citations(text: str) -> list[str]:
    """Return the cited files and tests that don't exist."""
    broken = []
    path = source = ""
    for match in CITATION.finditer(text):
        if match["path"]:
            path, file = match["path"], ROOT / match["path"]
            source = file.read_text("utf-8", "replace") if file.is_file() else ""
            if not file.exists():
                broken.append(path)
        elif not re.search(rf"(?m)^(async )?def {match['test']}\(", source):
            broken.append(f"{path}::{match['test']}")
    return broken


@pytest.mark.parametrize(
    "page", ["README.md", "docs/guarantees.md", "docs/comparison.md", "docs/platforms.md"]
)
def test_cited_tests_and_results_exist(page: str) -> None:
    assert broken_citations((ROOT / page).read_text(encoding="utf-8")) == []


def test_broken_citations_are_found() -> None:
    text = (
        "<!-- tests/test_claims.py::test_broken_citations_are_found, ::test_broken -->\n"
        "See `benchmarks/results/scale.txt`, and benchmarks/results/missing.txt."
    )

    assert broken_citations(text) == [
        "tests/test_claims.py::test_broken",
        "benchmarks/results/missing.txt",
    ]
