"""Keeps counters and histograms monotonic while the processes behind them come and go.

    directory   orders/0: [exited, exited, worker 7]   orders/1: [killed, worker 8]
    orders/0    the sum of the exited workers + the latest report of worker 7
    orders/1    the latest reports of the killed worker and of worker 8

Each process is a tenant of an *instance slot*, and a new process takes its group's lowest vacant
slot. The number of series therefore depends on how many processes run concurrently, and not on how
often they are replaced. Both kinds of record live in the ring and change by compare-and-set.

Invariants:
- The directory gives a process exactly one slot, whichever nodes record its reports.
- While the ring is available, a value is stored before a scrape shows it, so a slot's counters
  don't decrease when its tenant is killed.
- A tenant that vanished without a final report keeps its own entry, because it may only be
  partitioned. If it returns, it updates that entry and nothing is counted twice.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial

import msgspec
import trio
from msgspec import Raw
from msgspec.structs import replace

from microos._base import limits
from microos._base.codec import Decoder, encode_in_order
from microos._base.types import BootId, NodeId
from microos._cluster.kernel import Kernel
from microos._telemetry.metric import OVERFLOW
from microos.errors import MicroosError
from microos.gossip.members import GossipMember, MemberState
from microos.kv._bucket import Bucket
from microos.metrics._reports import (
    STORED_FACTOR,
    MetricReport,
    MetricSets,
    cumulative,
    downscale,
    lost_to_reset,
    sum_metrics,
)
from microos.metrics._traffic import current_callees

BUCKET = "microos.metrics"

DIRECTORY = "directory"
"""The directory's key. The keys of slots contain a slash."""

TTL = 7 * 86400.0
"""Seconds for which the counts of a group are kept after its last process has exited."""

GOSSIP_DELAY = 30.0
"""Seconds for which a new tenant is presumed alive although this node hasn't heard of it."""

TENANTS_MAX = 8
"""The number of exited tenants, and of vanished ones, whose late reports a slot recognizes."""

IDLE_GROUPS_MAX = 100
"""The number of groups without a process, beyond which new node names share one group."""

ENTRIES_MAX = 3
"""The number of tenants without a final report whose counts a slot keeps apart."""

_ATTEMPTS = "microos_attempt_duration_seconds histogram"


class SlotTenant(msgspec.Struct, frozen=True, array_like=True):
    """One run of a node, as listed in the directory."""

    node_id: NodeId
    boot: BootId
    service: str
    since: float
    """When it was given the slot, as Unix time."""
    has_exited: bool = False

    @property
    def reporter(self) -> str:
        return f"{self.node_id} {self.boot}"


SlotDirectory = dict[str, list[SlotTenant]]
"""The tenants of each slot, the current one last."""


class SlotTotals(msgspec.Struct, frozen=True, array_like=True):
    """The counters and histograms of a slot's tenants."""

    exited: MetricSets = {}
    """The sum of the tenants that no longer have an entry, and of values that were reset."""
    entries: dict[str, MetricSets] = {}
    """The latest values by `MetricReport.reporter`, the most recently changed last."""
    closed: tuple[str, ...] = ()
    """The tenants whose final report is part of `exited`."""
    written: float = 0.0
    """When the record was stored, as Unix time."""

    def with_report(self, reporter: str, metrics: MetricSets) -> "SlotTotals":
        """Return the record with a tenant's newer values, or itself if there are none."""
        if reporter in self.closed:
            return self
        known, changed, exited = self.entries.get(reporter, {}), {}, self.exited
        for key, each in metrics.items():
            if (before := known.get(key)) is None:
                changed[key] = each
            elif each.sequence >= before.sequence and each.series != before.series:
                # A series that the application has removed keeps its count.
                changed[key] = replace(each, series=before.series | each.series)
                if lost := lost_to_reset(before, each):
                    exited = sum_metrics([exited, {key: replace(each, series=lost)}])
        if not changed:
            return self
        others = {key: entry for key, entry in self.entries.items() if key != reporter}
        return replace(self, exited=exited, entries=others | {reporter: known | changed})

    def without_entry(self, reporter: str) -> "SlotTotals":
        """Return the record with a tenant's entry added to `exited`."""
        entries = dict(self.entries)
        return replace(
            self, exited=sum_metrics([self.exited, entries.pop(reporter, {})]), entries=entries
        )

    def without_callees(self, known: Collection[str]) -> "SlotTotals":
        """Return the record without the attempts that were sent to nodes other than `known`."""

        def prune(metrics: MetricSets) -> MetricSets:
            if (each := metrics.get(_ATTEMPTS)) is None:
                return metrics
            series = {
                k: v for k, v in each.series.items() if dict(k[1]).get("callee_instance") in known
            }
            if len(series) == len(each.series):
                return metrics  # `_SlotCodec` recognizes an unchanged part by its identity.
            return metrics | {_ATTEMPTS: replace(each, series=series)}

        entries = {reporter: prune(metrics) for reporter, metrics in self.entries.items()}
        return replace(self, exited=prune(self.exited), entries=entries)


class LedgerView(msgspec.Struct):
    """The whole ledger, as one node has read it."""

    directory: SlotDirectory = {}
    counts: dict[str, SlotTotals] = {}


class _EncodedTotals(msgspec.Struct, frozen=True, array_like=True):
    """`SlotTotals` as it is stored, with each part still encoded."""

    exited: Raw
    entries: dict[str, Raw]
    closed: tuple[str, ...]
    written: float


_decode_directory: Decoder[SlotDirectory] = Decoder(SlotDirectory)
_decode_totals: Decoder[_EncodedTotals] = Decoder(_EncodedTotals)
_decode_part: Decoder[MetricSets] = Decoder(MetricSets)


class _SlotCodec:
    """Encodes and decodes one slot's record, reusing the parts that it had in the previous call.

    A scrape reads each record twice and writes it once, but only changes the current tenant's part.
    Parts are matched by their bytes, so a write by another node is never overlooked.
    """

    def __init__(self) -> None:
        self._parts: list[tuple[Raw, MetricSets]] = []

    def decode(self, data: bytes) -> SlotTotals:
        def decode_part(raw: Raw) -> tuple[Raw, MetricSets]:
            known = next((pair for pair in self._parts if pair[0] == raw), None)
            return known or (raw.copy(), _decode_part(memoryview(raw)))

        record = _decode_totals(data)
        self._parts = [decode_part(raw) for raw in (record.exited, *record.entries.values())]
        exited, *parts = (metrics for _, metrics in self._parts)
        entries = dict(zip(record.entries, parts, strict=True))
        return SlotTotals(exited, entries, record.closed, record.written)

    def encode(self, counts: SlotTotals) -> bytes:
        def encode_part(metrics: MetricSets) -> tuple[Raw, MetricSets]:
            known = next((pair for pair in self._parts if pair[1] is metrics), None)
            return known or (Raw(encode_in_order(metrics)), metrics)

        self._parts = [encode_part(each) for each in (counts.exited, *counts.entries.values())]
        exited, *parts = (raw for raw, _ in self._parts)
        entries = dict(zip(counts.entries, parts, strict=True))
        return encode_in_order(_EncodedTotals(exited, entries, counts.closed, counts.written))


def group_of(slot: str) -> str:
    return slot.rpartition("/")[0]


def slots_by_reporter(directory: SlotDirectory) -> dict[str, str]:
    return {tenant.reporter: slot for slot, tenants in directory.items() for tenant in tenants}


class MetricLedger:
    """Reads and writes the slots, and remembers them for when the ring is unavailable."""

    def __init__(self, kernel: Kernel, bucket: Bucket[bytes]) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self.bucket = bucket
        self.latest = LedgerView()
        self._codecs: dict[str, _SlotCodec] = {}
        """One for each slot of `latest`, so a node that is never scraped retains nothing."""

    async def read(self, timeout: float) -> LedgerView:
        """Return all slots, or raise `MicroosError`."""
        data = await self.bucket.get(DIRECTORY, timeout=timeout)
        directory, counts = _decode_directory(data) if data else {}, {}
        self._codecs = codecs = {slot: self._codecs.get(slot) or _SlotCodec() for slot in directory}
        for slot, record in (await self.bucket.get_many(list(directory), timeout=timeout)).items():
            counts[slot] = codecs[slot].decode(record)
            await trio.lowlevel.checkpoint()
        self.latest = LedgerView(directory, counts)
        return self.latest

    async def record(self, report: MetricReport, timeout: float) -> None:
        """Store one report, or raise `MicroosError`. This is idempotent."""
        data = await self.bucket.get(DIRECTORY, timeout=timeout)
        directory = await self.assign(_decode_directory(data) if data else {}, [report], timeout)
        await self.write(slots_by_reporter(directory)[report.reporter], [report], timeout)

    async def assign(
        self, directory: SlotDirectory, reports: Sequence[MetricReport], timeout: float
    ) -> SlotDirectory:
        """Give each reporter a slot unless it has one in `directory`, and return the new one."""
        slots = slots_by_reporter(directory)
        if new := [each for each in reports if each.is_final or each.reporter not in slots]:

            def change(data: bytes) -> bytes:
                return encode_in_order(self._admit(_decode_directory(data) if data else {}, new))

            # The directory outlives any TTL while its tenants run, so `_admit` prunes it instead.
            data = await self.bucket.update(DIRECTORY, change, initial=b"", timeout=timeout)
            directory = _decode_directory(data)
        return directory

    def _admit(self, directory: SlotDirectory, reports: Sequence[MetricReport]) -> SlotDirectory:
        now, slots = self._clock.wall(), slots_by_reporter(directory)
        members = {member.node_id: member for member in self._kernel.members.all()}
        is_running = partial(_is_running, members=members, now=now)
        for report in reports:
            slot, number, group = slots.get(report.reporter), 0, report.group
            if not report.services and f"{group}/0" not in directory:
                # Jobs that are named after their pod would otherwise add a group with every run.
                busy = {group_of(s) for s, held in directory.items() if any(map(is_running, held))}
                if len({*map(group_of, directory)} - busy) >= IDLE_GROUPS_MAX:
                    group = OVERFLOW
            while slot is None:
                tenants = directory.get(name := f"{group}/{number}", [])
                if not any(each.node_id != report.node_id and is_running(each) for each in tenants):
                    service = "".join(report.services[:1])
                    tenant = SlotTenant(report.node_id, report.boot, service, now)
                    directory[slot := name] = [*_remembered(tenants), tenant]
                number += 1
            if report.is_final:
                directory[slot] = [
                    replace(each, has_exited=True) if each.reporter == report.reporter else each
                    for each in directory[slot]
                ]
        in_use = {
            group_of(slot)
            for slot, tenants in directory.items()
            if slot in self.latest.counts
            or any(is_running(t) or now < t.since + TTL for t in tenants)
        }
        return {slot: tenants for slot, tenants in directory.items() if group_of(slot) in in_use}

    async def write(
        self, slot: str, reports: Collection[MetricReport], timeout: float
    ) -> SlotTotals:
        """Add its tenants' reports to a slot, renew its TTL, and return the stored record."""
        stored = [(each, downscale(cumulative(each.metrics), STORED_FACTOR)) for each in reports]
        names, results = current_callees(self._kernel.members.all(), self._clock.now()), []
        codec = self._codecs.get(slot) or _SlotCodec()

        def change(data: bytes) -> bytes:
            counts = codec.decode(data) if data else SlotTotals()
            for report, metrics in stored:
                counts = counts.with_report(report.reporter, metrics)
                if report.is_final and report.reporter not in counts.closed:
                    closed = (*counts.closed[-TENANTS_MAX:], report.reporter)
                    counts = replace(counts.without_entry(report.reporter), closed=closed)
            while len(counts.entries) > ENTRIES_MAX:
                counts = counts.without_entry(next(iter(counts.entries)))
            results.append(replace(counts.without_callees(names), written=self._clock.wall()))
            return self._encode_within_limit(results[-1], codec)

        await self.bucket.update(slot, change, initial=b"", ttl=TTL, timeout=timeout)
        return results[-1]

    def _encode_within_limit(self, counts: SlotTotals, codec: _SlotCodec) -> bytes:
        """Encode a record, dropping the largest metrics if it doesn't fit in a value."""
        while len(data := codec.encode(counts)) > limits.KV_VALUE_MAX - limits.KIB:
            parts = [counts.exited, *counts.entries.values()]
            sizes = [(len(encode_in_order(v)) + len(k), k) for p in parts for k, v in p.items()]
            excess, dropped = len(data) - limits.KV_VALUE_MAX + limits.KIB, set()
            for size, key in sorted(sizes, reverse=True):
                if excess > 0:
                    excess -= size
                    dropped.add(key)
            self._kernel.runtime.counters["metrics.too_large"] += len(dropped)
            exited, *entries = ({k: v for k, v in p.items() if k not in dropped} for p in parts)
            counts = replace(
                counts, exited=exited, entries=dict(zip(counts.entries, entries, strict=True))
            )
        return data

    async def store(
        self, view: LedgerView, reports: Sequence[MetricReport], timeout: float
    ) -> bool:
        """Store what has changed since `view`, update it, and return whether all writes worked."""
        view.directory = await self.assign(view.directory, reports, timeout)
        slots, due = slots_by_reporter(view.directory), dict[str, list[MetricReport]]()
        groups, now = {group_of(slots[each.reporter]) for each in reports}, self._clock.wall()
        for slot, counts in view.counts.items():
            if group_of(slot) in groups and now > counts.written + TTL / 7:
                due[slot] = []
        for report in reports:
            counts = view.counts.get(slot := slots[report.reporter], SlotTotals())
            metrics = downscale(cumulative(report.metrics), STORED_FACTOR)
            if counts.with_report(report.reporter, metrics) is not counts:
                due.setdefault(slot, []).append(replace(report, metrics=metrics))

        async def write(slot: str) -> None:
            with suppress(MicroosError):
                view.counts[slot] = await self.write(slot, due[slot], timeout)
                del due[slot]

        async with trio.open_nursery() as nursery:
            for slot in list(due):
                nursery.start_soon(write, slot)
                await trio.lowlevel.checkpoint()
        return not due


def _remembered(tenants: Sequence[SlotTenant]) -> list[SlotTenant]:
    """Trim a slot's former tenants. Recycled ones must not displace one that may still return."""
    vanished = [each for each in tenants if not each.has_exited][-TENANTS_MAX:]
    return [each for each in tenants if each in vanished or each in tenants[-TENANTS_MAX:]]


def _is_running(tenant: SlotTenant, members: dict[NodeId, GossipMember], now: float) -> bool:
    """Return whether a tenant may still be running, as far as this node knows."""
    member = members.get(tenant.node_id)
    if tenant.has_exited:
        return False
    if member is not None and member.boot in (tenant.boot, 0):
        return member.state <= MemberState.SUSPECT
    return now < tenant.since + GOSSIP_DELAY
