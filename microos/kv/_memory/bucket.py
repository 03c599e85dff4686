"""In-memory buckets, which delegate their operations to the node's `StoreDriver`.

Threads: any. Operations start in their caller's thread, and a bucket's attributes never change.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any, cast

from microos._base import limits
from microos._base.security.authorizer import Authorizer
from microos._base.types import Version
from microos._kernel.execution.handle import (
    Executor,
    checkpoint,
    current_front_end,
    in_caller,
    in_node,
    run_inline,
)
from microos._kernel.execution.portal.threads import may_operate
from microos._kernel.writes.combiner import not_written_error
from microos._kernel.writes.queue import Turn
from microos.errors import ConflictError, MicroosError, RejectedError, UncertainError
from microos.kv._bucket import Bucket, BucketOptions, is_guarded, is_visible, require_access
from microos.kv._bulk import BulkWrite, batches, bulk_operation_of
from microos.kv._caching.near_cache import NearCache
from microos.kv._durable.state_machine import DurableNames
from microos.kv._memory.coordinator import BeginOperation, StoreCoordinator
from microos.kv._memory.driver import StoreDriver
from microos.kv._memory.journal_view import ENTRY_MAX
from microos.kv._memory.mirror_reader import MirrorReader
from microos.kv._memory.update import RingUpdateTarget, write_of_update
from microos.kv._move_fence import MoveFences
from microos.ring.change import Outcome, build_entry, conditional_entry
from microos.ring.core import StoreCore
from microos.ring.entry import (
    CELERY_RESULTS,
    EVICTABLE,
    HEADER_SIZE,
    LEVEL_ONE,
    NO_VERSION,
    SEPARATOR,
    name_of,
    ttl_to_ms,
)
from microos.ring.get import UNDECIDED
from microos.ring.increment import NOT_AN_INTEGER, OVERFLOW, CounterValue
from microos.ring.messages import Increment
from microos.ring.ring import seed_of, slot_of
from microos.ring.scan import ScanPage

BUCKETS_MAX = 100
"""The maximum number of bucket names that `Kv.buckets` returns."""


class RingBucket[T](Bucket[T]):
    """A bucket that is replicated in memory on the ring."""

    def __init__(
        self,
        options: BucketOptions,
        driver: StoreDriver,
        access: Authorizer,
        durable: DurableNames,
        near_cache: NearCache,
        fences: MoveFences,
        *,
        evict: bool,
    ) -> None:
        super().__init__(options, driver.writes, driver.scheduler)
        self._driver = driver
        self._access = access
        self._durable = durable
        self._cache = near_cache
        self._fences = fences
        self._flags = EVICTABLE if evict or self.name == CELERY_RESULTS else 0
        self._is_guarded = is_guarded(self.name)
        self._seed = seed_of(self.name)
        self._prefix = name_of(self.name, b"")
        self._get_span = f"get {self.name}"
        self._plain_increment = self._increment_of(1, None)

    def _check(self, *operations: str) -> None:
        if self._access.guards_data or self._is_guarded:
            for operation in operations:
                require_access(self._access, operation, self.name)
        if self._is_affected_by_move():
            self._durable.require_in_place(self.name, is_on_engine=False)
        if self.name in self._durable.names:
            raise RejectedError(
                f"bucket {self.name!r} is durable; open it with durable=True, or choose a "
                "different name for the in-memory bucket",
                reason="bucket_kind",
            )

    def _is_affected_by_move(self) -> bool:
        return self.name in self._durable.markers or self.name in self._durable.moved

    async def _confirm(
        self, key: bytes, deadline: float, *, has_written: bool, consistency_one: bool = False
    ) -> None:
        """Raise if a move has made void what the owners of a key have answered."""
        # Level `one` has to work on a node that is cut off from all others, so it can't look.
        if not consistency_one and self._must_look():
            wait, slot = deadline - self._clock.now(), slot_of(self._seed, key)
            await in_node(self._fences.require_open(self.name, wait, slot, has_written=has_written))
        if self._is_affected_by_move():
            self._durable.confirm(self.name, is_on_engine=False, has_written=has_written)

    def _must_look(self) -> bool:
        return self._fences.must_look(self.name)

    def _may_have_moved(self) -> bool:
        """Return False if `_confirm` has nothing to do. It only saves time, so it calls little."""
        name, durable = self.name, self._durable
        return self._fences.must_look(name) or name in durable.markers or name in durable.moved

    def _invalidate(self, keys: Iterable[bytes]) -> None:
        """Drop keys from the near cache. Every write must call this, whatever its outcome."""
        if self._cache.is_enabled:
            self._cache.invalidate([self._prefix + key for key in keys])

    def _invalidate_prefix(self, prefix: bytes) -> None:
        if self._cache.is_enabled:
            self._cache.clear(self._prefix + prefix)

    @in_caller
    async def _read(self, key: bytes, consistency_one: bool, wait: float) -> bytes | None:
        self._check("kv.read")
        mirror = self._driver.mirror_reader
        if mirror is not None and mirror.is_available():
            await checkpoint()
            if entries := mirror.read(self._get_span, (self._prefix + key,)):
                if self._may_have_moved():
                    deadline = self._clock.now() + wait
                    await self._confirm(
                        key, deadline, has_written=False, consistency_one=consistency_one
                    )
                return entries[0]

        deadline = self._driver.deadline_after(wait)
        begin = self._read_starter(key, consistency_one, deadline)
        entry = await self._driver.run_on_path(
            StoreCoordinator.run,
            self._get_span,
            begin,
            deadline,
            consistency_one=consistency_one,
            is_get=True,
        )
        await self._confirm(key, deadline, has_written=False, consistency_one=consistency_one)
        assert entry is None or isinstance(entry, bytes)
        return entry

    @in_caller
    async def _read_all(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> Sequence[bytes | None]:
        self._check("kv.read")
        entries: list[Any] = []
        for start in range(0, len(keys), limits.KV_BULK_KEYS):
            batch = keys[start : start + limits.KV_BULK_KEYS]
            entries += await self._read_batch(batch, consistency_one, wait)
        return entries

    async def _read_batch(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> list[Any]:
        """Read keys in concurrent groups, and then reread those whose result was inconclusive."""
        deadline = self._driver.deadline_after(wait)
        mirror = self._driver.mirror_reader
        if mirror is not None and mirror.is_available():
            await checkpoint()
            if found := mirror.read(f"get_many {self.name}", [self._prefix + key for key in keys]):
                await self._confirm(
                    keys[0], deadline, has_written=False, consistency_one=consistency_one
                )
                return found

        slots_and_names = [(slot_of(self._seed, key), self._prefix + key) for key in keys]
        group_reads = []
        for start in range(0, len(slots_and_names), limits.KV_BATCH_MAX):
            group = slots_and_names[start : start + limits.KV_BATCH_MAX]
            group_reads.append(_group_read_starter(group, consistency_one, deadline))
        entries: list[Any] = []
        for group_entries in await self._run_reads(group_reads, consistency_one, deadline):
            entries += group_entries

        # A group leaves a key undecided if there is any doubt about it. A single read can resolve
        # that, with a Paxos round if necessary, and gets a timeout of its own.
        undecided = [index for index, entry in enumerate(entries) if entry is UNDECIDED]
        if undecided:
            reread_deadline = self._driver.deadline_after(wait)
            rereads = [
                self._read_starter(keys[index], consistency_one, reread_deadline)
                for index in undecided
            ]
            reread_entries = await self._run_reads(rereads, consistency_one, reread_deadline)
            for index, entry in zip(undecided, reread_entries, strict=True):
                entries[index] = entry
        await self._confirm(keys[0], deadline, has_written=False, consistency_one=consistency_one)
        return entries

    async def _run_reads(
        self, starters: Sequence[BeginOperation], consistency_one: bool, deadline: float
    ) -> list[Any]:
        """Run reads concurrently, and raise the first error if any of them fails."""
        results = await self._driver.run_on_path(
            StoreCoordinator.run_all,
            f"get_many {self.name}",
            starters,
            deadline,
            consistency_one=consistency_one,
        )
        for result in results:
            if isinstance(result, MicroosError):
                raise result
        return results

    def _read_starter(self, key: bytes, consistency_one: bool, deadline: float) -> BeginOperation:
        slot = slot_of(self._seed, key)
        name = self._prefix + key

        def begin(core: StoreCore, now: float) -> int:
            return core.get(slot, name, consistency_one=consistency_one, deadline=deadline, now=now)

        return begin

    @in_caller
    async def _write(
        self,
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        *,
        condition: Version | None,
        version: Version | None,
        consistency_one: bool,
        wait: float,
    ) -> Version:
        """Run one put, or a delete if `value` is None, and return the key's new version."""
        self._check("kv.write")
        deadline = self._driver.deadline_after(wait)
        if condition is None:
            begin = self._write_starter(key, value, ttl_ms, version, consistency_one, deadline)
        else:
            begin = self._conditional_write_starter(key, value, ttl_ms, condition, deadline)

        operation = "delete" if value is None else "put"
        size = len(value or b"")
        try:
            new_version = await self._driver.run_on_path(
                StoreCoordinator.run,
                f"{operation} {self.name}",
                begin,
                deadline,
                size,
                consistency_one=consistency_one,
            )
        except ConflictError:
            await self._confirm(
                key, deadline, has_written=False
            )  # The error tells of the key's state.
            raise
        except BaseException as error:
            self._keep_order_after(error)
            raise
        finally:
            self._invalidate((key,))  # Even a failed or cancelled write may have taken effect.
        await self._confirm(key, deadline, has_written=True, consistency_one=consistency_one)
        assert isinstance(new_version, int)
        return Version(new_version)

    @in_caller
    async def _write_all(
        self, values: Sequence[BulkWrite], ttl_ms: int, consistency_one: bool, wait: float
    ) -> Sequence[Version | MicroosError]:
        """Write one batch after another, and return each key's new version or error, in order."""
        self._check("kv.write")
        results: list[Any] = []
        for batch, size in batches(values, limits.KV_BULK_BYTES):
            deadline = self._driver.deadline_after(wait)  # The timeout applies to each batch.
            starters = [
                self._write_starter(
                    key,
                    value,
                    ttl_ms,
                    version=None,
                    consistency_one=consistency_one,
                    deadline=deadline,
                )
                for key, value in batch
            ]
            try:
                outcomes = await self._driver.run_on_path(
                    StoreCoordinator.run_all,
                    f"{bulk_operation_of(batch)} {self.name}",
                    starters,
                    deadline,
                    size,
                    consistency_one=consistency_one,
                )
                written = [
                    key
                    for (key, _), outcome in zip(batch, outcomes, strict=True)
                    if not isinstance(outcome, MicroosError)
                ]
                if written:
                    await self._confirm(
                        written[0], deadline, has_written=True, consistency_one=consistency_one
                    )
                results += outcomes
                self._writes.report_progress(size)
            except MicroosError as error:
                # Raising it would hide that the earlier batches may have been written.
                results += [error] * len(batch)
            except BaseException as error:
                self._keep_order_after(error)
                raise
            finally:
                # Even a failed or cancelled write may have taken effect.
                self._invalidate(key for key, _ in batch)
        return results

    def _write_starter(
        self,
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        version: Version | None,
        consistency_one: bool,
        deadline: float,
    ) -> BeginOperation:
        """Return the function that starts an unconditional write on whichever core runs it."""
        slot = slot_of(self._seed, key)
        name = self._prefix + key

        def begin(core: StoreCore, now: float) -> int:
            return core.put(
                slot,
                name,
                value,
                ttl_ms=ttl_ms,
                consistency_one=consistency_one,
                version=version,
                deadline=deadline,
                now=now,
                flags=self._flags,
            )

        return begin

    def _conditional_write_starter(
        self, key: bytes, value: bytes | None, ttl_ms: int, condition: Version, deadline: float
    ) -> BeginOperation:
        slot = slot_of(self._seed, key)
        name = self._prefix + key

        def begin(core: StoreCore, now: float) -> int:
            return core.write_if(
                slot,
                name,
                value,
                ttl_ms=ttl_ms,
                condition=condition,
                deadline=deadline,
                now=now,
                flags=self._flags,
            )

        return begin

    @in_caller
    async def _read_modify_write(
        self,
        key: bytes,
        change: Callable[[bytes | None], bytes],
        wait: float,
        run: Executor,
    ) -> None:
        """Atomically replace a key's entry with `change(entry)`, which `run` executes.

        This goes through the update combiner, which lets concurrent updates of a key share a write.
        """
        self._check("kv.write", "kv.read")
        slot = slot_of(self._seed, key)
        name = self._prefix + key
        driver = self._driver
        deadline = self._clock.now() + wait

        async def update_on_path(coordinator: StoreCoordinator) -> None:
            target = RingUpdateTarget(coordinator, f"update {self.name}", slot, name, self._flags)
            scheduler = coordinator.scheduler
            time_left = deadline - self._clock.now()
            await driver.updates.update(scheduler, name, target, change, time_left, run=run)

        # Unless `change` runs inline, the update needs an event loop: a thread that ran the
        # application's function itself couldn't give up at the deadline.
        needs_loop = run is not run_inline
        try:
            await driver.run_on_path(update_on_path, needs_loop=needs_loop)
        except Exception as error:
            if not isinstance(error, MicroosError):  # It tells of what `change` has found.
                await self._confirm(key, deadline, has_written=False)
            raise
        finally:
            self._invalidate((key,))  # Even a failed or cancelled update may have taken effect.
        await self._confirm(key, deadline, has_written=True)

    @in_caller
    async def _increment(
        self, key: str | bytes, encoded_key: bytes, amount: int, ttl: float | None, wait: float
    ) -> int:
        """Have the key's coordinator add `amount` to a counter, and return the new total."""
        self._check("kv.write", "kv.read")  # The total reveals the value.

        slot = slot_of(self._seed, encoded_key)
        name = self._prefix + encoded_key
        increment = self._increment_of(amount, ttl)
        deadline = self._driver.deadline_after(wait)

        def begin(core: StoreCore, now: float) -> int:
            return core.increment(slot, name, increment, deadline=deadline, now=now)

        try:
            counter = await self._driver.run_on_path(
                StoreCoordinator.run, f"incr {self.name}", begin, deadline
            )
        except (RejectedError, UncertainError) as error:
            explained = self._increment_error(key, error)
            try:
                raise explained from explained.__cause__
            finally:
                del explained  # Its traceback leads back to this frame.
        finally:
            self._invalidate((encoded_key,))
        await self._confirm(encoded_key, deadline, has_written=True)
        assert isinstance(counter, CounterValue)
        return counter.value

    def _increment_of(self, amount: int, ttl: float | None) -> Increment:
        # An explicit TTL replaces the counter's. The bucket's default only applies if it has none.
        ttl_ms = ttl_to_ms(ttl or self._ttl)
        return Increment(
            amount, ttl_ms, keeps_expiry=ttl is None, is_evictable=self._flags == EVICTABLE
        )

    def _increment_error(self, key: str | bytes, error: MicroosError) -> Exception:
        """Return what `incr` raises for an error of the store, which may be that error."""
        where = f"bucket {self.name!r}, key {key!r}"
        if isinstance(error, UncertainError):
            uncertain = UncertainError(
                f"{where}: the increment was sent but not confirmed, so it may or may not have "
                "been applied; a retry may count it twice",
                reason=error.reason,
            )
            uncertain.__cause__ = error
            return uncertain
        if error.reason == OVERFLOW:
            # `update` also raises `TypeError` for a sum that can't be encoded.
            return TypeError(f"{where}: {error}")
        if error.reason == NOT_AN_INTEGER:
            return RejectedError(f"{where}: {error}")
        return error

    # Writes in place. They make the same checks as a request, before and after.

    def _mirror_for_writes(self, *operations: str) -> MirrorReader | None:
        """Return the member's table if a write in place is worth trying, after `_check`."""
        mirror = self._driver.mirror_reader
        # A thread that mustn't write gets the right error from the request that it tries instead.
        if mirror is None or not mirror.is_available() or not may_operate():
            return None
        self._check(*operations)
        return mirror

    def _keep_order_after(self, error: BaseException) -> None:
        """Keep a put that was cancelled, or may be retried, from overwriting later writes."""
        # Its version comes from our clock, but those of a segment date from when it was opened. The
        # put would end the segment by arriving. As long as it hasn't, we have to do that.
        mirror = self._driver.mirror_reader
        is_undecided = isinstance(error, UncertainError) or not isinstance(error, Exception)
        if is_undecided and mirror is not None and mirror.is_available():
            mirror.end_segment()

    def _write_in_place(
        self,
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        condition: Version | None,
        consistency_one: bool,
        wait: float,
    ) -> Awaitable[Version] | None:
        mirror = self._mirror_for_writes("kv.write")
        if mirror is None or (value is not None and len(value) > ENTRY_MAX):
            return None
        if condition is None:
            flags = self._flags | LEVEL_ONE if consistency_one else self._flags
            entry = build_entry(NO_VERSION, value, ttl_ms, flags)
        else:
            entry = conditional_entry(value, ttl_ms, self._flags, keeps_expiry=False)
        span_name = f"delete {self.name}" if value is None else f"put {self.name}"
        outcome = self._append(mirror, span_name, key, entry, condition, None)
        return None if outcome is None else self._conclude(key, outcome, consistency_one, wait)

    def _increment_in_place(
        self, key: str | bytes, encoded_key: bytes, amount: int, ttl: float | None, wait: float
    ) -> Awaitable[int] | None:
        mirror = self._mirror_for_writes("kv.write", "kv.read")
        if mirror is None:
            return None
        is_plain = amount == 1 and ttl is None  # This only saves time.
        increment = self._plain_increment if is_plain else self._increment_of(amount, ttl)
        outcome = self._append(mirror, f"incr {self.name}", encoded_key, b"", None, increment)
        if outcome is None:
            return None
        if isinstance(outcome, CounterValue):
            return self._conclude(encoded_key, outcome.value, False, wait)
        assert isinstance(outcome, MicroosError)
        return self._conclude(encoded_key, self._increment_error(key, outcome), False, wait)

    async def _replace_in_place(
        self, key: bytes, change: Callable[[bytes | None], bytes], turn: Turn, run: Executor
    ) -> bool:
        """Make one attempt. After a conflict, the key's coordinator gives each update its turn."""
        mirror = self._mirror_for_writes("kv.write", "kv.read")
        name = self._prefix + key
        if mirror is None or not mirror.accepts(self._prefix, name):
            return False
        front_end = current_front_end.get()
        is_inline = run is run_inline
        if not (
            is_inline or (front_end and (front_end.is_blocking or front_end.owns_running_loop()))
        ):
            return False  # The function belongs to another event loop.

        # Yield first, so that no other task of this loop comes between the read and the write.
        if front_end is None or not front_end.is_blocking:
            await checkpoint()
        span_name = f"update {self.name}"
        started_at = self._clock.now()
        deadline = started_at + turn.timeout
        entries = mirror.read(span_name, (name,))
        if entries is None or len(entries[0] or b"") > ENTRY_MAX:
            return False

        compute: Callable[[], bytes] = partial(copy_context().run, change, entries[0])
        try:
            after = compute() if is_inline else front_end.call_function(compute, turn.timeout)
        except Exception:
            await self._confirm(key, deadline, has_written=False)
            raise
        if after is None or self._clock.now() >= deadline:
            raise not_written_error(turn.timeout)

        value, ttl_ms, condition, keeps_expiry = write_of_update(entries[0], after)
        entry = conditional_entry(value, ttl_ms, self._flags, keeps_expiry=keeps_expiry)
        outcome = None
        if self._mirror_for_writes("kv.write"):  # The caller's rights or time may have run out.
            outcome = self._append(mirror, span_name, key, entry, condition, None)
        if outcome is None or isinstance(outcome, ConflictError):
            turn.deduct(self._clock.now() - started_at)
            return False
        if isinstance(outcome, MicroosError):
            raise outcome
        if self._may_have_moved():
            await self._confirm(key, deadline, has_written=True)
        return True

    def _append(
        self,
        mirror: MirrorReader,
        span_name: str,
        key: bytes,
        entry: bytes,
        condition: Version | None,
        increment: Increment | None,
    ) -> Outcome | None:
        prefix = self._prefix
        try:
            return mirror.write(span_name, prefix, prefix + key, entry, condition, increment)
        finally:
            if self._cache.is_enabled:
                self._invalidate((key,))  # Even an interrupted write may have taken effect.

    async def _conclude(
        self, key: bytes, outcome: object, consistency_one: bool, wait: float
    ) -> Any:
        """Return the outcome of a write in place, or raise it."""
        # An event loop only yields now that the encoded value is gone. Before the write, a burst
        # would pile up its copies outside the bounds of the write queue.
        front_end = current_front_end.get()
        if front_end is None or not front_end.is_blocking:
            await checkpoint()

        if isinstance(outcome, Exception):
            try:
                if isinstance(outcome, ConflictError):  # It tells of the key's state.
                    await self._confirm(key, self._clock.now() + wait, has_written=False)
                raise outcome
            finally:
                del outcome  # Its traceback leads back to this frame.
        if self._may_have_moved():
            deadline = self._clock.now() + wait
            await self._confirm(key, deadline, has_written=True, consistency_one=consistency_one)
        return outcome

    async def _scan_page(self, prefix: bytes, after: bytes, wait: float) -> ScanPage:
        """Threads: node only."""
        self._check("kv.read")
        name_prefix = self._prefix + prefix
        after_name = self._prefix + after if after else b""
        deadline = self._driver.deadline_after(wait)

        def begin(core: StoreCore, now: float) -> int:
            return core.scan(name_prefix, after_name, deadline=deadline, now=now)

        page = await self._driver.run(f"scan {self.name}", begin, deadline)
        await self._confirm(after, deadline, has_written=False)
        assert isinstance(page, ScanPage)
        keys = [name.removeprefix(self._prefix) for name in page.names]
        return ScanPage(keys, page.is_last)

    async def _wait_for_newer(self, key: bytes, known: bytes) -> bytes:
        """Threads: node only."""
        self._check("kv.read")
        slot = slot_of(self._seed, key)
        name = self._prefix + key
        return await self._driver.wait_for_newer(slot, name, known[:HEADER_SIZE])


class MovingBucket[T](RingBucket[T]):
    """The cluster's end of a move, which answers while the application's handles refuse to."""

    def _is_affected_by_move(self) -> bool:
        return False

    def _must_look(self) -> bool:
        return False


class InternalBucket[T](RingBucket[T]):
    """One of the platform's own buckets. The feature that uses it authorizes its callers."""

    def _check(self, *operations: str) -> None:
        pass

    def _must_look(self) -> bool:
        return False

    def _kind(self, operations: str) -> None:
        """Exempt the platform's writes from being refused."""


def _group_read_starter(
    slots_and_names: list[tuple[int, bytes]], consistency_one: bool, deadline: float
) -> BeginOperation:
    def begin(core: StoreCore, now: float) -> int:
        return core.get_many(
            slots_and_names, consistency_one=consistency_one, deadline=deadline, now=now
        )

    return begin


async def find_buckets(driver: StoreDriver, access: Authorizer, deadline: float) -> list[str]:
    """Return the first names of the in-memory buckets that the current actor may read.

    Threads: node only.
    """

    def scan(after: bytes, core: StoreCore, now: float) -> int:
        return core.scan(b"", after, deadline=deadline, now=now)

    visible: list[str] = []
    after = b""
    while len(visible) < BUCKETS_MAX:
        page = cast(ScanPage, await driver.run("find buckets", partial(scan, after), deadline))
        buckets = sorted({name.partition(SEPARATOR)[0] for name in page.names})
        visible += [bucket for bucket in map(bytes.decode, buckets) if is_visible(access, bucket)]
        if page.is_last:
            break
        if buckets:
            after = buckets[-1] + b"\1"  # The separator is 0, so this skips its other keys.
    return visible
