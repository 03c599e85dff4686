"""Nobody skips the events that Kafka deletes unawares.

These tests use librdkafka's mock broker, which keeps about 5 MiB of each partition.
"""

import os
from collections.abc import Iterator

import pytest
from confluent_kafka import Producer

import microos
from microos import blocking
from tests.support.processes import eventually

pytestmark = pytest.mark.slow

TOPIC = "order.placed"
COUNT = 100


@pytest.fixture
def settings() -> Iterator[microos.Settings]:
    owner = Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (broker,) = owner.list_topics(TOPIC, timeout=10).brokers.values()  # This creates the topic.
    yield microos.Settings.load(event={"backend": f"kafka://127.0.0.1:{broker.port}"})
    del owner  # The broker lives as long as its producer.


def overflow(node: blocking.Node) -> None:
    for number in range(1, COUNT + 1):
        node.events.topic(TOPIC, bytes).publish(os.urandom(200_000), key="k", id=str(number))


def test_a_slow_subscription_is_told_of_each_gap(settings: microos.Settings) -> None:
    with blocking.open(settings=settings) as node:
        topic = node.events.topic(TOPIC, bytes)
        with topic.subscribe() as events:
            topic.publish(b"", key="k", id="0")
            last = int(next(events).id)
            overflow(node)

            reasons: list[str] = []
            while last < COUNT:
                try:
                    assert int(next(events).id) == last + 1
                    last += 1
                except microos.RejectedError as error:
                    reasons.append(error.reason)
                    after_gap = int(next(events).id)
                    assert after_gap > last + 1
                    last = after_gap
            assert set(reasons) == {"expired"}


def test_doctor_reports_what_a_group_has_lost(settings: microos.Settings) -> None:
    service = microos.Service("shop")
    handled: list[str] = []

    @service.on(TOPIC, group="mail", durable=True)
    def mail(payload: bytes, event: microos.Event[bytes]) -> None:
        handled.append(event.id)

    with blocking.open(service, settings=settings) as node:
        node.events.topic(TOPIC, bytes).publish(b"", key="k", id="0")
        eventually(lambda: handled, "the group has started")
    with blocking.open(settings=settings) as node:
        overflow(node)
    with blocking.open(service, settings=settings) as node:
        eventually(lambda: str(COUNT) in handled, "the group has caught up", timeout=60)
        (group,) = node.events.groups()
        assert group.lost == COUNT + 1 - len(set(handled)) > 0
        assert "events_lost" in [each.check for each in node.monitor.findings()]
