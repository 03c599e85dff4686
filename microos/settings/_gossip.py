"""Settings for membership and failure detection."""

from collections.abc import Iterator
from typing import Annotated

from msgspec import Meta

from microos._base.python.fields import PresetOnly, Section
from microos.settings._types import Count, Delay, Factor, Number, Seconds

# The upper bound fits within the MTU of common network paths. The lower bound leaves room for a
# service summary and the user state (see `_base/limits.py`).
_DatagramSize = Annotated[int, Meta(ge=1200, le=1400)]


class GossipSettings(Section, frozen=True, kw_only=True):
    """Membership and failure detection, using SWIM with the Lifeguard extensions.

    Example:
        >>> settings = microos.Settings.lan(gossip={"probe_interval": 2.0})
        >>> settings.gossip.probe_interval
        2.0
    """

    probe_interval: Seconds = 1.0
    """Seconds between probes (T in SWIM). Lower values detect failures sooner but generate more
    traffic. The clients of a cluster's only member probe it at most every two seconds.
    """

    probe_timeout_min: PresetOnly[Seconds] = 0.02
    """The minimum probe timeout in seconds. While this node's event loop is lagging,
    `probe_timeout_max` is used instead.
    """

    probe_timeout_max: Seconds = 0.5
    """The maximum number of seconds to wait for an ack before probing indirectly. Must be less than
    `probe_interval`.
    """

    indirect_probes: PresetOnly[Count] = 3
    """The number of members asked to probe a node indirectly after a missed ack (k in SWIM)."""

    verifiers: PresetOnly[Count] = 6
    """The number of members that immediately probe a newly suspected member. The suspected member's
    nearest predecessors are selected as verifiers.
    """

    suspicion_factor: PresetOnly[Factor] = 4.0
    """The suspicion timeout multiplier (`SuspicionMult` in memberlist). The minimum suspicion
    timeout for n members is `suspicion_factor` × max(1, log10 n) × T.
    """

    refused_wait: PresetOnly[Seconds] = 0.2
    """The shortened suspicion timeout in seconds, which applies once other members have confirmed
    that a suspected member is refusing connections. The member is declared dead unless it refutes
    the suspicion within this time of the first refused connection.
    """

    retransmit_factor: PresetOnly[Number] = 3
    """The retransmit multiplier. In a cluster of n members, each node transmits an update
    `retransmit_factor` × ceil(log2(n + 1)) times.
    """

    eager_delay: PresetOnly[Delay] = 0.002
    """Seconds to delay a new gossip update so that it can be batched with other updates."""

    gossip_interval: PresetOnly[Seconds] = 0.2
    """Seconds between retransmissions of a gossip update."""

    gossip_fanout: PresetOnly[Number] = 3
    """The number of members that receive each gossip transmission."""

    full_sync_interval: PresetOnly[Seconds] = 300.0
    """Seconds between full membership exchanges (anti-entropy), which repair lost updates."""

    exchange_timeout: PresetOnly[Seconds] = 5.0
    """Seconds to wait for a response over TCP, such as a member table. Must be at least
    `probe_timeout_max`.
    """

    reconnect_interval: Seconds = 5.0
    """Seconds between attempts to reach a dead member or an unresponsive seed."""

    reconnect_timeout: Seconds = 86_400.0
    """The retention period in seconds for dead and departed members in the member table."""

    leave_timeout: PresetOnly[Delay] = 1.0
    """Seconds that a leaving node waits for other members to detect its departure."""

    datagram_size: _DatagramSize = 1200
    """The maximum UDP payload in bytes. Every IPv6 path supports at least 1,232 bytes."""


def validate_gossip(gossip: GossipSettings) -> Iterator[str]:
    """Yield an error for each timeout that contradicts another."""
    # A direct probe must time out early enough to leave time for the indirect ones.
    if gossip.probe_timeout_max >= gossip.probe_interval:
        yield (
            "gossip.probe_timeout_max: expected below "
            f"gossip.probe_interval = {gossip.probe_interval:g} s, got {gossip.probe_timeout_max}"
        )

    # Only the preset chooses `probe_timeout_min`, so blame the setting that the user can change.
    if gossip.probe_timeout_max < gossip.probe_timeout_min:
        yield (
            f"gossip.probe_timeout_max: expected at least {gossip.probe_timeout_min:g} s with this "
            f"preset, got {gossip.probe_timeout_max}"
        )

    if gossip.eager_delay > gossip.gossip_interval:
        yield (
            "gossip.eager_delay: expected at most "
            f"gossip.gossip_interval = {gossip.gossip_interval:g} s, got {gossip.eager_delay}"
        )

    # Likewise, only the preset chooses `exchange_timeout`.
    if gossip.probe_timeout_max > gossip.exchange_timeout:
        yield (
            f"gossip.probe_timeout_max: expected at most {gossip.exchange_timeout:g} s with this "
            f"preset, got {gossip.probe_timeout_max}"
        )
