"""A web worker that publishes and consumes events, and notes each outcome in a shared journal.

`test_three_brokers.py` runs several of them in one directory, each with a `WORKER` name.
"""

import asyncio
import json
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

from fastapi import FastAPI

import microos
import microos.aio
from microos.integrations.fastapi import install

WORKER = os.environ["WORKER"]
BATCH = 4

journal = os.open("journal", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
ledger = microos.Service("ledger")


def note(kind: str, key: str, detail: object) -> None:
    """Append one line in one write, so that the journal has a single order and survives SIGKILL."""
    os.write(journal, json.dumps([kind, WORKER, key, detail]).encode() + b"\n")


def is_paused() -> bool:
    return Path("pause").exists()


@ledger.on("entry.made", group="coroutine", durable=True)
async def book(number: int, event: microos.Event[int]) -> None:
    await asyncio.sleep(0.001 * (-number % BATCH))  # Later events would overtake this one.
    note("coroutine", event.key, number)


@ledger.on("entry.made", group="thread", durable=True)
def audit(number: int, event: microos.Event[int]) -> None:
    time.sleep(0.001 * (-number % BATCH))
    note("thread", event.key, number)


async def publish(key: str) -> None:
    """Publish increasing numbers unless the file `pause` exists. Failures aren't retried."""
    topic = microos.aio.current_node().events.topic("entry.made", int)
    for first in count(0, BATCH):
        await asyncio.sleep(0.2)
        if is_paused():
            continue
        numbers = range(first, first + BATCH)
        try:
            await topic.publish_many(numbers, keys=[key] * BATCH)
        except Exception as error:
            note("failed", key, [type(error).__name__, str(error)])
        else:
            for number in numbers:
                note("acknowledged", key, number)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    publishers = [asyncio.create_task(publish(key)) for key in os.environ["KEYS"].split()]
    yield
    for publisher in publishers:
        publisher.cancel()


app = FastAPI(lifespan=lifespan)
install(app, ledger)
