"""Fails a benchmark whose speed relative to its peer has fallen by more than a third."""

from __future__ import annotations

import os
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
    """Exit with 1 if a row is far below the saved table, and else replace that if asked to."""
    before = speeds_in(saved.read_text(encoding="utf-8")) if saved.exists() else {}
    regressions = [
        f"REGRESSION: {row} has fallen from {before[row]:.2f} to {speed:.2f} of the peer's speed"
        for row, speed in speeds_in(table).items()
        if speed < SHARE_MIN * before.get(row, 0.0)
    ]
    if regressions and not os.environ.get("ACCEPT_REGRESSIONS"):
        raise SystemExit("\n".join([*regressions, "Set ACCEPT_REGRESSIONS=1 if that is intended."]))
    if replacement is not None:
        saved.write_text(replacement, encoding="utf-8")
        _chart.save()
