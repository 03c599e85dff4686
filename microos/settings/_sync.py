"""Settings for locks and sessions."""

from collections.abc import Iterator
from typing import Annotated

from msgspec import Meta

from microos._base.python.fields import DURATION, PresetOnly, Section
from microos._base.timing.duration import DerivedTimeouts
from microos.settings._types import Seconds

_Wait = Annotated[float, DURATION, Meta(ge=0.0)]


class SyncSettings(Section, frozen=True, kw_only=True):
    """Distributed locks and sessions.

    Example:
        >>> settings = microos.Settings.lan(sync={"ttl": 30.0})
        >>> settings.sync.ttl
        30.0
    """

    ttl: Seconds = 15.0
    """The default lock TTL in seconds. A lock expires if its holder is unresponsive for this long.
    Must be at least twice `raft.election_timeout_max`.
    """

    wait: _Wait = 15.0
    """The default number of seconds to wait for a lock. Use 0 to try only once, or inf to wait
    indefinitely.
    """

    stuck_after: _Wait = 15.0
    """Seconds for which a lock may be held while others wait for it, or have given up waiting,
    before monitoring reports it as stuck. Use inf to disable the check.
    """

    stuck_after_uncontended: _Wait = 3600.0
    """Seconds for which a lock that blocks nobody may be held before monitoring reports it as
    stuck. Use inf to disable the check.
    """

    command_ttl: PresetOnly[Seconds] = 60.0
    """The TTL in seconds of the node's command session, which is used for all Raft commands except
    lock operations. Must be at least twice `raft.election_timeout_max`.
    """


def validate_sync(sync: SyncSettings, election_timeout_max: float) -> Iterator[str]:
    """Yield an error for each TTL that an election or a dropped connection could outlast."""
    derived = DerivedTimeouts(election_timeout_max)
    election = f"raft.election_timeout_max = {election_timeout_max:g} s"
    if sync.ttl < derived.ttl_min:
        yield f"sync.ttl: expected at least twice {election}, got {sync.ttl}"
    if sync.command_ttl < derived.ttl_min:
        yield (
            f"raft.election_timeout_max: expected at most {sync.command_ttl / 2:g} s, so that a "
            f"node's command session outlasts an election, got {election_timeout_max}"
        )
    # A TTL below the minimum has already been reported, so check the minimum in its place.
    ttls = (derived.ttl_min, sync.ttl, sync.command_ttl)
    if not all(derived.survives_dropped_connection(max(ttl, derived.ttl_min)) for ttl in ttls):
        yield (
            "raft.election_timeout_max: expected at least 0.1 s, so that a lock with the shortest "
            f"sync.ttl outlasts the replacement of a dropped connection, got {election_timeout_max}"
        )
