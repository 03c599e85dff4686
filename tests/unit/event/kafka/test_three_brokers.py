"""Kafka as it runs in production: three brokers, TLS with a private CA, and SCRAM.

The tests share one cluster. Those that kill brokers come last, to save restarts.
"""

import json
import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, partialmethod
from itertools import islice
from pathlib import Path
from string import ascii_lowercase
from typing import Any
from urllib.parse import quote

import pytest
import trio
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, ConfigResource  # type: ignore[attr-defined]
from confluent_kafka.cimpl import NewTopic

import microos
from microos import Settings, blocking
from microos.errors import RejectedError, SettingsError, UnavailableError, UncertainError
from microos.event._kafka.cluster import KafkaCluster
from tests.support.processes import eventually, free_port
from tests.support.servers.databases import USER
from tests.support.servers.kafka import (
    SCRAM_PASSWORD,
    SecureKafka,
    make_certificate,
    running_secure_kafka,
)

pytestmark = [
    pytest.mark.srv,
    pytest.mark.java,
    pytest.mark.xdist_group("secure_kafka"),
    pytest.mark.usefixtures("short_delays"),
]


TIMEOUT = 180.0
"""Seconds to wait for a condition. A failover takes about five when the machine is idle."""

GROUPS = ("coroutine", "thread")
"""The groups of the `async def` and the `def` handler in `kafka_worker.py`."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[SecureKafka]:
    with running_secure_kafka() as running:
        yield running


def wait_for[T](condition: Callable[[], T], what: str) -> T:
    """Poll a condition, and ignore the errors that a failover may cause."""

    def attempt() -> Any:
        try:
            return condition()
        except KafkaException:
            return None
        except RejectedError as error:  # `eventually` would ignore it.
            raise AssertionError(f"{what}: {error!r}") from error

    found: T = eventually(attempt, what, timeout=TIMEOUT)
    return found


def partitions_of(admin: AdminClient, topic: str) -> list[Any]:
    def describe() -> list[Any]:
        found = admin.list_topics(timeout=2.0).topics.get(topic)
        return list(found.partitions.values()) if found else []

    return wait_for(describe, f"{topic} exists")


def settings_for(url: str, **changes: Any) -> Settings:
    return Settings.local(event={"backend": url}, **changes)


# Startup.


@pytest.fixture(scope="module")
def used_directory(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The data directory of a member, which would restart even if Kafka were unreachable."""
    folder = str(tmp_path_factory.mktemp("member"))
    with blocking.open(settings=Settings.local(data_dir=folder)) as member:
        member.wait_ready(TIMEOUT)
    return folder


@pytest.mark.parametrize(
    ("right", "wrong", "problem"),
    [
        ("w0rd", "w0rd5", "invalid credentials"),
        (f"//{USER}:", "//nobody:", "invalid credentials"),
        ("SCRAM-SHA-512", "SCRAM-SHA-256", "supported mechanisms: SCRAM-SHA-512"),
        ("SCRAM-SHA-512", "SCRAM", "Unsupported SASL mechanism: SCRAM"),
        ("authority.pem", "stranger.pem", "certificate verify failed.*ssl.ca.location"),
        ("authority.pem", "missing.pem", "ssl.ca.location failed.*files"),
        ("127.0.0.1", "localhost", "certificate verify failed.*host name"),
        ("kafkas://", "kafka://", "ssl.ca.location has no effect.*kafkas://"),
        ("kafkas:// ssl.ca.location", "kafka:// client.id", "requires TLS.*kafkas://"),
        ("partitions=", "lingr=", '"lingr"'),
    ],
)
async def test_a_wrong_url_stops_even_a_restarting_member(
    cluster: SecureKafka,
    used_directory: str,
    right: str,
    wrong: str,
    problem: str,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    # A rejection that arrives late, on a busy machine, would count as an outage.
    monkeypatch.setattr(KafkaCluster, "ping", partialmethod(KafkaCluster.ping, TIMEOUT))
    make_certificate(cluster.authority.with_name("stranger.pem"))
    url = cluster.url("wrong.")
    for old, new in zip(right.split(), wrong.split(), strict=True):
        url = url.replace(old, new)

    with pytest.raises(SettingsError, match=rf"event\.backend: .*{problem}") as raised:
        async with microos.open(settings=settings_for(url, data_dir=used_directory)):
            pass

    output = "".join([str(raised.getrepr(style="native")), *capfd.readouterr(), caplog.text])
    assert SCRAM_PASSWORD[:7] not in output
    assert quote(SCRAM_PASSWORD[:7], safe="") not in output


async def test_a_broker_that_dies_during_the_login_has_not_rejected_it(
    cluster: SecureKafka,
) -> None:
    """A proxy drops every connection at the same request: in TLS, in SASL, or between them."""
    cut_at: set[int] = set()

    async def forward(source: trio.SocketStream, target: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in source:
                await target.send_all(data)

    async def proxy(last: int, client: trio.SocketStream) -> None:
        port = int(cluster.addresses[0].rpartition(":")[2])
        async with await trio.open_tcp_stream("127.0.0.1", port) as broker:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(forward, broker, client)
                with suppress(trio.BrokenResourceError):
                    for _ in range(last):
                        await broker.send_all(await client.receive_some())
                    if await client.receive_some():
                        cut_at.add(last)
                nursery.cancel_scope.cancel()

    async def log_in(last: int) -> None:
        port = free_port()
        url = cluster.url("cut.").replace(",".join(cluster.addresses), f"127.0.0.1:{port}")
        kafka = KafkaCluster(url, "shop")
        async with trio.open_nursery() as nursery:
            await nursery.start(
                partial(trio.serve_tcp, partial(proxy, last), port, host="127.0.0.1")
            )
            was_cut = False
            while not was_cut:
                was_cut = last in cut_at  # The next ping sees the error.
                with pytest.raises(UnavailableError):
                    await kafka.run(kafka.ping, 0.5)
            kafka.close()
            nursery.cancel_scope.cancel()

    with trio.fail_after(TIMEOUT):
        async with trio.open_nursery() as nursery:
            for last in range(5):
                nursery.start_soon(log_in, last)


# Failures under load.


class History:
    """What the workers have noted in their journal."""

    def __init__(self) -> None:
        self.acknowledged = defaultdict[str, list[int]](list)
        self.handled = {group: defaultdict[str, dict[int, None]](dict) for group in GROUPS}
        """Each key's numbers, in the order in which they were first handled."""
        self.consumers = set[tuple[str, str]]()
        """The workers that have handled an event, each with the group."""
        self.failures = list[tuple[str, str]]()

    def add(self, kind: str, worker: str, key: str, detail: Any) -> None:
        if kind == "acknowledged":
            self.acknowledged[key].append(detail)
        elif kind == "failed":
            self.failures.append(tuple(detail))
        else:
            self.handled[kind][key].setdefault(detail)
            self.consumers.add((worker, kind))

    def has_reached(self, key: str, number: int) -> bool:
        """Return whether both groups have handled this event, or a later one with its key."""
        return all(max(self.handled[group][key], default=-1) >= number for group in GROUPS)

    def violations(self) -> Iterator[str]:
        """Yield what breaks a guarantee. Redeliveries don't, and neither do uncertain events.

        An event counts as lost once a later one with its key has been handled.
        """
        for name, message in self.failures:
            if name not in ("UnavailableError", "UncertainError"):
                yield f"publishing raised {name}: {message}"
        for group, handled in self.handled.items():
            for key, numbers in self.acknowledged.items():
                acknowledged = set(numbers)
                last = max(handled[key], default=-1)
                if lost := [each for each in numbers if each < last and each not in handled[key]]:
                    yield f"{group} lost {lost} of {key}"
                order = [number for number in handled[key] if number in acknowledged]
                if order != sorted(order):
                    yield f"{group} reordered {key}"


def test_the_checker_notices_each_kind_of_violation() -> None:
    history = History()
    for number in (0, 1, 3):
        history.add("acknowledged", "a", "k", number)
    for number in (0, 3, 0, 2):
        history.add("coroutine", "a", "k", number)
    for number in (1, 0, 1, 3):
        history.add("thread", "a", "k", number)
    history.add("failed", "a", "k", ["UncertainError", "no response"])
    history.add("failed", "a", "k", ["RejectedError", "not the leader"])

    assert list(history.violations()) == [
        "publishing raised RejectedError: not the leader",
        "coroutine lost [1] of k",
        "thread reordered k",
    ]


class Workers:
    """Web workers that share a data directory, and so form a cluster."""

    def __init__(self, folder: Path, url: str) -> None:
        self._folder = folder
        self._url = url
        (folder / "journal").touch()
        self._position = 0
        self._history = History()
        self._names = iter(ascii_lowercase)
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    @staticmethod
    def _keys_of(name: str) -> list[str]:
        """Return the keys that a worker publishes. Any two workers cover all four partitions."""
        return [f"{name}{number}" for number in range(6)]

    def history(self) -> History:
        """Return the history up to now."""
        for name, process in self.running.items():
            assert process.poll() is None, f"worker {name} has exited"
        with (self._folder / "journal").open("rb") as journal:
            journal.seek(self._position)
            for line in journal:
                if not line.endswith(b"\n"):
                    break
                self._position += len(line)
                self._history.add(*json.loads(line))
        return self._history

    def add(self, count: int) -> None:
        """Start workers, and wait until both of their handlers receive events."""
        names = list(islice(self._names, count))
        command = [sys.executable, "-m", "uvicorn", "kafka_worker:app", "--port", "0"]
        command += ["--app-dir", str(Path(__file__).parent)]
        settings = {"MICROOS_DATA_DIR": "data", "MICROOS_EVENT__BACKEND": self._url}
        for name in names:
            own = {"WORKER": name, "KEYS": " ".join(self._keys_of(name))}
            environment = os.environ | settings | own
            self.running[name] = subprocess.Popen(command, cwd=self._folder, env=environment)
        expected = {(name, group) for name in names for group in GROUPS}
        wait_for(lambda: expected <= self.history().consumers, f"{names} handle events")

    def stop_oldest(self, how: signal.Signals) -> None:
        name, process = next(iter(self.running.items()))
        process.send_signal(how)
        process.wait(TIMEOUT)
        del self.running[name]

    def wait_publishing(self) -> None:
        """Wait until every key of the running workers has newly acknowledged events."""
        acknowledged = self.history().acknowledged
        keys = [key for name in self.running for key in self._keys_of(name)]
        # One batch of four may have been acknowledged already, without being noted yet.
        targets = {key: len(acknowledged[key]) + 8 for key in keys}
        wait_for(
            lambda: all(len(self.history().acknowledged[key]) >= targets[key] for key in keys),
            "publishing succeeds for every key",
        )

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Pause the load, which on a slow machine would starve whatever the block waits for."""
        pause = self._folder / "pause"
        pause.touch()
        try:
            yield
        finally:
            pause.unlink()

    def check(self) -> None:
        """Wait for the workers to recover, and check everything that has been acknowledged."""
        self.wait_publishing()
        acknowledged = self.history().acknowledged
        last = {key: numbers[-1] for key, numbers in acknowledged.items() if numbers}

        def is_caught_up() -> bool:
            history = self.history()
            return all(history.has_reached(key, number) for key, number in last.items())

        with self.paused():
            wait_for(is_caught_up, "both groups have handled the last event of every key")
        assert list(self.history().violations()) == []


@pytest.fixture(scope="module")
def workers(cluster: SecureKafka, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    """Workers under load. They and their history carry over from one test to the next."""
    workers = Workers(tmp_path_factory.mktemp("workers"), cluster.url("load."))
    try:
        cluster.start()
        workers.add(2)
        yield workers
    finally:
        while workers.running:
            workers.stop_oldest(signal.SIGKILL)


def coordinator_of(cluster: SecureKafka, group: str) -> int:
    def describe() -> Any:
        admin = cluster.admin()
        return admin.describe_consumer_groups([group], request_timeout=5.0)[group].result()

    number: int = wait_for(describe, f"{group} has a coordinator").coordinator.id
    return number


def restore(cluster: SecureKafka, workers: Workers) -> None:
    """Wait until all brokers are in sync and under load, so that any one of them may fail."""
    cluster.start()
    admin = cluster.admin()

    def is_in_sync(topic: str) -> bool:
        return all(len(partition.isrs) == 3 for partition in partitions_of(admin, topic))

    for topic in ("load.entry.made", "__consumer_offsets"):
        wait_for(partial(is_in_sync, topic), f"{topic} has three replicas in sync")
    workers.wait_publishing()


def test_events_survive_the_coordinator_dying_while_a_consumer_joins(
    cluster: SecureKafka, workers: Workers
) -> None:
    restore(cluster, workers)

    cluster.brokers[coordinator_of(cluster, "load.thread")].stop()
    workers.add(1)

    workers.check()


def test_events_survive_a_consumer_crashing_while_a_broker_returns(
    cluster: SecureKafka, workers: Workers
) -> None:
    workers.wait_publishing()

    workers.stop_oldest(signal.SIGKILL)
    with workers.paused():
        cluster.start()
    workers.add(1)

    workers.check()


def test_events_survive_a_leader_dying_while_a_consumer_gets_sigterm(
    cluster: SecureKafka, workers: Workers
) -> None:
    restore(cluster, workers)
    leaders = {each.leader for each in partitions_of(cluster.admin(), "load.entry.made")}
    others = leaders - {coordinator_of(cluster, "load.thread"), -1}

    cluster.brokers[max(others or leaders)].stop()
    workers.stop_oldest(signal.SIGTERM)

    workers.check()


def test_a_partition_without_a_leader_holds_up_no_other(cluster: SecureKafka) -> None:
    cluster.start()
    admin = cluster.admin()
    wait_for(lambda: len(admin.list_topics(timeout=2.0).brokers) == 3, "all brokers are up")
    topics = [
        NewTopic("lone.order.placed", 2, replica_assignment=[[0], [0]]),
        NewTopic("lone.order.paid", 1, replica_assignment=[[1]]),
    ]
    for future in admin.create_topics(topics, request_timeout=TIMEOUT).values():
        future.result()
    settings = settings_for(cluster.url("lone."))
    service = microos.Service("shop")
    handled: list[str] = []

    @service.on("order.*", group="mail", durable=True, start="latest")
    def mail(value: str) -> None:
        handled.append(value)

    def publish(topic: str, value: str) -> None:
        wait_for(lambda: node.events.topic(topic).publish(value), f"{value!r} is published")

    with blocking.open(settings=settings) as node:
        publish("order.placed", "before")
    cluster.brokers[0].stop()
    admin = cluster.admin()
    wait_for(lambda: partitions_of(admin, "lone.order.placed")[0].leader < 0, "it has no leader")

    with blocking.open(service, settings=settings) as node:
        node.wait_ready(TIMEOUT)
        with node.events.topic("order.*").subscribe() as events:
            publish("order.paid", "during")
            wait_for(lambda: handled, "the other topic is handled")
            assert next(events).value == "during"
            assert "'order.placed'" in wait_for(node.events.groups, "they are listed")[0].rejection

            cluster.start()
            publish("order.placed", "after")
            wait_for(lambda: "after" in handled, "the topic is handled")
            assert next(e.value for e in events if e.value != "during") == "after"
    assert "before" not in handled


def test_new_topics_need_two_of_three_replicas_even_if_a_broker_is_down(
    cluster: SecureKafka,
) -> None:
    if all(broker.is_running for broker in cluster.brokers):
        cluster.brokers[0].stop()
    admin = cluster.admin()
    wait_for(lambda: len(admin.list_topics(timeout=2.0).brokers) == 2, "the broker is fenced")

    def create_strict_topic() -> bool:
        strict = NewTopic("few.strict", 1, 3, config={"min.insync.replicas": "3"})
        if "few.strict" in admin.list_topics(timeout=2.0).topics:
            return True
        admin.create_topics([strict], request_timeout=5.0)["few.strict"].result()
        return False

    def minimum_in_sync() -> str:
        resource = ConfigResource("topic", "few.order.placed")
        config = admin.describe_configs([resource], request_timeout=5.0)[resource].result()
        return str(config["min.insync.replicas"].value)

    def is_uncertain(topic: Any) -> bool:
        with pytest.raises((UncertainError, UnavailableError)) as raised:
            topic.publish(2, key="a", timeout=1.0)
        return raised.type is UncertainError  # Only then was the event sent.

    with blocking.open(settings=settings_for(cluster.url("few."))) as node:
        orders = node.events.topic("order.placed", int)
        wait_for(lambda: orders.publish(1, key="a"), "two replicas acknowledge an event")
        found = wait_for(lambda: node.events.search("order.placed"), "a search finds the event")
        assert found[0].value == 1
        assert [len(each.replicas) for each in partitions_of(admin, "few.order.placed")] == [3] * 4
        assert wait_for(minimum_in_sync, "the topic is described") == "2"

        # This topic has too few in-sync replicas, and its leader says so.
        wait_for(create_strict_topic, "the topic exists")
        wait_for(partial(is_uncertain, node.events.topic("strict", int)), "an event is sent")

        # The last broker can't even shrink its in-sync replicas, because no controller is left.
        wait_for(lambda: orders.publish(1, key="a"), "other topics still work")
        next(broker for broker in cluster.brokers if broker.is_running).stop()
        is_uncertain(orders)
