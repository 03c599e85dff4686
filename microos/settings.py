"""The settings of one node. They are immutable and checked before any socket opens.

    preset  <  microos.toml  <  MICROOS_* environment  <  arguments          later wins

The annotation of a field gives its type and range. The string below it describes it. Loading,
checking, the commented TOML of `explain` and docs/settings.md all use these two.

A `Settings` object converts and checks each field when it is created. `validate` checks the
relations between fields. `load` and `microos.open` call it, so settings can be changed in
several steps before.
"""

import ipaddress
import os
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta
from msgspec.structs import asdict, force_setattr

from microos._base import limits
from microos._base.exports import dir_of_exports
from microos._base.fields import (
    SECRET,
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
from microos._base.types import DEFAULT_NODE, Address, is_loopback, parse_address
from microos.errors import SettingsError

__all__ = [
    "AuthSettings",
    "ConfigSettings",
    "EventSettings",
    "GossipSettings",
    "KvSettings",
    "RaftSettings",
    "RingSettings",
    "RpcSettings",
    "Settings",
    "ShutdownSettings",
    "SyncSettings",
    "TraceSettings",
]
__dir__ = dir_of_exports(globals())

_FILE = "microos.toml"
"""Read from the working directory if it exists and no other file is given."""

_PREFIX = "MICROOS_"
_OTHER_VARIABLES = ("MICROOS_NODE", "MICROOS_TIMEOUT", "MICROOS_TOKEN", "MICROOS_FENCING_TOKEN")
"""Environment variables of the command line. They are not settings."""

_DEFAULT_BIND = "127.0.0.1:0"
_DEFAULT_CLUSTER = "local"
_SEEDS_MAX = 64
_VOTERS_MAX = 5

_Seconds = Annotated[float, Meta(gt=0.0, le=1e9)]
_Pause = Annotated[float, Meta(ge=0.0, le=1e9)]
_Wait = Annotated[float, Meta(ge=0.0)]
_Factor = Annotated[float, Meta(gt=0.0, le=1000.0)]
_TokenTtl = Annotated[float, Meta(ge=1.0, le=3600.0)]
_Fraction = Annotated[float, Meta(ge=0.0, le=1.0)]
_Count = Annotated[int, Meta(ge=0, le=1_000_000)]
_Size = Annotated[int, Meta(ge=0, le=1 << 40)]
_Number = Annotated[int, Meta(ge=1, le=1_000_000_000)]
# Every network path carries the upper bound. A service summary and a user state (`_base/limits.py`)
# must fit into the lower one.
_DatagramSize = Annotated[int, Meta(ge=1200, le=1400)]
_Rate = Annotated[int, Meta(ge=64 * limits.KIB, le=1 << 40)]
_Memory = Annotated[int, Meta(ge=limits.MIB, le=1 << 40)]
_Quota = Annotated[int, Meta(ge=limits.KIB, le=limits.KV_DURABLE_QUOTA_MAX)]
_Weight = Annotated[int, Meta(ge=1, le=limits.RING_WEIGHT_MAX)]
_EntrySize = Annotated[int, Meta(ge=limits.COMMAND_MAX, le=1024 * limits.MIB)]
_Url = Annotated[str, Meta(pattern="^(https?://.+)?$")]
_Issuer = Annotated[str, Meta(pattern="^(https?://[^?#]+)?$")]
_Secret = Annotated[str | None, SECRET]
_Password = Annotated[str, SECRET]
_Backend = Annotated[str, SECRET, Meta(pattern="^(rediss?://.+)?$")]
_Assignment = Annotated[str, Meta(pattern=r"^[^.=]+(\.[^.=]+)*=")]
_Assignments = Annotated[tuple[_Assignment, ...] | None, SECRET]


class GossipSettings(Section, frozen=True, kw_only=True):
    """Membership and failure detection: SWIM with Lifeguard."""

    probe_interval: _Seconds = 1.0
    """Time between two probes [s], called T below. Lower detects failures sooner but sends more."""

    probe_timeout_min: _Seconds = 0.02
    """Shortest wait for an ack [s]. While this node's event loop runs late, the longest applies."""

    probe_timeout_max: _Seconds = 0.5
    """Longest wait for an ack before other members are asked to probe [s]. Must be below
    `probe_interval`."""

    indirect_probes: _Count = 3
    """Members asked to probe after a missing ack. Called k in SWIM."""

    verifiers: _Count = 6
    """Members that probe a new suspect at once: its nearest predecessors."""

    suspicion_factor: _Factor = 4.0
    """Shortest suspicion timeout = this × max(1, log10 n) × T, for n members. memberlist calls it
    the suspicion multiplier."""

    refused_wait: _Seconds = 0.2
    """Shortest time between the first refused connection and declaring a member dead because its
    connections are refused [s]."""

    retransmit_factor: _Number = 3
    """Each node sends an update this × ceil(log2(n + 1)) times, for n members."""

    eager_delay: _Pause = 0.002
    """How long a new update waits for others before it is sent with them [s]."""

    gossip_interval: _Seconds = 0.2
    """Time between two transmissions of the same update [s]."""

    gossip_fanout: _Number = 3
    """Members that receive each transmission."""

    full_sync_interval: _Seconds = 300.0
    """Time between two exchanges of complete member tables [s]. They repair lost updates."""

    exchange_timeout: _Seconds = 5.0
    """Longest wait for an answer over TCP, such as a member table [s]."""

    reconnect_interval: _Seconds = 5.0
    """Time between two attempts to reach a dead member or a silent seed [s]."""

    reconnect_timeout: _Seconds = 86_400.0
    """How long members that died or left are remembered [s]."""

    leave_timeout: _Pause = 1.0
    """Longest wait for other members to notice that this node leaves [s]."""

    datagram_size: _DatagramSize = 1200
    """Largest UDP payload sent [bytes]. Every IPv6 path carries 1,232."""


class RaftSettings(Section, frozen=True, kw_only=True):
    """Consensus. The leader replicates the log that config, locks and the ring are built on."""

    election_timeout_max: _Seconds = 1.0
    """Upper bound of the election timeout [s], called E below. Each timeout is drawn from [E/2, E).
    etcd draws from 1 to 2 s. The timeout is extended, at most eightfold, for disks whose sync takes
    longer than E/8."""

    heartbeat_interval: _Seconds = 0.125
    """Time between two heartbeats of the leader [s]. At most E/8."""

    append_entries_max: _Number = 4096
    """Log entries per append message."""

    inflight_max: _Number = 256
    """Unacknowledged append messages per follower."""

    uncommitted_bytes_max: _EntrySize = 64 * 1024 * 1024
    """Uncommitted log entries on the leader [bytes]. Beyond it, commands wait, and fail with
    `OverloadedError` at their deadline."""

    apply_bytes_max: _Number = 1024 * 1024
    """Committed entries handed over to the state machines and not yet applied [bytes]."""

    snapshot_after_entries: _Number = 20_000
    """Take a snapshot after this many applied entries."""

    snapshot_after_bytes: _Number = 4 * 1024 * 1024
    """Take a snapshot after this much log [bytes]."""

    trailing_bytes: _Size = 8 * 1024 * 1024
    """Log entries kept in memory after a snapshot, for slow followers [bytes]. A follower that
    needs older entries receives the snapshot."""

    voters: int = 0
    """Number of voters: 1, 3 or 5. 0 chooses by cluster size: 3 from three nodes, 5 from five."""

    learners: _Number = 10
    """Nodes that hold a copy of the log beside the voters. Each further node is an observer: it
    follows one of them, can do the same, and takes the place of one that is lost. Lower leaves more
    of the leader's time to commands."""

    observer: bool = False
    """Whether this node always stays an observer, so that it never holds the log or votes. Unlike a
    client, it owns keys of the store. Workers that share a directory set this automatically."""

    dead_after: _Seconds = 30.0
    """A voter that is dead or stopped is replaced after this time [s]. At least 10 E."""

    quiet: _Pause = 2.0
    """How long a seed looks for an existing cluster before it creates a new one [s]."""

    evidence: bool = True
    """Whether followers start an election at once if the leader's process is proven dead: its
    connection broke and a new one was refused."""

    @property
    def log_replicas(self) -> int:
        """How many nodes hold a copy of the log."""
        return (self.voters or _VOTERS_MAX) + self.learners


class ConfigSettings(Section, frozen=True, kw_only=True):
    """Values that this node reads beside the cluster's configuration."""

    files: tuple[str, ...] = ()
    """TOML, JSON or YAML files that contain config documents. They are read again when they change.
    Later files win, and the cluster's documents win over all of them. YAML needs the extra
    `yaml`."""

    url: _Url = ""
    """URL of a JSON or TOML document of the same form. It wins over the files."""

    url_interval: _Seconds = 30.0
    """Time between two requests to `url` [s]."""

    values: _Assignments = None
    """Values that win over the cluster's, such as `orders.limits.per_minute=100`. The type given to
    `config.value` decides how each is parsed; without one, it is JSON or else a string. Best set
    with variables such as MICROOS_CONFIG__ORDERS__LIMITS__PER_MINUTE. They are not printed with the
    settings, but `microos config get` prints them."""


class SyncSettings(Section, frozen=True, kw_only=True):
    """Locks."""

    ttl: _Seconds = 15.0
    """Default lifetime of a lock after its owner stops responding [s]. At least 2 E."""

    wait: _Wait = 15.0
    """Default wait for a lock [s]. 0 tries once, inf waits forever."""

    command_ttl: _Seconds = 60.0
    """Lifetime of a node's session for commands other than locks, after the node stops responding
    [s]. At least 2 E."""


class EventSettings(Section, frozen=True, kw_only=True):
    """Durable events."""

    platform: bool = True
    """Whether this node publishes what happens in the cluster, such as `microos.member.died`."""

    backend: _Backend = ""
    """URL of a Redis server that keeps the events, such as `redis://HOST:PORT/0`. Set the same one
    on all nodes, also on clients. Empty: the log of the cluster keeps them. It needs the extra
    `redis`. Never printed, because it may contain a password."""


class AuthSettings(Section, frozen=True, kw_only=True):
    """Accounts and tokens. They need the extra `auth` and a cluster secret."""

    client_id: str = ""
    """The account of this service. Its calls then carry a token, which is renewed by itself."""

    client_secret: _Password = ""
    """Its secret. Best set with MICROOS_AUTH__CLIENT_SECRET. Never printed."""

    scopes: tuple[str, ...] = ()
    """The scopes of its token. Empty: all that the account has."""

    token_ttl: _TokenTtl = 900.0
    """Lifetime of an access token [s]. At most one hour."""

    issuer: _Issuer = ""
    """The public URL of the OAuth server, such as `https://login.example.com`, including the path
    it is mounted at. Required behind a proxy or load balancer; set the same one on all nodes and
    clients. Empty: the URL at which each request arrives."""


class RingSettings(Section, frozen=True, kw_only=True):
    """Which nodes own the keys of the store."""

    participate: bool = True
    """Whether this node stores keys. If not, it only uses the store of the other nodes."""

    weight: _Weight = 1
    """Share of the keys that this node stores, relative to other nodes. 2 stores twice as many."""

    zone: str = ""
    """Name of the rack, host or site that fails as a whole with this node. Copies of a key and
    voters are placed in different zones. `eu/a` is a zone of the region `eu`. Copies and voters are
    spread over regions first, and calls leave the region only if it has no usable instance."""

    batch_window: _Seconds = 1.0
    """How long a change of members waits for further changes, so that one ring epoch includes them
    all [s]. Lower reacts sooner but moves keys more often."""

    batch_window_max: _Seconds = 2.0
    """Longest such wait while changes continue, and shortest time between ring epochs [s]."""

    replace_after: _Seconds = 10.0
    """The keys of a dead node are copied to other nodes after this time [s], or later while the
    leader's own health is poor. Lower copies keys even after short outages. Higher leaves keys
    with fewer copies for longer."""


class KvSettings(Section, frozen=True, kw_only=True):
    """The replicated key-value store."""

    timeout: _Seconds = 5.0
    """Default timeout of an operation [s]."""

    memory: _Memory = 256 * 1024 * 1024
    """Memory for the keys and tombstones stored on this node [bytes]. A put that needs more is
    refused. A delete is refused only if the key has no value."""

    durable_quota: _Quota = limits.KV_DURABLE_QUOTA
    """Bytes that all durable buckets may use together, up to 128 MiB. Each key counts about 220
    bytes in addition to its name and value. The Raft leader's value applies to the whole cluster,
    so set it on every node that can vote. Lowering it never removes data."""

    require_data_dir: bool = True
    """Whether durable buckets reject writes unless the voters have data directories. Turn it off
    only in tests, as `microos.testing` does."""

    compare_interval: _Seconds = 5.0
    """Time between two comparisons with another owner of the same keys [s] (anti-entropy). Lower
    repairs unread keys sooner. Each comparison sends 8 KiB."""

    transfer_rate: _Rate = 32 * 1024 * 1024
    """Speed at which this node copies keys from other nodes [bytes/s]. Lower leaves more of the
    network to calls. Higher restores missing copies sooner."""

    drop_grace: _Seconds = 10.0
    """Shortest time for which keys are kept after this node has stopped owning them [s]. At least
    2 `timeout`. Tombstones may be dropped earlier if they take far more memory than their share."""

    tombstone_window: _Seconds = 3600.0
    """How long the tombstone of a deleted or expired key is kept [s], or less while tombstones take
    more than a twentieth of `memory`. Lower saves memory. Higher preserves older writes that were
    made at level `one` on the smaller side of a network partition."""


class RpcSettings(Section, frozen=True, kw_only=True):
    """Calls between services."""

    timeout: _Seconds = 5.0
    """Default timeout of a call, if neither the caller nor the endpoint sets one [s]."""

    threads: _Number = 40
    """Most `def` handlers that run at once, each in a thread. Further calls wait. Calls that
    handlers make have as many threads again for each nesting depth, so they can't deadlock.
    Handlers that take or yield a stream have separate pools of the same size."""

    idle: _Seconds = 300.0
    """Longest time in which the reader of a stream may leave waiting items unread. The stream then
    ends with an error [s]."""

    remote_traceback: bool = False
    """Whether the caller receives the traceback of a failed handler. Useful during development. It
    reveals source code."""


class ShutdownSettings(Section, frozen=True, kw_only=True):
    """Graceful shutdown."""

    grace_period: _Pause = 25.0
    """Seconds that a stopping node waits for calls, event handlers, leader tasks and lock blocks,
    all together. A lease whose code runs longer expires instead of being released."""

    drain_timeout: _Pause | None = None
    """Maximum number of seconds that a stopping node spends handing its data to other nodes. By
    default there is no limit: it continues for as long as it makes progress."""

    stall_timeout: _Seconds = 30.0
    """Seconds without any progress after which a stopping node gives up handing over its data."""


class TraceSettings(Section, frozen=True, kw_only=True):
    """Traces of requests. All spans are recorded in memory. Few traces are stored and exported."""

    sample: _Fraction = 0.01
    """Share of all requests whose trace is stored. 0: only failed and slow ones. 1: all."""

    slow: _Seconds = 1.0
    """A trace is also stored if the request took this long [s]."""

    rate: _Count = 2
    """Most traces that a node stores per second, after the first ten. Each takes about 2 KB. 0: no
    traces are stored."""

    ttl: _Seconds = 3600.0
    """How long a stored trace is kept [s]."""

    zipkin: _Url = ""
    """URL of a Zipkin server that receives all stored traces, such as
    `http://127.0.0.1:9411/api/v2/spans`. Set it on all nodes."""

    otlp: _Url = ""
    """The same for an OpenTelemetry collector, such as `http://127.0.0.1:4318/v1/traces`. It needs
    the extra `otel`."""


class Settings(Section, frozen=True, kw_only=True):
    """All settings of one node. Presets: `local()`, `lan()`, `wan()`.

    A section may be given as a mapping: `ring={"participate": False}`.

    Raises:
        SettingsError: Lists every value that does not fit its field.
    """

    name: str = ""
    """Readable name of the node, unique among living members. Empty: `node-` and the first four
    digits of the node's id. A client appends these digits to the name, because the workers of an
    application share their settings."""

    bind: str = _DEFAULT_BIND
    """IP address and port to listen on, for TCP and UDP. Port 0 picks a free one."""

    advertise: str = ""
    """IP address and port at which other nodes reach this one, if they differ from `bind`: behind
    NAT, or with `bind` 0.0.0.0. Port 0 stands for the port of `bind`."""

    seeds: tuple[str, ...] = ()
    """HOST:PORT of some nodes of the cluster, the same list on every node. Empty: the node creates
    a new cluster."""

    bootstrap: Literal["seeds", "solo", "join", "tokens"] = "seeds"
    """How a new cluster is created if none exists: by a majority of the seeds (`seeds`), by this
    node alone (`solo`), or never by this node (`join`). `tokens`: by this node alone, and other
    machines join with a `join_token`. They need no secret."""

    cluster: str = _DEFAULT_CLUSTER
    """Label of the cluster. Nodes with different labels ignore each other."""

    secret: _Secret = None
    """The cluster secret, as printed by `microos keygen`. It encrypts and authenticates traffic.
    Required unless `bind` is a loopback address. To change it, give several secrets separated by
    commas: the first encrypts, all decrypt. Best set with MICROOS_SECRET. Never printed."""

    join_token: _Secret = None
    """A token of `microos cluster token`, with which this machine joins. It replaces `seeds`,
    `cluster` and `secret`. Later starts with the same `data_dir` do not use it up again. Never
    printed."""

    client: bool = False
    """Whether this node only uses the cluster: it stores no keys, never votes, keeps no log, and
    members forget it when it stops. For scripts, and for services that use dedicated nodes.
    `bootstrap`, `data_dir` and the port of `bind` have no effect."""

    data_dir: Path | None = None
    """Directory for the node's identity, log and snapshots. Not set: the node keeps them in memory
    and joins as a new node after each start. The workers of one application can share it; it is
    then one member with one vote, which has `name` and the port of `bind`."""

    leave_on_stop: bool = False
    """Whether this node leaves the cluster for good at every stop, as `microos leave` does. For
    machines that do not come back. A node without `data_dir` always does."""

    gossip: GossipSettings = GossipSettings()
    raft: RaftSettings = RaftSettings()
    config: ConfigSettings = ConfigSettings()
    sync: SyncSettings = SyncSettings()
    event: EventSettings = EventSettings()
    auth: AuthSettings = AuthSettings()
    rpc: RpcSettings = RpcSettings()
    shutdown: ShutdownSettings = ShutdownSettings()
    ring: RingSettings = RingSettings()
    kv: KvSettings = KvSettings()
    trace: TraceSettings = TraceSettings()

    def __post_init__(self) -> None:
        plain, sections = split_by_section(_checked(flatten(asdict(self), "")))
        for name, value in plain.items():
            force_setattr(self, name, value)
        for name, kind in _SECTIONS.items():
            force_setattr(self, name, kind(**sections.get(name, {})))

    @classmethod
    def local(cls, **changes: Any) -> "Settings":
        """Return settings for nodes on one machine: short timeouts."""
        return cls(**_PRESETS["local"]).replace(**changes)

    @classmethod
    def lan(cls, **changes: Any) -> "Settings":
        """Return settings for nodes in one local network: the default of every field."""
        return cls(**_PRESETS["lan"]).replace(**changes)

    @classmethod
    def wan(cls, **changes: Any) -> "Settings":
        """Return settings for nodes at distant sites: long timeouts."""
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
        """Return the settings from preset, file, environment and arguments, checked.

        Args:
            path: A TOML file. Default: `microos.toml` in the working directory, if it exists.
            environment: Variables such as `MICROOS_BIND` or `MICROOS_RAFT__ELECTION_TIMEOUT_MAX`,
                lists joined by commas. Default: the environment of the process.
            defaults: Default values of the calling program. They replace those of the preset.
            arguments: Fields. A section is a mapping or a settings object. `preset` is `local`,
                `lan` or `wan`. Default: `local` if bound to a loopback address, else `lan`.

        Raises:
            SettingsError: Lists all wrong settings of all sources.
        """
        variables = os.environ if environment is None else environment
        faults: list[str] = []
        given = {
            **flatten(defaults or {}, "default"),
            **_from_file(path, faults),
            **_from_environment(variables),
            **flatten(arguments, "argument"),
        }
        bind = given.get("bind", SourcedValue(_DEFAULT_BIND, "default"))
        if "join_token" in given and bind.source == "default":
            # A machine that joins another one listens at the address from which it reaches that
            # one. Connecting a UDP socket sends nothing.
            from socket import SOCK_DGRAM, getaddrinfo, socket

            with suppress(ValueError, OSError):  # `faults` reports a token that is not valid.
                to = parse_address(_token(str(given["join_token"].value)).address)
                family, *_, address = getaddrinfo(to.host, to.port, type=SOCK_DGRAM)[0]
                with socket(family, SOCK_DGRAM) as probe:
                    probe.connect(address)
                    found = Address(probe.getsockname()[0], parse_address(bind.value).port)
                given["bind"] = SourcedValue(str(found), "default")
        settings = _combined(given, faults)
        faults += settings._faults()
        if faults:
            raise SettingsError(faults)
        return settings

    def replace(self, **changes: Any) -> "Settings":
        """Return a copy of these settings with some fields changed.

        A section given as a mapping keeps its other fields.

        Raises:
            SettingsError: Lists every value that does not fit its field.
        """
        settings: Settings = replace_fields(self, _checked(flatten(changes, "")))
        return settings

    def _for_client(self, environment: Mapping[str, str]) -> "Settings":
        """Return these settings for a node that only uses the cluster.

        Args:
            environment: Without seeds, the client joins the nodes in MICROOS_NODE.
        """
        seeds = self.seeds
        if not seeds:
            seeds = tuple((environment.get("MICROOS_NODE") or DEFAULT_NODE).split(","))
            try:
                for seed in seeds:
                    parse_address(seed)
            except ValueError as error:
                raise SettingsError([f"MICROOS_NODE: {error}"]) from error
        return self._on_any_port().replace(
            client=True, seeds=seeds, bootstrap="join", data_dir=None, ring={"participate": False}
        )

    def _on_any_port(self) -> "Settings":
        """Return these settings without a fixed port, so that several processes can use them."""
        return self.replace(
            bind=str(Address(parse_address(self.bind).host, 0)),
            advertise=self.advertise and str(Address(parse_address(self.advertise).host, 0)),
        )

    @property
    def _uses_tokens(self) -> bool:
        """Whether machines join the cluster with tokens instead of a shared secret."""
        return self.join_token is not None or self.bootstrap == "tokens"

    def _with_token(self) -> "Settings":
        """Return these settings with the label and the address in the join token."""
        if self.join_token is None:
            return self
        token = _token(self.join_token)
        seeds = tuple(dict.fromkeys((token.address, *self.seeds)))
        return self.replace(cluster=token.label, seeds=seeds, bootstrap="join")

    def validate(self) -> None:
        """Check the relations between fields.

        Raises:
            SettingsError: Lists all that is wrong.
        """
        faults = self._faults()
        if faults:
            raise SettingsError(faults)

    def _faults(self) -> list[str]:
        """Return one line for each wrong setting: expected, found, and how to correct it."""
        return [*_faults_of_node(self), *_faults_of_timing(self)]

    def explain(self) -> str:
        """Return these settings as TOML with a comment on each field.

        Loading the text gives the same settings, except for the secret, which is left out.
        """
        return _EXPLANATION + to_commented_toml(self)


_KINDS = field_types(Settings)
"""The type of every field, by dotted name."""

_REMOVED = (
    *("raft.pre_vote", "raft.check_quorum", "raft.append_bytes_max", "raft.inflight_bytes_max"),
    *("raft.late_ratio", "raft.stall_after_ratio", "raft.clock_drift_max", "gossip.stall_ratio"),
    *("gossip.suspicion_ceiling_factor", "gossip.confirmations_wanted", "gossip.awareness_max"),
    "gossip.dial_timeout_min",
)
"""Former settings. They aren't typos, so suggesting a similar name would invite a wrong value."""

_SECTIONS: dict[str, Any] = {
    name: kind for name, kind in Settings.__annotations__.items() if is_section(kind)
}

_EXPLANATION = """\
# Settings of one microos node. Every line is optional; `preset` (local, lan or wan) sets the
# defaults. The environment variables MICROOS_<FIELD> and MICROOS_<SECTION>__<FIELD> override
# this file. Arguments override both.
"""


# Presets: their differences from the defaults of the fields. `lan` has none.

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


# Loading. Each source gives values by dotted name. They are checked in one place.


def _from_file(path: Path | str | None, faults: list[str]) -> dict[str, SourcedValue]:
    file = Path(_FILE if path is None else path)
    if path is None and not file.is_file():
        return {}
    import tomllib  # Imported here because only a settings file needs it.

    try:
        found = flatten(tomllib.loads(file.read_text(encoding="utf-8")), str(file))
        mode = file.stat().st_mode & 0o777
        if "secret" in found and mode & 0o077:
            faults.append(
                f"secret in {file}: other users can access the file (mode {mode:04o}); "
                f"run chmod 600 {file}"
            )
        return found
    except OSError as error:
        faults.append(f"settings file {file}: expected a readable file, found {error.strerror}")
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, RecursionError) as error:
        faults.append(f"settings file {file}: expected TOML, found {error}")
    return {}


def _from_environment(environment: Mapping[str, str]) -> dict[str, SourcedValue]:
    given: dict[str, SourcedValue] = {}
    assignments: list[str] = []
    for variable in sorted(environment):
        if variable.startswith(_PREFIX) and variable not in _OTHER_VARIABLES:
            name = variable.removeprefix(_PREFIX).lower().replace("__", ".", 1)
            value: Any = environment[variable]
            if name.startswith("config.") and "__" in name:
                # A value of a document. Settings of the section have one name only.
                path = name.removeprefix("config.").replace("__", ".")
                assignments.append(f"{path}={value}")
                continue
            if name in ("seeds", "config.files"):
                value = tuple(seed for part in value.split(",") if (seed := part.strip()))
            elif name in ("data_dir", "secret", "join_token", "shutdown.drain_timeout"):
                value = value or None
            given[name] = SourcedValue(value, variable, strict=False)
    if assignments:
        given["config.values"] = SourcedValue(
            tuple(assignments), f"{_PREFIX}CONFIG__*", strict=False
        )
    return given


def _variable(name: str) -> str:
    """Return the environment variable of a field."""
    return _PREFIX + name.upper().replace(".", "__")


def _combined(given: Mapping[str, SourcedValue], faults: list[str]) -> Settings:
    """Return the preset changed by every valid value; add a fault for each of the others."""
    changes = _converted({name: given[name] for name in given if name != "preset"}, faults)
    preset = given.get("preset")
    if preset is None:
        chosen = "local" if is_loopback(changes.get("bind", _DEFAULT_BIND)) else "lan"
    else:
        chosen = preset.value
        if not isinstance(chosen, str) or chosen not in _PRESETS:
            known = ", ".join(_PRESETS)
            faults.append(f"preset{preset.where}: expected one of {known}, found {chosen!r}")
            chosen = "lan"
    settings: Settings = replace_fields(Settings(**_PRESETS[chosen]), changes)
    return settings


def _converted(given: Mapping[str, SourcedValue], faults: list[str]) -> dict[str, Any]:
    """Return every valid value, converted; add a fault for each of the others."""
    values: dict[str, Any] = {}
    for name, item in given.items():
        if name in _KINDS:
            try:
                values[name] = convert_field(name, _KINDS[name], item)
            except FieldValidationError as fault:
                faults.append(str(fault))
        elif name in _SECTIONS and item.value == {}:
            pass
        elif name in _SECTIONS:
            faults.append(f"{name}{item.where}: expected a section [{name}], found {item.value!r}")
        elif name in _REMOVED:
            faults.append(f"{name}{item.where}: no longer configurable; remove it")
        else:
            known = [other for other in (*_KINDS, "preset") if other != name]
            spelled = _variable if item.source.startswith(_PREFIX) else str
            faults.append(str(unknown_field_error(name, item, known, spelled)))
    return values


def _checked(given: Mapping[str, SourcedValue]) -> dict[str, Any]:
    """Return all values, converted.

    Raises:
        SettingsError: Lists every value that does not fit its field.
    """
    faults: list[str] = []
    values = _converted(given, faults)
    if faults:
        raise SettingsError(faults)
    return values


# Checking.


def _faults_of_node(settings: Settings) -> Iterator[str]:
    for name, limit, least in (
        ("name", limits.NAME_LENGTH, 0),
        ("cluster", limits.LABEL_LENGTH, 1),
        ("ring.zone", limits.NAME_LENGTH, 0),
    ):
        text: str = get_field(settings, name)
        size = len(text.encode("utf-8", "surrogatepass"))
        if not (least <= size <= limit and text.isprintable() and text == text.strip()):
            yield (
                f"{name}: expected {least}..{limit} bytes of printable text without spaces "
                f"around it, found {text!r}"
            )
    if settings.ring.zone and not all(settings.ring.zone.split("/")):
        yield (
            "ring.zone: expected ZONE or REGION/ZONE, such as 'eu/a', with no part empty, "
            f"found {settings.ring.zone!r}"
        )
    for name, address in (("bind", settings.bind), *(("seeds", seed) for seed in settings.seeds)):
        try:
            port = parse_address(address).port
        except ValueError as error:
            yield f"{name}: {error}"
        else:
            if name == "seeds" and port == 0:
                yield f"seeds: expected the port a node listens on, found {address!r}"
            elif name == "bind":
                yield from _faults_of_bind(settings)
    if settings.secret is not None:
        yield from _faults_of_secret(settings.secret)
    if settings.event.backend:
        yield from _faults_of_backend(settings.event.backend)
    for seed, count in Counter(settings.seeds).items():
        if count > 1:
            yield f"seeds: expected each address once, found {seed!r} {count} times"
    if len(settings.seeds) > _SEEDS_MAX:
        yield f"seeds: expected at most {_SEEDS_MAX}, found {len(settings.seeds)}; a few are enough"
    if settings.bootstrap == "join" and not (settings.seeds or settings.join_token):
        yield "bootstrap: join needs seeds to find a cluster by, found none; set seeds"
    if settings.raft.observer and (settings.data_dir or not settings.seeds):
        yield "raft.observer: an observer follows other nodes; set seeds, and remove data_dir"
    if settings.bootstrap == "tokens" and settings.seeds:
        yield "bootstrap: `tokens` creates a new cluster, which has no seeds; remove the seeds"
    if settings.join_token is not None:
        if settings.secret is not None:
            yield "secret: this machine gets it with its join token; remove the secret"
        yield from _faults_of_token(settings.join_token)


def _faults_of_backend(url: str) -> Iterator[str]:
    # Imported here because few nodes have such a server.
    from importlib.util import find_spec
    from urllib.parse import urlsplit

    from microos._base.extras import missing_extra

    try:
        _ = urlsplit(url).port
    except ValueError:  # Its text may contain a part of the password.
        yield "event.backend: expected a URL such as redis://HOST:PORT/0, found a wrong port"
    if find_spec("redis") is None:
        yield missing_extra("event.backend: Redis", "redis")


def _faults_of_bind(settings: Settings) -> Iterator[str]:
    address = parse_address(settings.bind)
    host, port = address.host, address.port
    try:
        ipaddress.ip_address(host)
    except ValueError:
        advice = (
            f"write 127.0.0.1:{port}"
            if host == "localhost"
            else f"write this machine's address, or 127.0.0.1:{port} for this machine only"
        )
        yield f"bind: expected an IP address, found the name {host!r}; {advice}"
        return
    if settings.advertise:
        yield from _faults_of_advertise(settings.advertise)
    elif ipaddress.ip_address(host).is_unspecified:
        yield (
            f"bind: other nodes cannot connect to {host}; set advertise to an address of this "
            f"machine, such as 10.0.0.5:{port}"
        )
    if is_loopback(settings.bind):
        return
    # Other machines can reach this address: they could read and forge traffic, and nodes of other
    # clusters with the default label would join.
    if settings.secret is None and not settings._uses_tokens:
        yield (
            f"bind: binding {host} for other machines needs a cluster secret, found no secret; "
            "make one with `microos keygen` and give it to every node as MICROOS_SECRET, "
            "or bind 127.0.0.1"
        )
    if settings.cluster == _DEFAULT_CLUSTER and settings.join_token is None:
        yield (
            f"cluster: binding {host} for other machines needs a separate cluster label, "
            f"found the default {_DEFAULT_CLUSTER!r}; set cluster"
        )


def _faults_of_advertise(text: str) -> Iterator[str]:
    try:
        is_usable = not ipaddress.ip_address(parse_address(text).host).is_unspecified
    except ValueError:
        is_usable = False
    if not is_usable:
        yield (
            f"advertise: expected the IP address and port at which other nodes reach this one, "
            f"found {text!r}; write it as 10.0.0.5:7946"
        )


def _faults_of_secret(secret: str) -> Iterator[str]:
    # Imported here because only a secret needs it.
    from microos._security.keyring import parse_keys

    try:
        parse_keys(secret)
    except ValueError as error:
        yield f"secret: {error}"


def _faults_of_token(text: str) -> Iterator[str]:
    try:
        _token(text)
    except ValueError as error:
        yield f"join_token: {error}"


def _token(text: str) -> Any:
    """Return a `JoinToken`; raise a ValueError if the text is not one."""
    from microos._security.join_token import parse_token  # Few nodes have a token.

    return parse_token(text)


def _faults_of_timing(settings: Settings) -> Iterator[str]:
    gossip, raft, sync = settings.gossip, settings.raft, settings.sync
    ring, kv = settings.ring, settings.kv
    election = raft.election_timeout_max
    e = f"raft.election_timeout_max = {election:g} s"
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
        # etcd recommends a tenth. With E/8, four heartbeats fit into the shortest election timeout.
        ("raft.heartbeat_interval", raft.heartbeat_interval <= election / 8, f"at most {e} / 8"),
        ("raft.voters", raft.voters in (0, 1, 3, 5), "0, 1, 3 or 5"),
        ("raft.dead_after", raft.dead_after >= 10 * election, f"at least 10 times {e}"),
        ("sync.ttl", sync.ttl >= 2 * election, f"at least twice {e}"),
        ("sync.command_ttl", sync.command_ttl >= 2 * election, f"at least twice {e}"),
        (
            "ring.batch_window",
            ring.batch_window <= ring.batch_window_max,
            f"at most ring.batch_window_max = {ring.batch_window_max:g} s",
        ),
        ("kv.drop_grace", kv.drop_grace >= 2 * kv.timeout, f"at least twice {kv.timeout:g} s"),
    )
    for name, holds, wanted in relations:
        if not holds:
            yield f"{name}: expected {wanted}, found {get_field(settings, name)}"
