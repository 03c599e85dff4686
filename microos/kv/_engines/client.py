"""Runs bucket requests on an external engine, pipelining those that are in flight together.

    caller's loop or thread ─▶ queue ─▶ worker: one batch, one round trip ─▶ engine
                 ▲                        │
                 └── one wakeup per batch ┘

The client libraries block, and one implementation has to serve asyncio, trio and threads, so a few
worker threads do all the I/O. A worker takes everything that is queued, which under load amortizes
both the thread switch and the round trip over dozens of operations. A caller that blocks has
nothing to amortize them over, so it makes the round trip itself if the backend allows that.

A request with a marker (`markers.py`) ends with a read of that key, and fails unless it is there.
Most backends check it as part of each write instead, so that a wrong server isn't changed. On Redis
Cluster, the same pipeline also reads the witness of each key (`redis_witnesses.py`).

A version is the Unix time in microseconds followed by 64 random bits. Versions are therefore never
reused, even after a key has been deleted or the engine has lost its data.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from math import inf
from queue import Empty, SimpleQueue
from random import Random
from typing import Any, TypeGuard
from urllib.parse import quote, unquote_to_bytes

import msgspec
import trio

from microos._base import limits
from microos._base.addresses.urls import engine_kind, redact_urls
from microos._base.encoding.codec import encode
from microos._base.failures.engine_errors import connection_error
from microos._base.python.extras import missing_extra
from microos._kernel.calls.data_path import DataPath
from microos._kernel.execution.blocking_scheduler import BlockingScheduler
from microos._kernel.execution.scheduler import Scheduler, Waiter
from microos._kernel.kernel import Kernel
from microos.errors import (
    ConflictError,
    MicroosError,
    OverloadedError,
    RejectedError,
    SettingsError,
    UnavailableError,
    UncertainError,
)
from microos.kv._engines.backend import (
    BackendOperation,
    BackendResult,
    BackendWrite,
    BucketMarker,
    MarkerValue,
    OrderedBackend,
    UnorderedBackend,
    VolatileName,
    missing_marker_error,
)
from microos.kv._engines.primaries import PrimaryCheck
from microos.kv._memory.coordinator import stopped_error
from microos.ring.entry import value_of, version_of
from microos.settings import Settings

MARKERS_BUCKET = "microos.durable"

WORKERS = 4
"""The threads that read and write keys, each with at most one connection per server."""

SCAN_WORKERS = 2
"""Scans are slow, so they have their own threads and never delay other operations."""

SLOW_LISTING = 0.25
LISTING_REUSE = 20.0
"""Listing the buckets takes a pass over all keys, and the console does it every few seconds. The
result of a pass that took over `SLOW_LISTING` seconds is reused for `LISTING_REUSE` times as long.
"""


class _Subject(msgspec.Struct, frozen=True, kw_only=True):
    subject: str = ""
    """The bucket that errors name, if the request is only made for its sake."""
    marker: BucketMarker | None = None


class _BucketRequest(_Subject, frozen=True):
    """The fields common to all requests."""

    bucket: str
    is_durable: bool


class EngineRead(_BucketRequest, frozen=True):
    """Returns each key's entry, or None."""

    keys: Sequence[bytes]


class EngineWrite(_BucketRequest, frozen=True):
    """Returns each key's new version. The fields are those of `BackendWrite`."""

    values: Sequence[tuple[bytes, bytes | None]]
    ttl_ms: int | None
    condition: bytes | None
    is_evictable: bool
    amount: int | None = None
    keeps_expiry: bool = False


class EngineScan(_BucketRequest, frozen=True):
    """Returns the first keys in order or, if `bucket` is empty, the names of the buckets."""

    prefix: bytes
    after: bytes


class _Ping(_BucketRequest, frozen=True):
    """Has the backend find out about its server, and returns nothing."""


class EngineWitnesses(_BucketRequest, frozen=True):
    """Returns the result of `BucketBackend.read_witnesses`."""


EngineRequest = EngineRead | EngineWrite | EngineScan


class _Job:
    """A request that a caller is waiting for."""

    __slots__ = ("_ticket", "is_abandoned", "post", "request", "waiter")

    def __init__(
        self, request: Any, waiter: Waiter[Any], post: Callable[[Callable[[], object]], None]
    ) -> None:
        self.request = request
        self.waiter = waiter
        self.post = post
        self.is_abandoned = False
        self._ticket = {0: True}  # `dict.pop` is atomic, so this needs no lock.

    def claim(self) -> bool:
        """Return True once: to the worker that starts the request, or to a caller that gives up."""
        return self._ticket.pop(0, False)

    def abandon(self) -> bool:
        """Stop waiting, and return whether the request is certain never to be sent."""
        self.is_abandoned = True
        return self.claim()


class EngineClient:
    """One node's connection to the engine that a URL names.

    Raises:
        SettingsError: If the URL is invalid, or its extra isn't installed.
    """

    def __init__(self, kernel: Kernel, setting: str, url: str, primary: PrimaryCheck) -> None:
        self._kernel = kernel
        self._setting = setting
        self.kind = engine_kind(url)
        self.primary = primary
        self.backend = open_bucket_backend(setting, url, kernel.settings, primary)
        self.page_size = limits.KV_ENGINE_PAGE
        """The number of keys on each page of a scan but the last."""
        if isinstance(self.backend, OrderedBackend):
            self.page_size = min(self.page_size, limits.KV_ENGINE_INDEX_PAGE)
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._scans: SimpleQueue[_Job | None] = SimpleQueue()
        self._listing: tuple[list[bytes], float] = ([], -inf)
        """The names of the buckets, and the time until which they may be reused."""
        self._last_found: dict[str, BucketMarker] = {}
        """Each bucket's marker, if the last read of it has found it."""
        self._lost_witnesses: dict[str, bytes] = {}
        """For each bucket that has lost a part of its keys, a witness that has shown it."""
        self._enlisting = threading.Lock()
        self._is_closed = False
        self._random = Random()  # Applications may give the global generator a fixed seed.
        kernel.tasks.on_start(self._run_workers)

    async def _run_workers(self) -> None:
        workers = self.backend.batches_max or WORKERS
        try:
            for work in [self._work] * workers + [self._work_on_scans] * SCAN_WORKERS:
                threading.Thread(target=work, name="microos-kv-engine", daemon=True).start()
            await trio.sleep_forever()
        finally:
            self._is_closed = True
            for queue in [self._jobs] * workers + [self._scans] * SCAN_WORKERS:
                queue.put(None)

    async def run(
        self, path: DataPath | None, request: EngineRequest | EngineWitnesses, wait: float
    ) -> list[BackendResult]:
        """Run a request from a data path or the node's thread, and return each key's result."""
        kernel = self._kernel
        backend = self.backend
        kernel.tasks.portal.check_process()
        if self._is_closed:
            raise stopped_error()

        if backend.volatility is None:
            # The node started during an outage. We don't know yet whether the server is fit for
            # this bucket, or even which server to use, and it may be back before the next ping.
            clock = kernel.runtime.clock
            deadline = clock.now() + wait
            await self._submit(
                path, _Ping(request.subject or request.bucket, request.is_durable), wait
            )
            wait = max(0.0, deadline - clock.now())

        if request.is_durable:
            self._require_persistence(request.subject or request.bucket)
        # If the URL accepts eviction, it does so for every bucket. Otherwise the bucket has to.
        needs_evictable_bucket = backend.evicts and not backend.accepts_eviction
        if needs_evictable_bucket and isinstance(request, EngineWrite):
            self._require_evictable(request)

        # A write that has to be checked afterward may change the wrong server, and is uncertain
        # then. Look first, unless the marker was there a moment ago.
        marker = request.marker
        if marker and isinstance(request, EngineWrite) and self._must_look_first(request, marker):
            deadline = kernel.runtime.clock.now() + wait
            keys = [key for key, _ in request.values] if backend.has_witnesses else [b""]
            probe = EngineRead(request.bucket, request.is_durable, keys, marker=marker)
            for result in await self._submit(path, probe, wait):
                if isinstance(result, MicroosError):
                    raise result
            wait = max(0.0, deadline - kernel.runtime.clock.now())

        is_blocking = path is not None and isinstance(path.scheduler, BlockingScheduler)
        if is_blocking and wait > 0 and _has_one_key(request):
            (operation,) = _operations_of(request, self._random)
            try:
                return [backend.execute_now(operation, wait, request.marker)]
            except BlockingIOError:
                pass  # Nothing has happened, so a worker takes over.
            except TimeoutError:
                raise self._timeout_error(request, wait, is_unsent=False) from None
        return await self._submit(path, request, wait)

    def _must_look_first(self, request: EngineWrite, marker: BucketMarker) -> bool:
        return self._must_read_marker(request) and (
            self._last_found.get(marker.bucket) != marker or marker.bucket in self._lost_witnesses
        )

    async def _submit(
        self, path: DataPath | None, request: _BucketRequest, wait: float
    ) -> list[BackendResult]:
        """Queue a request for the workers, and wait for its results."""
        kernel = self._kernel
        queue = self._jobs if isinstance(request, EngineRead | EngineWrite) else self._scans
        if queue.qsize() >= limits.KV_ENGINE_QUEUE_MAX:
            raise OverloadedError(
                f"too many operations are waiting for {self._setting}; reduce concurrency"
            )

        # The worker uses `post` to deliver the results in the thread that the caller waits in.
        scheduler: Scheduler
        post: Callable[[Callable[[], object]], None]
        if path is None:
            scheduler = kernel.calls.scheduler
            post = kernel.tasks.portal.post
        else:
            scheduler = path.scheduler
            post = scheduler.call_threadsafe

        # The waiter is settled by the worker or by the timer, whichever is first. A timeout or a
        # cancellation abandons the job, so that it isn't sent if it is still queued.
        job = _Job(request, scheduler.waiter(), post)
        cancel_timer = scheduler.call_at(scheduler.now() + wait, partial(self._expire, job, wait))
        queue.put(job)
        try:
            results: list[BackendResult] = await job.waiter.wait(job.abandon)
        finally:
            cancel_timer()
        return results

    def _expire(self, job: _Job, wait: float) -> None:
        if job.is_abandoned or job.waiter.is_settled:
            return
        job.waiter.settle(self._timeout_error(job.request, wait, is_unsent=job.abandon()))

    def _timeout_error(self, request: _BucketRequest, wait: float, is_unsent: bool) -> MicroosError:
        text = f"{self._setting} didn't respond within {wait:.3g} s"
        if request.bucket:
            text = f"bucket {request.subject or request.bucket!r}: {text}"
        if is_unsent or not isinstance(request, EngineWrite):
            return UnavailableError(f"{text}; check the server, or allow more time")
        return UncertainError(f"{text}; the write may still be applied, so read the key")

    def _require_persistence(self, bucket: str) -> None:
        """Reject the use of a durable bucket if a ping has found that its data isn't safe."""
        if self.backend.hides_shards:
            raise RejectedError(
                f"bucket {bucket!r} is durable, but {self._setting} leads to a proxy with several "
                "shards, where the keys of a lost one would look absent. Keep the bucket in the "
                "cluster with kv.backends, or use the URL of a single server or a Redis Cluster",
                reason="not_durable",
            )
        if volatility := self.backend.volatility:
            raise RejectedError(
                f"bucket {bucket!r} is durable, but {self._setting} may lose its data: "
                f"{volatility}. Keep the bucket in the cluster with kv.backends, or add "
                "`?durable=true` to a Redis or PostgreSQL URL to accept the server's persistence "
                "as it is",
                reason="not_durable",
            )

    def _require_evictable(self, request: EngineWrite) -> None:
        """Reject a write whose value must not be evicted. Deleting keys is always safe."""
        if request.is_evictable:
            return
        is_increment = request.amount is not None
        if is_increment or any(value is not None for _, value in request.values):
            raise RejectedError(
                f"bucket {request.subject or request.bucket!r} wasn't opened with evict=True, but "
                f"{self._setting} evicts values when it is full. Set `maxmemory-policy noeviction` "
                "in Redis, start memcached with -M, or add `?evict=true` to the URL to accept the "
                "loss of any key",
                reason="may_evict",
            )

    # The worker threads.

    def _work(self) -> None:
        """Run the queued jobs in batches, until the queue yields None."""
        job = self._jobs.get()
        while job is not None:
            ends: list[tuple[_Job, int, int]] = []
            operations: list[BackendOperation] = []
            # Add the jobs that are already queued to the batch, without waiting for more.
            with suppress(Empty):
                while job is not None:
                    if job.claim():  # Otherwise its caller has given up, and it mustn't be sent.
                        operations += _operations_of(job.request, self._random)
                        checks = self._checks_of(job.request)
                        operations += checks
                        ends.append((job, len(operations), len(checks)))
                    if len(operations) >= limits.KV_BULK_KEYS:
                        break
                    job = self._jobs.get_nowait()
            self._execute(operations, ends)
            if job is not None:  # Taking a second None would leave another worker without one.
                job = self._jobs.get()
        self.backend.close()

    def _must_read_marker(self, request: EngineRequest) -> bool:
        is_checked = isinstance(request, EngineWrite) and self.backend.checks_markers
        return request.marker is not None and not is_checked

    def _checks_of(self, request: EngineRead | EngineWrite) -> Sequence[bytes]:
        """Return what to read after a request: any witnesses of its keys, and then its marker."""
        if request.marker is None or not self._must_read_marker(request):
            return ()
        if not self.backend.has_witnesses:
            return (request.marker.name,)
        prefix = _prefix_of(request.bucket)
        keys = request.keys if isinstance(request, EngineRead) else [k for k, _ in request.values]
        return [*(self.backend.witness_of(prefix + key) for key in keys), request.marker.name]

    def _execute(
        self, operations: list[BackendOperation], ends: list[tuple[_Job, int, int]]
    ) -> None:
        """Run a batch.

        Args:
            ends: Each job, the index after its last operation, and how many of those are checks.
        """
        try:
            results = self.backend.execute(operations)
        except Exception as error:  # A bug in the client library must not kill the worker.
            results = [
                self._internal_error(error, is_read=isinstance(operation, bytes))
                for operation in operations
            ]
        # Group the outcomes by their callers' threads, so that each is woken only once.
        finished: dict[Any, list[tuple[_Job, object]]] = {}
        start = 0
        for job, end, check_count in ends:
            own = results[start : end - check_count]
            if check_count:
                checks = slice(end - check_count, end)
                own = self._verified(job.request, own, operations[checks], results[checks])
            finished.setdefault(job.post, []).append((job, own))
            start = end
        for post, outcomes in finished.items():
            post(partial(_settle, outcomes))

    def _verified(
        self,
        request: EngineRead | EngineWrite,
        results: list[BackendResult],
        names: Sequence[Any],
        checks: list[BackendResult],
    ) -> list[BackendResult]:
        """Replace the results that don't count with errors, given the reads of `_checks_of`."""
        marker = request.marker
        assert marker is not None
        *witnesses, found = checks
        problems: list[MicroosError | None] = [None] * len(results)
        try:
            tokens = self._require_marker(marker, found)
        except MicroosError as error:
            problems = [error] * len(results)
        except Exception as error:  # A bug in the client library must not kill the worker.
            problems = [self._internal_error(error, is_read=True)] * len(results)
        else:
            for index, witness in enumerate(witnesses if tokens else ()):
                if isinstance(witness, MicroosError):
                    problems[index] = witness
                elif version_of(witness) not in tokens:
                    problems[index] = missing_marker_error(marker.bucket)
                    self._lost_witnesses[marker.bucket] = names[index]
                elif self._lost_witnesses.get(marker.bucket) == names[index]:
                    self._lost_witnesses.pop(marker.bucket, None)

        for index, problem in enumerate(problems):
            if problem is None or has_failed(results[index]):
                continue
            results[index] = problem
            if isinstance(request, EngineWrite):
                results[index] = UncertainError(
                    f"bucket {marker.bucket!r}: the write may have been applied, but the server "
                    "may have lost the bucket's data; read the key"
                )
        return results

    def _require_marker(self, marker: BucketMarker, found: BackendResult) -> frozenset[bytes]:
        """Raise unless a read has found this marker, and return the tokens that it had then."""
        if not isinstance(found, bytes) or version_of(found) != marker.version:
            self._last_found.pop(marker.bucket, None)
            raise _problem_of(marker, found)
        tokens: frozenset[bytes] = frozenset()
        if self.backend.has_witnesses:
            tokens = MarkerValue.decode(value_of(found)).tokens
            if not tokens:
                self._enlist_witnesses(marker)
        if self._last_found.get(marker.bucket) != marker:
            self._lost_witnesses.pop(marker.bucket, None)
            self._last_found[marker.bucket] = marker
        return tokens

    def _enlist_witnesses(self, marker: BucketMarker) -> None:
        """List the tokens in a marker that is new, of format 6, or from a standalone server.

        The marker keeps its version, which the cluster may have recorded.
        """
        with self._enlisting:
            (found,) = self.backend.execute([marker.name])
            if not isinstance(found, bytes) or version_of(found) != marker.version:
                raise _problem_of(marker, found)
            value = MarkerValue.decode(value_of(found))
            if value.tokens:  # Another worker or process was first.
                return
            value = MarkerValue(value.previous, self.backend.read_witnesses(fills=True) - {b""})
            write = BackendWrite(marker.name, encode(value), marker.version, 0, marker.version)
            (result,) = self.backend.execute([write])
            if isinstance(result, MicroosError):
                raise UnavailableError(f"bucket {marker.bucket!r} isn't ready yet: {result}")

    def _work_on_scans(self) -> None:
        while (job := self._scans.get()) is not None:
            outcome: object
            try:
                if not job.claim():
                    continue
                if isinstance(job.request, _Ping):
                    outcome = self._ping_once()
                elif isinstance(job.request, EngineWitnesses):
                    outcome = list(self.backend.read_witnesses())
                else:
                    outcome = self._scan(job) if job.request.bucket else self._list_buckets()
                    if marker := job.request.marker:
                        (found,) = self.backend.execute([marker.name])
                        tokens = self._require_marker(marker, found)
                        if tokens and not self.backend.read_witnesses() <= tokens:
                            raise missing_marker_error(marker.bucket)
            except MicroosError as error:
                outcome = error
            except Exception as error:
                outcome = self._internal_error(error, is_read=True)
            job.post(partial(_settle, [(job, outcome)]))
        self.backend.close()

    def _ping_once(self) -> list[bytes]:
        try:
            if self.backend.volatility is None:  # Another ping may have succeeded meanwhile.
                self.backend.ping()
        except (SettingsError, UnavailableError) as error:
            raise connection_error(self._setting, redact_urls(str(error))) from None
        return []

    def _scan(self, job: _Job) -> list[bytes]:
        """Return a page of keys."""
        request: EngineScan = job.request
        bucket_prefix = _prefix_of(request.bucket)
        if isinstance(self.backend, OrderedBackend):
            prefix = _name_type(request)(bucket_prefix + request.prefix)
            after = bucket_prefix + request.after
            page = self.backend.list_names(prefix, after, self.page_size)
            return [name.removeprefix(bucket_prefix) for name in page]

        # The other engines list keys in no order, so each page takes a full pass.
        candidates: set[bytes] = set()
        for names in self.backend.scan(bucket_prefix + request.prefix):
            if job.is_abandoned:
                break
            keys = (name[len(bucket_prefix) :] for name in names)
            candidates.update(key for key in keys if key > request.after)
            # Only the lowest keys can be on the page. Dropping the others bounds memory usage.
            if len(candidates) > 2 * self.page_size:
                candidates = set(sorted(candidates)[: self.page_size])
        return sorted(candidates)[: self.page_size]

    def _list_buckets(self) -> list[bytes]:
        if isinstance(self.backend, OrderedBackend):
            return [*map(unquote_to_bytes, self.backend.list_buckets(limits.KV_ENGINE_BUCKETS_MAX))]

        # Finish the pass even if the caller gives up, so that the next caller can reuse it.
        last_listing, reusable_until = self._listing
        started_at = time.monotonic()
        if started_at < reusable_until:
            return last_listing

        quoted_buckets: set[bytes] = set()
        for names in self.backend.scan(b""):
            if self._is_closed:
                raise stopped_error()
            if len(quoted_buckets) < limits.KV_ENGINE_BUCKETS_MAX:
                quoted_buckets.update(name.partition(b":")[0] for name in names)
        buckets = [unquote_to_bytes(bucket) for bucket in quoted_buckets]

        duration = time.monotonic() - started_at
        if duration > SLOW_LISTING:
            self._listing = (buckets, time.monotonic() + LISTING_REUSE * duration)
        return buckets

    def _internal_error(self, error: Exception, is_read: bool) -> MicroosError:
        kind = UnavailableError if is_read else UncertainError
        failure = kind(f"{self._setting}: the client library failed with {error!r}")
        failure.__cause__ = error
        return failure


def _settle(outcomes: list[tuple[_Job, object]]) -> None:
    for job, outcome in outcomes:
        if not job.is_abandoned:
            job.waiter.settle(outcome)


def marker_of(bucket: str, version: bytes) -> BucketMarker:
    return BucketMarker(bucket, _prefix_of(MARKERS_BUCKET) + bucket.encode(), version)


def _problem_of(marker: BucketMarker, found: BackendResult) -> MicroosError:
    return found if isinstance(found, MicroosError) else missing_marker_error(marker.bucket)


def has_failed(result: BackendResult) -> bool:
    """Return whether a result is an error that says nothing about the stored data."""
    return isinstance(result, MicroosError) and not isinstance(result, ConflictError)


def _has_one_key(request: _BucketRequest) -> TypeGuard[EngineRead | EngineWrite]:
    if not isinstance(request, EngineRead | EngineWrite):
        return False
    return len(request.keys if isinstance(request, EngineRead) else request.values) == 1


def _name_type(request: EngineRead | EngineScan) -> type[bytes]:
    needs_replicas = request.is_durable or request.marker or request.bucket == MARKERS_BUCKET
    return bytes if needs_replicas else VolatileName


def _operations_of(request: EngineRead | EngineWrite, random: Random) -> Iterator[BackendOperation]:
    bucket_prefix = _prefix_of(request.bucket)
    if isinstance(request, EngineRead):
        name_type = _name_type(request)
        return (name_type(bucket_prefix + key) for key in request.keys)
    stamp = (time.time_ns() // 1000).to_bytes(8)
    options = (
        request.ttl_ms,
        request.condition,
        request.amount,
        request.keeps_expiry,
        request.is_durable,
        request.marker,
    )
    return (
        BackendWrite(bucket_prefix + key, value, stamp + random.randbytes(8), *options)
        for key, value in request.values
    )


@lru_cache(1024)
def _prefix_of(bucket: str) -> bytes:
    """Return the start of a bucket's names, which have the conventional form `BUCKET:KEY`."""
    return bucket.encode().replace(b"%", b"%25").replace(b":", b"%3A") + b":"


def open_bucket_backend(
    setting: str, url: str, settings: Settings, primary: PrimaryCheck | None = None
) -> OrderedBackend | UnorderedBackend:
    # Staging and production must not share their buckets just because they share a server.
    prefix = f"microos:{quote(settings.cluster, safe='')}:kv:"
    extra = engine_kind(url)
    kind: Any
    options: dict[str, Any] = {}
    try:
        if extra == "memcached":
            from microos.kv._engines.memcached import MemcachedBackend as kind
        elif extra == "postgresql":
            from microos.kv._engines.postgresql import PostgreSQLBackend as kind

            options["primary"] = primary
        else:
            from microos.kv._engines.redis import RedisBackend as kind
    except ImportError as error:
        raise SettingsError([missing_extra(f"{setting}: this backend", extra)]) from error
    try:
        backend: OrderedBackend | UnorderedBackend = kind(
            url, settings.kv.timeout, prefix, **options
        )
    except ValueError:  # The exception's message may contain part of the password.
        raise SettingsError([f"{setting}: invalid URL; expected {kind.syntax}"]) from None
    return backend
