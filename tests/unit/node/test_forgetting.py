"""Days after things have come and gone, only the containers that are listed here remember them.

Every name that the churn invents contains a marker, and the IDs of departed nodes and their
sessions count as markers too. The test finds each value that still has one, and names the attribute
that holds it. There is no threshold in bytes, so a single entry that is never removed fails it.
"""

import asyncio
import re
from collections.abc import Container
from contextlib import suppress

import pytest

import microos
from microos import log, testing
from microos._node.internals import features_of
from microos.auth import acting_as
from tests.support import heap

pytestmark = [pytest.mark.sim, pytest.mark.slow]

BOUNDED = {
    # Histories, whose purpose is to remember.
    "AuditTrail._entries": "each trail's number of records",
    "ConfigStateMachine._deleted": "DOCUMENTS_MAX",
    "ConfigStateMachine._earlier": "HISTORY_BYTES_MAX",
    "ConfigStateMachine._earlier_revisions": "HISTORY_BYTES_MAX",
    "DurableStore._recent_changes": "KV_DURABLE_CHANGES",
    "EntryStore._slots": "PROCESSES_MAX for each label in the metrics ledger",
    "GroupFailures.letters": "DEAD_LETTERS_LISTED",
    "RaftLog._entries": "raft.trailing_bytes",
    "ServiceCatalog.history": "INSTANCE_CHANGES_MAX",
    # Tables and caches that make room for new entries when they are full.
    "CoordinatorDeduplicator._outcomes": "KV_OUTCOMES_MAX",
    "CoordinatorDeduplicator._watermarks": "KV_OUTCOMES_MAX",
    "DurableNames.names": "KV_DURABLE_BUCKETS_MAX",
    "EventStateMachine._removed": "REMOVED_TOPICS_MAX",
    "EventWriter.check_publishable": "TOPIC_CACHE_SIZE",
    "GossipState.join_outcomes": "BOUNDED_MAX",
    "GossipTable._recent_records": "16 records",
    "Kv._reopen": "HANDLES_KEPT",
    "LagMeter._handled_until": "the number of groups",
    "RetentionBucket._retained_at": "TRACES_WAITING",
    "Routing._endpoints": "ROUTER_ENDPOINTS",
    "Routing._seen_services": "ROUTER_SERVICES",
    "Routing._services": "ROUTER_ENDPOINTS",
    "SpanRecorder._blocks": "SPANS_MAX",
    "SpanRecorder.open_block": "BLOCK_SIZE",
    "TokenCodec._signed": "DECISIONS_MAX",
    "TransitClock._peers": "PEERS_MAX",
    "TtlClock.offsets": "READINGS_MAX",
    "WriteQueue._shedder_of": "KINDS_MAX",
    "microos._kernel.net.reading._unused_buffers": "one for each concurrent read",
}
"""The attributes that may remember, each with its bound. A limit that only fills isn't one."""

UNTIL_NEXT_USE = {
    "DataLossReporter._previous",
    "HealthEvaluator._findings",
    "HealthEvaluator._network_results",
    "HealthEvaluator._seen",
    "HealthEvaluator._snapshot",
    "HealthEvaluator._snapshots",
    "History._batches",
    "LinkManager._peers",
    "MessageBus._last_published",
    "PlatformEvents._queue",
    "RaftInbox._heard",
    "RaftInbox._proposed",
    "ReachabilityTester._report",
    "RegistrationTracker._trackers",
    "ReplicatedLog._voter_disks",
    "WorkerTable.state",  # The next worker to leave prunes the functions of those before it.
    "_ArchiveWrite.requests",
    "microos._kernel.membership.driver.GossipDriver._save_member_file",
    "microos.task._workers.reporter.OutcomeReporter.run",
}
"""The attributes and tasks that keep their latest value, or are pruned whenever they grow."""

Ids = set[str | int]

MARKER = "zq9wk7j"
DAY = 86_400.0
LASTING_CLIENT = 3
COMING_AND_GOING = 4

shop = microos.Service("shop")
logger = log.get("shop")


@shop.rpc
async def fail(name: str) -> None:
    logger.warning("failing", name=name)
    raise ValueError(name)


@shop.task(attempts=1)
async def check_out(name: str) -> None:
    await microos.current_task().on_failure(name, refund, name)
    await microos.current_task().step(name, echo, name)
    raise ValueError(name)


@shop.task
async def refund(name: str) -> None: ...


async def echo(name: str) -> str:
    return name


@shop.on("order.*", group="shop", durable=True, attempts=1)
async def reject(name: str) -> None:
    raise ValueError(name)


def release(name: str) -> list[microos.Service]:
    """Return a release of the shop that will be replaced, and a service that will be retired."""
    services = [microos.Service("shop", version=name, labels={name: name}), microos.Service(name)]
    for service in services:

        async def endpoint() -> None: ...
        async def task() -> None: ...
        async def schedule() -> None: ...
        async def check() -> None: ...
        async def on_message(value: str) -> None: ...
        async def on_event(value: str) -> None: ...
        async def lead() -> None:
            await asyncio.Event().wait()

        for function in (endpoint, task, schedule, check, on_message, on_event, lead):
            function.__name__ = f"{function.__name__}_{name}"
        service.rpc(endpoint)
        service.task(task)
        service.cron("* * * * *")(schedule)
        service.check(check)
        service.leader_task(lead)
        service.on(f"message.{name}")(on_message)
        service.on(f"order.{name}", group=f"{service.name}.{name}", durable=True)(on_event)
    return services


async def use_everything(node: microos.Node, name: str, user: str) -> None:
    token = await node.auth.issue(name, user)
    with acting_as(await node.auth.verify(token.access_token)), suppress(microos.RemoteError):
        await node.call(fail, name)
    await node.auth.revoke(token.access_token)
    for service in ("shop", name):
        await node.call(microos.remote(f"{service}.endpoint_{name}", returns=None))
        task = microos.remote(f"{service}.task_{name}", returns=None)
        await (await node.tasks.enqueue(task)).result()
    with suppress(microos.MicroosError):
        await node.call(microos.remote(f"missing_{name}.endpoint", returns=None), timeout=1.0)
    with suppress(microos.MicroosError):
        await (await node.tasks.enqueue(check_out, name, id=name)).result()

    for bucket in (node.kv.bucket(name), node.kv.bucket(f"durable-{name}", durable=True)):
        await bucket.put(name, name, ttl=5.0)
        await bucket.incr(f"count-{name}")
        async with bucket.watch(name) as states:
            await anext(states)
        await bucket.delete(f"count-{name}")

    async with node.sync.lock(name), node.sync.leader(name), node.subscribe(f"user.{name}"):
        await node.publish(f"user.{name}", name)
        await node.publish(f"message.{name}", name)
    orders = node.events.topic(f"order.{name}", str)
    await orders.publish(name, key=name, id=name)
    await orders.publish(name, delay=1.0)
    async with orders.subscribe(since=0.0) as events:
        await anext(events)

    await node.config.set(f"{name}.value", name)
    async with node.config.watch(f"{name}.value") as items:
        await anext(items)
    await node.config.delete(name)


def ids_of(node: microos.Node) -> Ids:
    """Return the IDs of a node, of its process and of its sessions."""
    kernel = features_of(node).kernel
    assert kernel.log.group is not None
    sessions = kernel.log.group.state_machines.sessions()
    own_sessions = [session for session, info in sessions.items() if info.node_id == node.id]
    return {node.id, kernel.local.boot, *own_sessions}


async def come_and_go(nodes: testing.Cluster, name: str, number: int) -> Ids:
    """Run a process with names of its own, end it in one of four ways, and return its IDs."""
    is_client, crashes = number % 2 == 0, number % 4 >= 2
    operator = nodes[0]
    nodes.erase_disk(COMING_AND_GOING)
    nodes.deploy(COMING_AND_GOING, *release(name))
    await nodes.open(COMING_AND_GOING, name=name, client=is_client)
    await nodes.ready()

    secret = await operator.auth.accounts.create(name, scopes=[name])
    rule = await operator.auth.policy.allow(f"{name}.*", scope=name)
    await operator.routes.split("shop", {name: 0.5})
    await nodes.ask(0, "register", service=f"http-{name}", url="http://10.9.9.9", id=name, ttl=5.0)
    for machine in (1, LASTING_CLIENT, COMING_AND_GOING):
        await use_everything(nodes[machine], name, secret)
    await operator.monitor.findings()
    await nodes.ask(0, "dashboard.overview")
    await nodes.sleep(61.0)  # The schedules tick, and the metrics are recorded.

    await operator.routes.split("shop", {})
    await operator.auth.policy.remove_rule(rule.number)
    await operator.auth.accounts.delete(name)
    ids = ids_of(nodes[COMING_AND_GOING])
    if crashes:
        nodes.crash(COMING_AND_GOING)
    elif is_client:
        await nodes.stop(COMING_AND_GOING)
    else:
        await nodes.leave(COMING_AND_GOING)
    await nodes.sleep(20.0)
    await operator.events.topic(f"order.{name}", str).publish(name)  # It expires unhandled.
    return ids


async def delete_what_is_reported(node: microos.Node) -> None:
    """Follow `doctor`'s advice about the things that only an operator can know to be retired."""
    for outage in node.monitor.outages():
        await node.monitor.forget_service(outage.name)
    for group in await node.events.groups():
        if not group.consumers:
            await node.events.delete_group(group.name)
        elif group.dead_letters:
            await node.events.discard(group.name)
    await node.tasks.delete_all(check_out, state="failed")


async def let_time_pass(nodes: testing.Cluster, seconds: float) -> None:
    for number in range(COMING_AND_GOING):
        nodes.pause(number, seconds)
    await nodes.sleep(seconds + 3.0)


def holders(nodes: testing.Cluster, departed: Ids, allowed: Container[str]) -> dict[str, object]:
    """Return whatever holds a marker but isn't allowed to, each with an example."""
    marked = re.compile("|".join([MARKER, *(each for each in departed if isinstance(each, str))]))
    found: dict[str, object] = {}
    for value, holder in heap.leaves(nodes.nodes, without=allowed):
        if value in departed:
            found[holder] = value
        elif isinstance(value, str) and (match := marked.search(value)):
            found[holder] = value[max(0, match.start() - 40) : match.end() + 40]
    return found


def report(found: dict[str, object]) -> str:
    return "\n".join(f"{holder} still has {each!r}" for holder, each in sorted(found.items()))


def test_a_cluster_forgets_what_has_come_and_gone(seed: int) -> None:
    settings = microos.Settings.local(
        secret=microos.auth.generate_secret(),
        raft={"voters": 3},
        discovery={"deregister_after": 30.0},  # Time in a pause doesn't count toward this.
    )

    @testing.cluster(5, shop, seed=seed, settings=settings, schedules=True, timeout=50 * DAY)
    async def scenario(nodes: testing.Cluster) -> None:
        for number in (LASTING_CLIENT, COMING_AND_GOING):
            await nodes.leave(number)
        nodes.deploy(LASTING_CLIENT)  # A client that serves nothing takes part in less gossip.
        await nodes.open(LASTING_CLIENT, client=True)

        departed: Ids = set()
        for number in range(4):
            departed |= await come_and_go(nodes, f"{MARKER}x{number}", number)
        assert len(holders(nodes, departed, BOUNDED)) > 20, "the search is blind"
        await nodes.sleep(60.0)
        await let_time_pass(nodes, 2 * DAY)
        await delete_what_is_reported(nodes[0])
        for _ in range(32):
            await let_time_pass(nodes, DAY)
        await nodes.sleep(70.0)

        assert not (found := holders(nodes, departed, {*BOUNDED, *UNTIL_NEXT_USE})), report(found)
        for number in range(2):
            await come_and_go(nodes, f"next{number}", number)
        assert not (found := holders(nodes, departed, BOUNDED)), report(found)

    scenario()
