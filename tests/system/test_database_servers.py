"""Each server stores a row that its driver reads again."""

from urllib.parse import urlsplit

import psycopg
import pymysql
from cassandra.auth import PlainTextAuthProvider
from cassandra.cluster import Cluster
from opensearchpy import OpenSearch


def test_postgresql_stores_a_row(postgresql: str) -> None:
    with psycopg.connect(postgresql) as connection:
        connection.execute("CREATE TABLE parts (id text PRIMARY KEY, size int)")
        connection.execute("INSERT INTO parts VALUES (%s, %s)", ("Mutter ½″", 8))
        assert connection.execute("SELECT * FROM parts").fetchall() == [("Mutter ½″", 8)]


def test_mariadb_stores_a_row(mariadb: str) -> None:
    url = urlsplit(mariadb)
    with (
        pymysql.connect(
            host=url.hostname,
            port=url.port or 0,
            user=url.username,
            password=url.password or "",
            database=url.path.strip("/"),
        ) as connection,
        connection.cursor() as cursor,
    ):
        cursor.execute("CREATE TABLE parts (id varchar(20) PRIMARY KEY, size int) CHARSET utf8mb4")
        cursor.execute("INSERT INTO parts VALUES (%s, %s)", ("Mutter ½″", 8))
        cursor.execute("SELECT * FROM parts")
        assert cursor.fetchall() == (("Mutter ½″", 8),)


def test_cassandra_stores_a_row(cassandra: str) -> None:
    url = urlsplit(cassandra)
    login = PlainTextAuthProvider(url.username, url.password)
    with Cluster([url.hostname], port=url.port, auth_provider=login) as cluster:
        session = cluster.connect(url.path.strip("/"))
        session.execute("CREATE TABLE parts (id text PRIMARY KEY, size int)")
        create = session.prepare("INSERT INTO parts (id, size) VALUES (?, ?) IF NOT EXISTS")
        created = [session.execute(create, ("Mutter ½″", 8)).was_applied for _ in range(2)]
        assert created == [True, False]
        assert list(session.execute("SELECT * FROM parts")) == [("Mutter ½″", 8)]


def test_opensearch_stores_a_document(opensearch: str) -> None:
    with OpenSearch(opensearch.replace("opensearch://", "http://")) as client:
        client.index(index="parts", body={"size": 8}, id="Mutter ½″", refresh=True)
        found = client.search(index="parts", body={"query": {"term": {"size": 8}}})
        assert [hit["_id"] for hit in found["hits"]["hits"]] == ["Mutter ½″"]
