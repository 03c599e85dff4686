"""The judge notices each kind of damage that it is there for."""

from __future__ import annotations

import asyncio
import re
from math import inf
from pathlib import Path

import pytest
import trio

import microos
from tests.simulation.pairs.cases import run
from tests.simulation.pairs.circumstances import EVENTS, Circumstance, World
from tests.support.pairs import shop
from tests.support.pairs.books import Loss

pytestmark = pytest.mark.sim

GUARANTEES = Path(__file__).parents[3] / "docs" / "guarantees.md"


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
}


def symptoms_after(damage: Circumstance, seed: int) -> set[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(EVENTS, "damage", damage)
        return {each.symptom for each in run(["one_machine", "damage"], seed, patience=30.0)}


@pytest.mark.repetitive
@pytest.mark.parametrize("damage", DAMAGE)
def test_the_judge_notices_damage(damage: Circumstance, seed: int) -> None:
    assert DAMAGE[damage] in symptoms_after(damage, seed)


@pytest.mark.slow
def test_a_declared_loss_excuses_only_its_own_kind(seed: int) -> None:
    async def damage(world: World) -> None:
        world.eu.books.declare(Loss.IN_MEMORY_KEYS, -inf)
        await lose_a_note(world)
        await repeat_an_item(world)

    assert symptoms_after(damage, seed) == {"repeated carts"}


@pytest.mark.parametrize("loss", Loss, ids=lambda loss: loss.name)
def test_the_guarantees_allow_each_loss(loss: Loss) -> None:
    text = re.sub(r"\s+", " ", GUARANTEES.read_text(encoding="utf-8"))

    assert [each for each in loss.sources if each not in text] == []
