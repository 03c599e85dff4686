"""Mirrors the keys of a cluster's only member to a table in its data directory.

    store ── each turn's changes ──▶ table ◀── workers read in place (`mirror_reader.py`)
                                       └─────▶ the next process restores it (`saved_keys.py`)

Workers also write in place, to the table's journal. `segments.py` decides when they may.

A member that shares the ring with others has no table while it runs. If it still owns slots when it
stops, it writes one from its frozen replicas (`sealing.py`). But a long stop may be killed before
that, and freezing early would end a handover that could have finished. So a member that expects a
kill keeps a shared table while it goes on serving. That table always has what sealing would have
written, including the header's account of the replicas, and no worker reads it.

Invariants:

- **Publish before anyone can know.** A change is in the table before any response, result or
  notification reveals it. Until then, `Replica.peek` hides it from this process's other threads.
- **Withdraw before anyone else can write.** Removing the table withdraws it. That happens before
  this node acts on a ring with another owner, which can't take a slot without its help. A new
  process likewise removes its predecessor's tables before it serves anything.
- **Withdraw before acknowledging a write that the table has refused.**
- **Sync before anyone can know, while the header says so.** A table isn't normally synced, and so
  isn't trusted after a reboot. One whose process expects to be killed is (`keep_synced`).
- **Commit the journal's position with the changes**, because a record mustn't be applied twice.
  A sealed or synced table has none, since a journal is never synced. Nor has a draft.

A new table starts as a *draft*, which gets the store's contents in batches, and every change too.
Its header comes last. If it replaces a bloated table, that one stays in use until then.

Threads: node only.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from math import ceil, inf
from typing import NoReturn

import trio
from msgspec.structs import replace

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode
from microos._base.telemetry.log_record import log_event
from microos._base.timing.backoff import Backoff
from microos._base.timing.clock import next_second
from microos._kernel.kernel import Kernel
from microos._kernel.storage.files import storage_error
from microos._kernel.storage.tables import TABLE_PREFIX, TableDirectory, TableWriter
from microos.gossip.members import MemberState
from microos.kv._memory.handover import can_save
from microos.kv._memory.segments import Segments
from microos.ring.mirror import HEADER, MirrorHeader, changes_in, contents_of
from microos.ring.replica import Replica
from microos.ring.ring import SLOTS, ReplicaOwner
from microos.ring.store import EntryStore

SMALL_STORE = 256 * limits.KIB
"""A store of up to this many bytes is copied at once, so that a new node's first write is safe."""

CHECK_INTERVAL = 2.0
"""Seconds between checks of the table."""

RETRY_BACKOFF = Backoff(2.0, 60.0)

REPORT_INTERVAL = 60.0
"""Seconds between log events about a failure, which keep `microos doctor` reporting it."""

CHECK_AFTER_WRITES = 32
"""The table is also checked this often, because it grows with every write if a reader is paused."""

LARGE_STORE = 8 * limits.MIB
RESERVED_SPACE = 48 * limits.MIB
"""The table of a large store gives way to durable data if the disk has less free space."""


def tables_of(owner: ReplicaOwner, tables: TableDirectory) -> list[str]:
    """Return the names of one process's tables. If any of them is complete, the first is.

    Threads: any.
    """
    return [name for name in tables.names() if name.startswith(_prefix_of(owner))]


def _prefix_of(owner: ReplicaOwner) -> str:
    return f"{TABLE_PREFIX}{owner.boot:016x}"


class KeyMirror:
    """Keeps a table equal to the node's store, while it is alone, frozen or expects a kill.

    Args:
        reserved_names: See `Segments`, which also explains `run_turn`.
    """

    def __init__(
        self,
        kernel: Kernel,
        tables: TableDirectory,
        reserved_names: Callable[[], frozenset[bytes]],
        run_turn: Callable[[], None],
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._tables = tables
        self._replica: Replica | None = None
        self._store: EntryStore | None = None
        """The store that should be mirrored. After a failure, it has no table for a while.

        Unlike `Replica.store`, this may lack the records of an open segment.
        """
        self._segments = Segments(kernel, tables, reserved_names, run_turn, self._abandon_table)
        self._table: TableWriter | None = None
        self._draft: TableWriter | None = None
        self.is_shared = False
        """Whether the table was begun for a running owner of a ring that has other owners."""
        self._described: object = None
        """What `_changed_header` last found, to compare with the next time."""
        self._wants_sync = False
        self._synced: TableWriter | None = None
        """The table, if its header has `is_synced`."""
        self._batches: Iterator[dict[bytes, bytes]] = iter(())
        """What the draft still lacks."""
        self._withdrawn: list[TableWriter] = []
        """Tables to close in a thread, since that frees their blocks, which can take a while."""
        self._table_count = 0
        self._write_count = 0
        self._failure = ""
        """Why there is no table although there should be, if that is the case."""
        self._report_at = -inf
        self._retry_at = inf
        self._retries = 0
        self.has_room_for_two_tables = True
        """If false, restored keys are only mirrored once the predecessor's table is gone."""
        self._has_removed_predecessors = False
        self._is_closed = False
        self._has_work = ResettableEvent()
        kernel.tasks.on_start(self._run)
        kernel.shutdown.on_kill_expected(self.keep_synced)

    @property
    def is_complete(self) -> bool:
        """Whether the keys would survive this process."""
        return self._table is not None

    # Called by the driver.

    def follow(self, replica: Replica) -> None:
        """Start or stop mirroring, after a change to the ring, the members or the replica."""
        if self._is_closed:
            return
        self._replica = replica
        if replica.me in replica.ring.holdings and not self._has_removed_predecessors:
            self.remove_tables_except(replica.me)
            self._has_removed_predecessors = True

        store = self._store_to_mirror(replica)
        # Workers may have a sole owner's table open, so that one can't become a shared one.
        is_shared = self.is_shared
        if not replica.is_frozen:
            is_shared = replica.loaded is None and list(replica.ring.holdings) != [replica.me]
        if store is not self._store or is_shared != self.is_shared:
            self._withdraw()
            self.is_shared = is_shared
            self._store = store
            self._retry_at = inf
            self._begin_draft()

    def _store_to_mirror(self, replica: Replica) -> EntryStore | None:
        """Return the store that the table should hold now, or None if there must be no table."""
        if not self._kernel.settings.kv.mirror:
            return None
        if replica.loaded is not None:
            # Once the ring names this process, the predecessor's file is void. So the keys need a
            # file of our own by then, if we are stopping or would be their only copy.
            store, saved = replica.loaded
            is_needed = replica.is_frozen or saved is None
            return store if is_needed and self.has_room_for_two_tables else None
        if replica.is_frozen or (self._wants_sync and can_save(self._kernel)):
            return replica.store if replica.me in replica.ring.holdings else None
        is_alone = list(replica.ring.holdings) == [replica.me] and not self._has_peers()
        return replica.store if is_alone else None

    def _has_peers(self) -> bool:
        return any(
            member.state <= MemberState.SUSPECT and not member.is_client
            for member in self._kernel.members.all()
            if member.node_id != self._kernel.node_id
        )

    def publish(self, *, is_for_client: bool = False) -> None:
        """Write the store's latest changes, or else withdraw the table.

        This may lend the store to workers, so never call it during a call into the core.

        Args:
            is_for_client: Whether the core has just served a request.
        """
        store = self._store
        if store is None or store.unpublished is None:
            return
        if is_for_client and store.unpublished:
            self._segments.want()
        if self._segments.is_due and self._allows_writes_in_place():
            assert self._replica is not None
            self._segments.open(self._replica)

        metadata = self._segments.uncommitted()
        if self.is_shared and (header := self._changed_header()):
            metadata[HEADER] = header
        if not store.unpublished and not metadata:
            return
        changes = changes_in(store)
        try:
            if self._draft is not None:
                self._draft.write(changes)
            if self._table is not None:
                self._table.write(changes | metadata)
            if self._synced is not None:
                self._synced.sync()
        except OSError as error:
            self._fail(error)
            return
        store.unpublished.clear()
        self._segments.committed()

        self._write_count += 1
        if self._write_count % CHECK_AFTER_WRITES == 0:
            self._check_table()

    def _allows_writes_in_place(self) -> bool:
        replica = self._replica
        assert replica is not None
        is_synced = self._wants_sync or self._synced is self._table
        if self._draft is not None or self.is_shared or is_synced:
            return False
        if replica.has_changes:  # Only an optimization: reporting them would end the segment.
            return False
        return not replica.is_frozen and replica.loaded is None and len(replica.synced) == SLOTS

    def _end_writes_in_place(self) -> None:
        """Move all records into the table, once `_allows_writes_in_place` has become false."""
        self._segments.end()
        self.publish()

    def _changed_header(self) -> bytes | None:
        """Return a new header if the replicas have changed in a way that no entry shows."""
        replica = self._replica
        assert replica is not None
        if self._table is None:
            return None
        # The clock runs all the time, but it only stands in for the promises.
        saved = replica.describe_for_saving(self._clock.now())
        promised = max(replica.promises.highest.values(), default=b"")
        description = (saved and replace(saved, stamp=0), promised)
        if description == self._described:
            return None
        self._described = description
        return self._header(is_synced=self._table is self._synced)

    # Called when the node starts or stops.

    def remove_tables_except(self, owner: ReplicaOwner) -> None:
        """Remove the tables of all other processes, which workers may still be reading."""
        try:
            kept = tables_of(owner, self._tables)
            for name in self._tables.names():
                if name not in kept:
                    self._tables.remove(name)
        except OSError as error:
            self._stop_node(error)

    async def finish_draft(self) -> None:
        """Copy the rest of the store, letting the node's other tasks run in between."""
        while self._draft is not None:
            self._copy_batch()
            await trio.lowlevel.checkpoint()

    def keep_synced(self, is_wanted: bool) -> None:
        """Start or stop syncing every change, which blocks the node for as long as that takes."""
        self._wants_sync = is_wanted
        if self._replica is not None:
            self.follow(self._replica)
        self._end_writes_in_place()
        self._has_work.set()

    async def _update_syncing(self) -> None:
        table = self._table
        if table is None or self._is_closed or self._wants_sync == (table is self._synced):
            return
        try:
            if self._wants_sync:  # The bulk of a large table would block the node for too long.
                await self._kernel.runtime.work(table.sync)
                await self._kernel.runtime.disk.sync()
            if table is self._table and not self._is_closed:
                self._mark_synced(table, is_synced=self._wants_sync)
        except OSError as error:
            if table is self._table and not self._is_closed:
                self._fail(error)

    def _mark_synced(self, table: TableWriter, *, is_synced: bool) -> None:
        self._synced = table if is_synced else None
        table.write({HEADER: self._header(is_synced=is_synced)})
        table.sync()

    async def seal(self, replica: Replica, deadline: float) -> bool:
        """Make a stopping node's table durable, and return whether there is a table at all.

        Args:
            deadline: When to give up on a store that has yet to be copied.
        """
        self.follow(replica)
        self._end_writes_in_place()
        if not await self._is_table_intact():  # This is the last chance to repair it from memory.
            self._begin_draft()
        with self._clock.timeout_at(deadline):
            await self.finish_draft()
        if self._draft is not None:
            self._remove(self._draft)
            self._draft = None
            self._report("time has run out", "increase or unset shutdown.drain_timeout")
        table = self._table
        if table is None:
            return False

        self._detach()
        self._is_closed = True
        try:
            table.write({HEADER: self._header()})  # As the replica is frozen, it has `is_sealed`.
            await self._kernel.runtime.work(table.sync)
            await self._kernel.runtime.disk.sync()
        except OSError as error:
            # It hasn't missed a write, so it is as good as the table of a killed process.
            self._report(error, "the keys will survive a restart, but not a reboot; check the disk")
        return True

    async def _is_table_intact(self) -> bool:
        table = self._table
        if table is None or table.needs_replacing():
            return False
        return await self._kernel.runtime.work(table.is_intact) and table is self._table

    # Drafts.

    def _check_table(self) -> None:
        if self._table is None or self._is_closed:
            return
        if self._free_space() < self._reserved_space():
            self._fail(OSError("durable data needs the rest of the disk"))
        elif self._table.needs_replacing():
            self._begin_draft()

    def _begin_draft(self) -> None:
        """Start copying the store to a new table. A small store is copied before this returns."""
        store = self._store
        if store is None or self._draft is not None:
            return
        self._segments.end()  # The copy has to include the journal's records.
        self._retry_at = inf
        self._table_count += 1
        name = f"{_prefix_of(self._kernel.ring.owner)}-{self._table_count:016x}"
        try:
            self._draft = self._tables.create(name, max(store.size, store.size_max))
        except OSError as error:
            with suppress(OSError):
                self._tables.remove(name)
            self._fail(error)
            return

        if store.unpublished is None:
            store.unpublished = {}  # This makes the store record its changes for `publish`.
        self._batches = contents_of(store)
        while self._draft is not None and store.size <= SMALL_STORE:
            self._copy_batch()
        self._has_work.set()  # `_run` copies the remaining batches.

    def _copy_batch(self) -> None:
        """Add a batch to the draft or, if there is none left, make the draft the table."""
        assert self._draft is not None
        assert self._store is not None
        batch = next(self._batches, None)
        try:
            self._draft.write({HEADER: self._header()} if batch is None else batch)
        except OSError as error:
            self._fail(error)
            return
        if batch is not None:
            return

        self._remove(self._table)
        self._table = self._draft
        self._segments.use_table(self._table.name)
        self._described = None
        self._draft = None
        # Workers mark the keys that they read in the table, so that eviction can spare those.
        self._store.was_read_elsewhere = self._table.take_mark
        if self._failure:
            self._failure = ""
            self._report_at = -inf
            self._retries = 0
            log_event(self._kernel.telemetry.emit, "info", "kv.mirror_resumed")

    def _header(self, *, is_synced: bool = False) -> bytes:
        assert self._replica is not None
        # In this order, a delay between the two makes readers doubt a TTL early rather than late.
        timer = self._clock.timer()
        now = self._clock.now()
        is_sealed = self._replica.is_frozen
        replicas = self._replica.describe_for_saving(now)
        return encode(MirrorHeader(timer, now, self._clock.wall(), is_sealed, is_synced, replicas))

    # Withdrawing.

    def _fail(self, error: OSError) -> None:
        self._withdraw()
        self._failure = str(error)
        self._report_failure()
        self._retry_at = self._clock.now() + RETRY_BACKOFF.delay(self._retries)
        self._retries += 1
        self._has_work.set()

    def _report_failure(self) -> None:
        if self._failure and self._store is not None and self._clock.now() >= self._report_at:
            self._report_at = self._clock.now() + REPORT_INTERVAL
            self._report(
                self._failure,
                "reads are slower, and a restart may lose the in-memory keys; check that the disk "
                f"works and has {ceil(self._space_for_retry() / limits.MIB)} MiB free",
            )

    def _report(self, error: OSError | str, advice: str) -> None:
        log_event(
            self._kernel.telemetry.emit,
            "error",
            "kv.keys_not_saved",
            reason=f"cannot write {TABLE_PREFIX}* in the data directory: {error}",
            advice=advice,
        )

    def _withdraw(self) -> None:
        self._segments.use_table(None)
        self._remove(self._table)
        self._table = None
        self._remove(self._draft)
        self._draft = None
        self._batches = iter(())
        self._detach()

    def _detach(self) -> None:
        if self._store is not None:
            self._store.unpublished = None
            self._store.was_read_elsewhere = None

    def _remove(self, table: TableWriter | None) -> None:
        if table is None:
            return
        if table is self._synced:  # A power cut may undo the removal, and bring back stale keys.
            with suppress(OSError):
                self._mark_synced(table, is_synced=False)
        try:
            self._tables.remove(table.name)
        except OSError as error:
            self._stop_node(error)
        table.disown()
        self._withdrawn.append(table)
        self._has_work.set()

    def _abandon_table(self, error: OSError) -> NoReturn:
        """Stop without saving anything, because the store may lack writes made in place.

        Serving on would bring back the values that those have replaced. The next process finds no
        keys, and reports their loss.
        """
        assert self._replica is not None
        self._replica.is_frozen = True
        self._is_closed = True
        if self._table is not None:  # The loan never ends, so each use of the store leads here.
            self._table.disown()
        self._withdraw()
        self._store = None
        self._stop_node(error)

    def _stop_node(self, error: OSError) -> NoReturn:
        """Give up, because workers would go on reading a table that we can't keep up to date."""
        assert self._replica is not None
        self._replica.is_frozen = True

        async def crash() -> None:  # Our caller may catch the error, so raise it in a task too.
            raise storage_error(error, f"{TABLE_PREFIX}*") from error

        self._kernel.tasks.spawn(crash)
        raise storage_error(error, f"{TABLE_PREFIX}*") from error

    # The background task.

    async def _run(self) -> None:
        try:
            while True:
                self._has_work.clear()
                await self._maintain()
                check_at = next_second(self._clock.now() + CHECK_INTERVAL)
                with self._clock.timeout_at(inf if self._store is None else check_at):
                    await self._has_work.wait()
        finally:
            self._close()

    async def _maintain(self) -> None:
        self._check_table()
        is_retry_due = self._clock.now() >= self._retry_at and not self._is_closed
        if is_retry_due and self._free_space() >= self._space_for_retry():
            self._begin_draft()
        await self.finish_draft()
        await self._update_syncing()
        self._report_failure()
        while self._withdrawn:
            await self._kernel.runtime.work(self._withdrawn[0].close)
            del self._withdrawn[0]

    def _free_space(self) -> float:
        try:
            return self._tables.free_space()
        except OSError:
            return inf  # If the disk has a problem, a write will report it.

    def _reserved_space(self) -> int:
        assert self._replica is not None
        assert self._store is not None
        # Only a large table has to leave space for durable data. Dropping a small one would risk
        # its keys and free little, and a stopping node needs no more space.
        is_large = self._replica.loaded is None and self._store.size > LARGE_STORE
        return RESERVED_SPACE if is_large and not self._replica.is_frozen else 0

    def _space_for_retry(self) -> int:
        assert self._store is not None
        # Half-empty pages can double the size.
        return 2 * self._store.size + limits.MIB + self._reserved_space()

    def _close(self) -> None:
        """Leave the table to the next process. Whatever it lacks must never be acknowledged."""
        if self._replica is not None and self._store is not None:
            self._replica.is_frozen = True
            self._end_writes_in_place()
        if self._table is not None and not self._is_closed:
            # An exception or an abort has skipped `seal`. The table has every write all the same,
            # but unless it says so, a reboot before the next start would cost the keys.
            with suppress(OSError):
                self._table.write({HEADER: self._header()})
                self._table.sync()
        self._detach()
        self._is_closed = True
        for table in (self._table, self._draft, *self._withdrawn):
            if table is not None:
                table.close()
        self._draft = None
