"""Storages for `limits`, the library behind Flask-Limiter and slowapi.

Importing this module registers the URI schemes `microos://` and `async+microos://`. The Flask,
FastAPI and Starlette integrations import it for you.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any

from microos._base.python.exports import dir_of_exports
from microos._base.python.extras import missing_extra
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos.errors import MicroosError
from microos.integrations._buckets import hashed, require_usable_name, run_with_node
from microos.integrations._frameworks import awaitable_node, logger
from microos.integrations._windows import LimitReachedError, MovingWindow, SlidingWindow

try:
    from limits.aio import storage as async_storage
    from limits.errors import ConfigurationError
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
except ImportError as error:
    raise ImportError(missing_extra(__name__, "limits")) from error

__all__ = ["AsyncMicroosStorage", "MicroosStorage"]
__dir__ = dir_of_exports(globals())

_STRATEGIES = {int: "fixed", MovingWindow: "moving", SlidingWindow: "sliding"}
"""Each strategy has keys of its own, so that a deployment can switch to another."""


class _Requests:
    """Describes the storages' operations as functions of a node, which has either API.

    The bucket never evicts, because filling a cache would otherwise reset an attacker's limits.
    """

    def __init__(self, uri: str | None, options: dict[str, Any]) -> None:
        if options:
            raise ConfigurationError(
                f"the microos storage has no option {', '.join(options)}; remove it, and use the "
                "setting kv.timeout to limit the waits, or microos://BUCKET to choose a bucket"
            )
        self._name = (uri or "").partition("://")[2].rstrip("/") or "limits"
        try:
            if any(character in self._name for character in ":@?"):
                raise ValueError("the node finds its cluster through the microos settings")
            require_usable_name(self._name)
        except ValueError as error:
            raise ConfigurationError(
                f"invalid storage URI: {error}; use microos:// or microos://BUCKET"
            ) from None

    def incr(self, key: str, length: int, cost: int) -> Callable[[Any], Any]:
        # A counter keeps its expiry, so the bucket's TTL only applies to a window's first hit.
        return lambda node: node.kv.bucket(self._name, int, ttl=length).incr(_key(int, key), cost)

    def read(self, kind: type, key: str) -> Callable[[Any], Any]:
        return lambda node: node.kv.bucket(self._name, kind).read(_key(kind, key))

    def hit(self, kind: type, key: str, limit: int, length: int, cost: int) -> Callable[[Any], Any]:
        def add_hit(window: Any) -> Any:
            return window.with_hit(time.time(), limit, length, cost)

        # In a sliding window, a hit counts until the next window has ended.
        ttl = 2 * length if kind is SlidingWindow else length
        return lambda node: node.kv.bucket(self._name, kind).update(
            _key(kind, key), add_hit, initial=kind(), ttl=ttl
        )

    def clear(self, key: str) -> Callable[[Any], Any]:
        return self.delete([_key(kind, key) for kind in _STRATEGIES])

    def delete(self, keys: list[str]) -> Callable[[Any], Any]:
        return lambda node: node.kv.bucket(self._name).delete_many(keys)

    def list_keys(self) -> Callable[[Any], Any]:
        return lambda node: node.kv.bucket(self._name).list_keys()


def _key(kind: type, key: str) -> str:
    # A key often contains a header's value, which may be a secret and have any length.
    return f"{_STRATEGIES[kind]}/{hashed(key)}"


def _expiry_of(item: Any) -> float:
    if item is None or item.expires is None:
        return time.time()
    return time.time() + float(item.expires)


class MicroosStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """A `limits` storage whose limits are exact across all processes in the cluster.

    It supports the fixed window, moving window and sliding window counter strategies. The last two
    compare the wall clocks of your machines, so keep those synchronized. Once a moving window holds
    100 hits, further ones may count for up to 1% longer than the window lasts.

    While the store is unavailable, methods raise a `microos.MicroosError` after `kv.timeout`
    seconds at most.

    Args:
        uri: `microos://BUCKET`, where the name of the bucket defaults to `limits`.
        wrap_exceptions: If true, raise `limits.errors.StorageError` in place of microos errors.
            Defaults to false.
        options: Rejected, because they would be left over from another storage.

    Raises:
        ConfigurationError: If the URI is invalid, or there is an unknown option.

    Example:
        >>> import microos.integrations.limits
        >>> from limits.storage import storage_from_string
        >>> storage = storage_from_string("microos://")
    """

    STORAGE_SCHEME: list[str] | None = ["microos"]  # noqa: RUF012
    """The URI scheme that selects this storage."""

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        self._requests = _Requests(uri, options)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The class of the errors that the store raises."""
        return MicroosError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to the counter of a fixed window, and return the result."""
        return int(run_with_node(self._requests.incr(key, expiry, amount)))

    def get(self, key: str) -> int:
        """Return the counter of a fixed window."""
        item = run_with_node(self._requests.read(int, key))
        return 0 if item is None else item.value

    def get_expiry(self, key: str) -> float:
        """Return the time at which a fixed window ends."""
        return _expiry_of(run_with_node(self._requests.read(int, key)))

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record a hit in a moving window, or return False if that would exceed the limit."""
        return self._acquire(self._requests.hit(MovingWindow, key, limit, expiry, amount))

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the time of a moving window's oldest hit, and the number of hits."""
        item = run_with_node(self._requests.read(MovingWindow, key))
        window = MovingWindow() if item is None else item.value
        return window.usage(time.time(), expiry)

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Record a hit in a sliding window, or return False if that would exceed the limit."""
        return self._acquire(self._requests.hit(SlidingWindow, key, limit, expiry, amount))

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and the TTL of the previous window, and those of the current one."""
        item = run_with_node(self._requests.read(SlidingWindow, key))
        window = SlidingWindow() if item is None else item.value
        return window.usage(time.time(), expiry)

    def clear(self, key: str) -> None:
        """Reset one limit."""
        run_with_node(self._requests.clear(key))

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Reset one limit."""
        run_with_node(self._requests.clear(key))

    def reset(self) -> int:
        """Reset all limits in the bucket, and return how many there were."""
        keys = run_with_node(self._requests.list_keys())
        return len(run_with_node(self._requests.delete(keys)))

    def check(self) -> bool:
        """Return whether the store responds."""
        try:
            run_with_node(self._requests.read(int, "check"))
        except MicroosError as error:
            logger.warning("the storage for rate limits is unavailable: %s", error)
            return False
        return True

    def _acquire(self, hit: Callable[[Any], Any]) -> bool:
        try:
            run_with_node(hit)
        except LimitReachedError:
            return False
        return True


class AsyncMicroosStorage(
    async_storage.Storage,
    async_storage.MovingWindowSupport,
    async_storage.SlidingWindowCounterSupport,
):
    """The counterpart of `MicroosStorage` for `limits.aio`, with which it shares its limits.

    A cancelled hit may still count.

    Args:
        uri: `async+microos://BUCKET`, where the name of the bucket defaults to `limits`.
        wrap_exceptions: If true, raise `limits.errors.StorageError` in place of microos errors.
            Defaults to false.
        options: Rejected, because they would be left over from another storage.

    Raises:
        ConfigurationError: If the URI is invalid, or there is an unknown option.

    Example:
        >>> import microos.integrations.limits
        >>> from limits.storage import storage_from_string
        >>> storage = storage_from_string("async+microos://")
    """

    STORAGE_SCHEME: list[str] | None = ["async+microos"]  # noqa: RUF012
    """The URI scheme that selects this storage."""

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        self._requests = _Requests(uri, options)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The class of the errors that the store raises."""
        return MicroosError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to the counter of a fixed window, and return the result."""
        return int(await _run(self._requests.incr(key, expiry, amount)))

    async def get(self, key: str) -> int:
        """Return the counter of a fixed window."""
        item = await _run(self._requests.read(int, key))
        return 0 if item is None else item.value

    async def get_expiry(self, key: str) -> float:
        """Return the time at which a fixed window ends."""
        return _expiry_of(await _run(self._requests.read(int, key)))

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record a hit in a moving window, or return False if that would exceed the limit."""
        return await self._acquire(self._requests.hit(MovingWindow, key, limit, expiry, amount))

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the time of a moving window's oldest hit, and the number of hits."""
        item = await _run(self._requests.read(MovingWindow, key))
        window = MovingWindow() if item is None else item.value
        return window.usage(time.time(), expiry)

    async def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Record a hit in a sliding window, or return False if that would exceed the limit."""
        return await self._acquire(self._requests.hit(SlidingWindow, key, limit, expiry, amount))

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and the TTL of the previous window, and those of the current one."""
        item = await _run(self._requests.read(SlidingWindow, key))
        window = SlidingWindow() if item is None else item.value
        return window.usage(time.time(), expiry)

    async def clear(self, key: str) -> None:
        """Reset one limit."""
        await _run(self._requests.clear(key))

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Reset one limit."""
        await _run(self._requests.clear(key))

    async def reset(self) -> int:
        """Reset all limits in the bucket, and return how many there were."""
        keys = await _run(self._requests.list_keys())
        return len(await _run(self._requests.delete(keys)))

    async def check(self) -> bool:
        """Return whether the store responds."""
        try:
            await _run(self._requests.read(int, "check"))
        except MicroosError as error:
            logger.warning("the storage for rate limits is unavailable: %s", error)
            return False
        return True

    async def _acquire(self, hit: Callable[[Any], Any]) -> bool:
        try:
            await _run(hit)
        except LimitReachedError:
            return False
        return True


async def _run(request: Callable[[Any], Any]) -> Any:
    node = await awaitable_node()
    front_ends = front_ends_of(node)
    if front_ends.application is front_ends.threads:  # Flask's node has no asyncio API.
        return await asyncio.to_thread(run_with_node, request)
    return await request(node)
