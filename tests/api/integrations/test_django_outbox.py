"""Tasks and events that commit with the transactions of Django's ORM."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest

from microos._hosting.workers.siblings import live_processes
from tests.api.integrations.sites import Site
from tests.support.environments import environment_with
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.support.servers.databases import running, running_pgbouncer

pytestmark = [pytest.mark.proc, pytest.mark.slow]

PROJECT = Path(__file__).with_name("project")

WITHOUT_SQL = ("microos[django,django-tasks]", "gunicorn", "uvicorn")
REQUIREMENTS = (*WITHOUT_SQL, "microos[mysql,postgresql]", "psycopg[binary,pool]")

WORKER = "python -m django microos_worker"
GUNICORN = "gunicorn mysite.wsgi --workers 2 --preload"
POSTGRESQL = "django.db.backends.postgresql"

HOST = """
from django.core.asgi import get_asgi_application
from fastapi import FastAPI
from microos.integrations.fastapi import install

site = get_asgi_application()
from ledger.tasks import ledger

app = FastAPI()
install(app, ledger)
app.mount("/site", site)
"""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    shutil.copytree(PROJECT, tmp_path / "site")
    with closing(Site(tmp_path / "site", environment_with(*REQUIREMENTS))) as site:
        site.variables["DJANGO_SETTINGS_MODULE"] = "ledger.settings"
        yield site


def entry_for(url: str, engine: str = POSTGRESQL, **changes: Any) -> dict[str, Any]:
    parts = urlsplit(url)
    login = {"USER": parts.username, "PASSWORD": parts.password or ""}
    return {"ENGINE": engine, "HOST": parts.hostname, "PORT": parts.port, **login, **changes}


@pytest.fixture
def database(request: pytest.FixtureRequest, site: Site) -> Iterator[None]:
    """Give the site an empty database of the kind that the test's parameter names."""
    name = f"ledger_{os.urandom(4).hex()}"
    entry = None
    with ExitStack() as stack:
        if request.param == "mariadb":
            url = request.getfixturevalue("mariadb")
            entry = entry_for(url, "django.db.backends.mysql", NAME=name)
            login = {key.lower(): entry[key] for key in ("HOST", "PORT", "USER", "PASSWORD")}
            with pymysql.connect(**login) as connection:
                connection.query(f"CREATE DATABASE {name}")
        elif request.param != "sqlite":
            url = request.getfixturevalue("postgresql")
            with psycopg.connect(url, autocommit=True) as admin:
                admin.execute(f"CREATE DATABASE {name}")
            if request.param == "pgbouncer":
                # If we made a query of our own during a transaction, it would wait forever.
                url = stack.enter_context(running_pgbouncer(url, "default_pool_size = 1")).url
            entry = entry_for(url, NAME=name, DISABLE_SERVER_SIDE_CURSORS=True)
        site.variables["DATABASE"] = json.dumps(entry)
        yield


def on(*kinds: str) -> pytest.MarkDecorator:
    cases = [pytest.param(each, marks=[pytest.mark.srv] * (each != "sqlite")) for each in kinds]
    return pytest.mark.parametrize("database", cases, indirect=True)


def all_of(*names: str) -> list[str]:
    return [f"{name}:{way}" for name in names for way in ("ours", "on_commit", "event", "theirs")]


def rows(site: Site) -> int:
    return int(site.run("python -m ledger.scripts rows"))


def effects(site: Site) -> list[str]:
    path = site.path / "effects"
    return sorted(path.read_text().splitlines()) if path.exists() else []


def expect(site: Site, expected: list[str]) -> None:
    """Check that exactly these tasks and handlers run."""
    try:
        eventually(lambda: set(expected) <= set(effects(site)), "all run", timeout=4 * TIMEOUT)
    except AssertionError as error:
        error.add_note(f"{effects(site)}\n{site.log}")
        raise
    eventually(lambda: rows(site) == 0, "the outbox is empty", timeout=4 * TIMEOUT)
    assert effects(site) == sorted(expected)


@pytest.mark.usefixtures("database")
@on("sqlite", "postgresql", "pgbouncer", "mariadb")
def test_what_has_committed_survives_a_crash_and_what_has_not_is_dropped(site: Site) -> None:
    site.run("python -m django migrate")

    # The script is killed right after its commit, and no server runs that could relay.
    site.run("exec python -m ledger.scripts crash", status=-signal.SIGKILL)
    assert rows(site) == 4

    site.start(GUNICORN)
    expect(site, all_of("crash"))  # The server hasn't had a single request.
    with site.client() as client:
        assert client.get("/fail").status_code == 500
        assert client.get("/succeed").status_code == 200
        assert client.get("/asynchronous").status_code == 200
        assert client.get("/later").json() == ["READY", ["tomorrow"], 7, True]
    site.run("python -m ledger.scripts mistakes && python -m ledger.scripts autocommit")

    expect(site, [*all_of("crash", "request", "child", "autocommit"), "async"])


@pytest.mark.usefixtures("database")
@on("sqlite", "postgresql", "mariadb")
def test_the_migration_creates_the_same_table_as_sqlalchemy(site: Site) -> None:
    assert "WARNINGS" not in site.run("python -m django migrate")

    site.run("python -m django makemigrations --check && python -m ledger.scripts compare_tables")


@pytest.mark.usefixtures("database")
@on("sqlite", "postgresql", "mariadb")
def test_a_missing_migration_is_an_error_that_names_the_command(site: Site) -> None:
    site.run("python -m django check && python -m django shell -c pass")

    for command in (WORKER, "python -m ledger.scripts autocommit"):
        output = site.run(command, status=1)
        assert "run `python manage.py migrate microos`" in output.splitlines()[-1]


def test_a_project_without_the_setting_has_no_migration_and_publishes_on_commit(site: Site) -> None:
    site.variables |= environment_with(*WITHOUT_SQL).variables
    assert "requires the `sql` extra" in site.run("python -m django check", status=1)
    site.variables["OPTIONS"] = '{"OUTBOX": "missing"}'
    assert "expected True or a key of DATABASES" in site.run("python -m django check", status=1)
    site.variables["OPTIONS"] = '{"OUTBOX": false}'

    assert "microos" not in site.run("python -m django migrate")

    site.run("python -m django makemigrations --check")
    site.start("uvicorn mysite.asgi:application")
    site.wait_ready()
    site.run("python -m ledger.scripts mistakes")
    with site.client() as client:
        assert client.get("/fail").status_code == 500
        assert client.get("/succeed").status_code == 200
    eventually(lambda: "request:event" in effects(site), "it is handled", timeout=4 * TIMEOUT)
    assert [each for each in effects(site) if "event" in each and "child" not in each] == [
        "request:event"
    ]


def test_the_outbox_may_be_in_any_database_and_waits_for_the_others(site: Site) -> None:
    site.variables |= {"OPTIONS": '{"OUTBOX": "archive", "SERVE": false}', "ALIAS": "archive"}
    site.run("python -m django migrate --database archive")

    assert "a crash in between" in site.run("python -m ledger.scripts two_databases")

    site.start(WORKER)
    expect(site, all_of("own", "both"))


def test_a_backlog_beyond_the_quota_waits_in_the_database(site: Site) -> None:
    site.variables["OPTIONS"] = '{"SERVE": false, "TASK": {"QUOTA": 2000000}}'
    site.run("python -m django migrate && python -m ledger.scripts backlog")

    site.start("uvicorn mysite.asgi:application")  # It relays, but runs no tasks.
    eventually(lambda: rows(site) < 300, "the queue fills", timeout=4 * TIMEOUT)
    assert rows(site) > 100

    site.start(WORKER)
    eventually(lambda: len(effects(site)) == 300, "all of them run", timeout=8 * TIMEOUT)


@pytest.mark.srv
def test_the_relay_connects_as_django_does(site: Site, postgresql: str) -> None:
    name = f"ledger_{os.urandom(4).hex()}"
    password = "p@ss/w:rd%20?#"
    with psycopg.connect(postgresql, autocommit=True) as admin:
        admin.execute(f'CREATE ROLE "{name} owner"')
        admin.execute(f"CREATE ROLE {name} LOGIN NOINHERIT PASSWORD '{password}'")
        admin.execute(f'GRANT "{name} owner" TO {name}')
        admin.execute(f"CREATE DATABASE {name}")
    with psycopg.connect(postgresql, dbname=name, autocommit=True) as admin:
        admin.execute(f'CREATE SCHEMA shop AUTHORIZATION "{name} owner"')
    parts = urlsplit(postgresql)
    site.write({"services": f"[shop]\nhost={parts.hostname}\nport={parts.port}\ndbname={name}\n"})
    options = {
        "service": "shop",
        "sslmode": "prefer",
        "options": "-c search_path=shop",
        "assume_role": f"{name} owner",
        "isolation_level": 3,
        "server_side_binding": True,
    }
    entry = {"ENGINE": POSTGRESQL, "USER": name, "PASSWORD": password, "OPTIONS": options}
    site.variables |= {"DATABASE": json.dumps(entry), "PGSERVICEFILE": str(site.path / "services")}
    site.run("python -m django migrate && python -m ledger.scripts autocommit")

    site.start(WORKER)

    expect(site, all_of("autocommit"))


@pytest.mark.srv
def test_the_relay_assumes_the_role_behind_pgbouncer(site: Site, postgresql: str) -> None:
    name = f"ledger_{os.urandom(4).hex()}"
    with psycopg.connect(postgresql, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {name}")
        admin.execute(f"CREATE DATABASE {name} OWNER {name}")
    with running_pgbouncer(postgresql, "pool_mode = session") as pooler:
        entry = entry_for(pooler.url, NAME=name, OPTIONS={"assume_role": name})
        site.variables["DATABASE"] = json.dumps(entry)
        site.run("python -m django migrate && python -m ledger.scripts autocommit")

        site.start(WORKER)

        eventually(lambda: "is ready" in site.log, "the worker starts", timeout=4 * TIMEOUT)
        assert "engine_unavailable" not in site.log
        expect(site, all_of("autocommit"))


@pytest.mark.srv
def test_the_relay_uses_a_unix_socket_and_ignores_the_pool(site: Site) -> None:
    with TemporaryDirectory(suffix=":region:shop") as sockets:
        Path(sockets).chmod(0o777)  # The server may run as another user.
        with running("postgresql", "-k", sockets) as server:
            options = {"pool": {"min_size": 1}}
            entry = entry_for(server.url, NAME="postgres", HOST=sockets, OPTIONS=options)
            site.variables["DATABASE"] = json.dumps(entry)
            site.run("python -m django migrate && python -m ledger.scripts autocommit")

            site.start(WORKER)

            expect(site, all_of("autocommit"))


def test_a_result_is_known_while_no_relay_runs(site: Site) -> None:
    site.run("python -m django migrate")
    worker = site.start(WORKER)  # A script only takes rows into a cluster that has served before.
    eventually(lambda: "is ready" in site.log, "the worker starts", timeout=4 * TIMEOUT)
    site.stop(worker)

    result_id = site.run("python -m ledger.scripts cancel").strip()

    assert site.run(f"python -m ledger.scripts look_up {result_id}") == "READY\n"
    site.start(WORKER)
    expect(site, ["kept"])


def test_scripts_and_tasks_can_cancel_a_reminder_that_waits_in_the_table(site: Site) -> None:
    site.variables["OPTIONS"] = '{"TASK": {"QUOTA": 2000000}}'
    site.run("python -m django migrate && python -m ledger.scripts reminders")
    site.start(WORKER)
    eventually(lambda: rows(site) < 300, "the queue fills", timeout=4 * TIMEOUT)

    assert site.run("python -m ledger.scripts call_off") == "True True\n"


def test_adding_rows_needs_no_quorum(site: Site) -> None:
    site.run("python -m django migrate")
    site.start(GUNICORN)
    site.wait_ready()
    (member,) = [each for each in live_processes(site.path / "data") if each.is_member]

    os.kill(member.pid, signal.SIGSTOP)
    try:
        with site.client() as client:
            assert client.get("/succeed").status_code == 200
        assert rows(site) == 5
    finally:
        os.kill(member.pid, signal.SIGCONT)

    expect(site, all_of("request", "child"))


def test_a_site_that_is_mounted_in_another_application_relays_too(site: Site) -> None:
    site.variables |= environment_with(*REQUIREMENTS, "microos[fastapi]").variables
    site.variables["MICROOS_DATA_DIR"] = str(site.path / "data")
    site.write({"host.py": HOST})
    site.run("python -m django migrate")
    site.start("uvicorn host:app")
    site.wait_ready()

    with site.client() as client:
        assert client.get("/site/succeed").status_code == 200

    expected = {"request:ours", "request:event"}
    eventually(lambda: expected <= set(effects(site)), "they run", timeout=4 * TIMEOUT)


def test_a_server_starts_while_the_database_is_down(site: Site) -> None:
    entry = entry_for(f"postgresql://shop:secret@127.0.0.1:{free_port()}", NAME="shop")
    site.variables["DATABASE"] = json.dumps(entry)

    site.start(WORKER)

    eventually(lambda: "is ready" in site.log, "the worker starts", timeout=4 * TIMEOUT)


def test_an_unsupported_database_fails_the_system_check(site: Site) -> None:
    site.variables["DATABASE"] = '{"ENGINE": "django.db.backends.dummy"}'

    assert "the outbox needs PostgreSQL" in site.run("python -m django check", status=1)


@pytest.mark.usefixtures("database")
@on("sqlite", "postgresql")
def test_a_test_run_leaves_the_real_outbox_alone(site: Site) -> None:
    site.run("python -m django migrate && python -m ledger.scripts autocommit")

    assert "Ran 3 tests" in site.run("python -m django test ledger")

    assert rows(site) == 4


def test_the_system_check_warns_if_the_relay_would_fail_sqlite_transactions(site: Site) -> None:
    site.variables["DATABASE"] = '{"ENGINE": "django.db.backends.sqlite3", "NAME": "plain"}'

    assert '"transaction_mode": "IMMEDIATE"' in site.run("python -m django check")


@pytest.mark.usefixtures("database")
@on("sqlite", "postgresql", "mariadb")
def test_rows_that_are_left_when_the_outbox_is_turned_off_are_reported(site: Site) -> None:
    site.run("python -m django migrate")
    site.variables["OPTIONS"] = '{"OUTBOX": false}'
    assert "microos.W004" not in site.run("python -m django migrate")
    site.run("OPTIONS={} python -m ledger.scripts autocommit")

    assert "microos.W004" in site.run("python -m django migrate")
    site.start(WORKER)
    doctor = "MICROOS_NODE=./data microos doctor || true"
    eventually(lambda: 'set MICROOS["OUTBOX"]' in site.run(doctor), "doctor reports the rows")
