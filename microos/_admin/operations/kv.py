"""Operations on the replicated key-value store."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct

from microos._admin.cluster_view import CallRates, ClusterView, Period, rates_of
from microos._admin.masking import declared_masks, protect_secrets, value_type
from microos._admin.output import StderrNotice, json_text, value_only
from microos._admin.parameters import PAGE_SIZE, CliSyntax, Json, Ttl
from microos._admin.registry import GROUPS, AdminCaller, Arguments, http_operation, operation
from microos._base import limits
from microos._base.security.scopes import ADMIN
from microos._node.internals import features_of
from microos.errors import RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.kv._bucket import Item

GROUPS["kv"] = "Read and write the replicated key-value store."

BucketName = Annotated[
    str, Meta(min_length=1, max_length=limits.KV_BUCKET_LENGTH), CliSyntax(complete="buckets")
]
Key = Annotated[str, Meta(min_length=1, max_length=limits.KV_KEY_MAX)]
KeyVersion = Annotated[str, Meta(pattern=r"^[0-9]{1,39}$"), CliSyntax(metavar="VERSION")]
"""A version as a decimal string, because MessagePack and JavaScript lack 128-bit integers."""


class KeyValue(Struct):
    key: str
    value: Any


class KeyState(Struct):
    """A key's value and version. The version is "0" if the key doesn't exist."""

    bucket: str
    key: str
    value: Any = None
    version: str = "0"
    expires: float | None = None


class KeyWritten(Struct):
    bucket: str
    key: str
    version: str


class KeyIncremented(Struct):
    bucket: str
    key: str
    value: int


def _state(bucket: str, key: str, item: Item[Any] | None, caller: AdminCaller) -> KeyState:
    if item is None:
        return KeyState(bucket, key)
    value = declared_masks(caller).bucket(bucket, item.value)
    return KeyState(bucket, key, value, str(item.version), item.expires)


def _check_condition(arguments: Arguments) -> None:
    if_absent = arguments.get("if_absent")  # `delete` doesn't have this option.
    if_version = arguments["if_version"]
    version = int(if_version or 0)
    if if_absent and version:
        raise ValueError("--if-absent and --if-version are mutually exclusive")
    if arguments["one"] and (if_absent or if_version):
        raise ValueError("a conditional write requires a quorum; remove --one")
    if version >= 1 << 128:
        raise ValueError(
            f"expected a version of at most 128 bits, got {version}; `microos kv get --json` "
            "prints the current version"
        )


@operation(
    "kv.list",
    scope="microos:kv:read",
    show=lambda names, _: names or [StderrNotice("no buckets found")],
)
async def list_buckets(node: Node, *, timeout: float) -> list[str]:
    """List the buckets that contain keys."""
    return list(await node.kv.buckets(timeout=timeout))


@operation(
    "kv.scan",
    scope="microos:kv:read",
    show=lambda item, _: [f"{item['key']} {json_text(item['value'])}"],
)
async def scan(
    node: Node,
    bucket: BucketName,
    prefix: Annotated[str, Meta(max_length=limits.KV_KEY_MAX)] = "",
    *,
    caller: AdminCaller,
) -> AsyncIterator[KeyValue]:
    """Print the keys and values in a bucket, sorted by key.

    If PREFIX is given, only keys with that prefix are printed.

    Examples:
        microos kv scan carts
        microos kv scan sessions ann: --json
    """
    async for key, value in node.kv.existing_bucket(bucket, value_type(caller)).scan(prefix):
        yield KeyValue(key, declared_masks(caller).bucket(bucket, value))


@operation(
    "kv.get",
    scope="microos:kv:read",
    http="GET /store/{bucket}/{key:path}",
    is_absent=lambda state: state.version == "0",
    not_found=lambda state, _: (
        f"key {state['key']!r} not found in bucket {state['bucket']!r}"
        if state["version"] == "0"
        else ""
    ),
    show=value_only,
    is_traffic=True,
)
async def get(
    node: Node,
    bucket: BucketName,
    key: Key,
    *,
    one: bool = False,
    timeout: float,
    caller: AdminCaller,
) -> KeyState:
    """Print the value of a key as JSON.

    The exit code is 1 if the key doesn't exist. With --json, the output includes the remaining TTL
    in seconds and the version. The version is a 128-bit integer, so it is encoded as a string. The
    version of a missing key is "0".

    Args:
        one: Use consistency level ONE, which is faster than a quorum read but may return a stale
            value.

    Example:
        microos kv get carts ann
    """
    handle = node.kv.existing_bucket(bucket, value_type(caller))
    item = await handle.read(key, consistency="one" if one else "quorum", timeout=timeout)
    return _state(bucket, key, item, caller)


@operation("kv.watch", scope="microos:kv:read", show=value_only)
async def watch(
    node: Node, bucket: BucketName, key: Key, *, caller: AdminCaller
) -> AsyncIterator[KeyState]:
    """Print the value of a key each time it changes.

    The command prints the current value first, or `null` if the key doesn't exist, and runs until
    it is interrupted. If the value changes quickly, intermediate values may be skipped, but the
    latest one is always printed.
    """
    async for item in node.kv.existing_bucket(bucket, value_type(caller)).watch(key):
        yield _state(bucket, key, item, caller)


@operation(
    "kv.put",
    scope="microos:kv:write",
    http="PUT /store/{bucket}/{key:path}",
    show="{bucket} {key} is at version {version}",
    check=_check_condition,
    encodes=("value", "msgpack"),
    is_traffic=True,
)
async def put(
    node: Node,
    bucket: BucketName,
    key: Key,
    value: Json,
    *,
    ttl: Ttl | None = None,
    if_absent: bool = False,
    if_version: KeyVersion | None = None,
    one: bool = False,
    timeout: float,
    caller: AdminCaller,
) -> KeyWritten:
    """Set the value of a key.

    VALUE is JSON, so enclose strings in double quotes or pass --text.

    Args:
        ttl: Delete the key after this duration. Default: never.
        if_absent: Write only if the key doesn't exist.
        if_version: Write only if the key is at this version; 0 means that it must not exist.
        one: Use consistency level ONE, which waits for a single replica instead of a quorum.

    Examples:
        microos kv put carts ann '["book"]' --ttl 1h
        microos kv put carts ann '["pen"]' --if-absent
        microos kv put names ann '"Ann"'
        microos kv put names ann Ann --text
    """
    expected_version: int | None
    if if_version is not None:
        expected_version = int(if_version)
    elif if_absent:
        expected_version = 0  # The version of a key that doesn't exist.
    else:
        expected_version = None  # Write unconditionally.

    await protect_secrets(
        caller,
        value,
        lambda hint: node.kv.existing_bucket(bucket, hint).get(key, timeout=timeout),
        lambda stored: declared_masks(caller).bucket(bucket, stored),
    )
    version = await node.kv.existing_bucket(bucket).put(
        key,
        value,
        ttl=ttl,
        if_version=expected_version,
        consistency="one" if one else None,
        timeout=timeout,
    )
    return KeyWritten(bucket, key, str(version))


@operation(
    "kv.incr",
    scope="microos:kv:write",
    http="POST /counters/{bucket}/{key:path}",
    show="{value}",
    is_traffic=True,
)
async def increment(
    node: Node,
    bucket: BucketName,
    key: Key,
    amount: Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] = 1,
    *,
    ttl: Ttl | None = None,
    timeout: float,
    caller: AdminCaller,
) -> KeyIncremented:
    """Atomically increment a counter and print its new value.

    AMOUNT defaults to 1, and a missing key is treated as 0. Put -- before a negative AMOUNT.

    Args:
        ttl: Reset the counter's TTL to this duration. Default: keep the current TTL.

    Example:
        microos kv incr visits home
    """
    from microos._base.values.secrets import MASK  # Keeps the command line fast.

    if not caller.is_application:
        stored = await node.kv.existing_bucket(bucket, value_type(caller)).get(key, timeout=timeout)
        if declared_masks(caller).bucket(bucket, stored) == MASK:
            raise RejectedError(
                f"key {key!r} was not incremented, because the total would show a secret; change "
                "it from the application"
            )
    handle = node.kv.existing_bucket(bucket, int)
    return KeyIncremented(bucket, key, await handle.incr(key, amount, ttl=ttl, timeout=timeout))


@operation(
    "kv.delete",
    scope="microos:kv:write",
    http="DELETE /store/{bucket}/{key:path}",
    confirm="key {key} will be deleted from {bucket}",
    show="{bucket} {key} deleted",
    check=_check_condition,
    is_traffic=True,
)
async def delete(
    node: Node,
    bucket: BucketName,
    key: Key,
    *,
    if_version: KeyVersion | None = None,
    one: bool = False,
    timeout: float,
) -> KeyWritten:
    """Delete a key.

    Deleting a key that doesn't exist isn't an error.

    Args:
        if_version: Delete only if the key is at this version; 0 means that it must not exist.
        one: Use consistency level ONE, which waits for a single replica instead of a quorum.
    """
    version = await node.kv.existing_bucket(bucket).delete(
        key,
        if_version=int(if_version) if if_version else None,
        consistency="one" if one else None,
        timeout=timeout,
    )
    return KeyWritten(bucket, key, str(version))


class KeysMoved(Struct):
    moved: int
    conflicts: int


@operation(
    "kv.move",
    scope=ADMIN,
    confirm="all keys of {bucket} will be moved to the {destination}, or with --discard dropped",
    show="{moved} keys moved, {conflicts} conflicts",
)
async def move(
    node: Node,
    bucket: BucketName,
    destination: Literal["engine", "cluster"],
    *,
    durable: bool = False,
    overwrite: bool = False,
    discard: bool = False,
    timeout: float,
) -> AsyncIterator[KeysMoved]:
    """Move a bucket's keys between the cluster and an external engine.

    DESTINATION is `engine` or `cluster`. In both directions, the node's kv.backend or kv.backends
    setting must name the bucket's engine. Keys keep their TTLs but get new versions. Stop the
    bucket's writers first. If the command is interrupted, run it again, because the bucket refuses
    to answer until its move is finished.

    Args:
        durable: Create a durable bucket in the cluster. This is implied if it was durable there.
        overwrite: Replace keys that have another value at the destination. By default, they are
            left in both places, and the command fails. If the engine has the bucket from before a
            discard or a restore, this deletes all of its keys there first.
        discard: Move nothing, and use the bucket as it is at the destination, because the other
            keys are outdated or lost. With `engine`, this deletes the cluster's keys, keeps the
            engine's, and accepts a server that you have restored or replaced.

    Examples:
        microos kv move sessions engine
        microos kv move stock cluster --durable
    """
    from microos.kv._engines.move import BucketMove, discard_source

    buckets = features_of(node).buckets
    to_engine = destination == "engine"

    # Report progress right away, because the command's timeout applies to its first item.
    yield KeysMoved(moved=0, conflicts=0)
    if discard:
        await discard_source(buckets, bucket, to_engine, timeout)
        return
    mover = BucketMove(buckets, bucket, to_engine, overwrite=overwrite, wait=timeout)
    await mover.begin(durable=durable)
    while await mover.move_batch():
        yield KeysMoved(mover.outcomes["moved"], mover.outcomes["conflict"])
    await mover.finish()


class BucketSummary(Struct):
    name: str
    durable: bool


class StoreSummary(CallRates):
    slots: int
    fully_replicated: int
    unavailable: list[str]
    """The replica owners that are down."""
    entries: int
    """The number of entries on the responding node. The memory fields also refer to that node."""
    memory_bytes: int
    memory_limit_bytes: int
    buckets: list[BucketSummary]
    problems: list[str]
    """The errors of the external engines whose buckets are missing from `buckets`."""


@http_operation("kv.summary", "GET /store", scope="microos:kv:read", resource="kv.list")
async def summarize(node: Node, span: Period = 900, *, caller: AdminCaller) -> StoreSummary:
    """Return the KV store's replication state, traffic and buckets."""
    cluster = await ClusterView.with_traffic(caller, span)
    store = node.kv.statistics()
    unavailable = _unavailable_owners(cluster)

    problems: list[str] = []  # `buckets.names` appends the error of each engine that fails.
    buckets = await features_of(node).buckets.names(caller.timeout, problems)
    return StoreSummary(
        *rates_of(cluster.traffic.kinds["kv"]),
        slots=limits.RING_SLOTS,
        fully_replicated=limits.RING_SLOTS - store.under_replicated,
        unavailable=unavailable,
        entries=store.entries,
        memory_bytes=store.bytes_kept,
        memory_limit_bytes=store.bytes_max,
        buckets=[BucketSummary(name, node.kv.is_durable(name)) for name in buckets],
        problems=problems,
    )


def _unavailable_owners(cluster: ClusterView) -> list[str]:
    """Return the replica owners that are down, by name or, if that is unknown, by ID."""
    ring, _ = features_of(cluster.node).kernel.ring.current()
    alive_ids = {
        member.node_id for member in cluster.members if cluster.states[member.name] == "alive"
    }
    down_ids = [owner.node_id for owner in ring.holdings if owner.node_id not in alive_ids]
    names = {member.node_id: member.name for member in cluster.node.members() if member.name}
    return sorted({names.get(node_id, node_id) for node_id in down_ids})


class ReplicaState(Struct):
    node: str
    state: str


class KeyPlacement(Struct):
    key: str
    slot: int | None
    """The key's slot, or null if the key is stored in the Raft log or on an external engine."""
    replicas: list[ReplicaState]
    """The replica set, with the primary first."""


class KeyPage(Struct):
    name: str
    entries: list[KeyPlacement]
    next: str | None = None
    """The `after` value for the next page, or null if this is the last page."""


@http_operation("kv.keys", "GET /store/{bucket}", scope="microos:kv:read", resource="kv.scan")
async def list_keys(
    node: Node, bucket: BucketName, prefix: str = "", after: str | None = None
) -> KeyPage:
    """Return up to 50 keys that start with a prefix, with their slots and replicas."""
    locator = _KeyLocator(node, bucket)
    page = KeyPage(bucket, [])
    async with node.kv.existing_bucket(bucket).scan(prefix, after=after) as items:
        async for key, _value in items:
            if len(page.entries) == PAGE_SIZE:  # This key proves that there is another page.
                page.next = page.entries[-1].key
                break
            page.entries.append(locator.placement_of(key))
    return page


class _KeyLocator:
    """Finds the replicas of a bucket's keys, in a snapshot of the ring and the members."""

    def __init__(self, node: Node, bucket: str) -> None:
        self._node = node
        self._bucket = bucket
        cluster = ClusterView(node)
        self._ring, _ = features_of(node).kernel.ring.current()
        self._members_by_id = {
            member.node_id: ReplicaState(member.name, member.state.name.lower())
            for member in node.members()
        }

        status = cluster.statistics
        leader_first = sorted(status.voters, key=lambda name: name != status.leader)
        self._voters = [
            ReplicaState(name, cluster.states.get(name, "dead")) for name in leader_first
        ]
        """The replicas of the Raft log, with the leader in the role of the primary."""

    def placement_of(self, key: str) -> KeyPlacement:
        from microos.ring.ring import seed_of, slot_of

        if features_of(self._node).buckets.is_external(self._bucket):
            return KeyPlacement(key, slot=None, replicas=[])
        if self._node.kv.is_durable(self._bucket):  # Its keys are stored in the Raft log.
            return KeyPlacement(key, slot=None, replicas=self._voters)

        slot = slot_of(seed_of(self._bucket), key.encode())
        replicas = [
            self._members_by_id[owner.node_id]
            for owner in self._ring.current(slot)
            if owner.node_id in self._members_by_id  # Gossip may have forgotten an owner.
        ]
        return KeyPlacement(key, slot, replicas)
