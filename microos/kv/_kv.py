"""The `node.kv` handle: buckets, ring administration and store statistics.

Threads: node only.
"""

from functools import lru_cache
from inspect import isclass
from typing import Any, overload

import msgspec

from microos._base.python.arguments import require_bool, require_seconds
from microos._base.types import NodeId
from microos._kernel.execution.handle import Handle, any_thread, reusable
from microos._kernel.kernel import Kernel
from microos._kernel.ownership.state_machine import OwnershipStateMachine
from microos.errors import RejectedError
from microos.gossip.members import MemberState
from microos.kv._bucket import Bucket, BucketOptions, ConsistencyLevel
from microos.kv._buckets import Buckets
from microos.kv._caching.cache import ResultCache
from microos.kv._caching.loaders import LoaderWatch
from microos.kv._durable.store import DurableUsage
from microos.kv._memory.handover import INTERNAL_PREFIX
from microos.kv._memory.losses import DataLoss, DataLossStateMachine
from microos.ring.epochs import DecommissionOwners
from microos.ring.ring import Ring

HANDLES_KEPT = 32
"""The number of bucket handles that a node keeps for reuse."""


class KvStatistics(msgspec.Struct, frozen=True):
    """A snapshot of one node's in-memory key-value store, as returned by `Kv.statistics`.

    Keys are hashed to 1,024 slots, each of which is replicated on up to three nodes.

    Example:
        >>> version = await node.kv.bucket("carts").put("ann", ["book"])
        >>> statistics = node.kv.statistics()
        >>> statistics.slots, statistics.bytes_kept < statistics.bytes_max
        (1024, True)
    """

    ring_epoch: int
    """The ring's current epoch, or 0 before the ring has formed."""
    under_replicated: int
    """The number of slots in the whole ring that may have too few live replicas. When this number
    is 0, any single node can be stopped without data loss. A new node reports all slots as
    under-replicated until it has joined the ring.
    """
    slots: int
    """The number of slots that this node owns."""
    joint: int
    """The number of this node's slots whose replica set is changing."""
    filling: int
    """The number of slots whose data this node is still copying from other owners."""
    handing_over: int
    """The number of slots that this node still stores but no longer owns."""
    entries: int
    """The number of entries on this node, including tombstones but not microos's own telemetry."""
    tombstones: int
    """The number of entries that mark a deleted, expired or evicted value."""
    bytes_kept: int
    """The memory that the entries use, in bytes."""
    bytes_max: int
    """The memory limit in bytes, from the `kv.memory` setting."""
    evicted: int
    """The number of values evicted for lack of memory since the node started."""
    bytes_pulled: int
    """The number of bytes copied from other owners since the node started."""
    in_flight: int
    """The number of store operations in progress on this node."""


class Kv(Handle):
    """The cluster's distributed key-value store, available as `node.kv`.

    Don't instantiate this class directly. Most applications need only `bucket`; the other methods
    are for monitoring and administration. All methods can be cancelled safely, although a cancelled
    `force_remove` may still take effect.

    Example:
        >>> carts = node.kv.bucket("carts", list[str])
        >>> version = await carts.put("ann", ["book"])
        >>> "carts" in await node.kv.buckets()
        True
    """

    def __init__(
        self, kernel: Kernel, buckets: Buckets, losses: DataLossStateMachine, loaders: LoaderWatch
    ) -> None:
        self._kernel = kernel
        self._buckets = buckets
        self._driver = buckets.driver
        self._durable = buckets.durable
        self._timeout = buckets.timeout
        self._losses = losses
        self._loaders = loaders
        self._reopen = lru_cache(HANDLES_KEPT, typed=True)(self._open_for_reuse)
        self._reopen_internal = lru_cache(HANDLES_KEPT)(
            lambda open_bucket, *arguments, **options: reusable(open_bucket(*arguments, **options))
        )

    @overload
    def bucket[T](
        self,
        name: str,
        type: type[T],
        *,
        ttl: float | None = None,
        consistency: ConsistencyLevel = "quorum",
        evict: bool = False,
        durable: bool = False,
        near_cache: bool = False,
    ) -> Bucket[T]: ...
    @overload
    def bucket(
        self,
        name: str,
        type: Any = Any,
        *,
        ttl: float | None = None,
        consistency: ConsistencyLevel = "quorum",
        evict: bool = False,
        durable: bool = False,
        near_cache: bool = False,
    ) -> Bucket[Any]: ...
    @any_thread
    def bucket(
        self,
        name: str,
        type: Any = Any,
        *,
        ttl: float | None = None,
        consistency: ConsistencyLevel = "quorum",
        evict: bool = False,
        durable: bool = False,
        near_cache: bool = False,
    ) -> Bucket[Any]:
        """Return a handle to a bucket. This performs no I/O, and buckets need not be created first.

        A bucket is either durable or in-memory. The first write to a durable bucket reserves the
        bucket's name, until the bucket is empty and the cluster needs room for more than 10,000
        names. Operations raise `RejectedError` with the reason `bucket_kind`
        if you use a reserved name without `durable=True`, or if you pass `durable=True` for a
        bucket that already contains in-memory keys. They raise `RejectedError` with the reason
        `no_data_dir` if the bucket is durable but the voters have no data directory.

        If the `kv.backend` or `kv.backends` setting assigns the name to an external engine, the
        bucket is stored there. Operations on a durable bucket then raise `RejectedError` with the
        reason `not_durable` unless the server persists every write. If the server evicts keys,
        writes raise it with the reason `may_evict` unless `evict` is true or the URL says
        `evict=true`. `consistency` and `near_cache` have no effect, because every read goes to the
        key's primary.

        Args:
            name: The bucket's name, from 1 to 128 bytes. Each bucket is a separate key namespace.
                Names that start with `microos.` or `microos:` are reserved for the platform.
            type: The type of the values, which is validated on every read and write. Defaults to
                `Any`.
            ttl: The default TTL for values, in seconds. Defaults to None, which means no expiry.
            consistency: The default consistency level. With `"quorum"` (the default), operations
                wait for a majority of a key's replicas. With `"one"`, they wait for a single
                replica, so they keep working on both sides of a partition but may read stale data.
            evict: If true, the bucket is an LRU cache whose values are evicted when a replica owner
                runs short of memory. By default, writes fail with `LimitError` instead.
            durable: If true, store the bucket in the Raft log, so that it survives a shutdown or
                power loss of all nodes and is included in backups. Every operation is then
                linearizable regardless of `consistency`, and needs a majority of the voters. All
                durable buckets share the `kv.durable_quota`. Defaults to False.
            near_cache: If true, `get`, `get_many` and `exists` serve recently read keys from this
                process's memory, without any I/O, unless you pass them a `consistency` level. The
                process still reads its own writes, but may miss another process's write for up to
                `kv.near_cache_staleness` seconds. Defaults to False.

        Raises:
            ValueError: If `durable` is combined with `evict`, if `near_cache` is combined with
                `durable` or `consistency="one"`, or if an argument is out of range.
        """
        # Handlers often open their bucket for every request, which costs as much as a read. Only a
        # class can be part of the key: other types may be unhashable, or equal without being alike.
        is_reusable = isinstance(name, str) and isclass(type)
        open_bucket = self._reopen if is_reusable else self._open
        return open_bucket(name, type, ttl, consistency, evict, durable, near_cache)

    def _open_for_reuse(self, *arguments: Any) -> Bucket[Any]:
        """Threads: any."""
        return reusable(self._open(*arguments))

    def _open(
        self,
        name: str,
        type: Any,
        ttl: float | None,
        consistency: ConsistencyLevel,
        evict: bool,
        durable: bool,
        near_cache: bool,
    ) -> Bucket[Any]:
        """Check that the arguments of `bucket` can be combined, and create a new handle.

        Threads: any.
        """
        if durable and evict:
            raise ValueError(
                f"bucket {name!r}: durable=True cannot be combined with evict=True because "
                "durable buckets do not support eviction"
            )
        require_bool("near_cache", near_cache)
        if near_cache and (durable or consistency == "one"):
            conflicting = "durable=True" if durable else "consistency='one'"
            raise ValueError(
                f"bucket {name!r}: near_cache=True cannot be combined with {conflicting} because a "
                "quorum of in-memory replicas must confirm each cached value; omit one of the two"
            )

        options = BucketOptions(name, type, ttl=ttl, consistency=consistency, timeout=self._timeout)
        bucket = self._buckets.open(options, durable=durable, evict=evict, near_cache=near_cache)
        self._kernel.declare_type("bucket", name, bucket._codec)
        return bucket

    @any_thread
    def existing_bucket(self, name: str, type: Any = Any) -> Bucket[Any]:
        """Return a handle to a bucket without having to know whether it is durable.

        This method is intended for tools that know nothing about a bucket except its name. It
        performs no I/O. On an external engine that evicts, the bucket is assumed to be a cache.

        Args:
            name: The bucket's name.
            type: The type of the values. Defaults to `Any`.
        """
        return self.bucket(
            name, type, durable=self.is_durable(name), evict=self._buckets.is_external(name)
        )

    @any_thread
    def is_durable(self, name: str) -> bool:
        """Return whether a bucket is durable, according to this node's copy of the cluster state.

        This is false for a bucket on an external engine, whose durability depends on the server.

        Args:
            name: The bucket's name.
        """
        return name in self._durable.declared.names and not self._buckets.is_external(name)

    async def durable_usage(self, *, timeout: float | None = None) -> DurableUsage:
        """Return the key count, size and quota of all durable buckets combined.

        Args:
            timeout: Seconds to wait. Defaults to the `kv.timeout` setting.

        Raises:
            NoQuorumError: If a majority of the voters didn't respond in time.
        """
        deadline = self._driver.deadline_after(self._resolve_timeout(timeout))
        usage = await self._durable.usage(deadline)
        return msgspec.structs.replace(usage, buckets=self._buckets.visible(usage.buckets))

    def _resolve_timeout(self, timeout: float | None) -> float:
        if timeout is None:
            return self._timeout
        require_seconds("timeout", timeout)
        return timeout

    def last_loss(self) -> DataLoss | None:
        """Return the most recent loss of in-memory application data, or None if there was none.

        This method reads the node's local copy of the cluster state and performs no I/O.
        """
        return self._losses.last

    def _cache(self, name: str, ttl: float, timeout: float, near_cache: bool) -> ResultCache:
        """Return the result cache for a `microos.cached` function. Threads: any."""
        values = self.bucket(name, bytes, evict=True, near_cache=near_cache)
        # A claim must not be evicted from the ring. An engine decides for itself what to evict.
        claims: Any = self.bucket(name, bytes, evict=self._buckets.is_external(name))
        return ResultCache(self._kernel, self._loaders, name, values, claims, ttl, timeout)

    @any_thread
    def _internal_durable(
        self, name: str, type: Any, ttl: float | None = None, resource: str = ""
    ) -> Bucket[Any]:
        """Return `Buckets.internal_durable`, for an integration that only has the node."""
        bucket: Bucket[Any] = self._reopen_internal(
            self._buckets.internal_durable, name, type, ttl, resource
        )
        return bucket

    async def _wait_ready(self) -> None:
        """Wait until this node is in the ring and every slot of the store is fully replicated.

        Unlike `Node.wait_ready`, this method waits for a cluster-wide condition, which may later
        become false again.
        """
        await self._driver.wait_ready()

    @property
    def _is_ready(self) -> bool:
        return self._driver.is_ready

    async def buckets(self, *, timeout: float | None = None) -> list[str]:
        """Return the sorted names of all non-empty buckets, wherever they are stored.

        The result omits buckets that this application isn't authorized to read. It is limited to
        100 names, because finding each bucket may require a request to every replica owner.

        Args:
            timeout: Seconds to wait. Defaults to the `kv.timeout` setting.

        Raises:
            NoQuorumError: If too few replicas responded in time.
        """
        return await self._buckets.names(self._resolve_timeout(timeout))

    async def force_remove(self, node: str, *, timeout: float | None = None) -> int:
        """Permanently remove a dead node from the ring, giving up any data that only it held.

        Dead nodes are normally replaced automatically. You need this method only if a slot has lost
        its quorum because several of its replica owners failed at the same time. A process that has
        been force-removed can never own slots again.

        Args:
            node: The dead node's name or ID.
            timeout: Seconds to wait. Defaults to the `kv.timeout` setting.

        Returns:
            The number of replica owners removed, which is one for each of the node's processes that
            was still in the ring, or 0 if all had already been removed.

        Raises:
            RejectedError: If the node is alive or owns no slots.
            UnauthorizedError: If the caller needs the scope `microos:ring:write` and lacks it.
            NoQuorumError: If a majority of the voters didn't respond. Nothing was changed.
            UncertainError: If the removal wasn't confirmed in time. It may still take effect.
        """
        self._kernel.access.require_scope("ring.force_remove", "microos:ring:write")
        wait = self._resolve_timeout(timeout)
        members = self._kernel.members.all()
        ring, _ = self._kernel.ring.current()

        # A name can stand for several IDs, because a new node may reuse that of a former one.
        named = [member for member in members if node in (member.name, member.node_id)]
        if any(member.state in (MemberState.ALIVE, MemberState.SUSPECT) for member in named):
            raise _alive_error(node, ring, member_ids={member.node_id for member in members})

        # `node` may also be the ID of a former node, which only the ring still knows.
        node_ids = {node, *(member.node_id for member in named)}
        owners = tuple(owner for owner in ring.holdings if owner.node_id in node_ids)
        if not owners:
            raise RejectedError(
                f"node {node!r} owns no slots, so there is nothing to remove; run `microos ring "
                "show` to list the slot owners"
            )

        command = DecommissionOwners(owners)
        result = await self._kernel.log.execute(OwnershipStateMachine, command, timeout=wait)
        return result.count

    def statistics(self) -> KvStatistics:
        """Return statistics about this node's part of the in-memory store, without any I/O.

        Raises:
            NoQuorumError: If the node hasn't started yet.
        """
        core = self._driver.core
        ring = core.ring
        store = core.replica.store
        owned_slots = ring.slots_of(core.me)
        # A slot that is migrating has two replica sets, the old one and the new one.
        joint_slots = [slot for slot in owned_slots if len(ring.replica_sets[slot]) == 2]
        return KvStatistics(
            ring_epoch=ring.number,
            under_replicated=self._driver.under_replicated,
            slots=len(owned_slots),
            joint=len(joint_slots),
            filling=core.anti_entropy.filling,
            handing_over=core.anti_entropy.foreign,
            entries=len(store) - store.count_values(INTERNAL_PREFIX),
            tombstones=sum(store.tombstones.values()),
            bytes_kept=store.size,
            bytes_max=store.size_max,
            evicted=store.evicted,
            bytes_pulled=core.anti_entropy.bytes_pulled,
            in_flight=core.in_flight,
        )


def _alive_error(node: str, ring: Ring, member_ids: set[NodeId]) -> RejectedError:
    # The operator may have meant a dead node of the same name, so offer the IDs of the owners that
    # are no longer members.
    former_ids = {owner.node_id for owner in ring.holdings} - member_ids
    advice = "stop the node first"
    if former_ids:
        advice += f", or specify the ID of a former node: {', '.join(sorted(former_ids))}"
    return RejectedError(f"node {node!r} is alive and cannot be force-removed; {advice}")
