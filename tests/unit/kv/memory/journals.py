"""A member and its workers around one journal, without the rest of a node."""

import random
from itertools import count

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._kernel.storage.memory import MemoryDisk
from microos.kv._memory.journal import recover
from microos.kv._memory.journal_owner import JournalOwner
from microos.kv._memory.journal_view import JournalView
from microos.ring.change import apply_change, build_entry, conditional_entry
from microos.ring.entry import NO_VERSION, slot_of_name, version_bytes
from microos.ring.messages import Increment
from microos.ring.mirror import POSITION, changes_in, fill, newest_stamp
from microos.ring.replica import Replica
from microos.ring.ring import ReplicaOwner
from microos.ring.store import EntryStore
from microos.ring.version_clock import VersionClock
from microos.testing._sim.gate import Gate
from microos.testing._sim.simulation import Simulation
from microos.testing._sim.tables import SimulatedTables
from tests.support.seeds import current_seed

BUCKET = b"b\0"
NOW_MS = 1000


def put(value, ttl_ms=0):
    """Return the entry, condition and increment of a put, or of a delete if `value` is None."""
    return build_entry(NO_VERSION, value, ttl_ms, 0), None, None


def put_if(value, version):
    return conditional_entry(value, 0, 0, keeps_expiry=False), version, None


INCR = (b"", None, Increment(1))


def write(view, name, operation, now_ms=NOW_MS):
    return view.write(BUCKET, name, *operation, now_ms)


class Member:
    """Does with a real `JournalOwner` and `Replica` what `KeyMirror` does."""

    def __init__(self, on_step=bool):
        self.disk = MemoryDisk()
        self.tables = SimulatedTables(self.disk, Gate(Simulation(current_seed())))
        self.table = None
        self._on_step = on_step
        self._numbers = count()
        self._start(EntryStore(limits.MIB))
        self.replace_table()

    def _start(self, store):
        self.store = store
        store.unpublished = {}
        self.replica = Replica(ReplicaOwner("1" * 32, 1), store, VersionClock(1.0, 1.0))
        self.replica.stamps.observe(newest_stamp(store), 1.0)

    @property
    def journal(self):
        return self.table.journals[max(self.table.journals)]

    def view(self, timer=float):
        return JournalView(self.tables, self.table.name, self.table, timer)

    def begin(self, room=limits.MIB, reserved=(), now=1.0):
        assert self.owner.begin(self.replica, now, room, frozenset(reserved))
        self.commit()

    def commit(self):
        position = self.owner.position
        self.table.write(changes_in(self.store) | {POSITION: position and encode(position)})
        self.store.unpublished.clear()
        self.owner.committed()

    def stored(self, name):
        return self.replica.store.entries_by_name(slot_of_name(name)).get(name)

    def serve(self, name, operation):
        """Perform a request, and leave the commit to the caller."""
        stored = self.stored(name)
        version = version_bytes(self.replica.stamps.next(1.0), 1)
        entry, outcome = apply_change(stored, *operation, version, NOW_MS)
        assert entry is None or self.store.apply(slot_of_name(name), name, entry)
        return outcome

    def replace_table(self):
        self.replica.take_back()
        if self.table is not None:
            self._on_step()
            self.tables.remove(self.table.name)
        table = self.tables.create(f"keys-{next(self._numbers)}", limits.MIB)
        for slot in self.store.slots():
            table.values.update(self.store.entries_by_name(slot))
        self.store.unpublished.clear()
        table.on_step = self._on_step
        self.owner = JournalOwner(self.tables, table.name, random.Random(0).randbytes, bool)
        self.table = table

    def restart(self):
        """Forget what was in memory, and restore the keys like a successor."""
        contents = dict(self.table.values)
        contents |= recover(self.tables, self.table.name, contents)
        store = EntryStore(limits.MIB)
        for _ in fill(store, contents, owner_now=1.0, now=1.0):
            self._on_step()
        self._start(store)
        self.replace_table()
