"""A database served by `microos-node --db` and used by an application and by `microos db`."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from microos import blocking
from microos.settings import Settings
from tests.support.processes import TIMEOUT, Processes, eventually, persistently

pytestmark = [pytest.mark.proc, pytest.mark.slow]


@dataclass
class Order:
    customer: str
    total: int


def test_an_application_and_the_command_line_use_the_same_records(tmp_path: Path) -> None:
    with Processes(tmp_path) as nodes:
        nodes.form(1, "--db", f"shop=sqlite:///{tmp_path}/shop.db")
        address, cluster = nodes.seeds[0], nodes.cluster

        def microos(*arguments: str) -> subprocess.CompletedProcess[str]:
            command = Path(sys.executable).with_name("microos")
            options = ("--node", address, "--cluster", cluster)
            return subprocess.run(
                [command, "db", *arguments, *options],
                capture_output=True,
                text=True,
                timeout=TIMEOUT,
                check=False,
            )

        def output(*arguments: str) -> str:
            ended = microos(*arguments)
            assert (ended.returncode, ended.stderr) == (0, "")
            return ended.stdout

        settings = Settings.local(cluster=cluster)
        with blocking.open(seeds=[address], settings=settings, client=True) as node:
            orders = node.db.table("orders", Order, database="shop")
            persistently(lambda: orders.put("o-1", Order("ann", 12)), "the record is written")
            assert "passing" in output("list")
            put = output("put", "shop", "orders", "o-2", '{"customer": "bob", "total": 5}')
            assert put.startswith("orders o-2 is at version ")
            assert json.loads(output("read", "shop", "orders", "o-1")) == {
                "customer": "ann",
                "total": 12,
            }
            found = output("search", "shop", "orders", "total__gt=1", "--order-by", "total")
            assert [line.split()[0] for line in found.splitlines()] == ["o-2", "o-1"]
            assert "customer:text total:integer" in output("list", "shop")
            assert [value.customer for _, value in orders.scan(customer__prefix="b")] == ["bob"]
            page = orders.search(customer="bob")
            assert [record.value for record in page] == [Order("bob", 5)]

        wrong = microos("search", "shop", "orders", "total=x")
        assert wrong.returncode == 5
        assert "cannot compare integer field 'total' with a value of type str" in wrong.stderr

        with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
            connection.execute("DROP TABLE orders")
        accept = ("deregister", "shop", "--table", "orders")
        assert " ".join(accept) in " ".join(microos("count", "shop", "orders").stderr.split())
        assert output(*accept, "--yes") == "table orders of database shop deregistered\n"
        assert "does not exist" in microos("count", "shop", "orders").stderr
        eventually(lambda: nodes.all[0].terminate() == 0, "the node has stopped")


def test_a_wrong_password_stops_the_daemon(tmp_path: Path, postgresql: str) -> None:
    with Processes(tmp_path) as nodes:
        (node,) = nodes.make(1, "--db", f"shop={postgresql.replace(':secret@', ':hidden@')}")
        node.start()
        assert node.wait() == 2
        assert "--db shop: " in node.log_text()
        assert "password authentication failed" in node.log_text()
        assert "hidden" not in node.log_text()


def test_an_invalid_url_is_reported_without_its_password(tmp_path: Path) -> None:
    with Processes(tmp_path) as nodes:
        (node,) = nodes.make(1, "--db", "shop=oracle://ann:hidden@10.0.0.5/shop")
        node.start()
        assert node.wait() == 2
        assert "--db shop: unsupported database URL scheme" in node.log_text()
        assert "hidden" not in node.log_text()
