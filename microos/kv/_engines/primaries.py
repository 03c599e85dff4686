"""Tells PostgreSQL's current primary from a former one, for buckets and for served tables.

A primary that crashed and was replaced accepts writes again when its machine boots, and nothing on
it says that it is outdated. But each promotion starts a timeline with a higher number. So the Raft
log has the highest timeline that any node has seen, and no node uses a server with a lower one.

Timelines can only be compared within one system identifier, which replicas inherit, and which a
dump or `pg_upgrade` changes. An operator may also split a server in two by promoting a replica, and
then both are current, each for its part of the data. So every user of a server has a record of its
own: a served database, a setting for buckets, and a durable bucket's data, which must not forget a
failover when another setting takes it over. A connection has to satisfy the records of all that use
it. Backups include the records.

An engine must keep working without a quorum. A node therefore waits only briefly for the log, and
then goes by its own copy and by what it has seen itself.

Source: the PostgreSQL manual, "Timelines" and "Failover".
"""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, Protocol

import msgspec

from microos._base import limits
from microos._base.types import SessionId
from microos.errors import MicroosError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

if TYPE_CHECKING:
    from microos._kernel.kernel import Kernel

NUMBER = 18

RECORDS_MAX = limits.KV_DURABLE_BUCKETS_MAX + 1000
"""How many timelines are recorded. The one that has gone unchanged for longest is dropped first."""

USERS_PER_COMMAND = 100

FIRST_TIMELINE = 1
"""The timeline of a server that has never been promoted, which needs no record."""

LOG_WAIT = 2.0
"""The most seconds that operations wait for the log, when a process starts and after a failover."""

SURVEY_INTERVAL = 10.0
"""Seconds between the connections that `PrimaryCheck.survey` makes to each host."""

# `pg_control_checkpoint` has the timeline too, but only from the first checkpoint after promotion.
TIMELINE_NUMBER = "left(pg_walfile_name(pg_current_wal_lsn()), 8)"

TIMELINE = f"(SELECT system_identifier FROM pg_control_system())::text || ':' || {TIMELINE_NUMBER}"
"""An SQL expression for `Timeline.parse`."""

NO_TIMELINE = ("42501", "42883", "0A000", "55000")
"""The SQLSTATEs of a server that doesn't reveal its timeline, and so can't be checked."""

_Name = Annotated[str, msgspec.Meta(max_length=512)]
_Users = Annotated[Sequence[_Name], msgspec.Meta(max_length=USERS_PER_COMMAND)]
_Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class Timeline(NamedTuple):
    system: str
    number: int

    @classmethod
    def parse(cls, text: str) -> Timeline:
        system, _, number = text.partition(":")
        return cls(system, int(number, 16))


class RecordTimeline(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Raise the users' recorded timelines. A lower number has no effect."""

    users: _Users
    system: _Name
    number: _Number


class ForgetTimelines(msgspec.Struct, frozen=True, array_like=True, tag=2):
    users: _Users
    system: _Name = ""
    """The only system to forget, or empty for all of the users'."""


class TimelinesChanged(msgspec.Struct, frozen=True, array_like=True, tag=1):
    pass


_Command = RecordTimeline | ForgetTimelines
_State = list[tuple[_Name, _Name, _Number]]


class TimelineStateMachine(TypedStateMachine[_Command, TimelinesChanged, _State]):
    number = NUMBER
    name = "PostgreSQL timelines"

    def __init__(self) -> None:
        self.highest: dict[tuple[str, str], int] = {}
        """By user and system. It is replaced, never mutated, so any thread may read it."""

    def execute(
        self, command: _Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> TimelinesChanged:
        if isinstance(command, ForgetTimelines):
            users = set(command.users)
            self.highest = {
                (user, system): number
                for (user, system), number in self.highest.items()
                if user not in users or command.system not in ("", system)
            }
        else:
            self.merge({(user, command.system): command.number for user in command.users})
        return TimelinesChanged()

    def merge(self, timelines: Mapping[tuple[str, str], int]) -> None:
        """Raise the records to these numbers."""
        raised = {key: new for key, new in timelines.items() if new > self.highest.get(key, 0)}
        if raised:
            highest = {key: old for key, old in self.highest.items() if key not in raised} | raised
            self.highest = dict([*highest.items()][-RECORDS_MAX:])

    def dump(self) -> _State:
        return [(*key, number) for key, number in self.highest.items()]

    def load(self, state: _State) -> None:
        self.highest = {(user, system): number for user, system, number in state[-RECORDS_MAX:]}

    def check(self) -> None:
        assert len(self.highest) <= RECORDS_MAX


class FormerPrimaryError(ConnectionError):
    """The server has been replaced as the primary. Nothing was sent to it."""


class _Closable(Protocol):
    def close(self) -> None: ...


type Connector[C: _Closable] = Callable[[dict[str, Any]], tuple[C, Timeline | None]]
"""Connects with the given libpq options, and returns the connection and its server's timeline."""

Users = Callable[[], Sequence[str]]
"""Lists a URL's users from any thread, and returns the same object until they change."""


class _RecordedRange(NamedTuple):
    """The timelines that these users have in these records."""

    users: Sequence[str]
    records: object
    system: str
    lowest: int
    highest: int


class Primaries:
    """A node's copy of the recorded timelines."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self.state_machine = TimelineStateMachine()
        kernel.state_machines.register(self.state_machine)
        kernel.state_machines.keep_last_known(self.state_machine)

    def check_for(self, users: str | Users, acceptance: str) -> PrimaryCheck:
        """Return the check for one URL. Threads: node only.

        Args:
            users: The name of its only user, or a function that lists them.
            acceptance: The command that calls `PrimaryCheck.accept`, for errors to recommend.
        """
        if isinstance(users, str):
            names = (users,)
            return PrimaryCheck(self._kernel, self.state_machine, lambda: names, acceptance)
        return PrimaryCheck(self._kernel, self.state_machine, users, acceptance)


class PrimaryCheck:
    """Keeps one URL's connections away from former primaries.

    Its synchronous methods are for worker threads, because they may block.
    """

    def __init__(
        self, kernel: Kernel, record: TimelineStateMachine, users: Users, acceptance: str
    ) -> None:
        self._kernel = kernel
        self._record = record
        self._users = users
        self._range = _RecordedRange((), None, "", 0, 0)
        """The last result of `_recorded`, since a URL may have thousands of users."""
        self._acceptance = acceptance
        self._next_survey = -inf
        self.is_refusing = False
        """Whether `connect` has found only a former primary, and no other server since."""
        self._refused_system = ""

        self._lock = threading.Lock()
        self._unrecorded: dict[str, int] = {}
        """The highest timeline that we have seen in each system, until the log has it."""
        self._is_started = False
        self._has_read_log = False
        self._synced: threading.Event | None = None
        """While `_sync` runs, an event that is set when there is no point in waiting for it."""
        kernel.tasks.on_start(self._start)

    async def _start(self) -> None:
        self._is_started = True

    def connect[C: _Closable](self, options: Mapping[str, Any], connector: Connector[C]) -> C:
        """Return a connection to the current primary among the hosts in libpq's `options`.

        Raises:
            FormerPrimaryError: If only a former one accepts connections.
            Exception: Whatever `connector` raises, if none does.
        """
        try:
            return self._connect_once(dict(options), connector)
        except FormerPrimaryError:
            # libpq stops at the first host that accepts writes, so ask the hosts one by one.
            for host_options in _each_host(options):
                with suppress(Exception):
                    return self._connect_once(host_options, connector)
            self.is_refusing = True
            raise

    def _connect_once[C: _Closable](self, options: dict[str, Any], connector: Connector[C]) -> C:
        connection, timeline = connector(options)
        try:
            self.require_current(timeline)
        except BaseException:
            connection.close()
            raise
        self.is_refusing = False
        return connection

    def survey[C: _Closable](self, options: Mapping[str, Any], connector: Connector[C]) -> None:
        """Look for a newer primary among the other hosts. Call this with each health check.

        Otherwise no node would see the new timeline while the former primary comes first in the
        URL, and accepts connections.
        """
        if time.monotonic() >= self._next_survey:
            self._next_survey = time.monotonic() + SURVEY_INTERVAL
            for host_options in _each_host(options):
                with suppress(Exception):  # Standbys refuse us.
                    self._connect_once(host_options, connector).close()

    def require_current(self, timeline: Timeline | None) -> None:
        """Raise `FormerPrimaryError` if a later timeline is known.

        Call this whenever a pool lends a connection, because another node may have found one. It
        usually takes a few lookups.
        """
        if timeline is None:
            return
        system, number = timeline
        if not self._has_read_log or number > self._recorded(system).lowest:
            self._report(timeline)
        # `_sync` removes a number only after our copy of the log has it, hence this order.
        highest = max(self._unrecorded.get(system, 0), self._recorded(system).highest)
        if number < highest:
            self._refused_system = system
            raise FormerPrimaryError(
                f"the server is a former primary: it is on timeline {number}, but another has "
                f"reached timeline {highest}; stop it, or make it a standby of the current one. If "
                f"you have restored it on purpose, accept its data with `{self._acceptance}`"
            )

    def _recorded(self, system: str) -> _RecordedRange:
        users, records, last = self._users(), self._record.highest, self._range
        if last.users is not users or last.records is not records or last.system != system:
            numbers = [records.get((user, system), FIRST_TIMELINE) for user in users]
            last = self._range = _RecordedRange(users, records, system, min(numbers), max(numbers))
        return last

    def _users_below(self, timeline: Timeline) -> list[str]:
        records, (system, number) = self._record.highest, timeline
        return [
            user for user in self._users() if records.get((user, system), FIRST_TIMELINE) < number
        ]

    def _report(self, timeline: Timeline) -> None:
        """Record a timeline before it is used, or a crash could leave no trace of its writes."""
        system, number = timeline
        with self._lock:
            if number > max(self._unrecorded.get(system, 0), self._recorded(system).lowest):
                self._unrecorded[system] = number
            if not self._is_started:  # The first health check precedes the log, and reads no data.
                return
            if self._synced is None:
                self._synced = threading.Event()
                tasks = self._kernel.tasks
                tasks.portal.post(partial(tasks.spawn, partial(self._sync, self._synced)))
            synced = self._synced
        synced.wait(LOG_WAIT)
        synced.set()

    async def _sync(self, synced: threading.Event) -> None:
        """Bring our copy of the log up to date, and add what we have seen to it."""
        log, clock = self._kernel.log, self._kernel.runtime.clock
        while self._synced is synced:
            seen = self._unrecorded.copy()
            try:
                await log.wait_joined(clock.now() + LOG_WAIT)
                for system, number in seen.items():
                    for users in _batches(self._users_below(Timeline(system, number))):
                        command = RecordTimeline(users, system, number)
                        await log.execute(TimelineStateMachine, command, timeout=LOG_WAIT)
                await log.barrier(timeout=LOG_WAIT)
            except MicroosError:
                await clock.sleep(LOG_WAIT / 10)
                continue
            with self._lock:
                self._has_read_log = True
                if self._unrecorded == seen:
                    self._unrecorded = {}
                    self._synced = None
        synced.set()

    async def accept(self, wait: float) -> None:
        """Forget the timelines, so that a restored server can be used. Threads: node only."""
        log = self._kernel.log
        await log.wait_joined(self._kernel.runtime.clock.now() + wait)
        # The users' other servers may have former primaries too, which nobody has accepted.
        system = self._refused_system if self.is_refusing else ""
        for users in _batches(self._users()):
            await log.execute(TimelineStateMachine, ForgetTimelines(users, system), timeout=wait)
        await log.barrier(timeout=wait)
        self._next_survey = -inf


def _batches(users: Sequence[str]) -> list[Sequence[str]]:
    starts = range(0, len(users), USERS_PER_COMMAND)
    return [users[start : start + USERS_PER_COMMAND] for start in starts]


def _each_host(options: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the options for each host, if there are several. A single port applies to all."""
    names = [name for name in ("host", "hostaddr", "port") if "," in str(options.get(name))]
    hosts = zip(*(str(options[name]).split(",") for name in names), strict=False)
    return [{**options, **dict(zip(names, values, strict=True))} for values in hosts]
