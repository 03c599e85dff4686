"""Points the outbox's relay at the database that the setting `OUTBOX` names."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from microos._hosting.open import OpenNode
from microos._kernel.execution.portal.front_ends import AdapterFactory
from microos._node.node import Node
from microos.db._orm_outbox import open_for_lookups
from microos.errors import RejectedError


def url_and_table(alias: str) -> tuple[Any, Any]:
    """Return the arguments of `Databases.outbox`.

    Raises:
        ImportError: If SQLAlchemy isn't installed.
        ValueError: If the relay doesn't support the database.
    """
    from microos.db._backends.sql_connections import sa
    from microos.db._outbox.table import outbox_table
    from microos.integrations.django._database_url import database_url

    return database_url(connections[alias]), outbox_table(sa.MetaData())


def with_relay(open_node: OpenNode, alias: str) -> OpenNode:
    """Make a server's node relay the outbox. It fails to open if the table doesn't exist."""
    url, table = url_and_table(alias)

    @asynccontextmanager
    async def open_and_relay(make_adapter: AdapterFactory) -> AsyncIterator[Node]:
        async with open_node(make_adapter) as node:
            try:
                await node.db.outbox(url, table)
            except RejectedError as error:
                if not is_about_missing_table(error):
                    raise
                raise missing_table(alias) from error
            yield node

    return open_and_relay


def with_lookups(open_node: OpenNode, alias: str) -> OpenNode:
    """Let the handles of a command's node find the tasks in the outbox, without relaying it."""
    url, table = url_and_table(alias)

    @asynccontextmanager
    async def open_with_outbox(make_adapter: AdapterFactory) -> AsyncIterator[Node]:
        async with open_node(make_adapter) as node:
            await open_for_lookups(node.db, url, table)
            yield node

    return open_with_outbox


def is_about_missing_table(error: Exception) -> bool:
    """Return whether a query has failed because the migration hasn't been applied."""
    cause = error.__cause__  # This is the driver's exception, behind Django's as behind ours.
    code = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
    # These are the signs of PostgreSQL, MySQL and SQLite.
    return code == "42P01" or str(cause).startswith(("(1146,", "no such table"))


def missing_table(alias: str) -> ImproperlyConfigured:
    option = "" if alias == DEFAULT_DB_ALIAS else f" --database {alias}"
    return ImproperlyConfigured(
        f'MICROOS["OUTBOX"] is set, but the database {alias!r} has no outbox table; run '
        f"`python manage.py migrate microos{option}`"
    )
