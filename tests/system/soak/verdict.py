"""Decides whether a soak test has passed.

Memory is judged by its trend over the rests of the last half hour, or the last half of a shorter
run, in each process that lives through that period. Under load, the bounded buffers of a process
vary by more than the limit, so those samples are only plotted.

A process that has just started always grows, so the restarted ones can't be judged. They run the
same code as the lasting ones, which must therefore include every role.

The other measures compare two windows: the five minutes before that period, and its last five.
Each sees every fault once. `docs/internals/soak-test.md` gives the reasons for the limits.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import combinations
from math import ceil, inf, isnan, nan
from statistics import mean, median
from typing import NamedTuple

from tests.system.soak.records import (
    SAMPLE_INTERVAL,
    STEADY,
    Books,
    FailedRequest,
    Fault,
    Leak,
    Problem,
    Record,
    Recovery,
    Rest,
    Role,
    Sample,
    Setup,
    Usage,
    is_shed,
    mail_ids,
)

MIB = 1024 * 1024

COLUMNS = "  growth  limit"

CYCLE = 300.0
"""Seconds after which the faults repeat."""

TREND_PERIOD = 1800.0

GROWTH_MAX = 1.0
"""The MiB by which the trend of a process's live memory may rise during the judged period."""

BLOCK_SIZE = 64
"""The bytes that each of Python's blocks counts for, since Python only reports their number."""

AFTERMATH = 5.0
"""Seconds after a recovery in which a failed request is still attributed to the fault."""

PROBED_ROLES: tuple[Role, ...] = ("agent", "worker", "runner", "task child")

ROLES: tuple[Role, ...] = ("supervisor", *PROBED_ROLES)
"""At least one process in each of these roles must live through the second half."""

FAILED_MAX = 0.005
"""The fraction of requests that may fail. Customers don't retry, so kills cost a few."""

FAILED_MAX_ON_ONE_CORE = 0.15
"""One core can't serve the whole load while it restarts servers, so the shop has to shed some."""

QUICK_FAILURE = 1.0
"""The report gives the share of failures that took at most this many seconds, but doesn't judge it.

Each worker gets less than one request per second for a route, which is too few to notice an
overload before some of them have timed out.
"""

COVERAGE_MIN = 0.9
"""The fraction of the expected samples and requests that each half and window must have."""


class Measure(NamedTuple):
    name: str
    tolerance: float
    of: Callable[[Sample], float]
    summary: Callable[[list[float]], float] = median


class Trend(NamedTuple):
    """A process's live memory in MiB, and the ends of a line through the judged rests."""

    name: str
    of: Callable[[Sample], float]
    at_rests: list[tuple[float, float]]
    """The time of each judged rest, and the memory then."""
    first: float
    last: float

    @property
    def growth(self) -> float:
        return self.last - self.first


def lower_quartile(values: list[float]) -> float:
    return sorted(values)[len(values) // 4]


def _warm_up(setup: Setup) -> float:
    seconds = 60 * setup.minutes
    return max(seconds / 2, seconds - TREND_PERIOD)


def rest_times(setup: Setup) -> list[float]:
    """Return the seconds of load after which the shop rests, always between the same two faults.

    The first rest isn't judged. It makes both of the compared windows begin after a rest.
    """
    if setup.cores == 1:
        return []  # Memory isn't judged there, and a rest would relieve the overload.
    seconds = 60 * setup.minutes
    cycles = int((seconds - _warm_up(setup)) // CYCLE) + 1
    return [time for n in range(cycles, -1, -1) if (time := seconds - n * CYCLE) > 0]


def _live_memory(process: Usage, readings: Sequence[Usage]) -> float:
    """Return a process's live memory in MiB, or NaN if that is unknown.

    The lowest reading counts. Even a resting node has a message in flight now and then, whereas a
    leak is in every reading.
    """
    own = [each for each in readings if each.pid == process.pid]
    if process.role in PROBED_ROLES:
        sizes = [each.heap.blocks * BLOCK_SIZE + each.heap.malloc for each in own if each.heap]
    else:
        sizes = [each.memory for each in own]  # These hardly allocate, so all of it can count.
    return min(sizes, default=nan) / MIB


def p99(latencies: Sequence[float]) -> float:
    """Return the 99th percentile by the nearest-rank method, or 0 if there are no latencies."""
    return sorted(latencies)[ceil(0.99 * len(latencies)) - 1] if latencies else 0.0


def _of_process(pid: int, field: str, unit: int = 1) -> Callable[[Sample], float]:
    """Return a function that reads a field of a process's `Usage`, or 0 before it has started."""
    return lambda sample: sum(getattr(p, field) for p in sample.processes if p.pid == pid) / unit


def _of_restarted(field: str, unit: int = 1) -> Callable[[Sample], float]:
    """Return a function that averages a field over the workers of the restartable servers."""

    def average(sample: Sample) -> float:
        workers = [p for p in sample.processes if _is_worker(p) and p.server != STEADY]
        return float(mean([getattr(worker, field) for worker in workers] or [0]) / unit)

    return average


def _steady_descriptors(sample: Sample) -> float:
    return sum(process.descriptors for process in sample.processes if process.server == STEADY)


def _is_worker(process: Usage) -> bool:
    return process.role == "worker"


MEASURES = (
    # Connection pools vary by a few descriptors. Leaking one per restart would add dozens.
    Measure("File descriptors, steady server", 0.10, _steady_descriptors),
    Measure("File descriptors, average restarted worker", 0.10, _of_restarted("descriptors")),
    # Snapshots vary in size. A single log segment that is never deleted would add far more.
    Measure("Data directory in MiB, steady server", 0.10, lambda s: s.disk[STEADY] / MIB),
    Measure("Data directories in MiB, all servers", 0.10, lambda s: sum(s.disk.values()) / MIB),
    # If latency grew in proportion to the work done, it would double.
    Measure("Median latency in ms", 0.50, lambda sample: median(sample.latencies or [0])),
    # Faults disturb almost half of the samples, so their median would jump between the two kinds.
    Measure("p99 latency in ms, in a calm 10 s", 0.50, lambda s: p99(s.latencies), lower_quartile),
)


class Run:
    """The records of one run, which may have been aborted."""

    def __init__(self, records: Sequence[Record]) -> None:
        (self.setup,) = (each for each in records if isinstance(each, Setup))
        self.samples = [each for each in records if isinstance(each, Sample)]
        self.rests = [each for each in records if isinstance(each, Rest)]
        self.faults = [each for each in records if isinstance(each, Fault)]
        self.problems = [each for each in records if isinstance(each, Problem)]
        self.books = next((each for each in records if isinstance(each, Books)), None)
        self.seconds = 60 * self.setup.minutes
        self.recoveries = [each.time for each in records if isinstance(each, Recovery)]
        self.leaks = [each for each in records if isinstance(each, Leak)]
        self.warm_up = _warm_up(self.setup)
        length = min(CYCLE, self.warm_up)
        self.windows = [(end - length, end) for end in (self.warm_up, self.seconds)]
        """The start and end of the two periods that are compared, in seconds."""
        self.lasting = self._lasting_processes()
        self.trends = [self._trend(process) for process in self.lasting]
        self.requests = len(_latencies(self.samples))
        self.failed = [error for sample in self.samples for error in sample.errors]
        self.quick_failures = sum(each.end - each.start <= QUICK_FAILURE for each in self.failed)
        self.is_on_one_core = self.setup.cores == 1
        self.failed_max = FAILED_MAX_ON_ONE_CORE if self.is_on_one_core else FAILED_MAX

    def _between(self, start: float, end: float) -> list[Sample]:
        return [sample for sample in self.samples if start < sample.time <= end]

    def _lasting_processes(self) -> list[Usage]:
        """Return the steady server's processes that ran from the end of the warm-up onward."""
        samples = self._between(self.warm_up, self.seconds)
        if not samples:
            return []
        early = {process.pid for process in samples[0].processes if process.server == STEADY}
        return [process for process in samples[-1].processes if process.pid in early]

    def _trend(self, process: Usage) -> Trend:
        """Fit a Theil-Sen line, whose slope is the median over all pairs, and so ignores peaks."""
        name = f"Live memory in MiB, {_name(process)}"

        def under_load(sample: Sample) -> float:
            return _live_memory(process, sample.processes)

        rests = [rest for rest in self.rests if rest.time >= self.warm_up]
        levels = {rest.time: _live_memory(process, rest.readings) for rest in rests}
        points = [(time, level) for time, level in levels.items() if not isnan(level)]
        if len(points) < max(2, sum(time >= self.warm_up for time in rest_times(self.setup))):
            return Trend(name, under_load, points, nan, nan)
        slope = median((y2 - y1) / (x2 - x1) for (x1, y1), (x2, y2) in combinations(points, 2))
        offset = median(y - slope * x for x, y in points)
        first, last = (offset + slope * time for time in (self.warm_up, self.seconds))
        return Trend(name, under_load, points, first, last)

    def levels(
        self, of: Callable[[Sample], float], summary: Callable[[list[float]], float] = median
    ) -> list[float]:
        """Return the level of a measure in each window."""
        windows = [self._between(start, end) for start, end in self.windows]
        return [summary(list(map(of, samples))) if samples else nan for samples in windows]

    def cause(self, request: FailedRequest) -> str:
        """Return the latest fault before a request failed, unless that was over before it began."""
        earlier = [fault for fault in self.faults if fault.time <= request.end]
        if earlier:
            fault = earlier[-1]
            recovered = next((time for time in self.recoveries if time > fault.time), inf)
            if request.start <= recovered + AFTERMATH:
                return (
                    f"{fault.kind}, at the victim" if request.server == fault.victim else fault.kind
                )
        return "no fault"

    def growth(self, measure: Measure) -> float:
        before, after = self.levels(measure.of, measure.summary)
        return after / before - 1 if before else nan

    def _is_covered(self, start: float, end: float) -> bool:
        samples = self._between(start, end)
        expected = COVERAGE_MIN * (end - start)
        has_samples = len(samples) * SAMPLE_INTERVAL >= expected
        has_requests = len(_latencies(samples)) >= expected * self.setup.rate
        return has_samples and has_requests

    def failures(self) -> list[str]:
        """Return the reasons why the run has failed."""
        found = [f"at {problem.time:.0f} s, {problem.what}" for problem in self.problems]
        halves = [(0.0, self.seconds / 2), (self.seconds / 2, self.seconds)]
        if not all(self._is_covered(start, end) for start, end in (*halves, *self.windows)):
            found.append("too many samples or requests are missing")
        if not self.is_on_one_core:  # There, these would measure the backlog of the moment.
            found += self._growth_failures()
        if not any(sample.logged for sample in self.samples):
            found.append("nothing was written to the log files")
        if len(self.failed) > self.failed_max * self.requests:
            found.append(f"more than {self.failed_max:.1%} of the requests failed")
        if not any(fault.kind == "leader kill" and fault.in_flight for fault in self.faults):
            found.append("no leader was killed while requests were in flight")
        if not any(fault.kind == "canary rollback" for fault in self.faults):
            found.append("no canary was rolled back")
        if self.books is None:
            return [*found, "the run ended before the books were read"]
        return [*found, *imbalances(self.books), *_untested(self.books)]

    def _growth_failures(self) -> Iterator[str]:
        lasting_roles = {process.role for process in self.lasting}
        if missing := [role for role in ROLES if role not in lasting_roles]:
            yield f"no {' or '.join(missing)} lived through the second half"
        for trend in self.trends:
            if isnan(trend.growth):
                yield f"{trend.name}: too many measurements are missing"
            elif trend.growth > GROWTH_MAX:
                yield f"{trend.name}: grew by {trend.growth:.2f}"
        for measure in MEASURES:
            if self.growth(measure) > measure.tolerance:
                yield f"{measure.name}: grew by {self.growth(measure):.2%}"

    def report(self) -> str:
        setup = self.setup
        failures = self.failures()
        kinds = Counter(fault.kind for fault in self.faults)
        processes = [process for sample in self.samples for process in sample.processes]
        workers = {process.pid for process in processes if _is_worker(process)}
        runners = {process.pid for process in processes if process.role == "runner"}
        logged = max((sample.logged for sample in self.samples), default=0)
        lines = [
            f"The example shop for {setup.minutes:g} minutes at {setup.rate:g} requests per second",
            setup.environment,
            *(f"A leak was planted in worker {leak.pid}." for leak in self.leaks),
            "",
            *self._table(),
            "",
            f"Faults: {', '.join(f'{count} × {kind}' for kind, count in kinds.items())}",
            f"Kills with requests in flight: {sum(bool(each.in_flight) for each in self.faults)}",
            f"Processes seen: {len(workers)} workers and {len(runners)} task runners",
            f"Cores in use: {self._cores_by_role()}",
            f"Log files: {logged / MIB:.1f} MiB",
            f"Requests: {len(self.failed):,} of {self.requests:,} failed "
            f"({len(self.failed) / max(1, self.requests):.2%}, limit {self.failed_max:.1%}); "
            f"the slowest took {max(_latencies(self.samples), default=0):,.0f} ms",
            self._failure_times(),
            *self._failed_requests(),
        ]
        if books := self.books:
            accepted = len(set(books.uncertain) & set(books.stored))
            lines += [
                f"Orders: {len(books.acknowledged):,} acknowledged, {len(books.uncertain):,} "
                f"uncertain (of which {accepted:,} went through), {len(books.shed):,} shed, "
                f"{len(books.stored):,} stored",
                f"Items: {sum(order.count for order in books.stored):,} ordered, "
                f"{sum(books.taken.values()):,} taken from stock",
                f"Mails: {len(books.mails):,} sent (two are due per order)",
                *_background_work(books),
            ]
        lines += [
            "",
            "Shortened, so that the steady state is reached within the first half of an hour:",
            *(f"  {setting}" for setting in setup.shortened),
            "Memory is anonymous memory, resident or swapped out, which excludes mapped files.",
            "Disk use excludes the shop's database, which keeps every order, and the log files.",
            "",
            "FAILED" if failures else "PASSED: all limits were kept, and the books balance",
            *(f"  {failure}" for failure in failures),
        ]
        return "\n".join([*lines, ""])

    def _cores_by_role(self) -> str:
        before = {each.pid: each.cpu for sample in self.samples[:1] for each in sample.processes}
        latest = {each.pid: each for sample in self.samples for each in sample.processes}
        used: dict[Role, float] = {}
        for pid, process in latest.items():
            used[process.role] = used.get(process.role, 0.0) + process.cpu - before.get(pid, 0.0)
        return ", ".join(f"{role} {seconds / self.seconds:.2f}" for role, seconds in used.items())

    def _failure_times(self) -> str:
        shed = sum(is_shed(each.kind) for each in self.failed)
        quick = self.quick_failures / max(1, len(self.failed))
        typical = median([each.end - each.start for each in self.failed] or [0.0])
        return (
            f"Failures: {shed:,} were shed; {quick:.0%} took at most {QUICK_FAILURE:g} s, "
            f"and the median {typical:.2f} s"
        )

    def _failed_requests(self) -> Iterator[str]:
        groups: dict[tuple[str, str], list[FailedRequest]] = {}
        for request in self.failed:
            groups.setdefault((self.cause(request), request.kind), []).append(request)
        for (cause, kind), requests in sorted(groups.items(), key=lambda group: -len(group[1])):
            actions = ", ".join(sorted({request.action for request in requests}))
            first = requests[0].end
            yield f"{len(requests):6}  {cause}: {kind} ({actions}; first at {first:.0f} s)"

    def _memory_table(self) -> Iterator[str]:
        minutes = [self.warm_up / 60, self.setup.minutes]
        yield _row("Trend of the rests between the minutes", minutes) + COLUMNS + "  at each rest"
        for trend in self.trends:
            growth = f"{trend.growth:+8.2f}{GROWTH_MAX:7.1f} "
            levels = "".join(f" {level:.2f}" for _, level in trend.at_rests)
            yield _row(trend.name, [trend.first, trend.last]) + growth + levels
        durations = ", ".join(f"{rest.duration:.0f}" for rest in self.rests)
        yield f"Seconds of each rest, which don't count as minutes of the run: {durations}"

    def _table(self) -> Iterator[str]:
        if self.is_on_one_core:
            yield "On one core, the shop never rests, and growth is shown but not judged."
        else:
            yield from self._memory_table()
            yield ""
        minutes = [f"{start / 60:g}-{end / 60:g}" for start, end in self.windows]
        yield f"{'Level during the minutes':<48}{minutes[0]:>8}{minutes[1]:>8}{COLUMNS}"
        for measure in MEASURES:
            growth = f"{self.growth(measure):+8.2%}{measure.tolerance:7.0%}"
            yield _row(measure.name, self.levels(measure.of, measure.summary)) + growth
        yield ""
        yield "Not judged:"
        for process in self.lasting:
            if process.role in PROBED_ROLES:
                memory = _of_process(process.pid, "memory", MIB)
                yield _row(f"Memory in MiB, {_name(process)}", self.levels(memory))
        restarted = _of_restarted("memory", MIB)
        yield _row("Memory in MiB, average restarted worker", self.levels(restarted))
        yield _row("Longest pause to measure live memory in ms", self.levels(_longest_pause))
        overall = [p99(_latencies(self._between(start, end))) for start, end in self.windows]
        yield _row("p99 of all requests in ms", overall)
        yield _row("CPU time of a fixed loop in ms", self.levels(lambda s: s.calibration))


def _longest_pause(sample: Sample) -> float:
    return max((each.heap.pause for each in sample.processes if each.heap), default=0.0)


def _refunded(books: Books) -> int:
    return sum(each.was_charged and not each.is_paid for each in books.checkouts.values())


def _lost_keys(books: Books) -> set[str]:
    return {key for key, value in books.read_keys.items() if value != books.written_keys[key]}


def _background_work(books: Books) -> Iterator[str]:
    expected = Counter(books.expected_checkouts.values()).most_common()
    delivered = sum(each.is_paid and each.is_shipped for each in books.checkouts.values())
    yield (
        f"Checkouts: {', '.join(f'{count:,} {kind}' for kind, count in expected)}; "
        f"{delivered:,} paid and shipped, {_refunded(books):,} charged and refunded"
    )
    yield (
        f"Long tasks: {len(books.acknowledged_exports)} acknowledged, "
        f"{len({each.id for each in books.exports})} finished, "
        f"{sum(each.outlived > 0 for each in books.exports)} outlived a worker, "
        f"{sum(each.attempt > 1 for each in books.exports)} had to start over"
    )
    yield (
        f"In-memory keys: {len(books.written_keys):,} acknowledged, "
        f"{len(books.read_keys):,} read back, {len(_lost_keys(books)):,} lost"
    )


def _untested(books: Books) -> Iterator[str]:
    """Yield what the run has failed to exercise, because empty books always balance."""
    for kind in ("completed", "declined", "cancelled"):
        if kind not in books.expected_checkouts.values():
            yield f"no checkout was {kind}"
    if not _refunded(books):
        yield "no charge was refunded"
    if not any(each.outlived for each in books.exports):
        yield "no long task outlived a worker"
    if not books.written_keys:
        yield "no in-memory key was written"


def _name(process: Usage) -> str:
    return f"{process.server} {process.role} {process.pid}"


def _row(name: str, values: Sequence[float]) -> str:
    return f"{name:<48}" + "".join(f"{value:8.1f}" for value in values)


def _latencies(samples: Sequence[Sample]) -> list[float]:
    return [latency for sample in samples for latency in sample.latencies]


def imbalances(books: Books) -> Iterator[str]:
    """Yield what is wrong with the books. An uncertain order counts entirely or not at all."""
    stored, acknowledged = set(books.stored), set(books.acknowledged)
    placed = {*books.acknowledged, *books.uncertain, *books.shed}
    copies = Counter(order.id for order in books.stored)
    due = {mail for order in stored for mail in mail_ids(order.id)}
    ordered: Counter[str] = Counter()
    for order in books.stored:
        ordered[order.item] += order.count
    expected = books.expected_checkouts
    settled = {id: each for id, each in books.checkouts.items() if each.is_settled}
    exported = {each.id for each in books.exports}
    wrong = {
        "acknowledged orders that are missing": {order.id for order in acknowledged - stored},
        "orders that are stored twice": {id for id, count in copies.items() if count > 1},
        "orders that nobody placed": {order.id for order in stored - placed},
        "orders that were shed but are stored": {order.id for order in stored & set(books.shed)},
        "items whose stock doesn't match their orders": {
            item for item, taken in books.taken.items() if taken != ordered[item]
        },
        "mails that weren't sent": due - set(books.mails),
        "checkouts that are unfinished or half done": expected.keys() - settled.keys(),
        "checkouts that didn't end as the customer was told": {
            id
            for id, each in settled.items()
            if expected[id] != "uncertain" and each.is_paid != (expected[id] == "completed")
        },
        "orders that were paid or shipped outside a checkout": set(books.leftovers),
        "long tasks that didn't finish": set(books.acknowledged_exports) - exported,
        "in-memory keys that weren't read back": books.written_keys.keys() - books.read_keys.keys(),
        "in-memory keys that were lost": _lost_keys(books),
    }
    for what, names in wrong.items():
        if names:
            yield f"{what}: {len(names)}, such as {min(names)}"
