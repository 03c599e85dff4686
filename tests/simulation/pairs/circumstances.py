"""What a cluster can be like, and what can happen to it.

A *setup* is applied before the first customer arrives. An *event* happens while they shop, perhaps
during another one, and must leave the machines as it found them. Both act on the site `eu`.

Add one here for each feature that changes how the others behave. If it loses something, even a
visitor's request, it has to declare that, and `Loss` lists all that a user would accept.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from math import inf
from operator import methodcaller
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import microos
from microos.testing import Clusters
from tests.simulation.pairs.sites import Machine, Site, release
from tests.support.pairs.books import USERS, Loss, now
from tests.support.pairs.records import prepare_for_restore, read_records
from tests.support.pairs.shop import FORBIDDEN_BUCKET

HOUR = 3600.0
WEEKEND = 60 * HOUR
MONTH = 31 * 24 * HOUR

KIB = 1024

BACKLOG = 400
REPRICE = microos.remote("orders.reprice", returns=None)


@dataclass
class World:
    clusters: Clusters
    sites: list[Site]
    backups_have_events: bool = False
    chores: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """What the operator has cleaned up, and must do again if a restore brings the mess back."""

    @property
    def eu(self) -> Site:
        return self.sites[0]

    async def clean_up(self, chore: Callable[[], Awaitable[None]]) -> None:
        self.chores.append(chore)
        await chore()


Circumstance = Callable[[World], Coroutine[Any, Any, None]]

TOPOLOGIES = ("one_machine", "three_machines", "daemons")
"""Each case has exactly one. The shop runs on the members, or on two clients of three daemons."""

SETUPS: dict[str, Circumstance] = {}
"""The other setups, in the order in which they are applied."""

EVENTS: dict[str, Circumstance] = {}

EXCLUDED_PAIRS = {
    ("one_machine", "partition"): "there is no link to cut",
    ("one_machine", "replaced_machine"): "nothing is left, which is `restore_into_new_cluster`",
    ("one_machine", "interrupted_restore"): "there is no link to cut",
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
    # A month of gossip takes too long to simulate, so a suspension stands in for it.
    "microos.event._groups.holds.SILENCE_MAX": inf,
    # A few members then hold changes back as a hundred do. A much longer delay would hide faults,
    # because a new process would get the members and their services in a single notification.
    "microos._kernel.membership.directory.THROTTLE_ABOVE": 0,
    "microos._kernel.membership.directory.THROTTLE_PER_MEMBER": 0.002,
}
"""With these, a short history fills the tables that take a real cluster months."""

SETTINGS: dict[str, dict[str, Any]] = {
    "old": {"task": {"quota": 1024 * KIB, "remembered_ids": 20}},
    "full_store": {"kv": {"memory": 1024 * KIB}},
    "full_quota": {
        "kv": {"durable_quota": 1024 * KIB},
        # The ballast displaces all results, whose IDs wouldn't fit an old cluster's tiny table.
        "task": {"quota": 1024 * KIB, "remembered_ids": 2000},
    },
}
"""The settings that differ from the defaults, to make limits quick to reach. Later ones win."""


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
    eu.books.declare(Loss.ABANDONED_GROUPS, -inf)

    # Each round of reports overfills the quota, and then has the hour for which IDs are kept.
    for site in world.sites:  # All of them have the lowered limit.
        site.books.declare(Loss.TASK_IDS, -inf)
    for number in range(20):
        async with eu.new_process(_bygone_release(0)) as node:
            for copy in range(2):
                report = microos.remote("orders.report", returns=bytes)
                await (await node.tasks.enqueue(report, id=f"report-{number}-{copy}")).result()
        if number % 10 == 9:
            await asyncio.gather(*[site.pause(2 * HOUR) for site in world.sites])
            await eu.ready()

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
            world.eu.nodes.deploy(machine.number, *release(3).SERVICES)

    await world.eu.restart_in_turn(install, interval=4.0)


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
async def graceful_stop(world: World) -> None:
    """All machines stop for a moment, together or in turn, as for an upgrade."""
    eu = world.eu
    with eu.outage():
        async with AsyncExitStack() as holds:
            if eu.random.random() < 0.5:
                await holds.enter_async_context(eu.all_down("stop"))
            else:
                for machine in eu.random.sample(eu.machines, len(eu.machines)):
                    await holds.enter_async_context(machine.held_down("stop"))
            await asyncio.sleep(5.0)
        await eu.ready()


async def _switch_off(world: World, seconds: float) -> None:
    async def switch_off(site: Site) -> None:
        with site.outage():
            async with site.suspended(), site.all_down("stop"):
                await asyncio.sleep(seconds)
                if site.imports:
                    site.books.declare(Loss.UNREAD_IMPORTS, -inf, now())
            await site.ready()

    # The operators look at `doctor` before they go, because it reports a loss for only a day.
    await asyncio.gather(*[site.read_doctor() for site in world.sites])
    await world.eu.awake()
    await asyncio.gather(*map(switch_off, world.sites))


@event
async def month_off(world: World) -> None:
    await _switch_off(world, MONTH)


@event
async def long_weekend(world: World) -> None:
    """Friday's mails are first rejected and then held up, and nobody looks until Monday."""
    eu = world.eu

    # An event takes a quarter of an hour to use up its attempts, which costs too much to simulate.
    async def hurry_an_event() -> None:
        while not await eu.command("event.dead_letters", group="mail"):
            if not (failing := await eu.command("event.failing", group="mail", limit=1)):
                return
            await eu.command("event.retry", group="mail", id=failing[0]["id"])
            await asyncio.sleep(0.2)

    with eu.mail_server.failing("locked"):
        await asyncio.sleep(8.0)
        await hurry_an_event()
    with eu.mail_server.failing("down"):
        await asyncio.sleep(5.0)
        await _switch_off(world, WEEKEND)
    await asyncio.sleep(10.0)

    async def retry_what_doctor_reports() -> None:
        reported = {(each.check, each.subject) for each in await eu.read_doctor()}
        if ("failed_tasks", "mail.send") in reported:
            await eu.command("task.bulk", action="retry", name="mail.send", state="failed")
        if ("dead_letters", "mail") in reported:
            await eu.command("event.retry_topic", topic="order.shipped")

    await world.clean_up(retry_what_doctor_reports)


@event
async def clock_step(world: World) -> None:
    """One member's clock jumps by a minute, until NTP corrects it."""
    eu = world.eu
    number = eu.random.choice(eu.members).number
    step = eu.random.choice([-60.0, 60.0])
    eu.nodes.shift_wall_clock(number, step)
    await asyncio.sleep(15.0)
    eu.nodes.shift_wall_clock(number, -step)


async def _restore_after(world: World, disaster: Callable[[bytes], Awaitable[None]]) -> None:
    """Take a backup, and pass it to a function that has restored it or given up when it returns."""
    site = world.eu
    options: dict[str, Any] = {"events": True} if world.backups_have_events else {}
    async with site.runbook:
        with site.mail_server.failing("down"):  # So the backup catches events and tasks waiting.
            await asyncio.sleep(6.0)
            lost = await site.retry(lambda: prepare_for_restore(site.books, site.any_shop()))
            backup = await site.operate(lambda node: node.backup(**options))
        for provider in site.imports:
            records = await site.retry(lambda: read_records(site.any_shop()))
            lost.imported_ticks = records[f"ticks of {provider.name}"]
        with site.outage():
            await disaster(backup)
        lost.until = now()
        for other in world.sites[1:]:
            other.books.declare(Loss.UNREAD_IMPORTS, -inf, lost.since)
        for chore in list(world.chores):
            await chore()
        await site.whole()


async def _restore(site: Site, node: microos.Node, backup: bytes) -> None:
    """Restore a backup, and add each paused peering again, as the backup runbook says."""
    number = site.machine_of(node).number
    await node.restore(backup)

    async def resume() -> None:
        if not any(each.number == number and each.node for each in site.members):
            raise microos.UnavailableError("the machine that has restored the backup is down")
        token = await site.office_token()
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

    async def make_a_mistake(backup: bytes) -> None:
        await asyncio.sleep(4.0)
        await world.eu.retry(lambda: delete_carts(world.eu.any_shop()))
        await asyncio.sleep(4.0)
        await world.eu.operate(lambda node: _restore(world.eu, node, backup))

    await _restore_after(world, make_a_mistake)


@event
async def restore_into_new_cluster(world: World) -> None:
    async def lose_everything(backup: bytes) -> None:
        await asyncio.sleep(3.0)
        async with world.eu.all_down("lost disk"):
            await asyncio.sleep(5.0)
        await world.eu.ready()
        await asyncio.sleep(12.0)  # The operator fetches the backup.
        await world.eu.operate(lambda node: _restore(world.eu, node, backup))
        await _adopt_outbox(world.eu)

    await _restore_after(world, lose_everything)


async def _adopt_outbox(site: Site) -> None:
    """Run the command that `doctor` gives for the orders' outbox, as the backup runbook says."""

    async def read_advice(node: microos.Node) -> str:
        for finding in await node.monitor.findings():
            if match := re.search(r"`microos db adopt (\S+)`", finding.advice):
                return match[1]
        raise microos.UnavailableError("the application hasn't looked at its outbox yet")

    await site.command("db.adopt", outbox=await site.operate(read_advice))


@contextmanager
def _slow_disks(site: Site) -> Iterator[None]:
    """Make a restore take as long as a large one, so that things can happen meanwhile."""
    for machine in site.members:
        site.nodes.disk(machine.number, sync=0.03)
    yield
    for machine in site.members:
        site.nodes.disk(machine.number, sync=0.001)


@event
async def two_operators(world: World) -> None:
    """Two operators restore the same backup at once, on different machines if there are some."""
    eu = world.eu

    async def restore_on(machine: Machine, backup: bytes) -> bool:
        with suppress(microos.MicroosError), eu.nodes.as_operator():
            if machine.node is not None:
                await _restore(eu, machine.node, backup)
                return True
        return False

    async def restore_twice(backup: bytes) -> None:
        await asyncio.sleep(4.0)
        await eu.ready()
        # The leader's own restore would have a head start, so the closest race is among followers.
        roles = {each: each.node.statistics().role for each in eu.members if each.node}
        machines = [each for each in roles if roles[each] != "leader"] or [*eu.members] * 2
        with _slow_disks(eu):
            successes = await asyncio.gather(*[restore_on(each, backup) for each in machines[:2]])
        if not any(successes):
            await eu.operate(lambda node: _restore(eu, node, backup))

    await _restore_after(world, restore_twice)


@event
async def interrupted_restore(world: World) -> None:
    """A machine is cut off while it restores a backup, and the others go on selling without it.

    Whether or not the restore has taken effect, it must not do so after its command has ended.
    """
    eu = world.eu

    async def reconnect() -> None:
        with eu.outage():
            await asyncio.sleep(25.0)
            eu.nodes.heal()

    async def restore(machine: Machine, backup: bytes) -> None:
        with suppress(microos.MicroosError), eu.nodes.as_operator():
            if machine.node is not None:
                await machine.node.restore(backup)

    async def cut_off_the_restorer(backup: bytes) -> None:
        await asyncio.sleep(4.0)
        await eu.ready()
        machine = eu.random.choice(eu.members)
        alone = machine.number
        with _slow_disks(eu):
            restoring = eu.tasks.create_task(restore(machine, backup))
            await asyncio.wait([restoring], timeout=eu.random.uniform(0.0, 0.5))
        eu.nodes.partition([alone], [each.number for each in eu.machines if each.number != alone])
        await restoring
        eu.tasks.create_task(reconnect())

    await _restore_after(world, cut_off_the_restorer)


async def _disk_trouble(site: Site, fault: Literal["full", "broken"]) -> None:
    machine = site.random.choice(site.members)
    node = machine.node
    with site.outage():
        site.nodes.disk(machine.number, **{fault: True})
        await asyncio.sleep(20.0)
        site.nodes.disk(machine.number, **{fault: False})
    repaired_at = now()
    await asyncio.sleep(10.0)  # A sole member rebuilds the file that holds its in-memory keys.
    if len(site.members) == 1 and machine.node is not node:
        site.books.declare(Loss.IN_MEMORY_KEYS, -inf, repaired_at)


@event
async def full_disk(world: World) -> None:
    await _disk_trouble(world.eu, "full")


@event
async def failing_disk(world: World) -> None:
    """Every fsync on one member fails, until somebody has plugged the cable back in."""
    await _disk_trouble(world.eu, "broken")


async def _fill(site: Site, add: Callable[[microos.Node, str, bytes], Awaitable[object]]) -> None:
    """Add ever smaller values, until there is no room for any."""

    async def fits(number: int, size: int) -> bool:
        try:
            await add(site.any_shop(), f"ballast-{number}", bytes(size))
        except microos.LimitError:
            return False
        except microos.UncertainError as error:
            # While a replica restarts, the full ones can't say for it that the write has failed.
            if "out of memory" not in str(error):
                raise
            return False
        return True

    numbers = count()
    for size in (64 * KIB, 4 * KIB, 256, 0):
        while await site.retry(partial(fits, next(numbers), size)):
            pass


async def _overfill_a_bucket(world: World, name: str, *, durable: bool) -> None:
    eu = world.eu

    async def delete() -> None:
        bucket = eu.any_shop().kv.bucket(name, bytes, durable=durable)
        await bucket.delete_many(await bucket.list_keys())

    async def clear() -> None:
        with eu.outage():
            await eu.retry(delete)

    with eu.outage():
        await _fill(eu, lambda node, *item: node.kv.bucket(name, bytes, durable=durable).put(*item))
        await asyncio.sleep(15.0)
        await world.clean_up(clear)


@event
async def full_store(world: World) -> None:
    """Uploads take up all the memory for keys, until the operator deletes them."""
    await _overfill_a_bucket(world, "uploads", durable=False)


@event
async def full_quota(world: World) -> None:
    """Scans fill the quota for durable keys, and tasks without a worker fill that for tasks."""
    eu = world.eu
    functions = [f"archive.store_{number}" for number in range(4)]  # Each only gets a share.

    async def enqueue(function: str, node: microos.Node, id: str, data: bytes) -> None:
        await node.tasks.enqueue(microos.remote(function, returns=None), data)

    async def clear() -> None:
        with eu.outage():
            for function in functions:
                await eu.command("task.bulk", action="delete", name=function, state="queued")

    with eu.outage():
        for function in functions:
            await _fill(eu, partial(enqueue, function))
        await _overfill_a_bucket(world, "scans", durable=True)
        await world.clean_up(clear)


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

    async def enqueue() -> None:
        await eu.any_shop().tasks.enqueue_many(REPRICE, [(each,) for each in items], ids=items)

    with eu.outage():
        await eu.retry(enqueue)
        await world.clean_up(partial(_wait_out_backlog, eu))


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


@event
async def broken_config_file(world: World) -> None:
    """The machines get a config file, and somebody saves it with a trailing comma for a while.

    A machine that restarts meanwhile has no last good values, and stays down until it is corrected.
    """
    eu = world.eu

    def use(*files: str) -> Callable[[Machine], None]:
        return lambda each: each.settings.update(config={"files": files})

    async def check_for(seconds: int, *expected: str) -> None:
        for _ in range(seconds):
            await asyncio.sleep(1.0)
            await eu.awake()
            for node in [each.node for each in machines if each.node]:
                with eu.nodes.as_operator(), suppress(microos.UnavailableError):
                    assert node.config.get("banner.text") in expected

    with TemporaryDirectory() as directory:
        file = Path(directory) / "shop.json"
        save = file.write_text
        save('{"banner": {"text": "Sale"}}')
        machines = list(eu.machines)
        await eu.restart_in_turn(use(str(file)))

        save('{"banner": {"text": "Half price",}}')
        await check_for(20, "Sale")
        save('{"banner": {"text": "Half price"}}')
        await check_for(3, "Sale", "Half price")
        await eu.ready()
        await check_for(1, "Half price")

        await eu.restart_in_turn(use())
