"""Validates and queues the Raft core's input between turns of its driver."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from microos._base import limits
from microos._base.timing.clock import Clock
from microos._base.types import NodeId
from microos._kernel.consensus.disk.storage import RaftStorage
from microos._kernel.consensus.member.uncommitted import UncommittedCommands
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import RemoteProtocolError
from microos.raft.composite import CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.effects import Event
from microos.raft.messages import (
    AppendResponse,
    HeartbeatResponse,
    InstallSnapshot,
    ProposeRequest,
    decode_message,
    unpack_epoch,
)
from microos.raft.sessions import is_reserved

LOCAL_SENDER = NodeId("")
"""The placeholder sender ID for local events."""


@dataclass(eq=False, repr=False)
class RaftInbox:
    """Queues the messages and local events that the Raft core has yet to process."""

    _clock: Clock
    _raft: Raft
    _uncommitted: UncommittedCommands
    _state_machines: CompositeStateMachine
    _storage: RaftStorage
    _schedule_turn: Callable[[], None]

    def __post_init__(self) -> None:
        self._queue: deque[tuple[Event, NodeId]] = deque()
        self._drops = 0
        self._heard: dict[NodeId, float] = {}
        self._proposed: dict[NodeId, float] = {}

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Handle a frame from the Raft channel, ignoring it if it belongs to another cluster epoch.

        Raises:
            RemoteProtocolError: If the frame isn't a Raft message, or proposes a command that only
                the leader may append.
        """
        epoch, data = unpack_epoch(body)
        if epoch != self._state_machines.log_epoch:
            return
        message = decode_message(data)
        if sender not in self._heard:
            self._forget_former_members()  # Otherwise the tables would grow with every new ID.
        now = self._heard[sender] = self._clock.now()
        if isinstance(message, ProposeRequest):
            if any(map(is_reserved, message.data)):
                raise RemoteProtocolError(
                    "the proposal contains a command that is reserved for the leader"
                )
            self._proposed[sender] = now
        if isinstance(message, InstallSnapshot):
            return  # `RaftDriver` enqueues this message once the snapshot transfer is complete.
        if isinstance(message, HeartbeatResponse | AppendResponse):
            # Many responses have no effects, and then need no turn.
            self.deliver(message, sender)
        else:
            self.post(message, sender)

    def _forget_former_members(self) -> None:
        members = self._state_machines.configuration.members()
        self._heard = {node_id: at for node_id, at in self._heard.items() if node_id in members}
        self._proposed = {
            node_id: at for node_id, at in self._proposed.items() if node_id in members
        }

    def deliver(self, item: Event, sender: NodeId = LOCAL_SENDER) -> None:
        """Pass an event directly to the core if possible, scheduling a turn only if it's needed."""
        if self._queue or self._storage.is_stopped:
            self.post(item, sender)
            return
        self._raft.receive(item, sender, self._clock.now())
        if self._raft.has_effects:
            self._schedule_turn()

    def post(self, item: Event, sender: NodeId = LOCAL_SENDER) -> None:
        """Queue an event for the next turn. A full inbox drops messages, which Raft retransmits."""
        if sender != LOCAL_SENDER and len(self._queue) >= limits.INBOX:
            self._drops += 1
            return
        self._queue.append((item, sender))
        self._schedule_turn()

    def drain(self, now: float) -> None:
        """Hand all queued events to the core."""
        for _ in range(len(self._queue)):
            item, sender = self._queue.popleft()
            if isinstance(item, ProposeRequest):
                commands = self._uncommitted.drop_repetitions(item.data)
                if not commands:
                    continue
                item = ProposeRequest(item.term, tuple(commands))
            self._raft.receive(item, sender, now)

    def last_contact(self, node_id: NodeId) -> float | None:
        """Return when a member's last Raft message arrived, on this node's clock."""
        return self._heard.get(node_id)

    def has_proposed(self, node_id: NodeId, since: float) -> bool:
        """Return whether a member has forwarded a command after `since`, on this node's clock."""
        return self._proposed.get(node_id, since) > since

    def statistics(self) -> QueueStatistics:
        size = len(self._queue)
        return QueueStatistics("consensus.inbox", size, limits.INBOX, "drop_newest", self._drops)
