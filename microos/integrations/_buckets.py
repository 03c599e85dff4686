"""What the backends for other libraries share when they keep their data in a bucket."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from hashlib import sha256
from typing import Any

from microos._base.security.policy import RESERVED_PREFIXES
from microos.integrations._frameworks import process_node
from microos.kv._arguments import require_bucket_name

HASHED = "sha256:"


def hashed(key: str) -> str:
    """Return a key that fits into any bucket, and doesn't reveal the original."""
    return HASHED + sha256(key.encode(errors="surrogatepass")).hexdigest()


def require_usable_name(bucket: Any) -> None:
    """Raise `ValueError` for a configured bucket name, which would otherwise only fail in use."""
    # Don't repeat the value, because the URL of a Redis server may contain its password.
    if not isinstance(bucket, str) or "://" in bucket:
        raise ValueError("expected the name of a bucket, not the address of a server")
    if bucket.startswith(RESERVED_PREFIXES):
        raise ValueError(f"the bucket name {bucket!r} is reserved for microos; choose another")
    require_bucket_name(bucket)


def run_with_node[T](operation: Callable[[Any], T]) -> T:
    """Call `operation` with the process's node, even from the thread that runs an event loop.

    Django's `cache_page` and slowapi call their synchronous backends on the event loop. A Redis
    client blocks the loop in that case, whereas the node's blocking API would raise an error.
    Blocking can't deadlock, because the store runs in the node's own thread.

    Don't keep the node or its handles, which wouldn't survive a fork or a restart of the node.
    """
    return outside_event_loop(lambda: operation(process_node()))


def outside_event_loop[T](run: Callable[[], T]) -> T:
    """Call `run`, in another thread if this one runs an event loop."""
    if asyncio._get_running_loop() is None:
        return run()
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(copy_context().run, run).result()
