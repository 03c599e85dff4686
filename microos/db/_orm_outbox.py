"""The outbox for an ORM other than SQLAlchemy, which inserts the rows with its own connection."""

from collections.abc import Callable, Mapping
from typing import Any, Self

from msgspec.structs import replace

from microos._base.values.secrets import add_marker
from microos.db._databases import Databases
from microos.db._outbox.session import Outbox, topic_handle
from microos.task._requests import build_request

InsertRows = Callable[[list[dict[str, Any]]], None]
"""Adds rows to the calling thread's transaction. Each maps the table's columns to values."""


async def open_for_lookups(databases: Databases, url: Any, table: Any) -> None:
    """Let a node's handles find the tasks in a table. This makes no query, and starts no relay."""
    await databases._unverified_outbox(url, table, relays=False)


class OrmOutbox:
    """Has an `Outbox` build the rows, and stands in for its SQLAlchemy connection."""

    def __init__(self, outbox: Outbox, insert: InsertRows) -> None:
        self._outbox = outbox
        self._insert = insert

    @classmethod
    async def open(
        cls, databases: Databases, url: Any, table: Any, insert: InsertRows, *, relays: bool
    ) -> Self:
        """Open the outbox without a query, so the caller may be inside a transaction."""
        return cls(await databases._unverified_outbox(url, table, relays=relays), insert)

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
        """Receive the rows from the `Outbox`."""
        self._insert(rows)
