"""A node with a test service, controlled through stdin.

    python -m tests.system.proc.worker OPTIONS OF microos-node

    > ["call", 7]
    < {"result": ["c", 7]}
    > ["body", 100000000]
    < {"error": "LimitError", "reason": "size", "message": "..."}

With `--service work`, the node serves `work`. Requests are handled one line at a time, while the
periodic calls started by `begin` continue in the background. On SIGTERM, the node leaves the
cluster.

Importing optional dependencies is blocked in this process, so the tests also prove that a node
works without them.
"""

import json
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import trio
from trio import TaskStatus

from tests.support.without_extras import only_core

only_core()

import microos  # noqa: E402
from microos._cli.daemon import _settings_from, parser  # noqa: E402
from microos.errors import MicroosError  # noqa: E402
from microos.event._reader import EventReader  # noqa: E402

AGAIN = microos.remote("work.again", returns=tuple[str, int], idempotent=True)
BACK = microos.remote("work.back", returns=bytes, idempotent=True)
HANG = microos.remote("work.hang", returns=None)
DOUBLE = microos.remote("work.double", yields=int)


def work(name: str) -> microos.Service:
    service = microos.Service("work")

    @service.rpc(idempotent=True)
    async def again(id: int) -> tuple[str, int]:
        return name, id

    @service.rpc(idempotent=True)
    async def back(body: bytes) -> bytes:
        return body

    @service.rpc
    async def hang() -> None:
        await trio.sleep_forever()

    @service.rpc
    async def double(numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield 2 * number

    return service


class Worker:
    """The operations available through stdin: every public method can be called by name."""

    def __init__(self, node: microos.Node, nursery: trio.Nursery) -> None:
        self._node = node
        self._nursery = nursery
        self._periodic = trio.CancelScope()
        self._pending = 0
        self._idle = trio.Event()
        self._made = 0
        self._errors: list[str] = []
        self._received: list[Any] = []

    async def ready(self) -> bool:
        await self._node.wait_ready(30.0)
        return True

    async def instances(self) -> list[str]:
        return sorted(instance.name for instance in self._node.discovery.instances("work"))

    async def call(self, id: int, timeout: float = 5.0) -> tuple[str, int]:
        return await self._node.call(AGAIN, id, timeout=timeout)

    async def body(self, size: int) -> bool:
        sent = bytes([size % 251]) * size
        return await self._node.call(BACK, sent) == sent

    async def cancel(self) -> bool:
        """Cancel a call after a delay, and return whether it was still running."""
        with trio.move_on_after(0.2) as scope:
            await self._node.call(HANG)
        return scope.cancelled_caught

    async def running(self) -> int:
        """Return the number of handlers running on this node."""
        return self._node._kernel.calls.handlers.running

    async def stream(self, last: int) -> int:
        """Send numbers through a bidirectional stream and return their sum."""

        async def numbers() -> AsyncIterator[int]:
            for number in range(last):
                yield number

        return sum([number async for number in self._node.call(DOUBLE, numbers())])

    async def listen(self, topic: str) -> bool:
        """Start collecting a topic's events."""
        reader = self._node.events.topic(topic).subscribe()
        await self._nursery.start(self._listen, reader)
        return True

    async def _listen(self, reader: EventReader[Any], task_status: TaskStatus[None]) -> None:
        async with reader as events:
            task_status.started()
            async for event in events:
                self._received.append(event.value)

    async def received(self) -> list[Any]:
        """Return the values of the collected events."""
        return self._received

    async def publish(self, topic: str, value: Any) -> str:
        """Publish a durable event."""
        return await self._node.events.topic(topic).publish(value)

    async def put(self, key: str, value: int) -> int:
        return await self._node.kv.bucket("items", int).put(key, value)

    async def get(self, key: str) -> int | None:
        return await self._node.kv.bucket("items", int).get(key)

    # Periodic calls.

    async def begin(self, rate: float) -> bool:
        """Start `rate` calls per second, without waiting for earlier ones."""
        self._periodic = trio.CancelScope()
        self._nursery.start_soon(self._call_periodically, self._periodic, 1.0 / rate)
        return True

    async def _call_periodically(self, scope: trio.CancelScope, pause: float) -> None:
        with scope:
            while True:
                self._made += 1
                self._pending += 1
                self._nursery.start_soon(self._call_once, self._made)
                await trio.sleep(pause)

    async def _call_once(self, id: int) -> None:
        try:
            _, responded = await self._node.call(AGAIN, id)
            assert responded == id
        except MicroosError as error:
            self._errors.append(f"{type(error).__name__} {error.reason}: {error}")
        finally:
            self._pending -= 1
            self._idle.set()

    async def made(self) -> int:
        """Return the number of periodic calls started so far."""
        return self._made

    async def end(self) -> list[str]:
        """Stop the periodic calls, and return their errors."""
        self._periodic.cancel()
        while self._pending:
            self._idle = trio.Event()
            await self._idle.wait()
        return self._errors


async def lines() -> AsyncIterator[list[Any]]:
    """Yield the requests on standard input."""
    stream = trio.lowlevel.FdStream(0)
    data = b""
    async for part in stream:
        *whole, data = (data + part).split(b"\n")
        for line in whole:
            yield json.loads(line)


async def handle_requests(worker: Worker) -> None:
    async for operation, *arguments in lines():
        do: Callable[..., Awaitable[Any]] = getattr(worker, operation)
        try:
            response: dict[str, Any] = {"result": await do(*arguments)}
        except MicroosError as error:
            name = type(error).__name__
            response = {"error": name, "reason": error.reason, "message": str(error)}
        print(json.dumps(response), flush=True)


async def main() -> None:
    options = parser().parse_args()
    settings = microos.Settings.load(options.settings, **_settings_from(options))
    services = [work(settings.name)] if "work" in dict(options.service) else []
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with microos.open(*services, settings=settings) as node:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(handle_requests, Worker(node, nursery))
                await anext(aiter(signals))
                nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
    sys.exit(0)
