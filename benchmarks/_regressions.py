"""Decides whether a row has become slower than in the previous release.

On a shared machine, single rounds differ by a factor of 1.5, and the speed drifts over minutes. So
we never compare with saved figures. A *pair* is one measurement of this code and one of the
previous release, directly after each other, and its *share* is our speed divided by that release's.
Drift affects both halves of a pair alike, and the median of the shares ignores outliers.

Five pairs are enough to clear most rows, but too few to fail one: with dozens of rows, some always
look slow by chance. We therefore keep measuring a suspect until it is cleared or out of pairs.
"""

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from statistics import median

import _previous

SHARE_MIN = 0.7
"""A lower median is a regression. As a factor, this is halfway between a half and no change."""

SUSPECT_BELOW = 0.8

ROUND_PAIRS_MAX = 21
RUN_PAIRS_MAX = 3
"""A whole run takes a minute, and its figures already summarize many repetitions."""

COSTS = re.compile(r"^(\S+) +([\d.]+) [nµ]s +([\d.]+) [nµ]s ", re.MULTILINE)

Shares = dict[str, list[float]]
"""Each row's shares. A row that the previous release lacks has none."""


def pursue_suspects(
    shares: Shares, measure_pairs: Callable[[list[str]], Mapping[str, float]], pairs_max: int
) -> None:
    """Add pairs to the rows that look slow.

    Args:
        measure_pairs: Measures one more pair for each of the given rows, and returns its share.
    """
    while suspects := [
        row
        for row, found in shares.items()
        if 0 < len(found) < pairs_max and median(found) < SUSPECT_BELOW
    ]:
        print(f"Measuring further: {', '.join(suspects)}", file=sys.stderr, flush=True)
        for _ in range(2):  # Each release goes first once.
            more = measure_pairs(suspects)
            for row in suspects:
                shares[row].append(more[row])


def conclude(shares: Mapping[str, Sequence[float]]) -> None:
    """Print each row's verdict, and exit with 1 if one has regressed."""
    if not shares:
        raise SystemExit("No row was measured, or the table's format has changed.")
    regressed = [row for row, found in shares.items() if found and median(found) < SHARE_MIN]
    lines = [f"\nSpeed relative to {_previous.version()}, in this run:"]
    for row, found in shares.items():
        verdict = "not compared, because that release lacks this row"
        if found:
            spread = f"{min(found):.2f} to {max(found):.2f}"
            verdict = f"{median(found):.2f}  (pairs: {len(found)}, from {spread})"
        lines.append(f"  {row:<28} {verdict}{'  REGRESSION' if row in regressed else ''}")
    print(*lines, sep="\n", file=sys.stderr, flush=True)
    if regressed and not os.environ.get("ACCEPT_REGRESSIONS"):
        raise SystemExit(
            f"Below {SHARE_MIN} of the previous release's speed: {', '.join(regressed)}. "
            "Set ACCEPT_REGRESSIONS=1 if that is intended."
        )


def compare_runs(
    table: str, previous_table: str, speeds_in: Callable[[str], Mapping[str, float]]
) -> None:
    """Judge a benchmark that has no rounds to alternate, so that a pair is two whole runs.

    Args:
        table: The output of this run.
        previous_table: The output of the previous release's run.
    """
    if _previous.IS_BASELINE in os.environ:
        return
    ours, theirs = speeds_in(table), speeds_in(previous_table)
    shares = {row: [ours[row] / theirs[row]] if row in theirs else [] for row in ours}
    releases = [_previous.run_previous, _previous.run_current]

    def measure_pairs(rows: list[str]) -> dict[str, float]:
        speeds = {run: speeds_in(run()) for run in releases}
        releases.reverse()
        ours, theirs = speeds[_previous.run_current], speeds[_previous.run_previous]
        return {row: ours[row] / theirs[row] for row in rows}

    pursue_suspects(shares, measure_pairs, RUN_PAIRS_MAX)
    conclude(shares)


def speeds_against_peers(table: str) -> dict[str, float]:
    """Return how many times as fast as its peer each row of a table of times is."""
    return {claim: float(peer) / float(ours) for claim, ours, peer in COSTS.findall(table)}
