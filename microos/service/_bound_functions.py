"""Runs a service's health checks and leader tasks as if they handled a call.

Threads: any.
"""

from collections.abc import Awaitable, Iterable
from inspect import iscoroutinefunction
from typing import Any

import msgspec

from microos._base.concurrency.callbacks import in_context
from microos._base.timing.clock import Clock
from microos._endpoints.types import require_awaited
from microos._kernel.calls.incoming import NO_METADATA
from microos._kernel.execution.portal.activity import activity_context
from microos.monitor._checks import BoundCheck, HealthCheck
from microos.service._current import Call, call_context
from microos.service._handler_runner import Function, HandlerRunner
from microos.service._service import Service
from microos.sync._leader_task import BoundLeaderTask, LeaderTask


def bind_checks(
    services: Iterable[Service], *, application: HandlerRunner, threads: HandlerRunner, clock: Clock
) -> list[BoundCheck]:
    """Pair each health check of these services with a function that runs it.

    Args:
        application: Runs `async def` functions.
        threads: Runs `def` functions.
    """
    checks = (check for service in services for check in service._checks.values())
    return [_bind_function(check, application, threads, clock) for check in checks]


def bind_leader_tasks(
    services: Iterable[Service], *, application: HandlerRunner, threads: HandlerRunner, clock: Clock
) -> list[BoundLeaderTask]:
    """Pair each leader task of these services with a function that runs it (see `bind_checks`)."""
    tasks = (task for service in services for task in service._leader_tasks.values())
    return [_bind_function(task, application, threads, clock) for task in tasks]


def _bind_function[D: (HealthCheck, LeaderTask)](
    declared: D, application: HandlerRunner, threads: HandlerRunner, clock: Clock
) -> tuple[D, Function]:
    """Pair a function with a wrapper that runs it in its thread, as if it handled a call."""
    runner = application if iscoroutinefunction(declared.function) else threads
    function = runner.adapter.adapt(runner.decorated(declared.function), is_handler=False)

    def run(*arguments: Any) -> Awaitable[Any]:
        # The function must not inherit the context variables of the node's task that runs it,
        # except for the activity, through which that task can wait for it to exit.
        running = _run_as_call(function, arguments, declared, runner.node, clock)
        return in_context(activity_context(), running)

    return msgspec.structs.replace(declared, discard=runner.adapter.discard), run


async def _run_as_call(
    function: Function,
    arguments: tuple[Any, ...],
    declared: HealthCheck | LeaderTask,
    node: Any,
    clock: Clock,
) -> Any:
    """Run a function with `current_node()` set, and with a deadline for the calls that it makes."""
    call = Call(
        caller="",
        deadline=clock.now() + declared.timeout,
        metadata=NO_METADATA,
        attempt=1,
        endpoint=f"{declared.service}.{declared.name}",
    )
    with call_context(node, call, clock.now):
        value = await function(*arguments)
    require_awaited(call.endpoint, value)
    return value
