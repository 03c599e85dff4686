"""The problems that a node observes locally, and reports to the health evaluator on request.

Ages are sent instead of times, so that a report doesn't depend on the node's wall clock.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._kernel.kernel import Kernel
from microos.config._value import DeclaredValues
from microos.errors import NoQuorumError, RemoteProtocolError
from microos.kv._kv import Kv
from microos.log._recent import LogLine, LogQuery, recent
from microos.monitor._network.reachability import MISSING_WINDOW
from microos.router._health.outliers import Ejection
from microos.router._routing import Routing

if TYPE_CHECKING:
    from microos.event._log.local import EventLog

ITEMS_MAX = 64
"""The maximum number of symptoms of each kind in a report."""

REPORTED_EVENTS = {
    "links.files_exhausted": 90.0,
    "node.loop_blocked": 60.0,
    "node.threads_stuck": 600.0,
    "auth.no_token": 15.0,  # It is logged again on every retry.
    "sync.election_denied": 90.0,  # Campaigns are at most 60 s apart.
    "db.outbox_task_waiting": 690.0,  # Retries are at most ten minutes apart.
    "agent.replaced": 300.0,
    "node.old_release": 600.0,
    "node.release_unchanged": 600.0,
    "kv.keys_not_saved": 90.0,  # It is logged again every minute.
    "task.runner_died": 300.0,
    "task.runner_failed": 300.0,
    "node.process_hung": 30.0,  # It is logged again every 20 s.
    "http.route_hung": 60.0,  # It is logged again every 20 s, while requests arrive.
    "worker.failed_to_start": 60.0,  # Restarts are at most 30 s apart.
}
"""Log events that indicate problems which don't show up in a node's statistics, and the seconds for
which each is reported.
"""

FAILOVER_WINDOW = 30.0
"""Seconds for which a call that has failed over is reported."""

ATTEMPTS_MIN = 3
"""The number of failed handshakes after which a host counts as trying persistently."""

_Bounded = msgspec.Meta(max_length=ITEMS_MAX)
_Age = Annotated[float, msgspec.Meta(ge=0.0, le=1e9)]


class Symptoms(msgspec.Struct, frozen=True):
    """The problems that one node observes."""

    circuits: Annotated[tuple[tuple[str, str, _Age], ...], _Bounded] = ()
    """The endpoint, the instance's node ID and the age of each open circuit."""
    rejected: Annotated[tuple[tuple[str, str, _Age], ...], _Bounded] = ()
    """The host, the reason and the age of the first known attempt, for each rejected process."""
    logged: Annotated[tuple[LogLine, ...], _Bounded] = ()
    """The most recent log line for each of `REPORTED_EVENTS`."""
    is_missing_services: bool = False
    """Whether calls have recently found no instance, which is a reason to test the network."""
    store_memory: Annotated[float, msgspec.Meta(ge=0.0, le=1e9)] = 0.0
    """The fraction of its memory limit that the KV store uses."""
    sync_latency: float = 0.0
    """The median seconds that recent writes to the Raft log took."""
    sync_pending: float = 0.0
    """Seconds for which the current write has been running."""
    engines: Annotated[tuple[tuple[str, str, str, _Age], ...], _Bounded] = ()
    """The setting and URL of each external engine, its problem, if any, and the problem's age."""
    embedded_buckets: Annotated[tuple[str, ...], _Bounded] = ()
    """The patterns with which `kv.backends` exempts buckets from an external engine."""
    ejections: Annotated[tuple[Ejection, ...], _Bounded] = ()
    unavailable_chunks: int = 0
    """The number of chunks of retained events that this node has found on no node."""
    chunk_read_error: str = ""
    """Why this node can't read its own copy of one of them, or empty."""
    invalid_config: Annotated[tuple[str, ...], _Bounded] = ()
    """The config paths whose values don't have the type that the application declares."""
    is_stale: bool = False
    """Whether the node has fallen behind the Raft log, or hasn't caught up with it yet."""
    failovers: Annotated[tuple[tuple[str, str], ...], _Bounded] = ()
    """Each service whose calls have recently failed over, and the cluster that they went to."""
    ambiguous_services: Annotated[tuple[str, ...], _Bounded] = ()
    """The services whose calls were recently refused, because several peerings import them."""
    has_lacked_data_dirs: bool = False
    """Whether the node has rejected a write because too few voters have data directories."""
    unrelayed_outboxes: Annotated[tuple[tuple[str, str, str], ...], _Bounded] = ()
    """Each outbox table whose rows the node leaves alone, with the reason and the advice."""
    lost_tables: Annotated[tuple[tuple[str, str], ...], _Bounded] = ()
    """The database and the name of each served table that has been dropped or replaced."""
    config_sources: Annotated[tuple[tuple[str, str], ...], _Bounded] = ()
    """The path or the URL of a config source, and what is wrong with it, for each problem."""
    missing_config: str = ""
    """Which config sources keep the node from running its application, if that is all it lacks."""


_decode: Decoder[Symptoms] = Decoder(Symptoms)


def collect_symptoms(
    kernel: Kernel,
    routing: Routing,
    kv: Kv,
    events: EventLog | None,
    config_values: DeclaredValues,
    config_sources: Sequence[tuple[str, str]],
    unrelayed_outboxes: Sequence[tuple[str, str, str]],
    lost_tables: Sequence[tuple[str, str]],
) -> Symptoms:
    """Return this node's symptoms, without any I/O."""
    clock = kernel.runtime.clock
    lines = recent.read(LogQuery("warning", limit=limits.LOG_RECENT_MAX), kernel.name)
    store_memory = _store_memory(kernel, kv)
    missing = routing.missing_services(clock.now() - MISSING_WINDOW)
    ambiguous = [each for each in missing if routing.import_rule(each).home is None]

    group = kernel.log.group
    if group is None:  # This node holds no Raft log.
        sync_latency = 0.0
        sync_pending = 0.0
    else:
        # The time that a write spent waiting for a CPU says nothing about the disk.
        sync_latency, sync_pending = group.disk_latency(since=kernel.starvation.last_short_at)

    readiness = kernel.readiness
    return Symptoms(
        circuits=tuple(routing.open_circuits()[:ITEMS_MAX]),
        rejected=_rejected(kernel)[:ITEMS_MAX],
        logged=reported_lines(lines, clock.wall()),
        is_missing_services=bool(missing),
        store_memory=store_memory,
        sync_latency=sync_latency,
        sync_pending=sync_pending,
        engines=tuple(kernel.engines.report())[:ITEMS_MAX],
        embedded_buckets=_embedded_buckets(kernel)[:ITEMS_MAX],
        ejections=tuple(routing.ejections()[:ITEMS_MAX]),
        unavailable_chunks=0 if events is None else len(events.unavailable()),
        chunk_read_error="" if events is None else events.read_error,
        invalid_config=config_values.invalid_paths()[:ITEMS_MAX],
        config_sources=tuple(config_sources[:ITEMS_MAX]),
        missing_config=readiness.missing_config() if readiness.has_state.is_set() else "",
        is_stale=kernel.log.is_stale,
        failovers=tuple(routing.failovers(clock.now() - FAILOVER_WINDOW)[:ITEMS_MAX]),
        ambiguous_services=tuple(ambiguous[:ITEMS_MAX]),
        has_lacked_data_dirs=kernel.log.has_lacked_data_dirs,
        unrelayed_outboxes=tuple(unrelayed_outboxes[:ITEMS_MAX]),
        lost_tables=tuple(lost_tables[:ITEMS_MAX]),
    )


def _store_memory(kernel: Kernel, kv: Kv) -> float:
    """Return the fraction of its memory limit that this node's KV store uses."""
    if not kernel.settings.ring.participate:
        return 0.0  # The node stores no keys.
    try:
        store = kv.statistics()
    except NoQuorumError:
        return 0.0  # The node hasn't started yet.
    return store.bytes_kept / store.bytes_max


def _embedded_buckets(kernel: Kernel) -> tuple[str, ...]:
    """Return the bucket patterns that `kv.backends` assigns to the embedded store."""
    # Each item reads `PATTERN=URL`, where the URL `cluster` stands for the embedded store.
    backends = (item.partition("=") for item in kernel.settings.kv.backends)
    return tuple(pattern for pattern, _, url in backends if url == "cluster")


def read_symptoms(body: bytes) -> Symptoms | None:
    """Decode a report, or return None if it is malformed."""
    with suppress(RemoteProtocolError):
        return _decode(body)
    return None


def reported_lines(lines: Iterable[LogLine], now: float) -> tuple[LogLine, ...]:
    """Return the latest line for each of `REPORTED_EVENTS`, unless it is too old."""
    current = (line for line in lines if line.time > now - REPORTED_EVENTS.get(line.text, -inf))
    return tuple({line.text: line for line in current}.values())


def _rejected(kernel: Kernel) -> tuple[tuple[str, str, float], ...]:
    """Return the hosts whose handshakes fail about as often as a node retries its seeds."""
    interval = kernel.settings.gossip.reconnect_interval
    now = kernel.runtime.clock.now()
    attempts: Counter[tuple[str, str]] = Counter()
    first_age: dict[tuple[str, str], float] = {}
    ongoing = set()
    for time, host, reason in kernel.transport.links.reports.rejected:
        age = now - time
        if age >= 2 * ATTEMPTS_MIN * interval:
            continue
        first_age.setdefault((host, reason), age)
        attempts[host, reason] += 1
        is_still_trying = age < 2 * interval and attempts[host, reason] >= ATTEMPTS_MIN
        if is_still_trying:
            ongoing.add((host, reason))
    return tuple((host, reason, first_age[host, reason]) for host, reason in sorted(ongoing))
