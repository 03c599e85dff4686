"""Updates the README's speed table, and the comparison's chart and figures, from the saved results.

    python benchmarks/_chart.py

Running a comparison with `--save` does so too. In the chart, each claim has a bar for its closest
peer, and a paler one for plain Redis if that is a different system.

docs/comparison.md quotes a claim's first ratio as `0.50<!-- kv.put.1.asyncio -->`, and its ratio to
plain Redis as `0.25<!-- kv.put.1.asyncio, plain -->`. The words around these figures must be true
whether a ratio is above or below 1. Its table of missed goals comes from all saved results.
"""

import re
from math import ceil, floor, log2
from pathlib import Path

import _goals
import msgspec

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results"
SOURCES = (
    "hosting_vs_peers.txt",
    "embedded_vs_peers.txt",
    "client_vs_peers.txt",
    "tasks_vs_peers.txt",
)
README = ROOT / "README.md"
COMPARISON = ROOT / "docs" / "comparison.md"
CHART = ROOT / "docs" / "images" / "ratios.svg"

TABLE_HEADER = "| Operation | Peer | microos |\n|---|---|---|\n"
LOSSES_HEADER = "| Benchmark | Missed goal |\n|---|---|\n"
TABLE_ROWS = {
    # The operation, its claim, and whether the peer is plain Redis rather than the closest one.
    "On one machine": (
        ("Read an in-memory key", "bucket.get.threads", True),
        ("Write an in-memory key", "bucket.put.threads", True),
        ("Write it under asyncio", "bucket.put.asyncio", True),
        ("Write it from four processes", "bucket.put.4", True),
        ("Increment an in-memory counter", "bucket.incr.threads", True),
        ("Update a key atomically, against WATCH and MULTI", "bucket.update.threads", True),
        ("Update it under asyncio", "bucket.update.asyncio", True),
        ("Serve a request that reads a key", "site.get", True),
        ("Render a 5 ms page with a counter and five reads, 4 concurrently", "site.page", True),
        ("Serve a request that writes a key", "site.put", True),
        ("Place the order above, which only microos syncs to disk", "web.orders.1", True),
    ),
    "With three members, as on three machines": (
        ("Call a service", "rpc.1.asyncio", False),
        ("Write durably, 64 concurrently", "durable.put.64", False),
        ("Run async tasks, 64 concurrently", "task.noop", False),
        ("Run `def` tasks, enqueued 64 concurrently, one process per core", "task.def", False),
        ("Render that page", "site.three", True),
        ("Read a key", "kv.get.1.asyncio", True),
        ("Write a key", "kv.put.1.asyncio", True),
        ("Increment a counter", "kv.incr.1.asyncio", True),
        ("Acquire and release a lock", "lock.free", True),
    ),
}

SECTIONS = {
    "One machine: a Flask site with five gunicorn workers": {
        "bucket.get.threads": "Read, blocking API",
        "bucket.get.asyncio": "Read, asyncio",
        "bucket.put.threads": "Write, blocking API",
        "bucket.put.asyncio": "Write, asyncio",
        "bucket.put.4": "Write, four processes",
        "bucket.incr.threads": "Increment, blocking API",
        "bucket.update.threads": "Update, blocking API",
        "bucket.update.asyncio": "Update, asyncio",
        "site.get": "Request with one read",
        "site.put": "Request with one write",
        "site.incr": "Request with one increment",
        "site.page": "Page, 4 connections",
        "site.recycled": "Page, with recycled workers",
    },
    "Three members: the same site, with three replicas of each key": {
        "site.three": "Page, 4 connections",
    },
    "One machine: three uvicorn workers that share a data directory": {
        "web.orders.1": "The README's order, 1 connection",
        "web.orders.32": "The README's order, 32 connections",
        "web.read.1": "One read, 1 connection",
        "web.read.32": "One read, 32 connections",
        "web.install": "Empty request, by CPU time",
    },
    "Client of three daemons: keys in memory, with three replicas": {
        "kv.get.1.asyncio": "Read, one at a time",
        "kv.get.1.threads": "Read, blocking API",
        "kv.get.64.asyncio": "Read, 64 concurrently",
        "kv.put.1.asyncio": "Write, one at a time",
        "kv.put.1.threads": "Write, blocking API",
        "kv.put.64.asyncio": "Write, 64 concurrently",
        "kv.incr.1.asyncio": "Increment, one at a time",
        "kv.near.1.asyncio": "Near-cache read",
        "kv.near.1.threads": "Near-cache read, blocking API",
        "fastapi.1": "FastAPI read, 1 connection",
        "fastapi.32": "FastAPI read, 32 connections",
    },
    "Client: the same keys, encrypted (microos with a cluster secret, Redis with TLS)": {
        "tls.get.1": "Read, one at a time",
        "tls.get.64": "Read, 64 concurrently",
        "tls.put.1": "Write, one at a time",
        "tls.put.64": "Write, 64 concurrently",
    },
    "Client: durable keys and locks, with three replicas on disk": {
        "durable.put.1": "Write, one at a time",
        "durable.put.64": "Write, 64 concurrently",
        "lock.free": "Acquire and release a free lock",
        "lock.handover.16": "Hand over a lock, 16 contenders",
    },
    "Client: calls to another service": {
        "rpc.1.asyncio": "100 bytes, one at a time",
        "rpc.64.asyncio": "100 bytes, 64 concurrently",
        "rpc.1MiB.asyncio": "1 MiB, 4 concurrently",
    },
    "Client: no-op tasks, with three replicas on disk": {
        "task.noop": "async def, 64 concurrently",
        "task.noop.sequential": "async def, enqueued one at a time",
        "task.def": "def, in child processes",
    },
}

CLOSEST_PEERS = {
    "redis-fsync": "Redis (appendfsync always), taskiq",
    "fastapi": "FastAPI without microos",
    "redis-py-wait": "Redis with WAIT 1 (redis-py)",
    "redis-threads-wait": "Redis with WAIT 1 (redis-py)",
    "glide-wait": "Redis with WAIT 1 (GLIDE)",
    "etcd": "etcd",
    "grpc": "gRPC",
    "aiohttp": "HTTP (aiohttp)",
    "nats": "NATS",
    "taskiq": "taskiq on plain Redis",
    "celery-prefork": "Celery (prefork) on plain Redis",
    "celery-solo": "Celery (solo) on plain Redis",
}
PLAIN_REDIS = {
    "redis": "plain Redis (redis-py)",
    "redis-py": "plain Redis (redis-py)",
    "redis-threads": "plain Redis (redis-py)",
    "redis-fastapi": "plain Redis (redis-py)",
    "glide": "plain Redis (GLIDE)",
}

ROW = 22
SECOND_ROW = 17
BAR = 12
MARGIN = 12

# The widths in pixels of the columns for labels, bars and rates.
LEFT = 270
WIDTH = 300
RIGHT = 440

RATIOS_X = LEFT + WIDTH + 60
OURS_X = LEFT + WIDTH + 130
PEERS_X = LEFT + WIDTH + 195

FASTER = "#2a7f62"
SLOWER = "#b85c1a"

RESULT_LINE = re.compile(r"^(\S+) +(\d+)/s +(\d+)/s .* ms +([\w-]+)\S*$", re.MULTILINE)
IDLE_MEMORY = re.compile(r"idle\.mb_per_node +([\d.]+) MB")
WORKER_MEMORY = re.compile(r"Memory in MiB, steady worker \d+ +[\d.]+ +([\d.]+)")
AGENT_MEMORY = re.compile(r"Memory in MiB, steady agent \d+ +[\d.]+ +([\d.]+)")
TABLE = re.compile(re.escape(TABLE_HEADER) + r"(\|.*\n)*")
LOSSES = re.compile(re.escape(LOSSES_HEADER) + r"(\|.*\n)*")
QUOTE = re.compile(r"\d+\.\d+(?=<!-- (?P<claim>[\w.]+)(?P<plain>, plain)? -->)")


class Bar(msgspec.Struct, frozen=True):
    """The throughput of microos and of one peer, in operations per second."""

    ours: int
    peer: int
    peer_name: str
    is_plain_redis: bool

    @property
    def ratio(self) -> float:
        return self.ours / self.peer


def bars() -> dict[str, list[Bar]]:
    """Return each saved claim's bars: first its closest peer, then plain Redis.

    If several peers of one kind were measured, the bar is for the fastest.
    """
    text = "".join((RESULTS / source).read_text(encoding="utf-8") for source in SOURCES)
    labels = CLOSEST_PEERS | PLAIN_REDIS
    found: dict[str, dict[bool, Bar]] = {}
    for claim, ours, peer, side in RESULT_LINE.findall(text):
        name = side.removesuffix("-tls")
        bar = Bar(int(ours), int(peer), labels[name], name in PLAIN_REDIS)
        by_kind = found.setdefault(claim, {})
        if bar.peer >= by_kind.get(bar.is_plain_redis, bar).peer:
            by_kind[bar.is_plain_redis] = bar
    return {claim: [kinds[kind] for kind in sorted(kinds)] for claim, kinds in found.items()}


def update_quotes(page: str, claims: dict[str, list[Bar]]) -> str:
    """Return the text of a page, with the saved ratio in place of each figure that it quotes."""

    def figure(quote: re.Match[str]) -> str:
        bar = _select(claims[quote["claim"]], is_plain_redis=bool(quote["plain"]))
        return _format_ratio(bar.ratio)

    return QUOTE.sub(figure, page)


def update_losses(page: str) -> str:
    """Return the text of the comparison, with a row for each goal that a saved result misses."""
    table = LOSSES_HEADER
    for result in sorted(RESULTS.glob("*.txt")):
        for goal in _goals.missed(result.stem, result.read_text(encoding="utf-8")):
            table += f"| [{result.stem}](../benchmarks/results/{result.name}) | {goal} |\n"
    return LOSSES.sub(table, page)


def update_table(page: str, claims: dict[str, list[Bar]]) -> str:
    """Return the text of the README, with the saved results as the rows of its speed table."""
    table = TABLE_HEADER
    for setup, rows in TABLE_ROWS.items():
        table += f"| **{setup}** | | |\n"
        for operation, claim, is_plain_redis in rows:
            bar = _select(claims[claim], is_plain_redis=is_plain_redis)
            peer = "Redis" if is_plain_redis else bar.peer_name
            table += f"| {operation} | {peer} | {verdict(bar.ratio)} |\n"

    overload = verdict(_calls_in_time("microos") / _calls_in_time("grpc"))
    table += f"| **Overload:** goodput at 3× capacity, 1 s timeout | gRPC | {overload} |\n"

    idle_mib = _largest(IDLE_MEMORY, "import_and_idle.txt") * 1e6 / 2**20
    worker_mib = _largest(WORKER_MEMORY, "soak.txt")
    agent_mib = _largest(AGENT_MEMORY, "soak.txt")
    memory = f"{idle_mib:.0f}, {worker_mib:.0f} and {agent_mib:.0f} MiB"
    table += f"| **Memory** of an idle node, a busy web worker and its agent | | {memory} |\n"
    return TABLE.sub(table, page)


def verdict(ratio: float) -> str:
    """Describe a ratio of throughputs in words, such as "5.0× slower" for 0.2."""
    factor = max(ratio, 1 / ratio)
    if factor < 1.05:
        return "as fast"
    digits = 1 if factor < 10 else 0
    direction = "faster" if ratio >= 1 else "slower"
    return f"{factor:.{digits}f}× {direction}"


def _select(candidates: list[Bar], *, is_plain_redis: bool) -> Bar:
    """Return a claim's bar for plain Redis, or else its first one."""
    if is_plain_redis:
        candidates = [bar for bar in candidates if bar.is_plain_redis]
    return candidates[0]


def _calls_in_time(side: str) -> float:
    """Return how many calls per second an overloaded `async def` handler finishes in time."""
    text = (RESULTS / "overloaded_calls.txt").read_text(encoding="utf-8")
    pattern = rf"(?ms)^async on {side}$.*?capacity: (\d+)/s.*?peak .*?goodput ([\d.]+)"
    [(capacity, goodput)] = re.findall(pattern, text)
    return int(capacity) * float(goodput)


def _largest(figure: re.Pattern[str], source: str) -> float:
    text = (RESULTS / source).read_text(encoding="utf-8")
    return max(map(float, figure.findall(text)))


class Scale:
    """Maps ratios to x coordinates. It is logarithmic, so 2× and 1/2 are equally far from 1."""

    def __init__(self, ratios: list[float]) -> None:
        lowest = floor(log2(min(1 / 4, *ratios)))
        highest = ceil(log2(max(4, *ratios)))
        self.powers = range(lowest, highest + 1)
        self._step = WIDTH / (highest - lowest)
        self.parity = LEFT - lowest * self._step

    def x(self, ratio: float) -> float:
        return self.parity + log2(ratio) * self._step


def render(claims: dict[str, list[Bar]]) -> str:
    """Return the chart as SVG."""
    scale = Scale([bar.ratio for each in claims.values() for bar in each])
    lines = _heading(scale)
    y = 90
    for title, labels in SECTIONS.items():
        lines.append(_text(MARGIN, y + 21, title, bold=True))
        y += 28
        top = y
        rows = []
        for claim, label in labels.items():
            rows.append(_text(2 * MARGIN, y + 15, label))
            for number, bar in enumerate(claims[claim]):
                rows += _bar(bar, scale, y + number * SECOND_ROW, is_first=number == 0)
            y += ROW + SECOND_ROW * (len(claims[claim]) - 1)
        for power in scale.powers:
            shade = "#ddd" if power else "#444"
            lines.append(f'<path d="M{scale.x(2**power):.0f} {top}V{y}" stroke="{shade}"/>')
        lines += rows
    header = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + WIDTH + RIGHT + MARGIN}" '
        f'height="{y + MARGIN}" font-family="sans-serif" font-size="13">'
    )
    return "\n".join([header, '<rect width="100%" height="100%" fill="#fff"/>', *lines, "</svg>\n"])


def _heading(scale: Scale) -> list[str]:
    legend = "A pale bar compares with plain Redis: one server, without replicas or persistence."
    lines = [
        _text(MARGIN, 22, "Throughput of microos relative to its closest peer", bold=True),
        _text(MARGIN, 41, legend, color="#666"),
        _text(scale.parity - 10, 68, "← microos is slower", "end", SLOWER),
        _text(scale.parity + 10, 68, "microos is faster →", "start", FASTER),
        _text(OURS_X, 68, "microos", "end"),
        _text(OURS_X, 86, "ops/s", "end"),
        _text(PEERS_X, 68, "peer", "end"),
        _text(PEERS_X, 86, "ops/s", "end"),
    ]
    for power in scale.powers:
        if power % 2 == 0:  # There is no room to label every grid line.
            label = f"{2**power}×" if power >= 0 else f"1/{2**-power}"
            lines.append(_text(scale.x(2**power), 86, label, "middle"))
    return lines


def _bar(bar: Bar, scale: Scale, y: int, *, is_first: bool) -> list[str]:
    baseline = y + 15
    end = scale.x(bar.ratio)
    color = FASTER if bar.ratio >= 1.0 else SLOWER
    ink = "#222" if is_first else "#666"
    lines = [
        f'<rect x="{min(scale.parity, end):.0f}" y="{y + (ROW - BAR) // 2}" '
        f'width="{abs(end - scale.parity):.0f}" height="{BAR}" fill="{color}" '
        f'fill-opacity="{1 if is_first else 0.4}"/>',
        _text(RATIOS_X, baseline, f"{_format_ratio(bar.ratio)}×", "end", color, bold=is_first),
        _text(PEERS_X, baseline, f"{bar.peer:,}", "end", ink),
        _text(PEERS_X + 8, baseline, bar.peer_name, color=ink),
    ]
    if is_first:
        lines.append(_text(OURS_X, baseline, f"{bar.ours:,}", "end"))
    return lines


def _format_ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 10 else f"{ratio:.1f}"


def _text(
    x: float, y: float, text: str, anchor: str = "start", color: str = "#222", *, bold: bool = False
) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}" fill="{color}"{weight}>{text}</text>'


def save() -> None:
    claims = bars()
    CHART.write_text(render(claims), encoding="utf-8")
    for page, update in ((README, update_table), (COMPARISON, update_quotes)):
        page.write_text(update(page.read_text(encoding="utf-8"), claims), encoding="utf-8")
    COMPARISON.write_text(update_losses(COMPARISON.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    save()
