"""Releases that add topics to a durable handler, remove them, or are rolled back."""

from collections import Counter
from typing import Literal

import pytest

from microos import RejectedError, Service
from tests.support.scenarios.events import SETTINGS
from tests.support.scenarios.webhooks import received, register, subscriptions, wait_received
from tests.support.simulator.http_server import SimulatedHttpServer
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


class Mailer:
    """Deploys releases of one handler to clients, and publishes from the member."""

    def __init__(self, cluster: Cluster, start: Literal["latest"] | None = None) -> None:
        self.cluster = cluster
        self._start = start
        self.handled: list[str] = []

    async def start(self, machine: int, *topics: str, attempts: int = 20) -> None:
        service = Service("mailer")

        @service.on(*topics, group="mail", durable=True, attempts=attempts, start=self._start)
        async def send(value: str) -> None:
            if value == "poison":
                raise ValueError(value)
            self.handled.append(value)

        self.cluster.deploy(machine, service)
        await self.cluster.open(machine, client=True)
        await self.cluster[machine].wait_ready(30.0)

    async def replace(self, machine: int, *topics: str) -> None:
        await self.cluster.stop(machine)
        await self.start(machine, *topics)

    async def publish(self, label: str, *topics: str) -> None:
        """Publish an event named after each topic, all with one key, and let them be handled."""
        for topic in topics:
            await self.cluster[0].events.topic(topic, str).publish(f"{topic} {label}", key="k")
        await self.cluster.sleep(3.0)

    async def expect(self, *values: str) -> None:
        await self.cluster.sleep(5.0)
        assert Counter(self.handled) == Counter(values)
        assert [group.lag for group in await self.cluster[0].events.groups()] == [0]


@pytest.mark.guarantee("durable-events", "Added topics")
@pytest.mark.parametrize(
    "topics",
    [
        ("o.*",),
        pytest.param(("o.a", "o.b"), marks=pytest.mark.slow),
        pytest.param(("**",), marks=pytest.mark.slow),
    ],
)
def test_an_added_topic_begins_with_its_oldest_retained_event(
    topics: tuple[str, ...],
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        mailer = Mailer(cluster)
        await mailer.start(1, "o.a")
        await mailer.start(2, "o.a")
        await mailer.publish("before", "o.b", "o.a")

        await mailer.replace(1, *topics)
        await mailer.publish("during", "o.b", "o.a")
        await mailer.replace(2, *topics)
        await mailer.publish("after", "o.b", "o.a")

        labels = "before", "during", "after"
        await mailer.expect(*(f"o.{topic} {label}" for topic in "ab" for label in labels))
        assert not cluster.logged("event.backlog_skipped") + cluster.logged("event.events_expired")

    run_cluster(scenario, 3, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.slow
def test_a_topic_resumes_after_rollbacks_without_a_gap_or_a_repetition() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        mailer = Mailer(cluster)
        await mailer.start(1, "a")
        await mailer.start(2, "a", "b")
        await mailer.publish("canary", "b", "a")
        await cluster.stop(2)
        await mailer.publish("no canary", "b", "a")

        labels = ["canary", "no canary"]
        for number, topics in enumerate([("a", "b"), ("a",), ("b",), ("a",), ("a", "b")]):
            await mailer.replace(1, *topics)
            labels.append(f"release {number}")
            await mailer.publish(labels[-1], "b", "a")

        await mailer.expect(*(f"{topic} {label}" for topic in "ab" for label in labels))
        for topic in "ab":
            in_order = [f"{topic} {label}" for label in labels]
            assert [each for each in mailer.handled if each[0] == topic] == in_order

    run_cluster(scenario, 3, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.slow
def test_the_events_that_wait_for_a_release_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("microos.event._groups.node_groups.CHECK_INTERVAL", 5.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        mailer = Mailer(cluster)
        await mailer.start(1, "a")
        await mailer.start(2, "a", "b")
        await mailer.publish("canary", "b", "a")
        await cluster.sleep(60.0)
        (group,) = await cluster[0].events.groups()
        assert (group.added_patterns, group.lag) == (("b",), 1)

        await cluster.stop(2)
        await cluster.sleep(60.0)

        await mailer.expect("a canary")
        (line,) = cluster.logged("event.backlog_skipped")
        assert (line.fields["topics"], line.fields["count"]) == ("b", 1)

    run_cluster(scenario, 3, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.slow
def test_with_start_latest_an_added_topic_begins_when_the_old_release_stopped() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        mailer = Mailer(cluster, "latest")
        await mailer.start(1, "a")
        await mailer.publish("before", "b")
        await cluster.stop(1)
        await mailer.publish("between", "b")

        await mailer.start(1, "a", "b")

        await mailer.expect("b between")
        (line,) = cluster.logged("event.backlog_skipped")
        assert (line.fields["topics"], line.fields["count"]) == ("b", 1)

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.slow
@pytest.mark.parametrize("first", [("a",), ("a", "b")], ids=["added", "re-added"])
def test_the_expired_events_of_an_added_topic_are_reported(first: tuple[str, ...]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.retention(seconds=24)
        mailer = Mailer(cluster)
        await mailer.start(1, *first)
        await mailer.replace(1, "a")
        await mailer.publish("expired", "b")
        await cluster.sleep(30.0)
        await mailer.publish("retained", "b")

        await mailer.replace(1, "a", "b")

        await mailer.expect("b retained")
        (line,) = cluster.logged("event.events_expired")
        assert line.fields["topics"] == "b"

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.slow
def test_removing_a_topic_reports_its_backlog_and_keeps_its_dead_letters() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        mailer = Mailer(cluster)
        await mailer.start(1, "a", "b", attempts=1)
        await events.topic("b", str).publish("poison")
        await mailer.publish("handled", "b")
        await cluster.stop(1)
        await mailer.publish("waiting", "a", "b")

        await mailer.start(1, "a")

        await mailer.expect("b handled", "a waiting")
        (line,) = cluster.logged("event.backlog_skipped")
        assert (line.fields["topics"], line.fields["count"]) == ("b", 1)
        (letter,) = await events.dead_letters("mail")
        with pytest.raises(RejectedError, match="no longer has the topic"):
            await events.retry_one("mail", letter.id)
        assert await events.retry("b") == 0
        assert await events.dead_letters("mail") == [letter]

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.slow
def test_a_topic_that_a_webhook_adds_begins_with_its_oldest_retained_event() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        mailer = Mailer(cluster)
        old, new = (SimulatedHttpServer(cluster, ip) for ip in ("10.9.0.1", "10.9.0.2"))
        await old.start()
        await register(cluster, old, id="a", subscriptions=subscriptions(topics=["a"]))
        await mailer.publish("before", "b", "a")
        await wait_received(cluster, old, "a before")

        await register(cluster, new, id="a", subscriptions=subscriptions(topics=["a", "b"]))
        await mailer.publish("starting", "b", "a")
        await new.start()

        await wait_received(cluster, new, "a starting")
        assert received(new) == ["b before", "b starting", "a starting"]

    run_cluster(scenario, 3, seeds=1)
