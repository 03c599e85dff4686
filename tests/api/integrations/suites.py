"""Runs a library's own backend tests against ours, from its unpacked source distribution.

    python -m tests.api.integrations.suites django build/servers/sources/django

Each suite needs a process of its own, because it brings settings and top-level modules. The suites
sleep for a minute in total and allow as little as 10 ms of delay, so they run in virtual time.
"""

import asyncio
import inspect
import sys
import unittest
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import microos
from microos import blocking
from microos.ring.entry import ttl_to_ms

STRETCH = 1000
"""The factor by which TTLs are lengthened, so that real time hardly affects them."""

AGING_STEP = 0.1
"""The seconds of sleep after which TTLs are shortened. Some tests sleep a thousand times."""


class VirtualTime:
    """Stands in for the `time` module. Sleeping returns at once, and ages the keys of a bucket."""

    def __init__(self, bucket: blocking.Bucket[Any]) -> None:
        self._bucket = bucket
        self._now = 1_800_000_000.5
        self._aged_at = self._now

    def time(self) -> float:
        self._now += 1e-6
        return self._now

    def sleep(self, seconds: float) -> None:
        self._now += seconds
        passed = self._now - self._aged_at
        if passed < AGING_STEP:
            return
        self._aged_at = self._now
        for key in self._bucket.list_keys():
            item = self._bucket.read(key)
            if item is None or item.expires is None:
                continue
            left = item.expires / STRETCH - passed
            if left > 0:
                self._bucket.expire(key, left)
            else:
                self._bucket.delete(key)

    async def sleep_async(self, seconds: float) -> None:
        await asyncio.to_thread(self.sleep, seconds)


def stretched_ttl_to_ms(ttl: float | None) -> int:
    return ttl_to_ms(ttl if ttl in (None, inf) else STRETCH * (ttl or 0))


def load(name: str, path: Path) -> Any:
    spec = spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


def cases_of(
    suite: Any, arguments: dict[str, Any], clean_up: Callable[[], Any]
) -> Iterator[unittest.TestCase]:
    """Yield the tests of a pytest class, with our arguments in place of its own parameters."""

    def run(method: Any) -> None:
        names = inspect.signature(method).parameters
        result = method(**{name: arguments[name] for name in names})
        if inspect.iscoroutine(result):
            asyncio.run(result)

    for name, method in inspect.getmembers(suite()):
        if name.startswith("test_"):
            test: Any = partial(run, method)
            test.__name__ = f"{suite.__name__}.{name}"
            yield unittest.FunctionTestCase(test, tearDown=clean_up, description=test.__name__)


def django_tests(source: Path, node: blocking.Node) -> Iterator[Any]:
    import django
    from django.conf import settings
    from django.db import connection
    from django.test import SimpleTestCase, TestCase, override_settings

    sys.path.insert(0, str(source / "tests"))
    settings.configure(
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
        SECRET_KEY="-",
        USE_TZ=False,
    )
    django.setup()
    theirs: Any = import_module("cache.tests")
    theirs.time = VirtualTime(node.kv.bucket("django.cache"))
    with connection.schema_editor() as editor:
        editor.create_model(theirs.Poll)

    # As for Redis and Memcached, there is no MAX_ENTRIES, so the three tests of culling skip.
    caches = theirs.caches_setting_for_tests(
        BACKEND="microos.integrations.django.MicroosCache", exclude={"cull", "zero_cull"}
    )
    cache_tests = type("CacheTests", (theirs.BaseCacheTests, TestCase), {})
    yield unittest.defaultTestLoader.loadTestsFromTestCase(
        override_settings(CACHES=caches)(cache_tests)
    )

    mixin = import_module("sessions_tests.tests").SessionTestsMixin
    backend = import_module("microos.integrations.django").SessionStore
    session_tests = type("SessionTests", (mixin, SimpleTestCase), {"backend": backend})
    yield unittest.defaultTestLoader.loadTestsFromTestCase(session_tests)


def cachelib_tests(source: Path, node: blocking.Node) -> Iterator[Any]:
    from microos.integrations.cachelib import BucketCache

    sys.modules["xprocess"] = Mock()  # It starts their servers.
    sys.path.insert(0, str(source / "tests"))
    bucket = node.kv.bucket("cachelib")
    common: Any = import_module("common")
    common.sleep = VirtualTime(bucket).sleep
    # These are the classes that their Redis backend passes.
    mixins = (
        common.CommonTests,
        import_module("clear").ClearTests,
        import_module("has").HasTests,
        import_module("delete_many_with_prefix").DeleteManyWithPrefixTests,
        import_module("serializer").SerializerTests,
    )
    factory = partial(BucketCache, secret_key="-", key_prefix="shop:")
    suite = type("CacheTests", mixins, {"cache_factory": staticmethod(factory)})
    yield from cases_of(suite, {}, lambda: bucket.delete_many(bucket.list_keys()))


def limits_tests(source: Path, node: blocking.Node) -> Iterator[Any]:
    ours: Any = import_module("microos.integrations.limits")
    sys.modules["pytest_lazy_fixtures"] = Mock()  # It starts their servers.
    clock = VirtualTime(node.kv.bucket("limits"))
    utils = load("tests.utils", source / "tests/utils.py")
    utils.asyncio = Mock(sleep=clock.sleep_async)
    strategies: list[Any] = [
        import_module("limits.strategies"),
        import_module("limits.aio.strategies"),
    ]
    for module in (ours, utils, *strategies):
        module.time = clock

    # The other classes in these files don't take a storage.
    suites = {
        "test_storage.py": "TestConcreteStorages",
        "test_strategy.py": "TestFixedWindow TestMovingWindow TestSlidingWindow",
        "aio/test_storage.py": "TestConcreteStorages",
        "aio/test_strategy.py": "TestAsyncFixedWindow TestAsyncMovingWindow TestAsyncSlidingWindow",
        "integration/test_concurrency.py": "TestConcurrency TestAsyncConcurrency",
    }
    for path, names in suites.items():
        theirs = load("theirs", source / "tests" / path)
        if "concurrency" not in path:
            theirs.time = clock
        for name in names.split():
            is_async = "aio" in path or "Async" in name
            arguments = {
                "uri": "async+microos://" if is_async else "microos://",
                "args": {},
                "expected_instance": ours.AsyncMicroosStorage if is_async else ours.MicroosStorage,
                "fixture": None,
            }
            yield from cases_of(getattr(theirs, name), arguments, ours.MicroosStorage().reset)


SUITES = {"cachelib": cachelib_tests, "django": django_tests, "limits": limits_tests}


def main(library: str, source: str) -> int:
    settings = microos.Settings.local(kv={"timeout": 30.0, "drop_grace": 60.0})
    with ExitStack() as stack:
        node = stack.enter_context(blocking.open(settings=settings))
        node.wait_ready(60.0)
        for module in ("_bucket", "_memory.bucket"):
            stack.enter_context(patch(f"microos.kv.{module}.ttl_to_ms", stretched_ttl_to_ms))
        suite = unittest.TestSuite(SUITES[library](Path(source), node))
        return 0 if unittest.TextTestRunner().run(suite).wasSuccessful() else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
