"""Nothing that happens to a topic or a group in Kafka goes unnoticed, or reaches a stranger."""

import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from threading import Event
from typing import Any

import msgspec
import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AclBinding,
    AclBindingFilter,
    AdminClient,
    ConfigResource,
)
from confluent_kafka.cimpl import NewTopic

import microos
from microos import blocking
from microos.event._groups.commands import PartitionProgress, UnackedEvent
from microos.event._kafka.progress import origin_of, to_commit
from microos.event._kafka.reader import DISCOVERY_INTERVAL
from microos.event._kafka.records import to_kafka
from microos.event._record import EventRecord
from microos.settings._kafka_url import parse_url
from tests.support.processes import eventually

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

    def consumer(self, group: str) -> closing[Consumer]:
        return closing(Consumer(self._options | {"group.id": self.prefix + group}))

    @contextmanager
    def denying(self, name: str, operation: str = "ALL", kind: str = "TOPIC") -> Iterator[None]:
        subject: Any = kind, self.prefix + name, "LITERAL", "User:*", "*"
        rules: Any = [(operation, "DENY"), ("ALL", "ALLOW")]
        everything: Any = "ANY", "ANY"
        for rule in rules:
            wait(self.admin.create_acls([AclBinding(*subject, *rule)]))
        matching = AclBindingFilter(*subject, *everything)
        eventually(lambda: len(self.admin.describe_acls(matching).result()) == 2, "the ACLs apply")
        yield
        wait(self.admin.delete_acls([matching]))

    @contextmanager
    def transaction(self, topic: str, number: int) -> Iterator[None]:
        """Write a record at once, and commit it at the end of the block."""
        producer = Producer(self._options | {"transactional.id": self.prefix})
        producer.init_transactions(PATIENCE)
        producer.begin_transaction()
        producer.produce(self.prefix + topic, str(number))
        assert producer.flush(PATIENCE) == 0
        yield
        producer.commit_transaction(PATIENCE)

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

        @self.service.on(*pattern.split(), group="mail", durable=True, **options)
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


def wait_for_letters(node: blocking.Node, *numbers: int) -> None:
    eventually(
        lambda: sorted(each.value for each in node.events.dead_letters("mail")) == [*numbers],
        f"the dead letters are {numbers}",
        timeout=PATIENCE,
    )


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


@pytest.mark.parametrize("first", ["retries", "newer events"])
def test_a_retry_never_overlaps_with_an_event_of_its_key(server: Kafka, first: str) -> None:
    service = microos.Service("shop")
    keys = [f"order-{number}" for number in range(8)]
    running: list[str] = []
    overlaps: list[str] = []
    handled: list[str] = []
    is_broken = True
    may_finish = Event()

    @service.on(TOPIC, group="mail", durable=True, attempts=1)
    def mail(key: str) -> None:
        if is_broken:
            raise ValueError("no mail server")
        overlaps.extend([key] * running.count(key))
        running.append(key)
        if key in keys:
            may_finish.wait(PATIENCE)
        running.remove(key)
        handled.append(key)

    # Kafka gives all keys to one of the two nodes, whereas the log divides them.
    client = microos.Settings.local(client=True, event={"backend": server.url})
    with (
        server.open(service) as node,
        blocking.open(service, settings=client, seeds=[node.address]) as other,
    ):
        other.wait_ready(PATIENCE)
        topic = node.events.topic(TOPIC, str)
        topic.publish_many([*keys, "late"], keys=[*keys, "late"], timeout=PATIENCE)
        eventually(lambda: len(node.events.dead_letters("mail")) == 9, "all fail", timeout=PATIENCE)
        is_broken = False

        def retry(*wanted: str) -> None:
            for letter in node.events.dead_letters("mail"):
                if letter.key in wanted:
                    node.events.retry_one("mail", letter.id)

        def publish(*wanted: str) -> None:
            topic.publish_many(wanted, keys=wanted, timeout=PATIENCE)

        start, follow = (retry, publish) if first == "retries" else (publish, retry)
        start(*keys)
        eventually(lambda: len(running) == len(keys), "all keys are running", timeout=PATIENCE)
        follow(*keys)
        follow("late")  # It comes after the others, and its key is free.
        eventually(lambda: "late" in handled, "other keys go on", timeout=PATIENCE)
        may_finish.set()
        eventually(lambda: len(handled) == 2 * len(keys) + 1, "all are handled", timeout=PATIENCE)
    assert not overlaps


def test_a_dead_letter_whose_copy_is_rejected_is_still_listed(server: Kafka) -> None:
    mailer = Mailer(attempts=1)
    mailer.is_broken = True
    server.create(f"{TOPIC}.dlq", {"max.message.bytes": "100"})
    with server.open(mailer.service) as node:
        server.produce(TOPIC, 1)
        eventually(lambda: node.events.dead_letters("mail"), "it is listed", timeout=PATIENCE)


def test_a_rejection_by_the_broker_never_claims_that_nothing_was_stored(
    server: Kafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    class ResendingProducer(Producer):
        """Stores a record, and reports what a broker says to a resend once an ACL has changed."""

        def produce(self, *arguments: Any, **options: Any) -> None:
            report = options.pop("on_delivery")
            denial = KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED)
            options["on_delivery"] = lambda error, message: report(error or denial, message)
            super().produce(*arguments, **options)

    monkeypatch.setattr("microos.event._kafka.producer.Producer", ResendingProducer)
    server.create(TOPIC, {"max.message.bytes": "1000"})
    with server.open() as node:
        topic = node.events.topic(TOPIC)
        for value, advice in [("small", "ACLs"), ("large" * 1000, "max.message.bytes")]:
            with pytest.raises(microos.UncertainError, match=advice) as raised:
                topic.publish(value, timeout=PATIENCE)
            assert raised.value.reason == "refused"
        with topic.subscribe(since=0) as events:
            assert next(events).value == "small"


def test_an_outbox_row_that_the_broker_refuses_holds_up_no_other_topic(server: Kafka) -> None:
    mailer = Mailer("order.paid")
    server.create(TOPIC, {"max.message.bytes": "1000"})
    with server.open(mailer.service) as node:
        node.db.serve("shop", "sqlite://")
        orders = node.db.table("orders", dict, database="shop")
        orders.put("a", {}, publish={TOPIC: "large" * 1000})
        orders.put("b", {}, publish={"order.paid": 1})
        mailer.wait_for(1)


@pytest.mark.parametrize("step", [1, -1])
def test_a_rejection_of_one_record_does_not_hide_that_another_may_be_stored(
    server: Kafka, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    codes = [KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND][::step]

    class FailingProducer(Producer):
        def produce(self, *arguments: Any, **options: Any) -> None:
            report = options.pop("on_delivery")
            options["on_delivery"] = lambda _, message: report(KafkaError(codes.pop(0)), message)
            super().produce(*arguments, **options)

    monkeypatch.setattr("microos.event._kafka.producer.Producer", FailingProducer)
    with server.open() as node, pytest.raises(microos.UncertainError) as raised:
        node.events.topic(TOPIC).publish_many([1, 2], timeout=PATIENCE)
    assert raised.value.reason == "connection_lost"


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
    server: Kafka, tmp_path: Path
) -> None:
    mailer = Mailer("order.*", start="latest")
    earlier = int(time.time() - 600) * 1000
    server.create(TOPIC)
    server.produce(TOPIC, 0)
    with server.open(mailer.service, data_dir=tmp_path):
        server.produce(TOPIC, 1, timestamp=earlier)
        mailer.wait_for(1)

    server.create("order.paid")
    server.produce("order.paid", 2, timestamp=earlier)

    # One of our own nodes, whose clock lags, or a mirror of its records.
    record = EventRecord("order.sent", "", "3", earlier * 1000, "", b"\x03")
    server.create(record.topic)
    _, headers = to_kafka(record, "shop")
    server.produce(record.topic, 3, headers=headers, timestamp=earlier)
    server.produce(record.topic, 4)

    with server.open(mailer.service, data_dir=tmp_path) as node:
        mailer.wait_for(2, 4)
        eventually(lambda: not node.events.groups()[0].lag, "all are handled", timeout=PATIENCE)
    assert sorted(mailer.handled) == [1, 2, 3, 4]


def test_a_group_begins_at_the_end_before_it_can_reach_its_coordinator(server: Kafka) -> None:
    mailer = Mailer(start="latest")
    server.create(TOPIC)
    server.produce(TOPIC, 0)
    with ExitStack() as denial:
        denial.enter_context(server.denying("mail", kind="GROUP"))
        with server.open(mailer.service) as node:
            server.produce(TOPIC, 1, timestamp=int(time.time() - 600) * 1000)
            server.produce(TOPIC, 2)
            denial.close()
            mailer.wait_for(2)
            eventually(lambda: not node.events.groups()[0].lag, "it is done", timeout=PATIENCE)
    assert sorted(mailer.handled) == [1, 2]


def test_a_reader_that_starts_at_the_end_gets_a_transaction_that_commits_later(
    server: Kafka,
) -> None:
    mailer = Mailer(start="latest")
    server.create(TOPIC)
    server.produce(TOPIC, 0)
    with ExitStack() as transaction:
        transaction.enter_context(server.transaction(TOPIC, 1))
        with server.open(mailer.service) as node, node.events.topic(TOPIC).subscribe() as events:
            transaction.close()
            server.produce(TOPIC, 2)
            mailer.wait_for(2)
            eventually(lambda: not node.events.groups()[0].lag, "it is done", timeout=PATIENCE)
            assert (next(events).value, sorted(mailer.handled)) == (1, [1, 2])


def test_a_new_topic_with_old_timestamps_is_read_although_retention_has_trimmed_it(
    server: Kafka, tmp_path: Path
) -> None:
    mailer = Mailer("order.*", start="latest")
    server.create(TOPIC)
    with server.open(mailer.service, data_dir=tmp_path):
        server.produce(TOPIC, 1)
        mailer.wait_for(1)

    # Retention goes by the timestamps, so it takes the start of a backfill within minutes.
    earlier = int(time.time() - 600) * 1000
    server.create("order.paid")
    server.produce("order.paid", 0, timestamp=earlier)
    server.expire("order.paid")
    server.produce("order.paid", 2, timestamp=earlier)
    server.produce("order.paid", 3)

    with server.open(mailer.service, data_dir=tmp_path) as node:
        mailer.wait_for(3)
        eventually(lambda: not node.events.groups()[0].lag, "all are handled", timeout=PATIENCE)
    assert 2 in mailer.handled


def test_a_second_cluster_stands_by_until_it_adopts_the_group(
    server: Kafka, tmp_path: Path, caplog: pytest.LogCaptureFixture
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
    assert "which belong to another cluster" in caplog.text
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


def test_a_group_keeps_a_topic_that_a_later_prefix_covers(server: Kafka, tmp_path: Path) -> None:
    mailer = Mailer("*.placed")
    server.create("eu.placed")
    with server.open(mailer.service, data_dir=tmp_path):
        server.produce("eu.placed", 1)
        mailer.wait_for(1)
    server.create("eu.microos.prefix")
    server.produce("eu.placed", 2)
    with server.open(mailer.service, data_dir=tmp_path):
        mailer.wait_for(2)


def test_a_hidden_topic_only_affects_the_status_of_its_own_group(
    server: Kafka, tmp_path: Path
) -> None:
    with server.open(Mailer().service, data_dir=tmp_path):
        pass
    with server.denying(TOPIC), server.open(data_dir=tmp_path) as node:
        assert TOPIC in node.events.groups()[0].rejection
        node.events.delete_group("mail")
        assert not node.events.groups()


def test_a_topic_that_is_denied_for_a_while_does_not_count_as_deleted(server: Kafka) -> None:
    mailer = Mailer("order.*")
    server.create(TOPIC)
    server.create("order.paid")
    with server.open(mailer.service) as node:
        server.produce(TOPIC, 1)
        mailer.wait_for(1)
        with server.denying(TOPIC):
            assert TOPIC in finding(node, "group_rejected")
            time.sleep(2 * DISCOVERY_INTERVAL)
            server.produce("order.paid", 2)
            mailer.wait_for(2)
        server.produce(TOPIC, 3)
        mailer.wait_for(3)
        eventually(lambda: not node.events.groups()[0].rejection, "it ends", timeout=PATIENCE)
        assert not node.events.groups()[0].lost_topics


@pytest.mark.parametrize(
    ("patterns", "operation", "expected"),
    # A group can see where a topic ends without the right to read it.
    [("order.*", "READ", [1, 2]), (f"{TOPIC} order.paid", "ALL", [0, 1, 2])],
)
def test_a_topic_that_is_denied_from_the_start_holds_up_no_other(
    server: Kafka, patterns: str, operation: str, expected: list[int]
) -> None:
    mailer = Mailer(patterns, start="latest")
    server.create(TOPIC)
    server.create("order.paid")
    server.produce(TOPIC, 0)
    with ExitStack() as denial:
        denial.enter_context(server.denying(TOPIC, operation))
        with server.open(mailer.service) as node:
            server.produce("order.paid", 1)
            mailer.wait_for(1)
            assert TOPIC in finding(node, "group_rejected")
            denial.close()
            server.produce(TOPIC, 2)
            mailer.wait_for(2)
            eventually(lambda: not node.events.groups()[0].rejection, "it ends", timeout=PATIENCE)
    assert sorted(mailer.handled) == expected


def test_a_wildcard_subscription_leaves_out_a_topic_that_it_may_not_read(server: Kafka) -> None:
    server.create(TOPIC)
    server.create("order.paid")
    with server.denying(TOPIC, "READ"), server.open() as node:
        with node.events.topic("order.*").subscribe() as events:
            for number in range(3):
                server.produce("order.paid", number)
                assert next(events).value == number


def test_a_topic_that_becomes_visible_is_read_from_its_start(server: Kafka) -> None:
    mailer = Mailer("order.*", start="latest")
    server.create("order.paid")
    server.create(TOPIC)
    record = EventRecord(TOPIC, "", "0", int((time.time() - 600) * 1e6), "", b"\x00")
    _, headers = to_kafka(record, "shop")
    server.produce(TOPIC, 0, headers=headers, timestamp=record.time // 1000)

    with ExitStack() as denial:
        denial.enter_context(server.denying(TOPIC))
        with (
            server.open(mailer.service) as node,
            node.events.topic("order.*").subscribe() as events,
        ):
            server.produce("order.paid", 1)
            mailer.wait_for(1)
            assert next(events).value == 1
            denial.close()
            server.produce(TOPIC, 2)
            assert next(events).value == 0
            mailer.wait_for(0, 2)


@pytest.fixture
def no_deduplication(monkeypatch: pytest.MonkeyPatch) -> None:
    """For ten minutes, the log would recognize even a dead letter that has expired."""
    monkeypatch.setattr("microos.event._log.ids.WINDOW", 0)


def forget_resolved_letters(node: blocking.Node) -> None:
    """Skip the dead letters, and wait until the log has removed them."""
    node.events.discard("mail")
    node.events.retention(seconds=1.0)
    eventually(lambda: not node.events.search("**.dlq"), "they have expired", timeout=PATIENCE)
    node.events.retention(seconds=3600.0)


@pytest.mark.usefixtures("no_deduplication")
def test_a_stale_backup_does_not_bring_back_what_was_resolved_before_it(server: Kafka) -> None:
    mailer = Mailer(attempts=1)
    mailer.is_broken = True
    with server.open(mailer.service) as node:
        server.produce(TOPIC, 1)
        wait_for_letters(node, 1)
        forget_resolved_letters(node)
        backup = node.backup(stale=True)
        server.produce(TOPIC, 2)
        wait_for_letters(node, 2)
        eventually(lambda: not node.events.groups()[0].lag, "it is committed", timeout=PATIENCE)

        node.restore(backup)

        wait_for_letters(node, 2)


@pytest.mark.parametrize("operation", ["ALL", "READ"])
@pytest.mark.usefixtures("no_deduplication")
def test_a_denied_topic_does_not_hold_up_the_other_dead_letters_after_a_restore(
    server: Kafka, operation: str, tmp_path: Path
) -> None:
    service = microos.Service("shop")

    @service.on("order.*", group="mail", durable=True, attempts=1)
    def mail(number: int) -> None:
        raise ValueError("no mail server")

    with server.open(service, data_dir=tmp_path) as node:
        backup = node.backup()
        node.events.topic(TOPIC).publish(1, timeout=PATIENCE)
        node.events.topic("order.paid").publish(2, timeout=PATIENCE)
        wait_for_letters(node, 1, 2)
        eventually(lambda: not node.events.groups()[0].lag, "both are committed", timeout=PATIENCE)
        with server.denying("order.paid.dlq", operation):
            node.restore(backup)
            wait_for_letters(node, 1)
            forget_resolved_letters(node)
    with server.open(service, data_dir=tmp_path) as node:
        wait_for_letters(node, 2)


def test_only_the_offset_of_a_mirrored_commit_applies(server: Kafka) -> None:
    mailer = Mailer()
    server.create(TOPIC)
    with server.open(mailer.service):
        server.produce(TOPIC, 0)
        mailer.wait_for(0)
    server.produce(TOPIC, 1, 2, 3)

    # MirrorMaker commits a translated offset with the metadata from the other Kafka cluster, which
    # here says that the two events after the first have been handled.
    with server.consumer("mail") as consumer:
        (commit,) = consumer.committed([TopicPartition(server.prefix + TOPIC, 0)], PATIENCE)
        origin = origin_of(commit.metadata)
        assert origin and origin.kafka_id
        origin = msgspec.structs.replace(origin, topic_id="other", kafka_id="other")
        progress = PartitionProgress(0, 102, (UnackedEvent(100, 0, False, 0),))
        _, metadata = to_commit(progress, 0, origin)
        consumer.commit(offsets=[TopicPartition(commit.topic, 0, 1, metadata)], asynchronous=False)

    with server.open(mailer.service):
        mailer.wait_for(1, 2, 3)
    assert sorted(mailer.handled) == [0, 1, 2, 3]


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
