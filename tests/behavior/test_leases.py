"""Leases and real threads and event loops. `tests/sync/test_lease_lifetime.py` has the timing."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop

from microos import Event, LeaseLostError, Service, UnavailableError, aio, blocking
from microos.portal.proxy import handle_of
from microos.sync.lock import Lease
from microos.testing import eventually
from tests.behavior.app import PATIENCE, SETTINGS, App

NO_EXPIRY = {"sync": {"ttl": 10 * PATIENCE}, "shutdown": {"grace_period": 10 * PATIENCE}}
"""With these settings, only a release can move a lease before the test times out."""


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
            await app.eventually(lambda: len(leases) == len(billing.leader_tasks))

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


@contextmanager
def in_thread(function: Callable[[], object]) -> Iterator[None]:
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    yield
    thread.join(PATIENCE)
    assert not thread.is_alive()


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
            with pytest.raises(UnavailableError, match="is taken"):
                second.sync.lock("ledger", wait=0).__enter__()
        may_return.set()


def test_events_that_wait_for_a_thread_are_not_started_by_a_stopping_node() -> None:
    mailer, handled = Service("mailer"), list[int]()
    may_return = threading.Event()

    @mailer.on("mail", group="mailer", durable=True, timeout=PATIENCE)
    def send(number: int, event: Event[Any]) -> None:
        handled.append(event.attempt)
        may_return.wait(PATIENCE)

    def finish_during_shutdown() -> None:
        eventually(lambda: stopping.is_reached, "the node is stopping", timeout=PATIENCE)
        may_return.set()

    with blocking.open(settings=SETTINGS) as hub:
        hub.wait_ready(PATIENCE)
        hub.event.topic("mail", int).publish_many(range(3), keys=["a", "b", "c"])
        settings = SETTINGS.replace(client=True, seeds=[hub.address], rpc={"threads": 1})
        first = blocking.open(mailer, settings=settings.replace(**NO_EXPIRY))
        stopping = handle_of(first.__enter__())._lifecycle.leases.stopping
        with in_thread(finish_during_shutdown):
            eventually(lambda: handled, "a handler runs", timeout=PATIENCE)
            first.__exit__(None, None, None)
        assert handled == [1]

        with blocking.open(mailer, settings=settings):
            eventually(lambda: len(handled) == 3, "all events are handled", timeout=PATIENCE)
        assert handled == [1, 1, 1]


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
