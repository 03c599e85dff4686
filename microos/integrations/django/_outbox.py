"""Writes tasks and events to the outbox table, in the transactions of Django's ORM.

    `Outbox` builds the rows ─▶ Django's connection inserts them ─▶ the relay of `db/_outbox/`

Web servers and workers elect the relay as they start. Commands and the child processes of tasks
only add rows and look for them, because they may exit at any moment, and there may be many of them.

A test run has no outbox. `TestCase` never commits, and no second connection can reach an in-memory
database. Elsewhere, the relay's connections would keep Django from dropping the test database, or
lead to the real one if the run has no test database.
"""

from functools import cache, partial
from typing import Any

from django.apps import apps
from django.db import DatabaseError

from microos._kernel.execution.current_node import lazy_nodes, lazy_substitutes
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.internals import features_of
from microos._node.node import Node
from microos.db._orm_outbox import OrmOutbox, open_for_lookups
from microos.integrations._frameworks import logger, process_node
from microos.integrations.django._project import APP, outbox_alias
from microos.integrations.django._relay import is_about_missing_table, missing_table, url_and_table
from microos.integrations.django._transactions import on_commit_of_all, open_transactions

_latest: dict[Node, OrmOutbox] = {}
"""The outbox of the node that was used last. A fork, for example, has another node."""


def project_outbox() -> OrmOutbox | None:
    """Return the outbox of this process's node, or None if there is none, as in a test run."""
    alias = outbox_alias()
    if alias is None:
        return None
    node = opened_node()
    outbox = _latest.get(node)
    if outbox is None:
        project_node = apps.get_app_config("microos").node
        if project_node._is_test():
            return None
        is_server = project_node._is_serving or project_node._is_replaced()
        relays = is_server and not lazy_substitutes
        url, table = url_and_table(alias)
        opening = OrmOutbox.open(node.db, url, table, partial(_add_rows, alias), relays=relays)
        outbox = front_ends_of(node).threads.run(opening)
        _latest.clear()
        _latest[node] = outbox
    return outbox


async def open_in_child(node: Node) -> None:
    """Let the handles in a task's child process find the tasks that are in the outbox."""
    alias = outbox_alias() if apps.is_installed(APP) else None
    if alias is None or apps.get_app_config("microos").node._is_test():
        return
    # Importing SQLAlchemy takes a while, so keep it off the event loop.
    url, table = await features_of(node).kernel.runtime.work(partial(url_and_table, alias))
    await open_for_lookups(node.db, url, table)


def opened_node() -> Node:
    """Return the node behind `process_node`, which may be lazy and is always a proxy."""
    node = process_node()
    opened: Node = handle_of(lazy_nodes[node](node) if node in lazy_nodes else node)
    return opened


def _add_rows(alias: str, rows: list[dict[str, Any]]) -> None:
    """Add rows to the calling thread's transaction, or commit them if it has none."""
    others = open_transactions() - {alias}
    if not others:
        _insert(alias, rows)
        return
    # Two databases can't commit together. If ours went first, the task could run before its data
    # exists, or although that is rolled back. So we wait, and accept the gap.
    _warn_of_other_database(min(others), alias)
    on_commit_of_all(partial(_insert, alias, rows))


def _insert(alias: str, rows: list[dict[str, Any]]) -> None:
    model = apps.get_model("microos", "OutboxEntry")
    try:
        model.objects.using(alias).bulk_create([model(**row) for row in rows])
    except DatabaseError as error:
        if not is_about_missing_table(error):
            raise
        raise missing_table(alias) from error


@cache  # Once is enough.
def _warn_of_other_database(other: str, alias: str) -> None:
    logger.warning(
        "a task or an event was added during a transaction on the database %r, but the outbox is "
        "in %r, so it is only stored after the commit, and a crash in between would lose it",
        other,
        alias,
    )
