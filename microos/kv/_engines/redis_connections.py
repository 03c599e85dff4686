"""Pools of connections to Redis servers, which run pipelines and notice failovers.

In a failover, a managed service moves a host name to the new primary, but open connections stay
with the old one. What gives that away depends on what became of the old primary:

    it is a replica now         it responds with READONLY (see `redis.py`), or says so when asked
    it is dead or silent        a connection fails or times out
    it is still a primary       only DNS knows, so each ping resolves the name again

In the first two cases, one connection finds out for all of them. A retired connection finishes its
current pipeline, because closing it would leave the outcome of its writes unknown.
"""

import select
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Any

import redis
from redis.exceptions import MasterDownError, ReadOnlyError

from microos.errors import SettingsError

BUSY_MAX = 32
"""How many connections to a server may be in use before `try_command` takes no more of them."""

Address = tuple[str, int]
Command = tuple[Any, ...]


class NotExecutedError(redis.RedisError):
    """A connection failed, but the command certainly didn't run. `cause` is the failure."""

    def __init__(self, cause: Exception, advice: str = "") -> None:
        # A server that doesn't know AUTH quotes its arguments, which include the password.
        text = str(cause).partition(", with args beginning with")[0].rstrip(". ")
        super().__init__(f"{text}; {advice}" if advice else text)
        self.cause = cause


class UntrustedServerError(redis.RedisError):
    """The server's certificate failed verification."""


class _DeadlineSocket:
    """Wraps a socket, so that all of its waits together end at a deadline.

    A socket's own timeout starts anew with every packet, so a large value on a slow link could take
    any time.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self.settimeout = sock.settimeout  # Faster than `__getattr__`.
        self._poll = select.poll()
        self._poll.register(sock, select.POLLIN)
        self.deadline: float | None = None
        """A time of `time.monotonic`, or None to leave the socket's timeout alone."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sock, name)

    def is_readable(self) -> bool:
        return bool(self._poll.poll(0))

    def _until_deadline(self) -> socket.socket:
        if self.deadline is not None:
            time_left = self.deadline - time.monotonic()
            if time_left <= 0:
                raise TimeoutError
            self._sock.settimeout(time_left)
        return self._sock

    def sendall(self, data: bytes) -> None:
        # With TLS, the socket's own `sendall` would give each part the whole timeout.
        sent = self._until_deadline().send(data)
        while sent < len(data):
            sent += self._until_deadline().send(memoryview(data)[sent:])

    def recv(self, *arguments: Any) -> bytes:
        return self._until_deadline().recv(*arguments)

    def recv_into(self, buffer: bytearray) -> int:
        return self._until_deadline().recv_into(buffer)


class RedisConnection(redis.Connection):
    """A connection that runs pipelines, and remembers what they revealed about the server."""

    def __init__(self, address: Address, **options: Any) -> None:
        super().__init__(host=address[0], port=address[1], **options)  # type: ignore[no-untyped-call]
        self._address = address
        self.peer_ip: str | None = None
        """The IP address that the host name led to, once the server has accepted the connection."""
        self.failure: Exception | None = None
        """The last pipeline's sign, if any, that this server may no longer be the primary."""
        self.is_retired = False
        self._has_asked_role = False

    def _connect(self) -> Any:
        # redis-py dials `host`, which for TLS holds the name that the certificate must have.
        certificate_host = self.host
        self.host = self._address[0]
        try:
            sock = super()._connect()  # type: ignore[no-untyped-call]
        finally:
            self.host = certificate_host
        with suppress(OSError):  # If the server has already reset it, the handshake fails next.
            self.peer_ip = sock.getpeername()[0]
        return sock if isinstance(self, redis.SSLConnection) else _DeadlineSocket(sock)

    def is_reusable(self) -> bool:
        """Return whether an idle connection is current, and the server hasn't closed it."""
        sock: Any = self._sock
        return not self.is_retired and sock is not None and not sock.is_readable()

    def run_until(self, command: Command, deadline: float, *, asks_role: bool) -> Any:
        """Return the reply to a command, which may be an exception, by a `time.monotonic` time."""
        sock: Any = self._sock
        sock.deadline = deadline
        self.send_pipeline([command], asks_role=asks_role)
        (reply,) = self.receive_pipeline(1)
        if self._sock is not None:  # After a failure, redis-py has closed it.
            sock.deadline = None
            sock.settimeout(self.socket_timeout)
        return reply

    def send_pipeline(self, commands: Sequence[Command], *, asks_role: bool = False) -> None:
        """Send commands. If that fails, `receive_pipeline` reports it.

        Args:
            asks_role: Whether their results only count if the server is a primary afterwards.
                No ACL can deny HELLO, which tells.
        """
        self.failure = None
        self._has_asked_role = asks_role
        if asks_role:
            commands = [*commands, (b"HELLO",)]
        try:
            self.send_packed_command([_pack(commands)], check_health=False)  # type: ignore[no-untyped-call]
        except redis.RedisError as error:
            self.failure = error

    def receive_pipeline(self, count: int) -> list[Any]:
        """Return a reply or an exception for each command."""
        if not self._has_asked_role:
            return self._receive(count)
        *replies, hello = self._receive(count + 1)
        if isinstance(hello, list) and b"replica" in hello:
            # This isn't a `ReadOnlyError`, which would say that a write had no effect.
            self.failure = redis.RedisError("the server is a replica, not a primary")
        elif isinstance(hello, list | redis.ResponseError):  # A proxy may not know HELLO.
            return replies
        return [each if isinstance(each, Exception) else self.failure for each in replies]

    def _receive(self, count: int) -> list[Any]:
        if self.failure is not None:
            return [self.failure] * count
        replies: list[Any] = []
        while len(replies) < count:
            try:
                replies.append(self.read_response())
            except (ReadOnlyError, MasterDownError) as error:
                self.failure = error
                replies.append(error)
            except redis.ResponseError as error:
                replies.append(error)
            except redis.RedisError as error:
                self.failure = error
                # redis-py closes the connection on LOADING, so the later replies are unknown.
                if isinstance(error, redis.BusyLoadingError):
                    replies.append(NotExecutedError(error))
                replies += [error] * (count - len(replies))
        return replies


def _pack(commands: Sequence[Command]) -> bytes:
    """Encode commands as arrays of strings.

    redis-py's `pack_commands` adds about a fifth to the CPU time of `get_many` and `put_many`, and
    a quarter to that of a 10 kB `put`, which it sends in three writes.
    """
    parts = []
    for command in commands:
        parts.append(b"*%d\r\n" % len(command))
        for argument in command:
            data = argument if isinstance(argument, bytes) else str(argument).encode()
            if len(data) < 16_384:
                parts.append(b"$%d\r\n%b\r\n" % (len(data), data))
            else:  # Only an optimization: formatting would copy a large value once more.
                parts += (b"$%d\r\n" % len(data), data, b"\r\n")
    return b"".join(parts)


class _RedisTlsConnection(redis.SSLConnection, RedisConnection):
    """Accepts a certificate for either the server's own host or the host in the URL.

    The nodes of a cluster often announce IP addresses, but share a certificate for the cluster's
    host name. Whoever holds that certificate is trusted with the password anyway.
    """

    def __init__(self, url_host: str, **options: Any) -> None:
        super().__init__(**options)
        self._url_host = url_host

    def _connect(self) -> Any:
        own_host, port = self._address
        problems = []
        for expected in dict.fromkeys([own_host, self._url_host]):
            self.host = expected
            try:
                return _DeadlineSocket(super()._connect())  # type: ignore[no-untyped-call]
            except ssl.SSLCertVerificationError as error:
                problems.append(error.verify_message.rstrip("."))
            finally:
                self.host = own_host
        raise UntrustedServerError(
            f"the certificate of {own_host}:{port} can't be verified ({problems[0]}); check the "
            "URL's host, and name the file of a private CA with `?ssl_ca_certs=PATH`"
        )


class RedisPool:
    """The connections to one address. All methods are thread-safe.

    Args:
        options: The arguments for a `RedisConnection` or, if they include `url_host`, for a
            `_RedisTlsConnection`.
    """

    def __init__(self, address: Address, options: Mapping[str, Any]) -> None:
        self.address = address
        self._options = options
        self._open: set[RedisConnection] = set()
        self._idle: deque[RedisConnection] = deque()
        """Used in turn, so that the pings keep firewalls from forgetting any of them."""
        self.asks_role = False
        """Whether to make sure that the server is a primary, in case it is writable as a replica.

        We ask after connecting, and at the end of each pipeline, which takes no extra round trip,
        but about 50 µs to parse. The writes of the pipeline that finds out are uncertain, and later
        ones aren't sent.
        """
        self._has_connected = False
        self._is_closed = False
        self._next_ping: float | None = None
        """When to ping the server, if it has timed out and hasn't responded since."""

    def create_connection(self) -> RedisConnection:
        """Return a connection that isn't open yet."""
        if "url_host" in self._options:
            return _RedisTlsConnection(address=self.address, **self._options)
        return RedisConnection(self.address, **self._options)

    def acquire(self) -> RedisConnection:
        """Return an open connection, or raise `NotExecutedError`."""
        if (connection := self._take_reusable()) is not None:
            return connection
        connection = self.create_connection()
        try:
            connection.connect()  # type: ignore[no-untyped-call]
            if self.asks_role:
                connection.send_pipeline([], asks_role=True)
                connection.receive_pipeline(0)
                if connection.failure is not None:
                    raise connection.failure
        except (redis.RedisError, OSError) as error:
            connection.disconnect()  # type: ignore[no-untyped-call]
            # The other connections stay, because a server at its `maxclients` still serves them.
            self._record_outcome(error)
            raise NotExecutedError(error, self._advice_for(connection, error)) from None
        self._has_connected = True
        self._open.add(connection)
        return connection

    def _take_reusable(self) -> RedisConnection | None:
        while (connection := self._take_idle()) is not None:
            if connection.is_reusable():
                return connection
            self._discard(connection)
        return None

    def run(self, commands: Sequence[Command]) -> list[Any]:
        """Return a reply or an exception for each command, or raise `NotExecutedError`."""
        connection = self.acquire()
        connection.send_pipeline(commands, asks_role=self.asks_role)
        replies = connection.receive_pipeline(len(commands))
        self.release(connection)
        return replies

    def try_command(self, command: Command, timeout: float) -> Any:
        """Run a command on an idle connection, and return the reply, which may be an exception.

        This never connects, because no timeout applies to resolving a host name.

        Raises:
            BlockingIOError: If there is no connection to spare, so that nothing was sent.
            TimeoutError: If the server hasn't replied within `timeout` seconds.
        """
        is_crowded = len(self._open) - len(self._idle) >= BUSY_MAX
        connection = None if is_crowded else self._take_reusable()
        if connection is None:
            raise BlockingIOError
        patience = self._options["socket_timeout"]
        try:
            deadline = time.monotonic() + min(timeout, patience)
            reply = connection.run_until(command, deadline, asks_role=self.asks_role)
            # One impatient caller says nothing about the server, so skip `release`, which would
            # retire the other connections too.
            if timeout < patience and isinstance(reply, redis.TimeoutError):
                raise TimeoutError
        except BaseException:
            # That includes a signal handler's exception. The reply may still come, and the next
            # caller would take it for theirs.
            self._discard(connection)
            raise
        self.release(connection)
        if isinstance(reply, redis.TimeoutError):
            raise TimeoutError
        return reply

    def _advice_for(self, connection: RedisConnection, error: Exception) -> str:
        """If only one side speaks TLS, the server accepts connections but never responds."""
        if self._has_connected or connection.peer_ip is None:
            return ""
        if type(error) not in (redis.ConnectionError, redis.TimeoutError, redis.InvalidResponse):
            return ""
        if isinstance(connection, _RedisTlsConnection):
            return (
                "check that this port uses TLS, and add ssl_certfile and ssl_keyfile to the URL if "
                "it requires a client certificate"
            )
        return "if this port uses TLS, the URL must start with rediss://"

    def release(self, connection: RedisConnection) -> None:
        """Take a connection back after its replies have been received."""
        self._record_outcome(connection.failure)
        if connection.failure is not None:
            # The primary may have changed, so one connection's failure retires all of them.
            for each in self._open.copy():
                each.is_retired = True
        self._idle.append(connection)
        # Checking after the append ensures that a concurrent `close` can't miss the connection.
        if self._is_closed:
            self.close()

    def _record_outcome(self, failure: Exception | None) -> None:
        if not isinstance(failure, redis.TimeoutError):
            self._next_ping = None
        elif self._next_ping is None:
            self._next_ping = -inf  # `require_responsive` pings at its first opportunity.

    def follow_host_name(self) -> None:
        """Retire the connections to IP addresses that the host name no longer resolves to."""
        # A connection that opens during the lookup may have received a newer record.
        connections = self._open.copy()
        try:
            records = socket.getaddrinfo(*self.address, type=socket.SOCK_STREAM)
        except OSError:
            return  # During a DNS outage, the open connections are the only ones that work.
        current_ips = {socket_address[0] for *_, socket_address in records}
        for connection in connections:
            if connection.peer_ip not in current_ips:
                connection.is_retired = True

    def require_responsive(self) -> None:
        """Fail fast if the server hangs, and ping it in the background to notice its recovery."""
        next_ping = self._next_ping
        if next_ping is None:
            return
        if time.monotonic() >= next_ping:
            self._next_ping = time.monotonic() + self._options["socket_timeout"]
            threading.Thread(target=self._ping, name="microos-kv-ping", daemon=True).start()
        host, port = self.address
        raise NotExecutedError(TimeoutError(f"{host}:{port} has stopped responding"))

    def _ping(self) -> None:
        with suppress(NotExecutedError):
            self.run([("PING",)])

    def close(self) -> None:
        """Close the idle connections now, and the others when they are released."""
        self._is_closed = True
        while (connection := self._take_idle()) is not None:
            self._discard(connection)

    def _take_idle(self) -> RedisConnection | None:
        try:
            return self._idle.popleft()
        except IndexError:
            return None

    def _discard(self, connection: RedisConnection) -> None:
        self._open.discard(connection)
        connection.disconnect()  # type: ignore[no-untyped-call]


def check_tls_files(options: Mapping[str, Any]) -> None:
    """Raise `SettingsError` for an unusable file, which redis-py reports as a network failure."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if path := options.get("ssl_ca_certs"):
        try:
            context.load_verify_locations(path)
        except OSError as error:
            problem = f"can't load ssl_ca_certs from {path} ({error}); expected a PEM file"
            raise SettingsError([problem]) from None
    if path := options.get("ssl_certfile"):
        try:
            # Without a password, OpenSSL would prompt for one on the terminal.
            password = options.get("ssl_password", "")
            context.load_cert_chain(path, options.get("ssl_keyfile"), password)
        except OSError as error:
            problem = (
                f"can't load ssl_certfile from {path} with its key ({error}); check that file, "
                "ssl_keyfile and ssl_password"
            )
            raise SettingsError([problem]) from None
