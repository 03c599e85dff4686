"""An application whose handlers and tasks fail in every way, for `test_sentry.py`."""

import asyncio
import logging
import os
import threading
import time
from contextlib import suppress
from typing import Any

import sentry_sdk
from pydantic import SecretStr
from sentry_sdk.integrations.logging import LoggingIntegration

import microos
import microos.aio

PATIENCE = 120.0

service = microos.Service("shop")
event_failed = threading.Event()


def initialize() -> None:
    # Version 2 of the SDK turns logged errors into events by default, and version 3 doesn't.
    integrations = [LoggingIntegration(event_level=logging.ERROR if "LOGS" in os.environ else None)]
    sentry_sdk.init(
        os.environ["DSN"],
        integrations=integrations,
        auto_enabling_integrations=False,
        shutdown_timeout=PATIENCE,  # A child has this long to send an event before it dies.
    )


if "ON_IMPORT" in os.environ:
    initialize()


def fail(where: str) -> None:
    sentry_sdk.set_tag(where, "yes")
    sentry_sdk.add_breadcrumb(message=where)
    raise LookupError(where)


@service.rpc
def in_call() -> None:
    fail("call")


@service.rpc
async def in_loop() -> None:
    fail("loop")


@service.task(attempts=1)
async def in_coroutine(card: SecretStr) -> None:
    fail("coroutine")


@service.rpc
def rejects() -> None:
    raise microos.RejectedError("no such order")


@service.on("orders", group="shop", durable=True)
def in_event(order: str) -> None:
    if event_failed.is_set():
        return
    event_failed.set()
    fail("event")


@service.task(attempts=1, executor="thread")
def in_thread(card: SecretStr) -> None:
    fail("thread")


@service.task(attempts=1)
def in_child(card: SecretStr) -> None:
    fail("child")


@service.task(attempts=2)
def logs() -> None:
    sentry_sdk.set_tag("earlier", "yes")
    if microos.current_task().attempt == 1:
        raise microos.task.RetryLater(0)
    logging.getLogger("shop").error("out of stock")


@service.task(attempts=1, max_crashes=1)
def crashes() -> None:
    os._exit(3)


@service.task(attempts=1, timeout=0.1)
def hangs() -> None:
    time.sleep(PATIENCE)


async def cause_failures() -> None:
    settings = microos.Settings.local(
        task={"processes": 1}, rpc={"timeout": PATIENCE}, kv={"require_data_dir": False}
    )
    async with microos.aio.open(service, settings=settings) as node:
        await node.wait_ready()
        await node.events.topic("orders", str).publish("o-1")
        calls: list[Any] = [in_call, in_loop, rejects]
        for handler in calls:
            with suppress(microos.RemoteError, microos.RejectedError):
                await node.call(handler)
        # The child dies right after it has reported a failure.
        tasks: list[Any] = [in_thread, in_coroutine, logs, in_child, crashes, hangs]
        for task in tasks:
            arguments = [SecretStr(os.environ["CARD"])] if task.__name__.startswith("in_") else []
            handle = await node.tasks.enqueue(task, *arguments)
            with suppress(microos.RemoteError):
                await handle.result(timeout=PATIENCE)
        await asyncio.to_thread(event_failed.wait, PATIENCE)


def main() -> None:
    if "ON_IMPORT" not in os.environ:
        initialize()
    sentry_sdk.set_tag("region", "eu")
    # A web request opens a lazy node in the same way.
    sentry_sdk.set_user({"id": "ann"})
    sentry_sdk.get_isolation_scope().add_event_processor(
        lambda event, hint: {**event, "request": {"url": "/login"}}
    )
    asyncio.run(cause_failures())
    sentry_sdk.flush(PATIENCE)
