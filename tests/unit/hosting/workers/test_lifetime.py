"""When a companion stops, given what the other processes of its directory say."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import trio
from msgspec.structs import replace

from microos import Settings
from microos._base.timing.clock import SystemClock
from microos._hosting.workers.lifetime import CompanionLifetime
from microos._kernel.workers.registry import ProcessRecord, ProcessRecords

WORKER = ProcessRecord(
    2, "", "", (), (), server="old", is_supervised=True, is_web=True, ends_with_server=True
)
LAST_WORKER = replace(WORKER, phase="dismissing", grace_used=10.0)


async def watch(*others: ProcessRecord) -> tuple[str, Any]:
    """Return why a companion has stopped, if it has, and its node's shutdown sequence."""
    kernel = Mock(settings=Settings())
    kernel.runtime.clock = SystemClock()
    kernel.members.all.return_value = []
    kernel.shutdown.grace_period = 25.0
    registry = AsyncMock(own=replace(WORKER, role="runner"), is_server_running=lambda _: True)
    registry.read.return_value = ProcessRecords(list(others), {})
    reason = ""
    with trio.move_on_after(30):
        async with trio.open_nursery() as nursery:
            kernel.tasks.spawn = nursery.start_soon
            reason = await CompanionLifetime(kernel, registry).wait_until_over()
    return reason, kernel.shutdown


async def test_tasks_get_what_the_workers_have_left_of_the_grace_period(
    autojump_clock: object,
) -> None:
    reason, shutdown = await watch(LAST_WORKER)

    assert (reason, shutdown.grace_period) == ("unused", 15.0)
    shutdown.abort.assert_not_called()


async def test_a_second_signal_to_the_server_aborts_the_companion_too(
    autojump_clock: object,
) -> None:
    _, shutdown = await watch(replace(LAST_WORKER, phase="aborting"))

    shutdown.abort.assert_called_once()


async def test_a_companion_stays_for_its_servers_successor_but_not_for_another_container(
    autojump_clock: object,
) -> None:
    successor = replace(WORKER, server="new")

    assert (await watch(LAST_WORKER, successor))[0] == ""
    assert (await watch(LAST_WORKER, replace(successor, pid_namespace="other")))[0] == "unused"
    assert (await watch(LAST_WORKER, replace(successor, is_web=False)))[0] == "unused"


async def test_only_a_web_server_hurries_the_tasks(autojump_clock: object) -> None:
    for is_web in (True, False):
        _, shutdown = await watch(replace(LAST_WORKER, is_web=is_web))

        assert shutdown.leases.hurry_tasks.called == is_web
