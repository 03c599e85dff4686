"""The key-value store: typed buckets, replicated in memory or durably through the Raft log."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.types import Version
    from microos.kv._bucket import Bucket, ConsistencyLevel, Item
    from microos.kv._caching.cached import CacheDecorator, CachedFunction
    from microos.kv._durable.store import DurableUsage
    from microos.kv._iterators import KeyWatch, Scan
    from microos.kv._kv import Kv, KvStatistics
    from microos.kv._memory.losses import DataLoss

__all__ = [
    "Bucket",
    "CacheDecorator",
    "CachedFunction",
    "ConsistencyLevel",
    "DataLoss",
    "DurableUsage",
    "Item",
    "KeyWatch",
    "Kv",
    "KvStatistics",
    "Scan",
    "Version",
]

export_lazily(globals())
