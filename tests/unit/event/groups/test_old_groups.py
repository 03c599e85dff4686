"""Consumer groups in a cluster that is old, has been restored, or refuses them."""

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import Index, SessionId, Term
from microos._node.internals import features_of
from microos.errors import LimitError, NoQuorumError, RejectedError
from microos.event._groups.commands import Command, GroupCommandApplied, JoinGroup, LeaveGroup
from microos.event._groups.node_groups import ConsumerGroups
from microos.event._groups.state_machine import GroupStateMachine
from microos.raft.entry import CommandStamp
from tests.support.scenarios.events import SETTINGS, Group, Run, joined, members, nothing
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits

pytestmark = pytest.mark.sim

DAY = 86_400.0
LONG = 50 * DAY
CLIENT = 1


@pytest.fixture(autouse=True)
def count_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a pause stand for weeks of running time, which would take too long to simulate."""
    monkeypatch.setattr("microos.event._groups.holds.SILENCE_MAX", LONG * 1e6)


async def start(cluster: Cluster, group: Group) -> None:
    cluster.deploy(CLIENT, group.service(CLIENT))
    await cluster.open(CLIENT, client=True)
    await cluster[CLIENT].wait_ready(30.0)


async def come_and_go(cluster: Cluster, *groups: Group) -> None:
    for group in groups:
        await start(cluster, group)
        await cluster.stop(CLIENT)


async def let_time_pass(cluster: Cluster, seconds: float) -> None:
    cluster.pause(0, seconds)
    await cluster.sleep(seconds + 5.0)


async def group_names(cluster: Cluster) -> list[str]:
    return [group.name for group in await cluster[0].events.groups()]


async def health(cluster: Cluster) -> tuple[str, str]:
    endpoints = features_of(cluster[CLIENT]).health_endpoints
    return await endpoints.ready(), await endpoints.serving()


@pytest.mark.guarantee("durable-events", "Abandoned groups")
def test_a_new_group_replaces_the_one_that_was_abandoned_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, EVENT_GROUPS_MAX=4)
    running, monthly, new = Group("a", 0), Group("b", start="latest"), Group("e")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await come_and_go(cluster, monthly, Group("d"), Group("c"), monthly)
        await let_time_pass(cluster, 30 * DAY)
        await joined(cluster, running)
        await cluster[0].events.topic("order.placed", int).publish(1)

        for group in (new, monthly):
            await start(cluster, group)
            await cluster.wait_until(lambda: group.values == [1], 5.0)  # noqa: B023
            await cluster.stop(CLIENT)

        assert await group_names(cluster) == ["a", "b", "c", "e"]
        (line,) = cluster.logged("event.group_replaced")
        assert (line.fields["group"], line.fields["by"]) == ("d", "e")
        audited = [(each.action, each.target) for each in cluster[0].auth.audit()]
        assert ("delete group", "d") in audited

    run_cluster(
        scenario, 2, first=1, seeds=1, settings=SETTINGS, services=members(running), within=LONG
    )


@pytest.mark.guarantee("shutdown-and-readiness", "Refused groups")
def test_a_refused_process_does_not_serve_and_downtime_abandons_no_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, EVENT_GROUPS_MAX=1)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await come_and_go(cluster, Group("old"))
        await let_time_pass(cluster, 6 * DAY)
        await cluster.stop(0)
        await cluster.sleep(30 * DAY)
        cluster.restart(0)
        await cluster.ready()

        with pytest.raises(NoQuorumError, match=r"new\.handle has not joined.*limit of 1 groups"):
            await start(cluster, Group("new"))
        assert await health(cluster) == ("health check new.handle.consumer_group is failing",) * 2
        findings = await cluster[0].monitor.findings()
        assert any("delete-group" in each.problem for each in findings), findings

        await cluster[0].events.delete_group("old")
        await cluster[CLIENT].wait_ready(5.0)
        assert await health(cluster) == ("", "")

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS, within=LONG)


@pytest.mark.parametrize(("service", "is_ready"), [("mailer", True), ("other", False)])
def test_only_a_services_own_next_release_may_wait_for_other_topics(
    service: str, is_ready: bool
) -> None:
    creator = Group("mailer")
    creator.service_name = "other"
    old = Group("mailer", 0)
    new = Group("mailer", topics="order.paid")
    new.service_name = service

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await come_and_go(cluster, creator)
        await cluster.stop(0)
        cluster.deploy(0, old.service(0))
        cluster.restart(0)
        await joined(cluster, old)
        cluster.deploy(CLIENT, new.service(CLIENT))
        await cluster.open(CLIENT, client=True)
        await cluster.sleep(5.0)

        assert (await health(cluster) == ("", "")) is is_ready
        standing_by = cluster.logged("event.consumer_standing_by")
        errors = [line.fields["error"] for line in cluster.logged("messages.message_failed")]
        assert (len(standing_by), len(errors)) == ((1, 0) if is_ready else (0, 1))
        assert all("in separate releases" in error for error in errors)

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


def test_a_service_can_be_renamed_and_then_change_its_topics_without_losing_its_offsets() -> None:
    old, renamed, new = Group("mail"), Group("mail"), Group("mail", topics="order.paid")
    renamed.service_name = new.service_name = "notify"

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number, release in enumerate((old, renamed, new), start=1):
            cluster.deploy(number, release.service(number))
            await cluster.open(number, client=True)
            await cluster[number].wait_ready(30.0)
            if number > 1:
                await cluster.stop(number - 1)
            await cluster[0].events.topic("order.paid", int).publish(number)
            await cluster.wait_until(lambda: bool(release.values), 5.0)  # noqa: B023

        assert (old.values, renamed.values, new.values) == ([1], [2], [3])
        assert not cluster.logged("messages.message_failed")

    run_cluster(scenario, 4, first=1, seeds=1, settings=SETTINGS)


def test_a_consumer_stands_by_while_its_group_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    set_limits(monkeypatch, EVENT_CONSUMERS_MAX=1)
    group = Group("mailer", 0)

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, group)
        await start(cluster, group)
        await cluster.sleep(5.0)

        assert len(cluster.logged("event.consumer_standing_by")) == 1
        assert not cluster.logged("messages.message_failed")

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS, services=members(group))


async def fail(run: Run) -> None:
    raise ValueError("no")


async def backlog(cluster: Cluster) -> tuple[int, int, int]:
    """Return the only group's lag, failing events and dead letters, if all reports agree."""
    node = cluster[0]
    (group,) = await node.events.groups()
    assert len(await node.events.failing(group.name)) == group.failing
    assert len(await node.events.dead_letters(group.name)) == group.dead_letters
    return group.lag, group.failing, group.dead_letters


async def checks(cluster: Cluster) -> set[str]:
    return {each.check for each in await cluster[0].monitor.findings()}


@pytest.mark.slow
@pytest.mark.parametrize("has_consumer", [True, False])
def test_a_dead_letter_counts_beyond_retention_until_it_is_discarded(has_consumer: bool) -> None:
    group = Group("mailer", attempts=1)
    group.before = fail

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.retention(seconds=20)
        await start(cluster, group)
        await events.topic("order.placed", int).publish(1)
        await cluster.sleep(2.0)
        if not has_consumer:
            await cluster.stop(CLIENT)

        await cluster.sleep(40.0)

        assert await backlog(cluster) == (0, 0, 1)
        assert "dead_letters" in await checks(cluster)
        assert await events.search("order.placed") == []
        assert await events.discard("mailer") == 1
        await cluster.sleep(5.0)
        assert await events.search("order.placed.dlq") == []

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.slow
@pytest.mark.parametrize("request_", ["", "retry_one", "skip"])
def test_a_failing_event_outlasts_retention_and_its_consumer(request_: str) -> None:
    group = Group("mailer", attempts=100)
    group.before = fail

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.retention(seconds=20)
        await start(cluster, group)
        await events.topic("order.placed", int).publish(1)
        await cluster.sleep(2.0)
        await cluster.stop(CLIENT)
        await cluster.sleep(40.0)
        assert await backlog(cluster) == (1, 1, 0)
        (failing,) = await events.failing("mailer")
        assert failing.value == 1

        if request_:
            assert await getattr(events, request_)("mailer", failing.id)
        group.before = nothing
        group.runs.clear()
        await start(cluster, group)
        await cluster.sleep(5.0)

        assert group.values == ([] if request_ == "skip" else [1])
        assert await backlog(cluster) == (0, 0, 0)
        assert await events.search("order.placed") == []

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.slow
@pytest.mark.guarantee("durable-events", "Abandoned groups")
def test_after_a_week_without_consumers_a_group_only_keeps_its_dead_letters() -> None:
    group = Group("mailer", attempts=100)
    group.before = fail

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await start(cluster, group)
        await events.topic("order.placed", int).publish_many([1, 2])
        await cluster.sleep(2.0)
        first, _ = await events.failing("mailer")
        await events.skip("mailer", first.id, dead_letter=True)
        await cluster.sleep(2.0)
        await cluster.stop(CLIENT)
        await events.topic("order.placed", int).publish(3)
        await let_time_pass(cluster, 6 * DAY)
        assert await backlog(cluster) == (2, 1, 1)

        await let_time_pass(cluster, 2 * DAY)

        assert await backlog(cluster) == (0, 0, 1)
        (info,) = await events.groups()
        assert (info.is_holding, info.lost) == (False, 2)
        assert await checks(cluster) >= {"events_lost", "dead_letters"}
        assert len(cluster.logged("event.group_abandoned")) == 1
        (letter,) = await events.dead_letters("mailer")
        with pytest.raises(RejectedError, match="no consumer"):
            await events.retry_one("mailer", letter.id)

        group.before = nothing
        group.runs.clear()
        await start(cluster, group)
        assert await events.retry_one("mailer", letter.id)
        await cluster.sleep(2.0)
        assert group.values == [1]
        assert cluster.logged("event.events_expired")[-1].fields["count"] == 2

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS, within=LONG)


def test_deleting_a_group_reports_the_work_that_it_gives_up() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await come_and_go(cluster, Group("mailer"))
        await cluster[0].events.topic("order.placed", int).publish(1)

        await cluster[0].events.delete_group("mailer")

        (line,) = cluster.logged("event.group_deleted")
        assert (line.fields["lag"], line.fields["dead_letters"]) == (1, 0)

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


def test_a_missing_quorum_is_no_refusal() -> None:
    group = Group("mailer")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start(cluster, group)
        cluster.crash(0)

        for _ in range(30):
            await cluster.sleep(1.0)
            ready, _ = await health(cluster)
            assert ready == ""

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


def test_the_groups_of_an_earlier_release_get_a_full_week(monkeypatch: pytest.MonkeyPatch) -> None:
    set_limits(monkeypatch, EVENT_GROUPS_MAX=1)
    groups = GroupStateMachine()

    def apply(day: int, command: Command) -> GroupCommandApplied:
        stamp = CommandStamp(1, Index(day), Term(1), int(day * DAY * 1e6))
        return groups.unwrap(groups.apply(SessionId(1), encode(command), stamp).result)

    apply(1, JoinGroup("old", 1, 0))
    apply(2, LeaveGroup("old", 1))
    assert groups.groups["old"].used_at == 0, "a member that starts from a snapshot would disagree"
    with pytest.raises(LimitError):
        apply(50, JoinGroup("new", 1, 0))

    for day in (100, 106):
        groups.restore(groups.snapshot())
        with pytest.raises(LimitError):
            apply(day, JoinGroup("new", 1, 0, records_use=True))
    assert apply(107, JoinGroup("new", 1, 0, records_use=True)).replaced == "old"


def test_a_group_that_an_earlier_restore_has_left_stuck_recovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stuck, retired = Group("stuck", 0), Group("retired")

    async def restart(cluster: Cluster) -> None:
        await cluster.stop(0)
        cluster.restart(0)
        await cluster.ready()

    async def do_nothing(self: ConsumerGroups) -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start(cluster, retired)
        backup = await cluster[0].backup(events=True)
        await cluster.stop(CLIENT)
        await restart(cluster)
        await cluster.sleep(10.0)
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(ConsumerGroups, "_remove_orphans", do_nothing)
            await cluster[0].restore(backup)
            await cluster[0].events.topic("order.placed", int).publish_many(range(100))
            await cluster.sleep(30.0)
        assert len(stuck.values) < 100

        await restart(cluster)

        await cluster.wait_until(lambda: set(stuck.values) == set(range(100)), 10.0)
        assert all(run.event.attempt == 1 for run in stuck.runs)
        await cluster[0].events.delete_group("retired")

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS, services=members(stuck))
