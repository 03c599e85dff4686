"""`microos.cached`: keep the results of a function in the store, for all nodes.

Keys are computed, and results encoded and decoded, in the caller's thread. The node only sees bytes
(`kv/_cache.py`).
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, wraps
from types import SimpleNamespace
from typing import Any, Concatenate, ParamSpec, Protocol, Self, TypeVar, overload
from weakref import WeakKeyDictionary

from microos._base.arguments import require_seconds
from microos._base.exceptions import importable_name
from microos._node.node import Node
from microos._portal.proxy import handle_of
from microos._values import Codec, codec_of, hints_of
from microos.kv._cache import CacheLookup, ResultCache
from microos.kv._fingerprint import fingerprint, qualified_name
from microos.service._current import current_node

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
Done_co = TypeVar("Done_co", covariant=True)


class CachedFunction(Protocol[P, R_co, Done_co]):
    """A function decorated with `cached`. Await its methods if it is an `async def` function."""

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Done_co:
        """Remove the result for these arguments, in the whole cluster.

        Once this returns, no new call gets a result whose computation began before it was called.
        For a method, call it through the class: `Shop.price.invalidate(shop, "book")`.

        Raises:
            UnavailableError, UncertainError: The store failed, so the result may still be cached.
                It is safe to call this again, as it is after a cancellation.
        """

    def clear(self) -> Done_co:
        """Invalidate all results of the function. Takes time in proportion to their number."""

    @overload
    def __get__(self, instance: None, owner: type, /) -> Self: ...
    @overload
    def __get__(
        self: CachedFunction[Concatenate[Any, Q], R, Any], instance: object, owner: type, /
    ) -> Callable[Q, R]: ...


class CacheDecorator(Protocol):
    """The decorator that `microos.cached` returns."""

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> CachedFunction[P, Coroutine[Any, Any, R], Coroutine[Any, Any, None]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> CachedFunction[P, R, None]: ...


def cached(*, ttl: float, timeout: float = 30.0, name: str = "") -> CacheDecorator:
    """Cache the results of a function in the store, keyed by its arguments and their types.

        @microos.cached(ttl=60.0)
        async def weather(city: str) -> Weather: ...

        await weather.invalidate("Oslo")
        await weather.clear()

    For the same arguments, only one caller in the cluster runs the function at a time, and the
    others wait for its result. Every caller, including that one, gets a copy decoded by the return
    annotation. Exceptions aren't cached: if the function raises, or its result can't be stored, the
    waiting callers all run it concurrently. If the loader is cancelled, one of them takes over.
    When memory is short, the least recently used results are evicted. If the store fails, each
    caller runs the function itself.

    The function uses `microos.current_node()`. A `def` function blocks, so call it from a thread.

    Args:
        ttl: Seconds after which a stored result expires.
        timeout: Seconds that one caller may spend in the function. After that, another caller runs
            it, and the late result isn't stored. Also the longest that a caller waits for others in
            total before it runs the function itself.
        name: Functions with the same name share their results. The default is the module and the
            qualified name, such as `shop.weather`. A closure or bound method without a name shares
            results only with those that captured the same immutable values; if it captured anything
            else, or is a lambda, its results are private to it, but `invalidate` and `clear` still
            reach those of all workers.

    Raises:
        TypeError: The return type isn't supported. A call raises it for an argument that can't be
            part of a key, and for a result that doesn't match the return type.
    """
    for argument, value in (("ttl", ttl), ("timeout", timeout)):
        require_seconds(argument, value)
        if not value > 0.0:
            raise ValueError(f"{argument} must be positive, found {value!r}")

    def decorate(function: Callable[..., Any], /) -> Any:
        results = _Results(function, name, ttl, timeout)
        wrap = _wrap_async if inspect.iscoroutinefunction(function) else _wrap_blocking
        call, run = wrap(function, results)
        wrapper: Any = wraps(function)(call)
        wrapper.invalidate = lambda *args, **kwargs: run(
            lambda cache: results.invalidate(cache, args, kwargs)
        )
        wrapper.clear = lambda: run(lambda cache: cache.clear(results.prefix))
        return wrapper

    return decorate


_Operation = Callable[[ResultCache], Coroutine[Any, Any, None]]


def _wrap_async(function: Callable[..., Any], results: _Results) -> tuple[Any, Any]:
    """Return the cached function, and a function that runs an operation on its cache."""

    async def call(*args: Any, **kwargs: Any) -> Any:
        with results.lookup(args, kwargs) as (node, lookup):
            while (data := await _in_node(node, lookup.find())) is not None:
                with suppress(Exception):  # Another version of the application may have stored it.
                    return results.codec.decode(data)
            data = results.codec.encode(await function(*args, **kwargs), results.name)
            await _in_node(node, lookup.store(data))
            return results.codec.decode(data)

    async def run(operation: _Operation) -> None:
        node = handle_of(current_node())
        await _in_node(node, operation(results.cache_of(node)))

    return call, run


def _wrap_blocking(function: Callable[..., Any], results: _Results) -> tuple[Any, Any]:
    """The same for a `def` function."""

    def call(*args: Any, **kwargs: Any) -> Any:
        with results.lookup(args, kwargs) as (node, lookup):
            in_node = node._for_threads._bridge.run
            while (data := in_node(lookup.find())) is not None:
                with suppress(Exception):
                    return results.codec.decode(data)
            data = results.codec.encode(function(*args, **kwargs), results.name)
            in_node(lookup.store(data))
            return results.codec.decode(data)

    def run(operation: _Operation) -> None:
        node = handle_of(current_node())
        node._for_threads._bridge.run(operation(results.cache_of(node)))

    return call, run


async def _in_node(node: Node, coroutine: Coroutine[Any, Any, R]) -> R:
    if node._portal.is_in_node_thread():
        return await coroutine
    # Not through the node's own bridge: an async view of Django or Flask has a blocking node.
    from microos._portal.event_loop import (
        run_from_any_loop,  # trio applications don't need asyncio.
    )

    result: R = await run_from_any_loop(node._portal, coroutine)
    return result


class _Results:
    """The results of one function: their codec, their keys, and the cache of each node."""

    def __init__(self, function: Callable[..., Any], name: str, ttl: float, timeout: float) -> None:
        if not (name or hasattr(function, "__qualname__")):
            raise TypeError(f"a {type(function).__name__} has no name; pass name= to `cached`")
        self.name = name or qualified_name(function)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{self.name} is a generator, which can't be cached; return a list")
        namespace, self._suffix = (bytes(16), b"") if name else _namespace_of(function)
        self.prefix = b"cached:" + namespace
        """Starts all keys of this function."""
        self._function = inspect.unwrap(function)
        self._signature = inspect.signature(function)
        self._ttl = ttl
        self._timeout = timeout
        self._caches: WeakKeyDictionary[Node, ResultCache] = WeakKeyDictionary()
        with suppress(NameError):  # The annotation may name a class that is defined later.
            _ = self.codec

    @cached_property
    def codec(self) -> Codec[Any]:
        hint = self._signature.return_annotation
        names = getattr(self._function, "__globals__", {}) | _free_variables(self._function)
        # Only this annotation is evaluated, because others may need imports under TYPE_CHECKING.
        annotated = SimpleNamespace(
            __annotations__={"return": Any if hint is inspect._empty else hint},
            __globals__=names,
        )
        return codec_of(hints_of(annotated)["return"], self.name)

    def cache_of(self, node: Node) -> ResultCache:
        node._portal.check_process()
        cache = self._caches.get(node)
        if cache is None:
            cache = self._caches[node] = node.kv._cache(self.name, self._ttl, self._timeout)
        return cache

    def invalidate(
        self, cache: ResultCache, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Coroutine[Any, Any, None]:
        key = self.key_of(args, kwargs)
        return cache.clear(key) if self._suffix else cache.invalidate(key)

    def key_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Return a call's key without the suffix. How the arguments are passed doesn't matter."""
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        try:
            return self.prefix + fingerprint((bound.args, sorted(bound.kwargs.items())))
        except TypeError as error:
            raise TypeError(
                f"{self.name}: an argument of a cached function cannot be part of a key: {error}"
            ) from None

    @contextmanager
    def lookup(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Iterator[tuple[Node, CacheLookup]]:
        """Yield the node and the lookup for a call, and release its claim if the call fails."""
        _ = self.codec  # A deferred error must not be mistaken for a value that doesn't decode.
        key, node = self.key_of(args, kwargs), handle_of(current_node())
        lookup = CacheLookup(self.cache_of(node), key + self._suffix)
        try:
            yield node, lookup
        except Exception:
            lookup.has_failed = True
            raise
        finally:
            if node._portal.is_in_node_thread():
                lookup.close()
            elif not lookup.is_settled:
                node._portal.post(lookup.close)


def _namespace_of(function: Callable[..., Any]) -> tuple[bytes, bytes]:
    """Return the prefix and the suffix for the keys of a function without `name=`.

    A random suffix keeps results private, while other workers can still invalidate them by prefix.
    """
    captured = _captured_by(function)
    if captured is not None:
        with suppress(TypeError):
            hash(captured)  # The current contents of a mutable object don't identify it.
            return fingerprint(captured)[:16], b""
    return b"private:", os.urandom(16)


def _captured_by(function: Callable[..., Any]) -> tuple[object, ...] | None:
    """Return what distinguishes a function from others with the same qualified name, if known.

    `functools.wraps` gives every decorator layer that name, so each layer's closure counts.
    """
    state: list[object] = []
    layer: Any = function
    while layer is not None:
        if inspect.ismethod(layer):
            state.append(layer.__self__)
            layer = layer.__func__
        if not inspect.isfunction(layer) or layer.__name__ == "<lambda>":
            return None
        code, captured = layer.__code__, _free_variables(layer)
        if not {*code.co_freevars} - {layer.__name__} <= captured.keys():
            return None
        wrapped = getattr(layer, "__wrapped__", None)
        if wrapped is not None:
            captured = {name: value for name, value in captured.items() if value is not wrapped}
            # The innermost function's defaults are part of each key already.
            defaults = layer.__defaults__, *(layer.__kwdefaults__ or {}).items()
            module = importable_name(layer.__globals__.get("__name__", ""))
            state.append((module, code.co_qualname, defaults))
        state.append(tuple(captured.items()))
        layer = wrapped
    return tuple(state)


def _free_variables(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the variables of enclosing functions that a function uses and that have a value."""
    found = {}
    for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with suppress(ValueError):
            found[function.__code__.co_freevars[index]] = cell.cell_contents
    return found
