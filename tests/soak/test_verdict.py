"""The soak test's verdict passes a healthy run, and fails each kind of unhealthy one."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from tests.soak import chart, records
from tests.soak.records import STEADY, Books, Fault, Problem, Purchase, Record, Sample, Setup, Usage
from tests.soak.verdict import MEASURES, MIB, Run

PEN = Purchase("o1", "ann", "pen", 2)
BOOK = Purchase("o2", "bob", "book", 1)
ABANDONED = Purchase("o3", "bob", "pen", 3)

MAILS = ["confirm-o1", "review-o1", "confirm-o2", "review-o2"]
BOOKS = Books([PEN], [BOOK, ABANDONED], [PEN, BOOK], {"pen": 2, "book": 1}, MAILS)


def healthy(minute: float) -> Sample:
    """Return a sample of a run that warms up for 15 minutes, and compacts its logs every 7."""
    memory = int((100 + min(minute, 15)) * MIB)
    usage = Usage(memory, 40, (16 if minute % 7 < 1 else 8) * MIB)
    latency = 900.0 if minute % 5 < 0.5 else 20.0
    return Sample(60 * minute, {STEADY: usage, "second": usage}, [latency] * 100, [], [1, 2])


def hour(sample: Callable[[float], Sample] = healthy, books: Books = BOOKS) -> list[Record]:
    samples = [sample(number / 6) for number in range(1, 361)]
    return [Setup(60, 10, "", []), *samples, Fault(40, "leader kill", "second", 3), books]


def test_a_run_that_levels_off_passes() -> None:
    assert Run(hour()).failures() == []


@pytest.mark.parametrize(
    ("process", "field", "per_minute", "expected"),
    [
        (STEADY, "memory", 0.3 * MIB, "RSS in MiB, steady member"),
        ("second", "memory", 0.5 * MIB, "RSS in MiB, all processes"),
        (STEADY, "descriptors", 0.3, "File descriptors, steady member"),
        (STEADY, "disk", 0.07 * MIB, "Data directory in MiB, steady member"),
    ],
)
def test_a_leak_fails(process: str, field: str, per_minute: float, expected: str) -> None:
    def leaking(minute: float) -> Sample:
        sample = healthy(minute)
        usage = sample.usage[process]
        usage = replace(usage, **{field: getattr(usage, field) + int(per_minute * minute)})
        return replace(sample, usage=sample.usage | {process: usage})

    (failure,) = Run(hour(leaking)).failures()

    assert failure.startswith(expected)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (lambda minute: {"latencies": [minute] * 100}, "p99 latency"),
        (lambda minute: {"errors": ["503"]}, "of the requests failed"),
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
        "no leader was killed while requests were in flight",
        "the run ended before the books were read",
    ]
    assert "FAILED" in run.report()
    assert len(ElementTree.fromstring(chart.render(run)).findall(".//{*}polyline")) == len(MEASURES)
