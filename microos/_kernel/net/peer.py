"""Per-peer state: the send queue, the link and the dial backoff.

Two processes can end up with two connections to each other, either because both dialed
simultaneously or because one side redialed before the other noticed that the first connection had
been lost. Both sides must pick the same connection as the link, and if one side has lost a link,
the other must report it as lost too:

| second connection | result |
|---|---|
| dialed by the same side | It replaces the first, which the dialer must have lost. |
| dialed after using the first | It replaces the first, which the dialer must have lost. |
| dialed by the lower boot ID | It replaces the first, whose dialer sends `Bye(duplicate)`. |
| dialed by the higher boot ID | It becomes the spare, and the first gets a keepalive. |

The process with the higher boot ID closes its outbound connection as soon as it accepts the peer's
inbound connection. Until then, both connections remain usable. The spare never becomes the link,
because responses to the calls on it may have been lost with the first connection. A connection from
a restarted peer, which has a new boot ID, replaces all existing connections.
"""

from microos._base.timing.backoff import Backoff
from microos._base.types import Address, NodeId, RandomSource
from microos._kernel.net.link import PeerLink
from microos._kernel.net.send_queue import FrameQueue

DIAL_BACKOFF = Backoff(0.05, 5.0, jitter=(0.8, 1.2))


class Peer:
    """A remote node's send queue and its connections: the active link and at most one spare."""

    def __init__(self, node_id: NodeId) -> None:
        self.node_id = node_id
        self.send_queue = FrameQueue()
        self.link: PeerLink | None = None
        self.spare: PeerLink | None = None
        self.is_dialing = False
        self._failures = 0
        self._failed_at: Address | None = None
        self._retry_at = 0.0

    def is_obsolete(self, now: float) -> bool:
        """Return whether the peer is disconnected and its backoff expired long ago."""
        return self.is_idle and now >= self._retry_at + DIAL_BACKOFF.maximum

    @property
    def is_idle(self) -> bool:
        """Whether the peer is neither connected nor being dialed."""
        return self.link is None and not self.is_dialing

    # Link selection.

    @property
    def confirmed_link(self) -> PeerLink | None:
        """The link, if the peer has sent anything on it."""
        if self.link is not None and self.link.replay.received:
            return self.link
        return None

    def add_link(self, link: PeerLink, link_before_dial: PeerLink | None) -> PeerLink | None:
        """Add a new connection, resolving duplicates as described in the module docstring.

        Args:
            link_before_dial: Our `confirmed_link` when we responded to the dialer's `Hello`. A
                dialer only sends `UseLink` if it has no link. It had already used that one, so it
                must have lost it since.

        Returns:
            The previous link if the peer has lost it or has restarted, and None otherwise. The
            calls on that link must fail, because the peer will never respond to them.
        """
        old = self.link
        if old is None:
            self._use(link)
            return None

        if old.boot != link.boot:  # The peer has restarted.
            old.abort()
            self._reset_spare()
            self._use(link)
            return old

        is_same_dialer = old.inbound == link.inbound
        has_dialer_lost_old = is_same_dialer or old is link_before_dial
        if has_dialer_lost_old:
            self._reset_spare()
            self._use(link)
            old.retire()
            return old

        self._resolve_simultaneous_dials(old, link)
        return None

    def _resolve_simultaneous_dials(self, old: PeerLink, new: PeerLink) -> None:
        """Make the connection that the lower boot ID has dialed the link.

        The other one is still read until its dialer closes it, so that no frame in flight is lost.
        """
        if new.dialer_boot < old.dialer_boot:
            self._use(new)
            if old.inbound:  # The peer dialed the loser, so the peer will close it.
                old.retire()
            else:
                old.close("duplicate", discard=False)
        else:
            # The new connection loses, and is only kept for reading.
            if self.spare is not None:
                self.spare.retire()
            self.spare = new
            # The peer may instead have dialed because it has lost the old one, so check that.
            old.abort_unless_responsive()

    def remove_link(self, link: PeerLink) -> bool:
        """Remove a closed connection, and return whether that leaves the peer without a link."""
        if self.spare is link:
            self.spare = None
        if self.link is not link:
            return False
        link.send_queue = None
        self.link = None
        self._reset_spare()
        return True

    def _reset_spare(self) -> None:
        if self.spare is not None:
            self.spare.abort()
        self.spare = None

    def _use(self, link: PeerLink) -> None:
        if self.link is not None:
            self.link.send_queue = None
        self.link = link
        link.send_queue = self.send_queue
        link.wake()

    # Backoff.

    def may_dial(self, address: Address, now: float) -> bool:
        """Return whether the peer may be dialed: its backoff expired or its address changed."""
        return address != self._failed_at or now >= self._retry_at

    def dial_failed(self, address: Address, now: float, random: RandomSource) -> None:
        """Increase the backoff after a failed dial."""
        self._retry_at = now + DIAL_BACKOFF.jittered_delay(self._failures, random)
        self._failures += 1
        self._failed_at = address

    def accept_input(self, link: PeerLink) -> bool:
        """Return whether a connection's process is still linked, and if so, reset the backoff.

        A replaced connection lingers. After `LinkLost`, its frames would arrive without the service
        that identifies their sender.
        """
        if self.link is None or self.link.boot != link.boot:
            return False
        self.reset_backoff()
        return True

    def reset_backoff(self) -> None:
        """Reset the reconnect backoff, because the peer is known to be alive."""
        self._failures = 0
        self._failed_at = None

    @property
    def has_failed(self) -> bool:
        return self._failures > 0

    def check(self) -> None:
        """Assert all invariants."""
        self.send_queue.check()
        assert self.link is not None or self.is_dialing or len(self.send_queue) == 0
        assert self.link is not None or self.spare is None
        if self.link is not None:
            assert self.link.node_id == self.node_id
            assert self.link.send_queue is self.send_queue
        if self.link is not None and self.spare is not None:
            assert self.spare.send_queue is None
            assert self.spare.node_id == self.node_id
            assert self.spare.boot == self.link.boot
            assert self.spare.inbound != self.link.inbound
