"""Buckets that the `kv.backend` and `kv.backends` settings assign to an external engine.

    bucket ─▶ authorize ─▶ `EngineClient` ─▶ the engine

The platform's own buckets always stay in the cluster, so that monitoring keeps working while an
engine is down.

Updates are compare-and-set loops (`_kernel/writes/combiner.py`), and watches poll.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from itertools import count
from typing import Any, cast

import msgspec

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos._base.security.policy import RESERVED_PREFIXES
from microos._base.timing.backoff import Backoff
from microos._base.types import Version
from microos._kernel.calls.data_path import DataPath
from microos._kernel.execution.handle import Executor, in_caller, in_node, run_inline
from microos._kernel.kernel import Kernel
from microos._kernel.writes.queue import WriteQueue
from microos.errors import (
    MicroosError,
    RejectedError,
    UnavailableError,
)
from microos.kv._bucket import Bucket, BucketOptions, is_guarded, is_visible, require_access
from microos.kv._bulk import BulkWrite, batches, bulk_operation_of
from microos.kv._durable.state_machine import DurableNames
from microos.kv._durable.store import DurableStore
from microos.kv._engines.backend import COUNTER_MAX, BackendResult, missing_marker_error
from microos.kv._engines.client import (
    EngineClient,
    EngineRead,
    EngineRequest,
    EngineScan,
    EngineWrite,
    has_failed,
    marker_of,
)
from microos.kv._engines.markers import BucketMarkers
from microos.kv._engines.primaries import LOG_WAIT, Primaries
from microos.kv._memory.driver import StoreDriver, create_write_queue
from microos.kv._move_fence import MoveFences
from microos.ring.entry import (
    NO_VERSION,
    VERSION_SIZE,
    expiry_of,
    is_tombstone,
    ttl_to_ms,
    value_of,
    version_of,
    version_to_int,
)
from microos.ring.scan import ScanPage

_logger = logging.getLogger("microos.kv")

WATCH_BACKOFF = Backoff(0.005, 0.5)
"""The delays between a watch's polls. They start short, because `cached` watches its claims."""


class BucketEngines:
    """Assigns a node's buckets to engines.

    Raises:
        SettingsError: If a backend is invalid.
    """

    def __init__(
        self, kernel: Kernel, driver: StoreDriver, primaries: Primaries, declared: DurableNames
    ) -> None:
        self.kernel = kernel
        self._primaries = primaries
        self._declared = declared
        self._settings_by_url: dict[str, list[str]] = {}
        self._users_by_url: dict[str, tuple[object, list[str]]] = {}
        """The last result of `_users_of`, after the `DurableNames.markers` that it is for."""
        self.driver = driver
        self.awaits_log = True
        """Whether operations still wait for this node's first copy of the locations."""
        self._has_reported_near_cache = False
        self._clients_by_url: dict[str, EngineClient] = {}
        self._routes: list[tuple[str, EngineClient | None]] = []
        """Each `fnmatch` pattern and its engine client, with the most specific pattern first."""
        self.writes: dict[EngineClient, WriteQueue] = {}
        """Each engine has a queue of its own, so that its outage doesn't hold up the others."""
        self.markers: dict[EngineClient, BucketMarkers] = {}
        self.fences: dict[EngineClient, MoveFences] = {}

        settings = kernel.settings.kv
        for assignment in sorted(settings.backends, key=_precedence):
            pattern, _, url = assignment.partition("=")
            self._add_route(f"kv.backends[{pattern!r}]", pattern, url)
        self._add_route("kv.backend", "*", settings.backend or "cluster")

    def _add_route(self, setting: str, pattern: str, url: str) -> None:
        # Only `*` is a wildcard in the settings, so escape the others that `fnmatch` knows.
        escaped = pattern.replace("[", "[[]").replace("?", "[?]")
        engine_client = self._client_for_url(setting, url)
        self._routes.append((escaped, engine_client))
        if engine_client is not None and engine_client not in self.writes:
            queue = create_write_queue(self.kernel, setting)
            self.writes[engine_client] = queue
            markers = self.markers[engine_client] = BucketMarkers(engine_client)
            self.fences[engine_client] = MoveFences(self.kernel, markers.has_fence)

    def _client_for_url(self, setting: str, url: str) -> EngineClient | None:
        if url == "cluster":
            return None
        self._settings_by_url.setdefault(url, []).append(setting)
        if url not in self._clients_by_url:
            acceptance = "microos kv move BUCKET engine --discard"
            primary = self._primaries.check_for(partial(self._users_of, url), acceptance)
            self._clients_by_url[url] = EngineClient(self.kernel, setting, url, primary)
        engine_client = self._clients_by_url[url]
        self.kernel.engines.add(setting, url, engine_client.backend.ping)
        return engine_client

    def _users_of(self, url: str) -> list[str]:
        """Return the names of a URL's records of timelines (`primaries.py`). Threads: any."""
        markers = self._declared.markers
        known_markers, users = self._users_by_url.get(url, (None, []))
        if known_markers is not markers:
            # A bucket goes by its marker, so a move to another server leaves its record behind.
            users = [f"setting {xxh3(each.encode()):x}" for each in self._settings_by_url[url]]
            users += [
                f"bucket {version.hex()}"
                for name, version in markers.items()
                if self.engine_client_of(name) is self._clients_by_url[url]
                and version != NO_VERSION  # Every bucket without data has that one.
            ]
            self._users_by_url[url] = markers, users
        return users

    def engine_client_of(self, bucket: str) -> EngineClient | None:
        """Return the client of the engine that stores a bucket, or None if the cluster does."""
        if isinstance(bucket, str) and not bucket.startswith(RESERVED_PREFIXES):
            for pattern, engine_client in self._routes:
                if fnmatchcase(bucket, pattern):
                    return engine_client
        return None

    def is_external(self, bucket: str) -> bool:
        return self.engine_client_of(bucket) is not None

    def bucket(
        self,
        options: BucketOptions,
        store: DurableStore | None,
        durable: bool,
        evict: bool = False,
        near_cache: bool = False,
    ) -> EngineBucket[Any]:
        """Return an external bucket. Only a move passes no `store` to check its location with."""
        engine_client = self.engine_client_of(options.name)
        assert engine_client is not None
        if near_cache and not self._has_reported_near_cache:
            self._has_reported_near_cache = True
            _logger.warning(
                "near_cache=True has no effect on an external engine, so every read of %r goes to "
                "the server; to cache it, keep the bucket in the cluster with kv.backends",
                options.name,
            )
        return EngineBucket(options, self, engine_client, store, durable=durable, evict=evict)

    async def find_buckets(
        self, recorded: Mapping[str, bytes], wait: float, problems: list[str] | None = None
    ) -> list[str]:
        """Return the names of the non-empty external buckets that the current actor may read.

        Args:
            recorded: `DurableNames.markers`. A bucket whose data is lost doesn't count as empty.
            problems: If given, skip each engine that fails, and append its error to this list. Each
                engine then gets a share of `wait`, so that a hung one leaves time for the others.
        """
        request = EngineScan(bucket="", is_durable=False, prefix=b"", after=b"")
        engine_clients = dict.fromkeys(client for _, client in self._routes if client is not None)
        wait_per_engine = wait if problems is None else wait / (len(engine_clients) + 1)
        buckets: list[str] = []
        for engine_client in engine_clients:
            own = {
                name: version
                for name, version in recorded.items()
                if self.engine_client_of(name) is engine_client
            }
            try:
                encoded_names = _checked(await engine_client.run(None, request, wait_per_engine))
                buckets += await self.markers[engine_client].missing(own, wait_per_engine)
            except MicroosError as error:
                if problems is None:
                    raise
                problems.append(str(error))
                continue
            names = [name.decode(errors="replace") for name in encoded_names]
            # An engine may still hold the keys of a bucket that the settings now put elsewhere.
            buckets += [name for name in names if self.engine_client_of(name) is engine_client]
        return [name for name in buckets if is_visible(self.kernel.access, name)]

    async def lost_buckets(self, declared: DurableNames, wait: float) -> list[str]:
        """Return the durable buckets whose engines respond, but don't have their data."""
        lost = []
        for engine_client, markers in self.markers.items():
            own = {
                name: version
                for name, version in declared.markers.items()
                if self.engine_client_of(name) is engine_client
            }
            with suppress(MicroosError):  # The health checks report an engine that is down.
                missing = await markers.missing(own, wait / len(self.markers))
                # A move changes the marker, and may have begun or ended while we were asking.
                lost += [
                    name
                    for name in missing
                    if declared.location_of(name) == markers.kind
                    and declared.markers.get(name) == own[name]
                ]
        return sorted(lost)


def _precedence(assignment: str) -> tuple[bool, int]:
    """Order `PATTERN=URL` items: exact names first, and then the patterns with the most text."""
    pattern, _, _ = assignment.partition("=")
    literal_length = len(pattern.replace("*", ""))
    return "*" in pattern, -literal_length


def _checked(results: list[BackendResult]) -> list[Any]:
    """Return the results, or raise the first error among them."""
    for result in results:
        if isinstance(result, MicroosError):
            raise result
    return results


class EngineBucket[T](Bucket[T]):
    """A bucket on an external engine. Every operation goes to the key's primary."""

    def __init__(
        self,
        options: BucketOptions,
        engines: BucketEngines,
        engine_client: EngineClient,
        store: DurableStore | None,
        *,
        durable: bool,
        evict: bool,
    ) -> None:
        super().__init__(options, engines.writes[engine_client], engines.driver.scheduler)
        self._kernel = engines.kernel
        self._driver = engines.driver
        self._engine_client = engine_client
        self._markers = engines.markers[engine_client]
        self._fences = engines.fences[engine_client]
        self._engines = engines
        self._store = store
        self.marker_of_move: bytes | None = None
        """The marker to require if there is no `store` to look it up in."""
        self._is_durable = durable
        self._end_of_move = None if durable else True
        """For `require_in_place`. A durable bucket ignores where an in-memory namesake went."""
        self._is_evictable = evict
        self._is_guarded = is_guarded(self.name)

    def _check(self, operation: str) -> None:
        if self._kernel.access.guards_data or self._is_guarded:
            require_access(self._kernel.access, operation, self.name)

    def _span(self, operation: str) -> Any:
        driver = self._driver
        return driver.recorder.span("store", f"{operation} {self.name}", durations=driver.durations)

    # `ResultCache` uses these methods of the near cache, which an external bucket doesn't have.
    def _get_cached(self, key: bytes) -> None: ...
    def _invalidate(self, keys: Iterable[bytes]) -> None: ...
    def _invalidate_prefix(self, prefix: bytes) -> None: ...

    def _run(self, operation: str, request: EngineRequest, wait: float) -> Awaitable[list[Any]]:
        return self._kernel.paths.run(self._run_on_path, operation, request, wait)

    async def _run_on_path(
        self, path: DataPath | None, operation: str, request: EngineRequest, wait: float
    ) -> list[Any]:
        with self._span(operation):
            results = await self._run_unless_moved(path, request, wait)
            if operation in ("put_many", "delete_many"):
                return results  # These report each key's error separately.
            return _checked(results)

    async def _run_unless_moved(
        self, path: DataPath | None, request: EngineRequest, wait: float
    ) -> list[BackendResult]:
        """Run a request, and raise instead of returning results that a move has made void."""
        store = self._store
        if store is None:
            return await self._run_with_marker(path, request, self.marker_of_move, wait)
        is_write = isinstance(request, EngineWrite)
        deadline = self._clock.now() + wait

        # The first look only keeps a write out of a closed source. The second is what counts.
        if is_write and self._must_look(store):
            await in_node(self._fences.require_open(self.name, wait, has_written=False))
            wait = self._time_left(deadline)
        results = await self._run_where_recorded(store, path, request, wait)
        if self._must_look(store) and not all(map(has_failed, results or [None])):
            wait = self._time_left(deadline)
            await in_node(self._fences.require_open(self.name, wait, has_written=is_write))
        store.declared.confirm(self.name, self._end_of_move, has_written=is_write)
        return results

    def _must_look(self, store: DurableStore) -> bool:
        # A durable bucket's marker tells every operation of a move.
        return self._fences.must_look(self.name) and not (
            self._is_recorded() and self.name in store.declared.markers
        )

    async def _run_where_recorded(
        self, store: DurableStore, path: DataPath | None, request: EngineRequest, wait: float
    ) -> list[BackendResult]:
        """Run a request, unless the bucket is durable and this server doesn't have its data."""
        is_known, marker = self._known_marker(store)
        if is_known:
            return await self._run_with_marker(path, request, marker, wait)

        # Only a write, or a read that finds something, makes this engine the bucket's location.
        # Otherwise a look from a node with the wrong settings would lock out all the others.
        deadline = self._clock.now() + wait
        is_write = isinstance(request, EngineWrite)
        await in_node(self._locate(store, deadline, claims=is_write))
        is_known, marker = self._known_marker(store)
        results = await self._run_with_marker(path, request, marker, self._time_left(deadline))
        if not (is_known or is_write) and any(isinstance(each, bytes) for each in results):
            await in_node(self._locate(store, deadline, claims=True))
        return results

    def _run_with_marker(
        self, path: DataPath | None, request: EngineRequest, marker: bytes | None, wait: float
    ) -> Awaitable[list[BackendResult]]:
        # A handle without `durable=True` must not weaken a bucket that others rely on. But a name
        # stays recorded after its bucket has been emptied, and may then be reused on a cache.
        may_rely = self._is_recorded() and (marker is not None or self._markers.are_kept)
        if may_rely and isinstance(request, EngineWrite) and not request.is_durable:
            request = msgspec.structs.replace(request, is_durable=True)
        if marker is not None:
            request = msgspec.structs.replace(request, marker=marker_of(self.name, marker))
        return self._engine_client.run(path, request, wait)

    def _is_recorded(self) -> bool:
        return self._store is not None and self.name in self._store.declared.names

    def _time_left(self, deadline: float) -> float:
        return max(0.0, deadline - self._clock.now())

    def _known_marker(self, store: DurableStore) -> tuple[bool, bytes | None]:
        """Return whether we can do without `_locate`, and the marker to require. Threads: any."""
        declared = store.declared
        location = declared.location_of(self.name)
        marker = declared.markers.get(self.name)
        if location is None:
            declared.require_in_place(self.name, self._end_of_move)
            if self._is_durable:
                return not declared.can_record(self.name), None
            # A cache must not depend on the cluster's quorum.
            return self._kernel.log.is_ready or not self._engines.awaits_log, None
        if location != self._engine_client.kind:
            # A move may have begun since `_locate`, and then the marker is all that stops us.
            return False, marker
        if marker is not None:
            return True, marker
        departures, marker = self._markers.unrecorded.get(self.name, (None, None))
        return departures == declared.departures, marker

    async def _locate(self, store: DurableStore, deadline: float, *, claims: bool) -> None:
        """Raise `UnavailableError` if the bucket's keys are elsewhere. Threads: node only."""
        markers, declared = self._markers, store.declared

        if declared.location_of(self.name) is None and not self._is_durable:
            # This node has just started, and can't tell yet whether the bucket is a cache.
            patience = min(LOG_WAIT, self._time_left(deadline) / 2)
            with suppress(UnavailableError):
                await store.current_location(self.name, self._clock.now() + patience)
            self._engines.awaits_log = False
            if declared.location_of(self.name) is None:
                return

        async def mark() -> bytes | None:
            wait = self._time_left(deadline)
            is_durable = self._is_durable or markers.are_kept
            version = await markers.add(self.name, wait, is_durable=is_durable)
            return version if markers.are_kept else None

        # A recorded location needs no quorum, which the engine's buckets must not depend on.
        if declared.location_of(self.name) != markers.kind:
            await store.require_on_engine(
                self.name, markers.kind, deadline, mark if claims else None
            )
        if declared.location_of(self.name) == markers.kind and self.name not in declared.markers:
            await self._adopt_marker(store, deadline)

    async def _adopt_marker(self, store: DurableStore, deadline: float) -> None:
        """Record the marker of a location that has none, like those of format 6.

        Threads: node only.
        """
        markers = self._markers
        departures = store.declared.departures  # The bucket may move while we are checking.
        found = await markers.find(self.name, self._time_left(deadline))
        if not markers.are_kept:
            markers.unrecorded[self.name] = departures, None
            return
        if found is None:
            raise missing_marker_error(self.name)
        markers.unrecorded[self.name] = departures, found.version
        patience = min(LOG_WAIT, self._time_left(deadline) / 2)
        with suppress(MicroosError):  # The next process to start tries again.
            until = self._clock.now() + patience
            await store.record_marker(self.name, markers.kind, found.version, until)

    def _write_request(
        self,
        values: Sequence[tuple[bytes, bytes | None]],
        ttl_ms: int | None,
        condition: bytes | None = None,
    ) -> EngineWrite:
        return EngineWrite(
            self.name, self._is_durable, values, ttl_ms, condition, self._is_evictable
        )

    @in_caller
    async def _read(self, key: bytes, consistency_one: bool, wait: float) -> bytes | None:
        self._check("kv.read")
        entries = await self._run("get", EngineRead(self.name, self._is_durable, (key,)), wait)
        entry: bytes | None = entries[0]
        return entry

    @in_caller
    async def _read_all(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> Sequence[bytes | None]:
        self._check("kv.read")
        entries: list[bytes | None] = []
        for start in range(0, len(keys), limits.KV_BULK_KEYS):
            batch = keys[start : start + limits.KV_BULK_KEYS]
            request = EngineRead(self.name, self._is_durable, batch)
            entries += await self._run("get_many", request, wait)
        return entries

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
        """Send one put, or a delete if `value` is None, and return the key's new version."""
        self._check("kv.write")
        # The argument makes a retry idempotent only because the ring keeps the highest version of
        # a key. An engine keeps whichever write arrives last.
        if version is not None:
            raise RejectedError(
                f"bucket {self.name!r}: the version argument is not supported with an external "
                "backend; use if_version for a conditional write"
            )

        required_version = None if condition is None else condition.to_bytes(VERSION_SIZE)
        request = self._write_request(((key, value),), ttl_ms, condition=required_version)
        operation = "delete" if value is None else "put"
        (new_version,) = await self._run(operation, request, wait)
        return version_to_int(new_version)

    @in_caller
    async def _write_all(
        self, values: Sequence[BulkWrite], ttl_ms: int, consistency_one: bool, wait: float
    ) -> Sequence[Version | MicroosError]:
        self._check("kv.write")
        results: list[Any] = []
        for batch, size in batches(values, limits.KV_BULK_BYTES):
            request = self._write_request(batch, ttl_ms)
            try:
                results += await self._run(bulk_operation_of(batch), request, wait)
                self._writes.report_progress(size)
            except MicroosError as error:
                results += [error] * len(batch)
        return [version_to_int(each) if isinstance(each, bytes) else each for each in results]

    @in_caller
    async def _read_modify_write(
        self, key: bytes, change: Callable[[bytes | None], bytes], wait: float, run: Executor
    ) -> None:
        self._check("kv.write")
        self._check("kv.read")
        driver = self._driver
        deadline = self._clock.now() + wait
        # Updates share a write only if that write suits them all.
        queue = (self.name, key, self._is_durable, self._is_evictable)

        async def update(path: DataPath | None) -> None:
            scheduler = driver.scheduler if path is None else path.scheduler
            target = _EngineUpdateTarget(self, path, key)
            time_left = deadline - self._clock.now()
            await driver.updates.update(scheduler, queue, target, change, time_left, run=run)

        # A thread that ran the application's function itself couldn't give up at the deadline.
        await self._kernel.paths.run(update, needs_loop=run is not run_inline)

    def _can_increment(self, amount: int) -> bool:
        return super()._can_increment(amount) and abs(amount) <= COUNTER_MAX

    @in_caller
    async def _increment(
        self, key: str | bytes, encoded_key: bytes, amount: int, ttl: float | None, wait: float
    ) -> int:
        self._check("kv.write")
        self._check("kv.read")
        request = self._write_request(((encoded_key, None),), ttl_to_ms(ttl or self._ttl))
        request = msgspec.structs.replace(request, amount=amount, keeps_expiry=ttl is None)
        (total,) = await self._run("incr", request, wait)
        counters = cast("Bucket[int]", self)
        if total is None:  # The stored value is not an integer that the engine can add to.
            turn = self._turn(None, wait)  # The increment has already been admitted.
            return await counters._update(key, lambda n: n + amount, 0, ttl, turn, run_inline)
        return counters._decode_value(key, total)

    async def _scan_page(self, prefix: bytes, after: bytes, wait: float) -> ScanPage:
        self._check("kv.read")
        request = EngineScan(self.name, self._is_durable, prefix, after)
        keys = await self._run("scan", request, wait)
        return ScanPage(keys, len(keys) < self._engine_client.page_size)

    async def _wait_for_newer(self, key: bytes, known: bytes) -> bytes:
        request = EngineRead(self.name, self._is_durable, (key,))
        with suppress(UnavailableError):  # The watch's next read fails too.
            for polls in count():
                await self._sleep(WATCH_BACKOFF.delay(polls))
                self._check("kv.read")
                (entry,) = _checked(await self._run_unless_moved(None, request, self._timeout))
                if _live_version(entry) != _live_version(known):
                    break
        return b""

    def __repr__(self) -> str:
        return f"<Bucket {self.name} external>"


def _live_version(entry: bytes | None) -> bytes:
    return NO_VERSION if entry is None or is_tombstone(entry) else version_of(entry)


@dataclass(frozen=True)
class _EngineUpdateTarget:
    """Adapts one key to the `UpdateCombiner`, with its entry as state."""

    bucket: EngineBucket[Any]
    path: DataPath | None
    key: bytes

    async def _run(self, request: EngineRequest, deadline: float) -> bytes | None:
        wait = max(0.0, deadline - self.bucket._clock.now())
        results = await self.bucket._run_on_path(self.path, "update", request, wait)
        return cast("bytes | None", results[0])

    async def read(self, deadline: float) -> bytes | None:
        bucket = self.bucket
        return await self._run(EngineRead(bucket.name, bucket._is_durable, (self.key,)), deadline)

    async def write(self, before: bytes | None, after: bytes | None, deadline: float) -> None:
        assert after is not None
        ttl_ms: int | None = expiry_of(after)
        if ttl_ms and before is not None and ttl_ms == expiry_of(before):
            ttl_ms = None  # Rewriting the TTL would extend it by the time that the update took.
        values = ((self.key, None if is_tombstone(after) else value_of(after)),)
        await self._run(self.bucket._write_request(values, ttl_ms, _live_version(before)), deadline)

    async def confirm(self, before: bytes | None, deadline: float) -> None:
        """Do nothing, because `read` is never stale."""

    async def release(self) -> None:
        pass
