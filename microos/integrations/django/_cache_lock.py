"""The lock of the cache backend, which is a key that expires, as in django-redis.

`node.sync.lock` wouldn't do, because it ends with its process. Applications rely on this one
lasting for its timeout, and often never release it, so as to run something once per period.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from math import inf
from types import SimpleNamespace
from typing import Any, NamedTuple, Self

from microos._kernel.writes.queue import never_refused
from microos.errors import LeaseLostError, UnavailableError, UncertainError
from microos.integrations._signed_bucket import SignedBucket

RENEWED_TTL = 30.0
"""Seconds for which a lock without a timeout outlasts its process. In Redis, it would forever."""


class _Ownership(NamedTuple):
    payload: bytes
    has_ended: threading.Event


class CacheLock:
    """A lock with the methods of redis-py's, as returned by `MicroosCache.lock`.

    Don't instantiate this class yourself. Its methods raise during an outage, even with
    `IGNORE_EXCEPTIONS`.

    Raises:
        UnavailableError: On entering a `with` block, if the lock is taken (reason `taken`).
        LeaseLostError: On leaving it, if the lock has expired or been deleted.

    Example:
        >>> def rebuild_report(cache):
        ...     with cache.lock("report", timeout=60):
        ...         cache.set("report:latest", "...")
    """

    def __init__(
        self,
        bucket: SignedBucket,
        name: str,
        new_payload: Callable[[], bytes],
        timeout: float | None,
        sleep: float,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
    ) -> None:
        self._bucket = bucket
        self._name = name
        self._new_payload = new_payload
        self._timeout = timeout
        self._sleep = sleep
        self._blocking = blocking
        self._blocking_timeout = blocking_timeout
        self._local: Any = threading.local() if thread_local else SimpleNamespace()
        """Holds the `_Ownership`, so that a late thread can't release its successor's lock."""

    def __enter__(self) -> Self:
        if not self.acquire():
            raise UnavailableError(
                f"the cache lock {self._name!r} is taken; wait for longer with `blocking_timeout`",
                reason="taken",
            )
        return self

    def __exit__(self, *exception: object) -> None:
        self.release()

    def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        *,
        sleep: float | None = None,
        token: None = None,
    ) -> bool:
        """Try to take the lock, and return whether that has worked.

        Args:
            blocking: Whether to wait. Defaults to the lock's own option.
            blocking_timeout: The most seconds to wait. Defaults to the lock's own option.
            sleep: Seconds between attempts. Defaults to the lock's own option.
            token: Not supported, unlike in redis-py.

        Raises:
            TypeError: If you pass a `token`.
        """
        if token is not None:
            raise TypeError(
                "a cache lock chooses its own token; to release it in another thread, pass "
                "thread_local=False to `cache.lock`, and in another process, call `cache.delete`"
            )
        if sleep is None:
            sleep = self._sleep
        if blocking is None:
            blocking = self._blocking
        if blocking_timeout is None:
            blocking_timeout = self._blocking_timeout
        deadline = inf if blocking_timeout is None else time.monotonic() + blocking_timeout

        payload = self._new_payload()
        while not self._bucket.add(self._name, payload, self._timeout or RENEWED_TTL):
            if not blocking or time.monotonic() + sleep > deadline:
                return False
            time.sleep(sleep)

        self._local.ownership = ownership = _Ownership(payload, threading.Event())
        if not self._timeout:
            arguments = (self._keep_renewing, ownership)
            threading.Thread(target=copy_context().run, args=arguments, daemon=True).start()
        return True

    def release(self) -> None:
        """Release the lock.

        Raises:
            LeaseLostError: If you don't own it, for example because it has expired.
        """
        ownership = self._ownership()
        ownership.has_ended.set()
        self._set_ttl(ownership, 0.0)

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Postpone the lock's expiry, and return True.

        Args:
            additional_time: The seconds to add.
            replace_ttl: Whether to count them from now instead. Defaults to False.

        Raises:
            LeaseLostError: As for `release`.
            ValueError: If the lock has no timeout, or `additional_time` isn't positive.
        """
        if not (self._timeout and additional_time > 0):
            raise ValueError("only a lock with a timeout can be extended, by a positive time")
        remaining = 0.0 if replace_ttl else self._bucket.ttl(self._name)
        self._set_ttl(self._ownership(), remaining + additional_time)
        return True

    def reacquire(self) -> bool:
        """Restart the lock's timeout, and return True. It raises as `extend` does."""
        return self.extend(self._timeout or 0.0, replace_ttl=True)

    def locked(self) -> bool:
        """Return whether anybody owns the lock."""
        return self._bucket.read(self._name) is not None

    def owned(self) -> bool:
        """Return whether you own the lock."""
        ownership = getattr(self._local, "ownership", None)
        return ownership is not None and self._bucket.read(self._name) == ownership.payload

    def _ownership(self) -> _Ownership:
        ownership: _Ownership | None = getattr(self._local, "ownership", None)
        if ownership is None:
            raise LeaseLostError(
                f"this thread hasn't acquired the cache lock {self._name!r}; to share it between "
                "threads, pass thread_local=False"
            )
        return ownership

    def _set_ttl(self, ownership: _Ownership, ttl: float) -> None:
        """Make the lock expire in `ttl` seconds, if we still own it. Zero releases it."""

        def keep_if_ours(payload: bytes) -> bytes | None:
            return payload if payload == ownership.payload else None

        with never_refused():  # Load shedding must not cost the owner its lock.
            kept = self._bucket.replace(self._name, keep_if_ours, ttl)
        if kept is None:
            raise LeaseLostError(
                f"the cache lock {self._name!r} has expired or been released, and may have another "
                "owner; raise its timeout, or omit that so that the lock is renewed"
            )

    def _keep_renewing(self, ownership: _Ownership) -> None:
        with suppress(LeaseLostError):  # `release` reports it.
            while not ownership.has_ended.wait(RENEWED_TTL / 6):
                with suppress(UnavailableError, UncertainError):
                    self._set_ttl(ownership, RENEWED_TTL)
