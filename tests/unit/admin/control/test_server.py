"""The control server on a simulated network with virtual time."""

from typing import Any

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from microos._admin.control.frames import CONNECTION_ID, HEARTBEAT_TIMEOUT, pack_message
from microos._admin.control.server import IDLE_TIMEOUT, REQUESTS_MAX
from microos._base import limits
from microos._base.security.authentication import Identity
from microos._kernel.net import wire
from microos.config._config import ConfigItem
from microos.errors import ShutdownError, UnavailableError
from microos.rpc import messages as rpc
from tests.support.admin_messages import (
    Cancel,
    End,
    Failure,
    Item,
    Request,
    Response,
    StreamHeartbeat,
)
from tests.unit.admin.served_node import NodeSetup


@pytest.fixture
def setup() -> NodeSetup:
    return NodeSetup()


async def test_a_request_gets_one_response(autojump_clock: MockClock, setup: NodeSetup) -> None:
    async with setup.clients() as [client]:
        assert await client.ask("config.set", path="a", value={"b": [1]}) == Response(
            1, {"path": "a", "version": 1}
        )
        assert await client.ask("config.get", path="a") == Response(
            1, {"path": "a", "value": {"b": [1]}, "version": 1, "revision": 7, "is_stale": False}
        )


async def test_a_missing_extra_on_the_node_is_reported_to_the_command(
    autojump_clock: MockClock, setup: NodeSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def publish(topic: str, message: Any) -> int:
        raise ImportError("this requires the `redis` extra")

    monkeypatch.setattr(setup.node, "publish", publish)
    async with setup.clients() as [client]:
        failure = await client.ask("publish", topic="a", message=1)

    assert isinstance(failure, Failure)
    assert failure.message == "node 'a': this requires the `redis` extra"


async def test_calls_of_a_command_carry_the_token_of_its_account_and_never_that_of_the_node(
    autojump_clock: MockClock, setup: NodeSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    access, sent = setup.node.access, []
    access.own = Identity("node", frozenset(), token="of the node")
    access.call_token = "of the node, bound"

    async def verify(token: str, recipient: object) -> Identity:
        return Identity("ann", frozenset(), token=token)

    async def publish(topic: str, message: Any) -> int:
        sent.append(access.token_for("orders"))
        return 0

    access.authority.verify = verify  # type: ignore[method-assign]
    monkeypatch.setattr(setup.node, "publish", publish)
    async with setup.clients() as [client]:
        for token in ("t", ""):
            await client.send(Request(1, "publish", 2.0, {"topic": "a", "message": 1}, token))
            await client.receive()

    assert sent == ["t", ""]
    assert access.token_for("orders") == "of the node, bound"


async def test_a_command_waits_until_the_node_knows_the_rules(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    access = setup.node.access

    async def learn(timeout: float) -> None:
        access.replace([], "enforce")

    access.authority.load_policy = learn  # type: ignore[method-assign]
    async with setup.clients() as [client]:
        access.is_known = False
        assert (await client.ask("config.get", path="a")).reason == "unauthenticated"
        # The policy from the previous run may be stale.
        access.is_known = True
        access.replace([], "off")
        assert (await client.ask("policy.mode", mode="off")).reason == "unauthenticated"


@pytest.mark.parametrize("stays", [True, False])
async def test_a_node_finishes_leaving_even_if_the_client_disconnects(
    autojump_clock: MockClock, setup: NodeSetup, stays: bool
) -> None:
    async with setup.clients() as [client]:
        await client.send(Request(1, "leave", 2.0, {}))
        await trio.sleep(0.05)
        if stays:
            assert await client.receive() == Item(1, {"node": "a"})
        client.stream.abort()
        await trio.sleep(0.1)

    # The process exits after the confirmation, so the response must be sent first.
    assert setup.node.lifecycle == ["left", "confirmed"]


async def test_an_incomplete_leave_fails_and_still_exits_the_process(
    autojump_clock: MockClock, setup: NodeSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def leave() -> None:
        raise ShutdownError("stopped without handing over 3 keys", reason="stalled")

    monkeypatch.setattr(setup.node, "leave", leave)
    async with setup.clients() as [client]:
        await client.send(Request(1, "leave", 2.0, {}))
        failure = await client.receive()
        await trio.sleep(0.1)

    assert failure == Failure(1, "ShutdownError", "stalled", "stopped without handing over 3 keys")
    assert setup.node.lifecycle == ["confirmed"]


@pytest.mark.parametrize("reason", ["", "29 of its 1024 slots are not in sync yet"])
async def test_the_status_agrees_with_the_readiness_endpoint(
    autojump_clock: MockClock, setup: NodeSetup, reason: str
) -> None:
    setup.node.monitor.unready_reason = reason
    async with setup.clients() as [client]:
        status = await client.ask("status")

    assert status.result["readiness"] == (reason or "passing")


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ({"name": "a", "voters": ("a", "b", "c")}, "too many of the 3 voters are down"),
        ({"members_alive": 2}, "5 slots are under-replicated"),
    ],
)
async def test_a_node_that_the_cluster_needs_refuses_to_leave(
    autojump_clock: MockClock, setup: NodeSetup, state: dict[str, object], reason: str
) -> None:
    setup.node.state = state
    async with setup.clients() as [client]:
        await client.send(Request(1, "leave", 2.0, {}))
        response = await client.receive()

    assert isinstance(response, Failure)
    assert (response.error, response.reason) == ("RejectedError", "needed")
    assert reason in response.message
    assert setup.node.lifecycle == []


@pytest.mark.parametrize(
    ("operation", "arguments", "error", "words"),
    [
        ("config.set", {"path": "a", "value": 1, "if_version": 5}, "ConflictError", "found 0"),
        ("config.get", {"path": 3}, "RejectedError", "Expected `str`, got `int` - at `$.path`"),
        ("config.get", {"path": "a", "now": 1}, "RejectedError", "unknown field"),
        ("config.get", {"path": "a" * 300}, "RejectedError", "length <= 256"),
        ("lock", {"name": "a", "ttl": -1.0}, "RejectedError", "> 0"),
        ("lock", {"name": "a", "ttl": 13.0}, "RejectedError", "ttl must not be 13"),
        ("fly", {}, "RejectedError", "node 'a' does not support the operation 'fly' and may be"),
    ],
)
async def test_a_failure_contains_the_class_and_message_of_the_error(
    autojump_clock: MockClock,
    setup: NodeSetup,
    operation: str,
    arguments: dict[str, Any],
    error: str,
    words: str,
) -> None:
    async with setup.clients() as [client]:
        failure = await client.ask(operation, **arguments)

        assert isinstance(failure, Failure)
        assert (failure.id, failure.error) == (1, error)
        assert words in failure.message


async def test_a_request_fails_at_its_timeout(autojump_clock: MockClock, setup: NodeSetup) -> None:
    setup.node.config.quorum = False
    async with setup.clients() as [client]:
        started = trio.current_time()

        failure = await client.ask("config.set", path="a", value=1)

        assert failure.error == "NoQuorumError"
        assert trio.current_time() - started == pytest.approx(2.0, abs=0.1)


async def test_a_watch_sends_the_current_state_and_each_change(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients(2) as [watcher, changer]:
        first = await watcher.ask("config.watch", path="a")
        await changer.ask("config.set", path="a", value=1)
        second = await watcher.receive()
        await watcher.send(Cancel(1))

        assert [first.value["version"], second.value["version"]] == [0, 1]
        assert await watcher.receive() == End(1)


async def test_a_lock_is_held_until_its_request_is_cancelled(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients(2) as [owner, other]:
        assert await owner.ask("lock", name="x") == Item(1, {"name": "x", "token": 1})
        taken = await other.ask("lock", name="x", wait=0.0)
        await owner.send(Cancel(1))

        assert (taken.error, taken.reason) == ("UnavailableError", "taken")
        assert await owner.receive() == End(1)
        assert (await other.ask("lock", name="x")).value["token"] == 2


async def test_closing_a_connection_releases_its_locks(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients(2) as [owner, other]:
        await owner.ask("lock", name="x")
        owner.stream.abort()

        assert (await other.ask("lock", name="x")).value["token"] == 2


async def test_cancelling_a_waiting_request_leaves_the_queue(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients(2) as [owner, other]:
        await owner.ask("lock", name="x")
        await other.send(Request(1, "lock", 2.0, {"name": "x"}))
        await trio.sleep(1.0)
        await other.send(Cancel(1))

        assert await other.receive() == End(1)
        assert setup.node.sync.granted == 1


async def test_a_lost_lease_is_reported(autojump_clock: MockClock, setup: NodeSetup) -> None:
    async with setup.clients() as [owner]:
        await owner.ask("lock", name="x")
        setup.node.sync.lose("x")

        assert (await owner.receive()).error == "LeaseLostError"


async def test_a_stream_sends_a_heartbeat_well_before_the_client_gives_up(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        await client.ask("config.watch", path="a")
        started = trio.current_time()

        assert await client.receive(beats=True) == StreamHeartbeat()
        assert trio.current_time() - started < HEARTBEAT_TIMEOUT / 3


async def test_a_stream_whose_token_can_no_longer_be_verified_ends_with_the_reason(
    autojump_clock: MockClock, setup: NodeSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def identify(token: str) -> None:
        raise UnavailableError("the identity provider is unreachable")

    async with setup.clients() as [client]:
        await client.ask("config.watch", path="a")
        monkeypatch.setattr(setup.node.server._access, "identify", identify)

        assert (await client.receive()).error == "UnavailableError"


async def test_an_idle_connection_is_closed(autojump_clock: MockClock, setup: NodeSetup) -> None:
    async with setup.clients() as [client]:
        started = trio.current_time()

        assert await client.receive() is None
        assert trio.current_time() - started == pytest.approx(IDLE_TIMEOUT, abs=1.0)


async def test_a_connection_with_a_running_stream_is_not_idle(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        await client.ask("config.watch", path="a")
        await trio.sleep(3 * IDLE_TIMEOUT)
        await setup.node.config.set("a", 1, if_version=None, timeout=1.0)

        assert (await client.receive()).value["version"] == 1


async def test_connections_are_limited_and_rejections_counted(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients(limits.CONTROL_CLIENTS + 1) as clients:
        responses = [await client.ask("status") for client in clients]
        (queue,) = setup.node.server.queues()

        (rejected,) = [response for response in responses if isinstance(response, Failure)]

        assert (rejected.id, rejected.error) == (CONNECTION_ID, "OverloadedError")
        assert (queue.size, queue.bound, queue.drops) == (len(clients) - 1, queue.bound, 1)


async def test_requests_per_connection_are_limited(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        asks = [Request(id, "config.watch", 1.0, {"path": "a"}) for id in range(1, 100)]
        await client.send(*asks)
        replies = [await client.receive() for _ in asks]

        assert sum(isinstance(reply, Item) for reply in replies) == REQUESTS_MAX
        assert {r.error for r in replies if isinstance(r, Failure)} == {"OverloadedError"}


async def test_a_client_that_reads_no_responses_gets_no_more_of_them(
    autojump_clock: MockClock, setup: NodeSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = setup.node.config
    config.states["a"] = ConfigItem("x" * 500_000, 1, 7)
    reads: list[str] = []

    def read(path: str, *, secrets: str) -> ConfigItem:
        reads.append(path)
        return config.states[path]

    monkeypatch.setattr(config, "read", read)
    async with setup.clients() as [client]:
        for id in range(1, 200):
            await client.send(Request(id, "config.get", 1.0, {"path": "a"}))
            await trio.sleep(0.01)

        assert len(reads) <= 2


async def test_a_request_id_in_use_is_rejected(autojump_clock: MockClock, setup: NodeSetup) -> None:
    async with setup.clients() as [client]:
        await client.ask("config.watch", path="a")

        assert "ID 1 is already in use" in (await client.ask("status")).message


async def test_an_oversized_response_becomes_a_failure(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    setup.node.config.states = dict.fromkeys(
        (f"{n}" * 200 for n in range(10_000, 13_000)), setup.node.config.read("")
    )
    async with setup.clients() as [client]:
        assert (await client.ask("config.list")).error == "LimitError"


@pytest.mark.parametrize(
    "frames",
    [
        [rpc.CallFrame(1, "status", 1000, 1, None, limits.CONTROL_BODY_MAX + 1, b"x")],
        [rpc.CallFrame(1, "status", 1000, 1, None, 9, b"x"), rpc.ChunkFrame(1, True, 2, b"x")],
        [rpc.ChunkFrame(1, True, 0, b"x")],
        [rpc.ResponseFrame(1, None, 0, b"")],
    ],
)
async def test_oversized_or_unexpected_frames_close_the_connection(
    autojump_clock: MockClock, setup: NodeSetup, frames: list[Any]
) -> None:
    async with setup.clients() as [client]:
        await client.stream.send_all(b"".join(map(pack_message, frames)))
        failure = await client.receive()

        assert (failure.id, failure.error) == (CONNECTION_ID, "RemoteProtocolError")
        assert await client.receive() is None


@pytest.mark.slow
@given(
    data=st.binary(max_size=200)
    | st.binary(max_size=60).map(lambda b: wire.pack_frame(6, b"x" + b))
)
@settings(max_examples=40)
def test_foreign_bytes_close_only_their_own_connection(data: bytes) -> None:
    async def main() -> None:
        setup = NodeSetup()
        async with setup.clients(2) as [sender, client]:
            await sender.stream.send_all(data)
            with trio.move_on_after(1.0):
                while (reply := await sender.receive()) is not None:
                    assert isinstance(reply, Failure)

            assert isinstance(await client.ask("status"), Response)

    trio.run(main, clock=MockClock(autojump_threshold=0.0))
