"""A service with an account, while it starts and while its cluster is down."""

from contextlib import suppress
from functools import partial

import pytest
import trio

from microos.errors import MicroosError, NoQuorumError, UnauthorizedError
from microos.service import Service
from microos.settings import AuthSettings
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.scenarios.service_accounts import denials, run, start
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


@pytest.mark.slow
def test_config_stays_readable_while_an_account_change_is_renewing_the_token() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        accounts, client = cluster[0].auth.accounts, cluster[3]
        await client.config.set("stock.password", "hunter2", secret=True)
        await accounts.update("stock", scopes=["stock", "temporary"])
        await cluster.sleep(2.0)
        token = await client.auth.token()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(accounts.update, "stock", scopes=["stock"]))
            for _ in range(1000):
                assert client.config.get("stock.password") == "hunter2"
                await cluster.sleep(0.001)
        assert await client.auth.token() != token

        await accounts.delete("stock")
        await cluster.sleep(1.0)
        with pytest.raises(UnauthorizedError, match="could not obtain a token"):
            client.config.get("stock.password")

    run(scenario)


@pytest.mark.slow
def test_a_client_finds_the_services_of_machines_that_joined_while_it_was_stopped() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        await cluster.stop(3)
        await join_client(cluster, 4)
        cluster.start(3)

        assert not await denials(cluster)
        assert cluster[3].discovery.instances("web")

    run(scenario)


@pytest.mark.slow
def test_an_outage_does_not_make_a_valid_token_invalid() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        token = await cluster[3].auth.token()
        for number in range(3):
            cluster.crash(number)
        await cluster.sleep(60.0)
        assert (await cluster[3].auth.introspect(token)) is not None

        await cluster.stop(3)
        cluster.start(3)
        await cluster.sleep(11.0)
        with pytest.raises(NoQuorumError, match="cannot verify"):
            await cluster[3].auth.verify(token)
        for number in range(3):
            cluster.start(number)
        await cluster[3].wait_ready()
        assert (await cluster[3].auth.verify(token)).name == "stock"
        assert not await denials(cluster)

    run(scenario)


@pytest.mark.slow
def test_a_client_with_an_account_misses_nothing_while_it_obtains_its_token() -> None:
    handled: list[int] = []
    service = Service("orders")

    @service.on("order.*", group="shipping", durable=True)
    async def ship(number: int) -> None:
        handled.append(number)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1)
        member = cluster[0]
        await member.config.set("shop.password", "swordfish", secret=True)
        await member.events.topic("order.paid").publish(1)
        await member.auth.accounts.create("admin", scopes=["microos:admin"])
        secret = await member.auth.accounts.create("orders", scopes=["shop"])
        await member.auth.policy.allow("*/*", scope="shop")
        await member.auth.policy.allow("*/*", scope="", source="")
        await member.auth.policy.set_mode("enforce")
        auth = AuthSettings(client_id="orders", client_secret=secret)
        await join_client(cluster, 2, auth=auth)
        await cluster[2].wait_ready()

        assert cluster[2].config.get("shop.password") == "swordfish"
        await cluster.wait_until(lambda: handled == [1], 5.0)

        # The lock passes to the client when its holder's session expires.
        held = trio.Event()

        async def hold() -> None:
            with suppress(MicroosError):
                async with cluster[3].sync.lock("ledger", ttl=2.0):
                    held.set()
                    await trio.sleep_forever()

        await join_client(cluster, 3)
        cluster.start_soon(hold)
        await held.wait()
        cluster.crash(3)
        async with cluster[2].sync.lock("ledger", wait=10.0) as lease:
            assert getattr(cluster[2].sync.owner("ledger"), "token", None) == lease.token

    run_cluster(scenario, 4, settings=SETTINGS, services=lambda n: [service] * (n == 2), first=0)
