"""How groups start, and how they recover from consumers that crash or can't read events."""

import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any, get_args

import pytest
import trio

import microos
from microos import Event, Service, Settings
from microos._base import limits
from microos.event._groups.node_groups import ACCESS_CHECK_INTERVAL, ACCESS_CHECK_TIMEOUT
from microos.event._groups.subscriber import TRANSITIONS, MembershipState, Trigger
from microos.event._record import PARTITIONS, key_hash
from tests.support.log_events import logged_fields
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.events import SETTINGS, TTL, Group, Run, joined, members
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.system

HANDOVER = ACCESS_CHECK_INTERVAL + 2 * ACCESS_CHECK_TIMEOUT + 2.0
"""Seconds until a stalled consumer has left, including one command that times out locally."""


def key_of(cluster: Cluster, machine: int) -> str:
    """Return a key whose partition is assigned to the consumer on `machine`."""
    node = cluster[machine]
    state = node.events._parts.consumer_groups.state_machine.groups["mailer"]
    names = {member: found.node for member, found in state.consumers}
    for number in range(10_000):
        owner = state.partitions[key_hash(str(number), 0) % PARTITIONS].owner
        if owner is not None and names[owner] == node.name:
            return str(number)
    raise AssertionError(f"{node.name} has no partition")


async def settled(cluster: Cluster, *groups: Group) -> None:
    """Wait until every consumer knows its partitions."""
    await joined(cluster, *groups)
    await cluster.sleep(1.0)


def lasting(seconds: float) -> Callable[[Run], Awaitable[None]]:
    async def work(run: Run) -> None:
        await trio.sleep(seconds)

    return work


async def consumers(cluster: Cluster, machine: int) -> set[str]:
    (group,) = await cluster[machine].events.groups()
    return set(group.consumers)


@pytest.mark.guarantee("durable-events", "New groups")
@pytest.mark.sim
def test_new_group_logs_its_backlog_and_skips_old_platform_events() -> None:
    topics: dict[str, list[str]] = {"mixed": [], "platform": [], "history": []}
    audit = Service("audit")

    @audit.on("order.*", "microos.config.changed", group="mixed", durable=True)
    async def mixed(value: Any, topic: str) -> None:
        topics["mixed"].append(topic)

    @audit.on("microos.config.*", group="platform", durable=True)
    async def platform(value: Any, topic: str) -> None:
        topics["platform"].append(topic)

    @audit.on("microos.config.*", group="history", durable=True, start="earliest")
    async def history(value: Any, topic: str) -> None:
        topics["history"].append(topic)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("old", 1)
        await cluster[0].events.topic("order.placed", int).publish_many(range(3))
        await cluster.sleep(2.0)
        await start_client(cluster, 3)
        await start_client(cluster, 4)
        await cluster[0].config.set("new", 1)
        await cluster.sleep(2.0)

        assert Counter(topics["mixed"]) == {"order.placed": 3, "microos.config.changed": 1}
        assert (len(topics["platform"]), len(topics["history"])) == (1, 2)
        backlogs = sorted(
            (diagnostic["group"], diagnostic["backlog"])
            for diagnostic in logged_fields(cluster, "event.group_created")
        )
        assert backlogs == [("history", 1), ("mixed", 3), ("platform", 0)]

    run_cluster(
        scenario,
        5,
        first=3,
        platform_events=True,
        services=lambda machine: [audit] if machine > 2 else [],
    )


# Crashes.


@pytest.mark.guarantee("durable-events", "Poison messages")
@pytest.mark.sim
def test_survivor_keeps_its_speed_and_takes_over_before_its_own_backlog_ends() -> None:
    group = Group("mailer", 1, 2)
    group.before = lasting(1.0)

    async def scenario(cluster: Cluster) -> None:
        await settled(cluster, group)
        await cluster[0].events.topic("order.placed", int).publish_many(range(1500))
        await cluster.sleep(1.5)
        interrupted = {run.value for run in group.runs[-128:] if run.machine == 2}
        cluster.crash(2)
        await cluster.sleep(TTL + 2.0)
        before = len(group.runs)
        await cluster.sleep(5.0)

        assert len(group.runs) - before >= 4 * limits.EVENTS_RUNNING
        assert interrupted <= {run.value for run in group.runs if run.machine == 1}

    run_cluster(scenario, 3, settings=SETTINGS, services=members(group))


@pytest.mark.sim
def test_backlog_of_one_key_needs_no_commit_per_event_after_a_crash() -> None:
    group = Group("mailer", 1, 2)

    async def scenario(cluster: Cluster) -> None:
        await settled(cluster, group)
        keys = [key_of(cluster, 2)] * 500
        cluster.crash(2)
        await (
            cluster[0]
            .events.topic("order.placed", int)
            .publish_many(range(500), keys=keys, timeout=30.0)
        )
        before = cluster[0].statistics().raft_applied_index
        await cluster.wait_until(lambda: len(group.runs) == 500, 30.0)
        assert cluster[0].statistics().raft_applied_index - before < 50

    run_cluster(scenario, 3, settings=SETTINGS, services=members(group))


@pytest.mark.guarantee("durable-events", "Poison messages")
@pytest.mark.sim
@pytest.mark.parametrize("attempts", [1, 5])
def test_poison_event_becomes_the_only_dead_letter_of_all_groups(attempts: int) -> None:
    mailer, billing = (Group(name, 3, attempts=attempts) for name in ("mailer", "billing"))
    billing.before = lasting(0.5)

    async def scenario(cluster: Cluster) -> None:
        crashes = 0

        async def crash(run: Run) -> None:
            nonlocal crashes
            await trio.sleep(0.3 if run.value == 2 else 0.5)
            if run.value == 2:
                crashes += 1
                cluster.crash(3)
                cluster.restart(3)
                await trio.sleep_forever()

        mailer.before = crash
        await settled(cluster, mailer, billing)
        await cluster[0].events.topic("order.placed", int).publish_many(range(5))
        await cluster.sleep(1.0)
        while any(group.lag for group in await cluster[0].events.groups()):
            await cluster.sleep(1.0)

        (letter,) = await cluster[0].events.search("order.placed.dlq")
        assert (letter.value, letter.metadata["microos.group"]) == (2, "mailer")
        assert crashes == max(attempts, 3)

    run_cluster(scenario, 4, settings=SETTINGS, services=members(mailer, billing), within=120.0)


# Consumers that can't read.


async def break_disk(cluster: Cluster, number: int, fault: str) -> None:
    """Make a disk fill up or hang, and wait until its node has noticed a full one."""
    cluster.disk(number, **{fault: True})
    topic = cluster[cluster.leader()].events.topic("filler", bytes)
    while fault == "full" and cluster[number].statistics().storage != "full":
        await topic.publish(bytes(900_000))


@pytest.mark.guarantee("durable-events", "Consumers that can't read")
@pytest.mark.sim
@pytest.mark.parametrize("fault", ["full", "stalled"])
@pytest.mark.parametrize("is_alone", [False, True])
def test_consumer_with_a_bad_disk_leaves_after_its_handlers_and_rejoins(
    fault: str, is_alone: bool
) -> None:
    group = Group("mailer", *([3] if is_alone else [0, 3]), attempts=1)
    released = trio.Event()

    async def block(run: Run) -> None:
        if run.value == -1:
            await released.wait()

    group.before = block

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(3)  # Later than the others, so that it isn't the leader.
        await settled(cluster, group)
        topic, key = cluster[0].events.topic("order.placed", int), key_of(cluster, 3)
        await topic.publish_many([-1, -2], keys=[key] * 2)
        await cluster.wait_until(lambda: group.values == [-1], 1.0)
        await break_disk(cluster, 3, fault)
        await topic.publish_many(range(90))

        await cluster.sleep(HANDOVER)
        assert len(logged_fields(cluster, "event.consumers_stalled")) == 1
        assert "n3" in await consumers(cluster, 0), "its handler is still running"
        assert -2 not in group.values
        assert is_alone or len(group.runs) > 80, "its idle partitions have moved"
        released.set()
        await cluster.sleep(2.0)
        assert "n3" not in await consumers(cluster, 0)
        assert len(group.runs) == (1 if is_alone else 92)

        cluster.disk(3, **{fault: False})
        await cluster.wait_until(
            lambda: bool(logged_fields(cluster, "event.consumers_resumed")), 30.0
        )
        await cluster.sleep(3.0)
        await topic.publish(90, key=key_of(cluster, 3))
        await cluster.sleep(2.0)
        assert sorted(group.values) == list(range(-2, 91))
        assert [run.machine for run in group.runs if run.value == 90] == [3]
        assert {run.event.attempt for run in group.runs} == {1}
        assert await cluster[0].events.search("order.placed.dlq") == []

    run_cluster(scenario, 4, first=3, settings=SETTINGS, services=members(group), within=200.0)


@pytest.mark.sim
@pytest.mark.parametrize("fault", ["full", "stalled"])
def test_client_consumes_through_another_member_when_its_feed_is_stuck(fault: str) -> None:
    group = Group("mailer", 3)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        while True:  # A leader with a full disk would reject events altogether.
            followed = (await start_client(cluster, 3))._kernel.log.followed
            (source,) = (n for n in range(3) if cluster[n].id == followed)
            if source != cluster.leader():
                break
            await cluster.stop(3)
        await break_disk(cluster, source, fault)
        await (
            cluster[(source + 1) % 3]
            .events.topic("order.placed", int)
            .publish_many(range(20), timeout=30.0)
        )
        await cluster.wait_until(lambda: len(set(group.values)) == 20, HANDOVER)

    run_cluster(scenario, 4, first=3, services=members(group), within=200.0)


@pytest.mark.sim
def test_consumer_whose_disk_recovers_while_it_is_leaving_handles_each_event_once() -> None:
    group = Group("mailer", 0, 3, attempts=1)
    released = trio.Event()

    async def block(run: Run) -> None:
        if run.value == -1:
            await released.wait()

    group.before = block

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(3)
        await settled(cluster, group)
        topic = cluster[0].events.topic("order.placed", int)
        await topic.publish(-1, key=key_of(cluster, 3))
        await cluster.wait_until(lambda: group.values == [-1], 1.0)
        await break_disk(cluster, 3, "stalled")
        await topic.publish_many(range(45))
        await cluster.sleep(HANDOVER)

        cluster.disk(3, stalled=False)
        await cluster.wait_until(lambda: bool(cluster.logged("event.consumers_resumed")), 30.0)
        released.set()
        await cluster.sleep(5.0)
        await topic.publish_many(range(45, 90))
        await cluster.sleep(2.0)

        assert sorted(group.values) == list(range(-1, 90))
        assert {run.machine for run in group.runs if run.value >= 45} == {0, 3}

    run_cluster(scenario, 4, first=3, settings=SETTINGS, services=members(group), within=200.0)


def test_a_consumer_only_becomes_active_by_joining_while_it_can_read() -> None:
    for triggers in product(get_args(Trigger), repeat=5):
        state = MembershipState.OUTSIDE
        can_read = True
        for trigger in triggers:
            before = state
            state = TRANSITIONS[state].get(trigger, state)
            if trigger in ("stall", "resume"):
                can_read = trigger == "resume"
            if state is MembershipState.ACTIVE:
                assert can_read, triggers
                assert before in (state, MembershipState.OUTSIDE), triggers


@pytest.mark.sim
def test_leader_with_a_hanging_disk_gives_up_its_partitions() -> None:
    group = Group("mailer", 0, 1, 2)

    async def scenario(cluster: Cluster) -> None:
        await settled(cluster, group)
        leader = cluster.leader()
        cluster.disk(leader, stalled=True)
        topic = cluster[(leader + 1) % 3].events.topic("order.placed", int)
        await topic.publish_many(range(90), timeout=30.0)
        await cluster.wait_until(lambda: len(set(group.values)) == 90, HANDOVER)

    run_cluster(scenario, 3, settings=SETTINGS, services=members(group), within=200.0)


@pytest.mark.guarantee("durable-events", "Consumers that can't read")
@pytest.mark.sim
def test_consumer_that_cannot_reach_the_store_gives_up_its_partitions() -> None:
    group = Group("mailer", 0, 1)

    async def hang(*arguments: Any, **options: Any) -> Any:
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await settled(cluster, group)
        store: Any = cluster[1].events._store
        store.end = store.read = hang
        topic = cluster[0].events.topic("order.placed", int)
        await topic.publish(-1, key=key_of(cluster, 1))  # Ends the read in progress.
        await topic.publish_many(range(90))
        await cluster.wait_until(lambda: len(group.runs) == 91, HANDOVER)

    run_cluster(scenario, 3, settings=SETTINGS, services=members(group))


@pytest.mark.sim
def test_consumer_whose_store_hangs_while_it_takes_over_gives_up_its_partitions() -> None:
    group = Group("mailer", 0, 1, 2)

    async def hang(*arguments: Any, **options: Any) -> Any:
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await settled(cluster, group)
        store: Any = cluster[1].events._store
        store.end = hang  # The successors of a crashed consumer ask for the end of the log.
        cluster.crash(2)
        await cluster.sleep(2 * HANDOVER)
        assert await consumers(cluster, 0) == {cluster[0].name}

    run_cluster(scenario, 3, settings=SETTINGS, services=members(group))


@pytest.mark.guarantee("durable-events", "Retries and dead letters")
async def test_event_that_times_out_waiting_for_a_thread_uses_no_attempt() -> None:
    mailer, released, handled = Service("mailer"), threading.Event(), threading.Event()
    is_busy = threading.Event()
    attempts: list[int] = []

    @mailer.rpc(timeout=60.0)
    def occupy() -> None:
        is_busy.set()
        released.wait(60.0)

    @mailer.on("order.placed", group="mailer", durable=True, timeout=0.05, attempts=1)
    def mail(value: int, event: Event[Any]) -> None:
        attempts.append(event.attempt)
        handled.set()

    settings = Settings.local(rpc={"threads": 1})
    async with microos.open(mailer, settings=settings) as node, trio.open_nursery() as nursery:
        await node.wait_ready(60.0)
        nursery.start_soon(node.call, occupy)
        await trio.to_thread.run_sync(is_busy.wait, 60.0)
        await node.events.topic("order.placed", int).publish(1)
        await trio.sleep(0.3)
        released.set()
        await trio.to_thread.run_sync(handled.wait, 60.0)
    assert attempts == [1]
