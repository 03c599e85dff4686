"""Checks that every Markdown file in the repository works on GitHub, not only on the site."""

import os
import re
from collections import Counter
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = (".github", "benchmarks", "deploy", "docs", "examples", "microos", "tests")
PAGES = sorted([*ROOT.glob("*.md"), *(p for name in FOLDERS for p in (ROOT / name).rglob("*.md"))])

SITE_ONLY = re.compile(r'^(?:!!!|\?\?\?|///|:::|=== ")|\{: |\{ ?[#.][\w-]+ ?\}$', re.MULTILINE)
"""Admonitions, blocks, API directives, tabs and attribute lists, which GitHub shows as text."""


@cache
def parse(page: Path) -> list[Token]:
    return MarkdownIt().enable("table").parse(page.read_text(encoding="utf-8"))


def html_attributes(page: Path, names: str) -> list[str]:
    tokens = [each for block in parse(page) for each in (block, *(block.children or ()))]
    html = "".join(token.content for token in tokens if token.type.startswith("html"))
    return re.findall(rf'\s(?:{names})="([^"]+)"', html)


@cache
def anchors(page: Path) -> set[str]:
    """Return the IDs that GitHub gives a page's headings, and those in its HTML."""
    found = set(html_attributes(page, "id|name"))
    seen: Counter[str] = Counter()
    for opening, heading in zip(parse(page), parse(page)[1:], strict=False):
        if opening.type == "heading_open":
            parts = [t.content for t in heading.children or () if t.type in ("text", "code_inline")]
            slug = re.sub(r"[^\w -]", "", "".join(parts).lower()).replace(" ", "-")
            found.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
            seen[slug] += 1
    return found


def links(page: Path) -> list[tuple[Path, str]]:
    """Return the target and the anchor of each of a page's relative links and images."""
    tokens = [token for block in parse(page) for token in block.children or ()]
    urls = [
        str(token.attrs[key]) for token in tokens for key in token.attrs.keys() & {"href", "src"}
    ]
    return [
        (
            Path(os.path.normpath(page.parent / unquote(url.path or page.name))),
            unquote(url.fragment),
        )
        for url in map(urlsplit, urls + html_attributes(page, "href|src"))
        if not url.scheme
    ]


def has_anchor(page: Path, anchor: str) -> bool:
    if anchor.startswith("microos.") and "\n::: " in page.read_text(encoding="utf-8"):
        return True  # `make site` checks the Python API's anchors, which only the site has.
    return anchor in anchors(page)


def broken_links(page: Path) -> list[str]:
    return [
        f"{target.name}#{anchor}"
        for target, anchor in links(page)
        if not target.exists()
        or (anchor and target.suffix == ".md" and not has_anchor(target, anchor))
    ]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_a_page_works_on_github(page: Path) -> None:
    prose = "\n".join(token.content for token in parse(page) if token.type == "inline")
    included = re.findall(r'(?m)^ *--8<-- "([^":]+)', page.read_text(encoding="utf-8"))
    linked = {target for target, _ in links(page)}

    assert broken_links(page) == []
    assert [name for name in included if ROOT / name not in linked] == [], "link to each include"
    if page.parent != ROOT / "docs/reference/python":  # Only the site can render the Python API.
        assert SITE_ONLY.findall(prose) == []


def test_broken_links_are_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# Use `kv.get` & [more](page.md)\n# Limits\n# Limits\n```sh\n# comment\n```\n"
        "[a](#use-kvget--more) [b](page.md#limits-1) [c](https://example.com/#c) `[d](code.md)`\n"
        '[e](#comment) [f](#limits-2) ![g](lost.png) <img src="gone.svg">'
    )

    assert broken_links(page) == ["page.md#comment", "page.md#limits-2", "lost.png#", "gone.svg#"]
