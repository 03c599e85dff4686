"""A service's rate limits, without a cluster."""

from ipaddress import IPv4Address
from math import inf
from typing import Any

import pytest
import trio
from pydantic import BaseModel, SecretStr

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.security.authentication import Identity
from microos._base.security.authorizer import Authorizer
from microos._base.telemetry.log_record import LogRecord
from microos._base.timing.clock import SystemClock
from microos._endpoints.protection import (
    RateLimit,
    RateLimiter,
    key_function,
)
from microos._endpoints.types import HandlerParameter
from microos.errors import OverloadedError, UnauthorizedError
from microos.service._service import Service
from tests.unit.service.nodes import Node, Sent


def node_with(**options: Any) -> Node:
    shop = Service("shop")

    @shop.rpc(rate=0.1, **options)
    async def order(item: str = "book", *, user: str = "ann") -> None: ...

    return Node(shop)


def sent(*arguments: str, source: str = "web", token: str = "", **keywords: str) -> Sent:
    return Sent("shop.order", encode({"p": arguments, "k": keywords}), source=source, token=token)


@pytest.fixture(autouse=True)
def tokens_name_accounts(monkeypatch: pytest.MonkeyPatch) -> None:
    async def admit(self: Authorizer, name: str, source: str, token: str, **_: Any) -> Identity:
        if token == "forged":
            raise UnauthorizedError("denied")
        return Identity(token.partition(".")[0], frozenset())

    monkeypatch.setattr(Authorizer, "admit", admit)


@pytest.mark.parametrize(
    ("key", "same", "other"),
    [
        ("item", sent(item="book", user="bob"), sent("pen")),
        ("user", sent("pen", user="ann"), sent(user="bob")),
        (lambda user, item: (user.lower(), item), sent(user="ANN"), sent("pen")),
        (lambda **values: values["user"], sent("pen"), sent(user="bob")),
        ("@service", sent("pen"), sent(source="mailer")),
        ("@account", sent(source="mailer", token="ann.2"), sent(token="bob.1")),
    ],
)
async def test_each_key_has_its_own_allowance(
    autojump_clock: trio.abc.Clock, key: Any, same: Sent, other: Sent
) -> None:
    node = node_with(rate_key=key)

    with pytest.raises(UnauthorizedError):
        await node.send(sent(token="forged"))
    await node.send(sent(token="ann.1"))
    await node.send(other)
    await trio.sleep(4.0)
    with pytest.raises(OverloadedError, match=r"0\.1 calls per second for each") as caught:
        await node.send(same)
    await trio.sleep(6.0)
    await node.send(same)

    assert caught.value.facts["retry_after"] == pytest.approx(6.0)
    assert node.diagnostics == []


async def test_a_waiting_call_does_not_delay_other_keys(autojump_clock: trio.abc.Clock) -> None:
    node, finished = node_with(rate_key="user", wait=True), []

    for user in ("ann", "bob", "ann"):
        await node.send(sent(user=user))
        finished.append(trio.current_time())

    assert finished == pytest.approx([0.0, 0.0, 10.0])


class User(BaseModel):
    name: str
    team: str = ""


@pytest.mark.parametrize(
    ("first", "same", "other"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 2, "b": 1}),
        (User(name="ann"), User(name="ann", team=""), User(name="bob")),
        (SecretStr("a"), SecretStr("a"), SecretStr("b")),
        (IPv4Address(1), IPv4Address(1), IPv4Address(2)),
    ],
)
def test_equal_values_are_the_same_key(first: Any, same: Any, other: Any) -> None:
    key_of = key_function("a.b", "user", [HandlerParameter("user", Any, None)])

    assert key_of and key_of((first,)) == key_of((same,)) != key_of((other,))


def test_memory_is_bounded_without_freeing_a_busy_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RATE_LIMIT_KEYS", 10)
    events: list[object] = []
    limit = RateLimit(0.1, 1, key="user")
    limiter = RateLimiter("a.b", limit, lambda: 1, SystemClock(), lambda _, e: events.append(e))
    limiter.reserve(0.0, inf, "busy")

    for key in range(100):
        limiter.reserve(1.0, inf, key)
        with pytest.raises(OverloadedError):
            limiter.reserve(1.0, inf, "busy")
    assert len(limiter._due) == 10
    for key in range(100, 110):
        limiter.reserve(key * 20.0, inf, key)

    assert len(limiter._due) == 1
    fields = {"endpoint": "a.b", "keys": 10}
    assert events == [LogRecord("warning", "service.rate_limit_keys_evicted", fields)]


@pytest.mark.parametrize(
    ("key", "message"),
    [
        ("usr", "'usr', which is not a parameter; use one of 'item', 'user', '@account'"),
        (lambda each: each, "'each', which is not a parameter"),
        (lambda *values: values, "must accept arguments by keyword"),
        (5, "must be a string or a `def` function"),
    ],
)
def test_an_invalid_key_is_rejected_when_declared(key: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        node_with(rate_key=key)
