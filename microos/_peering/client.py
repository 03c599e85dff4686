"""Keeps a WebSocket to another cluster open, and sends a member's calls and polls over it.

The polls share the calls' socket for three reasons. They open it before the first call, they keep a
proxy from closing it as idle, and they only succeed if calls would get through, to the same node.

A socket that is no longer wanted is retired: new calls go to its successor, and it closes once
its own calls have finished. So neither a change of URL nor a graceful stop at either end fails one.
"""

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from itertools import count, cycle
from typing import TYPE_CHECKING

import trio

from microos._base.python.extras import missing_extra
from microos._base.timing.clock import Clock
from microos._kernel.kernel import Kernel
from microos._kernel.net.http_client import HttpConnectError, HttpConnection, HttpResponse
from microos._peering.messages import (
    MEDIA_TYPE,
    PATH,
    SILENCE_MAX,
    SOCKET,
    BodyPart,
    CancelRequest,
    Catalog,
    GoAway,
    SocketPing,
)
from microos._peering.multiplexer import Multiplexer
from microos._peering.remote import CATALOG_MAX, CATALOG_TIMEOUT, CONNECT_TIMEOUT, RemoteCluster
from microos._peering.state_machine import Peering
from microos.errors import MicroosError, RemoteProtocolError, UnavailableError, UncertainError

if TYPE_CHECKING:
    from microos._peering.websocket import WebSocket

PING_INTERVAL = 1.0
"""Seconds between pings while a response is due. A retired socket has no polls to keep it open."""

CLOSE_TIMEOUT = 1.0

REOPEN_TIMEOUT = 1.0
REOPEN_BACKOFF = 0.1
"""Seconds for which we try to replace a socket before calls fail, and between the attempts."""


@dataclass(slots=True)
class _Exchange:
    """A request that waits for its response."""

    size_max: float
    ended: trio.Event = field(default_factory=trio.Event)
    outcome: HttpResponse | MicroosError | None = None


class CallSocket:
    """The importer's end of one WebSocket. No request is ever sent twice."""

    def __init__(self, clock: Clock, cluster: str, host: str) -> None:
        self._clock = clock
        self._cluster = cluster
        self.host = host
        self._multiplexer = Multiplexer()
        self._ids = count()
        self._exchanges: dict[int, _Exchange] = {}
        self._scope = trio.CancelScope()
        self._problem = f"the connection to {host} was closed"
        self.is_retired = False
        self.was_dismissed = False
        """Whether the other node has asked us to leave."""
        self.heard_at = clock.now()

    async def request(self, action: str, body: bytes, size_max: float) -> HttpResponse:
        """Send a request, and return its response. Cancelling this cancels the request.

        Raises:
            UnavailableError: If the socket ended before the whole request was written.
            UncertainError: If it ended later.
        """
        if self._scope.cancel_called:
            raise self._loss(UnavailableError)
        id = next(self._ids)
        exchange = self._exchanges[id] = _Exchange(size_max)
        self._multiplexer.put(id, action, body)
        try:
            await exchange.ended.wait()
        finally:
            is_known_to_peer = self._multiplexer.forget(id)
            is_abandoned = self._exchanges.pop(id, None) is not None
            if is_abandoned and is_known_to_peer:
                self._multiplexer.signal(CancelRequest(id))
            self._close_if_done()
        if isinstance(exchange.outcome, MicroosError):
            raise exchange.outcome
        assert exchange.outcome is not None
        return exchange.outcome

    def retire(self) -> None:
        self.is_retired = True
        self._close_if_done()

    def _close_if_done(self) -> None:
        if self.is_retired and not self._exchanges:
            self._scope.cancel()

    async def run(self, connection: HttpConnection, websocket: WebSocket) -> None:
        """Exchange messages until the socket has ended, and then close the connection."""
        with closing(connection):
            try:
                with self._scope:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._read, websocket.receive)
                        nursery.start_soon(self._write, websocket.send)
                        await self._ping_until_silent()
                        self._end(f"{self.host} has been silent for {SILENCE_MAX:g} s")
            finally:
                self._end(self._problem)
            with self._clock.timeout(CLOSE_TIMEOUT):
                await websocket.close()

    async def _write(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        with suppress(trio.BrokenResourceError):
            await self._multiplexer.write(send)
        # Responses may have arrived ahead of the connection's end, so the reader goes on.
        self.is_retired = True

    async def _read(self, receive: Callable[[], Awaitable[bytes]]) -> None:
        try:
            while True:
                message = await receive()
                self.heard_at = self._clock.now()
                for frame in self._multiplexer.read(message):
                    if isinstance(frame, BodyPart):
                        self._receive_part(frame)
                    elif isinstance(frame, GoAway):
                        self.was_dismissed = True
                        self.retire()
        except trio.BrokenResourceError:
            self._end(self._problem)
        except RemoteProtocolError:  # Its message might quote the peer.
            self._end(f"{self.host} sent an invalid response")

    def _receive_part(self, part: BodyPart) -> None:
        exchange = self._exchanges.get(part.id)
        if exchange is None:  # We have cancelled it.
            return
        if part.size > exchange.size_max or not isinstance(part.subject, int):
            raise RemoteProtocolError("a response is too large, or has no status")
        if (body := self._multiplexer.assemble(part)) is not None:
            del self._exchanges[part.id]
            exchange.outcome = HttpResponse(part.subject, MEDIA_TYPE, body)
            exchange.ended.set()

    async def _ping_until_silent(self) -> None:
        while self._clock.now() < self.heard_at + SILENCE_MAX:
            await self._clock.sleep(PING_INTERVAL)
            if self._exchanges:
                self._multiplexer.signal(SocketPing())

    def _end(self, problem: str) -> None:
        self._problem = problem
        self.is_retired = True
        self._scope.cancel()
        for id, exchange in self._exchanges.items():
            is_unsent = self._multiplexer.is_unsent(id)
            exchange.outcome = self._loss(UnavailableError if is_unsent else UncertainError)
            exchange.ended.set()
            self._multiplexer.forget(id)  # The writer may get one more turn.
        self._exchanges.clear()

    def _loss(self, kind: type[UnavailableError | UncertainError]) -> MicroosError:
        return kind(f"cluster {self._cluster!r}: {self._problem}", reason="connection_lost")


@dataclass
class _Handshake:
    """An attempt to open a socket, which all calls that need one wait for."""

    ended: trio.Event = field(default_factory=trio.Event)
    problem: str = ""


class CallClient(RemoteCluster):
    """The way to another cluster's services. A peering without any needs no socket."""

    def __init__(self, kernel: Kernel, peering: Peering, first_url: int = 0) -> None:
        super().__init__(kernel.runtime, peering, first_url)
        self._kernel = kernel
        self._candidates = cycle(enumerate(peering.urls))
        self._socket: CallSocket | None = None
        self._handshake: _Handshake | None = None
        self._is_closed = False

    def close(self) -> None:
        """Close the socket once its calls have finished, and open no other."""
        super().close()
        self._is_closed = True
        if self._socket is not None:
            self._socket.retire()

    async def send(self, socket: CallSocket, action: str, body: bytes, size_max: int) -> bytes:
        """Like `post`, on the result of `ensure_socket`. The caller must set a timeout."""
        return self._body_of(await socket.request(action, body, size_max), socket.host)

    # Polling.

    async def catalog(self) -> tuple[Catalog, float]:
        if not self._peering.services:
            return await super().catalog()
        socket = await self.ensure_socket()
        try:
            return await self._poll(socket)
        except UnavailableError, UncertainError:
            if socket is self._socket and not socket.was_dismissed:
                self.try_next_url()
            socket.retire()
            raise

    async def _poll(self, socket: CallSocket) -> tuple[Catalog, float]:
        clock = self._clock
        sent_at = clock.now()

        # On a thin link, a poll queues behind the parts of large calls. That mustn't take the
        # peering down, so the timeout only counts from the last message that has arrived.
        async def time_out(scope: trio.CancelScope) -> None:
            while True:
                deadline = max(sent_at, socket.heard_at) + CATALOG_TIMEOUT
                if clock.now() >= min(deadline, sent_at + SILENCE_MAX):
                    scope.cancel()
                await clock.sleep_until(deadline + 0.001)  # Clocks round.

        response: HttpResponse | MicroosError = UncertainError(
            f"cluster {self._peering.name!r} didn't respond within {CATALOG_TIMEOUT:g} s"
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(time_out, nursery.cancel_scope)
            try:
                response = await socket.request("catalog", self._catalog_request(), CATALOG_MAX)
            except MicroosError as error:  # The nursery would wrap it in a group.
                response = error
            nursery.cancel_scope.cancel()
        if isinstance(response, MicroosError):
            raise response
        return self._catalog_in(self._body_of(response, socket.host)), clock.now() - sent_at

    async def look_for_leader(self) -> None:
        """Ask one more URL, and switch to it only if its node knows a leader.

        A cluster without a quorum still serves calls. Switching blindly would send them to the
        very nodes that it has lost. The URL in use gets a turn too, because a load balancer may
        give a new connection to another node.
        """
        if not self._peering.services:
            return
        index, url = next(self._candidates)
        with suppress(HttpConnectError, MicroosError):
            socket = await self._upgrade(await self._http.connect(url, CONNECT_TIMEOUT))
            try:
                catalog, _ = await self._poll(socket)
                if catalog.has_leader:
                    self._url = index
                    self._adopt(socket)
            finally:
                if socket is not self._socket:
                    socket.retire()

    # Opening a socket.

    def current_socket(self) -> CallSocket | None:
        """Return the socket for new calls, if there is one."""
        socket = self._socket
        return None if socket is None or socket.is_retired else socket

    async def ensure_socket(self) -> CallSocket:
        """Return the socket for new calls, or raise `UnavailableError` if none can be opened."""
        if (socket := self.current_socket()) is not None:
            return socket
        if (handshake := self._handshake) is None:
            # It gets a task of its own, because it must outlast a call with a short timeout.
            handshake = self._handshake = _Handshake()
            self._kernel.tasks.spawn(partial(self._open, handshake))
        await handshake.ended.wait()
        if handshake.problem:
            raise UnavailableError(handshake.problem, reason="connection_lost")
        assert self._socket is not None
        return self._socket

    async def _open(self, handshake: _Handshake) -> None:
        # If a socket has just ended, a proxy may be restarting, or a load balancer may lead us to a
        # node that is stopping. Both are over in a moment, so the waiting calls shouldn't fail.
        previous = self._socket
        gives_up_at = self._clock.now() + (0.0 if previous is None else REOPEN_TIMEOUT)
        if previous is not None and previous.was_dismissed:
            self.try_next_url()
        while True:
            try:
                self._adopt(await self._upgrade(await self.connect()))
                break
            except MicroosError as error:
                self.try_next_url()
                if self._clock.now() >= gives_up_at:
                    handshake.problem = str(error)
                    self._socket = None
                    break
            await self._clock.sleep(REOPEN_BACKOFF)
        self._handshake = None
        handshake.ended.set()

    def _adopt(self, socket: CallSocket) -> None:
        if self._socket is not None:
            self._socket.retire()
        self._socket = socket
        if self._is_closed:
            self.close()

    async def _upgrade(self, connection: HttpConnection) -> CallSocket:
        """Turn a connection into a running socket, or close it and raise an error that says why."""
        name = self._peering.name
        try:
            websocket = await self._shake_hands(connection)
        except BaseException:
            connection.close()
            raise
        host = connection.target.authority
        if not isinstance(websocket, HttpResponse | None):
            socket = CallSocket(self._clock, name, host)
            self._kernel.tasks.spawn(partial(socket.run, connection, websocket))
            return socket

        connection.close()
        if websocket is not None and websocket.media_type == MEDIA_TYPE:
            self._body_of(websocket, host)  # A node has declined, and this raises its reason.
        # A status such as 403 could be from a proxy, an unrelated server, or an ASGI server that
        # doesn't let our node explain itself. A plain request tells them apart.
        url = self._url_of(connection)
        try:
            connection = await self._http.connect(url, CONNECT_TIMEOUT)
        except HttpConnectError as error:
            raise UnavailableError(f"cluster {name!r}: {error}", reason="connection_lost") from None
        await self.post(connection, SOCKET, b"", CATALOG_TIMEOUT, CATALOG_MAX)
        super().close()  # Drop the connection that this request has left idle.
        outcome = "got no valid response"
        if websocket is not None and websocket.status != HTTPStatus.SWITCHING_PROTOCOLS:
            outcome = f"got status {websocket.status}"
        raise UnavailableError(
            f"cluster {name!r}: {host} serves plain requests, but the upgrade to a WebSocket "
            f"{outcome}; let its proxy and its ASGI server pass WebSockets to {PATH}/{SOCKET}",
            reason="connection_lost",
        )

    def _url_of(self, connection: HttpConnection) -> str:
        target = connection.target
        return f"{'https' if target.is_tls else 'http'}://{target.authority}{target.path}"

    async def _shake_hands(self, connection: HttpConnection) -> WebSocket | HttpResponse | None:
        """Return the WebSocket, the response that declined it, or None for anything else."""
        try:
            from microos._peering.websocket import WebSocket
        except ImportError:
            feature = f"calling another cluster from node {self._kernel.local.name!r}"
            raise UnavailableError(missing_extra(feature, "http")) from None

        target = connection.target
        target = target._replace(path=f"{target.path.rstrip('/')}{PATH}/{SOCKET}")
        headers = {"authorization": self._headers["authorization"], "user-agent": "microos"}
        deadline = self._clock.now() + CATALOG_TIMEOUT
        with self._clock.timeout_at(deadline) as scope, suppress(trio.BrokenResourceError):
            return await WebSocket.connect(connection.stream, target, headers)
        if scope.cancelled_caught:
            raise UnavailableError(
                f"cluster {self._peering.name!r}: {target.authority} didn't respond to the upgrade "
                f"to a WebSocket within {CATALOG_TIMEOUT:g} s; check its proxy and nodes",
                reason="connection_lost",
            )
        return None
