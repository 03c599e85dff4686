"""Keeps counters and histograms monotonic while the processes behind them come and go.

    directory   orders/0: [exited, exited, worker 7]   orders/1: [killed, worker 8]
    orders/0    the sum of the exited workers + the latest report of worker 7
    orders/1    the latest reports of the killed worker and of worker 8

Prometheus tells processes apart by their *instance label*, such as `orders/0`. A new process reuses
its group's lowest free label, and continues that label's counters. The number of series therefore
depends on how many processes run concurrently, and not on how often they are replaced. Both kinds
of record live in the ring and change by compare-and-set.

Invariants:
- The directory gives a process exactly one label, whichever nodes record its reports.
- While the ring is available, a value is stored before a scrape shows it, so a label's counters
  don't decrease when its process is killed.
- A process that vanished without a final report keeps its own entry, because it may only be
  partitioned. If it returns, it updates that entry and nothing is counted twice.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

import msgspec
import trio
from msgspec import Raw
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode_in_order
from microos._base.telemetry.metric import OVERFLOW
from microos._base.types import BootId, NodeId
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.errors import MicroosError
from microos.gossip.members import GossipMember, MemberState
from microos.kv._bucket import Bucket
from microos.metrics._reports import (
    STORED_FACTOR,
    MetricReport,
    MetricSets,
    SeriesKey,
    SeriesSet,
    cumulative,
    downscale,
    lost_to_reset,
    sum_metrics,
)

BUCKET = "microos.metrics"

DIRECTORY = "directory"
"""The directory's key. The other keys are instance labels, which contain a slash."""

TTL = 7 * 86400.0
"""Seconds for which the counts of a group are kept after its last process has exited, and
those of one of the platform's series after the last process that had it.
"""

GOSSIP_DELAY = 30.0
"""Seconds for which a new process is presumed alive although this node hasn't heard of it."""

PROCESSES_MAX = 8
"""Each label recognizes late reports from this many exited processes, and as many vanished."""

IDLE_GROUPS_MAX = 100
"""The number of groups without a process, beyond which new node names share one group."""

ENTRIES_MAX = 3
"""The number of processes without a final report whose counts a label keeps apart."""

CALLEE_TTL = 300.0
"""Seconds for which the attempts sent to a callee are still exported after it has gone."""

_ATTEMPTS = "microos_attempt_duration_seconds histogram"


class LabelHolder(msgspec.Struct, frozen=True, array_like=True):
    """One run of a node, as listed in the directory."""

    node_id: NodeId
    boot: BootId
    service: str
    since: float
    """When it was given the label, as Unix time."""
    has_exited: bool = False

    @property
    def reporter(self) -> str:
        return f"{self.node_id} {self.boot}"


LedgerDirectory = dict[str, list[LabelHolder]]
"""The processes of each label, the current one last."""

_MissingSince = dict[str, dict[SeriesKey, float]]

_ProcessTest = Callable[[LabelHolder], bool]


def _is_news(reported: SeriesSet, stored: SeriesSet | None) -> bool:
    """Return whether a process's report of a metric changes what is stored for that process."""
    if stored is None:
        return True
    if reported.sequence < stored.sequence:
        return False  # Reports can overtake each other, and an older one would look like a reset.
    return reported.series != stored.series


def _is_platform_histogram(metric: SeriesSet) -> bool:
    """Return whether a metric's series expire, because their labels name endpoints and the like."""
    return metric.kind == "histogram" and metric.name.startswith("microos_")


class LedgerTotals(msgspec.Struct, frozen=True, array_like=True):
    """The counters and histograms of a label's processes."""

    exited: MetricSets = {}
    """The sum of the processes that no longer have an entry, and of values that were reset."""
    entries: dict[str, MetricSets] = {}
    """The latest values by `MetricReport.reporter`, the most recently changed last."""
    closed: tuple[str, ...] = ()
    """The processes whose final report is part of `exited`."""
    written: float = 0.0
    """When the record was stored, as Unix time."""
    missing_since: _MissingSince = {}
    """By metric, the Unix time since which no process has reported each series that can expire."""

    def with_report(self, reporter: str, metrics: MetricSets) -> LedgerTotals:
        """Return the record with a process's newer values, or itself if there are none."""
        if reporter in self.closed:
            return self  # Its final counts are in `exited`, so a late report would count twice.

        entry = self.entries.get(reporter, {})
        news = {key: metric for key, metric in metrics.items() if _is_news(metric, entry.get(key))}
        if not news:
            return self

        exited = self.exited
        new_entry = dict(entry)
        for key, metric in news.items():
            before = entry.get(key)
            if before is None:
                new_entry[key] = metric
            else:
                # If the application has reset a series, its earlier count moves to `exited`, so
                # that the label's total doesn't go back.
                lost = lost_to_reset(before, metric)
                if _is_platform_histogram(metric):
                    # So does the count of an idle series that the process has dropped. If it came
                    # back with as high a count, it wouldn't look like a reset.
                    lost |= {k: v for k, v in before.series.items() if k not in metric.series}
                    new_entry[key] = metric
                else:  # A series that the application has removed keeps its count.
                    new_entry[key] = replace(metric, series=before.series | metric.series)
                if lost:
                    exited = sum_metrics([exited, {key: replace(metric, series=lost)}])

        entries = dict(self.entries)
        entries.pop(reporter, None)  # The most recently changed entry goes last.
        entries[reporter] = new_entry
        return replace(self, exited=exited, entries=entries)

    def without_entry(self, reporter: str) -> LedgerTotals:
        """Return the record with a process's entry added to `exited`."""
        entries = dict(self.entries)
        entry = entries.pop(reporter, {})
        return replace(self, exited=sum_metrics([self.exited, entry]), entries=entries)

    def without_stale_entries(self) -> LedgerTotals:
        """Return the record with all but the `ENTRIES_MAX` newest entries added to `exited`."""
        totals = self
        for reporter in list(self.entries)[:-ENTRIES_MAX]:
            totals = totals.without_entry(reporter)
        return totals

    def with_exit(self, reporter: str) -> LedgerTotals:
        """Return the record with a process closed, so that its late reports aren't added again."""
        if reporter in self.closed:
            return self
        closed = (*self.closed[-PROCESSES_MAX:], reporter)
        return replace(self.without_entry(reporter), closed=closed)

    def without_metrics(self, keys: Collection[str]) -> LedgerTotals:
        """Return the record without some metrics, in all of its parts."""

        def prune(metrics: MetricSets) -> MetricSets:
            return {key: metric for key, metric in metrics.items() if key not in keys}

        entries = {reporter: prune(metrics) for reporter, metrics in self.entries.items()}
        missing = {key: each for key, each in self.missing_since.items() if key not in keys}
        return replace(self, exited=prune(self.exited), entries=entries, missing_since=missing)

    def without_expired_series(self, reports: Collection[MetricReport], now: float) -> LedgerTotals:
        """Return the record without the platform's series that nobody has reported for `TTL`.

        Args:
            reports: Those of the label's processes, which may be limited to some metrics. If there
                are none, the label is vacant.
        """
        missing_since: _MissingSince = {}
        for part in (self.exited, *self.entries.values()):
            for key, metric in part.items():
                if not _is_platform_histogram(metric):
                    continue
                before = self.missing_since.get(key, {})
                current = [each.metrics[key].series for each in reports if key in each.metrics]
                if reports and not current:
                    missing_since[key] = before
                    continue
                for series in metric.series:
                    if not any(series in each for each in current):
                        missing_since.setdefault(key, {})[series] = before.get(series, now)

        def is_kept(key: str, series: SeriesKey) -> bool:
            return now < missing_since.get(key, {}).get(series, now) + TTL

        return replace(self._with_only(is_kept), missing_since=missing_since)

    def with_only_callees(self, known: Collection[str]) -> LedgerTotals:
        """Return the record without the attempts that were sent to nodes other than `known`."""

        def is_kept(key: str, series: SeriesKey) -> bool:
            _suffix, labels = series
            return key != _ATTEMPTS or dict(labels).get("callee_instance") in known

        return self._with_only(is_kept)

    def _with_only(self, is_kept: Callable[[str, SeriesKey], bool]) -> LedgerTotals:
        """Return the record with only some series of the platform's histograms."""

        def prune(metrics: MetricSets) -> MetricSets:
            pruned = {}
            for key, metric in metrics.items():
                if _is_platform_histogram(metric):
                    series = {k: v for k, v in metric.series.items() if is_kept(key, k)}
                    if len(series) < len(metric.series):
                        pruned[key] = replace(metric, series=series)
            # `_TotalsCodec` recognizes an unchanged part by its identity.
            return metrics | pruned if pruned else metrics

        entries = {reporter: prune(metrics) for reporter, metrics in self.entries.items()}
        return replace(self, exited=prune(self.exited), entries=entries)


class LedgerSnapshot(msgspec.Struct):
    """The whole ledger, as one node has read it."""

    directory: LedgerDirectory = {}
    counts: dict[str, LedgerTotals] = {}


class _EncodedTotals(msgspec.Struct, frozen=True, array_like=True):
    """`LedgerTotals` as it is stored, with each part still encoded."""

    exited: Raw
    entries: dict[str, Raw]
    closed: tuple[str, ...]
    written: float
    missing_since: _MissingSince = {}


_decode_directory: Decoder[LedgerDirectory] = Decoder(LedgerDirectory)
_decode_totals: Decoder[_EncodedTotals] = Decoder(_EncodedTotals)
_decode_part: Decoder[MetricSets] = Decoder(MetricSets)


class _TotalsCodec:
    """Encodes and decodes one label's record, reusing the parts from the previous call.

    A scrape reads each record twice and writes it once, but only changes the current process's
    part. Parts are matched by their bytes, so a write by another node is never overlooked.
    """

    def __init__(self) -> None:
        self._parts: list[tuple[Raw, MetricSets]] = []

    def decode(self, data: bytes) -> LedgerTotals:
        def decode_part(raw: Raw) -> tuple[Raw, MetricSets]:
            for known_raw, metrics in self._parts:
                if known_raw == raw:
                    return known_raw, metrics
            return raw.copy(), _decode_part(memoryview(raw))

        record = _decode_totals(data)
        self._parts = [decode_part(raw) for raw in (record.exited, *record.entries.values())]
        exited, *parts = (metrics for _, metrics in self._parts)
        entries = dict(zip(record.entries, parts, strict=True))
        return LedgerTotals(exited, entries, record.closed, record.written, record.missing_since)

    def encode(self, counts: LedgerTotals) -> bytes:
        def encode_part(metrics: MetricSets) -> tuple[Raw, MetricSets]:
            for raw, known_metrics in self._parts:
                if known_metrics is metrics:
                    return raw, metrics
            return Raw(encode_in_order(metrics)), metrics

        self._parts = [encode_part(each) for each in (counts.exited, *counts.entries.values())]
        exited, *parts = (raw for raw, _ in self._parts)
        entries = dict(zip(counts.entries, parts, strict=True))
        return encode_in_order(
            _EncodedTotals(exited, entries, counts.closed, counts.written, counts.missing_since)
        )


def _directory_from(data: bytes | None) -> LedgerDirectory:
    return _decode_directory(data) if data else {}


def group_of(label: str) -> str:
    return label.rpartition("/")[0]


def labels_by_reporter(directory: LedgerDirectory) -> dict[str, str]:
    return {
        process.reporter: label for label, processes in directory.items() for process in processes
    }


def current_callees(kernel: Kernel, catalog: ServiceCatalog) -> set[str]:
    """Return the values of `callee_instance` to keep. Every recycled worker has a new name."""
    clock = kernel.runtime.clock
    names = {OVERFLOW}
    for member in kernel.members.all():
        if member.state <= MemberState.SUSPECT or clock.now() < member.since + CALLEE_TTL:
            names.add(member.name)

    cutoff = clock.wall() - CALLEE_TTL
    callees = [each.before for each in catalog.history if each.before and each.time > cutoff]
    for listed in catalog.snapshot.values():
        callees += listed
    return names | {each.name for each in callees if each.is_registered or each.cluster}


class MetricLedger:
    """Reads and writes the totals, and remembers them for when the ring is unavailable."""

    def __init__(self, kernel: Kernel, bucket: Bucket[bytes], catalog: ServiceCatalog) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self.bucket = bucket
        self.catalog = catalog
        self.latest = LedgerSnapshot()
        self._codecs: dict[str, _TotalsCodec] = {}
        """One for each label of `latest`, so a node that is never scraped retains nothing."""

    async def read(self, timeout: float) -> LedgerSnapshot:
        """Return the directory and all totals, or raise `MicroosError`."""
        directory = _directory_from(await self.bucket.get(DIRECTORY, timeout=timeout))
        # Use the local variable below, because a concurrent read may replace `self._codecs`.
        codecs = {label: self._codecs.get(label) or _TotalsCodec() for label in directory}
        self._codecs = codecs
        records = await self.bucket.get_many(list(directory), timeout=timeout)
        counts = {}
        for label, record in records.items():
            counts[label] = codecs[label].decode(record)
            await trio.lowlevel.checkpoint()
        self.latest = LedgerSnapshot(directory, counts)
        return self.latest

    async def record(self, report: MetricReport, timeout: float) -> None:
        """Store one report, or raise `MicroosError`. This is idempotent."""
        data = await self.bucket.get(DIRECTORY, timeout=timeout)
        directory = await self.assign(_directory_from(data), [report], timeout)
        await self.write(labels_by_reporter(directory)[report.reporter], [report], timeout)

    async def assign(
        self, directory: LedgerDirectory, reports: Sequence[MetricReport], timeout: float
    ) -> LedgerDirectory:
        """Give a label to each reporter that lacks one, and return the new directory."""
        labels = labels_by_reporter(directory)
        changes = [each for each in reports if each.is_final or each.reporter not in labels]
        if not changes:
            return directory

        def change(data: bytes) -> bytes:
            return encode_in_order(self._admit(_directory_from(data), changes))

        # The directory outlives any TTL while its processes run, so `_admit` prunes it instead.
        data = await self.bucket.update(DIRECTORY, change, initial=b"", timeout=timeout)
        return _decode_directory(data)

    def _admit(
        self, directory: LedgerDirectory, reports: Sequence[MetricReport]
    ) -> LedgerDirectory:
        """Add the reporters to `directory` or mark them as exited, and return a pruned copy."""
        now = self._clock.wall()
        members = {member.node_id: member for member in self._kernel.members.all()}
        is_running = partial(_is_running, members=members, now=now)

        # Look again in this version of the directory, because another node may have admitted the
        # process since our caller read it. A second label would count everything twice.
        labels = labels_by_reporter(directory)
        for report in reports:
            if report.reporter in labels:
                label = labels[report.reporter]
            else:
                label = _lowest_free_label(directory, report, is_running)
                former = _remembered(directory.get(label, []))
                current = LabelHolder(report.node_id, report.boot, report.service, since=now)
                directory[label] = [*former, current]
            if report.is_final:
                directory[label] = _marked_as_exited(directory[label], report.reporter)
        return self._without_expired_groups(directory, is_running, now)

    def _without_expired_groups(
        self, directory: LedgerDirectory, is_running: _ProcessTest, now: float
    ) -> LedgerDirectory:
        in_use = set()
        for label, processes in directory.items():
            is_recent = any(is_running(each) or now < each.since + TTL for each in processes)
            if is_recent or label in self.latest.counts:
                in_use.add(group_of(label))
        return {
            label: processes for label, processes in directory.items() if group_of(label) in in_use
        }

    async def write(
        self, label: str, reports: Collection[MetricReport], timeout: float
    ) -> LedgerTotals:
        """Add reports to a label's totals, renew their TTL, and return the stored record."""
        # The ledger only keeps counters and histograms, the latter at a lower resolution.
        reduced_reports = [
            replace(report, metrics=downscale(cumulative(report.metrics), STORED_FACTOR))
            for report in reports
        ]
        callees = current_callees(self._kernel, self.catalog)
        codec = self._codecs.get(label) or _TotalsCodec()
        last_attempt = LedgerTotals()

        def change(data: bytes) -> bytes:
            # This runs again after each conflict, so the last attempt is the one that succeeded.
            nonlocal last_attempt
            stored = codec.decode(data) if data else LedgerTotals()
            updated = _with_reports(stored, reduced_reports)
            # Without these limits, the record would grow as processes and endpoints come and go.
            trimmed = updated.without_stale_entries().with_only_callees(callees)
            trimmed = trimmed.without_expired_series(reduced_reports, self._clock.wall())
            last_attempt = replace(trimmed, written=self._clock.wall())
            return self._encode_within_limit(last_attempt, codec)

        await self.bucket.update(label, change, initial=b"", ttl=TTL, timeout=timeout)
        return last_attempt

    def _encode_within_limit(self, counts: LedgerTotals, codec: _TotalsCodec) -> bytes:
        """Encode a record, dropping the largest metrics if it doesn't fit in a value."""
        while True:
            data = codec.encode(counts)
            excess = len(data) - (limits.KV_VALUE_MAX - limits.KIB)
            if excess <= 0:
                return data
            dropped = _largest_metrics(counts, excess)
            self._kernel.runtime.counters["metrics.too_large"] += len(dropped)
            counts = counts.without_metrics(dropped)

    async def store(
        self, snapshot: LedgerSnapshot, reports: Sequence[MetricReport], timeout: float
    ) -> bool:
        """Store the changes since `snapshot`, update it, and return whether all writes worked."""
        snapshot.directory = await self.assign(snapshot.directory, reports, timeout)
        due = self._due_writes(snapshot, reports)

        async def write(label: str) -> None:
            with suppress(MicroosError):  # A failed write remains in `due`.
                snapshot.counts[label] = await self.write(label, due[label], timeout)
                del due[label]

        async with trio.open_nursery() as nursery:
            for label in list(due):
                nursery.start_soon(write, label)
                await trio.lowlevel.checkpoint()
        return not due

    def _due_writes(
        self, snapshot: LedgerSnapshot, reports: Sequence[MetricReport]
    ) -> dict[str, list[MetricReport]]:
        """Return the labels to write, each with the reports that have new values for it."""
        labels = labels_by_reporter(snapshot.directory)
        due: dict[str, list[MetricReport]] = {}
        # While a group runs, even its vacant labels are rewritten daily, to renew their TTL.
        running_groups = {group_of(labels[report.reporter]) for report in reports}
        now = self._clock.wall()
        for label, counts in snapshot.counts.items():
            if group_of(label) in running_groups and now > counts.written + TTL / 7:
                due[label] = []
        for report in reports:
            label = labels[report.reporter]
            counts = snapshot.counts.get(label, LedgerTotals())
            metrics = downscale(cumulative(report.metrics), STORED_FACTOR)
            # A renewal needs the report even if it has no news, or its series would seem unused.
            if label in due or counts.with_report(report.reporter, metrics) is not counts:
                due.setdefault(label, []).append(replace(report, metrics=metrics))
        return due


def _with_reports(totals: LedgerTotals, reports: Sequence[MetricReport]) -> LedgerTotals:
    """Return a record with the reports' values, and with each final report's process closed."""
    for report in reports:
        totals = totals.with_report(report.reporter, report.metrics)
        # Without a final report, the process may only be partitioned and keeps its entry.
        if report.is_final:
            totals = totals.with_exit(report.reporter)
    return totals


def _lowest_free_label(
    directory: LedgerDirectory, report: MetricReport, is_running: _ProcessTest
) -> str:
    """Return the first label in the reporter's group that no other running node holds."""
    group = report.group
    # Jobs that are named after their pod would otherwise add a group with every run.
    is_new_name = not report.services and f"{group}/0" not in directory
    if is_new_name and len(_idle_groups(directory, is_running)) >= IDLE_GROUPS_MAX:
        group = OVERFLOW
    number = 0
    while True:
        label = f"{group}/{number}"
        others = [each for each in directory.get(label, []) if each.node_id != report.node_id]
        if not any(map(is_running, others)):
            return label
        number += 1


def _idle_groups(directory: LedgerDirectory, is_running: _ProcessTest) -> set[str]:
    idle = {group_of(label) for label in directory}
    for label, processes in directory.items():
        if any(map(is_running, processes)):
            idle.discard(group_of(label))
    return idle


def _largest_metrics(counts: LedgerTotals, excess: int) -> set[str]:
    """Return the keys of the largest metrics, which together take at least `excess` bytes."""
    sizes = []
    for part in (counts.exited, *counts.entries.values()):
        sizes += [(len(encode_in_order(metric)) + len(key), key) for key, metric in part.items()]
    keys = set()
    for size, key in sorted(sizes, reverse=True):
        keys.add(key)
        excess -= size
        if excess <= 0:
            break
    return keys


def _marked_as_exited(processes: Sequence[LabelHolder], reporter: str) -> list[LabelHolder]:
    """Return a label's processes, with the one that `reporter` identifies marked as exited."""
    return [
        replace(each, has_exited=True) if each.reporter == reporter else each for each in processes
    ]


def _remembered(processes: Sequence[LabelHolder]) -> list[LabelHolder]:
    """Trim the former processes. Recycled ones must not displace one that may still return."""
    vanished = [each for each in processes if not each.has_exited][-PROCESSES_MAX:]
    return [each for each in processes if each in vanished or each in processes[-PROCESSES_MAX:]]


def _is_running(process: LabelHolder, members: dict[NodeId, GossipMember], now: float) -> bool:
    """Return whether a process may still be running, as far as this node knows."""
    member = members.get(process.node_id)
    if process.has_exited:
        return False
    if member is not None and member.boot in (process.boot, 0):
        return member.state <= MemberState.SUSPECT
    return now < process.since + GOSSIP_DELAY
