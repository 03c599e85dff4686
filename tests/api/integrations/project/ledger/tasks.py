"""Each task and handler appends its argument to the file `effects`."""

from django.conf import settings
from django.db import transaction

import microos
from microos.integrations.django import enqueue_on_commit, node, publish_on_commit

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

ledger = microos.Service("ledger")


def note(text):
    with (settings.BASE_DIR / "effects").open("a") as effects:
        effects.write(f"{text}\n")


@ledger.task
async def ours(name: str) -> None:
    note(f"{name}:ours")


@ledger.task
def call_off(id: str) -> bool:
    return node.tasks.get(id, ours).cancel()


@task
def theirs(name):
    note(name)
    return name


@ledger.on("entry.added", group="ledger", durable=True)
async def added(name: str) -> None:
    note(f"{name}:event")


def add_all(name):
    """Use each way into the outbox."""
    enqueue_on_commit(ours, name)
    enqueue_on_commit(theirs, f"{name}:on_commit")
    publish_on_commit("entry.added", name, key=name)
    return theirs.enqueue(f"{name}:theirs")


@task
def parent():
    with transaction.atomic():
        add_all("child")
    with transaction.atomic():
        add_all("child's rollback")
        transaction.set_rollback(True)
