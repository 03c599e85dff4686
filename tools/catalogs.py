"""Generates the catalogs of settings, metrics and errors. `generate_docs.py` writes them.

Each entry is a heading, because headings get the same anchor on the site and on GitHub.
"""

import inspect
import json
import re
from collections.abc import Iterator
from unittest import mock

from microos import errors
from microos._admin.web.responses import STATUSES, classify
from microos._base.python.fields import describe_type, field_docstrings, get_field, setting_types
from microos._base.telemetry import process_metrics
from microos.metrics import MetricFamily
from microos.metrics._prometheus import render_cluster
from microos.metrics._reports import MetricRequest
from microos.settings import Settings
from microos.testing import Cluster
from tests.support.public_api import is_ours
from tests.support.workers import Site

METRICS = """\
# Metrics catalog

Generated from the metrics' declarations by `make docs`. Do not edit.

These are all the built-in metrics, under the names that Prometheus sees. The [metrics
guide](../packages/metrics.md) explains how to scrape them and how to add your own. A metric may be
absent until the process first uses the feature that it measures.

In the latency histograms, `outcome` is `ok`, `rejected`, `shed`, `failed` or `cancelled`. Only
`failed` [counts as an error](../packages/metrics.md#what-counts-as-a-failure). `error` is the name
of the exception class, or the status code of an HTTP response.

## Node metrics

`/metrics` exports these for one process. `/metrics/cluster` exports them for every process, with
the additional labels `instance` and `service`.

{node}

## Cluster metrics

These describe the cluster as a whole, or the scrape itself. Only `/metrics/cluster` exports them.

{cluster}

## Process metrics

These have the same names as in `prometheus_client`, if it has an equivalent. Those that the
platform doesn't provide are omitted.

{process}
"""

ERRORS = """\
# Error catalog

Generated from `microos/errors.py` by `make docs`. Do not edit.

The status codes are those of the [HTTP API](../guides/http.md#error-handling). Web framework
integrations [choose their own](fastapi.md#error-responses) for some errors. The
[Python reference](python/errors.md) shows the hierarchy, and an example of handling each error.

{entries}
"""


def description(value: object) -> str:
    """Return a docstring without its sections, such as `Args:` and `Example:`."""
    return re.split(r"\n\n[A-Z]\w+:\n", inspect.getdoc(value) or "")[0]


def setting_entries() -> Iterator[str]:
    """Yield the headings and paragraphs that describe all settings."""
    presets = {"lan": Settings.lan(), "local": Settings.local(), "wan": Settings.wan()}
    section, docstrings = "", dict(field_docstrings(Settings))
    yield "## General settings"
    for name, kind in setting_types(Settings).items():
        parent, _, field = name.rpartition(".")
        if parent != section:
            section, owner = parent, type(get_field(presets["lan"], parent))
            docstrings = dict(field_docstrings(owner))
            yield from (f"## The `{section}` section", description(owner))
        values = {preset: _literal(get_field(each, name)) for preset, each in presets.items()}
        others = [f"{text} with `{key}`" for key, text in values.items() if text != values["lan"]]
        yield from (f"### `{name}`", docstrings[field])
        yield (
            f"- Type: {describe_type(kind)}\n"
            f"- Default: {'; '.join([values['lan'], *others])}\n"
            f"- Environment: `MICROOS_{name.upper().replace('.', '__')}`"
        )


def _literal(value: object) -> str:
    text = json.dumps(value, default=str).replace("Infinity", "inf")
    return "not set" if value is None else f"`{text}`"


def metrics_catalog() -> str:
    """Return the text of docs/reference/metrics-catalog.md, as a simulated node reports it."""
    own: list[MetricFamily] = []
    shared: list[MetricFamily] = []
    # Some metrics exist only in a client that shares its directory with the member.
    site = Site([0, 0], Settings.local(), has_server=False)

    async def scenario(cluster: Cluster) -> None:
        await site.start([0])
        await cluster.ready()
        node = cluster[0]
        node.kv.bucket("prices", near_cache=True)
        own.extend(node.metrics.collect())
        await site.start([1])
        of_members = {family.name for family in own}
        own.extend(each for each in cluster[1].metrics.collect() if each.name not in of_members)
        for collect in node._kernel.telemetry.cluster_collectors.values():
            shared.extend(await collect(1.0))
        # The metrics of the scrape itself exist only in its output.
        reporter = node._features.metric_reporter
        scrape = render_cluster(await reporter.scrape(MetricRequest("scrape"), 1.0))
        known = {_exported_name(family) for family in (*own, *shared)}
        for name, help, kind, labels in re.findall(
            r"# HELP (microos_\w+) (.*)\n# TYPE \1 (\w+)\n\1\{(.*)\}", scrape
        ):
            if name not in known:
                shared.append(
                    MetricFamily(name, kind, help, (*re.findall(r'(\w+)="', labels),), [])
                )

    site.cluster._run(scenario)
    with mock.patch.object(process_metrics, "platform"):  # Include what this platform lacks.
        process = list(process_metrics.collect())
    return METRICS.format(node=_metrics(own), cluster=_metrics(shared), process=_metrics(process))


def _exported_name(family: MetricFamily) -> str:
    return family.name + "_total" * (family.kind == "counter")


def _metrics(families: list[MetricFamily]) -> str:
    parts = []
    for family in sorted(families, key=_exported_name):
        labels = ", ".join(f"`{label}`" for label in family.label_names) or "none"
        parts += [f"### `{_exported_name(family)}`", family.help]
        parts.append(f"- Type: {family.kind}\n- Labels: {labels}")
    return "\n\n".join(parts)


def _status_for(kind: type[errors.MicroosError], reason: str) -> int:
    error = kind.__new__(kind)
    error.reason = reason
    return classify(error)[1]


def error_catalog() -> str:
    """Return the text of docs/reference/error-catalog.md."""
    parts = []
    for name, kind in vars(errors).items():
        if name in errors.__all__ and isinstance(kind, type):
            category, status = classify(kind.__new__(kind))
            text = description(kind)
            overrides = [f"{code} for `{key}`" for key, code in STATUSES.items() if key in text]
            overrides += [
                f"{code} for `{reason}`"
                for reason in dict.fromkeys(re.findall(r"`(\w+)`", text))
                if (code := _status_for(kind, reason)) != status
            ]
            bases = [
                f"[`{base.__name__}`](#{base.__name__.lower()})"
                if is_ours(base)
                else f"`{base.__name__}`"
                for base in kind.__bases__
            ]
            parts += [f"## `{name}`", text]
            parts.append(
                f"- Subclass of: {', '.join(bases)}\n"
                f"- Over HTTP: kind `{category}`, status {'; '.join([str(status), *overrides])}"
            )
    return ERRORS.format(entries="\n\n".join(parts))
