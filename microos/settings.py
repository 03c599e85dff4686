"""A node's settings, which are immutable and validated before any socket is opened.

    preset  <  microos.toml  <  MICROOS_* environment  <  arguments          later wins

Each field's annotation defines the setting's type and range, and the field's docstring provides the
description. These annotations and docstrings drive loading and validation, and are used to generate
docs/settings.md and the commented TOML that `explain` returns.

Creating a `Settings` object converts and validates each field in isolation. Cross-field constraints
aren't checked until `load` or `microos.open` calls `validate`, so you can build up settings in
several steps.
"""

import ipaddress
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal, get_origin

from msgspec import Meta
from msgspec.structs import asdict, force_setattr

from microos._base import limits
from microos._base.duration import DerivedTimeouts
from microos._base.exports import dir_of_exports
from microos._base.fields import (
    DURATION,
    SECRET,
    TABLES,
    URL,
    FieldValidationError,
    Section,
    SourcedValue,
    convert_field,
    field_types,
    flatten,
    get_field,
    is_section,
    replace_fields,
    split_by_section,
    to_commented_toml,
    unknown_field_error,
)
from microos._base.types import (
    DEFAULT_NODE,
    PortRange,
    is_loopback_host,
    is_remote_ip,
    is_secure_url,
    parse_address,
    parse_port_range,
)
from microos.errors import SettingsError

__all__ = [
    "AuthSettings",
    "ConfigSettings",
    "EventSettings",
    "GossipSettings",
    "HttpSettings",
    "KvSettings",
    "MonitorSettings",
    "OidcSettings",
    "RaftSettings",
    "RingSettings",
    "RpcSettings",
    "Settings",
    "ShutdownSettings",
    "SyncSettings",
    "TaskSettings",
    "TraceSettings",
]
__dir__ = dir_of_exports(globals())

_FILE = "microos.toml"
"""The default settings file, read from the working directory if it exists."""

_PREFIX = "MICROOS_"
_CLI_VARIABLES = ("MICROOS_NODE", "MICROOS_TIMEOUT", "MICROOS_TOKEN", "MICROOS_FENCING_TOKEN")
"""Environment variables that configure the CLI, and are therefore ignored when loading settings."""

_LINK_VARIABLE = (
    r"(MICROOS[^=]*?)_(?:SERVICE_HOST=.*|SERVICE_PORT(?:_\w+)?=\d+|PORT=(?:tcp|udp|sctp)://.*"
    r"|PORT_\d+_(?:TCP|UDP|SCTP)(?:_[A-Z_]+)?=.*|NAME=/[\w.-]+/[\w.-]+|ENV_[^=]+=(?s:.*))"
)
"""Matches the `NAME=VALUE` pairs that Kubernetes injects for each service, and Docker for each
linked container. The group is the service's name.
"""

_DEFAULT_CLUSTER = "local"
_SEEDS_MAX = 64
_VOTERS_MAX = 5

_Seconds = Annotated[float, DURATION, Meta(gt=0.0, le=1e9)]
_Delay = Annotated[float, DURATION, Meta(ge=0.0, le=1e9)]
_Wait = Annotated[float, DURATION, Meta(ge=0.0)]
_Factor = Annotated[float, Meta(gt=0.0, le=1000.0)]
_TokenTtl = Annotated[float, DURATION, Meta(ge=1.0, le=3600.0)]
_LoginTtl = Annotated[float, DURATION, Meta(ge=60.0, le=366 * 24 * 3600.0)]
_Fraction = Annotated[float, Meta(ge=0.0, le=1.0)]
_Count = Annotated[int, Meta(ge=0, le=1_000_000)]
_Size = Annotated[int, Meta(ge=0, le=1 << 40)]
_Number = Annotated[int, Meta(ge=1, le=1_000_000_000)]
# The upper bound fits within the MTU of common network paths. The lower bound leaves room for a
# service summary and the user state (see `_base/limits.py`).
_DatagramSize = Annotated[int, Meta(ge=1200, le=1400)]
_Rate = Annotated[int, Meta(ge=64 * limits.KIB, le=1 << 40)]
_Memory = Annotated[int, Meta(ge=limits.MIB, le=1 << 40)]
_Staleness = Annotated[float, Meta(ge=0.1, le=3600.0)]
_Quota = Annotated[int, Meta(ge=limits.KIB, le=limits.KV_DURABLE_QUOTA_MAX)]
_TaskQuota = Annotated[int, Meta(ge=limits.KIB, le=limits.TASK_QUOTA_MAX)]
_Weight = Annotated[int, Meta(ge=1, le=limits.RING_WEIGHT_MAX)]
_EntrySize = Annotated[int, Meta(ge=limits.COMMAND_MAX, le=1024 * limits.MIB)]
_Url = Annotated[
    str, URL, Meta(pattern="^(https?://.+)?$", description="that starts with http:// or https://")
]
_Issuer = Annotated[str, URL, Meta(pattern="^(https?://[^?#]+)?$")]
_Secret = Annotated[str | None, SECRET]
_Password = Annotated[str, SECRET]
_Backend = Annotated[
    str,
    SECRET,
    Meta(
        # Redis URLs get past this pattern, so that `_validate_backend` can explain what to use.
        pattern="^((redis|valkey|kafka)s?://.+)?$",
        description="that starts with kafka:// or kafkas://",
    ),
]
_KvBackend = Annotated[str, SECRET]
_KvBackends = Annotated[tuple[str, ...], SECRET]
_Assignment = Annotated[str, Meta(pattern=r"^[^.=]+(\.[^.=]+)*=")]
_Assignments = Annotated[tuple[_Assignment, ...] | None, SECRET]


class GossipSettings(Section, frozen=True, kw_only=True):
    """Membership and failure detection, using SWIM with the Lifeguard extensions.

    Example:
        >>> settings = microos.Settings.lan(gossip={"probe_interval": 2.0})
        >>> settings.gossip.probe_interval
        2.0
    """

    probe_interval: _Seconds = 1.0
    """Seconds between probes, referred to as T in other settings. Lower values detect failures
    sooner but generate more traffic.
    """

    probe_timeout_min: _Seconds = 0.02
    """The minimum probe timeout in seconds. While this node's event loop is lagging,
    `probe_timeout_max` is used instead.
    """

    probe_timeout_max: _Seconds = 0.5
    """The maximum number of seconds to wait for an ack before probing indirectly. Must be less than
    `probe_interval`.
    """

    indirect_probes: _Count = 3
    """The number of members asked to probe a node indirectly after a missed ack (k in SWIM)."""

    verifiers: _Count = 6
    """The number of members that immediately probe a newly suspected member. The suspected member's
    nearest predecessors are selected as verifiers.
    """

    suspicion_factor: _Factor = 4.0
    """The suspicion timeout multiplier (`SuspicionMult` in memberlist). The minimum suspicion
    timeout for n members is `suspicion_factor` × max(1, log10 n) × T.
    """

    refused_wait: _Seconds = 0.2
    """The shortened suspicion timeout in seconds, which applies once other members have confirmed
    that a suspected member is refusing connections. The member is declared dead unless it refutes
    the suspicion within this time of the first refused connection.
    """

    retransmit_factor: _Number = 3
    """The retransmit multiplier. In a cluster of n members, each node transmits an update
    `retransmit_factor` × ceil(log2(n + 1)) times.
    """

    eager_delay: _Delay = 0.002
    """Seconds to delay a new gossip update so that it can be batched with other updates."""

    gossip_interval: _Seconds = 0.2
    """Seconds between retransmissions of a gossip update."""

    gossip_fanout: _Number = 3
    """The number of members that receive each gossip transmission."""

    full_sync_interval: _Seconds = 300.0
    """Seconds between full membership exchanges (anti-entropy), which repair lost updates."""

    exchange_timeout: _Seconds = 5.0
    """Seconds to wait for a response over TCP, such as a member table. Must be at least
    `probe_timeout_max`.
    """

    reconnect_interval: _Seconds = 5.0
    """Seconds between attempts to reach a dead member or an unresponsive seed."""

    reconnect_timeout: _Seconds = 86_400.0
    """The retention period in seconds for dead and departed members in the member table."""

    leave_timeout: _Delay = 1.0
    """Seconds that a leaving node waits for other members to detect its departure."""

    datagram_size: _DatagramSize = 1200
    """The maximum UDP payload in bytes. Every IPv6 path supports at least 1,232 bytes."""


class RaftSettings(Section, frozen=True, kw_only=True):
    """Consensus: the replicated Raft log that underlies config, locks and the ring.

    Example:
        >>> settings = microos.Settings.lan(raft={"voters": 3, "learners": 2})
        >>> settings.raft.log_replicas
        5
    """

    election_timeout_max: _Seconds = 1.0
    """The upper bound of the election timeout in seconds, referred to as E in other settings. Each
    timeout is drawn from [E/2, E); for comparison, etcd uses 1 to 2 seconds. The timeout is
    extended up to eightfold on disks where fsync takes longer than E/8. The shortest lock TTL and
    the time to detect a dropped connection follow from E, which must be at least 0.1 seconds.
    """

    heartbeat_interval: _Seconds = 0.125
    """Seconds between the leader's heartbeats. Must be at most an eighth of
    `raft.election_timeout_max`.
    """

    append_entries_max: _Number = 4096
    """The maximum number of log entries per append request."""

    inflight_max: _Number = 256
    """The maximum number of unacknowledged append requests per follower."""

    uncommitted_bytes_max: _EntrySize = 64 * 1024 * 1024
    """The maximum size in bytes of the leader's uncommitted entries. Once this limit is reached,
    new commands are queued, and a command fails with `OverloadedError` if its deadline expires
    while it is in the queue.
    """

    apply_bytes_max: _Number = 1024 * 1024
    """The maximum size in bytes of committed entries that are waiting to be applied."""

    snapshot_after_entries: _Number = 20_000
    """Take a snapshot after this many Raft log entries have been applied."""

    snapshot_after_bytes: _Number = 4 * 1024 * 1024
    """Take a snapshot after the Raft log has grown by this many bytes."""

    trailing_bytes: _Size = 8 * 1024 * 1024
    """The number of bytes of the Raft log to retain in memory after a snapshot, so that slow
    followers can catch up. A follower that falls further behind receives the snapshot instead.
    """

    catch_up_bytes: _Size = 128 * 1024 * 1024
    """The number of bytes of the Raft log to retain in memory for a node that is catching up. This
    must hold everything that is written while the node receives its snapshot, or the node needs
    another one. The memory is released once the node has caught up or has stopped responding.
    """

    voters: int = 0
    """The number of voters: 1, 3 or 5. Set to 0 to choose automatically: 3 voters once the cluster
    reaches three nodes, and 5 voters once it reaches five.
    """

    learners: _Number = 10
    """The number of nodes that replicate the Raft log without voting. Any additional nodes become
    observers, which stream the replicated state from a voter or learner. Observers provide the same
    API as other nodes, and are promoted when a voter or learner is lost. Lower values reduce the
    replication load on the leader.
    """

    observer: bool = False
    """Whether this node always remains an observer, so that it never replicates the Raft log or
    votes. Unlike a client node, an observer still stores keys for the KV store. Workers that share
    a data directory set this automatically.
    """

    dead_after: _Seconds = 30.0
    """Seconds after which a dead or stopped voter is replaced. Must be at least 10 times
    `raft.election_timeout_max`.
    """

    quiet: _Delay = 2.0
    """Seconds that a seed spends looking for an existing cluster before it bootstraps a new one."""

    evidence: bool = True
    """Whether followers start an election immediately when there is evidence that the leader's
    process has died. A lost connection to the leader, followed by a refused reconnection attempt,
    counts as such evidence.
    """

    @property
    def log_replicas(self) -> int:
        """The maximum number of nodes that replicate the Raft log, counting voters and learners."""
        return (self.voters or _VOTERS_MAX) + self.learners


class ConfigSettings(Section, frozen=True, kw_only=True):
    """Node-local configuration sources, which are merged with the cluster's config documents.

    Example:
        >>> settings = microos.Settings.lan(config={"files": ["defaults.toml"]})
        >>> settings.config.files
        ('defaults.toml',)
    """

    files: tuple[str, ...] = ()
    """TOML, JSON or YAML files that contain config documents. The files are reloaded when they
    change. Later files override earlier ones, and documents stored in the cluster override all
    files. YAML requires the `yaml` extra.
    """

    url: _Url = ""
    """The URL of a remote JSON or TOML config file. The remote file has the same structure as the
    local `files` and takes precedence over them.
    """

    url_interval: _Seconds = 30.0
    """Seconds between polls of `url`."""

    values: _Assignments = None
    """Local overrides for cluster config values, such as `orders.limits.per_minute=100`. Each
    value is parsed as the type passed to `config.value`; if no type is given, the value is parsed
    as JSON, falling back to a plain string. Overrides are usually set with environment variables
    such as MICROOS_CONFIG__ORDERS__LIMITS__PER_MINUTE. The values are redacted when settings are
    printed, but are visible in the output of `microos config get`.
    """


class SyncSettings(Section, frozen=True, kw_only=True):
    """Distributed locks and sessions.

    Example:
        >>> settings = microos.Settings.lan(sync={"ttl": 30.0})
        >>> settings.sync.ttl
        30.0
    """

    ttl: _Seconds = 15.0
    """The default lock TTL in seconds. A lock expires if its holder is unresponsive for this long.
    Must be at least twice `raft.election_timeout_max`.
    """

    wait: _Wait = 15.0
    """The default number of seconds to wait for a lock. Use 0 to try only once, or inf to wait
    indefinitely.
    """

    stuck_after: _Wait = 15.0
    """Seconds for which a lock may be held while others wait for it, or have given up waiting,
    before monitoring reports it as stuck. Use inf to disable the check.
    """

    stuck_after_uncontended: _Wait = 3600.0
    """Seconds for which a lock that blocks nobody may be held before monitoring reports it as
    stuck. Use inf to disable the check.
    """

    command_ttl: _Seconds = 60.0
    """The TTL in seconds of the node's command session, which is used for all Raft commands except
    lock operations. Must be at least twice `raft.election_timeout_max`.
    """


class EventSettings(Section, frozen=True, kw_only=True):
    """Durable events.

    Example:
        >>> settings = microos.Settings.lan(event={"platform": False})
        >>> settings.event.platform
        False
    """

    platform: bool = True
    """Whether this node publishes platform events, such as `microos.member.died`."""

    backend: _Backend = ""
    """The Kafka cluster that stores events, as in `kafka://HOST:PORT,HOST:PORT`, or `kafkas://` for
    TLS. This setting requires the `kafka` extra and must be the same on all nodes, including
    clients. If empty, events are stored in the Raft log. The URL is never printed, because it may
    contain a password.
    """


class TaskSettings(Section, frozen=True, kw_only=True):
    """Background tasks and delayed events. The Raft leader's settings apply to the whole cluster.

    Example:
        >>> settings = microos.Settings.lan(task={"result_ttl": 3600.0})
        >>> settings.task.result_ttl
        3600.0
    """

    quota: _TaskQuota = limits.TASK_QUOTA
    """The combined quota in bytes for tasks, their results and delayed events, up to 128 MiB. Each
    task incurs about 400 bytes of overhead in addition to its arguments or result. Set the same
    quota on every node that can become a voter. Lowering it never removes a waiting task.
    """

    result_ttl: _Seconds = limits.TASK_RESULT_TTL
    """Seconds for which a finished task keeps its status and result, and its ID stays taken."""


class AuthSettings(Section, frozen=True, kw_only=True):
    """Authentication with accounts and tokens. Requires the `auth` extra and a cluster secret.

    Example:
        >>> settings = microos.Settings.lan(auth={"client_id": "billing", "token_ttl": 300.0})
        >>> settings.auth.token_ttl
        300.0
    """

    client_id: str = ""
    """The service account that this node authenticates as. If an account is set, outgoing calls
    carry an access token that only this node can use, which is renewed automatically.
    """

    client_secret: _Password = ""
    """The service account's secret, usually set with MICROOS_AUTH__CLIENT_SECRET. It is never
    printed.
    """

    scopes: tuple[str, ...] = ()
    """The scopes to request for the service account's token. If empty, the token carries all of the
    account's scopes.
    """

    token_ttl: _TokenTtl = 900.0
    """The TTL in seconds of the access tokens that this node issues, up to one hour."""

    login_ttl: _LoginTtl = 30 * 24 * 3600.0
    """Seconds after which a user must log in again, however often the login has been refreshed. It
    applies to the logins that this node completes.
    """

    issuer: _Issuer = ""
    """The public URL of the OAuth server, such as `https://login.example.com`, including its mount
    path. This setting is required behind a proxy or load balancer, and must be the same on all
    nodes and clients. If empty, the issuer is derived from each request's URL.
    """


class OidcSettings(Section, frozen=True, kw_only=True):
    """Accepts the access tokens of an external OpenID Connect provider. Requires the `auth` extra.
    Use the same values on all nodes and clients.

    Example:
        >>> settings = microos.Settings.lan(
        ...     oidc={"issuer": "https://login.example.com/realms/shop", "audience": "shop"}
        ... )
        >>> settings.oidc.scope_claims
        ('scope', 'scp')
    """

    issuer: str = ""
    """The provider's issuer URL, exactly as it appears in the `iss` claim. It must use HTTPS unless
    it is a loopback address. If empty, only the cluster's own tokens are accepted.
    """

    audience: str = ""
    """The value that a token's `aud` claim must contain, which identifies this cluster at the
    provider. Required if `issuer` is set.
    """

    name_claim: str = "sub"
    """The claim that identifies the caller, whose name becomes `oidc:` followed by the claim's
    value. Choose a claim that users can't edit.
    """

    scope_claims: tuple[str, ...] = ("scope", "scp")
    """The claims whose values become the caller's scopes, except for values that start with
    `microos:`. Use dots for nested claims, as in `realm_access.roles`.
    """

    grants: tuple[str, ...] = ()
    """Additional scopes for tokens with certain claims, each in the form `SCOPE if CLAIM=VALUE`,
    such as `microos:admin if groups=ops`. Only a grant can confer a `microos:` scope.
    """

    metadata_claims: tuple[str, ...] = ()
    """The claims to copy into `Identity.metadata`, such as `email`."""

    console_client_id: str = ""
    """The ID of a public client at the provider, through which users log in to the web console. If
    empty, the console doesn't offer this login.
    """

    console_parameters: tuple[str, ...] = ()
    """Additional NAME=VALUE parameters for the console's authorization request, such as `scope`,
    `audience` or `resource`. The default scope is `openid`.
    """


class HttpSettings(Section, frozen=True, kw_only=True):
    """How HTTP requests reach `microos-node --http`, `create_app` and your own login routes.

    Example:
        >>> settings = microos.Settings.lan(http={"trusted_proxies": ["10.0.1.0/24"]})
        >>> settings.http.trusted_proxies
        ('10.0.1.0/24',)
    """

    trusted_proxies: tuple[str, ...] = ("127.0.0.1", "::1")
    """The IP addresses or CIDR networks of your reverse proxies and load balancers. Login limits
    use the client address that these proxies append to `X-Forwarded-For`; that header and
    `X-Forwarded-Proto` are ignored from anyone else. A Unix socket counts as 127.0.0.1.
    """


class RingSettings(Section, frozen=True, kw_only=True):
    """How the key-value store's keys are distributed across nodes.

    Example:
        >>> settings = microos.Settings.lan(ring={"zone": "eu/a", "weight": 2})
        >>> settings.ring.zone
        'eu/a'
    """

    participate: bool = True
    """Whether this node stores keys. A non-participating node can still read and write keys stored
    on other nodes.
    """

    weight: _Weight = 1
    """This node's relative share of the keys. A node with twice the weight stores twice as many
    keys.
    """

    zone: str = ""
    """This node's failure domain, such as a rack, host or availability zone. Voters are spread
    across zones, as are the replicas of each key. A name like `eu/a` denotes a zone in the region
    `eu`. Replicas and voters are spread across regions first, and calls are routed to another
    region only if the local region has no available instance.
    """

    batch_window: _Seconds = 1.0
    """Seconds to wait for further membership changes, so that they are batched into one ring epoch.
    Lower values start rebalancing sooner but move keys more often.
    """

    batch_window_max: _Seconds = 2.0
    """The maximum batching delay in seconds while membership changes keep arriving. This is also
    the minimum interval between ring epochs.
    """

    replace_after: _Seconds = 10.0
    """Seconds after which a dead node's keys are re-replicated to other nodes. The delay is
    extended while the leader itself is unhealthy. Lower values move data even after brief outages,
    and higher values leave keys under-replicated for longer.
    """


class KvSettings(Section, frozen=True, kw_only=True):
    """The replicated key-value store.

    Example:
        >>> settings = microos.Settings.lan(kv={"memory": 2**30})
        >>> settings.kv.memory
        1073741824
    """

    timeout: _Seconds = 5.0
    """The default timeout for KV store operations, in seconds."""

    backend: _KvBackend = ""
    """The engine that stores all buckets: `redis://HOST:PORT/0` for Redis, Valkey or any node of a
    Redis Cluster, `rediss://` for TLS, or `memcached://HOST:PORT`. This requires the `redis` or
    `memcached` extra, and must be the same on all nodes, except that an untrusted client goes
    through a member and can use the value `member` instead of a URL. If empty or `cluster`, buckets
    are stored in the cluster. The URL is never printed, because it may contain a password.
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

    require_data_dir: bool = True
    """Whether durable buckets reject writes unless the voters have data directories. Disable this
    only in tests, as `microos.testing` does.
    """

    compare_interval: _Seconds = 5.0
    """Seconds between anti-entropy rounds, in which this node compares its keys with another
    replica's. Lower values speed up the repair of keys that are never read. Each round sends 8 KiB.
    """

    transfer_rate: _Rate = 32 * 1024 * 1024
    """The rate limit in bytes per second for fetching keys from other nodes. Lower values leave
    more bandwidth for calls, and higher values restore missing replicas sooner.
    """

    drop_grace: _Seconds = 10.0
    """The minimum number of seconds that this node retains keys after they have been reassigned to
    other nodes. Must be at least twice `timeout`. Tombstones may be dropped earlier if they use far
    more than their memory budget.
    """

    tombstone_window: _Seconds = 3600.0
    """The retention period in seconds for the tombstones of deleted and expired keys. The window is
    shortened while tombstones use more than 5% of `memory`. Lower values save memory; higher values
    allow writes at consistency level `one` to survive longer on the minority side of a network
    partition.
    """


class RpcSettings(Section, frozen=True, kw_only=True):
    """Remote procedure calls between services.

    Example:
        >>> settings = microos.Settings.lan(rpc={"timeout": 2.0})
        >>> settings.rpc.timeout
        2.0
    """

    timeout: _Seconds = 5.0
    """The default call timeout in seconds, used if neither the caller nor the endpoint sets one."""

    threads: _Number = 40
    """The size of the thread pool for `def` handlers. When all threads are busy, additional calls
    wait for one to become free. Each level of call nesting uses a separate pool of this size, so
    that nested calls can't deadlock. Streaming handlers also use separate pools.
    """

    idle: _Seconds = 300.0
    """The idle timeout for streams, in seconds. A stream fails if pending items aren't consumed
    within this time.
    """

    remote_traceback: bool = False
    """Whether callers receive the traceback of a failed handler. This is useful during development,
    but exposes source code.
    """


class ShutdownSettings(Section, frozen=True, kw_only=True):
    """Graceful shutdown.

    Example:
        >>> settings = microos.Settings.lan(shutdown={"grace_period": 10.0, "drain_timeout": 60.0})
        >>> settings.shutdown.drain_timeout
        60.0
    """

    grace_period: _Delay = 25.0
    """The total number of seconds that a stopping node waits for calls, event handlers, leader
    tasks and critical sections to finish. If the code that holds a lease is still running after the
    grace period, the lease is left to expire instead of being released.
    """

    drain_timeout: _Delay | None = None
    """The maximum number of seconds that a stopping node spends handing its data over to other
    nodes. By default there is no limit: the handover continues for as long as it makes progress.
    """

    stall_timeout: _Seconds = 30.0
    """Seconds without progress after which a stopping node abandons the data handover."""


class TraceSettings(Section, frozen=True, kw_only=True):
    """Distributed tracing. All spans are recorded in memory, and a sample is stored and exported.

    Example:
        >>> settings = microos.Settings.lan(trace={"sample": 0.1, "slow": 0.5})
        >>> settings.trace.sample
        0.1
    """

    sample: _Fraction = 0.01
    """The sampling rate: the fraction of requests whose traces are stored. If the rate is 0, only
    the traces of failed and slow requests are stored.
    """

    slow: _Seconds = 1.0
    """Traces of requests that take at least this many seconds are stored regardless of sampling."""

    rate: _Count = 2
    """The maximum number of traces that a node stores per second, after an initial burst of ten.
    Each trace occupies about 2 KB, plus its tracebacks. Use 0 to disable trace storage.
    """

    ttl: _Seconds = 3600.0
    """The retention period for stored traces, in seconds."""

    zipkin: _Url = ""
    """The URL of a Zipkin server to export stored traces to, such as
    `http://127.0.0.1:9411/api/v2/spans`. Set it on all nodes.
    """

    otlp: _Url = ""
    """The URL of an OpenTelemetry collector to export stored traces to, such as
    `http://127.0.0.1:4318/v1/traces`. Set it on all nodes. Requires the `otel` extra.
    """


class MonitorSettings(Section, frozen=True, kw_only=True):
    """The thresholds for health findings. The node that you ask applies its own values.

    Example:
        >>> microos.Settings.lan(monitor={"error_rate": 0.05}).monitor.error_rate
        0.05
    """

    error_rate: _Fraction = 0.01
    """The fraction of an endpoint's recent calls that must fail for it to be reported."""

    slow_factor: _Factor = 3.0
    """How many times slower than its siblings an instance must be for it to be reported."""

    slow_disk: _Seconds = 0.1
    """The median fsync latency, in seconds, above which a disk is reported as slow."""

    consumer_delay: _Seconds = 20.0
    """Seconds that an event or a due task may wait before its backlog is reported."""


class Settings(Section, frozen=True, kw_only=True):
    """The immutable settings of one node.

    Use `load` to read settings from a file and the environment, or start from one of the presets
    `local`, `lan` and `wan`. Every field is an optional keyword argument, and a section can be
    given as a mapping.

    Raises:
        SettingsError: If any values are invalid. The error lists all of them.

    Example:
        >>> settings = microos.Settings.local(name="orders-1", ring={"participate": False})
        >>> settings.name, settings.ring.participate
        ('orders-1', False)
    """

    name: str = ""
    """The node's human-readable name, which must be unique among live members. Defaults to the
    first service (or `node` or `client`), the host name and the start of the node ID, as in
    `orders-web1-3f2a9c1e`. Clients and additional workers append the last two parts to a configured
    name, because all of an application's workers share the same settings.
    """

    bind: str = ":0"
    """The IP address and port to listen on, for both TCP and UDP. Port 0 picks any free port. With
    a range such as `10.0.0.5:7950-7959`, each process takes the first free port, so that several
    workers can share the setting. Without an IP address, as in `:7946`, the node listens on the
    local address that routes to its seeds, or on 127.0.0.1 if it has no seeds or no secret.
    """

    advertise: str = ""
    """The IP address and port to advertise to other nodes. Set this if the node is reachable at a
    different address than `bind`, for example behind NAT. A node that is bound to 0.0.0.0 or `[::]`
    defaults to the local address that routes to its seeds. If the port is 0 or omitted, the bound
    port is used. If `bind` has a port range, a range of the same length maps each port to the one
    at the same offset.
    """

    seeds: tuple[str, ...] = ()
    """The HOST:PORT addresses of the seed nodes, which are contacted to join the cluster. Use the
    same list on every node. If the list is empty, the node bootstraps a new cluster.
    """

    bootstrap: Literal["seeds", "solo", "join", "tokens"] = "seeds"
    """How a new cluster is bootstrapped if none exists: by a majority of the seeds (`seeds`) or by
    this node alone (`solo`). With `join`, this node never bootstraps a cluster. With `tokens`, this
    node bootstraps alone, and other machines join with a `join_token` instead of a secret.
    """

    bootstrap_expect: Annotated[int, Meta(ge=0, le=_SEEDS_MAX)] = 0
    """The number of nodes that start a new cluster together. Set it, to the same value on all of
    them, if a seed is a name that reaches several nodes, such as a Kubernetes headless service.
    With 0, each seed must stand for one node. It has no effect once the cluster exists.
    """

    cluster: str = _DEFAULT_CLUSTER
    """The cluster's label. Nodes with different labels ignore each other."""

    secret: _Secret = None
    """The cluster secret, which encrypts and authenticates all traffic. Generate a secret with
    `microos keygen` and pass it in the MICROOS_SECRET environment variable. The secret is required
    unless `bind` is a loopback address, and is never printed. Without it, a node admits only
    processes of the user who started it. To rotate secrets, specify a comma-separated list: the
    first is used for encryption, and all of them are accepted for decryption.
    """

    join_token: _Secret = None
    """A join token from `microos cluster token`, which replaces the `seeds`, `cluster` and `secret`
    settings. Restarting with the same `data_dir` doesn't consume the token again. The token is
    never printed.
    """

    client: bool = False
    """Whether this node runs in client mode. A client stores no keys, never votes and doesn't
    replicate the Raft log, and it is removed from the member list as soon as it stops. Use client
    mode for scripts, and for services that leave storage and voting to dedicated nodes. Clients
    ignore `bootstrap`. A client with a `join_token` is untrusted, and keeps the
    credential that its workers share in `data_dir`; other clients ignore `data_dir`.
    """

    data_dir: Path | None = None
    """The directory for the node's identity, Raft log and snapshots. If unset, this state is kept
    in memory and the node joins as a new member after each restart. An application's workers can
    share the directory; together they form one member with one vote, which uses the configured
    `name` and the first `bind` port.
    """

    leave_on_stop: bool = False
    """Whether this node is decommissioned whenever it stops, as if by `microos leave`. Use it for
    ephemeral machines. A node without a `data_dir` always behaves this way.
    """

    gossip: GossipSettings = GossipSettings()
    """Membership and failure detection."""
    raft: RaftSettings = RaftSettings()
    """Consensus."""
    config: ConfigSettings = ConfigSettings()
    """Local configuration sources."""
    sync: SyncSettings = SyncSettings()
    """Distributed locks and sessions."""
    event: EventSettings = EventSettings()
    """Durable events."""
    task: TaskSettings = TaskSettings()
    """Background tasks."""
    auth: AuthSettings = AuthSettings()
    """Authentication."""
    oidc: OidcSettings = OidcSettings()
    """An external identity provider."""
    http: HttpSettings = HttpSettings()
    """The HTTP application."""
    rpc: RpcSettings = RpcSettings()
    """Remote procedure calls."""
    shutdown: ShutdownSettings = ShutdownSettings()
    """Graceful shutdown."""
    ring: RingSettings = RingSettings()
    """Key placement."""
    kv: KvSettings = KvSettings()
    """The key-value store."""
    monitor: MonitorSettings = MonitorSettings()
    """The thresholds for health findings."""
    trace: TraceSettings = TraceSettings()
    """Distributed tracing."""

    def __post_init__(self) -> None:
        plain, sections = split_by_section(_convert_all(flatten(asdict(self), "")))
        for name, value in plain.items():
            force_setattr(self, name, value)
        for name, kind in _SECTIONS.items():
            force_setattr(self, name, kind(**sections.get(name, {})))

    @classmethod
    def local(cls, **changes: Any) -> "Settings":
        """Return the preset for nodes on a single machine, which has short timeouts.

        Args:
            changes: Fields to override, as for `replace`.
        """
        return cls(**_PRESETS["local"]).replace(**changes)

    @classmethod
    def lan(cls, **changes: Any) -> "Settings":
        """Return the preset for nodes on a local network, which is every field's default.

        Args:
            changes: Fields to override, as for `replace`.
        """
        return cls(**_PRESETS["lan"]).replace(**changes)

    @classmethod
    def wan(cls, **changes: Any) -> "Settings":
        """Return the preset for geographically distant nodes, which has long timeouts.

        Args:
            changes: Fields to override, as for `replace`.
        """
        return cls(**_PRESETS["wan"]).replace(**changes)

    @classmethod
    def load(
        cls,
        path: Path | str | None = None,
        environment: Mapping[str, str] | None = None,
        *,
        defaults: Mapping[str, Any] | None = None,
        **arguments: Any,
    ) -> "Settings":
        """Return validated settings from a preset, a file, the environment and the arguments.

        The sources are applied in that order, and later sources override earlier ones.

        Args:
            path: A TOML file. Defaults to `microos.toml` in the working directory, if it exists.
            environment: Variables such as `MICROOS_BIND` or `MICROOS_RAFT__ELECTION_TIMEOUT_MAX`,
                with lists separated by commas. Defaults to `os.environ`.
            defaults: Your application's own defaults, which override only the preset.
            arguments: Field values. A section can be a mapping or a settings object. `preset` is
                `local`, `lan` or `wan`; it defaults to `local` for a node on the loopback
                interface and to `lan` otherwise.

        Raises:
            SettingsError: If any settings are invalid. The error lists the problems found in all
                sources.

        Example:
            >>> settings = microos.Settings.load(environment={"MICROOS_RPC__TIMEOUT": "2"})
            >>> settings.rpc.timeout
            2.0
        """
        variables = os.environ if environment is None else environment
        errors: list[str] = []
        given = {
            **flatten(defaults or {}, "default"),
            **_from_file(path, errors),
            **_from_environment(variables),
            **flatten(arguments, "argument"),
        }
        settings = _apply_to_preset(given, errors)
        errors += settings._validation_errors()
        if errors:
            raise SettingsError(errors)
        return settings

    def replace(self, **changes: Any) -> "Settings":
        """Return a copy of these settings with some fields changed.

        Args:
            changes: The new field values. If you pass a mapping for a section, the fields that it
                omits are left unchanged.

        Raises:
            SettingsError: If any values are invalid. The error lists all of them.
        """
        settings: Settings = replace_fields(self, _convert_all(flatten(changes, "")))
        return settings

    def _for_client(self, member: str) -> "Settings":
        """Adapt these settings to client mode, joining `member` if no seeds are set."""
        seeds = self._with_token().seeds
        if not seeds:
            seeds = tuple((member or DEFAULT_NODE).split(","))
            try:
                for seed in seeds:
                    parse_address(seed)
            except ValueError as error:
                raise SettingsError([f"MICROOS_NODE: {error}"]) from error
        return self.replace(
            client=True, seeds=seeds, bootstrap="join", data_dir=None, ring={"participate": False}
        )

    def _port_ranges(self) -> tuple[PortRange, PortRange]:
        """Return `bind` and `advertise`. If only one of them has ports, both use these ports."""
        bind, advertise = parse_port_range(self.bind), parse_port_range(self.advertise)
        return _or_ports_of(bind, advertise), _or_ports_of(advertise, bind)

    def _peer_hosts(self) -> list[str]:
        """Return the hosts of the seeds and of the join token, skipping malformed addresses."""
        seeds, hosts = self.seeds, []
        with suppress(ValueError):
            seeds = self._with_token().seeds
        for seed in seeds:
            with suppress(ValueError):
                hosts.append(parse_address(seed).host)
        return hosts

    def _join_errors(self, seed: str) -> list[str]:
        """Return what these settings lack for joining a seed on another machine."""
        return list(_validate_exposure(self, f"joining the non-loopback seed {seed}", "seeds"))

    @property
    def _is_networked(self) -> bool:
        """Whether this node expects to listen on another interface than loopback."""
        try:
            bind, advertise = self._port_ranges()
        except ValueError:
            return False
        if bind.host:
            return not is_loopback_host(bind.host)
        if advertise.host and is_loopback_host(advertise.host):
            return False
        return not any(_validate_exposure(self, "")) and (
            bool(advertise.host) or not all(map(is_loopback_host, self._peer_hosts()))
        )

    def _with_lan_preset(self) -> "Settings":
        """Replace the `local` preset with `lan` in each section that hasn't been customized."""
        lan = Settings.lan()
        changes = {
            f"{section}.{name}": get_field(lan, f"{section}.{name}")
            for section, preset in _PRESETS["local"].items()
            if preset.items() <= asdict(getattr(self, section)).items()
            for name in preset
        }
        settings: Settings = replace_fields(self, changes)
        return settings

    def _without_first_port(self) -> "Settings":
        """Return these settings with the rest of their ports, or with any port if none is left."""
        bind, advertise = (
            PortRange(each.host, *((each.first + 1, each.last) if each.first < each.last else ()))
            for each in self._port_ranges()
        )
        return self.replace(bind=str(bind), advertise=self.advertise and str(advertise))

    @property
    def _uses_tokens(self) -> bool:
        """Whether machines join the cluster with tokens instead of a shared secret."""
        return self.join_token is not None or self.bootstrap == "tokens"

    def _with_token(self) -> "Settings":
        """Return these settings with the cluster label and seed address from the join token."""
        if self.join_token is None:
            return self
        token = _parse_token(self.join_token)
        seeds = tuple(dict.fromkeys((token.address, *self.seeds)))
        return self.replace(cluster=token.label, seeds=seeds, bootstrap="join")

    def validate(self) -> None:
        """Check the addresses, the secrets and the constraints between fields.

        Raises:
            SettingsError: If any checks fail. The error lists all of the failures.
        """
        errors = self._validation_errors()
        if errors:
            raise SettingsError(errors)

    def _validation_errors(self) -> list[str]:
        return [*_validate_node(self), *_validate_timing(self)]

    def explain(self) -> str:
        """Return these settings as TOML, with each field's documentation in a comment.

        Secrets are omitted. Otherwise, loading the returned TOML reproduces these settings exactly.
        """
        return _TOML_HEADER + to_commented_toml(self)


def _or_ports_of(own: PortRange, other: PortRange) -> PortRange:
    return own if own.first else PortRange(own.host, other.first, other.last)


_FIELD_TYPES = field_types(Settings)
"""The type of every field, keyed by its dotted name."""

_REMOVED = (
    *("raft.pre_vote", "raft.check_quorum", "raft.append_bytes_max", "raft.inflight_bytes_max"),
    *("raft.late_ratio", "raft.stall_after_ratio", "raft.clock_drift_max", "gossip.stall_ratio"),
    *("gossip.suspicion_ceiling_factor", "gossip.confirmations_wanted", "gossip.awareness_max"),
    "gossip.dial_timeout_min",
)
"""Settings that have been removed. These names aren't typos, so the error message shouldn't suggest
a similar setting.
"""

_SECTIONS: dict[str, Any] = {
    name: kind for name, kind in Settings.__annotations__.items() if is_section(kind)
}

_TOML_HEADER = """\
# Settings of one microos node. Every line is optional; `preset` (local, lan or wan) sets the
# defaults. The environment variables MICROOS_<FIELD> and MICROOS_<SECTION>__<FIELD> override
# this file. Arguments override both.
"""


# Each preset lists only its differences from the field defaults.

_PRESETS: dict[str, dict[str, Any]] = {
    "local": {
        "gossip": {
            "probe_interval": 0.5,
            "probe_timeout_min": 0.01,
            "probe_timeout_max": 0.2,
            "suspicion_factor": 3.0,
            "refused_wait": 0.1,
            "eager_delay": 0.001,
            "gossip_interval": 0.05,
            "exchange_timeout": 1.0,
            "reconnect_interval": 2.0,
            "leave_timeout": 0.5,
        },
        "rpc": {"remote_traceback": True},
        "ring": {"replace_after": 3.0, "batch_window": 0.3, "batch_window_max": 1.0},
        "kv": {"compare_interval": 2.0},
    },
    "lan": {},
    "wan": {
        "gossip": {
            "probe_interval": 5.0,
            "probe_timeout_min": 0.1,
            "probe_timeout_max": 3.0,
            "suspicion_factor": 6.0,
            "refused_wait": 1.0,
            "eager_delay": 0.005,
            "gossip_interval": 0.5,
            "gossip_fanout": 4,
            "full_sync_interval": 600.0,
            "exchange_timeout": 10.0,
            "reconnect_interval": 15.0,
            "leave_timeout": 5.0,
        },
        "raft": {
            "election_timeout_max": 6.0,
            "heartbeat_interval": 0.5,
            "dead_after": 60.0,
            "evidence": False,
        },
    },
}


# Loading. Each source produces values keyed by dotted name, which are then validated in one place.


def _from_file(path: Path | str | None, errors: list[str]) -> dict[str, SourcedValue]:
    file = Path(_FILE if path is None else path)
    if path is None and not file.is_file():
        return {}
    import tomllib  # Imported lazily, because many nodes have no settings file.

    try:
        found = flatten(tomllib.loads(file.read_text(encoding="utf-8")), str(file))
        mode = file.stat().st_mode & 0o777
        if "secret" in found and mode & 0o077:
            errors.append(
                f"secret in {file}: other users can access the file (mode {mode:04o}); "
                f"run chmod 600 {file}"
            )
        return found
    except OSError as error:
        errors.append(f"settings file {file}: cannot be read: {error.strerror}")
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, RecursionError) as error:
        errors.append(f"settings file {file}: invalid TOML: {error}")
    return {}


def _from_environment(environment: Mapping[str, str]) -> dict[str, SourcedValue]:
    given: dict[str, SourcedValue] = {}
    assignments: list[str] = []
    for variable in sorted(environment):
        if variable.startswith(_PREFIX) and variable not in _CLI_VARIABLES:
            if _is_injected(variable, environment):
                continue
            name = variable.removeprefix(_PREFIX).lower().replace("__", ".", 1)
            value: Any = environment[variable]
            if name.startswith("config.") and "__" in name:
                # `ConfigSettings` has no nested fields, so this variable must be setting a config
                # value.
                path = name.removeprefix("config.").replace("__", ".")
                assignments.append(f"{path}={value}")
                continue
            if name in TABLES or get_origin(_FIELD_TYPES.get(name)) is tuple:
                value = tuple(seed for part in value.split(",") if (seed := part.strip()))
            elif name in ("data_dir", "secret", "join_token", "shutdown.drain_timeout"):
                value = value or None
            given[name] = SourcedValue(value, variable, strict=False)
    if assignments:
        given["config.values"] = SourcedValue(
            tuple(assignments), f"{_PREFIX}CONFIG__*", strict=False
        )
    return given


def _is_injected(variable: str, environment: Mapping[str, str]) -> bool:
    """Return whether a container platform set a variable for a service named `microos…`."""
    match = re.fullmatch(_LINK_VARIABLE, f"{variable}={environment[variable]}")
    if match is None or not variable.startswith(f"{_PREFIX}CONFIG__"):
        return match is not None
    # Config values can have any name, so require a variable that only a platform would set.
    proof = rf"{re.escape(match[1])}_PORT_\d+_[A-Z]+_PROTO"
    return any(re.fullmatch(proof, other) for other in environment)


def _variable_name(name: str) -> str:
    """Return the name of the environment variable that sets a field."""
    return _PREFIX + name.upper().replace(".", "__")


def _apply_to_preset(given: Mapping[str, SourcedValue], errors: list[str]) -> Settings:
    """Apply the valid values to the preset, and append an error for each invalid one."""
    changes = _convert_valid({name: given[name] for name in given if name != "preset"}, errors)
    preset = given.get("preset")
    if preset is None:
        local: Settings = replace_fields(Settings(**_PRESETS["local"]), changes)
        if not local._is_networked:
            return local
        chosen = "lan"
    else:
        chosen = preset.value
        if not isinstance(chosen, str) or chosen not in _PRESETS:
            known = ", ".join(_PRESETS)
            errors.append(f"preset{preset.where}: expected one of {known}, got {chosen!r}")
            chosen = "lan"
    settings: Settings = replace_fields(Settings(**_PRESETS[chosen]), changes)
    return settings


def _convert_valid(given: Mapping[str, SourcedValue], errors: list[str]) -> dict[str, Any]:
    """Convert the valid values, and append an error for each invalid one."""
    values: dict[str, Any] = {}
    for name, item in given.items():
        if name in _FIELD_TYPES:
            try:
                values[name] = convert_field(name, _FIELD_TYPES[name], item)
            except FieldValidationError as error:
                errors.append(str(error))
        elif name in _SECTIONS and item.value == {}:
            pass
        elif name in _SECTIONS:
            errors.append(f"{name}{item.where}: expected a section [{name}], got {item.value!r}")
        elif name in ("host", "port"):
            errors.append(f"{name}{item.where}: no such setting; set `bind` to HOST:PORT or :PORT")
        elif name in _REMOVED:
            errors.append(f"{name}{item.where}: no longer configurable; remove it")
        else:
            known = [other for other in (*_FIELD_TYPES, "preset") if other != name]
            spelled = _variable_name if item.source.startswith(_PREFIX) else str
            errors.append(str(unknown_field_error(name, item, known, spelled)))
    return values


def _convert_all(given: Mapping[str, SourcedValue]) -> dict[str, Any]:
    """Convert all values, raising a `SettingsError` that lists any invalid ones."""
    errors: list[str] = []
    values = _convert_valid(given, errors)
    if errors:
        raise SettingsError(errors)
    return values


# Validation.


def _validate_node(settings: Settings) -> Iterator[str]:
    for name, limit, least in (
        ("name", limits.NAME_LENGTH, 0),
        ("cluster", limits.LABEL_LENGTH, 1),
        ("ring.zone", limits.NAME_LENGTH, 0),
    ):
        text: str = get_field(settings, name)
        size = len(text.encode("utf-8", "surrogatepass"))
        if not (least <= size <= limit and text.isprintable() and text == text.strip()):
            yield (
                f"{name}: expected {least}..{limit} bytes of printable characters without leading "
                f"or trailing spaces, got {text!r}"
            )
    if settings.ring.zone and not all(settings.ring.zone.split("/")):
        yield (
            "ring.zone: expected ZONE or REGION/ZONE, such as 'eu/a', with no empty segments, "
            f"got {settings.ring.zone!r}"
        )
    yield from _validate_bind(settings)
    for seed in settings.seeds:
        try:
            if parse_address(seed).port == 0:
                yield f"seeds: expected an address with a nonzero port, got {seed!r}"
        except ValueError as error:
            yield f"seeds: {error}"
    if settings.secret is not None:
        yield from _validate_secret(settings.secret)
    if settings.event.backend:
        yield from _validate_backend(settings.event.backend)
    yield from _validate_kv_backends(settings.kv)
    if settings.oidc != OidcSettings():
        yield from _validate_oidc(settings.oidc, settings.auth.issuer)
    for proxy in settings.http.trusted_proxies:
        try:
            ipaddress.ip_network(proxy)
        except ValueError:
            yield (
                "http.trusted_proxies: expected an IP address or a network such as 10.0.1.0/24, "
                f"got {proxy!r}"
            )
    for seed, count in Counter(settings.seeds).items():
        if count > 1:
            yield f"seeds: duplicate address {seed!r} (listed {count} times)"
    if len(settings.seeds) > _SEEDS_MAX:
        yield f"seeds: expected at most {_SEEDS_MAX} addresses, got {len(settings.seeds)}"
    if settings.bootstrap == "join" and not (settings.seeds or settings.join_token):
        yield "bootstrap: `join` requires at least one seed address; set seeds"
    is_alone = settings.bootstrap in ("solo", "tokens") or not (
        settings.seeds or settings.join_token
    )
    if settings.bootstrap_expect > 1 and is_alone and not settings.client:
        yield (
            "bootstrap_expect: this node would bootstrap a cluster alone; set seeds and "
            "bootstrap=seeds, or remove bootstrap_expect"
        )
    if settings.raft.observer and (settings.data_dir or not settings.seeds):
        yield (
            "raft.observer: an observer requires at least one seed address; set seeds and remove "
            "data_dir"
        )
    if settings.bootstrap == "tokens" and settings.seeds:
        yield (
            "bootstrap: `tokens` creates a new cluster and cannot be combined with seeds; remove "
            "the seeds"
        )
    if settings.join_token is not None:
        if settings.secret is not None:
            yield "secret: the join token already provides the cluster secret; remove this setting"
        yield from _validate_token(settings.join_token)


def _validate_backend(url: str) -> Iterator[str]:
    # Imported lazily, because few nodes use an external backend.
    from importlib.util import find_spec

    from microos._base.extras import missing_extra
    from microos._base.kafka_url import parse_url

    if not url.startswith("kafka"):
        yield (
            "event.backend: events can't be stored in Redis or Valkey; use Kafka, as in "
            "kafka://HOST:PORT, or remove the setting to store them in the cluster"
        )
        return
    try:
        parse_url(url)
    except ValueError as error:
        yield f"event.backend: {error}"
    if find_spec("confluent_kafka") is None:
        yield missing_extra("event.backend: Kafka", "kafka")


def _validate_kv_backends(kv: KvSettings) -> Iterator[str]:
    syntax = r"(rediss?|valkeys?|memcached)://.+|cluster|member"
    expected = "redis://HOST:PORT/0, rediss://…, memcached://HOST:PORT, `cluster` or `member`"
    if kv.backend and not re.fullmatch(syntax, kv.backend):
        yield f"kv.backend: expected {expected}"
    for number, item in enumerate(kv.backends, 1):
        # A pattern is printed, so it must not be a URL that contains an equals sign.
        if not re.fullmatch(f"(?![^=]*://)[^=]+=({syntax})", item):
            yield f"kv.backends: expected item {number} to map a name pattern to {expected}"


def _validate_oidc(oidc: OidcSettings, own_issuer: str) -> Iterator[str]:
    # Imported lazily, because only nodes with an external provider need them.
    from importlib.util import find_spec

    from microos._base.extras import missing_extra
    from microos._security.grants import parse_grant

    if not is_secure_url(oidc.issuer) or "?" in oidc.issuer:
        yield (
            "oidc.issuer: expected an HTTPS URL without credentials or a query, such as "
            "https://login.example.com; HTTP is allowed only on the loopback interface"
        )
    elif oidc.issuer == own_issuer:
        yield "oidc.issuer: expected the external provider's URL, but got that of auth.issuer"
    if not oidc.audience:
        yield (
            "oidc.audience: required, because the provider's tokens for other applications would "
            "otherwise be valid here; set it to this cluster's identifier at the provider"
        )
    elif oidc.audience == oidc.console_client_id:
        yield (
            "oidc.console_client_id: must differ from oidc.audience, or the console's ID tokens "
            "could pass for access tokens; register a separate client for the console"
        )
    for grant in oidc.grants:
        try:
            parse_grant(grant)
        except ValueError as error:
            yield f"oidc.grants: {error}"
    for parameter in oidc.console_parameters:
        if "=" not in parameter:
            yield f"oidc.console_parameters: expected NAME=VALUE, got {parameter!r}"
    if find_spec("joserfc") is None:
        yield missing_extra("oidc.issuer: OpenID Connect", "auth")


def _validate_bind(settings: Settings) -> Iterator[str]:
    try:
        bind = parse_port_range(settings.bind)
    except ValueError as error:
        yield f"bind: {error}"
        return
    if bind.host == settings.bind.strip("[]"):  # The port is missing.
        yield (
            f"bind: expected HOST:PORT, got {settings.bind!r}; use the form :7946, :7950-7959 or "
            "10.0.0.5:7946"
        )
        return
    host, port = bind.host, bind.first
    try:
        is_wildcard = bool(host) and ipaddress.ip_address(host).is_unspecified
    except ValueError:
        advice = (
            f"use 127.0.0.1:{port}"
            if host == "localhost"
            else f"use this machine's address, or 127.0.0.1:{port} for local connections only"
        )
        yield f"bind: expected an IP address, got the hostname {host!r}; {advice}"
        return
    if settings.advertise:
        yield from _validate_advertise(settings.advertise, bind)
    elif is_wildcard and not (settings.seeds or settings.join_token or settings.client):
        yield (
            f"bind: other nodes cannot connect to {host}, and there are no seeds to choose an "
            f"interface by; set advertise to a routable address of this machine, such as "
            f"10.0.0.5:{port}"
        )
    if is_remote_ip(host):
        yield from _validate_exposure(settings, f"listening on the non-loopback address {host}")
    elif not host and (seed := next(filter(is_remote_ip, settings._peer_hosts()), None)):
        yield from settings._join_errors(seed)


def _validate_exposure(settings: Settings, action: str, name: str = "bind") -> Iterator[str]:
    # Other machines could intercept or forge unencrypted traffic, and unrelated nodes that use the
    # default cluster label could join by accident.
    if settings.secret is None and not settings._uses_tokens:
        alternative = ", or bind to 127.0.0.1" if name == "bind" else ""
        yield (
            f"{name}: {action} requires a cluster secret; generate one with `microos keygen` and "
            f"set MICROOS_SECRET on every node{alternative}"
        )
    if settings.cluster == _DEFAULT_CLUSTER and settings.join_token is None:
        yield (
            f"cluster: {action} requires a cluster label other than the default "
            f"{_DEFAULT_CLUSTER!r}; set `cluster` to a unique name"
        )


def _validate_advertise(text: str, bind: PortRange) -> Iterator[str]:
    try:
        advertise = parse_port_range(text)
        is_usable = not ipaddress.ip_address(advertise.host).is_unspecified
    except ValueError:
        is_usable = False
    if not is_usable:
        yield (
            f"advertise: expected an IP address reachable from other nodes, got {text!r}; use the "
            "form 10.0.0.5, 10.0.0.5:7946 or 10.0.0.5:7950-7959"
        )
    elif advertise.first and bind.first and len(advertise.ports) != len(bind.ports):
        yield (
            f"advertise: expected as many ports as in bind ({len(bind.ports)}), got {text!r}; "
            "use a range of the same length, or omit the port to advertise the one that is bound"
        )


def _validate_secret(secret: str) -> Iterator[str]:
    # Import lazily, because this module is only needed when a cluster secret is configured.
    from microos._security.keyring import parse_keys

    try:
        parse_keys(secret)
    except ValueError as error:
        yield f"secret: {error}"


def _validate_token(text: str) -> Iterator[str]:
    try:
        _parse_token(text)
    except ValueError as error:
        yield f"join_token: {error}"


def _parse_token(text: str) -> Any:
    """Parse a `JoinToken`, raising `ValueError` if it is malformed."""
    from microos._security.join_token import parse_token  # Imported lazily.

    return parse_token(text)


# Timeouts that depend on each other.


def _validate_timing(settings: Settings) -> Iterator[str]:
    gossip, raft, sync = settings.gossip, settings.raft, settings.sync
    ring, kv = settings.ring, settings.kv
    election = raft.election_timeout_max
    derived = DerivedTimeouts(election)
    e = f"raft.election_timeout_max = {election:g} s"
    ttls = (derived.ttl_min, derived.presence_ttl, sync.ttl, sync.command_ttl)
    relations = (
        (
            "gossip.probe_timeout_max",
            gossip.probe_timeout_max < gossip.probe_interval,
            f"below gossip.probe_interval = {gossip.probe_interval:g} s",
        ),
        (
            "gossip.probe_timeout_min",
            gossip.probe_timeout_min <= gossip.probe_timeout_max,
            f"at most gossip.probe_timeout_max = {gossip.probe_timeout_max:g} s",
        ),
        (
            "gossip.eager_delay",
            gossip.eager_delay <= gossip.gossip_interval,
            f"at most gossip.gossip_interval = {gossip.gossip_interval:g} s",
        ),
        # etcd recommends a heartbeat interval of one tenth of the election timeout. A limit of one
        # eighth allows four heartbeats within the shortest randomized timeout.
        ("raft.heartbeat_interval", raft.heartbeat_interval <= election / 8, f"at most {e} / 8"),
        ("raft.voters", raft.voters in (0, 1, 3, 5), "0, 1, 3 or 5"),
        ("raft.dead_after", raft.dead_after >= 10 * election, f"at least 10 times {e}"),
        ("sync.ttl", sync.ttl >= derived.ttl_min, f"at least twice {e}"),
        ("sync.command_ttl", sync.command_ttl >= derived.ttl_min, f"at least twice {e}"),
        (
            "raft.election_timeout_max",
            all(derived.survives_dropped_connection(max(ttl, derived.ttl_min)) for ttl in ttls),
            "at least 0.1 s, so that a lock with the shortest sync.ttl outlasts the replacement of "
            "a dropped connection",
        ),
        (
            "gossip.exchange_timeout",
            gossip.exchange_timeout >= gossip.probe_timeout_max,
            f"at least gossip.probe_timeout_max = {gossip.probe_timeout_max:g} s",
        ),
        (
            "ring.batch_window",
            ring.batch_window <= ring.batch_window_max,
            f"at most ring.batch_window_max = {ring.batch_window_max:g} s",
        ),
        (
            "kv.drop_grace",
            kv.drop_grace >= 2 * kv.timeout,
            f"at least twice kv.timeout = {kv.timeout:g} s",
        ),
    )
    for name, holds, expected in relations:
        if not holds:
            yield f"{name}: expected {expected}, got {get_field(settings, name)}"
