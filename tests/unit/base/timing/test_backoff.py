"""Exponential backoff, and the rule that the package has only one implementation of it."""

import re
from pathlib import Path
from random import Random

import pytest

import microos
from microos._base.timing.backoff import FULL_JITTER, Backoff, Jitter

DELAY = r"[\w.]*(?:backoff|cooldown|delay|patience|pause|timeout|wait)\w*"
HAND_WRITTEN = re.compile(
    rf"""
      ({DELAY})\ =\ .*(?:\b2(?:\.0)?\ \*\ \1\b|\1\ \*\ 2\b)   # delay = min(2 * delay, ...)
    | {DELAY}\ \*=\ 2\b                                       # delay *= 2
    | (?:\*\ |min\(\w+,\ )\(?(?:2(?:\.0)?\ ?\*\*|1\ <<)\ ?[a-z_]  # initial * 2**retries
    """,
    re.VERBOSE,
)


def test_the_delay_doubles_up_to_the_maximum() -> None:
    backoff = Backoff(0.5, 3.0)

    assert [backoff.delay(retries) for retries in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]
    assert backoff.delay(10**6) == 3.0


@pytest.mark.parametrize("jitter", [FULL_JITTER, (0.8, 1.2), (1.0, 2.0)])
def test_jitter_covers_its_range_around_the_capped_delay(jitter: Jitter) -> None:
    random = Random(1)

    delays = [Backoff(1.0, 10.0, jitter).jittered_delay(9, random) for _ in range(2000)]

    assert (min(delays), max(delays)) == pytest.approx((10 * jitter[0], 10 * jitter[1]), abs=0.1)


@pytest.mark.parametrize(
    "line",
    [
        "pause = min(2 * pause, PAUSE_MAX)",
        "self._delay = min(self._delay * 2, 60)",
        "patience *= 2",
        "wait = min(MAX, MIN * 2.0 ** min(failures, 16))",
        "due = now + min(MAX, 2.0 ** attempts)",
        "until = PROBATION * (1 << crashes)",
    ],
)
def test_the_rule_recognizes_a_hand_written_backoff(line: str) -> None:
    assert HAND_WRITTEN.search(line)


@pytest.mark.slow
def test_no_other_module_implements_exponential_backoff() -> None:
    root = Path(microos.__file__).parent

    found = {
        path.relative_to(root).as_posix()
        for path in root.rglob("*.py")
        for line in path.read_text(encoding="utf-8").splitlines()
        if ("*" in line or "<<" in line) and HAND_WRITTEN.search(line)
    }

    # The election timeout is rounded up to a power of two, which involves no retries.
    # Old entries must replay with the delays of their own format, whatever ours become.
    frozen = "_kernel/formats/tasks4/placement.py"
    assert found == {"_base/timing/backoff.py", "raft/election.py", frozen}
