"""A real Kafka broker on loopback, in KRaft mode.

Most tests use the `kafka` fixture, which provides a URL with a topic prefix of its own on a broker
that the whole test run shares. The `kafka_server` fixture provides that broker.
"""

from __future__ import annotations

import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

from tests.proc.processes import free_port
from tests.servers.databases import PASSWORD, USER, Server, java

CLIENT_OPTIONS = "partitions=4&heartbeat.interval.ms=100"


class KafkaServer(Server):
    """A broker with a plaintext listener at `address`, and one for SASL PLAIN at `sasl_address`."""

    def __init__(self, folder: Path) -> None:
        self.address, self.sasl_address, controller = (f"127.0.0.1:{free_port()}" for _ in range(3))
        login = "org.apache.kafka.common.security.plain.PlainLoginModule"
        listeners = f"PLAINTEXT://{self.address},SASL_PLAINTEXT://{self.sasl_address}"
        settings = {
            "process.roles": "broker,controller",
            "node.id": 1,
            "controller.quorum.voters": f"1@{controller}",
            "controller.listener.names": "CONTROLLER",
            "listeners": f"{listeners},CONTROLLER://{controller}",
            "advertised.listeners": listeners,
            "listener.security.protocol.map": (
                "PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT"
            ),
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.sasl_plaintext.plain.sasl.jaas.config": (
                f'{login} required user_{USER}="{PASSWORD}";'
            ),
            "log.dirs": folder / "data",
            "log.cleaner.dedupe.buffer.size": 2 << 20,
            "log.index.size.max.bytes": 1 << 16,
            "auto.create.topics.enable": "false",
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 1,
            "group.initial.rebalance.delay.ms": 0,
            "group.min.session.timeout.ms": 1000,
            # After a crash, the broker can't register again until its old session has expired.
            "broker.session.timeout.ms": 3000,
            "broker.heartbeat.interval.ms": 300,
        }
        file = folder / "server.properties"
        file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        prefix = [*java("kafka", 384), "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
        command = [*prefix, "kafka.tools.StorageTool", "format", "-c", file, "-t", "A" * 21 + "w"]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
        command = [*prefix, "kafka.Kafka", file]
        super().__init__(f"kafka://{self.address}", command, self._list, folder, signal.SIGKILL)

    def _list(self) -> None:
        from confluent_kafka.admin import AdminClient

        host, _, port = self.address.partition(":")
        socket.create_connection((host, int(port))).close()
        client = AdminClient({"bootstrap.servers": self.address, "log_level": 0})
        assert client.list_topics(timeout=5.0).brokers

    def new_url(self) -> str:
        """Return a URL under which no topics or consumer groups exist yet."""
        return f"{self.url}?{CLIENT_OPTIONS}&prefix={uuid4().hex[:8]}."


@contextmanager
def running_kafka() -> Iterator[KafkaServer]:
    """Run a new broker. Its `stop` method kills it with SIGKILL."""
    with TemporaryDirectory(prefix="microos-kafka-") as folder:
        server = KafkaServer(Path(folder))
        try:
            server.start()
            yield server
        finally:
            server.stop()
