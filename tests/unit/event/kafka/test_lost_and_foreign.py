"""Nothing that happens to a topic or a group in Kafka goes unnoticed, or reaches a stranger."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Timer
from typing import Any

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource  # type: ignore[attr-defined]
from confluent_kafka.cimpl import NewTopic

import microos
from microos import blocking
from microos.event._kafka.producer import PROMPT_REJECTION
from microos.settings._kafka_url import parse_url
from tests.support.processes import eventually, suspend
from tests.support.servers.kafka import KafkaServer

pytestmark = pytest.mark.slow

TOPIC = "order.placed"
PATIENCE = 60.0


class Kafka:
    """What an operator and other producers can do under one prefix."""

    def __init__(self, url: str) -> None:
        self.url = url + "&partitions=1"
        parsed = parse_url(url)
        self.prefix = parsed.prefix
        self._options: dict[str, Any] = {
            "bootstrap.servers": parsed.options["bootstrap.servers"],
            "log_level": 0,
        }
        self.admin = AdminClient(self._options)

    @contextmanager
    def open(self, *services: microos.Service, **settings: Any) -> Iterator[blocking.Node]:
        options = microos.Settings.local(event={"backend": self.url}, **settings)
        with blocking.open(*services, settings=options) as node:
            node.wait_ready(PATIENCE)
            yield node

    def create(self, topic: str, config: dict[str, str] | None = None) -> None:
        wait(self.admin.create_topics([NewTopic(self.prefix + topic, 1, 1, config=config or {})]))

    def delete(self, topic: str) -> None:
        wait(self.admin.delete_topics([self.prefix + topic]))

    def expire(self, topic: str) -> None:
        wait(self.admin.delete_records([TopicPartition(self.prefix + topic, 0, -1)]))

    def produce(self, topic: str, *numbers: int, **options: Any) -> None:
        producer = Producer(self._options)
        for number in numbers:
            producer.produce(self.prefix + topic, str(number), **options)
        assert producer.flush(PATIENCE) == 0


class Mailer:
    """A service that records its events, unless it is broken."""

    def __init__(self, pattern: str = TOPIC, **options: Any) -> None:
        self.service = microos.Service("shop")
        self.handled: list[int] = []
        self.is_broken = False

        @self.service.on(pattern, group="mail", durable=True, **options)
        def mail(number: int) -> None:
            if self.is_broken:
                raise ValueError("no mail server")
            self.handled.append(number)

    def wait_for(self, *numbers: int) -> None:
        eventually(
            lambda: {*numbers} <= {*self.handled}, f"{numbers} are handled", timeout=PATIENCE
        )


@pytest.fixture
def server(kafka: str) -> Kafka:
    return Kafka(kafka)


def wait(futures: Mapping[Any, Future[Any]]) -> Any:
    (future,) = futures.values()
    return future.result(PATIENCE)


def finding(node: blocking.Node, check: str) -> str:
    def find() -> list[str]:
        return [f"{e.problem}; {e.advice}" for e in node.monitor.findings() if e.check == check]

    eventually(find, f"doctor reports {check}", timeout=PATIENCE)
    return find()[0]


def test_a_retry_reaches_its_group_without_a_write_to_the_topic(server: Kafka) -> None:
    mailer = Mailer(attempts=1)
    mailer.is_broken = True
    with server.open(mailer.service) as node:
        server.produce(TOPIC, 1)
        eventually(lambda: node.events.dead_letters("mail"), "it has failed", timeout=PATIENCE)
        mailer.is_broken = False

        assert node.events.retry(TOPIC) == 1

        mailer.wait_for(1)
        assert len(node.events.search(TOPIC)) == 1


def test_a_dead_letter_whose_copy_is_rejected_is_still_listed(server: Kafka) -> None:
    mailer = Mailer(attempts=1)
    mailer.is_broken = True
    server.create(f"{TOPIC}.dlq", {"max.message.bytes": "100"})
    with server.open(mailer.service) as node:
        server.produce(TOPIC, 1)
        eventually(lambda: node.events.dead_letters("mail"), "it is listed", timeout=PATIENCE)


def test_a_rejection_is_uncertain_if_there_was_time_for_a_resend(
    server: Kafka, kafka_server: KafkaServer
) -> None:
    server.create(TOPIC, {"max.message.bytes": "1000"})
    with server.open() as node:
        topic = node.events.topic(TOPIC)
        topic.publish("small", timeout=PATIENCE)
        with pytest.raises(microos.LimitError):
            topic.publish("large" * 1000, timeout=PATIENCE)
        topic.publish("small", timeout=PATIENCE)  # After a failure, this looks the topic up again.

        process = kafka_server.process
        suspend(process.pid)
        Timer(PROMPT_REJECTION + 0.5, process.send_signal, [signal.SIGCONT]).start()
        with pytest.raises(microos.UncertainError, match="too large"):
            topic.publish("large" * 1000, timeout=PATIENCE)


def test_a_topic_that_is_recreated_under_its_readers_is_read_from_its_start(server: Kafka) -> None:
    mailer = Mailer("order.*")
    server.create(TOPIC)
    server.produce(TOPIC, 0, 1)
    with server.open(mailer.service) as node, node.events.topic(TOPIC).subscribe(since=0) as events:
        mailer.wait_for(0, 1)
        assert [next(events).value, next(events).value] == [0, 1]

        server.delete(TOPIC)
        server.create(TOPIC)
        server.produce(TOPIC, 10, 11, 12)

        mailer.wait_for(10, 11, 12)
        assert TOPIC in finding(node, "events_lost")
        with pytest.raises(microos.RejectedError, match="recreated"):
            list(events)
        assert [next(events).value for _ in range(3)] == [10, 11, 12]


def test_a_deleted_topic_is_reported_and_its_successor_has_dead_letters_of_its_own(
    server: Kafka, tmp_path: Path
) -> None:
    mailer = Mailer(attempts=1)
    mailer.is_broken = True

    def fail_on(node: blocking.Node, number: int) -> None:
        node.events.topic(TOPIC).publish(number, timeout=PATIENCE)
        eventually(
            lambda: number in [each.value for each in node.events.dead_letters("mail")],
            f"{number} is a dead letter",
            timeout=PATIENCE,
        )

    with server.open(mailer.service, data_dir=tmp_path) as node:
        fail_on(node, 1)
    server.delete(TOPIC)
    with server.open(data_dir=tmp_path) as node:
        assert TOPIC in finding(node, "events_lost")
    with server.open(mailer.service, data_dir=tmp_path) as node:
        fail_on(node, 2)
        assert node.events.groups()[0].lost_topics == (TOPIC,)


def test_events_that_expire_while_a_group_is_stopped_are_counted(
    server: Kafka, tmp_path: Path
) -> None:
    mailer = Mailer("order.*")
    server.create(TOPIC)
    with server.open(mailer.service, data_dir=tmp_path):
        server.produce(TOPIC, 0)
        mailer.wait_for(0)
    server.create("order.paid")
    for topic in (TOPIC, "order.paid"):
        server.produce(topic, 1, 2, 3)
        server.expire(topic)

    with server.open(data_dir=tmp_path) as node:
        assert "lost 6 events" in finding(node, "events_lost")
    wait(server.admin.delete_consumer_groups([server.prefix + "mail"]))  # The offsets expire too.
    with server.open(mailer.service, data_dir=tmp_path) as node:
        server.produce(TOPIC, 4)
        mailer.wait_for(4)
        assert node.events.groups()[0].lost == 6


def test_a_group_that_starts_at_the_end_gets_later_events_whatever_their_timestamps(
    server: Kafka,
) -> None:
    mailer = Mailer("order.*", start="latest")
    earlier = int(time.time() - 600) * 1000
    server.create(TOPIC)
    server.produce(TOPIC, 0)
    with server.open(mailer.service):
        server.produce(TOPIC, 1, timestamp=earlier)
        server.create("order.paid")
        server.produce("order.paid", 2, timestamp=earlier)
        mailer.wait_for(1, 2)
    assert 0 not in mailer.handled


def test_a_second_cluster_stands_by_until_it_adopts_the_group(
    server: Kafka, tmp_path: Path
) -> None:
    live, copy = Mailer(), Mailer()
    with server.open(live.service, data_dir=tmp_path / "live"):
        server.produce(TOPIC, 1)
        live.wait_for(1)
    server.produce(TOPIC, 2)

    with server.open(copy.service, data_dir=tmp_path / "copy") as node:
        assert "microos event adopt-group mail" in finding(node, "group_rejected")
        with server.open(live.service, data_dir=tmp_path / "live"):
            live.wait_for(2)
            with pytest.raises(microos.ConflictError):
                node.events.adopt_group("mail", timeout=PATIENCE)
        server.produce(TOPIC, 3)
        node.events.adopt_group("mail", timeout=PATIENCE)
        copy.wait_for(3)
        assert not node.events.groups()[0].rejection

    # The former owner may delete its own group, but not the offsets.
    with server.open(data_dir=tmp_path / "live") as node:
        node.events.delete_group("mail")
    with server.open(copy.service, data_dir=tmp_path / "copy"):
        assert wait(server.admin.describe_consumer_groups([server.prefix + "mail"]))
        server.produce(TOPIC, 4)
        copy.wait_for(4)
    assert (live.handled, copy.handled) == ([1, 2], [3, 4])


def test_a_cluster_without_data_directories_keeps_a_group_while_it_consumes(server: Kafka) -> None:
    first, second = Mailer(), Mailer()
    with ExitStack() as running:
        running.enter_context(server.open(first.service))
        server.produce(TOPIC, 1)
        first.wait_for(1)
        with server.open(second.service) as node:
            assert "another cluster" in finding(node, "group_rejected")
            running.close()
            server.produce(TOPIC, 2)
            second.wait_for(2)
    assert (first.handled, second.handled) == ([1], [2])


@pytest.mark.parametrize(("ours", "theirs"), [("shop", "shop2"), ("shop.", "shop.eu.")])
def test_wildcards_leave_out_the_topics_of_a_longer_prefix(
    server: Kafka, ours: str, theirs: str
) -> None:
    url = f"{server.url}&prefix=_{server.prefix}"
    server.url = url + theirs
    with server.open() as node:
        node.events.topic(TOPIC).publish("theirs", timeout=PATIENCE)
    server.url = url + ours
    with server.open() as node:
        node.events.topic(TOPIC).publish("ours", timeout=PATIENCE)

        assert [each.value for each in node.events.search("**", since=-1)] == ["ours"]
        with pytest.raises(microos.RejectedError, match="another cluster uses the prefix"):
            node.events.topic(theirs.removeprefix(ours) + "new").publish(0, timeout=PATIENCE)


def test_new_topics_do_not_inherit_the_brokers_cleanup_policy(server: Kafka) -> None:
    with server.open() as node:
        node.events.topic(TOPIC).publish(1, timeout=PATIENCE)

    config = wait(server.admin.describe_configs([ConfigResource("topic", server.prefix + TOPIC)]))
    assert config["cleanup.policy"].value == "delete"
    assert not config["cleanup.policy"].is_default


def test_doctor_names_a_session_timeout_that_the_brokers_reject(server: Kafka) -> None:
    server.url += "&session.timeout.ms=900"
    with server.open(Mailer().service) as node:
        assert "session.timeout.ms" in finding(node, "group_rejected")


@pytest.mark.parametrize(
    "option",
    [
        *("partitioner=random", "isolation.level=read_uncommitted", "topic.blacklist=order"),
        *("allow.auto.create.topics=true", "retries=0", "fetch.max.bytes=100000"),
    ],
)
def test_an_option_that_cannot_work_is_rejected_at_startup(server: Kafka, option: str) -> None:
    server.url += f"&{option}"
    with pytest.raises(microos.SettingsError, match=option.partition("=")[0]), server.open():
        pass
