"""Celery applications that are large, oddly named or unlucky."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

import pytest

from tests.system.proc.test_celery import SOURCE, Site

pytestmark = [pytest.mark.proc, pytest.mark.slow]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.close()


def extend(site: Site, code: str) -> None:
    (site.path / "shop/tasks.py").write_text(f"{SOURCE}\n{dedent(code)}")


MANY_TASKS = """
    def one(): return 1
    app.conf.task_queues = [Queue(f"q{n}") for n in range(int(os.environ.get("QUEUES", 10)))]
    for n in range(120):
        app.task(name=f"shop.module{n % 20}.task{n}")(one)
"""


def test_a_worker_serves_hundreds_of_tasks_in_a_dozen_queues(site: Site) -> None:
    extend(site, MANY_TASKS)
    site.worker()

    assert site.script("print(app.send_task('shop.module3.task3', queue='q9').get(30))") == "1"


def test_a_worker_with_too_many_combinations_does_not_start(site: Site) -> None:
    extend(site, MANY_TASKS)

    status, output = site.run("microos", "run", "shop.tasks:app", QUEUES="100")

    assert status != 0
    assert "in 102 queues" in output


def test_any_name_will_do(site: Site) -> None:
    extend(
        site,
        """
        import celery.contrib.testing.tasks
        from celery.schedules import crontab
        NAMES = ["Send it.", "Send it*", "a..b", "x" * 130 + "1", "x" * 130 + "2", "x." * 70 + "y"]
        def own_name(self): return self.name
        app.conf.task_queues.append(Queue("q" * 130))
        for name in NAMES:
            app.task(name=name, bind=True)(own_name)
            app.add_periodic_task(crontab(0, 0, 1, 1), note.s(name))
        """,
    )
    site.worker()

    answers = site.script(
        "names = [app.send_task(name, queue='bulk').get(30) for name in NAMES]\n"
        "print(names == NAMES, app.send_task('celery.ping').get(30), len(app.control.ping()))"
    )

    assert answers == "True pong 1"


def test_an_outcome_is_stored_even_if_its_details_are_too_large(site: Site) -> None:
    extend(
        site,
        """
        app.conf.result_extended = True

        @app.task
        def verbose():
            raise ValueError("x" * 1_100_000)

        @app.task
        def echo(text):
            return text
        """,
    )
    site.worker()

    outcomes = site.script(
        "from celery import chord\n"
        "alone = verbose.apply_async(task_id='alone', link_error=errback.s())\n"
        "body = chord([verbose.s()])(total.s())\n"
        "errors = [each.get(30, propagate=False) for each in (alone, body)]\n"
        "print(*[type(each).__name__ for each in errors], len(echo.delay('x' * 600_000).get(30)))"
    )

    assert outcomes == "LimitError ChordError 600000"
    assert site.journal("alone") == ["errback ID ValueError", "task_failure ID ValueError"]


def test_revoking_a_task_that_waits_for_its_retry_ends_the_wait_for_its_result(site: Site) -> None:
    extend(site, "@app.task(bind=True)\ndef later(self): raise self.retry(countdown=3600)")
    site.worker()

    state = site.script(
        "result = later.delay()\n"
        "while result.state != 'RETRY': time.sleep(0.02)\n"
        "result.revoke()\n"
        "print(result.state)"
    )

    assert state == "REVOKED"


@pytest.mark.parametrize("death", ["os.kill(os.getpid(), signal.SIGKILL)", "sys.exit(3)"])
def test_a_child_that_dies_while_it_initializes_costs_no_task(site: Site, death: str) -> None:
    extend(
        site,
        f"""
        @signals.worker_process_init.connect
        def load_model(**_):
            if not (FOLDER / "has_died").exists():
                (FOLDER / "has_died").touch()
                {death}
        """,
    )
    site.worker()

    assert site.script("print(add.delay(1, 2).get(30))") == "3"


@pytest.mark.parametrize("body", ["first", "first | total.s()"])
def test_a_chords_body_runs_once_if_the_child_that_has_sent_it_dies(site: Site, body: str) -> None:
    extend(
        site,
        """
        @signals.after_task_publish.connect
        def die_once(headers, **_):
            if headers["id"] == "body" and not (FOLDER / "has_died").exists():
                (FOLDER / "has_died").touch()
                os.kill(os.getpid(), signal.SIGKILL)
        """,
    )
    site.worker()

    site.script(
        "from celery import chord\n"
        "import microos.blocking\n"
        "first = total.s().set(task_id='body')\n"
        f"chord([add.s(1, 1).set(task_id='part')])({body}).get(30)\n"
        "microos.blocking.current_node().tasks.get('part').result(timeout=30)\n"
        "total.delay([]).get(30)  # The queue is in order, so a second body would have run too."
    )

    assert site.journal("body") == ["total ID"]
