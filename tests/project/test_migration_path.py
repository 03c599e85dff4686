"""Checks that moving an application off Redis and Celery stays a short read."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
WORDS_MAX = 4000


@pytest.mark.parametrize("framework", ["django", "flask", "fastapi"])
def test_the_pages_that_a_migration_needs_are_short(framework: str) -> None:
    """Words are counted as by `wc -w`, so code and tables count too."""
    index = (ROOT / "docs/README.md").read_text(encoding="utf-8")
    section = index.partition("\n## Migrating from Redis and Celery\n")[2].partition("\n## ")[0]
    guides, *other_steps = re.split(r"(?m)^\d\. ", section)[1:]
    pages = [f"guides/{framework}.md", *re.findall(r"\]\((.+?\.md)", "".join(other_steps))]
    words = {
        page: len((ROOT / "docs" / page).read_text(encoding="utf-8").split())
        for page in ["../README.md", *pages]
    }

    assert pages[0] in guides
    assert f"at most {WORDS_MAX:,} words" in section
    assert sum(words.values()) <= WORDS_MAX, f"move fine print to docs/reference: {words}"
