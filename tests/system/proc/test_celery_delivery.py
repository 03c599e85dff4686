"""A task runs again only where Celery would run it again. The first tests ask Celery itself."""

import os
import signal
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version

from tests.support.celery_sites import Site, on_both, running_site
from tests.support.processes import eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

TASKS = """
from celery import Task
from celery.exceptions import Reject

def die():
    os.kill(os.getpid(), signal.SIGKILL)

def work(self, how):
    runs = note("started", self.request.id)
    if how == "hold":
        wait_for("gate")
    elif how == "hang once" and runs == 1:
        time.sleep(600)
    elif how == "die" or (how == "die once" and runs == 1):
        die()
    elif how == "raise once" and runs == 1:
        raise ValueError("out of stock")
    return "done"

class Hesitant(Task):
    def on_success(self, result, id, args, kwargs):
        if note("succeeded", id) == 1:
            raise Reject("not yet", requeue=True)

class Lingering(Task):
    def on_success(self, result, id, args, kwargs):
        note("stored", id)
        wait_for("gate")

def declare(name, **options):
    return app.task(name=name, bind=True, **options)(work)

early = declare("early")
late = declare("late", acks_late=True)
rejecting = declare("rejecting", acks_late=True, reject_on_worker_lost=True)
patient = declare("patient", acks_late=True, acks_on_failure_or_timeout=False)
patient.acks_on_timeout = False
hesitant = declare("hesitant", acks_late=True, base=Hesitant)
persistent = declare("persistent", retry_on_worker_lost=True, default_retry_delay=0)
lingering = declare("lingering", base=Lingering)

@app.task
def errback(request, error, traceback):
    note("errback", request.id, type(error).__name__)

@app.task
def deadly_errback(request, error, traceback):
    note("errback", request.id, type(error).__name__)
    die()

@app.task
def queued_errback(id):
    note("queued errback", id)

@signals.task_failure.connect
def announce(task_id, **_):
    if "ill-fated" in task_id:
        note("announced", task_id)
        die()

@app.task
def total(results):
    return results

@app.task
def pid():
    return os.getpid()

@app.task(bind=True)
def twice(self):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return "done"

def send(task, how="", id=None, **options):
    options.setdefault("link_error", errback.s())
    return task.apply_async([how], task_id=id or task.name, **options)

def wait_until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)

def outcome(id):
    result = app.AsyncResult(id).get(40, propagate=False)
    return result if isinstance(result, str) else type(result).__name__

def handle(id):
    import microos.blocking
    app.AsyncResult(id).state  # This opens the node.
    return microos.blocking.current_node().tasks.get(id)

def ending(id):
    wait_until(lambda: handle(id).status().finished)
    return handle(id).status().state
"""


def starts(site: Site) -> list[str]:
    return sorted(line.removeprefix("started ") for line in site.journal("started"))


@pytest.mark.srv
def test_what_runs_again_after_its_child_has_died_or_timed_out(tmp_path: Path) -> None:
    def scenario(site: Site) -> tuple[list[str], list[str]]:
        site.start_worker(CONCURRENCY="2")
        site.script("""
            for task in (early, late, rejecting):
                send(task, "die once")
            send(late, "hang once", "slow late", time_limit=1)
            send(patient, "hang once", time_limit=1)
            send(patient, "raise once", "raising patient")
            send(hesitant)
        """)
        for id in ("rejecting", "patient", "hesitant"):
            site.wait_noted(f"started {id}", times=2)
        outcomes = site.script("""
            wait_until(app.AsyncResult("patient").successful)
            ids = ["early", "late", "rejecting", "slow late", "raising patient", "hesitant"]
            print(*map(outcome, ids))
        """)
        return outcomes.split(), starts(site)

    outcomes, started = on_both(tmp_path, TASKS, scenario)

    assert outcomes[:5] == [*["WorkerLostError"] * 2, "done", "TimeLimitExceeded", "ValueError"]
    assert len(started) == 10


@pytest.mark.srv
def test_what_runs_again_after_the_whole_machine_has_died(tmp_path: Path) -> None:
    def scenario(site: Site) -> list[str]:
        site.start_worker(CONCURRENCY="4")
        site.script("""
            part = early.s("hold").set(task_id="early").on_error(errback.s())
            chord([part])(total.s().set(task_id="body"))
            send(late, "hold")
            send(lingering)
            send(persistent, "hold")
        """)
        for line in ("started early", "started late", "stored lingering", "started persistent"):
            site.wait_noted(line)
        site.script("send(early, id='waiting')")

        site.kill()
        site.open_gate("gate")
        site.start_worker(CONCURRENCY="3")

        outcomes = site.script("print(*map(outcome, ['late', 'waiting', 'lingering']))")
        assert outcomes == "done done done"
        if site.redis is None:  # Celery forgets the lost task, and its chord waits forever.
            fate = "print(ending('lingering'), ending('early'), outcome('early'), outcome('body'))"
            assert site.script(fate) == "succeeded failed WorkerLostError ChordError"
            assert site.script("print(ending('persistent'))") == "failed"
            errbacks = [f"errback {id} WorkerLostError" for id in ("early", "persistent")]
            assert sorted(site.journal("errback")) == errbacks
            assert "celery.early" in site.run("microos", "doctor")[1]
        return starts(site)

    started = on_both(tmp_path, TASKS, scenario)

    assert started == ["early", "late", "late", "lingering", "persistent", "waiting"]


@pytest.mark.srv
def test_what_runs_again_after_a_stop_has_run_out_of_time(tmp_path: Path) -> None:
    def scenario(site: Site) -> list[str]:
        worker = site.start_worker(CONCURRENCY="2", MICROOS_SHUTDOWN__GRACE_PERIOD="1")
        site.script("send(early, 'hold'), send(late, 'hold')")
        site.wait_noted("started early")
        site.wait_noted("started late")

        worker.terminate()
        if site.redis is None:
            worker.wait(30)
        else:  # Celery has no grace period, so its supervisor ends the wait.
            eventually(lambda: "Warm shutdown" in site.log, "it is stopping")
            site.kill()
        site.open_gate("gate")
        site.start_worker(CONCURRENCY="2")

        assert site.script("print(outcome('late'))") == "done"
        if site.redis is None:
            assert site.script("print(ending('early'), outcome('early'))").split() == [
                *("failed", "WorkerLostError")
            ]
        return starts(site)

    assert on_both(tmp_path, TASKS, scenario) == ["early", "late", "late"]


def test_a_task_runs_if_its_machine_died_while_its_child_was_preparing(tmp_path: Path) -> None:
    source = f"""{TASKS}
@signals.worker_process_init.connect
def load_model(**_):
    note("preparing")
    wait_for("gate")
"""
    with running_site(tmp_path, source) as site:
        site.start_worker()
        site.script("send(early)")
        site.wait_noted("preparing")

        site.kill()
        site.open_gate("gate")
        site.start_worker()

        assert site.script("print(outcome('early'))") == "done"


class TestWithOneChild:
    @pytest.fixture(scope="class")
    @classmethod
    def site(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
        with running_site(tmp_path_factory.mktemp("delivery"), TASKS) as site:
            site.start_worker()
            yield site

    def test_a_child_that_dies_before_it_sees_its_task_costs_no_task(self, site: Site) -> None:
        child = int(site.script("print(pid.delay().get(30))"))
        os.kill(child, signal.SIGSTOP)
        site.script(
            "send(early, id='unseen'); wait_until(lambda: handle('unseen').status().started)"
        )

        os.kill(child, signal.SIGKILL)

        assert site.script("print(outcome('unseen'))") == "done"

    def test_an_error_callback_that_kills_its_child_runs_once(self, site: Site) -> None:
        code = "send(early, 'die', 'doomed', link_error=deadly_errback.s())"

        assert site.script(f"{code}; print(ending('doomed'))") == "failed"
        assert site.journal("doomed") == ["started doomed", "errback doomed WorkerLostError"]

    @pytest.mark.parametrize(
        ("how", "error"), [("'die'", "WorkerLostError"), ("'hang once'", "TimeLimitExceeded")]
    )
    def test_the_callbacks_after_one_that_kills_its_child_run_once(
        self, site: Site, how: str, error: str
    ) -> None:
        id = f"ill-fated-{error}"
        ending = site.script(f"""
            errbacks = [queued_errback.s(), deadly_errback.s(), errback.s()]
            send(early, {how}, {id!r}, link_error=errbacks, time_limit=1)
            print(ending({id!r}), handle({id!r}).status().error)
        """)

        site.wait_noted(f"queued errback {id}")
        assert ending.startswith("failed") and "report was interrupted" in ending
        assert sorted(site.journal(id)) == [
            f"announced {id}",
            *[f"errback {id} {error}"] * 2,
            f"queued errback {id}",
            f"started {id}",
        ]

    def test_a_chord_fails_although_its_error_callback_kills_its_child(self, site: Site) -> None:
        outcome = site.script("""
            part = early.s("die").set(task_id="weak part").on_error(errback.s())
            chord([part])(total.s().set(task_id="cursed").on_error(deadly_errback.s()))
            print(ending("weak part"), outcome("cursed"))
        """)

        assert outcome == "failed ChordError"
        assert site.journal("cursed") == ["errback cursed ChordError"]
        assert site.journal("errback weak part") == ["errback weak part WorkerLostError"]

    def test_a_late_retry_state_does_not_replace_a_failure(self, site: Site) -> None:
        code = """
            backend = app.backend
            read = backend._get_task_meta_for

            def read_and_fall_behind(id):
                meta = read(id)
                del backend._get_task_meta_for
                backend.mark_as_failure(id, ValueError())
                return meta

            backend._get_task_meta_for = read_and_fall_behind
            backend.mark_as_retry("overtaken", ValueError())
            print(app.AsyncResult("overtaken").state)
        """

        assert site.script(code) == "FAILURE"

    @pytest.mark.parametrize("commits", [1, 2])
    def test_a_sender_that_dies_in_revoke_leaves_no_task_revoked_but_running(
        self, site: Site, commits: int
    ) -> None:
        id = f"half-{commits}"
        site.script(f"""
            from microos.task._client.store import TaskStore

            send(early, "hang once", {id!r})
            wait_until(lambda: {id!r} in open("journal").read())
            submit, commits = TaskStore.submit, iter(range(1, 99))

            async def submit_and_die(*arguments):
                verdicts = await submit(*arguments)
                return os._exit(0) if next(commits) == {commits} else verdicts

            TaskStore.submit = submit_and_die
            app.control.revoke({id!r}, terminate=True)
        """)

        if commits == 1:
            assert site.script(f"print(app.AsyncResult({id!r}).state)") == "PENDING"
            site.script(f"app.control.revoke({id!r}, terminate=True)")
        assert site.script(f"print(ending({id!r}), outcome({id!r}))") == "failed TaskRevokedError"
        assert site.script(f"send(early, '', {id!r}); pid.delay().get(30)") == ""
        assert site.journal(id) == [f"started {id}"]

    def test_a_failure_is_logged_once(self, site: Site) -> None:
        before = len(site.log)

        site.script("send(early, 'raise once', 'logged'); ending('logged')")

        assert site.log[before:].count("Traceback (most recent call last)") == 1

    def test_a_task_with_the_longest_id_can_be_sent_again(self, site: Site) -> None:
        code = "print(twice.apply_async(task_id='x' * 256).get(30))"

        assert site.script(code) == "done"

    @pytest.mark.parametrize(
        "failure",
        [
            "send(early, 'die once', ID)",
            "send(early, 'hang once', ID, time_limit=0.2)",
            "send(early, '', ID, expires=-1)",
            "app.control.revoke(ID); send(early, '', ID)",
            "send(early, 'raise once', ID); ending(ID); app.control.revoke(ID)",
            "send(early, 'hang once', ID); wait_until(lambda: ID in open('journal').read())\n"
            "app.control.revoke(ID, terminate=True)",
        ],
        ids=["lost", "timed out", "expired", "revoked", "revoked afterward", "terminated"],
    )
    def test_a_retry_runs_the_task(
        self, site: Site, failure: str, request: pytest.FixtureRequest
    ) -> None:
        code = (
            f"ID = {request.node.callspec.id!r}\n{failure}\n"
            "print(ending(ID), handle(ID).retry(), ending(ID), outcome(ID))"
        )

        assert site.script(code) == "failed True succeeded done"

    def test_a_retry_can_be_revoked(self, site: Site) -> None:
        code = """
            send(early, "raise once", "regretted"), ending("regretted")
            send(early, "hold", "in the way")
            handle("regretted").retry()
            app.control.revoke("regretted")
            (FOLDER / "gate").touch()
            print(ending("regretted"), outcome("regretted"))
        """

        assert site.script(code) == "failed TaskRevokedError"


@pytest.mark.srv
def test_a_failure_is_announced_although_its_hook_crashes(tmp_path: Path) -> None:
    source = """
        class Deadly(app.Task):
            def on_failure(self, error, id, *_):
                note("hook", id)
                os.kill(os.getpid(), signal.SIGKILL)

            def after_return(self, status, result, id, *_):
                note("returned", id)

        signals.task_failure.connect(lambda task_id, **_: note("announced", task_id), weak=False)

        @app.task(base=Deadly)
        def raises(): raise ValueError

        @app.task(base=Deadly, time_limit=1)
        def hangs(): wait_for("gate")
    """

    # Older versions call no hooks after a time limit.
    names = ["raises", "hangs"] if Version(version("celery")) >= Version("5.7") else ["raises"]

    def scenario(site: Site) -> list[str]:
        site.start_worker()
        for name in names:
            site.script(f"{name}.apply_async(task_id={name!r})")
            site.wait_noted(f"hook {name}")
            site.wait_noted(f"announced {name}")
        return sorted(site.journal())

    noted = on_both(tmp_path, source, scenario)

    assert noted == sorted(f"{what} {name}" for what in ("announced", "hook") for name in names)
