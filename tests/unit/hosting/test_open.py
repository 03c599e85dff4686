"""`microos.open`: invalid arguments, and exceptions that propagate out of the node's block."""

import asyncio
from pathlib import Path
from typing import Any, cast

import pytest
import trio

import microos
from microos._admin.attach import attach_admin
from microos._node.startup.build import open_in_runtime
from microos.trace import _export as export
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


@pytest.mark.parametrize("cancelled", [False, True])
def test_exception_in_the_node_block_propagates_unchanged(cancelled: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        machine = cluster.machines[0]
        runtime = machine.runtime(machine.begin(cluster.hub), lambda source, diagnostic: None)
        with pytest.raises(ValueError, match="of the user"), trio.CancelScope() as scope:
            async with open_in_runtime(runtime, machine.settings(), attach_admin=attach_admin):
                if cancelled:
                    scope.cancel()
                raise ValueError("of the user")

    run_cluster(scenario, 1, first=0)


def test_seeds_given_to_open_satisfy_a_setting_from_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("MICROOS_BOOTSTRAP", "join")

    microos.open(seeds=["127.0.0.1:7946"])


@pytest.mark.parametrize(
    ("argument", "found"),
    [
        ("stock", "str"),
        ([microos.Service("stock")], "list"),
        (microos.Settings.local(), "Settings"),
    ],
)
def test_an_argument_that_is_not_a_service_is_rejected(argument: object, found: str) -> None:
    with pytest.raises(TypeError, match=f"Service instances, got {found}; "):
        microos.open(cast(Any, argument))


def test_a_node_under_asyncio_names_trio() -> None:
    async def main() -> None:
        async with microos.open(settings=microos.Settings.local()):
            pass

    with pytest.raises(RuntimeError, match=r"start the application with trio\.run"):
        asyncio.run(main())


def test_a_node_that_could_not_open_is_not_the_current_one(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise ImportError("install the otel extra")

    monkeypatch.setattr(export, "exporters_of", fail)

    async def main() -> None:
        settings = microos.Settings.local(trace={"otlp": "http://127.0.0.1:1"})
        with pytest.raises(ImportError):
            async with microos.open(settings=settings):
                pass
        async with microos.open(settings=microos.Settings.local()) as node:
            assert microos.current_node() is node

    trio.run(main)


@pytest.mark.slow
def test_the_store_of_a_restarted_node_works_immediately(tmp_path: Path) -> None:
    """For a moment, the ring still lists the node's previous process."""

    async def main() -> None:
        for number in range(3):
            async with microos.open(settings=microos.Settings.local(data_dir=tmp_path)) as node:
                await node.kv.bucket("carts", int).put("ann", number)

    trio.run(main)


def test_values_of_the_wrong_type_are_reported_to_the_application() -> None:
    async def main() -> None:
        billing = microos.Service("billing")
        async with microos.open(billing, settings=microos.Settings.local()) as node:
            node.config.value("limit", int)
            for name, faults in (("limit", 1), ("limit@billing", 1), ("limit@other", 0)):
                assert len(await node.config.check(name, "many")) == faults
            with pytest.raises(TypeError, match=r"topic 'order\.placed': expected int, got str"):
                await node.events.topic("order.placed", int).publish("o-1")  # type: ignore[arg-type]

    trio.run(main)


def test_the_result_of_an_event_handler_is_ignored() -> None:
    mails = microos.Service("mails")

    @mails.on("order.placed", group="mail", durable=True)
    async def mail(order: str, event: microos.Event[str]) -> None: ...

    [(endpoint, _)] = mails._durable_subscribers
    assert endpoint.result(5) == b""


async def test_a_subscription_can_be_dropped_after_its_node_has_stopped() -> None:
    async with microos.open(settings=microos.Settings.local()) as node:
        messages = node.subscribe("order.*")
        with trio.move_on_after(0.01):
            await anext(messages)
    del messages
    await trio.testing.wait_all_tasks_blocked()
