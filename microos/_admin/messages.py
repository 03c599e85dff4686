"""Messages between the command line and a node, on the port where the node listens.

    client                                     node
      preface (flag CONTROL) ─────────────────▶
      Request(1, "members") ──────────────────▶
                      ◀────────────────────────  Answer(1, [...])       or Failure(1, ...)
      Request(2, "config.watch", path) ───────▶
                      ◀────────────────────────  Item(2, ...)  Beat  Item(2, ...)  ...
      Cancel(2) ──────────────────────────────▶
                      ◀────────────────────────  End(2)

Messages are frames of channel CONTROL (`microos/_net/wire.py`) that contain a MessagePack array
`[kind, ...]`. The last message for each request is exactly one Answer, Failure or End. While a
stream runs, the node sends a `Beat` every second, so that the client notices if the node hangs. A
Failure with id 0 concerns the connection, which the node then closes.

| kind | message | fields |
|---|---|---|
| 0 | Request | id, verb, timeout [s], arguments, token |
| 1 | Cancel | id |
| 2 | Answer | id, result |
| 3 | Failure | id, error, reason, message |
| 4 | Item | id, value |
| 5 | End | id |
| 6 | Beat | – |

| verb | arguments | result |
|---|---|---|
| `members` | all | the known members; `all` includes those replaced by a newer one |
| `status` | – | the node's statistics |
| `doctor` | – | what is wrong or at risk in the whole cluster, most urgent first |
| `services` | – | names, numbers of instances, endpoints; whether the view is stale |
| `instances` | service | the instances of the service; whether the view is stale |
| `changes` | service, after, limit, offset | changes of instances, the newest first |
| `schema` | endpoint | JSON schemas of its arguments and its result, or null |
| `config.list` | – | names of documents |
| `config.get` | path, latest, sealed | value, version, revision, whether it is stale |
| `config.set` | path, value, if_version, reason, secret | version; the layer that overrides it |
| `config.delete` | path, if_version, reason | version |
| `config.watch` | path | items, as of `config.get` |
| `config.history` | path, version, namespace | the kept versions, or one with its value |
| `config.rollback` | path, to, if_version, reason, namespace | version |
| `config.audit` | name, author, since, limit, offset, reverse, namespace | all changes |
| `config.sources` | path | the sources of this node, with their values at the path |
| `call` | endpoint, arguments, idempotent, node, version, labels, fallback | the result, or items |
| `routes` | – | the share of the calls by service, and by version or label |
| `route` | service, shares | –; no shares: the split ends |
| `explain` | endpoint | its instances as the router ranks them, with reasons |
| `publish` | topic, message | the number of subscribers |
| `subscribe` | patterns, group | items: topic, message |
| `event.publish` | topic, value, key, id | id |
| `event.tail` | topic, since | items: new events |
| `event.search` | topic, key, origin, since, until, limit, reverse | items: events |
| `event.chain` | key | items: events |
| `event.groups` | – | the groups of durable subscribers |
| `event.retry` | topic | the number of dead letters that were published again |
| `event.forget` | group | – |
| `event.keep` | seconds, size, quotas | the values that apply now |
| `kv.list` | – | names of buckets |
| `kv.scan` | bucket, prefix | items: key, value |
| `kv.get` | bucket, key, one | value, version, remaining lifetime [s] |
| `kv.watch` | bucket, key | items, as of `kv.get` |
| `kv.put` | bucket, key, value, ttl, if_version, one | version |
| `kv.incr` | bucket, key, amount, ttl | the new number |
| `kv.delete` | bucket, key, if_version, one | version |
| `db` | database | the databases with the nodes that serve them, or the tables of one |
| `db.read` | database, table, id | the record with its version and times, or null |
| `db.search` | database, table, where, order_by, reverse, limit | items: records |
| `db.count` | database, table, where | the number of records |
| `db.put` | database, table, id, value, ttl, if_version | version |
| `db.delete` | database, table, id, if_version | – |
| `db.forget` | database | – |
| `ring` | slots | ring epoch, members with their slots; `slots` adds the owners of each slot |
| `ring.gone` | node | the number of owners removed |
| `lock` | name, ttl, wait, elect, limit, shared | one item, the token; held until Cancel |
| `locks` | name | the owners of locks and elections |
| `health` | service | the health of services, the results of all checks |
| `traces` | service, text, failed, slower, until, limit | the newest requests |
| `trace` | id | the spans of a request, as a tree |
| `logs` | service, level, text, trace, after, limit | the newest log lines of all nodes |
| `log.level` | logger, level, seconds | – |
| `metrics` | – | the metrics that this node has |
| `metrics.cluster` | name, labels | the sum over all nodes, and quantiles |
| `history` | – | the newest `Reports` of all nodes (`metrics/_traffic.py`) |
| `console` | – | address and token of the HTTP API |
| `leave` | – | one item, the node's name, once it has left for good; its process then exits |
| `account.list` | – | all accounts, without secrets |
| `account.create` | name, secret, scopes, user, redirects, metadata | its secret |
| `account.update` | name, secret, scopes, redirects, metadata, disabled | – |
| `account.delete` | name | – |
| `account.recover` | name, proof | its new secret |
| `token.issue` | name, secret, scopes, audience, lifetime | the token and its lifetime [s] |
| `token.show` | token | its account, scopes and end |
| `token.revoke` | token | – |
| `token.rotate` | – | – |
| `cluster.list` | – | the machines of a cluster with join tokens |
| `cluster.token` | services, lifetime, uses | a join token |
| `cluster.revoke` | node | – |
| `cluster.rotate` | – | – |
| `cluster.secret` | – | the secret that seals backups |
| `policy.list` | – | the mode, and the rules in the order in which they decide |
| `policy.add` | resource, allow, scope, source, priority | the rule |
| `policy.remove` | number | – |
| `policy.mode` | mode | the mode that applies now |
| `policy.explain` | resource, account, source, scope | the decision and its reason |
| `policy.refused` | – | what the nodes have refused, or would have |
| `audit` | since, limit | changes of accounts, rules and config, and logins |

While the rules of access are enforced, each verb needs a scope (`SCOPES`), except `members`,
`status`, `doctor` and a stale `backup`. The client sends the token of its account with each
request.

Secrets of the config are sent as `(secret)`, or sealed if `sealed` is set. The command line opens
them itself, because the user who runs a node needs no cluster secret to ask it.

Results of calls, messages and values of the store are converted for JSON: the keys of maps become
text, and bytes become base64. A version of the store has 128 bits, too many for a MessagePack
integer. It is sent as a text of decimal digits. `"0"` means that there is no value.
"""

from math import inf
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.codec import Decoder
from microos._security.access import ADMIN, ADMIN_READ, ANY_ACCOUNT, Mode

BEAT = 1.0
"""Time between two `Beat` messages while a stream runs [s]."""

SILENCE = 5.0
"""If a client receives nothing for this time while a stream runs, it closes the connection [s]."""

WAIT_MAX = 1e9
"""Longest timeout of a request [s]."""

AUDIT_MAX = 1000
"""Most changes in one answer. Their reasons must fit into a frame."""

SCOPES = {
    verb: scope
    for scope, verbs in {
        "node:read": ("members", "status", "doctor", "history", "cluster.list"),
        "node:write": ("leave",),
        "service:read": ("services", "instances", "changes", "schema", "health"),
        "service:write": ("call",),
        "config:read": (
            *("config.list", "config.get", "config.watch"),
            *("config.history", "config.audit", "config.sources"),
        ),
        "config:write": ("config.set", "config.delete", "config.rollback"),
        "route:read": ("routes", "explain"),
        "route:write": ("route",),
        "event:read": (
            *("subscribe", "event.tail", "event.search", "event.chain", "event.groups"),
        ),
        "event:write": (
            *("publish", "event.publish", "event.retry", "event.forget", "event.keep"),
        ),
        "kv:read": ("kv.list", "kv.scan", "kv.get", "kv.watch"),
        "kv:write": ("kv.put", "kv.incr", "kv.delete"),
        "db:read": ("db", "db.read", "db.search", "db.count"),
        "db:write": ("db.put", "db.delete", "db.forget"),
        "ring:read": ("ring",),
        "ring:write": ("ring.gone",),
        "lock:read": ("locks",),
        "lock:write": ("lock",),
        "log:read": ("logs",),
        "log:write": ("log.level",),
        "metrics:read": ("metrics", "metrics.cluster"),
        "trace:read": ("trace", "traces"),
        # The token of the HTTP API shows the whole cluster.
        ADMIN_READ: ("console", "audit"),
        "account:read": ("account.list",),
        "policy:read": ("policy.list", "policy.explain", "policy.refused"),
        # With any of these, an account could give itself all scopes.
        ADMIN: (
            *("account.create", "account.update", "account.delete", "token.rotate"),
            *("policy.add", "policy.remove", "policy.mode"),
            *("cluster.token", "cluster.revoke", "cluster.rotate", "cluster.secret"),
            *("backup", "restore"),
        ),
        # These need the secret of an account, a token, or the cluster secret.
        "": ("token.issue", "token.show", "token.revoke", "account.recover"),
    }.items()
    for verb in verbs
}
"""The scope that each verb needs. `admin` includes all of them, and `admin:read` all that end in
`:read`."""

CHANGING = frozenset(
    verb
    for verb, scope in SCOPES.items()
    if (scope.endswith(":write") or scope == ADMIN or verb in ("token.revoke", "account.recover"))
    # These are streams, and end with their connection.
    and verb not in ("lock", "leave", "backup")
)
"""Verbs that change something. Without an answer, the change may have happened."""

RequestId = Annotated[int, Meta(ge=1, lt=1 << 32)]
_Verb = Annotated[str, Meta(max_length=64)]
_Timeout = Annotated[float, Meta(gt=0.0, le=WAIT_MAX)]
_Path = Annotated[str, Meta(max_length=limits.CONFIG_PATH_TEXT)]
_Version = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Reason = Annotated[str, Meta(max_length=limits.CONFIG_REASON_TEXT)]


class Request(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """Ask for one answer, or start a stream."""

    id: RequestId
    verb: _Verb
    timeout: _Timeout
    """Longest time until the answer, or until the first item of a stream [s]."""
    arguments: dict[str, Any] = {}
    token: Annotated[str, Meta(max_length=limits.TOKEN_BYTES)] = ""
    """Of the account for which the verb runs. Empty: none."""


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """End a stream. The node answers with End once it has released the stream's locks."""

    id: RequestId


class Answer(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The result of a request."""

    id: int
    result: Any


class Failure(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A microos error, with the name of its class."""

    id: int
    error: str
    reason: str
    message: str
    cause: tuple[str, str, str] | None = None
    """For a failed handler, the class name, message and reason of the root cause."""


class Item(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """One value of a stream."""

    id: int
    value: Any


class End(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The stream has ended."""

    id: int


class Beat(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The node is alive."""


decode_ask: Decoder[Request | Cancel] = Decoder(Request | Cancel)
decode_reply: Decoder[Answer | Failure | Item | End | Beat] = Decoder(
    Answer | Failure | Item | End | Beat
)


# The arguments of each verb.


class Nothing(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """No arguments."""


class Backup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    events: bool = False
    stale: bool = False
    """Copy what the node knows, without a majority."""


class Restore(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The next part of a backup. The last one begins the restoration."""

    data: Annotated[bytes, Meta(max_length=limits.MIB)]
    is_last: bool


class MembersShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    all: bool = False


class OfService(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    service: Annotated[str, Meta(max_length=limits.SERVICE_NAME_TEXT)]


class ChangesShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    service: Annotated[str, Meta(max_length=limits.SERVICE_NAME_TEXT)] = ""
    after: float = 0.0
    """Only later changes [s since 1970]."""
    limit: Annotated[int, Meta(ge=1, le=limits.CHANGES_KEPT)] = 100
    offset: Annotated[int, Meta(ge=0)] = 0


class OfPath(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    path: _Path


class ConfigGet(OfPath, frozen=True):
    latest: bool = False
    """Ask a majority first, so that the answer includes every acknowledged change."""
    sealed: bool = False
    """Return secrets as they are stored."""


class ConfigDelete(OfPath, frozen=True):
    if_version: _Version | None = None
    reason: _Reason = ""


class ConfigSet(ConfigDelete, frozen=True, kw_only=True):
    value: Any
    secret: bool = False


class ConfigHistory(OfPath, frozen=True):
    version: _Version | None = None
    namespace: _Path = "default"


class ConfigRollback(ConfigDelete, frozen=True, kw_only=True):
    to: _Version
    namespace: _Path = "default"


class ConfigAudit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: _Path = ""
    author: Annotated[str, Meta(max_length=limits.LABEL_TEXT)] = ""
    since: float = 0.0
    limit: Annotated[int, Meta(ge=1, le=AUDIT_MAX)] = 100
    offset: Annotated[int, Meta(ge=0, le=limits.AUDIT_RECORDS_MAX)] = 0
    reverse: bool = False
    namespace: _Path = "default"


class ConfigSources(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    path: _Path = ""


class CallMade(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    endpoint: Annotated[str, Meta(max_length=limits.ENDPOINT_TEXT)]
    arguments: tuple[Any, ...] = ()
    idempotent: bool = False
    """The call may safely run twice, so it can be retried."""
    node: str | None = None
    version: str | None = None
    labels: dict[str, str] = {}
    """The properties that the called instance must have."""
    fallback: Literal["none", "any"] = "none"
    """Whether others may be called if none of these instances is usable."""


class RouteSet(OfService, frozen=True):
    shares: dict[str, float]
    """By version, or by label as NAME=VALUE. Range 0..1."""


class OfEndpoint(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    endpoint: Annotated[str, Meta(max_length=limits.ENDPOINT_TEXT)]


class Publish(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    topic: str
    message: Any


class Subscribe(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    patterns: tuple[str, ...]
    group: str = ""


class EventPublish(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    topic: str
    value: Any
    key: str = ""
    id: str = ""


class EventTail(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    topic: str = "**"
    since: float | None = None
    """[s since 1970]. None: only new events."""


class EventSearch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    topic: str = "**"
    key: str = ""
    origin: str = ""
    since: float = 0.0
    until: float = 0.0
    limit: Annotated[int, Meta(ge=1, le=limits.EVENTS_TOGETHER + 1)] = 10
    """One more than the command line prints, so that it knows whether there are more."""
    reverse: bool = False


class EventChain(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    key: str


class EventRetry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    topic: str


class EventForget(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    group: Annotated[str, Meta(min_length=1, max_length=limits.SERVICE_NAME_TEXT)]


class EventKeep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    seconds: Annotated[float, Meta(ge=0.0, le=WAIT_MAX)] | None = None
    size: Annotated[int, Meta(ge=0)] | None = None
    quotas: dict[str, Annotated[int, Meta(ge=0)]] = {}


_Bucket = Annotated[str, Meta(max_length=limits.KV_BUCKET_TEXT)]
_Key = Annotated[str, Meta(max_length=limits.KV_KEY_MAX)]
_KvVersion = Annotated[str, Meta(pattern=r"^[0-9]{1,39}$")]


class OfKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    bucket: _Bucket
    key: _Key


class KvGet(OfKey, frozen=True):
    one: bool = False
    """Read from one owner instead of a majority."""


class KvPut(OfKey, frozen=True):
    value: Any
    ttl: Annotated[float, Meta(gt=0.0, le=WAIT_MAX)] | None = None
    if_version: _KvVersion | None = None
    """`"0"`: only if the key has no value."""
    one: bool = False


class KvScan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    bucket: _Bucket
    prefix: _Key = ""


class KvIncr(OfKey, frozen=True):
    amount: Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] = 1
    ttl: Annotated[float, Meta(gt=0.0, le=WAIT_MAX)] | None = None


class KvDelete(OfKey, frozen=True):
    if_version: _KvVersion | None = None
    one: bool = False


_Name = Annotated[str, Meta(max_length=limits.SERVICE_NAME_TEXT)]


class DbShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    database: _Name = ""


class DbForget(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    database: _Name


class DbCount(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    database: _Name
    table: _Name
    where: dict[str, Any] = {}


class DbSearch(DbCount, frozen=True):
    order_by: str = ""
    reverse: bool = False
    limit: Annotated[int, Meta(ge=1)] = 10


class DbRead(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    database: _Name
    table: _Name
    id: str


class DbDelete(DbRead, frozen=True):
    if_version: _Version | None = None


class DbPut(DbDelete, frozen=True, kw_only=True):
    value: Any
    ttl: Annotated[float, Meta(gt=0.0, le=WAIT_MAX)] | None = None


class RingShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    slots: bool = False


class RingGone(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: Annotated[str, Meta(max_length=limits.NAME_TEXT)]
    """Name or id of the node."""


class HealthShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    service: Annotated[str, Meta(max_length=limits.SERVICE_NAME_TEXT)] = ""


class LogsShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    service: Annotated[str, Meta(max_length=limits.SERVICE_NAME_TEXT)] = ""
    level: str = "info"
    text: str = ""
    trace: str = ""
    after: dict[str, float] = {}
    limit: Annotated[int, Meta(ge=1, le=limits.LOG_RECENT_MAX)] = 100


class TraceShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    id: str


class TraceSearch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    service: Annotated[str, Meta(max_length=limits.SERVICE_NAME_TEXT)] = ""
    text: str = ""
    failed: bool = False
    slower: Annotated[float, Meta(ge=0.0)] = 0.0
    until: float = inf
    limit: Annotated[int, Meta(ge=1, le=limits.TRACES_FOUND_MAX)] = 10


class LogLevel(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    logger: Annotated[str, Meta(min_length=1, max_length=limits.CONFIG_PATH_TEXT)]
    level: str
    seconds: Annotated[float, Meta(gt=0.0)] = inf


class MetricsShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=limits.LABEL_TEXT)]
    labels: dict[str, str] = {}


class LocksShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str = ""
    """Empty: those of all locks."""


class LockTake(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: Annotated[str, Meta(max_length=limits.LOCK_NAME_TEXT)]
    ttl: Annotated[float, Meta(gt=0.0, le=WAIT_MAX)] | None = None
    wait: Annotated[float, Meta(ge=0.0)] | None = None
    elect: bool = False
    """Hold the leadership of that name instead."""
    limit: Annotated[int, Meta(ge=1)] = 1
    shared: bool = False


_Account = Annotated[str, Meta(min_length=1, max_length=limits.LABEL_TEXT)]
_Texts = Annotated[tuple[str, ...], Meta(max_length=limits.ACCOUNT_ITEMS)]
_Secret = Annotated[str, Meta(max_length=limits.ACCOUNT_TEXT)]
_Token = Annotated[str, Meta(max_length=limits.TOKEN_BYTES)]


class OfAccount(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: _Account


class AccountCreate(OfAccount, frozen=True):
    secret: _Secret | None = None
    """None: a new random one. Empty: none."""
    scopes: _Texts = ()
    user: bool = False
    redirects: _Texts = ()
    metadata: dict[str, str] = {}


class AccountUpdate(OfAccount, frozen=True):
    """None: do not change it."""

    secret: _Secret | None = None
    scopes: _Texts | None = None
    redirects: _Texts | None = None
    metadata: dict[str, str] | None = None
    disabled: bool | None = None


class AccountRecover(OfAccount, frozen=True):
    proof: Annotated[bytes, Meta(max_length=1024)]
    """Of `auth.proof_of`: it needs the cluster secret."""


class TokenIssue(OfAccount, frozen=True):
    secret: _Secret
    scopes: _Texts | None = None
    """None: all scopes of the account."""
    audience: _Texts = ()
    lifetime: Annotated[float, Meta(gt=0.0, le=WAIT_MAX)] | None = None


class OfToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    token: _Token


class ClusterToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    services: Annotated[tuple[_Name, ...], Meta(max_length=limits.SERVICES_PER_NODE)] = ()
    lifetime: Annotated[float, Meta(ge=1.0, le=WAIT_MAX)] = 3600.0
    uses: Annotated[int, Meta(ge=1, le=limits.REGISTERED_MAX)] = 1


class ClusterRevoke(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: Annotated[str, Meta(min_length=1, max_length=limits.NAME_TEXT)]
    """Name or id of the node."""


class PolicyAdd(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    resource: str
    allow: bool
    scope: str = ANY_ACCOUNT
    source: str = "*"
    priority: int = 0


class PolicyRemove(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    number: Annotated[int, Meta(ge=1)]


class PolicyMode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    mode: Mode


class PolicyExplain(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    resource: str
    account: str = ""
    source: str = ""
    scope: str | None = None
    """That the endpoint declares."""


class AuditShow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    since: float = 0.0
    limit: Annotated[int, Meta(ge=1, le=AUDIT_MAX)] = 100
