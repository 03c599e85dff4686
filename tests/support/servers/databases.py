"""Real database servers on loopback, each with its own data directory.

    with running("postgresql") as server:
        psycopg.connect(server.url)

Most tests use the `postgresql`, `mariadb`, `cassandra`, `opensearch` or `elasticsearch` fixture
instead, which provides the URL of a server shared by the whole test run.
`tests/support/servers/fetch` downloads the executables.
"""

import getpass
import json
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from tests.support.processes import eventually, free_port, suspend
from tests.support.servers.programs import SERVERS, missing, program
from tests.support.urls import open_url

HERE = Path(__file__).parent

TIMEOUT = 180.0
"""Seconds to wait for a server to start or stop. The slowest, Cassandra, takes 10 s when idle."""

USER, PASSWORD = "microos", "secret"
"""The administrator for PostgreSQL and MariaDB. Cassandra uses "cassandra" as both user name and
password, and OpenSearch and Elasticsearch need no credentials.
"""


class Server:
    """A server whose data survives restarts."""

    def __init__(
        self,
        url: str,
        command: Sequence[str | Path],
        check: Callable[[], object],
        folder: Path,
        stop: signal.Signals = signal.SIGTERM,
    ) -> None:
        self.url = url
        self.process: subprocess.Popen[bytes]
        self.command = [*command]
        self._check = check
        self._log = folder / "log"
        self._stop = stop

    def start(self) -> None:
        """Start the server, and wait until clients can connect."""
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)
        eventually(self._accepts_connections, f"{self.url} accepts connections", timeout=TIMEOUT)

    def _accepts_connections(self) -> bool:
        if self.process.poll() is not None:
            log = self._log.read_text(errors="replace")
            raise AssertionError(f"{self.url} has exited: {log[-4000:]}")
        try:
            self._check()
        except Exception:  # Each driver has its own errors.
            return False
        return True

    def stop(self) -> None:
        """Stop the server, dropping its connections."""
        self.process.send_signal(self._stop)
        self.process.wait(TIMEOUT)

    def kill(self) -> None:
        """Crash the server and its child processes with SIGKILL."""
        pid = self.process.pid
        suspend(pid)  # Keep it from forking.
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            os.kill(int(child), signal.SIGKILL)
        self.process.kill()
        self.process.wait(TIMEOUT)


@contextmanager
def hung(server: Server) -> Iterator[None]:
    """Suspend a server and its child processes, which keep their connections."""
    pid = server.process.pid
    suspend(pid)
    children = [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]
    try:
        for child in children:
            suspend(child)
        yield
    finally:
        for each in (*children, pid):
            os.kill(each, signal.SIGCONT)


@contextmanager
def running(name: str, *options: str) -> Iterator[Server]:
    """Run a new server of one of the kinds in `DATABASES`, with more command-line options."""
    with TemporaryDirectory(prefix=f"microos-{name}-") as folder:
        server = DATABASES[name](Path(folder), free_port())
        server.command += options
        try:
            server.start()
            yield server
        finally:
            server.stop()


UNPRIVILEGED = """
    setpriv --reuid=nobody --clear-groups --inh-caps=+dac_override --ambient-caps=+dac_override
"""
"""A command prefix for PostgreSQL, which won't run as root. The unprivileged user may read any
file, because the project and data directories might not be world-readable.
"""


def postgresql(folder: Path, port: int, *initdb_options: str) -> Server:
    from psycopg import connect

    postgres = program("postgres")
    prefix: list[str | Path] = [*UNPRIVILEGED.split()] if os.geteuid() == 0 else []
    (folder / "password").write_text(PASSWORD)
    command = [*prefix, postgres.with_name("initdb"), folder / "data", "--no-sync"]
    command += [f"--username={USER}", f"--pwfile={folder}/password", "--auth=scram-sha-256"]
    command += ["--encoding=UTF8", "--locale=C", *initdb_options]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)

    url = f"postgresql://{USER}:{PASSWORD}@127.0.0.1:{port}/postgres"
    command = [*prefix, postgres, "-D", folder / "data", "-h", "127.0.0.1", "-p", str(port)]
    command += ["-F", "-k", ""]  # Disable fsync and Unix sockets.
    return Server(url, command, lambda: connect(url).close(), folder, signal.SIGINT)


UNUSUAL_POSTGRESQL_SETTINGS = {
    "timezone": "Australia/Lord_Howe",  # Its daylight saving time is half an hour.
    "default_transaction_isolation": "serializable",
    "synchronous_commit": "off",
    "client_min_messages": "error",
    "datestyle": "SQL, DMY",
    "intervalstyle": "sql_standard",
    "extra_float_digits": "-3",
    "bytea_output": "escape",
    "standard_conforming_strings": "off",
    "array_nulls": "off",
    "transform_null_equals": "on",
    "quote_all_identifiers": "on",
    "search_path": "absent, public",
}


def unusual_postgresql(folder: Path, port: int) -> Server:
    """Return a server whose settings must change no result. In Danish, "aa" sorts after "z"."""
    server = postgresql(folder, port, "--locale-provider=icu", "--icu-locale=da-DK")
    server.command += [f"--{name}={value}" for name, value in UNUSUAL_POSTGRESQL_SETTINGS.items()]
    return server


@contextmanager
def running_standby(primary: Server) -> Iterator[Server]:
    """Run a streaming replica of a PostgreSQL server, which `SELECT pg_promote()` takes over."""
    from psycopg import connect

    with TemporaryDirectory(prefix="microos-standby-") as name:
        folder, port, postgres = Path(name), free_port(), program("postgres")
        prefix = UNPRIVILEGED.split() if os.geteuid() == 0 else []
        command: list[str | Path] = [*prefix, postgres.with_name("pg_basebackup"), "--no-sync"]
        command += ["-d", primary.url, "-D", folder / "data", "-R", "--checkpoint=fast"]
        subprocess.run(command, check=True)

        url = primary.url.replace(f":{urlsplit(primary.url).port}/", f":{port}/")
        command = [*prefix, postgres, "-D", folder / "data", "-h", "127.0.0.1", "-p", str(port)]
        command += ["-F", "-k", "", "--wal-retrieve-retry-interval=100ms"]
        server = Server(url, command, lambda: connect(url).close(), folder, signal.SIGINT)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@contextmanager
def running_pgbouncer(database: str, *settings: str) -> Iterator[Server]:
    """Run PgBouncer in transaction mode, in front of the PostgreSQL server with this URL.

    Args:
        settings: More lines for its configuration, such as `default_pool_size = 1`.
    """
    from psycopg import connect

    with TemporaryDirectory(prefix="microos-pgbouncer-") as name:
        folder, port, direct = Path(name), free_port(), urlsplit(database)
        (folder / "users").write_text(f'"{direct.username}" "{direct.password}"\n')
        lines = [
            *("[databases]", f"* = host={direct.hostname} port={direct.port}", "[pgbouncer]"),
            *("listen_addr = 127.0.0.1", f"listen_port = {port}", "unix_socket_dir ="),
            *("auth_type = scram-sha-256", f"auth_file = {folder}/users"),
            *("pool_mode = transaction", *settings),
        ]
        (folder / "pgbouncer.ini").write_text("\n".join([*lines, ""]))
        prefix = UNPRIVILEGED.split() if os.geteuid() == 0 else []
        command: list[str | Path] = [*prefix, program("pgbouncer"), folder / "pgbouncer.ini"]
        url = database.replace(f":{direct.port}/", f":{port}/")
        server = Server(url, command, lambda: connect(url).close(), folder, signal.SIGKILL)
        try:
            server.start()
            yield server
        finally:
            server.stop()


def mariadb(folder: Path, port: int, *initial_options: str) -> Server:
    from pymysql import connect

    mariadbd = program("mariadbd")
    share = mariadbd.parents[1] / "share/mysql"
    command: list[str | Path] = [
        mariadbd,
        "--no-defaults",
        f"--datadir={folder}/data",
        f"--user={getpass.getuser()}",
    ]
    command += [f"--lc-messages-dir={share}", f"--character-sets-dir={share}/charsets"]
    command += ["--innodb-flush-log-at-trx-commit=2"]  # Survives a crash, without fsync.
    command += initial_options
    (folder / "data").mkdir()
    scripts = ("system_tables", "performance_tables", "system_tables_data")
    statements = [
        *("CREATE DATABASE mysql;", "CREATE DATABASE test;", "USE mysql;"),
        *((share / f"mysql_{script}.sql").read_text() for script in scripts),
        *("FLUSH PRIVILEGES;", f"CREATE USER {USER} IDENTIFIED BY '{PASSWORD}';"),
        f"GRANT ALL ON *.* TO {USER} WITH GRANT OPTION;\n",
    ]
    subprocess.run(
        [*command, "--bootstrap"],
        input="\n".join(statements),
        text=True,
        capture_output=True,
        check=True,
    )

    command += ["--bind-address=127.0.0.1", f"--port={port}", f"--socket={folder}/socket"]
    url = f"mysql://{USER}:{PASSWORD}@127.0.0.1:{port}/test"

    def check() -> None:
        connect(host="127.0.0.1", port=port, user=USER, password=PASSWORD).close()

    return Server(url, command, check, folder)


UNUSUAL_MARIADB_SETTINGS = {
    "default-time-zone": "-09:30",
    "skip-character-set-client-handshake": "1",
    "transaction-isolation": "SERIALIZABLE",
    "autocommit": "0",
    "completion-type": "CHAIN",
    "sql-mode": "ORACLE,EMPTY_STRING_IS_NULL,NO_BACKSLASH_ESCAPES,PAD_CHAR_TO_FULL_LENGTH",
    "sql-safe-updates": "1",
    "max-join-size": "10",
    "max-sort-length": "64",
    "div-precision-increment": "0",
    "default-storage-engine": "MyISAM",
    "innodb-default-row-format": "compact",
}


def unusual_mariadb(folder: Path, port: int) -> Server:
    """Return a server whose settings must change no result."""
    initial = ("--lower-case-table-names=1", "--character-set-server=latin1")
    server = mariadb(folder, port, *initial, "--collation-server=latin1_danish_ci")
    (folder / "init.sql").write_text("SET GLOBAL sql_select_limit = 3, sql_auto_is_null = 1;\n")
    server.command += [f"--{name}={value}" for name, value in UNUSUAL_MARIADB_SETTINGS.items()]
    server.command += [f"--init-file={folder}/init.sql"]
    return server


JVM_OPTIONS = (
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-XX:-UsePerfData",
    "-XX:MetaspaceSize=256m",  # Loading classes would otherwise cause several full collections.
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
)
"""Options that make a server start with less CPU time, which is most of what it uses in a test."""


def java(name: str, memory: int) -> list[str | Path]:
    """Return the `java` command prefix with a server's libraries on the class path."""
    if not (SERVERS / name).exists():
        missing(name)
    return [program("java"), f"-Xmx{memory}m", *JVM_OPTIONS, "-cp", f"{SERVERS}/{name}/*"]


def cassandra(folder: Path, port: int) -> Server:
    from cassandra.auth import PlainTextAuthProvider
    from cassandra.cluster import Cluster

    storage = free_port()
    seeds = {"class_name": "org.apache.cassandra.locator.SimpleSeedProvider"}
    settings = {
        "cluster_name": "microos",
        "authenticator": "PasswordAuthenticator",
        "credentials_validity": "0ms",
        "partitioner": "org.apache.cassandra.dht.Murmur3Partitioner",
        "endpoint_snitch": "SimpleSnitch",
        "commitlog_sync": "periodic",
        "commitlog_sync_period": "10s",
        "listen_address": "127.0.0.1",
        "rpc_address": "127.0.0.1",
        "native_transport_port": port,
        "storage_port": storage,
        "num_tokens": 1,
        "seed_provider": [{**seeds, "parameters": [{"seeds": f"127.0.0.1:{storage}"}]}],
    }
    (folder / "cassandra.yaml").write_text(json.dumps(settings))  # JSON is YAML.
    _, *options = java("cassandra", 512)
    if not (SERVERS / "openjdk").exists():
        missing("openjdk")
    command = [SERVERS / "openjdk/bin/java", *options, f"@{HERE}/cassandra.options"]
    command += [f"-Dcassandra.config=file://{folder}/cassandra.yaml"]
    command += [f"-Dcassandra.storagedir={folder}"]
    command += ["org.apache.cassandra.service.CassandraDaemon"]

    def check() -> None:
        socket.create_connection(("127.0.0.1", port)).close()
        login = PlainTextAuthProvider("cassandra", "cassandra")
        with Cluster(["127.0.0.1"], port=port, auth_provider=login) as cluster:
            replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}"
            cluster.connect().execute(
                f"CREATE KEYSPACE IF NOT EXISTS test WITH replication = {replication}"
            )

    return Server(f"cassandra://cassandra:cassandra@127.0.0.1:{port}/test", command, check, folder)


def opensearch(folder: Path, port: int) -> Server:
    command = [*java("opensearch", 512), HERE / "OpenSearch.java"]
    return _search_engine("opensearch", command, folder, port)


def elasticsearch(folder: Path, port: int) -> Server:
    *command, _ = java("elasticsearch", 512)
    # The HTTP transport must be a module, whose libraries may not be on the class path as well.
    module = folder / "modules/transport-netty4"
    module.mkdir(parents=True)
    libraries = []
    for library in (SERVERS / "elasticsearch").iterdir():
        if "netty" in library.name:
            (module / library.name).symlink_to(library)
        else:
            libraries.append(str(library))
    version = next(module.glob("transport-netty4-*")).stem.rpartition("-")[2]
    (module / "plugin-descriptor.properties").write_text(
        f"name={module.name}\ndescription=HTTP\nversion={version}\n"
        f"elasticsearch.version={version}\njava.version=25\n"
        "classname=org.elasticsearch.transport.netty4.Netty4Plugin\n"
    )
    command += [os.pathsep.join(libraries), HERE / "Elasticsearch.java"]
    return _search_engine("elasticsearch", command, folder, port)


def _search_engine(scheme: str, command: list[str | Path], folder: Path, port: int) -> Server:
    settings = {
        "path.home": folder,
        "node.name": scheme,
        "network.host": "127.0.0.1",
        "http.port": port,
        "transport.port": free_port(),
        "discovery.type": "single-node",
        "cluster.routing.allocation.disk.threshold_enabled": "false",
    }
    command += [f"{name}={value}" for name, value in settings.items()]
    health = f"http://127.0.0.1:{port}/_cluster/health?wait_for_status=yellow&timeout=30s"

    def check() -> None:
        with open_url(health, timeout=30.0) as response:
            response.read()

    return Server(f"{scheme}://127.0.0.1:{port}", command, check, folder)


DATABASES = {
    function.__name__: function
    for function in (
        postgresql,
        unusual_postgresql,
        mariadb,
        unusual_mariadb,
        cassandra,
        opensearch,
        elasticsearch,
    )
}
