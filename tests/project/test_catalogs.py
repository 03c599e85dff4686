"""Checks that every setting, command, metric and error has an anchor in the reference."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from microos import errors
from microos._base.python.fields import setting_types
from microos._cli.commands import cli
from microos.settings import Settings

ROOT = Path(__file__).parents[2]

DECLARATION = re.compile(
    r"\b(?:MetricFamily|SeriesSet|Counter|Gauge|Histogram|SpanDurations|CallDurations|kind)\("
    r'\s*(?:[\w.]+,\s*)?f?"(microos_[\w{}]+)"'
)


def headings(page: str) -> list[str]:
    text = re.sub(r"(?ms)^```.*?^```", "", (ROOT / "docs" / page).read_text(encoding="utf-8"))
    return [heading.replace("`", "") for heading in re.findall(r"(?m)^#+ (.*)", text)]


def commands(name: str, command: click.Command) -> Iterator[str]:
    yield name
    if isinstance(command, click.Group):
        for child, each in command.commands.items():
            yield from commands(f"{name} {child}", each)


NAMES = {
    "reference/settings.md": [*setting_types(Settings)],
    "reference/cli.md": [
        "microos-node",
        "microos-node recover",
        "microos-node secret",
        *commands("microos", cli),
    ],
    "reference/error-catalog.md": [name for name in errors.__all__ if name.endswith("Error")],
}


@pytest.mark.parametrize("page", NAMES)
def test_every_name_is_a_heading(page: str) -> None:
    assert set(NAMES[page]) - set(headings(page)) == set()


@pytest.mark.parametrize("page", [*NAMES, "reference/metrics-catalog.md"])
def test_anchors_are_unique(page: str) -> None:
    """GitHub and the site would number duplicates differently."""
    anchors = [re.sub(r"[^\w -]", "", each).replace(" ", "-").lower() for each in headings(page)]

    assert sorted(anchors) == sorted(set(anchors))


def test_the_error_catalog_tells_overload_from_rate_limits() -> None:
    text = (ROOT / "docs/reference/error-catalog.md").read_text(encoding="utf-8")

    assert "kind `unavailable`, status 503; 429 for `rate_limit`" in text
    assert "kind `remote`, status 502; 503 for `overloaded`" in text


def test_every_declared_metric_is_in_the_catalog() -> None:
    """The catalog comes from a running node, so it could miss a feature that loads lazily."""
    sources = (path.read_text(encoding="utf-8") for path in (ROOT / "microos").rglob("*.py"))
    declared = {name for source in sources for name in DECLARATION.findall(source)}
    listed = "\n".join(headings("reference/metrics-catalog.md"))

    patterns = {name: re.sub(r"{\w+}", ".+", name) + "(_total)?$" for name in declared}

    assert len(declared) > 25
    assert [name for name in declared if not re.search(f"(?m)^{patterns[name]}", listed)] == []


def test_metrics_that_the_documentation_names_exist() -> None:
    listed = {name.removesuffix("_total") for name in headings("reference/metrics-catalog.md")}
    pages = (page.read_text(encoding="utf-8") for page in (ROOT / "docs").rglob("*.md"))
    named = {name for text in pages for name in re.findall(r"`(microos_[a-z_]+)[`{]", text)}

    unknown = {re.sub("_(total|bucket|count|sum)$", "", name) for name in named} - listed

    # These are tables, a view and a search engine's document.
    unknown -= {"microos_event_outbox", "microos_keys", "microos_tables"}
    unknown -= {"microos_event_outbox_owner", "microos_marker"}
    # These are pytest fixtures and a Kafka header.
    assert unknown <= {"microos_aio_nodes", "microos_nodes", "microos_processes", "microos_value"}
