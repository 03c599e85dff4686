"""The service that every worker hosts. Its functions record each invocation in the history."""

import os
import time
from functools import cache
from pathlib import Path

import anyio

import microos
from microos.task import RetryLater
from tests.system.chaos.history import Recorder

TOPIC = "work.requested"
GROUP = "work"

ATTEMPTS = 10_000
"""So many that no run can use them up, which would excuse a task or an event from being handled."""

work = microos.Service("work")

# The worker's wall clock dates a retry, so after a clock step a backoff could last for hours.
persistent_task = work.task(
    attempts=ATTEMPTS, max_crashes=ATTEMPTS, max_interruptions=ATTEMPTS, backoff=0.0
)


@cache
def recorder() -> Recorder:
    """Return the recorder of this process, which is a worker or a child that runs its tasks."""
    file = Path(os.environ["CHAOS_HISTORY"]).open("ab", buffering=0)  # noqa: SIM115
    return Recorder(file, f"{os.environ['CHAOS_WORKER']}.{os.getpid()}")


@work.rpc
def once(key: str, seconds: float) -> str:
    recorder().record("handle", key)
    time.sleep(seconds)
    return key


@work.rpc(idempotent=True)
async def repeatable(key: str, seconds: float) -> str:
    recorder().record("handle", key)
    await anyio.sleep(seconds)
    return key


@work.on(TOPIC, group=GROUP, durable=True, attempts=ATTEMPTS)
async def consume(key: str) -> None:
    await anyio.sleep(0.02)
    recorder().record("handle", key)


@persistent_task
async def in_loop(seconds: float, failures: int) -> str:
    run_id = _start_attempt(failures)
    await anyio.sleep(seconds)
    return run_id


@persistent_task
def in_child(seconds: float, failures: int) -> str:
    run_id = _start_attempt(failures)
    time.sleep(seconds)
    return run_id


def _start_attempt(failures: int) -> str:
    """Record a run of the current task, and return its ID, or fail if it is among the first."""
    task = microos.current_task()
    run = recorder().record("handle", task.id, attempt=task.attempt)
    if task.attempt <= failures:
        raise RetryLater(0.0)
    return run.id
