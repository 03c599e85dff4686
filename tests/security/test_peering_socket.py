"""An importer with a valid credential can't make its sockets hold unlimited memory or tasks."""

from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import pytest
import trio

import microos
from microos import testing
from microos._base import limits
from microos._base.encoding.codec import encode
from microos._node.internals import features_of
from microos._peering.messages import (
    BODY_MAX,
    MESSAGE_MAX,
    BodyPart,
    CallRequest,
    CancelRequest,
    CatalogRequest,
    GoAway,
    SocketFrame,
    SocketPing,
)
from tests.support.tuning import set_limits

pytestmark = pytest.mark.sim

rate = microos.Service("rate")
started: list[float] = []

LARGE = 16 * limits.MIB


@rate.rpc(timeout=100.0)
async def work(seconds: float, size: int) -> str:
    started.append(seconds)
    await trio.sleep(seconds)
    return "x" * size


def whole(id: int, action: str, body: bytes) -> BodyPart:
    return BodyPart(id, action, len(body), 0, body)


def call(id: int, seconds: float = 0.0, size: int = 0) -> BodyPart:
    arguments = msgspec.json.encode([seconds, size])
    return whole(
        id, "call", encode(CallRequest("rate.work", arguments, 99.0, True, False, b"", {}))
    )


def poll(id: int) -> BodyPart:
    return whole(id, "catalog", encode(CatalogRequest(("rate",), ())))


class Importer:
    """The far end of a socket, which only reads when it is told to."""

    def __init__(self, nodes: testing.Cluster, credential: str) -> None:
        self._to_node, from_us = trio.open_memory_channel[bytes](0)
        to_us, self._from_node = trio.open_memory_channel[bytes](0)
        self.is_closed = False
        server = features_of(nodes[0]).peering.server
        authorization = "Basic " + b64encode(credential.encode()).decode()

        async def serve() -> None:
            with from_us:
                await server.serve(authorization, from_us.receive, to_us.send, trio.Event())
            self.is_closed = True

        nodes.start_soon(serve)

    async def send(self, *frames: SocketFrame) -> None:
        await self.send_bytes(encode(frames))

    async def send_bytes(self, message: bytes) -> None:
        await self._to_node.send(message)
        await trio.sleep(0.05)

    async def read(self) -> list[SocketFrame]:
        frames = []
        with trio.move_on_after(0.5):
            async for message in self._from_node:
                frames += msgspec.msgpack.decode(message, type=list[SocketFrame])
        return frames

    async def statuses(self) -> dict[int, str | int]:
        return {each.id: each.subject for each in await self.read() if isinstance(each, BodyPart)}


Connect = Callable[[], Importer]


def run(seed: int, attack: Callable[[testing.Cluster, Connect], Awaitable[None]]) -> None:
    @testing.clusters({"us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: testing.Clusters) -> None:
        nodes = world["us"]
        export = await nodes.ask(0, "peering.export", name="eu", services=["rate"])
        started.clear()
        await attack(nodes, lambda: Importer(nodes, export["credential"]))

    scenario()


def test_a_credential_without_services_cannot_send_a_large_body(seed: int) -> None:
    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        export = await nodes.ask(0, "peering.export", name="reader", topics=["order.*"])
        importer = Importer(nodes, export["credential"])

        await importer.send(BodyPart(0, "call", LARGE, 0, b"x"), poll(1))

        assert await importer.statuses() == {0: 403, 1: 200}

    run(seed, attack)


def test_unfinished_requests_are_limited_in_total(seed: int) -> None:
    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        hoarders = [connect() for _ in range(limits.PEERING_BYTES_MAX // LARGE)]
        for each in hoarders:
            await each.send(BodyPart(0, "call", LARGE, 0, b"x"))

        importer = connect()
        await importer.send(BodyPart(0, "call", LARGE, 0, b"x"), poll(1), call(2))
        await importer.send(BodyPart(0, "call", LARGE, 1, b"x"))
        assert await importer.statuses() == {0: 503, 1: 200, 2: 200}

        await hoarders[0].send(CancelRequest(0))
        await importer.send(BodyPart(3, "call", LARGE, 0, b"x"))
        assert await importer.statuses() == {}  # There is room again.

    run(seed, attack)


def test_requests_in_progress_are_limited(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    set_limits(monkeypatch, PEERING_REQUESTS_MAX=4)

    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        await connect().send(*[call(id, 50.0) for id in range(4)])
        importer = connect()
        await importer.send(call(0))
        assert await importer.statuses() == {0: 503}

    run(seed, attack)


@pytest.mark.slow
def test_unread_responses_are_limited_in_total(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    set_limits(monkeypatch, PEERING_BYTES_MAX=limits.MIB)

    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        await connect().send(call(0, size=2 * limits.MIB))
        importer = connect()
        await importer.send(call(0), poll(1))
        assert await importer.statuses() == {0: 503, 1: 200}

    run(seed, attack)


def test_an_importer_that_does_not_read_is_slowed_down_and_then_disconnected(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_limits(monkeypatch, PEERING_REQUESTS_MAX=8)

    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        importer = connect()
        with trio.fail_after(40), suppress(trio.BrokenResourceError):
            for id in range(1000):
                await importer.send(call(id))
        assert len(started) < 20

        # Pings don't keep it open either.
        importer = connect()
        await importer.send(poll(0))
        await importer.send(poll(1))
        with trio.fail_after(40), suppress(trio.BrokenResourceError):
            while True:
                await importer.send(SocketPing())
                await trio.sleep(1)

    run(seed, attack)


def test_a_call_that_is_cancelled_in_its_own_message_never_starts(seed: int) -> None:
    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        importer = connect()
        await importer.send(call(0), CancelRequest(0), CancelRequest(7))
        assert await importer.statuses() == {}
        assert not started

    run(seed, attack)


def test_a_socket_does_not_outlive_its_account_or_its_importer(seed: int) -> None:
    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        silent = connect()
        await nodes.wait_until(lambda: silent.is_closed, 35)

        importer = connect()
        await importer.send(SocketPing())
        await nodes.ask(0, "account.delete", name="eu")
        await importer.send(call(0))
        assert await importer.statuses() == {0: 401}
        await trio.sleep(1)
        await importer.read()
        await nodes.wait_until(lambda: importer.is_closed, 5)

    run(seed, attack)


@pytest.mark.slow
@pytest.mark.parametrize(
    "unfinished",
    [BodyPart(0, "call", 2, 0, b"x"), call(0, size=4 * limits.MIB)],
    ids=["request", "response"],
)
def test_an_unfinished_transfer_does_not_keep_a_deleted_account_connected(
    unfinished: BodyPart, seed: int
) -> None:
    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        importer = connect()
        await importer.send(unfinished)
        await nodes.ask(0, "account.delete", name="eu")
        with trio.fail_after(40), suppress(trio.BrokenResourceError):
            while True:
                await importer.read()
                await importer.send(SocketPing())

    run(seed, attack)


def test_a_stop_lets_a_call_that_is_arriving_finish(seed: int) -> None:
    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        importer = connect()
        body = call(0).data
        await importer.send(BodyPart(0, "call", len(body), 0, body[:1]))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nodes.stop, 0)
            assert GoAway() in await importer.read()
            await trio.sleep(4)
            await importer.send(BodyPart(0, "call", len(body), 1, body[1:]))
            assert await importer.statuses() == {0: 200}

    run(seed, attack)


def test_an_importer_that_ignores_a_stop_does_not_delay_it_for_long(seed: int) -> None:
    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        importer = connect()
        await importer.send(SocketPing())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nodes.stop, 0)
            assert GoAway() in await importer.read()
            await nodes.wait_until(lambda: importer.is_closed, 5)

    run(seed, attack)


VIOLATIONS = {
    "garbage": b"\xc1",
    "message too large": encode([SocketPing()] * MESSAGE_MAX),
    "body too large": encode([BodyPart(0, "call", BODY_MAX + 1, 0, b"")]),
    "ID in use": encode([call(0, 50.0), call(0, 50.0)]),
    "growing": encode([BodyPart(0, "call", 2, 0, b"x"), BodyPart(0, "call", LARGE, 1, b"x")]),
    "overlong": encode([BodyPart(0, "call", 1, 0, b"xx")]),
    "gap": encode([BodyPart(0, "call", 9, 0, b"x"), BodyPart(0, "call", 9, 5, b"x")]),
    "many unfinished": encode([BodyPart(id, "call", 9, 0, b"x") for id in range(5)]),
}


@pytest.mark.parametrize("case", VIOLATIONS)
def test_a_violation_of_the_protocol_closes_only_that_socket(case: str, seed: int) -> None:
    async def attack(nodes: testing.Cluster, connect: Connect) -> None:
        importer, other = connect(), connect()
        await importer.send_bytes(VIOLATIONS[case])
        assert importer.is_closed
        await other.send(call(0))
        assert await other.statuses() == {0: 200}

    run(seed, attack)
