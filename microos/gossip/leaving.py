"""Graceful leave: announce the departure to a few members and wait for their acknowledgement.

Each announcement is piggybacked on a ping, so an ack confirms that the announcement was received.
"""

from collections.abc import Sequence
from math import inf

from microos._base.ordered_set import OrderedSet
from microos._base.types import Address, BootId
from microos.gossip import diagnostics
from microos.gossip.members import MemberEntry, MemberState
from microos.gossip.prober import Prober
from microos.gossip.state import GossipState

LEFT_NOTIFIED_MAX = 8
"""Maximum number of departed members to notify as well, without waiting for their acks."""


class GracefulLeave:
    """Announces that this node is leaving, and retries until that is acknowledged."""

    def __init__(self, state: GossipState, prober: Prober) -> None:
        self._state = state
        self._prober = prober
        self._pings: dict[int, BootId] | None = None
        """Maps each leave ping's sequence number to its target. None unless we are leaving."""
        self._acks: OrderedSet[BootId] = OrderedSet()
        self._needed = 0
        self._until = inf

    def start(self, now: float) -> None:
        """Announce the departure to up to three live members, and to some departed members.

        Departed members are included because, when the whole cluster shuts down, they may still be
        waiting for our ack.
        """
        peers = self._state.pick(3, lambda entry: entry.state is MemberState.ALIVE)
        self._pings = {}
        self._acks = OrderedSet()
        self._needed = len(peers)
        self._until = now + self._state.settings.leave_timeout
        self._notify_departed()
        self._notify_leaves()
        self._announce(peers, now, is_retry=False)

    def _notify_departed(self) -> None:
        state = self._state
        departed = [entry for entry in state.other_entries() if entry.state is MemberState.LEFT]
        for entry in state.random.sample(departed, min(LEFT_NOTIFIED_MAX, len(departed))):
            # A member that has probably exited isn't worth opening a link to.
            uses_udp = isinstance(state.route(entry), Address)
            if uses_udp or entry.node_id in state.linked:
                state.send(entry, state.own_announcement())

    def _notify_leaves(self) -> None:
        """Tell the leaves directly, because they may have no other uplink to hear it from."""
        state = self._state
        for node_id in state.table.leaves:
            if node_id in state.linked:
                state.send(state.table.entries[node_id], state.own_announcement())

    def cancel(self) -> None:
        """Stop announcing the departure, because the node is rejoining."""
        self._pings = None
        self._state.timers.cancel(("leave", ""))

    def _announce(self, peers: Sequence[MemberEntry], now: float, *, is_retry: bool) -> None:
        assert self._pings is not None
        for peer in peers:
            seq = self._state.next_seq()
            self._pings[seq] = peer.boot
            # Retry over the link, because a short-lived node may not know that UDP is blocked.
            route = peer.node_id if is_retry else self._state.route(peer)
            self._prober.ping(seq, route, peer.boot, now)
            self._state.out.send(route, self._state.own_announcement())
        if not peers:
            self._done()
            return
        again = now + self._state.settings.leave_timeout / 4.0
        self._state.timers.set(("leave", ""), min(again, self._until))

    def on_leave(self, _: object, now: float) -> None:
        if self._pings is None:
            return
        if now >= self._until:
            self._done()
            return
        peers = []
        for boot in dict.fromkeys(self._pings.values()):
            peer = self._state.table.boots.get(boot)
            if peer is None or boot in self._acks:
                continue
            # Skip members that have since left, because they will never acknowledge it.
            if peer.state is not MemberState.LEFT:
                peers.append(peer)
        self._announce(peers, now, is_retry=True)

    def on_ack(self, seq: int, boot: BootId) -> None:
        """Count an ack if it is for a ping that carried the leave announcement."""
        if self._pings is None or self._pings.get(seq) != boot:
            return
        self._acks.add(boot)
        if len(self._acks) >= self._needed:
            self._done()

    def _done(self) -> None:
        self._pings = None
        self._state.timers.cancel(("leave", ""))
        self._state.out.emit(diagnostics.LeaveCompleted(len(self._acks)))
