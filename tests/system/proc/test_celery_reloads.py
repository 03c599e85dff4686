"""A reload moves Celery's tasks and schedule to the new release, and interrupts no task."""

import signal
from pathlib import Path

import pytest

from microos.testing import free_port
from tests.support.celery_sites import running_site
from tests.support.processes import TIMEOUT
from tests.system.proc.celery_django import use_django

pytestmark = [pytest.mark.proc, pytest.mark.slow]

TASKS = """
from microos.settings import _shutdown

_shutdown.DEFAULT_GRACE_PERIOD = float(os.environ.get("DEFAULT_GRACE_PERIOD", 1))

RELEASE = "one"

app.conf.beat_schedule = {"tick": {"task": "tasks.tick", "schedule": 0.5, "args": [RELEASE]}}

@app.task
def tick(scheduled_by):
    note("tick from", scheduled_by, "on", RELEASE)

@app.task
def report():
    note("report started on", RELEASE)
    wait_for("gate")
    time.sleep(3)
    note("report finished on", RELEASE)
"""

HOSTS = {
    "run": "microos run tasks:app",
    "run-workers": "microos run tasks:app --workers 2",
    "django": "python -m django microos_worker",
    "gunicorn": "gunicorn --bind 127.0.0.1:{port} django.core.wsgi:get_wsgi_application()",
}


@pytest.mark.parametrize("host", HOSTS)
def test_a_task_outlasts_a_reload_and_the_stop_after_it(tmp_path: Path, host: str) -> None:
    with running_site(tmp_path, TASKS) as site:
        if "django" in HOSTS[host]:
            use_django(site)
        command = HOSTS[host].format(port=free_port()).split()
        grace_period = "25" if host == "gunicorn" else "1"
        server = site.start(*command, CONCURRENCY="2", DEFAULT_GRACE_PERIOD=grace_period)
        site.wait_noted("tick from one on one")
        site.script("report.delay()")
        site.wait_noted("report started on one")

        module = site.path / "tasks.py"
        module.write_text(module.read_text().replace('"one"', '"two"') + "# The next release.\n")
        server.send_signal(signal.SIGHUP)
        site.wait_noted("tick from two on two", times=2)

        server.terminate()
        site.open_gate("gate")
        assert server.wait(TIMEOUT) == 0
        assert site.journal("report") == ["report started on one", "report finished on one"]
