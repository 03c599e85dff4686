"""Leases with real threads and event loops. `tests/unit/sync/` covers their timing."""

import asyncio
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop

from microos import Event, LeaseLostError, Service, UnavailableError, aio, blocking
from microos.sync import Lease
from microos.testing import eventually
from tests.support.app import NO_EXPIRY, PATIENCE, SETTINGS, App, in_thread


@pytest.mark.slow
@pytest.mark.guarantee("leases", "Release")
async def test_a_lock_that_outlives_the_block_of_its_node_is_released_when_it_ends(
    app: App,
) -> None:
    other = await app.open()
    nodes: list[Any] = []
    steps: list[str] = []

    async def run_node() -> None:
        async with app.running(**NO_EXPIRY) as node:
            nodes.append(node)
            await app.eventually(lambda: steps)
            steps.append("stopping")
        steps.append("stopped")

    async def hold() -> None:
        (node,) = await app.eventually(lambda: nodes)
        async with node.sync.lock("ledger") as lease:
            steps.append("locked")
            await app.eventually(lambda: "stopping" in steps)
            await node.kv.bucket("ledger", int).put("total", 1)
            with pytest.raises(UnavailableError):
                async with other.sync.lock("ledger", wait=0):
                    pass
            lease.check()
            steps.append("done")

    await app.gather(run_node, hold)

    assert steps == ["locked", "stopping", "done", "stopped"]
    async with other.sync.lock("ledger"):
        pass


@pytest.mark.guarantee("leases", "Release")
async def test_a_leader_resigns_once_its_thread_has_returned(app: App) -> None:
    billing, other = Service("billing"), await app.open()
    leases: list[Lease] = []
    may_return = threading.Event()

    @billing.leader_task
    def step(lease: Lease) -> None:
        leases.append(lease)
        may_return.wait(PATIENCE)

    if app.front_end == "asyncio":

        @billing.leader_task
        async def step_in_executor(lease: Lease) -> None:
            await asyncio.to_thread(step, lease)

    async def run_node() -> None:
        async with app.running(billing, **NO_EXPIRY):
            await app.eventually(lambda: len(leases) == (2 if app.front_end == "asyncio" else 1))

    async def campaign() -> None:
        await app.eventually(lambda: leases and all(lease.lost for lease in leases))
        for lease in leases:
            with pytest.raises(UnavailableError):
                async with other.sync.leader(lease.name, wait=0):
                    pass
            with pytest.raises(LeaseLostError) as stopping:
                lease.check()
            assert stopping.value.reason == "stopping"
        may_return.set()
        for lease in leases:
            async with other.sync.leader(lease.name, wait=PATIENCE):
                pass

    await app.gather(run_node, campaign)


@pytest.mark.repetitive
@pytest.mark.guarantee("leases", "Release")
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("how", ["gather", "wait_for", "task_group", "cancelled_by_application"])
def test_an_asyncio_leader_resigns_once_its_threads_have_returned(how: str, new_loop: Any) -> None:
    billing, tasks, leases = Service("billing"), list[Any](), list[Lease]()
    has_started, may_return = threading.Event(), threading.Event()

    def step() -> None:
        has_started.set()
        may_return.wait(PATIENCE)

    @billing.leader_task
    async def charge(lease: Lease) -> None:
        tasks.append(asyncio.current_task())
        leases.append(lease)
        if how == "gather":
            await asyncio.gather(asyncio.to_thread(step), asyncio.to_thread(step))
        elif how == "wait_for":
            await asyncio.wait_for(asyncio.to_thread(step), PATIENCE)
        elif how == "task_group":
            async with asyncio.TaskGroup() as group:
                group.create_task(asyncio.to_thread(step))
        else:
            await asyncio.to_thread(step)

    def campaign() -> None:
        try:
            eventually(tasks[0].done, "the task is cancelled", timeout=PATIENCE)
            with pytest.raises(UnavailableError):
                hub.sync.leader(leases[0].name, wait=0.3).__enter__()
        finally:
            may_return.set()
        with hub.sync.leader(leases[0].name, wait=PATIENCE):
            pass

    async def main() -> None:
        settings = SETTINGS.replace(**NO_EXPIRY)
        async with aio.open(billing, settings=settings, seeds=[hub.address], client=True):
            await asyncio.to_thread(has_started.wait, PATIENCE)
            if how == "cancelled_by_application":
                tasks[0].cancel()
            campaigning = asyncio.create_task(asyncio.to_thread(campaign))
        await campaigning

    with blocking.open(settings=SETTINGS) as hub, asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


@pytest.mark.guarantee("leases", "Delivery attempts")
def test_a_handler_that_an_exiting_application_cancels_uses_no_attempt() -> None:
    mailer, attempts, tasks = Service("mailer"), list[int](), asyncio.Queue[Any]()

    @mailer.on("mail", group="mailer", durable=True, attempts=1, timeout=PATIENCE)
    async def send(number: int, event: Event[Any]) -> None:
        attempts.append(event.attempt)
        tasks.put_nowait(asyncio.current_task())
        if len(attempts) == 1:
            await asyncio.sleep(PATIENCE)

    async def main() -> None:
        settings = SETTINGS.replace(client=True, seeds=[hub.address], **NO_EXPIRY)
        async with aio.open(mailer, settings=settings) as node:
            task = await asyncio.wait_for(tasks.get(), PATIENCE)
            task.cancel()
            await asyncio.wait([task])
            await node.events.topic("other", int).publish(0)  # The node has seen the task end.
        async with aio.open(mailer, settings=settings):
            await asyncio.wait_for(tasks.get(), PATIENCE)

    with blocking.open(settings=SETTINGS) as hub:
        hub.wait_ready(PATIENCE)
        hub.events.topic("mail", int).publish(1)
        asyncio.run(main())

    assert attempts == [1, 1]


@pytest.mark.guarantee("leases", "Grace period")
def test_the_next_node_in_a_directory_keeps_the_lock_of_a_running_thread(tmp_path: Path) -> None:
    settings = SETTINGS.replace(data_dir=tmp_path, shutdown={"grace_period": 0.0})
    is_locked, may_return = threading.Event(), threading.Event()
    first = blocking.open(settings=settings)
    node = first.__enter__()

    def hold() -> None:
        with suppress(LeaseLostError), node.sync.lock("ledger", ttl=10 * PATIENCE):
            is_locked.set()
            may_return.wait(PATIENCE)

    with in_thread(hold):
        is_locked.wait(PATIENCE)
        first.__exit__(None, None, None)
        with blocking.open(settings=settings) as second:
            second.wait_ready(PATIENCE)
            with pytest.raises(UnavailableError, match="is already held"):
                second.sync.lock("ledger", wait=0).__enter__()
        may_return.set()


@pytest.mark.slow
@pytest.mark.guarantee("leases", "Hung event loops")
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_block_is_cancelled_when_its_hung_event_loop_resumes(new_loop: Any) -> None:
    async def main() -> None:
        async with aio.open(settings=SETTINGS, seeds=[hub.address], client=True) as node:
            await node.wait_ready(PATIENCE)
            with pytest.raises(LeaseLostError):
                async with node.sync.lock("ledger", ttl=2.0):
                    with hub.sync.lock("ledger"):  # This blocks the loop until the lease expires.
                        pass
                    await asyncio.sleep(PATIENCE)
                    pytest.fail("the block was not cancelled")

    with blocking.open(settings=SETTINGS) as hub, asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


@pytest.mark.slow
async def test_a_forced_release_ends_one_lease_like_an_expiry(app: App) -> None:
    node, operator = await app.open(**NO_EXPIRY), await app.open()

    async with node.sync.lock("stock") as unrelated:
        with pytest.raises(LeaseLostError) as raised:
            async with node.sync.lock("ledger") as lease:
                owner = await app.eventually(lambda: operator.sync.owner("ledger"))
                await operator.sync.force_release("ledger", owner.token)
                await app.eventually(lambda: lease.lost)
        unrelated.check()

    assert (raised.value.reason, lease.lost) == ("revoked", "revoked")
    assert (owner.host, owner.pid) == (os.uname().nodename, os.getpid())
    async with operator.sync.lock("ledger", wait=0) as successor:
        assert successor.token > lease.token
