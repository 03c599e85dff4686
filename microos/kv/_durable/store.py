"""Connects the durable bucket state machines (`state_machine.py`) to a node.

    write   ─▶ command on the Raft log, applied exactly once
    read    ─▶ query, on this node or on a member (`_kernel/consensus/ask_member/queries.py`)
    incr    ─▶ command on the Raft log, or an update while the key is contended
    update  ─▶ unconfirmed read ─▶ compute ─▶ conditional write, or a confirming read
    watch   ◀─ one long poll per node, which reports the hashes of the changed keys
    expiry  ─▶ commands that the nodes with a log submit by themselves (`expiry.py`)

The version check is sufficient to make an update atomic, so its read may be stale, and needs no
read barrier. A node with a replica simply reads that. An update that writes nothing has no version
check, and therefore ends with a linearizable read, which must find the same version.

Other nodes, and all updates of a contended key (`state_machine.py`), read at the leader,
where they queue for the key's *turn*. The sole purpose of this queue is to reduce contention:
without it, the nodes closest to the leader would starve the other nodes. It is therefore safe for
an update to proceed without a turn, or after its turn has expired.

Threads: node only.
"""

from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Annotated

import msgspec
import trio
from msgspec.structs import replace

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder
from microos._base.encoding.hashing import xxh3
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos._base.timing.clock import Clock
from microos._base.types import NodeId, unpack_position
from microos._kernel.calls.data_path import DataPath
from microos._kernel.consensus.ask_member.queries import MemberQuery
from microos._kernel.execution.handle import in_caller, in_node
from microos._kernel.kernel import Kernel
from microos._kernel.shutdown.handover import HandoverBacklog
from microos.errors import (
    ConflictError,
    LimitError,
    MicroosError,
    NoQuorumError,
    UnavailableError,
    UncertainError,
)
from microos.kv._durable.expiry import DurableExpiry
from microos.kv._durable.state_machine import (
    CLUSTER,
    DeclareDurableBucket,
    DurableBucketMoved,
    DurableConflict,
    DurableCounted,
    DurableIncrement,
    DurableKeysTouched,
    DurableNames,
    DurableStateMachine,
    DurableWrite,
    DurableWritten,
    Entry,
    Name,
    NamesCommand,
    RecordBucketMarker,
    ReleaseDurableBuckets,
    SealDurableBucket,
    TtlClockPaused,
)
from microos.raft.diagnostics import BecameLeader
from microos.ring.conditional_write import UPDATE_HOLD
from microos.ring.entry import SEPARATOR, expiry_of

TURN_WAIT = 1.0
"""Seconds after which an update stops queueing behind others and proceeds, risking a conflict."""

POLL_WAIT = 5.0
"""Seconds after which a poll returns even if nothing has changed."""

POLL_DELAY = 0.005
"""Seconds to wait between polls, so that changes are reported in batches."""

RETRY_DELAY = 0.1
"""Seconds before retrying a failed poll, or rechecking the voters' data directories."""

PAUSED_CLOCK_DELAY = 0.01
"""Seconds before resubmitting a write that arrived before the leader had resumed the TTL clock."""

_Revision = Annotated[int, msgspec.Meta(ge=0)]


class DurableGet(msgspec.Struct, frozen=True, array_like=True, tag=1):
    names: Annotated[Sequence[Name], msgspec.Meta(max_length=limits.KV_BULK_KEYS)]


class DurableScan(msgspec.Struct, frozen=True, array_like=True, tag=2):
    prefix: Name
    after: Name


class BeginUpdateTurn(msgspec.Struct, frozen=True, array_like=True):
    name: Name
    is_retry: bool
    """Whether the last attempt had a conflict, so that this one needs a linearizable read."""


class EndUpdateTurn(msgspec.Struct, frozen=True, array_like=True, tag=3):
    name: Name


class GetDurableUsage(msgspec.Struct, frozen=True, array_like=True, tag=4):
    pass


class DurableCount(msgspec.Struct, frozen=True, array_like=True, tag=5):
    prefix: Name


class DurableUsage(msgspec.Struct, frozen=True, array_like=True):
    """Cluster-wide usage of durable buckets, as returned by `Kv.durable_usage`.

    Example:
        >>> usage = await node.kv.durable_usage()
        >>> usage.keys, usage.size, usage.quota // 2**20
        (0, 0, 64)
    """

    keys: int = 0
    """The number of keys in all durable buckets."""
    size: int = 0
    """The number of bytes that count against the quota."""
    quota: int = 0
    """The quota in bytes, from the leader's `kv.durable_quota` setting."""
    buckets: tuple[str, ...] = ()
    """The names of the durable buckets that contain at least one key and that you may read."""
    requires_data_dir: bool = True
    """Whether the responding member has the `kv.require_data_dir` setting enabled."""


class DurableReadResponse(msgspec.Struct, frozen=True, array_like=True):
    entries: Sequence[Entry | None] = ()
    """The requested entries in order, truncated to fit in one response."""
    names: Sequence[Name] = ()
    usage: DurableUsage = DurableUsage()
    count: int = 0


class PollDurableChanges(msgspec.Struct, frozen=True, array_like=True):
    after: _Revision
    buckets: Annotated[list[str], msgspec.Meta(max_length=limits.KV_DURABLE_BUCKETS_MAX)]
    """The watched buckets. Leaving out the changes in others keeps the response short."""


class DurableKeyChanges(msgspec.Struct, frozen=True, array_like=True):
    revision: _Revision
    hashes: list[int] | None
    """Hashes of the changed keys' names, or None if any key may have changed."""


DurableReadRequest = DurableGet | DurableScan | DurableCount | EndUpdateTurn | GetDurableUsage
_decode_request: Decoder[DurableReadRequest] = Decoder(DurableReadRequest)
_decode_response: Decoder[DurableReadResponse] = Decoder(DurableReadResponse)
_decode_turn: Decoder[BeginUpdateTurn] = Decoder(BeginUpdateTurn)
_decode_entry: Decoder[bytes | None] = Decoder(Entry | None)
_decode_poll: Decoder[PollDurableChanges] = Decoder(PollDurableChanges)
_decode_changes: Decoder[DurableKeyChanges] = Decoder(DurableKeyChanges)


class _KeyChange(msgspec.Struct, frozen=True, gc=False):
    revision: int
    bucket: bytes
    name_hash: int


def _is_first_attempt(turn: BeginUpdateTurn) -> bool:
    return not turn.is_retry


class DurableStore:
    """Provides a node with access to durable buckets, and serves other nodes' requests."""

    def __init__(self, kernel: Kernel, is_external: Callable[[str], bool]) -> None:
        self._kernel = kernel
        self._is_external = is_external
        self._clock = kernel.runtime.clock
        self._settings = kernel.settings.kv
        self.state_machine = DurableStateMachine()
        self.declared = DurableNames()
        """The names that have been reserved for durable buckets."""
        self._is_checking_names = False
        self._expiry = DurableExpiry(kernel, self.state_machine)

        # What a member needs in order to respond to other nodes.
        self._state_changed = ResettableEvent()
        """Pulsed whenever the state machine changes."""
        self._recent_changes: deque[_KeyChange] = deque()
        """The changes since `_forgotten_up_to`, oldest first."""
        self._forgotten_up_to = 0
        """The revision up to which changes have been forgotten."""
        self._restore_count = 0
        """How many times a snapshot has replaced the state."""
        self._turns = _UpdateTurns(self._clock)

        # This node's own watches.
        self._watchers: dict[int, OrderedSet[trio.Event]] = {}
        """The events of the waiting watchers, keyed by name hash."""
        self._watched_buckets: Counter[str] = Counter()
        """The number of watchers in each bucket."""
        self._is_polling = False

        # Each query is both ends of a request: this node sends it to a member, and serves it with
        # the given handler if it has a log replica itself.
        self._read_query = MemberQuery(
            kernel.any_member,
            "microos.kv.durable",
            _decode_request,
            _decode_response,
            self._serve_read_query,
            prepare=self._prepare_read,
        )
        self._turn_query = MemberQuery(
            kernel.any_member,
            "microos.kv.turn",
            _decode_turn,
            _decode_entry,
            self._read_in_turn,
            tolerates_lag=_is_first_attempt,
            prepare=self._prepare_turn,
            wait=TURN_WAIT,
        )
        self._poll_query = MemberQuery(
            kernel.any_member,
            "microos.kv.changes",
            _decode_poll,
            _decode_changes,
            self._changes_after,
            wait=POLL_WAIT,
        )

        kernel.state_machines.register(self.declared, self._on_names_changed)
        kernel.state_machines.keep_last_known(self.declared)
        kernel.telemetry.subscribe(BecameLeader, self._check_names_soon)
        kernel.state_machines.register(self.state_machine, self._on_event, members_only=True)
        kernel.state_machines.on_timeline_replaced(self._wake_all_watchers)
        kernel.telemetry.metrics.add_source(self._metrics)
        if not kernel.settings.client:
            kernel.shutdown.add_handover("durable buckets", self._keys_at_risk)

    def _keys_at_risk(self) -> HandoverBacklog | None:
        """Report the keys that will be lost because the last nodes have no data directory."""
        kernel = self._kernel
        count = self.state_machine.application_keys
        if not count or not kernel.log.is_local:
            return None
        if kernel.log.is_durable() or kernel.members.staying():
            return None
        return HandoverBacklog(remaining=count, description=f"{count} keys", has_recipient=False)

    # The interface for buckets. Deadlines are in seconds on the node's clock.

    async def get(self, names: Sequence[bytes], wait: float) -> list[bytes | None]:
        """Return the entries of keys, waiting up to `wait` seconds for each response."""
        entries: list[bytes | None] = []
        while len(entries) < len(names):
            # A response may be truncated, so each batch starts at the first key without an entry.
            batch = names[len(entries) : len(entries) + limits.KV_BULK_KEYS]
            response = await self._read_query.query(DurableGet(batch), self._clock.now() + wait)
            entries += response.entries[: len(batch)]
        return entries

    async def scan(self, prefix: bytes, after: bytes, deadline: float) -> Sequence[bytes]:
        """Return the next page of up to `limits.KV_BULK_KEYS` key names."""
        return (await self._read_query.query(DurableScan(prefix, after), deadline)).names

    async def count(self, prefix: bytes, deadline: float) -> int:
        return (await self._read_query.query(DurableCount(prefix), deadline)).count

    async def usage(self, deadline: float) -> DurableUsage:
        return (await self._read_query.query(GetDurableUsage(), deadline)).usage

    def member_for_update(self, turn: BeginUpdateTurn) -> NodeId | None:
        """Return the member at which an update should take its turn. Threads: any."""
        log = self._kernel.log
        if turn.is_retry or not log.is_local or turn.name in self.state_machine.contended:
            return log.leader
        return self._kernel.node_id

    async def begin_update(
        self, path: DataPath | None, turn: BeginUpdateTurn, member: NodeId | None, deadline: float
    ) -> bytes | None:
        """Wait for earlier updates of a key to finish, and return its entry, which may be stale.

        The read stays on the caller's data path if it can. It moves to the node's thread in order
        to take a turn at this node, or to fail over to another member.

        Threads: any.
        """
        if member == self._kernel.node_id:
            if self._may_peek(turn):
                # Any thread may read the replica, because the update verifies the entry's version.
                entry = self.state_machine.get(turn.name)
                # Only the node's thread can tell how much of a TTL is left.
                if entry is None or not expiry_of(entry):
                    return entry
        elif path is not None and member is not None and self._is_in_touch_with(member):
            timeout = (TURN_WAIT + UPDATE_HOLD) * self._kernel.members.patience.factor
            until = min(deadline, self._clock.now() + timeout)
            with suppress(MicroosError):  # The query reports the error if it persists.
                return await self._turn_query.ask_once(path.calls, turn, member, until)
        return await in_node(self._turn_query.query(turn, deadline, prefer=member))

    def _may_peek(self, turn: BeginUpdateTurn) -> bool:
        """Return whether an update can read this node's replica without taking a turn.

        Threads: any.
        """
        if turn.is_retry or self._kernel.log.is_stale:
            return False
        return turn.name not in self.state_machine.contended and turn.name not in self._turns

    def _is_in_touch_with(self, leader: NodeId) -> bool:
        """Return whether this node exchanges messages with the leader anyway. Threads: any."""
        log = self._kernel.log
        return log.is_local or leader == log.followed

    async def end_update(self, name: bytes, member: NodeId | None, deadline: float) -> bytes | None:
        """End an update that wrote nothing, and return the key's entry from a linearizable read."""
        response = await self._read_query.query(EndUpdateTurn(name), deadline, prefer=member)
        return response.entries[0]

    @in_caller
    async def submit(
        self, write: DurableWrite | DurableIncrement, deadline: float
    ) -> DurableWritten | DurableCounted | DurableConflict:
        """Commit a write. Raises the same errors as `kernel.log.execute`."""
        if isinstance(write, DurableWrite):
            write = replace(write, requires_running_clock=True)
        while True:
            timeout = deadline - self._clock.now()
            result = await self._kernel.log.execute(DurableStateMachine, write, timeout=timeout)
            if not isinstance(result, TtlClockPaused):
                return result
            retry_at = self._clock.now() + PAUSED_CLOCK_DELAY
            if retry_at >= deadline:
                raise NoQuorumError(
                    "nothing was written, because the new leader wasn't ready to measure TTLs in "
                    "time; it is safe to retry"
                )
            await in_node(self._clock.sleep_until(retry_at))

    async def declare(
        self,
        bucket: str,
        deadline: float,
        location: str = CLUSTER,
        replaces: str | None = None,
        marker: bytes | None = None,
    ) -> None:
        """Commit a `DeclareDurableBucket`. Raises the same errors as `submit`."""
        command = DeclareDurableBucket(bucket, location, replaces, marker)
        try:
            await self._change_names(command, deadline)
        except LimitError as error:
            if error.reason != "count":
                raise
            await self._release_empty_buckets(deadline)
            await self._change_names(command, deadline)

    async def current_location(self, bucket: str, deadline: float) -> str | None:
        """Like `DurableNames.location_of`, but never stale."""
        await self._kernel.log.wait_joined(deadline)
        await self._kernel.log.barrier(timeout=deadline - self._clock.now())
        return self.declared.location_of(bucket)

    async def relocate(
        self, bucket: str, location: str, wait: float, marker: bytes | None = None
    ) -> None:
        """Record a durable bucket's new location, and its marker there."""
        deadline = self._clock.now() + wait
        previous = self.declared.location_of(bucket)
        if location == CLUSTER:
            await self.seal(bucket, False, wait)
        await self.declare(bucket, deadline, location, previous, marker)
        if await self.current_location(bucket, deadline) != location:
            raise ConflictError(
                f"another move has changed the location of bucket {bucket!r}; run one at a time"
            )

    async def seal(self, bucket: str, is_sealed: bool, wait: float) -> None:
        """Make the log refuse the writes to a bucket, other than a move's, or accept them again."""
        command = SealDurableBucket(bucket, is_sealed)
        await self._kernel.log.execute(DurableStateMachine, command, timeout=wait)

    async def record_marker(
        self,
        bucket: str,
        location: str | None,
        marker: bytes | None,
        deadline: float,
        replaces: bytes | None = None,
        *,
        is_on_engine: bool | None = None,
    ) -> None:
        """Commit a `RecordBucketMarker`, and wait until our own copy has it."""
        command = RecordBucketMarker(bucket, location, marker, replaces, is_on_engine)
        await self._change_names(command, deadline)
        await self.current_location(bucket, deadline)

    async def require_on_engine(
        self,
        bucket: str,
        engine: str,
        deadline: float,
        mark: Callable[[], Awaitable[bytes | None]] | None,
    ) -> None:
        """Raise `UnavailableError` unless a bucket's keys, if it has any, are on this engine.

        Args:
            mark: Writes a marker and returns its version. If this is given, and the cluster has no
                keys of the bucket, then the engine is recorded as its location.
        """
        location = await self.current_location(bucket, deadline)
        is_empty = location is None or (
            location == CLUSTER
            and bucket not in self.declared.markers  # Or the engine has the leftovers of a move.
            and bucket not in (await self.usage(deadline)).buckets
        )
        if is_empty:
            if mark is None:
                return
            marker = await mark()
            try:
                # A node with other settings may be writing its first key to the cluster. The log
                # puts that write either before the seal, which then fails, or after it.
                seal = SealDurableBucket(bucket, is_sealed=True, if_empty=True)
                timeout = deadline - self._clock.now()
                result = await self._kernel.log.execute(DurableStateMachine, seal, timeout=timeout)
                if isinstance(result, DurableConflict):
                    raise unmoved_error(bucket, CLUSTER, expected=engine)
                await self.declare(bucket, deadline, engine, CLUSTER, marker)
            except UncertainError as error:  # The caller's own operation hasn't begun.
                raise NoQuorumError(f"nothing was written: {error}") from error
            location = await self.current_location(bucket, deadline)
        if location not in (None, engine):
            raise unmoved_error(bucket, location, expected=engine)

    async def _change_names(self, command: NamesCommand, deadline: float) -> None:
        await self._kernel.log.execute(DurableNames, command, timeout=deadline - self._clock.now())

    async def _release_empty_buckets(self, deadline: float) -> None:
        """Make room for new names.

        A name keeps a process that forgets `durable=True` from storing keys in memory, so it stays
        reserved until its place is needed. A bucket that is still in use gets its name back with
        its next write. One that has moved to an engine is only empty here, and needs its name in
        order to be durable again when it moves back. Version 0.6 recorded no locations, so we also
        keep the names that our own settings put on an engine.
        """
        reserved = self.declared.names.difference(self.declared.external, self.declared.markers)
        unused = reserved.difference((await self.usage(deadline)).buckets)
        empty = [name for name in sorted(unused) if not self._is_external(name)]
        if released := tuple(empty[: limits.KV_BULK_KEYS]):
            await self._change_names(ReleaseDurableBuckets(released), deadline)
            emit = self._kernel.telemetry.emit
            log_event(emit, "info", "kv.bucket_names_released", count=len(released))

    def _on_names_changed(self, event: object) -> None:
        if isinstance(event, DurableBucketMoved):
            self._wake_all_watchers()
        self._check_names_soon()

    def _check_names_soon(self, event: object = None) -> None:
        if self._kernel.log.leads() and len(self.state_machine) and not self._is_checking_names:
            self._is_checking_names = True
            self._kernel.tasks.spawn(self._reserve_used_names)

    async def _reserve_used_names(self) -> None:
        """On the leader, reserve the names of the buckets that have keys but no reservation.

        Keys and names are separate state machines, so a write can cross the release of its name.
        """
        while self._kernel.log.leads():
            used = (name.decode(errors="replace") for name in self.state_machine.buckets())
            bucket = next((name for name in used if name not in self.declared.names), None)
            if bucket is None:
                break
            try:
                await self.declare(bucket, self._clock.now() + self._settings.timeout)
            except LimitError:
                break  # The bucket's next write reports this.
            except MicroosError:
                await self._clock.sleep(RETRY_DELAY)
        self._is_checking_names = False

    def is_writable(self, bucket: str) -> bool:
        """Return whether a write to a bucket needs no preparation. Threads: any."""
        log = self._kernel.log
        is_declared = log.is_ready and self.declared.location_of(bucket) == CLUSTER
        return is_declared and log.accepts_durable_writes()

    @contextmanager
    def watching(self, bucket: str, name: bytes) -> Iterator[trio.Event]:
        """Yield an event that is set once the key may have changed."""
        changed = trio.Event()
        name_hash = xxh3(name)
        self._watchers.setdefault(name_hash, OrderedSet()).add(changed)
        self._watched_buckets[bucket] += 1
        try:
            if not self._is_polling:
                self._is_polling = self._kernel.tasks.spawn(self._poll)
            yield changed
        finally:
            self._watchers[name_hash].remove(changed)
            if not self._watchers[name_hash]:
                del self._watchers[name_hash]
            self._watched_buckets[bucket] -= 1
            if not self._watched_buckets[bucket]:
                del self._watched_buckets[bucket]

    async def _poll(self) -> None:
        """Wake the watchers of changed keys, until no watchers remain.

        Unlike a reader of the event log, this task receives only hints. A member remembers a few
        recent changes, and after a gap all watchers simply read their keys again.
        """
        revision = 0  # We have been told of all changes up to this revision.
        try:
            while self._watchers:
                poll = PollDurableChanges(revision, list(self._watched_buckets))
                try:
                    changes = await self._poll_query.query(poll, self._clock.now() + 3 * POLL_WAIT)
                except MicroosError:
                    delay = RETRY_DELAY
                else:
                    # The response only covers the buckets that we asked about. If another one is
                    # now watched too, stay at the old revision, so that its changes aren't skipped.
                    covers_all_buckets = self._watched_buckets.keys() <= {*poll.buckets}
                    if covers_all_buckets:
                        revision = changes.revision
                    if changes.hashes is None:
                        self._wake_all_watchers()
                    else:
                        self._wake_watchers(changes.hashes)
                    delay = POLL_DELAY
                await self._clock.sleep(delay)
        finally:
            self._is_polling = False
            self._wake_all_watchers()  # If the node has stopped, their next reads will raise.

    def _wake_all_watchers(self) -> None:
        self._wake_watchers(list(self._watchers))

    def _wake_watchers(self, hashes: list[int]) -> None:
        """Wake the watchers of the keys with these name hashes."""
        for name_hash in hashes:
            for changed in self._watchers.get(name_hash, ()):
                changed.set()

    # Request handlers, which run on nodes with a Raft log replica.

    def _on_event(self, event: object) -> None:
        """Record what the state machine has changed, and wake whoever is waiting for that."""
        if isinstance(event, DurableKeysTouched):
            revision = self.state_machine.revision
            for name in event.names:
                self._turns.end(name)  # The key's next update may go ahead.
                bucket, _, _ = name.partition(SEPARATOR)
                self._recent_changes.append(_KeyChange(revision, bucket, xxh3(name)))
                if bucket.decode(errors="replace") not in self.declared.names:
                    self._check_names_soon()
            while len(self._recent_changes) > limits.KV_DURABLE_CHANGES:
                oldest = self._recent_changes.popleft()
                self._forgotten_up_to = oldest.revision
        elif isinstance(event, TtlClockPaused):
            self._expiry.request_clock()
            return  # The same command goes on to emit `DurableKeysTouched`, which does the waking.
        else:
            self._on_snapshot_restored()

        self._expiry.applied()
        self._state_changed.pulse()

    def _on_snapshot_restored(self) -> None:
        """Forget all changes, because a snapshot doesn't say which keys it has replaced."""
        self._recent_changes.clear()
        self._forgotten_up_to = self.state_machine.revision
        self._restore_count += 1

    async def _prepare_read(self, request: DurableReadRequest, deadline: float) -> None:
        if isinstance(request, DurableGet):
            await self._wait_decided(request.names, deadline)
        elif isinstance(request, EndUpdateTurn):
            await self._wait_decided([request.name], deadline)

    def _prepare_turn(self, turn: BeginUpdateTurn, deadline: float) -> Awaitable[None]:
        return self._wait_decided([turn.name], deadline)

    async def _wait_decided(self, names: Sequence[bytes], deadline: float) -> None:
        restores = self._restore_count
        await self._expiry.wait_decided(names, deadline)
        self._require_same_state(restores)

    def _require_same_state(self, restores: int) -> None:
        if self._restore_count != restores:  # A restore may have emptied the state machine.
            raise UnavailableError(
                "the member's replicated state was replaced while the request was waiting"
            )

    async def _serve_read_query(self, request: DurableReadRequest) -> DurableReadResponse:
        """Read from this node's replica, and for `EndUpdateTurn` also let the next update start.

        `_prepare_read` has already waited for the expiry of any key that was due.
        """
        match request:
            case DurableGet(names):
                entries = []
                size = 0
                for name in names:
                    entry = self._expiry.entry(name)
                    entries.append(entry)
                    size += len(entry or b"")
                    if size >= limits.KV_DURABLE_BATCH_BYTES:
                        break  # `get` asks for the remaining keys again.
                return DurableReadResponse(entries)
            case DurableScan(prefix, after):
                page = self.state_machine.scan(prefix, after, limits.KV_BULK_KEYS)
                return DurableReadResponse(names=page)
            case DurableCount(prefix):
                return DurableReadResponse(count=self.state_machine.count(prefix))
            case EndUpdateTurn(name):
                # The update wrote nothing, so no command will end its turn. It gets the entry to
                # check that its earlier read wasn't stale.
                self._turns.end(name)
                return DurableReadResponse([self._expiry.entry(name)])
            case GetDurableUsage():
                return DurableReadResponse(usage=self._local_usage())

    def _local_usage(self) -> DurableUsage:
        state_machine = self.state_machine
        return DurableUsage(
            keys=state_machine.application_keys,
            size=state_machine.size,
            quota=state_machine.quota,
            buckets=tuple(name.decode(errors="replace") for name in state_machine.buckets()),
            requires_data_dir=self._settings.require_data_dir is not False,
        )

    async def _read_in_turn(self, turn: BeginUpdateTurn) -> bytes | None:
        name = turn.name
        restores = self._restore_count
        await self._turns.take(name)
        self._require_same_state(restores)
        try:
            return self._expiry.entry(name)
        except UnavailableError:  # The key became due while the update was queued.
            self._turns.end(name)
            raise

    async def _changes_after(self, poll: PollDurableChanges) -> DurableKeyChanges:
        """Report the changes since the poll's revision, waiting for a command if there are none."""
        if poll.after == self.state_machine.revision:
            with self._clock.timeout(POLL_WAIT):
                await self._state_changed.wait()

        revision = self.state_machine.revision
        if not self._remembers_changes_after(poll.after):
            return DurableKeyChanges(revision, hashes=None)  # Any key may have changed.

        buckets = {bucket.encode() for bucket in poll.buckets}
        hashes = []
        for change in reversed(self._recent_changes):
            if change.revision <= poll.after:
                break
            if change.bucket in buckets:
                hashes.append(change.name_hash)
        return DurableKeyChanges(revision, hashes)

    def _remembers_changes_after(self, revision: int) -> bool:
        """Return whether `_recent_changes` has every change that followed `revision`."""
        current_revision = self.state_machine.revision
        epoch, _ = unpack_position(revision)
        current_epoch, _ = unpack_position(current_revision)
        if epoch != current_epoch:
            return False  # The revision belongs to another timeline.
        if revision > current_revision:
            return False  # It comes from a member that is ahead of this one.
        return revision >= self._forgotten_up_to

    def _metrics(self) -> Iterator[MetricFamily]:
        state_machine = self.state_machine
        if self._kernel.log.is_local and not self._kernel.settings.client:
            for name, help, value in (
                ("keys", "Keys in durable buckets.", state_machine.application_keys),
                ("bytes", "Bytes of the durable quota in use.", state_machine.size),
                ("quota_bytes", "Combined quota for all durable buckets.", state_machine.quota),
            ):
                yield MetricFamily(
                    f"microos_kv_durable_{name}", "gauge", help, (), [Sample((), value)]
                )


def unmoved_error(bucket: str, location: str, expected: str) -> UnavailableError:
    """Return the error for a bucket whose keys aren't where this node's settings look for them.

    Threads: any.
    """
    move = f"microos kv move {bucket}"
    if location == CLUSTER:
        problem = f"its keys are still in the cluster, not on {expected}"
        remedy = f"run `{move} engine`"
    elif location.startswith(CLUSTER):
        problem = f"a move has left its keys in both the {location}"
        remedy = f"let it finish, or run `{move} engine` or `{move} cluster` again"
    else:
        problem = f"its keys are on {location}, where this node's settings don't put it"
        remedy = (
            f"correct kv.backend or kv.backends, or run `{move} cluster` on a node that uses "
            f"{location} for it"
        )
    return UnavailableError(
        f"bucket {bucket!r} is durable, and {problem}; {remedy}. If those keys are outdated or "
        f"lost, run `{move} {'cluster' if expected == CLUSTER else 'engine'} --discard`",
        reason="misplaced",
    )


class _UpdateTurns:
    """Runs the updates of each key one at a time, in arrival order."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._queues: dict[bytes, deque[trio.Event]] = {}
        """The queued updates of each key. The first event is set and holds the current turn."""
        self._held_until: dict[bytes, float] = {}
        """When each key's current turn expires, earliest first. One timer serves all of them."""
        self._has_timer = False

    def __contains__(self, name: bytes) -> bool:
        """Threads: any."""
        return name in self._queues

    async def take(self, name: bytes) -> None:
        """Wait for exclusive access to a key, held until `end` or for `UPDATE_HOLD` seconds."""
        turn = trio.Event()
        queue = self._queues.setdefault(name, deque())
        queue.append(turn)
        if len(queue) == 1:
            self._grant(name, turn)
            return
        try:
            with self._clock.timeout(TURN_WAIT):
                await turn.wait()
        finally:
            if not turn.is_set():  # The wait has timed out, or was cancelled.
                queue.remove(turn)

    def end(self, name: bytes) -> None:
        """Let a key's next update run."""
        queue = self._queues.get(name)
        if queue is None:
            return
        queue.popleft()
        del self._held_until[name]
        if queue:
            self._grant(name, queue[0])
        else:
            del self._queues[name]

    def _grant(self, name: bytes, turn: trio.Event) -> None:
        turn.set()
        self._held_until[name] = self._clock.now() + UPDATE_HOLD
        self._start_timer()

    def _start_timer(self) -> None:
        if self._held_until and not self._has_timer:
            self._has_timer = True
            due = next(iter(self._held_until.values()))
            self._clock.call_at(due, partial(self._expire, due))

    def _expire(self, due: float) -> None:
        now = max(due, self._clock.now())
        expired = [name for name, until in self._held_until.items() if until <= now]
        for name in expired:
            self.end(name)
        self._has_timer = False
        self._start_timer()
