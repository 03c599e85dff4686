"""Fails a benchmark whose speed relative to its peer has fallen by more than a third."""

from __future__ import annotations

import re
from pathlib import Path

import _chart

SHARE_MIN = 2 / 3
"""Noise on a quiet machine stays above this share of the saved ratio."""

RATES = re.compile(r"^(\S+) +(\d+)/s +(\d+)/s .* ms +(.+)$", re.MULTILINE)
COSTS = re.compile(r"^(\S+) +([\d.]+) [nµ]s +([\d.]+) [nµ]s ", re.MULTILINE)


def speeds_in(table: str) -> dict[str, float]:
    """Return how many times as fast as its peer each row is."""
    speeds = {}
    for claim, ours, peer, peer_name in RATES.findall(table):
        speeds[f"{claim} against {peer_name}"] = int(ours) / max(int(peer), 1)
    for claim, ours, peer in COSTS.findall(table):
        speeds[claim] = float(peer) / float(ours)
    return speeds


def conclude(table: str, saved: Path, replacement: str | None) -> None:
    """Replace the saved table if asked to, and exit with 1 if a row is far below what it had."""
    before = speeds_in(saved.read_text(encoding="utf-8")) if saved.exists() else {}
    if replacement is not None:
        saved.write_text(replacement, encoding="utf-8")
        _chart.save()
    regressions = [
        f"REGRESSION: {row} has fallen from {before[row]:.2f} to {speed:.2f} of the peer's speed"
        for row, speed in speeds_in(table).items()
        if speed < SHARE_MIN * before.get(row, 0.0)
    ]
    if regressions:
        raise SystemExit("\n".join(regressions))
