"""A service with a background task."""

from typing import Any

import trio

import microos
from microos import Service

send = microos.remote("mailer.send", returns=int)


def mailer(runs: list[int], seconds: float = 0.0, **options: Any) -> Service:
    service = Service("mailer")

    @service.task(**options)
    async def send(number: int) -> int:
        runs.append(number)
        await trio.sleep(seconds)
        return 2 * number

    return service


def on_machine(number: int, services: list[Service]) -> Any:
    return lambda machine: services if machine == number else ()
