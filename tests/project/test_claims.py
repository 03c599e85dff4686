"""Checks that the documentation's claims have evidence, and that their numbers match the code.

A claim cites a test by its pytest node ID, as in `tests/unit/kv/memory/test_full.py::test_name`. A
bare `::test_name` refers to the file that was cited last. A measurement is cited by its path in
`benchmarks/results/`. Citations count anywhere on a page, including HTML comments.
"""

import importlib
import re
from pathlib import Path
from types import ModuleType

import pytest

from microos import Settings
from microos._base import limits
from microos._base.timing.duration import DerivedTimeouts
from microos._kernel.consensus.client.group import FRESHNESS_INTERVAL
from microos._kernel.consensus.feed.protocol import CONFIRMATION_AGE
from microos._kernel.consensus.feed.streamer import FEED_WAIT
from microos._kernel.consensus.member.driver import ANNOUNCE_DELAY
from microos._kernel.consensus.quorum_check import CHECK_TIMEOUT
from microos._kernel.shutdown.handover import REPORT_INTERVAL
from microos.event._groups.subscriber import COMMIT_INTERVAL
from microos.event._log.replication import UNREACHABLE_AFTER
from microos.kv._durable.expiry import TICK_INTERVAL_MAX
from microos.monitor._evidence.snapshot import DATA_LOSS_WINDOW
from microos.ring.coordination import FORWARD_AFTER
from microos.ring.store import FILL_SHARE, TOMBSTONE_SHARE
from microos.rpc import peer_clock
from microos.settings._shutdown import grace_period_of
from microos.task._schedules.ticker import CLOCK_CORRECTION

ROOT = Path(__file__).parents[2]
GUARANTEES = ROOT / "docs" / "guarantees.md"
CITATION = re.compile(
    r"\b(?<!shop/)(?P<path>(?:examples/\w+/)?tests/[\w/]+\.py|benchmarks/results/[\w/.-]*\w)"
    r"|::(?P<test>test_\w+)"
)
WORDS: dict[float, str] = {1: "one", 3: "three", 5: "five", 8: "eight", 10: "ten"}


def broken_citations(text: str) -> list[str]:
    """Return the cited files and tests that don't exist."""
    broken = []
    path = source = ""
    for match in CITATION.finditer(text):
        if match["path"]:
            path, file = match["path"], ROOT / match["path"]
            source = file.read_text("utf-8", "replace") if file.is_file() else ""
            if not file.exists():
                broken.append(path)
        elif not re.search(rf"(?m)^(async )?def {match['test']}\(", source):
            broken.append(f"{path}::{match['test']}")
    return broken


def test_cited_tests_and_results_exist() -> None:
    for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]:
        assert broken_citations(page.read_text(encoding="utf-8")) == [], page


def test_broken_citations_are_found() -> None:
    text = (
        "<!-- tests/project/test_claims.py::test_broken_citations_are_found, ::test_broken -->\n"
        "See `benchmarks/results/scale.txt`, and benchmarks/results/missing.txt."
    )

    assert broken_citations(text) == [
        "tests/project/test_claims.py::test_broken",
        "benchmarks/results/missing.txt",
    ]


@pytest.fixture
def chart(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    return importlib.import_module("_chart")


def test_the_chart_matches_the_saved_results(chart: ModuleType) -> None:
    claims = chart.bars()

    charted = [claim for labels in chart.SECTIONS.values() for claim in labels]
    assert sorted(charted) == sorted(claims), "the chart must show every measured row"
    kept = chart.CHART.read_text(encoding="utf-8")
    assert kept == chart.render(claims), "run benchmarks/_chart.py"


def test_the_quoted_ratios_match_the_saved_results(chart: ModuleType) -> None:
    page = chart.COMPARISON.read_text(encoding="utf-8")
    without_figures, quotes = re.subn(r"\d[\d.]*<!--", "0.0<!--", page)

    assert quotes > 0
    assert chart.update_quotes(without_figures, chart.bars()) == page, "run benchmarks/_chart.py"


def test_the_speed_table_matches_the_saved_results(chart: ModuleType) -> None:
    page = chart.README.read_text(encoding="utf-8")
    without_figures, rows = re.subn(r"[\d.]+(× \w+| MiB) \|", "|", page)

    assert rows > 0
    assert chart.update_table(without_figures, chart.bars()) == page, "run benchmarks/_chart.py"


def test_a_ratio_below_one_is_described_as_slower(chart: ModuleType) -> None:
    verdicts = [chart.verdict(ratio) for ratio in (0.05, 0.4, 1.27)]

    assert verdicts == ["20× slower", "2.5× slower", "1.3× faster"]


def test_the_comparison_lists_the_goals_that_the_saved_results_miss(chart: ModuleType) -> None:
    page = chart.COMPARISON.read_text(encoding="utf-8")
    without_rows, tables = chart.LOSSES.subn(chart.LOSSES_HEADER, page)

    assert tables == 1
    assert chart.update_losses(without_rows) == page, "run benchmarks/_chart.py"


def test_a_guarantee_needs_a_test_and_a_marker_needs_a_guarantee(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`tests/project/test_docs.py` applies these checks to the real page and the real markers."""
    monkeypatch.syspath_prepend(ROOT / "tools")
    evidence = importlib.import_module("evidence")
    source = '@pytest.mark.guarantee("near-cache", "Hits")\nasync def test_hits(): ...'
    citations = list(evidence.citations_in("tests/test_kv.py", source))

    assert "`tests/test_kv.py::test_hits`" in evidence.render("### Near cache", citations)
    with pytest.raises(ValueError, match="no test backs the section 'eviction'"):
        evidence.render("### Near cache\n### Eviction", citations)
    with pytest.raises(ValueError, match="test_hits names the section 'near-cache'"):
        evidence.render("## Caches", citations)


def guarantees_with_details() -> str:
    """Return the guarantees and each page's "Guarantees in detail", without line breaks."""
    parts = [GUARANTEES.read_text(encoding="utf-8")]
    for page in sorted((ROOT / "docs").rglob("*.md")):
        rest = page.read_text(encoding="utf-8").partition("\n## Guarantees in detail\n")[2]
        parts.append(rest.partition("\n## ")[0])
    return " ".join("\n".join(parts).split())


def test_tests_and_results_cited_in_the_details_exist() -> None:
    testing = (ROOT / "docs/internals/testing.md").read_text(encoding="utf-8")

    assert broken_citations(guarantees_with_details()) == []
    assert broken_citations(testing) == []


@pytest.mark.guarantee("how-this-is-tested", "Numbers")
def test_the_numbers_in_the_guarantees_match_the_code() -> None:
    """Covers the limits and defaults that other tests scale down or don't reach."""
    lan, wan, mib = Settings.lan(), Settings.wan(), limits.MIB
    lan_failover, wan_failover = (
        CONFIRMATION_AGE
        + FRESHNESS_INTERVAL
        + DerivedTimeouts(each.raft.election_timeout_max).failover
        for each in (lan, wan)
    )
    phrases = [
        f"more than {limits.REPLAY_BYTES // 2 // mib} MiB were lost in transit",
        f"plus {peer_clock.TOLERANCE * 1000:g} ms plus {peer_clock.TOLERANCE_SHARE:.0%} of the "
        f"timeout; a congested link can add up to {peer_clock.ROUND_TRIP_MAX} s",
        f"are limited to {limits.RPC_BODY_MAX // mib} MiB",
        f"While {limits.RPC_BACKLOG // mib} MiB of responses",
        f"up to {limits.RPC_DEPTHS - 1} levels of nesting",
        f"| {limits.RPC_CALLS_MAX:,} per connection",
        f"| {limits.STREAMS_MAX:,} per connection",
        f"| {limits.KV_OPERATIONS_MAX:,}, or "
        f"{limits.KV_OPERATIONS_MAX * limits.KV_OPERATION_BYTES // mib} MiB",
        f"`put` of more than {limits.SMALL_WRITE_MAX // limits.KIB} KiB",
        f"Up to {limits.WAITING_WRITE_BYTES_MAX // mib} MiB of them wait",
        f"| {limits.WAITING_WRITE_BYTES_MAX // mib} MiB. Beyond that",
        f"Once {limits.HANDLER_WRITE_BYTES_MAX // (1024 * mib)} GiB is waiting",
        f"| {limits.LOG_WRITE_WINDOW // mib} MiB, and less",
        f"| {limits.KV_WRITE_WINDOW_MAX // mib} MiB, and less",
        f"when {limits.WAITING_WRITES_MAX:,} large writes",
        f"| {limits.LOG_REQUESTS_MAX:,}, or `raft.uncommitted_bytes_max`",
        f"up to {WORDS[limits.THREAD_PATHS_MAX]} of its threads",
        f"{limits.DATA_CONNECTIONS_MAX} per process",
        f"already has {limits.LOCK_WAITERS_MAX:,} waiters",
        f"reassembling {limits.RPC_REASSEMBLY_TOTAL // mib} MiB",
        f"committed every {COMMIT_INTERVAL} s",
        f"`sync.ttl` ({lan.sync.ttl:g} s)",
        f"caches the newest {limits.EVENTS_IN_MEMORY // mib} MiB",
        f"by more than {WORDS[CLOCK_CORRECTION / 3600]} hours",
        f"exceeds {limits.KV_VALUE_MAX // mib} MiB",
        f"seconds ({lan.kv.near_cache_staleness:g} by default)",
        f"tracks {limits.KV_NEAR_CACHE_WATCHERS_MAX:,} watches",
        f"the data loss for {DATA_LOSS_WINDOW / 3600:g} hours",
        f"`kv.tombstone_window` ({WORDS[lan.kv.tombstone_window / 3600]} hour)",
        f"more than {1 / TOMBSTONE_SHARE:.0%} of `kv.memory`",
        f"the margin is {WORDS[TICK_INTERVAL_MAX]} seconds",
        f"the last {limits.HISTORY_VERSIONS} versions",
        f"exceed {limits.HISTORY_BYTES_MAX // mib} MiB in total",
        f"the last {limits.AUDIT_RECORDS_MAX:,} changes",
        f"differ by less than {DerivedTimeouts.clock_drift_max:.0%}",
        f"differ by {DerivedTimeouts.clock_drift_max:.0%} or more",
        f"up to {ANNOUNCE_DELAY * 1000:g} ms of lag on a voter or a learner, "
        f"and about {FEED_WAIT:g} s",
        f"`shutdown.grace_period` ({grace_period_of(lan.shutdown):g} s)",
        f"`node.draining` every {WORDS[REPORT_INTERVAL]} seconds",
        f"`shutdown.stall_timeout` ({lan.shutdown.stall_timeout:g} s)",
        f"exceed the limit by {1 / FILL_SHARE:.0%}",
        f"makes no progress for {UNREACHABLE_AFTER:g} s",
        f"no read barrier succeeds within {CHECK_TIMEOUT} s",
        f"({wan.gossip.probe_timeout_max:g} s in the `wan` preset)",
        f"After {FORWARD_AFTER} s, another owner forwards",
        f"within {lan_failover:g} s ({wan_failover:g} s with the `wan` preset)",
    ]
    text = guarantees_with_details()

    assert [phrase for phrase in phrases if phrase not in text] == []
