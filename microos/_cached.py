"""`microos.cached`: keep the results of a function in the store, for all nodes."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, TypeVar, cast, get_type_hints
from weakref import WeakKeyDictionary

from microos import blocking, limits
from microos.codec import ENCODE_ERRORS
from microos.errors import require_seconds
from microos.hashing import xxh3
from microos.service.current import current_node
from microos.values import UNTYPED
from microos.values.errors import SUPPORTED

F = TypeVar("F", bound=Callable[..., Any])


def cached(*, ttl: float, timeout: float = 30.0, name: str = "") -> Callable[[F], F]:
    """Keep the results of a function in the store, by its arguments.

        @microos.cached(ttl=60.0)
        async def weather(city: str) -> Weather: ...

    Of all callers in the cluster, only one at a time runs the function with equal arguments. The
    others wait for its result, or get the old one while it is being replaced. If memory is short,
    the least recently used results are removed. If the store fails, each caller runs the function.

    The function may be `async def` or `def`, and uses the current node (`microos.current_node`). A
    `def` function must run in a thread, such as a `def` handler. An exception is not kept.

    Args:
        ttl: How long a result is fresh [s]. An old result is returned for at most as long again.
        timeout: How long a caller may run the function alone [s]. After that, another one runs it.
        name: Programs with functions of the same name share their results. Default: the module and
            the name of the function, such as `shop.weather`, also if `shop.py` is the main program.
    """
    for argument, value in (("ttl", ttl), ("timeout", timeout)):
        require_seconds(argument, value)
        if not value > 0.0:
            raise ValueError(f"{argument} must be positive, found {value!r}")

    def decorate(function: F) -> F:
        results = _Results(function, name, ttl, timeout)

        @wraps(function)
        async def call(*arguments: Any, **named: Any) -> Any:
            cache, key = results.cache_of(current_node()), results.key_of(arguments, named)
            found, claim = await cache.find(key)
            if found is not None:
                return found.value
            try:
                result = await function(*arguments, **named)
                await cache.store(key, result)
            finally:
                cache.release(key, claim)
            return result

        @wraps(function)
        def call_in_thread(*arguments: Any, **named: Any) -> Any:
            cache, key = results.cache_of(blocking.current_node()), results.key_of(arguments, named)
            found, claim = cache.find(key)
            if found is not None:
                return found.value
            try:
                result = function(*arguments, **named)
                cache.store(key, result)
            finally:
                cache.release(key, claim)
            return result

        return cast(F, call if inspect.iscoroutinefunction(function) else call_in_thread)

    return decorate


def _module_of(function: Callable[..., Any]) -> str:
    """Return the name of a function's module. All main programs are called `__main__`."""
    name = function.__module__
    if name in ("__main__", "__mp_main__"):  # The latter in processes of `multiprocessing`.
        main = sys.modules[name]
        spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", None)
        return spec.name if spec is not None else Path(file).stem if file else name
    return name


class _Results:
    """The results of one function: their type, their keys, and the cache of each node."""

    def __init__(self, function: Callable[..., Any], name: str, ttl: float, timeout: float) -> None:
        self._function = function
        self._signature = inspect.signature(function)
        self._name = name or f"{_module_of(function)}.{function.__qualname__}"
        self._ttl = ttl
        self._timeout = timeout
        self._caches: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()

    def cache_of(self, node: Any) -> Any:
        """Return the cache in the store of a node."""
        cache = self._caches.get(node)
        if cache is None:
            # Type hints may name things that are defined after the function.
            kind = get_type_hints(self._function, include_extras=True).get("return", Any)
            cache = node.kv.cache(self._name, kind, self._ttl, self._timeout)
            self._caches[node] = cache
        return cache

    def key_of(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> bytes:
        """Return the key for a call. Equal arguments have equal keys, however they are passed.

        Raises:
            TypeError: An argument cannot be encoded.
        """
        bound = self._signature.bind(*arguments, **named)
        bound.apply_defaults()
        try:
            key = UNTYPED.encode(list(bound.arguments.values()))
        except ENCODE_ERRORS as error:
            raise TypeError(
                f"{self._name}: an argument of a cached function cannot be encoded: {error}; "
                f"{SUPPORTED}"
            ) from error
        if len(key) < limits.KV_KEY_MAX:  # `Cache` adds one byte.
            return key
        return b"%016x%016x" % (xxh3(key), xxh3(key, 1))
