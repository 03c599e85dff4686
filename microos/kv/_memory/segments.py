"""Decides when workers may write in place, and applies what they write (`journal.py`).

              the end of a turn, if writes in place are wanted and possible
    closed ───────────────────────────────────────────────────────────────▶ open
           ◀───────────────────────────────────────────────────────────────
              anything uses the store, or the segment is spent or unwanted

A *turn* is one call into the store core, and the commit that follows it (`mirror.py`). A worker
that finds no open segment sends a request, whose turn opens the next one. While a segment is open,
a task applies its records in batches, so that neither a reader nor a request finds many of them.

Threads: node only.
"""

from collections.abc import Callable
from math import inf
from typing import NoReturn

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode
from microos._base.timing.clock import next_second
from microos._kernel.kernel import Kernel
from microos._kernel.storage.tables import TableDirectory
from microos.kv._memory.journal import JournalPosition
from microos.kv._memory.journal_owner import JournalOwner
from microos.ring.mirror import POSITION
from microos.ring.replica import Replica

WANTED_FOR = 60.0
"""Seconds after a worker's last write for which segments are opened."""

EMPTY_SEGMENTS_MAX = 32
REST = 1.0
"""After this many empty segments in a row, we open none for this many seconds.

If all writes need the member, such as those of large values, each would otherwise pay for a fence.
But one empty segment proves nothing. Each busy worker may have a request on its way, which ends the
segment before anyone can use it, and if we rested then, they would go on sending requests forever.
"""

REFUSED_DELAY = 0.02
"""Seconds until the next attempt, if the store is too full or has too many reserved names."""

RETRY_DELAY = 2.0
"""Seconds after a failure to open a segment before the next attempt."""

GROWTH_MAX = 16
"""How many bytes of memory one byte of a journal can take up once its record has been applied."""

ROOM_MIN = 64 * limits.KIB
"""The smallest segment that is worth opening. A fuller store is left to the member."""

RESERVED_MAX = 256
"""The most names and buckets that a segment can leave to the member. Each commit lists them."""

BATCH_RECORDS = 256
BATCH_INTERVAL_MIN = 0.005
BATCH_INTERVAL_MAX = 1.0
"""The task aims at this many records in a batch, and waits for that within these bounds."""


class Segments:
    """The member's schedule for the journal of its table.

    Args:
        reserved_names: Returns what only the member may write (`StoreCore.reserved_names`).
        run_turn: Runs the core's timers and effects, and commits the store's changes.
        on_lost: Called if the store lacks acknowledged writes, or can't keep workers from more.
    """

    def __init__(
        self,
        kernel: Kernel,
        tables: TableDirectory,
        reserved_names: Callable[[], frozenset[bytes]],
        run_turn: Callable[[], None],
        on_lost: Callable[[OSError], NoReturn],
    ) -> None:
        self._runtime = kernel.runtime
        self._clock = kernel.runtime.clock
        self._tables = tables
        self._reserved_names = reserved_names
        self._run_turn = run_turn
        self._on_lost = on_lost
        self._journal: JournalOwner | None = None
        """None without a table, and on a file system that can't have a journal."""
        self._committed: JournalPosition | None = None
        """What the table says."""
        self._lender: Replica | None = None
        """The replica whose store is lent out, while a segment is open."""
        self._applied_at_opening = 0
        self._empty_segments = 0
        self._opens_from = -inf
        self._wanted_until = -inf
        self._unbatched = 0
        """How many records have been applied since the task last measured their rate."""
        self._applied = 0
        """What `JournalOwner.applied` was when we last looked."""
        self._changed = ResettableEvent()
        """Set when a segment opens or ends."""
        kernel.tasks.on_start(self._follow)

    def use_table(self, name: str | None) -> None:
        """Switch to a table that has no journal yet, or to none."""
        self.end()
        self._journal = None
        self._committed = None
        self._applied = 0
        if name is not None:
            self._journal = JournalOwner(self._tables, name, self._runtime.entropy, self._ended)

    # Opening and ending.

    def want(self) -> None:
        """Note that a worker has written something, and will probably write more."""
        self._wanted_until = self._clock.now() + WANTED_FOR

    @property
    def is_due(self) -> bool:
        """Whether a segment should be opened, if the table and the replica allow it."""
        if self._journal is None or self._lender is not None:
            return False
        return self._opens_from <= self._clock.now() < self._wanted_until

    def open(self, replica: Replica) -> None:
        """Try to open a segment. Workers learn of it with the next commit."""
        journal = self._journal
        assert journal is not None
        now = self._clock.now()
        self._opens_from = now + REFUSED_DELAY

        # Nothing is evicted during a segment, and no record can be refused. So it is only as long
        # as the free memory allows, and the member itself takes the writes that fill the store up.
        store = replica.store
        store.evict(0, spared=1)  # As after a request, the latest value stays until another write.
        room = (store.size_max - store.size) // GROWTH_MAX
        reserved = self._reserved_names()
        if room < ROOM_MIN or len(reserved) > RESERVED_MAX:
            return

        try:
            has_begun = journal.begin(replica, now, room, reserved)
        except OSError:
            self._opens_from = now + RETRY_DELAY
            return
        if not has_begun:
            self._journal = None
            return
        self._lender = replica
        self._applied_at_opening = journal.applied
        self._changed.set()

    def end(self) -> None:
        """End the open segment, if there is one, and apply all of its records."""
        if self._lender is not None:
            self._lender.take_back()

    def _ended(self, error: OSError | None) -> None:
        """This runs in the middle of whatever has used the store, so it starts no turn."""
        self._lender = None
        if error is not None:
            self._on_lost(error)
        self._count_records()
        is_empty = self._applied <= self._applied_at_opening
        self._empty_segments = self._empty_segments + 1 if is_empty else 0
        self._opens_from = -inf
        if self._empty_segments == EMPTY_SEGMENTS_MAX:
            self._empty_segments = 0
            self._opens_from = self._clock.now() + REST
        self._changed.set()

    def _count_records(self) -> None:
        if self._journal is not None and self._journal.applied > self._applied:
            self._unbatched += self._journal.applied - self._applied
            self._applied = self._journal.applied
            self.want()

    # Commits.

    def uncommitted(self) -> dict[bytes, bytes | None]:
        """Return what the table's next commit must include, besides the store's changes."""
        position = None if self._journal is None else self._journal.position
        if position == self._committed:
            return {}
        return {POSITION: None if position is None else encode(position)}

    def committed(self) -> None:
        if self._journal is not None:
            self._committed = self._journal.position
            self._journal.committed()

    # The background task.

    async def _follow(self) -> None:
        interval = BATCH_INTERVAL_MIN
        while True:
            started_at = self._clock.now()
            batch_at = started_at + interval
            if interval == BATCH_INTERVAL_MAX:
                batch_at = next_second(started_at)
            self._changed.clear()
            with self._clock.timeout_at(inf if self._lender is None else batch_at):
                await self._changed.wait()
            self._apply_batch()

            # The interval shrinks at once, but only grows gradually, as writes come in bursts.
            interval *= 2
            if self._unbatched:
                seconds_per_record = (self._clock.now() - started_at) / self._unbatched
                interval = min(interval, BATCH_RECORDS * seconds_per_record)
            interval = min(max(interval, BATCH_INTERVAL_MIN), BATCH_INTERVAL_MAX)
            self._unbatched = 0

    def _apply_batch(self) -> None:
        if self._lender is not None:
            assert self._journal is not None
            self._journal.catch_up()
            self._count_records()
            if self._journal.is_spent or self._clock.now() >= self._wanted_until:
                self.end()
        # Even a segment that something else has ended needs this. Its last records may have
        # changed the core's timers and watched keys, and the next segment opens at the end.
        self._run_turn()
