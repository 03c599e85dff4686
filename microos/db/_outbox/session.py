"""The outbox in an application's own SQLAlchemy transactions.

    outbox.publish(session, …) ─▶ flush ─▶ INSERT into the table of `table.py`

Flushing first means that a transaction already holds the locks on the rows that it changed when its
event gets a position, so transactions that change the same row get positions in commit order.

Values are encoded after the flush, which gives ORM objects their generated columns. The caller's
other tasks run meanwhile, so everything but those objects is copied first.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, Protocol, overload

from microos._base.encoding.codec import encode
from microos._base.encoding.hashing import xxh3
from microos._base.values import copy_data
from microos._base.values.times import Duration, Instant
from microos._kernel.execution.portal.proxy import handle_of
from microos.db._outbox.tasks import OutboxTask, check_relayable, id_prefix, topic_of
from microos.event._events import Events
from microos.event._topic_handle import Topic, outbox_record
from microos.task._client.store import TaskStore
from microos.task._handle import TaskHandle
from microos.task._records.commands import EnqueueTask
from microos.task._requests import build_request, build_requests

ID_LENGTH = 32
"""The number of hexadecimal digits in a row's ID."""

if TYPE_CHECKING:  # These tell SQLAlchemy's classes apart without importing them.

    class _AsyncSession(Protocol):
        async def commit(self) -> None: ...

    class _SyncSession(Protocol):
        def commit(self) -> None: ...

else:
    _AsyncSession = _SyncSession = Any


class Outbox:
    """Publishes events and enqueues tasks as part of your own SQLAlchemy transactions.

    Don't instantiate this class; get an outbox from `Databases.outbox`. It is thread-safe, and the
    same in every front end.

    Example:
        >>> import sqlalchemy, tempfile
        >>> folder = tempfile.TemporaryDirectory()
        >>> engine = sqlalchemy.create_engine(f"sqlite:///{folder.name}/shop.db")
        >>> table = microos.db.outbox_table(sqlalchemy.MetaData())
        >>> table.create(engine)
        >>> outbox = await node.db.outbox(engine, table)
        >>> async with node.events.topic("order.placed", int).subscribe() as events:
        ...     with engine.begin() as connection:
        ...         id = outbox.publish(connection, "order.placed", 995, key="o-1")
        ...     print((await anext(events)).value)
        995
        >>> engine.dispose()
        >>> folder.cleanup()
    """

    def __init__(self, events: Events, tasks: TaskStore, table: Any, test_run: str) -> None:
        self._events = events
        self._test_run = test_run
        self._tasks = tasks
        self._statement = table.insert().inline()  # Don't fetch the new position.

    @overload
    def publish(
        self,
        session: _AsyncSession,
        topic: Any,
        value: Any,
        *,
        key: str = "",
        metadata: Mapping[str, str] | None = None,
        content_type: str = "",
    ) -> Awaitable[str]: ...
    @overload
    def publish(
        self,
        session: _SyncSession,
        topic: Any,
        value: Any,
        *,
        key: str = "",
        metadata: Mapping[str, str] | None = None,
        content_type: str = "",
    ) -> str: ...
    def publish(
        self,
        session: Any,
        topic: Any,
        value: Any,
        *,
        key: str = "",
        metadata: Mapping[str, str] | None = None,
        content_type: str = "",
    ) -> str | Awaitable[str]:
        """Add an event to a transaction, so that it is published if and only if you commit.

        Like `session.execute`, this method must be awaited if the session is asynchronous, and it
        raises SQLAlchemy's exceptions if the database fails. It flushes the session first, so
        a new SQLModel instance is published with its generated primary key. It doesn't contact the
        cluster, so it also works while the event log is unavailable.

        Args:
            session: A `Session`, `AsyncSession`, `Connection` or `AsyncConnection`, including
                SQLModel's, on the database that you passed to `Databases.outbox`.
            topic: A topic name, or the result of `node.events.topic`, whose type validates `value`.
            value: The payload, at most 1 MiB when encoded.
            key: The partition key, as for `Topic.publish`. By default the event has none.
            metadata: Up to 28 headers, as a mapping from strings to strings.
            content_type: The media type of `value`, if you have already encoded it.

        Returns:
            The ID of the event, which stays the same if the event is delivered more than once.

        Raises:
            UnauthorizedError: If the caller isn't allowed to publish to the topic.
            LimitError: If the event is too large.
            TypeError: If `value` is not of the topic's type, or `session` is not a session.
            ValueError: If the topic is invalid, the connection is in autocommit mode, or its
                `schema_translate_map` applies to the outbox table.
        """
        handle = topic_handle(self._events, topic)
        value, metadata = copy_data((value, metadata))

        def insert(connection: Any) -> str:
            return self._insert_event(connection, handle, value, key, metadata or {}, content_type)

        return self._in_transaction(session, insert)

    @overload
    def enqueue(
        self, session: _AsyncSession, task: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> Awaitable[str]: ...
    @overload
    def enqueue(
        self, session: _SyncSession, task: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> str: ...
    def enqueue(
        self, session: Any, task: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> str | Awaitable[str]:
        """Add a task to a transaction, so that it is enqueued if and only if you commit.

        The task moves to the queue just after the commit, or waits in the table while its function
        is short of `task.quota`. Awaiting, flushing and the database's exceptions are as for
        `publish`.

        Args:
            session: A session or a connection, as for `publish`.
            task: A function declared with `Service.task`, or a stub from `microos.remote`.
            arguments: The function's arguments, at most 1 MiB when encoded.
            keywords: The function's keyword arguments, and the options `id`, `delay`, `at`,
                `priority`, `expires`, `after` and `replace`, as for `Tasks.enqueue`. Durations
                count from this call. `timeout` is accepted too, but has nothing to limit.

        Returns:
            The ID that the task will have, which you can store in the same transaction. After
            the commit, `Tasks.get` turns it into a handle.

        Raises:
            UnauthorizedError: If the access policy denies `task.write/NAME`.
            LimitError: If the arguments are too large.
            RejectedError: If an argument doesn't match its annotation.
            TypeError: If `task` is not a task, or the arguments don't match its signature.
            ValueError: If an option is invalid, or the connection is unsuitable as for `publish`.
        """
        arguments, keywords = copy_data((arguments, keywords))

        def insert(connection: Any) -> str:
            request = build_request(self._tasks, task, arguments, keywords)
            (id,) = self._insert_tasks(connection, [request])
            return id

        return self._in_transaction(session, insert)

    @overload
    def enqueue_many(
        self,
        session: _AsyncSession,
        task: Callable[..., Any],
        arguments: Iterable[tuple[Any, ...]],
        *,
        ids: Sequence[str] = (),
        delay: Duration | None = None,
        at: Instant | None = None,
        priority: int = 0,
        expires: Duration | Instant | None = None,
        after: Iterable[TaskHandle[Any] | str] = (),
    ) -> Awaitable[list[str]]: ...
    @overload
    def enqueue_many(
        self,
        session: _SyncSession,
        task: Callable[..., Any],
        arguments: Iterable[tuple[Any, ...]],
        *,
        ids: Sequence[str] = (),
        delay: Duration | None = None,
        at: Instant | None = None,
        priority: int = 0,
        expires: Duration | Instant | None = None,
        after: Iterable[TaskHandle[Any] | str] = (),
    ) -> list[str]: ...
    def enqueue_many(
        self,
        session: Any,
        task: Callable[..., Any],
        arguments: Iterable[tuple[Any, ...]],
        *,
        ids: Sequence[str] = (),
        delay: Duration | None = None,
        at: Instant | None = None,
        priority: int = 0,
        expires: Duration | Instant | None = None,
        after: Iterable[TaskHandle[Any] | str] = (),
    ) -> list[str] | Awaitable[list[str]]:
        """Add several tasks of one function to a transaction, like `enqueue` but much faster.

        If any of them is invalid, none is added. They are all held in memory, so split a very large
        backlog into calls of some thousand tasks.

        Args:
            session: A session or a connection, as for `publish`.
            task: A function declared with `Service.task`, or a stub from `microos.remote`.
            arguments: One tuple of positional arguments per task.
            ids: One idempotency key per task. By default unique IDs are generated.
            delay: How long to hold the tasks back, as for `Tasks.with_options`.
            at: When to run the tasks, as for `Tasks.with_options`.
            priority: The priority of all tasks, as for `Tasks.with_options`.
            expires: When to cancel those that are still waiting, as for `Tasks.with_options`.
            after: The tasks that must succeed first, as for `Tasks.with_options`.

        Returns:
            The IDs that the tasks will have, in the order of `arguments`.

        Raises:
            UnauthorizedError, LimitError, RejectedError, TypeError: As for `enqueue`.
            ValueError: As for `enqueue`, or if `ids` doesn't have one item per task.
        """
        arguments, ids, after = copy_data((arguments, ids, after))

        def insert(connection: Any) -> list[str]:
            _, requests = build_requests(
                self._tasks,
                task,
                arguments,
                ids,
                delay=delay,
                at=at,
                priority=priority,
                expires=expires,
                after=after,
            )
            return self._insert_tasks(connection, requests)

        return self._in_transaction(session, insert)

    # These two only call the connection's `execute`, so `OrmOutbox` can stand in for it.

    def _insert_event(
        self,
        connection: Any,
        topic: Topic[Any],
        value: Any,
        key: str,
        metadata: Mapping[str, str],
        content_type: str,
    ) -> str:
        id = self._new_id(prefix="")
        record = outbox_record(topic, value, key, id, metadata, content_type)
        row = {"id": id, "topic": topic_hash(record.topic), "record": encode(record)}
        connection.execute(self._statement, [row])
        return id

    def _insert_tasks(self, connection: Any, requests: Iterable[EnqueueTask]) -> list[str]:
        now = self._tasks.kernel.runtime.clock.wall()
        added = []
        rows = []
        for request in requests:
            check_relayable(request.name)
            # Several rows may have the same task ID. The relay finds them by their common prefix.
            row_id = self._new_id(id_prefix(request.id))
            record = encode(OutboxTask(request, now))
            rows.append({"id": row_id, "topic": topic_of(request), "record": record})
            added.append((request, row_id))
        if rows:
            connection.execute(self._statement, rows)
        for request, row_id in added:
            self._tasks.outboxes.expect(request, row_id)
        return [request.id for request, _ in added]

    def _new_id(self, prefix: str) -> str:
        """Return a row's ID, by whose end a test knows its own rows (`owners.py`)."""
        digits = ID_LENGTH - len(prefix) - len(self._test_run)
        return prefix + self._tasks.kernel.runtime.entropy(digits // 2).hex() + self._test_run

    def _in_transaction[T](self, session: Any, insert: Callable[[Any], T]) -> T | Awaitable[T]:
        """Call `insert` with the synchronous connection behind any session or connection."""
        if not (hasattr(session, "commit") and hasattr(session, "execute")):
            raise TypeError(
                f"session must be a SQLAlchemy session or connection, got {type(session).__name__}"
            )
        if not iscoroutinefunction(session.commit):
            return self._flush_and_insert(session, insert)
        # An `async_scoped_session` has no `run_sync`, but calling it returns a session that does.
        unscoped = session() if callable(session) else session
        inserted: Awaitable[T] = unscoped.run_sync(self._flush_and_insert, insert)
        return inserted

    def _flush_and_insert[T](self, session: Any, insert: Callable[[Any], T]) -> T:
        is_orm_session = hasattr(session, "flush")
        if is_orm_session:
            # Flush first, which locks the changed rows. Otherwise, two transactions that change the
            # same row could insert their events in one order and commit in the other.
            session.flush()
            # A session may be bound to several databases, so ask for the one with our table.
            connection = session.connection(bind_arguments={"clause": self._statement})
        else:
            connection = session
        self._check_connection(connection)

        # Only after the flush does an ORM object have its generated columns.
        return insert(connection)

    def _check_connection(self, connection: Any) -> None:
        """Raise `ValueError` unless a row would be part of a transaction, in the relay's table."""
        if connection._is_autocommit_isolation():
            raise ValueError(
                "the outbox needs a transaction, but the connection's isolation level is "
                "AUTOCOMMIT; use another isolation level, or publish or enqueue directly"
            )
        table = self._statement.table
        schema = connection.schema_for_object(table)
        if schema != table.schema:
            raise ValueError(
                f"the connection's schema_translate_map moves the outbox table to {schema!r}, "
                "where the relay wouldn't find the event or task; define the table in a MetaData "
                "whose schema isn't translated"
            )


def topic_handle(events: Events, topic: Any) -> Topic[Any]:
    """Return the handle for a topic's name, or the one behind any front end's proxy."""
    unwrapped = handle_of(topic)
    return unwrapped if isinstance(unwrapped, Topic) else events.topic(topic)


def topic_hash(topic: str) -> int:
    """Return a topic's value in the table, which doesn't depend on the column's collation."""
    return xxh3(topic.encode()) >> 1  # The column is a signed 64-bit integer.
