"""`microos.cached`: cluster-wide memoization, backed by the KV store.

Keys are computed and results are serialized in the caller's thread, so the node only ever sees
bytes (`kv/_caching/cache.py`).
"""

import inspect
import linecache
import os
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, lru_cache, wraps
from types import CodeType, SimpleNamespace
from typing import Any, Concatenate, Protocol, Self, overload
from weakref import WeakKeyDictionary

from microos._base.failures.exceptions import importable_name
from microos._base.python.arguments import require_bool, require_seconds
from microos._base.python.signatures import signature_of
from microos._base.values import Codec, hints_of, storage_codec_of
from microos._kernel.execution.current_node import current_node
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.portal import CANCELLED, interruption_error
from microos._kernel.execution.portal.proxy import SameLoopAdapter, handle_of
from microos._kernel.execution.portal.threads import is_thread_abandoned
from microos.kv._caching.cache import CacheLookup, ResultCache
from microos.kv._caching.fingerprint import fingerprint, qualified_name
from microos.kv._kv import Kv

MEMOIZED_KEYS = 1024
"""How many keys a near-cached function memoizes, because hashing costs far more than a hit."""

MEMOIZED_LENGTH = 128
"""The maximum length of a string or bytes argument whose key is memoized."""

SHARED_NAMESPACE = bytes(16)
"""Starts the keys of every function with an explicit name, so that namesakes share results."""


class _CachingNode(Protocol):
    """What a cached function uses of a `Node`, which is defined in a higher layer."""

    kv: Kv


class CachedFunction[**P, R, Done](Protocol):
    """A function decorated with `cached`. Await its methods if it is an `async def` function.

    Example:
        >>> await node.wait_ready()
        >>> prices = {"book": 10}
        >>> @microos.cached(ttl=60.0)
        ... async def price(item: str) -> int:
        ...     return prices[item]
        >>> await price("book")
        10
        >>> prices["book"] = 12
        >>> await price.invalidate("book")
        >>> await price("book")
        12
    """

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Done:
        """Invalidate the cached result for these arguments, cluster-wide.

        Once this method returns, calls to the cached function never receive a result whose
        computation started before the invalidation. With `near_cache=True`, other processes may lag
        by up to `kv.near_cache_staleness` seconds. To invalidate a cached method, access it through
        the class: `Shop.price.invalidate(shop, "book")`.

        Args:
            args: The positional arguments of the call to invalidate.
            kwargs: The keyword arguments of that call.

        Raises:
            UnavailableError, UncertainError: If the KV store operation failed, in which case the
                result may still be cached. It is safe to retry after these errors, and after a
                cancellation.
        """

    def clear(self) -> Done:
        """Invalidate all of the function's cached results.

        This method returns once every result has been removed, which takes time proportional to the
        number of results. It raises the same errors as `invalidate`.
        """

    @overload
    def __get__(self, instance: None, owner: type, /) -> Self: ...
    @overload
    def __get__[**Q, S](
        self: CachedFunction[Concatenate[Any, Q], S, Any], instance: object, owner: type, /
    ) -> Callable[Q, S]: ...


class CacheDecorator(Protocol):
    """The decorator that `microos.cached` returns. It can be applied to several functions.

    Example:
        >>> hourly = microos.cached(ttl=3600.0)
        >>> @hourly
        ... async def exchange_rate(currency: str) -> float:
        ...     return 1.08
    """

    @overload
    def __call__[**P, R](  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> CachedFunction[P, Coroutine[Any, Any, R], Coroutine[Any, Any, None]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> CachedFunction[P, R, None]: ...


def cached(
    *,
    ttl: float,
    timeout: float = 30.0,
    name: str = "",
    key: Callable[..., object] | None = None,
    near_cache: bool = False,
) -> CacheDecorator:
    """Return a decorator that caches a function's results cluster-wide.

    Results are stored in the KV store, keyed by the arguments and their types. The decorated
    function gains `invalidate(*args, **kwargs)` and `clear()` methods.

    To prevent a cache stampede, only one caller in the cluster runs the function for a given set of
    arguments, while the other callers wait for the result. Every caller, including the one that ran
    the function, receives a copy of the result, decoded according to the return annotation.
    Exceptions aren't cached: if the function raises, or its result can't be stored, the waiting
    callers all run the function concurrently. If the caller that is running the function is
    cancelled, one of the waiting callers takes over. A waiting caller that is cancelled, or whose
    handler's deadline passes, raises without running the function. The least recently used results
    are evicted under memory pressure. If the KV store fails, each caller runs the function itself.
    So does a handler that has waited for the store for half of its remaining time, or at least
    half a second.

    The results are stored in a bucket that has the cache's `name`, so the authorization policy
    covers them as `kv.read/NAME` and `kv.write/NAME`. A caller that is denied runs the function.

    The cache uses `microos.current_node()`. A cached `def` function blocks its caller, so call it
    from a thread rather than from an event loop.

    Args:
        ttl: Seconds after which a cached result expires.
        timeout: Seconds that one caller may spend in the function before another caller takes over
            and the first caller's result is discarded. This also limits how long a caller waits for
            a result before running the function itself. If the first caller's process dies, another
            takes over sooner. Defaults to 30.
        name: The cache name. Functions with the same cache name share their results. Defaults to
            the function's module and qualified name, such as `shop.weather`. Without an explicit
            name, a result is only used if the function's source file has the same contents.
            Also, closures and bound methods share results only if they captured the same immutable
            values. Lambdas, and functions that captured any other kind of value, never share
            results, although `invalidate` and `clear` still apply to all workers.
        key: Takes any of the function's arguments by name, with defaults filled in, and returns
            what identifies a result, as in `lambda id: id`. By default, all arguments count.
        near_cache: If true, also keep recently used results in this process's memory, and return
            them without any I/O. After `invalidate` or `clear`, other processes may then return the
            old result for up to `kv.near_cache_staleness` seconds. Defaults to False.

    Raises:
        TypeError: If the return type isn't supported, or `key` isn't a plain function whose
            parameters are named like the function's. The decorated function also raises
            `TypeError` if an argument can't be part of a key, or if the result doesn't match the
            return type.
        ValueError: If `ttl` or `timeout` is not positive.

    Example:
        >>> await node.wait_ready()
        >>> @microos.cached(ttl=60.0)
        ... async def temperature(city: str) -> float:
        ...     print("fetching", city)
        ...     return 12.5
        >>> await temperature("Oslo")
        fetching Oslo
        12.5
        >>> await temperature("Oslo")
        12.5
        >>> await temperature.invalidate("Oslo")
    """
    for argument, value in (("ttl", ttl), ("timeout", timeout)):
        require_seconds(argument, value)
        if not value > 0.0:
            raise ValueError(f"{argument} must be positive, got {value!r}")
    require_bool("near_cache", near_cache)
    if key is not None and (not callable(key) or inspect.iscoroutinefunction(key)):
        raise TypeError(f"key must be a plain function, such as `lambda id: id`, got {key!r}")

    def decorate(function: Callable[..., Any], /) -> Any:
        results = _CachedResults(function, name, key, ttl, timeout, near_cache)
        if inspect.iscoroutinefunction(function):
            return _wrap_async(function, results)
        return _wrap_blocking(function, results)

    return decorate


_MISS = object()


def _wrap_async(function: Callable[..., Any], results: _CachedResults) -> Any:
    """Return the `CachedFunction` for an `async def` function."""

    async def call(*args: Any, **kwargs: Any) -> Any:
        key, node = results.locate(args, kwargs)
        near_hit = results.find_near(node, key)
        if near_hit is not _MISS:
            return near_hit

        with results.lookup(node, key) as lookup:
            while (stored := await _in_node(node, lookup.find())) is not None:
                try:
                    return results.decode(stored)
                except Exception:
                    # Another version of the application may have written this entry. The next
                    # `find` treats it as a miss.
                    continue

            # There is no usable result in the cache, so it is this caller's job to compute one.
            # If another task has changed the arguments during the lookup, that result belongs to
            # another key, and storing it under ours would give later callers a wrong one.
            is_same_call = results.locate(args, kwargs)[0] == key
            computed = results.encode(await function(*args, **kwargs))
            if is_same_call:
                await _in_node(node, lookup.store(computed))
            # Return a decoded copy, so that a miss gives the caller just what a hit would.
            return results.decode(computed)

    async def invalidate(*args: Any, **kwargs: Any) -> None:
        node = handle_of(current_node())
        await _in_node(node, results.invalidate(node, args, kwargs))

    async def clear() -> None:
        node = handle_of(current_node())
        await _in_node(node, results.clear(node))

    wrapper: Any = wraps(function)(call)
    wrapper.invalidate = invalidate
    wrapper.clear = clear
    return wrapper


def _wrap_blocking(function: Callable[..., Any], results: _CachedResults) -> Any:
    """Return the `CachedFunction` for a `def` function."""

    def call(*args: Any, **kwargs: Any) -> Any:
        key, node = results.locate(args, kwargs)
        near_hit = results.find_near(node, key)
        if near_hit is not _MISS:
            return near_hit

        with results.lookup(node, key) as lookup:
            run_in_node = front_ends_of(node).threads.run
            while (stored := run_in_node(lookup.find())) is not None:
                try:
                    return results.decode(stored)
                except Exception:
                    continue  # The next `find` treats this undecodable entry as a miss.

            # A thread is cancelled with an ordinary error, which `find` takes for a store failure
            # and reports as a miss. A cancelled caller must not go on to run the function.
            if is_thread_abandoned():
                raise interruption_error(CANCELLED)
            computed = results.encode(function(*args, **kwargs))
            run_in_node(lookup.store(computed))
            # Return a decoded copy, so that a miss gives the caller just what a hit would.
            return results.decode(computed)

    def invalidate(*args: Any, **kwargs: Any) -> None:
        node = handle_of(current_node())
        front_ends_of(node).threads.run(results.invalidate(node, args, kwargs))

    def clear() -> None:
        node = handle_of(current_node())
        front_ends_of(node).threads.run(results.clear(node))

    wrapper: Any = wraps(function)(call)
    wrapper.invalidate = invalidate
    wrapper.clear = clear
    return wrapper


async def _in_node[R](node: _CachingNode, coroutine: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine in the node's thread, whichever event loop the caller is in."""
    front_end: Any = front_ends_of(node).application
    if not isinstance(front_end, SameLoopAdapter) and front_end.owns_running_loop():
        return await front_end.run(coroutine)  # type: ignore[no-any-return]
    if front_ends_of(node).portal.is_in_node_thread():
        return await coroutine
    # Async Django and Flask views use a node that was opened with the blocking API. Import lazily,
    # because trio applications don't need asyncio.
    from microos._kernel.execution.portal.event_loop import run_from_any_loop

    result: R = await run_from_any_loop(front_ends_of(node).portal, coroutine)
    return result


class _CachedResults:
    """The codec, key scheme and per-node caches of one cached function."""

    def __init__(
        self,
        function: Callable[..., Any],
        name: str,
        key: Callable[..., object] | None,
        ttl: float,
        timeout: float,
        near_cache: bool,
    ) -> None:
        if not (name or hasattr(function, "__qualname__")):
            raise TypeError(
                f"cannot derive a cache name from a {type(function).__name__} object; pass name= "
                "to `cached`"
            )
        self.name = name or qualified_name(function)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"cannot cache generator function {self.name}; return a list instead")

        # A key is the prefix, a hash of the arguments, and the suffix. The suffix is empty unless
        # the results can't be shared with other workers.
        if name:
            namespace = SHARED_NAMESPACE
            self._suffix = b""
        else:
            namespace, self._suffix = _namespace_of(function)
        self.prefix = b"cached:" + namespace
        """The common prefix of this function's keys."""

        self._function = inspect.unwrap(function)
        self._signature = signature_of(function)
        self._key = None if key is None else _bind_by_name(key, self._signature, self.name)
        self._ttl = ttl
        self._timeout = timeout
        self._near_cache = near_cache

        self._tag = b""
        """Starts each stored result. In the key, it would hide other versions from `invalidate`."""
        if not name and not self._suffix:
            self._tag = _tag_of(self._function.__code__)

        # A near-cache hit is so cheap that hashing the arguments would dominate it, so memoize the
        # keys. Defaults are part of a key, so a mutable one could make a memoized key go stale.
        # So could a key function, which may read the current tenant or language.
        self._may_memoize = near_cache and key is None and _has_scalar_defaults(self._signature)

        def key_of_call(*args: Any, **kwargs: Any) -> bytes:
            return self.key_of(args, kwargs)

        self._memoized_key_of = lru_cache(MEMOIZED_KEYS, typed=True)(key_of_call)

        self._caches: WeakKeyDictionary[_CachingNode, ResultCache] = WeakKeyDictionary()
        # Reject an unsupported return type now, unless it names a class that is defined later.
        with suppress(NameError, ImportError):  # A lazy import may be circular for now.
            _ = self.codec

    @cached_property
    def codec(self) -> Codec[Any]:
        hint = self._signature.return_annotation
        names = getattr(self._function, "__globals__", {}) | _free_variables(self._function)
        # Evaluate only the return annotation, because parameter annotations may refer to names that
        # are only imported under TYPE_CHECKING.
        annotated = SimpleNamespace(
            __annotations__={"return": Any if hint is inspect._empty else hint},
            __globals__=names,
        )
        return storage_codec_of(hints_of(annotated)["return"], self.name)

    def encode(self, result: Any) -> bytes:
        return self._tag + self.codec.encode_marked(result, self.name)

    def decode(self, stored: bytes) -> Any:
        if not stored.startswith(self._tag):
            raise ValueError(f"this result of {self.name} was computed by other code")
        return self.codec.decode_marked(stored[len(self._tag) :])

    def cache_of(self, node: _CachingNode) -> ResultCache:
        front_ends_of(node).portal.check_process()
        cache = self._caches.get(node)
        if cache is None:
            cache = self._caches[node] = node.kv._cache(
                self.name, self._ttl, self._timeout, self._near_cache
            )
        return cache

    def invalidate(
        self, node: _CachingNode, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Coroutine[Any, Any, None]:
        """Return a coroutine, to run in the node's thread, that removes one call's result."""
        cache = self.cache_of(node)
        key = self.key_of(args, kwargs)
        if self._suffix:  # Each worker has stored its own result, under its own suffix.
            return cache.clear(key)
        return cache.invalidate(key)

    def clear(self, node: _CachingNode) -> Coroutine[Any, Any, None]:
        """Return a coroutine, to run in the node's thread, that removes all results."""
        return self.cache_of(node).clear(self.prefix)

    def key_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Return a call's cache key, without the suffix.

        The key is the same whether arguments are passed by position or by keyword.
        """
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        try:
            if self._key is not None:
                return self.prefix + fingerprint([self._key(bound)])
            return self.prefix + fingerprint((bound.args, sorted(bound.kwargs.items())))
        except TypeError as error:
            raise TypeError(
                f"{self.name}: cannot build a cache key from the arguments: {error}; "
                "`cached(key=...)` can select the parts that identify a result"
            ) from None

    def locate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[bytes, _CachingNode]:
        """Return a call's complete cache key, and the node to look it up on."""
        # Resolve the codec now, so that an unsupported return type isn't mistaken for a corrupt
        # cache entry later.
        _ = self.codec
        if self._may_memoize and all(map(_is_scalar, (*args, *kwargs.values()))):
            key = self._memoized_key_of(*args, **kwargs)
        else:
            key = self.key_of(args, kwargs)
        return key + self._suffix, handle_of(current_node())

    def find_near(self, node: _CachingNode, key: bytes) -> Any:
        """Return a result from the near cache, or `_MISS`."""
        if self._near_cache:
            cache = self.cache_of(node)
            with suppress(Exception):  # The full lookup handles denials and undecodable results.
                if (data := cache.find_near(key)) is not None:
                    return self.decode(data)
        return _MISS

    @contextmanager
    def lookup(self, node: _CachingNode, key: bytes) -> Iterator[CacheLookup]:
        """Yield the cache lookup for a call, releasing the claim if the call fails."""
        lookup = CacheLookup(self.cache_of(node), key)
        try:
            yield lookup
        except Exception:
            # After a cancellation, one waiting caller takes over. After a failure, they all load.
            if not is_thread_abandoned():
                lookup.has_failed = True
            raise
        finally:
            if front_ends_of(node).portal.is_in_node_thread():
                lookup.close()
            elif not lookup.is_settled:
                front_ends_of(node).portal.post(lookup.close)


def _bind_by_name(
    key: Callable[..., object], signature: inspect.Signature, name: str
) -> Callable[[inspect.BoundArguments], object]:
    """Return a function that passes a call's arguments to `key`, or raise `TypeError`."""
    try:
        key_signature = signature_of(key)
    except ValueError:  # Many built-in functions have no signature.
        raise TypeError(f"{name}: key must name its parameters, as in `lambda id: id`") from None
    offered, function_has_kwargs = _named_parameters(signature)
    wanted, key_has_kwargs = _named_parameters(key_signature)
    for parameter in wanted.values():
        is_positional = parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL)
        is_offered = function_has_kwargs or parameter.name in offered
        if is_positional or not is_offered:
            raise TypeError(
                f"{name}: key gets its arguments by name, so nothing matches its parameter "
                f"'{parameter}'; use any of {list(offered)}, and omit the rest"
            )

    def call_key(bound: inspect.BoundArguments) -> object:
        arguments = bound.kwargs | {each: bound.arguments[each] for each in offered}
        if key_has_kwargs:
            return key(**arguments)
        return key(**{each: value for each, value in arguments.items() if each in wanted})

    return call_key


def _named_parameters(signature: inspect.Signature) -> tuple[dict[str, inspect.Parameter], bool]:
    """Return the parameters other than `**kwargs`, and whether there is that one too."""
    parameters = signature.parameters.values()
    named = {each.name: each for each in parameters if each.kind is not each.VAR_KEYWORD}
    return named, len(named) < len(parameters)


def _tag_of(code: CodeType) -> bytes:
    """Identify a function by its whole file, which covers the helpers and constants next to it."""
    path = code.co_filename
    linecache.checkcache(path)
    source = "" if path.startswith("<") else "".join(linecache.getlines(path))
    # Bytecode is the last resort, because it differs between Python versions.
    return fingerprint((source or _describe_bytecode(code), code.co_firstlineno))[:8]


def _describe_bytecode(code: CodeType) -> tuple[object, ...]:
    return code.co_code, code.co_names, [_describe_constant(each) for each in code.co_consts]


def _describe_constant(value: object) -> object:
    if isinstance(value, CodeType):
        return _describe_bytecode(value)
    if isinstance(value, frozenset):
        return sorted(map(repr, value))  # Its order differs between processes.
    return repr(value)


def _is_scalar(value: Any) -> bool:
    """Return whether a value is small and immutable, and has the same key as any equal value."""
    if type(value) in (str, bytes):
        return len(value) <= MEMOIZED_LENGTH
    return value is None or type(value) in (int, bool)


def _has_scalar_defaults(signature: inspect.Signature) -> bool:
    defaults = [parameter.default for parameter in signature.parameters.values()]
    return all(default is inspect._empty or _is_scalar(default) for default in defaults)


def _namespace_of(function: Callable[..., Any]) -> tuple[bytes, bytes]:
    """Return the cache key prefix and suffix for a function that was cached without `name=`.

    If the function's results can't be shared, the suffix is random. The prefix is still the same in
    every worker, so that any worker can invalidate those results.
    """
    captured = _captured_by(function)
    if captured is not None:
        with suppress(TypeError):
            hash(captured)  # Reject mutable objects, which can't be identified by value.
            return fingerprint(captured)[:16], b""
    return b"private:", os.urandom(16)


def _captured_by(function: Callable[..., Any]) -> tuple[object, ...] | None:
    """Return the captured state that tells functions with the same name apart, or None if unknown.

    `functools.wraps` copies the qualified name to every decorator layer, so the closure of each
    layer must be included.
    """
    state: list[object] = []
    # Walk from the outermost decorator to the function itself, which has no `__wrapped__`.
    layer: Any = function
    while True:
        if inspect.ismethod(layer):
            state.append(layer.__self__)
            layer = layer.__func__
        # All lambdas of a scope have the same name, and other callables have no closure to read.
        if not inspect.isfunction(layer) or layer.__name__ == "<lambda>":
            return None
        variables = _free_variables(layer)
        if _may_capture_more(layer, variables):
            return None

        wrapped = getattr(layer, "__wrapped__", None)
        if wrapped is None:  # This is the function itself.
            state.append(tuple(variables.items()))
            return tuple(state)

        # This is a decorator. Leave out the function that it wraps, which is described next.
        others = {name: value for name, value in variables.items() if value is not wrapped}
        state.append(_describe_wrapper(layer))
        state.append(tuple(others.items()))
        layer = wrapped


def _may_capture_more(function: Callable[..., Any], bound: dict[str, Any]) -> bool:
    """Return whether a closure variable is still unbound, and so could get any value later."""
    unbound = [name for name in function.__code__.co_freevars if name not in bound]
    # A recursive function's own name doesn't count: it is bound once its decorators have returned.
    return any(name != function.__name__ for name in unbound)


def _describe_wrapper(wrapper: Any) -> tuple[object, ...]:
    """Return a decorator layer's own module and name, which `wraps` hides, and its defaults.

    The innermost function needs no such record, because its defaults are part of every cache key.
    """
    keyword_defaults = wrapper.__kwdefaults__ or {}
    defaults = (wrapper.__defaults__, *keyword_defaults.items())
    module = importable_name(wrapper.__globals__.get("__name__", ""))
    return module, wrapper.__code__.co_qualname, defaults


def _free_variables(function: Callable[..., Any]) -> dict[str, Any]:
    """Return a function's bound closure variables by name."""
    variables = {}
    cells = getattr(function, "__closure__", None) or ()
    for index, cell in enumerate(cells):
        with suppress(ValueError):  # The variable isn't bound yet.
            variables[function.__code__.co_freevars[index]] = cell.cell_contents
    return variables
