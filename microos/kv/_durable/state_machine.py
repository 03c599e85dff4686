"""State machines 8 and 9, which store the keys and the names of all durable buckets.

    write ─▶ condition holds? ─▶ within the quota? ─▶ all of its keys change, or none
    incr  ─▶ key not contended? ─▶ add the amount ─▶ write
    tick  ─▶ advances the clock, so that keys expire even when nobody writes

The keys are stored only on nodes that have a Raft log replica. The bucket names are stored on every
node, so that any node can distinguish durable buckets from in-memory ones without a network
request.

Invariants:

- A key's version consists of the write's revision followed by the key's position within the
  command. Revisions include the cluster epoch, so a version is never reused, even after a recovery
  or a restore.
- TTLs are measured on the state machine's own clock (`ttl_clock.py`). A write that depends on the
  time isn't applied until the new leader has resumed that clock. It could otherwise find a key that
  has expired, or set a TTL from which the preceding downtime would then be deducted.
- Command results contain no values, apart from a counter's new total. Only the command's submitter
  and the members see it, because the snapshots for other nodes omit the cached results.
- A key is *contended* for a while after an update of it has lost a race. Its increments are then
  turned away, and its updates queue for their turns (`store.py`). An increment can't conflict,
  so a busy counter would otherwise starve every `update` and `expire` of that key.
- A bucket is sealed before its location stops being the cluster. A node checks the location before
  it submits a write, which could otherwise arrive after the change.
- The application's buckets share one quota. Each of the platform's own has another, so neither
  side can take the other's room.

Threads: node only.
"""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice, takewhile
from typing import Annotated, Any

import msgspec
from sortedcontainers import SortedList  # type: ignore[import-untyped]

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS, encode, encode_in_parts
from microos._base.types import SessionId, pack_position, unpack_position
from microos.errors import LimitError, RejectedError, UnavailableError, UncertainError
from microos.kv._durable.ttl_clock import EpochTerm, RecordWallClock, ResumeTtlClock, TtlClock
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import DeferrableEvent, TypedStateMachine
from microos.ring.entry import (
    EXPIRY_MAX,
    HEADER_SIZE,
    NO_VERSION,
    SEPARATOR,
    VERSION_SIZE,
    cost_of,
    expiry_of,
    is_tombstone,
    pack_entry,
    to_wire,
    value_of,
    version_bytes,
    version_of,
)
from microos.ring.increment import COUNTER_RANGE, NOT_AN_INTEGER, OVERFLOW

KEYS_STATE_MACHINE = 8
NAMES_STATE_MACHINE = 9

EXPIRED_MAX = 1024
"""The maximum number of expired keys removed per command. The limit prevents a mass expiry from
blocking the event loop. Expired keys that haven't been removed yet are already treated as absent.
"""

CONTENDED_FOR = 2000
"""Milliseconds for which a key is contended, which is enough for an update to get its turn."""

CONTENDED_MAX = 256
"""The number of keys that can be contended at once. The oldest is forgotten first."""

Name = Annotated[bytes, msgspec.Meta(max_length=limits.KV_NAME_MAX)]
"""A key's storage name: the bucket name, a zero byte, and the key."""

_Value = Annotated[bytes, msgspec.Meta(max_length=limits.KV_VALUE_MAX)]
Entry = Annotated[bytes, msgspec.Meta(min_length=HEADER_SIZE)]
_Version = Annotated[bytes, msgspec.Meta(min_length=VERSION_SIZE, max_length=VERSION_SIZE)]
_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Bucket = Annotated[str, msgspec.Meta(max_length=limits.KV_BUCKET_LENGTH)]

_INTERNAL_QUOTAS = {name.encode(): quota for name, quota in limits.KV_INTERNAL_QUOTAS.items()}

_APPLICATION = b""
"""Stands for all buckets that aren't in `_INTERNAL_QUOTAS`."""

_decode_integer = msgspec.msgpack.Decoder(int).decode


class DurableWrite(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Set or delete keys atomically."""

    items: Annotated[
        tuple[tuple[Name, _Value | None], ...], msgspec.Meta(max_length=limits.KV_BULK_KEYS)
    ]
    """Pairs of name and new value, where None deletes the key."""
    ttl: _Number | None = 0
    """The TTL in milliseconds. 0 means no expiry, and None preserves the current expiry."""
    condition: _Version | None = None
    """The version that the keys must have, or `NO_VERSION` if they must be absent."""
    requires_running_clock: bool = False
    """Whether to turn the write away while the clock is paused, so that the submitter retries it.

    This is false only in logs that predate the clock, whose writes must be replayed as accepted.
    """
    is_update: bool = False
    """Whether a conflict makes the key contended."""
    is_for_move: bool = False
    """Whether to apply it even if the bucket is sealed."""


class DurableIncrement(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Add to a counter. A missing key counts as 0."""

    name: Name
    amount: int
    ttl: _Number
    """The TTL in milliseconds, where 0 means no expiry."""
    keeps_expiry: bool
    """Whether `ttl` only applies if the counter has no TTL yet."""


class DurableTick(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Advance the state machine's clock, and apply the leader's quota setting."""

    quota: Annotated[int, msgspec.Meta(ge=0, le=limits.KV_DURABLE_QUOTA_MAX)]


class SealDurableBucket(msgspec.Struct, frozen=True, array_like=True, tag=6):
    bucket: _Bucket
    is_sealed: bool
    if_empty: bool = False
    """Whether to change nothing, and report a conflict, if the bucket has keys."""


class DurableWritten(msgspec.Struct, frozen=True, array_like=True, tag=1):
    revision: _Number


class DurableConflict(msgspec.Struct, frozen=True, array_like=True, tag=2):
    found: _Version


class TtlClockPaused(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The command had no effect, because the clock isn't running in the term that it requires.

    For a write, this is also an event, which asks the leader to resume the clock.
    """


class DurableCounted(msgspec.Struct, frozen=True, array_like=True, tag=4):
    total: int | None
    """The counter's new value, or None if the key is contended and nothing was added."""


Command = (
    DurableWrite
    | DurableIncrement
    | DurableTick
    | RecordWallClock
    | ResumeTtlClock
    | SealDurableBucket
)
Result = DurableWritten | DurableCounted | DurableConflict | TtlClockPaused


class DurableKeysTouched(msgspec.Struct, DeferrableEvent, frozen=True):
    """The keys that a command wrote, had no room to write, or removed on expiry."""

    names: tuple[bytes, ...]

    def concerns_only(self, session: int) -> bool:
        # A read on another member asks the leader for the commit index, and watches are batched.
        return True


class _DurableSnapshot(msgspec.Struct, frozen=True, array_like=True):
    revision: _Number = 0
    log_time: _Number = 0
    clock: _Number = 0
    quota: _Number = limits.KV_DURABLE_QUOTA
    names: list[bytes] = []
    entries: list[Entry] = []
    clock_term: EpochTerm = (0, 0)
    wall_offsets: list[tuple[str, int]] = []
    contended: list[tuple[bytes, _Number]] = []
    sealed: list[bytes] = []


class DurableStateMachine(TypedStateMachine[Command, Result, _DurableSnapshot]):
    """The keys of all durable buckets, as entries in the format of `ring/entry.py`."""

    number = KEYS_STATE_MACHINE
    name = "durable buckets"

    def __init__(self) -> None:
        self.load(_DurableSnapshot())

    def load(self, state: _DurableSnapshot) -> None:
        self.revision = state.revision
        """The revision of the last command."""
        self._log_time = state.log_time
        """The Raft log timestamp of the last command, in milliseconds."""
        self.clock = TtlClock(state.clock, state.clock_term, dict(state.wall_offsets))
        self.quota = state.quota
        self.contended = dict(state.contended)
        """Until when each contended key remains so, in milliseconds on `clock`, earliest first."""
        self._sealed = dict.fromkeys(state.sealed)
        self._entries = entries = dict(zip(state.names, state.entries, strict=False))
        self._names: Any = SortedList(entries)
        self._expiries: Any = SortedList(
            (expiry_of(entry), name) for name, entry in entries.items() if expiry_of(entry)
        )
        """The expiry time and name of each key that has a TTL, earliest first."""
        self._sizes = _sizes_of(entries)
        """The number of bytes that count against each quota, by `_payer_of`."""

    def dump(self) -> _DurableSnapshot:
        return _DurableSnapshot(
            revision=self.revision,
            log_time=self._log_time,
            clock=self.clock.time,
            quota=self.quota,
            names=list(self._entries),
            entries=list(self._entries.values()),
            clock_term=self.clock.term,
            wall_offsets=list(self.clock.offsets.items()),
            contended=list(self.contended.items()),
            sealed=list(self._sealed),
        )

    def snapshot_parts(self) -> Iterable[bytes]:
        return encode_in_parts(self.dump(), "entries")

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> Result:
        """Advance the clock, remove the keys that have expired, and apply the command."""
        # Every command advances the clock by the log time that has passed since the previous one.
        # The log times of different epochs can't be compared.
        log_time = stamp.time // 1000
        previous_epoch, _ = unpack_position(self.revision)
        if previous_epoch == stamp.epoch:
            self.clock.time += max(0, log_time - self._log_time)
        self.revision = pack_position(stamp.epoch, stamp.index)
        self._log_time = log_time

        if isinstance(command, SealDurableBucket):
            events.append(DurableKeysTouched(tuple(self._remove_expired())))
            return self._seal(command)
        if not isinstance(command, (DurableWrite, DurableIncrement)):
            return self._execute_clock_command(command, stamp, events)

        may_write = self._may_write(command, stamp)
        touched = self._remove_expired()
        self._forget_old_conflicts()
        try:
            if self._sealed:
                self._require_unsealed(command)
            if not may_write:
                events.append(TtlClockPaused())  # This asks the leader to resume the clock.
                return TtlClockPaused()
            if isinstance(command, DurableWrite):
                return self._write(command, touched)
            return self._increment(command, touched)
        finally:
            # Even a command that raises has advanced the clock, and may have expired some keys.
            events.append(DurableKeysTouched(tuple(touched)))

    def _execute_clock_command(
        self,
        command: DurableTick | RecordWallClock | ResumeTtlClock,
        stamp: CommandStamp,
        events: list[object],
    ) -> Result:
        """Apply a command from `expiry.py`, unless it is out of date."""
        if isinstance(command, RecordWallClock):
            is_applied = self.clock.record(command, stamp)
        elif isinstance(command, ResumeTtlClock):
            is_applied = self.clock.resume(command, stamp, is_in_use=bool(self._expiries))
        else:
            self.quota = command.quota
            is_applied = True

        # This comes last, because resuming the clock can make keys expire.
        expired = self._remove_expired()
        self._forget_old_conflicts()
        events.append(DurableKeysTouched(tuple(expired)))
        return DurableWritten(self.revision) if is_applied else TtlClockPaused()

    def _seal(self, command: SealDurableBucket) -> Result:
        if command.if_empty and (names := self.scan(command.bucket.encode() + SEPARATOR, b"", 1)):
            return DurableConflict(version_of(self._entries[names[0]]))
        self._sealed.pop(command.bucket.encode(), None)
        if command.is_sealed:
            self._sealed[command.bucket.encode()] = None
        if len(self._sealed) > limits.KV_DURABLE_BUCKETS_MAX:
            del self._sealed[next(iter(self._sealed))]
        return DurableWritten(self.revision)

    def _require_unsealed(self, write: DurableWrite | DurableIncrement) -> None:
        if isinstance(write, DurableIncrement):
            names = [write.name]
        else:
            names = [] if write.is_for_move else [name for name, _ in write.items]
        for name in names:
            bucket, _, _ = name.partition(SEPARATOR)
            if bucket in self._sealed:
                raise UnavailableError(
                    f"nothing was written, because bucket {bucket.decode()!r} is being moved; "
                    "let `microos kv move` finish, or run it again. If the bucket is empty and is "
                    f"to stay here, run `microos kv move {bucket.decode()} cluster --discard`",
                    reason="misplaced",
                )

    def _may_write(self, write: DurableWrite | DurableIncrement, stamp: CommandStamp) -> bool:
        """Return False if the write's outcome could depend on a clock that is still paused."""
        if isinstance(write, DurableWrite) and not write.requires_running_clock:
            return True
        depends_on_time = write.ttl or self._expiries
        return not depends_on_time or self.clock.is_running(stamp)

    def _remove_expired(self) -> list[bytes]:
        removed: list[bytes] = []
        while self._expiries and len(removed) < EXPIRED_MAX:
            expiry, name = self._expiries[0]
            if expiry > self.clock.time:
                break
            self._replace(name, None)
            removed.append(name)
        return removed

    def _forget_old_conflicts(self) -> None:
        while self.contended:
            name, until = next(iter(self.contended.items()))
            if until > self.clock.time and len(self.contended) <= CONTENDED_MAX:
                break
            del self.contended[name]

    def _increment(self, increment: DurableIncrement, touched: list[bytes]) -> Result:
        if increment.name in self.contended:
            return DurableCounted(None)
        current = self.get(increment.name)
        try:
            count = 0 if current is None else _decode_integer(value_of(current))
        except DECODE_ERRORS:
            # Results are replicated, so this must not quote msgspec, whose messages may change.
            raise RejectedError(
                "the stored value is not a valid int; open the bucket with a compatible value type",
                reason=NOT_AN_INTEGER,
            ) from None
        total = increment.amount + count
        if total not in COUNTER_RANGE:
            raise RejectedError("the result is out of the 64-bit range", reason=OVERFLOW)
        keeps_ttl = increment.keeps_expiry and current is not None and expiry_of(current)
        ttl = None if keeps_ttl else increment.ttl
        self._write(DurableWrite(((increment.name, encode(total)),), ttl), touched)
        return DurableCounted(total)

    def _write(self, write: DurableWrite, touched: list[bytes]) -> Result:
        """Change all of the write's keys or none, and add them to `touched` unless it conflicts."""
        # Work out each key's new entry, or None to delete it. Nothing is stored until the
        # conditions and the quota have both been checked.
        changes: dict[bytes, bytes | None] = {}
        for position, (name, value) in enumerate(write.items):
            current = self.get(name)
            if write.condition is not None and write.condition != version_of(current):
                if write.is_update:
                    self._mark_contended(name)
                return DurableConflict(version_of(current))
            if value is None:
                changes[name] = None
                continue

            if write.ttl is not None:
                ttl = write.ttl
            elif current is not None:
                ttl = expiry_of(current)  # Keep what is left of the current TTL.
            else:
                ttl = 0
            expiry = min(self.clock.time + ttl, EXPIRY_MAX) if ttl else 0  # 0 means never.
            version = version_bytes(self.revision, position)
            changes[name] = pack_entry(version, expiry=expiry, flags=0, value=value)

        # The updates of a key take turns, and touching the key lets the next one start. That is why
        # a conflict returns before this line: the turn then belongs to another update, and ending
        # it early would make that update conflict with its successor.
        touched.extend(changes)

        self._require_room(changes)
        for name, entry in changes.items():
            self._replace(name, entry)
        return DurableWritten(self.revision)

    def _require_room(self, changes: dict[bytes, bytes | None]) -> None:
        """Raise `LimitError` if storing these entries would exceed a quota."""
        growths: dict[bytes, int] = {}
        for name, entry in changes.items():
            payer = _payer_of(name)
            growth = _cost(name, entry) - _cost(name, self._entries.get(name))
            growths[payer] = growths.get(payer, 0) + growth
        for payer, growth in growths.items():
            size, quota = self._sizes[payer], _INTERNAL_QUOTAS.get(payer, self.quota)
            # A write that needs no more room always succeeds, even if the quota has been lowered.
            if growth <= 0 or size + growth <= quota:
                continue
            usage = f"{size} of {quota} bytes are in use and the write requires {growth} more"
            if payer != _APPLICATION:
                raise LimitError(f"bucket {payer.decode()!r} is full: {usage}", reason="quota")
            raise LimitError(
                f"durable bucket quota exceeded: {usage}; delete unused keys, increase "
                "`kv.durable_quota` on the voters, or move the bucket to PostgreSQL",
                reason="quota",
            )

    def _mark_contended(self, name: bytes) -> None:
        self.contended.pop(name, None)  # Reinserting the key keeps the earliest one first.
        self.contended[name] = self.clock.time + CONTENDED_FOR

    def _replace(self, name: bytes, new: bytes | None) -> None:
        old = self._entries.get(name)
        self._sizes[_payer_of(name)] += _cost(name, new) - _cost(name, old)
        if old is not None and expiry_of(old):
            self._expiries.remove((expiry_of(old), name))
        if new is not None:
            self._entries[name] = new
            if old is None:
                self._names.add(name)
            if expiry_of(new):
                self._expiries.add((expiry_of(new), name))
        elif old is not None:
            del self._entries[name]
            self._names.remove(name)

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def size(self) -> int:
        """The number of bytes that count against the application's quota."""
        return self._sizes[_APPLICATION]

    @property
    def application_keys(self) -> int:
        return len(self) - sum(self.count(bucket + SEPARATOR) for bucket in _INTERNAL_QUOTAS)

    @property
    def next_expiry(self) -> int | None:
        """The time at which the next key expires, in milliseconds on `clock`."""
        if not self._expiries:
            return None
        expiry, _ = self._expiries[0]
        return int(expiry)

    def get(self, name: bytes) -> bytes | None:
        """Return a key's entry with its remaining TTL, or None if the key doesn't exist.

        Threads: any.
        """
        entry = self._entries.get(name)
        if entry is None:
            return None
        entry = to_wire(entry, self.clock.time)  # This turns an expired entry into a tombstone.
        return None if is_tombstone(entry) else entry

    def scan(self, prefix: bytes, after: bytes, count: int) -> list[bytes]:
        """Return up to `count` key names that start with `prefix` and sort after `after`."""
        names = self._names.irange(max(prefix, after), inclusive=(after < prefix, True))
        return list(islice(takewhile(lambda name: name.startswith(prefix), names), count))

    def count(self, prefix: bytes) -> int:
        """Return how many names `scan` would find with this prefix, in O(log n) time."""
        after_all = prefix.ljust(limits.KV_NAME_MAX + 1, b"\xff")
        return int(self._names.bisect_left(after_all) - self._names.bisect_left(prefix))

    def buckets(self) -> list[bytes]:
        """Return the sorted names of the non-empty buckets."""
        buckets: list[bytes] = []
        after = b""
        while len(buckets) < limits.KV_DURABLE_BUCKETS_MAX:
            names = self.scan(b"", after, count=1)
            if not names:
                break
            bucket, _, _ = names[0].partition(SEPARATOR)
            buckets.append(bucket)
            after = bucket + b"\1"  # The separator is 0, so this skips the bucket's other keys.
        return buckets

    def check(self) -> None:
        entries = self._entries
        assert len(self.contended) <= CONTENDED_MAX + 1
        assert list(self._names) == sorted(entries)
        expiries = [(expiry_of(entry), name) for name, entry in entries.items() if expiry_of(entry)]
        assert list(self._expiries) == sorted(expiries)
        assert self._sizes == _sizes_of(entries)


def _payer_of(name: bytes) -> bytes:
    """Return the internal bucket against whose quota a key counts, or `_APPLICATION`."""
    bucket, _, _ = name.partition(SEPARATOR)
    return bucket if bucket in _INTERNAL_QUOTAS else _APPLICATION


def _sizes_of(entries: dict[bytes, bytes]) -> Counter[bytes]:
    sizes: Counter[bytes] = Counter()
    for name, entry in entries.items():
        sizes[_payer_of(name)] += cost_of(name, entry)
    return sizes


def _cost(name: bytes, entry: bytes | None) -> int:
    return 0 if entry is None else cost_of(name, entry)


_Location = Annotated[str, msgspec.Meta(max_length=32)]
"""Where a bucket's keys are: `CLUSTER`, a kind of engine, or both, as in `cluster and redis`."""

CLUSTER = "cluster"

EXTERNAL_MAX = limits.KV_DURABLE_BUCKETS_MAX // 2
"""How many locations outside the cluster are recorded. We never learn that such a bucket is no
longer used, so their names would otherwise leave no room for the cluster's own buckets.
"""


class DeclareDurableBucket(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Reserve a bucket name for durable use, and record where its keys are."""

    bucket: _Bucket
    location: _Location = CLUSTER
    replaces: _Location | None = None
    """A name that is already reserved keeps its location, unless it is this one."""
    marker: _Version | None = None
    """The version of the bucket's marker on the engine. Format 6 and earlier recorded none."""


class RecordBucketMarker(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Record a bucket's marker, or with None, forget the one that it has."""

    bucket: _Bucket
    location: _Location | None
    """The location that the bucket must have, which is None for an in-memory one."""
    marker: _Version | None
    replaces: _Version | None = None
    """A bucket that has a marker keeps it, unless it is this one."""
    is_on_engine: bool | None = None
    """Where an in-memory bucket is from now on, if this ends its move."""


class ReleaseDurableBuckets(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """End the reservations of buckets that the submitter has found to be empty."""

    buckets: Annotated[tuple[_Bucket, ...], msgspec.Meta(max_length=limits.KV_BULK_KEYS)]


class DurableBucketsReleased(msgspec.Struct, frozen=True):
    """Some names are no longer reserved."""


class DurableBucketMoved(msgspec.Struct, frozen=True):
    """A reserved name has a new location."""


NamesCommand = DeclareDurableBucket | ReleaseDurableBuckets | RecordBucketMarker


class _MarkerRecord(msgspec.Struct, frozen=True):
    bucket: _Bucket
    version: _Version


_NamesState = list[str | tuple[str, str | bool] | _MarkerRecord]
"""Each name, with its location unless that is the cluster, the markers, and `moved`'s items."""


class DurableNames(TypedStateMachine[NamesCommand, DurableWritten, _NamesState]):
    """The names of the durable buckets, and where their keys are.

    A node's settings say where it looks for a bucket, but not where the keys were written. After a
    change of `kv.backend`, a shop would find its stock empty and sell it a second time. So a
    durable bucket is only used at its recorded location, which `microos kv move` changes.
    """

    number = NAMES_STATE_MACHINE
    name = "names of durable buckets"

    def __init__(self) -> None:
        self.names: frozenset[str] = frozenset()
        """The reserved names. The set is replaced, never mutated, so reading it is thread-safe."""
        self.external: dict[str, str] = {}
        """The location of each of those buckets whose keys aren't all in the cluster."""
        self.markers: dict[str, bytes] = {}
        """The version of the marker (`kv/_engines/markers.py`) of each of those, and of each
        other bucket whose move is unfinished or discarded. It is replaced, never mutated."""
        self.moved: dict[str, bool] = {}
        """For each in-memory bucket that has been moved, whether it is on an engine, with the
        latest move last. It is replaced, never mutated."""
        self.departures = 0
        """Increases whenever a bucket may have left an engine. It isn't replicated."""

    def location_of(self, bucket: str) -> str | None:
        """Return where a bucket's keys are, or None if its name isn't reserved. Threads: any."""
        return self.external.get(bucket, CLUSTER) if bucket in self.names else None

    def require_in_place(self, bucket: str, is_on_engine: bool | None) -> None:
        """Raise if an in-memory bucket is being moved, or has left the given end. Threads: any."""
        # `NO_VERSION` is recorded for keys that an operator has discarded.
        if self.markers.get(bucket, NO_VERSION) != NO_VERSION and bucket not in self.names:
            move = f"microos kv move {bucket}"
            raise UnavailableError(
                f"a move of bucket {bucket!r} is unfinished, so nothing was read or changed; let "
                f"it finish, or run `{move} engine` or `{move} cluster` again. If the engine is "
                f"lost, go on with the keys in the cluster by running `{move} cluster --discard`",
                reason="misplaced",
            )
        if is_on_engine is not None and self.moved.get(bucket, is_on_engine) != is_on_engine:
            here, there = ("engine", "cluster") if is_on_engine else ("cluster", "engine")
            raise UnavailableError(
                f"bucket {bucket!r} has been moved to the {there}, so nothing was read or changed; "
                "correct this node's kv.backend or kv.backends setting, or move it back with "
                f"`microos kv move {bucket} {here}`. Add --discard if its keys aren't needed",
                reason="misplaced",
            )

    def confirm(self, bucket: str, is_on_engine: bool | None, *, has_written: bool) -> None:
        """Raise if a move has begun during an operation that has just ended. Threads: any."""
        with suppress(UnavailableError):
            self.require_in_place(bucket, is_on_engine)
            # A move to the cluster can also make the bucket durable.
            if not (is_on_engine and (self.location_of(bucket) or "").startswith(CLUSTER)):
                return
        if not has_written:
            raise UnavailableError(
                f"a move of bucket {bucket!r} began during the read; read it again once the move "
                "is finished",
                reason="misplaced",
            )
        raise UncertainError(
            f"a move of bucket {bucket!r} began during the write, and may have missed it; look at "
            "the key once the move is finished",
            reason="interrupted",
        )

    def can_record(self, bucket: str) -> bool:
        """Return whether there is room for the location of an external bucket. Threads: any."""
        return bucket in self.names or len(self.external) < EXTERNAL_MAX

    def execute(
        self,
        command: NamesCommand,
        session: SessionId,
        stamp: CommandStamp,
        events: list[object],
    ) -> DurableWritten:
        written = DurableWritten(pack_position(stamp.epoch, stamp.index))
        if isinstance(command, ReleaseDurableBuckets):
            self.names -= {name for name in command.buckets if name not in self.external}
            events.append(DurableBucketsReleased())
            return written

        if isinstance(command, RecordBucketMarker):
            if self.location_of(command.bucket) == command.location:
                # In this order, another thread never finds the source open in between.
                applies = command.marker is None or (
                    self.markers.get(command.bucket) in (None, command.replaces)
                )
                if applies and command.is_on_engine is not None:
                    self._set_moved(command.bucket, command.is_on_engine)
                self._record_marker(command)
            return written

        if command.bucket not in self.names and len(self.names) >= limits.KV_DURABLE_BUCKETS_MAX:
            raise LimitError(
                f"the cluster has reached the limit of {limits.KV_DURABLE_BUCKETS_MAX} durable "
                "buckets; clear those that you no longer need, or use key prefixes within an "
                "existing bucket",
                reason="count",
            )
        if self.location_of(command.bucket) in (None, command.replaces):
            self.departures += command.bucket in self.external
            if command.bucket in self.names:
                events.append(DurableBucketMoved())
            self._set_marker(command.bucket, command.marker)
            if command.location == CLUSTER:
                self.external.pop(command.bucket, None)
            else:
                self.external[command.bucket] = command.location
        self.names |= {command.bucket}
        if command.bucket in self.moved:
            self._set_moved(command.bucket, None)
        return written

    def _record_marker(self, command: RecordBucketMarker) -> None:
        if command.marker is None:
            self._set_marker(command.bucket, None)
        elif command.bucket in self.markers:
            if self.markers[command.bucket] == command.replaces:
                self._set_marker(command.bucket, command.marker)
        elif len(self.markers) < limits.KV_DURABLE_BUCKETS_MAX:
            self._set_marker(command.bucket, command.marker)
        else:
            raise LimitError(
                "too many moves of buckets are unfinished; finish them", reason="count"
            )

    def _set_marker(self, bucket: str, version: bytes | None) -> None:
        if version != self.markers.get(bucket):
            markers = self.markers.copy()
            if version is None:
                del markers[bucket]
            else:
                markers[bucket] = version
            self.markers = markers

    def _set_moved(self, bucket: str, is_on_engine: bool | None) -> None:
        items = [each for each in self.moved.items() if each[0] != bucket]
        if is_on_engine is not None:
            items.append((bucket, is_on_engine))
        self.moved = dict(items[-limits.KV_DURABLE_BUCKETS_MAX :])

    def dump(self) -> _NamesState:
        external = self.external
        return [
            *((name, external[name]) if name in external else name for name in sorted(self.names)),
            *(_MarkerRecord(*each) for each in sorted(self.markers.items())),
            *self.moved.items(),
        ]

    def load(self, state: _NamesState) -> None:
        self.departures += 1
        records = [each for each in state if isinstance(each, _MarkerRecord)]
        self.markers = {each.bucket: each.version for each in records}
        pairs = [each for each in state if isinstance(each, tuple)]
        self.external = {name: where for name, where in pairs if isinstance(where, str)}
        self.moved = {name: where for name, where in pairs if isinstance(where, bool)}
        self.names = frozenset([*self.external, *(each for each in state if isinstance(each, str))])

    def check(self) -> None:
        assert self.external.keys() <= self.names
        assert len(self.names) <= limits.KV_DURABLE_BUCKETS_MAX
