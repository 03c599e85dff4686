"""An account's right to one thing gives it no power over another."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio
from msgspec.structs import replace

import microos
from microos._admin.operations import operations
from microos._admin.web.endpoint import HttpCaller
from microos.errors import OverloadedError, RejectedError, UnauthorizedError
from microos.settings import DiscoverySettings, TaskSettings
from tests.support.access import denied
from tests.support.scenarios import policies
from tests.support.simulator.http_server import SimulatedHttpServer, set_addresses
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]

SETTINGS = replace(
    policies.SETTINGS,
    discovery=DiscoverySettings(allowed_networks=("10.9.0.0/24",)),
    task=TaskSettings(quota=4 << 20),
)
URL = "http://10.9.0.1"
PUBLIC = {"traefik.enable": "true"}

Api = Callable[..., Awaitable[Any]]


async def account(cluster: Cluster, name: str, *scopes: str) -> Api:
    """Create an account, and return a function that runs operations as its HTTP requests do."""
    await cluster.ready()
    node = cluster[0]
    secret = await node.auth.accounts.create(name, scopes=[f"microos:{each}" for each in scopes])
    token = (await node.auth.issue(name, secret)).access_token

    async def ask(operation: str, **arguments: Any) -> Any:
        caller = HttpCaller(node, node._kernel.runtime.clock, node._kernel.access, 5.0, token)
        return await operations()[operation].invoke(caller, arguments)

    return ask


async def register(api: Api, service: str, url: str = URL, id: str = "a", **options: Any) -> None:
    await api("register", service=service, url=url, id=id, ttl=300.0, **options)


async def published(api: Api) -> list[str]:
    return sorted((await api("traefik")).http.services)


def test_neither_new_names_nor_retries_enlarge_an_accounts_share_of_the_task_quota() -> None:
    async def scenario(cluster: Cluster) -> None:
        partner = await account(cluster, "partner", "task:write")
        payload = "x" * 100_000
        with pytest.raises(OverloadedError):
            for number in range(100):
                name = f"mailer.s{number}.send"
                task = await partner(
                    "task.enqueue", name=name, arguments=[payload], allow_unknown=True
                )
                await partner("task.cancel", id=task.id)
                await partner("task.retry", id=task.id)

        await cluster[0].tasks.enqueue(microos.remote("billing.charge", returns=None), 3 * payload)

    run_cluster(scenario, 1, settings=SETTINGS)


def test_an_account_cannot_use_internal_names() -> None:
    async def scenario(cluster: Cluster) -> None:
        areas = "task", "lock", "event", "kv", "route", "service"
        scopes = [f"{area}:write" for area in areas]
        ask = await account(cluster, "partner", "register:points", "event:read", *scopes)
        name = "microos.anything"

        await denied(ask("task.enqueue", name=name, allow_unknown=True))
        await denied(ask("unlock", name=name, fencing_token=1))
        await denied(ask("unlock", name="a", namespace="microos", fencing_token=1))
        await denied(ask("event.retention", quotas={name: 1}))
        await denied(ask("kv.put", bucket=name, key="a", value=1))
        await denied(ask("route", service="microos", shares={"1": 1.0}))
        await denied(ask("call.collect", endpoint="microos.history.store"))
        subscription = {"topics": ["a"], "group": name, "path": "/"}
        with pytest.raises(RejectedError, match="reserved"):
            await register(ask, "points", subscriptions=[subscription], secret="whsec_" + "A" * 32)

    run_cluster(scenario, 1, settings=SETTINGS)


@pytest.mark.parametrize("mode", ["off", "enforce"])
def test_only_an_administrator_writes_what_celery_trusts(mode: Any) -> None:
    async def scenario(cluster: Cluster) -> None:
        root = await account(cluster, "root", "admin")
        partner = await account(cluster, "partner", "task:write", "task:read", "kv:write")
        node = cluster[0]
        await node.kv.bucket("celery.kept", int, durable=True).put("a", 1)
        await node.auth.policy.set_mode(mode)

        for name in ("celery.shop.add", "celery.shop.add@mail", "celery.map", "celery.beat.tick"):
            await denied(partner("task.enqueue", name=name, allow_unknown=True))
            assert await node.tasks.search(name) == []
            task = await root("task.enqueue", name=name, allow_unknown=True)
            await partner("task.cancel", id=task.id)
            await partner("task.retry", id=task.id)
        for bucket in ("celery.results", "celery.kept"):
            await root("kv.put", bucket=bucket, key="a", value=2)
            await denied(partner("kv.put", bucket=bucket, key="a", value=3))
            await denied(partner("kv.incr", bucket=bucket, key="a"))
            await denied(partner("kv.delete", bucket=bucket, key="a"))
            assert await node.kv.existing_bucket(bucket).get("a") == 2

        await partner("task.enqueue", name="celeryman.dance", allow_unknown=True)
        await partner("kv.put", bucket="celeryman", key="a", value=1)

    run_cluster(scenario, 1, settings=SETTINGS)


def test_no_spelling_or_order_publishes_the_address_of_an_administrators_service() -> None:
    async def scenario(cluster: Cluster) -> None:
        root = await account(cluster, "root", "admin")
        points = await account(cluster, "points", "register:points")
        set_addresses(cluster, "alias", "10.9.0.1")
        spellings = URL, f"{URL}:080/base", "http://[::ffff:a09:1]", "HTTP://Alias"

        for theirs in spellings:
            for ours in spellings:
                await register(points, "points", ours, labels=PUBLIC)
                assert await published(root) == ["points"]
                await register(root, "billing", theirs)
                assert await published(root) == []

                await points("deregister", service="points", id="a")
                with suppress(UnauthorizedError):
                    await register(points, "points", ours, labels=PUBLIC)
                assert await published(root) == []
                await root("deregister", service="billing", id="a")
        assert cluster.logged("discovery.instance_unpublished")

    run_cluster(scenario, 1, settings=SETTINGS)


def test_an_account_can_neither_publish_nor_unpublish_another_accounts_address() -> None:
    async def scenario(cluster: Cluster) -> None:
        shop = await account(cluster, "shop", "register:shop", "service:read")
        points = await account(cluster, "points", "register:points")
        await register(shop, "shop", labels=PUBLIC)
        await register(shop, "shop", f"{URL}:81", "private")

        await denied(register(points, "points"))
        await register(points, "points", f"{URL}:81")
        await denied(register(points, "points", f"{URL}:81", labels=PUBLIC))

        await register(shop, "shop", labels=PUBLIC)
        assert await published(shop) == ["shop"]

    run_cluster(scenario, 1, settings=SETTINGS)


def test_publishing_the_next_address_of_an_instance_leaves_it_in_rotation() -> None:
    async def scenario(cluster: Cluster) -> None:
        shop = await account(cluster, "shop", "register:shop")
        points = await account(cluster, "points", "register:points")
        old, new = [await SimulatedHttpServer(cluster, f"10.9.0.{n}").start() for n in (1, 2)]
        set_addresses(cluster, "shop-host", "10.9.0.1")
        url = old.url.replace("10.9.0.1", "shop-host")
        await shop("register", service="shop", id="a", url=url, health="/health", interval=1.0)
        await register(points, "points", new.url, labels=PUBLIC)

        set_addresses(cluster, "shop-host", "10.9.0.2")
        await cluster.sleep(8.0)

        (instance,) = cluster[0].discovery.instances("shop")
        assert (instance.health, instance.url) == ("passing", new.url)

    run_cluster(scenario, 1, settings=SETTINGS)


def test_deleting_an_account_removes_its_registrations_even_if_they_are_under_way() -> None:
    async def scenario(cluster: Cluster) -> None:
        ann = await account(cluster, "ann", "register:points")
        bob = await account(cluster, "bob", "register:points")
        await register(ann, "points", id="ann")
        await register(bob, "points", id="bob")
        is_resolving = trio.Event()
        is_deleted = trio.Event()

        async def stall(name: str) -> list[str]:
            is_resolving.set()
            await is_deleted.wait()
            return ["10.9.0.1"]

        def listed() -> list[str]:
            return [each.name for each in cluster[0].discovery.instances("points")]

        network: Any = cluster[0]._kernel.runtime.network
        network.hub.resolvers[network.name] = stall
        async with trio.open_nursery() as nursery:
            nursery.start_soon(register, ann, "points", "http://slow", "late")
            await is_resolving.wait()
            await cluster[0].auth.accounts.delete("ann")
            assert listed() == ["bob"]
            is_deleted.set()
        await cluster.wait_until(lambda: listed() == ["bob"], 5.0, "the late one is removed")

    run_cluster(scenario, 1, settings=SETTINGS)
