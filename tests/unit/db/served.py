"""A node that serves a table, and an administrator's access to its database."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest

import microos
from microos.db import Table
from microos.db._backends.sql import SQLBackend
from tests.support.shared_database import cursor_of

SERVERS = [pytest.param(name, marks=pytest.mark.srv) for name in ("postgresql", "mariadb")]


@asynccontextmanager
async def serving(url: str) -> AsyncIterator[tuple[microos.Node, Table[int]]]:
    async with microos.open() as node:
        await node.wait_ready()
        await node.db.serve("shop", url)
        yield node, node.db.table("stock", int, database="shop")


def execute(url: str, statement: str) -> Any:
    with closing(SQLBackend(url, 1)) as backend, cursor_of(backend) as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


async def value_of(stock: Table[int]) -> int | None:
    record = await stock.read("book")
    return None if record is None else record.value
