"""Writes tasks and events to the outbox table, in the transactions of Django's ORM.

    `Outbox` builds the rows ─▶ Django's connection inserts them ─▶ the relay of `db/_outbox.py`

Web servers and workers elect the relay as they start. Commands and the child processes of tasks
only add rows, because they may exit at any moment, and there may be many of them.

A test run has no outbox. `TestCase` never commits, and no second connection can reach an in-memory
database. Elsewhere, the relay's connections would keep Django from dropping the test database, or
lead to the real one if the run has no test database.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

from django.apps import apps
from django.db import DatabaseError
from msgspec.structs import replace

from microos._base.values.secrets import add_marker
from microos._kernel.execution.current_node import lazy_nodes, lazy_substitutes
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.node import Node
from microos.db._session_outbox import Outbox, topic_handle
from microos.integrations._frameworks import logger, process_node
from microos.integrations.django._node import project_node
from microos.integrations.django._project import outbox_alias
from microos.integrations.django._relay import is_about_missing_table, missing_table, url_and_table
from microos.integrations.django._transactions import on_commit_of_all, open_transactions
from microos.task._tasks import build_request

_latest: dict[Node, Outbox] = {}
"""The outbox of the node that was used last. A fork, for example, has another node."""


class ProjectOutbox:
    """Adds tasks and events to the calling thread's transaction, if it has one."""

    def __init__(self, outbox: Outbox, alias: str) -> None:
        self._outbox = outbox
        self._alias = alias

    def enqueue(
        self,
        task: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        *,
        has_no_secrets: bool = False,
    ) -> str:
        """Like `Outbox.enqueue`.

        Args:
            has_no_secrets: Lets `details` show a stub's arguments while the task is in the table,
                where no worker's declaration can vouch for them.
        """
        request = build_request(self._outbox._tasks, task, arguments, keywords)
        if has_no_secrets:
            request = replace(request, arguments=add_marker(request.arguments, []))
        (id,) = self._outbox._insert_tasks(self, [request])
        return id

    def publish(
        self, topic: Any, value: Any, key: str, metadata: Mapping[str, str], content_type: str
    ) -> None:
        """Like `Outbox.publish`."""
        handle = topic_handle(self._outbox._events, topic)
        self._outbox._insert_event(self, handle, value, key, metadata, content_type)

    def execute(self, statement: object, rows: list[dict[str, Any]]) -> None:
        """Insert the rows that `Outbox` has built, in place of a SQLAlchemy connection."""
        others = open_transactions() - {self._alias}
        if not others:
            self._insert(rows)
            return
        # Two databases can't commit together. If ours went first, the task could run before its
        # data exists, or although that is rolled back. So we wait, and accept the gap.
        _warn_of_other_database(min(others), self._alias)
        on_commit_of_all(partial(self._insert, rows))

    def _insert(self, rows: list[dict[str, Any]]) -> None:
        model = apps.get_model("microos", "OutboxEntry")
        try:
            model.objects.using(self._alias).bulk_create([model(**row) for row in rows])
        except DatabaseError as error:
            if not is_about_missing_table(error):
                raise
            raise missing_table(self._alias) from error


@cache  # Once is enough.
def _warn_of_other_database(other: str, alias: str) -> None:
    logger.warning(
        "a task or an event was added during a transaction on the database %r, but the outbox is "
        "in %r, so it is only stored after the commit, and a crash in between would lose it",
        other,
        alias,
    )


def opened_node() -> Node:
    """Return the node behind `process_node`, which may be lazy and is always a proxy."""
    node = process_node()
    opened: Node = handle_of(lazy_nodes[node](node) if node in lazy_nodes else node)
    return opened


def project_outbox() -> ProjectOutbox | None:
    """Return the outbox of this process's node, or None if there is none, as in a test run."""
    alias = outbox_alias()
    if alias is None:
        return None
    node = opened_node()
    outbox = _latest.get(node)
    if outbox is None:
        if project_node._is_test():
            return None
        is_server = project_node._is_serving or project_node._is_replaced()
        opening = node.db._unverified_outbox(
            *url_and_table(alias), relays=is_server and not lazy_substitutes
        )
        outbox = front_ends_of(node).threads.run(opening)
        _latest.clear()
        _latest[node] = outbox
    return ProjectOutbox(outbox, alias)


def relay_in_host(**details: object) -> None:
    """Start relaying on the first request, if Django is mounted in an application with a node."""
    if project_node._is_replaced():
        project_outbox()
