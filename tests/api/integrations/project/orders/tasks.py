import asyncio
import math
import multiprocessing
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import patch

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.core.cache import cache
from django.db import connection

import microos
from microos._kernel.writes.queue import WriteQueue
from microos._node.internals import features_of
from microos.integrations.django import node

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task

orders = microos.Service("orders")


@orders.task
def ship(number):
    Group.objects.create(name=f"shipped {number}")
    Path("shipped").touch()


@orders.rpc
def double(number: int) -> int:
    return 2 * number


@orders.rpc
async def count_to(limit: int) -> AsyncIterator[int]:
    for number in range(limit):
        yield number


if "TICKS" in os.environ:

    @orders.cron("* * * * * *", executor="thread")
    def tick() -> None:
        Path("ticked").touch()

    warmup = microos.Service("warmup")

    @warmup.lifespan
    def use_the_opening_node() -> Iterator[None]:
        assert node.name == microos.current_node().name
        yield


@orders.task
async def linger() -> None:
    Path("lingering").touch()
    members = features_of(microos.current_node()).kernel.members
    while members.shutdown_started_at == math.inf:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await Group.objects.acreate(name="lingered")
    # Unlike `sync_to_async`, this doesn't tell the thread which node runs the task.
    name = await asyncio.get_running_loop().run_in_executor(None, lambda: node.name)
    assert name == microos.current_node().name
    Path("lingered").touch()


def backend_pid() -> int:
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid(), pg_sleep(0.05)")
        return cursor.fetchone()[0]


@orders.task(attempts=1)
def query_in_child() -> int:
    return backend_pid()


@orders.task(attempts=1, executor="thread")
def query_in_thread() -> int:
    return backend_pid()


@orders.task(attempts=1)
async def query_in_loop() -> int:
    return await sync_to_async(backend_pid)()


@orders.rpc
def query_and_fail() -> None:
    backend_pid()
    raise microos.RejectedError("no")


@orders.task
def group_names() -> list[str]:
    return sorted(Group.objects.values_list("name", flat=True))


@orders.task
async def add_group(name: str) -> None:
    await Group.objects.acreate(name=name)


@orders.task
def add_groups(names: list[str], more: list[str]) -> None:
    Group.objects.create(name=" ".join(sorted({*names, *more})))


@orders.task(global_concurrency=1)
def add_pages(count: int) -> None:
    if count > 1:
        node.tasks.enqueue(add_pages, count - 1)
    Group.objects.create(name=f"page {count}")


@orders.task(global_concurrency=1)
def fetch_page(number: int) -> None:
    node.tasks.enqueue(parse_page, number)


@orders.task(global_concurrency=1)
def parse_page(number: int) -> None:
    if number > 1:
        node.tasks.enqueue(fetch_page, number - 1)
    Group.objects.create(name=f"page {number}")


# The tasks of `django.tasks`.


class DeclinedError(Exception):
    pass


@task
def describe(*args, **kwargs):
    is_child = "microos._hosting.task_process" in sys.modules
    has_urls = "mysite.urls" in sys.modules
    return {"args": args, "kwargs": kwargs, "is_child": is_child, "urls": has_urls}


@task(queue_name="bulk.mail")
async def count_groups():
    return await Group.objects.acount()


@task
def double_in_both_ways():
    async def in_loop():
        return await microos.current_node().call(double, 2)

    return [microos.current_node().call(double, 1), async_to_sync(in_loop)()]


@task
def write_while_shed():
    def shed_twice():
        rejections = [microos.OverloadedError("full", reason="shed") for _ in range(2)]
        return patch.object(WriteQueue, "_enter", side_effect=[*rejections, True])

    async def in_loop():
        await microos.current_node().config.set("shed", 2)

    with shed_twice():
        microos.current_node().config.set("shed", 1)
    with shed_twice():
        async_to_sync(in_loop)()


def read_cache(key):
    return cache.get(key)


@task
def read_cache_in_a_fork():
    cache.set("colour", "red")
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return [pool.apply(read_cache, ["colour"]), read_cache("colour")]


@task
def decline():
    raise DeclinedError("no funds")


def create_group(name: str) -> int:
    return Group.objects.create(name=name).pk


@task
def rename_group(old, *, new):
    Group.objects.filter(name=old).update(name=new)


@task
def book():
    current = microos.current_task()
    current.on_failure("apologize", add_group, "sorry")
    current.on_failure("release", rename_group, "booked", new="released")
    current.step("book", create_group, "booked")
    raise DeclinedError("no funds")


@task
async def book_async():
    current = microos.current_task()
    await current.on_failure("apologize", add_group, "sorry")
    await current.on_failure("release", rename_group, "booked", new="released")
    await current.step("book", sync_to_async(create_group), "booked")
    raise DeclinedError("no funds")


@task
def return_a_set():
    return {1}


@task(backend="patient", takes_context=True)
def succeed_on_third_attempt(context):
    if context.attempt < 3:
        raise ValueError("not yet")
    return context.task_result.id


@task
def wait_for_file(name):
    while not Path(name).exists():
        time.sleep(0.02)


@task
def note(text):
    with Path("notes").open("a") as notes:
        notes.write(text)


@task
def note_twice(text):
    note.call(text * 2)


__all__ = ["node"]


@task
def complain(text):
    raise ValueError(text)
