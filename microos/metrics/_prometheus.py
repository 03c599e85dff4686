"""The Prometheus text exposition format, and its OpenMetrics variant.

    # HELP orders Orders placed.
    # TYPE orders counter
    orders_total{shop="berlin"} 7

Source: https://prometheus.io/docs/instrumenting/exposition_formats and the OpenMetrics
specification 1.0.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from microos._telemetry.distribution import Distribution
from microos._telemetry.metric_registry import MetricFamily

PLAIN = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"


def accepted_type(accept: str) -> str:
    """Choose the response's content type from a request's `Accept` header."""
    return OPENMETRICS if "application/openmetrics-text" in accept else PLAIN


def render_metrics(families: Iterable[MetricFamily], content_type: str = PLAIN) -> str:
    """Render metrics in the format that `content_type` selects."""
    is_open = content_type == OPENMETRICS
    lines = [line for family in families for line in _lines(family, is_open)]
    return "\n".join([*lines, *(["# EOF"] if is_open else []), ""])


def _lines(family: MetricFamily, is_open: bool) -> Iterator[str]:
    name = series = family.name
    if family.kind == "counter":
        series += "_total"
        if not is_open:
            name = series
    help = _escape(family.help)
    yield f"# HELP {name} {help if is_open else family.help.translate(_HELP)}"
    yield f"# TYPE {name} {family.kind}"
    for sample in family.samples:
        labels = ",".join(
            f'{name}="{_escape(value)}"'
            for name, value in zip(family.label_names, sample.labels, strict=True)
        )
        if isinstance(sample.value, Distribution):
            yield from _histogram_lines(series, labels, sample.value, family.powers)
        else:
            yield f"{series}{labels and f'{{{labels}}}'} {_format_number(sample.value)}"


def _histogram_lines(
    name: str, labels: str, distribution: Distribution, powers: tuple[int, int]
) -> Iterator[str]:
    first = f"{labels}," if labels else ""
    bounds = range(powers[0], powers[1] + 1)
    for power, count in zip(bounds, distribution.up_to(bounds), strict=True):
        yield f'{name}_bucket{{{first}le="{2.0**power!r}"}} {count}'
    yield f'{name}_bucket{{{first}le="+Inf"}} {distribution.count}'
    braces = labels and f"{{{labels}}}"
    yield f"{name}_count{braces} {distribution.count}"
    yield f"{name}_sum{braces} {_format_number(distribution.sum)}"


_HELP = str.maketrans({"\\": r"\\", "\n": r"\n"})
_LABEL = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})


def _escape(text: str) -> str:
    return text.translate(_LABEL)


def _format_number(value: float) -> str:
    """Format a number in Prometheus syntax: 7, 0.25, +Inf, NaN."""
    if abs(value) < 1e15 and value == int(value):
        return str(int(value))
    text = repr(float(value))
    return {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}.get(text, text)
