"""Locks, semaphores and leader elections."""

from functools import partial
from typing import Any, cast

import pytest

import microos
from microos import Service, Settings, UnavailableError
from tests.support.app import App


@pytest.mark.slow
async def test_a_lock_excludes_other_tasks_and_nodes(app: App) -> None:
    nodes = [await app.open(), await app.open()]
    steps: list[int] = []

    async def work(number: int) -> None:
        async with nodes[number % 2].sync.lock("ledger") as lease:
            steps.append(lease.token)
            await nodes[0].kv.bucket("ledger", int).put("last", number)
            lease.check()
            steps.append(lease.token)

    await app.gather(*(partial(work, number) for number in range(10)))

    assert steps[::2] == steps[1::2] == sorted(set(steps))
    assert len(steps) == 20


@pytest.mark.slow
async def test_a_lock_names_its_owner_and_is_released_by_an_exception(app: App) -> None:
    first, second = await app.open(), await app.open()

    with pytest.raises(LookupError, match="of the application"):
        async with first.sync.lock("ledger") as lease:
            owner = await app.eventually(lambda: second.sync.owner("ledger"))
            assert (owner.node, owner.token, lease.lost) == (first.name, lease.token, "")
            assert [each.token for each in first.sync.owners()] == [lease.token]
            with pytest.raises(UnavailableError) as taken:
                async with second.sync.lock("ledger", wait=0):
                    pass
            assert taken.value.reason == "taken"
            raise LookupError("of the application")

    async with second.sync.lock("ledger") as later:
        assert later.token > lease.token


async def test_semaphores_and_shared_locks_admit_several_owners(app: App) -> None:
    lock = (await app.open()).sync.lock

    async with lock("pool", limit=2), lock("pool", limit=2):
        with pytest.raises(UnavailableError):
            async with lock("pool", limit=2, wait=0):
                pass
    async with lock("index", shared=True), lock("index", shared=True):
        with pytest.raises(UnavailableError):
            async with lock("index", wait=0):
                pass


@pytest.mark.slow
async def test_an_election_is_visible_to_other_nodes(app: App) -> None:
    candidate, observer = await app.open(), await app.open()

    async with observer.sync.watch_leader("jobs") as leaders:
        assert await anext(leaders) is None
        async with candidate.sync.leader("jobs") as lease:
            leader = await anext(leaders)
            assert leader is not None
            assert (leader.node, leader.token) == (candidate.name, lease.token)
            assert observer.sync.leader_of("jobs") == leader
        assert await anext(leaders) is None


@pytest.mark.slow
async def test_a_leader_task_moves_to_another_instance_when_its_node_stops(app: App) -> None:
    jobs = Service("jobs")
    terms: list[tuple[str, int]] = []
    ended: list[str] = []

    @jobs.leader_task
    async def settle(lease: Any) -> None:
        name = microos.current_node().name
        terms.append((name, lease.token))
        try:
            while True:
                lease.check()
                await app.sleep(0.01)
        finally:
            ended.append(name)

    async with app.running(jobs) as first:
        await app.eventually(lambda: terms)
    second = await app.open(jobs)
    await app.eventually(lambda: len(terms) == 2 and ended)

    assert [name for name, _ in terms] == [first.name, second.name]
    assert terms[0][1] < terms[1][1]
    assert ended == [first.name]


async def test_invalid_arguments_are_rejected(app: App) -> None:
    lock, wrong = (await app.open()).sync.lock, cast(Any, "5")

    assert Settings().sync.ttl == 15.0
    with pytest.raises(TypeError, match="lock name must be a str, got int 5"):
        lock(cast(Any, 5))
    with pytest.raises(TypeError, match="ttl must be a number of seconds, got str '5'"):
        lock("ledger", ttl=wrong)
    with pytest.raises(TypeError, match="wait must be a number of seconds, got str '5'"):
        lock("ledger", wait=wrong)
    for option, value in (("ttl", 0), ("ttl", -1), ("wait", -1), ("limit", 0)):
        with pytest.raises(ValueError, match=f"{option} must be"):
            lock("ledger", **cast(Any, {option: value}))
    with pytest.raises(ValueError, match="shared and limit are mutually exclusive"):
        lock("ledger", shared=True, limit=2)
