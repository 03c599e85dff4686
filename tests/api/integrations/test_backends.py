"""The backends for cachelib and `limits`, and what they have in common with Django's."""

import asyncio
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import flask
import flask_caching
import flask_limiter
import flask_session
import limits
import limits.aio.strategies
import pytest
import slowapi
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

import microos
from microos import blocking
from microos._kernel.execution.current_node import using_node
from microos.integrations import _windows, django
from microos.integrations.cachelib import BucketCache
from microos.integrations.fastapi import install
from microos.integrations.limits import MicroosStorage
from microos.log._repeats import repeats
from tests.support.django_project import configure_django
from tests.support.processes import TIMEOUT, eventually
from tests.support.servers.programs import source_distribution

pytestmark = [pytest.mark.proc, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
SETTINGS = microos.Settings.local(kv={"timeout": 30.0, "drop_grace": 60.0})
CACHE_TYPE = "microos.integrations.flask.create_cache"
ASYNC_STRATEGIES: dict[str, Any] = limits.aio.strategies.STRATEGIES
OUTAGE = (microos.UnavailableError, microos.UncertainError)


def open_ready(stack: ExitStack, settings: microos.Settings) -> blocking.Node:
    with patch("microos._hosting.open.CONNECT_TIMEOUT", TIMEOUT):
        node = stack.enter_context(blocking.open(settings=settings))
    node.wait_ready(TIMEOUT)
    return node


@pytest.mark.srv
@pytest.mark.parametrize(("library", "least"), [("cachelib", 20), ("django", 110), ("limits", 55)])
def test_a_backend_passes_its_librarys_own_tests(library: str, least: int) -> None:
    source = source_distribution(library)
    command = [sys.executable, "-m", "tests.api.integrations.suites", library, str(source)]

    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240)

    assert result.returncode == 0, result.stderr
    assert int(re.findall(r"Ran (\d+) tests", result.stderr)[0]) >= least


def flask_app() -> flask.Flask:
    app = flask.Flask(__name__)
    app.config.update(
        SECRET_KEY="-",
        RATELIMIT_STORAGE_URI="microos://",
        CACHE_TYPE=CACHE_TYPE,
        SESSION_TYPE="cachelib",
        SESSION_CACHELIB=BucketCache("sessions", secret_key="-"),
    )
    limiter = flask_limiter.Limiter(lambda: "everyone", app=app)
    cache = flask_caching.Cache(app)
    flask_session.Session(app)
    app.extensions["limiter for the test"] = limiter  # Its decorators only hold a weak reference.

    @app.get("/page")
    @cache.cached()
    def page() -> str:
        return str(time.monotonic_ns())

    @app.get("/visit")
    @limiter.limit("3/hour")
    def visit() -> str:
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    return app


@pytest.fixture(scope="class")
def workers() -> Iterator[list[blocking.Node]]:
    with ExitStack() as stack:
        member = open_ready(stack, SETTINGS)
        client_settings = SETTINGS.replace(client=True, seeds=[member.address])
        yield [member, open_ready(stack, client_settings), open_ready(stack, client_settings)]


class TestWithSeveralWorkers:
    @pytest.mark.parametrize("strategy", STRATEGIES)
    def test_limits_are_exact_under_contention(
        self, workers: list[blocking.Node], strategy: str
    ) -> None:
        limit = limits.parse("50/hour")
        key = "any header \ud800" * 1000  # The strategies share it without getting in the way.
        limiter = STRATEGIES[strategy](storage_from_string("microos://exact"))
        async_storage = storage_from_string("async+microos://exact")
        async_limiter = ASYNC_STRATEGIES[strategy](async_storage)

        async def hit_concurrently() -> Any:
            return await asyncio.gather(*[async_limiter.hit(limit, key) for _ in range(10)])

        def work(node: blocking.Node) -> int:
            with using_node(node):
                hits = [limiter.hit(limit, key) for _ in range(5)]
                return sum(hits) + sum(asyncio.run(hit_concurrently()))

        with ThreadPoolExecutor(6) as pool:
            assert sum(pool.map(work, workers * 2)) == 50

    def test_flask_extensions_share_their_state(self, workers: list[blocking.Node]) -> None:
        cookie = ""
        responses = []
        for node in [*workers, workers[0]]:
            with using_node(node):
                client = flask_app().test_client(use_cookies=False)
                page = client.get("/page")
                visit = client.get("/visit", headers={"Cookie": cookie})
            cookie = cookie or visit.headers["Set-Cookie"].partition(";")[0]
            responses.append((page.text, visit.text if visit.status_code == 200 else visit.status))

        assert len({page for page, _ in responses}) == 1
        assert [visit for _, visit in responses] == ["1", "2", "3", "429 TOO MANY REQUESTS"]
        [stored_key] = workers[0].kv.bucket("sessions").list_keys()
        assert cookie.partition("=")[2] not in stored_key

    def test_cachelib_counters_are_atomic_and_outlive_a_deletion(
        self, workers: list[blocking.Node]
    ) -> None:
        cache = BucketCache("counters", secret_key="-")

        def count(node: blocking.Node) -> list[int]:
            with using_node(node):
                return [cache.inc("hits") for _ in range(5)]

        with using_node(workers[0]):
            cache.set("hits", 100, timeout=600)
            cache.delete("hits")
        with ThreadPoolExecutor(3) as pool:
            totals = [total for each in pool.map(count, workers) for total in each]

        bucket = workers[0].kv.bucket("counters")
        item = bucket.read(*bucket.list_keys())
        assert sorted(totals) == [*range(1, 16)]
        assert item is not None
        assert item.expires is None

    def test_flask_caching_follows_the_applications_configuration(
        self, workers: list[blocking.Node], caplog: pytest.LogCaptureFixture
    ) -> None:
        def cache(**config: Any) -> flask_caching.Cache:
            defaults = {"CACHE_TYPE": CACHE_TYPE, "SECRET_KEY": "old", "CACHE_KEY_PREFIX": "a"}
            return flask_caching.Cache(flask.Flask(__name__), config=defaults | config)

        with using_node(workers[1]):
            cache().set("key", 1)
            cache(CACHE_KEY_PREFIX="ab").set("key", 2)

            assert cache(SECRET_KEY="new", SECRET_KEY_FALLBACKS=["old"]).get("key") == 1
            assert cache(CACHE_OPTIONS={"bucket": "other"}).get("key") is None
            assert cache(SECRET_KEY="new").get("key") is None
            assert "wasn't signed" in caplog.text
            cache().clear()
            assert (cache().get("key"), cache(CACHE_KEY_PREFIX="ab").get("key")) == (None, 2)

            # A cache may drop a value, but Flask-Session wouldn't notice.
            cache().set("key", "stale")
            assert not cache().set("key", bytes(2**20))
            assert cache().get("key") is None
            with pytest.raises(microos.LimitError):
                BucketCache(secret_key="-").set("key", bytes(2**20))


@pytest.fixture(scope="class")
def members() -> Iterator[list[blocking.Node]]:
    with ExitStack() as stack:
        first = open_ready(stack, SETTINGS)
        others = [open_ready(stack, SETTINGS.replace(seeds=[first.address])) for _ in range(2)]
        nodes = [first, *others]

        def has_settled() -> bool:
            stores = [node.kv.statistics() for node in nodes]
            return all(store.slots and not (store.joint or store.filling) for store in stores)

        eventually(has_settled, "every member has its replicas")
        yield nodes


@pytest.mark.parametrize("library", ["django", "cachelib"])
class TestCachesOnThreeMembers:
    @pytest.fixture
    def cache(self, library: str) -> Any:
        if library == "cachelib":
            cache: Any = BucketCache("cachelib", secret_key="-", evict=True)
            cache.incr = cache.inc
            return cache
        configure_django()
        return django.MicroosCache("django", {})

    def race(self, members: list[blocking.Node], *functions: Callable[[], Any]) -> list[Any]:
        """Call each function on a member of its own, all at the same moment."""
        barrier = threading.Barrier(len(functions))

        def call(node: blocking.Node, function: Callable[[], Any]) -> Any:
            with using_node(node):
                barrier.wait(TIMEOUT)
                return function()

        with ThreadPoolExecutor(len(functions)) as pool:
            return list(pool.map(call, members, functions))

    def test_an_increment_never_undoes_a_set(
        self, members: list[blocking.Node], cache: Any
    ) -> None:
        increment = partial(cache.incr, "hits")
        with using_node(members[0]):
            cache.set("hits", 0)
            for start in range(10, 3000, 10):
                reset = partial(cache.set, "hits", start)
                *totals, _ = self.race(members, increment, increment, reset)

                assert cache.get("hits") == max(start, *totals)

    def test_only_one_of_two_deletes_finds_the_key(
        self, members: list[blocking.Node], cache: Any
    ) -> None:
        delete = partial(cache.delete, "token")

        with using_node(members[0]):
            for _ in range(30):
                cache.set("token", 1)

                assert sorted(self.race(members, delete, delete)) == [False, True]
                assert cache.get("token") is None


@pytest.mark.filterwarnings("ignore::DeprecationWarning:slowapi")
@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window"])
def test_slowapi_limits_routes_on_and_off_the_event_loop(strategy: str) -> None:
    limiter = slowapi.Limiter(lambda: "everyone", storage_uri="microos://", strategy=strategy)
    shared_limit = limiter.shared_limit("3/hour", "both")
    app = FastAPI()
    install(app, settings=SETTINGS)

    @app.get("/async")
    @shared_limit
    async def on_the_loop(request: Request) -> None: ...

    @app.get("/def")
    @shared_limit
    def in_a_thread(request: Request) -> None: ...

    @app.get("/aio")
    async def with_the_async_storage() -> list[bool]:
        storage = storage_from_string("async+microos://")
        async_limiter = ASYNC_STRATEGIES[strategy](storage)
        return [await async_limiter.hit(limits.parse("1/hour")) for _ in range(2)]

    with TestClient(app) as client:
        statuses = [client.get(path).status_code for path in ["/async", "/def"] * 3]
        hits = client.get("/aio").json()

    assert (statuses, hits) == ([200, 200, 200, 429, 429, 429], [True, False])


@hypothesis_settings(max_examples=30)
@given(st.lists(st.tuples(st.floats(0, 4), st.integers(1, 3)), min_size=20, max_size=80))
def test_a_moving_window_stays_small_without_exceeding_its_limit(
    pauses_and_costs: list[tuple[float, int]],
) -> None:
    window = _windows.MovingWindow()
    now = 0.0
    admitted = []
    with patch.object(_windows, "EXACT_HITS", 4):
        for pause, cost in pauses_and_costs:
            now += pause
            with suppress(_windows.LimitReachedError):
                window = window.with_hit(now, 30, 20, cost)
                admitted.append((now, cost))

            assert sum(cost for at, cost in admitted if at >= now - 20) <= 30
            assert len(window.hits) <= 2 * 4 + 1


def test_a_clock_that_is_behind_cannot_make_an_earlier_hit_expire_sooner() -> None:
    window = _windows.MovingWindow()
    with patch.object(_windows, "EXACT_HITS", 1):  # Merge the two hits.
        for now in (19.0, 11.0):
            window = window.with_hit(now, limit=2, length=10, cost=1)

    assert window.usage(now=28.0, length=10) == (19.0, 2)


def test_wrong_settings_fail_at_startup_and_name_the_remedy() -> None:
    def flask_cache(**config: Any) -> None:
        flask_caching.Cache(flask.Flask(__name__), config={"CACHE_TYPE": CACHE_TYPE, **config})

    for uri in ("microos://:secret@host:6379/0", "async+microos://microos.limits"):
        with pytest.raises(ConfigurationError, match="use microos:// or") as raised:
            storage_from_string(uri)
        assert "secret" not in str(raised.value)
    with pytest.raises(ConfigurationError, match="no option socket_timeout; remove it"):
        storage_from_string("microos://", socket_timeout=1)
    with pytest.raises(ValueError, match="set SECRET_KEY"):
        flask_cache()
    with pytest.raises(ValueError, match=CACHE_TYPE):
        flask_cache(SECRET_KEY="-", CACHE_TYPE="microos.integrations.cachelib.BucketCache")
    with pytest.raises(TypeError, match="socket_timeout"):
        flask_cache(SECRET_KEY="-", CACHE_OPTIONS={"socket_timeout": 1})
    with pytest.raises(ValueError, match="not the address of a server"):
        BucketCache("redis://localhost", secret_key="-")


def test_each_backend_reports_an_outage_within_the_timeout(
    caplog: pytest.LogCaptureFixture,
) -> None:
    configure_django()
    strict = django.MicroosCache("", {})
    lenient = django.MicroosCache("", {"OPTIONS": {"IGNORE_EXCEPTIONS": True}})
    many = dict.fromkeys(map(str, range(500)), 1)  # One wait for each would take too long.
    misses: list[tuple[Callable[[Any], Any], Any]] = [
        (lambda cache: cache.get("a", "default"), "default"),
        (lambda cache: cache.get_many(many), {}),
        (lambda cache: cache.has_key("a"), False),
        (lambda cache: cache.set("a", 1), False),
        (lambda cache: cache.set_many(many), [*many]),
        (lambda cache: cache.add("a", 1), False),
        (lambda cache: cache.get_or_set("a", 7), 7),
        (lambda cache: cache.touch("a"), False),
        (lambda cache: cache.incr("a"), None),
        (lambda cache: cache.delete("a"), False),
        (lambda cache: asyncio.run(cache.adelete_many(many)), None),
        (lambda cache: cache.delete_pattern("*"), 0),
        (lambda cache: cache.clear(), None),
    ]
    session = django.SessionStore("a" * 32)
    cachelib = BucketCache(secret_key="-")
    failures: list[Callable[[], Any]] = [
        *(partial(operation, strict) for operation, _ in misses),
        *(session.load, session.create, session.delete),
        partial(cachelib.get, "a"),
        partial(cachelib.set_many, many),
        partial(cachelib.delete_many, *many),
        partial(cachelib.inc, "a"),
        partial(MicroosStorage().incr, "a", 60),
    ]
    storage = storage_from_string("microos://", wrap_exceptions=True)
    async_storage = storage_from_string("async+microos://", wrap_exceptions=True)
    limit = limits.parse("1/hour")

    with ExitStack() as stack:
        with ExitStack() as cluster:
            seeds = [open_ready(cluster, SETTINGS).address]
            settings = SETTINGS.replace(client=True, seeds=seeds, kv={"timeout": 0.05})
            stack.enter_context(using_node(open_ready(stack, settings)))
        started = time.monotonic()

        for fail in failures:
            with pytest.raises(OUTAGE):
                fail()
        for operation, miss in misses:
            caplog.clear()
            assert operation(lenient) == miss
            repeats.summarize()
            assert "ignoring an outage of the cache 'django.cache'" in caplog.text
        for strategy in STRATEGIES:
            with pytest.raises(StorageError):
                STRATEGIES[strategy](storage).hit(limit)
            with pytest.raises(StorageError):
                asyncio.run(ASYNC_STRATEGIES[strategy](async_storage).hit(limit))
        assert storage.check() is False
        assert time.monotonic() - started < 25.0
