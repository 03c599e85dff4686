"""Reports the rows that were left in the outbox table when the setting `OUTBOX` was turned off.

Nothing relays them, although their transactions have committed. The same goes for the old table if
the setting now names another database. We ask through Django, as SQLAlchemy may not be installed.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial

import trio
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, connections

from microos._hosting.open import OpenNode
from microos._kernel.execution.portal.front_ends import AdapterFactory
from microos._node.internals import features_of
from microos._node.node import Node
from microos.db._outbox.owners import OutboxProblem
from microos.integrations.django._project import outbox_alias

TABLE = "microos_event_outbox"

RECHECK_INTERVAL = 30.0
"""Seconds between checks of whether the rows are still there."""


def stranded_rows(alias: str) -> OutboxProblem | None:
    """Return the problem with a database's outbox table, if there is one. This blocks."""
    outbox = outbox_alias()
    if outbox is not None and _location(alias) == _location(outbox):
        return None
    try:
        # A connection of our own is in none of the application's transactions. It must not start
        # the pool, which a server's forks would inherit.
        with closing(connections.create_connection(alias)) as connection:
            given = connection.settings_dict
            if connection.vendor == "sqlite" and not os.path.exists(given["NAME"]):
                return None  # Connecting would create the file.
            options = {name: each for name, each in given["OPTIONS"].items() if name != "pool"}
            connection.settings_dict = {**given, "OPTIONS": options}
            with connection.cursor() as cursor:
                # Don't run a query that fails, because the server would log that on every start.
                if TABLE not in connection.introspection.table_names(cursor):
                    return None
                # The topic -1 marks the row that may name the table's owner.
                cursor.execute(f"SELECT 1 FROM {TABLE} WHERE topic <> -1 LIMIT 1")
                if cursor.fetchone() is None:
                    return None
    except Error, ImproperlyConfigured:
        return None  # The project has no such database, or will report its outage itself.
    return OutboxProblem(
        f'{TABLE} has tasks or events, but MICROOS["OUTBOX"] doesn\'t name the database {alias!r}',
        f'set MICROOS["OUTBOX"] to {alias!r} until they have been relayed, or delete the rows',
    )


def _location(alias: str) -> list[object]:
    given = connections.settings[alias]
    return [given[key] for key in ("HOST", "PORT", "NAME")]


def with_stranded_rows_report(open_node: OpenNode) -> OpenNode:
    """Make a server's node report the stranded rows of the default database to `doctor`.

    It leaves other databases to the system check, because it may have no business with them.
    """

    async def watch(node: Node) -> None:
        features = features_of(node)
        while True:
            problem = await trio.to_thread.run_sync(
                stranded_rows, DEFAULT_DB_ALIAS, abandon_on_cancel=True
            )
            features.outbox_owners.report(TABLE, problem)
            if problem is None:
                return
            await features.kernel.runtime.clock.sleep(RECHECK_INTERVAL)

    @asynccontextmanager
    async def open_and_watch(make_adapter: AdapterFactory) -> AsyncIterator[Node]:
        async with open_node(make_adapter) as node:
            features_of(node).kernel.tasks.spawn(partial(watch, node))
            yield node

    return open_and_watch
