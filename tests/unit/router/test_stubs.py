"""The instance that receives a call decides how safe it is, whatever the caller's stub says."""

from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
import trio

import microos
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._record import EndpointOptions
from microos.router import OutgoingCall, Policy, Proceed, RoundRobin
from tests.support.log_events import logged_fields
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

UNSAFE = 3
"""The machine whose version is no longer idempotent. Machines 1 and 2 run the old one."""


class Payment:
    def __init__(self, *, internal: bool = False) -> None:
        self.internal = internal
        self.charges: defaultdict[int, list[int]] = defaultdict(list)

    def __call__(self, machine: int) -> tuple[microos.Service, ...]:
        is_old = machine != UNSAFE
        service = microos.Service("payment", version="1" if is_old else "2")
        rpc = service.rpc(idempotent=is_old, timeout=8 if is_old else 20, internal=self.internal)

        @rpc
        async def charge(order: int, how: str) -> None:
            self.charges[order].append(machine)
            if how == "fails":
                raise microos.UncertainError("the bank hung up", reason="connection_lost")
            await trio.sleep_forever()

        @rpc
        async def installments(order: int, how: str) -> AsyncIterator[int]:
            await charge(order, how)
            yield 1

        return (service,) if machine else ()

    async def connect(self, cluster: Cluster) -> microos.Node:
        await cluster.ready()
        node = cluster[0]
        await cluster.wait_until(lambda: len(node.discovery.instances("payment")) == 3, 10.0)
        node.router.apply("*", Policy(pick=RoundRobin(), breaker=None))
        return node

    async def runs(self, cluster: Cluster, stub: Any, how: str) -> list[list[int]]:
        """Start a call on each instance, and return the machines on which each call ran."""
        self.charges.clear()
        for order in (1, 2, 3):
            await cluster.sleep(2.0)  # Refills the retry budget.
            call = cluster[0].call(stub, order, how, node=f"n{order}", fallback="any", timeout=2)
            with pytest.raises((microos.RemoteError, microos.UncertainError)):
                await call
        return list(self.charges.values())


async def read_in_vain(items: AsyncIterator[int]) -> None:
    with pytest.raises(microos.UncertainError):
        await anext(items)


def assert_only_safe_calls_were_repeated(runs: list[list[int]]) -> None:
    assert [set(each) for each in runs[:2]] == [{1, 2}, {1, 2}]
    assert runs[2] == [UNSAFE]


@pytest.mark.guarantee("calls", "The provider's declaration wins")
@pytest.mark.parametrize("catalog", ["current", "internal", "stale"])
def test_a_call_runs_twice_only_on_idempotent_instances(
    catalog: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    payment = Payment(internal=catalog == "internal")
    if catalog == "stale":
        old = dict.fromkeys(("charge", "installments"), EndpointOptions(idempotent=True))
        options = ServiceCatalog.options
        monkeypatch.setattr(
            ServiceCatalog, "options", lambda *given: dict.fromkeys(options(*given), old)
        )

    async def scenario(cluster: Cluster) -> None:
        await payment.connect(cluster)
        for claim in (None, True):
            charge = microos.remote("payment.charge", returns=None, idempotent=claim)
            for how in ("hangs", "fails"):
                assert_only_safe_calls_were_repeated(await payment.runs(cluster, charge, how))

        cautious = microos.remote("payment.charge", returns=None, idempotent=False)
        assert await payment.runs(cluster, cautious, "fails") == [[1], [2], [3]]

        stream = microos.remote("payment.installments", yields=int, idempotent=True)
        for machine, expected in ((1, [1, 2]), (UNSAFE, [UNSAFE])):
            payment.charges.clear()
            await cluster.sleep(5.0)
            async with trio.open_nursery() as nursery:
                items = cluster[0].call(
                    stream, 0, "hangs", node=f"n{machine}", fallback="any", timeout=2
                )
                nursery.start_soon(read_in_vain, items)
                await cluster.wait_until(lambda: bool(payment.charges), 1.0)
                cluster.crash(machine)
            assert payment.charges[0] == expected

        warned = [each["endpoint"] for each in logged_fields(cluster, "router.stub_overruled")]
        assert warned == ([] if catalog == "stale" else [charge.name, stream.name])

    run_cluster(scenario, 4, services=payment)


def test_middleware_that_repeats_idempotent_calls_follows_the_provider() -> None:
    payment = Payment()

    @microos.middleware("call")
    async def try_again(call: OutgoingCall, proceed: Proceed) -> Any:
        assert not call.idempotent  # It may yet go to the new version.
        with suppress(microos.RemoteError):
            return await proceed(call)
        if not call.idempotent:
            raise microos.UncertainError("the customer may have paid")
        return await proceed(call)

    async def scenario(cluster: Cluster) -> None:
        await payment.connect(cluster)
        stale = microos.remote("payment.charge", returns=None, idempotent=True)
        assert_only_safe_calls_were_repeated(await payment.runs(cluster, stale, "fails"))

    run_cluster(scenario, 4, services=payment, middleware=[try_again])


def test_a_stub_inherits_the_timeout_from_its_first_call_on() -> None:
    payment = Payment()

    async def scenario(cluster: Cluster) -> None:
        node = await payment.connect(cluster)

        async def seconds(call: Any) -> int:
            started = cluster.now
            with pytest.raises(microos.UncertainError):
                await call
            return round(cluster.now - started)

        charge = microos.remote("payment.charge", returns=None)
        hasty = microos.remote("payment.charge", returns=None, timeout=1)
        stream = microos.remote("payment.installments", yields=int)
        assert await seconds(node.call(charge, 1, "hangs", version="1")) == 8
        assert await seconds(node.call(charge, 2, "hangs")) == 20
        assert await seconds(node.call(hasty, 3, "hangs")) == 1
        assert await seconds(anext(node.call(stream, 4, "hangs", version="1"))) == 8

    run_cluster(scenario, 4, services=payment)
