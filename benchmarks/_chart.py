"""Draws the README's throughput chart from the saved results of `client_vs_peers.py`.

    python benchmarks/_chart.py

This writes results/ratios.svg, as does running a comparison with `--save`.
"""

from __future__ import annotations

import re
from math import ceil, floor, log2
from pathlib import Path

import msgspec

RESULTS = Path(__file__).parent / "results"

SECTIONS = {
    "Key-value store (microos: three replicas; Redis: one server)": {
        "kv.get.1.asyncio": "Read, one at a time",
        "kv.get.64.asyncio": "Read, 64 concurrently",
        "kv.put.64.asyncio": "Write, 64 concurrently",
        "kv.incr.1.asyncio": "Increment, one at a time",
        "kv.get.1.threads": "Read, blocking API",
        "kv.put.1.threads": "Write, blocking API",
    },
    "Replicated writes (Redis: two replicas and WAIT 1)": {
        "kv.put.replicated.1": "Write, one at a time",
        "kv.put.replicated.64": "Write, 64 concurrently",
    },
    "Near cache (microos: in the process's memory; Redis: one server)": {
        "kv.near.1.asyncio": "Read, one at a time",
        "kv.near.1.threads": "Read, blocking API",
    },
    "A FastAPI endpoint that reads one key": {
        "fastapi.1": "1 connection",
        "fastapi.32": "32 connections",
    },
    "Calls to another service": {
        "rpc.1.asyncio": "100 bytes, one at a time",
        "rpc.64.asyncio": "100 bytes, 64 concurrently",
        "rpc.1MiB.asyncio": "1 MiB, 4 concurrently",
    },
    "Locks (microos and etcd: three replicas on disk; Redis: one server, in memory)": {
        "lock.etcd.asyncio": "Acquire and release",
        "lock.free.asyncio": "Acquire and release",
    },
}
PEERS = {
    "redis-py": "Redis (redis-py)",
    "redis-threads": "Redis (redis-py)",
    "redis-fastapi": "Redis (redis-py)",
    "redis-py-wait": "Redis (redis-py)",
    "glide-wait": "Redis (GLIDE client)",
    "glide": "Redis (GLIDE client)",
    "etcd": "etcd",
    "grpc": "gRPC",
    "aiohttp": "HTTP (aiohttp)",
    "nats": "NATS",
}

ROW, BAR, MARGIN = 26, 14, 12
LEFT, WIDTH, RIGHT = 230, 330, 355
"""Widths in pixels of the columns for labels, bars and rates."""

FASTER, SLOWER = "#2a7f62", "#b85c1a"

RESULT_LINE = re.compile(r"^(\S+) +(\d+)/s +(\d+)/s .* (\S+):\w+$", re.MULTILINE)


class Bar(msgspec.Struct, frozen=True):
    """The throughput of microos and of one peer, in operations per second."""

    ours: int
    peer: int
    peer_name: str

    @property
    def ratio(self) -> float:
        return self.ours / self.peer


def bars() -> dict[str, Bar]:
    """Return a bar for each saved claim, comparing it with its fastest peer."""
    text = (RESULTS / "client_vs_peers.txt").read_text(encoding="utf-8")
    found: dict[str, Bar] = {}
    for claim, ours, peer, name in RESULT_LINE.findall(text):
        if claim not in found or int(peer) > found[claim].peer:
            found[claim] = Bar(int(ours), int(peer), PEERS[name])
    return found


def render(claims: dict[str, Bar]) -> str:
    """Return the chart as SVG. Its scale is logarithmic, so 2× and 1/2 are equally far from 1."""
    powers = [log2(bar.ratio) for bar in claims.values()]
    low, high = floor(min(-2, *powers)), ceil(max(2, *powers))
    step = WIDTH / (high - low)
    parity = LEFT - low * step
    ratios, ours, peers = (LEFT + WIDTH + offset for offset in (55, 130, 220))
    lines = [
        _text(MARGIN, 22, "Throughput of microos relative to the fastest alternative", bold=True),
        _text(parity - 10, 48, "← microos is slower", "end", SLOWER),
        _text(parity + 10, 48, "microos is faster →", "start", FASTER),
        _text(ours, 48, "microos", "end"),
        _text(ours, 68, "ops/s", "end"),
        _text(peers, 48, "alternative", "end"),
        _text(peers, 68, "ops/s", "end"),
    ]
    grid = {power: parity + power * step for power in range(low, high + 1)}
    for power, x in grid.items():
        lines.append(_text(x, 68, f"{2**power}×" if power >= 0 else f"1/{2**-power}", "middle"))
    y = 72
    for title, labels in SECTIONS.items():
        lines.append(_text(MARGIN, y + 19, title, bold=True))
        y += ROW
        for power, x in grid.items():
            shade = "#ddd" if power else "#444"
            lines.append(f'<path d="M{x:.0f} {y}v{ROW * len(labels)}" stroke="{shade}"/>')
        for claim, label in labels.items():
            bar, baseline = claims[claim], y + 18
            end = parity + log2(bar.ratio) * step
            color = FASTER if bar.ratio >= 1.0 else SLOWER
            lines += [
                _text(2 * MARGIN, baseline, label),
                f'<rect x="{min(parity, end):.0f}" y="{y + (ROW - BAR) // 2}" '
                f'width="{abs(end - parity):.0f}" height="{BAR}" fill="{color}"/>',
                _text(ratios, baseline, f"{bar.ratio:.2f}×", "end", color, bold=True),
                _text(ours, baseline, f"{bar.ours:,}", "end"),
                _text(peers, baseline, f"{bar.peer:,}", "end"),
                _text(peers + 8, baseline, bar.peer_name),
            ]
            y += ROW
    header = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + WIDTH + RIGHT + MARGIN}" '
        f'height="{y + MARGIN}" font-family="sans-serif" font-size="13">'
    )
    return "\n".join([header, '<rect width="100%" height="100%" fill="#fff"/>', *lines, "</svg>\n"])


def _text(
    x: float, y: float, text: str, anchor: str = "start", color: str = "#222", *, bold: bool = False
) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}" fill="{color}"{weight}>{text}</text>'


def save() -> None:
    (RESULTS / "ratios.svg").write_text(render(bars()), encoding="utf-8")


if __name__ == "__main__":
    save()
