"""The soak test's verdict passes a healthy run, and fails each kind of unhealthy one."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from tests.support import resource_usage as system
from tests.system.soak import chart, probe, records
from tests.system.soak.records import (
    STEADY,
    Books,
    Checkout,
    Export,
    FailedRequest,
    Fault,
    Heap,
    Problem,
    Purchase,
    Record,
    Recovery,
    Rest,
    Sample,
    Setup,
    Usage,
)
from tests.system.soak.verdict import BLOCK_SIZE, MEASURES, MIB, PROBED_ROLES, Run, rest_times

PEN = Purchase("o1", "ann", "pen", 2)
BOOK = Purchase("o2", "bob", "book", 1)
ABANDONED = Purchase("o3", "bob", "pen", 3)

MAILS = ["confirm-o1", "review-o1", "confirm-o2", "review-o2"]
DELIVERED = Checkout("succeeded", is_paid=True, is_shipped=True, was_charged=True)
REFUNDED = Checkout("cancelled", is_paid=False, is_shipped=False, was_charged=True)
DECLINED = Checkout("failed", is_paid=False, is_shipped=False, was_charged=False)
CHECKOUTS = {"a": DELIVERED, "b": REFUNDED, "c": DECLINED, "d": DELIVERED}
BOOKS = Books(
    acknowledged=[PEN],
    uncertain=[BOOK, ABANDONED],
    shed=[Purchase("o4", "ann", "book", 1)],
    stored=[PEN, BOOK],
    taken={"pen": 2, "book": 1},
    mails=MAILS,
    expected_checkouts={"a": "completed", "b": "cancelled", "c": "declined", "d": "uncertain"},
    checkouts=CHECKOUTS,
    leftovers=[],
    acknowledged_exports=["e1"],
    exports=[Export("e1", attempt=1, outlived=1)],
    written_keys={"key": "value"},
    read_keys={"key": "value"},
)
ERROR = FailedRequest(39, 41, "order", "third", "503", "")

AGENT = 1
WORKER = 2
CHILD = 3
SUPERVISOR = 4
RUNNER = 5
"""The IDs of the steady server's lasting processes."""


def healthy(minute: float) -> Sample:
    """Return a sample of a run that warms up for 15 minutes, and compacts its logs every 7."""
    memory = int((100 + min(minute, 15)) * MIB)
    # The allocators keep what a stall in the 40th minute has needed.
    heap = Heap(500_000, memory // 4 + (20 * MIB if 40 < minute < 43 else 0), 5.0)
    kept = memory + (20 * MIB if minute > 40 else 0)
    # This worker is replaced every two minutes, and grows by a tenth in that time.
    restarts, age = divmod(minute, 2)
    young_memory = int((100 + 5 * age) * MIB)
    processes = [
        Usage(AGENT, STEADY, "agent", kept, kept, 40, heap),
        Usage(WORKER, STEADY, "worker", kept, kept, 40, heap),
        Usage(CHILD, STEADY, "task child", kept, kept, 10, heap),
        Usage(SUPERVISOR, STEADY, "supervisor", memory, memory, 10),
        Usage(RUNNER, STEADY, "runner", kept, kept, 10, heap),
        Usage(100 + int(restarts), "second", "worker", young_memory, young_memory, 40),
    ]
    disk = dict.fromkeys([STEADY, "second"], (16 if minute % 7 < 1 else 8) * MIB)
    latency = 900.0 if minute % 5 < 0.5 else 20.0
    return Sample(60 * minute, processes, disk, MIB, [latency] * 100, [], 5.0)


def hour(
    sample: Callable[[float], Sample] = healthy,
    books: Books = BOOKS,
    *,
    resting: Callable[[float], list[Usage]] | None = None,
    minutes: int = 60,
) -> list[Record]:
    """Return the records of a run. By default, a rest finds what a sample would have."""
    setup = Setup(minutes, 10, "", [])
    samples = [sample(number / 6) for number in range(1, 6 * minutes + 1)]
    readings = resting or (lambda minute: sample(minute).processes)
    rests = [Rest(time, 120, readings(time / 60)) for time in rest_times(setup)]
    faults = [Fault(40, "leader kill", "second", 3), Fault(80, "canary rollback", "canary")]
    return [setup, *samples, *rests, *faults, Recovery(50), books]


def with_more(minute: float, mib: float) -> list[Usage]:
    """Return the healthy processes, with that much more live memory in the lasting worker."""
    agent, worker, *others = healthy(minute).processes
    assert worker.heap is not None
    heap = replace(worker.heap, malloc=worker.heap.malloc + int(mib * MIB))
    return [agent, replace(worker, heap=heap), *others]


def test_a_run_that_levels_off_passes() -> None:
    run = Run(hour())

    assert run.failures() == []
    assert chart.render(run).count("Live memory") == len(PROBED_ROLES)


@pytest.mark.parametrize(
    ("index", "field", "per_minute", "expected"),
    [
        # This is 1.2 MiB in half an hour.
        (0, "malloc", 0.04 * MIB, "Live memory in MiB, steady agent"),
        (1, "blocks", 0.04 * MIB / BLOCK_SIZE, "Live memory in MiB, steady worker"),
        (2, "malloc", 0.04 * MIB, "Live memory in MiB, steady task child"),
        (3, "memory", 0.04 * MIB, "Live memory in MiB, steady supervisor"),
        (4, "malloc", 0.04 * MIB, "Live memory in MiB, steady runner"),
        (0, "descriptors", 0.5, "File descriptors, steady server"),
    ],
)
def test_a_leak_in_one_process_fails(
    index: int, field: str, per_minute: float, expected: str
) -> None:
    def leaking(minute: float) -> Sample:
        sample = healthy(minute)
        usage = sample.processes[index]
        part: Any = usage if hasattr(usage, field) else usage.heap
        grown = replace(part, **{field: getattr(part, field) + int(per_minute * minute)})
        sample.processes[index] = grown if part is usage else replace(usage, heap=grown)
        return sample

    (failure,) = Run(hour(leaking)).failures()

    assert failure.startswith(expected)


def test_buffers_that_grow_under_load_but_drain_at_each_rest_pass() -> None:
    def busier(minute: float) -> Sample:
        return replace(healthy(minute), processes=with_more(minute, minute / 10))

    assert Run(hour(busier, resting=lambda minute: with_more(minute, 0))).failures() == []


def test_draining_buffers_cannot_hide_a_leak() -> None:
    records = hour(resting=lambda minute: with_more(minute, 0.04 * minute))

    assert Run(records).failures() == ["Live memory in MiB, steady worker 2: grew by 1.20"]


@pytest.mark.parametrize("odd_minute", [30, 45, 60])
@pytest.mark.parametrize(("leaked", "oddity"), [(0.9, 5), (0.9, -5), (1.1, 5), (1.1, -5)])
def test_one_odd_rest_changes_no_verdict(odd_minute: int, leaked: float, oddity: float) -> None:
    def resting(minute: float) -> list[Usage]:
        return with_more(minute, leaked * minute / 30 + oddity * (minute == odd_minute))

    assert len(Run(hour(resting=resting)).failures()) == (leaked > 1)


def test_the_lowest_reading_of_a_rest_counts() -> None:
    def resting(minute: float) -> list[Usage]:
        return [*with_more(minute, minute), *with_more(minute, 0), *with_more(minute, minute)]

    assert Run(hour(resting=resting)).failures() == []


def test_the_planted_leak_fails_half_an_hour() -> None:
    def resting(minute: float) -> list[Usage]:
        return with_more(minute, probe.LEAK_RATE * 60 * minute / MIB)

    failures = Run(hour(resting=resting, minutes=30)).failures()

    assert failures == ["Live memory in MiB, steady worker 2: grew by 2.64"]


def test_a_missing_rest_cannot_hide_a_leak() -> None:
    records = [each for each in hour() if not (isinstance(each, Rest) and each.time == 3600)]

    failures = Run(records).failures()

    assert failures and all(each.endswith("measurements are missing") for each in failures)


@pytest.mark.parametrize(
    ("setup", "minutes"),
    [
        (Setup(60, 10, "", []), [25, 30, 35, 40, 45, 50, 55, 60]),
        (Setup(30, 10, "", []), [10, 15, 20, 25, 30]),
        (Setup(20, 10, "", [], cores=1), []),
    ],
)
def test_the_rests_span_the_judged_period(setup: Setup, minutes: list[int]) -> None:
    assert rest_times(setup) == [60 * minute for minute in minutes]


def test_a_rest_takes_no_time_from_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(records, "time", SimpleNamespace(monotonic=lambda: now))
    journal = records.Journal(tmp_path / "samples.jsonl")
    journal.start_clock()

    now += 300
    with journal.clock_stopped():
        now += 120
        assert journal.now() == 300
    now += 5

    assert journal.now() == 305


def test_a_restart_cannot_hide_a_leak() -> None:
    def restarted(minute: float) -> Sample:
        sample = healthy(minute)
        if minute > 50:
            sample.processes[2] = replace(sample.processes[2], pid=6)
        return sample

    assert Run(hour(restarted)).failures() == ["no task child lived through the second half"]


def test_a_silent_probe_cannot_hide_a_leak() -> None:
    def silent(minute: float) -> Sample:
        sample = healthy(minute)
        if minute > 50:
            sample.processes[0] = replace(sample.processes[0], heap=None)
        return sample

    (failure,) = Run(hour(silent)).failures()

    assert failure.endswith("agent 1: too many measurements are missing")


@pytest.mark.parametrize(
    ("quick", "slow", "expected"),
    [
        (0, 0, []),
        (1, 14, []),
        (16, 0, ["more than 15.0% of the requests failed"]),
    ],
)
def test_on_one_core_85_percent_must_succeed_however_slowly_the_others_fail(
    quick: int, slow: int, expected: list[str]
) -> None:
    errors = [replace(ERROR, end=ERROR.start + 0.1)] * quick + [ERROR] * slow
    _, *rest = hour(lambda minute: replace(healthy(minute), errors=errors))

    assert Run([Setup(60, 10, "", [], cores=1), *rest]).failures() == expected


def test_an_order_that_was_shed_must_not_be_stored() -> None:
    books = replace(BOOKS, uncertain=[], shed=[BOOK])

    (failure,) = Run(hour(books=books)).failures()

    assert failure == "orders that were shed but are stored: 1, such as o2"


def test_failed_requests_are_attributed_to_faults() -> None:
    errors = [ERROR, ERROR, replace(ERROR, server="second"), replace(ERROR, start=60, end=61)]

    report = Run([*hour(), replace(healthy(1.1), errors=errors)]).report()

    assert "2  leader kill: 503 (order; first at 41 s)" in report
    assert "1  leader kill, at the victim: 503" in report
    assert "1  no fault: 503" in report


@pytest.mark.linux("/proc")
def test_a_folder_in_memory_is_recognized() -> None:
    assert system.file_system(Path("/dev/shm/not/created/yet")) in system.IN_MEMORY


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (lambda minute: {"latencies": [20.0] * 98 + [minute] * 2}, "p99 latency"),
        (lambda minute: {"latencies": [minute] * 98 + [90.0] * 2}, "Median latency"),
        (lambda minute: {"disk": {STEADY: int(minute * MIB), "second": 1 << 30}}, "Data directory"),
        (lambda minute: {"logged": 0}, "log files"),
        (lambda minute: {"errors": [ERROR]}, "of the requests failed"),
        (lambda minute: {"latencies": [20.0] * (100 if minute < 50 else 0)}, "are missing"),
    ],
)
def test_deteriorating_service_fails(
    changes: Callable[[float], dict[str, Any]], expected: str
) -> None:
    (failure,) = Run(hour(lambda minute: replace(healthy(minute), **changes(minute)))).failures()

    assert expected in failure


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"acknowledged": [PEN, ABANDONED]}, "acknowledged orders that are missing"),
        ({"stored": [PEN, BOOK, BOOK], "taken": {"book": 2}}, "orders that are stored twice"),
        ({"uncertain": []}, "orders that nobody placed"),
        ({"taken": {"pen": 2 + ABANDONED.count, "book": 1}}, "items whose stock doesn't match"),
        ({"mails": MAILS[:-1]}, "mails that weren't sent"),
        (
            {"checkouts": CHECKOUTS | {"d": replace(DELIVERED, is_shipped=False)}},
            "checkouts that are",
        ),
        (
            {"checkouts": CHECKOUTS | {"d": replace(DECLINED, state="running")}},
            "checkouts that are",
        ),
        (
            {"checkouts": CHECKOUTS | {"d": replace(DELIVERED, state="failed")}},
            "checkouts that are",
        ),
        ({"checkouts": CHECKOUTS | {"a": REFUNDED}}, "checkouts that didn't end as"),
        ({"checkouts": CHECKOUTS | {"c": DELIVERED}}, "checkouts that didn't end as"),
        ({"checkouts": CHECKOUTS | {"b": DECLINED}}, "no charge was refunded"),
        ({"leftovers": ["b"]}, "orders that were paid or shipped outside"),
        ({"acknowledged_exports": ["e1", "e2"]}, "long tasks that didn't finish"),
        ({"exports": [Export("e1", attempt=2, outlived=0)]}, "no long task outlived"),
        ({"read_keys": {}}, "in-memory keys that weren't read back"),
        ({"read_keys": {"key": None}}, "in-memory keys that were lost"),
    ],
)
def test_unbalanced_books_fail(changes: dict[str, Any], expected: str) -> None:
    (failure,) = Run(hour(books=replace(BOOKS, **changes))).failures()

    assert failure.startswith(expected)


def test_a_crash_fails() -> None:
    assert Run([*hour(), Problem(90, "third exited")]).failures() == ["at 90 s, third exited"]


def test_an_aborted_run_fails_but_can_be_read_and_plotted(tmp_path: Path) -> None:
    path = tmp_path / "samples.jsonl"
    journal = records.Journal(path)
    for record in hour()[:100]:
        journal.add(record)

    run = Run(records.read(path))

    assert run.failures() == [
        "too many samples or requests are missing",
        "no supervisor or agent or worker or runner or task child lived through the second half",
        "no leader was killed while requests were in flight",
        "no canary was rolled back",
        "the run ended before the books were read",
    ]
    assert "FAILED" in run.report()
    plots = ElementTree.fromstring(chart.render(run)).findall(".//{*}polyline")
    assert len(plots) == len(MEASURES)
