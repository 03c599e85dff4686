"""The bucket backend for Redis, Valkey, Sentinel and Redis Cluster. It requires the `redis` extra.

A value is a string that starts with its 16-byte version, and expires by the server's clock.

This module pipelines commands on redis-py's connections instead of using its clients. When a
connection fails, `RedisCluster` resends the commands of a pipeline, so an update that had already
been applied would conflict with itself and be applied again. Here, a command is only resent if the
server has responded that it didn't run it.

The primary of a key is the URL's host, the one that Sentinel names (`redis_sentinel.py`), or in a
cluster the one that has its hash slot. Every ping looks the primaries up again.

Source: the Redis Cluster specification, "Redirection and resharding".
"""

import os
import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from hashlib import sha1
from random import Random
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

import redis
from redis.connection import parse_url
from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot
from redis.exceptions import (
    AskError,
    ClusterDownError,
    MovedError,
    NoPermissionError,
    NoScriptError,
    ReadOnlyError,
    TryAgainError,
)

from microos._base.failures.engine_errors import connection_error
from microos.errors import LimitError, MicroosError, RejectedError, SettingsError, UnavailableError
from microos.kv._engines.backend import (
    COUNTER_MAX,
    BackendOperation,
    BackendResult,
    BucketMarker,
    UnorderedBackend,
    missing_marker_error,
)
from microos.kv._engines.redis_connections import (
    Address,
    Command,
    NotExecutedError,
    RedisConnection,
    RedisPool,
    UntrustedServerError,
    check_tls_files,
)
from microos.kv._engines.redis_sentinel import SENTINEL_PORT, Sentinels
from microos.kv._engines.redis_witnesses import slot_probes, witness_names
from microos.ring.conditional_write import conflict
from microos.ring.entry import EXPIRY_MAX, VERSION_SIZE, pack_entry, version_to_int

REQUIRE_PRIMARY = b"""
local attempt = redis.pcall('SETRANGE', KEYS[1], 0, '')
if type(attempt) == 'table' then
    if attempt.err:find('READONLY') then
        return redis.error_reply('READONLY the server is a replica, not a primary')
    end
    if attempt.err:find('cluster is down') then return attempt end
end
"""
"""Starts every script, because a former primary would go on serving reads, with stale values.

This attempts a write that changes nothing. A read-only replica refuses it, and so does a primary
that is cut off from its cluster, which `cluster-allow-reads-when-down` would let us read. Other
errors are ignored, because a primary whose memory or disk is full can still be read.

A replica with `replica-read-only no` accepts the write. Only INFO would tell a script so, which
needs a permission and takes several times as long as the rest. `RedisPool.asks_role` covers that.
"""

REQUIRE_MARKER = b"""
if KEYS[2] and redis.call('GETRANGE', KEYS[2], 0, 15) ~= table.remove(ARGV) then
    return redis.error_reply('NOMARKER the server lacks the data')
end
"""
"""If a script has a second key, that is a `BucketMarker`, and the last argument is its version."""

READ = (
    REQUIRE_PRIMARY
    + REQUIRE_MARKER
    + b"""
local value = redis.call('GET', KEYS[1])
return value and {value, redis.call('PTTL', KEYS[1])}
"""
)

WRITE_IF = (
    REQUIRE_PRIMARY
    + REQUIRE_MARKER
    + b"""
local found = redis.call('GETRANGE', KEYS[1], 0, 15)
if found == '' then found = string.rep('\\0', 16) end
if found == ARGV[1] or ARGV[1] == '' then
    if ARGV[2] == '' then redis.call('DEL', KEYS[1])
    else redis.call('SET', KEYS[1], unpack(ARGV, 2)) end
end
return found
"""
)

INCREMENT = (
    REQUIRE_PRIMARY
    + REQUIRE_MARKER
    + (
        b"""
local stored, count, expiry = redis.call('GET', KEYS[1]), 0, {unpack(ARGV, 4)}
if stored then
    local tag = stored:byte(17) or 0xc0
    if not (tag < 0x80 or tag >= 0xe0 or (tag >= 0xcc and tag <= 0xd3)) then return false end
    count = cmsgpack.unpack(stored:sub(17))
    if math.abs(count) > %d or (tag == 0xcf and count < 0) then return false end
    if ARGV[3] == '1' and redis.call('PTTL', KEYS[1]) >= 0 then expiry = {'KEEPTTL'} end
end
local sum = cmsgpack.pack(count + tonumber(ARGV[2]))
redis.call('SET', KEYS[1], ARGV[1] .. sum, unpack(expiry))
return sum
"""
        % COUNTER_MAX
    )
)
"""Adds to a MessagePack integer. Lua decodes unsigned 64-bit integers as if they were signed."""

_SCRIPTS = {
    sha1(script, usedforsecurity=False).hexdigest().encode(): script
    for script in (READ, WRITE_IF, INCREMENT)
}
_READ, _WRITE_IF, _INCREMENT = _SCRIPTS

ATTEMPTS_MAX = 6
"""The most times that a command is sent, if servers redirect it or lack its script."""

SCAN_COUNT = 1000
"""The approximate number of keys that one `SCAN` command examines."""

SHARD_PROBES = 20
"""How many keys show whether a proxy has shards. One time in a million, two shards pass for one."""

_OPTIONS = re.compile(
    r"prefix|durable|evict|seed|sentinel|(sentinel_)?(username|password)|db|client_name|ssl_\w+"
)
"""The URL options that are accepted. redis-py's others could enable retries or decode values."""

ACL_COMMANDS = (
    "+eval +evalsha +get +getrange +pttl +set +setrange +del +scan +select +cluster|slots +asking"
)
"""The commands that a user needs. The last three are for other databases than 0, and clusters."""

_TRANSIENT_TYPES = (AskError, ClusterDownError, NoScriptError, ReadOnlyError, TryAgainError)
_TRANSIENT_TEXT = re.compile("BUSY|MISCONF|NOREPLICAS|UNBLOCKED|cluster is down|non local key")
"""The responses of a server that can't run a command now. redis-py has no types for these."""

_REJECTION_TEXT = re.compile(
    "WRONGTYPE|NOPERM|ACL failure|The user executing the script|(?i:unknown (redis |sub)?command)"
)
"""The responses of a server that will never run a command, including those from within a script."""

_BAD_URL_TEXT = re.compile("DB index|SELECT is not allowed|Client names|protected mode")
"""The responses that blame the URL. Only known ones may, because they stop a node from starting."""


class _PrimaryReport(NamedTuple):
    """What a ping found out about one primary. See `BucketBackend` for the first two fields."""

    volatility: str
    evicts: bool = False
    lacks_file: bool = False


class _RedisUrl(NamedTuple):
    """The options in a URL."""

    seeds: list[Address]
    """The URL's own host, followed by those of its `seed` options."""
    sentinel: str
    """The primary's name if the seeds are Sentinels, or else an empty string."""
    sentinel_login: dict[str, str]
    prefix: str
    is_declared_durable: bool
    accepts_eviction: bool
    connection_options: dict[str, Any]
    """The options that we don't handle ourselves, in the form that `RedisPool` takes."""


class _RedisBatch:
    """The commands of one `execute` call, which refers to each by its index, and their replies."""

    def __init__(self, commands: list[Command]) -> None:
        self._commands = commands
        self.replies: list[Any] = [None] * len(commands)
        """The latest reply to each command, which may be an exception."""
        self.redirects: dict[int, Address] = {}
        """Where to send each command that has had an ASK response."""

    def pipeline(self, indexes: list[int]) -> list[Command]:
        """Return what to send to a server in order to run these commands."""
        pipeline: list[Command] = []
        for index in indexes:
            if index in self.redirects:
                # A server that is still importing a hash slot serves it only after ASKING.
                pipeline.append((b"ASKING",))
            pipeline.append(self._commands[index])
        return pipeline

    def receive(
        self, server: Address, indexes: list[int], replies: list[Any], slots: list[Address] | None
    ) -> list[int]:
        """Take the replies to a pipeline, and return the indexes of the commands to send again.

        Those are only the commands that the server says it didn't run, so no write runs twice.

        Args:
            slots: The slot map, which MOVED responses correct, or None for a standalone server.
        """
        not_run = []
        remaining = iter(replies)
        for index in indexes:
            if index in self.redirects:
                next(remaining)  # Skip the reply to ASKING.
            reply = self.replies[index] = next(remaining)

            if isinstance(reply, NoScriptError):
                self._include_script(index)
                not_run.append(index)
            elif isinstance(reply, AskError):  # `MovedError` is a subclass.
                self._redirect(index, reply, server, slots)
                not_run.append(index)
            # Any other reply is final, even if it is an error.
        return not_run

    def _include_script(self, index: int) -> None:
        """Make a command send its script instead of the digest. The server then caches it."""
        _, digest, *arguments = self._commands[index]
        self._commands[index] = (b"EVAL", _SCRIPTS[digest], *arguments)

    def _redirect(
        self, index: int, reply: AskError, server: Address, slots: list[Address] | None
    ) -> None:
        """Route a command to the server that, according to `server`, has its key."""
        own_host, _ = server
        target = (reply.host or own_host, reply.port)  # An empty host stands for the same one.
        if isinstance(reply, MovedError) and slots is not None:
            # MOVED is permanent, so correct the slot map, and route the command by that.
            slots[reply.slot_id] = target
            self.redirects.pop(index, None)
        else:
            self.redirects[index] = target  # This only applies to the one command.


class RedisBackend(UnorderedBackend):
    """A client for one server, for the whole cluster that it belongs to, or for Sentinel's primary.

    Raises:
        ValueError: If the URL is invalid. The message may contain parts of the password.
    """

    syntax = (
        "redis://USER:PASSWORD@HOST:PORT/0, with special characters percent-encoded and no options "
        "other than prefix, durable, evict, seed, db, username, password, client_name, sentinel, "
        "sentinel_username, sentinel_password and, with rediss://, ssl_*"
    )

    def __init__(self, url: str, timeout: float, default_prefix: str) -> None:
        parsed = _split_url(url, default_prefix)
        self._seeds = parsed.seeds
        self._prefix = parsed.prefix.encode()
        self._is_declared_durable = parsed.is_declared_durable
        self.accepts_eviction = parsed.accepts_eviction
        self._options: dict[str, Any] = {
            **parsed.connection_options,
            "socket_timeout": timeout,
            "socket_connect_timeout": timeout,
            "protocol": 2,
        }

        # Creating a connection doesn't open it, but does validate the options.
        self._pools = {seed: RedisPool(seed, self._options) for seed in self._seeds}
        try:
            self._pools[self._seeds[0]].create_connection()
        except TypeError, redis.RedisError:  # An `ssl_*` option is invalid, or TLS is off.
            raise ValueError from None

        self._sentinels = None
        if parsed.sentinel:
            login = parsed.sentinel_login
            self._sentinels = Sentinels(parsed.sentinel, self._seeds, self._options, login)
        self._primary = self._seeds[0]
        """The server that has all keys, outside a cluster. With Sentinel, a ping must set it."""
        self._source = self._seeds[0]
        """The first server to ask for the topology."""
        self._slots: list[Address] | None = None
        """The primary of each hash slot, or None for a standalone server."""
        self._role_check = ("EVAL", READ, 1, self._prefix)
        """A command that fails on a standalone replica.

        No bucket has a key that consists of the prefix alone.
        """
        self.volatility: str | None = None
        """How the engine could lose data: empty if it can't, or None until a ping has succeeded."""
        self.evicts = False
        self.checks_markers = False
        self.hides_shards = False
        self._proxy_has_slots = False
        """Whether the server is a proxy that divides the keys by hash slot, as a cluster does."""
        self._witnesses: tuple[bytes, ...] | None = None
        self._lacked_file: bool | None = None
        """Whether the last ping found a primary without a complete append-only file."""

    # Keys.

    def execute(self, operations: Sequence[BackendOperation]) -> list[BackendResult]:
        markers = [
            each.marker if self.checks_markers and not isinstance(each, bytes) else None
            for each in operations
        ]
        replies = self._route(operations, list(map(self._command, operations, markers)))
        return list(map(_result, operations, replies, markers))

    def _route(self, operations: Sequence[BackendOperation], commands: list[Command]) -> list[Any]:
        """Send each command to the primary of its operation's key, and return the final replies."""
        batch = _RedisBatch(commands)
        pending: Sequence[int] = range(len(operations))
        for _ in range(ATTEMPTS_MAX):
            indexes_by_server: dict[Address, list[int]] = {}
            for index in pending:
                address = batch.redirects.get(index) or self._primary_of(operations[index])
                indexes_by_server.setdefault(address, []).append(index)
            pipelines = {
                address: batch.pipeline(indexes) for address, indexes in indexes_by_server.items()
            }

            not_run: list[int] = []
            for address, replies in self._exchange(pipelines).items():
                not_run += batch.receive(address, indexes_by_server[address], replies, self._slots)
            if not not_run:
                break
            pending = not_run
        return batch.replies

    def execute_now(
        self, operation: BackendOperation, timeout: float, marker: BucketMarker | None = None
    ) -> BackendResult:
        if marker is not None and not self.checks_markers:
            raise BlockingIOError
        pool = self._pool_of(self._primary_of(operation))
        reply = pool.try_command(self._command(operation, marker), timeout)
        if isinstance(reply, NoScriptError | AskError):  # `execute` knows how to try again.
            raise BlockingIOError
        return _result(operation, reply, marker)

    def _command(self, operation: BackendOperation, marker: BucketMarker | None) -> Command:
        """Return the Redis command that performs an operation."""
        # The syntax for running a script is `EVALSHA DIGEST KEY_COUNT KEY ARGUMENTS...`.
        key = self._prefix + (operation if isinstance(operation, bytes) else operation.name)
        keys = (b"1", key) if marker is None else (b"2", key, self._prefix + marker.name)
        last = () if marker is None else (marker.version,)
        if isinstance(operation, bytes):  # A read.
            return b"EVALSHA", _READ, *keys, *last

        expiry: Command  # The options for SET, which the scripts pass on to it.
        if operation.ttl_ms is None:
            expiry = (b"KEEPTTL",)
        elif operation.ttl_ms:
            expiry = (b"PX", operation.ttl_ms)
        else:
            expiry = ()  # The key never expires.

        if operation.amount is not None:  # An increment.
            arguments = operation.version, operation.amount, int(operation.keeps_expiry)
            return b"EVALSHA", _INCREMENT, *keys, *arguments, *expiry, *last

        # `WRITE_IF` takes empty data for a delete, and an empty condition for none.
        data = b"" if operation.value is None else operation.version + operation.value
        if operation.condition is not None or marker is not None:
            return b"EVALSHA", _WRITE_IF, *keys, operation.condition or b"", data, *expiry, *last
        return (b"SET", key, data, *expiry) if data else (b"DEL", key)

    def _primary_of(self, operation: BackendOperation) -> Address:
        slots = self._slots  # A ping in another thread may replace the map, so read it only once.
        if slots is None:
            return self._primary
        name = operation if isinstance(operation, bytes) else operation.name
        return slots[key_slot(self._prefix + name)]

    def scan(self, prefix: bytes) -> Iterator[Sequence[bytes]]:
        pattern = re.sub(rb"([*?\[\]\\])", rb"\\\1", self._prefix + prefix) + b"*"
        try:
            primaries = self._discover()
            if (slots := self._slots) is None:
                yield from self._scan_server(self._pool_of(primaries[0]), pattern)
            else:
                yield from self._scan_cluster(slots.copy(), pattern)
        except redis.RedisError as error:
            raise _translate(error, is_write=False) from None

    @cached_property
    def _slot_probes(self) -> dict[int, bytes]:
        return {key_slot(key): key for key in slot_probes(self._prefix)}

    def _scan_cluster(self, owners: list[Address], pattern: bytes) -> Iterator[Sequence[bytes]]:
        # Resharding can take a key from a server that we have yet to scan to one that we are done
        # with. So after its pass, we ask each server for an absent key in each of its slots. If it
        # redirects us, it has begun to give that slot away, and the receiver gets another pass.
        probes = self._slot_probes
        pending: dict[Address, list[int]] = {}
        for slot in probes:
            pending.setdefault(owners[slot], []).append(slot)

        for _ in range(ATTEMPTS_MAX * len(pending)):
            address = next(iter(pending))
            slots = pending.pop(address)
            yield from self._scan_server(self._pool_of(address), pattern)

            commands: list[Command] = []
            for slot in slots:
                if owners[slot] != address:  # It may still be importing the slot.
                    commands.append((b"ASKING",))
                commands.append((b"GET", probes[slot]))
            for reply in self._exchange({address: commands})[address]:
                if isinstance(reply, AskError):
                    receiver = (reply.host or address[0], reply.port)
                    pending.setdefault(receiver, []).append(reply.slot_id)
                else:
                    _checked(reply)
            if not pending:
                return
        raise UnavailableError("Redis: hash slots kept moving during the scan; try again")

    def _scan_server(self, pool: RedisPool, pattern: bytes) -> Iterator[Sequence[bytes]]:
        # The whole pass uses one connection. Another one might lead to a new primary, which orders
        # its keys differently, so that the cursor would skip some of them.
        connection = pool.acquire()
        try:
            cursor = None
            while cursor != b"0":
                command = ("SCAN", cursor or 0, "MATCH", pattern, "COUNT", SCAN_COUNT)
                # A replica in a cluster redirects the script, but serves the scan.
                connection.send_pipeline([command, self._role_check], asks_role=True)
                page, role = connection.receive_pipeline(2)
                _require_primary(role)
                cursor, keys = _checked(page)
                yield [key[len(self._prefix) :] for key in keys]
        finally:
            pool.release(connection)

    # Witnesses.

    def _witness_names(self) -> tuple[bytes, ...]:
        if self._witnesses is None:  # Finding them takes a while, and only a cluster needs them.
            self._witnesses = witness_names(self._prefix)
        return self._witnesses

    @property
    def has_witnesses(self) -> bool:
        has_slots = self._slots is not None or self._proxy_has_slots
        return has_slots and not self.evicts and bool(self._witness_names())

    def witness_of(self, name: bytes) -> bytes:
        return self._witness_names()[key_slot(self._prefix + name)]

    def read_witnesses(self, *, fills: bool = False) -> frozenset[bytes]:
        def run(names: Sequence[bytes], verb: bytes, *arguments: bytes) -> list[Any]:
            commands: list[Command] = [(verb, self._prefix + name, *arguments) for name in names]
            replies = self._route(names, commands)
            for reply in replies:
                if isinstance(reply, Exception):
                    raise _translate(reply, is_write=False)
            return replies

        names = self._witness_names()
        tokens = run(names, b"GET")
        if fills and None in tokens:
            # A token has the size of a version, so that a witness can be read like any other key.
            missing = [name for name, token in zip(names, tokens, strict=True) if token is None]
            run(missing, b"SET", os.urandom(VERSION_SIZE), b"NX")
            tokens = [*filter(None, tokens), *run(missing, b"GET")]
        return frozenset(token or b"" for token in tokens)

    # Pipelines.

    def _pool_of(self, address: Address) -> RedisPool:
        pool = self._pools.get(address)
        if pool is not None:
            return pool
        # `setdefault` is atomic, so threads that get here together end up with the same pool.
        return self._pools.setdefault(address, RedisPool(address, self._options))

    def _exchange(self, pipelines: dict[Address, list[Command]]) -> dict[Address, list[Any]]:
        """Send each server its commands, and then return a reply or an exception for each."""
        replies: dict[Address, list[Any]] = {}
        awaiting_replies: dict[RedisPool, RedisConnection] = {}
        for address, commands in pipelines.items():
            pool = self._pool_of(address)
            try:
                # In a cluster, skip a server that is known to hang. Waiting for it would make the
                # commands for the other shards time out too.
                if self._slots is not None:
                    pool.require_responsive()
                connection = pool.acquire()
            except NotExecutedError as error:
                replies[address] = [error] * len(commands)
            else:
                connection.send_pipeline(commands, asks_role=pool.asks_role)
                awaiting_replies[pool] = connection

        # Receive only once everything has been sent, so that the servers work in parallel.
        for pool, connection in awaiting_replies.items():
            command_count = len(pipelines[pool.address])
            replies[pool.address] = connection.receive_pipeline(command_count)
            pool.release(connection)
        return replies

    def _ask(self, address: Address, *command: object) -> Any:
        """Return the reply to one command, which may be an exception."""
        (reply,) = self._exchange({address: [command]})[address]
        return reply

    def close(self) -> None:
        for pool in self._pools.copy().values():
            pool.close()
        if self._sentinels is not None:
            self._sentinels.close()

    # Topology and configuration.

    def ping(self) -> None:
        """Check that every primary is usable, and update `volatility` and `evicts`."""
        is_first = self.volatility is None  # No ping has succeeded yet.
        if is_first:
            check_tls_files(self._options)
        if self._sentinels is not None:
            # If this fails, operations stay with the primary that we know, but the outage is
            # reported, because we would miss a failover.
            self._change_primary(self._sentinels.find_primary())
        # A standalone primary may have been replaced without knowing it, and then only DNS tells.
        # In a cluster, a replaced primary stops serving by itself.
        if self._slots is None:
            self._pool_of(self._primary).follow_host_name()

        try:
            reports = self._inspect_primaries(checks_permissions=is_first)
        except redis.RedisError as error:
            self._change_source()
            raise self._ping_error(error) from None

        self.evicts = any(report.evicts for report in reports)
        self._lacked_file = any(report.lacks_file for report in reports)
        if self._is_declared_durable:
            self.volatility = ""
        else:
            # One volatile primary is enough. `max` merely picks the same reason on every ping.
            reasons = [report.volatility for report in reports if report.volatility]
            self.volatility = max(reasons, default="")

    def _change_primary(self, primary: Address) -> None:
        self._primary = primary
        for former in self._pools.copy().keys() - {primary}:
            pool = self._pools.pop(former, None)
            if pool is not None:
                pool.close()

    def _inspect_primaries(self, *, checks_permissions: bool) -> list[_PrimaryReport]:
        """Refresh the slot map, and report on each primary. Raise if one of them is unusable."""
        reports = []
        for address in self._discover():
            self._pool_of(address).asks_role = self._may_be_writable_as_replica(address)
            if checks_permissions:
                self._check_permissions(address)
            if checks_permissions or self.hides_shards:  # A shard that was down may have misled us.
                self._find_shards(address)
            _require_primary(self._ask(address, *self._role_check))
            reports.append(self._inspect(address))
        return reports

    def _may_be_writable_as_replica(self, address: Address) -> bool:
        if self._slots is not None:
            return False  # In a cluster, every replica redirects the commands that have a key.
        reply = self._ask(address, "CONFIG", "GET", "replica-read-only")
        return bool(reply != [b"replica-read-only", b"yes"])

    def _find_shards(self, address: Address) -> None:
        """Find out how the keys are divided among servers, which a proxy doesn't tell us."""
        if self._slots is not None:
            return

        # Some proxies send a script to the shard of its first key, whatever the others are. So we
        # leave a script on one shard, and see whether the shard of each other key knows it.
        script = b"return 1 -- " + self._prefix.hex().encode()
        digest = sha1(script, usedforsecurity=False).hexdigest()
        names = [b"%d" % (number * 7919) for number in range(SHARD_PROBES)]
        keys = [self._prefix + name for name in names]
        probes: list[Command] = [("EVAL", script, len(keys), *keys)]
        probes += [("EVALSHA", digest, 1, key) for key in keys]
        self.checks_markers = self._accepts_all(address, probes)

        # Others refuse a script whose keys are in different hash slots. Witnesses work there.
        has_slots = False
        if not self._accepts_all(address, probes[:1]) and self._witness_names():
            pairs = [(self._prefix + name, self._prefix + self.witness_of(name)) for name in names]
            probes = [("EVAL", "return 1", 2, *pair) for pair in pairs]
            has_slots = self._accepts_all(address, probes)
        self._proxy_has_slots = has_slots
        self.hides_shards = not (self.checks_markers or has_slots)

    def _accepts_all(self, address: Address, commands: list[Command]) -> bool:
        """Return whether all of these scripts run, or raise if the server can't tell us now."""
        replies = self._exchange({address: commands})[address]
        return all(
            not isinstance(reply, NoScriptError) and not _is_denied(reply) and _checked(reply) == 1
            for reply in replies
        )

    def _ping_error(self, error: redis.RedisError) -> MicroosError:
        cause = error.cause if isinstance(error, NotExecutedError) else error
        if isinstance(cause, UntrustedServerError):
            return SettingsError([str(error)])
        if isinstance(cause, redis.AuthenticationError):
            remedy = "check the user name and the password in the URL"
        elif _is_rejection(cause):
            remedy = (
                f"the user's ACL must allow ~{self._prefix.decode()}* {ACL_COMMANDS}, and "
                "`rename-command` must leave those commands alone"
            )
        elif isinstance(cause, redis.ResponseError) and _BAD_URL_TEXT.search(str(cause)):
            remedy = "check the URL and the server's configuration"
        else:
            return UnavailableError(str(error).rstrip("."))
        return SettingsError([f"the server rejected this client ({error}); {remedy}"])

    def _check_permissions(self, address: Address) -> None:
        """Raise unless the server has and allows every command that we use. This changes no data.

        It doesn't matter which server has the key, because each checks its ACL before redirecting.
        """
        # No bucket has a key that consists of the prefix alone, and these commands don't create it.
        key = self._prefix
        commands: list[Command] = [
            ("EVALSHA", _READ, 1, key),
            ("GET", key),
            ("GETRANGE", key, 0, 0),
            ("PTTL", key),
            ("SET", key, "", "XX"),
            ("SETRANGE", key, 0, ""),
            ("DEL", key),
            ("SCAN", 0, "COUNT", 1),
        ]
        if self._slots is not None:
            commands += [("ASKING",), ("GET", key)]  # ASKING applies to the next command.

        for reply in self._exchange({address: commands})[address]:
            if isinstance(reply, redis.ResponseError):
                # Other error responses, such as redirects, are expected.
                if isinstance(reply, NoPermissionError) or "unknown command" in str(reply):
                    raise reply
            elif isinstance(reply, Exception):  # The connection has failed.
                raise reply

    def _discover(self) -> list[Address]:
        """Refresh the slot map from any server that responds, and return the primaries."""
        if self._sentinels is not None:
            return [self._primary]
        failures = []
        for source in dict.fromkeys([self._source, *self._pools.copy()]):
            reply = self._ask(source, "CLUSTER", "SLOTS")
            if isinstance(reply, redis.ResponseError) and not self._is_cluster_node(source):
                self._slots = None
                return [self._primary]
            if isinstance(reply, Exception):
                failures.append(reply)
            elif not reply:
                failures.append(redis.ResponseError("the cluster is down: no slots are assigned"))
            else:
                return self._update_slots(source, reply)
        raise failures[0]

    def _change_source(self) -> None:
        """Ask another node next time. One that is cut off from its cluster keeps an old map."""
        others = list(self._pools.copy().keys() - {self._source})
        if others:
            self._source = Random().choice(others)

    def _update_slots(self, source: Address, ranges: list[Any]) -> list[Address]:
        """Adopt a reply to `CLUSTER SLOTS`, close the unused pools, and return the primaries."""
        slots = [source] * REDIS_CLUSTER_HASH_SLOTS
        source_host, _ = source
        for first, last, primary_node, *_replicas in ranges:
            host, port, *_ = primary_node
            # An empty host stands for the one that the response came from.
            primary = (host.decode() if host else source_host, port)
            slots[first : last + 1] = [primary] * (last + 1 - first)
        self._source = source
        self._slots = slots
        primaries = list(dict.fromkeys(slots))
        for former in self._pools.copy().keys() - {source, *self._seeds, *primaries}:
            # A scan may be refreshing the map too.
            pool = self._pools.pop(former, None)
            if pool is not None:
                pool.close()
        return primaries

    def _is_cluster_node(self, address: Address) -> bool:
        """Ask with the one command that neither an ACL nor a running script can block."""
        reply = self._ask(address, "HELLO")
        if isinstance(reply, redis.ResponseError):  # A proxy.
            return False
        if b"sentinel" in _checked(reply):
            raise SettingsError(
                ["the server is a Sentinel; add `?sentinel=NAME`, with the name of its primary"]
            )
        return b"cluster" in reply

    def _inspect(self, address: Address) -> _PrimaryReport:
        """Find out from its configuration how a primary could lose data."""
        reply = self._ask(address, "INFO")
        if _is_denied(reply):
            return _PrimaryReport("its configuration can't be verified, because INFO is disabled")

        info = _parse_info(_checked(reply))
        if info.get("role") == "slave":
            host, port = address
            raise ReadOnlyError(f"{host}:{port} is a replica, not a primary")

        # After `CONFIG SET appendonly yes`, the server reports the file as enabled while it is
        # still writing it, although a crash would lose everything. INFO shows that just like a
        # routine rewrite, so we go by what the last ping found. Without one, a file that has
        # been loaded or rewritten before has a base size.
        is_enabled = info.get("aof_enabled") == "1"
        is_writing = "1" in (info.get("aof_rewrite_in_progress"), info.get("aof_rewrite_scheduled"))
        lacked_file = self._lacked_file
        if lacked_file is None:
            lacked_file = info.get("aof_base_size") == "0"
        lacks_file = not is_enabled or (is_writing and lacked_file)

        has_memory_limit = info.get("maxmemory", "0") != "0"
        evicts = has_memory_limit and info.get("maxmemory_policy") != "noeviction"
        if evicts:
            problem = "it evicts keys; set `maxmemory-policy noeviction`"
        elif not is_enabled:
            problem = "it has no append-only file; set `appendonly yes`, `appendfsync always`"
        elif lacks_file:
            problem = "it is still writing its first append-only file; wait for that to finish"
        elif _has_online_replica(info) or self._sentinels is not None:
            problem = "it replicates asynchronously, so a failover can lose recent writes"
        else:
            problem = self._fsync_problem(address)
        return _PrimaryReport(problem, evicts, lacks_file)

    def _fsync_problem(self, address: Address) -> str:
        """Return why a primary may not sync each write to disk, or an empty string if it does."""
        reply = self._ask(address, "CONFIG", "GET", "*appendfsync*")
        if _is_denied(reply):
            return "its `appendfsync` can't be verified, because CONFIG is disabled"
        names_and_values = _checked(reply)
        config = dict(zip(names_and_values[::2], names_and_values[1::2], strict=True))
        for name, value in (("appendfsync", "always"), ("no-appendfsync-on-rewrite", "no")):
            if config.get(name.encode()) != value.encode():
                return f"a power loss can undo recent writes; set `{name} {value}`"
        return ""


def _split_url(url: str, default_prefix: str) -> _RedisUrl:
    """Separate the options that we handle ourselves from those that go to each connection."""
    options = _parse_options(url)
    is_declared_durable = _pop_flag(options, "durable")
    accepts_eviction = _pop_flag(options, "evict")
    prefix = options.pop("prefix", default_prefix)
    host = options.pop("host", "localhost")
    sentinel = options.pop("sentinel", "")
    default_port = SENTINEL_PORT if sentinel else 6379
    port = options.pop("port", default_port)
    other_seeds = [_parse_address(seed, default_port) for seed in options.pop("seed")]
    sentinel_login = {
        name: options.pop(f"sentinel_{name}")
        for name in ("username", "password")
        if f"sentinel_{name}" in options
    }
    if sentinel_login and not sentinel:
        raise ValueError
    # A name that can never resolve, such as a list of hosts, would pass for an outage.
    for name, _ in [(host, port), *other_seeds]:
        if b"," in name.encode("idna"):  # A `UnicodeError` is a `ValueError` too.
            raise ValueError

    uses_tls = options.pop("connection_class", None) is redis.SSLConnection
    if uses_tls:
        options["url_host"] = host  # This makes the pools create TLS connections.
    return _RedisUrl(
        seeds=[(host, port), *other_seeds],
        sentinel=sentinel,
        sentinel_login=sentinel_login,
        prefix=prefix,
        is_declared_durable=is_declared_durable,
        accepts_eviction=accepts_eviction,
        connection_options=options,
    )


def _parse_options(url: str) -> dict[str, Any]:
    """Validate a URL, and return redis-py's options for it, with a list of addresses as `seed`."""
    parts = urlsplit(url)
    # A `#` or `?` in the password would end the authority. The host would then be localhost
    # or, after an `@`, a part of the password, which errors would quote.
    is_truncated = "@" in parts.fragment or ("@" in url and "@" not in parts.netloc)
    names = parse_qs(parts.query, keep_blank_values=True)
    has_unknown_option = not all(map(_OPTIONS.fullmatch, names))
    has_invalid_database = not re.fullmatch(r"/?\d*", parts.path)
    lacks_sentinel_name = names.get("sentinel") == [""]  # An unset variable, probably.
    if is_truncated or has_unknown_option or has_invalid_database or lacks_sentinel_name:
        raise ValueError
    redis_url = re.sub("^valkey", "redis", url)
    options: dict[str, Any] = parse_url(redis_url)  # type: ignore[no-untyped-call]
    # redis-py keeps only the first value of an option that is repeated.
    options["seed"] = parse_qs(parts.query).get("seed", [])
    return options


def _pop_flag(options: dict[str, Any], name: str) -> bool:
    value: str = options.pop(name, "false")
    if value not in ("true", "false"):
        raise ValueError
    return value == "true"


def _parse_address(text: str, default_port: int) -> Address:
    parts = urlsplit(f"//{text}")
    return parts.hostname or "localhost", parts.port or default_port


def _parse_info(reply: bytes) -> dict[str, str]:
    """Parse a reply to INFO, which has a `name:value` line for each property."""
    return dict(re.findall(r"(?m)^(\w+):(.*)\r", reply.decode()))


def _has_online_replica(info: dict[str, str]) -> bool:
    # Each replica has a line like `slave0:ip=...,state=online,...`. A backup with `redis-cli --rdb`
    # is listed too, but it never comes online.
    return any("state=online" in value for value in info.values())


def _checked(reply: Any) -> Any:
    if isinstance(reply, Exception):
        raise reply
    return reply


def _require_primary(role_check_reply: Any) -> None:
    # All the nodes of a cluster but one redirect the check.
    if not isinstance(role_check_reply, AskError):
        _checked(role_check_reply)


def _result(operation: BackendOperation, reply: Any, marker: BucketMarker | None) -> BackendResult:
    """Convert the final reply to an operation's command."""
    if isinstance(reply, Exception):
        if marker is not None and "NOMARKER" in str(reply):
            return missing_marker_error(marker.bucket)
        return _translate(reply, is_write=not isinstance(operation, bytes))
    if isinstance(operation, bytes):
        if reply is None:
            return None
        data, ttl_ms = reply
        # PTTL is negative without a TTL. It can also be 0, which in an entry would mean no expiry.
        expiry = 0 if ttl_ms < 0 else min(max(ttl_ms, 1), EXPIRY_MAX)
        # A string that another application has stored may be too short to have a version.
        version = data[:VERSION_SIZE].ljust(VERSION_SIZE)
        return pack_entry(version, expiry=expiry, flags=0, value=data[VERSION_SIZE:])
    if operation.amount is not None:
        return None if reply is None else bytes(reply)
    # `WRITE_IF` returns the version that it found, whether or not it wrote.
    if operation.condition is not None and reply != operation.condition:
        return conflict(version_to_int(operation.condition), version_to_int(reply))
    return operation.version


def _translate(error: Exception, *, is_write: bool) -> MicroosError:
    # Each script writes last, so a command that Redis responds to with an error had no effect.
    text = str(error).rstrip(".")
    if _is_transient(error):
        return UnavailableError(f"Redis: {text}; nothing was changed, so it is safe to retry")
    if _is_rejection(error):
        return RejectedError(f"Redis: {text}; check the server's configuration and the user's ACL")
    if "used memory >" in text:
        return LimitError(
            "Redis is out of memory; delete keys, or raise its `maxmemory`", reason="quota"
        )
    # An unknown response may come from a proxy that has lost its own connection to the server.
    may_have_written = is_write and not isinstance(error, NotExecutedError)
    return connection_error("Redis", error, may_have_written)


def _is_transient(reply: object) -> bool:
    if isinstance(reply, _TRANSIENT_TYPES):
        return True
    return isinstance(reply, redis.ResponseError) and bool(_TRANSIENT_TEXT.search(str(reply)))


def _is_rejection(reply: object) -> bool:
    if isinstance(reply, NoPermissionError):
        return True
    return isinstance(reply, redis.ResponseError) and bool(_REJECTION_TEXT.search(str(reply)))


def _is_denied(reply: object) -> bool:
    """Return whether the server denied a command for any reason but an outage or a failover.

    Managed services each have their own words for the commands that they have disabled.
    """
    return isinstance(reply, redis.ResponseError) and not _is_transient(reply)
