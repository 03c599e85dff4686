"""Real Kafka brokers on loopback, in KRaft mode.

Most tests use the `kafka` fixture, which provides a URL with a topic prefix of its own on a broker
that the whole test run shares. The `kafka_server` fixture provides that broker.
`running_secure_kafka` runs three brokers that require TLS and SCRAM.
"""

import signal
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any
from urllib.parse import quote
from uuid import uuid4

from tests.support.processes import free_port
from tests.support.servers.databases import USER, Server, java

if TYPE_CHECKING:
    from confluent_kafka.admin import AdminClient

CLIENT_OPTIONS = "partitions=4&heartbeat.interval.ms=100"

SCRAM_PASSWORD = "p@ss/w0rd?&%"
"""The password of `USER` on the secure brokers. A URL has to escape it."""

_SETTINGS = {
    "process.roles": "broker,controller",
    "controller.listener.names": "CONTROLLER",
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
    "log.cleaner.dedupe.buffer.size": 2 << 20,
    "log.index.size.max.bytes": 1 << 16,
    "auto.create.topics.enable": "false",
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
    "group.initial.rebalance.delay.ms": 0,
    "group.min.session.timeout.ms": 1000,
    # A crashed broker keeps its partitions, and can't register again, until its session expires.
    "broker.session.timeout.ms": 3000,
    "broker.heartbeat.interval.ms": 300,
}

_ACL_SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
}
"""These let a test deny access to its own topics."""


def _free_address() -> str:
    return f"127.0.0.1:{free_port()}"


class KafkaServer(Server):
    """A broker that is also a controller. `stop` kills it with SIGKILL.

    Args:
        number: Its node ID, which is its index in `controllers`.
        controllers: The controller address of each broker in the cluster.
        secure_address: The address of a second listener, with SASL over TLS.
    """

    def __init__(
        self,
        folder: Path,
        number: int,
        controllers: Sequence[str],
        secure_address: str = "",
        settings: Mapping[str, object] = {},
    ) -> None:
        self.address = _free_address()
        listeners = f"PLAINTEXT://{self.address}"
        if secure_address:
            listeners += f",SASL_SSL://{secure_address}"
        voters = [f"{voter}@{address}" for voter, address in enumerate(controllers)]
        properties = {
            **_SETTINGS,
            "node.id": number,
            "controller.quorum.voters": ",".join(voters),
            "listeners": f"{listeners},CONTROLLER://{controllers[number]}",
            "advertised.listeners": listeners,
            "log.dirs": folder / "data",
            "offsets.topic.replication.factor": len(controllers),
            **settings,
        }
        folder.mkdir(exist_ok=True)
        self._file = folder / "server.properties"
        self._file.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
        self._java = [*java("kafka", 384), "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
        command = [*self._java, "kafka.Kafka", self._file]
        super().__init__(f"kafka://{self.address}", command, self._list, folder, signal.SIGKILL)

    def format(self, *options: str) -> None:
        """Create the data directory, which the first start needs."""
        command = [*self._java, "kafka.tools.StorageTool", "format", "-c", self._file]
        command += ["--cluster-id", "A" * 21 + "w", *options]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)

    @property
    def is_running(self) -> bool:
        return hasattr(self, "process") and self.process.poll() is None

    def admin(self) -> AdminClient:
        """Return a new client, which knows nothing about earlier failures."""
        from confluent_kafka.admin import AdminClient

        options: dict[str, Any] = {"bootstrap.servers": self.address, "log_level": 0}
        return AdminClient(options)

    def _list(self) -> None:
        host, _, port = self.address.partition(":")
        socket.create_connection((host, int(port))).close()
        assert self.admin().list_topics(timeout=5.0).brokers

    def new_url(self) -> str:
        """Return a URL under which no topics or consumer groups exist yet."""
        return f"{self.url}?{CLIENT_OPTIONS}&prefix={uuid4().hex[:8]}."


@contextmanager
def running_kafka() -> Iterator[KafkaServer]:
    """Run a new cluster of one broker, without TLS or authentication."""
    with TemporaryDirectory(prefix="microos-kafka-") as folder:
        server = KafkaServer(Path(folder), 0, [_free_address()], settings=_ACL_SETTINGS)
        server.format()
        try:
            server.start()
            yield server
        finally:
            server.stop()


def make_certificate(path: Path, *options: str | Path) -> Path:
    """Write a certificate, which is self-signed by default, and its key next to it."""
    command: list[str | Path] = ["openssl", "req", "-x509", "-nodes", "-subj", f"/CN={path.stem}"]
    command += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]
    command += ["-out", path, "-keyout", path.with_suffix(".key"), *options]
    subprocess.run(command, capture_output=True, check=True)
    return path


class SecureKafka:
    """Three brokers whose `addresses` require SCRAM-SHA-512, over TLS with a private CA.

    The certificate is valid for 127.0.0.1 only. The brokers keep Kafka's defaults for new topics,
    which are one replica and `min.insync.replicas=1`.
    """

    def __init__(self, folder: Path) -> None:
        self.authority = make_certificate(folder / "authority.pem")
        certificate = make_certificate(
            folder / "broker.pem",
            *("-CA", self.authority, "-CAkey", self.authority.with_suffix(".key")),
            *("-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"),
        )
        keystore = folder / "keystore.pem"
        keystore.write_text(certificate.with_suffix(".key").read_text() + certificate.read_text())
        settings = {
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": keystore,
            "sasl.enabled.mechanisms": "SCRAM-SHA-512",
            "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": (
                "org.apache.kafka.common.security.scram.ScramLoginModule required;"
            ),
        }
        self.addresses = [_free_address() for _ in range(3)]
        controllers = [_free_address() for _ in range(3)]
        self.brokers = [
            KafkaServer(folder / str(number), number, controllers, address, settings)
            for number, address in enumerate(self.addresses)
        ]

    def format(self) -> None:
        user = f"SCRAM-SHA-512=[name={USER},password={SCRAM_PASSWORD}]"
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda broker: broker.format("--add-scram", user), self.brokers))

    def start(self) -> None:
        """Start the brokers that aren't running. They wait for each other to form a quorum."""
        stopped = [broker for broker in self.brokers if not broker.is_running]
        with ThreadPoolExecutor() as pool:
            list(pool.map(KafkaServer.start, stopped))

    def stop(self) -> None:
        for broker in self.brokers:
            if broker.is_running:
                broker.stop()

    def admin(self) -> AdminClient:
        """Return a new client of a running broker."""
        return next(broker for broker in self.brokers if broker.is_running).admin()

    def url(self, prefix: str) -> str:
        """Return a URL of the form that docs/packages/event.md shows."""
        login = f"{USER}:{quote(SCRAM_PASSWORD, safe='')}"
        security = f"sasl.mechanism=SCRAM-SHA-512&ssl.ca.location={self.authority}"
        servers = ",".join(self.addresses)
        return f"kafkas://{login}@{servers}?{security}&{CLIENT_OPTIONS}&prefix={prefix}"


@contextmanager
def running_secure_kafka() -> Iterator[SecureKafka]:
    """Run a new cluster of three brokers."""
    with ExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory(prefix="microos-kafka-"))
        cluster = SecureKafka(Path(folder))
        stack.callback(cluster.stop)
        cluster.format()
        cluster.start()
        yield cluster
