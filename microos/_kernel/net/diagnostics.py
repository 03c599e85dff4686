"""Diagnostic events about links, and the ways in which a dial can end."""

from collections import Counter, deque
from collections.abc import Callable

import msgspec
import trio

from microos._base import limits
from microos._base.telemetry.log_record import LogRecord, log_event
from microos._base.timing.clock import Clock
from microos._base.types import Address, BootId, NodeId

FOREIGN_INTERVAL = 60.0
"""Minimum seconds between reports of foreign traffic from one host. Counters aren't affected."""

SOURCES_MAX = 16
"""Maximum number of source hosts reported per `FOREIGN_INTERVAL`.

UDP source addresses can be spoofed, so without this limit an attacker could flood the logs.
"""

_JOIN_FAILURES = (
    "unauthenticated",
    "plain",
    "encrypted",
    "other_user",
    "wrong_cluster",
    "wrong_version",
)


class LinkUp(msgspec.Struct, frozen=True):
    """A link to a peer process was established."""

    node_id: NodeId
    boot: BootId
    address: Address
    """The address that the peer listens on, according to its `Hello`."""
    inbound: bool
    service: str = ""
    """The name of the peer's first service."""


class LinkLost(msgspec.Struct, frozen=True):
    """The link to a peer process has closed, and no other connection has replaced it."""

    node_id: NodeId
    boot: BootId
    clean: bool
    """Whether either side closed the link gracefully. If not, the peer may have crashed."""


class DialFailed(msgspec.Struct, frozen=True):
    """A node could not be reached, and the frames queued for it were dropped."""

    node_id: NodeId
    address: Address
    outcome: str
    """See `DialResult.outcome`."""


class DuplicateNodeId(msgspec.Struct, frozen=True):
    """Another live process is using this node's ID."""

    _logged_as = ("error", "same_identity")

    address: Address
    is_older: bool
    """Whether the other process has been running longer than this one."""


class ForeignTraffic(msgspec.Struct, frozen=True):
    """This node received traffic that uses another protocol or belongs to another cluster."""

    _logged_as = ("warning", "foreign")

    source: Address
    what: str
    """The kind of traffic.

    One of `http`, `foreign`, `malformed`, `silent`, `wrong_cluster` or `wrong_version`.
    Encryption failures are reported as `plain`, `encrypted` or `unauthenticated`, and a missing
    user credential as `other_user`. For datagrams, the value can also be `unknown_key`, `forged` or
    `replayed`.
    """


LinkDiagnostic = LinkUp | LinkLost | DialFailed | DuplicateNodeId | ForeignTraffic | LogRecord


class TlsError(trio.BrokenResourceError):
    """The TLS data is invalid, or the peer rejected our certificate."""


class DialResult(msgspec.Struct, frozen=True):
    """The result of an outbound connection attempt."""

    outcome: str
    """How the dial ended.

    - `ok`: the handshake succeeded.
    - `refused`: no process is listening.
    - `reset`: the peer closed the connection.
    - `timeout`: the peer didn't respond in time.
    - `failed`: there is no route, or this node has too many connections.
    - `rejected:REASON`: REASON is `other` (a different node is listening at the address), `self`,
      `cluster`, `foreign`, or a reason sent by the peer.
    """
    node_id: NodeId | None = None
    """The node that responded."""
    boot: BootId | None = None


class RejectionReporter:
    """Counts the traffic that a node turns away, and reports it without flooding the log."""

    def __init__(
        self, clock: Clock, counters: Counter[str], emit: Callable[[LinkDiagnostic], None]
    ) -> None:
        self._clock = clock
        self._counters = counters
        self._emit = emit
        self._sources: dict[str, float] = {}
        self._exhausted_until = 0.0
        """File descriptor exhaustion isn't reported again before this time."""
        self.rejected: deque[tuple[float, str, str]] = deque(maxlen=limits.HANDSHAKES_MAX)
        """The time, host and kind of the latest failed handshakes, for `rejected_join`."""

    def observe(self, source: str, line: LogRecord) -> None:
        """Pass on a line from `log_event`, along with the links' other events."""
        self._emit(line)

    def foreign_connection(self, source: Address, what: str) -> None:
        """Count a foreign connection, and report it at most once a minute per source."""
        self._counters[f"links.{what}"] += 1
        if what in _JOIN_FAILURES:
            self.rejected.append((self._clock.now(), source.host, what))
        self.foreign(source, what)

    def foreign(self, source: Address, what: str) -> None:
        """Emit a rate-limited `ForeignTraffic` event for a connection or datagram."""
        now = self._clock.now()
        self._sources = {host: end for host, end in self._sources.items() if now < end}
        if source.host in self._sources or len(self._sources) >= SOURCES_MAX:
            return
        self._sources[source.host] = now + FOREIGN_INTERVAL
        self._emit(ForeignTraffic(source, what))

    def files_exhausted(self) -> None:
        """Count a connection rejected for lack of file descriptors; reports are rate-limited."""
        self._counters["links.refused"] += 1
        now = self._clock.now()
        if now >= self._exhausted_until:
            self._exhausted_until = now + FOREIGN_INTERVAL
            log_event(self.observe, "warning", "links.files_exhausted")

    def check(self) -> None:
        """Assert all invariants."""
        assert len(self._sources) <= SOURCES_MAX
