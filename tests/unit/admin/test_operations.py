"""The admin operations for calls, the KV store and the ring, on a simulated network."""

from typing import Any

import msgspec
import pytest
from trio.testing import MockClock

from microos._admin.operations.telemetry import _show_trace
from microos._base import limits
from microos.ring.ring import SLOTS
from microos.router._selection import InstanceSelector
from tests.support.admin_messages import End, Failure, Item, Request, Response
from tests.unit.admin.served_node import NodeSetup

BIG = 1 << 100


@pytest.fixture
def setup() -> NodeSetup:
    return NodeSetup()


async def test_a_call_is_routed_with_the_arguments_and_timeout_of_the_request(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        arguments = ["o-1", {"count": 2}, None]
        response = await client.ask("call", endpoint="orders.place", arguments=arguments)
        assert await client.receive() == End(1)
        again = await client.ask("call", endpoint="orders.place", idempotent=True, on="a")

        assert (response, again) == (Item(1, arguments), Item(1, []))
        assert setup.node.calls == [
            ("orders.place", False, tuple(arguments), 2.0, None),
            ("orders.place", True, (), 2.0, InstanceSelector("a")),
        ]


async def test_messages_are_converted_for_json(autojump_clock: MockClock, setup: NodeSetup) -> None:
    async with setup.clients() as [client]:
        response = await client.ask("subscribe", patterns=["order.*"])

        message = {"1": "eA==", "when": "2026-01-01T00:00:00Z"}
        assert response == Item(1, {"topic": "order.*", "message": message})


async def test_item_that_is_too_long_fails_its_stream(
    autojump_clock: MockClock, setup: NodeSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CONTROL_BODY_MAX", 30)
    async with setup.clients() as [client]:
        response = await client.ask("subscribe", patterns=["order.*"])

        assert (response.error, response.id) == ("LimitError", 1)


async def test_an_exception_of_a_handler_is_a_failure_of_the_call(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        raised = await client.ask("call", endpoint="orders.refuse")

        assert (raised.error, raised.reason) == ("RemoteError", "handler")


async def test_an_applications_error_reaches_the_command_line_as_its_base_class(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        raised = await client.ask("call", endpoint="orders.reserve")

        assert (raised.error, raised.message) == ("ConflictError", "sold out")


async def test_kv_versions_are_sent_as_strings(autojump_clock: MockClock, setup: NodeSetup) -> None:
    async with setup.clients() as [client]:
        put = await client.ask("kv.put", bucket="carts", key="ann", value=["book"], ttl=9.0)
        got = await client.ask("kv.get", bucket="carts", key="ann")
        absent = await client.ask("kv.get", bucket="carts", key="bob", one=True)

        version = str(BIG + 1)
        assert put.result == {"bucket": "carts", "key": "ann", "version": version}
        assert (got.result["value"], got.result["version"]) == (["book"], version)
        assert got.result["expires"] == 9.0
        assert (absent.result["value"], absent.result["version"]) == (None, "0")
        asked = setup.node.kv.buckets["carts"].asked
        assert asked == [("quorum", 2.0), ("quorum", 2.0), ("one", 2.0)]


async def test_a_condition_may_be_a_version_of_128_bits(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        key = {"bucket": "carts", "key": "ann"}
        first = await client.ask("kv.put", **key, value=1, if_version="0")
        second = await client.ask("kv.put", **key, value=2, if_version="0")
        third = await client.ask("kv.put", **key, value=3, if_version=first.result["version"])
        deleted = await client.ask("kv.delete", **key, if_version=third.result["version"])

        assert second.error == "ConflictError"
        assert (third.result["version"], deleted.result["version"]) == (str(BIG + 2), str(BIG + 3))
        assert setup.node.kv.buckets["carts"].items == {}


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"if_version": "1", "one": True}, "requires a quorum"),
        ({"if_version": "-1"}, "regex"),
        ({"if_version": "9" * 39}, "128 bits"),
        ({"ttl": 0.0}, "> 0"),
        ({"bucket": ""}, "length >= 1"),
    ],
)
async def test_an_invalid_write_is_rejected(
    autojump_clock: MockClock, setup: NodeSetup, arguments: dict[str, Any], words: str
) -> None:
    async with setup.clients() as [client]:
        failure = await client.ask("kv.put", **{"bucket": "b", "key": "k", "value": 1, **arguments})

        assert (failure.error, words in failure.message) == ("RejectedError", True), failure


async def test_the_ring_is_described_with_node_names(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        ring = (await client.ask("ring", slots=True)).result

        assert (ring["epoch"], ring["joint"], ring["paused"]) == (3, 1, "")
        assert ring["under_replicated"] == setup.node.kv.statistics().under_replicated
        rows = [(m["name"], m["weight"], m["primaries"], m["replicas"]) for m in ring["members"]]
        assert rows == [("a", 2, SLOTS - 1, SLOTS), ("b", 1, 1, SLOTS)]
        dead = {"name": "d" * 32, "node": "d" * 32, "replicas": 1, "removal_reason": "left"}
        assert ring["former"] == [dead]
        assert ring["slots"][0] == [["a", "b"]]
        assert ring["slots"][-1] == [["b", "d" * 32], ["b", "a"]]


async def test_a_dead_node_is_force_removed(autojump_clock: MockClock, setup: NodeSetup) -> None:
    async with setup.clients() as [client]:
        response = await client.ask("ring.force_remove", member="b")

        assert response == Response(1, {"node": "b", "owners": 1})
        assert setup.node.kv.force_removed == ["b"]


async def test_the_status_includes_calls_and_store(
    autojump_clock: MockClock, setup: NodeSetup
) -> None:
    async with setup.clients() as [client]:
        status = (await client.ask("status")).result

        assert status["calls"] == {"calls": 6, "success": 4, "error": 2, "retries": 8}
        assert [each["endpoint"] for each in status["endpoints"]] == ["orders.place", "stock.take"]
        assert status["store"]["ring_epoch"] == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "arguments", "name"),
    [
        ("call", {"endpoint": "orders.place"}, "arguments"),
        ("kv.put", {"bucket": "b", "key": "k"}, "value"),
    ],
)
async def test_deeply_nested_values_do_not_crash_the_node(
    autojump_clock: MockClock,
    setup: NodeSetup,
    operation: str,
    arguments: dict[str, Any],
    name: str,
) -> None:
    async def reply_to(depth: int) -> type:
        nested = msgspec.Raw(b"\x91" * depth + b"\x90")
        async with setup.clients(2) as [hostile, client]:
            reply = await hostile.ask(operation, **arguments, **{name: nested})
            assert isinstance(await client.ask("status"), Response)
        return type(reply)

    # A decoder is limited by the size of the C stack.
    accepted = 1
    rejected = 400_000
    while rejected - accepted > 1:
        middle = (accepted + rejected) // 2
        if await reply_to(middle) is Failure:
            rejected = middle
        else:
            accepted = middle

    # Each layer that handles the value overflows at a slightly different depth.
    replies = {await reply_to(depth) for depth in range(rejected - 25, rejected + 100)}

    assert replies == {Item if operation == "call" else Response, Failure}


async def test_a_missing_argument_is_reported(autojump_clock: MockClock, setup: NodeSetup) -> None:
    async with setup.clients() as [client]:
        await client.send(Request(1, "kv.get", 2.0, {}))
        failure = await client.receive()

        assert (failure.error, "bucket" in failure.message) == ("RejectedError", True)


async def test_replaced_members_are_listed_only_on_request(
    autojump_clock: MockClock, setup: NodeSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    alive, dead = setup.node.members()
    renamed = msgspec.structs.replace(dead, name=alive.name)
    monkeypatch.setattr(setup.node, "members", lambda: (alive, renamed))

    async with setup.clients() as [client]:
        displayed = await client.ask("members")
        everyone = await client.ask("members", all=True)

    assert [member["state"] for member in displayed.result] == ["alive"]
    assert [member["state"] for member in everyone.result] == ["alive", "dead"]


@pytest.mark.parametrize(
    ("kind", "name", "title"),
    [("call", "shop.pay", "call shop.pay"), ("commit", "commit", "commit")],
)
def test_a_span_is_shown_with_its_kind_unless_that_is_its_name(
    kind: str, name: str, title: str
) -> None:
    span = {"id": "1", "kind": kind, "name": name, "node": "a", "duration": 0.001}
    row = {"span": span, "depth": 0, "start": 0.0, "status": "ok"}

    (line,) = _show_trace({"spans": [row], "cause": "", "missing": []}, {})

    assert str(line).endswith(f" ms  a  {title}")
