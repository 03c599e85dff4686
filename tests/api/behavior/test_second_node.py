"""A handler uses a second node in its process, which belongs to another cluster."""

from typing import Any

import pytest

import microos
from microos import blocking
from microos.auth import acting_as, current_identity, generate_secret
from tests.support.app import PATIENCE, SETTINGS, App


async def open_both(app: App, service: microos.Service) -> dict[str, Any]:
    """Return a node of the test's cluster, and the only one of another with the same label."""
    eu = await app.open(service)
    app.seeds = []
    opening = app.opening(service, client=False, secret=generate_secret())
    us = await app._stack.enter_async_context(opening)
    await us.wait_ready(PATIENCE)
    return {"eu": eu, "us": us}


async def test_a_second_node_gets_the_handlers_deadline_and_trace(app: App) -> None:
    gateway = microos.Service("gateway")

    @gateway.rpc(timeout=1000.0)
    async def observe() -> tuple[float, str]:
        return microos.current_call().deadline, trace_id()

    @gateway.task
    async def double(number: int) -> int:
        return 2 * number

    @gateway.rpc(timeout=PATIENCE)
    async def relay(cluster: str, started_at: float) -> str:
        other = nodes[cluster]
        deadline, its_trace_id = await other.call(observe)
        assert 0 < deadline - started_at < 2 * PATIENCE
        assert its_trace_id == trace_id()

        async with other.sync.lock("ledger"):
            await other.kv.bucket("sold", int).put("book", 1)
            await other.events.topic("sold").publish(1)
            assert await (await other.tasks.enqueue(double, 2)).result() == 4
        return trace_id()

    nodes = await open_both(app, gateway)

    # The clocks differ by a random amount, so either node may be ahead.
    for here, there in (("eu", "us"), ("us", "eu")):
        deadline, _ = await nodes[there].call(observe)
        id = await nodes[here].call(relay, there, deadline - 1000.0)
        trace = await nodes[there].traces.read(id)
        calls = [span for span in trace.spans if span.kind == "call"]
        assert [span.name for span in calls] == ["gateway.observe"]
        assert 0 <= calls[0].duration < PATIENCE


def trace_id() -> str:
    return microos.trace.headers()["traceparent"].split("-")[1]


@pytest.mark.slow
async def test_a_users_token_is_never_sent_to_another_cluster(app: App) -> None:
    gateway = microos.Service("gateway")

    @gateway.rpc
    async def whoami() -> str:
        identity = current_identity()
        return identity.name if identity else ""

    @gateway.rpc(scope="read")
    async def guarded() -> None:
        pass

    @gateway.rpc
    async def relay() -> str:
        # Had the token been sent, the error would say what is wrong with it.
        with pytest.raises(microos.UnauthorizedError, match="none was sent"):
            await nodes["us"].call(guarded)
        return await neighbor.call(whoami)

    neighbor = await app.open()
    nodes = await open_both(app, gateway)
    eu = nodes["eu"]
    token = await eu.auth.issue("ann", await eu.auth.accounts.create("ann", scopes=["read"]))

    with acting_as(await eu.auth.verify(token.access_token)):
        assert await eu.call(relay) == "ann"


@pytest.mark.slow
def test_lazy_nodes_that_host_the_same_service_stay_apart() -> None:
    gateway = microos.Service("gateway")

    @gateway.rpc
    def name_of_other() -> str:
        return str(us.name)

    eu = blocking.lazy(gateway, settings=SETTINGS.replace(name="eu", cluster="eu"))
    us = blocking.lazy(gateway, settings=SETTINGS.replace(name="us", cluster="us"))
    try:
        eu.wait_ready(PATIENCE)
        assert eu.call(name_of_other) == "us"
    finally:
        eu.close()
        us.close()
