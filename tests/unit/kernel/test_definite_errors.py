"""An operation that takes several steps or attempts never denies the effect of an earlier one."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._kernel.consensus.sessions.batch import CommandBatch
from microos.errors import NoQuorumError, UnavailableError, UncertainError
from microos.service import Service
from tests.support.scenarios.kv import ready
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


def fail_after(patch: pytest.MonkeyPatch, owner: object, method: str, successes: int) -> None:
    """Make a method raise `NoQuorumError` once it has been called `successes` times."""
    original = getattr(owner, method)
    remaining = [original] * successes

    async def call(*arguments: Any, **options: Any) -> Any:
        if not remaining:
            raise NoQuorumError("nothing was written")
        return await remaining.pop()(*arguments, **options)

    patch.setattr(owner, method, call)


@pytest.mark.guarantee("errors", "Definite errors")
def test_put_many_admits_the_batches_before_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        things: Any = cluster[0].kv.bucket("things", int)
        monkeypatch.setattr(limits, "KV_BULK_BYTES", 1)
        fail_after(monkeypatch, things._driver, "run_on_path", 1)

        with pytest.raises(UncertainError) as raised:
            await things.put_many({"a": 1, "b": 2})
        assert raised.value.facts["keys"] == ("b",)

    run_cluster(scenario, 1)


@pytest.mark.guarantee("errors", "Definite errors")
def test_a_lock_request_that_arrives_after_its_cancellation_is_undone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        node = cluster[0]
        assert node._kernel.log.group is not None
        consensus = node._kernel.log.group.sessions._consensus
        post = consensus.post
        held: list[CommandBatch] = []
        delayed: list[CommandBatch] = []

        def delay(batch: CommandBatch) -> Callable[[], None]:
            (command,) = batch.commands
            if b"earlier" in command.body and not held:
                held.append(batch)
            elif b"ledger" in command.body and not delayed:
                delayed.append(batch)
                batch.finish(UncertainError("no response arrived"))
            else:
                return post(batch)
            return do_nothing

        async def hold_earlier() -> None:
            async with node.sync.lock("earlier", wait=60.0):
                await trio.sleep_forever()

        monkeypatch.setattr(consensus, "post", delay)
        cluster.start_soon(hold_earlier)
        await cluster.sleep(1.0)
        with pytest.raises(UnavailableError):
            async with node.sync.lock("ledger"):
                pass
        await cluster.sleep(1.0)
        delayed[0].deadline = node._kernel.runtime.clock.now() + 1.0
        post(delayed[0])
        await cluster.sleep(0.1)
        post(held[0])

        async with node.sync.lock("ledger", wait=10.0):
            pass

    run_cluster(scenario, 1)


@pytest.mark.guarantee("errors", "Definite errors")
@pytest.mark.slow
def test_interrupted_remedies_for_dead_letters_are_uncertain(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    service = Service("orders")

    @service.on("order.*", group="shipping", durable=True, attempts=1)
    async def ship(value: str) -> None:
        raise RuntimeError("unlucky")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        member = cluster[0]
        for topic in ("order.paid", "order.placed", "order.sent", "order.shipped"):
            await member.events.topic(topic).publish("poison")
        await cluster.sleep(5.0)

        for remedy in (
            partial(member.events.discard, "shipping"),
            partial(member.events.retry, "order.shipped"),
        ):
            with monkeypatch.context() as patch:
                fail_after(patch, member.events._failures, "_execute", 1)
                with pytest.raises(UncertainError, match="a later step failed"):
                    await remedy()

    run_cluster(scenario, 1, services=lambda _: [service])
