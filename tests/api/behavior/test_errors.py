"""An error accurately describes what happened to the caller's own request."""

import threading
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any

import pydantic
import pytest

import microos
from microos import (
    ConflictError,
    NoMemberError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    RemoteError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.router import Policy, Retry
from tests.support.app import PATIENCE, App

MISSING = microos.remote("mailer.send", returns=None)
MISSING_STREAM = microos.remote("mailer.tail", yields=int)

CAUSES: dict[str, type[Exception]] = {
    "missing service": NoMemberError,
    "lock timeout": UnavailableError,
    "own unavailable": NoQuorumError,
    "own uncertain": UncertainError,
    "group": OverloadedError,
    "nested rejection": UnauthorizedError,
    "nested invalid arguments": RejectedError,
    "nested unknown endpoint": RejectedError,
    "nested failure": RemoteError,
    "store conflict": ConflictError,
}
TRANSIENT = list(CAUSES)[:4]  # The group is of overload errors, which a retry would make worse.


async def fail(how: str) -> None:
    node = microos.current_node()
    match how:
        case "missing service":
            await node.call(MISSING)
        case "lock timeout":
            async with node.sync.lock("ledger", wait=0):
                pass
        case "own unavailable":
            raise NoQuorumError("no quorum")
        case "own uncertain":
            raise UncertainError("perhaps", reason="connection_lost")
        case "group":
            raise ExceptionGroup("tasks", [OverloadedError("one"), OverloadedError("two")])
        case "nested rejection":
            await node.call(microos.remote("bank.deny", returns=None), 1)
        case "nested invalid arguments":
            await node.call(microos.remote("bank.deny", returns=None), "one")
        case "nested unknown endpoint":
            await node.call(microos.remote("bank.absent", returns=None))
        case "nested failure":
            await node.call(microos.remote("bank.crash", returns=None))
        case "store conflict":
            await node.kv.bucket("carts", int).put("ann", 1, if_version=12345)


def bank() -> microos.Service:
    service = microos.Service("bank")

    @service.rpc
    async def deny(account: int) -> None:
        raise UnauthorizedError("not your account")

    @service.rpc
    async def crash() -> None:
        raise KeyError("balance")

    return service


@pytest.mark.guarantee("errors", "Handler failures and retries")
async def test_an_error_inside_a_handler_is_a_failure_of_that_handler(app: App) -> None:
    shop, runs = microos.Service("shop"), Counter[str]()

    @shop.rpc
    async def charge(how: str) -> None:
        runs[how] += 1
        await fail(how)

    @shop.rpc(idempotent=True)
    async def quote(how: str) -> None:
        runs[how] += 1
        await fail(how)

    @shop.rpc
    async def export(how: str) -> AsyncIterator[int]:
        runs[how] += 1
        await fail(how)
        yield 1

    await app.open(shop, bank())
    node = await app.open()
    node.router.apply("shop.*", Policy(retry=Retry(attempts=2)))

    async with node.sync.lock("ledger"):
        # These are more consecutive failures than a circuit breaker would tolerate.
        for how, cause in CAUSES.items():
            with pytest.raises(RemoteError) as once:
                await node.call(charge, how)
            with pytest.raises(RemoteError) as streamed:
                await anext(node.call(export, how))
            assert runs.pop(how) == 2, how
            with pytest.raises(RemoteError) as again:
                await node.call(quote, how)
            assert runs.pop(how) == (2 if how in TRANSIENT else 1), how
            assert {type(each.value.__cause__) for each in (once, streamed, again)} == {cause}


@pytest.mark.slow
@pytest.mark.guarantee("errors", "Handler failures and retries")
async def test_causes_form_a_chain_and_retries_do_not_multiply(app: App) -> None:
    shop, runs = microos.Service("shop"), Counter[int]()

    @shop.rpc(idempotent=True)
    async def hop(left: int) -> None:
        runs[left] += 1
        await microos.current_node().call(*((hop, left - 1) if left else (MISSING,)))

    node = await app.open(shop)

    with pytest.raises(RemoteError) as raised:
        await node.call(hop, 2)

    chain: list[Any] = [raised.value]
    while chain[-1].__cause__ is not None:
        chain.append(chain[-1].__cause__)
    assert list(map(type, chain)) == [RemoteError, RemoteError, RemoteError, NoMemberError]
    assert chain[-1].reason == "unknown_service"
    assert runs == {2: 1, 1: 1, 0: 3}


@pytest.mark.guarantee("errors", "Handler failures and retries")
async def test_only_middleware_that_declines_before_the_handler_means_unavailable(app: App) -> None:
    shop, runs = microos.Service("shop"), Counter[str]()

    @shop.rpc
    async def charge(when: str) -> None:
        runs[when] += 1

    @shop.rpc(idempotent=True)
    async def quote(when: str) -> None:
        raise NoQuorumError("no quorum")

    def failing(kind: str) -> Any:
        @microos.middleware(kind)
        async def run(call: Any, proceed: Any) -> Any:
            if call.arguments == (f"before {kind}",):
                raise OverloadedError("not now", reason="shed")
            if kind == "handler" and call.arguments == ("nested",):
                await microos.current_node().call(MISSING)
            if kind == "handler" and call.arguments == ("on retry",) and call.attempt > 1:
                raise OverloadedError("not now", reason="shed")
            result = await proceed(call)
            if call.arguments == (f"after {kind}",):
                raise NoQuorumError("the audit log is down")
            return result

        return run

    node = await app.open(shop, middleware=[*map(failing, ("call", "attempt", "handler"))])

    for kind in ("call", "attempt", "handler"):
        with pytest.raises(OverloadedError):
            await node.call(charge, f"before {kind}")
        with pytest.raises(RemoteError if kind == "handler" else UncertainError) as raised:
            await node.call(charge, f"after {kind}")
        assert isinstance(raised.value.__cause__, NoQuorumError)
    assert runs == {"after call": 1, "after attempt": 1, "after handler": 1}
    with pytest.raises(RemoteError):
        await node.call(charge, "nested")
    with pytest.raises(RemoteError) as raised:
        await node.call(quote, "on retry")
    assert isinstance(raised.value.__cause__, NoQuorumError)


@pytest.mark.guarantee("errors", "Failures after a handler has started")
async def test_a_failing_argument_stream_does_not_deny_that_the_handler_ran(app: App) -> None:
    shop = microos.Service("shop")

    @shop.rpc
    async def load(items: AsyncIterator[int]) -> int:
        return sum([item async for item in items])

    async def words() -> AsyncIterator[Any]:
        yield "one"

    node = await app.open(shop)

    with pytest.raises(UncertainError) as raised:
        await node.call(load, node.call(MISSING_STREAM))
    assert isinstance(raised.value.__cause__, NoMemberError)
    with pytest.raises(RejectedError):
        await node.call(microos.remote("shop.load", returns=int), words())

    async def conflicting() -> AsyncIterator[int]:
        yield 1
        await node.kv.bucket("stock", int).put("book", 1, if_version=5)

    with pytest.raises(UncertainError) as raised:
        await node.call(load, conflicting())
    assert isinstance(raised.value.__cause__, ConflictError)


@pytest.mark.slow
@pytest.mark.guarantee("errors", "Failures after a handler has started")
async def test_reading_a_stream_of_a_stopped_node_does_not_deny_that_it_ran(app: App) -> None:
    shop = microos.Service("shop")

    @shop.rpc
    async def count() -> AsyncIterator[int]:
        while True:
            yield 1

    await app.open(shop)
    async with app.running(shutdown={"grace_period": 0.01}) as node:
        numbers = node.call(count)
        assert await anext(numbers) == 1

    with pytest.raises(UncertainError) as raised:
        [number async for number in numbers]
    assert raised.value.reason == "connection_lost"


VALIDATED_IN: set[str] = set()


class Card(pydantic.BaseModel):
    last_digits: str

    @pydantic.model_validator(mode="after")
    def record_thread(self) -> Card:
        VALIDATED_IN.add(threading.current_thread().name)
        return self


class StoredCard(Card):
    number: str


class Why(Enum):
    FUNDS = 1


class Declined(RejectedError):
    def __init__(self, card: Card, *, amount: Any, why: Why) -> None:
        super().__init__(f"declined {amount}", reason="declined", tried=[1, 2])
        self.card, self.amount, self._why = card, amount, why


@dataclass
class SoldOut(ConflictError):
    item: str
    sizes: tuple[int, ...] = ()

    def __str__(self) -> str:
        return f"{self.item} is sold out"


@dataclass(frozen=True, slots=True)
class Closed(RejectedError):
    until: int


@pytest.mark.slow
@pytest.mark.guarantee("errors", "Handler failures and retries")
async def test_an_applications_rejections_arrive_as_themselves_across_hops(app: App) -> None:
    shop = microos.Service("shop")
    card = StoredCard(last_digits="4242", number="secret")

    @shop.rpc
    async def buy(how: int, hops: int) -> None:
        if hops:
            await microos.current_node().call(buy, how, hops - 1)
        raise [
            Declined(card, amount=Decimal("9.95"), why=Why.FUNDS),
            SoldOut("shoe", sizes=(42, 43)),
            Closed(9),
        ][how]

    await app.open(shop)
    node = await app.open()

    for hops in (0, 1):
        with pytest.raises(Declined, match=r"^declined 9\.95$") as declined:
            await node.call(buy, 0, hops)
        error = declined.value
        assert (error.reason, error.facts) == ("declined", {"tried": [1, 2]})
        assert (error.amount, error._why) == (Decimal("9.95"), Why.FUNDS)
        assert error.card == Card(last_digits="4242")
        with pytest.raises(SoldOut, match=r"^shoe is sold out$") as sold_out:
            await node.call(buy, 1, hops)
        assert sold_out.value == SoldOut("shoe", (42, 43))
        with pytest.raises(Closed) as closed:
            await node.call(buy, 2, hops)
        assert closed.value.until == 9
    assert "microos" not in VALIDATED_IN  # The name of the node's thread.


@pytest.mark.slow
@pytest.mark.guarantee("errors", "Definite errors")
async def test_an_update_whose_function_outlasts_its_timeout_is_not_written_later(app: App) -> None:
    node = await app.open()
    counter = node.config.value("counter", int)
    await counter.set(0)

    def slow(number: int) -> int:
        time.sleep(0.3)
        return number + 1

    async def impatient(update: Any) -> None:
        try:
            await update(slow, timeout=0.1)
        except microos.UnavailableError:
            assert await update(int) == 0  # It is queued behind the slow function.
        except microos.UncertainError:
            pass

    for update in (
        counter.update,
        partial(node.kv.bucket("memory", int).update, "counter", initial=0),
        partial(node.kv.bucket("durable", int, durable=True).update, "counter", initial=0),
    ):
        # The patient updates keep the key contended, and lend a shared write their deadline.
        patient = partial(update, int, timeout=PATIENCE)
        await app.gather(patient, partial(impatient, update), patient)


class Embargo(RejectedError):
    country: str


class CallersEmbargo(UnavailableError, name="Embargo"):
    """A copy whose base class would make the call look safe to retry."""

    country: str


class Strike(microos.MicroosError):
    pass


@pytest.mark.slow
@pytest.mark.guarantee("errors", "Handler failures and retries")
async def test_a_callers_own_class_catches_an_error_without_affecting_retries(app: App) -> None:
    post, runs = microos.Service("post"), Counter[str]()

    @post.rpc(idempotent=True, raises=[Strike])
    async def ship(country: str) -> None:
        runs[country] += 1
        raise Strike if country == "FR" else Embargo("not there", country=country)

    @post.rpc
    async def track(country: str) -> AsyncIterator[int]:
        yield 1
        await microos.current_node().call(ship, country)

    @post.task(raises=[Embargo])
    async def deliver(country: str) -> None:
        await ship(country)

    await app.open(post)
    node = await app.open()
    stub: Any = partial(microos.remote, raises=[CallersEmbargo])

    with pytest.raises(CallersEmbargo) as called:
        await node.call(stub("post.ship", returns=None), "AQ")
    with pytest.raises(CallersEmbargo) as streamed:
        [each async for each in node.call(stub("post.track", yields=int), "AQ")]
    handle = await node.tasks.enqueue(stub("post.deliver", returns=None), "AQ")
    with pytest.raises(CallersEmbargo) as stored:
        await handle.result()
    with pytest.raises(Strike):
        await node.call(ship, "FR")

    assert runs == {"AQ": 3, "FR": 1}
    assert (await handle.details()).error_fields == {"country": "AQ"}
    for raised in (called, streamed, stored):
        assert raised.value.country == "AQ"
        assert Embargo not in type(raised.value).__mro__
