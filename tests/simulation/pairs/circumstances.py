"""What a cluster can be like, and what can happen to it.

A *setup* is applied before the first customer arrives. An *event* happens while they shop, perhaps
during another one, and must leave the machines as it found them. Both act on the site `eu`.

Add one here for each feature that changes how the others behave. If it loses something, even a
visitor's request, it has to declare that, and `Loss` lists all that the guarantees allow.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from math import inf
from operator import methodcaller
from typing import Any

import microos
from microos.testing import Clusters
from tests.simulation.pairs.sites import Machine, Site, release
from tests.support.pairs.books import USERS, DeclaredLoss, Loss, now
from tests.support.pairs.judge import declare_for_unfinished_orders, prepare_for_restore
from tests.support.pairs.shop import FORBIDDEN_BUCKET

MONTH = 31 * 86_400.0

BACKLOG = 400
REPRICE = microos.remote("orders.reprice", returns=None)


@dataclass
class World:
    clusters: Clusters
    sites: list[Site]
    backups_have_events: bool = False
    has_had_backlog: bool = False

    @property
    def eu(self) -> Site:
        return self.sites[0]


Circumstance = Callable[[World], Coroutine[Any, Any, None]]

TOPOLOGIES = ("one_machine", "three_machines", "daemons")
"""Each case has exactly one. The shop runs on the members, or on two clients of three daemons."""

SETUPS: dict[str, Circumstance] = {}
"""The other setups, in the order in which they are applied."""

EVENTS: dict[str, Circumstance] = {}

EXCLUDED_PAIRS = {
    ("one_machine", "partition"): "there is no link to cut",
    ("one_machine", "replaced_machine"): "nothing is left, which is `restore_into_new_cluster`",
}
"""The pairs that are never run, with the reason. Neither are two topologies."""


def setup(function: Circumstance) -> Circumstance:
    SETUPS[function.__name__] = function
    return function


def event(function: Circumstance) -> Circumstance:
    EVENTS[function.__name__] = function
    return function


# Setups.


@setup
async def peered(world: World) -> None:
    """Two regions run the shop, and each imports the other's services and shipments.

    Only the stateless service fails over.
    """
    eu, us = world.sites
    world.clusters.set_round_trip("eu", "us", 0.08)
    for importer, provider in ((eu, us), (us, eu)):
        shared = {"services": ["cart", "payment"], "topics": ["order.shipped", "stock.taken"]}
        await world.clusters.peer(importer.name, provider.name, failover=["pricing"], **shared)
        importer.imports = [provider]


OLD_LIMITS = {
    "microos._base.limits.EVENT_GROUPS_MAX": 8,
    "microos._base.limits.SERIES_MAX": 12,
    "microos._base.telemetry.durations.SERIES_MAX": 12,
    # A few members then hold changes back as a hundred do. A much longer delay would hide faults,
    # because a new process would get the members and their services in a single notification.
    "microos._kernel.membership.directory.THROTTLE_ABOVE": 0,
    "microos._kernel.membership.directory.THROTTLE_PER_MEMBER": 0.002,
}
OLD_SETTINGS = {"task": {"quota": 1024 * 1024, "remembered_ids": 20}}
"""With these, a short history fills the tables that take a real cluster months."""


@setup
async def old(world: World) -> None:
    """Releases and scripts have come and gone, and left their names in every table."""
    eu = world.eu
    for number in range(6):
        async with eu.new_process(_bygone_release(number)):
            count = microos.remote(f"orders.count_{number}", returns=None)
            await eu.operate(methodcaller("call", count))
    if len(world.sites) > 1:
        # If the month really passed, the importers would read the last events before they expire.
        await asyncio.sleep(5.0)
    await asyncio.gather(*[site.pause(MONTH) for site in world.sites])
    await eu.ready()

    for site in world.sites:  # All of them have the lowered limit.
        site.books.declare(Loss.TASK_IDS, -inf)
    for number in range(20):
        async with eu.new_process(_bygone_release(0)) as node:
            for copy in range(2):
                report = microos.remote("orders.report", returns=bytes)
                await (await node.tasks.enqueue(report, id=f"report-{number}-{copy}")).result()

    # The shop has so many instances that a script is bound to know one, but this has only one.
    # Its labels are too long for a datagram, so its record arrives after the member table.
    async with eu.new_process(_bygone_release(0, **dict.fromkeys("abcd", "x" * 100))):
        await asyncio.sleep(2)
        for _ in range(10):
            async with eu.new_process() as script:
                await script.call(microos.remote("orders.count_0", returns=None))


def _bygone_release(number: int, **labels: str) -> microos.Service:
    service = microos.Service("orders", version=f"0.{number}", labels=labels)

    @service.on("price.changed", group=f"prices-{number}", durable=True)
    async def reprice(item: str) -> None:
        pass

    @service.task
    async def report() -> bytes:
        return bytes(64 * 1024)

    async def count() -> None:
        pass

    count.__name__ = f"count_{number}"
    service.rpc(count)
    return service


@setup
async def canary(world: World) -> None:
    """The next release gets a fifth of the work."""
    world.eu.add_client(*release(2).SERVICES)
    await world.eu.ready()
    for service in ("orders", "payment"):
        await world.eu.operate(lambda node: node.routes.split(service, {"2.0": 0.2}))  # noqa: B023


@setup
async def policy(world: World) -> None:
    """The shop has an account, and the rules on calls and data are enforced."""
    eu = world.eu
    auth = eu.any_member().auth
    secret = await auth.accounts.create("office", scopes=["staff", "microos:admin"])
    eu.script_settings["auth"] = {"client_id": "office", "client_secret": secret}
    secret = await auth.accounts.create("shop", scopes=["staff"])
    account = {"client_id": "shop", "client_secret": secret}
    await eu.restart_in_turn(lambda each: each.has_shop and each.settings.update(auth=account))

    rules = eu.any_member().auth.policy
    for resource in ("payment.*", "pricing.*", "cart.*", "event.read/*"):
        await rules.allow(resource)
    await rules.allow("orders.*", scope="customer")
    for resource in ("kv.*/*", "db.*/*", "lock.*/*", "event.*/*", "config.*/*", "task.*/*"):
        await rules.allow(resource, scope="staff")
    await rules.deny(f"kv.write/{FORBIDDEN_BUCKET}", priority=1)
    await rules.set_mode("enforce")


@setup
async def backups_with_events(world: World) -> None:
    world.backups_have_events = True


# Events.


@event
async def deployment(world: World) -> None:
    def install(machine: Machine) -> None:
        if machine.has_shop:
            world.eu.nodes.deploy(machine.number, *release(2).SERVICES)

    await world.eu.restart_in_turn(install)


@event
async def power_cut(world: World) -> None:
    with world.eu.outage():
        async with world.eu.all_down("power cut"):
            await asyncio.sleep(5.0)
        await world.eu.ready()


@event
async def replaced_machine(world: World) -> None:
    eu = world.eu
    async with eu.runbook:
        with eu.outage():
            async with eu.random.choice(eu.members).held_down("lost disk"):
                await asyncio.sleep(5.0)
        await eu.whole()


@event
async def partition(world: World) -> None:
    eu = world.eu
    alone = eu.random.choice(eu.members).number
    with eu.outage():
        eu.nodes.partition([alone], [each.number for each in eu.machines if each.number != alone])
        await asyncio.sleep(25.0)
        eu.nodes.heal()


@event
async def pause(world: World) -> None:
    await world.eu.awake()
    with world.eu.outage():
        await world.eu.pause(25.0)


@event
async def month_off(world: World) -> None:
    async def declare(site: Site) -> DeclaredLoss:
        loss = Loss.EXPIRED_EVENTS
        return await site.retry(
            lambda: declare_for_unfinished_orders(site.books, site.any_shop(), loss)
        )

    async def switch_off(site: Site, expired: DeclaredLoss) -> None:
        with site.outage():
            async with site.suspended(), site.all_down("stop"):
                await asyncio.sleep(MONTH)
                expired.until = now()
            await site.ready()

    losses = await asyncio.gather(*map(declare, world.sites))
    await world.eu.awake()
    await asyncio.gather(*map(switch_off, world.sites, losses))


@event
async def clock_step(world: World) -> None:
    """One member's clock jumps by a minute, until NTP corrects it."""
    eu = world.eu
    number = eu.random.choice(eu.members).number
    step = eu.random.choice([-60.0, 60.0])
    eu.nodes.shift_wall_clock(number, step)
    await asyncio.sleep(15.0)
    eu.nodes.shift_wall_clock(number, -step)


async def _restore_after(world: World, disaster: Callable[[], Awaitable[None]]) -> None:
    site = world.eu
    async with site.runbook:
        lost = await site.retry(lambda: prepare_for_restore(site.books, site.any_shop()))
        backup = await site.operate(lambda node: node.backup(events=world.backups_have_events))
        with site.outage():
            await disaster()
            await site.operate(lambda node: _restore(site, node, backup))
        lost.until = now()
        if world.has_had_backlog:  # The backup may have brought it back, even after it had drained.
            await _wait_out_backlog(site)
        await site.whole()


async def _restore(site: Site, node: microos.Node, backup: bytes) -> None:
    """Restore a backup, and add each paused peering again, as the backup runbook says."""
    number = next(each.number for each in site.members if each.node is node)
    await node.restore(backup)

    async def resume() -> None:
        if not any(each.number == number and each.node for each in site.members):
            raise microos.UnavailableError("the machine that has restored the backup is down")
        token = ""
        if office := site.script_settings.get("auth"):
            issued = await site.any_member().auth.issue(
                office["client_id"], office["client_secret"]
            )
            token = issued.access_token
        for peering in await site.nodes.ask(number, "peering.list", token=token):
            if peering["is_paused"]:
                options = ("name", "urls", "services", "failover", "topics")
                same = {key: peering[key] for key in options}
                await site.nodes.ask(number, "peering.add", token=token, allow_http=True, **same)

    if site.imports:
        await site.retry(resume)


@event
async def restore_in_place(world: World) -> None:
    async def delete_carts(node: microos.Node) -> None:
        await node.kv.bucket("carts", list[str], durable=True).delete_many(USERS)

    async def make_a_mistake() -> None:
        await asyncio.sleep(4.0)
        await world.eu.retry(lambda: delete_carts(world.eu.any_shop()))
        await asyncio.sleep(4.0)

    await _restore_after(world, make_a_mistake)


@event
async def restore_into_new_cluster(world: World) -> None:
    async def lose_everything() -> None:
        await asyncio.sleep(3.0)
        async with world.eu.all_down("lost disk"):
            await asyncio.sleep(5.0)
        await world.eu.ready()
        await asyncio.sleep(12.0)  # The operator fetches the backup.

    await _restore_after(world, lose_everything)


@event
async def full_disk(world: World) -> None:
    eu = world.eu
    machine = eu.random.choice(eu.members)
    node = machine.node
    with eu.outage():
        eu.nodes.disk(machine.number, full=True)
        await asyncio.sleep(20.0)
        eu.nodes.disk(machine.number, full=False)
    await asyncio.sleep(10.0)  # A sole member rebuilds the file that holds its in-memory keys.
    if len(eu.members) == 1 and machine.node is not node:
        eu.books.declare(Loss.IN_MEMORY_KEYS, -inf, now())


@event
async def failing_check(world: World) -> None:
    with world.eu.outage():
        world.eu.provider.is_healthy = False
        await asyncio.sleep(15.0)
        world.eu.provider.is_healthy = True


@event
async def slow_dependency(world: World) -> None:
    with world.eu.outage():
        world.eu.provider.latency *= 10
        await asyncio.sleep(25.0)
        world.eu.provider.latency /= 10


@event
async def spike(world: World) -> None:
    """A sale brings four times what the card provider can serve. Other sites are merely busy."""
    eu, *others = world.sites
    with eu.outage():
        await asyncio.gather(
            eu.customers.arrive(40.0, 480, ["orders.place", *["pricing.quote"] * 5]),
            *[each.customers.arrive(5.0, 60, ["pricing.quote"]) for each in others],
        )


@event
async def backlog(world: World) -> None:
    """The shop enqueues at once what takes the card provider 40 seconds."""
    eu = world.eu
    items = [f"item-{number}" for number in range(BACKLOG)]
    world.has_had_backlog = True

    async def enqueue() -> None:
        await eu.any_shop().tasks.enqueue_many(REPRICE, [(each,) for each in items], ids=items)

    with eu.outage():
        await eu.retry(enqueue)
        await _wait_out_backlog(eu)


async def _wait_out_backlog(site: Site) -> None:
    async def check_drained() -> None:
        statuses = await site.any_shop().tasks.search(REPRICE, limit=BACKLOG)
        if any(each.state not in ("succeeded", "failed") for each in statuses):
            raise microos.UnavailableError("the backlog hasn't drained")

    with site.outage():  # There are no priorities, so visitors may be shed meanwhile.
        await site.retry(check_drained)


@event
async def rotated_secret(world: World) -> None:
    eu = world.eu
    old = eu.nodes.settings.secret
    new = "bmV3IHNlY3JldCBvZiB0aGUgc2hvcCdzIGNsdXN0ZXI="
    async with eu.runbook:
        for secret in (f"{old},{new}", f"{new},{old}", new):
            await eu.restart_in_turn(lambda each: each.settings.update(secret=secret))  # noqa: B023
    eu.script_settings["secret"] = new
