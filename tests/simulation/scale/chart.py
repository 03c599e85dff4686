"""Formats the results of `make scale` as a table, and as a chart for the documentation."""

from collections.abc import Sequence

from tests.simulation.scale.gossip import GossipResults

HEADING = "nodes   bytes/s per node   change known   bound   bytes per change   crash known"

ROW, BAR = 26, 14
LEFT, WIDTH, RIGHT = 110, 260, 150
"""Widths in pixels of the label, bar and value columns."""


def table(found: Sequence[GossipResults]) -> str:
    """Return a table with one row per cluster size."""
    lines = [
        f"{each.nodes:>5} {each.rate:>18.0f} {each.slowest:>12.2f} s {each.bound:>5.1f} s "
        f"{each.per_change:>18.0f} {each.death:>11.2f} s"
        for each in found
    ]
    return "\n".join([HEADING, *lines, ""])


def parse(text: str) -> list[GossipResults]:
    """Parse the output of `table`."""
    lines = text.partition("\n\n")[0].splitlines()[1:]
    rows = [line.replace(" s", "").split() for line in lines]
    return [GossipResults(int(nodes), *map(float, others)) for nodes, *others in rows]


def render(found: Sequence[GossipResults]) -> str:
    """Return an SVG with two bar charts: traffic per node, and propagation time."""
    height = ROW * (2 * len(found) + 3)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + WIDTH + RIGHT}" '
        f'height="{height}" font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="#fff"/>',
        '<text x="8" y="18" fill="#444">bytes that one node sends per second</text>',
    ]
    most = max(each.rate for each in found)
    for number, each in enumerate(found):
        lines += _bar(number + 1, each, each.rate / most, f"{each.rate:.0f}")
    top = len(found) + 2
    lines.append(
        f'<text x="8" y="{ROW * (top - 1) + 18}" fill="#444">time until the last node knows a '
        "change; the line is the bound</text>"
    )
    longest = max(each.bound for each in found)
    for number, each in enumerate(found):
        lines += _bar(top + number, each, each.slowest / longest, f"{each.slowest:.2f} s")
        x, y = LEFT + WIDTH * each.bound / longest, ROW * (top + number)
        lines.append(f'<path d="M{x:.0f} {y + 3}v{ROW - 6}" stroke="#c2702d" stroke-width="2"/>')
    return "\n".join([*lines, "</svg>", ""])


def _bar(row: int, results: GossipResults, part: float, label: str) -> list[str]:
    y = ROW * row + (ROW - BAR) // 2
    return [
        f'<text x="{LEFT - 10}" y="{y + 12}" text-anchor="end">{results.nodes:,} nodes</text>',
        f'<rect x="{LEFT}" y="{y}" width="{WIDTH * part:.0f}" height="{BAR}" fill="#2a7f62"/>',
        f'<text x="{LEFT + WIDTH + 12}" y="{y + 12}" fill="#444">{label}</text>',
    ]
