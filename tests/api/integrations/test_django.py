"""The cache and session backends, compared with Django's own locmem and database backends."""

import asyncio
import pickle
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from itertools import count
from threading import Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.sessions.backends import db
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache.backends import base, locmem
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient, Client, RequestFactory, override_settings
from django.urls import path
from django.views.decorators.cache import cache_page
from hypothesis import example, given
from hypothesis import strategies as st

import microos
from microos import aio, blocking
from microos._kernel.execution.current_node import using_node
from microos.integrations.django import MicroosCache, SessionStore
from microos.integrations.django._cache import check_caches
from microos.integrations.django._middleware import NodeMiddleware
from microos.integrations.django._sessions import check_sessions
from tests.support.django_project import configure_django
from tests.support.processes import TIMEOUT, eventually
from tests.support.rejections import refuse_writes
from tests.support.servers.caches import private

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SETTINGS = microos.Settings.local(
    kv={"require_data_dir": False, "timeout": 30.0, "drop_grace": 60.0}
)
numbers = count()


@pytest.fixture(scope="module", autouse=True)
def project() -> Iterator[None]:
    configure_django()
    with connection.schema_editor() as editor:
        editor.create_model(db.SessionStore.get_model_class())
    with override_settings(
        ROOT_URLCONF=__name__,
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        CACHES={"default": {"BACKEND": "microos.integrations.django.MicroosCache"}},
        SESSION_ENGINE="microos.integrations.django",
    ):
        yield


ENGINES = {"redis": "redis_url", "postgresql": "postgresql"}
"""The fixture that provides each bucket engine's URL."""


@pytest.fixture(
    scope="class",
    params=["member", "client", *(pytest.param(name, marks=pytest.mark.srv) for name in ENGINES)],
)
def node(request: pytest.FixtureRequest) -> Iterator[blocking.Node]:
    """A member, a client such as a task's child, or a client whose keys are on an engine."""
    with ExitStack() as stack:
        stack.enter_context(patch("microos._hosting.open.CONNECT_TIMEOUT", TIMEOUT))
        settings = SETTINGS
        if request.param in ENGINES:
            url = private(request.getfixturevalue(ENGINES[request.param]))
            settings = settings.replace(kv={"backend": url})
        found = stack.enter_context(blocking.open(settings=settings))
        found.wait_ready(TIMEOUT)
        if request.param != "member":
            settings = settings.replace(client=True, seeds=[found.address])
            found = stack.enter_context(blocking.open(settings=settings))
            found.wait_ready(TIMEOUT)
        with using_node(found):
            yield found


def outcome(target: Any, method: str, is_async: bool, *arguments: Any, **options: Any) -> Any:
    """Call a method or its async variant, and return its result or error, and its warnings."""
    function = getattr(target, f"a{method}" if is_async else method)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", base.CacheKeyWarning)
        try:
            result = (async_to_sync(function) if is_async else function)(*arguments, **options)
        except Exception as error:
            result = type(error)
    return result, {str(each.message) for each in caught}


def concurrently(*functions: Callable[[], Any]) -> list[Any]:
    with ThreadPoolExecutor(len(functions)) as pool:
        return [each.result() for each in [pool.submit(copy_context().run, f) for f in functions]]


keys = st.sampled_from(["a", "a", "a", "a", "b", 1, "", "with space\0", "é" * 600, "\ud800"])
values = st.sampled_from([0, 1, 2**70, 1.5, None, b"", "text", {"set": {1}}, timedelta(1)])
version = {"version": st.sampled_from([None, None, 1, 2])}
timeout = {**version, "timeout": st.sampled_from([None, 0, -1, 1000, 5000.5])}


def calls(methods: str, *arguments: Any, **options: Any) -> Any:
    named = st.fixed_dictionaries({}, optional=options)
    return st.tuples(st.sampled_from(methods.split()), st.booleans(), st.tuples(*arguments), named)


cache_calls = st.one_of(
    calls("set add get_or_set", keys, values, **timeout),
    calls("get has_key delete incr_version decr_version", keys, **version),
    calls("get", keys, default=values),
    calls("touch", keys, **timeout),
    calls("incr decr", keys, delta=st.sampled_from([0, 5, -2, 0.5]), **version),
    calls("get_many delete_many", st.lists(keys, max_size=3), **version),
    calls("set_many", st.dictionaries(keys, values, max_size=3), **timeout),
    calls("clear"),
)
cache_parameters = st.fixed_dictionaries(
    {},
    optional={
        "TIMEOUT": st.sampled_from([None, 0, 3000]),
        "KEY_PREFIX": st.just("shop"),
        "VERSION": st.just(2),
        "KEY_FUNCTION": st.just(lambda key, prefix, version: f"{key}" * version),
    },
)


class ReferenceCache(locmem.LocMemCache):  # type: ignore[misc]
    """Django's locmem backend, without four quirks that django-redis doesn't have."""

    def set(self, *arguments: Any, **options: Any) -> bool:
        super().set(*arguments, **options)
        return True  # Django specifies no result, and code for django-redis checks this one.

    def delete(self, key: Any, version: int | None = None) -> Any:
        return self.has_key(key, version) and super().delete(key, version)  # It may have expired.

    async def aincr(self, *arguments: Any, **options: Any) -> Any:
        return self.incr(*arguments, **options)  # Django 5 resets the timeout.

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        version = self.version if version is None else version
        if not self.has_key(key, version):
            raise ValueError(f"Key '{key}' not found")
        timeout = self._expire_info[self.make_key(key, version)]  # The clock has stopped at 0.
        self.set(key, self.get(key, version=version), timeout, version + delta)
        self.delete(key, version)
        return version + delta

    async def aincr_version(self, *arguments: Any, **options: Any) -> Any:
        return self.incr_version(*arguments, **options)


@pytest.mark.usefixtures("node")
class TestCache:
    @given(parameters=cache_parameters, script=st.lists(cache_calls, min_size=4, max_size=12))
    def test_it_behaves_like_locmem(
        self, node: blocking.Node, parameters: dict[str, Any], script: list[Any]
    ) -> None:
        name, stopped = f"cache-{next(numbers)}", SimpleNamespace(time=lambda: 0.0)
        ours, theirs = MicroosCache(name, parameters), ReferenceCache(name, parameters)

        with patch.object(base, "time", stopped), patch.object(locmem, "time", stopped):
            for method, is_async, arguments, options in [("add", False, ("a", 7), {}), *script]:
                expected = outcome(theirs, method, is_async, *arguments, **options)
                assert outcome(ours, method, is_async, *arguments, **options) == expected

        # The timeouts that are in use are far enough apart to tell them from the remaining TTL.
        bucket = node.kv.bucket(name)
        items = [bucket.read(key) for key, value in bucket.scan() if value]
        found = sorted(each.expires or 1e9 for each in items if each)
        expiries = [1e9 if each is None else each for each in theirs._expire_info.values()]
        ttls = sorted(each for each in expiries if each > 0)
        assert found == pytest.approx(ttls, abs=250)

    def test_add_and_incr_are_atomic(self) -> None:
        cache = MicroosCache("atomic", {})

        def work() -> tuple[bool, list[int]]:
            is_first = cache.add("hits", 0)
            return is_first, [f("hits") for f in (cache.incr, async_to_sync(cache.aincr)) * 5]

        results = concurrently(*[work] * 4)

        assert sum(is_first for is_first, _ in results) == 1
        assert sorted(n for _, counts in results for n in counts) == [*range(1, 41)]

    def test_values_expire(self) -> None:
        cache = MicroosCache("expiry", {})
        cache.set("brief", 1, timeout=0.01)

        eventually(lambda: "brief" not in cache, "the value has expired")

    def test_clear_spares_other_caches_and_sessions(self) -> None:
        first, second, session = MicroosCache("", {}), MicroosCache("second", {}), SessionStore()
        first.set_many(dict.fromkeys(range(300), 1))
        second.set("key", 2)
        session.create()

        first.clear()

        assert (first.get_many(range(300)), second.get("key")) == ({}, 2)
        assert session.exists(session.session_key)

    def test_ttl_and_expire_follow_django_redis(self) -> None:
        cache = MicroosCache("lifetimes", {})
        cache.set("key", 1, None)
        assert (cache.ttl("key"), cache.ttl("missing"), cache.expire("missing", 9)) == (None, 0, 0)

        assert cache.expire("key", timedelta(hours=1))
        assert 3600 - TIMEOUT <= (cache.ttl("key") or 0) <= 3600
        assert cache.expire("key", 0)
        assert (cache.ttl("key"), cache.get("key")) == (0, None)

    def test_a_new_version_keeps_the_expiry(self) -> None:
        cache = MicroosCache("versions", {})
        cache.set("forever", 1, None)
        cache.set("hour", 2, 3600)

        assert cache.incr_version("forever") == asyncio.run(cache.aincr_version("hour")) == 2

        assert cache.ttl("forever", version=2) is None
        assert 3600 - TIMEOUT <= (cache.ttl("hour", version=2) or 0) <= 3600
        assert (cache.get("hour"), cache.get("hour", version=2)) == (None, 2)

    def test_a_lock_has_one_owner_until_it_is_released_or_expires(self) -> None:
        cache = MicroosCache("locks", {})
        shared = cache.lock("counter:lock", sleep=0.005)

        def count_up() -> None:
            with shared:
                cache.set("counter", cache.get("counter", 0) + 1)

        with ThreadPoolExecutor(4) as pool:
            for job in [pool.submit(copy_context().run, count_up) for _ in range(12)]:
                job.result()
        assert (cache.get("counter"), shared.locked()) == (12, False)

        expiring = cache.lock("job", timeout=0.05)
        assert expiring.acquire(blocking=False)
        with cache.lock("job", timeout=1000, blocking_timeout=TIMEOUT) as successor:
            with pytest.raises(microos.LeaseLostError):
                expiring.release()
            with pytest.raises(microos.UnavailableError), cache.lock("job", blocking_timeout=0.2):
                pass
            assert successor.owned() and not expiring.owned()
            assert successor.extend(1000) and (cache.ttl("job") or 0) > 1000
            assert successor.reacquire() and (cache.ttl("job") or 0) <= 1000

    def test_a_lock_without_a_timeout_is_renewed(self) -> None:
        cache = MicroosCache("renewals", {})
        with cache.lock("job"):
            assert cache.ttl("job") in range(1, 31)
            cache.expire("job", 1000)
            eventually(lambda: cache.ttl("job") in range(1, 31), "the lock is renewed")

    def test_overload_refuses_no_release_of_a_lock(self, monkeypatch: pytest.MonkeyPatch) -> None:
        with MicroosCache("overloaded", {}).lock("job", timeout=1000) as lock:
            refuse_writes(monkeypatch, "updates")
            assert lock.reacquire()
        assert not lock.locked()

    def test_conditional_writes_follow_django_redis(self) -> None:
        cache = MicroosCache("conditions", {})

        assert not cache.set("key", 1, xx=True)
        assert cache.set("key", 2, nx=True)
        assert not cache.set("key", 3, nx=True)
        assert cache.get("key") == 2
        assert cache.set("key", 4, None, xx=True)
        assert (cache.get("key"), cache.ttl("key")) == (4, None)
        assert not cache.set("key", bytes(2**20), xx=True) and not cache.has_key("key")
        assert [cache.incr("new", 2, ignore_key_check=True) for _ in range(2)] == [2, 4]

    def test_expiry_follows_django_redis(self) -> None:
        cache = MicroosCache("expiry", {})
        cache.set("key", 1, None)
        hour = timedelta(hours=1)
        when = datetime.now() + hour
        calls: list[tuple[Any, object]] = [
            (cache.pexpire, 3_600_000),
            (cache.pexpire, hour),
            (cache.expire_at, when),
            (cache.expire_at, int(when.timestamp())),
            (cache.pexpire_at, when.astimezone()),
            (cache.pexpire_at, int(when.timestamp() * 1000)),
        ]

        for expire, argument in calls:
            assert expire("key", argument) and not expire("missing", argument)
            assert 3600 - TIMEOUT <= (cache.pttl("key") or 0) / 1000 <= 3601
            assert cache.persist("key") and not cache.persist("key")
            assert (cache.pttl("key"), cache.pttl("missing")) == (None, 0)

    @pytest.mark.parametrize("name", ["client", "_cache", "sadd", "hset", "zadd"])
    def test_what_only_redis_has_is_missing_and_names_a_remedy(self, name: str) -> None:
        cache = MicroosCache("redis", {})

        assert not hasattr(cache, name)
        with pytest.raises(AttributeError, match="keep a Redis cache"):
            getattr(cache, name)

    def test_a_lock_takes_the_arguments_of_redis_py(self) -> None:
        lock: Any = MicroosCache("arguments", {}).lock("job", timeout=1000, sleep=1000)

        assert lock.acquire(sleep=0.001) and lock.extend(0.05, replace_ttl=True)
        assert lock.acquire(sleep=0.001, blocking_timeout=TIMEOUT)
        with pytest.raises(TypeError, match="thread_local=False"):
            lock.acquire(token="mine")

    def test_delete_pattern_follows_django_redis(self) -> None:
        cache = MicroosCache("patterns", {"KEY_PREFIX": "[shop]"})
        hashed = ["a" * 2000 + "x", "a" * 2000 + "y", "a\nx"]
        keys = {"a1", "a2", "a*", "ax", "b/x", "", *hashed}
        cache.set_many({"a1": 1, "ax": 1}, version=2)
        matches = {
            "a?": {"a1", "a2", "a*", "ax"},
            "*x": {"ax", "b/x", hashed[0], hashed[2]},
            "a[^1-2]": {"a*", "ax"},
            r"a\*": {"a*"},
            hashed[1]: {hashed[1]},
            "A*": set(),
            "*": keys,
        }

        with warnings.catch_warnings(action="ignore", category=base.CacheKeyWarning):
            for pattern, expected in matches.items():
                cache.set_many(dict.fromkeys([*keys, "a3"], 1))
                cache.delete("a3")
                assert set(cache.keys(pattern)) == set(cache.iter_keys(pattern)) == expected
                assert cache.delete_pattern(pattern, itersize=4) == len(expected)
                assert cache.get_many(keys).keys() == keys - expected

        assert cache.delete_pattern("a*", version=2, prefix="s") == 0
        assert cache.delete_pattern("a*", version=2) == 2

    def test_an_oversized_value_is_a_miss(self, caplog: pytest.LogCaptureFixture) -> None:
        cache, fits, large = MicroosCache("large", {}), bytes(2**20 - 100), bytes(2**20)
        cache.set("page", "stale")

        assert cache.set_many({"page": large, "other": fits}) == ["page"]

        assert not cache.add("page", large)
        assert cache.get_many(["page", "other"]) == {"other": fits}
        assert "not caching ':1:page'" in caplog.text

    def test_forged_values_are_never_unpickled(
        self, node: blocking.Node, caplog: pytest.LogCaptureFixture
    ) -> None:
        class Exploit:
            def __reduce__(self) -> Any:
                return pytest.fail, ("the pickle ran",)

        cache, bucket = MicroosCache("forged", {}), node.kv.bucket("forged")
        cache.set("other", 1)
        MicroosCache("elsewhere", {}).set("key", 1)
        copies = bucket.get(":1:other"), node.kv.bucket("elsewhere").get(":1:key")

        for forged in (pickle.dumps(Exploit()), bytes(32) + pickle.dumps(Exploit()), [1], *copies):
            bucket.put(":1:key", forged)
            assert (cache.get("key"), cache.get_many(["key"])) == (None, {})
            with pytest.raises(ValueError, match="Key ':1:key' not found"):
                cache.incr("key")
            assert cache.add("key", 2)

        assert "wasn't signed with this project's SECRET_KEY" in caplog.text

    def test_the_secret_key_can_be_rotated(self) -> None:
        cache = MicroosCache("rotated", {})
        cache.set("key", 1)

        with override_settings(SECRET_KEY="new", SECRET_KEY_FALLBACKS=["-"]):
            assert cache.get("key") == 1
        with override_settings(SECRET_KEY="new"):
            assert cache.get("key") is None
            cache.delete("key")
        assert cache.get("key") is None

        cache.set("key", 1)
        with override_settings(SECRET_KEY="new"):
            cache.delete_pattern("k*")
        assert cache.get("key") is None


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ({"LOCATION": "redis://:secret@localhost"}, "not the address of a server"),
        ({"LOCATION": ["localhost:11211"]}, "not the address of a server"),
        ({"LOCATION": "microos.cache"}, "reserved"),
        ({"OPTIONS": {"CLIENT_CLASS": "DefaultClient"}}, "unknown option 'CLIENT_CLASS'"),
        ({"OPTIONS": {"IGNORE_EXCEPTIONS": "False"}}, "Use True or False"),
        ({"OPTIONS": {"IGNORE_EXCEPTIONS": True}}, "would log users out"),
    ],
)
def test_the_system_check_reports_wrong_cache_settings(entry: dict[str, Any], problem: str) -> None:
    backend = {"BACKEND": "microos.integrations.django.MicroosCache"}
    caches = {
        "default": backend,
        "pages": {**backend, "LOCATION": "pages", "OPTIONS": {"IGNORE_EXCEPTIONS": True}},
        "local": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", **entry},
        "wrong": {**backend, **entry},
    }
    engine = "django.contrib.sessions.backends.cache" if "log users" in problem else "other"

    with override_settings(CACHES=caches, SESSION_ENGINE=engine, SESSION_CACHE_ALIAS="wrong"):
        [error] = check_caches()

    assert error.msg.startswith("CACHES['wrong']")
    assert problem in str(error)
    assert "secret" not in str(error)


def test_the_system_check_reports_a_wrong_session_bucket() -> None:
    assert check_sessions() == []
    with override_settings(SESSION_MICROOS_BUCKET="microos.sessions"):
        assert "reserved" in str(*check_sessions())


session_calls = st.one_of(
    calls("update", st.fixed_dictionaries({"cart": st.integers(0, 3)})),
    calls("save create cycle_key flush delete"),
    calls("save", must_create=st.booleans()),
    calls("get", st.just("cart")),
    calls("set_expiry", st.sampled_from([None, 0, 60, -1, timedelta(seconds=90)])),
    calls("reload share wait"),
)


def play(engine: Any, script: list[Any]) -> list[Any]:
    """Run two concurrent requests of one browser, and return everything that they observe."""
    now, seen = datetime(2030, 1, 1, tzinfo=UTC), []
    sessions, known = [engine(), engine("unknown-key")], [None, "unknown-key"]
    with patch("django.utils.timezone.now", lambda: now):
        for index, (method, is_async, arguments, options) in script:
            session = sessions[index]
            if method == "wait":
                now += timedelta(seconds=60)
            elif method in ("reload", "share"):
                sessions[index] = engine(sessions[index ^ (method == "share")].session_key)
            else:
                # An in-memory SQLite database can't be shared with the threads of async methods.
                is_async = is_async and engine is SessionStore
                seen.append(outcome(session, method, is_async, *arguments, **options))
            if session.session_key not in known:
                known.append(session.session_key)
            seen.append((known.index(session.session_key), session.modified, session.is_empty()))
        for key in known:
            stored = engine(key)
            seen.append((dict(stored.items()), stored.session_key is None))
        # At the very moment of its expiry, Django neither loads a session nor clears it.
        now += timedelta(microseconds=1)
        db.SessionStore.clear_expired()
        return [*seen, [engine().exists(key) for key in known]]


@pytest.mark.usefixtures("node")
class TestSessions:
    @example(
        [
            (0, ("set_expiry", False, (60,), {})),
            (0, ("save", False, (), {})),
            (0, ("wait", False, (), {})),
        ],
        False,
    )
    @given(st.lists(st.tuples(st.integers(0, 1), session_calls), max_size=12), st.booleans())
    def test_they_behave_like_database_sessions(self, script: list[Any], is_durable: bool) -> None:
        start: list[Any] = [(0, ("save", False, (), {})), (1, ("share", False, (), {})), *script]

        with override_settings(
            SESSION_MICROOS_DURABLE=is_durable, SESSION_MICROOS_BUCKET=f"sessions-{is_durable}"
        ):
            assert play(SessionStore, start) == play(db.SessionStore, start)

    def test_durable_sessions_are_in_a_durable_bucket(self, node: blocking.Node) -> None:
        with override_settings(SESSION_MICROOS_DURABLE=True, SESSION_MICROOS_BUCKET="kept"):
            SessionStore().create()

        assert [*node.kv.bucket("kept", durable=True).scan()]

    def test_create_never_takes_over_a_session(self) -> None:
        first, second = SessionStore(), SessionStore()
        first["user"] = "ann"
        first.save()

        with patch.object(second, "_get_new_session_key", side_effect=[first.session_key, "b" * 8]):
            second.create()

        assert (second.session_key, SessionStore(first.session_key)["user"]) == ("b" * 8, "ann")

    def test_a_concurrent_request_cannot_undo_a_logout(self) -> None:
        for _ in range(10):
            session = SessionStore()
            session.create()

            def keep_saving(session: SessionStore = session) -> None:
                with suppress(UpdateError):
                    for _ in range(3):
                        session.save()

            concurrently(keep_saving, SessionStore(session.session_key).flush, keep_saving)

            assert not session.exists(session.session_key)

    def test_access_to_the_bucket_does_not_give_away_a_session(self, node: blocking.Node) -> None:
        bucket = node.kv.bucket("hijack")
        with override_settings(SESSION_MICROOS_BUCKET="hijack"):
            admin, attacker = SessionStore(), SessionStore()
            admin["user"] = "admin"
            admin.save()
            [(key, stolen)] = bucket.scan()
            attacker.save()
            bucket.put_many(dict.fromkeys(dict(bucket.scan()), stolen))

            assert admin.session_key not in f"{key}{stolen}"
            assert SessionStore(attacker.session_key).load() == {}


def page(request: HttpRequest) -> HttpResponse:
    return HttpResponse(str(next(numbers)))


async def async_page(request: HttpRequest) -> HttpResponse:
    return page(request)


def visit(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(str(request.session["visits"]))


urlpatterns: list[Any] = []


def test_cached_pages_and_sessions_work_under_wsgi_and_asgi() -> None:
    urlpatterns[:] = [
        path("page", cache_page(3600)(page)),
        path("async", cache_page(3600)(async_page)),
        path("visit", visit),
    ]

    async def main() -> list[bytes]:
        async with aio.open(settings=SETTINGS) as node:
            await node.wait_ready(TIMEOUT)
            asgi, wsgi = AsyncClient(), Client()
            asgi.cookies = wsgi.cookies
            responses = []
            for url in ("/page", "/async", "/visit"):
                responses += [await asgi.get(url), await asyncio.to_thread(wsgi.get, url)]
            return [each.content for each in responses]

    a, b, c, d, *visits = asyncio.run(main())

    assert (a == b != c == d, visits) == (True, [b"1", b"2"])


@pytest.mark.parametrize("method", ["aset", "aadd", "aget_or_set", "aset_many"])
def test_an_async_write_stores_the_value_as_it_was_at_the_call(
    node: blocking.Node, method: str
) -> None:
    cache = MicroosCache("", {})
    items = ["book"]
    cart = SimpleNamespace(items=items)
    arguments = [{method: cart}] if method == "aset_many" else [method, cart]

    async def main() -> None:
        # Django has one thread for all of these, so the write has to wait until we free that.
        is_changed = Event()
        busy = asyncio.ensure_future(sync_to_async(is_changed.wait)(TIMEOUT))
        write = asyncio.ensure_future(getattr(cache, method)(*arguments))
        await asyncio.sleep(0)
        items.clear()
        is_changed.set()
        await asyncio.gather(busy, write)

    asyncio.run(main())

    assert cache.get(method).items == ["book"]


def test_a_health_endpoint_has_no_body_in_response_to_head(node: blocking.Node) -> None:
    middleware = NodeMiddleware(lambda request: HttpResponse(status=404))

    with using_node(node):
        get = middleware(RequestFactory().get("/microos/health/live"))
        head = middleware(RequestFactory().head("/microos/health/live"))

    assert (head.status_code, head.content) == (200, b"")
    assert head["Content-Length"] == str(len(get.content))


def test_only_overload_is_taken_out_of_djangos_hands(node: blocking.Node) -> None:
    middleware = NodeMiddleware(lambda request: HttpResponse())
    request = RequestFactory().get("/")

    response = middleware.process_exception(request, microos.RemoteError(reason="overloaded"))

    assert response is not None
    assert (response.status_code, response["Retry-After"]) == (503, "1")
    assert middleware.process_exception(request, microos.RemoteError()) is None
