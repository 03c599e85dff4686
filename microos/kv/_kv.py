"""`node.kv`: buckets, the ring, and statistics of the store."""

from __future__ import annotations

from typing import Any, TypeVar, cast, overload

import msgspec

from microos._base.arguments import require_seconds
from microos._base.handle import Handle, any_thread
from microos._cluster.kernel import Kernel
from microos._cluster.membership.ring_ownership import OwnershipMachine
from microos.errors import RejectedError
from microos.gossip.members import MemberState
from microos.kv._bucket import Bucket, BucketOptions, ConsistencyLevel
from microos.kv._cache import ResultCache
from microos.kv._driver import StoreDriver
from microos.kv._durable import DurableStore, DurableUsage
from microos.kv._durable_bucket import DurableBucket
from microos.kv._losses import DataLoss, DataLossMachine
from microos.kv._ring_bucket import RingBucket
from microos.ring.core import StoreCore
from microos.ring.epochs import DecommissionOwners
from microos.ring.find import KeyPage
from microos.ring.ring import Ring
from microos.ring.store import SEPARATOR

T = TypeVar("T")

BUCKETS_MAX = 100
"""Names in the answer of `Kv.buckets`."""


class KvStatistics(msgspec.Struct, frozen=True):
    """Figures of the store on one node."""

    ring_epoch: int
    """Epoch of the ring; 0 before the first."""
    under_replicated: int
    """Slots of the whole ring that may lack a copy on a living node. While it is 0, any single node
    can stop without losing data. Until a new node is in the ring, it reports all slots."""
    slots: int
    """Slots that this node owns."""
    joint: int
    """Slots of this node that change owners."""
    filling: int
    """Slots that this node is still copying from other owners."""
    handing_over: int
    """Slots that this node stores but no longer owns."""
    entries: int
    tombstones: int
    bytes_kept: int
    bytes_max: int
    evicted: int
    """Values removed since the start because memory was short."""
    bytes_pulled: int
    """Bytes copied from other owners since the start."""
    in_flight: int


class Kv(Handle):
    """`node.kv`."""

    def __init__(
        self,
        kernel: Kernel,
        driver: StoreDriver,
        durable: DurableStore,
        losses: DataLossMachine,
        timeout: float,
    ) -> None:
        self._kernel = kernel
        self._driver = driver
        self._timeout = timeout
        self._durable = durable
        self._losses = losses

    @overload
    def bucket(
        self,
        name: str,
        type: type[T],
        *,
        ttl: float | None = None,
        consistency: ConsistencyLevel = "quorum",
        evict: bool = False,
        durable: bool = False,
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
    ) -> Bucket[Any]:
        """Return a handle to a bucket. No I/O.

        Args:
            name: 1 to 128 bytes. Each bucket has its own keys.
            type: Type of the values, which every read and write validates.
            ttl: Default lifetime of values [s]. None: until they are deleted.
            consistency: Default level, `quorum` or `consistency_one` (see `kv/_bucket.py`).
            evict: The bucket is a cache: if the memory of an owner is full, its least recently used
                values are removed. Without it, writes fail with `LimitError`.
            durable: Keep the bucket in the replicated log, so that it survives a stop or a power
                loss of all nodes and is part of backups. Every operation is then linearizable,
                whatever its `consistency`, and needs a majority of the voters. All durable buckets
                share the quota `kv.durable_quota`.

        The first durable write reserves the name permanently. Operations raise `RejectedError` with
        the reason `bucket_kind` if a reserved name is used without `durable=True`, or a name that
        has keys in memory with it. They raise it with the reason `no_data_dir` if the bucket is
        durable and the voters have no data directory.

        Raises:
            ValueError: Both `durable` and `evict` are set, or an argument is out of range.
        """
        if durable and evict:
            raise ValueError(
                f"bucket {name!r}: a durable bucket never drops values, so it can't have "
                "evict=True; remove one of the two options"
            )
        options = BucketOptions(name, type, ttl, consistency, self._timeout)
        if durable:
            return DurableBucket(options, self._kernel, self._driver, self._durable)
        access, declared = self._kernel.access, self._durable.declared
        return RingBucket(options, self._driver, access, declared, evict=evict)

    @any_thread
    def existing_bucket(self, name: str, type: Any = Any) -> Bucket[Any]:
        """Return a handle to a bucket of either kind, for tools that only know its name. No I/O."""
        return self.bucket(name, type, durable=self.is_durable(name))

    @any_thread
    def is_durable(self, name: str) -> bool:
        """Return whether a bucket name is reserved for durable use, as far as this node knows."""
        return name in self._durable.declared.names

    async def durable_usage(self, *, timeout: float | None = None) -> DurableUsage:
        """Return how many keys and bytes all durable buckets have, and their quota.

        Args:
            timeout: In seconds. Default: the node's `kv.timeout`.

        Raises:
            NoQuorumError: No majority of the voters responded in time.
        """
        return await self._durable.usage(
            self._driver.deadline_after(self._resolve_timeout(timeout))
        )

    def _resolve_timeout(self, timeout: float | None) -> float:
        if timeout is None:
            return self._timeout
        require_seconds("timeout", timeout)
        return timeout

    def last_loss(self) -> DataLoss | None:
        """Return when in-memory data of applications was last lost, or None if never. No I/O."""
        return self._losses.last

    def _cache(self, name: str, ttl: float, timeout: float) -> ResultCache:
        """Return the cache of a function (`microos.cached`). Thread-safe."""
        values, claims = self.bucket(name, bytes, evict=True), self.bucket(name, bytes)
        return ResultCache(self._kernel, name, values, claims, ttl, timeout)

    async def _wait_ready(self) -> None:
        """Wait until this node is in the ring and every slot of the store is fully replicated.

        Unlike `Node.wait_ready`, this describes the whole cluster and doesn't latch.
        """
        await self._driver.wait_ready()

    @property
    def _is_ready(self) -> bool:
        return self._driver.is_ready

    @any_thread
    def _ring(self) -> Ring:
        """Return the owners of all slots as this node knows them. Immutable. No I/O."""
        return self._kernel.ring.current()[0]

    async def buckets(self, *, timeout: float | None = None) -> list[str]:
        """Return the names of the buckets that have keys, durable or in memory, sorted.

        Buckets that the access rules don't let this application read are left out.

        Args:
            timeout: Default: the node's `kv.timeout` [s].

        Cost:
            One request to all owners for each bucket. So there are at most 100 names.
        """
        deadline = self._driver.deadline_after(self._resolve_timeout(timeout))
        found: list[str] = []
        after, page = b"", KeyPage([], False)
        while not page.is_last and len(found) < BUCKETS_MAX:

            def begin(core: StoreCore, now: float, after: bytes = after) -> int:
                return core.find(b"", after, deadline=deadline, now=now)

            page = cast(KeyPage, await self._driver.run("find buckets", begin, deadline))
            names = sorted({name.partition(SEPARATOR)[0] for name in page.names})
            found += map(bytes.decode, names)
            # No name of the last bucket is after this.
            after = found[-1].encode() + b"\1" if names else after
        access = self._kernel.access
        if self._durable.declared.names and self._kernel.log.has_leader:
            found += (await self._durable.usage(deadline)).buckets
        else:  # Without a leader, it is unknown which of them have keys.
            found += self._durable.declared.names
        found = sorted({*found})[:BUCKETS_MAX]
        return [name for name in found if not access.guards_data or access.allows("kv.read", name)]

    async def force_remove(self, node: str, *, timeout: float | None = None) -> int:
        """Declare that a dead node never comes back. Data that only it had is lost.

        This is needed only if so many owners died together that a slot has no quorum left. Dead
        nodes are otherwise replaced automatically. A process that was declared gone never owns
        slots again.

        Args:
            node: Name or id of the node.
            timeout: Default: the node's `kv.timeout` [s].

        Returns:
            The number of owners removed, one per process that ran the node. 0: all were removed
            before.

        Raises:
            RejectedError: The node is alive or owns no slots.
            NoQuorumError: No majority of the voters answered; nothing was changed.
            UncertainError: The change may have happened.
        """
        wait = self._resolve_timeout(timeout)
        members, holdings = self._kernel.members.all(), self._ring().holdings
        named = [member.node_id for member in members if node in (member.name, member.node_id)]
        if any(
            m.node_id in named and m.state in (MemberState.ALIVE, MemberState.SUSPECT)
            for m in members
        ):
            former = {each.node_id for each in holdings} - {member.node_id for member in members}
            advice = "stop it first"
            if former:
                advice += f", or use the id of a former node: {', '.join(sorted(former))}"
            raise RejectedError(f"node {node!r} is alive and cannot be declared gone; {advice}")
        ids = dict.fromkeys([*named, node])
        owners = tuple(owner for owner in holdings if owner.node_id in ids)
        if not owners:
            raise RejectedError(
                f"node {node!r} owns no slots, so there is nothing to give up; "
                "`microos ring show` lists the owners"
            )
        return (
            await self._kernel.log.execute(
                OwnershipMachine, DecommissionOwners(owners), timeout=wait
            )
        ).count

    def statistics(self) -> KvStatistics:
        """Return the figures of this node's store. Cost: O(slots).

        Raises:
            NoQuorumError: The node has not started yet.
        """
        core = self._driver.core
        ring, store = core.ring, core.replica.store
        own = ring.slots_of(core.me)
        return KvStatistics(
            ring_epoch=ring.number,
            under_replicated=self._driver.under_replicated,
            slots=len(own),
            joint=sum(len(ring.replica_sets[slot]) == 2 for slot in own),
            filling=core.anti_entropy.filling,
            handing_over=core.anti_entropy.foreign,
            entries=len(store),
            tombstones=sum(store.tombstones.values()),
            bytes_kept=store.size,
            bytes_max=store.size_max,
            evicted=store.evicted,
            bytes_pulled=core.anti_entropy.bytes_pulled,
            in_flight=core.in_flight,
        )
