"""Failing events and dead letters under faults. `test_backends.py` covers the ordinary cases."""

import pytest

from microos import Service
from microos._base import limits
from microos._node.internals import features_of
from microos.errors import ConflictError, LimitError, UncertainError
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


class Mailer:
    """A service that fails as many times as `failures` says for each value."""

    def __init__(self, attempts: int, failures: dict[int, int]) -> None:
        self.service = Service("mailer")
        self.failures = failures
        self.handled: list[int] = []

        @self.service.on("order.placed", group="mailer", durable=True, attempts=attempts)
        async def mail(value: int) -> None:
            if failures.get(value, 0) > 0:
                failures[value] -= 1
                raise ValueError("the address is invalid")
            self.handled.append(value)


async def gauges(cluster: Cluster) -> list[object]:
    """Return the group's lag, failing events and dead letters, as the metrics report them."""
    collectors = cluster[0]._kernel.telemetry.cluster_collectors
    families = [f for n in ("consumer_lag", "failed_events") for f in await collectors[n](1.0)]
    return [sample.value for family in families for sample in family.samples]


async def alerts(cluster: Cluster) -> set[str]:
    findings = await cluster[0].monitor.findings()
    return {finding.check for finding in findings} & {"failing_events", "dead_letters"}


@pytest.mark.guarantee("durable-events", "Skipping and retrying")
@pytest.mark.slow
def test_only_a_poison_event_alerts_and_its_remedies_outlive_the_consumer() -> None:
    mailer = Mailer(limits.EVENT_ATTEMPTS_MAX, {0: 1, 1: 1000, 2: 1000})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await cluster.sleep(2.0)
        await events.topic("order.placed").publish(0)
        await cluster.sleep(0.5)
        assert len(await events.failing("mailer")) == 1
        assert (await gauges(cluster), await alerts(cluster)) == ([1, 0, 0], set())

        await events.topic("order.placed").publish_many([1, 2, 12], keys=["a", "b", "b"])
        await cluster.sleep(20.0)
        assert (await gauges(cluster), await alerts(cluster)) == ([3, 2, 0], {"failing_events"})

        await cluster.sleep(50.0)  # The next attempts are now most of a minute away.
        first, second = await events.failing("mailer")
        mailer.failures[1] = 1
        for _ in range(2):  # Each request causes exactly one attempt.
            assert mailer.handled == [0]
            assert await events.retry_one("mailer", first.id)
            await cluster.sleep(2.0)
        assert mailer.handled == [0, 1]

        cluster.crash(2)
        await cluster.sleep(30.0)
        assert await events.failing("mailer") == [second]
        assert await events.skip("mailer", second.id)
        cluster.restart(2)
        await cluster.wait_until(lambda: mailer.handled == [0, 1, 12], 30.0)
        await cluster.sleep(10.0)
        assert mailer.failures[2] == 1000 - second.attempts
        assert (await gauges(cluster), await alerts(cluster)) == ([0, 0, 0], set())

    run_cluster(scenario, 3, services=lambda number: [mailer.service] * (number == 2))


@pytest.mark.slow
def test_dead_letters_count_until_they_are_resolved(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "DEAD_LETTERS_LISTED", 4)
    mailer = Mailer(1, dict.fromkeys(range(10), 1))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events, topic = cluster[0].events, cluster[0].events.topic("order.placed")
        await topic.publish_many(range(8), keys=["a"] * 8)
        await cluster.sleep(5.0)
        assert (await gauges(cluster), await alerts(cluster)) == ([0, 0, 8], {"dead_letters"})
        rejected, interrupted, *_ = letters = await events.dead_letters("mailer")
        assert [letter.value for letter in letters] == list(range(8))

        await events.retention(quotas={"order.placed": 1})
        with pytest.raises(LimitError):
            await events.retry_one("mailer", rejected.id)
        assert await events.skip("mailer", rejected.id)
        await events.retention(quotas={"order.placed": 0})

        async def lose(*_: object, timeout: float) -> None:
            raise UncertainError("the connection was lost")

        with monkeypatch.context() as patch:
            patch.setattr(events._parts.publisher, "publish", lose)
            with pytest.raises(UncertainError):
                await events.retry_one("mailer", interrupted.id)
        with pytest.raises(ConflictError, match="is being retried"):
            await events.skip("mailer", interrupted.id)
        assert await gauges(cluster) == [0, 0, 7]
        assert await events.retry("order.placed") == 7
        await cluster.sleep(10.0)
        assert mailer.handled == [1, 2, 3, 4, 5, 6, 7]
        assert (await gauges(cluster), await alerts(cluster)) == ([0, 0, 0], set())

        # An event whose dead letter can't be stored blocks its key, so it counts as failing.
        await events.retention(seconds=24, quotas={"order.placed.dlq": 1})
        await topic.publish_many([8, 9], keys=["a", "b"])
        await cluster.sleep(2.0)
        assert await gauges(cluster) == [2, 2, 0]
        assert await events.skip("mailer", (await events.failing("mailer"))[0].id)
        await events.retention(quotas={"order.placed.dlq": 0})
        await cluster.sleep(2.0)
        assert await gauges(cluster) == [0, 0, 1]
        for _ in range(3):
            await events.topic("other").publish(None)
            await cluster.sleep(20.0)
        assert (await gauges(cluster), await alerts(cluster)) == ([0, 0, 1], {"dead_letters"})
        assert [letter.is_available for letter in await events.dead_letters("mailer")] == [True]
        assert await events.retry("order.placed") == 1
        await cluster.sleep(2.0)
        assert len(mailer.handled) == 8

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.slow
def test_a_repeated_retry_republishes_no_dead_letter_that_may_have_been_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "DEAD_LETTERS_LISTED", 2)
    mailer = Mailer(1, dict.fromkeys(range(3), 1))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await cluster.sleep(2.0)
        groups = features_of(cluster[0]).event_parts.consumer_groups.state_machine
        groups.failures["mailer"].keeps_positions = False  # As in format 6.
        await events.topic("order.placed").publish_many(range(3), keys=["a"] * 3)
        await cluster.sleep(5.0)
        groups.failures["mailer"].keeps_positions = True
        monkeypatch.setattr(limits, "EVENT_AUDIT_RECORDS", 0)  # It counts as full.

        for _ in range(2):
            with pytest.raises(ConflictError, match="may have been skipped"):
                await events.retry("order.placed")
        oldest, *_others = await events.dead_letters("mailer")
        assert await events.skip("mailer", oldest.id)
        assert await events.retry("order.placed") == 2
        await cluster.sleep(2.0)
        assert mailer.handled == [1, 2]

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


def test_discarding_includes_the_older_dead_letters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "DEAD_LETTERS_LISTED", 2)
    mailer = Mailer(1, dict.fromkeys(range(8), 1))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events, topic = cluster[0].events, cluster[0].events.topic("order.placed")
        await topic.publish_many(range(5), keys=["a"] * 5)
        await cluster.sleep(2.0)
        assert [await events.discard("mailer"), await events.discard("mailer")] == [5, 0]
        assert (await gauges(cluster), await alerts(cluster)) == ([0, 0, 0], set())
        assert cluster[0].auth.audit()[0].action == "discard dead letters"

        await topic.publish_many(range(5, 8), keys=["a"] * 3)
        await cluster.sleep(2.0)
        assert await events.retry("order.placed") == 3
        await cluster.sleep(2.0)
        assert mailer.handled == [5, 6, 7]

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.slow
@pytest.mark.parametrize("is_audit_log_full", [False, True])
def test_a_retry_does_not_repeat_the_skipped_dead_letters_that_format_6_no_longer_listed(
    monkeypatch: pytest.MonkeyPatch, is_audit_log_full: bool
) -> None:
    monkeypatch.setattr(limits, "DEAD_LETTERS_LISTED", 3)
    if is_audit_log_full:
        monkeypatch.setattr(limits, "EVENT_AUDIT_RECORDS", 1)
    mailer = Mailer(1, dict.fromkeys(range(8), 1))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events, topic = cluster[0].events, cluster[0].events.topic("order.placed")

        async def skip(value: int) -> None:
            (letter,) = [e for e in await events.dead_letters("mailer") if e.value == value]
            assert await events.skip("mailer", letter.id)

        await topic.publish_many(range(3), keys=["a"] * 3)
        await cluster.sleep(5.0)
        await skip(1)
        failures = events._parts.consumer_groups.state_machine.failures["mailer"]
        failures.keeps_positions = False
        await topic.publish_many(range(3, 8), keys=["a"] * 5)
        await cluster.sleep(5.0)
        await skip(7)
        failures.keeps_positions = True

        if is_audit_log_full:
            with pytest.raises(ConflictError, match="5 of the group 'mailer'"):
                await events.retry("order.placed")
            await cluster.sleep(2.0)
            assert mailer.handled == []
            await skip(1)
            with pytest.raises(ConflictError, match="4 of the group 'mailer'"):
                await events.retry("order.placed")
            letters = {each.value: each.id for each in await events.dead_letters("mailer")}
            for value in (0, 2, 3, 4):
                assert await events.retry_one("mailer", letters[value])
        assert await events.retry("order.placed") == (2 if is_audit_log_full else 6)
        await cluster.sleep(2.0)
        assert mailer.handled == [0, 2, 3, 4, 5, 6]
        assert await gauges(cluster) == [0, 0, 0]

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


def test_an_event_can_be_skipped_after_its_dead_letter_was_rejected() -> None:
    mailer = Mailer(1000, {1: 1000})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.retention(quotas={"order.placed.dlq": 1})
        await events.topic("order.placed").publish_many([1, 2], keys=["a", "a"])
        await cluster.sleep(2.0)
        for dead_letter in (True, False):
            [failing] = await events.failing("mailer")
            assert await events.skip("mailer", failing.id, dead_letter=dead_letter)
            await cluster.sleep(3.0)
        assert mailer.handled == [2]

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.slow
def test_a_consumer_that_stops_leaves_a_rejected_dead_letter_to_the_next_one() -> None:
    mailer = Mailer(1, {1: 1000})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.retention(quotas={"order.placed.dlq": 1})
        await events.topic("order.placed").publish_many([1, 2], keys=["a", "a"])
        await cluster.sleep(2.0)
        assert len(await events.failing("mailer")) == 1

        await cluster.stop(2)
        await events.retention(quotas={"order.placed.dlq": 0})
        cluster.restart(2)
        await cluster.wait_until(lambda: mailer.handled == [2], 30.0)
        await cluster.sleep(2.0)
        assert [letter.value for letter in await events.dead_letters("mailer")] == [1]

    run_cluster(scenario, 3, services=lambda number: [mailer.service] * (number == 2))


def test_a_node_that_has_yet_to_learn_of_a_group_retries_none_of_its_skipped_letters() -> None:
    mailer = Mailer(1, {1: 1})

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.topic("order.placed").publish(1)
        await cluster.sleep(2.0)
        [letter] = await events.dead_letters("mailer")
        assert await events.skip("mailer", letter.id)

        # A large state takes the client much longer to receive than the dead letter does.
        await cluster[0].config.set("ballast", "x" * 900_000)
        cluster.throttle(1, 500_000)
        cluster.deploy(1)
        await cluster.open(1, client=True)
        await cluster.sleep(0.3)
        retried = await cluster[1].events.retry("order.placed", timeout=30.0)

        await cluster.sleep(2.0)
        assert (retried, mailer.handled) == (0, [])

    run_cluster(scenario, 2, seeds=1, first=1, services=lambda _: [mailer.service])
