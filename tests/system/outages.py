"""The setup that the tests of outages and of interrupted writes share."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Literal
from urllib.parse import urlsplit

import pytest
import sqlalchemy as sa

from microos import blocking
from microos.router import Policy
from tests.support.app import PATIENCE, SETTINGS
from tests.support.servers.databases import Server
from tests.support.servers.tcp_proxy import TcpProxy


def needs(name: str) -> Any:
    """Return the parameter for a server, which runs in the worker that shares it, if any does."""
    marks = [] if name == "sqlite" else [pytest.mark.srv]
    if name in ("cassandra", "opensearch", "elasticsearch", "kafka"):
        group = "kafka_server" if name == "kafka" else name
        marks += [pytest.mark.java, pytest.mark.xdist_group(group)]
    return pytest.param(name, marks=marks)


def kind_of(url: str) -> Literal["bucket", "topic", "table"]:
    # PostgreSQL can hold buckets or tables, so these tests use its shorter scheme for buckets.
    if url.startswith(("redis", "memcached", "postgres:")):
        return "bucket"
    return "topic" if url.startswith("kafka") else "table"


@contextmanager
def node_on(url: str) -> Iterator[blocking.Node]:
    """Open a node that keeps its buckets, its events or the database "shop" on a server."""
    settings = SETTINGS
    if kind_of(url) == "bucket":
        settings = settings.replace(kv={"backend": url})
    elif kind_of(url) == "topic":
        settings = settings.replace(event={"backend": url})
    with blocking.open(settings=settings) as node:
        node.wait_ready(PATIENCE)
        if kind_of(url) == "table":
            node.db.serve("shop", url)
            # An open circuit would hide the adapter's errors.
            node.router.apply("db.shop.*", Policy(breaker=None))
        yield node


def execute(server: Server, statement: str) -> Any:
    """Run a SQL statement as the administrator, and return its first value."""
    url = server.url.replace("mysql:", "mysql+pymysql:")
    url = url.replace("postgresql:", "postgresql+psycopg:")
    engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        result = connection.exec_driver_sql(statement)
        return result.scalar() if result.returns_rows else None


def port_of(server: Server) -> int:
    return urlsplit(server.url).port or 0


@contextmanager
def proxied(server: Server) -> Iterator[tuple[TcpProxy, str]]:
    """Yield a proxy, and the server's URL through that proxy."""
    proxy = TcpProxy(port_of(server))
    try:
        yield proxy, server.url.replace(f":{port_of(server)}", f":{proxy.port}")
    finally:
        proxy.stop()


@contextmanager
def unreachable(proxy: TcpProxy) -> Iterator[None]:
    """Refuse connections, as a killed server does, but without a slow restart."""
    proxy.stop()
    try:
        yield
    finally:
        proxy.start()
