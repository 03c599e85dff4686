"""A node's access to a Kafka cluster: its clients, topics, committed offsets and errors.

The methods that contact a broker block, so the node calls them in worker threads, through `run`.
"""

import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from itertools import cycle, islice
from time import monotonic, sleep
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import trio
from confluent_kafka import (
    OFFSET_INVALID,
    Consumer,
    ConsumerGroupTopicPartitions,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Producer,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AclOperation,
    AdminClient,
    ClusterMetadata,
    OffsetSpec,
)
from confluent_kafka.cimpl import NewTopic

from microos._base import limits
from microos._base.addresses.urls import REDACTED
from microos.errors import (
    ConflictError,
    LimitError,
    MicroosError,
    RejectedError,
    SettingsError,
    UnavailableError,
    UncertainError,
)
from microos.event._kafka.records import RECORD_MAX, from_kafka
from microos.event._record import StoredEvent
from microos.event._topic import DEAD_LETTER_SUFFIX, topic_matches
from microos.settings._kafka_url import LEGAL_TOPIC, parse_url

# The other modules import the client library through this one.
__all__ = ["Consumer", "KafkaError", "KafkaException", "Producer", "TopicPartition"]


Partition = tuple[str, int]
"""A topic, by our name for it, and a partition number."""

TIMEOUT = 5.0
"""Seconds to wait for a response from a broker."""

PING_STEP = 0.5
"""Seconds between a ping's checks for rejected credentials."""

LEADER_RETRY_DELAY = 0.1
"""Seconds before a request is repeated that found a partition without a leader."""

REPLICAS = 3
"""The replication factor of new topics, unless the URL has one or Kafka has fewer brokers.

The brokers' own default is a single replica, however many of them there are.
"""

THREADS = 16
"""The maximum number of concurrent searches and administrative requests from this node."""

FETCH_SIZE = 256 * limits.KIB
"""The bytes that a consumer requests from a broker at a time. A larger batch arrives whole."""

_CONSUMER_DEFAULTS = {
    "session.timeout.ms": 10_000,
    "heartbeat.interval.ms": 500,  # A consumer learns of a rebalance from its next heartbeat.
    # librdkafka counts only values toward the size of its queue, and lets one fetch from each
    # broker exceed both limits. In memory, a tiny record takes 50 times its size on the wire.
    "fetch.max.bytes": FETCH_SIZE,
    "queued.max.messages.kbytes": 1024,
    "queued.min.messages": 4096,
    "fetch.queue.backoff.ms": 10,
    "fetch.wait.max.ms": 200,  # Resuming a partition waits for the fetch in flight.
    "topic.metadata.refresh.interval.ms": 10_000,  # By default, new partitions wait five minutes.
}

_PRODUCER_DEFAULTS = {
    "partitioner": "murmur2_random",  # The Java client's, so that its keys mix with ours.
    "linger.ms": 1,
    "message.timeout.ms": 10_000,
    "message.max.bytes": RECORD_MAX,
    "queue.buffering.max.kbytes": 64 * 1024,
}

PREFIX_MARKER = "microos.prefix"
"""An empty topic by which other clusters can tell that a prefix is in use."""

_NO_TOPIC_ID = "A" * 22
"""What brokers before Kafka 2.8 report: 16 zero bytes, in base64."""

_API_VERSIONS_REQUEST = bytes.fromhex("0000000a 0012 0000 00000001 ffff")
"""The size, the API key, the version, a correlation ID and a null client ID."""

_TLS_ALERT = b"\x15\x03"
"""How a TLS alert begins (RFC 8446, section 5.1). As the size of a response, it would be 352 MB."""

_NO_LEADER = (
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.OFFSET_NOT_AVAILABLE,  # A new leader doesn't know its high watermark yet.
)
_TOO_LARGE = (KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.RECORD_LIST_TOO_LARGE)
_REJECTIONS = (
    KafkaError.TOPIC_AUTHORIZATION_FAILED,
    KafkaError.GROUP_AUTHORIZATION_FAILED,
    KafkaError.CLUSTER_AUTHORIZATION_FAILED,
    KafkaError.TOPIC_EXCEPTION,
    KafkaError.INVALID_RECORD,
    KafkaError.INVALID_TIMESTAMP,
    KafkaError.INVALID_CONFIG,
    KafkaError.INVALID_PARTITIONS,
    KafkaError.INVALID_SESSION_TIMEOUT,
    KafkaError.INCONSISTENT_GROUP_PROTOCOL,
    KafkaError.OFFSET_METADATA_TOO_LARGE,
    KafkaError.POLICY_VIOLATION,
)
"""The errors that a retry can't cure. Anything else, known or not, counts as an outage."""


class TopicStatus(NamedTuple):
    """What Kafka says about some topics."""

    ids: dict[str, str]
    """The IDs of those that we can see, or empty strings if Kafka has no IDs."""
    hidden: list[str]
    """Those that its ACLs hide, which may or may not exist."""
    denied: list[str]
    """Those that we can see, but may not read. Committing their offsets is denied too."""
    leaderless: set[Partition]
    """The partitions without a leader. Any request for offsets that includes one fails."""


class KafkaCluster:
    """The Kafka cluster at `url`, as seen by the microos cluster with the given name."""

    def __init__(self, url: str, name: str) -> None:
        self.url = parse_url(url)
        self.name = name
        self.id = ""
        """The Kafka cluster's own ID, if it has one, as of the last request for topics' IDs."""
        self._limiter = trio.CapacityLimiter(THREADS)
        self._last_error: KafkaError | None = None
        """The best explanation so far of why no broker responds."""
        self._group_admin: AdminClient | None = None
        self._has_seen_controller = False
        self._has_marked_prefix = not self.url.prefix

    @cached_property
    def _admin(self) -> AdminClient:
        def on_error(error: KafkaError) -> None:
            # One broker may be down while the others reject us, so the latest error may say least.
            if self._last_error is None or _relevance(error) >= _relevance(self._last_error):
                self._last_error = error

        options: dict[str, Any] = {**self.url.options, "error_cb": on_error}
        try:
            # Some options are only invalid for a producer or for a consumer. We find that out
            # now, at startup, with clients that have no server to connect to.
            Producer(self.producer_options() | {"bootstrap.servers": ""})
            Consumer(self.consumer_options("microos.reader") | {"bootstrap.servers": ""}).close()
            return AdminClient(options)
        except KafkaException as error:
            problem = self.describe(error.args[0])
            advice = "check the URL's options and the files that they name"
            raise SettingsError([f"event.backend: {problem}; {advice}"]) from None

    @contextmanager
    def _asking_coordinator(self) -> Iterator[AdminClient]:
        """Provide the client for requests about a group, and replace it if one fails.

        A client caches each group's coordinator, and keeps waiting for the old connection after
        that broker has restarted (librdkafka 2.16).
        """
        options: dict[str, Any] = self.url.options
        admin = self._group_admin  # Read it only once, because another thread may reset it.
        if admin is None:
            admin = self._group_admin = AdminClient(options)
        try:
            yield admin
        except KafkaException:
            if self._group_admin is admin:
                self._group_admin = None
            raise

    def close(self) -> None:
        """Disconnect once the requests in progress have finished."""
        self._group_admin = None
        vars(self).pop("_admin", None)

    async def run[R](self, function: Callable[..., R], *arguments: Any) -> R:
        """Call a blocking function in a worker thread, and translate its exceptions."""
        try:
            return await trio.to_thread.run_sync(
                function, *arguments, abandon_on_cancel=True, limiter=self._limiter
            )
        except KafkaException as error:
            raise self.translate(error.args[0]) from None

    def translate(self, error: KafkaError) -> MicroosError:
        """Return our exception for an error from a request that had no effect."""
        problem = f"event.backend: {self.describe(error)}"
        if error.code() in _TOO_LARGE:
            return LimitError(
                f"{problem}; increase the topic's max.message.bytes in Kafka, which limits a whole "
                "batch, or set the URL's option batch.size below it"
            )
        if error.code() == KafkaError.INVALID_SESSION_TIMEOUT:
            return RejectedError(
                f"{problem}; set the URL's option session.timeout.ms between the brokers' "
                "group.min.session.timeout.ms and group.max.session.timeout.ms"
            )
        if error.code() in _REJECTIONS:
            return RejectedError(f"{problem}; check Kafka's ACLs and configuration")
        return UnavailableError(
            f"{problem}; check that Kafka is running and that the address is correct",
            reason="connection_lost",
        )

    def describe(self, error: KafkaError) -> str:
        """Return an error's message, without any password that librdkafka may have quoted."""
        text = error.str()
        for name, value in self.url.options.items():
            if value and any(word in name for word in ("password", "secret", "pem", "config")):
                text = text.replace(value, REDACTED)
        return text.rstrip(".")

    def ping(self, timeout: float = TIMEOUT / 2) -> None:
        """Check that a broker responds, as `EngineMonitor.add` requires."""
        servers = self.url.options["bootstrap.servers"].split(",")

        # Wait in short steps, so that a misconfigured URL is reported without waiting out the
        # timeout. Each step examines the next bootstrap server.
        steps = max(1, round(timeout / PING_STEP))
        for server in islice(cycle(servers), steps):
            has_responded = self._ask_for_brokers()
            self._admin.poll(0)  # This runs the callback that sets `_last_error`.
            if has_responded:
                self._last_error = None
                return
            if problem := self._misconfiguration(server):
                raise SettingsError([f"event.backend: {problem}"])

        # No broker has responded, and nothing proves the URL wrong, so this is an outage.
        self._group_admin = None  # The coordinators that it has cached won't survive the outage.
        raise self._outage_error()

    def _ask_for_brokers(self) -> bool:
        """Return whether Kafka names any broker within `PING_STEP`."""
        # Ask about a topic that doesn't exist, because the response lists the brokers all the same.
        # Listing all topics is expensive, and `describe_cluster` crashes the process if a fenced
        # broker responds without any brokers (librdkafka 2.16).
        try:
            metadata = self._admin.list_topics(self.url.prefix + "microos.ping", PING_STEP)
        except KafkaException:
            return False
        return bool(metadata.brokers)

    def _outage_error(self) -> UnavailableError:
        error = self._last_error or KafkaError(KafkaError._TIMED_OUT)
        if error.code() == KafkaError._ALL_BROKERS_DOWN:
            return UnavailableError(
                "the brokers close the connection, as they do while they restart, or if they "
                "require a user name and password that the URL lacks"
            )
        return UnavailableError(self.describe(error))

    def _misconfiguration(self, server: str) -> str:
        """Return what is wrong with the URL, or an empty string if this may be an outage.

        It takes a response from a broker to blame the URL, because that keeps even a restarting
        member from starting.
        """
        error = self._last_error
        if error is None or error.code() == KafkaError._RESOLVE:
            return ""
        if advice := _login_advice(error):
            return f"{self.describe(error)}; {advice}"
        is_plaintext = not self.url.options["security.protocol"].upper().endswith("SSL")
        if is_plaintext and _requires_tls(server):
            return f"the broker at {server} requires TLS; use kafkas:// instead of kafka://"
        return ""

    # Topics.

    def create(self, topic: str) -> None:
        """Create a topic unless it exists, in which case we need no permission to create it."""
        name = self.url.prefix + topic
        metadata = self._admin.list_topics(timeout=TIMEOUT)
        self._mark_prefix(metadata)
        if name in metadata.topics:
            return
        if other := self._other_prefix(topic, _marked_prefixes(metadata)):
            raise RejectedError(
                f"event.backend: cannot create {name!r}, because another cluster uses the prefix "
                f"{other!r}; rename the topic, or set the URL's option prefix so that neither "
                "begins with the other"
            )

        error = self._request_replicated_topic(name, metadata)
        # Another node may have created the topic in the meantime, which is just as good.
        if error is not None and error.code() != KafkaError.TOPIC_ALREADY_EXISTS:
            raise KafkaException(KafkaError(error.code(), f"cannot create {name!r}: {error.str()}"))

    def _mark_prefix(self, metadata: ClusterMetadata) -> None:
        """Keep the wildcards of a cluster with a shorter prefix away from our topics.

        We try only once, because an account that may not create topics must work all the same.
        """
        name = self.url.prefix + PREFIX_MARKER
        if not self._has_marked_prefix and metadata.controller_id in metadata.brokers:
            self._has_marked_prefix = True
            if name not in metadata.topics:
                self._request_topic(name, min(REPLICAS, len(metadata.brokers)), partitions=1)

    def _other_prefix(self, topic: str, prefixes: Sequence[str]) -> str:
        """Return the longest prefix of a topic's full name that extends ours, if there is one."""
        ours = self.url.prefix
        longer = [each for each in prefixes if len(each) > len(ours)]
        return max(filter((ours + topic).startswith, longer), key=len, default="")

    def _request_replicated_topic(self, name: str, metadata: ClusterMetadata) -> KafkaError | None:
        """Like `_request_topic`, but settle for one replica per broker if Kafka has too few."""
        # First ask for all replicas, even if the metadata lists too few brokers. It omits those
        # that are down, so going by it during an outage would leave the topic with too few.
        replicas = self.url.replicas or REPLICAS
        error = self._request_topic(name, replicas, self.url.partitions)
        if error is None or error.code() != KafkaError.INVALID_REPLICATION_FACTOR:
            return error

        brokers = _count_brokers(metadata)
        has_too_few_brokers = 0 < brokers < replicas
        if not has_too_few_brokers:
            return error
        if self.url.replicas is not None:  # The user has insisted on this number.
            raise RejectedError(
                f"event.backend: cannot create {name!r} with {replicas} replicas on "
                f"{brokers} broker(s); add brokers, or lower the URL's option replicas"
            )
        return self._request_topic(name, brokers, self.url.partitions)

    def _request_topic(self, name: str, replicas: int, partitions: int) -> KafkaError | None:
        """Ask Kafka to create a topic, and return its error, if any."""
        # The brokers' default may be to compact, which deletes all but the last event of each key.
        config = {"max.message.bytes": str(RECORD_MAX), "cleanup.policy": "delete"}
        if replicas >= REPLICAS:
            # By default, a leader whose followers have fallen behind acknowledges events alone.
            config["min.insync.replicas"] = str((replicas + 1) // 2)
        new = NewTopic(name, partitions, replicas, config=config)
        try:
            self._admin.create_topics([new], request_timeout=TIMEOUT)[name].result()
        except KafkaException as exception:
            error: KafkaError = exception.args[0]
            return error
        return None

    def partitions(self, patterns: Sequence[str]) -> list[Partition]:
        """Return the partitions of the existing topics that match any pattern."""
        prefix = self.url.prefix
        numbers: dict[str, Iterable[int]] = {}

        if wildcards := [each for each in patterns if "*" in each]:
            listing = self._admin.list_topics(timeout=TIMEOUT)
            prefixes = _marked_prefixes(listing)
            for name, metadata in listing.topics.items():
                topic = name.removeprefix(prefix)
                if not name.startswith(prefix) or topic.startswith("_"):  # Kafka's own topics.
                    continue
                # Another cluster's topic only matches a pattern that spells out its prefix.
                other = self._other_prefix(topic, prefixes)
                if any(
                    topic_matches(p, topic) and (prefix + p).startswith(other) for p in wildcards
                ):
                    numbers[topic] = metadata.partitions

        # The listing omits the topics that we have no right to, which must not look empty.
        for topic in patterns:
            if topic not in numbers and _is_legal_name(prefix + topic):
                metadata = self._admin.list_topics(prefix + topic, TIMEOUT).topics[prefix + topic]
                error = metadata.error
                if error is not None and error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    problem = f"cannot look up {prefix + topic!r}: {error.str()}"
                    raise KafkaException(KafkaError(error.code(), problem))
                numbers[topic] = metadata.partitions
        return sorted((topic, number) for topic in numbers for number in numbers[topic])

    def look_up(self, topics: Iterable[str]) -> TopicStatus:
        """Find out which of some topics exist, and what keeps us from reading them."""
        status = TopicStatus({}, [], [], set())
        names = {self.url.prefix + topic: topic for topic in topics}
        if not names:
            return status
        metadata = self._admin.list_topics(next(iter(names)), TIMEOUT)
        self.id = metadata.cluster_id or self.id
        if not self._has_seen_controller:
            # librdkafka sends this request to the controller, and not every server names one.
            if metadata.controller_id not in metadata.brokers:
                return status._replace(ids=dict.fromkeys(names.values(), ""))
            self._has_seen_controller = True

        futures = self._admin.describe_topics(
            TopicCollection([*names]), include_authorized_operations=True, request_timeout=TIMEOUT
        )
        for name, future in futures.items():
            topic = names[name]
            try:
                found = future.result()
            except KafkaException as error:
                if error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                    status.hidden.append(topic)
                elif error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    raise
                continue
            topic_id = str(found.topic_id)
            status.ids[topic] = "" if topic_id == _NO_TOPIC_ID else topic_id
            # A server that doesn't implement KIP-430 lists no operations at all.
            if found.authorized_operations and AclOperation.READ not in found.authorized_operations:
                status.denied.append(topic)
            status.leaderless.update(
                (topic, each.id) for each in found.partitions if each.leader is None
            )
        return status

    def topic_partition(
        self, partition: Partition, offset: int = OFFSET_INVALID, metadata: str = ""
    ) -> TopicPartition:
        """Return the client library's name for a partition, or for an offset in it."""
        topic, number = partition
        optional: list[Any] = [metadata] if metadata else []
        return TopicPartition(self.url.prefix + topic, number, offset, *optional)

    def partition_of(self, name: TopicPartition) -> Partition:
        return name.topic.removeprefix(self.url.prefix), name.partition

    def topic_of(self, message: Any) -> str:
        """Return our name for a record's topic."""
        name: str = message.topic()
        return name.removeprefix(self.url.prefix)

    def event_of(self, message: Any, hint: Any = Any) -> StoredEvent:
        return from_kafka(message, self.topic_of(message), self.name, hint)

    # Offsets.

    def oldest_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return the oldest offset that each partition still retains."""
        return self.offsets(partitions, since=0)

    def end_offsets(
        self, partitions: Iterable[Partition], *, stable: bool = False
    ) -> dict[Partition, int]:
        """Return the offset after each partition's last one. `stable` is as for `offsets`."""
        return self.offsets(partitions, since=None, stable=stable)

    def offsets(
        self, partitions: Iterable[Partition], since: float | None, *, stable: bool = False
    ) -> dict[Partition, int]:
        """Return each partition's first offset from a Unix time on, or its end for None.

        With `stable`, a partition ends at its first open transaction, as it does for a reader.
        """
        spec: Any
        if since is None:
            spec = OffsetSpec.latest()  # type: ignore[no-untyped-call]
        elif since < 0.001:  # Kafka has special meanings for negative timestamps.
            spec = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
        else:
            spec = OffsetSpec.for_timestamp(int(min(since * 1000, 1 << 62)))
        requests = {self.topic_partition(partition): spec for partition in partitions}
        if not requests:
            return {}
        # Read the ends first, so that a record that arrives in between isn't skipped.
        ends = (
            self.offsets(map(self.partition_of, requests), None, stable=stable)
            if since is not None and since >= 0.001
            else {}
        )
        level = IsolationLevel.READ_COMMITTED if stable else IsolationLevel.READ_UNCOMMITTED
        offsets = self._list_offsets(requests, level)
        # Kafka responds with a negative offset if a partition has no record from that time on.
        found = {each: offset for each, offset in offsets.items() if offset >= 0}
        return found | {each: min(end, found.get(each, end)) for each, end in ends.items()}

    def _list_offsets(
        self, requests: dict[TopicPartition, Any], level: IsolationLevel
    ) -> dict[Partition, int]:
        """Ask the partitions' leaders, and wait for any that has yet to take over.

        A new topic is listed a moment before its partitions have leaders, and librdkafka doesn't
        retry this request.
        """
        deadline = monotonic() + TIMEOUT
        while True:
            futures = self._admin.list_offsets(
                requests, isolation_level=level, request_timeout=TIMEOUT
            )
            try:
                return {self.partition_of(p): each.result().offset for p, each in futures.items()}
            except KafkaException as error:
                if error.args[0].code() not in _NO_LEADER or monotonic() > deadline:
                    raise
            sleep(LEADER_RETRY_DELAY)

    def committed(
        self, group: str, partitions: Sequence[Partition]
    ) -> dict[Partition, TopicPartition]:
        """Return a group's committed offsets in some partitions, with their metadata."""
        if not partitions:
            return {}
        # The admin client can abort the process if it loses the coordinator during a request
        # (librdkafka issue 4605), so routine requests use a consumer, which doesn't join the group.
        with closing(Consumer(self.consumer_options(group))) as consumer:
            found = consumer.committed([*map(self.topic_partition, partitions)], TIMEOUT)
        for each in found:
            if each.error is not None and each.error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise KafkaException(each.error)
        return {self.partition_of(each): each for each in found if each.offset >= 0}

    def all_committed(self, group: str) -> dict[Partition, TopicPartition]:
        """Like `committed`, for all topics. Only an operator's commands use it."""
        request = ConsumerGroupTopicPartitions(self.url.prefix + group)
        with self._asking_coordinator() as admin:
            futures = admin.list_consumer_group_offsets([request], request_timeout=TIMEOUT)
            found = futures[request.group_id].result().topic_partitions
        return {self.partition_of(each): each for each in found if each.offset >= 0}

    def replace_commits(self, group: str, commits: list[TopicPartition]) -> None:
        """Commit offsets for a group without joining it."""
        request = ConsumerGroupTopicPartitions(self.url.prefix + group, commits)
        try:
            with self._asking_coordinator() as admin:
                futures = admin.alter_consumer_group_offsets([request], request_timeout=TIMEOUT)
                errors = [
                    each.error for each in futures[request.group_id].result().topic_partitions
                ]
        except KafkaException as exception:
            errors = [exception.args[0]]
        error = next(filter(None, errors), None)
        if error is None:
            return
        if error.code() == KafkaError.UNKNOWN_MEMBER_ID:
            raise ConflictError(
                f"consumer group {group!r} has running consumers in Kafka; stop them first",
                reason="exists",
            )
        if error.code() in _REJECTIONS and all(errors):
            raise KafkaException(error)
        raise UncertainError(
            f"event.backend: {self.describe(error)}; the offsets of consumer group {group!r} may "
            "have been changed; try again",
            reason="connection_lost",
        )

    def delete_group(self, group: str) -> None:
        """Delete a group's offsets, if it has any."""
        name = self.url.prefix + group
        try:
            with self._asking_coordinator() as admin:
                admin.delete_consumer_groups([name], request_timeout=TIMEOUT)[name].result()
        except KafkaException as error:
            if error.args[0].code() == KafkaError.NON_EMPTY_GROUP:
                raise ConflictError(
                    f"consumer group {group!r} still has consumers; stop them before deleting the "
                    "group",
                    reason="exists",
                ) from None
            if error.args[0].code() != KafkaError.GROUP_ID_NOT_FOUND:
                raise

    # Clients.

    def producer_options(self) -> dict[str, Any]:
        return {**_PRODUCER_DEFAULTS, **self.url.options, "enable.idempotence": True}

    def consumer_options(self, group: str) -> dict[str, Any]:
        """Return the options for a consumer that commits explicitly, if at all."""
        return {
            **_CONSUMER_DEFAULTS,
            **self.url.options,
            "group.id": self.url.prefix + group,
            "message.max.bytes": FETCH_SIZE,  # It is for producers, but may not exceed a fetch.
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "enable.partition.eof": True,
            # These assignors are eager. With the cooperative one, a commit that races with a
            # rebalance costs the consumer all of its partitions (librdkafka issue 4059).
            "partition.assignment.strategy": "range,roundrobin",
        }

    @contextmanager
    def reading(self, offsets: dict[Partition, int]) -> Iterator[Consumer]:
        """Open a consumer that reads from the given offsets without joining a group."""
        consumer = Consumer(self.consumer_options("microos.reader") | {"fetch.wait.max.ms": 50})
        try:
            consumer.assign(
                [self.topic_partition(each, offset) for each, offset in offsets.items()]
            )
            yield consumer
        finally:
            consumer.close()


def _marked_prefixes(metadata: ClusterMetadata) -> list[str]:
    markers = [name for name in metadata.topics if name.endswith(PREFIX_MARKER)]
    return [name.removesuffix(PREFIX_MARKER) for name in markers]


def _is_legal_name(name: str) -> bool:
    return bool(LEGAL_TOPIC.fullmatch(name.removesuffix(DEAD_LETTER_SUFFIX)))


def _login_advice(error: KafkaError) -> str:
    """Return the remedy if an error proves that TLS or SASL is misconfigured.

    librdkafka uses the same two codes for a connection that breaks during a handshake, so only
    the text tells a rejection from a broker that is going down.
    """
    text = error.str()
    if "Disconn" in text or "Local: " in text:
        return ""
    if error.code() == KafkaError._AUTHENTICATION:
        return "check the URL's user name and password, and its option sasl.mechanism"
    if error.code() == KafkaError._SSL and any(
        phrase in text for phrase in ("certificate", "alert handshake failure", "version")
    ):
        return "check the URL's ssl options, and that the certificate is valid for this host name"
    return ""


def _relevance(error: KafkaError) -> int:
    """Rank connection errors by how much they explain."""
    if _login_advice(error):
        return 2
    return 0 if error.code() == KafkaError._ALL_BROKERS_DOWN else 1


def _requires_tls(server: str) -> bool:
    """Return whether a broker responds to plaintext with a TLS alert, which librdkafka hides."""
    address = urlsplit(f"//{server}")
    with suppress(OSError, ValueError):
        endpoint = address.hostname, address.port or 9092
        with socket.create_connection(endpoint, PING_STEP) as connection:
            connection.sendall(_API_VERSIONS_REQUEST)
            return connection.recv(len(_TLS_ALERT)) == _TLS_ALERT
    return False


def _count_brokers(metadata: ClusterMetadata) -> int:
    """Count the brokers that are up, and those that are down but hold a replica."""
    brokers = set(metadata.brokers)
    for topic in metadata.topics.values():
        for partition in topic.partitions.values():
            brokers.update(partition.replicas)
    return len(brokers)


def poll(consumer: Consumer, timeout: float) -> list[Any]:
    """Return the records that have arrived. `consume` alone would wait for a full batch."""
    first = consumer.poll(timeout)
    messages = [] if first is None else [first, *consumer.consume(limits.EVENTS_PENDING, 0)]
    # A reader never joins its group, so it needs no right to it. librdkafka looks it up anyway.
    denied = KafkaError.GROUP_AUTHORIZATION_FAILED
    return [each for each in messages if not (error := each.error()) or error.code() != denied]
