"""Which cluster relays an application's outbox table, and lookups in unusual collations."""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import sqlalchemy as sa
import trio
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

import microos
from microos import blocking
from microos._base import limits
from microos._base.process import test_runs
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.local import runtime
from microos._node.internals import features_of
from microos._node.startup.recover import recover
from microos.db import outbox_table
from microos.db._outbox import owners as _outbox_owners
from microos.db._outbox.tasks import id_prefix
from microos.task import _handle
from tests.support.processes import TIMEOUT, eventually
from tests.support.servers.databases import running, running_standby

pytestmark = pytest.mark.slow

METADATA = sa.MetaData()
OUTBOX = outbox_table(METADATA)

remind = microos.remote("shop.remind", returns=None)


def on(*kinds: str) -> pytest.MarkDecorator:
    cases = [pytest.param(each, marks=[pytest.mark.srv] * (each != "sqlite")) for each in kinds]
    return pytest.mark.parametrize("engine", cases, indirect=True)


@pytest.fixture(autouse=True)
def _check_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_outbox_owners, "RETRY_INTERVAL", 0.1)
    monkeypatch.setattr(_outbox_owners, "CHECK_INTERVAL", 0.5)


@pytest.fixture
def _as_in_production(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the nodes claim tables, which those of a test never do."""
    monkeypatch.setattr(runtime, "current_test_run", lambda: None)


@pytest.fixture
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> sa.Engine:
    """The engine of an administrator, on a new database with the outbox table."""
    kind = getattr(request, "param", "sqlite")
    url = sa.make_url(f"sqlite:///{tmp_path}/app.db")
    if kind != "sqlite":
        driver = "mysql+pymysql" if kind == "mariadb" else "postgresql+psycopg"
        url = sa.make_url(request.getfixturevalue(kind)).set(drivername=driver)
        name = f"app_{uuid4().hex[:8]}"
        run(sa.create_engine(url, poolclass=sa.NullPool), f"CREATE DATABASE {name}")
        url = url.set(database=name)
    # SQLAlchemy can't reflect types under this setting. The relay doesn't see `connect_args`.
    is_postgresql = url.get_backend_name() == "postgresql"
    options = {"options": "-c quote_all_identifiers=off"} if is_postgresql else {}
    engine = sa.create_engine(url, poolclass=sa.NullPool, connect_args=options)
    METADATA.create_all(engine)
    return engine


def run(engine: sa.Engine, *statements: str) -> None:
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def rows(engine: sa.Engine) -> list[Any]:
    with engine.connect() as connection:
        return list(connection.execute(OUTBOX.select().order_by(OUTBOX.c.position)))


class Application:
    """A cluster of one node that has opened the outbox."""

    def __init__(self, node: Any, engine: sa.Engine) -> None:
        node.wait_ready(TIMEOUT)
        self.node = node
        self.outbox = node.db.outbox(engine, OUTBOX)
        self._engine = engine

    def commit(self, id: str) -> None:
        with self._engine.begin() as connection:
            self.outbox.enqueue(connection, remind, id=id, delay=3600)
            self.outbox.publish(connection, "placed", id)

    def expect(self, *ids: str) -> None:
        """Wait until the cluster has exactly these tasks and events, and no row is waiting."""
        eventually(lambda: all(row.position < 0 for row in rows(self._engine)), "all are relayed")
        assert sorted(each.id for each in self.node.tasks.search(remind)) == list(ids)
        assert sorted(each.value for each in self.node.events.search("placed")) == list(ids)

    def advice(self) -> list[str]:
        findings = self.node.monitor.findings()
        return [each.advice for each in findings if each.check == "outbox_not_relayed"]

    def adopt(self) -> None:
        eventually(self.advice, "doctor reports the outbox")
        (name,) = re.findall(r"`microos db adopt (\S+)`", self.advice()[0])
        node = handle_of(self.node)
        front_ends_of(node).threads.run(features_of(node).outbox_owners.adopt(name, TIMEOUT))


@contextmanager
def application(engine: sa.Engine, **settings: Any) -> Iterator[Application]:
    chosen = microos.Settings.local(bind="127.0.0.1:0", **settings)
    with blocking.open(microos.Service("billing"), settings=chosen) as node:
        yield Application(node, engine)


def without_ddl(engine: sa.Engine) -> sa.Engine:
    """Return the engine of a new user, who may only read and change the table's rows."""
    user = f"user_{uuid4().hex[:8]}"
    password = "IDENTIFIED BY" if engine.name == "mysql" else "PASSWORD"
    run(
        engine,
        f"CREATE USER {user} {password} 'secret'",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON {OUTBOX.name} TO {user}",
    )
    if engine.name == "postgresql":
        run(engine, f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {user}")
    return sa.create_engine(engine.url.set(username=user, password="secret"), poolclass=sa.NullPool)


@pytest.mark.guarantee("databases", "Outboxes")
@on("sqlite", "postgresql", "unusual_postgresql", "mariadb")
@pytest.mark.parametrize("may_create_views", [True, False])
@pytest.mark.usefixtures("_as_in_production")
def test_only_the_owner_changes_rows_until_a_restored_cluster_adopts_the_table(
    engine: sa.Engine, tmp_path: Path, may_create_views: bool
) -> None:
    if not may_create_views and engine.name == "sqlite":
        pytest.skip("SQLite has no privileges")
    own = engine if may_create_views else without_ddl(engine)
    with application(own, data_dir=tmp_path / "first") as first:
        first.commit("a")
        first.expect("a")
        backup = first.node.backup()
    assert len(rows(engine)) == (0 if may_create_views and engine.name != "mysql" else 1)
    with engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), METADATA) == []

    with application(own, data_dir=tmp_path / "second") as second, application(own) as test:
        second.node.restore(backup)
        second.commit("b")
        committed = rows(engine)
        for other in (second, test):
            eventually(other.advice, "doctor reports the outbox")
            handle = other.node.tasks.get("b")
            with pytest.raises(microos.UnavailableError, match="belongs to another cluster"):
                handle.cancel()
            with pytest.raises(microos.UnavailableError, match="belongs to another cluster"):
                handle.reschedule(delay=0)
        assert rows(engine) == committed

        with application(own, data_dir=tmp_path / "first") as first:
            first.expect("a", "b")
            second.adopt()
            first.commit("c")
            second.expect("a", "c")
            first.expect("a", "b")
            eventually(first.advice, "the previous owner reports the outbox")
            assert second.advice() == []


@on("postgresql", "mariadb")
@pytest.mark.usefixtures("_as_in_production")
def test_a_user_with_grants_on_the_table_alone_sees_an_administrators_claim(
    engine: sa.Engine, tmp_path: Path
) -> None:
    with application(engine, data_dir=tmp_path / "first") as first:
        first.commit("a")
        first.expect("a")
    with application(without_ddl(engine), data_dir=tmp_path / "second") as second:
        second.commit("b")
        eventually(second.advice, "doctor reports the outbox")
    with application(engine, data_dir=tmp_path / "first") as first:
        first.expect("a", "b")


def test_a_test_claims_nothing_although_it_has_a_data_directory(
    engine: sa.Engine, tmp_path: Path
) -> None:
    for name in ("a", "b"):
        with application(engine, data_dir=tmp_path / name) as test:
            test.commit(name)
            test.expect(name)


@contextmanager
def outside_of_tests() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runtime, "current_test_run", lambda: None)
        yield


@pytest.mark.guarantee("databases", "Outboxes")
@on("sqlite", "postgresql", "unusual_postgresql", "mariadb")
def test_a_test_takes_only_its_own_rows_from_a_table_without_an_owner(
    engine: sa.Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_handle, "RELAY_GRACE", 0.0)
    with outside_of_tests(), application(engine, kv={"require_data_dir": True}) as stray:
        stray.commit("a")
    with monkeypatch.context() as other_run:
        other_run.setattr(test_runs, "_OWN_ORIGIN", test_runs._OWN_ORIGIN._replace(id="0" * 8))
        with application(engine, kv={"require_data_dir": True}) as stray:
            stray.commit("b")
    waiting = rows(engine)

    with application(engine) as test:
        test.commit("c")
        eventually(lambda: len(rows(engine)) <= len(waiting), "the test's rows are relayed")
        assert [each.id for each in test.node.tasks.search(remind)] == ["c"]
        assert [each.value for each in test.node.events.search("placed")] == ["c"]
        with pytest.raises(microos.RejectedError):
            test.node.tasks.get("a").status()
    assert rows(engine) == waiting

    with outside_of_tests(), application(engine, data_dir=tmp_path / "data") as upgraded:
        upgraded.expect("a", "b")


def test_a_test_takes_only_its_own_rows_from_a_served_database(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DB_PAGE_MAX", 2)  # The others' rows fill more than a page.

    def place(node: Any, *ids: str) -> None:
        node.db.serve("shop", str(engine.url))
        for id in ids:
            node.db.table("orders", str, database="shop").put(id, id, publish={"placed": id})

    with outside_of_tests(), application(engine, kv={"require_data_dir": True}) as stray:
        place(stray.node, "a", "b", "c")
    with application(engine) as test:
        place(test.node, "d")
        outbox = test.node.db.table("microos_outbox", database="shop")
        eventually(lambda: outbox.count() <= 3, "the test's row is relayed")
        assert [each.value for each in test.node.events.search("placed")] == ["d"]
        assert outbox.count() == 3


@pytest.mark.guarantee("databases", "Outboxes")
@on("sqlite", "postgresql", "mariadb")
def test_an_application_that_waives_data_directories_keeps_its_table(
    engine: sa.Engine, tmp_path: Path
) -> None:
    waiver = {"require_data_dir": False}
    with outside_of_tests(), application(engine, kv=waiver) as before:
        before.commit("a")
        before.expect("a")

    # Each of these has read the same waiver in the project's settings.
    with ExitStack() as stack:
        others = [stack.enter_context(application(engine, kv=waiver))]
        with outside_of_tests():
            for settings in ({"data_dir": tmp_path / "dev"}, {"cluster": "staging"}):
                others.append(stack.enter_context(application(engine, kv=waiver, **settings)))
        others[0].commit("b")
        for other in others:
            eventually(other.advice, "doctor reports the outbox")

    with outside_of_tests(), application(engine, kv=waiver) as after:
        after.expect("b")


def test_a_test_is_told_to_leave_the_applications_database(
    engine: sa.Engine, tmp_path: Path
) -> None:
    with outside_of_tests(), application(engine, data_dir=tmp_path / "data") as owner:
        owner.commit("a")
        owner.expect("a")
    with application(engine) as test:
        eventually(test.advice, "doctor reports the outbox")
        assert "a database of its own" in test.advice()[0]


@on("sqlite", "postgresql", "mariadb")
@pytest.mark.usefixtures("_as_in_production")
def test_an_adoption_without_data_directories_outlasts_a_restart(
    engine: sa.Engine, tmp_path: Path
) -> None:
    with application(engine, data_dir=tmp_path / "data") as owner:
        owner.commit("a")
        owner.expect("a")
    with application(engine, kv={"require_data_dir": False}) as before:
        before.commit("b")
        before.adopt()
        before.expect("b")
    with application(engine, kv={"require_data_dir": False}) as after:
        after.commit("c")
        after.expect("c")


def test_a_cluster_without_data_directories_claims_nothing(engine: sa.Engine) -> None:
    with outside_of_tests(), application(engine, kv={"require_data_dir": True}) as stray:
        stray.commit("a")
        eventually(stray.advice, "doctor reports the outbox")
        assert "MICROOS_DATA_DIR" in stray.advice()[0]
    with outside_of_tests(), application(engine, kv={"require_data_dir": False}) as waived:
        waived.expect("a")


@pytest.mark.usefixtures("_as_in_production")
def test_a_recovered_cluster_keeps_its_table(engine: sa.Engine, tmp_path: Path) -> None:
    with application(engine, data_dir=tmp_path / "data") as before:
        before.commit("a")
        before.expect("a")

    trio.run(partial(recover, tmp_path / "data", confirmed=True))

    with application(engine, data_dir=tmp_path / "data") as after:
        after.commit("b")
        after.expect("a", "b")


@on("sqlite", "postgresql", "mariadb")
@pytest.mark.usefixtures("_as_in_production")
def test_a_table_that_is_created_again_has_no_owner(engine: sa.Engine, tmp_path: Path) -> None:
    for name in ("a", "b"):
        with application(engine, data_dir=tmp_path / name) as test:
            test.commit(name)
            test.expect(name)
        METADATA.drop_all(engine)
        METADATA.create_all(engine)


@on("postgresql")
@pytest.mark.parametrize("locale", ["da", "cy", "en-u-kn"])
def test_a_waiting_task_is_found_in_any_collation(
    engine: sa.Engine, locale: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_handle, "RELAY_GRACE", 0.0)  # Each lookup would wait for the relay.
    run(
        engine,
        f"CREATE COLLATION unusual (provider = icu, locale = '{locale}')",
        f"ALTER TABLE {OUTBOX.name} ALTER id TYPE varchar(32) COLLATE unusual",
    )
    # The trouble is where the prefix of a row's ID meets its random part.
    by_last_digit = {id_prefix(str(number))[-1]: str(number) for number in range(200)}
    with application(engine, kv={"require_data_dir": True}) as stray:  # It relays nothing.
        with engine.begin() as connection:
            ids = list(by_last_digit.values())
            stray.outbox.enqueue_many(connection, remind, [()] * len(ids), ids=ids, delay=3600)
        for rest in ("aa", "ab", "d0", "ff", "00", "99"):
            run(engine, f"UPDATE {OUTBOX.name} SET id = overlay(id placing '{rest}' from 13)")
            assert {stray.node.tasks.get(id).status().state for id in ids} == {"scheduled"}


@pytest.mark.parametrize("opens_first", ["test", "server"])
def test_a_server_that_joins_a_tests_cluster_is_part_of_its_run(
    engine: sa.Engine, opens_first: str
) -> None:
    with outside_of_tests(), application(engine, kv={"require_data_dir": True}) as stray:
        stray.commit("a")
    waiting = rows(engine)

    settings = microos.Settings.local(bind="127.0.0.1:0")
    with blocking.open(microos.Service("billing"), settings=settings) as node:
        if opens_first == "test":  # It then has the relay.
            Application(node, engine)
        with outside_of_tests(), application(engine, seeds=[str(node.address)]) as server:
            server.commit("b")
            eventually(lambda: len(rows(engine)) <= len(waiting), "the server's rows are relayed")
        assert [each.id for each in node.tasks.search(remind)] == ["b"]
        assert rows(engine) == waiting

    with application(engine) as later:
        later.commit("c")
        eventually(lambda: rows(engine) == waiting, "nobody has claimed the table")


@pytest.mark.srv
@pytest.mark.usefixtures("_as_in_production")
def test_a_former_primary_is_relayed_only_once_adopted(tmp_path: Path) -> None:
    def engine_of(url: str) -> sa.Engine:
        url = url.replace("postgresql:", "postgresql+psycopg:")
        return sa.create_engine(url, poolclass=sa.NullPool)

    def rejected_names() -> list[str]:
        texts = [str(each) for each in app.node.monitor.findings()]
        return re.findall(r"former primary.*`microos db adopt (\S+)`", "\n".join(texts))

    with running("postgresql") as old, running_standby(old) as new:
        first, second = engine_of(old.url), engine_of(new.url)
        hosts = [f"127.0.0.1:{each.url.port}" for each in (first, second)]
        both = first.url._replace(host=None, port=None).set(query={"host": hosts})
        METADATA.create_all(first)
        eventually(lambda: sa.inspect(second).has_table(OUTBOX.name), "the standby has the table")
        old.stop()
        run(second, "SELECT pg_promote()")

        with application(sa.create_engine(both, poolclass=sa.NullPool), data_dir=tmp_path) as app:
            app.commit("current")
            app.expect("current")
            old.start()
            new.stop()
            app.commit("outdated")

            eventually(rejected_names, "doctor reports the former primary")
            assert len([row for row in rows(first) if row.position >= 0]) == 2
            node = handle_of(app.node)
            adopt = features_of(node).outbox_owners.adopt(rejected_names()[0], TIMEOUT)
            front_ends_of(node).threads.run(adopt)
            app.expect("current", "outdated")
