"""A Celery application's own scheduler runs on one worker at a time, and sends each tick once."""

import json
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from tests.support.celery_sites import Site, running_site
from tests.support.environments import environment_with
from tests.support.processes import eventually, free_port
from tests.support.servers.caches import running_cache

pytestmark = [pytest.mark.proc, pytest.mark.slow]

COMMON = """
from celery import beat
from celery.schedules import crontab, schedule

@app.task(bind=True)
def tick(self, name="tick"):
    note(name, self.request.id)

def crash_at(number, signal_to_follow):
    '''End the scheduler's process right before or after one of its sends.'''
    def crash(**_):
        if note("sending") == number:
            os._exit(1)
    signal_to_follow.connect(crash, weak=False)
"""

NewSite = Callable[..., Site]


@pytest.fixture
def new_site(tmp_path: Path) -> Iterator[NewSite]:
    with ExitStack() as stack:

        def create(source: str, *requirements: str) -> Site:
            site = stack.enter_context(running_site(tmp_path, COMMON + dedent(source)))
            site.environment |= environment_with("microos[cli,celery]", *requirements).variables
            site.environment["MICROOS_SYNC__TTL"] = "3"
            return site

        yield create


def listed(site: Site) -> dict[str, Any]:
    """Return the rows of `microos task schedules`, by the end of their names."""
    status, output = site.run("microos", "task", "schedules", "--json")
    assert status == 0, output
    return {row["name"].removeprefix("celery.beat."): row for row in json.loads(output)}


def outcome(site: Site, name: str) -> str:
    return str(listed(site).get(name, {}).get("last_state", ""))


def wait_ticks(site: Site, name: str, count: int) -> None:
    eventually(lambda: len(site.journal(f"{name} ")) >= count, f"{name} has run {count} times")


def test_entries_are_listed_with_the_outcomes_of_their_tasks(new_site: NewSite) -> None:
    site = new_site("""
        app.conf.result_backend = "file://" + str(FOLDER)  # It doesn't expire results.
        app.conf.beat_schedule = {
            "odd": {"task": "tasks.tick", "schedule": 45 * 60},
            "a.b": {"task": "tasks.tick", "schedule": 0.7},
            "a_b": {"task": "tasks.give_up", "schedule": 2},
        }
        signals.beat_init.connect(lambda sender, **_: note("init", sender.app.main), weak=False)

        @app.task(autoretry_for=[OSError], max_retries=2, default_retry_delay=0)
        def give_up():
            raise OSError
    """)
    site.start_worker()

    eventually(lambda: outcome(site, "tasks.a.b") == "succeeded", "one task has succeeded")
    eventually(lambda: outcome(site, "tasks.a_b") == "failed", "the other's last retry has failed")
    rows = listed(site)
    assert rows["tasks.odd"]["next_tick"] == pytest.approx(rows["tasks.odd"]["last_tick"] + 2700)
    assert rows["tasks.celery.backend_cleanup"]["expression"] == "0 4 * * *"
    assert {row["state"] for row in rows.values()} == {"active"}
    assert site.journal("init") == ["init tasks"]


def test_an_application_without_entries_has_no_scheduler(new_site: NewSite) -> None:
    site = new_site("")
    names = "from microos.integrations.celery import celery_services as services\n"
    names += "print([each.name for each in services('tasks:app')])"

    assert "celery.beat" not in site.script(names)


def test_an_interval_continues_after_a_restart(new_site: NewSite) -> None:
    site = new_site("""
        app.conf.beat_schedule = {"daily": {"task": "tasks.tick", "schedule": 86400}}
        if os.environ.get("LATER"):
            app.conf.beat_schedule["new"] = {"task": "tasks.tick", "schedule": 86400}
        else:
            app.conf.beat_schedule["old"] = {"task": "tasks.tick", "schedule": 86400}
    """)
    worker = site.start_worker()
    eventually(lambda: "tasks.daily" in listed(site), "the entry is stored")
    before = listed(site)["tasks.daily"]
    site.stop(worker)

    site.start_worker(LATER="1")

    eventually(lambda: "tasks.new" in listed(site), "the scheduler has started again")
    assert listed(site)["tasks.daily"]["last_tick"] == before["last_tick"]
    assert "tasks.old" not in listed(site)


TWICE = """
class Twice(schedule):
    '''Due at once, and once more after that.'''
    def is_due(self, last_run_at):
        (FOLDER / "times").mkdir(exist_ok=True)
        time = FOLDER / "times" / f"{last_run_at.timestamp():.3f}"
        if len(list(time.parent.iterdir())) < 2:
            time.touch()
        return time.exists(), 0.5

app.conf.beat_schedule = {"twice": {"task": "tasks.tick", "schedule": Twice(1)}}
"""


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("number", [1, 2])
def test_a_crash_around_a_send_neither_loses_nor_repeats_the_tick(
    new_site: NewSite, moment: str, number: int
) -> None:
    site = new_site(TWICE + f"crash_at({number}, signals.{moment}_task_publish)")
    site.start_worker()

    site.wait_noted("sending", 3)
    eventually(lambda: site.journal(listed(site)["tasks.twice"]["last_run"] or "-/-"), "it has run")
    wait_ticks(site, "tick", 2)
    assert site.script("print(tick.delay('last').get(30))") == "None"
    assert len(site.journal("tick ")) == 2


def test_an_entry_that_never_changes_its_last_run_keeps_ticking(new_site: NewSite) -> None:
    site = new_site("""
        from datetime import UTC, datetime

        class Fixed(beat.ScheduleEntry):
            def default_now(self):
                return datetime.now(UTC)
            def __next__(self):
                return self
            def is_due(self):
                return True, 3600

        class Custom(beat.Scheduler):
            def setup_schedule(self):
                long_ago = datetime(2020, 1, 1, tzinfo=UTC)
                self.data = {"fixed": Fixed("fixed", "tasks.tick", long_ago, 0, 1, app=self.app)}

        app.conf.beat_scheduler = "tasks:Custom"
    """)
    worker = site.start_worker()
    wait_ticks(site, "tick", 1)
    site.stop(worker)

    site.start_worker()

    wait_ticks(site, "tick", 2)


def test_a_hung_scheduler_is_replaced_and_sends_nothing_once_it_wakes(new_site: NewSite) -> None:
    site = new_site("""
        from microos.integrations.celery import _beat
        _beat.HUNG_AFTER = 3

        class Hanging(beat.Scheduler):
            def apply_entry(self, entry, producer=None):
                if note("applying") == 1:
                    wait_for("gate")
                    entry.args = ["late"]
                try:
                    super().apply_entry(entry, producer)
                finally:
                    note("applied", *entry.args)

        app.conf.beat_scheduler = Hanging
        app.conf.beat_schedule = {"often": {"task": "tasks.tick", "schedule": 0.5}}
    """)
    site.start_worker()

    wait_ticks(site, "tick", 1)
    assert "has hung" in site.log
    site.open_gate("gate")
    site.wait_noted("applied late")
    site.script("tick.delay('last').get(30)")
    assert not site.journal("late ")


def test_two_workers_run_one_scheduler_and_two_applications_two(new_site: NewSite) -> None:
    site = new_site("""
        app.conf.beat_schedule = {"often": {"task": "tasks.tick", "schedule": 0.5}}
        signals.beat_init.connect(lambda sender, **_: note("init", sender.app.main), weak=False)
    """)
    (site.path / "other.py").write_text(
        dedent("""
            from celery import Celery
            from tasks import note
            other = Celery(broker="microos://")
            other.conf.beat_schedule = {"often": {"task": "other.work", "schedule": 0.5}}

            @other.task(name="other.work")
            def work():
                note("other", "")
        """)
    )
    site.start_worker()
    seeds = re.findall(r"node\.opened .*address=(\S+)", site.log)[0]
    for target in ("tasks:app", "other:other"):
        folder = str(site.path / target)
        site.start(
            "microos", "run", target, "--client", MICROOS_SEEDS=seeds, MICROOS_DATA_DIR=folder
        )

    eventually(lambda: site.log.count("task.runner_started") == 3, "all workers have started")
    wait_ticks(site, "other", 3)
    assert site.journal("init tasks") == ["init tasks"]
    assert {"tasks.often", "other.often"} <= listed(site).keys()


NAMESAKES = """
from microos.integrations.celery import _beat_rivals
_beat_rivals.CHECK_INTERVAL, _beat_rivals.PATIENCE = 0.2, 1.0
signals.beat_init.connect(lambda **_: note("init"), weak=False)
SECOND = os.environ.get("SECOND")
"""


def start_namesakes(site: Site) -> Any:
    """Start a worker that gets the scheduler, and return a second one, which has `SECOND` set."""
    site.start_worker()
    site.wait_noted("init")
    seeds = re.findall(r"node\.opened .*address=(\S+)", site.log)[0]
    variables = {"MICROOS_SEEDS": seeds, "MICROOS_DATA_DIR": str(site.path / "second")}
    return site.start("microos", "run", "tasks:app", "--client", SECOND="1", **variables)


def doctor(site: Site) -> str:
    return " ".join(site.run("microos", "doctor")[1].split())


@pytest.mark.parametrize("routes", [{}, {"tasks.*": "shop"}], ids=["default", "routed"])
def test_entries_that_lose_to_an_application_of_the_same_name_are_reported(
    new_site: NewSite, routes: dict[str, str]
) -> None:
    site = new_site(
        NAMESAKES
        + f"app.conf.task_routes = {routes!r}"
        + dedent("""
            if SECOND:
                @app.task(name="mail.purge", queue="mail")
                def purge(): ...
            app.conf.beat_schedule = {
                "common": {"task": "tasks.tick", "schedule": 3600},
                "nightly": {"task": "mail.purge" if SECOND else "tasks.tick", "schedule": 3600},
                "digest" if SECOND else "report": {"task": "tasks.tick", "schedule": 3600},
            }
        """)
    )
    start_namesakes(site)

    named = "nobody runs these entries: digest, nightly"
    eventually(lambda: re.search(f"(?im)error .*{named}$", site.log), "an error is logged")
    eventually(lambda: named in doctor(site), "doctor names the entries")
    assert "entries: nightly, report" not in site.log
    assert site.journal("init") == ["init"]


def test_an_application_with_other_tasks_is_reported_at_once(new_site: NewSite) -> None:
    site = new_site(
        NAMESAKES
        + dedent("""
            _beat_rivals.PATIENCE = float("inf")
            for name in ("send", "bounce", "purge") if SECOND else ("ship", "bill", "refund"):
                @app.task(name=f"tasks.{name}")
                def work(): ...
            app.conf.beat_schedule = {name: {"task": f"tasks.{name}", "schedule": 3600}}
        """)
    )
    start_namesakes(site)

    eventually(lambda: "nobody runs these entries: purge" in site.log, "an error is logged")


@pytest.mark.parametrize("field", ["args", "schedule"])
def test_entries_that_only_differ_in_a_detail_are_reported(new_site: NewSite, field: str) -> None:
    site = new_site(
        NAMESAKES
        + dedent(f"""
            entry = {{"task": "tasks.tick", "schedule": 3600, "args": ["shop"]}}
            if SECOND:
                @app.task(name="mail.send")
                def send(): ...
                entry[{field!r}] = {{"schedule": 1800, "args": ["mail"]}}[{field!r}]
            app.conf.beat_schedule = {{"hourly": entry}}
        """)
    )
    start_namesakes(site)

    eventually(lambda: "only one version of it runs" in site.log, "an error is logged")


@pytest.mark.parametrize("pattern", ["*", "tasks.*"])
def test_applications_of_the_same_name_that_route_everything_apart_both_tick(
    new_site: NewSite, pattern: str
) -> None:
    site = new_site(
        NAMESAKES
        + f"PATTERN = {pattern!r}"
        + dedent("""
            from kombu.utils.uuid import uuid
            app.task(uuid)  # A library's task, which stays in the default queue.
            NAME = "mail" if SECOND else "shop"
            app.conf.task_routes = {PATTERN: "mail" if SECOND else {"queue": "shop"}}
            app.conf.beat_schedule = {
                "often": {"task": "tasks.tick", "schedule": 0.5, "args": [NAME]}
            }
        """)
    )
    start_namesakes(site)

    wait_ticks(site, "shop", 2)
    wait_ticks(site, "mail", 2)
    assert {"tasks-shop.often", "tasks-mail.often"} <= listed(site).keys()


@pytest.mark.parametrize(("old", "new"), [("a a", "b a"), ("celery a", "a a"), ("b a", "celery b")])
def test_a_release_with_other_queues_waits_for_the_scheduler_and_continues_its_ticks(
    new_site: NewSite, old: str, new: str
) -> None:
    site = new_site(f"""
        RELEASE = os.environ.get("RELEASE")
        first, second = ({new!r} if RELEASE == "new" else {old!r}).split()
        app.conf.task_routes = {{"tasks.tick": first, "tasks.*": second}}
        app.conf.beat_schedule = {{
            "every day": {{"task": "tasks.tick", "schedule": 86400}},
            "often": {{"task": "tasks.tick", "schedule": 0.3, "args": [RELEASE]}},
        }}

        @app.task
        def other(): ...
    """)

    def daily() -> list[tuple[str, float]]:
        rows = listed(site).values()
        return [(row["scheduler"], row["last_tick"]) for row in rows if "day" in row["name"]]

    site.start_worker(MICROOS_TASK__SCHEDULES="false")
    seeds = re.findall(r"node\.opened .*address=(\S+)", site.log)[0]

    def start(release: str) -> Any:
        variables = {"MICROOS_SEEDS": seeds, "MICROOS_DATA_DIR": str(site.path / release)}
        return site.start("microos", "run", "tasks:app", "--client", RELEASE=release, **variables)

    worker = start("old")
    wait_ticks(site, "old", 1)
    [(old_scheduler, last_tick)] = daily()
    waiting = start("new")
    eventually(lambda: site.log.count("sync.leader_task_started") == 2, "both are elected")
    site.stop(waiting)
    start("new")
    eventually(lambda: site.log.count("sync.leader_task_started") == 3, "both are elected again")
    wait_ticks(site, "old", len(site.journal("old ")) + 4)
    assert not site.journal("new ")

    site.stop(worker)

    wait_ticks(site, "new", 1)
    [(new_scheduler, inherited)] = daily()
    assert new_scheduler != old_scheduler
    assert inherited == pytest.approx(last_tick, abs=1e-3)
    assert {row["scheduler"] for row in listed(site).values()} == {new_scheduler}


def test_a_reload_that_adds_a_queue_moves_the_scheduler(new_site: NewSite) -> None:
    site = new_site("""
        RELEASE = (FOLDER / "release").read_text()
        app.conf.task_routes = {"tasks.tick": RELEASE, "tasks.*": "shop"}
        app.conf.beat_schedule = {
            "often": {"task": "tasks.tick", "schedule": 0.3, "args": [RELEASE]}
        }

        @app.task
        def other(): ...
    """)
    (site.path / "release").write_text("shop")
    worker = site.start("microos", "run", "tasks:app", "--workers", "1")
    wait_ticks(site, "shop", 1)

    (site.path / "release").write_text("bulk")
    worker.send_signal(signal.SIGHUP)

    wait_ticks(site, "bulk", 1)
    assert listed(site).keys() == {"scheduler@tasks-bulk@shop", "tasks-bulk@shop.often"}


@pytest.mark.parametrize("setting", ["conf.task_default_queue", "main"])
def test_a_reload_continues_the_ticks_even_with_other_queues_or_another_name(
    new_site: NewSite, setting: str
) -> None:
    site = new_site(f"""
        RELEASE = app.{setting} = "old"
        app.conf.beat_schedule = {{
            "daily": {{"task": "tasks.tick", "schedule": 86400}},
            "often": {{"task": "tasks.tick", "schedule": 0.3, "args": [RELEASE]}},
        }}
        signals.beat_init.connect(lambda **_: note("term", RELEASE), weak=False)

        class Closing(beat.PersistentScheduler):
            setup_schedule = lambda self: self.merge_inplace(app.conf.beat_schedule)
            schedule, sync = beat.Scheduler.schedule, beat.Scheduler.sync
            close = lambda self: note("term", "ended")

        app.conf.beat_scheduler = Closing
    """)

    def daily() -> list[float]:
        return [row["last_tick"] for name, row in listed(site).items() if name.endswith("daily")]

    worker = site.start("microos", "run", "tasks:app", "--workers", "1")
    wait_ticks(site, "old", 1)
    before = daily()

    source = site.path / "tasks.py"
    source.write_text(source.read_text().replace('"old"', '"new"'))
    worker.send_signal(signal.SIGHUP)

    wait_ticks(site, "new", 1)
    assert site.journal("term") == ["term old", "term ended", "term new"]
    assert daily() == pytest.approx(before, abs=1e-3)


def test_applications_of_the_same_name_with_stored_entries_are_reported(new_site: NewSite) -> None:
    site = new_site(
        NAMESAKES
        + dedent("""
            class Stored(beat.Scheduler): ...
            app.conf.beat_scheduler = Stored

            @app.task(name="mail.send" if SECOND else "shop.ship")
            def work(): ...
        """)
    )
    second = start_namesakes(site)

    eventually(lambda: "nobody runs the stored entries" in doctor(site), "doctor reports it")
    site.stop(second)
    eventually(lambda: "nobody runs" not in doctor(site), "the finding has ended")


def test_an_unsent_tick_outlasts_an_outage_and_otherwise_counts_as_missed(
    new_site: NewSite,
) -> None:
    site = new_site(
        TWICE
        + dedent("""
            from kombu.exceptions import OperationalError

            app.conf.beat_schedule["huge"] = {
                "task": "tasks.huge", "schedule": 0.5, "args": ["x" * 2_000_000]
            }

            def after_an_outage(*arguments, send=tick.apply_async, **options):
                if note("sending", options["task_id"]) == 1 and note("outage") == 1:
                    raise OperationalError("the cluster is unavailable")
                return send(*arguments, **options)

            tick.apply_async = after_an_outage
        """)
    )
    site.start_worker()

    wait_ticks(site, "tick", 2)
    first, again, _ = site.journal("sending")
    assert first == again
    assert "cannot send twice" in site.log
    eventually(lambda: listed(site)["tasks.huge"]["missed"] >= 2, "the other's ticks are missed")
    assert listed(site)["tasks.twice"]["missed"] == 0


def test_the_cron_schedules_of_format_6_are_taken_over(new_site: NewSite) -> None:
    site = new_site(
        """
        app.conf.beat_schedule = {
            "was.due": {"task": "tasks.tick", "schedule": 3600, "args": ["due"]},
            "not_due": {"task": "tasks.tick", "schedule": crontab(0, 0, "*", 1, 1), "args": ["no"]},
        }
        """,
        "cronsim",
    )
    # The first has a run that nobody takes, like one that was enqueued just before the upgrade.
    (site.path / "old.py").write_text(
        dedent("""
            import microos, time
            service = microos.Service("celery.beat")

            @service.cron("* * * * * *", attempts=100, backoff=1000, overlap="allow")
            async def was_due() -> None:
                raise OSError

            @service.cron("0 0 1 1 *")
            async def not_due() -> None: ...
        """)
    )
    old = site.start("microos", "run", "old:service")
    eventually(lambda: "task.attempt_failed" in site.log, "the schedule has ticked")
    before = listed(site)
    site.stop(old)

    site.start_worker()

    wait_ticks(site, "due", 1)
    after = listed(site)
    assert after.keys() == {"scheduler@tasks", "tasks.was.due", "tasks.not_due"}
    assert after["tasks.not_due"]["last_tick"] == pytest.approx(
        before["not_due"]["last_tick"], abs=1e-3
    )
    assert not site.journal("no ")
    status, output = site.run("microos", "task", "enqueue", "celery.beat.was_due")
    assert status != 0
    assert "send its task" in output


def test_sentry_monitors_the_entries(new_site: NewSite) -> None:
    site = new_site(
        """
        import sentry_sdk
        from sentry_sdk.integrations.celery import CeleryIntegration

        class Journal(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope):
                for item in envelope.items:
                    if item.type == "check_in":
                        note(item.payload.json["monitor_slug"], item.payload.json["status"])

        monitors = CeleryIntegration(monitor_beat_tasks=True)
        sentry_sdk.init("http://key@sentry.invalid/1", transport=Journal, integrations=[monitors])

        class Overdue(beat.Scheduler):
            def setup_schedule(self):
                from datetime import timedelta
                last = self.app.now() - timedelta(hours=2)
                self.add(name="hourly", task="tasks.tick", schedule=3600, last_run_at=last)

        app.conf.beat_scheduler = Overdue
        """,
        "sentry-sdk",
    )
    site.start_worker()

    site.wait_noted("hourly ok")
    assert site.journal("hourly") == ["hourly in_progress", "hourly ok"]


@pytest.mark.srv
@pytest.mark.parametrize("moment", ["before", "after"])
def test_redbeat_continues_after_a_crash(new_site: NewSite, moment: str) -> None:
    with running_cache("redis") as redis:
        site = new_site(
            f"""
            app.conf.beat_scheduler = "redbeat.RedBeatScheduler"
            app.conf.redbeat_redis_url = {redis.url!r}
            if os.environ.get("CRASH"):
                crash_at(1, signals.{moment}_task_publish)
            """,
            "celery-redbeat",
        )
        site.script("""
            from datetime import timedelta
            from redbeat import RedBeatSchedulerEntry as Entry
            last = app.now() - timedelta(hours=2)
            Entry("hourly", "tasks.tick", 3600, last_run_at=last, app=app).save()
            Entry("daily", "tasks.tick", 86400, app=app).save()
        """)
        site.start_worker(CRASH="1")

        site.wait_noted("sending", 2)
        eventually(lambda: outcome(site, "tasks.hourly") == "succeeded", "the task has run")
        site.script("tick.delay('last').get(30)")
        assert len(site.journal("tick ")) == 1
        eventually(lambda: "tasks.daily" in listed(site), "an entry that isn't due is listed")


def test_django_celery_beat_follows_its_rows_under_a_web_server(new_site: NewSite) -> None:
    site = new_site(
        """
        app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"
        app.conf.beat_max_loop_interval = 0.5
        if os.environ.get("CRASH"):
            crash_at(1, signals.after_task_publish)

        from django.db.models.signals import pre_save

        def edit_while_a_tick_is_saved(sender, instance, **_):
            if getattr(instance, "no_changes", False):
                sender.objects.filter(pk=instance.pk).update(description="meanwhile")

        pre_save.connect(edit_while_a_tick_is_saved)
        """,
        *("django", "django-celery-beat", "gunicorn"),
    )
    (site.path / "settings.py").write_text(
        dedent("""
            import tasks
            SECRET_KEY, ROOT_URLCONF, urlpatterns = "test", "settings", []
            INSTALLED_APPS = ["django_celery_beat", "microos.integrations.django"]
            DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
        """)
    )
    (site.path / "wsgi.py").write_text(
        "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()"
    )
    site.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    status, output = site.run("python", "-m", "django", "migrate")
    assert status == 0, output
    models = "import django; django.setup(); from django_celery_beat.models import *\n"
    site.script(
        models
        + dedent("""
            from datetime import timedelta
            hourly = IntervalSchedule.objects.create(every=1, period="hours")
            last = app.now() - timedelta(hours=2)
            PeriodicTask(name="row", task="tasks.tick", interval=hourly, last_run_at=last).save()
            later = CrontabSchedule.objects.create(minute=0, hour=(app.now().hour + 12) % 24)
            PeriodicTask.objects.create(name="later", task="tasks.tick", crontab=later)
        """)
    )
    site.start(
        "gunicorn", "wsgi", "--workers", "2", "--bind", f"127.0.0.1:{free_port()}", CRASH="1"
    )

    site.wait_noted("sending", 2)
    eventually(lambda: outcome(site, "tasks.row") == "succeeded", "the task has run")
    eventually(lambda: "tasks.later" in listed(site), "a row that isn't due soon is listed")
    site.script(
        models
        + dedent("""
            row = PeriodicTask.objects.get(name="row")
            row.args = '["edited"]'
            row.interval = IntervalSchedule.objects.create(every=1, period="seconds")
            row.save()
        """)
    )
    wait_ticks(site, "edited", 2)
    assert len(site.journal("tick ")) == 1
    site.script(models + "assert PeriodicTask.objects.get(name='row').description == 'meanwhile'")


def test_a_reload_moves_the_scheduler_although_a_task_keeps_the_old_code_running(
    new_site: NewSite,
) -> None:
    site = new_site("""
        RELEASE = (FOLDER / "release").read_text()
        if RELEASE == "old":
            app.conf.beat_schedule = {"often": {"task": "tasks.tick", "schedule": 0.2}}

        class Closing(beat.Scheduler):
            def close(self):
                note("closed")

        if RELEASE == "old":
            app.conf.beat_scheduler = Closing
        app.conf.worker_concurrency = 2

        @app.task
        def long():
            note("started")
            wait_for("gate")
    """)
    (site.path / "release").write_text("old")
    worker = site.start("microos", "run", "tasks:app", "--workers", "1")
    wait_ticks(site, "tick", 1)
    site.script("long.delay()")
    site.wait_noted("started")

    (site.path / "release").write_text("new")
    worker.send_signal(signal.SIGHUP)

    site.wait_noted("closed")


def test_a_worker_whose_check_fails_hands_the_scheduler_over(new_site: NewSite) -> None:
    site = new_site("""
        app.conf.beat_schedule = {"daily": {"task": "tasks.tick", "schedule": 86400}}
        signals.beat_init.connect(lambda **_: note("init", os.environ["WORKER"]), weak=False)
    """)
    (site.path / "checked.py").write_text(
        dedent("""
            from microos.integrations.celery import celery_services
            from tasks import FOLDER, os

            services = {each.name: each for each in celery_services("tasks:app")}
            work, beat = services["celery.tasks"], services["celery.beat"]

            @beat.check(every=0.2)
            def is_fit() -> None:
                assert not (FOLDER / f"{os.environ['WORKER']} is unfit").exists()
        """)
    )
    command = "microos", "run", "checked:work", "checked:beat"
    site.start(*command, WORKER="first")
    site.wait_noted("init first")
    seeds = re.findall(r"node\.opened .*address=(\S+)", site.log)[0]
    folder = str(site.path / "second")
    site.start(*command, "--client", WORKER="second", MICROOS_SEEDS=seeds, MICROOS_DATA_DIR=folder)

    site.open_gate("first is unfit")

    site.wait_noted("init second")
