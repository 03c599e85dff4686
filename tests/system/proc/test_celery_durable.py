"""What decides whether a Celery task runs is as durable as the task, and results give way."""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support import previous_release
from tests.support.celery_sites import Site, on_both, running_site
from tests.support.processes import eventually
from tests.support.servers.caches import running_cache

pytestmark = [pytest.mark.proc, pytest.mark.slow]

TASKS = """
from celery import group

app.conf.task_queues = {"celery": {}, "slow": {}}

@app.task
def echo(value):
    return value

@app.task
def mark(*words):
    note(*words)

@app.task
def hold(gate):
    note("holding")
    wait_for(gate)
    return gate

@app.task
def large(size):
    return "x" * size

def nested(last, **options):
    '''Return a header whose results are [1, [2, 3], LAST].'''
    return [echo.s(1), echo.s(0) | group(echo.si(2), echo.si(3), **options), last]

def flush(queue="celery"):
    '''Wait until the only child has run what is in a queue, and two generations after that.'''
    for _ in range(3):
        echo.apply_async([0], queue=queue).get(30)

def send_half(**options):
    '''Send what a worker for the default queue leaves unfinished.'''
    late = lambda: echo.s("late").set(queue="slow")
    chord([echo.s(1), late()])(mark.s("flat"))
    chord(nested(late(), **options))(mark.s("nested"))
    mark.apply_async(["revoked"], queue="slow").revoke()
    (late() | mark.si("revoked link").set(task_id="link")).delay()
    app.control.revoke("link")
    flush()
"""

BODIES = ["[1, 'late'] flat", "[1, [2, 3], 'late'] nested"]

FILL = """
import contextlib, microos.blocking

def fill(bucket):
    for size in (100_000, 2000, 1):
        with contextlib.suppress(microos.LimitError):
            for number in range(100):
                bucket.put(f"{size}-{number}", bytes(size))

node = microos.blocking.lazy(client=True)
"""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with running_site(tmp_path, TASKS) as site:
        yield site


def start_half(site: Site, *, is_previous_release: bool = False) -> None:
    """Leave two chords and two revoked tasks waiting for the queue `slow`."""
    if site.redis is None:
        site.start_worker(MICROOS_TASK__ONLY="celery")
    else:
        site.start("celery", "-A", "tasks", "worker", "-Q", "celery", "--statedb", "revoked")
    # Before Celery 5.7, a group within a header takes the header's ID, and then overwrites the
    # chord's size with its own. Celery's Redis backend and microos 0.7.0 start the body too early,
    # and their only child waits forever for a part that is queued behind it. So we give the group
    # an ID there, as 5.7 does. Our own backend has to cope without one.
    miscounts = site.redis is not None or is_previous_release
    site.script("flush(); send_half(task_id='inner')" if miscounts else "flush(); send_half()")


def outcome(site: Site) -> list[str]:
    site.script("flush('slow'); flush()")
    return sorted(site.journal())


def command(site: Site, *arguments: str) -> str:
    status, output = site.run("microos", *arguments)
    assert status == 0, output
    return output


def cut_power(site: Site) -> None:
    """Kill the site, and copy its directory, which loses the in-memory keys as a reboot does."""
    site.kill()
    data = site.path / "data"
    data.rename(site.path / "before")
    shutil.copytree(site.path / "before", data, ignore=shutil.ignore_patterns("*.sock"))


def stop_everything(site: Site) -> None:
    site.stop(site._started[-1])
    eventually(lambda: not site.pids(), "the agent has saved the keys and exited")


def restore_elsewhere(site: Site) -> None:
    command(site, "backup", "monday")
    site.kill()
    site.environment["MICROOS_DATA_DIR"] = str(site.path / "new")
    site.start_worker()
    command(site, "restore", "monday", "--yes")


@pytest.mark.srv
def test_chords_and_revocations_outlast_their_worker(tmp_path: Path) -> None:
    """Celery needs a Redis that survives, `--statedb`, and a clean stop for this."""

    def scenario(site: Site) -> list[str]:
        start_half(site)
        if site.redis is None:
            cut_power(site)
            site.start_worker()
            assert "kv.saved_keys_discarded" in site.log + command(site, "logs")
        else:
            site.stop(site._started[0])
            site.start("celery", "-A", "tasks", "worker", "--statedb", "revoked")
        return outcome(site)

    assert on_both(tmp_path, TASKS, scenario) == BODIES


@pytest.mark.srv
def test_a_busy_worker_sees_each_revocation_at_once(tmp_path: Path) -> None:
    def scenario(site: Site) -> list[str]:
        site.start_worker()
        site.script(
            """
            for id in ("first", "second"):
                group(echo.s(n) for n in range(20))().get(30)
                app.control.revoke(id, reply=True, limit=1, timeout=30)
                mark.apply_async([id], task_id=id)
            group(echo.s(n) for n in range(20))().get(30)
            mark.apply_async(["again"], task_id="first")
            mark.delay("other").get(30)
            """
        )
        return site.journal()

    assert on_both(tmp_path, TASKS, scenario) == ["other"]


def test_a_busy_worker_does_not_read_the_log_for_each_task(site: Site) -> None:
    with (site.path / "tasks.py").open("a") as source:
        source.write(
            "from microos.kv._durable.store import DurableStore\n"
            "get = DurableStore.get\n"
            "DurableStore.get = lambda *arguments: note('read') and get(*arguments)\n"
        )
    site.start_worker()

    site.script("app.control.revoke('other'); group(echo.s(n) for n in range(100))().get(30)")

    assert len(site.journal("read")) < 10


def test_a_restore_brings_back_chords_and_revocations(site: Site) -> None:
    start_half(site)

    restore_elsewhere(site)

    assert outcome(site) == BODIES


def test_a_restored_chord_finishes_if_its_last_part_was_running(site: Site) -> None:
    site.start_worker(CONCURRENCY="2")
    site.script("chord(nested(hold.s('gate')))(mark.s()); flush()")
    site.wait_noted("holding")

    restore_elsewhere(site)
    site.open_gate("gate")

    site.wait_noted("[1, [2, 3], 'gate']")


def test_a_restored_chord_finishes_with_another_result_backend(site: Site) -> None:
    (site.path / "results").mkdir()
    site.environment["CELERY_RESULT_BACKEND"] = f"file://{site.path}/results"
    start_half(site)

    restore_elsewhere(site)

    eventually(lambda: len(site.journal()) >= 2, "Celery has polled for the parts")
    assert outcome(site) == BODIES


@pytest.mark.srv
def test_they_need_neither_the_engine_nor_the_applications_quota(site: Site) -> None:
    site.environment["MICROOS_KV__DURABLE_QUOTA"] = "4096"
    with running_cache("redis") as redis:
        site.environment["MICROOS_KV__BACKEND"] = redis.url
        site.environment["MICROOS_KV__BACKENDS"] = "stock=cluster"
        site.start_worker(MICROOS_TASK__ONLY="celery")
        sizes = site.script(
            f"{FILL}\nfill(node.kv.bucket('stock', bytes, durable=True))\n"
            "before = node.kv.durable_usage(); send_half()\n"
            "print(node.kv.durable_usage() == before)"
        )
        assert sizes == "True"
        site.kill()
    del site.environment["MICROOS_KV__BACKEND"]

    site.start_worker()

    assert outcome(site) == BODIES


@pytest.mark.parametrize("bucket", ["celery.results", "sessions"])
def test_a_full_store_stops_neither_chords_nor_revocations(site: Site, bucket: str) -> None:
    site.environment["MICROOS_KV__MEMORY"] = str(2 << 20)
    site.start_worker()

    site.script(
        f"{FILL}\nfill(node.kv.bucket({bucket!r}, bytes))\n"
        "app.control.revoke('revoked'); mark.apply_async(['revoked'], task_id='revoked')\n"
        "group(large.s(5000) for _ in range(20))()\n"
        "chord(nested(echo.s(4)))(mark.s())"
    )

    site.wait_noted("[1, [2, 3], 4]")
    assert site.journal("revoked") == []


def test_a_chord_that_finds_no_room_fails_and_gives_its_room_back(site: Site) -> None:
    site.start_worker()

    error = site.script(
        "print(repr(chord(large.s(900_000) for _ in range(80))(mark.s()).get(60, propagate=False)))"
    )
    site.script("chord(large.s(900_000) for _ in range(80))(mark.si('ignores them')).get(60)")
    site.script("chord([large.s(900_000)])(echo.s()).get(30)")

    assert "ChordError" in error and "is full" in error
    assert site.journal() == ["ignores them"]


def test_a_chord_that_celery_would_have_forgotten_gives_way(site: Site) -> None:
    with (site.path / "tasks.py").open("a") as source:
        source.write("app.conf.result_expires = 2\n")
    site.start_worker(MICROOS_TASK__ONLY="celery")

    site.script(
        """
        never = echo.s(0).set(queue="slow")
        chord([*(large.s(900_000) for _ in range(74)), never])(mark.s())
        last = echo.delay(0)
        last.get(60)
        while app.backend.get_task_meta(last.id, cache=False)["status"] != "PENDING":
            time.sleep(0.1)
        chord([large.s(900_000)])(echo.s()).get(30)
        """
    )


def test_the_size_of_a_group_without_parts_gives_way_too(site: Site) -> None:
    """Celery 5.7 stores one for each group within a header, and never ends it."""
    site.start_worker()

    kept = site.script(
        """
        from microos.integrations.celery._chords import Chord, Head
        from microos.integrations.celery._cluster import with_node

        Chord("old", 2).change(lambda _: Head(2))
        time.sleep(2.1)
        Chord("recent", 2).change(lambda _: Head(2))
        full = Chord("full", 2)
        with_node(full._drop_expired_chords)
        print(with_node(lambda node: full._bucket(node, Head).list_keys()))
        """
    )

    assert "recent" in kept and "old" not in kept


def test_the_oldest_revocations_give_way(site: Site) -> None:
    site.start_worker()

    site.script(
        """
        from microos.integrations.celery._revocations import remember

        app.control.revoke("oldest")
        for batch in range(101):  # `revoke` would take minutes.
            remember(f"{batch}-{n}" for n in range(1000))
            if batch == 20:
                app.control.revoke("recent")
        app.control.revoke("newest")
        for id in ("oldest", "recent", "newest"):
            mark.apply_async([id], task_id=id)
        flush()
        """
    )

    assert site.journal() == ["oldest"]


@pytest.mark.parametrize("engine", [False, pytest.param(True, marks=pytest.mark.srv)])
def test_those_of_the_previous_release_are_carried_over_once(
    site: Site, tmp_path: Path, engine: bool
) -> None:
    old = previous_release.unpack("microos", tmp_path / "release")
    new_path = site.environment["PYTHONPATH"]
    site.environment["PYTHONPATH"] = f"{old.parent}{os.pathsep}{new_path}"
    site.environment["MICROOS_KV__MEMORY"] = str(2 << 20)
    with ExitStack() as stack:
        if engine:
            site.environment["MICROOS_KV__BACKEND"] = stack.enter_context(
                running_cache("redis")
            ).url
        start_half(site, is_previous_release=True)
        filling = "fill(node.kv.bucket('celery.results', bytes)); print(microos.__file__)"
        assert site.script(f"{FILL}\n{filling}").startswith(str(old))
        stop_everything(site)

        site.environment["PYTHONPATH"] = new_path
        site.start_worker(MICROOS_TASK__ONLY="celery")
        eventually(
            lambda: site.script(f"{FILL}\nprint(node.kv.buckets())") == "['celery.results']",
            "the idle worker has moved the keys",
        )
        site.script(f"{FILL}\nnode.kv.bucket('sessions').put('ann', 'x' * 200_000)")
        site.script(f"{FILL}\nnode.kv.bucket('celery.revoked').put('afterward', True)")
        stop_everything(site)
        site.start_worker(MICROOS_TASK__ONLY="celery")
        site.script("echo.apply_async([0], task_id='afterward').get(30)")
        site.environment.pop("MICROOS_KV__BACKEND", None)
        restore_elsewhere(site)

    assert outcome(site) == BODIES
