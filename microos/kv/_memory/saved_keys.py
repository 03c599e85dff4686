"""Restores the replicas that this node's previous process has left in its mirror (`mirror.py`).

    load the mirror ─▶ offer it ─▶ the leader commits `RestoreOwners` ─▶ remove the file, and serve

A mirror is trusted if it was sealed or synced, or if the operating system can't have lost a write.
The ring names its owner by boot ID, and so does a mirror. One from any earlier run is therefore
never used, even if it comes back with a copy of the directory. Whether the replicas are recent
enough depends on which other owners return, so the leader decides that (`ring/restoration.py`).

A killed process may have left a segment of the journal open (`journal.py`), and workers go on
writing to it. We end it before we load anything, and take its records along.

While the member is loading, it announces that, so that the leader doesn't give the slots up and
operations wait instead of failing. If anything is missing or damaged, it withdraws the
announcement, and joins the ring empty, as it does after any crash.

Keys that no longer fit into memory would kill one process after another, and a process that is
killed can't say why. So each one records its attempt before it loads anything, and clears the
record once it has survived. After `ATTEMPTS_MAX` deaths in a row, the keys are given up.

An exception says nothing against the keys, unless it is a `MemoryError` or comes from a damaged
file. It ends the process without counting as a death, and leaves the mirror to the next one.

Threads: node only.
"""

import errno
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from math import inf

import trio
from msgspec.structs import replace

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.process import platform
from microos._base.telemetry.log_record import log_event
from microos._base.timing.hlc import COUNTER_BITS
from microos._base.types import unpack_position
from microos._kernel.kernel import Kernel
from microos._kernel.storage.files import storage_error
from microos._kernel.storage.tables import TABLE_PREFIX
from microos.errors import NoQuorumError, RemoteProtocolError
from microos.kv._memory.driver import StoreDriver
from microos.kv._memory.handover import count_application_keys
from microos.kv._memory.journal import recover
from microos.kv._memory.mirror import LARGE_STORE, tables_of
from microos.raft.entry import InitialCluster
from microos.ring.mirror import (
    FORMAT_6_HEADER,
    HEADER,
    LoadedReplicas,
    MirrorHeader,
    SavedReplicas,
    decode_header,
    fill,
    newest_stamp,
    only_current_owner,
)
from microos.ring.replica import Replica
from microos.ring.ring import ReplicaOwner
from microos.ring.store import EntryStore

TIME_SLICE = 0.01
"""Seconds for which loading may occupy the event loop at a time."""

ATTEMPTS_MAX = 4
"""How many processes in a row may die with the saved keys before the next starts without them."""

SURVIVAL_TIME = 30.0
"""Seconds after restoring a large store during which a death counts as a failed attempt."""

ACCESS_ERRORS = (errno.EMFILE, errno.ENFILE, errno.EACCES, errno.EPERM)
"""These keep a process from reading a file that may well be intact."""

STOP_ADVICE = (
    "stop the server with SIGTERM before you reboot or move its directory, and use durable "
    "buckets for what must survive a power cut"
)
MEMORY_ADVICE = "if memory has run out, raise the process's memory limit or lower kv.memory"
LOSS_ADVICE = "`microos doctor` says whether any keys have been lost"


class UnusableMirrorError(Exception):
    """The previous run's mirror can't be loaded, or may lack a write. The message says why."""

    def __init__(self, reason: str, advice: str = STOP_ADVICE) -> None:
        super().__init__(reason)
        self.advice = advice


class SavedKeys:
    """Restores the replicas of the previous run.

    Args:
        on_loaded: Called with the loaded keys, before they are offered to the leader.
    """

    def __init__(
        self,
        kernel: Kernel,
        driver: StoreDriver,
        on_loaded: Callable[[EntryStore], Awaitable[None]],
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        assert driver.mirror is not None
        assert kernel.runtime.tables is not None
        self._tables = kernel.runtime.tables
        self._driver = driver
        self._mirror = driver.mirror
        self._on_loaded = on_loaded
        self._ring_changed = ResettableEvent()
        self._may_stop = trio.Event()
        """Set once the restore has ended, or only waits for other nodes."""
        if kernel.local.has_saved_keys:
            kernel.ring.on_change(self._ring_changed.set)
            kernel.tasks.on_start(self._restore)
            kernel.shutdown.on_stop(self._finish_restore)
        else:
            self._record_attempts(0)  # They were about keys that are gone.

    async def _finish_restore(self, deadline: float) -> None:
        """Delay an early shutdown, so that a mirror that wasn't sealed gets sealed now."""
        with self._clock.timeout_at(deadline), self._kernel.quorum_check.until_cluster_gone():
            await self._kernel.readiness.wait_ready()
        if self._kernel.readiness.is_ready:
            with self._clock.timeout_at(deadline):
                await self._may_stop.wait()
        self._record_attempts(0)  # A graceful stop is no death, however early it comes.

    async def _restore(self) -> None:
        """Load the previous run's keys and take its place in the ring, or else start empty."""
        await self._kernel.readiness.wait_ready()  # Only then is the ring known to be the latest.
        try:
            await self._restore_and_survive()
        except BaseException as error:  # If another task has raised, this one is cancelled.
            if not isinstance(error, MemoryError):
                self._record_attempts(0)
            raise
        self._record_attempts(0)

    async def _restore_and_survive(self) -> None:
        replica = self._driver.core.replica
        try:
            owner = self._former_owner()
            if not await self._take_over(owner, replica, await self._load(owner, replica)):
                return
        except UnusableMirrorError as error:
            self._start_empty(error)
        else:
            keys = count_application_keys(replica.store)
            log_event(self._kernel.telemetry.emit, "info", "kv.keys_restored", keys=keys)
        # The leader holds the slots for this node for as long as it announces saved keys.
        self._kernel.members.adverts.withdraw_saved_keys()
        self._may_stop.set()

        # Keys that barely fit only become fatal once the application is at work. A few small ones
        # can't be the cause of that, so they outlast any number of crashes.
        if self._driver.core.replica.store.size > LARGE_STORE:
            await self._clock.sleep(SURVIVAL_TIME)

    def _record_attempts(self, count: int) -> None:
        # Restore the keys even if this fails. The mirror will report the unwritable directory.
        with suppress(OSError):
            self._tables.set_restore_attempts(count)

    def _start_empty(self, error: UnusableMirrorError) -> None:
        replica = self._driver.core.replica
        replica.loaded = None
        self._mirror.follow(replica)
        self._mirror.remove_tables_except(replica.me)
        log_event(
            self._kernel.telemetry.emit,
            "warning",
            "kv.saved_keys_discarded",
            reason=str(error),
            advice=f"this node starts without in-memory keys; {error.advice}",
        )

    def _former_owner(self) -> ReplicaOwner:
        """Return this node's latest process in the ring, or raise if it owns nothing any longer."""
        kernel = self._kernel
        if not kernel.settings.ring.participate:
            raise UnusableMirrorError("ring.participate has been turned off", LOSS_ADVICE)
        ring, state = kernel.ring.current()
        if kernel.node_id in state.newest:
            _, boot = state.newest[kernel.node_id]
            owner = ReplicaOwner(kernel.node_id, boot)
            if owner in ring.holdings:
                return owner
        raise UnusableMirrorError("the ring has gone on without this node", LOSS_ADVICE)

    def _require_same_timeline(self, owner: ReplicaOwner, saved: SavedReplicas | None) -> None:
        """Raise if other nodes may have owned the keys since, without the ring showing it."""
        kernel = self._kernel
        ring, _ = kernel.ring.current()
        if saved is None:
            if only_current_owner(ring) != owner:
                raise UnusableMirrorError("other nodes have taken over the ring", LOSS_ADVICE)
            return
        # A recovery continues from one node's log, which may lack any number of ring changes.
        # An observer has no log, and only knows its epoch from what the other members announce.
        identity = kernel.local.files.identity
        epoch, _ = unpack_position(saved.revision)
        later = kernel.finder.in_later_epoch(InitialCluster(identity.cluster, epoch))
        if identity.epoch > epoch or later or saved.revision > ring.revision:
            raise UnusableMirrorError(
                "the cluster has been recovered from one node's log, which can't prove that the "
                "keys are up to date",
                LOSS_ADVICE,
            )

    async def _load(self, owner: ReplicaOwner, replica: Replica) -> LoadedReplicas:
        """Load the former owner's mirror, and advance the replica's clock past it."""
        self._mirror.remove_tables_except(owner)  # Each crash during a restore leaves a copy.
        deaths = self._tables.restore_attempts()
        if deaths >= ATTEMPTS_MAX:
            raise UnusableMirrorError(
                f"{deaths} processes in a row have died while restoring the keys, or soon after",
                MEMORY_ADVICE,
            )
        self._record_attempts(deaths + 1)
        store, saved = loaded = await self._read(owner)

        # New writes must get later timestamps than the restored ones, and than any promise.
        stamp = max(newest_stamp(store), saved.stamp if saved else 0)
        try:
            replica.stamps.observe(stamp, self._clock.now())
        except RemoteProtocolError as error:  # A faulty peer has pushed them up to the limit.
            raise UnusableMirrorError(f"the keys' versions are too far ahead: {error}") from error

        # On a tmpfs, a second file counts against the memory limit. If it may not fit, remove the
        # old one first, although a crash in between would lose the keys. We can't see every limit,
        # so we also do that if the previous process has died with these keys.
        if self._tables.is_in_memory():
            file_size = 2 * store.size  # Half-empty pages can double the size.
            is_suspect = deaths > 0 and store.size > LARGE_STORE
            if is_suspect or platform.spare_memory() < file_size:
                self._mirror.has_room_for_two_tables = False
        return loaded

    async def _read(self, owner: ReplicaOwner) -> LoadedReplicas:
        store = EntryStore(self._kernel.settings.kv.memory)
        try:
            name, header, contents = await self._open_mirror(owner)
            self._require_same_timeline(owner, header.replicas)
            # Workers may have been writing in place until now.
            newer = await self._kernel.runtime.work(partial(recover, self._tables, name, contents))
            skew = 0.0 if header.replicas is None else await self._voters_skew()
            # Read in this thread. glibc gives each thread its own heap, so the memory of a value
            # that another had allocated wouldn't be reused when we overwrite the key.
            now = self._clock.now()
            owner_now = self._time_on(header, skew)
            await self._run_steps(fill(store, newer, owner_now=owner_now, now=now))
            await self._run_steps(fill(store, contents, owner_now=owner_now, now=now))
        except (OSError, RemoteProtocolError) as error:
            if isinstance(error, OSError) and error.errno in ACCESS_ERRORS:
                raise storage_error(error, f"{TABLE_PREFIX}*") from error
            raise UnusableMirrorError(f"the file can't be used: {error}") from error
        except MemoryError:
            # Reporting needs memory too, so raise below, once no traceback holds on to the store.
            del store
        else:
            return LoadedReplicas(store, header.replicas)
        raise UnusableMirrorError("the keys don't fit into memory", MEMORY_ADVICE)

    async def _open_mirror(
        self, owner: ReplicaOwner
    ) -> tuple[str, MirrorHeader, Mapping[bytes, bytes]]:
        """Return the former owner's table and its name, or raise if it may lack any write."""
        names = tables_of(owner, self._tables)
        if not names:
            raise UnusableMirrorError("the file is from another run than the last one")
        # Any further table is a newer one that was to replace the first.
        contents, is_latest = await self._kernel.runtime.work(partial(self._tables.load, names[0]))

        encoded_header = contents.get(HEADER) or contents.get(FORMAT_6_HEADER)
        if encoded_header is None:
            raise UnusableMirrorError("the file is incomplete")
        header = decode_header(encoded_header)
        if header.is_synced and not is_latest:  # Its process has written nothing since.
            header = replace(header, is_sealed=True)
        if not (header.is_sealed or is_latest):
            raise UnusableMirrorError(
                "the file wasn't closed, and may have missed writes, because it is a copy, or "
                "there may have been a reboot or a remount"
            )
        return names[0], header, contents

    async def _voters_skew(self) -> float:
        """Return by how many seconds the voters' wall clocks may be ahead of this node's."""
        try:
            earliest, doubt = await self._kernel.wall_clocks.compare()
        except NoQuorumError:
            return -inf
        return earliest + doubt

    def _time_on(self, header: MirrorHeader, voters_skew: float) -> float | None:
        """Return what the former owner's clock would read now, if that can be known."""
        if not header.is_sealed:  # It is only trusted without a reboot, so the timer has run on.
            return header.now + self._clock.timer() - header.timer
        # The machine may have rebooted, so only the wall clock can tell how much time has passed.
        downtime = self._clock.wall() - header.wall
        if header.replicas is not None:
            # If our clock has been set back, our keys would outlive their other replicas, or else
            # expire at once and take those with them. So ask the voters too. The version clock
            # followed the fastest clock in the cluster, so their skew doesn't count as downtime.
            stopped_at = max(header.wall, (header.replicas.stamp >> COUNTER_BITS) / 1000.0)
            downtime = max(downtime, self._clock.wall() + voters_skew - stopped_at)
        if downtime >= 0.0:
            return header.now + downtime
        log_event(
            self._kernel.telemetry.emit,
            "warning",
            "kv.downtime_unknown",
            advice=(
                "the wall clock is earlier than when the keys were saved, so those with a TTL "
                "have been dropped; synchronize the clock before the application starts"
            ),
        )
        return None

    async def _run_steps(self, steps: Iterator[None]) -> None:
        """Exhaust `steps`, letting the node's other tasks run now and then."""
        pause_at = self._clock.now() + TIME_SLICE
        for _ in steps:
            if self._clock.now() >= pause_at:
                await trio.lowlevel.checkpoint()
                pause_at = self._clock.now() + TIME_SLICE

    async def _take_over(
        self, owner: ReplicaOwner, replica: Replica, loaded: LoadedReplicas
    ) -> bool:
        """Offer the loaded keys, and return whether this process has then replaced `owner`."""
        await self._on_loaded(loaded.store)
        if replica.is_frozen:
            return False  # The stop hasn't waited for us, so the file stays for the next process.
        replica.loaded = loaded
        self._mirror.follow(replica)
        await self._mirror.finish_draft()
        self._kernel.members.adverts.offer_saved_keys(owner.boot)
        if loaded.saved is not None:
            self._may_stop.set()  # The other owners may take a long time.

        # The replica switches to the loaded store once the ring names this process.
        while replica.loaded is not None:
            if self._former_owner() != owner or replica is not self._driver.core.replica:
                raise UnusableMirrorError("the ring has gone on without this node", LOSS_ADVICE)
            self._require_same_timeline(owner, loaded.saved)
            self._ring_changed.clear()
            await self._ring_changed.wait()
        return True
