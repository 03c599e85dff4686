"""Plots the measures of a soak test over time."""

from collections.abc import Iterator
from math import ceil, floor, isnan, log10

from tests.system.soak.verdict import MEASURES, PROBED_ROLES, Measure, Run, Trend

WIDTH, HEIGHT = 380, 120
"""The size in pixels of a plot area."""

LEFT, TOP, BOTTOM, HEADER = 60, 36, 24, 50
COLUMNS = 2

LINE, JUDGED, KILL = "#2a7f62", "#222", "#b85c1a"


def render(run: Run) -> str:
    """Return an SVG with one plot per measure."""
    across, down = LEFT + WIDTH, TOP + HEIGHT + BOTTOM
    setup = run.setup
    trends = zip(run.lasting, run.trends, strict=True)
    measures: list[Trend | Measure] = [t for process, t in trends if process.role in PROBED_ROLES]
    measures += MEASURES
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{COLUMNS * across + 30}" '
        f'height="{HEADER + ceil(len(measures) / COLUMNS) * down + 10}" '
        'font-family="sans-serif" font-size="13" fill="#222">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="12" y="22" font-weight="bold">The example shop for {setup.minutes:g} minutes '
        f"at {setup.rate:g} requests per second</text>",
        '<text x="12" y="42">Black lines are the trends and levels that are judged, '
        "dots are rests, and orange ticks are kills.</text>",
    ]
    for number, measure in enumerate(measures):
        row, column = divmod(number, COLUMNS)
        origin = f"{column * across + LEFT} {HEADER + row * down + TOP}"
        lines += [f'<g transform="translate({origin})">', *_plot(run, measure), "</g>"]
    return "\n".join([*lines, "</svg>\n"])


def _plot(run: Run, measure: Trend | Measure) -> Iterator[str]:
    if isinstance(measure, Trend):
        growth = "" if isnan(measure.growth) else f"{measure.growth:+.2f}"
        judged = [(run.warm_up, run.seconds, measure.first, measure.last)]
    else:
        growth = f"{run.growth(measure):+.1%}"
        levels = zip(run.windows, run.levels(measure.of, measure.summary), strict=True)
        judged = [(start, end, level, level) for (start, end), level in levels]
    values = {each.time: measure.of(each) for each in run.samples if not isnan(measure.of(each))}
    highest = max([2.0, *values.values()])
    # Faults cause latency spikes, which would flatten everything else on a linear scale.
    is_logarithmic = "latency" in measure.name
    if is_logarithmic:
        ticks = [10.0**power for power in range(ceil(log10(highest)) + 1)]
    else:
        unit = 10.0 ** floor(log10(highest))
        step = next(unit * factor for factor in (0.5, 1, 2) if highest <= 5 * unit * factor)
        ticks = [step * number for number in range(ceil(highest / step) + 1)]

    def x(time: float) -> str:
        return f"{WIDTH * min(1.0, time / run.seconds):.1f}"

    def y(value: float) -> str:
        share = log10(max(1.0, value)) / log10(ticks[-1]) if is_logarithmic else value / ticks[-1]
        return f"{HEIGHT * (1 - share):.1f}"

    yield f'<text y="-12" font-weight="bold">{measure.name}</text>'
    yield f'<text x="{WIDTH}" y="-12" text-anchor="end">{growth}</text>'
    for tick in ticks:
        yield f'<path d="M0 {y(tick)}h{WIDTH}" stroke="#ddd"/>'
        yield f'<text x="-6" y="{y(tick)}" dy="4" text-anchor="end">{tick:,g}</text>'
    for time in (run.seconds * number / 4 for number in range(5)):
        label = f"{time / 60:.3g} min"
        yield f'<text x="{x(time)}" y="{HEIGHT + 18}" text-anchor="middle">{label}</text>'
    kills = "".join(f"M{x(f.time)} {HEIGHT}v-6" for f in run.faults if f.kind.endswith("kill"))
    yield f'<path d="{kills}" stroke="{KILL}"/>'
    points = " ".join(f"{x(time)},{y(value)}" for time, value in values.items())
    yield f'<polyline points="{points}" fill="none" stroke="{LINE}"/>'
    for time, value in measure.at_rests if isinstance(measure, Trend) else ():
        yield f'<circle cx="{x(time)}" cy="{y(value)}" r="3" fill="{JUDGED}"/>'
    for start, end, first, last in judged:
        if not isnan(first):
            line = f"M{x(start)} {y(first)}L{x(end)} {y(last)}"
            yield f'<path d="{line}" stroke="{JUDGED}" stroke-width="2"/>'
