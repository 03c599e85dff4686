"""Serves one control connection.

One task reads it. Each request runs in a separate task, up to `REQUESTS_MAX` at a time. One task
sends a `Beat` while streams run. An error ends only this connection. When the connection ends, the
node releases the locks that were held through it.

A request runs for the account whose token it carries. Meanwhile, `access.actor` and `access.user`
name that account, so that its rights apply to data, and its token is sent with calls. The right to
run a stream is checked again with each `Beat`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import trio

from microos._admin.messages import (
    BEAT,
    SCOPES,
    Answer,
    Backup,
    Beat,
    CallMade,
    Cancel,
    DbSearch,
    End,
    EventChain,
    EventSearch,
    EventTail,
    Failure,
    Item,
    KvScan,
    LockTake,
    Nothing,
    OfKey,
    OfPath,
    Request,
    Subscribe,
    decode_ask,
)
from microos._admin.verbs import Verbs, plain, state_of, value_of
from microos._admin.view import NodeView
from microos._base import limits
from microos._base.clock import Clock
from microos._base.codec import encode_in_order
from microos._net import network, wire
from microos._net.wire import Channel, FrameReader
from microos._security.access import ADMIN, LEARNING, Access, Actor, Identity, acting_as, actor
from microos.errors import (
    LimitError,
    MicroosError,
    OverloadedError,
    ProtocolError,
    RejectedError,
    ShutdownError,
    UnauthorizedError,
    name_of,
    root_cause,
)
from microos.event._record import Event
from microos.router._routes import NAMESPACE as OWN
from microos.router._selection import select
from microos.service._stream import Stream

REQUESTS_MAX = 32
"""Running requests per connection. Further requests are refused."""

IDLE = 60.0
"""A connection without running requests is closed after this time [s]."""

WRITE_TIMEOUT = 10.0
"""A connection whose client does not read for this time is closed [s]."""

CHUNK = 64 * limits.KIB

STATE = ("members", "status", "doctor")
"""These verbs never need a token, and neither does a stale backup. All clients know the cluster
secret, or run the node. Without a quorum, they may be unable to get a token."""

StreamVerb = Callable[[Any, Request], Awaitable[Answer | None]]
"""Sends items until the stream ends, or returns a single answer."""


class _Running(msgspec.Struct, eq=False):
    """One running request."""

    request: Request
    scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    is_stream: bool = False
    stop: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set when the client cancels the request."""
    holds: bool = False
    """The request holds a lock. It waits for `stop` and must not be cancelled by its scope."""
    refused: UnauthorizedError | None = None
    """Why the account may no longer run it."""

    def cancel(self) -> None:
        self.stop.set()
        if not self.holds:
            self.scope.cancel()


class Connection:
    """One control connection."""

    def __init__(
        self, stream: network.Stream, node: NodeView, clock: Clock, access: Access
    ) -> None:
        self._stream = stream
        self._node = node
        self._clock = clock
        self._access = access
        self._reader = FrameReader()
        self._running: dict[int, _Running] = {}
        self._writing = trio.Lock()
        self._verbs = Verbs(node, clock).all
        self._streams: dict[str, tuple[type, StreamVerb]] = {
            "call": (CallMade, self._call),
            "subscribe": (Subscribe, self._subscribe),
            "event.tail": (EventTail, self._event_tail),
            "event.search": (EventSearch, self._event_search),
            "kv.scan": (KvScan, self._kv_scan),
            "kv.watch": (OfKey, self._kv_watch),
            "db.search": (DbSearch, self._db_search),
            "event.chain": (EventChain, self._event_chain),
            "backup": (Backup, self._backup),
            "config.watch": (OfPath, self._config_watch),
            "lock": (LockTake, self._lock),
            "leave": (Nothing, self._leave),
        }

    async def refuse(self, why: str) -> None:
        """Send a reason. First read the request: closing a socket with unread bytes resets it."""
        with self._clock.timeout_at(self._clock.now() + WRITE_TIMEOUT):
            await self._stream.receive_some(CHUNK)
            await self._send(Failure(0, "OverloadedError", "queue_full", why))

    async def run(self) -> None:
        """Read and run requests. Cancel those that still run when the connection ends."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._beat)
            await self._read(nursery)
            nursery.cancel_scope.cancel()

    async def _read(self, nursery: trio.Nursery) -> None:
        while True:
            data = b""
            with self._clock.timeout_at(self._clock.now() + IDLE) as scope:
                data = await self._received()
            if scope.cancelled_caught and self._running:
                continue
            if not data:
                return
            try:
                for channel, body in self._reader.feed(data):
                    if channel is Channel.CONTROL:
                        await self._take(body, nursery)
            except ProtocolError as error:
                await self._send(Failure(0, type(error).__name__, error.reason, str(error)))
                return

    async def _received(self) -> bytes:
        try:
            return await self._stream.receive_some(CHUNK)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return b""

    async def _take(self, body: bytes, nursery: trio.Nursery) -> None:
        match decode_ask(body):
            case Cancel(id):
                if id in self._running:
                    self._running[id].cancel()
            case Request() as request:
                async with self._writing:
                    pass  # A client that does not read its answers gets no more of them.
                if request.id in self._running or len(self._running) >= REQUESTS_MAX:
                    await self._send(_failure(request, _too_many(request, len(self._running))))
                    return
                running = self._running[request.id] = _Running(request)
                nursery.start_soon(self._handle, request, running)

    async def _handle(self, request: Request, running: _Running) -> None:
        """Run one request and send its last message: exactly one of Answer, Failure, End."""
        try:
            with running.scope:
                last = await self._last_message(request)
            if running.scope.cancelled_caught:
                last = End(request.id)
            if running.refused is not None:
                last = _failure(request, running.refused)
        finally:
            del self._running[request.id]
        await self._send(last)

    async def _last_message(self, request: Request) -> Answer | Failure | End:
        """Run one request and return its last message. Microos errors become a Failure."""
        identity = None
        try:
            if request.verb in SCOPES:
                identity = await self._authorize(request)
                actor.set(Actor(identity))
            with acting_as(identity):
                if request.verb in self._streams:
                    kind, stream = self._streams[request.verb]
                    self._running[request.id].is_stream = True
                    answer = await stream(msgspec.convert(request.arguments, kind), request)
                    return answer or End(request.id)
                if request.verb in self._verbs:
                    kind, verb = self._verbs[request.verb]
                    arguments: Any = msgspec.convert(request.arguments, kind)
                    return Answer(request.id, await verb(arguments, request.timeout))
        except MicroosError as error:
            return _failure(request, error)
        except ImportError as error:  # The node lacks an extra, which the message names.
            return _failure(request, RejectedError(f"node {self._node.name!r}: {error}"))
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            # The arguments are malformed, or the API refused them.
            return _failure(request, RejectedError(f"{request.verb}: {error}"))
        known = ", ".join([*self._verbs, *self._streams])
        return _failure(
            request,
            RejectedError(
                f"node {self._node.name!r} does not know {request.verb!r}, only {known}; "
                "it may be older than the command line",
                reason="unknown_endpoint",
            ),
        )

    async def _authorize(self, request: Request) -> Identity | None:
        """Return the account for which a request is made; raise an UnauthorizedError if it may not.

        The other verbs without a scope check a secret themselves.
        """
        verb, arguments = request.verb, request.arguments
        scope = SCOPES[verb]
        if verb in STATE or (verb == "backup" and arguments.get("stale") is True):
            scope = ""
        if verb == "config.rollback" and arguments.get("namespace") == OWN:
            scope = ADMIN  # These documents belong to commands that need other scopes.
        # Otherwise a node that has missed newer rules would let anyone change them.
        is_admin = scope == ADMIN
        # A node can also leave if it has not joined a cluster yet.
        if is_admin or (scope and not self._access.is_known and verb != "leave"):
            await self._access.learn(min(request.timeout, LEARNING))
        identity, fault = await self._access.identify(request.token)
        if scope:
            self._access.check_command(verb, identity, scope, fault=fault)
        return identity

    async def _send(self, message: Answer | Failure | Item | End | Beat) -> None:
        """Send one message. Abort the connection if the client does not read it in time."""
        body = _encoded(message)
        with self._clock.timeout_at(self._clock.now() + WRITE_TIMEOUT) as scope:
            try:
                async with self._writing:
                    await self._stream.send_all(wire.pack_frame(Channel.CONTROL, body))
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                pass  # The reading task ends the connection.
        if scope.cancelled_caught:
            self._stream.abort()

    async def _beat(self) -> None:
        while True:
            await self._clock.sleep_until(self._clock.now() + BEAT)
            streams = [running for running in self._running.values() if running.is_stream]
            if streams:
                await self._send(Beat())
            for running in streams:
                try:
                    await self._authorize(running.request)
                except UnauthorizedError as error:
                    running.refused = error
                    running.cancel()

    # Streams.

    async def _call(self, ask: CallMade, request: Request) -> Answer | None:
        """Call an endpoint. Its result is an answer; only the items of a stream are items."""
        only = select(ask.node, ask.version, ask.labels, ask.fallback)
        called = self._node._call_json(
            ask.endpoint,
            ask.arguments,
            idempotent=ask.idempotent,
            timeout=request.timeout,
            only=only,
        )
        if not isinstance(called, Stream):
            return Answer(request.id, msgspec.json.decode(await called))
        async with called as items:
            async for item in items:
                await self._send(Item(request.id, msgspec.json.decode(item)))
        return None

    async def _subscribe(self, ask: Subscribe, request: Request) -> None:
        async with self._node.subscribe(*ask.patterns, group=ask.group) as messages:
            async for message in messages:
                found = {"topic": message.topic, "message": plain(message.value)}
                await self._send(Item(request.id, found))

    async def _event_tail(self, ask: EventTail, request: Request) -> None:
        async with self._node.event.topic(ask.topic).subscribe(since=ask.since) as events:
            async for event in events:
                await self._send_event(event, request)

    async def _event_search(self, ask: EventSearch, request: Request) -> None:
        for event in await self._node.event.search(**msgspec.structs.asdict(ask)):
            await self._send_event(event, request)

    async def _event_chain(self, ask: EventChain, request: Request) -> None:
        for event in await self._node.event.chain(ask.key):
            await self._send_event(event, request)

    async def _send_event(self, event: Event[Any], request: Request) -> None:
        found = plain(event)
        try:
            await self._send(Item(request.id, found))
        except OverflowError:  # JSON can have numbers above 64 bits, and MessagePack cannot.
            found["value"] = msgspec.json.encode(found["value"]).decode()
            await self._send(Item(request.id, found))

    async def _backup(self, ask: Backup, request: Request) -> None:
        data = await self._node.backup(events=ask.events, stale=ask.stale, timeout=request.timeout)
        for begin in range(0, len(data), limits.MIB):
            await self._send(Item(request.id, data[begin : begin + limits.MIB]))

    async def _kv_scan(self, ask: KvScan, request: Request) -> None:
        async for key, value in self._node.kv.existing_bucket(ask.bucket).scan(ask.prefix):
            await self._send(Item(request.id, {"key": key, "value": plain(value)}))

    async def _kv_watch(self, ask: OfKey, request: Request) -> None:
        async for state in self._node.kv.existing_bucket(ask.bucket).watch(ask.key):
            await self._send(Item(request.id, value_of(ask, state)))

    async def _db_search(self, ask: DbSearch, request: Request) -> None:
        table = self._node.db.table(ask.table, database=ask.database)
        left, after = ask.limit, ""
        while left > 0:
            page = await table.search(
                order_by=ask.order_by,
                reverse=ask.reverse,
                limit=min(left, limits.DB_PAGE_MAX),
                after=after,
                timeout=request.timeout,
                **ask.where,
            )
            for record in page:
                await self._send(Item(request.id, plain(record)))
            left -= len(page)
            after = page.next
            if not after:
                return

    async def _config_watch(self, ask: OfPath, request: Request) -> None:
        async with self._node.config.watch(ask.path, secrets="masked") as states:
            async for state in states:
                await self._send(Item(request.id, state_of(ask.path, state)))

    async def _lock(self, ask: LockTake, request: Request) -> None:
        running = self._running[request.id]
        sync = self._node.sync
        if ask.elect:
            lock = sync.leader(ask.name, ttl=ask.ttl)
        else:
            lock = sync.lock(
                ask.name, ttl=ask.ttl, wait=ask.wait, limit=ask.limit, shared=ask.shared
            )
        async with lock as lease:
            running.holds = True
            await self._send(Item(request.id, {"name": ask.name, "token": lease.token}))
            await running.stop.wait()

    async def _leave(self, ask: Nothing, request: Request) -> None:
        _check_may_leave(self._node)
        # The node must finish leaving even if the client closes the connection.
        with trio.CancelScope(shield=True):
            try:
                await self._node.leave()
            except ShutdownError as error:
                await self._send(_failure(request, error))
            else:
                await self._send(Item(request.id, {"node": self._node.name}))
            self._node._confirm_left()


def _check_may_leave(node: NodeView) -> None:
    """Refuse a departure that would cost the cluster its majority or the last copy of a key.

    Raises:
        RejectedError: The node is needed for now. Nothing was changed.
    """
    now = node.statistics()
    # One of two voters can leave: the other one is a majority of one.
    if now.name in now.voters and len(now.voters) > 2 and not now.voters_may_fail:
        raise RejectedError(
            f"node {now.name!r} cannot leave now: too many of the {len(now.voters)} voters are "
            "down, so config and locks would stop for good; restart these nodes, or wait until "
            "`microos status` shows a `voters_may_fail` of at least 1",
            reason="needed",
        )
    if now.members_alive < 2 or not now.ready:
        return
    store = node.kv.statistics()
    if store.slots and store.under_replicated:
        raise RejectedError(
            f"node {now.name!r} cannot leave now: it may have the last copy of some keys, because "
            f"{store.under_replicated} slots of the store lack a copy; wait until `microos ring "
            "show` shows 0 `under_replicated`, or give up dead nodes with `microos ring gone`",
            reason="needed",
        )


def _encoded(message: Answer | Failure | Item | End | Beat) -> bytes:
    """Return an encoded message. An answer that cannot be sent becomes a Failure.

    Raises:
        LimitError: An item is too long.
    """
    bound = limits.CONTROL_FRAME_MAX
    if not isinstance(message, Answer):
        body = encode_in_order(message)
        if isinstance(message, Item) and len(body) > bound:
            raise LimitError(
                f"an item has {len(body)} bytes, and the command line takes at most {bound}; "
                "read the stream with the Python interface"
            )
        return body
    try:
        body = encode_in_order(message)
        if len(body) <= bound:
            return body
        why = f"the answer has {len(body)} bytes, and at most {bound} are allowed; ask for less"
    except (TypeError, RecursionError) as error:
        why = f"the answer cannot be encoded as MessagePack ({error})"
    return encode_in_order(Failure(message.id, "LimitError", "size", why))


def _failure(request: Request, error: MicroosError) -> Failure:
    root = root_cause(error)
    cause = None if root is error else (name_of(root), str(root), root.reason)
    return Failure(request.id, name_of(error), error.reason, str(error), cause)


def _too_many(request: Request, count: int) -> MicroosError:
    if count < REQUESTS_MAX:
        return RejectedError(f"request id {request.id} is still in use; choose another")
    return OverloadedError(
        f"{REQUESTS_MAX} requests are already running on this connection; wait for one to end"
    )
