"""Run one of these with `python -m ledger.scripts NAME`."""

import os
import signal
import sys
from contextlib import suppress

import django

django.setup()

from django.apps import apps  # noqa: E402
from django.contrib.auth.models import Group  # noqa: E402
from django.db import connection, transaction  # noqa: E402

import microos  # noqa: E402
from ledger import tasks  # noqa: E402
from microos.integrations.django import enqueue_on_commit, node, publish_on_commit  # noqa: E402


def count():
    return apps.get_model("microos", "OutboxEntry").objects.using(ALIAS).count()


ALIAS = os.environ.get("ALIAS", "default")


def rows():
    print(count())


def autocommit():
    tasks.add_all("autocommit")


def cancel():
    """Nothing relays, so all of this happens to a task that is still in the outbox."""
    with transaction.atomic():
        result = tasks.theirs.enqueue("cancelled")
    result.refresh()
    assert (result.status, result.args) == ("READY", ["cancelled"])
    assert node.tasks.get(result.id).cancel()
    assert tasks.theirs.get_result(result.id).status == "FAILED"
    print(tasks.theirs.enqueue("kept").id)


def look_up():
    print(tasks.theirs.get_result(sys.argv[2]).status)


def crash():
    with transaction.atomic():
        Group.objects.create(name="first")  # On SQLite, this locks out all other connections.
        transaction.on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))
        tasks.add_all("crash")


def two_databases():
    with transaction.atomic(using="archive"):
        tasks.add_all("own")
        assert count() == 4
    with transaction.atomic():
        with transaction.atomic(using="archive"):
            tasks.add_all("both")
        assert count() == 4
    with transaction.atomic():
        with transaction.atomic(using="archive"):
            tasks.add_all("half")
        transaction.set_rollback(True)
    assert count() == 8


def backlog():
    with transaction.atomic():
        for number in range(300):
            enqueue_on_commit(tasks.ours, f"{number:10000}")


def reminders():
    with transaction.atomic():
        for number in range(300):
            enqueue_on_commit(tasks.ours, f"{number:10000}", id=f"r-{number}", delay=86_400)


def call_off():
    """Neither this process nor the task's has added a row."""
    by_script = node.tasks.get("r-299", tasks.ours).cancel()
    print(by_script, node.tasks.enqueue(tasks.call_off, "r-298").result())


def mistakes():
    with transaction.atomic():
        with suppress(microos.RejectedError):
            enqueue_on_commit(tasks.ours, 1)
            raise AssertionError("the argument has the wrong type")
        with suppress(TypeError):
            publish_on_commit(node.events.topic("entry.added", str), 1)
            raise AssertionError("the value has the wrong type")


def compare_tables():
    """Check that the migration has created what `outbox_table` would."""
    import sqlalchemy

    from microos.db._backends.sql_connections import SQLConnections
    from microos.integrations.django._database_url import database_url

    engine = SQLConnections(database_url(connection), 1, enables_wal=False).sqlalchemy_engine

    def describe():
        inspector = sqlalchemy.inspect(engine)
        name = "microos_event_outbox"
        columns = [
            (each["name"], str(each["type"]).replace("LONG", "MEDIUM"), each["nullable"])
            for each in inspector.get_columns(name)
        ]
        indexes = {
            each["name"]: (each["column_names"], condition(each.get("dialect_options", {})))
            for each in inspector.get_indexes(name)
        }
        return columns, indexes, inspector.get_pk_constraint(name)["constrained_columns"]

    def condition(options):
        text = "".join(str(value) for name, value in options.items() if name.endswith("_where"))
        return text.replace('"', "")

    migrated = describe()
    table = microos.db.outbox_table(sqlalchemy.MetaData())
    table.drop(engine)
    table.create(engine)
    assert migrated == describe(), (migrated, describe())
    assert len(migrated[1]) == 3


globals()[sys.argv[1]]()
