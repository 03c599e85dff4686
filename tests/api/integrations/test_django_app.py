"""The Django app and the backend for `django.tasks`, in a project that has no glue code."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from django import VERSION

from tests.api.integrations.sites import Site
from tests.support.environments import environment_with
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

PROJECT = Path(__file__).with_name("project")

REQUIREMENTS = (
    *("microos[cli,cron,django,django-tasks]", "gunicorn", "uvicorn"),
    *("psycopg[binary,pool]", "pytest-django"),
)


def new_site(path: Path, template: Path) -> Site:
    shutil.copytree(template, path / "site")
    site = Site(path / "site", environment_with(*REQUIREMENTS))
    site.variables["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    return site


@pytest.fixture(scope="module")
def migrated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the project with a database, in which no node has run yet."""
    site = new_site(tmp_path_factory.mktemp("migrated"), PROJECT)
    site.run("python -m django migrate")
    assert not (site.path / "data").exists()
    return site.path


@pytest.fixture
def site(tmp_path: Path, migrated: Path) -> Iterator[Site]:
    with closing(new_site(tmp_path, migrated)) as site:
        yield site


def wait_for(site: Site, name: str) -> None:
    eventually((site.path / name).exists, f"a task creates the file {name}", timeout=4 * TIMEOUT)


def check_views(site: Site) -> None:
    """Check that requests are traced, and that each view gets the API that suits it."""
    trace = "a" * 32
    with site.client() as client:
        assert client.get("/sync").json() == 4
        assert client.get("/async").json() == [4, [0, 1], "RuntimeError"]
        client.post("/orders/7", headers={"traceparent": f"00-{trace}-{'1' * 16}-01"})

        expected = {"POST /orders/<int:number>", "orders.ship"}
        eventually(
            lambda: expected <= set(client.get(f"/traces/{trace}").json()),
            "the trace is complete",
            timeout=4 * TIMEOUT,
        )


@pytest.mark.parametrize(
    "server",
    [
        "gunicorn mysite.wsgi --workers 2",
        "gunicorn mysite.wsgi --workers 2 --preload",
        "uvicorn mysite.asgi:application",
        "uvicorn mysite.asgi:application --workers 2",
        "python -m django runserver",
        "python -m django microos_worker",
    ],
)
def test_a_server_serves_before_its_first_request_and_finishes_its_tasks(
    server: str, site: Site
) -> None:
    site.variables["TICKS"] = "1"
    process = site.start(server)
    wait_for(site, "ticked")

    report = json.loads(site.run("python -m django observer"))
    assert report == {"is_client": True, "is_worker": False, "has_master": False}
    wait_for(site, "lingering")
    site.stop(process)

    # The task went on only once its node was draining, and then used the database.
    wait_for(site, "lingered")
    assert "Traceback" not in site.log


def test_runserver_keeps_the_cache_across_a_reload_and_ctrl_c(site: Site) -> None:
    site.variables["DEBUG"] = "1"  # Django then reports its reloads.
    with site.client() as client:
        server = site.start("python -m django runserver")
        site.wait_ready()
        assert client.get("/visits").json() == 1

        def has_reloaded() -> bool:
            if "reloading" in site.log:
                return True
            (site.path / "orders/tasks.py").touch()  # The reloader may not be watching yet.
            return False

        eventually(has_reloaded, "the server notices the change", timeout=4 * TIMEOUT)
        eventually(
            lambda: site.log.count("Quit the server") == 2, "it is back", timeout=4 * TIMEOUT
        )
        assert client.get("/visits").json() == 2
        os.killpg(server.pid, signal.SIGINT)
        assert server.wait(2 * TIMEOUT) == 0

        site.start("python -m django runserver --noreload")
        site.wait_ready()
        assert client.get("/visits").json() == 3
    assert "Traceback" not in site.log


def test_dev_serves_the_project_and_traces_its_queries(site: Site) -> None:
    site.variables["OPTIONS"] = '{"TRACE": {"INSTRUMENT": true}}'
    assert "requires the `otel` extra" in site.run("python -m django check", status=1)
    extras = "microos[cli,cron,dev,django,django-tasks,http,otel]"
    site.variables |= environment_with(extras, "opentelemetry-instrumentation-sqlite3").variables
    site.run("python -m django migrate")
    app = f'{{ app = "mysite.wsgi:application", port = {site.address.partition(":")[2]} }}'
    site.write({"pyproject.toml": f"[tool.microos.dev]\napps = [{app}]"})
    site.variables["TICKS"] = "1"
    trace = "c" * 32

    dev = site.start("microos dev --console-port 0 --no-reload")
    eventually(lambda: "ready in" in site.log, "the project is ready", timeout=4 * TIMEOUT)
    wait_for(site, "ticked")
    with site.client() as client:
        client.post("/orders/7", headers={"traceparent": f"00-{trace}-{'1' * 16}-01"})
        wait_for(site, "shipped")
        # The view begins a transaction, and the task's child process inserts a row.
        expected = {"BEGIN", "INSERT"}
        eventually(
            lambda: expected <= set(client.get(f"/traces/{trace}").json()),
            "the trace has the queries",
            timeout=4 * TIMEOUT,
        )
    site.stop(dev)

    assert "Traceback" not in site.log


def test_web_workers_can_leave_the_tasks_to_the_worker_command(site: Site) -> None:
    site.variables["OPTIONS"] = '{"SERVE": false}'
    site.start("gunicorn mysite.wsgi")
    site.wait_ready()

    with site.client() as client:
        assert client.get("/instances").json() == []
        client.post("/orders/7")
        worker = site.start("python -m django microos_worker --tasks ship,bulk.mail")
        wait_for(site, "shipped")
        assert len(client.get("/instances").json()) == 1
    site.stop(worker)

    assert worker.returncode == 0, site.log
    mistake = site.run("python -m django microos_worker --tasks ship,mail", status=1)
    assert "'mail' matches no task or queue" in mistake


def test_a_schedule_follows_the_time_zone_of_the_project_unless_it_names_one(site: Site) -> None:
    early = (
        "import microos\n"
        "early = microos.Service('early')\n"
        "@early.cron('0 3 * * *')\n"
        "def local(): ...\n"
        "@early.cron('0 3 * * *', timezone='UTC')\n"
        "def universal(): ...\n"
    )
    site.write({"mysite/__init__.py": early})  # This is imported even before the settings.
    site.variables |= {"TICKS": "1", "MICROOS_DATA_DIR": str(site.path / "data")}
    site.start("gunicorn mysite.wsgi")
    site.wait_ready()

    def time_zones() -> dict[str, str]:
        schedules = json.loads(site.run("microos task schedules --json"))
        return {each["name"]: each["timezone"] for each in schedules}

    expected = {"orders.tick": "Asia/Tokyo", "early.local": "Asia/Tokyo", "early.universal": "UTC"}
    eventually(lambda: time_zones() == expected, "the schedules are in force", timeout=4 * TIMEOUT)


def test_a_process_that_a_view_forks_serves_nothing(site: Site) -> None:
    site.start("gunicorn mysite.wsgi --preload")
    site.wait_ready()

    with site.client() as client:
        assert client.get("/fork").json() == 1


@pytest.mark.gate
def test_django_tasks_run_in_child_processes(site: Site) -> None:
    site.variables["OPTIONS"] = '{"TASK": {"PROCESSES": 1}}'
    site.start("gunicorn mysite.wsgi")
    site.wait_ready()

    assert "\nOK\n" in site.run("python -m django check_against_server BackendChecks")

    # The child is already running when a view imports this task.
    with site.client() as client:
        client.get("/late").raise_for_status()
    eventually((site.path / "touched").exists, "the task runs", timeout=4 * TIMEOUT)
    assert "workers don't import orders.late" in site.log


def test_django_tasks_wait_for_the_release_that_understands_them(site: Site) -> None:
    header = "from django.db.transaction import atomic\nfrom orders.tasks import task\n"
    old = "@task\ndef changed(): ...\n@task\n@atomic\ndef wrapped(): ...\n"
    new = old.replace("()", "(express=False)") + "@task\nasync def added(express): ...\n"
    script = """
from microos.integrations.django import node
from microos.testing import eventually
import release

def enqueue(task):
    return node.tasks.get(task.enqueue(express=True).id)

waiting = [enqueue(release.changed), enqueue(release.added)]
for handle in waiting:
    eventually(lambda: "no running worker" in handle.status().error, "it waits", timeout=100)
open("declined", "w").close()
for handle in waiting:
    handle.result(timeout=100)
    assert handle.status().attempts == 1
for handle in [enqueue(release.wrapped) for _ in range(4)]:
    handle.result(timeout=100)
"""
    site.write({"old/release.py": header + old, "new/release.py": header + new, "check.py": script})
    site.write({"orders/services.py": "import release"})
    site.variables["OPTIONS"] = '{"TASK": {"PROCESSES": 1}}'
    site.start("gunicorn mysite.wsgi --pythonpath old")
    site.wait_ready()

    check = site.start("python -m django shell --pythonpath new -c 'import check'")
    eventually((site.path / "declined").exists, "the old worker declines", timeout=100)
    site.start("python -m django microos_worker --pythonpath new")

    assert check.wait(200) == 0, site.log


def test_a_django_tasks_failures_neither_stop_nor_take_along_its_queue(site: Site) -> None:
    tasks = """
from orders.tasks import task

@task
def broken(padding): raise OSError("down")
@task
def flaky(): raise OSError("down")
@task
def stale(padding): raise KeyError("the order is gone")
"""
    script = """
import contextlib, re, subprocess
import microos
from microos.integrations.django import node
from microos.testing import eventually
from failing import broken, flaky, stale

def fail(task, *arguments):
    result = task.enqueue(*arguments)
    with contextlib.suppress(microos.RemoteError):
        node.tasks.get(result.id).result(timeout=100)
    result.refresh()
    assert result.status == "FAILED"
    return result

def run(command):
    command += " --node ./data"
    return subprocess.run(command.split(), capture_output=True, text=True).stdout

kept = fail(flaky)
for _ in range(12):
    assert fail(stale, "x" * 40_000).errors[0].exception_class is KeyError
try:
    for _ in range(12):
        fail(broken, "x" * 40_000)
except microos.LimitError as error:
    retry, delete = re.findall("`(.*?)`", str(error))
fail(flaky)

eventually(lambda: delete in " ".join(run("microos doctor").split()), "doctor agrees", timeout=30)
assert "changed" in run(delete + " --yes")
fail(broken, "x" * 40_000)
kept.refresh()
assert kept.status == "FAILED"
"""
    settings = (site.path / "mysite/settings.py").read_text()
    settings += 'TASKS["default"]["OPTIONS"] = {"RAISES": [LookupError]}\n'
    site.write({"failing.py": tasks, "check.py": script, "mysite/settings.py": settings})
    site.write({"orders/services.py": "import failing"})
    site.variables["OPTIONS"] = '{"TASK": {"PROCESSES": 1, "QUOTA": 1048576}}'
    site.start("gunicorn mysite.wsgi")
    site.wait_ready()

    site.run("python -m django shell -c 'import check'")


@pytest.mark.parametrize("database", ["pool", "persistent"])
def test_handlers_and_tasks_give_their_connections_back(
    database: str, site: Site, postgresql: str
) -> None:
    site.use_postgresql(postgresql)
    site.variables["DATABASE"] = database
    site.start("gunicorn mysite.wsgi")
    site.wait_ready()

    assert "\nOK\n" in site.run("python -m django check_against_server ConnectionChecks")
    assert "Traceback" not in site.log


@pytest.mark.parametrize("database", ["pool", "persistent"])
def test_forked_workers_inherit_no_connection_from_the_system_checks(
    database: str, site: Site, postgresql: str
) -> None:
    site.use_postgresql(postgresql)
    site.variables |= {"DATABASE": database, "QUERY_ON_IMPORT": "1"}
    site.start("gunicorn mysite.wsgi --preload")
    site.wait_ready()

    # The task runner imports the project too, sooner or later.
    imported = {path.name for path in site.path.glob("imported-*")}
    with site.client() as client:
        used = {f"imported-{client.get('/backend').json()}" for _ in range(3)}
    assert imported
    assert imported.isdisjoint(used)


def test_tests_get_a_private_cluster_however_they_are_launched(site: Site) -> None:
    site.start("gunicorn mysite.wsgi")
    site.wait_ready()
    remember = "from django.core.cache import cache; print(cache.get_or_set('owner', 'server'))"
    site.run(f'python -m django shell -c "{remember}"')

    assert "\nOK\n" in site.run("python -m django test orders.tests --parallel 2")
    assert " passed" in site.run("python -m pytest -q -p no:cacheprovider orders/tests.py")

    show = "from django.core.cache import cache; print(cache.get('owner'))"
    assert site.run(f'python -m django shell -v 0 -c "{show}"') == "server\n"


def test_without_a_data_directory_a_command_finds_the_server_or_fails(site: Site) -> None:
    site.variables["OPTIONS"] = '{"DATA_DIR": null}'
    show = "from django.core.cache import cache; print(cache.get('visits'))"
    command = f'python -m django shell -v 0 -c "{show}"'

    assert "NoMemberError" in site.run(command, status=1)
    site.start("gunicorn mysite.wsgi")
    site.wait_ready()
    with site.client() as client:
        client.get("/visits")
    assert site.run(command) == "1\n"


def test_a_wsgi_server_runs_what_was_enqueued_while_it_was_stopped_and_serves_views(
    site: Site,
) -> None:
    enqueue = "import orders.tasks as t; t.node.tasks.enqueue(t.ship, 6)"

    site.run(f'python -m django shell -c "{enqueue}"')
    assert not (site.path / "shipped").exists()
    site.start("gunicorn mysite.wsgi")

    wait_for(site, "shipped")
    site.wait_ready()
    check_views(site)


MOUNTED = """
from starlette.applications import Starlette
from microos.integrations.starlette import install
from mysite.asgi import application as site
from orders.tasks import orders

application = Starlette()
application.mount("/", site)
install(application, orders)
"""


@pytest.mark.parametrize("name", ["application", "site"])
def test_a_process_that_also_imports_starlette_has_one_node(name: str, site: Site) -> None:
    site.variables |= environment_with(*REQUIREMENTS, "microos[http]").variables
    site.write({"mounted.py": MOUNTED})
    site.start(f"uvicorn mounted:{name}")
    site.wait_ready()

    with site.client() as client:
        assert len(client.get("/instances").json()) == 1
    if name == "site":  # This is Django's own ASGI application.
        check_views(site)
    assert "Traceback" not in site.log


LAZY = "import microos.blocking\nnode = microos.blocking.lazy()\n"
DUPLICATE = "import microos\nduplicate = microos.Service('orders')\n"


def test_mistakes_fail_the_system_check_and_the_startup(site: Site) -> None:
    site.variables["OPTIONS"] = '{"DATADIR": "data", "RPC": {"TIMEOUT": "soon"}}'
    site.write({"orders/services.py": LAZY + DUPLICATE})

    for output in (
        site.run("python -m django check", status=1),
        site.run("python -m django microos_worker", status=1),
        site.run(f"gunicorn mysite.wsgi --bind {site.address}", status=3),
    ):
        assert "did you mean data_dir?" in output
        assert "rpc.timeout" in output
        assert "both create a service 'orders'" in output
        assert "Use microos.integrations.django.node" in output


def test_the_tasks_backend_names_a_wrong_option_and_a_missing_extra(site: Site) -> None:
    site.variables["TASK_OPTIONS"] = '{"RETRIES": 3}'
    assert "choose from ATTEMPTS" in site.run("python -m django check", status=1)
    site.variables["TASK_OPTIONS"] = '{"RETRY_ON": ["OSError"]}'
    assert "set ATTEMPTS too" in site.run("python -m django check", status=1)

    if VERSION < (6, 0):  # Later versions need no backport.
        site.variables |= environment_with("microos[cron,django]").variables
        site.write({"orders/tasks.py": "", "mysite/urls.py": "urlpatterns = []"})
        assert "requires the `django-tasks` extra" in site.run("python -m django check", status=1)
