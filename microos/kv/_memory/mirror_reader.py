"""Reads and writes keys in place, from the table of the cluster's only member (`mirror.py`).

A table that exists has, with its journal (`journal.py`), every change that anyone knows of, so
using them is linearizable. That stays true while the member is paused or dead, because no other one
can write until they are removed. In any doubt, the caller asks the owner as usual.

Threads: any. The open table is replaced in one step, and each use checks that it is still valid.
"""

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

from microos._base.telemetry.durations import SpanDurations
from microos._base.telemetry.metric import Counter
from microos._base.timing.clock import next_second
from microos._base.types import Version
from microos._kernel.kernel import Kernel
from microos._kernel.storage.tables import TableDirectory, TableReader
from microos.errors import MicroosError
from microos.kv._memory.journal_view import JournalView
from microos.kv._memory.mirror import CHECK_INTERVAL, tables_of
from microos.ring.change import Outcome
from microos.ring.entry import (
    EVICTABLE,
    FLAGS_OFFSET,
    NO_EXPIRY,
    VERSION_SIZE,
    expiry_of,
    is_evictable,
    to_wire,
)
from microos.ring.messages import Increment
from microos.ring.mirror import HEADER, decode_header
from microos.ring.ring import ReplicaOwner

OPEN_INTERVAL = 0.25
"""Minimum seconds between attempts to open a table."""

EXPIRY = slice(VERSION_SIZE, FLAGS_OFFSET)


class _OpenMirror(NamedTuple):
    owner: ReplicaOwner
    table: TableReader
    view: JournalView
    clock_offset: float
    """What to add to `Clock.timer` to get the time on the owner's clock."""


class MirrorReader:
    """Serves a client's reads and writes without a request."""

    def __init__(self, kernel: Kernel, tables: TableDirectory, durations: SpanDurations) -> None:
        self._kernel = kernel
        self._tables = tables
        self._timer = kernel.runtime.clock.timer
        self._recorder = kernel.telemetry.recorder
        self._durations = durations
        self._reads = Counter(
            "microos_kv_reads_in_place",
            "Keys that this process has read from its member's file, without a request.",
            registry=kernel.telemetry.metrics,
        ).labels()
        self._writes = Counter(
            "microos_kv_writes_in_place",
            "Keys that this process has written to its member's journal, without a request.",
            registry=kernel.telemetry.metrics,
        ).labels()
        self.stamp = 0
        """A timestamp that none of this node's writes in place exceeds."""
        self._owner: ReplicaOwner | None = None
        """The ring's owner, if it has only one and this node is running."""
        self._mirror: _OpenMirror | None = None
        self._open_at = -inf
        self._has_stopped = False
        kernel.ring.on_change(self._ring_changed)
        kernel.tasks.on_start(self._run)

    def is_available(self) -> bool:
        """Return whether `read` or `write` is worth trying, and open the table if necessary."""
        if self._mirror is not None:
            return True
        owner = self._owner
        if owner is not None and self._timer() >= self._open_at:
            self._open_at = self._timer() + OPEN_INTERVAL
            with suppress(OSError):
                self._mirror = self._open(owner)
        return self._mirror is not None

    def _open(self, owner: ReplicaOwner) -> _OpenMirror | None:
        names = tables_of(owner, self._tables)
        if not names:
            return None
        table = self._tables.open(names[0])
        _, encoded_header = table.read(HEADER)
        if encoded_header is None:
            return None  # It is still a draft.
        header = decode_header(encoded_header)
        if header.is_sealed or header.replicas is not None:
            return None  # Its writer needn't be alone, and won't withdraw it before others write.
        view = JournalView(self._tables, names[0], table, self._timer)
        return _OpenMirror(owner, table, view, header.now - header.timer)

    def read(self, span_name: str, names: Sequence[bytes]) -> list[bytes | None] | None:
        """Return the keys' entries in wire format, or None if the owner has to be asked."""
        mirror = self._mirror
        if mirror is None:
            return None
        owner, table, view, clock_offset = mirror
        span = self._recorder.span("store", span_name, durations=self._durations)
        if owner is not self._owner:
            self._mirror = None
            return None

        try:
            entries = view.read_all(names)
        except OSError as error:
            self._close_after(error)
            return None

        for index, entry in enumerate(entries):
            # Most entries can neither be evicted nor expire, which this sees without any call.
            if entry and (entry[FLAGS_OFFSET] & EVICTABLE or entry[EXPIRY] != NO_EXPIRY):
                if is_evictable(entry):
                    table.mark(names[index])
                if expiry_ms := expiry_of(entry):
                    now_ms = int((self._timer() + clock_offset) * 1000.0)
                    if expiry_ms <= now_ms + 1:
                        return None  # Only the owner's clock decides that a key has expired.
                    entries[index] = to_wire(entry, now_ms)

        count = len(names)
        self._reads.value += count  # Without a call in between, no other thread can run.
        span.end()  # A span that never ends isn't recorded.
        return entries

    def accepts(self, bucket: bytes, name: bytes) -> bool:
        """Return whether `write` is likely to take a small entry for this key."""
        mirror = self._mirror
        try:
            return mirror is not None and mirror.view.accepts(bucket, name)
        except OSError as error:
            self._close_after(error)
            return False

    def write(
        self,
        span_name: str,
        bucket: bytes,
        name: bytes,
        entry: bytes,
        condition: Version | None,
        increment: Increment | None,
    ) -> Outcome | None:
        """Return the outcome of `JournalView.write`, or None if the owner has to be asked."""
        mirror = self._mirror
        if mirror is None:
            return None
        owner, _, view, clock_offset = mirror
        if owner is not self._owner:
            self._mirror = None
            return None

        span = self._recorder.span("store", span_name, durations=self._durations)
        now_ms = int((self._timer() + clock_offset) * 1000.0)
        try:
            outcome = view.write(bucket, name, entry, condition, increment, now_ms)
        except OSError as error:
            self._close_after(error)
            return None
        finally:
            if view.stamp > self.stamp:  # Without a call in between, no other thread can run.
                self.stamp = view.stamp

        if isinstance(outcome, MicroosError):
            span.end(outcome)
        elif outcome is not None:
            self._writes.value += 1
            span.end()
        return outcome

    def end_segment(self) -> None:
        """Do `JournalView.end_segment`, unless the table can't be used."""
        mirror = self._mirror
        try:
            if mirror is not None:
                mirror.view.end_segment()
        except OSError as error:
            self._close_after(error)

    def _close_after(self, error: OSError) -> None:
        if isinstance(error, TimeoutError):
            raise error  # No file raises this, but a handler of SIGALRM often does.
        self._mirror = None

    def _ring_changed(self) -> None:
        """Threads: node only."""
        owners = list(self._kernel.ring.current()[0].holdings)
        owner = owners[0] if len(owners) == 1 and not self._has_stopped else None
        if owner != self._owner:
            self._owner = owner
            self._mirror = None
            self._open_at = -inf

    async def _run(self) -> None:
        """Close a withdrawn table even if nothing is read, because that frees its disk space.

        Threads: node only.
        """
        clock = self._kernel.runtime.clock
        try:
            while True:
                await clock.sleep_until(next_second(clock.now() + CHECK_INTERVAL))
                self._close_if_withdrawn()
        finally:
            self._has_stopped = True
            self._ring_changed()

    def _close_if_withdrawn(self) -> None:
        """Threads: node only."""
        mirror = self._mirror
        if mirror is not None and not mirror.table.exists():
            self._mirror = None
