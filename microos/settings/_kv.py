"""Settings for the key-value store."""

import re
from collections.abc import Iterator
from typing import Annotated

from msgspec import Meta

from microos._base import limits
from microos._base.python.fields import SECRET, PresetOnly, Section
from microos.settings._types import Location, Seconds

_Rate = Annotated[int, Meta(ge=64 * limits.KIB, le=1 << 40)]
_Memory = Annotated[int, Meta(ge=limits.MIB, le=1 << 40)]
_Staleness = Annotated[float, Meta(ge=0.1, le=3600.0)]
_Quota = Annotated[int, Meta(ge=limits.KIB, le=limits.KV_DURABLE_QUOTA_MAX)]
_KvBackend = Annotated[Location, SECRET]
_KvBackends = Annotated[tuple[Location, ...], SECRET]


class KvSettings(Section, frozen=True, kw_only=True):
    """The replicated key-value store.

    Example:
        >>> settings = microos.Settings.lan(kv={"memory": 2**30})
        >>> settings.kv.memory
        1073741824
    """

    timeout: Seconds = 5.0
    """The default timeout for KV store operations, in seconds."""

    backend: _KvBackend = ""
    """The engine that stores all buckets: `postgresql://USER:PASSWORD@HOST:PORT/DATABASE`,
    `redis://HOST:PORT/0` for Redis, Valkey or any node of a Redis Cluster, `rediss://` for TLS, or
    `memcached://HOST:PORT`. This requires the `postgresql`, `redis` or `memcached` extra, and must
    be the same on all nodes. If empty or `cluster`, buckets are stored in the cluster. The URL is
    never printed, because it may contain a password.
    """

    backends: _KvBackends = ()
    """Overrides `backend` for the buckets whose names match a pattern, in which `*` stands for any
    characters. Write a table such as `{"sessions-*" = "redis://HOST", "stock" = "cluster"}`, or a
    list of `PATTERN=BACKEND` items, which an environment variable separates with commas. An exact
    name takes precedence, then the pattern with the most literal characters, then the first listed.
    """

    memory: _Memory = 256 * 1024 * 1024
    """The memory limit in bytes for the keys and tombstones stored on this node. A put that would
    exceed the limit is rejected, but deleting an existing key is always allowed.
    """

    mirror: bool = True
    """Whether a member may write its in-memory keys to a file in its directory. It does so when it
    stops and can't hand them over, so that they survive a stop of the whole cluster. A cluster's
    only member keeps the file up to date, so its workers read keys without a request, and the keys
    also survive a crash, though not a power cut. Only your user can read the file, but it isn't
    encrypted. Turn this off if the keys must never reach the disk.
    """

    near_cache_memory: _Memory = 64 * 1024 * 1024
    """The memory limit in bytes for this process's near cache, which evicts the least recently used
    keys. Each key incurs about 2 KiB of overhead in addition to its name and value.
    """

    near_cache_staleness: _Staleness = 2.0
    """The maximum number of seconds for which the near cache may miss another process's write.
    Writes normally invalidate it within a network round trip, so this bound is only reached during
    failures. A process that caches keys polls each of their owners four times per interval.
    """

    durable_quota: _Quota = limits.KV_DURABLE_QUOTA
    """The combined quota in bytes for all durable buckets, up to 128 MiB. Each key incurs about 220
    bytes of overhead in addition to its name and value. The Raft leader's setting applies to the
    whole cluster, so set the same quota on every node that can become a voter. Lowering the quota
    never removes data.
    """

    require_data_dir: bool | None = None
    """Whether durable buckets, tasks, durable events, config and accounts reject writes unless a
    majority of the voters have data directories. Disable this only if you can afford to lose them
    all whenever the voters stop. On the voters, it covers every node's writes, and elsewhere only
    that node's own. Unless you set it, it is enabled everywhere except in tests.
    """

    compare_interval: PresetOnly[Seconds] = 5.0
    """Seconds between anti-entropy rounds, in which this node compares its keys with another
    replica's. Lower values speed up the repair of keys that are never read. Each round sends 8 KiB.
    """

    transfer_rate: PresetOnly[_Rate] = 32 * 1024 * 1024
    """The rate limit in bytes per second for fetching keys from other nodes. Lower values leave
    more bandwidth for calls, and higher values restore missing replicas sooner.
    """

    drop_grace: Seconds = 10.0
    """The minimum number of seconds that this node retains keys after they have been reassigned to
    other nodes. Must be at least twice `timeout`. Tombstones may be dropped earlier if they use far
    more than their memory budget.
    """

    tombstone_window: Seconds = 3600.0
    """The retention period in seconds for the tombstones of deleted and expired keys. The window is
    shortened while tombstones use more than 5% of `memory`. Lower values save memory; higher values
    allow writes at consistency level `one` to survive longer on the minority side of a network
    partition.
    """


def validate_kv(kv: KvSettings) -> Iterator[str]:
    """Yield an error for each malformed backend, and if `drop_grace` is too short."""
    syntax = r"(rediss?|valkeys?|memcached|postgres(ql)?(\+\w+)?)://.+|cluster"
    expected = "postgresql://…, redis://HOST:PORT/0, rediss://…, memcached://HOST:PORT or `cluster`"
    if kv.backend and not re.fullmatch(syntax, kv.backend):
        yield f"kv.backend: expected {expected}"
    for number, item in enumerate(kv.backends, 1):
        # A pattern is printed, so it must not be a URL that contains an equals sign.
        if not re.fullmatch(f"(?![^=]*://)[^=]+=({syntax})", item):
            yield f"kv.backends: expected item {number} to map a name pattern to {expected}"
    if kv.drop_grace < 2 * kv.timeout:
        yield (
            f"kv.drop_grace: expected at least twice kv.timeout = {kv.timeout:g} s, "
            f"got {kv.drop_grace}"
        )
