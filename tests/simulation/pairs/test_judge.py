"""The judge notices each kind of damage that it is there for."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest
import trio

import microos
from tests.simulation.pairs.cases import run
from tests.simulation.pairs.circumstances import EVENTS, Circumstance, World, power_cut
from tests.simulation.pairs.sites import release
from tests.support.pairs import shop
from tests.support.pairs.books import Books, Loss, now
from tests.support.pairs.journal import writing
from tests.support.pairs.judge import _is_lost_task
from tests.support.pairs.records import prepare_for_restore

pytestmark = pytest.mark.sim


async def lose_a_note(world: World) -> None:
    notes = world.eu.any_member().kv.bucket("notes", str)
    await notes.delete((await notes.list_keys())[0])


async def repeat_an_item(world: World) -> None:
    carts = world.eu.any_member().kv.bucket("carts", list[str], durable=True)
    await carts.update((await carts.list_keys())[0], lambda items: items * 2, initial=[])


async def charge_for_nothing(world: World) -> None:
    await world.eu.any_member().call(shop.charge, "eu-ann-0")


async def show_another_cart(world: World) -> None:
    carts = world.eu.any_member().kv.bucket("carts", list[str], durable=True)
    await carts.put_many({"ann": ["eu-bob-0"], "bob": ["eu-eve-0"], "eve": ["eu-ann-0"]})


async def slow_down_unannounced(world: World) -> None:
    world.eu.provider.latency *= 50
    await asyncio.sleep(15.0)
    world.eu.provider.latency /= 50


async def stay_unhealthy(world: World) -> None:
    world.eu.provider.is_healthy = False


async def keep_a_lock(world: World) -> None:
    await world.eu.any_member().sync.lock("points-ann").__aenter__()


async def stop_the_schedule(world: World) -> None:
    await world.eu.any_member().events.retention(quotas={"stock.taken": 1})


async def fail_inside_microos(world: World) -> None:
    def broken(*arguments: object, **options: object) -> None:
        raise trio.WouldBlock

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(microos.kv.Bucket, "update", broken)
        await asyncio.sleep(5.0)


async def _misreport(record: str) -> None:
    """For a while, let each first write to a record succeed, and then claim that it hasn't."""
    refused: set[str] = set()

    @contextmanager
    def misreporting(name: str, id: str) -> Iterator[None]:
        with writing(name, id):
            yield
            if name == record and id not in refused:
                refused.add(id)
                raise microos.NoQuorumError("nothing was changed")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(release(1), "writing", misreporting)
        await asyncio.sleep(7.0)


async def refuse_a_stored_item(world: World) -> None:
    """The visitor gets a `RemoteError`, which may mean anything."""
    with world.eu.outage():
        await _misreport("carts")


async def refuse_an_enqueued_task(world: World) -> None:
    """No visitor is involved, and the handler's next attempt puts the records right."""
    await _misreport("checkouts")


async def lose_what_only_the_handler_knows(world: World) -> None:
    """The write is acknowledged, but the visitor never gets the response."""
    request = next(each for each in world.eu.books.requests if each.endpoint == "orders.advertise")
    request.outcome = "uncertain"
    world.eu.books.declare(Loss.REQUESTS, request.started, request.ended)
    await world.eu.any_member().config.delete(f"adverts.{request.id}")


async def lose_a_note_silently(world: World) -> None:
    await lose_a_note(world)
    world.eu.books.declare(Loss.IN_MEMORY_KEYS, -inf, now())


async def lose_work_that_was_backed_up(world: World) -> None:
    """The reminders are still waiting when the backup is taken."""
    node = world.eu.any_member()
    waiting = await node.tasks.search("mail.send", state="scheduled")
    lost = await prepare_for_restore(world.eu.books, node)
    for task in waiting:
        await node.tasks.get(task.id).delete()
    lost.until = now()


async def lose_an_order_in_a_restore(world: World) -> None:
    """A restore doesn't touch the database."""
    world.eu.books.declare(Loss.CHANGES_SINCE_BACKUP, -inf, now())
    table = world.eu.any_member().db.table("orders", shop.Order, database="shop")
    await table.delete((await table.search())[0].id)


async def skip_an_added_topic(world: World) -> None:
    """The next release takes orders, but its handler doesn't get the new topic."""
    node = world.eu.any_member()
    table = node.db.table("orders", release(2).Order, database="shop")
    (record, *_) = await table.search()
    await table.put(record.id, release(2).Order(record.id, record.value.customer, True))


async def skip_a_waiting_event(world: World) -> None:
    with world.eu.mail_server.failing("down"):
        await asyncio.sleep(8.0)
        events = world.eu.any_member().events
        await events.skip("mail", (await events.failing("mail"))[0].id)


DAMAGE: dict[Circumstance, str] = {
    lose_a_note: "missing notes",
    repeat_an_item: "repeated carts",
    charge_for_nothing: "stray payments",
    show_another_cart: "saw another's data",
    slow_down_unannounced: "visitors were turned away",
    stay_unhealthy: "doctor reports health_check",
    keep_a_lock: "first use of locks",
    stop_the_schedule: "schedule stopped",
    fail_inside_microos: "traceback",
    refuse_a_stored_item: "a refused write to carts took effect",
    refuse_an_enqueued_task: "a refused write to checkouts took effect",
    lose_what_only_the_handler_knows: "missing adverts",
    lose_a_note_silently: "unreported loss of notes",
    lose_work_that_was_backed_up: "missing reminders",
    lose_an_order_in_a_restore: "missing orders",
    skip_an_added_topic: "missing insurances",
    skip_a_waiting_event: "missing mails",
}


def symptoms_after(damage: Circumstance, seed: int, *setups: str) -> set[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(EVENTS, "damage", damage)
        problems = run(["one_machine", *setups, "damage"], seed, patience=30.0)
    return {each.symptom for each in problems}


@pytest.mark.repetitive
@pytest.mark.parametrize("damage", DAMAGE)
def test_the_judge_notices_damage(damage: Circumstance, seed: int) -> None:
    assert DAMAGE[damage] in symptoms_after(damage, seed)


@pytest.mark.slow
def test_a_declared_loss_excuses_only_its_own_kind(seed: int) -> None:
    async def damage(world: World) -> None:
        await power_cut(world)
        await repeat_an_item(world)

    assert symptoms_after(damage, seed) == {"repeated carts"}


@pytest.mark.slow
def test_a_missed_import_needs_an_excuse_that_doctor_has_shown(seed: int) -> None:
    async def damage(world: World) -> None:
        copies = world.eu.any_member().kv.bucket("copies", str, durable=True)
        first, *later = sorted(await copies.list_keys(), key=lambda key: int(key.split("-")[2]))
        await copies.delete_many([first, later[-1]])
        request = next(each for each in world.sites[1].books.requests if each.id == first)
        world.eu.books.declare(Loss.UNREAD_IMPORTS, -inf, request.started)

    symptoms = symptoms_after(damage, seed, "peered")

    assert symptoms == {"unreported loss of copies", "missing copies"}


def test_a_kill_only_excuses_the_tasks_that_existed_at_the_time() -> None:
    site: Any = SimpleNamespace(books=Books())
    site.books.declare(Loss.RUNNING_TASKS, 10.0, 20.0)

    lives = [(1.0, 5.0), (5.0, 30.0), (25.0, 30.0)]

    assert [_is_lost_task(site, "WorkerLostError", *each) for each in lives] == [False, True, False]
