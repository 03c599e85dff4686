"""Celery's settings take effect in a real worker, whose log has no arguments."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.processes import eventually
from tests.system.proc.celery_shop_site import Site

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SOURCE = """
import logging, os, time
from celery import Celery

app = Celery("shop", broker="microos://", backend="microos://")
app.conf.update({settings})
if level := os.environ.get("CELERY_LEVEL"):
    logging.getLogger("celery").setLevel(level)

@app.task
def ship(*arguments, **keywords):
    return "shipped"

@app.task
def hang(token=None, ignores_soft_limit=False):
    try:
        time.sleep(600)
    finally:
        if ignores_soft_limit:
            time.sleep(600)

@app.task
def fail(token):
    raise ValueError("out of stock")

@app.task(bind=True, max_retries=1)
def give_up(self, token):
    self.retry(countdown=0.5)

@app.task
def die(token):
    os._exit(1)
"""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.close()


def configure(site: Site, settings: str = "") -> None:
    (site.path / "shop/tasks.py").write_text(SOURCE.format(settings=settings))


def test_the_default_time_limits_apply_to_every_task(site: Site) -> None:
    configure(site, "task_soft_time_limit=0.3, task_time_limit=2")
    site.worker()

    errors = site.script(
        "sent = [hang.delay(), hang.delay(ignores_soft_limit=True)]\n"
        "print(*[repr(each.get(30, propagate=False)) for each in sent])"
    )

    assert errors.startswith("SoftTimeLimitExceeded(")
    assert " TimeLimitExceeded(2" in errors


def test_a_worker_serves_its_direct_queue_and_compressed_messages(site: Site) -> None:
    configure(site, "worker_direct=True, task_compression='gzip', result_compression='gzip'")
    site.worker("--tasks mail")

    status, output = site.run(
        *("python", "-c"),
        "from celery.utils.nodenames import default_nodename, worker_direct\n"
        "from shop.tasks import ship\n"
        "print(ship.apply_async(queue=worker_direct(default_nodename(None))).get(30))",
    )

    assert (status, output) == (0, "shipped\n")


@pytest.mark.parametrize("executor", ["process", "thread"])
def test_the_log_has_no_arguments_and_no_successes(site: Site, executor: str) -> None:
    configure(site)
    site.worker(MICROOS_TASK__EXECUTOR=executor)
    failing = "die, fail, give_up" if executor == "process" else "fail, give_up"

    site.script(
        "ship.delay('s3cret', key='s3cret').get(30)\n"
        f"for task in ({failing}):\n"
        "    task.delay('s3cret').get(30, propagate=False)\n"
        "    task.delay(token='s3cret').get(30, propagate=False)"
    )

    eventually(lambda: site.log.count("] raised unexpected") == 4, "the failures are logged")
    _, stored = site.run("microos", "logs", "--json")
    for log in (site.log, stored):
        assert "out of stock" in log
        assert "Can't retry shop.tasks.give_up" in log
        assert "s3cret" not in log
        assert "succeeded in" not in log


def test_a_retry_that_overtakes_its_predecessor_keeps_its_failure(site: Site) -> None:
    configure(site)
    site.worker()

    state = site.script(
        "app.backend.mark_as_failure('quick', ValueError())\n"
        "app.backend.mark_as_retry('quick', ValueError())\n"
        "print(app.AsyncResult('quick').state)"
    )

    assert state == "FAILURE"


def test_a_level_on_celerys_logger_asks_for_successes(site: Site) -> None:
    configure(site)
    site.worker(CELERY_LEVEL="INFO")

    site.script("ship.delay('s3cret', key='s3cret').get(30)")

    eventually(lambda: "succeeded in" in site.log, "the success is logged")
    assert "s3cret" not in site.log


DJANGO_SETTINGS = """
SECRET_KEY = "secret"
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["microos.integrations.django", "shop"]
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = "microos://"
CELERY_BROKER_USE_SSL = CELERY_REDIS_BACKEND_USE_SSL = {"ssl_cert_reqs": 0}
CELERY_RESULT_EXTENDED = CELERY_RESULT_BACKEND_ALWAYS_RETRY = True
CELERY_WORKER_SEND_TASK_EVENTS = CELERY_TASK_SEND_SENT_EVENT = True
CELERY_WORKER_HIJACK_ROOT_LOGGER = False
CELERY_WORKER_MAX_TASKS_PER_CHILD = 100
"""


def test_a_django_project_passes_its_check_and_only_its_worker_warns(tmp_path: Path) -> None:
    with closing(Site(tmp_path, "django")) as site:
        configure(site)
        with (site.path / "shop/tasks.py").open("a") as tasks:
            tasks.write("app.config_from_object('django.conf:settings', namespace='CELERY')")
        (site.path / "shop/settings.py").write_text(DJANGO_SETTINGS)
        (site.path / "shop/urls.py").write_text("urlpatterns = []")
        (site.path / "shop/__init__.py").write_text("from shop.tasks import app")
        site.environment["DJANGO_SETTINGS_MODULE"] = "shop.settings"

        status, output = site.run("django-admin", "check", "--fail-level", "WARNING")
        site.start("django-admin microos_worker")
        eventually(lambda: "have no effect" in site.log, "the worker has warned")

        assert (status, output) == (0, "System check identified no issues (0 silenced).\n")
        assert (
            site.script("import django; django.setup(); print(ship.delay().get(30))") == "shipped"
        )
        assert site.log.count("have no effect") == 1
        assert re.findall(r"- (\w+): ", site.log) == [
            *("broker_use_ssl", "task_send_sent_event", "worker_send_task_events")
        ]
