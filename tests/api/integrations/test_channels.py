"""The Channels layer. Each layer stands for a process, because it has a node of its own.

`tests/unit/node/test_mailboxes.py` covers expiry and outages, and
`tests/system/proc/test_websockets.py` real servers. The numbers of issues refer to channels_redis.
"""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull, InvalidChannelLayerError, MessageTooLarge
from django.test import override_settings
from django.utils.safestring import SafeString

import microos
from microos import blocking
from microos._base.encoding.codec import encode
from microos._kernel.execution.current_node import using_node
from microos._kernel.execution.portal.event_loop import run_from_any_loop
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.internals import features_of
from microos._node.mailboxes import MESSAGE_MAX, Mailboxes
from microos.integrations.channels import MicroosChannelLayer
from microos.integrations.django._checks import check_backends
from tests.support.django_project import configure_django
from tests.support.processes import TIMEOUT
from tests.support.servers.programs import source_distribution

pytestmark = [pytest.mark.proc, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
numbers = count()


class LayerOnNode(MicroosChannelLayer):
    def __init__(self, node: blocking.Node, **options: Any) -> None:
        super().__init__(timeout=TIMEOUT, expiry=600, **options)
        self._node = node

    async def _open(self) -> Mailboxes:
        with using_node(self._node):
            return await super()._open()


Layers = Callable[..., list[MicroosChannelLayer]]


@pytest.fixture(scope="module")
def nodes() -> Iterator[list[blocking.Node]]:
    settings = microos.Settings.local(kv={"timeout": TIMEOUT, "drop_grace": 2 * TIMEOUT})
    with (
        patch("microos._hosting.open.CONNECT_TIMEOUT", TIMEOUT),
        blocking.open(settings=settings) as member,
        blocking.open(settings=settings, seeds=[member.address], client=True) as client,
    ):
        member.wait_ready(TIMEOUT)
        client.wait_ready(TIMEOUT)
        yield [member, client]


@pytest.fixture
def layers(nodes: list[blocking.Node]) -> Layers:
    prefix = f"test.{next(numbers)}"
    return lambda **options: [LayerOnNode(node, prefix=prefix, **options) for node in nodes]


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), TIMEOUT))


async def read_until_end(layer: MicroosChannelLayer, channel: str) -> list[Any]:
    values = []
    while (message := await layer.receive(channel))["type"] != "end":
        values.append(message["value"])
    return values


def message(value: object) -> dict[str, object]:
    return {"type": "value", "value": value}


END = {"type": "end"}


def test_any_process_manages_groups_and_a_channel_gets_everything_in_order(layers: Layers) -> None:
    async def test() -> None:
        owner, other = layers()
        channel = await owner.new_channel()
        for group in ("a..b.dlq", "a..b.dlq", "microos"):
            await other.group_add(group, channel)
        values = [b"\0" * (MESSAGE_MAX - 100), SafeString("<p>"), None, "x" * 200_000, 1.5] * 3

        for number, value in enumerate(values):
            if number % 3:
                await other.group_send("a..b.dlq", message(value))
            else:
                await other.send(channel, message(value))
        await other.group_discard("a..b.dlq", channel)
        await other.group_send("a..b.dlq", message("discarded"))
        await other.group_send("microos", END)

        assert await read_until_end(owner, channel) == values
        for send in (other.send, other.group_send):
            with pytest.raises(MessageTooLarge, match="exceeds the limit"):
                await send("name", message(bytes(MESSAGE_MAX)))
        with pytest.raises(ValueError, match="belongs to another process"):
            await other.receive(channel)

    run(test)


def test_a_full_channel_affects_no_other_and_is_logged_once(
    layers: Layers, caplog: pytest.LogCaptureFixture
) -> None:
    """Issues 96 (groups ignored the capacity) and 181 (every drop was logged)."""

    async def test() -> None:
        owner, other = layers(capacity=3, channel_capacity={"fast.*": 100})
        slow = await owner.new_channel()
        fast = await owner.new_channel("fast")
        for channel in (slow, fast):
            await owner.group_add("room", channel)

        for number in range(20):
            await other.group_send("room", message(number))
        with pytest.raises(ChannelFull):
            await other.send(slow, END)
        await other.send(fast, END)

        assert await read_until_end(owner, fast) == list(range(20))
        assert [(await owner.receive(slow))["value"] for _ in range(3)] == [0, 1, 2]
        [warning] = [line for line in caplog.messages if "over capacity" in line]
        assert "group room" in warning and slow in warning

    run(test)


@pytest.mark.parametrize("kind", ["specific", "named"])
def test_a_cancelled_receive_loses_nothing_and_leaves_nothing(layers: Layers, kind: str) -> None:
    """Pull request 165 (receiving stopped after cancellations) and issue 384 (a leak)."""

    async def test() -> None:
        owner, other = layers()
        channel = await owner.new_channel() if kind == "specific" else "jobs"
        received = []
        for number in range(60):
            receiving = asyncio.create_task(owner.receive(channel))
            sending = asyncio.create_task(other.send(channel, message(number)))
            await asyncio.wait([receiving], timeout=number / 20_000)
            receiving.cancel()
            await asyncio.wait([receiving, sending])
            if not receiving.cancelled():
                received.append(receiving.result()["value"])
        while len(received) < 60:
            received.append((await owner.receive(channel))["value"])

        assert sorted(received) == list(range(60))
        assert kind == "named" or received == sorted(received)
        boxes = await owner._open()
        while boxes._mailboxes or boxes._readers:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    run(test)


def test_a_named_channel_waits_for_workers_and_gives_each_message_to_one(layers: Layers) -> None:
    async def test() -> None:
        both = layers(capacity=20)
        for number in range(20):
            await both[number % 2].send("jobs", message(number))
        with pytest.raises(ChannelFull):
            await both[0].send("jobs", END)

        received = await asyncio.gather(*(layer.receive("jobs") for layer in both * 10))
        assert sorted(each["value"] for each in received) == list(range(20))

        for layer in both:
            await layer.group_add("workers", "jobs")
        await both[0].group_send("workers", message("once"))
        assert await both[1].receive("jobs") == message("once")
        await both[0].group_discard("workers", "jobs")
        await both[1].group_send("workers", message("discarded"))
        await both[1].send("jobs", END)
        assert await read_until_end(both[0], "jobs") == []

    run(test)


def test_flush_clears_every_process_but_no_other_prefix(
    layers: Layers, nodes: list[blocking.Node]
) -> None:
    async def test() -> None:
        owner, other = layers()
        neighbor = LayerOnNode(nodes[0], prefix="neighbor")
        channel = await owner.new_channel()
        await owner.group_add("room", channel)
        await neighbor.send("jobs", END)
        for name in (channel, "jobs"):
            await owner.send(name, message("flushed"))

        await other.flush()

        await other.group_send("room", message("no longer a member"))
        for name in (channel, "jobs"):
            await other.send(name, END)
            assert await read_until_end(owner, name) == []
        assert await neighbor.receive("jobs") == END

    run(test)


def test_each_call_may_come_from_another_event_loop(layers: Layers) -> None:
    """Issues 312 and 332: `async_to_sync` closed the loop that the layer depended on."""
    owner, other = layers()
    channel = async_to_sync(owner.new_channel)()
    async_to_sync(owner.group_add)("room", channel)
    for number in range(3):
        async_to_sync(other.group_send)("room", message(number))
        assert async_to_sync(owner.receive)(channel) == message(number)


def test_a_group_has_one_subscription_in_a_process_however_many_channels_join(
    layers: Layers, nodes: list[blocking.Node]
) -> None:
    async def test() -> None:
        owner, other = layers()
        channels = [await owner.new_channel() for _ in range(1000)]
        await asyncio.gather(*(owner.group_add("room", channel) for channel in channels))
        await other.group_send("room", END)
        assert await asyncio.gather(*map(owner.receive, channels)) == [END] * 1000
        topic = (await other._open())._topic("group", "room")
        features = features_of(handle_of(nodes[1]))
        publishing = features.messages.publish(topic, encode(b""), is_internal=True)
        assert await run_from_any_loop(features.kernel.tasks.portal, publishing) == 1

    run(test)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"hosts": [("redis", 6379)]}, "remove 'hosts' from the CONFIG"),
        ({"expiry": "60"}, "set 'expiry' in the CONFIG of MicroosChannelLayer to a positive"),
        ({"capacity": 0}, "set 'capacity'"),
        ({"channel_capacity": {"a": None}}, "a dict such as"),
        ({"prefix": "a*"}, "set 'prefix'"),
    ],
)
def test_a_wrong_option_names_the_remedy(options: dict[str, Any], remedy: str) -> None:
    with pytest.raises(InvalidChannelLayerError, match=re.escape(remedy)):
        MicroosChannelLayer(**options)


def test_the_system_check_finds_a_wrong_option() -> None:
    configure_django()
    backend = "microos.integrations.channels.MicroosChannelLayer"
    with override_settings(CHANNEL_LAYERS={"a": {"BACKEND": backend, "CONFIG": {"hosts": []}}}):
        [error] = check_backends()
    assert error.is_serious() and "remove 'hosts'" in error.msg


DESELECTED = {
    "group_key_format": "It checks the names of Redis keys.",
    "receive_buffer": "It checks a private attribute.",
    "random_reset__client_prefix": "It checks a private attribute.",
    "reject_bad_client_prefix": "It expects an `assert` to fail, where we raise `ValueError`.",
    "message_expiry": "These fail if the machine stalls for a second. We simulate expiry instead.",
}


@pytest.mark.srv
def test_the_layer_passes_the_tests_of_channels_redis() -> None:
    """The source distribution of Channels itself has no tests."""
    source = source_distribution("channels-redis")
    command = [sys.executable, "-m", "pytest", "tests/test_core.py", "-q"]
    command += ["-p", "asyncio", "-p", "channels_redis_plugin"]
    command += ["-p", "no:cacheprovider", "-k", " and ".join(f"not {name}" for name in DESELECTED)]
    path = str(ROOT / "tests/api/integrations")
    environment = {**os.environ, "PYTHONPATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    result = subprocess.run(
        command, cwd=source, env=environment, capture_output=True, text=True, check=False
    )

    assert result.returncode == 0, result.stdout + result.stderr
    assert "18 passed" in result.stdout
