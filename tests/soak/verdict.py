"""Decides whether a soak test has passed.

The first third of a run is its warm-up. A measure has leveled off if its median in the last third
exceeds that in the middle third by no more than its tolerance. Medians ignore the spikes of
restarts, and the moments when a member holds two log segments because compaction is still due.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from math import ceil, nan
from statistics import median
from typing import NamedTuple

from tests.soak.records import STEADY, Books, Fault, Problem, Record, Sample, Setup, mail_ids

MIB = 1024 * 1024

SAMPLE_INTERVAL = 10.0

FAILED_MAX = 0.005
"""The fraction of requests that may fail. Customers don't retry, so kills cost a few."""

COVERAGE_MIN = 0.9
"""The fraction of the expected samples and requests that each third must have."""


class Measure(NamedTuple):
    name: str
    tolerance: float
    of: Callable[[Sample], float]


def p99(latencies: Sequence[float]) -> float:
    """Return the 99th percentile by the nearest-rank method, or 0 if there are no latencies."""
    return sorted(latencies)[ceil(0.99 * len(latencies)) - 1] if latencies else 0.0


def _steady(field: str, unit: int = 1) -> Callable[[Sample], float]:
    return lambda sample: float(getattr(sample.usage[STEADY], field) / unit)


def _total(field: str, unit: int = 1) -> Callable[[Sample], float]:
    return lambda sample: float(sum(getattr(each, field) for each in sample.usage.values()) / unit)


MEASURES = (
    Measure("RSS in MiB, steady member", 0.03, _steady("memory", MIB)),
    Measure("RSS in MiB, all processes", 0.03, _total("memory", MIB)),
    # Connection pools vary by a few descriptors. Leaking one per restart would add dozens.
    Measure("File descriptors, steady member", 0.10, _steady("descriptors")),
    Measure("File descriptors, all processes", 0.10, _total("descriptors")),
    # Snapshots vary in size. A single log segment that is never deleted would add far more.
    Measure("Data directory in MiB, steady member", 0.10, _steady("disk", MIB)),
    Measure("Data directory in MiB, all members", 0.10, _total("disk", MIB)),
    # Tail latency is noisy. If it grew in proportion to the work done, it would rise by two thirds.
    Measure("p99 latency in ms, per 10 s", 0.50, lambda sample: p99(sample.latencies)),
)


class Run:
    """The records of one run, which may have been aborted."""

    def __init__(self, records: Sequence[Record]) -> None:
        (self.setup,) = (each for each in records if isinstance(each, Setup))
        self.samples = [each for each in records if isinstance(each, Sample)]
        self.faults = [each for each in records if isinstance(each, Fault)]
        self.problems = [each for each in records if isinstance(each, Problem)]
        self.books = next((each for each in records if isinstance(each, Books)), None)
        self.seconds = 60 * self.setup.minutes
        self.thirds: list[list[Sample]] = [[], [], []]
        for sample in self.samples:
            self.thirds[min(2, int(3 * sample.time / self.seconds))].append(sample)
        self.requests = len(_latencies(self.samples))
        self.failed = sum(len(sample.errors) for sample in self.samples)

    def medians(self, measure: Measure) -> list[float]:
        """Return the median of `measure` in each third."""
        return [median(map(measure.of, third)) if third else nan for third in self.thirds]

    def growth(self, measure: Measure) -> float:
        _, middle, last = self.medians(measure)
        return last / middle - 1 if middle else nan

    def failures(self) -> list[str]:
        """Return the reasons why the run has failed."""
        found = [f"at {problem.time:.0f} s, {problem.what}" for problem in self.problems]
        expected = COVERAGE_MIN * self.seconds / 3
        if any(
            len(third) * SAMPLE_INTERVAL < expected
            or len(_latencies(third)) < expected * self.setup.rate
            for third in self.thirds
        ):
            found.append("too many samples or requests are missing")
        found += [
            f"{measure.name}: grew by {self.growth(measure):.1%}"
            for measure in MEASURES
            if self.growth(measure) > measure.tolerance
        ]
        if self.failed > FAILED_MAX * self.requests:
            found.append(f"more than {FAILED_MAX:.1%} of the requests failed")
        if not any(fault.kind == "leader kill" and fault.in_flight for fault in self.faults):
            found.append("no leader was killed while requests were in flight")
        if self.books is None:
            return [*found, "the run ended before the books were read"]
        return [*found, *imbalances(self.books)]

    def report(self) -> str:
        setup, failures = self.setup, self.failures()
        lines = [
            f"The example shop for {setup.minutes:g} minutes at {setup.rate:g} requests per second",
            setup.environment,
            "",
            f"{'Median per third of the run':<38}   first  middle    last  growth  limit",
        ]
        for measure in MEASURES:
            medians = "".join(f"{value:8.1f}" for value in self.medians(measure))
            growth = f"{self.growth(measure):+8.1%}{measure.tolerance:7.0%}"
            lines.append(f"{measure.name:<38}{medians}{growth}")
        overall = "".join(f"{p99(_latencies(third)):8.1f}" for third in self.thirds)
        kinds = Counter(fault.kind for fault in self.faults)
        workers = {pid for sample in self.samples for pid in sample.workers}
        lines += [
            f"{'p99 of all requests in ms (not judged)':<38}{overall}",
            "",
            f"Faults: {', '.join(f'{count} × {kind}' for kind, count in kinds.items())}",
            f"Kills with requests in flight: {sum(bool(each.in_flight) for each in self.faults)}",
            f"Gateway workers started: {len(workers)}",
            f"Requests: {self.failed:,} of {self.requests:,} failed (limit {FAILED_MAX:.1%}); "
            f"the slowest took {max(_latencies(self.samples), default=0):,.0f} ms",
        ]
        if books := self.books:
            accepted = len(set(books.uncertain) & set(books.stored))
            lines += [
                f"Orders: {len(books.acknowledged):,} acknowledged, {len(books.uncertain):,} "
                f"uncertain (of which {accepted:,} went through), {len(books.stored):,} stored",
                f"Items: {sum(order.count for order in books.stored):,} ordered, "
                f"{sum(books.taken.values()):,} taken from stock",
                f"Mails: {len(books.mails):,} sent (two are due per order)",
            ]
        lines += [
            "",
            "Shortened, so that the steady state is reached within the first third of an hour:",
            *(f"  {setting}" for setting in setup.shortened),
            "Disk use excludes the shop's database, which keeps every order, and the log output.",
            "",
            "FAILED" if failures else "PASSED: all measures leveled off, and the books balance",
            *(f"  {failure}" for failure in failures),
        ]
        return "\n".join([*lines, ""])


def _latencies(samples: Sequence[Sample]) -> list[float]:
    return [latency for sample in samples for latency in sample.latencies]


def imbalances(books: Books) -> Iterator[str]:
    """Yield what is wrong with the books. An uncertain order counts entirely or not at all."""
    stored, acknowledged = set(books.stored), set(books.acknowledged)
    copies = Counter(order.id for order in books.stored)
    due = {mail for order in stored for mail in mail_ids(order.id)}
    ordered: Counter[str] = Counter()
    for order in books.stored:
        ordered[order.item] += order.count
    wrong = {
        "acknowledged orders that are missing": {order.id for order in acknowledged - stored},
        "orders that are stored twice": {id for id, count in copies.items() if count > 1},
        "orders that nobody placed": {o.id for o in stored - acknowledged - set(books.uncertain)},
        "items whose stock doesn't match their orders": {
            item for item, taken in books.taken.items() if taken != ordered[item]
        },
        "mails that weren't sent": due - set(books.mails),
    }
    for what, names in wrong.items():
        if names:
            yield f"{what}: {len(names)}, such as {min(names)}"
