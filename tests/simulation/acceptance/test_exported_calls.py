"""What a provider does with another cluster's call, and what each side gets to see of it."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
import trio
from pydantic import SecretStr

import microos
from microos import testing
from microos.testing import Clusters

pytestmark = pytest.mark.sim


def run(
    scenario: Callable[[Clusters], Awaitable[None]], seed: int, layouts: Any, **options: Any
) -> None:
    testing.clusters(layouts, seed=seed, backend="trio", **options)(scenario)()


# Identity.

cart = microos.Service("cart")


@cart.rpc
async def who() -> list[Any]:
    call = microos.current_call()
    return [call.caller, call.identity, microos.auth.current_identity()]


@cart.rpc
async def who_is_behind() -> list[Any]:
    return await microos.current_node().call(who)


@cart.rpc(rate=0.01, burst=1, rate_key="@account")
async def limited() -> None: ...


@cart.rpc(scope="cart:admin")
async def clear() -> None: ...


@cart.rpc
async def items() -> AsyncIterator[str]:
    yield "pen"


@cart.task
async def expire() -> None: ...


@pytest.mark.guarantee("peering", "Identity")
def test_a_handler_sees_a_cluster_and_no_user(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", services=["cart"])
        await world.peer("asia", "us", services=["cart"])

        assert await world["eu"][0].call(who) == ["peering eu", None, None]
        assert await world["eu"][0].call(who_is_behind) == ["cart", None, None]

        # Each cluster has an allowance of its own, apart from our anonymous callers'.
        for name in ("eu", "asia", "us"):
            await world[name][0].call(limited)
        with pytest.raises(microos.OverloadedError, match="rate limit"):
            await world["eu"][0].call(limited)

    run(scenario, seed, {"eu": (1,), "asia": (1,), "us": (1, cart)})


@pytest.mark.guarantee("peering", "Identity")
@pytest.mark.parametrize("runs_it_too", [False, True])
def test_an_endpoint_with_a_scope_or_a_stream_is_not_offered(runs_it_too: bool, seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        world.set_round_trip("eu", "us", 0.2)
        await world.peer("eu", "us", services=["cart"])
        eu = world["eu"]
        (imported,) = [each for each in eu[0].discovery.instances("cart") if each.cluster]
        assert set(imported.endpoints) == {"who", "who_is_behind", "limited"}

        started = eu.now
        options: Any = {"cluster": "us"} if runs_it_too else {}
        with pytest.raises(microos.RejectedError, match=r"no endpoint 'clear'.*requires a scope"):
            await eu[0].call(clear, **options)
        assert eu.now - started < 0.1

    run(scenario, seed, {"eu": (1, cart) if runs_it_too else (1,), "us": (1, cart)})


@pytest.mark.slow
def test_a_call_to_an_endpoint_with_a_scope_does_not_fail_over(seed: int) -> None:
    vault = microos.Service("vault")

    @vault.rpc(scope="vault:open")
    async def unlock() -> None: ...

    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        eu.deploy(2, vault)
        await eu.stop(2)
        await eu.open(2)
        await world.peer("eu", "us", failover=["vault"])
        with pytest.raises(microos.UnauthorizedError):
            await eu[0].call(unlock)

        await eu.stop(2)
        await eu.sleep(10)
        with pytest.raises(microos.NoMemberError, match="no live instances"):
            await eu[0].call(unlock)

    run(scenario, seed, {"eu": (3,), "us": (1, vault)})


# Keys.

session = microos.Service("session")


@session.rpc(idempotent=True)
async def touch() -> str:
    return microos.current_node().name


@pytest.mark.guarantee("peering", "Calls")
def test_a_key_reaches_the_same_instance_as_in_the_provider(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", services=["session"])
        callers = [*world["eu"].nodes, *world["us"].nodes]

        for key in ("", "ann", "bob", "é" * 1024, *"abcdef"):
            assert len({await each.call(touch, key=key) for each in callers}) == 1
        with pytest.raises(microos.LimitError, match="key exceeds 1024"):
            await world["eu"][0].call(touch, key="k" * 1025)

    run(scenario, seed, {"eu": (3,), "us": (3, session)})


@pytest.mark.guarantee("peering", "Calls")
def test_a_call_crosses_once_although_the_provider_imports_the_service_too(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        world.set_round_trip("eu", "us", 0.2)
        await world.peer("eu", "us", services=["session"])
        await world.peer("us", "eu", services=["session"])
        eu = world["eu"]
        await eu.sleep(3)
        await eu[0].call(touch)  # This may have to connect first.

        started = eu.now
        assert await eu[0].call(touch) == "us-n0"
        assert eu.now - started < 0.3

    run(scenario, seed, {"eu": (1,), "us": (1, session)})


# Errors.

bank = microos.Service("bank")
rate = microos.Service("rate")
SECRETS = ("sk_live", "DE89", "bank", "us-n", "10.")


class GatewayError(microos.MicroosError):
    def __init__(self) -> None:
        super().__init__("the bank has refused DE89", key="sk_live")


@dataclass
class DeclinedError(microos.RejectedError):
    amount: int
    key: SecretStr
    _iban: str


@bank.rpc
async def margin(how: str) -> None:
    if how == "rejects":
        raise DeclinedError(5, SecretStr("sk_live"), "DE89")
    if how == "is overloaded":
        raise microos.OverloadedError("the bank is full", reason="shed")
    raise GatewayError


@rate.rpc(raises=[DeclinedError])
async def quote(how: str) -> None:
    if how == "declines":
        raise DeclinedError(5, SecretStr("sk_live"), "DE89")
    if how == "has facts":
        raise microos.RejectedError("no", reason="closed", iban="DE89", key=b"sk_live")
    if how == "hangs":
        await trio.sleep_forever()
    await microos.current_node().call(margin, how)


@pytest.mark.guarantee("peering", "Errors")
def test_an_error_brings_no_causes_secrets_or_node_names(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        world.set_round_trip("eu", "us", 0.1)
        await world.peer("eu", "us", services=["rate"])

        async def failure(how: str) -> Any:
            with pytest.raises(microos.MicroosError) as caught:
                await world["eu"][0].call(quote, how, timeout=2.0)
            error = caught.value
            # `vars` includes the encoded attributes with which the error has arrived.
            seen = f"{error} {error.args} {vars(error)} {error.__cause__}"
            assert not [each for each in SECRETS if each in seen], seen
            return error

        failed = await failure("fails")
        assert type(failed) is microos.RemoteError
        assert str(failed.facts["id"]) in str(failed)
        assert (await failure("is overloaded")).reason == "overloaded"
        assert (await failure("has facts")).reason == "closed"
        assert type(await failure("hangs")) is microos.UncertainError
        for how in ("declines", "rejects"):
            declined = await failure(how)
            assert isinstance(declined, DeclinedError)
            assert declined.amount == 5
            assert "sk_live" not in declined.key.get_secret_value()

    run(scenario, seed, {"eu": (1,), "us": (1, rate, bank)})


# Stale accounts.

ENDINGS: dict[str, Any] = {
    "account.delete": {},
    "account.disable": {},
    "peering.export": {"services": ["bank"]},
}


@pytest.mark.slow
@pytest.mark.guarantee("peering", "The credential")
@pytest.mark.parametrize("operation", ENDINGS)
def test_an_export_stays_ended_on_a_member_that_restarts_alone(operation: str, seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["session"], topics=["order.*"])
        await us.stop(2)
        await us.sleep(10)
        await us.ask(0, operation, name="eu", **ENDINGS[operation])
        await us.stop(0)
        await us.stop(1)
        us.restart(2)
        await us.sleep(30)

        with pytest.raises(microos.UnavailableError):
            await eu[0].call(touch)
        (status,) = await eu.ask(0, "peering.list")
        assert status["state"] == "down"

    run(scenario, seed, {"eu": (1,), "us": (3, session)})


@pytest.mark.guarantee("peering", "The credential")
@pytest.mark.slow
def test_a_provider_without_a_quorum_serves_calls_for_an_hour(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["session"])
        us.crash(1)
        us.crash(2)

        async def skip(seconds: float) -> None:
            eu.pause(0, seconds)
            us.pause(0, seconds)
            await us.sleep(seconds + 30)

        await skip(3400)
        assert await eu[0].call(touch) == "us-n0"
        await skip(200)
        with pytest.raises(microos.UnavailableError):
            await eu[0].call(touch)

        us.restart(1)
        await us.sleep(60)
        assert await eu[0].call(touch)

    run(scenario, seed, {"eu": (1,), "us": (3, session)}, timeout=9000)


# What the operator sees.


@pytest.mark.slow
def test_an_imported_instance_warns_while_its_calls_fail(seed: int) -> None:
    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        await world.peer("eu", "us", services=["rate"])
        await eu.sleep(60)  # A new peering gets no finding.

        async def verdicts(how: str, calls: int) -> tuple[str, bool]:
            for _ in range(calls):
                with suppress(microos.MicroosError):
                    await eu[0].call(quote, how, timeout=0.5)
            await eu.sleep(3)
            (service,) = eu[1].monitor.services()
            findings = await eu[1].monitor.findings()
            return service.health, any("failing calls" in each.problem for each in findings)

        assert await verdicts("declines", 10) == ("passing", False)
        for how in ("fails", "hangs"):
            assert await verdicts(how, 10) == ("warning", True)
            await eu.sleep(60)
            assert await verdicts(how, 0) == ("passing", False)

    run(scenario, seed, {"eu": (3,), "us": (1, rate, bank)})
