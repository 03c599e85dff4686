"""A service with streaming endpoints."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import trio

import microos
from microos import Service
from microos.errors import MicroosError


@dataclass(frozen=True)
class Line:
    number: int
    text: str


class Feed:
    """A service with client, server and bidirectional streams that records its handlers'
    activity.
    """

    def __init__(self) -> None:
        self.yielded = 0
        self.received: list[object] = []
        self.ended: list[str] = []
        self.service = service = Service("feed")

        @service.rpc
        async def count(last: int) -> AsyncIterator[Line]:
            try:
                for number in range(last):
                    self.yielded += 1
                    yield Line(number, f"line {number}")
            finally:
                self.ended.append("count")

        @service.rpc
        async def total(start: int, numbers: AsyncIterator[int]) -> int:
            try:
                async for number in numbers:
                    self.received.append(number)
                    start += number
            except MicroosError as error:
                self.received.append(str(error))
                raise
            finally:
                self.ended.append("total")
            return start

        @service.rpc
        async def echo(bodies: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
            async for body in bodies:
                yield body

        @service.rpc
        async def grow(sizes: list[int]) -> AsyncIterator[bytes]:
            for size in sizes:
                yield b"\xa5" * size

        @service.rpc
        async def fail(after: int) -> AsyncIterator[int]:
            for number in range(after):
                yield number
            raise LookupError("no more lines")

        @service.rpc
        async def guard(numbers: AsyncIterator[int]) -> None:
            with trio.CancelScope(shield=True):
                try:
                    async for _ in numbers:
                        pass
                finally:
                    self.ended.append("guard")

        @service.rpc
        async def annotate() -> int:
            microos.current_call().reply_metadata["count"] = 5  # type: ignore[assignment]
            return 5

        @service.rpc
        async def tick() -> AsyncIterator[int]:
            number = 0
            while True:
                yield number
                number += 1
                await trio.sleep(0.5)

        self.count, self.total, self.echo = count, total, echo
        self.grow, self.fail, self.tick = grow, fail, tick
        self.guard, self.annotate = guard, annotate


async def numbers(last: int) -> AsyncIterator[int]:
    for number in range(last):
        yield number
